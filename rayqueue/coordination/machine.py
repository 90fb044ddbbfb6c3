"""The coordinator's machine: deterministic, without threads, clocks, files or sockets.

A command's handler gives `(records, response)`; the machine replays the records at once (so the next command sees
them), asks for them to be appended, and keeps the response until they are committed and, where the command says so,
until the replica actors concerned have applied them. Recovery is replay.

    Call ── handler ──▶ records ─ replay ─▶ Append ──▶ Committed ──▶ (Applied ...) ──▶ Reply
                  └──▶ error ────────────────────────▶ Committed ────────────────────▶ Refuse

When an answer may leave: the machine gives out `Reply` and `Refuse` once all records are committed that the answer
rests on, also if the call itself made none. What is left to `node` is to make sure that no other coordinator has
become active meanwhile, and has changed what this one still believes. Where the call made records, their commit proves
it: a majority took them from this coordinator after the call had come. All other answers are marked `is_read`, and
`node` hears a majority (`quorum.reads`) before it gives them out.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any

from rayqueue.coordination.commands.result import Actors, Result, Surroundings
from rayqueue.coordination.commands.table import BY_REQUEST
from rayqueue.coordination.events import (
    Append,
    Applied,
    Call,
    Committed,
    Effect,
    Event,
    Publish,
    Refuse,
    Reply,
    Stalled,
    Tick,
    Warn,
    WatchEnded,
    WatchStarted,
)
from rayqueue.coordination.image import BROKER, MetadataImage
from rayqueue.coordination.leadership import after_lost_process, after_return
from rayqueue.coordination.records import (
    BrokerStateRecord,
    ClusterRecord,
    PartitionRecord,
    Record,
    ReplicaActorRecord,
    ReplicaActorStateRecord,
    encode_record,
)
from rayqueue.coordination.sessions import Sessions
from rayqueue.coordination.unclean import after_come_back
from rayqueue.coordination.upkeep import Upkeep
from rayqueue.coordination.views import describe_cluster
from rayqueue.errors import (
    BrokerNotAvailable,
    ClusterMismatch,
    ProtocolError,
    RayQueueError,
    RecordTooLarge,
    RequestTimeout,
)
from rayqueue.protocol.api import Empty
from rayqueue.protocol.controller import ChangeResponse, MetadataRequest

# Longest wait of a metadata request for an index that is not there yet.
METADATA_WAIT_MS = 2_000
MAX_WAIT_MS = 10 * 60 * 1000
# What a command may add to the metadata log: it travels to the other copies in one message.
COMMAND_BYTES_MAX = 12 * 1024 * 1024
# So many changes of upkeep are appended together: the quorum takes a bounded number of appends, and of bytes in each.
UPKEEP_TOGETHER = 5_000


@dataclass(frozen=True)
class FormatCluster:
    """The first command: makes an empty log the log of a cluster. Where there is one already it does nothing.

    Attributes:
        must_match: refuse when the log is another cluster's; else the id is only what an empty log gets.
    """

    cluster_id: str
    must_match: bool = True


@dataclass
class Parked:
    """An answer that waits.

    Attributes:
        response: or an error; or a metadata request, until there are all records below `index`.
        index: until all records below it are committed.
        is_read: see the module.
        result: of its command: whom else it waits for.
    """

    call: int
    response: Any
    index: int
    result: Result
    deadline_ms: int
    is_read: bool


class CoordinatorMachine:
    """The active coordinator.

    Invariants: committed <= end; a call is parked at most once and answered exactly once; see `Sessions`.
    """

    def __init__(
        self,
        around: Surroundings,
        image: MetadataImage,
        epoch: int,
        address: tuple[str, int],
        now_ms: int,
        silent_ms: Mapping[str, int] | None = None,
    ) -> None:
        """image: of the whole log, all of it committed; this machine's own from now on. epoch: of this coordinator.
        address: its host and port. silent_ms: see `Sessions`."""
        self.around = around
        self.epoch = epoch
        self.address = address
        self.image = image
        self.state = image.state
        self.committed = image.end
        self._parked: dict[int, Parked] = {}
        self._applied: dict[str, int] = {}
        self._sessions = Sessions(self.state, now_ms, silent_ms)
        self.state.hears = self._sessions.is_watching
        self._upkeep = Upkeep(self.state, around.config, now_ms)

    # --- events --------------------------------------------------------------------------------------------------

    def step(self, event: Event, now_ms: int, wall_ms: int) -> list[Effect]:
        """Takes one event; the effects are to be performed in order."""
        effects: list[Effect] = []
        match event:
            case Call():
                self._call(event, now_ms, wall_ms, effects)
            case Committed():
                if event.end > self.committed:
                    self.committed = event.end
                    effects.append(Publish(event.end))
            case WatchStarted():
                self._sessions.started(event.watcher)
                self._revive(event.watcher, effects)
            case WatchEnded():
                self._sessions.ended(event.watcher, now_ms)
            case Applied():
                self._has_applied(event)
            case Stalled():
                self._sessions.stalled(now_ms)
            case Tick():
                pass
        self._sessions.refresh(self.end, now_ms)
        self._expire(now_ms, effects)
        due = self._upkeep.due(self.end, now_ms)
        for first in due:
            self._append(chain(first, chain.from_iterable(islice(due, UPKEEP_TOGETHER - 1))), effects)
        self._answer(now_ms, effects)
        return effects

    @property
    def end(self) -> int:
        """The index after all records that were made, committed or not."""
        return self.image.end

    def next_deadline_ms(self) -> int | None:
        """When `Tick` is due, whatever else happens; None: nothing waits."""
        deadlines = [parked.deadline_ms for parked in self._parked.values()]
        for other in (self._sessions.next_deadline_ms(), self._upkeep.next_deadline_ms()):
            if other is not None:
                deadlines.append(other)
        return min(deadlines) if deadlines else None

    def is_watching(self, incarnation: str) -> bool:
        """Whether the process of this incarnation has a stream of the metadata log open."""
        return self._sessions.is_watching(incarnation)

    def leads(self, actor: ReplicaActorRecord) -> bool:
        """Whether this incarnation has said that it serves what it leads since it registered."""
        registered = self.image.registered[actor.broker_id, actor.slot]
        return self.is_watching(actor.incarnation) and self._applied.get(actor.incarnation, 0) >= registered

    # --- commands ------------------------------------------------------------------------------------------------

    def _call(self, event: Call, now_ms: int, wall_ms: int, effects: list[Effect]) -> None:
        try:
            result = self._result(event.request, wall_ms)
            _check_size(result.records)
        except RayQueueError as error:
            result = Result([], error)
        self._append(result.records, effects)
        response, index = result.response, self.end
        if isinstance(response, MetadataRequest):
            index = max(response.min_index, index)
        elif isinstance(response, ChangeResponse):
            response.index = index
        deadline = now_ms + min(max(result.timeout_ms, 0), MAX_WAIT_MS)
        self._parked[event.call] = Parked(event.call, response, index, result, deadline, is_read=not result.records)

    def _result(self, request: Any, wall_ms: int) -> Result:
        if isinstance(request, FormatCluster):
            return self._format(request, wall_ms)
        if not self.state.cluster_id:
            raise BrokerNotAvailable("the coordinator holds no cluster yet: rayqueue.start() makes one; try again")
        if isinstance(request, MetadataRequest):
            return Result([], request, timeout_ms=METADATA_WAIT_MS)
        return self._command(request)

    def _has_applied(self, event: Applied) -> None:
        current = {actor.incarnation for actor in self.state.replica_actors.values()}
        self._applied = {one: index for one, index in self._applied.items() if one in current}
        if event.watcher in current:  # brokers act on nothing, and what is over leads nothing
            self._applied[event.watcher] = max(event.index, self._applied.get(event.watcher, 0))

    def _command(self, request: Any) -> Result:
        command = BY_REQUEST.get(type(request))
        if command is None:
            raise ProtocolError(f"the coordinator takes no {type(request).__name__}")
        if command.admit is not None:
            command.admit(self.image, request)
        return command.handle(self.state, request, self.around)

    def _format(self, request: FormatCluster, wall_ms: int) -> Result:
        if not self.state.cluster_id:
            return Result([ClusterRecord(request.cluster_id, wall_ms)], Empty())
        if request.must_match and self.state.cluster_id != request.cluster_id:
            raise ClusterMismatch(
                f"the data directory holds cluster {self.state.cluster_id}, not {request.cluster_id}: "
                "use another data_dir"
            )
        return Result([], Empty())

    # --- records -------------------------------------------------------------------------------------------------

    def _append(self, records: Iterable[Record], effects: list[Effect]) -> None:
        """Appends the records together: the next active coordinator finds all of them or none. Each record is replayed
        before the next one is made, which may depend on it."""
        appended = list[Record]()
        for record in records:
            if isinstance(record, PartitionRecord) and record.unclean_epoch == record.leader_epoch:
                self._warn_of_unclean(record, effects)
            self.image.replay(record)
            appended.append(record)
        if appended:
            effects.append(Append(appended))

    def _warn_of_unclean(self, record: PartitionRecord, effects: list[Effect]) -> None:
        topic = self.state.topics_by_id[record.topic_id]
        before = topic.partitions[record.partition]
        if before.leader_epoch < record.leader_epoch:
            had = sorted({*before.isr, *before.elr, *(one.broker_id for one in before.unclean)})
            what = f"broker {record.leader} leads {topic.name}-{record.partition} from epoch {record.leader_epoch} on"
            effects.append(Warn(f"UNCLEAN ELECTION: {what}; what only {had} held is lost, also if it was acked"))

    # --- answers -------------------------------------------------------------------------------------------------

    def _answer(self, now_ms: int, effects: list[Effect]) -> None:
        for parked in list(self._parked.values()):
            if isinstance(parked.response, MetadataRequest):
                self._describe(parked, parked.response, now_ms)
            late = now_ms >= parked.deadline_ms
            if self.committed >= parked.index and (late or not self._missing(parked)):
                del self._parked[parked.call]
                if isinstance(parked.response, RayQueueError):
                    effects.append(Refuse(parked.call, parked.response, parked.is_read))
                else:
                    effects.append(Reply(parked.call, self._response(parked), parked.is_read))
            elif late:
                # The disk has not answered. Whether the records will be there after a restart is not known.
                del self._parked[parked.call]
                message = "the coordinator could not write its log in time"
                error: RayQueueError = RequestTimeout(f"{message}; whether the change was made is not known")
                if parked.is_read:
                    error = BrokerNotAvailable(f"{message}: try again")
                effects.append(Refuse(parked.call, error, is_read=False))

    def _describe(self, parked: Parked, request: MetadataRequest, now_ms: int) -> None:
        """Answers a metadata request with what there is now, to be given out once that is committed."""
        # A client asks for an index that some coordinator told it, so an index we do not have is of no log of ours;
        # it gets what there is once the wait is over.
        if self.end >= parked.index or now_ms >= parked.deadline_ms:
            parked.response = describe_cluster(self.state, request, self.end, self.address, self.epoch)
            parked.index, parked.deadline_ms = self.end, now_ms + METADATA_WAIT_MS

    def _response(self, parked: Parked) -> Any:
        if parked.result.on_timeout is not None and (missing := self._missing(parked)):
            return parked.result.on_timeout(parked.response, missing)
        return parked.response

    def _missing(self, parked: Parked) -> Actors:
        """The replica actors that still have to apply."""
        missing = set()
        for key in parked.result.waits_for():
            actor = self.state.replica_actors.get(key)
            if actor is None:
                if parked.result.dead_too:
                    missing.add(key)
                continue
            concerned = parked.result.dead_too or self.is_watching(actor.incarnation)
            if concerned and self._applied.get(actor.incarnation, 0) < parked.index:
                missing.add(key)
        return frozenset(missing)

    # --- which processes are there -------------------------------------------------------------------------------

    def _expire(self, now_ms: int, effects: list[Effect]) -> None:
        """A process that has not come back in time counts as gone, and other replicas lead its partitions."""
        for broker_id, slot in self._sessions.expired(now_ms):
            if slot == BROKER:
                self._append([BrokerStateRecord(broker_id, False)], effects)
                continue
            self._append(self._lost(broker_id, slot), effects)
        self._sessions.refresh(self.end, now_ms)

    def _lost(self, broker_id: int, slot: int) -> Iterator[Record]:
        yield ReplicaActorStateRecord(broker_id, slot, self.state.replica_actors[broker_id, slot].incarnation, False)
        yield from after_lost_process(self.state, broker_id, slot)

    def _revive(self, watcher: str, effects: list[Effect]) -> None:
        """Somebody has opened a stream, perhaps one who counted as gone."""
        for broker_id, broker in self.state.brokers.items():
            if broker.incarnation == watcher and not self.state.alive[broker_id]:
                self._append([BrokerStateRecord(broker_id, True)], effects)
        for broker_id, slot in sorted(self.state.lost):
            if self.state.replica_actors[broker_id, slot].incarnation == watcher:
                self._append(self._returned(broker_id, slot), effects)
                return
        # A replica of this process may have been due to take over a partition while the process was not heard.
        if self.state.lost or self.state.unled:
            for (broker_id, slot), actor in self.state.replica_actors.items():
                if actor.incarnation == watcher:
                    self._append(after_return(self.state, broker_id, slot), effects)

    def _returned(self, broker_id: int, slot: int) -> Iterator[Record]:
        yield ReplicaActorStateRecord(broker_id, slot, self.state.replica_actors[broker_id, slot].incarnation, True)
        yield from after_return(self.state, broker_id, slot)
        yield from after_come_back(self.state, broker_id, slot)

    # --- invariants ----------------------------------------------------------------------------------------------

    def validate(self) -> None:
        """Asserts every invariant; for tests, after each event."""
        self.state.validate()
        assert 0 <= self.committed <= self.end
        assert all(call == parked.call for call, parked in self._parked.items())
        self._sessions.validate()


def _check_size(records: list[Record]) -> None:
    """Raises RecordTooLarge, before anything has changed, when a command makes more than one message can carry."""
    size = sum(len(encode_record(record)) for record in records)
    if size > COMMAND_BYTES_MAX:
        raise RecordTooLarge(
            f"this would add {size} bytes to the metadata log; a request may add {COMMAND_BYTES_MAX}: ask for fewer "
            "topics or partitions at once, or for a smaller schema"
        )
