"""The plan of training: each record once, however often the run stops and with however many ranks it goes on."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rayqueue.data import training_plan
from rayqueue.data.topic_range import Slice, TopicRange
from rayqueue.data.training_plan import TrainingPlan, lanes_of, shuffled

Record = tuple[int, int]

intervals = st.lists(st.tuples(st.integers(0, 300), st.integers(0, 60)).map(lambda one: (one[0], sum(one))), max_size=4)
ranges = st.dictionaries(st.integers(0, 5), intervals, max_size=4).map(lambda found: TopicRange("t", found))
runs = st.lists(st.tuples(st.integers(1, 9), st.integers(1, 40), st.integers(0, 12), st.booleans()), max_size=6)
seeds = st.none() | st.integers(0, 3)


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(training_plan, "_PIECE_RECORDS", 16)


def records(found: Iterable[Slice]) -> list[Record]:
    return [(partition, offset) for partition, start, end in found for offset in range(start, end)]


def ordered(left: TopicRange, whole: TopicRange, seed: int | None) -> list[Slice]:
    return list(left) if seed is None else shuffled(left, whole, seed, 0)


def batches(plan: TrainingPlan, share: int) -> list[list[Record]]:
    found = [records(plan.batch(share, step)) for step in range(plan.steps)]
    assert [record for batch in found for record in batch] == records(plan.share(share))
    return found


@given(ranges, runs, seeds)
def test_each_record_is_handed_out_once_whatever_happens(
    whole: TopicRange, runs: list[tuple[int, int, int, bool]], seed: int | None
) -> None:
    seen: Counter[Record] = Counter()
    left = whole
    for shares, batch_size, stop, drop_last in [*runs, (1, 7, 10**9, False)]:
        plan = TrainingPlan(ordered(left, whole, seed), shares, batch_size, drop_last)
        steps = min(stop, plan.steps)
        for share in range(shares):
            taken = batches(plan, share)
            assert len(taken) == plan.steps and all(0 < len(batch) <= batch_size for batch in taken)
            assert not drop_last or all(len(batch) == batch_size for batch in taken)
            seen.update(record for batch in taken[:steps] for record in batch)
        left = whole.part(plan.left_after(steps))
        assert set(records(left)) == set(records(whole)) - set(seen)
        if stop >= plan.steps:
            assert left.offsets < shares * (batch_size if drop_last else 1)
    assert seen == Counter(records(whole))


@given(ranges, st.integers(1, 9), st.integers(1, 40), st.integers(0, 12), st.booleans(), seeds)
def test_a_run_that_goes_on_sees_the_batches_it_would_have_seen(
    whole: TopicRange, shares: int, batch_size: int, stop: int, drop_last: bool, seed: int | None
) -> None:
    plan = TrainingPlan(ordered(whole, whole, seed), shares, batch_size, drop_last)
    steps = min(stop, plan.steps)
    left = whole.part(plan.left_after(steps))
    resumed = TrainingPlan(ordered(left, whole, seed), shares, batch_size, drop_last)
    for share in range(shares):
        assert batches(resumed, share) == batches(plan, share)[steps:]


def test_each_pass_has_an_order_of_its_own() -> None:
    whole = TopicRange("t", {0: [(5, 500)], 3: [(0, 300)]})
    orders = [shuffled(whole, whole, seed, epoch) for seed, epoch in ((0, 0), (0, 1), (1, 0))]
    assert len({tuple(order) for order in orders}) == 3
    for order in orders:
        assert order == shuffled(whole, whole, 0, 0) or order != sorted(order)
        assert sorted(records(order)) == records(whole)


def test_a_range_smaller_than_a_piece_is_shuffled_too() -> None:
    whole = TopicRange("t", {0: [(0, 16)]})
    assert len({tuple(records(shuffled(whole, whole, 0, epoch))) for epoch in range(3)}) == 3


def test_a_state_does_not_depend_on_the_size_of_pieces() -> None:
    whole = TopicRange("t", {0: [(0, 500)]})
    left = whole.part(TrainingPlan(whole, 16, 2).left_after(5))  # saved when all was one piece
    assert sorted(records(shuffled(left, whole, 0, 0))) == records(left)


def test_lanes_divide_the_batch() -> None:
    assert [lanes_of(size) for size in (1, 7, 12, 256, 100, 17, 34)] == [1, 7, 12, 16, 10, 1, 2]


def test_a_plan_over_billions_of_records_is_made_at_once() -> None:
    whole = TopicRange("t", {n: [(0, 10**12)] for n in range(100)})
    plan = TrainingPlan(whole, 1024, 256)
    assert plan.steps == -(-(10**14 // 1024) // 256)
    assert whole.part(plan.left_after(10**6)).offsets == 10**14 - 1024 * 256 * 10**6
    assert 2**16 <= len(shuffled(whole, whole, 0, 0)) <= 2**16 + 200
