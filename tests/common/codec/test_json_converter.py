"""The extension's JSON converter, compared with `JsonCodec`.

`test_json_records` also passes each of its cases to the extension. This file shows that the extension converts the
usual forms itself, and compares the two on random input.
"""

from __future__ import annotations

import json
import struct

import pyarrow as pa
import pytest
from hypothesis import given, strategies as st

from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schema_changes import (
    ROOT_ID,
    AddField,
    DropField,
    RenameField,
    SchemaUpdate,
    WidenField,
)
from rayqueue.common.format.schema.schemas import TIMESTAMP_TYPE, serialize_schema
from rayqueue.errors import CorruptRecord
from tests.common.codec.json_samples import SAMPLES, mutate_text
from tests.common.codec.twins import (
    check_json_blocks,
    check_json_parser,
    check_json_writer,
    check_written_block,
    compiled,
    converter_of,
    kafka_payload,
    plain_records,
    store_rows,
)
from tests.support.schemas import typed_definition, typed_schema
from tests.support.seeds import seeded_random

pytestmark = pytest.mark.skipif(compiled is None, reason="The extension is not built.")

CONFIG = TopicConfig.parse({})


def parse(schema: LogSchema, values, keys=None, headers=None) -> pa.RecordBatch | None:
    return check_json_parser(schema, kafka_payload(keys, values, headers), len(values), CONFIG)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "texts"), SAMPLES, ids=lambda value: str(value)[:40])
def test_extension_converts_the_usual_forms_in_both_directions(kind, texts):
    schema = typed_schema({"x": kind, "items": pa.list_(kind), "inner": pa.struct({"x": kind})})
    values = [b'{"x":%s, "inner": {"x":%s}, "items":[%s,null]}' % (text, text, text) for text in texts]
    values += [b'{"x":null,"items":[],"inner":{}}', b" { } ", None]
    rows = parse(schema, values, [b"k"] * len(values), [[("h", b"1")]] * len(values))
    assert rows is not None
    assert check_json_writer(rows, schema, schema) == len(values)
    assert check_json_writer(rows.slice(1), schema, schema) == len(values) - 1
    assert check_json_blocks(schema, values[:-1])
    assert check_written_block(rows.slice(1), schema)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "texts"), SAMPLES, ids=lambda value: str(value)[:40])
def test_extension_accepts_a_changed_text_only_with_the_same_result(kind, texts, soak):
    rng, schema = seeded_random(str(kind)), typed_schema({"x": kind})
    for _ in range(150 * soak):
        values = [b'{"x":%s}' % mutate_text(rng.choice(texts), rng)]
        if (rows := parse(schema, values)) is not None:
            check_json_writer(rows, schema, schema)
        assert check_json_blocks(schema, values) == (rows is not None)


def batch_of(schema: LogSchema, *columns: pa.Array) -> pa.RecordBatch:
    return pa.record_batch([*columns, pa.array([0] * len(columns[0]), TIMESTAMP_TYPE)], schema=schema.stored())


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    [
        *(pa.int8(), pa.uint16(), pa.int64(), pa.uint64(), pa.float32(), pa.float64(), pa.date32(), pa.binary(3)),
        *(pa.timestamp("s"), pa.timestamp("ms", "UTC"), pa.timestamp("ns"), pa.duration("s"), pa.duration("ns")),
    ],
    ids=str,
)
def test_random_bits_are_written_alike(kind, soak):
    rng, schema, count = seeded_random(0), typed_schema({"x": kind}), 3000 * soak
    numbers = [rng.getrandbits(rng.randint(1, 8 * kind.byte_width)) for _ in range(count)]
    data = b"".join(
        (n if rng.random() < 0.5 else -n).to_bytes(9, "little", signed=True)[: kind.byte_width] for n in numbers
    )
    rows = batch_of(schema, pa.Array.from_buffers(kind, count, [None, pa.py_buffer(data)]))
    assert check_json_writer(rows, schema, schema) == count


@pytest.mark.slow
@given(st.lists(st.floats(), min_size=1, max_size=20), st.integers(-12, 22))
def test_floats_are_written_and_parsed_alike(numbers, exponent):
    schema, numbers = typed_schema({"x": pa.float64()}), [*numbers, 10.0**exponent, 1.25 * 10.0**exponent]
    rows = batch_of(schema, pa.array(numbers))
    assert check_json_writer(rows, schema, schema) == len(numbers)
    for text in plain_records(rows, schema, schema)["value"].to_pylist():
        parse(schema, [text])


@pytest.mark.slow
@given(st.text(), st.binary(), st.booleans())
def test_any_string_and_any_bytes_are_converted_alike(text, content, escapes):
    schema = typed_schema({"text": pa.string(), "content": pa.binary()})
    rows = batch_of(schema, pa.array([text]), pa.array([content]))
    assert check_json_writer(rows, schema, schema) == 1
    written = json.loads(plain_records(rows, schema, schema)["value"][0].as_py())
    assert parse(schema, [json.dumps(written, ensure_ascii=escapes).encode()]).select([0, 1]) == rows.select([0, 1])


@pytest.mark.parametrize(
    ("kind", "value", "key"),
    [
        (pa.string(), b'"\\u00e9"', "é".encode()),
        (pa.int16(), b"-2", struct.pack(">q", -2)),
        (pa.large_binary(), b'""', b""),
    ],
    ids=str,
)
def test_extension_checks_and_fills_the_key_column(kind, value, key):
    schema, full = typed_schema({"n": pa.int8(), "id": kind}, "id"), b'{"id":%s}' % value
    rows = parse(schema, [full, full, None, b"{}"], [key, None, key, None])
    assert check_json_writer(rows, schema, schema) == 4
    assert parse(schema, [full], [b"other"]) is None
    assert (parse(schema, [b"{}"], [key]) is None) == pa.types.is_integer(kind)


def test_extension_converts_across_schema_versions():
    def field(name, kind):
        return serialize_schema(pa.schema({name: kind}))

    stop = pa.struct({"city": pa.string(), "zip": pa.int32()})
    definition = typed_definition({"km": pa.float32(), "note": pa.string(), "stops": pa.map_(pa.string(), stop)})
    first = LogSchema(definition)
    ids = {one.path: one.id for one in first.root.walk()}
    changes = [
        WidenField(ids["km"], field("km", pa.float64())),
        RenameField(ids["km"], "distance"),
        DropField(ids["note"]),
        RenameField(ids["stops.city"], "town"),
        DropField(ids["stops.zip"]),
        AddField(ROOT_ID, field("tip", pa.list_(pa.float32(), 1000))),
    ]
    second = LogSchema(definition.with_update(SchemaUpdate(changes, "", 0)))
    old = b'{"km":0.1,"note":"n","stops":{"a":{"city":"Oslo","zip":1}}}'
    assert check_json_writer(parse(first, [old, None]), first, second) == 2
    assert parse(second, [old, old])["stops"].to_pylist() == [[("a", {"town": "Oslo"})]] * 2
    assert parse(second, [b'{"km":1,"distance":2}']) is None
    assert parse(second, [b'{"note":1,"note":2}']) is None


def test_writer_stops_before_a_row_that_it_cannot_convert():
    schema = typed_schema({"x": pa.json_()})
    rows = batch_of(schema, pa.array(["1", "2", "{", "4"]))
    data, entries = store_rows(rows, version=1)
    converter = converter_of(schema, schema)
    assert (
        converter.to_kafka(data, entries, 0, 1000).count,
        converter.to_kafka(data, entries, 0, 1000).next_offset,
    ) == (2, 2)
    assert converter.to_kafka(data, entries, 2, 1000) is None


def test_writer_survives_every_changed_byte():
    kinds = {f"c{number}": kind for number, (kind, _) in enumerate(SAMPLES)}
    schema = typed_schema(kinds)
    value = b"{%s}" % b",".join(b'"c%d":%s' % (number, texts[0]) for number, (_, texts) in enumerate(SAMPLES))
    rows = parse(schema, [value, b"{}", None], [b"k"] * 3, [[("h", None)]] * 3)
    data, entries = store_rows(rows, schema.attributes_of(rows), 1)
    converter, rejected = converter_of(schema, schema), 0
    for at in range(len(data)):
        try:
            converter.to_kafka(data[:at] + bytes([data[at] ^ 0xC1]) + data[at + 1 :], entries, 0, 1 << 20)
        except CorruptRecord:
            rejected += 1
    assert rejected
