"""Feeding a topic range to training workers."""

from __future__ import annotations

import gc
import itertools
import json
import signal
import threading
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import rayqueue
from rayqueue import TopicPartition, TopicRange
from rayqueue.errors import ConfigError, OffsetOutOfRange, SchemaMismatch, UnknownTopicOrPartition
from rayqueue.testing import wait_until
from tests.pipelines.datasets.acceptance.support import Place, filled, places, workers
from tests.support.env import TIMEOUT, Env, logged_warnings


@pytest.mark.slow
def test_resume_with_a_different_number_of_workers(env: Env) -> None:
    _, whole = filled(env, 500, 0, 301)
    seen: list[Place] = []
    state = None
    for count, steps in ((2, 5), (3, 4), (1, None)):
        states = []
        for one in workers(env, whole, count):
            with one:
                if state is not None:
                    one.load_state_dict(json.loads(state))
                for _, batch in zip(range(steps or len(one)), one, strict=False):
                    seen += places(batch)
                states.append(json.dumps(one.state_dict()))
        assert len(set(states)) == 1
        state = states[0]
    assert sorted(seen) == [(0, n) for n in range(500)] + [(2, n) for n in range(301)]


@pytest.mark.slow
def test_shuffle_differs_by_epoch_and_is_resumable(env: Env) -> None:
    _, whole = filled(env, 9000, 9000)
    options = {"shuffle": True, "seed": 3}
    (batches,) = workers(env, whole, 1, 64, **options)
    with batches:
        first, second = ([places(batch) for batch in batches] for _ in range(2))
    for one in (first, second):
        assert sorted(place for batch in one for place in batch) == list(itertools.product((0, 1), range(9000)))
        partitions = [{partition for partition, _ in batch} for batch in one]
        assert {0, 1} in partitions
    assert first != second
    (batches,) = workers(env, whole, 1, 64, **options)
    with batches:
        assert [places(batch) for batch in itertools.islice(batches, 100)] == first[:100]
        state = batches.state_dict()
    (batches,) = workers(env, whole, 1, 64, **options)
    with batches:
        batches.load_state_dict(state)
        assert [places(batch) for batch in batches] == first[100:]


@pytest.mark.slow
@pytest.mark.parametrize("shuffle", [False, True])
@pytest.mark.parametrize(("count", "world_size"), [(5, 1), (39, 1), (70, 2), (65, 2), (2, 3)])
def test_epoch_omits_fewer_records_than_there_are_workers_and_warns(
    env: Env, caplog: pytest.LogCaptureFixture, shuffle: bool, count: int, world_size: int
) -> None:
    _, whole = filled(env, count)
    batches = [list(map(places, worker)) for worker in workers(env, whole, world_size, shuffle=shuffle)]
    assert len(set(map(len, batches))) == 1
    assert all(0 < len(batch) <= 32 for worker in batches for batch in worker)
    seen = [place for worker in batches for batch in worker for place in batch]
    assert count - world_size < len(set(seen)) == len(seen)
    assert bool(logged_warnings(caplog)) == (len(seen) < count)


@pytest.mark.slow
def test_range_without_a_topic_id_does_not_continue_in_a_recreated_topic(env: Env) -> None:
    topic, _ = filled(env, 10)
    (batches,) = workers(env, TopicRange(topic, {0: [(0, 10)]}), 1, 5)
    next(iter(batches))
    batches.close()
    env.admin.delete_topic(topic)
    env.admin.create_topic(topic)
    env.fill(topic, 10)
    with batches, pytest.raises(UnknownTopicOrPartition):
        list(batches)


def test_checkpoint_of_release_0_7_resumes_without_a_gap_or_a_repeat(env: Env) -> None:
    _, whole = filled(env, 300)
    # Release 0.7.0 has returned these offsets in the second epoch with seed 7, and has then saved this state.
    seen = [40, 11, 114, 133, 41, 288, 115, 134, 42, 289, 188, 135, 43, 290, 189, 92, 64, 291, 190, 93]
    left = [[0, 11], [12, 40], [44, 64], [65, 92], [94, 114], [116, 133], [136, 188], [191, 288], [292, 300]]
    saved = {"format": 1, "topic": whole.topic, "topic_id": whole.topic_id}
    state = {
        "format": 1,
        "epoch": 1,
        "whole": saved | {"intervals": {"0": [[0, 300]]}},
        "left": saved | {"intervals": {"0": left}},
    }
    for batches in workers(env, whole, 2, 4, shuffle=True, seed=7):
        batches.load_state_dict(state)
        seen += [offset for batch in batches for _, offset in places(batch)]
        assert batches.epoch == 2
    assert sorted(seen) == list(range(300))


def test_state_without_a_rotation_keeps_the_order_of_its_epoch(env: Env) -> None:
    _, whole = filled(env, 300)
    # Release 0.8.0 has returned these offsets in the second epoch with seed 7, before and after it saved this state.
    before = [188, 47, 34, 73, 288, 51, 274, 109, 40, 39, 270, 265, 92, 86, 204, 142, 189, 228, 35, 74]
    after = [289, 116, 275, 110, 41, 148, 271, 266, 93, 87, 205, 143, 190, 229, 152, 75]
    left = whole - whole.part((0, offset, offset + 1) for offset in before)
    state = {"format": 1, "epoch": 1, "whole": whole.to_dict(), "left": left.to_dict(), "stored_batch_records": 300}
    seen: list[int] = []
    for steps in (2, None):
        (batches,) = workers(env, whole, 1, 4, shuffle=True, seed=7)
        batches.load_state_dict(state)
        seen += [offset for batch in itertools.islice(batches, steps) for _, offset in places(batch)]
        state = batches.state_dict()
    assert seen[:16] == after and sorted(before + seen) == list(range(300))
    assert (state["epoch"], state["is_rotated"]) == (2, True)


@pytest.mark.slow
def test_prefetched_batches_are_not_in_the_state(env: Env) -> None:
    _, whole = filled(env, 100)
    made = threading.Semaphore(0)

    def collate(batch: pa.Table) -> pa.Table:
        made.release()
        return batch

    (batches,) = workers(env, whole, 1, 10, collate=collate, prefetch=4)
    with batches:
        cursor = iter(batches)
        next(cursor)
        for _ in range(5):
            assert made.acquire(timeout=TIMEOUT)
        assert TopicRange.from_dict(batches.state_dict()["left"]).offsets == 90


@pytest.mark.slow
def test_formats(env: Env) -> None:
    columns = {"x": pa.array([1.5, None, 3.5]), "n": pa.array([1, 2, 3]), "at": pa.array([1, 2, 3], pa.timestamp("us"))}
    columns["v"] = pa.array([[1, 2], [3, 4], [5, 6]], pa.list_(pa.float32(), 2))
    columns["s"] = pa.array(["a", None, "c"])
    table = pa.table(columns)
    topic = env.topic(schema=table.schema)
    env.write_table(topic, table)
    env.write_table(topic, table.slice(0, 1))

    def all_of(**options: Any) -> Any:
        with rayqueue.train_iterator(topic, 4, bootstrap_servers=env.servers, **options) as batches:
            return next(iter(batches))

    expected = pa.concat_tables([table, table.slice(0, 1)])
    assert all_of(columns=["s", "x"]).equals(expected.select(["s", "x"]))
    assert all_of(batch_format="pandas", columns=["n"])["n"].tolist() == [1, 2, 3, 1]
    arrays = all_of(batch_format="numpy", columns=table.column_names)
    assert arrays["v"].shape == (4, 2) and arrays["v"].dtype == np.float32 and arrays["at"].dtype == "datetime64[us]"
    assert np.isnan(arrays["x"][1]) and arrays["s"].tolist() == ["a", None, "c", "a"]
    assert all_of(batch_format="numpy", columns=["n"], collate=lambda batch: int(batch["n"].sum())) == 7


def test_tensors(env: Env) -> None:
    torch = pytest.importorskip("torch")
    schema = pa.schema([("x", pa.float32()), ("v", pa.list_(pa.int16(), 3)), ("b", pa.bool_()), ("s", pa.string())])
    topic = env.topic(schema=schema)
    env.write_table(topic, pa.table([[1, 2], [[1, 2, 3], [4, 5, 6]], [True, False], ["a", "b"]], schema=schema))
    options = {"batch_format": "torch", "bootstrap_servers": env.servers}
    with rayqueue.train_iterator(topic, 2, columns=["x", "v", "b", "timestamp"], **options) as batches:
        batch = next(iter(batches))
    assert batch["x"].dtype == torch.float32 and batch["v"].shape == (2, 3) and batch["b"].tolist() == [True, False]
    assert batch["timestamp"].dtype == torch.int64
    batch["x"] += 1
    assert batch["x"].tolist() == [2, 3]
    with (
        rayqueue.train_iterator(topic, 2, columns=["s"], **options) as batches,
        pytest.raises(SchemaMismatch),
    ):
        next(iter(batches))


@pytest.mark.slow
def test_iteration_continues_after_an_error(env: Env, caplog: pytest.LogCaptureFixture) -> None:
    topic, whole = filled(env, 100)
    broken = {"now": True}

    def collate(batch: pa.Table) -> list[Place]:
        if broken["now"] and batch["offset"][0].as_py() >= 20:
            raise ZeroDivisionError("in collate")
        return places(batch)

    (batches,) = workers(env, whole, 1, 10, collate=collate)
    with batches:
        seen: list[Place] = []
        with pytest.raises(ZeroDivisionError):
            for batch in batches:
                seen += batch
        broken["now"] = False
        for batch in batches:
            seen += batch
        assert seen == [(0, n) for n in range(100)]
    env.admin.delete_records({TopicPartition(topic, 0): 15})
    (batches,) = workers(env, whole, 1, 10)
    with batches, pytest.raises(OffsetOutOfRange):
        next(iter(batches))
    (batches,) = workers(env, whole, 1, 10, on_missing="earliest")
    with batches:
        assert [len(batch) for batch in batches] == [0, 5, *[10] * 8]
    assert len(logged_warnings(caplog)) == 1


@pytest.mark.slow
def test_prefetch_thread_ends_with_its_loop(env: Env) -> None:
    def readers() -> set[threading.Thread]:
        return {thread for thread in threading.enumerate() if thread.name == "rayqueue-prefetch"} - others

    others: set[threading.Thread] = set()
    others = readers()
    _, whole = filled(env, 100)
    (batches,) = workers(env, whole, 1, 10)
    cursor = iter(batches)
    next(cursor)
    assert len(readers()) == 1
    del cursor
    gc.collect()
    assert readers() == set()
    beyond = TopicRange(whole.topic, {0: [(0, 200)]}, whole.topic_id)
    (batches,) = workers(env, beyond, 1, 200)

    def interrupt() -> None:
        wait_until(readers, TIMEOUT)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        threading.Thread(target=interrupt).start()
        next(iter(batches))
    assert readers() == set()


@pytest.mark.slow
def test_invalid_arguments_are_rejected(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    topic, whole = filled(env, 10)
    with pytest.raises(ConfigError):
        workers(env, topic, 2)
    with pytest.raises(ConfigError):
        rayqueue.train_iterator(whole, rank=2, world_size=2, bootstrap_servers=env.servers)
    with pytest.raises(ConfigError):
        rayqueue.train_iterator(whole, rank=0, bootstrap_servers=env.servers)
    with pytest.raises(ConfigError):
        workers(env, whole, 1, batch_format="json")
    with pytest.raises(SchemaMismatch):
        workers(env, whole, 1, columns=["valeu"])
    other, _ = filled(env, 10)
    (batches,) = workers(env, whole, 1)
    for state in ({}, {"format": 2}, workers(env, other, 1)[0].state_dict()):
        with pytest.raises(ConfigError):
            batches.load_state_dict(state)
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    found = rayqueue.train_iterator(whole, 5, bootstrap_servers=env.servers)
    assert [places(batch) for batch in found] == [[(0, n) for n in range(5, 10)]]
    env.admin.delete_topic(topic)
    env.admin.create_topic(topic)
    with pytest.raises(UnknownTopicOrPartition):
        workers(env, whole, 1)
