"""The conversion between Kafka's records and the columns of a typed topic."""

import datetime
import json
import subprocess
import sys
import uuid
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, strategies as st

from rayqueue.client.conversion.decoding import to_storage
from rayqueue.client.producer.partitioner import partitions_of_keys
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.codec import partition_of
from rayqueue.common.format.json import json_columns
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA, TIMESTAMP_TYPE
from rayqueue.common.protocol.kafka.json_records import InvalidJsonRecord, JsonCodec
from rayqueue.errors import RecordTooLarge
from tests.common.codec.twins import check_json_parser, check_json_writer, kafka_payload, plain_records
from tests.support.column_samples import SUPPORTED, nested
from tests.support.schemas import typed_definition

RIDES = pa.schema({"city": pa.string(), "km": pa.float64()})
POINT = pa.struct([pa.field("a", pa.int8(), nullable=False), pa.field("b", pa.string())])


class Topic:
    """Converts with `JsonCodec`, and checks that the extension agrees or declines."""

    def __init__(self, schema, key_column=""):
        self.definition = typed_definition(schema, key_column)
        self.version = LogSchema(self.definition)
        self.schema = self.version.stored()
        self.codec = JsonCodec(self.version)

    def batch(self, columns):
        timestamps = pa.array([0] * len(columns[0]), TIMESTAMP_TYPE)
        assert [column.type for column in columns] == self.schema.types[:-1]
        batch = pa.record_batch([*columns, timestamps], schema=self.schema)
        batch.validate(full=True)
        return batch

    def produce(self, values, keys=None, **settings):
        config, count = TopicConfig.parse(settings), len(values)
        if values:
            check_json_parser(self.version, kafka_payload(keys, values), count, config)
        records = pa.record_batch([keys or [None] * count, values, [None] * count, [0] * count], schema=DEFAULT_SCHEMA)
        batch = self.codec.to_batch(records, config)
        batch.validate(full=True)
        self.version.check_rows(batch)
        return batch

    def consume(self, batch):
        records = plain_records(batch, self.version, self.version)
        check_json_writer(batch, self.version, self.version)
        return records["key"].to_pylist(), records["value"].to_pylist()

    def rejected(self, values, keys=None, **options):
        with pytest.raises(InvalidJsonRecord) as caught:
            self.produce(values, keys, **options)
        return caught.value


@pytest.mark.slow
@pytest.mark.parametrize("name", SUPPORTED)
def test_every_supported_type_survives_json(name):
    for declared in nested(SUPPORTED[name]).values():
        topic = Topic({"x": declared.type})
        batch = topic.batch([to_storage(declared, ColumnType(pa.field("x", declared.type)))])
        for part in (batch, batch.slice(1), batch.slice(2), batch.slice(1, 1), batch.slice(0, 0)):
            assert topic.produce(topic.consume(part)[1]).equals(part)


FIXED_WIDTH = [
    *(pa.int64(), pa.uint64(), pa.float16(), pa.float32(), pa.float64(), pa.date32(), pa.binary(3)),
    *(pa.timestamp("s"), pa.timestamp("ms", "Asia/Tokyo"), pa.timestamp("ns", "UTC")),
    *(pa.duration("s"), pa.duration("ns"), pa.month_day_nano_interval()),
]


@pytest.mark.slow
@given(st.sampled_from(FIXED_WIDTH), st.binary(min_size=48, max_size=48) | st.just((bytes(7) + b"\x80") * 6))
def test_any_bits_survive_json(kind, data):
    topic = Topic({"x": kind})
    column = pa.Array.from_buffers(kind, len(data) // kind.byte_width, [None, pa.py_buffer(data)])
    back = topic.produce(topic.consume(topic.batch([column]))[1])["x"]
    if pa.types.is_floating(kind):
        np.testing.assert_array_equal(back.to_numpy(), column.to_numpy())
    else:
        assert back.equals(column)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "sent", "received"),
    [
        (pa.int8(), "1.0", "1"),
        (pa.int64(), '"9007199254740993"', "9007199254740993"),
        (pa.int64(), "9007199254740993.0", "9007199254740993"),
        (pa.float32(), "0.1", "0.1"),
        (pa.float64(), "3", "3.0"),
        (pa.float64(), "123456789012345680000", "1.2345678901234568e20"),
        (pa.float64(), '"-Infinity"', '"-Infinity"'),
        (pa.float16(), '"NaN"', '"NaN"'),
        (pa.decimal128(20, 2), "12345678901234567.8", '"12345678901234567.80"'),
        (pa.decimal128(12, 10), '"1e-10"', '"0.0000000001"'),
        (pa.decimal128(3, -2), "1200", '"1.2E+3"'),
        (pa.string(), r'"a\u003ab"', '"a:b"'),
        (pa.binary(), '{"base64":"aGk="}', '"hi"'),
        (pa.binary(), '{"base64":"/w=="}', '{"base64":"/w=="}'),
        (pa.date64(), "86400000", '"1970-01-02"'),
        (pa.time32("ms"), '"05:06"', '"05:06:00.000"'),
        (pa.time64("ns"), '"05:06:07.000000008"', '"05:06:07.000000008"'),
        (pa.timestamp("ms", "Asia/Tokyo"), '"2026-01-31T12:00:00.5+01:00"', '"2026-01-31T11:00:00.500Z"'),
        (pa.timestamp("s", "UTC"), '"2026-01-31 12:00:00.000"', '"2026-01-31T12:00:00Z"'),
        (pa.timestamp("ns"), "-1", '"1969-12-31T23:59:59.999999999"'),
        (pa.timestamp("s"), "1700000000000", "1700000000000"),
        (pa.duration("ms"), '"P1DT1H1M1.5S"', '"PT90061.5S"'),
        (pa.duration("ms"), '"PT-1M-0.5S"', '"-PT60.5S"'),
        (POINT, '{"a":1}', '{"a":1,"b":null}'),
        (pa.map_(pa.string(), pa.int8()), '[["a",1]]', '{"a":1}'),
        (pa.map_(pa.string(), pa.int8()), '[["a",1],["a",2]]', '[["a",1],["a",2]]'),
        (pa.map_(pa.int8(), pa.int8()), '{"1":2}', "[[1,2]]"),
        (pa.uuid(), f'"{uuid.UUID(int=10).hex}"', f'"{uuid.UUID(int=10)}"'),
        (pa.fixed_shape_tensor(pa.int8(), [2, 1], permutation=[1, 0]), "[[1,2]]", "[[1,2]]"),
        (pa.fixed_shape_tensor(pa.int8(), [10**9, 0]), "[]", "[]"),
    ],
    ids=str,
)
def test_json_forms(kind, sent, received):
    topic = Topic({"x": kind})
    batch = topic.produce([f'{{"x":{sent}}}'.encode(), b"{}"])
    assert topic.consume(batch)[1] == [f'{{"x":{received}}}'.encode(), b'{"x":null}']


def test_columns_hold_the_values_that_the_json_describes():
    tensor = pa.fixed_shape_tensor(pa.int8(), [2, 3], permutation=[1, 0])
    topic = Topic({"at": pa.timestamp("us", "UTC"), "price": pa.decimal64(5, 2), "image": tensor})
    batch = topic.produce([b'{"at":"2026-01-31T13:00:00.000001+01:00","price":-1.5,"image":[[1,2],[3,4],[5,6]]}'])
    assert batch["at"].to_pylist() == [datetime.datetime(2026, 1, 31, 12, 0, 0, 1, datetime.UTC)]
    assert batch["price"].to_pylist() == [Decimal("-1.5")]
    assert tensor.wrap_array(batch["image"]).to_numpy_ndarray().tolist() == [[[1, 2], [3, 4], [5, 6]]]


@pytest.mark.slow
@given(
    st.from_regex(
        r"20[0-9]{2}-[01][0-9]-[0-3][0-9]T[0-2][04]:[056]0:[056]0(\.[0-9]{1,4})?(Z|-[01]9:30)", fullmatch=True
    )
)
def test_timestamp_does_not_depend_on_the_other_records_of_its_batch(text):
    topic, results = Topic({"x": pa.timestamp("ms", "UTC")}), []
    for others in ([], [b'{"x":0}']):
        try:
            results.append(topic.produce([b'{"x":"%s"}' % text.encode(), *others])["x"][0].value)
        except InvalidJsonRecord:
            results.append(None)
    assert results[0] == results[1]


@pytest.mark.parametrize(
    ("kind", "sent"),
    [
        *((pa.int8(), text) for text in ("128", "true", "1.5", "1.00000000000000000001", "1e999999999", '"1 "')),
        (pa.uint64(), "-1"),
        *((pa.float64(), text) for text in ("9007199254740993", "1e999", "1" + "0" * 400, '"1.5"', "false")),
        (pa.float32(), "1e39"),
        *((pa.decimal128(5, 2), text) for text in ("0.001", "1000", '"NaN"', "5e-45", '"1e99999999999999999999"')),
        (pa.bool_(), "1"),
        (pa.null(), "0"),
        (pa.string(), "1"),
        (pa.binary(), '{"base64":"!"}'),
        (pa.binary(2), '"abc"'),
        (pa.uuid(), '"1"'),
        (pa.date32(), '"2026-02-30"'),
        *((pa.date64(), text) for text in ("5", "1728000000")),
        *((pa.timestamp("ms"), text) for text in ("1000000000", "2678399999", "1.7e9")),
        (pa.list_(pa.timestamp("ns", "UTC")), "[0,1769860800000000]"),
        *((pa.time32("s"), text) for text in ("86400", '"12:00:00Z"', '"12:00:00.5"')),
        (pa.timestamp("ms"), '"2026-01-31T12:00:00Z"'),
        (pa.timestamp("us", "UTC"), '"2026-01-31T12:00:00.0000001Z"'),
        (pa.timestamp("ns", "UTC"), '"9999-01-01T00:00:00Z"'),
        *((pa.duration("s"), text) for text in ('"P1M"', '"P"', '"PT0.5S"')),
        (pa.month_day_nano_interval(), "[2147483648,0,0]"),
        (pa.list_(pa.int8(), 2), "[1]"),
        (pa.list_(pa.string()), '"abc"'),
        *((POINT, text) for text in ("{}", '{"a":1,"c":2}', "[1]")),
        *((pa.map_(pa.string(), pa.int8()), text) for text in ("[[null,1]]", '["ab"]')),
        *((pa.fixed_shape_tensor(pa.int8(), [2, 1]), text) for text in ("[1,2]", "[[1,2]]", "[[1],[null]]")),
        (SUPPORTED["Ray ragged vector"].type, '{"data":[1],"shape":[1000000]}'),
    ],
    ids=lambda value: str(value)[:30],
)
def test_value_that_would_change_is_rejected_with_its_field_and_position(kind, sent):
    error = Topic({"my_field": kind}).rejected([b"{}", b"{}", f'{{"my_field":{sent}}}'.encode(), b"{}"])
    assert error.index == 2 and "my_field" in str(error)


@pytest.mark.slow
@pytest.mark.parametrize(
    "value",
    [
        *(b"", b"text", b"null", b"[]", b'{"km":1}{"km":2}', b'{"km":1}\n{"km":2}', b'{"km":NaN}', b'{"kn":1}'),
        *(b'{"km":1,"km":2}', rb'{"km":1,"\u006bm":2}', rb'{"city":"a","city":"\u003a"}'),
        *(b'{"city":"\xff"}', rb'{"city":"\ud800"}', b'{"\xff":1}', '{"km":1}'.encode("utf-16")),
        *(b'{"km":' + b"[" * depth + b"]" * depth + b"}" for depth in (900, 100_000)),
        *(b'{"km":' + b"9" * 100_000 + b"}", b'{"km":1e' + b"9" * 100 + b"}"),
    ],
    ids=lambda value: repr(value[:30]),
)
def test_malformed_value_is_rejected(value):
    error = Topic(RIDES).rejected([b"{}", value])
    assert error.index == 1 and len(str(error)) < 1000


JSON_VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text(max_size=3)
    | st.sampled_from(["1", "NaN", "2026-01-31", "12:00", "PT1S"]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(["a", "b", "base64", "data"]), inner),
    max_leaves=5,
)
SAMPLE_TOPICS = [Topic({"x": column.type}) for column in SUPPORTED.values()]


@pytest.mark.slow
@given(JSON_VALUES)
def test_any_json_is_rejected_or_can_be_produced_again(value):
    for topic in SAMPLE_TOPICS:
        try:
            received = topic.consume(topic.produce([json.dumps({"x": value}).encode()]))[1]
        except InvalidJsonRecord:
            continue
        assert topic.consume(topic.produce(received))[1] == received


def test_first_invalid_record_is_reported_in_a_large_batch():
    values, keys = [b'{"city":"%s"}' % (b"x" * 1000)] * 1000, [None] * 1000
    topic = Topic(RIDES, "city")
    assert topic.produce(values).num_rows == 1000
    values[900], values[700] = b'{"city":1}', b'{"km":"far"}'
    assert topic.rejected(values, keys).index == 700
    keys[600] = b"other"
    assert topic.rejected(values, keys).index == 600


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (pa.list_(pa.float32(), 10**8), b"{}"),
        (pa.binary(10**8), b"{}"),
        (pa.list_(pa.struct({"a": pa.binary(10**6)})), b'{"x":[%s{}]}' % (b"{}," * 100)),
    ],
    ids=["list", "binary", "nested"],
)
def test_small_json_cannot_become_huge_null_columns(kind, value):
    with pytest.raises(RecordTooLarge):
        Topic({"x": kind}).produce([value])


@pytest.mark.parametrize(
    ("kind", "value", "key"),
    [
        (pa.string(), "é", "é".encode()),
        (pa.large_string(), "", b""),
        (pa.binary(), {"base64": "/w=="}, b"\xff"),
        (pa.int8(), -2, (-2).to_bytes(8, "big", signed=True)),
        (pa.uint64(), 2**64 - 1, b"\xff" * 8),
        (pa.uuid(), str(uuid.UUID(int=7)), uuid.UUID(int=7).bytes),
    ],
    ids=str,
)
def test_key_is_the_key_column_as_native_producers_hash_it(kind, value, key):
    topic = Topic({"n": pa.int8(), "id": kind}, "id")
    full = json.dumps({"n": 1, "id": value}).encode()
    without_key = full if pa.types.is_integer(kind) else b'{"n":1}'
    batch = topic.produce([b"{}", full, full, without_key, None], [None, key, None, key, key])
    keys, values = topic.consume(batch)
    assert keys == [None, key, key, key, key] and topic.consume(batch.slice(3))[0] == [key, key]
    assert json.loads(values[0]) == {"n": None, "id": None}
    assert [json.loads(text) for text in values[1:4]] == [{"n": 1, "id": value}] * 3
    assert values[4] is None and batch["n"][4].as_py() is None
    assert partitions_of_keys(batch["id"], 1000)[1] == partition_of(key, 1000)
    assert topic.produce(values, keys).equals(batch)


@pytest.mark.parametrize(
    ("schema", "key_column", "key", "value"),
    [
        (RIDES, "city", b"Rome", b'{"city":"Oslo"}'),
        (RIDES, "city", b"\xff", b"{}"),
        ({"id": pa.int64()}, "id", b"12345678", b"{}"),
        ({"id": pa.int64()}, "id", b"42", None),
        ({"id": pa.int64()}, "id", b"42", b'{"id":42}'),
        ({"id": pa.int8()}, "id", (300).to_bytes(8, "big"), None),
    ],
)
def test_invalid_key_or_tombstone_is_rejected(schema, key_column, key, value):
    assert Topic(schema, key_column).rejected([value], [key]).index == 0


def test_small_columns_cannot_become_huge_json():
    name = "n" * 100_000
    topic = Topic({"x": pa.list_(pa.struct({name: pa.bool_()}))})
    batch = topic.produce([b'{"x":[{},{}]}', b'{"x":[%s{}]}' % (b"{}," * 10_000)])
    many = pa.concat_batches([batch.slice(0, 1)] * 100)
    values = topic.codec.to_records(many, topic.version, 2_000_000)["value"]
    assert values.nbytes == pytest.approx(2_000_000, rel=0.2)
    with pytest.raises(RecordTooLarge):
        topic.consume(batch)


def test_conversion_stops_before_a_row_with_too_many_values():
    count = 100_000_000
    flags = pa.Array.from_buffers(pa.bool_(), count, [None, pa.py_buffer(bytes(count // 8))])
    topic = Topic({"x": pa.list_(pa.bool_())})
    batch = topic.batch([pa.ListArray.from_arrays([0, 1, 50_001, count - 1, count], flags)])
    converted = [topic.codec.to_records(batch.slice(start), topic.version, 1 << 40) for start in (0, 1, 3)]
    assert list(map(len, converted)) == [2, 1, 1]
    assert topic.consume(batch.slice(1, 1))[1] == [b'{"x":[%sfalse]}' % (b"false," * 49_999)]
    with pytest.raises(RecordTooLarge):
        topic.consume(batch.slice(2, 1))


def test_keys_can_be_required():
    assert Topic(RIDES, "city").rejected([b'{"city":"a"}'] * 2, [b"a", None], cleanup_policy="compact").index == 1


@pytest.mark.slow
def test_conversion_does_not_import_pandas(tmp_path):
    columns = {name: nested(column)["in_map"] for name, column in SUPPORTED.items()} | {"id": pa.array([1, None, 2])}
    topic = Topic({name: column.type for name, column in columns.items()})
    batch = topic.batch([to_storage(column, ColumnType(pa.field("", column.type))) for column in columns.values()])
    with pa.ipc.new_stream(tmp_path / "batch", batch.schema) as writer:
        writer.write(batch)
    program = """
import sys, pyarrow as pa
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schema_changes import SchemaDefinition
from rayqueue.common.protocol.kafka.json_records import JsonCodec
batch = pa.ipc.open_stream(sys.argv[1]).read_next_batch()
schema = LogSchema(SchemaDefinition(sys.stdin.buffer.read(), "id"))
codec = JsonCodec(schema)
assert codec.to_batch(codec.to_records(batch, schema, 1 << 30), TopicConfig.parse({})).equals(batch)
assert "pandas" not in sys.modules
"""
    subprocess.run(
        [sys.executable, "-c", program, tmp_path / "batch"], input=topic.definition.first_columns, check=True
    )


# JSON columns

JSON_VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text("a:é\n", max_size=3),
    lambda children: st.lists(children, max_size=3) | st.dictionaries(st.sampled_from("abxy"), children, max_size=3),
    max_leaves=8,
)


@pytest.mark.slow
@given(JSON_VALUES)
def test_json_column_takes_any_value(value):
    topic, row = Topic({"x": pa.json_(), "y": pa.list_(pa.json_())}), {"x": value, "y": [value]}
    (text,) = topic.consume(topic.produce([json.dumps(row).encode()]))[1]
    assert json.loads(text) == row


def test_json_column_keeps_every_digit():
    topic = Topic({"x": pa.json_(), "km": pa.float64()})
    text = b'{"x":[0.1000000000000000000001,1.10,123456789012345678901234567890],"km":0.5}'
    assert topic.consume(topic.produce([text]))[1] == [text]


@pytest.mark.parametrize("stored", ['1,"admin":true', "", "{", '"\x01"', '"\\x"', "01", "[" * 100_000, '{\n"a": 1\n}'])
def test_stored_text_cannot_break_the_json_of_its_record(stored):
    topic = Topic({"x": pa.json_()})
    (text,) = topic.consume(topic.batch([pa.array([stored])]))[1]
    assert b"\n" not in text and json.loads(text) == {"x": {"a": 1} if "\n" in stored else stored}


# Lenient topics

NESTED = [
    pa.field("n", pa.int8(), nullable=False),
    ("p", POINT),
    ("ps", pa.list_(POINT)),
    ("m", pa.map_(pa.int8(), POINT)),
]


@pytest.mark.parametrize(
    ("value", "kept", "field"),
    [
        ({"n": 1, "new": 2}, {"n": 1}, "new"),
        ({"n": 300, "p": {"a": 1}}, {"p": {"a": 1, "b": None}}, "n"),
        ({"p": {"a": 1}}, {"p": {"a": 1, "b": None}}, "n"),
        ({"n": 1, "p": {"a": 1, "b": 2}}, {"n": 1, "p": {"a": 1, "b": None}}, "p.b"),
        ({"n": 1, "p": {"a": 1, "c": 2}}, {"n": 1, "p": {"a": 1, "b": None}}, "p.c"),
        ({"n": 1, "p": {"b": "x"}}, {"n": 1}, "p.a"),
        ({"n": 1, "p": 5}, {"n": 1}, "p"),
        ({"n": 1, "ps": [{"a": 1, "c": 2}, None]}, {"n": 1, "ps": [{"a": 1, "b": None}, None]}, "ps.c"),
        ({"n": 1, "ps": [{"a": 1}, 7]}, {"n": 1}, "ps"),
        ({"n": 1, "m": {"1": {"a": 1, "c": 2}}}, {"n": 1, "m": [(1, {"a": 1, "b": None})]}, "m.c"),
        ({"n": 1, "m": {"one": {"a": 1}}}, {"n": 1}, "m"),
    ],
)
def test_rescued_record_keeps_the_fields_that_fit(value, kept, field):
    topic, text = Topic(NESTED), json.dumps(value).encode()
    before, rescued, after = topic.produce([b'{"n":1}', text, b'{"n":2}'], schema_validation="lenient").to_pylist()
    assert {name: rescued[name] for name in ("n", "p", "ps", "m") if rescued[name] is not None} == kept
    assert rescued["rescued_value"] == text and rescued["rescued_error"].startswith(f"Field {field!r}:")
    assert (before["n"], after["n"], before["rescued_error"], after["rescued_error"]) == (1, 2, None, None)


def test_reason_is_the_same_for_different_values():
    batch = Topic(RIDES).produce([b'{"km":"a"}', b'{"km":[1]}', b"{", b"nothing"], schema_validation="lenient")
    first, second, third, fourth = batch["rescued_error"].to_pylist()
    assert first == second != third == fourth


ANY_RECORD = st.tuples(
    st.none() | st.sampled_from([b"", b"a", b"\xff", (1).to_bytes(8, "big")]),
    st.none()
    | st.binary(max_size=3)
    | st.sampled_from([b'{"a":1,"a":1}', b'{"b":1e999999999999999999999}', b"[" * 2000, b'{"a":1}', b'{"a":"a"}'])
    | JSON_VALUES.map(lambda value: json.dumps(value).encode()),
)
ANY_TYPE = st.sampled_from([pa.json_(), POINT, pa.list_(POINT), *(column.type for column in SUPPORTED.values())])


@pytest.mark.slow
@given(st.lists(ANY_RECORD, min_size=1, max_size=5), ANY_TYPE, st.sampled_from([pa.int8(), pa.string()]), st.booleans())
def test_lenient_topic_rescues_exactly_what_a_strict_one_rejects(records, kind, key_type, has_key_column):
    topic = Topic(
        [("a", key_type), pa.field("b", kind, pa.types.is_null(kind)), ("x", kind)], "a" if has_key_column else ""
    )
    batch = topic.produce([value for _, value in records], [key for key, _ in records], schema_validation="lenient")
    for row, (record, received) in enumerate(zip(records, zip(*topic.consume(batch), strict=True), strict=True)):
        key, value = record
        is_rescued = "rescued_error" in batch.schema.names and batch["rescued_error"][row].is_valid
        if is_rescued:
            topic.rejected([value], [key])
            assert received[1] == value and key in (None, received[0])
        else:
            assert [received] == list(zip(*topic.consume(topic.produce([value], [key])), strict=True))


def test_work_for_a_batch_of_invalid_values_is_limited(monkeypatch):
    monkeypatch.setattr(json_columns, "_MAX_SINGLE_CHECKS", 40)
    values = [b'{"km":"far"}'] * 100
    batch = Topic(RIDES).produce(values, schema_validation="lenient")
    assert batch["rescued_value"].to_pylist() == values
    assert sorted(batch["rescued_error"].value_counts().field("counts").to_pylist()) == [40, 60]
