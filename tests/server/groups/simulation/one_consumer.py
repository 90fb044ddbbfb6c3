"""The public `Consumer` in virtual time, with the real group coordinator, scripted replicas and scripted members."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from rayqueue import Consumer, ConsumerGroupMetadata
from rayqueue.client.consumer.core import parse_offsets
from rayqueue.client.producer.transactions import State, TransactionManager
from rayqueue.common.config.clients import ProducerConfig
from rayqueue.common.protocol.groups import (
    CommittedOffset,
    FindGroupCoordinatorRequest,
    GroupCoordinatorAddress,
    GroupHeartbeatRequest,
    GroupPartition,
    OffsetCommitRequest,
)
from rayqueue.common.protocol.transactions import Marker, ProducerIdAndEpoch, WriteGroupMarkerRequest
from rayqueue.server.groups import coordinator as groups
from rayqueue.server.groups.assignors import SubscribedTopic
from tests.client.unit.fake_network import FakeTransport
from tests.client.unit.scripted_replicas import Cluster
from tests.server.groups.unit.harness import OK, Member, Shard

TOPIC_ID = b"id"
PARTITIONS = 4
RECORDS = 12
COORDINATOR_PORT = 2
MAX_LATENCY_S = 0.1
STEP_S = 0.1
PRODUCER = ProducerIdAndEpoch(7, 0)


class Coordinator(Shard):
    """A group coordinator whose requests, except heartbeats, and their responses are delayed."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        super().__init__({})
        self.step(groups.TopicsChanged({"t": SubscribedTopic(TOPIC_ID, ((1,),) * PARTITIONS)}))
        self.transaction_number = 0
        self._scheduler, self._random = cluster.network.scheduler, random
        self._busy_until = 0.0
        self._stream_numbers: dict[FakeTransport, int] = {}
        self._responders: dict[int, Any] = {}
        servers = cluster.network.servers
        servers[1], servers[COORDINATOR_PORT] = partial(self._find, servers[1]), self._serve

    def check_log(self) -> None:
        """Does nothing. The tests of the coordinator cover its log."""

    def perform(self, effect: object) -> None:
        super().perform(effect)
        if isinstance(effect, groups.Push) and effect.stream in self._responders:
            self._responders[effect.stream](effect.response)

    def _find(self, broker: Any, transport: FakeTransport, correlation_id: int, request: Any) -> None:
        if isinstance(request, FindGroupCoordinatorRequest):
            transport.respond(correlation_id, GroupCoordinatorAddress(0, 1, "coordinator", COORDINATOR_PORT, "", 1))
        else:
            broker(transport, correlation_id, request)

    def _serve(self, transport: FakeTransport, correlation_id: int, request: Any) -> None:
        respond = partial(transport.respond, correlation_id)
        if not isinstance(request, GroupHeartbeatRequest):
            self._delay(partial(self._handle, request, respond))
            return
        if transport not in self._stream_numbers:
            stream = self._stream_numbers[transport] = next(self.streams)
            self._responders[stream] = respond
            self.step(groups.StreamOpened("g", request.member_id, stream))
        # A push can follow the response in the same step, and must not overtake it.
        stream, pushes = self._stream_numbers[transport], []
        self._responders[stream] = pushes.append
        responses = [self.call(request, stream), *pushes]
        self._responders[stream] = respond
        for response in sorted(responses, key=lambda one: one.member_epoch):
            respond(response)

    def _handle(self, request: Any, respond: Any) -> None:
        call = self.send(request)
        if self.verifications:
            self.step(groups.TransactionVerified(self.verifications.pop().verification, self.transaction_number))
        self._delay(partial(respond, self.responses[call]))

    def _delay(self, action: Any) -> None:
        """Keeps the order, as a connection does."""
        now = self._scheduler.now()
        self._busy_until = max(self._busy_until + 1e-6, now + self._random.random() * MAX_LATENCY_S)
        self._scheduler.call_later(self._busy_until - now, action)

    def offset(self, number: int) -> int:
        """Returns the offset at which the next owner of a partition starts."""
        stored = self.machine.state.groups["g"].offsets.get(GroupPartition(TOPIC_ID, number))
        return 0 if stored is None else stored.offset


class World:
    """A consumer of the topic "t", and its group. The keyword arguments are consumer settings.

    Attributes:
        others: The other members. Each commits one more record of its partitions whenever time passes.
        progress: The last offset that another member has committed in each partition.
    """

    def __init__(self, seed: int, **settings: Any) -> None:
        cluster = Cluster(PARTITIONS, RECORDS, seed, group_id="g", mapped_reads=False, **settings)
        self.network, self.core = cluster.network, cluster.core
        self.core.membership.member_id = "consumer"
        self.coordinator = Coordinator(cluster, Random(seed))
        self.others: list[Member] = []
        self.progress: dict[int, int] = {}
        self._names = count()
        self.consumer = Consumer.__new__(Consumer)
        driver = SimpleNamespace(
            run=self.network.run,
            start=self._start,
            callbacks=None,
            scheduler=self.network.scheduler,
            lock=nullcontext(),
            can_wait=True,
            forked=False,
            check_usable=lambda: None,
            wait_foreground=lambda _: (),
            read_foreground=lambda _: None,
        )
        threads = dict.fromkeys(["_reading_thread", "_callback_thread", "_deferred_close"])
        vars(self.consumer).update(threads, _core=self.core, _config=self.core.config, _driver=driver, _callbacks={})

    def _start(self, operation: Any, on_done: Any) -> None:
        task = self.network.scheduler.start(operation)
        task.add_done_callback(lambda: on_done(task.error))

    def sleep(self, seconds: float) -> None:
        while seconds > 0:
            self.network.advance(min(seconds, STEP_S))
            seconds -= STEP_S
            for other in self.others:
                other.reconcile()
        for other in self.others:
            for partition in other.owned:
                self._process_one_record(other, partition.partition)

    def _process_one_record(self, other: Member, number: int) -> None:
        offset = self.progress[number] = min(RECORDS, self.coordinator.offset(number) + 1)
        request = OffsetCommitRequest("g", other.member_id, other.epoch, [CommittedOffset(TOPIC_ID, number, offset)])
        assert self.coordinator.call(request).errors == [OK]

    def join(self) -> None:
        self.others.append(Member(self.coordinator, f"other {next(self._names)}", "t"))
        self.others[-1].join()

    def leave(self) -> None:
        if self.others:
            self.others.pop(0).leave()

    def transact(self, offsets: Any, group: ConsumerGroupMetadata) -> None:
        """Commits offsets in a transaction, or aborts it after an error."""
        config = ProducerConfig.parse({"bootstrap.servers": "broker:1", "transactional.id": "x"})
        manager = TransactionManager(config, self.network.metadata, Mock(), Mock())
        manager._adopt(PRODUCER)
        manager._enter(State.OPEN)
        self.coordinator.transaction_number += 1
        try:
            self.network.run(manager.send_offsets(parse_offsets(None, offsets), group, None))
        finally:
            marker = Marker(PRODUCER.producer_id, 0, self.coordinator.transaction_number, manager.state is State.OPEN)
            self.coordinator.call(WriteGroupMarkerRequest("g", marker))
