"""The plan, the prefetcher and the batch formats of `train_iterator`."""

from __future__ import annotations

import itertools
import random
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from types import SimpleNamespace
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, strategies as st

from rayqueue.client.conversion.batch_slices import BatchColumns, BatchConverter
from rayqueue.errors import ConfigError, RayQueueError, SchemaMismatch
from rayqueue.pipelines.datasets.topic_range import Slice, TopicRange
from rayqueue.pipelines.datasets.train import TrainIterator, train_iterator
from rayqueue.pipelines.datasets.train_plan import SHUFFLE_SHARDS, BlockShuffle, TrainingPlan, first_record
from rayqueue.pipelines.datasets.train_prefetch import Prefetcher
from rayqueue.pipelines.datasets.train_processes import find_rank, parse_rank
from tests.pipelines.datasets.acceptance.support import filled, places, workers
from tests.support.column_samples import TENSORS
from tests.support.env import Env
from tests.support.interrupting import Interrupter, codes_of
from tests.support.pytorch import imitate_pytorch
from tests.support.seeds import seeded_random

# Planning

Record = tuple[int, int]

intervals = st.lists(st.tuples(st.integers(0, 300), st.integers(0, 60)).map(lambda one: (one[0], sum(one))), max_size=4)
ranges = st.dictionaries(st.integers(0, 5), intervals, max_size=4).map(lambda result: TopicRange("t", result))
runs = st.lists(st.tuples(st.integers(1, 9), st.integers(1, 40), st.integers(0, 12), st.booleans()), max_size=6)
seeds = st.none() | st.integers(0, 3)


def records(result: Iterable[Slice]) -> list[Record]:
    return [(partition, offset) for partition, start, end in result for offset in range(start, end)]


def shuffled(remaining: TopicRange, whole: TopicRange, seed: int, epoch: int = 0, stored_batch: int = 5) -> list[Slice]:
    return BlockShuffle(whole, stored_batch).order(remaining, seed, epoch, first_record(whole, seed, epoch))


def plan_of(
    remaining: TopicRange, whole: TopicRange, seed: int | None, ranks: int, batch_size: int, drop_last: bool = False
) -> TrainingPlan:
    if seed is None:
        return TrainingPlan(remaining, ranks, 1, batch_size, drop_last)
    return TrainingPlan(shuffled(remaining, whole, seed), ranks, SHUFFLE_SHARDS, batch_size, drop_last)


def batches_of(plan: TrainingPlan, rank: int) -> list[list[Record]]:
    batches: list[list[Record]] = [[] for _ in range(plan.steps)]
    for shard in range(plan.shards):
        parts = [records(plan.offsets(rank, shard, step, step + 1)) for step in range(plan.steps)]
        assert list(itertools.chain(*parts)) == records(plan.offsets(rank, shard, 0, plan.steps))
        for batch, part in zip(batches, parts, strict=True):
            batch += part
    return batches


@pytest.mark.slow
@given(ranges, runs, seeds)
def test_each_record_is_yielded_once_across_resumes(
    whole: TopicRange, runs: list[tuple[int, int, int, bool]], seed: int | None
) -> None:
    seen: Counter[Record] = Counter()
    remaining = whole
    for ranks, batch_size, stop, drop_last in [*runs, (1, 7, 10**9, False)]:
        plan = plan_of(remaining, whole, seed, ranks, batch_size, drop_last)
        steps = min(stop, plan.steps)
        for rank in range(ranks):
            taken = batches_of(plan, rank)
            assert all(0 < len(batch) <= batch_size for batch in taken)
            assert all(len(batch) == batch_size for batch in (taken if drop_last else taken[:-1]))
            seen.update(record for batch in taken[:steps] for record in batch)
        remaining = whole.part(plan.remaining_after(steps))
        assert set(records(remaining)) == set(records(whole)) - set(seen)
        if stop >= plan.steps:
            assert remaining.offsets < ranks * (batch_size if drop_last else 1)
    assert seen == Counter(records(whole))


@pytest.mark.slow
@given(ranges, st.integers(1, 9), st.integers(1, 40), st.integers(0, 12), st.booleans(), seeds)
def test_resumed_run_has_the_same_batches(
    whole: TopicRange, ranks: int, batch_size: int, stop: int, drop_last: bool, seed: int | None
) -> None:
    plan = plan_of(whole, whole, seed, ranks, batch_size, drop_last)
    steps = min(stop, plan.steps)
    resumed = plan_of(whole.part(plan.remaining_after(steps)), whole, seed, ranks, batch_size, drop_last)
    for rank in range(ranks):
        assert batches_of(resumed, rank) == batches_of(plan, rank)[steps:]


def test_plan_gives_each_offset_the_step_that_reads_it(soak: int) -> None:
    for seed in range(100 * soak):
        random = seeded_random(seed)
        slices = [Slice(number, at, at + random.randint(1, 9)) for number in range(2) for at in range(0, 50, 10)]
        random.shuffle(slices)
        ranks, shards = random.randint(1, 3), random.choice([1, 3, 16])
        plan = TrainingPlan(slices, ranks, shards, random.randint(1, 9), drop_last=random.random() < 0.5)
        rank, shard = random.randrange(ranks), random.randrange(shards)
        planned = [
            (step, part.partition, offset)
            for step in range(plan.steps)
            for part in plan.offsets(rank, shard, step, step + 1)
            for offset in range(part.start, part.end)
        ]
        following = [*(step for step, _, _ in planned[1:]), plan.steps]
        for (step, partition, offset), next_step in zip(planned, following, strict=False):
            indexes = plan.indexes_of(partition, np.array([offset]))
            steps, found = plan.steps_of(rank, shard, indexes), plan.step_after(rank, shard, int(indexes[0]))
            assert (steps.tolist(), min(found, plan.steps)) == ([step], next_step)


def test_shards_take_turns() -> None:
    plan = TrainingPlan([Slice(0, 0, 7)], ranks=1, shards=3, batch_size=2)
    batches = ["".join("abcdefg"[offset] for _, offset in batch) for batch in batches_of(plan, 0)]
    assert batches == ["af", "bd", "eg", "c"]


@pytest.mark.parametrize("batch_size", [1, 2, 7, 16, 17, 31, 64])
def test_shuffle_mixes_sorted_labels_at_any_batch_size(batch_size: int) -> None:
    whole = TopicRange("t", {0: [(0, 1800)]})
    offsets = [offset for batch in batches_of(plan_of(whole, whole, 0, 1, batch_size), 0) for _, offset in batch]
    size = batch_size if batch_size >= 16 else 32  # Small batches are mixed over several steps.
    labels = [len({offset // 180 for offset in offsets[start : start + size]}) for start in range(0, 1700, size)]
    assert np.mean(labels) > 7


def test_order_depends_on_seed_and_epoch() -> None:
    whole = TopicRange("t", {0: [(5, 500)], 3: [(0, 300)]})
    orders = [shuffled(whole, whole, seed, epoch) for seed, epoch in ((0, 0), (0, 1), (1, 0))]
    assert len({tuple(order) for order in orders}) == 3
    for order in orders:
        assert order != sorted(order)
        assert sorted(records(order)) == records(whole)


def test_small_range_is_shuffled() -> None:
    whole = TopicRange("t", {0: [(0, 16)]})
    assert len({tuple(records(shuffled(whole, whole, 0, epoch))) for epoch in range(3)}) == 3


def test_order_is_rotated_to_its_first_record() -> None:
    whole = TopicRange("t", {0: [(5, 300)], 3: [(0, 90), (95, 100)]})
    shuffle = BlockShuffle(whole, stored_batch_records=5)
    order = records(shuffle.order(whole, 0, 0, None))
    for index, (partition, offset) in list(enumerate(order))[::7]:
        rotated = shuffle.order(whole, 0, 0, Slice(partition, offset, offset + 1))
        assert records(rotated) == order[index:] + order[:index]


@pytest.mark.parametrize("seed", [*range(8), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(8, 60))])
def test_shortened_epochs_cover_a_range_as_fast_as_a_full_shuffle(seed: int) -> None:
    choose = random.Random(seed).choice
    size, partitions, ranks = choose([1280, 64_000, 200_003, 2**20]), choose([1, 2, 7, 64, 128]), choose([1, 2, 4, 5])
    fraction, stored_batch = choose([0.02, 0.1, 0.25]), choose([1, 500, 8192])
    starts = [choose([0, 12_345]) for _ in range(partitions)]
    length = size // partitions
    whole = TopicRange("t", {partition: [(start, start + length)] for partition, start in enumerate(starts)})
    batch_size = max(1, int(whole.offsets * fraction / ranks / 4))
    chance = 4 * batch_size * ranks / whole.offsets  # The chance of a record to be among the first four steps.
    seen = np.zeros((partitions, length), bool)
    missed = []
    # A full shuffle misses about 37%, 14% and 5% of the records after these numbers of epochs.
    ends = [round(passes / chance) for passes in (1, 2, 3)]
    for epoch in range(ends[-1]):
        plan = TrainingPlan(shuffled(whole, whole, seed, epoch, stored_batch), ranks, SHUFFLE_SHARDS, batch_size)
        for rank, shard in itertools.product(range(ranks), range(SHUFFLE_SHARDS)):
            for partition, start, end in plan.offsets(rank, shard, 0, 4):
                seen[partition, start - starts[partition] : end - starts[partition]] = True
        missed.append(1 - seen.mean())
    # The records of a block share their fate, so one run varies more than a full shuffle does.
    assert all(
        missed[end - 1] < (1 - chance) ** end + margin for end, margin in zip(ends, (0.15, 0.12, 0.08), strict=True)
    )


def test_blocks_of_a_region_stay_together() -> None:
    whole = TopicRange("t", {0: [(0, 10**6)], 1: [(0, 10**6)]})
    shuffle = BlockShuffle(whole, stored_batch_records=10_000)
    regions = [(partition, start // shuffle.region_size) for partition, start, _ in shuffle.order(whole, 0, 0, None)]
    runs = [region for region, _ in itertools.groupby(regions)]
    assert 40_000 <= shuffle.region_size < 45_000
    assert len(runs) == len(set(runs)) and runs != sorted(runs)


def test_unshuffled_state_can_be_shuffled() -> None:
    whole = TopicRange("t", {0: [(0, 500)]})
    remaining = whole.part(TrainingPlan(whole, 16, 1, 2).remaining_after(5))
    assert sorted(records(shuffled(remaining, whole, 0))) == records(remaining)


@pytest.mark.slow
def test_plan_for_a_huge_range() -> None:
    whole = TopicRange("t", {n: [(0, 10**12)] for n in range(100)})
    plan = TrainingPlan(whole, 1024, 1, 256)
    assert plan.steps == -(-(10**14 // 1024) // 256)
    assert whole.part(plan.remaining_after(10**6)).offsets == 10**14 - 1024 * 256 * 10**6
    assert 2**16 <= len(shuffled(whole, whole, 0)) <= 2**16 + 200


# Ranks


@pytest.fixture(autouse=True)
def no_training_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("RANK", "WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.delitem(sys.modules, "ray.train", raising=False)


def test_rank_comes_from_ray_train_then_the_process_group_then_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    assert find_rank() is None
    monkeypatch.setenv("RANK", "2")
    monkeypatch.setenv("WORLD_SIZE", "4")
    assert find_rank() == (2, 4)
    torch = imitate_pytorch(monkeypatch)
    assert find_rank() == (2, 4)
    torch.group = (1, 3)
    assert find_rank() == (1, 3)
    context = SimpleNamespace(get_world_rank=lambda: 5, get_world_size=lambda: 6)
    monkeypatch.setitem(sys.modules, "ray.train", SimpleNamespace(get_context=lambda: context))
    assert find_rank() == (5, 6)

    def outside_of_a_worker() -> Any:
        raise RuntimeError("only in a training function")

    monkeypatch.setitem(sys.modules, "ray.train", SimpleNamespace(get_context=outside_of_a_worker))
    assert find_rank() == (1, 3)


def test_trial_of_ray_tune_is_the_only_rank_unless_it_has_a_process_group(monkeypatch: pytest.MonkeyPatch) -> None:
    def in_a_trial() -> Any:
        raise DeprecationWarning("use ray.tune.get_context")

    monkeypatch.setitem(sys.modules, "ray.train", SimpleNamespace(get_context=in_a_trial))
    monkeypatch.setenv("RANK", "2")
    monkeypatch.setenv("WORLD_SIZE", "4")
    assert find_rank() == (0, 1)
    imitate_pytorch(monkeypatch).group = (1, 3)
    assert find_rank() == (1, 3)


@pytest.mark.parametrize("arguments", [(1, 1), (-1, 2), (0, None), (None, 2), ("0", 2)])
def test_invalid_rank_is_rejected(arguments: tuple[Any, Any]) -> None:
    with pytest.raises(ConfigError):
        parse_rank(*arguments)


def test_world_size_without_rank_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(ConfigError):
        find_rank()


# Prefetching


@pytest.mark.parametrize("gpu", [None, 0, 3])
def test_collate_uses_the_gpu_of_the_training_loop(env: Env, monkeypatch: pytest.MonkeyPatch, gpu: int | None) -> None:
    selected = {} if gpu is None else {threading.current_thread(): gpu}  # CUDA has one current device for each thread.
    cuda = SimpleNamespace(
        is_initialized=lambda: bool(selected),
        current_device=lambda: selected.get(threading.current_thread(), 0),
        set_device=lambda device: selected.update({threading.current_thread(): device}),
    )
    monkeypatch.setitem(sys.modules, "torch.cuda", cuda)
    _, whole = filled(env, 4)
    with train_iterator(whole, collate=lambda _: cuda.current_device(), bootstrap_servers=env.servers) as batches:
        assert set(batches) == {gpu or 0}
    assert bool(selected) == (gpu is not None)


@pytest.mark.timeout(20)
def test_closed_prefetcher_raises_instead_of_blocking() -> None:
    prefetcher = Prefetcher(([number] for number in itertools.count()), 2, lambda: None, lambda: None)
    assert prefetcher.take() == 0
    prefetcher.close()
    with pytest.raises(RayQueueError):
        for _ in range(4):  # The items that were ready come before the error.
            prefetcher.take()


@pytest.mark.slow
def test_loop_after_ctrl_c_has_a_whole_epoch(env: Env) -> None:
    _, whole = filled(env, 60)
    codes = codes_of(TrainIterator, Prefetcher)
    interrupted_at = set()
    for moment in itertools.count(1):
        (batches,) = workers(env, whole, 1, 20)
        interrupter = Interrupter(codes, moment)
        with batches:
            try:
                with interrupter.armed():
                    for _ in batches:
                        pass
            except KeyboardInterrupt:
                interrupted_at.add(interrupter.place)
            seen = [place for batch in batches for place in places(batch)]
        assert seen == [(0, n) for n in range(60)], interrupter.place
        if not interrupter.place:
            break
    assert len(interrupted_at) > 10


# Tensors

Convert = Callable[[pa.Table], dict[str, Any]]


@pytest.fixture
def tensors(monkeypatch: pytest.MonkeyPatch) -> Convert:
    """Converts tables to "tensors" without PyTorch. Each tensor is the array that `torch.from_numpy` received."""
    monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(from_numpy=lambda array: array))
    return lambda table: BatchConverter.parse("torch", table.column_names).convert(table, BatchColumns(table.schema))


def test_tensors_have_the_type_and_shape_of_the_column(tensors: Convert) -> None:
    schema = pa.schema([("x", pa.float32()), ("v", pa.list_(pa.int16(), 3)), ("b", pa.bool_())])
    batch = tensors(pa.table([[1, None], [[1, 2, 3], [4, 5, 6]], [True, False]], schema=schema))
    assert {name: (array.dtype, array.shape) for name, array in batch.items()} == {
        "x": (np.float32, (2,)),
        "v": (np.int16, (2, 3)),
        "b": (np.bool_, (2,)),
    }
    assert batch["x"][0] == 1 and np.isnan(batch["x"][1])
    assert batch["v"].tolist() == [[1, 2, 3], [4, 5, 6]] and batch["b"].tolist() == [True, False]


def test_times_become_integers_in_the_unit_of_the_column(tensors: Convert) -> None:
    schema = pa.schema([("at", pa.timestamp("ms", "UTC")), ("took", pa.duration("us"))])
    batch = tensors(pa.table([[datetime(1970, 1, 2)], [timedelta(seconds=3)]], schema=schema))
    assert {name: (array.dtype, array.tolist()) for name, array in batch.items()} == {
        "at": (np.int64, [86_400_000]),
        "took": (np.int64, [3_000_000]),
    }


def test_tensors_are_writable_copies(tensors: Convert) -> None:
    table = pa.table({"n": [1, 2], "v": pa.array([[1.0], [2.0]], pa.list_(pa.float64(), 1))})
    for array in tensors(table).values():
        array += 1
        assert array.ravel().tolist() == [2, 3]
    assert table["n"].to_pylist() == [1, 2] and table["v"].to_pylist() == [[1.0], [2.0]]


@pytest.mark.parametrize(
    "column",
    [
        pa.array([1, None]),
        pa.array([True, None]),
        pa.array([0, None], pa.timestamp("us")),
        pa.array([[1], None], pa.list_(pa.int8(), 1)),
        pa.array([[1], None]),
        pa.array([[1], [None]]),
        pa.array([[1.5], [None]]),
        pa.array([["a"], []]),
        pa.array(["a", "b"]),
    ],
    ids=lambda value: str(value.type) if isinstance(value, pa.Array) else "",
)
def test_unsupported_columns_are_rejected(tensors: Convert, column: pa.Array) -> None:
    with pytest.raises(SchemaMismatch) as raised:
        tensors(pa.table({"c": column}))
    assert raised.value.field == "c"


def test_list_of_numbers_becomes_a_writable_tensor_for_each_row(tensors: Convert) -> None:
    lists = pa.array([[0], [1, 2], [], [3]], pa.list_(pa.int32()))
    rows = tensors(pa.table({"tokens": pa.chunked_array([lists[1:3], lists[3:]])}))["tokens"]
    assert [row.tolist() for row in rows] == [[1, 2], [], [3]]
    assert all(row.dtype == np.int32 and row.flags.writeable for row in rows)


def test_torch_format_requires_pytorch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)  # This makes the import fail.
    with pytest.raises(ConfigError):
        BatchConverter.parse("torch", None)


def test_tensor_columns_are_stacked_or_listed(tensors: Convert) -> None:
    batch = tensors(pa.table({"fixed": TENSORS["Ray tensor"], "ragged": TENSORS["Ray ragged tensor"]}).drop_null())
    assert batch["fixed"].shape == (2, 4, 2, 3) and batch["fixed"].flags.writeable
    assert [image.shape for image in batch["ragged"]] == [(4, 2, 3), (3, 2, 3)]
    for name in ("Ray tensor", "Ray ragged tensor"):
        with pytest.raises(SchemaMismatch):
            tensors(pa.table({"with_null": TENSORS[name]}))
