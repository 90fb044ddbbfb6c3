"""Models of the ledger topic, the source's group and its transactions, behind the calls that `LedgerInput` makes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

import pyarrow as pa

from rayqueue.common.protocol.replica import EARLIEST_TIMESTAMP
from rayqueue.consumer import InternalConsumer
from rayqueue.errors import RequestTimeout
from rayqueue.pipelines.stages.checkpoint import Checkpoint, CommitOutcome
from rayqueue.types import TopicPartition
from tests.pipelines.sources.simulation.checker import Checker
from tests.pipelines.sources.simulation.world import World

TRANSACTION_TIMEOUT_S = 3.0
_TYPES = {"partition": pa.int32(), "key": pa.binary(), "value": pa.binary()}


class GroupMetadata(NamedTuple):
    member: Consumer
    has_lost_records: bool = False


@dataclass(eq=False)
class Transaction:
    """Takes the place of the producer in `LedgerInput.add_progress`."""

    checkpoint: Checkpoint
    entries: dict[tuple[int, bytes], bytes] = field(default_factory=dict)
    offsets: Sequence[TopicPartition] = ()
    is_committed: bool = False
    has_markers: bool = False

    def produce(self, topic: str, value: bytes, key: bytes, partition: int) -> None:
        self.entries[partition, key] = value

    def send_offsets_to_transaction(self, offsets: Sequence[TopicPartition], group: GroupMetadata) -> None:
        assert isinstance(group, GroupMetadata), "unfenced entry: the offsets name no member"
        self.offsets = offsets


class LedgerRecord(NamedTuple):
    key: bytes
    value: bytes
    transaction: Transaction | None = None

    @property
    def is_committed(self) -> bool:
        return self.transaction is None or self.transaction.is_committed


class Cluster:
    """A shard moves when its owner has released it or has left the group.

    Attributes:
        logs: The records of each shard. None is a marker, or a record that compaction has removed.
        offsets: The committed offset of each shard.
        pending: The transactions whose offsets the group has accepted, until their markers reach the group.
        owners: The member that may commit each shard.
        targets: The member that should own each shard.
    """

    def __init__(self, world: World, checker: Checker) -> None:
        self.logs: list[list[LedgerRecord | None]] = [[] for _ in range(world.shards)]
        self.offsets = [TopicPartition(world.spec.source, shard, 0) for shard in range(world.shards)]
        self.pending: list[Transaction] = []
        self.owners: dict[int, Consumer] = {}
        self.targets: dict[int, Consumer] = {}
        self.members: list[Consumer] = []
        self._world = world
        self._checker = checker

    # The ledger

    def write_request(self, shard: int, key: bytes, value: bytes) -> int:
        self.logs[shard].append(LedgerRecord(key, value))
        return len(self.logs[shard]) - 1

    def end_of(self, shard: int, read_committed: bool) -> int:
        """Returns the last stable offset or the high watermark."""
        for offset, record in enumerate(self.logs[shard]):
            if read_committed and record and record.transaction and not record.transaction.has_markers:
                return offset
        return len(self.logs[shard])

    def list_offsets(self, topic: str, times: Mapping[int, int], read_committed: bool = False) -> dict[int, int]:
        if self._world.strikes("failed lookups"):
            raise RequestTimeout("The leader of the ledger does not respond.")
        return {
            shard: 0 if times[shard] == EARLIEST_TIMESTAMP else self.end_of(shard, read_committed) for shard in times
        }

    def compact(self) -> None:
        for shard, log in enumerate(self.logs):
            seen = set()
            for offset in reversed(range(self.end_of(shard, read_committed=True))):
                record = log[offset]
                if record and record.is_committed and record.key not in seen:
                    seen.add(record.key)
                else:
                    log[offset] = None

    # The group

    def join(self, member: Consumer) -> None:
        self.members.append(member)
        self.rebalance()

    def remove(self, member: Consumer) -> None:
        if member in self.members:
            self.members.remove(member)
            self.owners = {shard: owner for shard, owner in self.owners.items() if owner is not member}
            self.rebalance()

    def rebalance(self) -> None:
        """Assigns each shard to a random member, so that a shard often leaves a member and returns."""
        shards = range(self._world.shards) if self.members else ()
        self.targets = {shard: self._world.random.choice(self.members) for shard in shards}

    # Transactions

    def commit(self, member: Consumer, transaction: Transaction, respond: Callable[[CommitOutcome], None]) -> None:
        self._continue(self._commit_steps(member, transaction, respond))

    def _continue(self, steps: Iterator[float]) -> None:
        if (delay_s := next(steps, None)) is not None:
            self._world.within(delay_s, self._continue, steps)

    def _step_s(self) -> float:
        return 1.0 if self._world.strikes("slow commits") else 0.02

    def _commit_steps(
        self, member: Consumer, transaction: Transaction, respond: Callable[[CommitOutcome], None]
    ) -> Iterator[float]:
        """Yields the longest delay before each step. Only the group checks the ownership, and the ledger does not."""
        world = self._world
        yield self._step_s()
        for (shard, key), value in transaction.entries.items():
            self.logs[shard].append(LedgerRecord(key, value, transaction))
        yield self._step_s()
        outcome = CommitOutcome.REJECTED
        if member.is_closed:
            yield TRANSACTION_TIMEOUT_S
        elif all(self.owners.get(offset.partition) is member for offset in transaction.offsets):
            self.pending.append(transaction)
            yield self._step_s()
            outcome = CommitOutcome.ABORTED if world.strikes("aborted commits") else CommitOutcome.COMMITTED
            transaction.is_committed = outcome is CommitOutcome.COMMITTED
            if member.is_closed or world.strikes("unknown commits"):
                outcome = CommitOutcome.UNKNOWN
                respond(outcome)
                yield 1.0
                transaction.is_committed = world.random.random() < 0.5
            self._end_in_group(transaction)
        yield self._step_s()  # The markers can reach the ledger later than the group.
        transaction.has_markers = True
        for shard in {shard for shard, _ in transaction.entries}:
            self.logs[shard].append(None)
        if outcome is not CommitOutcome.UNKNOWN:
            respond(outcome)

    def _end_in_group(self, transaction: Transaction) -> None:
        self.pending.remove(transaction)
        if transaction.is_committed:
            self._checker.on_committed(transaction.checkpoint, transaction.entries, transaction.offsets)
            for offset in transaction.offsets:
                self.offsets[offset.partition] = offset


@dataclass
class _Assigned:
    partition: int
    position: int | None = None


class Consumer:
    """Replaces the `InternalConsumer` of a `LedgerInput`. After the loss of its session, it is a zombie for a time."""

    def __init__(self, world: World, cluster: Cluster) -> None:
        self.is_closed = False
        self._world = world
        self._cluster = cluster
        self._assignment: dict[int, _Assigned] = {}
        self.core = SimpleNamespace(subscriptions=SimpleNamespace(assignment=self._assignment))
        self.known_positions = partial(InternalConsumer.known_positions, self)
        self._read_committed = True
        self._callbacks: dict[str, Callable[..., None]] = {}
        self._notices_loss = False

    # Calls of the simulation

    def configure(self, options: object, config: Mapping[str, Any]) -> Consumer:
        """Takes the place of the constructor."""
        assert config["enable_auto_commit"] is False, "An offset must be committed only in a transaction."
        self._read_committed = config.get("isolation_level", "read_committed") == "read_committed"
        return self

    def notice_loss(self) -> None:
        self._notices_loss = True

    def run_callback(self) -> Callable[[], None] | None:
        """Runs a rebalance callback if one is due. Returns what happens when the worker lets that callback return."""
        if self._notices_loss:
            self._callbacks["on_lost"](self, [self._cluster.offsets[shard] for shard in self._assignment])
            return self._rejoin
        revoked = [shard for shard in self._assignment if self._cluster.targets.get(shard) is not self]
        if revoked and self in self._cluster.members:
            self._callbacks["on_revoke"](self, [self._cluster.offsets[shard] for shard in revoked])
            return lambda: self._give_up(revoked)
        return None

    def _rejoin(self) -> None:
        self._notices_loss = False
        self._assignment.clear()
        self._cluster.join(self)

    def _give_up(self, shards: list[int]) -> None:
        for shard in shards:
            del self._assignment[shard]
            if self._cluster.owners.get(shard) is self:
                del self._cluster.owners[shard]

    def _acquire(self) -> None:
        cluster = self._cluster
        for shard, target in cluster.targets.items():
            if target is self and shard not in cluster.owners:
                cluster.owners[shard] = self
                self._assignment[shard] = _Assigned(shard)
        unstable = {offset.partition for transaction in cluster.pending for offset in transaction.offsets}
        for shard, assigned in self._assignment.items():
            if assigned.position is None and shard not in unstable:
                assigned.position = cluster.offsets[shard].offset

    # Calls of the input

    def subscribe(self, topic: str, **callbacks: Callable[..., None]) -> None:
        self._callbacks = callbacks
        self._cluster.join(self)

    def consume_arrow(self, limit: None, timeout_s: float, columns: Sequence[str]) -> pa.Table:
        """Returns a random part of the readable records. It often ends just before the last of them."""
        self._acquire()
        rows = []
        for shard, assigned in self._assignment.items():
            if assigned.position is not None:
                end = self._cluster.end_of(shard, self._read_committed) - self._world.random.choice((0, 0, 1, 2, 20))
                end = max(end, assigned.position)
                for record in self._cluster.logs[shard][assigned.position : end]:
                    if record and (record.is_committed or not self._read_committed):
                        rows.append({"partition": shard, "key": record.key, "value": record.value})
                assigned.position = end
        return pa.Table.from_arrays([pa.array([row[name] for row in rows], _TYPES[name]) for name in columns], columns)

    def committed(self, partitions: Sequence[tuple[str, int]]) -> list[TopicPartition]:
        return [self._cluster.offsets[shard] for _, shard in partitions]

    def get_watermark_offsets(self, partition: tuple[str, int]) -> tuple[int, int]:
        return 0, self._cluster.end_of(partition[1], self._read_committed)

    def seek(self, partition: tuple[str, int], offset: int) -> None:
        self._assignment[partition[1]].position = offset

    def seek_to_committed(self) -> None:
        for assigned in self._assignment.values():
            assigned.position = None

    def consumer_group_metadata(self) -> GroupMetadata:
        return GroupMetadata(self)
