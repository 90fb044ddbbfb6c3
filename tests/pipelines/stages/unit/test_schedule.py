"""The order of a worker's calls and the blame for their failures, with a simulated function and clock."""

from __future__ import annotations

import cProfile
import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from random import Random
from typing import Any, NamedTuple

import pyarrow as pa
import pytest

from rayqueue.pipelines.stages.calls import CallFailed, CallSucceeded, CallSuspected, Cause
from rayqueue.pipelines.stages.failures import MAX_UNPROVEN_LETTERS, Verdict
from rayqueue.pipelines.stages.records import KEY, TOMBSTONE
from rayqueue.pipelines.stages.worker import schedule as schedule_module
from rayqueue.pipelines.stages.worker.runs import Call
from rayqueue.pipelines.stages.worker.schedule import MAX_BATCH_BYTES, MAX_DELAYED_BYTES, CallSchedule
from tests.pipelines.stages.unit.calls import RETRY_TIMEOUT_S, SPEC, SUCCESS, VALUE_ERROR, records_of
from tests.simulation.framework import slow_but
from tests.support.seeds import seeded_random

CONNECTION_ERROR = CallFailed(Cause.ENVIRONMENT, "ConnectionError", "", "")

# Returns the outcome of a call with these records that started at this time.
Function = Callable[[list[int], float], CallSucceeded | CallFailed]


def numbers_in(call: Call) -> list[int]:
    return [number for run in call.runs for number in run.records.positions.tolist()]


def failing(
    bad: Collection[int] = (), unreachable: Collection[int] = (), outages: Sequence[tuple[float, float]] = ()
) -> Function:
    def function(records: list[int], now_s: float) -> CallSucceeded | CallFailed:
        if any(start <= now_s < end for start, end in outages) or any(number in unreachable for number in records):
            return CONNECTION_ERROR
        return VALUE_ERROR if any(number in bad for number in records) else SUCCESS

    return function


class StartedCall(NamedTuple):
    time_s: float
    records: list[int]


class Driver:
    """Drives a schedule as a worker does. Record `n` is in partition `n % partitions`, and arrives at `n * interval_s`.

    Attributes:
        finished_s: The time at which each record was released or given up, in that order.
        letters: The records that were given up.
    """

    def __init__(
        self,
        function: Function,
        count: int,
        partitions: int = 1,
        interval_s: float = 0.0,
        duration: Callable[[], float] = lambda: 0.01,
        keys: int = 0,
        record_size: int = 10,
        **settings: Any,
    ) -> None:
        self.function = function
        self.spec = replace(SPEC, **settings)
        self.schedule = CallSchedule(self.spec)
        self.now_s = 0.0
        self.read = 0
        self.calls: list[StartedCall] = []
        self.finished_s: dict[int, float] = {}
        self.letters: list[int] = []
        self._count = count
        self._interval_s = interval_s
        self._duration = duration
        self._keys = keys
        self._record_size = record_size
        self._unread = [range(partition, count, partitions) for partition in range(partitions)]
        self._ends: dict[Call, float] = {}

    def until(self, end_s: float) -> Driver:
        while len(self.finished_s) < self._count and self.now_s < end_s:
            next_arrival_s = self._read()
            if next_arrival_s <= self.now_s:
                continue
            if len(self._ends) < self.spec.max_batches_in_flight and (plan := self.schedule.plan(self.now_s)):
                call = self.schedule.start(plan, self.now_s)
                self._ends[call] = self.now_s + self._duration()
                self.calls.append(StartedCall(self.now_s, numbers_in(call)))
                continue
            self.now_s = min(end_s, next_arrival_s, self.schedule.next_due_s(self.now_s), *self._ends.values())
            for call in [call for call, ended_s in self._ends.items() if ended_s <= self.now_s]:
                del self._ends[call]
                self.schedule.end(call, self.function(numbers_in(call), call.started_s), self.now_s)
                self._release()
        return self

    def _read(self) -> float:
        """Reads from the partition with the oldest wanted record if it has arrived, and returns its time."""
        wants_records, paused = self.schedule.demand()
        waiting = [(unread[0], lane) for lane, unread in enumerate(self._unread) if unread and lane not in paused]
        if not wants_records or not waiting:
            return math.inf
        first, partition = min(waiting)
        unread = self._unread[partition]
        numbers = [number for number in unread[: self.spec.batch_size] if number * self._interval_s <= self.now_s]
        if numbers:
            self.schedule.add(records_of(numbers, partition, self._record_size, self._keys), self.now_s)
            self._unread[partition] = unread[len(numbers) :]
            self.read += len(numbers)
        return first * self._interval_s

    def _release(self) -> None:
        while True:
            if (call := self.schedule.buffer.release_next()) is not None:
                numbers = numbers_in(call)
            elif (run := self.schedule.buffer.next_given_up()) is not None:
                self.schedule.buffer.remove(run)
                numbers = run.records.positions.tolist()
                self.letters += numbers
            else:
                return
            assert self.finished_s.keys().isdisjoint(numbers)
            self.finished_s.update(dict.fromkeys(numbers, self.now_s))

    def assert_letters(self, expected: Collection[int]) -> None:
        """Checks that all records are finished in the order of their partitions, and that only these are letters."""
        assert sorted(self.letters) == sorted(expected)
        assert len(self.finished_s) == self._count
        partitions = len(self._unread)
        for partition in range(partitions):
            finished = [number for number in self.finished_s if number % partitions == partition]
            assert finished == sorted(finished)
        assert self.schedule.search.problem() == ""

    def reports_outage(self) -> bool:
        problem = self.schedule.search.problem()
        return CONNECTION_ERROR.reason in problem and "offset" not in problem

    def reports_record(self, number: int) -> bool:
        return f"offset {number} of source-{number % len(self._unread)}" in self.schedule.search.problem()


# Batches


def test_batch_spans_partitions_up_to_batch_size() -> None:
    driver = Driver(failing(), 64, partitions=32).until(1)
    driver.assert_letters(())
    assert [len(call.records) for call in driver.calls] == [16] * 4


def test_batch_by_partition_calls_each_partition_alone() -> None:
    driver = Driver(failing(), 8, partitions=4, batch_by_partition=True).until(1)
    assert [call.records for call in driver.calls] == [[0, 4], [1, 5], [2, 6], [3, 7]]


def test_batch_is_bounded_by_its_bytes_but_has_at_least_one_record() -> None:
    schedule = CallSchedule(replace(SPEC, batch_wait_timeout=60))
    schedule.add(records_of([0, 1, 2], 0, MAX_BATCH_BYTES // 4), 0)
    schedule.add(records_of([3, 4], 1, MAX_BATCH_BYTES // 4), 1)
    schedule.add(records_of([5], 2, 2 * MAX_BATCH_BYTES), 2)
    batches = []
    while plan := schedule.plan(2):
        batches.append(numbers_in(schedule.start(plan, 2)))
    assert batches == [[0, 1, 2, 3], [4], [5]]


def test_batch_waits_until_it_is_full_or_its_oldest_record_has_waited_for_the_timeout() -> None:
    driver = Driver(failing(), 20, partitions=4, interval_s=0.25, batch_wait_timeout=10).until(60)
    assert driver.calls == [(3.75, driver.calls[0].records), (14.0, [16, 17, 18, 19])]
    assert sorted(driver.calls[0].records) == list(range(16))


def test_results_of_a_call_wait_for_the_earlier_records_of_all_its_partitions() -> None:
    schedule = CallSchedule(replace(SPEC, max_batches_in_flight=3))
    calls = []
    for parts in ([records_of([0], 0)], [records_of([1], 1)], [records_of([2], 0), records_of([3], 1)]):
        for records in parts:
            schedule.add(records, 0.0)
        calls.append(schedule.start(schedule.plan(0.0), 0.0))
    first, slow, shared = calls

    schedule.end(first, SUCCESS, 0.0)
    schedule.end(shared, SUCCESS, 0.0)
    assert list(iter(schedule.buffer.release_next, None)) == [first]
    schedule.end(slow, SUCCESS, 0.0)
    assert list(iter(schedule.buffer.release_next, None)) == [slow, shared]


def test_call_ends_before_a_record_whose_key_it_deletes() -> None:
    schedule = CallSchedule(SPEC, forwards_tombstones=True)
    live = pa.table({KEY: [b"a"], TOMBSTONE: [False]})
    schedule.add(replace(records_of([0]), metadata=live, may_have_tombstones=False), 0.0)
    changes = pa.table({KEY: [b"a", b"b", b"a"], TOMBSTONE: [True, False, False]})
    schedule.add(replace(records_of([1, 2, 3]), metadata=changes), 0.0)

    assert numbers_in(schedule.start(schedule.plan(0.0), 0.0)) == [0, 1, 2]


def test_sink_starts_no_call_with_a_key_of_a_running_one() -> None:
    schedule = CallSchedule(replace(SPEC, targets=(), batch_size=1, max_batches_in_flight=3))
    schedule.add(records_of(range(3), keys=2), 0.0)

    assert [numbers_in(schedule.start(schedule.plan(0.0), 0.0)) for _ in range(2)] == [[0], [1]]
    assert not schedule.plan(0.0)


def test_later_calls_pass_a_slow_one_but_their_results_wait() -> None:
    durations = iter([100.0])
    driver = Driver(failing(), 40, duration=lambda: next(durations, 1.0), batch_size=1, max_batches_in_flight=4)
    driver.until(99)
    assert len(driver.calls) == 40
    assert not driver.finished_s
    driver.until(101).assert_letters(())


def test_reading_stops_at_the_limit_while_one_call_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedule_module, "MAX_DELAYED_RUNS", 20)
    durations = iter([100.0])
    driver = Driver(failing(), 200, duration=lambda: next(durations, 0.01), batch_size=2, max_batches_in_flight=4)
    assert 2 * 20 <= driver.until(99).read <= 2 * (20 + 4 + 2)
    driver.until(110).assert_letters(())


# Bad records and deaths


def test_bad_records_are_found_and_the_calls_keep_their_order() -> None:
    driver = Driver(failing(bad={3, 40}), 64).until(60)
    driver.assert_letters({3, 40})
    firsts = [call.records[0] for call in driver.calls]
    assert firsts == sorted(firsts)
    assert [call.records for call in driver.calls].count(list(range(16))) == 4


def test_records_on_which_workers_have_died_are_separated_and_given_up() -> None:
    schedule = CallSchedule(SPEC)
    schedule.add(records_of([1, 2]), 0)
    schedule.end(schedule.start(schedule.plan(0), 0), CallSuspected(4), 0)
    suspect = schedule.start(schedule.plan(0), 0)
    assert (numbers_in(suspect), suspect.deaths) == ([1], 2)
    schedule.end(suspect, CallSuspected(4), 0)
    assert schedule.buffer.next_given_up() is suspect.runs[0]
    assert numbers_in(schedule.start(schedule.plan(0), 0)) == [2]


def test_failure_of_the_deployment_passes_a_record_that_waits_for_a_success() -> None:
    invalid_result = CallFailed.of_deployment("The result does not fit", "")
    schedule = CallSchedule(replace(SPEC, batch_size=1, max_retries=0))
    schedule.add(records_of([0, 1]), 0)
    schedule.end(schedule.start(schedule.plan(0), 0), CONNECTION_ERROR, 0)
    second = schedule.start(schedule.plan(0), 0)
    schedule.end(second, invalid_result, 0)
    assert numbers_in(second) == [1]
    assert schedule.buffer.next_given_up() is second.runs[0]


def test_outcome_of_a_dropped_lane_is_ignored_and_the_other_lanes_repeat_the_call() -> None:
    schedule = CallSchedule(SPEC)
    schedule.add(records_of([5], 0), 0)
    schedule.add(records_of([6], 1), 0)
    call = schedule.start(schedule.plan(0), 0)
    schedule.drop([0])
    schedule.add(records_of([5], 0), 1)
    schedule.end(call, SUCCESS, 1)
    assert schedule.buffer.release_next() is None
    assert schedule.buffer.positions() == {0: 5, 1: 6}
    assert numbers_in(schedule.start(schedule.plan(1), 1)) == [6]


# Outages


@pytest.mark.parametrize(("max_in_flight", "max_retries"), [(1, 3), pytest.param(8, 0, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("count", "batch_size"), [(1, 1), (3, 16), (200, 16), pytest.param(2_000, 16, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("partitions", [1, 32])
def test_long_outage_gives_up_no_record_and_causes_few_calls(
    partitions: int, count: int, batch_size: int, max_in_flight: int, max_retries: int
) -> None:
    end_s = 5 * RETRY_TIMEOUT_S
    settings = {"batch_size": batch_size, "max_batches_in_flight": max_in_flight, "max_retries": max_retries}
    driver = Driver(failing(outages=[(0.0, end_s)]), count, partitions, **settings).until(60)
    first_calls = len(driver.calls)
    assert first_calls < 400
    driver.until(end_s - 1)
    assert driver.reports_outage()
    assert len(driver.calls) - first_calls <= 3 * end_s / 10
    driver.until(end_s + 30).assert_letters(())


@pytest.mark.parametrize("targets", [("target",), ()], ids=["topic", "sink"])
@pytest.mark.parametrize("partitions", slow_but([1], [1, 32]))
def test_short_outage_of_one_shard_gives_up_no_record(partitions: int, targets: tuple[str, ...]) -> None:
    def function(records: list[int], now_s: float) -> CallSucceeded | CallFailed:
        is_down = 5 <= now_s < 20 and any(number % 21 % 4 == 0 for number in records)
        return CONNECTION_ERROR if is_down else CallSucceeded()

    driver = Driver(function, 100, partitions, interval_s=0.25, keys=21, targets=targets).until(19)
    assert CONNECTION_ERROR.reason in driver.schedule.search.problem()
    driver.until(40).assert_letters(())


@pytest.mark.parametrize("partitions", slow_but([1], [1, 32]))
@pytest.mark.parametrize(
    ("record_size", "successes"),
    [pytest.param(10, 5, marks=pytest.mark.slow), (2 << 20, 1)],
    ids=["small", "at the limit"],
)
def test_service_that_returns_briefly_between_two_outages_costs_no_record(
    partitions: int, successes: int, record_size: int
) -> None:
    remaining = [SUCCESS] * successes

    def function(_: list[int], now_s: float) -> CallSucceeded | CallFailed:
        if now_s >= 300 and remaining:
            return remaining.pop()
        return SUCCESS if now_s >= 600 else CONNECTION_ERROR

    driver = Driver(function, 1_000, partitions, record_size=record_size).until(599)
    assert not remaining and not driver.letters
    assert driver.reports_outage()
    driver.until(700).assert_letters(())


@pytest.mark.slow
@pytest.mark.parametrize("interval_s", [0.0, 1.0], ids=["backlog", "trickle"])
@pytest.mark.parametrize("seed", range(5))
def test_service_that_fails_every_few_seconds_costs_no_record(seed: int, interval_s: float) -> None:
    choices = Random(seed)
    outages = []
    end_s = 0.0
    for _ in range(40):
        start_s = end_s + choices.uniform(0.2, 1.5)
        end_s = start_s + choices.uniform(0.5, 4)
        outages.append((start_s, end_s))
    function = failing(outages=outages)
    settings = {"batch_size": 4, "max_retries": seed % 2 * 3}
    Driver(function, 300, 1, interval_s, lambda: choices.uniform(0.02, 0.3), **settings).until(3_000).assert_letters(())


# Unreachable records


@pytest.mark.parametrize("max_in_flight", slow_but([1], [1, 8]))
@pytest.mark.parametrize(("max_retries", "retry_delay"), [(0, 0.0), (3, 0.1)])
@pytest.mark.parametrize(
    ("count", "batch_size", "unreachable"),
    [(3, 16, {1}), (2, 16, {0}), (2, 16, {1}), (100, 1024, {0, 1, 50, 99}), (100, 1, {0, 7, 8}), (900, 16, {5, 500})],
)
def test_finite_input_ends_with_its_unreachable_records_as_letters(
    count: int, batch_size: int, unreachable: set[int], max_retries: int, retry_delay: float, max_in_flight: int
) -> None:
    settings = {"max_retries": max_retries, "retry_delay": retry_delay, "max_batches_in_flight": max_in_flight}
    driver = Driver(failing(unreachable=unreachable), count, batch_size=batch_size, **settings)
    assert driver.until(RETRY_TIMEOUT_S).reports_record(min(unreachable))
    assert not driver.letters
    driver.until(RETRY_TIMEOUT_S + 30).assert_letters(unreachable)


@pytest.mark.parametrize("outage_s", [0.5, 10, 300])
@pytest.mark.parametrize("unreachable", [0, 11, 39])
def test_unreachable_record_is_found_after_an_outage_without_further_records(unreachable: int, outage_s: float) -> None:
    driver = Driver(failing(unreachable={unreachable}, outages=[(0, outage_s)]), 40, batch_size=8)
    assert driver.until(outage_s + RETRY_TIMEOUT_S - 1).reports_record(unreachable)
    driver.until(outage_s + RETRY_TIMEOUT_S + 40).assert_letters({unreachable})


def test_last_record_is_blamed_only_when_another_one_has_succeeded() -> None:
    driver = Driver(failing(unreachable={0}), 2, interval_s=600).until(599)
    assert driver.reports_outage()
    assert driver.until(599 + RETRY_TIMEOUT_S).reports_record(0)
    driver.until(620 + RETRY_TIMEOUT_S).assert_letters({0})


@pytest.mark.parametrize("partitions", slow_but([1], [1, 8]))
def test_many_unreachable_records_are_given_up_together(partitions: int) -> None:
    unreachable = range(3, 200, 13)
    driver = Driver(failing(unreachable=unreachable), 200, partitions).until(RETRY_TIMEOUT_S)
    assert not driver.letters
    assert "offset" in driver.schedule.search.problem()
    driver.until(1.6 * RETRY_TIMEOUT_S).assert_letters(unreachable)


@pytest.mark.parametrize("partitions", slow_but([1], [1, 8]))
def test_unreachable_records_are_given_up_together_at_the_read_ahead_limit(
    partitions: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schedule_module, "MAX_DELAYED_RUNS", 100)
    unreachable = range(3, 200, 21)
    driver = Driver(failing(unreachable=unreachable), 4_000, partitions).until(RETRY_TIMEOUT_S)
    assert driver.read < 2_500
    assert "offset" in driver.schedule.search.problem()
    driver.until(1.4 * RETRY_TIMEOUT_S).assert_letters(unreachable)


def test_memory_stays_bounded_if_every_batch_has_an_unreachable_record() -> None:
    record_size = 1 << 20
    driver = Driver(failing(unreachable=range(5, 1_000, 16)), 1_000, record_size=record_size).until(RETRY_TIMEOUT_S)
    assert driver.read * record_size <= 2 * MAX_DELAYED_BYTES


@pytest.mark.slow
def test_long_run_of_unreachable_records_is_passed() -> None:
    unreachable = range(10, 60)
    driver = Driver(failing(unreachable=unreachable), 200, interval_s=0.5, batch_size=1)
    driver.until(2_000).assert_letters(unreachable)


@pytest.mark.parametrize("max_in_flight", [1, 4])
def test_unreachable_record_delays_only_its_partition(max_in_flight: int) -> None:
    driver = Driver(failing(unreachable={9}), 400, 8, interval_s=0.01, max_batches_in_flight=max_in_flight).until(10)
    assert set(range(400)) - driver.finished_s.keys() == set(range(9, 400, 8))


def test_sink_passes_an_unreachable_record_only_with_other_keys() -> None:
    driver = Driver(failing(unreachable={1}), 40, keys=4, targets=()).until(RETRY_TIMEOUT_S)
    alone = {number for call in driver.calls if 1 not in call.records for number in call.records}
    assert set(range(40)) - alone == set(range(1, 40, 4))
    driver.until(RETRY_TIMEOUT_S + 30).assert_letters({1})


@pytest.mark.parametrize("seed", slow_but(range(1), range(10)))
def test_random_outages_and_bad_records_give_up_exactly_the_bad_ones(seed: int) -> None:
    choices = seeded_random(seed)
    count = 400
    bad = set(choices.sample(range(count), 3))
    unreachable = set(choices.sample(range(count - 100), 2))
    start_s = choices.uniform(0, 40)
    function = failing(bad, unreachable, [(start_s, start_s + choices.choice([1, 10, 600]))])
    settings = {"batch_size": choices.choice([1, 7, 64]), "max_batches_in_flight": choices.choice([1, 4])}
    driver = Driver(function, count, choices.choice([1, 32]), 0.2, lambda: choices.uniform(0.001, 0.3), **settings)
    driver.until(3_000).assert_letters(bad | unreachable)


def test_one_success_between_two_outages_costs_no_record_of_a_finite_input() -> None:
    driver = Driver(failing(outages=[(0, math.inf)]), 8).until(RETRY_TIMEOUT_S)
    outcomes = iter([SUCCESS])
    driver.function = lambda *_: next(outcomes, CONNECTION_ERROR)
    assert driver.until(5 * RETRY_TIMEOUT_S).letters == []
    driver.function = failing()
    assert (len(driver.until(6 * RETRY_TIMEOUT_S).finished_s), driver.letters) == (8, [])


def test_cost_of_a_decision_does_not_grow_with_the_waiting_runs() -> None:
    def function_calls(count: int) -> int:
        driver = Driver(failing(unreachable=range(0, count, 4)), count, batch_size=1, max_retries=0).until(20)
        assert driver.read == count and not driver.finished_s
        with cProfile.Profile() as profile:
            driver.schedule.demand()
            driver.schedule.plan(20)
            driver.schedule.next_due_s(20)
            driver.schedule.buffer.next_given_up()
        return sum(entry.callcount for entry in profile.getstats())

    assert function_calls(400) < 2 * function_calls(8)


def test_record_that_succeeds_after_its_verdict_is_not_given_up() -> None:
    driver = Driver(failing(bad={0}), 1).until(5)
    assert driver.schedule.search.needs_verdict(5)
    driver.schedule.search.apply_verdict(Verdict.GIVE_UP, 5)
    driver.function = failing()
    driver.until(6).assert_letters(())


def test_one_success_amid_unknown_errors_costs_at_most_ten_records_of_a_batch() -> None:
    driver = Driver(lambda records, _: SUCCESS if records == list(range(32)) else VALUE_ERROR, 64, batch_size=64)
    assert len(driver.until(10).letters) == MAX_UNPROVEN_LETTERS
