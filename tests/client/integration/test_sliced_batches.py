"""Small batches are slices of one table. Each is the same as if it had been read alone, and costs few calls."""

from __future__ import annotations

import asyncio
import cProfile
import gc
import sys
import weakref
from collections.abc import Callable, Iterable
from itertools import islice
from random import Random
from types import SimpleNamespace
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import rayqueue
from rayqueue import aio, errors
from rayqueue.client.conversion import batch_slices
from rayqueue.common.format import codec
from tests.support.column_samples import SUPPORTED, nested
from tests.support.env import TIMEOUT, Env
from tests.support.generated_values import MATRICES, describe, generate_table, table_of_matrices
from tests.support.seeds import seeded_random

ROWS = 48
FORMATS = ["pyarrow", "numpy", "pandas"]


@pytest.fixture
def torch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(from_numpy=lambda array: array))


def topic_with(env: Env, table: pa.Table, **options: Any) -> str:
    topic = env.topic(schema=table.schema, **options)
    env.write_table(topic, table)
    return topic


def exact(env: Env, topic: str, size: int, **options: Any) -> Iterable[Any]:
    with env.consumer(topic, stop_at="latest", allow_pickle=True) as consumer:
        yield from consumer.iter_batches(batch_size=size, **options)


def limited(env: Env, topic: str, size: int, **options: Any) -> Iterable[Any]:
    with env.consumer(topic, stop_at="latest", allow_pickle=True) as consumer:
        yield from consumer.iter_batches(max_records=size, **options)


def in_order(env: Env, topic: str, size: int, **options: Any) -> Iterable[Any]:
    return rayqueue.train_iterator(topic, size, allow_pickle=True, bootstrap_servers=env.servers, **options)


def shuffled(env: Env, topic: str, size: int, **options: Any) -> Iterable[Any]:
    return in_order(env, topic, size, shuffle=True, **options)


type Reader = Callable[..., Iterable[Any]]
every_reader = pytest.mark.parametrize("read", [exact, limited, in_order, shuffled])


def contents(batch: Any) -> Any:
    if isinstance(batch, dict):
        return describe(batch)
    if not isinstance(batch, pa.Table):
        return repr(batch.index), repr(batch.columns), describe(batch)
    batch.validate(full=True)
    return batch.schema, describe(batch_slices.BATCH_CONVERTERS["numpy"](batch))


def assert_same_as_alone(monkeypatch: pytest.MonkeyPatch, read: Callable[[], Iterable[Any]]) -> None:
    """Compares a reader's batches with those that it returns if each one has its own table."""
    found = list(map(contents, read()))
    with monkeypatch.context() as patch:
        patch.setattr(batch_slices, "MAX_TABLE_BYTES", 0)
        assert found == list(map(contents, read()))


def resampled(random: Random, column: pa.Array, rows: int) -> pa.Array:
    """Returns the rows of a sample in a random order. Its second row, which is usually null, is rare."""
    choices = random.choices(range(len(column)), [5, 1, 5][: len(column)], k=rows)
    return pa.concat_arrays([column.slice(row, 1) for row in choices])


@pytest.mark.slow
@pytest.mark.parametrize("batch_format", FORMATS)
@pytest.mark.parametrize(("read", "size"), [(exact, 1), (exact, 3), (shuffled, 3)])
def test_batches_of_every_type_are_the_same_as_alone(env: Env, monkeypatch, read: Reader, size: int, batch_format: str):
    random = seeded_random(batch_format)
    samples = SUPPORTED | {"large": pa.array([2**60 + 1, None, 1])} | nested(pa.array([1, None, 3]))
    table = pa.table({f"c{at}": resampled(random, column, 128) for at, column in enumerate(samples.values())})
    topic = topic_with(env, table)
    assert_same_as_alone(monkeypatch, lambda: islice(read(env, topic, size, batch_format=batch_format), 16))


@pytest.mark.slow
@every_reader
def test_batches_of_random_tables_are_the_same_as_alone(env: Env, monkeypatch, read: Reader, soak: int):
    for seed in range(3 * soak):
        random = seeded_random(f"{read.__name__} {seed}")
        table = generate_table(random, 5, 4 * ROWS).slice(random.randrange(9))
        topic, size, batch_format = topic_with(env, table), random.choice([1, 2, 5, 20]), FORMATS[seed % 3]
        assert_same_as_alone(monkeypatch, lambda: read(env, topic, size, batch_format=batch_format))  # noqa: B023


@pytest.mark.slow
@every_reader
def test_arrow_selects_the_right_rows_from_sliced_matrices(env: Env, read: Reader):
    table = table_of_matrices(seeded_random(0), 4 * ROWS)
    expected = table.to_pylist()
    for batch in read(env, topic_with(env, table), 3, columns=["id", *MATRICES]):
        assert batch.take([2, 0]).to_pylist() == [expected[batch["id"][row].as_py()] for row in (2, 0)]


@pytest.mark.slow
@every_reader
def test_dictionaries_have_only_the_values_of_their_batch(env: Env, read: Reader):
    kind = pa.dictionary(pa.int8(), pa.string())
    words = pa.chunked_array([pa.array([f"w{at + row}" for row in range(4)], kind) for at in range(0, 400, 4)])
    batches = list(read(env, topic_with(env, pa.table({"word": words})), 4))
    for batch in batches:
        assert batch["word"].to_pylist() == [f"w{offset}" for offset in batch["offset"].to_pylist()]
    assert all(len(chunk.dictionary) <= 4 for batch in batches for chunk in batch["word"].chunks)


@pytest.mark.slow
def test_nested_dictionaries_have_only_the_values_of_their_batch(env: Env):
    rows = [{"word": f"w{number}"} for number in range(ROWS)]
    column = pa.array(rows, pa.struct({"word": pa.dictionary(pa.int32(), pa.string())}))
    batches = [batch["c"].combine_chunks() for batch in exact(env, topic_with(env, pa.table({"c": column})), 2)]
    assert [row for batch in batches for row in batch.to_pylist()] == rows
    assert {len(batch.field("word").dictionary) for batch in batches} == {2}


@pytest.mark.slow
@every_reader
@pytest.mark.parametrize("batch_format", ["numpy", "pandas", "torch"])
@pytest.mark.usefixtures("torch")
def test_changing_a_batch_does_not_change_another(env: Env, read: Reader, batch_format: str):
    topic = topic_with(env, pa.table({"n": range(4 * ROWS)}))
    seen = []
    for batch in read(env, topic, 4, batch_format=batch_format, columns=["n"]):
        seen += batch["n"].tolist()
        if batch_format == "pandas":
            batch.loc[:, "n"] = -1
        elif batch["n"].flags.writeable:
            array = batch["n"] if batch["n"].base is None else batch["n"].base
            array[...] = -1
    assert sorted(seen) == list(range(4 * ROWS))


@pytest.mark.slow
@every_reader
@pytest.mark.parametrize("batch_format", ["numpy", "pandas"])
@pytest.mark.parametrize("size", [7, 40])
def test_arrays_of_a_batch_are_writable_and_have_its_own_memory(env: Env, read: Reader, batch_format: str, size: int):
    def arrays_in(value: Any) -> list[np.ndarray]:
        return [one for item in value for one in arrays_in(item)] if value.dtype == object else [value]

    numbers = np.ones((40, 2, 2))
    columns = {
        "tensor": pa.FixedShapeTensorArray.from_numpy_ndarray(numbers),
        "lists": pa.array(numbers.tolist()),
        "pair": pa.array(numbers[:, 0].tolist(), pa.list_(pa.float64(), 2)),
    }
    topic = topic_with(env, pa.table(columns | {"number": numbers[:, 0, 0]}))
    names = [*columns, "number"] if batch_format == "numpy" else list(columns)
    for batch in read(env, topic, size, batch_format=batch_format):
        for array in (one for name in names for one in arrays_in(np.asarray(batch[name]))):
            owner = array if array.base is None else array.base
            assert array.flags.writeable and owner.flags.owndata and owner.size <= 4 * size


@pytest.mark.slow
def test_keeping_one_batch_does_not_keep_the_objects_of_the_others(env: Env):
    topic = topic_with(env, pa.table({"text": [f"text {n}" for n in range(ROWS)], "n": range(ROWS)}))
    batches = list(exact(env, topic, 2, batch_format="numpy"))
    kept, others = batches[12], [weakref.ref(batch["text"]) for batch in batches[:12]]
    del batches
    gc.collect()
    assert all(array.base is None for array in kept.values()) and not any(other() is not None for other in others)


# Errors come at their own batch.


@pytest.mark.slow
@pytest.mark.parametrize("read", [exact, limited, in_order])
@pytest.mark.usefixtures("torch")
def test_batches_before_one_that_cannot_be_converted_are_returned(env: Env, read: Reader):
    topic = topic_with(env, pa.table({"n": [None if n == 21 else n for n in range(ROWS)]}))
    seen: list[int] = []
    with pytest.raises(errors.SchemaMismatch):
        for batch in read(env, topic, 2, batch_format="torch"):
            seen += batch["n"].tolist()
    assert seen == list(range(20))


@pytest.mark.slow
def test_tombstone_ends_the_batches_and_changes_only_its_own_schema(env: Env):
    topic, producer = env.topic(schema=pa.schema([pa.field("n", pa.int64(), False)])), env.producer(linger_ms=1000)
    for number in range(ROWS):
        producer.produce(topic, None if number == 21 else {"n": number}, key="k")
    producer.flush(TIMEOUT)
    sizes = []
    with pytest.raises(errors.UnselectedTombstone):
        for batch in exact(env, topic, 2):
            sizes.append(len(batch))
    assert sizes == [2] * 10 + [1]
    batches = exact(env, topic, 2, columns=["n", "tombstone"])
    assert [at for at, batch in enumerate(batches) if batch.field("n").nullable] == [10]


# Positions


@pytest.mark.slow
def test_mixed_calls_return_each_record_at_the_position(env: Env, group: str, mapped_reads, soak: int):
    topic, end = env.topic(partitions=2, schema={"n": int}), 2000
    for partition in range(2):
        for start in range(0, end, 500):
            env.write_table(topic, pa.table({"n": range(start, start + 500)}), partition=partition)
    consumer = env.consumer(group_id=group, mapped_reads=mapped_reads, enable_auto_commit=False)
    consumer.assign([rayqueue.TopicPartition(topic, partition, 0) for partition in range(2)])
    loops = [consumer.iter_batches(name, batch_size=size) for name in FORMATS[:2] for size in (2, 5)]
    loops.append(consumer.iter_batches("numpy", max_records=3))
    random, positions, paused, total = seeded_random(0), [0, 0], None, 0
    for _ in range(60 * soak):
        partition, loop = random.randrange(2), random.choice([*loops, None])
        for _ in range(random.choice([1, 3, 20])):
            if loop is None:
                message = consumer.poll(TIMEOUT)
                rows = [(message.partition, message.value["n"])]
            else:
                batch = next(loop)
                rows = list(zip(np.array(batch["partition"]), np.array(batch["n"]), strict=True))
            for number, offset in rows:
                assert number != paused and offset == positions[number]
                positions[number] += 1
            total += len(rows)
            assert [consumer.position((topic, number)) for number in range(2)] == positions
        assert consumer.metrics()["records-consumed-total"] == total
        action = random.choice(["seek", "pause", "commit", "nothing"])
        if action == "seek" or max(positions) > end - 200:
            partition = positions.index(max(positions))
            positions[partition] = random.randrange(end // 2)
            consumer.seek((topic, partition), positions[partition])
        elif action == "pause":
            consumer.resume()
            paused = random.choice([None, partition])
            consumer.pause([] if paused is None else [(topic, paused)])
        elif action == "commit":
            assert [one.offset for one in sorted(consumer.commit(), key=lambda one: one.partition)] == positions


@pytest.mark.slow
@pytest.mark.parametrize(("stop_at", "committed"), [(None, 26), ("latest", 20)])
def test_failure_commits_no_batch_that_is_unfinished(env: Env, group: str, stop_at: Any, committed: int):
    """A loop that has an end holds its batches again after a commit."""
    topic = topic_with(env, pa.table({"n": range(ROWS)}))
    with pytest.raises(ZeroDivisionError), env.consumer(topic, group_id=group, stop_at=stop_at) as consumer:
        for batch in consumer.iter_batches("numpy", batch_size=2):
            if batch["n"][0] == 18:
                consumer.commit()
            assert 1 / (int(batch["n"][0]) - 26)
    assert env.read(topic, group_id=group)[0].offset == committed


# Nested rows


@pytest.mark.slow
def test_loop_over_nested_rows_keeps_only_the_current_one(env: Env):
    rows = [{"id": n, "lines": [{"sku": f"s{line}"} for line in range(n % 9)]} for n in range(3000)]
    consumer = env.consumer(topic_with(env, pa.table(pa.array(rows))), stop_at="latest")
    previous = unshared = None
    for message, row in zip(consumer, rows, strict=True):
        assert message.value == row and message.value is message.value
        if codec.NAME == "compiled" and message.offset in (100, 2100):  # Otherwise a slice holds its rows.
            assert sys.getrefcount(previous) == sys.getrefcount(unshared)
        previous, unshared = message.value, dict(row)


# Costs


def count_calls(run: Callable[[], object], *modules: str) -> int:
    """Returns the number of calls of the functions in some modules, on all threads."""
    with cProfile.Profile() as profile:
        run()
    files = ((getattr(one.code, "co_filename", ""), one.callcount) for one in profile.getstats())
    return sum(count for name, count in files if any(module in name for module in modules))


@pytest.mark.slow
@every_reader
@pytest.mark.parametrize("batch_format", ["pyarrow", "numpy"])
def test_small_batch_needs_no_call_for_each_column(env: Env, read: Reader, batch_format: str):
    rows, columns = 32_000, 12
    values = pa.array([None if row % 100 == 0 else row % 7 for row in range(rows)], pa.int8())
    topic = topic_with(env, pa.table({f"c{at}": values if at % 2 else values.cast("string") for at in range(columns)}))
    modules = "client/conversion/", "format/schema/", "data/train_plan", "data/train_source"
    calls = count_calls(lambda: list(read(env, topic, 4, batch_format=batch_format)), *modules)
    assert calls / (rows / 4) < 2 * columns


@pytest.mark.slow
def test_dataframe_converts_only_the_columns_whose_dtype_can_vary(env: Env):
    table = pa.table({"n": [None if n == 500 else n for n in range(1000)], "text": ["a"] * 1000})
    topic, frames = topic_with(env, table), []
    calls = count_calls(lambda: frames.extend(exact(env, topic, 4, batch_format="pandas")), "conversion/batch_formats")
    assert calls < len(frames) and [at for at, frame in enumerate(frames) if frame["n"].dtype != np.int64] == [125]


@pytest.mark.slow
@pytest.mark.parametrize("has_group", [False, True])
def test_asyncio_loop_takes_most_messages_without_a_read_and_lets_other_tasks_run(env: Env, group: str, has_group):
    topic = topic_with(env, pa.table({"n": range(5000)}))
    settings = {"auto_offset_reset": "earliest", "max_poll_records": 100, **({"group_id": group} if has_group else {})}

    async def read() -> None:
        waiting = 0

        def on_turn() -> None:
            nonlocal waiting
            waiting = 0

        async with aio.Consumer(topic, settings, bootstrap_servers=env.servers, stop_at="latest") as consumer:
            async for _ in consumer:
                if not waiting:
                    asyncio.get_running_loop().call_soon(on_turn)
                waiting += 1
                assert waiting <= 100

    assert count_calls(lambda: asyncio.run(read()), "client/consumer/fetch_collector") < 2500


@pytest.mark.slow
def test_asyncio_loop_commits_only_the_finished_messages_of_a_cancelled_task(env: Env, group: str):
    topic = topic_with(env, pa.table({"n": range(ROWS)}))
    settings = {"bootstrap_servers": env.servers, "auto_offset_reset": "earliest", "group_id": group}

    async def work(messages: Any, last: int) -> None:
        async for message in messages:
            if message.offset == last == 5:
                return
            if message.offset == last:
                asyncio.current_task().cancel()
                await asyncio.sleep(TIMEOUT)

    async def read() -> None:
        async with aio.Consumer(topic, settings) as consumer:
            messages = aiter(consumer)
            await asyncio.create_task(work(messages, 5))
            await asyncio.wait([asyncio.create_task(work(messages, 20))])

    asyncio.run(read())
    assert env.read(topic, group_id=group)[0].offset == 20
