"""One scenario for each row of the table of failures in the guide to stages, for each kind of stage."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from rayqueue.pipelines.stages.calls import CallFailed
from rayqueue.pipelines.stages.failures import MAX_FAILING_S, MAX_UNPROVEN_LETTERS
from rayqueue.pipelines.stages.records import RESENT_LANE
from rayqueue.pipelines.stages.spec import StageSpec
from tests.pipelines.stages.simulation.function import (
    BROKEN_ERROR,
    CONNECTION_ERROR,
    POISON_ERROR,
    RATE_LIMIT,
    SERVER_ERROR,
)
from tests.pipelines.stages.simulation.source import SHARDS, Kind, Record, Source
from tests.pipelines.stages.simulation.worker import Supervisor
from tests.pipelines.stages.simulation.world import World
from tests.simulation.framework import Scheduler, Trace, slow_but
from tests.support.seeds import seeded_random

SPEC = StageSpec(print, "source", ("target",), "stage", dead_letter_topic="letters", batch_size=32)
KINDS: dict[str, dict[str, Any]] = {
    "plain": {},
    "single records": {"batch_size": 1},
    "two workers": {"max_workers": 2, "partitions": 4, "batch_size": 128},
    "async": {"max_batches_in_flight": 8, "batch_size": 4},
    "unordered": {"ordered_calls": False, "max_workers": 3, "batch_size": 8},
    "sink": {"targets": (), "partitions": 2},
}
KEYS = 211


class Scenario:
    """A simulated stage without random faults. The simulation's checker sees all of its calls and commits."""

    def __init__(self, partitions: int = 1, **settings: Any) -> None:
        random = seeded_random(0)
        scheduler = Scheduler(random)
        self.spec = replace(SPEC, **settings)
        source = Source([RESENT_LANE, *range(partitions)], 100, self.spec.targets, forwards_tombstones=False)
        self.world = World(random, scheduler, Trace(scheduler, False), self.spec, source)
        self.supervisor = Supervisor(self.world)
        self.function = self.supervisor.function
        self.checker = self.supervisor.checker
        self.checker.max_delay_s = float("inf")  # Each scenario has its own limit.
        self.records: list[Record] = []
        self._partitions = partitions
        for slot in range(self.spec.max_workers):
            self.supervisor.start_worker(slot)
        self.run(2)

    def add(self, count: int, kind: Kind = Kind.GOOD, lane: int | None = None) -> list[Record]:
        for number in range(len(self.records), len(self.records) + count):
            place = number % self._partitions if lane is None else lane
            key = b"%d" % (number % KEYS)
            self.records.append(self.world.source.append(place, kind, key, number % SHARDS, self.world.now_s))
        for worker in self.supervisor.workers.values():
            worker.member.wake()
        return self.records[len(self.records) - count :]

    def after_success(self) -> Scenario:
        self.add(20)
        self.finish(10)
        self.function.calls.clear()
        return self

    def reject_calls(self, error: CallFailed, duration_s: float) -> None:
        end_s = self.world.now_s + duration_s
        self.function.service = lambda _: error if self.world.now_s < end_s else None

    def run(self, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        self.world.scheduler.run(
            int((self.world.now_s + seconds) * 1e6), lambda: self.supervisor.failure is not None or until()
        )

    def finish(self, within_s: float, letters: Collection[Record] | None = ()) -> None:
        """Checks that the stage commits all records in time, and gives up exactly these unless they are None."""
        self.run(within_s, lambda: self.checker.counts["records"] == len(self.records))
        assert self.supervisor.failure is None
        assert letters is None or set(self.checker.letters) == set(letters)
        assert self.checker.counts["records"] == len(self.records)

    def problem(self) -> str:
        return "".join(worker.problem() for worker in self.supervisor.workers.values())


Deploy = Callable[..., Scenario]


@pytest.fixture(params=slow_but(["plain"], KINDS))
def deploy(request: pytest.FixtureRequest) -> Deploy:
    return partial(Scenario, **KINDS[request.param])


# Bad records


@pytest.mark.parametrize(("before", "after"), [(0, 300), (37, 300), (37, 0), (0, 0)])
def test_bad_record_becomes_a_letter_promptly(deploy: Deploy, before: int, after: int) -> None:
    stage = deploy()
    stage.add(before)
    bad = stage.add(1, Kind.BAD)
    stage.add(after)
    stage.finish(20, bad)
    assert stage.supervisor.replacements <= (0 if after else 1)


@pytest.mark.parametrize("before", [0, 45])
def test_fifty_bad_records_in_a_row_become_letters(deploy: Deploy, before: int) -> None:
    stage = deploy()
    stage.add(before)
    bad = stage.add(50, Kind.BAD)
    stage.add(200)
    stage.finish(60, bad)


@pytest.mark.parametrize("good_between", [0, 1])
def test_bad_records_that_arrive_one_by_one_do_not_each_load_the_model(deploy: Deploy, good_between: int) -> None:
    stage = deploy().after_success()
    bad = []
    for _ in range(8):
        bad += stage.add(1, Kind.BAD, lane=0)
        stage.finish(10, bad)
        stage.add(good_between, lane=0)
        stage.finish(1, bad)
    assert stage.supervisor.replacements <= 2 * stage.spec.max_workers


def test_resent_letters_can_all_fail_again(deploy: Deploy) -> None:
    stage = deploy().after_success()
    stage.finish(100, stage.add(120, Kind.BAD, RESENT_LANE))


# Broken processes


@pytest.mark.parametrize("count", [1, 5, 600])
def test_broken_worker_is_replaced_without_a_letter(deploy: Deploy, count: int) -> None:
    stage = deploy().after_success()
    stage.function.broken.update(name for name, worker in stage.supervisor.workers.items() if worker.member.holds(0))
    stage.add(count)
    stage.finish(60)
    assert stage.supervisor.replacements == 1


def test_slot_whose_processes_are_all_broken_costs_no_record() -> None:
    stage = Scenario(**KINDS["two workers"]).after_success()
    workers = stage.supervisor.workers
    stage.function.service = lambda _: None if workers[stage.function.calls[-1][1]].slot else SERVER_ERROR
    for _ in range(8):
        stage.add(8)
        stage.finish(20)


@pytest.mark.parametrize("last_call", [5, 12], ids=["first half", "last pair"])
def test_process_that_breaks_during_the_search_for_a_bad_record_costs_no_other(deploy: Deploy, last_call: int) -> None:
    stage = deploy().after_success()

    def break_process(_: Sequence[Record]) -> None:
        if len(stage.function.calls) == last_call:
            stage.function.broken.add(stage.function.calls[-1][1])

    stage.function.service = break_process
    stage.add(31)
    bad = stage.add(1, Kind.BAD)
    stage.add(100)
    stage.finish(60, bad)


def test_processes_that_all_break_after_some_calls_cost_no_record(deploy: Deploy) -> None:
    stage = deploy()

    def leak_memory(_: Sequence[Record]) -> None:
        workers = [worker for _, worker, _ in stage.function.calls]
        if workers.count(workers[-1]) == 5:
            stage.function.broken.add(workers[-1])

    stage.function.service = leak_memory
    stage.add(12 * stage.spec.batch_size)
    stage.finish(200)


def test_broken_worker_without_partitions_attracts_few_calls_and_is_replaced() -> None:
    stage = Scenario(**KINDS["unordered"]).after_success()
    stage.function.duration_s = lambda: 0.2
    broken = next(name for name, worker in stage.supervisor.workers.items() if not worker.member.holds(0))
    stage.function.broken.add(broken)
    stage.add(1_000)
    stage.finish(30)
    assert broken not in stage.supervisor.workers
    assert sum(worker == broken for _, worker, _ in stage.function.calls) <= 10


@pytest.mark.parametrize("pattern", ["P", "PG", "gP", "gPg", "GPG", "GPgPPG", "gBPG"])
def test_record_that_breaks_its_process_becomes_a_letter_with_the_first_error(deploy: Deploy, pattern: str) -> None:
    parts = {"P": (1, Kind.POISON), "B": (1, Kind.BAD), "g": (3, Kind.GOOD), "G": (90, Kind.GOOD)}
    stage = deploy()
    for part in pattern:
        stage.add(*parts[part])
    faulty = [record for record in stage.records if record.is_faulty]
    stage.finish(40 * len(faulty), faulty)
    assert {stage.checker.letters[record] for record in faulty if record.kind is Kind.POISON} == {POISON_ERROR}

    stage.add(4)  # The last call may have broken the process again.
    stage.finish(20, faulty)


@pytest.mark.parametrize("before", [1, 4])
def test_follow_up_error_convicts_no_record_that_had_it_before_a_reconnection(deploy: Deploy, before: int) -> None:
    stage = deploy().after_success()
    stage.reject_calls(BROKEN_ERROR, 1.2)
    stage.add(before)
    poison = stage.add(1, Kind.POISON)
    stage.add(4)
    stage.finish(60, poison)


# Unknown errors everywhere


@pytest.mark.parametrize(("count", "duration_s"), [(60, 300), (600, 3), pytest.param(600, 300, marks=pytest.mark.slow)])
def test_version_that_has_worked_outlasts_unknown_errors(deploy: Deploy, count: int, duration_s: float) -> None:
    stage = deploy().after_success()
    stage.reject_calls(SERVER_ERROR, duration_s)
    stage.add(count)
    if duration_s == 300:
        stage.run(240)
        stage.function.calls.clear()
        stage.run(55)
        assert len(stage.function.calls) <= 15 * stage.spec.max_workers
        assert SERVER_ERROR.reason in stage.problem()
    stage.finish(60)
    assert stage.supervisor.replacements <= 3 * stage.spec.max_workers
    assert not stage.problem()


def test_outage_costs_at_most_ten_of_the_records_that_arrive_one_by_one(deploy: Deploy) -> None:
    stage = deploy().after_success()
    stage.reject_calls(SERVER_ERROR, 300)
    for _ in range(20):
        stage.add(1)
        stage.run(15)
    stage.finish(30, letters=None)
    assert len(stage.checker.letters) <= MAX_UNPROVEN_LETTERS


def test_quiet_stage_without_a_letter_topic_outlasts_unknown_errors(deploy: Deploy) -> None:
    stage = deploy(dead_letter_topic=None).after_success()
    stage.reject_calls(SERVER_ERROR, 60)
    stage.add(1)
    stage.finish(90)


def test_outage_that_breaks_every_process_replaces_few_of_them(deploy: Deploy) -> None:
    stage = deploy().after_success()

    def fail_without_rollback(_: Sequence[Record]) -> CallFailed:
        stage.function.broken.add(stage.function.calls[-1][1])
        return SERVER_ERROR

    stage.function.service = fail_without_rollback
    stage.add(200)
    stage.run(120)
    stage.function.service = lambda _: None
    stage.finish(60)
    assert stage.supervisor.replacements <= 10 * stage.spec.max_workers


def test_service_that_fails_most_calls_at_random_costs_few_records(deploy: Deploy) -> None:
    stage = deploy().after_success()
    stage.function.service = lambda _: SERVER_ERROR if stage.world.random.random() < 0.9 else None
    stage.checker.unproven.update(stage.add(300))
    stage.run(20)
    stage.function.service = lambda _: None
    stage.finish(60, letters=None)
    assert len(stage.checker.letters) <= 30


def test_stage_fails_after_fifteen_minutes_of_unknown_errors(deploy: Deploy) -> None:
    stage = deploy().after_success()
    stage.reject_calls(SERVER_ERROR, 2 * MAX_FAILING_S)
    stage.add(50)
    stage.run(MAX_FAILING_S)
    assert stage.supervisor.failure is None
    stage.run(30)
    assert stage.supervisor.failure is not None and not stage.checker.letters


def test_version_that_never_succeeds_fails_in_its_second_process_without_letters(deploy: Deploy) -> None:
    stage = deploy(max_consecutive_failures=30)
    stage.add(500, Kind.BAD)
    stage.run(30)
    assert stage.supervisor.failure is not None and not stage.checker.letters
    assert 1 <= stage.supervisor.replacements <= stage.spec.max_workers


@pytest.mark.parametrize("count", [11, 99])
def test_new_version_gives_up_at_most_ten_records_during_an_outage(deploy: Deploy, count: int) -> None:
    stage = deploy()
    stage.reject_calls(SERVER_ERROR, 120)
    stage.add(count)
    stage.run(110)
    assert SERVER_ERROR.reason in stage.problem()
    stage.finish(60, letters=None)
    assert len(stage.checker.letters) <= MAX_UNPROVEN_LETTERS


@pytest.mark.parametrize(("topic", "within_s"), [(None, 30), ("letters", MAX_FAILING_S + 60)])
def test_broken_version_with_little_input_fails_without_letters(deploy: Deploy, topic: str, within_s: float) -> None:
    stage = deploy(dead_letter_topic=topic)
    stage.add(50, Kind.BAD)
    stage.run(within_s)
    assert stage.supervisor.failure is not None and not stage.checker.letters


def test_stage_without_a_limit_passes_any_number_of_bad_records(deploy: Deploy) -> None:
    stage = deploy(max_consecutive_failures=None)
    stage.finish(60, stage.add(150, Kind.BAD))


# Rate limits and dead addresses


@pytest.mark.parametrize(("retry_after_s", "pause_s"), [(15, 15), (86_400, 300)])
def test_rate_limit_pauses_the_calls_and_divides_no_batch(deploy: Deploy, retry_after_s: int, pause_s: int) -> None:
    stage = deploy(retry_timeout=0).after_success()
    spec = stage.spec
    stage.reject_calls(replace(RATE_LIMIT, retry_after_s=retry_after_s), 15)
    stage.add(20 * spec.batch_size)
    stage.run(pause_s - 0.1)
    rejected = len(stage.function.calls)
    assert rejected <= spec.max_workers * spec.max_batches_in_flight
    assert RATE_LIMIT.reason in stage.problem()
    stage.finish(5)
    assert len(stage.function.calls) - rejected <= 22


def test_long_rate_limit_without_a_header_divides_no_batch(deploy: Deploy) -> None:
    stage = deploy().after_success()
    stage.reject_calls(RATE_LIMIT, 200)
    stage.add(20 * stage.spec.batch_size)
    stage.run(200)
    assert len(stage.function.calls) <= 40 * stage.spec.max_workers
    assert {len(records) for _, _, records in stage.function.calls} == {stage.spec.batch_size}
    stage.finish(30)


def test_stage_adapts_to_a_limit_of_calls_per_second(deploy: Deploy) -> None:
    stage = deploy(retry_timeout=0)
    accepted_s: list[float] = []

    def limit(_: Sequence[Record]) -> CallFailed | None:
        if len(accepted_s) >= 4 and stage.world.now_s < accepted_s[-4] + 1:
            return replace(RATE_LIMIT, retry_after_s=1.0)
        accepted_s.append(stage.world.now_s)
        return None

    stage.function.service = limit
    stage.add(32 * stage.spec.batch_size)
    stage.finish(16)
    assert len(stage.function.calls) <= 2 * 32 + 8


def test_batch_that_alone_exceeds_the_rate_limit_is_divided() -> None:
    stage = Scenario()
    long_texts = set(stage.add(32))
    stage.function.service = lambda records: RATE_LIMIT if len(long_texts.intersection(records)) > 8 else None
    stage.add(100)
    stage.finish(60)


def add_dead_addresses(stage: Scenario) -> list[Record]:
    dead = []
    for _ in range(10):
        stage.add(99)
        dead += stage.add(1, Kind.UNREACHABLE)
    return dead


def test_dead_addresses_cost_little_without_retry_timeout(deploy: Deploy) -> None:
    stage = deploy(retry_timeout=0)
    stage.function.duration_s = lambda: 0.004
    stage.finish(8, add_dead_addresses(stage))
    assert sum(len(records) for _, _, records in stage.function.calls) <= 3 * len(stage.records)
    assert not stage.supervisor.replacements


def test_status_names_the_option_for_dead_addresses(deploy: Deploy) -> None:
    stage = deploy()
    add_dead_addresses(stage)
    stage.run(30)
    stage.add(20)
    stage.run(10)
    assert "retry_timeout=0" in stage.problem() and not stage.checker.letters


@pytest.mark.parametrize("retry_timeout", [0, 900])
def test_outage_of_the_whole_service_costs_no_record_and_no_process(deploy: Deploy, retry_timeout: float) -> None:
    stage = deploy(retry_timeout=retry_timeout).after_success()
    stage.reject_calls(CONNECTION_ERROR, 100)
    stage.add(200)
    stage.finish(130)
    assert not stage.supervisor.replacements


def test_records_of_a_dead_shard_become_letters_without_retry_timeout(deploy: Deploy) -> None:
    stage = deploy(retry_timeout=0, partitions=1)
    stage.function.outages[0] = 1
    stage.finish(30, [record for record in stage.add(200) if record.shard == 0])
