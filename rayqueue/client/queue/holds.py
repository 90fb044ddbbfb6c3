"""Keeps the unnamed queues from expiring for which a process has open handles. This module does no I/O.

The process has one connection to each leader of such queues, and one waiting request on it, however many handles it
has. The leader responds as soon as it loses one of the queues, and otherwise after `MAX_WAIT_S`.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from functools import partial

from rayqueue.client.network.client import NodeConnection
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Future, ScheduledTask
from rayqueue.common.protocol.controller import METADATA, Endpoint, MetadataRequest, TopicFilter
from rayqueue.common.protocol.share import HOLD_QUEUES, HoldQueuesRequest, HoldQueuesResponse
from rayqueue.common.util.backoff import doubled
from rayqueue.errors import RayQueueError

log = logging.getLogger("rayqueue.queue")

MAX_WAIT_S = 10.0
# A leader that has not responded this long after the end of its wait may be frozen, and may have been replaced.
RESPONSE_MARGIN_S = 5.0
# The changes within this time share one request, so a handle that a short task receives usually causes none.
PAUSE_S = 0.1
# Each search for a cluster that has ended can start a process, so the pause after such an error grows to this time.
MAX_ERROR_PAUSE_S = 60.0


class QueueHolder:
    """Holds queues by their names. The coroutines run on the scheduler.

    The name of an unnamed queue is never used again. A hold can therefore precede the queue's creation, and it remains
    valid after a restore.

    Args:
        metadata: Routes the requests to the brokers. It must not end at a rollback.
    """

    def __init__(self, metadata: ClusterMetadata) -> None:
        self._metadata = metadata
        self._network = metadata.network
        self._scheduler = metadata.scheduler
        self._names: Counter[str] = Counter()
        self._leaders: dict[str, tuple[Endpoint, bytes]] = {}  # The leader and the topic id, as far as they are known.
        self._connections: dict[Endpoint, NodeConnection] = {}
        self._has_failed = False  # Whether a queue has had no working leader in this round.
        self._woken: Future[None] = Future()
        self._task: ScheduledTask[None] | None = None

    async def add(self, name: str) -> None:
        """Holds a queue until a matching call of `remove`."""
        self._names[name] += 1
        if name not in self._leaders:
            self._woken.set_result(None)
        if self._task is None or self._task.done:
            self._task = self._scheduler.spawn(self._run())

    async def remove(self, name: str) -> None:
        self._names[name] -= 1
        if not self._names[name]:
            del self._names[name]
            self._leaders.pop(name, None)
            self._woken.set_result(None)

    async def _run(self) -> None:
        failures = errors = 0
        while self._names or self._connections:
            await self._scheduler.sleep(self._network.backoff(failures) if failures else PAUSE_S)
            self._woken = Future()
            self._has_failed = False
            wait_s = MAX_WAIT_S + RESPONSE_MARGIN_S
            try:
                await self._find_leaders()
                errors = 0
            except RayQueueError as error:  # If the error remains, the next call of a handle raises it.
                log.debug("Failed to find the leaders of the unnamed queues: %s", error)
                self._has_failed |= error.retriable
                wait_s = doubled(1.0, errors, MAX_ERROR_PAUSE_S)
                errors += 1
            self._send_holds()
            if self._names and not self._has_failed:
                await self._scheduler.wait(self._woken, wait_s)
            failures = failures + 1 if self._has_failed else 0

    async def _find_leaders(self) -> None:
        """Looks up the queues without a known leader. The next round tries again for those that do not exist."""
        if not (names := [name for name in self._names if name not in self._leaders]):
            return
        metadata = self._metadata
        await metadata.with_default_timeout(metadata.refresh([]))
        # The cache would keep a topic after its last handle has ended, so this request bypasses it.
        request = MetadataRequest(None, only=TopicFilter(names, []))  # A deleted queue then counts as no rejection.
        response = await metadata.with_default_timeout(metadata.call_broker(METADATA, request))
        for topic in response.topics:
            if (leader := topic.partitions[0].leader_endpoint) is None:
                self._has_failed = True
            elif topic.name in self._names:
                self._leaders[topic.name] = leader, topic.topic_id

    def _send_holds(self) -> None:
        queues: defaultdict[Endpoint, dict[bytes, str]] = defaultdict(dict)
        for name, (leader, topic_id) in self._leaders.items():
            queues[leader][topic_id] = name
        for leader in self._connections.keys() - queues.keys():
            self._connections.pop(leader).close()
        for leader, names in queues.items():
            connection = self._connections[leader] = self._network.connection(leader, lane=self)
            request = HoldQueuesRequest(list(names), int(MAX_WAIT_S * 1000))
            handler = partial(self._handle_response, leader, names, self._woken)
            connection.send(HOLD_QUEUES, request, handler, MAX_WAIT_S + RESPONSE_MARGIN_S)

    def _handle_response(
        self,
        leader: Endpoint,
        names: dict[bytes, str],
        round_ended: Future[None],
        response: HoldQueuesResponse | RayQueueError,
        _: object,
    ) -> None:
        """Forgets a leader for the queues that it does not hold. A request that was replaced starts no round."""
        for topic_id in names if isinstance(response, RayQueueError) else response.not_led:
            if self._leaders.get(names[topic_id]) == (leader, topic_id):
                del self._leaders[names[topic_id]]
                self._has_failed = True
                self._woken.set_result(None)
        round_ended.set_result(None)
