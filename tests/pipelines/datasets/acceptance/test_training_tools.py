"""`train_iterator` as PyTorch's tools call it. `tests/compat/test_pytorch.py` runs the real ones."""

from __future__ import annotations

import copy
import json
import pickle
import random
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import HealthCheck, given, settings, strategies as st

import rayqueue
from rayqueue import TopicRange
from rayqueue.errors import ConfigError
from tests.pipelines.datasets.acceptance.support import in_child
from tests.support.env import Env, logged_warnings
from tests.support.pytorch import DataLoader, PyTorch, accelerate_loader, imitate_pytorch

RECORDS = 100
ALL = list(range(RECORDS))

Create = Callable[..., Any]


@pytest.fixture(autouse=True)
def torch(monkeypatch: pytest.MonkeyPatch) -> PyTorch:
    for name in ("RANK", "WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)
    return imitate_pytorch(monkeypatch)


@pytest.fixture
def samples(env: Env) -> TopicRange:
    topic = env.topic(partitions=2, schema={"id": int})
    for start in range(0, RECORDS, 20):
        env.write_table(topic, pa.table({"id": range(start, start + 20)}), partition=int(start >= 60))
    return rayqueue.topic_range(topic, bootstrap_servers=env.servers)


@pytest.fixture
def create(env: Env, samples: TopicRange) -> Create:
    def create(source: Any = samples, batch_size: int = 10, **options: Any) -> Any:
        return rayqueue.train_iterator(source, batch_size, columns=["id"], bootstrap_servers=env.servers, **options)

    return create


def ids(batches: Iterable[pa.Table]) -> list[int]:
    return [number for batch in batches for number in batch["id"].to_pylist()]


def state_after(batches: Any, steps: int) -> tuple[list[int], dict[str, Any]]:
    return ids(islice(batches, steps)), json.loads(json.dumps(batches.state_dict()))


# Loops and epochs


def test_trainer_that_trusts_the_length_trains_every_epoch(create: Create) -> None:
    batches = create(batch_size=30, shuffle=True)
    epochs = [ids(islice(batches, len(batches))) for _ in range(3)]
    assert [sorted(epoch) for epoch in epochs] == [ALL] * 3
    assert epochs[0] != epochs[1] and batches.epoch == 3


def test_look_at_a_batch_changes_nothing(create: Create, caplog: pytest.LogCaptureFixture) -> None:
    batches = create()
    assert ids(islice(batches, 1)) == ALL[:10]
    assert (len(batches), batches.epoch) == (10, 0)
    assert ids(batches) == ALL
    assert not logged_warnings(caplog)


def test_loops_that_are_left_early_repeat_and_warn_once(create: Create, caplog: pytest.LogCaptureFixture) -> None:
    batches = create()
    assert [ids(islice(batches, 2)) for _ in range(4)] == [ALL[:20]] * 4
    assert len(logged_warnings(caplog)) == 1


def test_loop_after_a_shortened_one_has_the_next_order(create: Create, caplog: pytest.LogCaptureFixture) -> None:
    batches, unlimited = create(shuffle=True), create(shuffle=True)
    for epoch in range(4):
        assert ids(islice(batches, 2)) == ids(unlimited)[:20]
        state = batches.state_dict()
        assert batches.epoch == state["epoch"] == epoch and TopicRange.from_dict(state["left"]).offsets == 80
    assert not logged_warnings(caplog)


def test_shortened_epochs_see_the_whole_range_in_time(env: Env, create: Create) -> None:
    topic = env.topic(schema={"id": int})
    env.write_table(topic, pa.table({"id": range(1280)}))
    batches = create(topic, 64, shuffle=True)
    seen = {number for _ in range(15) for number in ids(islice(batches, 2))}
    assert len(seen) > 0.65 * 1280  # A full shuffle sees 79%, and the fronts of the blocks are 40%.


def test_repeated_looks_have_new_orders_within_one_epoch(create: Create, caplog: pytest.LogCaptureFixture) -> None:
    batches = create(shuffle=True)
    assert len({tuple(ids(islice(batches, 1))) for _ in range(5)}) == 4  # The second one may be the loop after a look.
    assert batches.epoch == 0
    seen, state = state_after(batches, 3)
    batches.load_state_dict(state)
    assert sorted(seen + ids(batches)) == ALL and batches.epoch == 1
    assert not logged_warnings(caplog)


@pytest.mark.parametrize(("shuffle", "ranks", "steps"), [(False, 1, 0), (True, 2, 0), (True, 1, 9)])
def test_repeated_looks_at_the_same_batch_warn_once(
    create: Create, torch: PyTorch, caplog: pytest.LogCaptureFixture, shuffle: bool, ranks: int, steps: int
) -> None:
    torch.group = 0, ranks
    batches = create(shuffle=shuffle)
    batches.load_state_dict(state_after(batches, steps)[1])
    assert len({tuple(ids(islice(batches, 1))) for _ in range(5)}) == 1
    assert len(logged_warnings(caplog)) == 1


def test_last_batch_of_a_state_ends_the_epoch_in_a_loop_but_not_in_a_look(create: Create) -> None:
    batches = create()
    _, state = state_after(create(), 9)
    batches.load_state_dict(state)
    next(iter(batches))
    assert batches.epoch == 0
    assert [batches.state_dict() for _ in batches] == [state_after(create(), 10)[1]]
    assert batches.epoch == 1


@pytest.mark.parametrize("shuffle", [False, True])
def test_run_that_stops_after_each_step_reads_every_record_once(create: Create, shuffle: bool) -> None:
    seen, state = state_after(create(shuffle=shuffle), 1)
    while not state["epoch"] and len(seen) <= RECORDS:
        batches = create(shuffle=shuffle)
        batches.load_state_dict(state)
        step, state = state_after(batches, 1)
        seen += step
    assert sorted(seen) == ALL


def test_epoch_of_one_batch_ends_with_it(create: Create) -> None:
    batches = create(batch_size=RECORDS)
    assert [ids(batches), ids(islice(batches, len(batches))), batches.epoch] == [ALL, ALL, 2]


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize(("shuffle", "ranks"), [(False, 1), (True, 1), (True, 2)])
def test_random_loops_and_looks_follow_a_model(
    create: Create, torch: PyTorch, shuffle: bool, ranks: int, seed: int
) -> None:
    """The model's position is an epoch and a number of steps. No look changes the next loop."""
    torch.group = 0, ranks
    length, rng = 4, random.Random(seed)
    batches = create(batch_size=24 // ranks, shuffle=shuffle, drop_last=True)
    position, was_left_early, has_looped = (0, 0), False, False
    saved = [(position, batches.state_dict())]

    def check(epoch: int, step: int) -> None:
        state = batches.state_dict()
        assert (batches.epoch, state["epoch"]) == (epoch, epoch)
        assert TopicRange.from_dict(state["left"]).offsets == RECORDS - 24 * step
        saved.append(((epoch, step), state))

    for action in rng.choices(["look", "loop", "set_epoch", "load"], weights=[3, 4, 1, 2], k=30):
        epoch, step = position
        has_looked = action == "look"
        has_looped = action == "loop" or (has_looped and has_looked)
        if action == "look":
            next(iter(batches))
        elif action == "set_epoch":
            number = rng.choice([epoch, epoch + 2])
            batches.set_epoch(number)
            position, was_left_early = (number, step if number == epoch and not was_left_early else 0), False
        elif action == "load":
            (position, state), was_left_early = rng.choice(saved), False
            batches.load_state_dict(state)
        elif was_left_early and shuffle and ranks > 1:
            with pytest.raises(ConfigError):
                list(batches)
        else:
            epoch, first = (epoch + shuffle, 0) if was_left_early else position
            last = rng.randint(first + 2, length + 1)
            for step, _ in enumerate(batches, start=first + 1):
                position = (epoch + step // length, step % length)
                if rng.random() < 0.3:
                    next(iter(batches))
                check(*position)
                if step == last:
                    break
            assert step == min(last, length)
            was_left_early = step < length
        if has_looped or not has_looked:  # Before the first loop, a state treats a look as one step.
            check(*position)


def test_ranks_raise_instead_of_repeating_an_order(create: Create, torch: PyTorch) -> None:
    torch.group = 1, 2
    batches, unlimited = create(shuffle=True), create(shuffle=True)
    next(iter(batches))
    for epoch in range(2):
        expected = ids(unlimited)[:20]
        assert ids(islice(batches, 2)) == expected
        state = batches.state_dict()
        next(iter(batches))
        with pytest.raises(ConfigError):
            list(islice(batches, 2))
        assert batches.state_dict() == state
        batches.set_epoch(epoch)  # The caller repeats the epoch on purpose.
        assert ids(islice(batches, 2)) == expected
        batches.set_epoch(epoch + 1)
    unshuffled = create()
    assert ids(islice(unshuffled, 2)) == ids(islice(unshuffled, 2)) == ALL[50:70]


@pytest.mark.parametrize("ranks", [1, 2])
def test_looks_inside_a_loop_change_nothing(create: Create, torch: PyTorch, ranks: int) -> None:
    torch.group = 0, ranks
    batches, undisturbed = create(batch_size=20, shuffle=True), create(batch_size=20, shuffle=True)
    for batch, expected in zip(batches, undisturbed, strict=True):
        assert batch.equals(expected)
        if batches.epoch == 0:
            next(iter(batches))
        assert batches.state_dict() == undisturbed.state_dict()


@pytest.mark.parametrize(
    "disturb",
    [
        lambda batches, _: list(batches),
        lambda batches, _: list(islice(batches, 2)),
        lambda batches, _: (batches.set_epoch(0), list(batches)),
        lambda batches, state: batches.load_state_dict(state),
    ],
    ids=["whole loop", "short loop", "loop after set_epoch", "state"],
)
@pytest.mark.parametrize("in_worker", [False, True])
def test_loop_whose_position_was_moved_raises(create: Create, torch: PyTorch, disturb: Any, in_worker: bool) -> None:
    batches = create()
    state = batches.state_dict()
    cursor = torch.in_worker(batches, 0, 1) if in_worker else iter(batches)
    assert ids(islice(cursor, 3)) == ALL[:30]
    disturb(batches, state)
    moved = batches.state_dict()
    with pytest.raises(ConfigError):
        next(cursor)
    assert batches.state_dict() == moved


def test_look_cannot_continue_after_another_loop(create: Create) -> None:
    batches = create()
    cursor = iter(batches)
    next(cursor)
    _, state = state_after(batches, 2)
    assert TopicRange.from_dict(state["left"]).offsets == 80
    with pytest.raises(ConfigError):
        next(cursor)
    assert batches.state_dict() == state


def test_setting_the_epoch_of_a_running_loop_keeps_its_position(create: Create) -> None:
    batches = create(shuffle=True)
    cursor = iter(batches)
    seen = ids(islice(cursor, 3))
    batches.set_epoch(0)
    seen += ids(islice(cursor, 1))
    assert TopicRange.from_dict(batches.state_dict()["left"]).offsets == 60
    assert sorted(seen + ids(cursor)) == ALL and batches.epoch == 1


def test_sampler_moves_limited_loops_to_the_next_epoch(create: Create, caplog: pytest.LogCaptureFixture) -> None:
    batches = create(shuffle=True)
    epochs = []
    for epoch in range(4):
        cursor = iter(batches)  # Lightning creates the cursor before it sets the epoch.
        batches.sampler.set_epoch(epoch)
        epochs.append(ids(islice(cursor, 2)))
    unlimited = create(shuffle=True)
    assert epochs == [ids(unlimited)[:20] for _ in range(4)]
    assert not logged_warnings(caplog)


def test_limited_validations_within_one_epoch_do_not_warn(create: Create, caplog: pytest.LogCaptureFixture) -> None:
    batches = create()
    assert batches.batch_sampler is None  # Lightning looks there to see whether the validation is shuffled.
    for _ in range(4):
        batches.sampler.set_epoch(0)
        assert ids(islice(batches, 2)) == ALL[:20]
    assert not logged_warnings(caplog)


def test_each_loop_has_its_own_cursor(create: Create) -> None:
    batches = create()
    cursor = iter(batches)
    first = ids(islice(cursor, 3))
    assert ids(islice(batches, 1)) == ALL[:10]
    second = ids(islice(cursor, 2))
    assert TopicRange.from_dict(batches.state_dict()["left"]).offsets == 50
    batches.close()
    assert first + second + ids(cursor) == ALL and batches.epoch == 1


def test_loop_of_an_earlier_epoch_does_not_move_the_position(create: Create, samples: TopicRange) -> None:
    batches = create()
    cursor = iter(batches)
    next(cursor)
    batches.set_epoch(5)
    assert ids(cursor) == ALL[10:]
    assert (batches.epoch, batches.state_dict()["left"]) == (5, samples.to_dict())


def test_only_the_first_loop_continues_from_a_state(create: Create, caplog: pytest.LogCaptureFixture) -> None:
    _, state = state_after(create(), 4)
    batches = create()
    batches.load_state_dict(state)
    batches.set_epoch(0)
    assert len(batches) == 10 and batches.state_dict() == state
    assert [ids(batches), ids(batches)] == [ALL[40:], ALL]
    assert not logged_warnings(caplog)

    batches.load_state_dict(state)
    assert ids(islice(batches, 1)) == ALL[40:50]
    batches.set_epoch(0)
    assert ids(islice(batches, 1)) == ALL[40:50]
    assert ids(islice(batches, 2)) == ALL[40:60]
    assert not logged_warnings(caplog)
    assert ids(batches) == ALL
    assert len(logged_warnings(caplog)) == 1

    batches.load_state_dict(state)
    batches.set_epoch(1)
    assert ids(batches) == ALL


def test_state_after_the_last_batch_is_the_next_epoch(create: Create, samples: TopicRange) -> None:
    _, state = state_after(create(), 10)
    assert (state["epoch"], state["left"]) == (1, samples.to_dict())
    # Release 0.7 has saved the end of the previous epoch instead.
    batches = create()
    batches.load_state_dict(state | {"epoch": 0, "left": samples.part([]).to_dict()})
    assert [ids(batches), batches.epoch, ids(batches)] == [[], 1, ALL]


def test_trainer_that_ends_a_resumed_epoch_early_causes_a_warning(
    create: Create, caplog: pytest.LogCaptureFixture
) -> None:
    _, state = state_after(create(), 4)
    for batch_size, warnings in ((10, 0), (20, 1)):
        batches = create(batch_size=batch_size)
        batches.load_state_dict(state)
        list(islice(batches, len(batches) - 4))  # Lightning restores its count of steps.
        batches.set_epoch(1)
        assert len(logged_warnings(caplog)) == warnings


def test_repeating_an_epoch_that_the_state_has_finished_warns(create: Create, caplog: pytest.LogCaptureFixture) -> None:
    batches = create()
    batches.load_state_dict(state_after(create(), 10)[1])
    batches.set_epoch(0)
    assert not logged_warnings(caplog)  # Lightning sets that epoch, but runs no loop in it.
    assert ids(batches) == ALL and len(logged_warnings(caplog)) == 1


def test_state_that_makes_a_known_length_too_short_warns(
    create: Create, samples: TopicRange, caplog: pytest.LogCaptureFixture
) -> None:
    batches = create(samples.part([(0, 0, 60)]))
    assert len(batches) == 6
    batches.load_state_dict(create().state_dict())
    assert len(batches) == 10 and len(logged_warnings(caplog)) == 1


@pytest.mark.parametrize("epoch", [-1, 1.5, None])
def test_invalid_epoch_is_rejected(create: Create, epoch: Any) -> None:
    with pytest.raises(ConfigError):
        create().set_epoch(epoch)


# Ranks


def test_rank_is_found_at_each_use(create: Create, torch: PyTorch, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WORLD_SIZE", "2")  # Lightning's launcher sets no RANK.
    batches = copy.deepcopy(create())
    with pytest.raises(ConfigError):
        len(batches)
    torch.group = 1, 2
    assert (len(batches), ids(batches)) == (5, ALL[50:])
    assert ids(create(rank=0, world_size=1)) == ALL


def test_pickle_keeps_the_rank_unless_the_receiver_has_one(create: Create, torch: PyTorch) -> None:
    batches = create()
    torch.group = 1, 2
    pickled = pickle.dumps(batches)
    torch.group = None
    assert ids(pickle.loads(pickled)) == ALL[50:]
    torch.group = 0, 2
    assert ids(pickle.loads(pickled)) == ALL[:50]


def test_forked_workers_follow_the_rank_that_has_received_a_pickle(create: Create, torch: PyTorch) -> None:
    torch.group = 0, 2
    broadcast = pickle.dumps(create())
    torch.group = 1, 2
    assert ids(DataLoader(pickle.loads(broadcast), 1)) == ALL[50:]


def test_spawned_worker_prefers_the_rank_of_its_parent_to_the_environment(
    create: Create, torch: PyTorch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "1")
    torch.group = 1, 2
    pickled = pickle.dumps(create())
    torch.group, torch.worker = None, (0, 1)
    assert ids(pickle.loads(pickled)) == ALL[50:]


def test_ranks_cannot_each_resolve_a_topic_name(create: Create, samples: TopicRange, torch: PyTorch) -> None:
    batches = create(samples.topic)
    from_driver = pickle.loads(pickle.dumps(batches))
    torch.group = 1, 2
    for use in (len, list, pickle.dumps, lambda batches: list(DataLoader(batches, 1))):
        with pytest.raises(ConfigError):
            use(batches)
    assert ids(from_driver) == in_child(lambda: ids(batches)) == ALL[50:]


@pytest.mark.parametrize("divider", ["DataLoaderDispatcher", "IterableDatasetShard"])
def test_accelerate_cannot_divide_the_share_of_a_rank_again(create: Create, torch: PyTorch, divider: str) -> None:
    torch.group = 0, 2
    with pytest.raises(ConfigError):
        list(accelerate_loader(divider, create()))
    with pytest.raises(ConfigError):
        list(accelerate_loader(divider, map(pickle.dumps, [create()])))  # A loader starts a spawned worker.
    assert ids(accelerate_loader(divider, create(rank=0, world_size=1))) == ALL
    assert ids(accelerate_loader("DataLoaderShard", create())) == ALL[:50]


# Copies


def test_iterator_is_a_dataset_once_pytorch_is_imported(create: Create, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    batches = create()
    assert not isinstance(batches, PyTorch.IterableDataset)
    imitate_pytorch(monkeypatch)
    assert isinstance(batches, PyTorch.IterableDataset)
    assert isinstance(pickle.loads(pickle.dumps(batches)), PyTorch.IterableDataset)


def test_copies_in_the_middle_of_a_loop_are_independent(create: Create) -> None:
    batches = create()
    batches.set_epoch(3)
    cursor = iter(batches)
    next(cursor)
    state = batches.state_dict()
    assert in_child(lambda: (ids(cursor), batches.epoch, ids(batches), batches.close())) == (ALL[10:], 4, ALL, None)
    pickled = pickle.loads(pickle.dumps(batches))
    assert pickled.state_dict() == state and ids(pickled) == ALL
    assert batches.state_dict() == state and ids(cursor) == ALL[10:]


# The workers of a DataLoader


@pytest.mark.parametrize(
    ("start_method", "persistent"),
    [("fork", False), ("fork", True), pytest.param("spawn", True, marks=pytest.mark.slow)],
)
def test_workers_divide_each_epoch_of_a_rank(
    create: Create, torch: PyTorch, start_method: str, persistent: bool
) -> None:
    torch.group = 1, 2
    batches, reference = create(shuffle=True), create(shuffle=True)
    with DataLoader(batches, 2, start_method, persistent) as loader:
        for epoch in range(2):
            batches.set_epoch(epoch)
            assert sorted(ids([batch]) for batch in loader) == sorted(ids([batch]) for batch in reference)


@pytest.mark.parametrize("persistent", [False, True])
def test_workers_apply_a_state_to_one_loop(create: Create, persistent: bool) -> None:
    batches = create()
    batches.load_state_dict(state_after(create(), 4)[1])
    with DataLoader(batches, 2, persistent=persistent) as loader:
        assert [sorted(ids(loader)) for _ in range(2)] == [ALL[40:], ALL]


def test_look_through_workers_keeps_a_loaded_position(create: Create, torch: PyTorch) -> None:
    batches = create()
    batches.load_state_dict(state_after(create(), 4)[1])
    next(torch.in_worker(batches, 0, 1))
    batches.set_epoch(0)
    assert sorted(ids(DataLoader(batches, 2))) == ALL[40:]


def test_look_through_workers_keeps_the_epoch_that_was_set(create: Create, torch: PyTorch) -> None:
    batches = create(shuffle=True)
    batches.set_epoch(0)
    next(torch.in_worker(batches, 0, 1))
    assert ids(DataLoader(batches, 1)) == ids(create(shuffle=True))


def test_state_that_workers_have_used_does_not_apply_to_other_workers(create: Create) -> None:
    batches = create()
    batches.load_state_dict(state_after(create(), 4)[1])
    assert [sorted(ids(DataLoader(batches, workers))) for workers in (1, 2)] == [ALL[40:], ALL]


def test_persistent_workers_reject_a_later_state(create: Create) -> None:
    batches = create()
    with DataLoader(batches, 1, persistent=True) as loader:
        list(loader)
        batches.load_state_dict(state_after(create(), 4)[1])
        with pytest.raises(ConfigError):
            list(loader)


def test_persistent_workers_of_a_forked_rank_follow_that_rank(create: Create) -> None:
    batches, reference = create(shuffle=True), create(shuffle=True)
    reference.set_epoch(7)

    def train() -> list[int]:
        with DataLoader(batches, 1, persistent=True) as loader:
            list(loader)
            batches.set_epoch(7)
            return ids(loader)

    assert in_child(train) == ids(reference) and batches.epoch == 0


def test_position_of_workers_is_not_reported(create: Create, torch: PyTorch, samples: TopicRange) -> None:
    batches = create()
    list(DataLoader(batches, 1))
    with pytest.raises(ConfigError):
        batches.state_dict()
    batches.set_epoch(1)
    assert batches.state_dict()["left"] == samples.to_dict()
    torch.worker = 0, 2
    with pytest.raises(ConfigError):
        batches.state_dict()


@pytest.mark.parametrize("workers", [0, 1])
def test_state_after_set_epoch_ignores_a_look_at_a_batch(create: Create, samples: TopicRange, workers: int) -> None:
    batches = create()
    next(iter(DataLoader(batches, workers) if workers else batches))
    batches.set_epoch(0)
    assert batches.state_dict()["left"] == samples.to_dict()


def test_workers_warn_once_about_omitted_records(
    create: Create, torch: PyTorch, caplog: pytest.LogCaptureFixture
) -> None:
    batches = create(batch_size=11, rank=0, world_size=3)
    for worker in range(2):
        list(torch.in_worker(batches, worker, 2))
    assert len(logged_warnings(caplog)) == 1


@pytest.mark.parametrize("persistent", [False, True])
def test_workers_of_a_single_rank_have_a_new_order_in_each_loop(create: Create, persistent: bool) -> None:
    batches, reference = create(shuffle=True), create(shuffle=True)
    with DataLoader(batches, 2, persistent=persistent) as loader:
        for epoch in range(3):
            assert sorted(ids([batch]) for batch in loader) == sorted(ids([batch]) for batch in reference)
            assert batches.epoch == epoch


def test_workers_of_several_ranks_allow_only_a_look_without_set_epoch(create: Create, torch: PyTorch) -> None:
    torch.group = 0, 2
    batches = create(shuffle=True)
    next(torch.in_worker(batches, 0, 1))
    torch.loader_seed = 100
    assert ids(torch.in_worker(batches, 0, 1)) == ids(create(shuffle=True))
    torch.loader_seed = 200
    with pytest.raises(ConfigError):
        next(torch.in_worker(batches, 0, 1))


def test_workers_agree_on_the_order_if_one_of_them_is_late_or_missing(create: Create, torch: PyTorch) -> None:
    def part(loop: int, worker: int) -> list[int]:
        torch.loader_seed = 100 * loop
        return ids(torch.in_worker(batches, worker, 2))

    batches = create(shuffle=True)
    part(0, 0)  # The loader is closed before its second worker starts.
    first, second = part(1, 0), part(2, 0)
    assert sorted(second + part(2, 1)) == sorted(first + part(1, 1)) == ALL and first != second


def test_iterator_that_a_worker_creates(create: Create, torch: PyTorch, samples: TopicRange) -> None:
    outside = create(rank=1, world_size=2)
    torch.worker = 1, 2
    assert ids(create()) == ids(create(rank=1, world_size=2)) == ALL[50:]
    assert ids(outside) == ALL[70:]
    with pytest.raises(ConfigError):
        list(create(samples.topic))


@pytest.mark.slow
@settings(max_examples=25, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    ranks=st.integers(1, 4),
    workers=st.integers(0, 3),
    batch_size=st.integers(1, 40),
    shuffle=st.booleans(),
    drop_last=st.booleans(),
    earlier_ranks=st.integers(1, 3),
    earlier_steps=st.integers(0, 10),
)
def test_each_epoch_has_each_record_once(
    create: Create,
    torch: PyTorch,
    ranks: int,
    workers: int,
    batch_size: int,
    shuffle: bool,
    drop_last: bool,
    earlier_ranks: int,
    earlier_steps: int,
) -> None:
    options = {"batch_size": batch_size, "shuffle": shuffle, "drop_last": drop_last}
    epochs: list[list[int]] = [[], []]
    states = []
    for rank in range(earlier_ranks):
        torch.group = rank, earlier_ranks
        batches = create(**options)
        seen, state = state_after(batches, max(0, min(earlier_steps, len(batches) - 1)))
        epochs[0] += seen
        states.append(state)
    assert all(state == states[0] for state in states)

    def loop(batches: Any) -> Iterator[pa.Table]:
        if not workers:
            yield from batches
        for worker in range(workers):
            yield from torch.in_worker(batches, worker, workers)

    steps = set()
    for rank in range(ranks):
        torch.group = rank, ranks
        batches = create(**options)
        batches.load_state_dict(states[0])
        taken = []
        for epoch, seen in enumerate(epochs):
            batches.set_epoch(epoch)
            taken.append(list(loop(batches)))
            seen += ids(taken[-1])
        assert len(taken[1]) == len(batches)
        steps.add(tuple(map(len, taken)))
    assert len(steps) == 1
    for seen in epochs:
        assert RECORDS - ranks * (batch_size if drop_last else 1) < len(set(seen)) == len(seen)
