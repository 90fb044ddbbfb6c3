"""Kafka clients send and receive JSON, and a typed topic stores columns."""

import datetime
import json
from decimal import Decimal

import pyarrow as pa
import pytest
from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import AdminClient as KafkaAdminClient, ConfigResource, NewTopic

from rayqueue import errors
from rayqueue.testing import wait_until
from tests.server.kafka.support import build_batch, parse_records
from tests.support import debezium
from tests.support.env import TIMEOUT, unique_name

RIDES = pa.schema({"city": pa.string(), "km": pa.float64()})


@pytest.mark.slow
def test_json_becomes_columns_and_columns_become_json(env):
    schema = pa.schema(
        {
            "at": pa.timestamp("ms", "UTC"),
            "fare": pa.decimal128(6, 2),
            "kind": pa.dictionary(pa.int8(), pa.string()),
            "embedding": pa.fixed_shape_tensor(pa.float32(), [2]),
        }
    )
    topic = env.topic(schema=schema)
    sent = {"at": "2026-01-31T12:00:00.000Z", "fare": "12.50", "kind": "taxi", "embedding": [0.1, "Infinity"]}
    record = {"value": json.dumps(sent), "timestamp": 1234, "headers": {"traceparent": "00-ab"}}
    assert [report.error() for report in env.kafka_produce(topic, [record], compression_type="gzip")] == [None]
    env.producer().produce(topic, {"fare": Decimal("1")}).result(TIMEOUT)

    first = env.read(topic)[0]
    assert first.timestamp == 1234 and first.value["at"] == datetime.datetime(2026, 1, 31, 12, tzinfo=datetime.UTC)
    assert (first.value["fare"], first.value["embedding"].shape) == (Decimal("12.5"), (2,))
    received = env.kafka_read(topic)
    assert [json.loads(message.value()) for message in received] == [sent, dict.fromkeys(sent) | {"fare": "1.00"}]
    assert (received[0].key(), received[0].headers()) == (None, [("traceparent", b"00-ab")])


@pytest.mark.slow
def test_invalid_record_fails_its_batch_and_names_the_field(env):
    topic = env.topic(schema=RIDES)
    response = env.connect_to_leader(topic).produce(topic, build_batch([b'{"km":1}', b'{"km":"far"}']))
    assert (response["error_code"], response["base_offset"]) == (KafkaError.INVALID_RECORD, -1)
    (error,) = response["record_errors"]
    assert error["batch_index"] == 1 and "km" in error["batch_index_error_message"]
    assert env.partition(topic).end_offset == 0


@pytest.mark.slow
def test_idempotent_producer_continues_after_an_invalid_record(env):
    topic, producer, codes = env.topic(schema=RIDES), env.kafka_producer(), []
    for value in ('{"km":1}', '{"kn":2}', '{"km":3}'):
        producer.produce(topic, value, on_delivery=lambda error, _: codes.append(error and error.code()))
        assert producer.flush(TIMEOUT) == 0
    assert codes == [None, KafkaError.INVALID_RECORD, None]
    assert [record.value["km"] for record in env.read(topic)] == [1, 3]


@pytest.mark.slow
def test_both_kinds_of_producer_put_a_key_into_the_same_partition(env):
    topic = env.topic(4, schema=pa.schema({"id": pa.int32(), "n": pa.int8()}), key_column="id")
    ids = range(-5, 5)
    records = [{"key": number.to_bytes(8, "big", signed=True), "value": json.dumps({"id": number})} for number in ids]
    reports = env.kafka_produce(topic, records, partitioner="murmur2_random")
    producer = env.producer()
    futures = [producer.produce(topic, {"id": number, "n": 2}) for number in ids]
    assert [report.partition() for report in reports] == [future.result(TIMEOUT).partition for future in futures]
    assert sorted(record.key for record in env.read(topic)) == sorted([*ids, *ids])


@pytest.mark.slow
def test_compaction_applies_keys_and_tombstones(start_cluster):
    env = start_cluster(config={"log.retention.check.interval.ms": 10})
    config = {"cleanup.policy": "compact", "segment.ms": 1, "min.cleanable.dirty.ratio": 0}
    topic = env.topic(schema=RIDES, key_column="city", config=config)
    connection = env.connect_to_leader(topic)
    assert connection.produce(topic, build_batch([b'{"city":"Oslo"}']))["error_code"] == KafkaError.INVALID_RECORD
    for key, value in [(b"Oslo", b'{"km":1}'), (b"Rome", b'{"km":2}'), (b"Oslo", None), (b"Rome", b'{"km":3}')]:
        assert connection.produce(topic, build_batch([value], key=key))["error_code"] == 0

    def is_compacted():
        connection.produce(topic, build_batch([b'{"km":0}'], key=b"Bern", timestamp=2_000))  # This rolls the segment.
        return env.read(topic)[0].offset == 2

    wait_until(is_compacted, TIMEOUT, "compaction")
    received = [(message.key(), message.value()) for message in env.kafka_read(topic)]
    assert received[:2] == [(b"Oslo", None), (b"Rome", b'{"city":"Rome","km":3.0}')]


def records_of(messages):
    """Returns the key, the parsed value and the headers of each of Kafka's messages."""
    return [(one.key(), one.value() and json.loads(one.value()), one.headers() or []) for one in messages]


@pytest.mark.slow
def test_cloud_events_keep_their_headers_and_keys(env):
    topic = env.topic(schema=RIDES)
    headers = [("ce_specversion", b"1.0"), ("ce_id", b"1"), ("content-type", b"application/json"), ("empty", None)]
    sent = [
        (b"\x00\xff", {"city": "Oslo", "km": 1.0}, headers),
        (None, {"city": None, "km": None}, []),
        (b"", None, headers[:1]),
        (None, None, []),
    ]
    records = [{"key": key, "value": value and json.dumps(value), "headers": pairs} for key, value, pairs in sent]
    assert not any(report.error() for report in env.kafka_produce(topic, records))
    assert records_of(env.kafka_read(topic)) == sent
    assert [(one.key, one.value, one.headers) for one in env.read(topic)] == sent


@pytest.mark.slow
def test_debezium_envelopes_keep_their_json_keys(env):
    topic = env.topic(schema=debezium.SCHEMA, config={"cleanup.policy": "compact"})
    assert not any(report.error() for report in env.kafka_produce(topic, debezium.records()))
    assert records_of(env.kafka_read(topic)) == [(debezium.KEY, value, []) for value in debezium.ENVELOPES]


@pytest.mark.slow
def test_old_producer_and_old_records_follow_a_schema_change(env):
    place = pa.struct({"city": pa.string(), "zip": pa.int16()})
    topic = env.topic(schema=pa.schema({"km": pa.int8(), "note": pa.string(), "stops": pa.list_(place)}))
    old = {"value": '{"km":1,"note":"n","stops":[{"city":"Oslo","zip":1}]}'}
    env.kafka_produce(topic, [old])
    changes = {"rename": {"km": "distance", "stops.city": "town"}, "drop": ["note", "stops.zip"]}
    env.admin.alter_topic_schema(topic, add={"tip": pa.int8()}, widen={"km": pa.int64()}, **changes)
    assert env.kafka_produce(topic, [old])[0].error() is None
    assert env.kafka_produce(topic, [{"value": '{"km":1,"distance":2}'}])[0].error().code() == KafkaError.INVALID_RECORD
    env.admin.alter_topic_schema(topic, add={"note": pa.string()})
    env.kafka_produce(topic, [old])
    row = {"distance": 1, "stops": [{"town": "Oslo"}], "tip": None, "note": None}
    assert [value for _, value, _ in records_of(env.kafka_read(topic))] == [row, row, row | {"note": "n"}]


def test_old_records_with_a_huge_new_column_are_fetched_in_parts(env):
    topic = env.topic(schema=pa.schema({"a": pa.int8()}), config={"max.message.bytes": 8 << 20})
    env.write_table(topic, pa.table({"a": [1] * 2000}))
    env.admin.alter_topic_schema(topic, add={"embedding": pa.list_(pa.float32(), 1_000_000)})
    records = parse_records(env.connect_to_leader(topic).fetch(topic, 0)["records"])
    assert records and {record.value for record in records} == {b'{"a":1,"embedding":null}'}


@pytest.mark.slow
def test_lenient_topic_loses_no_value(env):
    schema = pa.schema([pa.field("city", pa.string(), nullable=False), ("km", pa.float64())])
    topic = env.topic(schema=schema, config={"schema.validation": "lenient"})
    values = [b'{"city":"Oslo","km":1.0}', b'{"city": "Rome", "tip": 2}', b'{"km":"far"}', b"\xff", b"", b"[1]", None]
    reports = env.kafka_produce(topic, [{"value": value, "key": b"k", "headers": {"h": b"1"}} for value in values])
    assert [report.offset() for report in reports] == list(range(len(values)))

    env.admin.alter_topic_schema(topic, add={"tip": pa.int8()})  # Rescued bytes are not parsed again.
    received = env.kafka_read(topic)
    assert [one.value() for one in received[1:]] == values[1:]
    assert {(one.key(), *one.headers()) for one in received} == {(b"k", ("h", b"1"))}
    messages = env.read(topic)
    assert [one.rescued_value for one in messages] == [None, *values[1:]]
    assert [bool(one.rescued_error) for one in messages] == [False, True, True, True, True, True, False]
    assert messages[1].value == {"city": "Rome", "km": None, "tip": None} and "tip" in messages[1].rescued_error
    with pytest.raises(errors.SchemaMismatch):
        env.producer().produce(topic, {"city": "Oslo", "fare": 2})


def test_rescued_value_may_be_as_large_as_any_other(env):
    topic = env.topic(schema=RIDES, config={"schema.validation": "lenient", "max.message.bytes": 10_000})
    connection = env.connect_to_leader(topic)
    for size, code in ((9_000, 0), (11_000, KafkaError.MSG_SIZE_TOO_LARGE)):
        value = json.dumps({"city": "c" * size, "tip": 1}).encode()
        assert connection.produce(topic, build_batch([value]))["error_code"] == code


def test_admin_client_creates_a_typed_topic_through_a_setting(env):
    admin, name = KafkaAdminClient(env.kafka_settings()), unique_name("t")
    text = (
        "id:string not null,at:timestamp[ms, tz=Europe/Oslo],tags:map<string, json>,"
        "xy:fixed_size_list<item: float32>[2]"
    )
    config = {"schema": text, "key.column": "id", "schema.validation": "lenient"}
    admin.create_topics([NewTopic(name, 1, config=config)])[name].result(TIMEOUT)
    topic = env.admin.describe_topic(name)
    assert topic.key_column == "id" and not topic.schema.field("id").nullable
    assert topic.schema.types[2:] == [pa.map_(pa.string(), pa.json_()), pa.list_(pa.float32(), 2)]
    (described,) = admin.describe_configs([ConfigResource("topic", name)]).values()
    assert {setting: described.result(TIMEOUT)[setting].value for setting in config} == config


@pytest.mark.slow
@pytest.mark.parametrize(
    "config",
    [
        {"schema": "a"},
        {"schema": "a:int8,a:int8"},
        {"schema": "a:timestamp[ms, Mars/Olympus]"},
        {"schema": "a:map<null, int8>"},
        {"schema": "a:" + "list<" * 2000 + "int8" + ">" * 2000},
        {"schema": "a:int8", "key.column": "b"},
        {"key.column": "a"},
    ],
)
def test_invalid_schema_setting_creates_no_topic(env, config):
    admin, name = KafkaAdminClient(env.kafka_settings()), unique_name("t")
    with pytest.raises(KafkaException) as caught:
        admin.create_topics([NewTopic(name, 1, config=config)])[name].result(TIMEOUT)
    assert caught.value.args[0].code() in (KafkaError.INVALID_CONFIG, KafkaError.INVALID_RECORD)
    assert name not in env.admin.list_topics()
