"""What serves a slot of a broker: hosts partition replicas, takes producers and consumers, follows the metadata log.

Every start of the process is a new incarnation. The process registers with the coordinator, which commits new leader
epochs for the partitions that this actor leads. The actor leads only once it has read its own incarnation in the
metadata log, and only under those epochs.
The constructor never fails for what may pass (a lock still held, a coordinator that is away): a thread waits for it.
"""

from __future__ import annotations

import logging
import os
import secrets
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from rayqueue.actors.driver import Driver, die, wall_ms
from rayqueue.actors.legacy import PROTOCOL_VERSION, DataServer, Identity, ServerExchange, Welcome
from rayqueue.actors.metadata.registration import Registration
from rayqueue.actors.options import BrokerOptions, ProcessReport
from rayqueue.actors.processes.directory_lock import DirectoryLock, replica_lock
from rayqueue.actors.processes.ports import bind_server
from rayqueue.actors.processes.progress import Progress
from rayqueue.actors.replication.feed_throttle import FeedThrottle
from rayqueue.actors.replication.fetch_stream import FetchStream
from rayqueue.actors.replication.follow_stream import FollowStream, FromFollower
from rayqueue.actors.replication.giving_way import GivesWay
from rayqueue.actors.replication.hosted_partition import HostedPartition, Listener
from rayqueue.actors.replication.leader_link import FromLeader
from rayqueue.actors.replication.partition_table import PartitionTable
from rayqueue.actors.replication.produce_stream import ByteBudget, ProduceStream, Request
from rayqueue.actors.replication.replica_actions import replica_actions
from rayqueue.actors.replication.replica_hands import CompactionDone, CutDone, Later, ReplicaHands
from rayqueue.actors.replication.start_mark import StartMark
from rayqueue.actors.replication.turn_end import TurnEnd
from rayqueue.backoff import earlier
from rayqueue.coordination.metadata import ClusterState, Record
from rayqueue.protocol.controller import RegisterReplicaActor
from rayqueue.protocol.replica import FollowHello, ProduceResult
from rayqueue.replication import events as ev
from rayqueue.replication.limits import Limits
from rayqueue.storage.files import OsFiles

log = logging.getLogger(__name__)

STOP_TIMEOUT_S = 30.0
RETAINED_A_TURN = 8


class ReplicaHost:
    """Serves one slot, from when its lock is held. On Ray a `PartitionReplica` has it do so.

    Args:
        options: its broker's.
        slot: which of the broker's replica actors, 0 to pool_size - 1.
        on_failure: called when this process must not go on.
        lock: the slot's (`directory_lock.replica_lock`), held or not; None: its own.
        files: The file system for the logs. The default is the operating system's.
    """

    def __init__(
        self,
        options: BrokerOptions,
        slot: int,
        on_failure: Callable[[BaseException], None] = die,
        lock: DirectoryLock | None = None,
        files: OsFiles | None = None,
        **keywords: Any,
    ) -> None:
        self.options = options
        self.slot = slot
        self._registration = Registration(
            options, lambda state: state.replica_actors.get((options.broker_id, slot)), self._on_metadata, on_failure, **keywords
        )
        self.incarnation = self._registration.incarnation
        self.progress = Progress("replica", options, self.incarnation, slot)
        self._root = Path(options.directory)
        self._files = files or OsFiles()
        self._budget = ByteBudget(options.config.queued_max_bytes)
        self._turn_end = TurnEnd()
        self._driver = Driver("replica", self._handle, self._next_deadline_ms, on_failure=on_failure)
        self._hands = ReplicaHands(
            FollowHello(options.broker_id, slot, self.incarnation),
            options.token,
            self._registration.coordinator,
            self._driver.post,
            self._driver.submit,
            compaction_memory=options.config.log_cleaner_dedupe_buffer_size,
            compaction_bytes_per_s=options.config.log_cleaner_io_max_bytes_per_second,
            end_process=on_failure,
        )
        self._table = PartitionTable(
            self._files,
            self._root,
            options.broker_id,
            slot,
            self.incarnation,
            options.config.socket_request_max_bytes,
            hands=self._hands,
            limits=Limits(options.config.replica_lag_time_max_ms, options.config.replica_fetch_backoff_ms),
        )
        self._throttle = FeedThrottle()
        self._next_retention_ms = 0
        self._to_retain: list[HostedPartition] = []  # of this round; a few a turn, so that records do not wait for it
        self._server: DataServer | None = None
        self._lock = DirectoryLock(replica_lock(self._root, slot)) if lock is None else lock
        self._mark = StartMark(self._root, slot, options.pool_size)
        self._unclean = False
        self._stopping = threading.Event()
        self._driver.start()
        self._registration.start(self.progress, self._listen_somewhere, self._register)

    def __repr__(self) -> str:
        return f"ReplicaHost(broker {self.options.broker_id}, slot {self.slot}, {len(self._table)} partitions)"

    # --- start and stop ---------------------------------------------------------------------------------------------

    def _listen_somewhere(self) -> int | None:
        """Takes the lock, notes this start (and whether it is a clean one), and listens; None: it was stopped."""
        options, slot = self.options, self.slot
        if not self._lock.acquire(self._stopping, self.progress.waiting):
            return None
        self._unclean = self._mark.begin(self.incarnation)
        self._table.was_recovered = self._mark.recovered
        nonce_path, nonce = self._root, secrets.token_hex(16)
        (self._root / f"nonce-{nonce}").touch()
        welcome = Welcome(
            PROTOCOL_VERSION,
            options.cluster_id,
            options.broker_id,
            self.incarnation,
            options.config.max_in_flight_requests,
            str(nonce_path),
            nonce,
        )
        self._server = bind_server(
            self._root,
            f"replica-{slot}",
            options.listen_host,
            lambda port: self._listen(port, welcome),
            self._stopping,
            options.replica_port(slot),
            self.progress.waiting,
        )
        return self._server.port

    def _listen(self, port: int, welcome: Welcome) -> DataServer:
        options = self.options
        identity = Identity(
            PROTOCOL_VERSION, options.cluster_id, "replica", options.broker_id, self.incarnation, os.getpid()
        )
        return DataServer(
            options.listen_host,
            port,
            token=options.token,
            identity=identity,
            welcome=welcome,
            max_message_bytes=options.config.socket_request_max_bytes,
            actions=replica_actions(self._table, self._driver.call),
            exchanges={"produce": self._produce, "fetch": self._fetch, "follow": self._follow},
        )

    def _register(self, port: int) -> None:
        options = self.options
        request = RegisterReplicaActor(
            options.broker_id,
            self.slot,
            self.incarnation,
            options.advertised_host,
            port,
            options.pool_size,
            self._unclean,
            self._mark.taken,
        )
        self._registration.send("register_replica_actor", request)
        self._mark.told()

    def stop(self) -> None:
        """Stops serving, closes every log cleanly, and lets go of the directory."""
        self._stopping.set()
        self._registration.end_requests()
        self._driver.call(self._close)
        self._table.close_logs()
        if not self._table.sound:
            self._driver.call(self._mark.failed)
        # The locks are released only when the metadata follower's thread has ended: a recovery that still runs there
        # writes to its log. If it takes too long, the directory stays locked until this process ends, so that no other
        # process writes there meanwhile.
        ended = self._registration.end(STOP_TIMEOUT_S)
        self._driver.stop()
        self._hands.stop()
        self._throttle.close()
        if ended:
            self._table.unlock()
            if self._table.closed_cleanly:
                self._mark.end()
            self._lock.release()
        if self._server is not None:
            threading.Thread(target=self._server.shutdown, name="data-shutdown", daemon=True).start()

    @property
    def ready(self) -> threading.Event:
        """Set while it serves what it leads."""
        return self.progress.ready

    @property
    def partitions(self) -> list[HostedPartition]:
        """The partitions whose logs are open."""
        return list(self._table)

    @property
    def port(self) -> int:
        """Where it listens; 0 before it does."""
        return self._server.port if self._server else 0

    def report(self) -> ProcessReport:
        """What this process is and how it does; never waits."""
        report = self.progress.report(self.port)
        troubles = [f"{one.topic}-{one.partition}: {why}" for one in self._table if (why := one.replica.trouble)]
        if troubles and report.state == "running":
            more = f" (and {len(troubles) - 1} more)" if len(troubles) > 1 else ""
            report.problem = troubles[0] + more
        return report

    # --- the metadata log -------------------------------------------------------------------------------------------

    def _on_metadata(self, state: ClusterState, records: list[Record], is_registered: bool) -> None:
        """On the follower's thread, so the state does not move meanwhile."""
        self._throttle.follow(state)
        self._table.apply(state, records, wall_ms(), self._inside)
        if self._table.has_opened_all and not self._mark.recovered:
            self._inside(self._mark.note_recovered)  # there a log that fails is noted, too
        if is_registered:
            self.progress.running()

    def _inside(self, function: Callable[[], None]) -> None:
        self._driver.call(function, timeout_s=None)

    # --- exchanges and actions (their connections' threads) ----------------------------------------------------------

    def _produce(self, exchange: ServerExchange) -> None:
        limit = self.options.config.max_in_flight_requests
        post, submit, defer = self._driver.post, self._driver.submit, self._turn_end.defer
        ProduceStream(exchange, self._table.find, post, submit, defer, self._budget, limit).run()

    def _fetch(self, exchange: ServerExchange) -> None:
        limit = self.options.config.fetch_max_bytes
        FetchStream(exchange, self._table.find, self._listen_to, self._unlisten_to, limit, self._turn_end.defer).run()

    def _follow(self, exchange: ServerExchange) -> None:
        limit = self.options.config.fetch_max_bytes
        FollowStream(exchange, self._table.find, self._driver.submit, limit, self._turn_end.defer, self._throttle).run()

    def _close(self) -> None:
        self._table.close()
        self._hands.close()

    def _listen_to(self, partition: HostedPartition, listener: Listener) -> None:
        def add() -> None:
            partition.listeners = (*partition.listeners, listener)

        self._driver.call(add)

    def _unlisten_to(self, partition: HostedPartition, listener: Listener) -> None:
        def remove() -> None:
            partition.listeners = tuple(one for one in partition.listeners if one != listener)

        self._driver.call(remove)

    # --- the loop ---------------------------------------------------------------------------------------------------

    def _handle(self, taken: list[Any], now_ms: int, wall_ms: int) -> None:
        dirty: dict[HostedPartition, None] = {}
        requests: list[Request] = []
        fed: list[FromLeader] = []
        for event in taken:
            match event:
                case Request():
                    requests.append(event)
                    self._append(event, dirty, now_ms, wall_ms)
                case list():  # what one message of a leader says
                    fed += event
                    self._take_fed(event, dirty, now_ms, wall_ms)
                case FromFollower():
                    for partition, said in event.events:
                        partition.step(said, now_ms, wall_ms)
                case Later(partition=partition, event=news):
                    # Dropped when the partition was closed in order: a late flush then fails only as its log is closed.
                    if not partition.closed or not partition.log.sound:
                        partition.step(news, now_ms, wall_ms)
                case CutDone(partition=partition, event=news):
                    partition.cut_done(news, now_ms, wall_ms)
                case CompactionDone(partition=partition, outcome=outcome):
                    partition.compaction.done(partition, outcome, now_ms, wall_ms)
                case _:
                    raise TypeError(f"no such event: {event!r}")
        rolled = []
        for partition in dirty:
            if partition.write(now_ms, wall_ms):
                rolled.append(partition)
        for request in requests:
            request.written()
        for came in fed:
            came.link.give_back(came.credit)
        # Before the housekeeping, too: somebody waits for it.
        self._turn_end.run()
        if fed:
            self._hands.end_turn()
        for partition in rolled:
            partition.after_roll(now_ms, wall_ms)
        self._tick(now_ms, wall_ms)
        self._turn_end.run()
        self._hands.end_turn()

    @staticmethod
    def _take_fed(events: list[FromLeader], dirty: dict[HostedPartition, None], now_ms: int, wall_ms: int) -> None:
        for news in events:
            news.partition.step(news.event, now_ms, wall_ms)
            if news.partition.dirty:
                dirty[news.partition] = None

    def _append(self, request: Request, dirty: dict[HostedPartition, None], now_ms: int, wall_ms: int) -> None:
        for item in request.items:
            partition = item.partition
            if partition.closed:
                request.complete(
                    item.index, ProduceResult(-1, -1, partition.refusal, "the partition is not led here any more")
                )
                continue
            partition.step(ev.Produce(item, request.acks, item.batch), now_ms, wall_ms)
            if partition.dirty:
                dirty[partition] = None
        if not request.items:
            request.stream.answer()

    def _tick(self, now_ms: int, wall_ms: int) -> None:
        self._hands.tick(now_ms)
        if self._to_retain or now_ms >= self._next_retention_ms:
            self._retain(now_ms, wall_ms)
        deadlines = self._hands.deadlines
        for partition in deadlines.take_due(now_ms):
            partition.step(ev.Tick(), now_ms, wall_ms)
        while deadlines.stepped:
            partition = deadlines.stepped.pop()
            deadlines.set(partition, partition.replica.next_deadline_ms())
            if partition.replica.offline:
                self._went_offline(partition)

    def _went_offline(self, partition: HostedPartition) -> None:
        """Has the next start count as unclean. Only then a log that has lost a file ends this process, so that the
        next one recovers what is left: after a clean start it might lead without records that were acked."""
        self._mark.failed()
        if partition.log.lost_file and not partition.closed:
            self._hands.end_process(GivesWay(f"{partition.directory} has lost a file, and is recovered"))

    def _retain(self, now_ms: int, wall_ms: int) -> None:
        if now_ms >= self._next_retention_ms:
            self._next_retention_ms = now_ms + self.options.config.log_retention_check_interval_ms
            self._to_retain = list(self._table)
            if self._table.failed:  # the disk was full, perhaps, and there may be room now
                self._registration.follower.look_again()
        for _ in range(min(RETAINED_A_TURN, len(self._to_retain))):
            partition = self._to_retain.pop()
            if not partition.closed:
                partition.retain(now_ms, wall_ms, self.options.config.producer_id_expiration_ms)

    def _next_deadline_ms(self) -> int | None:
        return 0 if self._to_retain else earlier(self._next_retention_ms, self._hands.next_deadline_ms())
