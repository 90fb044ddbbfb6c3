"""Finds anomalies in the histories of the transaction workload. Values are unique, so a value identifies a record.

Each producer instance has its own name in the histories. The part before the first dot is its transactional id.

A transaction has *taken effect* if its commit was confirmed, or if a reader has received one of its records. A commit
with an unknown outcome may therefore go either way, but all of its records must go the same way.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from tests.chaos.history import NS_PER_S, Anomaly, Event, Position

KINDS = {
    "dirty-read": "A reader received a record of an aborted or open transaction.",
    "torn-transaction": "Only some of a transaction's records and offsets took effect.",
    "zombie-write": "A fenced producer committed a transaction.",
    "duplicate": "One value is at two offsets.",
    "blocked-partition": "A reader did not reach the high watermark after all transactions had timed out.",
    "client-error": "A client raised an error that no fault explains.",
}

PLAIN_TOPIC = "chaos"  # This is also the input of the stage.
COMPACTED_TOPIC = "compacted"
EXPIRING_TOPIC = "expiring"
OUTPUT_TOPIC = "output"
TOPICS = (PLAIN_TOPIC, COMPACTED_TOPIC, EXPIRING_TOPIC, OUTPUT_TOPIC)

# The faults that last longest exceed this timeout, but an ordinary failover does not.
TRANSACTION_TIMEOUT_S = 6.0


def check(events: Iterable[Event], timeouts_are_fatal: bool = False, expects_outputs: bool = True) -> list[Anomaly]:
    """Returns all anomalies.

    Args:
        events: The histories. The events of each process must be in order.
        timeouts_are_fatal: Whether a producer may be fenced after its transaction has timed out, as librdkafka's is.
        expects_outputs: Whether the histories contain the stage's sends, so that each input must have one output.
    """
    checker = _Checker(timeouts_are_fatal, expects_outputs)
    for event in events:
        checker.add(event)
    return checker.anomalies()


@dataclass(eq=False)
class _Transaction:
    """One transaction.

    Attributes:
        sends: The `send` event of each record.
        commit_ns: The time at which the producer started to commit. It is infinite if the producer never did.
        ended_ns: The time at which the producer learned the outcome, or infinity.
        is_committed: Whether the commit was confirmed.
        is_aborted: Whether the commit definitely failed, or an abort was confirmed.
    """

    name: str
    began_ns: int
    sends: list[Event] = field(default_factory=list)
    commit_ns: float = math.inf
    ended_ns: float = math.inf
    is_committed: bool = False
    is_aborted: bool = False


@dataclass(eq=False)
class _Producer:
    """One producer instance.

    Attributes:
        init_ns: The start of its `init_transactions` call.
        initialized_ns: The end of that call, or infinity.
        fenced: The event with which it learned that it was fenced, or None.
    """

    name: str
    init_ns: int
    initialized_ns: float = math.inf
    transactions: list[_Transaction] = field(default_factory=list)
    fenced: Event | None = None

    @property
    def transactional_id(self) -> str:
        return self.name.partition(".")[0]


@dataclass
class _Reader:
    """One reader.

    Attributes:
        values: The time at which it first received each value.
        start_offsets: The log start offsets of the expiring topic after the reader had reached the end of all topics,
            or None if it never did.
    """

    values: dict[str, int] = field(default_factory=dict)
    start_offsets: dict[str, int] | None = None


class _Checker:
    def __init__(self, timeouts_are_fatal: bool, expects_outputs: bool) -> None:
        self._expects_outputs = expects_outputs
        self._timeouts_are_fatal = timeouts_are_fatal
        self._producers: dict[str, _Producer] = {}
        self._readers: dict[str, _Reader] = defaultdict(_Reader)
        self._transactions: dict[str, _Transaction] = {}  # The transaction of each value.
        self._sends: list[Event] = []
        self._positions: dict[str, set[Position]] = defaultdict(set)  # Where each value was acknowledged or read.
        self._reported: list[Anomaly] = []

    def add(self, event: Event) -> None:
        match event.event:
            case "init":
                self._producers[event.process] = _Producer(event.process, event.time)
            case "initialized":
                self._producers[event.process].initialized_ns = event.time
            case "fenced":
                self._producers[event.process].fenced = event
            case "begin":
                transactions = self._producers[event.process].transactions
                transactions.append(_Transaction(f"transaction {len(transactions) + 1} of {event.process}", event.time))
            case "send" | "commit" | "committed" | "commit-failed" | "aborted":
                self._add_to_transaction(self._producers[event.process].transactions[-1], event)
            case "ack":
                assert event.value is not None and event.partition is not None and event.offset is not None
                self._positions[event.value].add(Position(event.partition, event.offset))
            case "read":
                for partition, offset, value in event.records or ():
                    self._readers[event.process].values.setdefault(value, event.time)
                    self._positions[value].add(Position(partition, offset))
            case "done":
                self._readers[event.process].start_offsets = event.offsets
            case "blocked":
                self._reported.append(Anomaly("blocked-partition", f"{event.process}: {event.error}"))
            case "error":
                self._reported.append(Anomaly("client-error", f"{event.process}: {event.error}"))

    def _add_to_transaction(self, transaction: _Transaction, event: Event) -> None:
        match event.event:
            case "send":
                assert event.value is not None
                transaction.sends.append(event)
                self._sends.append(event)
                self._transactions[event.value] = transaction
            case "commit":
                transaction.commit_ns = event.time
            case "committed":
                transaction.is_committed, transaction.ended_ns = True, event.time
            case "commit-failed" | "aborted":
                transaction.is_aborted, transaction.ended_ns = True, event.time

    def anomalies(self) -> list[Anomaly]:
        read = {value for reader in self._readers.values() for value in reader.values}
        effective = {one for value, one in self._transactions.items() if one.is_committed or value in read}
        anomalies = [*self._zombie_writes(effective), *self._duplicates(), *self._unexplained_fencings()]
        for name, reader in self._readers.items():
            anomalies += self._dirty_reads(name, reader)
            if reader.start_offsets is not None:
                anomalies += self._missing_records(name, reader, effective)
                if self._expects_outputs:
                    anomalies += self._wrong_outputs(name, reader)
        return anomalies + self._reported

    def _dirty_reads(self, name: str, reader: _Reader) -> Iterator[Anomaly]:
        for value, read_ns in reader.values.items():
            transaction = self._transactions.get(value)
            if transaction is None:
                yield Anomaly("dirty-read", f"{name} read {value}, which no producer sent")
            elif transaction.is_aborted:
                yield Anomaly("dirty-read", f"{name} read {value} of {transaction.name}, which was aborted")
            elif read_ns < transaction.commit_ns:
                yield Anomaly("dirty-read", f"{name} read {value} of {transaction.name}, which was still open")

    def _missing_records(self, name: str, reader: _Reader, effective: set[_Transaction]) -> Iterator[Anomaly]:
        """Finds the records that a reader lacks although neither compaction nor retention may have removed them."""
        later_keys: set[str] = set()  # Only one producer uses each key, so its sends are in the order of their offsets.
        for send in reversed(self._sends):
            assert send.value is not None
            transaction = self._transactions[send.value]
            if send.value in reader.values:
                if send.key is not None:
                    later_keys.add(send.key)
            elif transaction in effective and send.key not in later_keys and not self._may_have_expired(send, reader):
                text = f"{transaction.name} took effect, but {name} did not read {send.value} in {send.topic}"
                yield Anomaly("torn-transaction", text)

    def _may_have_expired(self, send: Event, reader: _Reader) -> bool:
        """Returns whether retention may have removed a record. Its offset is unknown if its producer was killed."""
        assert send.value is not None and reader.start_offsets is not None
        offset = min((position.offset for position in self._positions[send.value]), default=0)
        return send.topic == EXPIRING_TOPIC and offset < reader.start_offsets[str(send.partition)]

    def _wrong_outputs(self, name: str, reader: _Reader) -> Iterator[Anomaly]:
        """Finds the inputs without exactly one output, for which the stage's offsets and records disagree."""
        received = [send for send in self._sends if send.value in reader.values]
        outputs = Counter(send.source for send in received if send.topic == OUTPUT_TOPIC)
        for send in received:
            if send.topic == PLAIN_TOPIC and outputs[send.value] != 1:
                yield Anomaly("torn-transaction", f"{name} read {outputs[send.value]} outputs for {send.value}")

    def _zombie_writes(self, effective: set[_Transaction]) -> Iterator[Anomaly]:
        """Finds the commits that took effect although they started after a successor had been initialized."""
        for producer in self._producers.values():
            successors = [other for other in self._rivals(producer) if other.init_ns > producer.initialized_ns]
            fenced_ns = min((successor.initialized_ns for successor in successors), default=math.inf)
            for transaction in producer.transactions:
                if transaction in effective and fenced_ns < transaction.commit_ns < math.inf:
                    yield Anomaly("zombie-write", f"{transaction.name} took effect after its producer was replaced")

    def _duplicates(self) -> Iterator[Anomaly]:
        for value, positions in self._positions.items():
            if len(positions) > 1:
                yield Anomaly("duplicate", f"{value} is at {' and '.join(map(str, sorted(positions)))}")

    def _unexplained_fencings(self) -> Iterator[Anomaly]:
        for producer in self._producers.values():
            if producer.fenced is not None and not self._may_be_fenced(producer, producer.fenced.time):
                yield Anomaly("client-error", f"{producer.name} has no successor: {producer.fenced.error}")

    def _may_be_fenced(self, producer: _Producer, time_ns: int) -> bool:
        """Returns whether another producer's initialization or a timeout can have fenced a producer by that time."""
        if any(other.init_ns < time_ns and other.initialized_ns > producer.init_ns for other in self._rivals(producer)):
            return True
        # A producer can abort a transaction that has timed out, and learn only in the next one that it is fenced.
        durations_ns = [min(one.ended_ns, time_ns) - one.began_ns for one in producer.transactions[-2:]]
        return self._timeouts_are_fatal and max(durations_ns, default=0) >= TRANSACTION_TIMEOUT_S * NS_PER_S

    def _rivals(self, producer: _Producer) -> list[_Producer]:
        """Returns the other producers with the same transactional id."""
        others = [other for other in self._producers.values() if other is not producer]
        return [other for other in others if other.transactional_id == producer.transactional_id]
