"""Producing and consuming with real Kafka clients, together with native ones."""

from __future__ import annotations

import time

import confluent_kafka
import kafka
import pyarrow as pa
import pytest

from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT

RECORDS = [
    {"key": b"k", "value": b"v", "headers": [("trace", b"1"), ("trace", b"2"), ("none", None)], "timestamp": 5_000},
    {"key": None, "value": b"", "headers": None, "timestamp": 1_000},
    {"key": b"", "value": None, "headers": [("größe", b"")], "timestamp": 1_700_000_000_000},
    {"key": bytes(range(256)), "value": bytes(100_000), "headers": None, "timestamp": 7_000},
]


def from_kafka(messages):
    return [(one.offset(), one.key(), one.value(), one.headers() or None, one.timestamp()[1]) for one in messages]


def from_native(messages):
    return [(one.offset, one.key, one.value, list(one.headers or ()) or None, one.timestamp) for one in messages]


def expected(records):
    return [(offset, one["key"], one["value"], one["headers"], one["timestamp"]) for offset, one in enumerate(records)]


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "lz4", "zstd"])
def test_records_of_a_kafka_producer_are_read_by_both_kinds_of_consumer(env, codec):
    topic, records = env.topic(), RECORDS + RECORDS[:3] * 100
    reports = env.kafka_produce(topic, records, compression_type=codec, linger_ms=1000)
    assert [(report.error(), report.offset()) for report in reports] == [(None, n) for n in range(len(records))]
    assert from_native(env.read(topic)) == expected(records)
    assert from_kafka(env.kafka_read(topic)) == expected(records)


@pytest.mark.parametrize("codec", ["none", "zstd"])
def test_records_of_a_native_producer_are_read_by_a_kafka_consumer(env, codec):
    topic, producer = env.topic(), env.producer(compression_type=codec)
    for record in RECORDS:
        producer.produce(topic, **record).result(TIMEOUT)
    assert from_kafka(env.kafka_read(topic)) == expected(RECORDS)


@pytest.mark.slow
def test_large_arrow_batch_is_split_for_a_kafka_consumer(env):
    topic, values = env.topic(), [b"%d" % number * 20 for number in range(30_000)]
    env.write_table(topic, pa.table({"value": values}))
    messages = env.kafka_read(topic, max_partition_fetch_bytes=100_000)
    assert [(message.offset(), message.value()) for message in messages] == list(enumerate(values))


@pytest.mark.slow
def test_kafka_python_and_native_producers_agree_on_the_partition_of_a_key(env):
    topic, keys = env.topic(partitions=6), [b"key-%d" % number for number in range(30)]
    producer = kafka.KafkaProducer(bootstrap_servers=env.servers)
    try:
        futures = [producer.send(topic, b"v", key=key) for key in keys]
        partitions = [future.get(TIMEOUT).partition for future in futures]
    finally:
        producer.close(TIMEOUT)
    assert partitions == [env.default_producer.produce(topic, b"v", key=key).result(TIMEOUT).partition for key in keys]
    assert len(set(partitions)) == 6


@pytest.mark.slow
def test_log_append_time_is_reported_to_producers_and_consumers(env):
    topic, before_ms = env.topic(config={"message.timestamp.type": "LogAppendTime"}), int(time.time() * 1000)
    reports = [env.kafka_produce(topic, [{"value": b"v", "timestamp": 5}])[0] for _ in range(2)]
    timestamps = [report.timestamp() for report in reports]
    assert [message.timestamp() for message in env.kafka_read(topic)] == timestamps
    assert all(kind == confluent_kafka.TIMESTAMP_LOG_APPEND_TIME and ms >= before_ms for kind, ms in timestamps)


@pytest.mark.slow
def test_offsets_are_found_by_timestamp(env):
    topic, consumer = env.topic(), env.kafka_consumer()
    env.kafka_produce(topic, [{"value": b"v", "timestamp": ms} for ms in (100, 300, 200)])

    def offset_at(timestamp):
        return consumer.offsets_for_times([confluent_kafka.TopicPartition(topic, 0, timestamp)], TIMEOUT)[0].offset

    assert [offset_at(ms) for ms in (1, 101, 300, 301)] == [0, 1, 1, confluent_kafka.OFFSET_END]
    assert consumer.get_watermark_offsets(confluent_kafka.TopicPartition(topic, 0), TIMEOUT) == (0, 3)


@pytest.mark.slow
def test_kafka_consumer_reads_a_compacted_topic(start_cluster):
    env = start_cluster(config={"log.retention.check.interval.ms": 20})
    config = {"cleanup.policy": "compact", "segment.ms": 50, "min.cleanable.dirty.ratio": 0, "delete.retention.ms": 0}
    topic = env.topic(config=config)
    for round_number in range(3):
        env.kafka_produce(topic, [{"key": b"%d" % key, "value": b"%d" % round_number} for key in range(4)])
    env.kafka_produce(topic, [{"key": b"1", "value": None}, {"key": b"3", "value": None}])
    wait_until(lambda: len(env.read(topic)) == 3, TIMEOUT, "the compaction")
    # Compaction keeps the last record of the log, although it is a tombstone.
    messages = env.kafka_read(topic)
    expected = [(8, b"0", b"2"), (10, b"2", b"2"), (13, b"3", None)]
    assert [(one.offset(), one.key(), one.value()) for one in messages] == expected


@pytest.mark.slow
def test_idempotent_producer_continues_after_the_leader_has_forgotten_it(start_cluster):
    env = start_cluster(config={"producer.id.expiration.ms": 1, "log.retention.check.interval.ms": 10})
    topic, producer, errors = env.topic(), env.kafka_producer(batch_num_messages=1), []
    for number in range(20):
        producer.produce(topic, b"%d" % number, on_delivery=lambda error, _: errors.append(error))
        if number % 5 == 4:
            assert producer.flush(TIMEOUT) == 0
            time.sleep(0.1)  # The producer expires.
    assert errors == [None] * 20
    assert env.read_numbers(topic) == list(range(20))


@pytest.mark.slow
def test_idempotent_producer_loses_and_repeats_nothing_when_its_leader_stops(start_cluster):
    env = start_cluster(brokers=3)
    topic, producer, errors = env.topic(), env.kafka_producer(linger_ms=0, batch_num_messages=10), []
    for number in range(3_000):
        producer.produce(topic, b"%d" % number, on_delivery=lambda error, _: errors.append(error))
        if number == 1_500:
            wait_until(lambda: producer.poll(0) or errors, TIMEOUT, "the first acknowledgement")
            env.cluster.stop_replica(env.leader(topic))
    assert producer.flush(TIMEOUT) == 0
    assert errors == [None] * 3_000
    assert [int(message.value()) for message in env.kafka_read(topic)] == list(range(3_000))
