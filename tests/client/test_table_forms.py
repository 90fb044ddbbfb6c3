"""Rows, lists, arrays and tables store the same records, and a small table costs the producer few steps."""

from __future__ import annotations

import asyncio
import math
import sys
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise
from random import Random
from typing import Any
from unittest.mock import Mock

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import HealthCheck, given, settings, strategies as st

import rayqueue.aio
from rayqueue.client.conversion.dict_columns import as_columns
from rayqueue.client.conversion.table_converter import TableConverter
from rayqueue.client.producer.batches import TopicBatch
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.format import codec
from rayqueue.common.format.schema.schemas import HEADERS_TYPE, TIMESTAMP_TYPE
from rayqueue.errors import InvalidRecord, InvalidTimestamp, RecordTooLarge, SchemaMismatch, SerializationError
from tests.support.corrupt_arrays import with_offsets
from tests.support.env import TIMEOUT, Env
from tests.support.generated_values import assert_same_values, generate_table
from tests.support.schemas import typed_schema
from tests.support.seeds import seeded_random
from tests.support.tensors import Tensor

needs_extension = pytest.mark.skipif(codec.NAME != "compiled", reason="Only the extension encodes typed rows.")


def read(env: Env, topic: str, columns: list[str]) -> pa.Table:
    consumer = env.consumer(topic, stop_at="latest")
    tables = list(consumer.iter_batches(columns=["partition", "offset", *columns]))
    consumer.close()
    return pa.concat_tables(tables)


# Equal records


def write(producer: Any, topic: str, table: pa.Table, form: str) -> list[Any]:
    if form == "rows":
        return [producer.produce(topic, row) for row in table.to_pylist()]
    forms = {
        "list": table.to_pylist,
        "arrays": lambda: table.to_pydict() | {"id": table["id"].to_numpy()},
        "lists": table.to_pydict,
        "slice": lambda: table,
        "record batch": lambda: pa.concat_batches(table.to_batches()),
        "chunks": lambda: pa.concat_tables([table.slice(0, 1), table.slice(1)]),
        "other order": lambda: table.select(table.column_names[::-1]),
    }
    return [producer.produce_batch(topic, forms[form]())]


FORMS = ["rows", "list", "arrays", "lists", "slice", "record batch", "chunks", "other order"]


@pytest.mark.slow
@settings(max_examples=30, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    seed=st.integers(0, 2**32),
    calls=st.lists(st.tuples(st.sampled_from(FORMS), st.sampled_from([1, 2, 8, 32, 300])), min_size=1, max_size=8),
    is_keyed=st.booleans(),
)
def test_every_form_stores_the_same_values_in_the_same_order(
    env: Env, seed: int, calls: list[tuple[str, int]], is_keyed: bool
) -> None:
    count = sum(size for _, size in calls)
    generated = generate_table(Random(seed), columns=3, rows=count)
    table = generated.append_column("user", pa.array(np.arange(count) % 5))
    options = {"partitions": 3, "key_column": "user"} if is_keyed else {}
    topic = env.topic(schema=table.schema, **options)
    futures = []
    start = 0
    for form, size in calls:
        futures += write(env.default_producer, topic, table.slice(start, size), form)
        start += size
    for future in futures:
        future.result(TIMEOUT)
    found = read(env, topic, table.column_names)
    places = zip(*(found[name].to_pylist() for name in ("partition", "offset", "id", "user")), strict=True)
    by_place = sorted(places)
    assert all(left[2] < right[2] for left, right in pairwise(by_place) if left[0] == right[0])
    assert len({(user, partition) for partition, _, _, user in by_place}) == min(count, 5)
    assert_same_values(found, table)


@dataclass
class Order:
    id: int
    note: str | None = None


NOW = 1_700_000_000_000
ROWS: list[Any] = [
    {},
    {"id": 1},
    {"id": 1, "note": "Zürich"},
    {"id": None, "note": None},
    {"id": np.int32(1)},
    {"id": 1.5},
    {"id": 1, "unknown": 2},
    {"id": 1, "offset": 7, "partition": 0},
    {"id": 1, "tombstone": True},
    {"value": b"v"},
    {"value": "text"},
    {"value": None},
    {"value": 5},
    {"value": b"v", "id": "a"},
    {"value": b"v", "id": 5},
    {"value": b"v", "id": None},
    Order(1),
    None,
]
METADATA = {
    "key": [None, b"k", "k", b"", 5],
    "headers": [None, {}, [], {"a": b"b"}, {"a": "b", "c": None}, [("a", b"1"), ("a", b"2")], {"a": 5}],
    "timestamp": [None, NOW, 5, 2**62, "now"],
}
metadata = st.fixed_dictionaries({}, optional={name: st.sampled_from(values) for name, values in METADATA.items()})
rows = st.builds(lambda row, more: row | more if isinstance(row, dict) else row, st.sampled_from(ROWS), metadata)


@pytest.fixture
def topics(env: Env) -> list[ProducerTopic]:
    schema = {"id": int, "note": str}
    names = [env.topic(), env.topic(schema=schema), env.topic(schema=schema, key_column="id")]
    for name in names:
        env.default_producer.produce_batch(name, [])
    return [env.default_producer._core.topics[name] for name in names]


@settings(max_examples=300, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(data=st.lists(rows, min_size=1, max_size=2), key_column=st.sampled_from([None, None, "key", "id", "value"]))
def test_list_that_takes_the_path_of_produce_follows_the_rules_of_a_table(
    topics: list[ProducerTopic], data: list[Any], key_column: str | None
) -> None:
    def records(table: pa.RecordBatch) -> list[dict[str, Any]]:
        """A consumer returns no headers for a null and for an empty map. The default timestamp is the clock's."""
        return [
            row | {"headers": row.get("headers") or None, "timestamp": time_ms == NOW}
            for row, time_ms in zip(table.to_pylist(), table["timestamp"].cast(pa.int64()).to_pylist(), strict=True)
        ]

    for topic in topics:
        if (encoded := topic.encode_rows(data, key_column)) is not None:
            assert records(encoded.rows) == records(topic.convert_table(data, key_column))


# Bad input


@pytest.mark.parametrize(
    ("row", "error"),
    [
        ({"id": "text", "key": b"k"}, SchemaMismatch),
        ({"id": 2}, InvalidRecord),
        ({"id": 2, "key": b"k", "timestamp": 4 * NOW}, InvalidTimestamp),
        ({"id": 2, "key": bytes(5000)}, RecordTooLarge),
    ],
)
@pytest.mark.parametrize("form", [list, pa.Table.from_pylist])
def test_one_bad_row_rejects_all_rows_of_its_call(env: Env, row: Any, error: type, form: Callable[..., Any]) -> None:
    topic = env.topic(schema={"id": int}, config={"cleanup.policy": "compact", "max.message.bytes": 2000})
    producer = env.default_producer
    good = {"id": 1, "key": b"k", "timestamp": None}
    producer.produce_batch(topic, form([good, good]))
    with pytest.raises(error):
        producer.produce_batch(topic, form([good | {"id": None}, {"key": None} | row]))
    producer.flush(TIMEOUT)
    assert read(env, topic, ["id"])["id"].to_pylist() == [1, 1]


@pytest.mark.parametrize("rows", [3, 100_000], ids=["table", "slice of a large table"])
def test_corrupt_table_that_follows_a_valid_one_is_rejected(env: Env, rows: int) -> None:
    def table(second_offset: int) -> pa.Table:
        offsets = np.arange(rows + 1, dtype=np.int32) * 8
        offsets[1] = second_offset
        texts = pa.Array.from_buffers(pa.string(), rows, [None, pa.py_buffer(offsets), pa.py_buffer(b"t" * 8 * rows)])
        return pa.table({"id": range(rows), "text": texts}).slice(0, 3)

    topic = env.topic(schema=table(8).schema)
    env.write_table(topic, table(8))
    with pytest.raises(SchemaMismatch):
        env.default_producer.produce_batch(topic, table(2**30))
    assert not len(env.default_producer)


@pytest.mark.parametrize("position", [0, 4, 6])
@pytest.mark.parametrize(
    "row",
    [{"id": "text"}, {"id": None}, {}, {"id": 1, "unknown": 1}, {"id": 1, "items": [1, 2, 3, 0.5]}, "text"],
    ids=str,
)
def test_error_for_a_list_names_the_rejected_row(row: Any, position: int) -> None:
    schema = pa.schema([pa.field("id", pa.int64(), nullable=False), pa.field("items", pa.list_(pa.int8()))])
    data = [row if at in (position, 6) else {"id": at, "items": [1]} for at in range(7)]
    with pytest.raises(SchemaMismatch, match=f"row {position},"):
        TableConverter(typed_schema(schema), "t").convert(data, NOW)


def test_error_for_columns_of_different_lengths_names_the_topic_and_the_columns() -> None:
    converter = TableConverter(typed_schema(pa.schema({"a": pa.int64(), "b": pa.int64()})), "steps")
    with pytest.raises(SchemaMismatch, match=r"'steps'.*'a'.* 3 .*'b'.* 2"):
        converter.convert({"a": np.arange(3), "b": np.arange(2)}, NOW)


@pytest.mark.parametrize("shape", [(), (2,), (2, 0), (2, 5), (2, 3, 2), (2, 2, 3, 1)], ids=str)
@pytest.mark.parametrize("kind", [pa.fixed_shape_tensor(pa.float64(), [2, 3]), pa.list_(pa.float64(), 6)], ids=str)
def test_error_for_a_wrong_shape_has_no_advice_about_ray_data(kind: pa.DataType, shape: tuple[int, ...]) -> None:
    with pytest.raises(SchemaMismatch) as caught:
        TableConverter(typed_schema(pa.schema({"x": kind})), "t").convert({"x": np.ones(shape)}, NOW)
    assert caught.value.field == "x" and "batch_format" not in str(caught.value)


TEXT_CONTAINERS: dict[str, Callable[[pa.Array], pa.Array]] = {
    "string": lambda texts: texts,
    "large string": lambda texts: texts.cast(pa.large_string()),
    "struct": lambda texts: pa.StructArray.from_arrays([texts], ["inner"]),
    "list": lambda texts: pa.ListArray.from_arrays(np.arange(len(texts) + 1), texts),
    "fixed list": lambda texts: pa.FixedSizeListArray.from_arrays(texts, 1),
    "map": lambda texts: pa.MapArray.from_arrays(np.arange(len(texts) + 1), texts, pa.nulls(len(texts), pa.int8())),
}


def unchecked_text(values: list[bytes]) -> pa.Array:
    return pa.array(values, pa.binary()).view(pa.string())


@pytest.mark.parametrize("size", [1, 300_000], ids=["small", "large"])
@pytest.mark.parametrize("invalid", [[b"", b"\xff"], [b"\xc3", b"\xbc"]], ids=["byte", "divided character"])
@pytest.mark.parametrize("container", TEXT_CONTAINERS)
def test_text_that_is_not_utf8_is_rejected_only_in_its_own_slice(
    container: str, invalid: list[bytes], size: int
) -> None:
    table = pa.table({"text": TEXT_CONTAINERS[container](unchecked_text(["ü".encode() * size] * 2 + invalid))})
    converter = TableConverter(typed_schema(table.schema), "t")
    assert converter.convert(table[:2], NOW)["text"].to_pylist() == table[:2]["text"].to_pylist()
    for rows in table, table[2:]:
        assert converter.copy_unchanged(rows, None, NOW) is None
        with pytest.raises(SchemaMismatch) as caught:
            converter.convert(rows, NOW)
        assert caught.value.field == "text"


def test_text_that_is_not_utf8_is_accepted_where_it_is_not_stored_as_text() -> None:
    texts = unchecked_text([b"\xff", b"a"])
    hidden = pa.Array.from_buffers(pa.string(), 2, [pa.py_buffer(b"\2"), *texts.buffers()[1:]])
    converter = TableConverter(typed_schema(pa.schema({"raw": pa.binary(), "text": pa.string()})), "t")
    rows = converter.convert(pa.table({"raw": texts, "text": hidden}), NOW)
    assert rows.select(["raw", "text"]).to_pydict() == {"raw": [b"\xff", b"a"], "text": [None, "a"]}


def test_table_with_keys_and_invalid_text_writes_no_row(env: Env) -> None:
    def table(last: bytes) -> pa.Table:
        return pa.table({"id": range(8), "text": unchecked_text([b"ok"] * 7 + [last])})

    topic = env.topic(schema={"id": int, "text": str}, partitions=3, key_column="id")
    env.write_table(topic, table(b"ok"))
    with pytest.raises(SchemaMismatch):
        env.default_producer.produce_batch(topic, table(b"\xff"))
    env.default_producer.flush(TIMEOUT)
    assert read(env, topic, ["id"]).num_rows == 8


@pytest.mark.parametrize("rows", [32, 50_000])
@pytest.mark.parametrize("form", [dict, pa.table])
def test_caller_can_change_its_arrays_after_the_call(env: Env, rows: int, form: Callable[..., Any]) -> None:
    topic = env.topic(schema={"a": int, "b": int})
    producer = env.producer(linger_ms=60_000, batch_size=8 << 20)
    numbers = np.zeros(rows, np.int64)
    for number in range(3):
        numbers[:] = number
        producer.produce_batch(topic, form({"a": numbers, "b": numbers}))
    numbers[:] = -1
    producer.flush(TIMEOUT)
    assert read(env, topic, ["b"])["b"].to_pylist() == np.repeat(range(3), rows).tolist()


@pytest.mark.parametrize("rows", [4, 1500, 3000])
@pytest.mark.parametrize("compression", ["none", "lz4"])
def test_caller_can_change_the_buffer_of_a_binary_column_after_the_call(env: Env, rows: int, compression: str) -> None:
    topic = env.topic()
    producer = env.producer(linger_ms=60_000, batch_size=8 << 20, compression_type=compression)
    content = np.ones(rows * 1000, np.uint8)
    offsets = np.arange(rows + 1, dtype=np.int32) * 1000
    values = pa.Array.from_buffers(pa.binary(), rows, [None, pa.py_buffer(offsets), pa.py_buffer(content)])
    producer.produce_batch(topic, pa.table({"value": values}))
    content[:] = 0
    producer.flush(TIMEOUT)
    assert set(read(env, topic, ["value"])["value"].to_pylist()) == {b"\1" * 1000}


@pytest.mark.parametrize("form", [list, pa.Table.from_pylist])
def test_schema_change_between_two_calls_reaches_the_second_one(env: Env, form: Callable[..., Any]) -> None:
    topic = env.topic(schema={"a": int, "b": int})
    data = form([{"a": 1, "b": 2}])
    env.default_producer.produce_batch(topic, data).result(TIMEOUT)
    env.admin.alter_topic_schema(topic, rename={"a": "b", "b": "a"})
    env.default_producer.produce_batch(topic, data).result(TIMEOUT)
    assert read(env, topic, ["a", "b"]).select(["a", "b"]).to_pydict() == {"a": [2, 1], "b": [1, 2]}


def test_schema_change_that_rejects_all_records_fails_them_together_despite_a_table(env: Env, monkeypatch) -> None:
    divided = []
    divide = TopicBatch.divide
    monkeypatch.setattr(TopicBatch, "divide", lambda batch, piece: divided.append(piece) or divide(batch, piece))
    topic = env.topic(schema={"a": int, "b": int})
    producer = env.producer(linger_ms=60_000)
    futures = [producer.produce(topic, {"a": number, "b": number}) for number in range(500)]
    futures.append(producer.produce_batch(topic, pa.table({"a": [1], "b": [1]})))
    env.admin.alter_topic_schema(topic, drop=["b"], add={"b": pa.list_(pa.string())})
    with pytest.raises(SchemaMismatch):
        producer.flush(TIMEOUT)
    assert {type(future.exception(TIMEOUT)) for future in futures} == {SchemaMismatch}
    assert len(divided) < 20


@pytest.mark.parametrize("seed", range(6))
def test_mixed_calls_keep_their_order_their_optional_columns_and_their_offsets(env: Env, seed: int) -> None:
    random = seeded_random(seed)
    topic = env.topic(schema={"id": int}, partitions=[1, 4][seed % 2])
    producer = env.producer(linger_ms=60_000)
    expected, calls = {}, []
    for _ in range(40):
        ids = range(len(expected), len(expected) + random.choice([1, 2, 9]))
        key = random.choice([None, None, None, b"key"])
        headers = random.choice([None] * 5 + [[("name", b"content")]])
        partition = random.choice([None, None, 0])
        rows = [{"id": id, "key": key, "headers": headers} for id in ids]
        expected |= {row["id"]: row for row in rows}
        if (form := random.choice(["rows", "list", "table", "table"])) == "rows":
            calls += [([id], producer.produce(topic, {"id": id}, key, partition, headers)) for id in ids]
        elif form == "list":
            calls.append((ids, producer.produce_batch(topic, rows, partition=partition)))
        else:
            table = pa.Table.from_pylist(
                rows, pa.schema({"id": pa.int64(), "key": pa.binary(), "headers": HEADERS_TYPE})
            )
            calls.append(
                (
                    ids,
                    producer.produce_batch(
                        topic, table if key or headers else table.select(["id"]), partition=partition
                    ),
                )
            )
    producer.flush(TIMEOUT)

    messages = {(message.partition, message.offset): message for message in env.read(topic)}
    for message in messages.values():
        row = expected.pop(message.value["id"])
        assert (message.key, list(message.headers or ())) == (row["key"], row["headers"] or [])
    assert not expected
    for (place, message), (next_place, following) in pairwise(sorted(messages.items())):
        assert place[0] != next_place[0] or message.value["id"] < following.value["id"]
    for ids, future in calls:
        result = future.result(0)
        ((partition, offset, count),) = result if isinstance(result, list) else [(result.partition, result.offset, 1)]
        assert [messages[partition, offset + step].value["id"] for step in range(count)] == list(ids)


@pytest.mark.parametrize("partitions", [1, 3])
def test_large_values_of_rows_keep_their_places(env: Env, partitions: int) -> None:
    topic = env.topic(schema={"id": int, "text": str, "items": list[float]}, partitions=partitions)
    sizes = [40_000, 2, None, 9000, 0, 70_000]
    rows = [
        {
            "id": id,
            "text": None if size is None else str(id) * size,
            "items": None if size is None else [id + 0.5] * size,
        }
        for id, size in enumerate(sizes)
    ]
    producer = env.producer(linger_ms=60_000, batch_size=4 << 20)
    for row in rows:
        producer.produce(topic, row | {"items": row["items"] and np.array(row["items"])})
    producer.flush(TIMEOUT)
    assert read(env, topic, list(rows[0])).select(list(rows[0])).sort_by("id").to_pylist() == rows


EXACT_FORMS = {
    "flag": (pa.bool_(), ()),
    "count": (pa.uint16(), ()),
    "half": (pa.float16(), ()),
    "reward": (pa.float64(), ()),
    "embedding": (pa.list_(pa.float32(), 3), (3,)),
    "image": (pa.fixed_shape_tensor(pa.uint8(), [2, 3]), (2, 3)),
    "square": (pa.fixed_shape_tensor(pa.int32(), [2, 2], permutation=[1, 0]), (2, 2)),
}


@pytest.mark.parametrize("seed", range(40))
def test_arrays_with_the_types_of_the_topic_follow_the_rules_of_other_arrays(seed: int) -> None:
    random = seeded_random(seed)
    forms = dict(random.sample(list(EXACT_FORMS.items()), random.randint(1, 3)))
    fields = [pa.field(name, kind, nullable=random.random() < 0.5) for name, (kind, _) in forms.items()]
    converter = TableConverter(typed_schema(pa.schema(fields)), "t")
    rows = random.choice([1, 5, 5, 5, 150_000 if seed < 4 else 0])
    arrays = {}
    for name, (kind, shape) in reversed(forms.items()):
        dtype = getattr(kind, "value_type", kind).to_pandas_dtype()
        array = (np.arange(2 * rows * math.prod(shape)) % 200).astype(dtype).reshape(-1, *shape)
        if array.dtype.kind == "f" and random.random() < 0.5:
            array[:1] = np.nan
        arrays[name] = random.choice([array[:rows], array[::2], np.asfortranarray(array[:rows])])
    exact, general = (converter.convert(data, NOW) for data in (arrays, OrderedDict(arrays)))
    assert exact.schema.equals(general.schema, check_metadata=True)
    for left, right in zip(exact.columns, general.columns, strict=True):
        assert left.to_string(window=99) == right.to_string(window=99)


NUMBER_TYPES = [pa.bool_(), pa.uint8(), pa.int32(), pa.int64(), pa.uint64(), pa.float16(), pa.float32(), pa.float64()]
DTYPES = ["?", "u1", "i2", "i4", ">i4", "i8", "u8", "f2", "f4", "f8", ">f8", "O"]
NUMBERS = [0, 1, -1, 0.1, 300, 2**24 + 1, 2**53 + 1, 2**63, 1e300, math.inf, math.nan]
OBJECTS = [None, 1, 1.5, math.nan, True, "ü", "\ud800", b"\xff", np.float32(2), NOW, datetime(2026, 1, 1), [1]]
OTHER_TYPES = [pa.string(), pa.binary(), pa.timestamp("us", "UTC"), pa.date32(), pa.decimal128(9, 2), pa.null()]


def generate_column(random: Random, rows: int) -> tuple[pa.DataType, Any]:
    """Returns a type and values that may fit it. None stands for an omitted column."""
    item = random.choice(NUMBER_TYPES)
    kind, shape = random.choice(
        [(item, ())] * 3
        + [(pa.list_(item), (3,)), (pa.large_list(item), (2,)), (pa.list_(item, 3), (3,))]
        + [(pa.fixed_shape_tensor(item, [2, 3]), (2, 3)), (random.choice(OTHER_TYPES), ())]
    )
    if (form := random.choice(["array"] * 4 + ["list", "omitted"])) != "array":
        return kind, random.choices(random.sample(OBJECTS, 2), k=rows) if form == "list" else None
    shape = shape if random.random() < 0.9 else random.choice([(), (0,), (6,), (3, 2)])
    numbers = np.array(random.choices([0, 1, random.choice(NUMBERS)], k=rows * math.prod(shape)))
    with np.errstate(all="ignore"):
        return kind, numbers.astype(random.choice(DTYPES)).reshape(rows, *shape)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_dict_that_differs_from_the_types_of_the_topic_follows_the_rules_of_other_dicts(seed: int) -> None:
    random = seeded_random(seed)
    copied = 0
    for _ in range(500):
        rows = random.choice([1, 3])
        kind, values = generate_column(random, rows)
        fields = [pa.field("x", kind, nullable=kind == pa.null() or random.random() < 0.6), pa.field("id", pa.int64())]
        converter = TableConverter(typed_schema(pa.schema(fields)), "t")
        data = {"id": np.arange(rows)} | ({} if values is None else {"x": values})
        if (copy := converter.copy_arrays(data, NOW)) is not None:
            copied += 1
            general = converter.convert(OrderedDict(as_columns(data)), NOW)
            copy.rows.validate(full=True)
            assert copy.rows.schema.equals(general.schema, check_metadata=True)
            assert repr(copy.rows.to_pylist()) == repr(general.to_pylist()), (kind, values)
    assert copied > 100


@pytest.mark.parametrize(
    ("name", "column"),
    [
        ("offset", pa.array([7, 8])),
        ("key", pa.array([None, b"key"])),
        ("headers", pa.array([None, [("name", b"content")]], HEADERS_TYPE)),
        ("timestamp", pa.array([None, NOW - 5], TIMESTAMP_TYPE)),
        ("timestamp", pa.array([NOW, 2**62], TIMESTAMP_TYPE)),
        ("id", pa.array([1, None])),
        ("topic", with_offsets(pa.string(), [0, 9, 4])),
    ],
)
def test_table_of_a_reader_has_the_same_outcome_after_another_one(name: str, column: pa.Array) -> None:
    def outcome(convert: Callable[[], Any]) -> Any:
        try:
            return convert().rows
        except (SchemaMismatch, SerializationError) as error:
            return type(error)

    columns = {
        "topic": pa.array(["t", "t"]),
        "partition": pa.array([0, 0]),
        "offset": pa.array([0, 1]),
        "timestamp": pa.array([NOW - 2, NOW - 1], TIMESTAMP_TYPE),
        "key": pa.nulls(2, pa.binary()),
        "headers": pa.nulls(2, HEADERS_TYPE),
        "text": pa.array(["a", None]),
        "id": pa.array([1, 2]),
    }
    schema = typed_schema(pa.schema([pa.field("id", pa.int64(), nullable=False), pa.field("text", pa.string())]))
    table = pa.table(columns | {name: column})
    converter = TableConverter(schema, "t")
    expected = outcome(lambda: converter.convert_data(table, NOW))
    converter.convert_data(pa.table(columns), NOW)
    assert (converter.copy_unchanged(pa.table(columns), None, NOW) is None) == (codec.NAME == "plain")
    found = outcome(lambda: converter.copy_unchanged(table, None, NOW) or converter.convert_data(table, NOW))
    assert found == expected


def test_optional_columns_of_one_record_do_not_make_the_tables_exceed_a_request(env: Env) -> None:
    topic = env.topic(schema={"flag": bool})
    producer = env.producer(linger_ms=60_000, batch_size=100_000, max_request_size=100_000)
    producer.produce(topic, {"flag": True}, key=b"key", headers={"name": b"content"})
    for _ in range(10):
        producer.produce_batch(topic, pa.table({"flag": np.ones(1100, bool)}))
    producer.flush(TIMEOUT)
    metrics = producer.metrics()
    assert metrics["record-send-total"] == 11_001 and metrics["batch-size-avg"] < 110_000


def test_rejected_table_leaves_the_open_batch_unchanged(env: Env) -> None:
    schema = pa.schema([pa.field("id", pa.int64(), nullable=False), pa.field("text", pa.string())])
    topic = env.topic(schema=schema)
    producer = env.producer(linger_ms=60_000)
    good = pa.table({"id": [1, 2, 3, 4], "text": list("abcd")})
    producer.produce_batch(topic, good)
    for name, column in {"id": pa.array([1, None, 3, 4]), "text": with_offsets(pa.string(), [0, 1, 5, 3, 4])}.items():
        with pytest.raises(SchemaMismatch):
            producer.produce_batch(topic, good.set_column(good.column_names.index(name), name, column))
    producer.produce_batch(topic, good)
    producer.flush(TIMEOUT)
    assert read(env, topic, ["text"])["text"].to_pylist() == list("abcdabcd")


# Costs


def count_calls(function: Callable[[], object]) -> int:
    """Returns the number of functions that this thread calls, apart from those that Cython has compiled."""
    calls = 0

    def count(frame: Any, event: str, argument: Any) -> None:
        nonlocal calls
        calls += event in ("call", "c_call")

    sys.setprofile(count)
    try:
        function()
    finally:
        sys.setprofile(None)
    return calls


def calls_of_second_batch(env: Env, columns: int, form: Callable[[pa.Table], Any], **options: Any) -> int:
    table = pa.table({f"c{number}": ["a", "b"] * 100_000 for number in range(2)}).slice(0, 32)
    for number in range(2, columns):
        table = table.append_column(pa.field(f"c{number}", pa.int64(), nullable=number % 2), pa.array(range(32)))
    topic = env.topic(schema=table.schema, **options)
    producer = env.producer(linger_ms=60_000, batch_size=8 << 20)
    data = form(table)
    producer.produce_batch(topic, data)
    calls = count_calls(lambda: producer.produce_batch(topic, data))
    producer.flush(TIMEOUT)
    return calls


@pytest.mark.parametrize("options", [{}, {"key_column": "c0", "partitions": 4}], ids=["without keys", "with keys"])
@pytest.mark.parametrize(
    "form", [lambda table: table, pytest.param(pa.Table.to_pylist, marks=needs_extension)], ids=["table", "list"]
)
def test_batch_takes_no_step_for_each_column(env: Env, form: Callable[[pa.Table], Any], options: Any) -> None:
    narrow, wide = (calls_of_second_batch(env, columns, form, **options) for columns in (4, 100))
    limit = 500 if codec.NAME == "plain" else 300 if form is pa.Table.to_pylist else 120
    assert wide < narrow + 10 and narrow < limit


@needs_extension
def test_arrays_with_the_types_of_the_topic_need_no_arrow_array(env: Env) -> None:
    topic = env.topic(schema={"id": int, "reward": float, "embedding": pa.list_(pa.float32(), 8)})
    producer = env.producer(linger_ms=60_000)
    arrays = {"id": np.arange(32), "reward": np.ones(32), "embedding": np.ones((32, 8), np.float32)}
    producer.produce_batch(topic, arrays)
    assert count_calls(lambda: producer.produce_batch(topic, arrays)) < 85


@needs_extension
@pytest.mark.parametrize(
    ("kind", "values"),
    [
        (pa.float32(), np.full(16, 0.1)),
        (pa.int64(), np.ones(16, np.int32)),
        (pa.list_(pa.float32()), np.ones((16, 4), np.float32)),
        (pa.int64(), list(range(16))),
        (pa.string(), ["text"] * 16),
        (pa.string(), None),
    ],
    ids=["float64", "int32", "matrix", "list", "strings", "omitted"],
)
def test_usual_difference_in_a_dict_of_arrays_needs_no_arrow_table(env: Env, kind: pa.DataType, values: Any) -> None:
    topic = env.topic(schema={"id": int, "x": kind})
    producer = env.producer(linger_ms=60_000)
    arrays = {"id": np.arange(16)} | ({} if values is None else {"x": values})
    producer.produce_batch(topic, arrays)
    assert count_calls(lambda: producer.produce_batch(topic, arrays)) < 140


@pytest.mark.parametrize(("rows", "reward"), [(16, math.nan), (2000, 1.0)], ids=["declined column", "long list"])
def test_list_is_not_converted_for_a_dict_that_needs_a_table(rows: int, reward: float) -> None:
    converter = TableConverter(typed_schema(pa.schema({"day": pa.date32(), "reward": pa.float64()})), "t")
    data = {"day": [datetime(2026, 1, 1)] * rows, "reward": np.full(rows, reward)}
    assert converter.copy_arrays(data, NOW) is None
    assert count_calls(lambda: converter.copy_arrays(data, NOW)) < 40


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_arrays_for_the_tensor_type_of_ray_need_no_arrow_table(dtype: type) -> None:
    from ray.data.extensions import ArrowTensorTypeV2

    converter = TableConverter(typed_schema(pa.schema({"x": ArrowTensorTypeV2((2, 3), pa.float32())})), "t")
    arrays = {"x": np.arange(24).astype(dtype).reshape(4, 3, 2).transpose(0, 2, 1)}
    copy = converter.copy_arrays(arrays, NOW)
    assert copy is not None and copy.rows == converter.convert(OrderedDict(arrays), NOW)
    assert converter.copy_arrays({"x": np.ones((4, 3, 2), dtype)}, NOW) is None


@needs_extension
@pytest.mark.parametrize("kind", [pa.list_(pa.float32()), pa.fixed_shape_tensor(pa.float32(), [4])], ids=str)
def test_list_of_rows_with_foreign_tensors_takes_the_path_of_produce(env: Env, kind: pa.DataType) -> None:
    name = env.topic(schema={"x": kind, "id": int})
    env.default_producer.produce_batch(name, [])
    topic = env.default_producer._core.topics[name]
    data = [{"x": Tensor(np.full(4, id / 10)), "id": Tensor(np.array(id))} for id in range(3)]
    encoded = topic.encode_rows(data, None)
    assert encoded is not None and encoded.rows.select(["x", "id"]) == topic.convert_table(data).select(["x", "id"])


@needs_extension
@pytest.mark.parametrize("options", [{}, {"schema": {"key": str, "value": bytes}, "key_column": "key"}])
def test_short_list_with_keys_is_partitioned_like_a_table_without_becoming_one(
    env: Env, monkeypatch: pytest.MonkeyPatch, options: Any
) -> None:
    topic = env.topic(partitions=4, **options)
    rows = [{"key": f"key {number}", "value": b"%d" % number} for number in range(8)]
    expected = env.default_producer.produce_batch(topic, pa.Table.from_pylist(rows)).result(TIMEOUT)
    with monkeypatch.context() as patch:
        patch.delattr(ProducerTopic, "keys_of")
        runs = env.default_producer.produce_batch(topic, rows).result(TIMEOUT)
    assert runs == [(partition, count, count) for partition, _, count in expected]
    found = read(env, topic, ["value"]).sort_by("offset").to_pylist()
    for partition, _, count in expected:
        values = [row["value"] for row in found if row["partition"] == partition]
        assert values[:count] == values[count:]


@needs_extension
@pytest.mark.parametrize("names", [["value"], ["value", "key"]])
def test_untyped_table_of_bytes_needs_no_conversion(env: Env, names: list[str]) -> None:
    topic, producer = env.topic(), env.producer(linger_ms=60_000)
    table = pa.table({name: [name.encode(), None] for name in names})
    producer.produce_batch(topic, table)
    assert count_calls(lambda: producer.produce_batch(topic, table)) < 70
    producer.flush(TIMEOUT)
    expected = {"key": [None] * 4} | {name: [name.encode(), None] * 2 for name in names}
    assert read(env, topic, ["key", "value"]).select(["key", "value"]).to_pydict() == expected


def test_small_tables_with_keys_are_partitioned_together(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    copiers = []

    def spy_on_copier(topic: ProducerTopic, layout: Any) -> Mock:
        copiers.append(Mock(wraps=find_copier(topic, layout)))
        return copiers[-1]

    find_copier = ProducerTopic.copier
    monkeypatch.setattr(ProducerTopic, "copier", spy_on_copier)
    topic = env.topic(schema={"id": int}, key_column="id", partitions=4)
    producer = env.producer(linger_ms=60_000)
    for start in range(0, 640, 32):
        producer.produce_batch(topic, {"id": np.arange(start, start + 32)})
    producer.flush(TIMEOUT)
    assert sum(copier.distribute.call_count for copier in copiers) == 1
    assert sorted(read(env, topic, ["id"])["id"].to_pylist()) == list(range(640))


def test_asyncio_producer_converts_small_batches_on_its_loop(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    large = pa.table({"id": range(1_000_000)})
    topic = env.topic(schema={"id": int, "text": str})
    threaded = []

    async def to_thread(function: Callable[..., Any], *arguments: Any) -> Any:
        threaded.append(function)
        return function(*arguments)

    async def main() -> None:
        async with rayqueue.aio.Producer(bootstrap_servers=env.servers) as producer:
            await producer.produce_batch(topic, large[:1])
            monkeypatch.setattr(asyncio, "to_thread", to_thread)
            for data in (large[:256], large[:256].to_pylist(), {"id": np.arange(256)}):
                await producer.produce_batch(topic, data)
            assert not threaded
            for data in (large, [{"id": 1, "text": "t" * 10_000}] * 256):
                threaded.clear()
                await producer.produce_batch(topic, data)
                assert threaded

    asyncio.run(main())
