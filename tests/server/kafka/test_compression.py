"""A Kafka consumer receives batches in the codec that the producer or the topic chose."""

from __future__ import annotations

import asyncio
import json
import random
import time
from unittest import mock

import kafka
import pyarrow as pa
import pytest

from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.codec.types import KAFKA_CODECS
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA
from rayqueue.common.protocol.kafka import apis, conversion, records
from rayqueue.common.protocol.kafka.apis import error_code
from rayqueue.errors import InvalidRecord, InvalidTimestamp
from rayqueue.server.replication import log_validator
from rayqueue.testing import wait_until
from tests.server.kafka.support import (
    FETCH_VERSION,
    build_batch,
    compress_batch,
    fetch_request,
    parse_batches,
    parse_records,
)
from tests.support.env import TIMEOUT

ALL_CODECS = pytest.mark.parametrize("codec", KAFKA_CODECS[1:])
SCHEMAS = pytest.mark.parametrize("schema", [None, pa.schema({"text": pa.string()})], ids=["untyped", "typed"])
# Together the values need several of the 64 KiB blocks of snappy and lz4.
TEXTS = [f"record {number} " * 100 for number in range(200)]
VALUES = [json.dumps({"text": text}, separators=(",", ":")).encode() for text in TEXTS]


def compressed_batch(values, codec="zstd", **options):
    batch = build_batch(values, **{"timestamp": int(time.time() * 1000), **options})
    return compress_batch(batch, codec)


def fetched_codecs(env, topic, version=FETCH_VERSION):
    response = env.connect_to_leader(topic).call(apis.FETCH, fetch_request(topic, 0), version)
    batches = parse_batches(response["responses"][0]["partitions"][0]["records"])
    return {KAFKA_CODECS[batch.compression_type] for batch in batches}


def assert_consumers_receive(env, topic, codec, values):
    assert fetched_codecs(env, topic) == {codec}
    assert [message.value() for message in env.kafka_read(topic)] == values
    if not getattr(kafka.codec, f"has_{codec}")():
        return  # kafka-python needs a further package for each codec except gzip.
    consumer = kafka.KafkaConsumer(
        bootstrap_servers=env.servers, auto_offset_reset="earliest", consumer_timeout_ms=TIMEOUT * 1000
    )
    try:
        consumer.assign([kafka.TopicPartition(topic, 0)])
        assert [next(consumer).value for _ in values] == values
    finally:
        consumer.close()


@pytest.mark.slow
@ALL_CODECS
@SCHEMAS
def test_codec_of_a_kafka_producer_is_kept(env, codec, schema):
    topic = env.topic(schema=schema)
    env.kafka_produce(topic, [{"value": value} for value in VALUES], compression_type=codec, linger_ms=1000)
    assert_consumers_receive(env, topic, codec, VALUES)


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["lz4", "zstd"])
@SCHEMAS
def test_codec_of_a_native_producer_is_kept(env, codec, schema):
    topic, table = env.topic(schema=schema), pa.table({"text": TEXTS} if schema else {"value": VALUES})
    env.producer(compression_type=codec).produce_batch(topic, table).result(TIMEOUT)
    assert_consumers_receive(env, topic, codec, VALUES)


@pytest.mark.slow
@ALL_CODECS
@pytest.mark.parametrize("protocol", ["kafka", "native"])
def test_codec_of_the_topic_applies_to_both_kinds_of_producer(env, codec, protocol):
    topic = env.topic(config={"compression.type": codec})
    if protocol == "kafka":
        env.connect_to_leader(topic).produce(topic, build_batch(VALUES))
    else:
        env.write_table(topic, pa.table({"value": VALUES}))
    assert_consumers_receive(env, topic, codec, VALUES)


@pytest.mark.slow
def test_consecutive_compressed_batches_are_converted_without_the_extension(env, monkeypatch):
    monkeypatch.setattr("rayqueue.common.format.codec.json_converter", lambda layout: None)
    topic, producer = env.topic(schema=pa.schema({"text": pa.string()})), env.producer(compression_type="zstd")
    for texts in (TEXTS[:1], TEXTS[1:3], TEXTS[3:6]):
        producer.produce_batch(topic, pa.table({"text": texts})).result(TIMEOUT)
    assert_consumers_receive(env, topic, "zstd", VALUES[:6])


def test_uncompressed_records_stay_uncompressed(env):
    topic = env.topic()
    env.connect_to_leader(topic).produce(topic, build_batch(VALUES))
    assert fetched_codecs(env, topic) == {"none"}


@pytest.mark.slow
@SCHEMAS
def test_small_compressed_batches_are_stored_uncompressed_and_mix_with_large_ones(env, schema):
    topic = env.topic(schema=schema)
    connection, small = env.connect_to_leader(topic), b'{"text":"small"}'
    for codec in KAFKA_CODECS[1:]:
        assert connection.produce(topic, compressed_batch([small] * 5, codec))["error_code"] == 0
    # With another version than below, the server does not reuse the converted batches.
    assert fetched_codecs(env, topic, version=9) == {"none"}

    assert connection.produce(topic, compressed_batch(VALUES))["error_code"] == 0
    assert connection.produce(topic, compressed_batch([small]))["error_code"] == 0
    assert fetched_codecs(env, topic) == {"zstd"}
    fetched = parse_records(connection.fetch(topic, 0)["records"])
    assert [record.value for record in fetched] == [small] * 20 + VALUES + [small]


@pytest.mark.slow
@ALL_CODECS
def test_event_loop_converts_only_compressed_batches_that_stay_small(codec):
    def convert(value, batches_in_request=1, config=None):
        batch = records.read_batch(memoryview(compressed_batch([value], codec)))
        return conversion.from_kafka_inline(
            batch, UNTYPED_SCHEMA, TopicConfig.parse(config or {}), 0, batches_in_request
        )

    noise = random.Random(0).randbytes(200_000)
    assert convert(b"").attributes == convert(noise[:1500], batches_in_request=100).attributes == 0
    assert convert(bytes(4000)).attributes != 0
    assert convert(bytes(4000), batches_in_request=100) is None
    assert convert(bytes(4000), config={"cleanup.policy": "compact"}) is None
    assert convert(noise) is None
    assert convert(bytes(10 << 20)) is None


def test_rules_of_the_topic_apply_to_small_and_large_compressed_batches(env):
    topic = env.topic(config={"cleanup.policy": "compact"})
    timed_topic = env.topic(config={"message.timestamp.before.max.ms": 60_000})
    for values in ([b"small"], VALUES):
        without_keys = env.connect_to_leader(topic).produce(topic, compressed_batch(values))
        assert without_keys["error_code"] == error_code(InvalidRecord.code)
        too_old = env.connect_to_leader(timed_topic).produce(timed_topic, compressed_batch(values, timestamp=1000))
        assert too_old["error_code"] == error_code(InvalidTimestamp.code)


@pytest.mark.parametrize(
    ("config", "decodings"), [({}, 0), ({"cleanup.policy": "compact"}, 1), ({"max.message.bytes": 10_000}, 1)]
)
def test_converted_batch_is_decompressed_again_only_for_a_rule_and_off_the_event_loop(env, config, decodings):
    def decode_off_the_loop(*arguments):
        with pytest.raises(RuntimeError):
            asyncio.get_running_loop()
        return original(*arguments)

    topic, original = env.topic(config=config), log_validator._decode
    connection = env.connect_to_leader(topic)
    with mock.patch.object(log_validator, "_decode", side_effect=decode_off_the_loop) as decode:
        assert connection.produce(topic, compressed_batch(VALUES, key=b"key"))["error_code"] == 0
    assert decode.call_count == decodings


def test_zstd_needs_version_10(env):
    topic = env.topic(config={"compression.type": "zstd"})
    env.connect_to_leader(topic).produce(topic, build_batch(VALUES))
    assert [fetched_codecs(env, topic, version) for version in (10, 9, 10)] == [{"zstd"}, {"none"}, {"zstd"}]


@pytest.mark.slow
@ALL_CODECS
def test_compaction_keeps_the_codec(start_cluster, codec):
    env = start_cluster(config={"log.retention.check.interval.ms": 20})
    topic = env.topic(config={"cleanup.policy": "compact", "segment.ms": 50, "min.cleanable.dirty.ratio": 0})
    keyed = [{"key": b"%d" % (number % 100), "value": value} for number, value in enumerate(VALUES)]
    env.kafka_produce(topic, keyed, compression_type=codec, linger_ms=1000)
    wait_until(lambda: len(env.read(topic)) == 100, TIMEOUT, "the compaction")
    assert_consumers_receive(env, topic, codec, VALUES[100:])


@pytest.mark.slow
def test_size_limit_applies_to_a_compressed_batch_as_in_kafka(env):
    def error_of(topic, value, codec="zstd"):
        (report,) = env.kafka_produce(topic, [{"value": value}], compression_type=codec)
        return report.error() and report.error().name()

    limit, value = {"max.message.bytes": 2000}, json.dumps({"text": "a" * 50_000}).encode()
    topic = env.topic(config=limit)
    assert error_of(topic, value) is None
    assert error_of(topic, value, codec="none") == "MSG_SIZE_TOO_LARGE"
    assert error_of(topic, random.randbytes(3000) + value) == "MSG_SIZE_TOO_LARGE"
    assert_consumers_receive(env, topic, "zstd", [value])
    assert [record.value for record in env.read(topic)] == [value]

    assert error_of(env.topic(config={"max.message.bytes": 500}), b"a" * 600) is None
    assert error_of(env.topic(config={**limit, "compression.type": "uncompressed"}), value) == "MSG_SIZE_TOO_LARGE"
    assert error_of(env.topic(config=limit, schema=pa.schema({"text": pa.string()})), value) == "MSG_SIZE_TOO_LARGE"
