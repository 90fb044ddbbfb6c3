"""The order of a worker's calls and the blame for their failures, with a simulated function and clock."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from random import Random

import numpy as np
import pyarrow as pa
import pytest

from rayqueue.stage.batch import Batch
from rayqueue.stage.schedule import READ_AHEAD_BATCHES, Call, CallSchedule
from tests.seeds import seeded_random
from tests.simulation.framework import slow_but

# Returns the error of a call with these records at this time, or None.
Function = Callable[[list[int], float], Exception | None]


def batch_of(offsets: Sequence[int], partition: int = 0) -> Batch:
    return Batch(partition, np.array(offsets, np.int64), pa.table({"n": list(offsets)}))


@dataclass
class Run:
    """Drives a schedule as a worker does. Record `n` arrives at `arrival(n)`, and is in partition 0."""

    function: Function
    count: int
    batch_size: int = 16
    max_in_flight: int = 1
    max_retries: int = 3
    retry_delay_s: float = 0.1
    arrival: Callable[[int], float] = lambda _: 0.0
    duration: Callable[[], float] = lambda: 0.01
    results: list[int] = field(default_factory=list)
    letters: list[int] = field(default_factory=list)
    calls: list[tuple[float, list[int]]] = field(default_factory=list)
    read: int = 0
    now_s: float = 0.0
    most_in_flight: int = 0

    def __post_init__(self) -> None:
        self.schedule = CallSchedule(self.max_in_flight, self.max_retries, self.retry_delay_s)
        self._ends: dict[Call, float] = {}

    def until(self, end_s: float) -> Run:
        schedule = self.schedule
        while len(self.results) + len(self.letters) < self.count and self.now_s < end_s:
            while (call := schedule.next_call(self.now_s)) is not None:
                schedule.start(call, self.now_s)
                self._ends[call] = self.now_s + self.duration()
                self.calls.append((self.now_s, call.batch.offsets.tolist()))
                self.most_in_flight = max(self.most_in_flight, len(schedule.running))
            next_arrival_s = math.inf
            if schedule.offer_records() and self.read < self.count:
                if self._read():
                    continue
                next_arrival_s = self.arrival(self.read)
            self.now_s = max(self.now_s, min(end_s, schedule.next_due_s(), next_arrival_s, *self._ends.values()))
            for call in [call for call, ended_s in self._ends.items() if ended_s <= self.now_s]:
                self._end(call)
            while (call := schedule.next_finished()) is not None:
                (self.letters if call.results is None else self.results).extend(call.batch.offsets.tolist())
                schedule.remove(call)
        return self

    def _read(self) -> bool:
        candidates = range(self.read, min(self.count, self.read + self.batch_size))
        offsets = [offset for offset in candidates if self.arrival(offset) <= self.now_s]
        if offsets:
            self.schedule.add(batch_of(offsets))
            self.read += len(offsets)
        return bool(offsets)

    def _end(self, call: Call) -> None:
        del self._ends[call]
        self.schedule.end(call)
        error = self.function(call.batch.offsets.tolist(), call.started_s)
        if error is None:
            self.schedule.succeed(call, [])
        elif isinstance(error, ConnectionError):
            self.schedule.fail_in_environment(call, error, self.now_s)
        else:
            self.schedule.fail(call, error, self.now_s)

    def assert_letters(self, expected: Collection[int]) -> None:
        assert self.letters == sorted(expected)
        assert self.results == [number for number in range(self.count) if number not in expected]


def failing(
    bad: Collection[int] = (), unreachable: Collection[int] = (), outages: Sequence[tuple[float, float]] = ()
) -> Function:
    def function(records: list[int], now_s: float) -> Exception | None:
        if any(start <= now_s < end for start, end in outages) or set(unreachable) & set(records):
            return ConnectionError()
        return ValueError() if set(bad) & set(records) else None

    return function


def test_bad_records_are_found_and_the_calls_keep_their_order() -> None:
    run = Run(failing(bad={3, 40}), 64).until(60)
    run.assert_letters({3, 40})
    firsts = [records[0] for _, records in run.calls]
    assert firsts == sorted(firsts)
    assert [records for _, records in run.calls].count(list(range(16))) == 4


@pytest.mark.slow
@pytest.mark.parametrize("max_retries", [0, 3])
@pytest.mark.parametrize(("count", "batch_size"), [(1, 1), (3, 16), (5_000, 16), (400, 1)])
@pytest.mark.parametrize("max_in_flight", [1, 8])
def test_long_outage_gives_up_no_record(count: int, batch_size: int, max_in_flight: int, max_retries: int) -> None:
    end_s = 4_000
    run = Run(failing(outages=[(0.0, end_s)]), count, batch_size, max_in_flight, max_retries).until(end_s - 1)
    assert run.schedule.is_outage
    assert len(run.calls) < end_s / 10 + 50
    assert run.read <= (READ_AHEAD_BATCHES + max_in_flight + 1) * batch_size
    run.until(end_s + 30).assert_letters(())
    assert not run.schedule.is_outage


@pytest.mark.slow
@pytest.mark.parametrize("max_in_flight", [1, 8])
@pytest.mark.parametrize(("max_retries", "retry_delay_s"), [(0, 0.1), (3, 0.1), (3, 0.0)])
@pytest.mark.parametrize(
    ("count", "batch_size", "unreachable"),
    [(3, 16, {1}), (2, 16, {0}), (2, 16, {1}), (100, 1024, {0, 1, 50, 99}), (100, 1, {0, 7, 8}), (900, 16, {5, 500})],
)
def test_connection_error_is_the_records_if_others_succeed(
    count: int, batch_size: int, unreachable: set[int], max_retries: int, retry_delay_s: float, max_in_flight: int
) -> None:
    run = Run(failing(unreachable=unreachable), count, batch_size, max_in_flight, max_retries, retry_delay_s)
    run.until(30).assert_letters(unreachable)


@pytest.mark.parametrize("outage_s", [0.5, 10, 600])
@pytest.mark.parametrize("unreachable", [0, 11, 19])
def test_unreachable_record_is_found_after_an_outage_without_further_records(unreachable: int, outage_s: float) -> None:
    run = Run(failing(unreachable={unreachable}, outages=[(0, outage_s)]), 40, 8)
    run.until(outage_s + 60).assert_letters({unreachable})


def test_last_record_is_blamed_only_when_another_one_has_succeeded() -> None:
    run = Run(failing(unreachable={0}), 2, arrival=lambda number: 600.0 * number).until(599)
    assert run.schedule.is_outage and not run.letters
    run.until(640).assert_letters({0})


def test_long_run_of_unreachable_records_is_passed() -> None:
    unreachable = set(range(10, 60))
    Run(failing(unreachable=unreachable), 2_000, 1, arrival=lambda n: n / 2).until(2_000).assert_letters(unreachable)


def test_service_that_returns_briefly_between_two_outages_costs_no_record() -> None:
    run = Run(failing(outages=[(0, 600)]), 2_000).until(600)
    while not run.results:
        run.until(run.now_s + 0.005)
    run.function = failing(outages=[(run.now_s, 1_200)])
    run.until(1_300).assert_letters(())


@pytest.mark.slow
@pytest.mark.parametrize("interval_s", [0.0, 1.0], ids=["backlog", "trickle"])
@pytest.mark.parametrize("seed", range(5))
def test_service_that_fails_every_few_seconds_costs_no_record(seed: int, interval_s: float) -> None:
    # The seeds are fixed in the soak too. Strikes are a heuristic, which blames a record that meets enough outages.
    choices, outages, end_s = Random(seed), [], 0.0
    for _ in range(40):
        start_s = end_s + choices.uniform(0.2, 1.5)
        end_s = start_s + choices.uniform(0.5, 4)
        outages.append((start_s, end_s))
    options = {"arrival": lambda number: number * interval_s, "duration": lambda: choices.uniform(0.02, 0.3)}
    Run(failing(outages=outages), 300, 4, max_retries=seed % 2 * 3, **options).until(3_000).assert_letters(())


@pytest.mark.parametrize("seed", slow_but(range(2), range(20)))
def test_random_outages_and_bad_records_give_up_exactly_the_bad_ones(seed: int) -> None:
    choices = seeded_random(seed)
    count = 600
    bad, unreachable = set(choices.sample(range(count), 3)), set(choices.sample(range(count - 100), 2))
    start_s = choices.uniform(0, 60)
    outages = [(start_s, start_s + choices.choice([1, 10, 600]))]
    run = Run(
        failing(bad, unreachable, outages),
        count,
        batch_size=choices.choice([1, 7, 64]),
        max_in_flight=choices.choice([1, 4]),
        arrival=lambda number: number * 0.2,
        duration=lambda: choices.uniform(0.001, 0.3),
    )
    run.until(3_000).assert_letters(bad | unreachable)
    assert run.most_in_flight <= run.max_in_flight


def test_later_calls_pass_a_slow_one_but_their_results_wait() -> None:
    durations = iter([100.0])
    run = Run(failing(), 40, 1, max_in_flight=4, duration=lambda: next(durations, 1.0)).until(99)
    assert (len(run.calls), run.most_in_flight, run.results) == (40, 4, [])
    run.until(101).assert_letters(())


def test_records_on_which_workers_have_died_run_alone_and_are_given_up() -> None:
    schedule = CallSchedule(4, 3, 0.1)
    for offsets in ([0], [1, 2]):
        schedule.add(batch_of(offsets))
    first = schedule.next_call(0)
    assert schedule.admit(first, 0)
    schedule.start(first, 0)
    assert not schedule.admit(schedule.next_call(0), 2)
    assert schedule.next_call(0) is None
    schedule.end(first)
    schedule.succeed(first, [])
    schedule.remove(first)

    suspect = schedule.next_call(0)
    assert not schedule.admit(suspect, 4)
    assert schedule.next_finished() is suspect and suspect.batch.offsets.tolist() == [1]
    last = schedule.next_call(0)
    assert schedule.admit(last, 2)
    schedule.start(last, 0)
    assert not schedule.offer_records()


def test_outcome_of_a_dropped_lane_is_ignored() -> None:
    schedule = CallSchedule(1, 3, 0.1)
    schedule.add(batch_of([5]))
    schedule.start(call := schedule.next_call(0), 0)
    schedule.drop(0)
    schedule.add(batch_of([5]))
    assert not schedule.holds(call)
    assert schedule.positions() == {0: 5}
