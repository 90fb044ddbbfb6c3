"""A rejected batch names the records that are to blame, and no others (KIP-467)."""

from __future__ import annotations

import time

import pyarrow as pa
import pytest
from confluent_kafka import KafkaError
from kafka.record.default_records import DefaultRecordBatchBuilder

from rayqueue.common.format.json import json_columns
from rayqueue.common.protocol.kafka import apis
from rayqueue.server.kafka import record_errors
from tests.server.kafka.support import build_batch, produce_request, replace_payload
from tests.support.env import TIMEOUT

COMPACTED = {"cleanup.policy": "compact"}
RIDES = pa.schema([pa.field("id", pa.string(), nullable=False), ("km", pa.int32())])
VALID = b'{"id":"k","km":1}'
NOW_MS = int(time.time() * 1000)
NEXT_YEAR_MS = NOW_MS + 365 * 86_400_000


def batch_of(*records, codec=0):
    """Builds a batch of valid records. Each argument is a dict that replaces the key, the value or the timestamp."""
    builder = DefaultRecordBatchBuilder(2, codec, False, -1, -1, -1, 1 << 30)
    for offset, changes in enumerate(records):
        builder.append(offset, **{"timestamp": NOW_MS, "key": b"k", "value": VALID, "headers": [], **changes})
    return bytes(builder.build())


def blamed(response):
    return [entry["batch_index"] for entry in response["record_errors"]]


@pytest.mark.slow
@pytest.mark.parametrize("schema", [None, RIDES], ids=["untyped", "typed"])
@pytest.mark.parametrize("codec", [0, 1], ids=["uncompressed", "gzip"])
def test_missing_keys_and_invalid_timestamps_are_named(env, schema, codec):
    topic = env.topic(schema=schema, config=COMPACTED)
    connection, no_key, too_late = env.connect_to_leader(topic), {"key": None}, {"timestamp": NEXT_YEAR_MS}
    for records, code, positions in [
        ([{}, no_key, {}], KafkaError.INVALID_RECORD, [1]),
        ([no_key, {}, {}, no_key], KafkaError.INVALID_RECORD, [0, 3]),
        ([{}, too_late, {"timestamp": -(1 << 60)}, {}], KafkaError.INVALID_TIMESTAMP, [1, 2]),
        ([too_late, {}, no_key], KafkaError.INVALID_TIMESTAMP, [0, 2]),
    ]:
        response = connection.produce(topic, batch_of(*records, codec=codec))
        assert (response["error_code"], response["base_offset"], blamed(response)) == (code, -1, positions)
        assert all(entry["batch_index_error_message"] for entry in response["record_errors"])
    assert connection.produce(topic, batch_of({}, codec=codec))["base_offset"] == 0


def test_every_value_that_does_not_fit_a_typed_topic_is_named_with_its_reason(env):
    topic = env.topic(schema=RIDES, key_column="id", config=COMPACTED)
    faults = {
        1: ({"value": b'{"id":"k","km":"far"}'}, "'km'"),
        2: ({"value": b"no JSON"}, "JSON"),
        4: ({"value": b'{"id":"k","miles":1}'}, "'miles'"),
        5: ({"key": b"other"}, "'id'"),
        7: ({"key": None}, "no key"),
        8: ({"value": b'{"id":"k","km":4294967296}'}, "'km'"),
    }
    records = [faults[position][0] if position in faults else {} for position in range(9)]
    response = env.connect_to_leader(topic).produce(topic, batch_of(*records, {"value": None}))
    assert blamed(response) == list(faults)
    for entry in response["record_errors"]:
        assert faults[entry["batch_index"]][1] in entry["batch_index_error_message"]


def test_lenient_topic_does_not_blame_a_value_that_it_would_rescue(env):
    topic = env.topic(schema=RIDES, config={**COMPACTED, "schema.validation": "lenient"})
    assert blamed(env.connect_to_leader(topic).produce(topic, batch_of({"value": b"?"}, {"key": None}))) == [1]


def test_header_key_that_is_not_utf8_is_named(env):
    topic, batch = env.topic(), batch_of({"headers": [("good", b"")]}, {"headers": [("evil", None)]}, {})
    batch = replace_payload(batch, batch[61:].replace(b"evil", b"\xffvil"))
    assert blamed(env.connect_to_leader(topic).produce(topic, batch)) == [1]


def test_search_and_response_are_bounded_and_never_blame_a_valid_record(env, monkeypatch):
    monkeypatch.setattr(json_columns, "_MAX_SINGLE_CHECKS", 20)
    topic = env.topic(schema=RIDES)
    connection, batch = env.connect_to_leader(topic), build_batch([VALID, b'{"id":"k","km":"far"}'] * 50)
    assert blamed(connection.produce(topic, batch)) == list(range(1, 20, 2))

    monkeypatch.setattr(record_errors, "MAX_ELEMENTS", 4)
    monkeypatch.setattr(record_errors, "MAX_MESSAGE_CHARACTERS", 100)
    response = connection.produce(topic, batch)
    assert blamed(response) == [1, 3, 5, 7]
    assert response["record_errors"][-1]["batch_index_error_message"] is None and "'km'" in response["error_message"]


def test_old_version_of_produce_receives_only_the_code(env):
    topic = env.topic(config=COMPACTED)
    response = env.connect_to_leader(topic).call(apis.PRODUCE, produce_request(topic, batch_of({"key": None})), 7)
    assert response["responses"][0]["partition_responses"][0]["error_code"] == KafkaError.INVALID_RECORD


@pytest.mark.slow
@pytest.mark.parametrize("invalid", [{4}, {0, 7}])
@pytest.mark.parametrize("is_idempotent", [False, True])
def test_librdkafka_can_send_the_valid_records_of_a_rejected_batch_again(env, invalid, is_idempotent):
    topic, codes = env.topic(config=COMPACTED), []
    producer = env.kafka_producer(enable_idempotence=is_idempotent, linger_ms=60_000, batch_num_messages=10)
    producer.produce(topic, b"first", b"k", partition=0)
    assert producer.flush(TIMEOUT) == 0
    for number in range(10):
        key = None if number in invalid else b"k"
        producer.produce(topic, b"v", key, partition=0, on_delivery=lambda error, _: codes.append(error.code()))
    assert producer.flush(TIMEOUT) == 0
    other = KafkaError._INVALID_DIFFERENT_RECORD
    assert codes == [KafkaError.INVALID_RECORD if number in invalid else other for number in range(10)]

    producer.produce(topic, b"again", b"other", partition=0)
    assert producer.flush(TIMEOUT) == 0
    assert [record.value for record in env.read(topic)] == [b"first", b"again"]
