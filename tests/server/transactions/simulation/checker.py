"""Checks that each transaction has one outcome for all observers, and that a fenced producer commits nothing.

The checker does not look at the coordinator. Each marker, read, committed offset and response is evidence of an
outcome, and two pieces of evidence about one transaction must agree.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

from tests.server.replication.simulation.checker import KeyValue
from tests.server.replication.simulation.world import World

NEVER_US = 2**62
READ = "a consumer has read its record"


@dataclass(eq=False)
class Instance:
    """One run of an application with a transactional id.

    Attributes:
        initialized_us: The time at which it has received its first epoch.
        fenced_us: The time at which a later instance has received its first epoch.
    """

    transactional_id: str
    started_us: int
    initialized_us: int = NEVER_US
    fenced_us: int = NEVER_US


@dataclass(eq=False)
class Transaction:
    """What an application has done in a transaction.

    Attributes:
        serial: A unique number. The transaction commits it as the offset of its application's group.
        producer_ids: The producers whose records a commit includes.
        offset_stored_us: The time at which the group coordinator has confirmed its offset.
        evidence: The first evidence that it has been committed (True) or aborted (False).
    """

    instance: Instance
    serial: int
    producer_ids: set[int] = field(default_factory=set)
    offset_stored_us: int = NEVER_US
    commit_requested_us: int = NEVER_US
    evidence: tuple[bool, str] | None = None

    def __str__(self) -> str:
        return f"transaction {self.serial} of {self.instance.transactional_id}"


class TransactionChecker:
    """Raises `AssertionError` for a dirty read, a torn transaction or a zombie write."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._counts = world.checker.counts
        self._instances: list[Instance] = []
        self._transactions: list[Transaction] = []
        # By the partition, the producer id, the epoch and the sequence number of a record.
        self._records: dict[tuple[int, int, int, int], Transaction] = {}
        self._unchecked_offsets: defaultdict[str, list[Transaction]] = defaultdict(list)

    @property
    def _now_us(self) -> int:
        return self._world.scheduler.now_us

    # What the applications do

    def new_instance(self, transactional_id: str) -> Instance:
        self._instances.append(Instance(transactional_id, self._now_us))
        return self._instances[-1]

    def initialized(self, instance: Instance) -> None:
        """Records that an instance has fenced those that were initialized before it started."""
        instance.initialized_us = self._now_us
        for other in self._instances:
            if other.transactional_id == instance.transactional_id and other.initialized_us < instance.started_us:
                other.fenced_us = min(other.fenced_us, self._now_us)

    def begin(self, instance: Instance) -> Transaction:
        self._transactions.append(Transaction(instance, len(self._transactions)))
        return self._transactions[-1]

    def sending(self, transaction: Transaction, index: int, producer_id: int, epoch: int, sequences: range) -> None:
        for sequence in sequences:
            self._records[index, producer_id, epoch, sequence] = transaction

    def offset_stored(self, transaction: Transaction) -> None:
        transaction.offset_stored_us = self._now_us
        self._unchecked_offsets[transaction.instance.transactional_id].append(transaction)

    def committing(self, transaction: Transaction, producer_ids: list[int]) -> None:
        transaction.commit_requested_us = self._now_us
        transaction.producer_ids.update(producer_ids)

    # Evidence

    def observe(self, transaction: Transaction, is_committed: bool, evidence: str) -> None:
        """Records evidence of a transaction's outcome."""
        if transaction.evidence is None:
            transaction.evidence = is_committed, evidence
            self._counts["commits" if is_committed else "aborts"] += 1
        was_committed, earlier = transaction.evidence
        if is_committed:
            requested_us, fenced_us = transaction.commit_requested_us, transaction.instance.fenced_us
            assert requested_us < NEVER_US, f"{_anomaly(evidence)}: {transaction} has no commit, but {evidence}"
            assert requested_us <= fenced_us, f"zombie write: {transaction} was fenced, but {evidence}"
        assert is_committed == was_committed, f"{_anomaly(earlier, evidence)}: {transaction}: {earlier}, but {evidence}"

    def _observe_record(self, index: int, offset: int, is_committed: bool, evidence: str) -> None:
        record = self._world.checker.histories[index].committed[offset]
        transaction = self._records[index, record.producer_id, record.producer_epoch, record.sequence]
        if record.producer_id in transaction.producer_ids:
            self.observe(transaction, is_committed, f"{evidence} at {index}@{offset}")
        else:  # The record is aborted whatever happens to the others.
            assert not is_committed, (
                f"{_anomaly(evidence)}: no commit of {transaction} includes {index}@{offset}, but {evidence}"
            )

    def consumed(self, index: int, start: int, end: int, records: dict[int, KeyValue]) -> None:
        """Checks what a consumer with `read_committed` has received for the offsets from `start` up to `end`."""
        checker = self._world.checker
        history = checker.histories[index]
        checker.consumed(index, start, end, records, read_committed=True)
        for offset in range(start, end):
            if history.committed[offset].is_transactional:
                if offset in records:
                    self._observe_record(index, offset, True, READ)
                elif not (checker.compacted and history.is_obsolete(offset)):
                    self._observe_record(index, offset, False, "a consumer has skipped its record")

    def fetched_stable_offset(self, transactional_id: str, offset: int, requested_us: int) -> None:
        """Checks the committed offset of an application's group, for which no transaction had a pending one."""
        if offset >= 0:
            self.observe(self._transactions[offset], True, "its offset is committed")
        unchecked = self._unchecked_offsets[transactional_id]
        for transaction in [one for one in unchecked if one.offset_stored_us < requested_us]:
            unchecked.remove(transaction)
            if transaction.serial > offset:
                self.observe(transaction, False, f"the group's stable offset is {offset}")

    def check_markers(self) -> None:
        """Checks the markers in the committed logs after all transactions have ended."""
        for index, history in enumerate(self._world.checker.histories):
            assert not history.outcomes.open, f"torn transaction: {index}@{history.outcomes.open} have no marker"
            for offset, is_committed in history.outcomes.by_offset.items():
                marker = "a commit marker" if is_committed else "an abort marker"
                self._observe_record(index, offset, is_committed, f"{marker} follows its record")


def _anomaly(*evidence: str) -> str:
    return "dirty read" if any(one.startswith(READ) for one in evidence) else "torn transaction"
