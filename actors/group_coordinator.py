"""The group coordinator: the actor beside a broker that serves the consumer groups whose shards the broker leads.

The state of a shard lies in its partition of the topic of groups, nothing of it here: a group coordinator has no data,
only a lock, so that one process of a broker at a time serves, and a port. One loop takes what members, clients, the
metadata log and the leaders of the partitions say, and has the shards' machines step.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError  # the builtin one only from Python 3.11 on
from pathlib import Path
from typing import Any

from rayqueue.actors.driver import Driver, die
from rayqueue.actors.groups.batches import Latest
from rayqueue.actors.groups.finding import shard_of
from rayqueue.actors.groups.group_stream import GroupStream, Heartbeat, StreamEnded
from rayqueue.actors.groups.log import Answered, ShardLog
from rayqueue.actors.groups.places import Place, Places, PlacesFollower
from rayqueue.actors.groups.shards import NO_GROUPS, Ask, Shards, replay_all
from rayqueue.actors.legacy import PROTOCOL_VERSION, Action, DataServer, Identity, ServerExchange, typed
from rayqueue.actors.metadata.registration import Registration
from rayqueue.actors.options import BrokerOptions, ProcessReport
from rayqueue.actors.processes.directory_lock import DirectoryLock, groups_lock
from rayqueue.actors.processes.ports import bind_server
from rayqueue.actors.processes.progress import Progress
from rayqueue.config.broker import BrokerConfig
from rayqueue.coordination.metadata import ClusterState, Record
from rayqueue.errors import NotGroupCoordinator, RayQueueError, RequestTimeout
from rayqueue.groups.commands import OF_A_GROUP
from rayqueue.groups.config import GroupConfig
from rayqueue.protocol.controller import RegisterGroupActor
from rayqueue.protocol.groups import (
    ListGroupsRequest,
    ListGroupsResponse,
)

log = logging.getLogger(__name__)

JOIN_TIMEOUT_S = 2.0
# A request waits so long for its records to be committed; what becomes of it then is not known.
REQUEST_TIMEOUT_S = 30.0


def group_config(config: BrokerConfig) -> GroupConfig:
    """What the cluster's settings say of groups."""
    return GroupConfig(
        disconnect_grace_ms=config.group_disconnect_grace_ms,
        offsets_retention_ms=config.offsets_retention_minutes * 60_000,
        members_max=config.group_max_size,
        metadata_bytes_max=config.offset_metadata_max_bytes,
    )


class GroupCoordinator:
    """A broker's group coordinator. A plain class: Ray is applied in `actors.deployment.handles`.

    The constructor returns at once and raises nothing that may pass; `report` says how far it has come.

    Args:
        options: its broker's.
        on_failure: called when this process must not go on.
    """

    def __init__(
        self, options: BrokerOptions, on_failure: Callable[[BaseException], None] = die, **keywords: Any
    ) -> None:
        self.options = options
        self._registration = Registration(
            options, lambda state: state.group_actors.get(options.broker_id), self._on_metadata, on_failure, **keywords
        )
        self.incarnation = self._registration.incarnation
        self.progress = Progress("groups", options, self.incarnation)
        self._root = Path(options.directory)
        self._lock = DirectoryLock(groups_lock(self._root))
        self._driver = Driver("groups", self._handle, self._next_deadline_ms, on_failure=on_failure)
        self._shards = Shards(options.broker_id, group_config(options.config), self._open_log)
        self._places = PlacesFollower(options.broker_id)
        self._told: Places | None = None
        self._server: DataServer | None = None
        self._stopping = threading.Event()
        self._driver.start()
        self._registration.start(self.progress, self._listen_somewhere, self._register)

    def __repr__(self) -> str:
        return f"GroupCoordinator(broker {self.options.broker_id}, {self._shards})"

    # --- start and stop ---------------------------------------------------------------------------------------------

    @property
    def ready(self) -> threading.Event:
        """Set while it serves what it leads."""
        return self.progress.ready

    @property
    def port(self) -> int:
        """Where it listens; 0 before it does."""
        return self._server.port if self._server else 0

    def _listen_somewhere(self) -> int | None:
        """Lock and port: who has the lock is the only one that serves."""
        options = self.options
        if not self._lock.acquire(self._stopping, self.progress.waiting):
            return None
        self._server = bind_server(
            self._root,
            "groups",
            options.listen_host,
            self._listen,
            self._stopping,
            options.groups_port,
            self.progress.waiting,
        )
        return self._server.port

    def _listen(self, port: int) -> DataServer:
        options = self.options
        identity = Identity(
            PROTOCOL_VERSION, options.cluster_id, "group coordinator", options.broker_id, self.incarnation, os.getpid()
        )
        return DataServer(
            options.listen_host,
            port,
            token=options.token,
            identity=identity,
            max_message_bytes=options.config.socket_request_max_bytes,
            actions={
                **{name: self._of_group(request) for name, request in OF_A_GROUP.items()},
                "list_groups": typed(ListGroupsRequest, self._list_groups),
            },
            exchanges={"group": self._exchange},
        )

    def _register(self, port: int) -> None:
        options = self.options
        request = RegisterGroupActor(options.broker_id, self.incarnation, options.advertised_host, port)
        self._registration.send("register_group_actor", request)

    def stop(self) -> None:
        """Stops serving: whoever waits is refused; another one takes over what is led elsewhere by then."""
        self._stopping.set()
        self._registration.end_requests()
        self._registration.end()
        logs = self._driver.call(self._shards.close)
        self._driver.stop()
        for one in logs:
            one.join(JOIN_TIMEOUT_S)
        if self._server is not None:
            self._server.shutdown()
        self._lock.release()

    def report(self) -> ProcessReport:
        """What this process is and how it does; never waits."""
        return self.progress.report(self.port)

    # --- the metadata log -------------------------------------------------------------------------------------------

    def _on_metadata(self, state: ClusterState, records: list[Record], is_registered: bool) -> None:
        """On the follower's thread, so the state does not move meanwhile."""
        places = self._places.follow(state, records)
        if places != self._told:
            self._told = places
            self._driver.post(places)
        if is_registered:
            self.progress.running()

    # --- exchanges and actions (their connections' threads) ----------------------------------------------------------

    def _exchange(self, exchange: ServerExchange) -> None:
        GroupStream(exchange, self._driver.submit).run()

    def _of_group(self, kind: type[Any]) -> Action:
        """The action of a request that is about one group."""
        return typed(kind, lambda request: self._ask(self._shard_of(request.group_id), request))

    def _shard_of(self, group_id: str) -> int:
        count = self._shards.count
        if not count:
            raise NotGroupCoordinator(NO_GROUPS)
        return shard_of(group_id, count)

    def _list_groups(self, request: ListGroupsRequest) -> ListGroupsResponse:
        asked = self._shards.served if request.shard < 0 else [request.shard]
        answers = [self._ask(shard, ListGroupsRequest(shard)) for shard in asked]
        return ListGroupsResponse([group for answer in answers for group in answer.groups])

    def _ask(self, shard: int, message: Any) -> Any:
        """Asks a shard's machine.

        Raises:
            RequestTimeout: what was asked for may have been done or not. RayQueueError: what it answers.
        """
        answer: Future[Any] = Future()
        self._driver.submit(Ask(shard, message, answer.set_result))
        try:
            result = answer.result(REQUEST_TIMEOUT_S)
        except FutureTimeoutError:
            raise RequestTimeout("the group coordinator did not come to this request in time") from None
        if isinstance(result, RayQueueError):
            raise result
        return result

    # --- the logs of the shards (their threads) ----------------------------------------------------------------------

    def _open_log(self, place: Place) -> ShardLog:
        made = ShardLog(
            place,
            incarnation=self.incarnation,
            cluster_id=self.options.cluster_id,
            token=self.options.member_token,
            took_over=self._took_over,
            post=self._driver.submit,
            lost=self._lost,
        )
        made.start()
        return made

    def _took_over(self, log_: ShardLog, latest: Latest) -> None:
        replay_all(log_, latest, self._driver.call, self._shards)

    def _lost(self, log_: ShardLog, reason: str) -> None:
        self._driver.call(lambda: self._shards.lost(log_, reason))

    # --- the loop ---------------------------------------------------------------------------------------------------

    def _handle(self, taken: list[Any], now_ms: int, wall_ms: int) -> None:
        for event in taken:
            match event:
                case Heartbeat():
                    self._shards.heartbeat(event)
                case Ask():
                    self._shards.ask(event)
                case Answered():
                    self._shards.answered(event, now_ms)
                case Places():
                    self._shards.placed(event)
                case StreamEnded():
                    self._shards.ended(event.stream)
                case _:
                    raise TypeError(f"no such event: {event!r}")
        self._shards.tick(now_ms, wall_ms)

    def _next_deadline_ms(self) -> int | None:
        return self._shards.next_deadline_ms()
