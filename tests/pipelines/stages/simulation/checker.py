"""The invariants of a simulated stage. Each message starts with the name of the anomaly."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from rayqueue.common.protocol.dead_letters import RecordContent
from rayqueue.pipelines.stages.calls import CallFailed, CallSucceeded, Cause, Outcome
from rayqueue.pipelines.stages.checkpoint import Checkpoint, Counts
from rayqueue.pipelines.stages.records import Lane
from tests.pipelines.stages.simulation.source import Kind, Record
from tests.pipelines.stages.simulation.world import World

# A record is committed within this time after the last fault that concerns it. It is shorter than `retry_timeout`.
MAX_DELAY_S = 25.0


def letter_of(record: Record) -> RecordContent:
    return RecordContent(None, f"{record.lane} {record.position}".encode(), [])


@dataclass(eq=False)
class Ownership:
    """What one worker has learned about its records since it last read them from the committed positions.

    Attributes:
        finished: The records that have succeeded or have a letter.
        failed: The records whose last call did not succeed, with its outcome.
        running: The records in its running calls, including calls whose results it has discarded.
        has_letters: Whether it has given up a record.
    """

    finished: set[Record] = field(default_factory=set)
    failed: dict[Record, Outcome | None] = field(default_factory=dict)
    running: set[Record] = field(default_factory=set)
    has_letters: bool = False

    @property
    def has_environment_errors(self) -> bool:
        return any(_is_environment_error(outcome) for outcome in self.failed.values())


class Checker:
    """Checks the calls and the commits of all workers.

    Attributes:
        committed: The committed position of each lane.
        blamed_for_crash: The records that a worker had announced when a fault killed it.
        unproven: The records that a verdict has allowed a worker to give up.
        triggers: The records that the stage has suspected of breaking a process.
        letters: The error of each record that a worker has given up.
    """

    def __init__(self, world: World) -> None:
        self.committed = dict.fromkeys(world.source.logs, 0)
        self.counts: Counter[str] = Counter()
        self.blamed_for_crash: set[Record] = set()
        self.max_delay_s = MAX_DELAY_S
        self.unproven: set[Record] = set()
        self.triggers: set[Record] = set()
        self.letters: dict[Record, CallFailed] = {}
        self._world = world
        self._source = world.source
        self._succeeded: set[Record] = set()
        self._unrepeatable: dict[Record, Ownership] = {}  # The owner has their results, and no reason to discard them.
        self._failing_since_s: dict[Record, float] = {}  # The first error of the environment.
        self._last_success_s = -math.inf
        self._disturbed_s = 0.0
        self._last_letter_s: dict[Lane, float] = defaultdict(float)

    def on_disturbance(self) -> None:
        """Records a fault that can delay all lanes."""
        self._disturbed_s = self._world.now_s

    def is_committed(self, record: Record) -> bool:
        return record.position < self.committed[record.lane]

    # Calls

    def on_call_started(self, owner: Ownership, records: Sequence[Record], is_lost: bool) -> None:
        spec = self._world.spec
        self.counts["calls"] += 1
        assert len(records) <= spec.batch_size, f"wrong batch: {records} exceeds batch_size"
        lanes = {record.lane for record in records}
        assert len(lanes) == 1 or not spec.batch_by_partition, f"wrong batch: {records} has several partitions"
        earlier: set[Record] = set()
        for record in records:
            assert record.kind is not Kind.UNREADABLE, f"wrong batch: {record} is unreadable"
            is_repeated = record in self._unrepeatable or record in owner.running or self.is_committed(record)
            assert is_lost or not is_repeated, f"repeated call: {record} is called again without a reason"
            previous = record.previous
            if previous in earlier:
                is_reinserted = previous.kind is Kind.TOMBSTONE and record.kind is not Kind.TOMBSTONE
                assert not (is_reinserted and self._source.forwards_tombstones), f"reinsertion: {record} in {records}"
            elif previous is not None and spec.keeps_key_order and previous.kind is not Kind.UNREADABLE:
                is_finished = previous in owner.finished or self.is_committed(previous)
                assert is_finished, f"key order: {record} is called before {previous} has finished"
            earlier.add(record)
        if spec.keeps_key_order:
            keys = {(record.lane, record.key) for record in owner.running if record.key is not None}
            assert keys.isdisjoint((record.lane, record.key) for record in records), f"key order: {records} overlaps"
        owner.running.update(records)

    def on_function_returned(self, records: Sequence[Record], outcome: Outcome) -> None:
        if isinstance(outcome, CallSucceeded):
            self._succeeded.update(records)
            if outcome.was_called:
                self._last_success_s = self._world.now_s
        elif _is_environment_error(outcome):
            for record in records:
                self._failing_since_s.setdefault(record, self._world.now_s)

    def on_call_ended(
        self, owner: Ownership, records: Sequence[Record], outcome: Outcome | None, is_lost: bool
    ) -> None:
        owner.running.difference_update(records)
        for record in records:
            if isinstance(outcome, CallSucceeded):
                owner.finished.add(record)
                owner.failed.pop(record, None)
                if not is_lost:
                    self._unrepeatable[record] = owner
            elif not _is_environment_error(owner.failed.get(record)):
                owner.failed[record] = outcome
        # The worker discards the results that would tie other lanes to a delayed one.
        spec = self._world.spec
        is_concurrent = spec.max_batches_in_flight > 1 or not spec.ordered_calls
        if is_concurrent and spec.targets and not spec.batch_by_partition and owner.has_environment_errors:
            self.allow_repeats(owner)

    def on_letter_prepared(self, owner: Ownership, record: Record, error: CallFailed) -> None:
        self.letters[record] = error
        owner.finished.add(record)
        owner.failed.pop(record, None)
        owner.has_letters = True
        if record in self.unproven:
            return
        if record.kind is Kind.UNREACHABLE or not (record.is_faulty or record in self.blamed_for_crash):
            since_s = self._failing_since_s.get(record, math.inf)
            has_timed_out = self._world.now_s - since_s >= self._world.spec.retry_timeout
            is_to_blame = has_timed_out and self._last_success_s > since_s
            assert is_to_blame or record in self.blamed_for_crash, f"wrong letter: {record} is given up too early"

    def on_released(self, owner: Ownership, lanes: Collection[Lane]) -> None:
        """Records that a worker has handed over some lanes. Only a failure makes it discard results."""
        # A record that has failed in an earlier process waits until later records have proved this one healthy.
        has_waiting_trigger = any(not self.is_committed(record) for record in self.triggers - owner.finished)
        # In a sink, the later records of a failed key can still be waiting when others have passed them.
        if owner.failed or has_waiting_trigger or (owner.has_letters and self._world.spec.keeps_key_order):
            self.allow_repeats(owner)
        owner.finished = {record for record in owner.finished if record.lane not in lanes}
        owner.failed = {record: outcome for record, outcome in owner.failed.items() if record.lane not in lanes}

    def allow_repeats(self, owner: Ownership) -> None:
        """Records that a worker has a reason to discard the results that it has not committed."""
        self._unrepeatable = {record: other for record, other in self._unrepeatable.items() if other is not owner}

    # Commits

    def on_committed(self, checkpoint: Checkpoint) -> None:
        """Checks that a transaction has exactly the output of the records that its positions pass, and applies it."""
        self.counts["commits"] += 1
        results: dict[tuple[Lane, str], list[Record]] = defaultdict(list)
        for result in checkpoint.results:
            for record in self._source.records_in(result.rows):
                results[record.lane, result.topic].append(record)
        records_out = sum(counts.records_out for counts in checkpoint.counts.values())
        assert records_out == sum(map(len, results.values())), "wrong figures: records_out"
        letters: dict[Lane, list[Record]] = defaultdict(list)
        for letter in checkpoint.letters:
            lane, position = map(int, (letter.value or b"").split())
            letters[lane].append(self._source.find(lane, position))
        for lane, position in checkpoint.positions.items():
            assert position >= self.committed[lane], f"duplicate: the position of {lane} goes back to {position}"
            passed = self._source.logs[lane].between(self.committed[lane], position)
            given_up = letters.pop(lane, [])
            self._check_letters(passed, given_up)
            for target in self._world.spec.targets:
                expected = [each for each in passed if each not in given_up and target in self._source.targets_of(each)]
                _check_results(results.pop((lane, target), []), expected)
            counts = checkpoint.counts.get(lane, Counts())
            assert (counts.records_in, counts.dead_letters) == (len(passed), len(given_up)), f"wrong figures: {lane}"
            self._check_delay(passed, given_up)
            self.committed[lane] = position
            self.counts["records"] += len(passed)
            self.counts["letters"] += len(given_up)
        assert not results and not letters, f"duplicate: the output {[*results, *letters]} has no position"

    def _check_letters(self, passed: list[Record], given_up: list[Record]) -> None:
        assert given_up == [record for record in passed if record in given_up], f"duplicate: the letters {given_up}"
        for record in passed:
            assert record in given_up or record in self._succeeded, f"lost record: no call with {record} has succeeded"
            self._unrepeatable.pop(record, None)

    def _check_delay(self, passed: list[Record], given_up: list[Record]) -> None:
        now_s = self._world.now_s
        for record in passed:
            if record in given_up:
                self._last_letter_s[record.lane] = now_s
            delay_s = now_s - max(record.produced_s, self._disturbed_s, self._last_letter_s[record.lane])
            assert delay_s <= self.max_delay_s, f"delayed lane: {record} has waited for {delay_s:.0f} s"


def _check_results(found: list[Record], expected: list[Record]) -> None:
    assert not Counter(found) - Counter(expected), f"duplicate: the results are {found} instead of {expected}"
    assert len(found) == len(expected), f"lost record: the results are {found} instead of {expected}"
    assert found == expected, f"reordering: the results are {found}"


def _is_environment_error(outcome: Outcome | None) -> bool:
    return isinstance(outcome, CallFailed) and outcome.cause is Cause.ENVIRONMENT
