"""Kafka clients send and receive JSON, and a typed topic stores columns."""

import datetime
import json
from decimal import Decimal

import pyarrow as pa
from confluent_kafka import KafkaError

from rayqueue.testing import wait_until
from tests.acceptance.support import TIMEOUT
from tests.kafka.support import build_batch

RIDES = pa.schema({"city": pa.string(), "km": pa.float64()})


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


def test_invalid_record_fails_its_batch_and_names_the_field(env):
    topic = env.topic(schema=RIDES)
    response = env.connect_to_leader(topic).produce(topic, build_batch([b'{"km":1}', b'{"km":"far"}']))
    assert (response["error_code"], response["base_offset"]) == (KafkaError.INVALID_RECORD, -1)
    (error,) = response["record_errors"]
    assert error["batch_index"] == 1 and "km" in error["batch_index_error_message"]
    assert env.partition(topic).end_offset == 0


def test_idempotent_producer_continues_after_an_invalid_record(env):
    topic, producer, errors = env.topic(schema=RIDES), env.kafka_producer(), []
    for value in ('{"km":1}', '{"kn":2}', '{"km":3}'):
        producer.produce(topic, value, on_delivery=lambda error, _: errors.append(error and error.code()))
        assert producer.flush(TIMEOUT) == 0
    assert errors == [None, KafkaError.INVALID_RECORD, None]
    assert [record.value["km"] for record in env.read(topic)] == [1, 3]


def test_both_kinds_of_producer_put_a_key_into_the_same_partition(env):
    topic = env.topic(4, schema=pa.schema({"id": pa.int32(), "n": pa.int8()}), key_column="id")
    ids = range(-5, 5)
    records = [{"key": number.to_bytes(8, "big", signed=True), "value": json.dumps({"id": number})} for number in ids]
    reports = env.kafka_produce(topic, records, partitioner="murmur2_random")
    producer = env.producer()
    futures = [producer.produce(topic, {"id": number, "n": 2}) for number in ids]
    assert [report.partition() for report in reports] == [future.result(TIMEOUT).partition for future in futures]
    assert sorted(record.key for record in env.read(topic)) == sorted([*ids, *ids])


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
