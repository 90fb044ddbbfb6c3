"""Models of the stage's group and of its transactions, with the contracts of `TopicInput` and `output.commit`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial

from rayqueue.pipelines.stages.calls import CallFailed, Cause
from rayqueue.pipelines.stages.checkpoint import Checkpoint, CommitOutcome
from rayqueue.pipelines.stages.inputs.interface import OwnershipListener, ReadRecords, ReadResult
from rayqueue.pipelines.stages.records import RESENT_LANE, Lane, Records
from rayqueue.pipelines.stages.worker.state_machine import Read
from rayqueue.pipelines.stages.worker.threads import MAX_WAIT_S
from tests.pipelines.stages.simulation.checker import Checker
from tests.pipelines.stages.simulation.source import Kind, Record
from tests.pipelines.stages.simulation.world import World

UNREADABLE = CallFailed(Cause.RECORD, "The record cannot be decoded", "", "")


class Group:
    """Assigns the partitions, and stores their positions. A partition moves when its owner has released it or is lost.

    Attributes:
        owners: The member that may commit each partition.
        targets: The member that should own each partition.
        open_transactions: The number of transactions with a position of each partition. A new owner waits for them.
        commit_faults: The number of active faults of each kind, which are "aborted", "unknown" and "slow".
        affected_commits: The number of commits that each kind has affected.
        can_read: Whether the members can convert any record.
    """

    def __init__(self, world: World, checker: Checker) -> None:
        self.partitions = [lane for lane in world.source.logs if lane != RESENT_LANE]
        self.members: list[Member] = []
        self.owners: dict[int, Member] = {}
        self.targets: dict[int, Member] = {}
        self.committed = checker.committed
        self.open_transactions: Counter[int] = Counter()
        self.commit_faults: Counter[str] = Counter()
        self.affected_commits: Counter[str] = Counter()
        self.can_read = True
        self._world = world
        self._checker = checker

    def join(self, member: Member) -> None:
        self.members.append(member)
        self.rebalance()

    def remove(self, member: Member) -> None:
        if member in self.members:
            self.members.remove(member)
            self.owners = {partition: owner for partition, owner in self.owners.items() if owner is not member}
            self.rebalance()

    def rebalance(self) -> None:
        """Assigns each partition to a random member, so that a partition often leaves a member and returns."""
        self.targets = {}
        if self.members:
            for partition in self.partitions:
                self.targets[partition] = self._world.random.choice(self.members)
        self._checker.on_disturbance()
        self.notify()

    def notify(self) -> None:
        """Continues the reads that wait for a change."""
        for member in self.members:
            member.wake()

    def commit(self, member: Member, checkpoint: Checkpoint, respond: Callable[[CommitOutcome], None]) -> None:
        """Writes a checkpoint. The group checks the ownership when it receives the positions, and not their age."""
        self._world.after(self._step_s(), self._add_positions, member, checkpoint, respond)

    def _step_s(self) -> float:
        return self._world.random.uniform(0.2, 1.5) if self._strikes("slow") else self._world.latency_s()

    def _strikes(self, fault: str) -> bool:
        if not self.commit_faults[fault] or self._world.random.random() < 0.3:
            return False
        self.affected_commits[fault] += 1
        self._checker.on_disturbance()
        return True

    def _add_positions(self, member: Member, checkpoint: Checkpoint, respond: Callable[[CommitOutcome], None]) -> None:
        partitions = sorted({max(lane, 0) for lane in checkpoint.positions})
        if member.is_closed:
            return
        if any(self.owners.get(partition) is not member for partition in partitions):
            self._world.after(self._world.latency_s(), respond, CommitOutcome.REJECTED)
            return
        self.open_transactions.update(partitions)
        outcome = CommitOutcome.COMMITTED
        delay_s = self._step_s()
        if self._strikes("aborted"):
            outcome = CommitOutcome.ABORTED
        elif self._strikes("unknown"):
            self._world.after(self._world.latency_s(), respond, CommitOutcome.UNKNOWN)
            outcome = CommitOutcome.UNKNOWN
            delay_s = self._world.random.uniform(0, 1)
        self._world.after(delay_s, self._end_transaction, member, checkpoint, partitions, outcome, respond)

    def _end_transaction(
        self,
        member: Member,
        checkpoint: Checkpoint,
        partitions: list[int],
        outcome: CommitOutcome,
        respond: Callable[[CommitOutcome], None],
    ) -> None:
        is_applied = outcome is CommitOutcome.COMMITTED
        if outcome is CommitOutcome.UNKNOWN or member.is_closed:
            is_applied = self._world.random.random() < 0.5
        if is_applied:
            self._checker.on_committed(checkpoint)
        if outcome is CommitOutcome.COMMITTED and not member.is_closed:
            member.on_committed(checkpoint)
        if outcome is not CommitOutcome.UNKNOWN:
            self._world.after(self._world.latency_s(), respond, outcome)
        self.open_transactions.subtract(partitions)
        self.notify()


@dataclass
class _Resending:
    """The lane of resent letters in the member that owns partition 0."""

    end: int
    is_committed: bool = False


class Member:
    """The input of one worker.

    A read that has nothing to report waits without a time limit, so the state machine gets no periodic events from it.

    Attributes:
        positions: The partitions that it considers its own, with the next position to read if that is known.
        is_lost: Whether the group has removed it, and it has not rejoined.
    """

    def __init__(
        self, world: World, group: Group, listener: OwnershipListener, on_read: Callable[[ReadResult], None]
    ) -> None:
        self.positions: dict[int, int | None] = {}
        self.is_lost = False
        self.is_closed = False
        self._world = world
        self._group = group
        self._listener = listener
        self._on_read = on_read
        self._read: Read | None = None
        self._is_waiting = False  # Whether the read continues at the next change.
        self._reads = 0
        self._after_release: Callable[[], None] | None = None
        self._resending: _Resending | None = None
        self._notices_loss = False
        self._reported: dict[Lane, int] = {}

    def holds(self, lane: Lane) -> bool:
        return self._resending is not None if lane == RESENT_LANE else lane in self.positions

    def lose_session(self) -> None:
        """Removes the member from the group. It continues to read until `notice_loss`."""
        self.is_lost = True
        self._group.remove(self)

    def notice_loss(self) -> None:
        self._notices_loss = True
        self.wake()

    def read(self, action: Read) -> None:
        assert self._read is None, "A read has started during another one."
        self._read = action
        self._world.after(self._world.latency_s(), self._poll)

    def wake(self) -> None:
        if self._is_waiting:
            self._is_waiting = False
            self._world.after(self._world.latency_s(), self._poll)

    def release(self) -> None:
        """Returns from the callback that waits for `ReleaseLanes`."""
        assert self._after_release is not None, "No callback waits for the release."
        self._after_release()
        self._after_release = None
        self._world.after(self._world.latency_s(), self._poll)

    def rewind(self) -> None:
        assert self._read is None, "A rewind has started during a read."
        self.positions = dict.fromkeys(self.positions)
        self._resending = None
        self._reported = {}

    def on_committed(self, checkpoint: Checkpoint) -> None:
        if self._resending is not None and checkpoint.positions.get(RESENT_LANE) == self._resending.end:
            self._resending.is_committed = True

    def _poll(self) -> None:
        if self.is_closed:
            return
        group = self._group
        revoked = [partition for partition in self.positions if group.targets.get(partition) is not self]
        if self._notices_loss:
            self._after_release = self._rejoin
            self._listener.on_lost()
        elif revoked and not self.is_lost:
            self._after_release = partial(self._give_up, revoked)
            self._listener.on_revoked([*revoked, RESENT_LANE] if 0 in revoked else revoked)
        else:
            self._acquire()
            self._fetch()

    def _rejoin(self) -> None:
        self.positions = {}
        self.is_lost = False
        self._notices_loss = False
        self._group.join(self)

    def _give_up(self, partitions: list[int]) -> None:
        for partition in partitions:
            del self.positions[partition]
            self._reported.pop(partition, None)
            if self._group.owners.get(partition) is self:
                del self._group.owners[partition]
        if 0 in partitions:
            self._resending = None
        self._group.notify()

    def _acquire(self) -> None:
        group = self._group
        for partition, target in group.targets.items():
            if target is self and partition not in group.owners:
                group.owners[partition] = self
                self.positions[partition] = None
        for partition, position in self.positions.items():
            if position is None and not group.open_transactions[partition]:
                self.positions[partition] = group.committed[partition]

    def _fetch(self) -> None:
        action = self._read
        assert action is not None
        parts: list[ReadRecords] = []
        if self._resending is not None and self._resending.is_committed:
            self._resending = None
        elif action.max_records:
            parts = self._take_resent_letters() or self._consume(action.max_records, action.paused)
        positions = {partition: position for partition, position in self.positions.items() if position is not None}
        if self._resending is not None:
            positions[RESENT_LANE] = self._resending.end
        if parts or not action.max_records or positions != self._reported:
            self._respond(ReadResult(parts, positions))
            return
        self._is_waiting = True
        logs = self._world.source.logs
        if any(position < logs[lane].end for lane, position in positions.items() if lane != RESENT_LANE):
            self._world.after(MAX_WAIT_S, self._time_out, self._reads)  # Only another read can resume the lane.

    def _time_out(self, reads: int) -> None:
        if reads == self._reads and self._is_waiting and not self.is_closed:
            self._is_waiting = False
            self._respond(ReadResult([], dict(self._reported)))

    def _respond(self, result: ReadResult) -> None:
        self._read = None
        self._reads += 1
        self._reported = dict(result.positions)
        self._on_read(result)

    def _take_resent_letters(self) -> list[ReadRecords]:
        log = self._world.source.logs[RESENT_LANE]
        start = self._group.committed[RESENT_LANE]
        if self._resending is not None or self.positions.get(0) is None or start == log.end:
            return []
        self._resending = _Resending(min(log.end, start + self._world.random.randint(1, 8)))
        return self._convert(log.between(start, self._resending.end))

    def _consume(self, max_records: int, paused: Collection[Lane]) -> list[ReadRecords]:
        partitions = [partition for partition in self.positions if partition not in paused]
        self._world.random.shuffle(partitions)
        parts = []
        for partition in partitions:
            log = self._world.source.logs[partition]
            start = self.positions[partition]
            if start is None or start == log.end or not max_records:
                continue
            end = min(log.end, start + max_records)
            records = log.between(start, end)
            self.positions[partition] = end
            max_records -= len(records)
            parts += self._convert(records)
        return parts

    def _convert(self, records: list[Record]) -> list[ReadRecords]:
        parts = []
        start = 0
        for index, record in enumerate(records):
            if record.kind is Kind.UNREADABLE or not self._group.can_read:
                if start < index:
                    parts.append(ReadRecords(self._world.source.encode(records[start:index])))
                parts.append(ReadRecords(Records.unreadable(record.lane, "source", record.position), UNREADABLE))
                start = index + 1
        if start < len(records):
            parts.append(ReadRecords(self._world.source.encode(records[start:])))
        return parts
