"""A consumer that is created with `columns` receives only those, and returns the same rows as any other."""

from __future__ import annotations

import asyncio
import os
from typing import Any

import confluent_kafka
import pyarrow as pa
import pytest

from rayqueue import TopicPartition, aio, errors
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, unique_name
from tests.support.tiering_support import TIERED, wait_until_only_remote

IMAGE_BYTES = 50_000
IMAGES = pa.schema({"id": pa.int64(), "image": pa.binary(), "label": pa.string()})


def images(start: int = 0, count: int = 4, size: int = IMAGE_BYTES) -> pa.Table:
    rows = [{"id": n, "image": os.urandom(size), "label": f"é{n}"} for n in range(start, start + count)]
    return pa.Table.from_pylist(rows, IMAGES)


def image_topic(env: Env, **options: Any) -> str:
    """Creates a topic with three batches of four images."""
    topic = env.topic(schema=IMAGES, **options)
    for start in (0, 4, 8):
        env.write_table(topic, images(start))
    return topic


def received_bytes(consumer: Any) -> int:
    return consumer.metrics()["bytes-consumed-total"]


def read_rest(consumer: Any, **options: Any) -> pa.Table:
    return pa.concat_tables(consumer.iter_batches(stop_at="latest", **options))


def read_pruned(env: Env, topic: str, columns: list[str]) -> dict[str, list[Any]]:
    """Reads some columns. Checks that no image has arrived, and that whole batches give the same table."""
    consumer = env.consumer(topic, columns=columns, mapped_reads=False)
    table = read_rest(consumer)
    table.validate(full=True)
    assert 0 < received_bytes(consumer) < IMAGE_BYTES / 2
    assert table == read_rest(env.consumer(topic), columns=columns)
    return table.to_pydict()


@pytest.mark.parametrize("compression", ["none", "lz4", "zstd"])
def test_each_column_arrives_without_the_others(env: Env, compression):
    table = images().add_column(0, "boxes", pa.array([[{"x": 1.0, "tags": ["a"]}], None, [], [None]]))
    table = table.append_column("valid", pa.array([True, None, False, True]))
    topic = env.topic(schema=table.schema, key_column="id")
    producer = env.producer(compression_type=compression)
    producer.produce_batch(topic, table).result(TIMEOUT)
    producer.produce(topic, table.to_pylist()[0], headers={"camera": b"1"}).result(TIMEOUT)
    for name in ("boxes", "label", "valid", "key", "headers", "offset", "timestamp"):
        assert len(read_pruned(env, topic, [name])[name]) == 5


def test_append_time_replaces_the_timestamps(env: Env):
    topic = env.topic(schema=IMAGES, config={"message.timestamp.type": "LogAppendTime"})
    env.default_producer.produce(topic, images().to_pylist()[0], timestamp=1).result(TIMEOUT)
    assert read_pruned(env, topic, ["timestamp"])["timestamp"][0].year > 1970


@pytest.mark.parametrize(("column", "size"), [("image", IMAGE_BYTES), ("label", 1000)])
def test_batches_stay_whole_if_little_would_be_saved(env: Env, column, size):
    topic = env.topic(schema=IMAGES)
    env.write_table(topic, images(size=size).set_column(2, "label", pa.array(["x" * (size // 4)] * 4)))
    selecting = env.consumer(topic, columns=[column], mapped_reads=False)
    ordinary = env.consumer(topic, mapped_reads=False)
    assert read_rest(selecting) == read_rest(ordinary, columns=[column])
    assert received_bytes(selecting) == received_bytes(ordinary)


def test_consumer_at_the_tail_receives_large_and_small_batches(env: Env, mapped_reads):
    topic = env.topic(schema=IMAGES)
    consumer = env.consumer(topic, columns=["id"], mapped_reads=mapped_reads)
    for number, size in enumerate([1, IMAGE_BYTES, 1, 20_000, IMAGE_BYTES]):
        env.write_table(topic, images(number, 1, size))
        assert consumer.consume_arrow(timeout=TIMEOUT).to_pydict() == {"id": [number]}
    assert mapped_reads or received_bytes(consumer) < 20_000


def test_asyncio_consumer_receives_only_its_columns(env: Env):
    async def read(topic: str) -> None:
        settings = {"bootstrap_servers": env.servers, "auto_offset_reset": "earliest"}
        async with aio.Consumer(topic, columns=["id"], **settings) as consumer:
            assert (await consumer.consume_arrow(2, TIMEOUT)).to_pydict() == {"id": [0, 1]}
            assert received_bytes(consumer) < IMAGE_BYTES

    asyncio.run(read(image_topic(env)))


def test_call_can_select_only_from_the_columns_of_the_consumer(env: Env):
    topic = image_topic(env)
    consumer = env.consumer(topic, columns=["label", "id"], mapped_reads=False)
    assert consumer.consume_arrow(1, TIMEOUT, ["id"]).to_pydict() == {"id": [0]}
    with pytest.raises(errors.ConfigError):
        consumer.consume_arrow(columns=["image"])
    with pytest.raises(errors.ConfigError):
        consumer.poll(TIMEOUT)
    assert read_rest(consumer)["id"].to_pylist() == list(range(1, 12))
    assert consumer.consume_arrow(timeout=0).column_names == ["label", "id"]
    with pytest.raises(errors.SchemaMismatch):
        env.consumer(topic, columns=["unknown"], mapped_reads=False).consume_arrow(timeout=TIMEOUT)


def test_columns_are_found_in_every_schema_version(env: Env):
    topic = image_topic(env)
    env.admin.alter_topic_schema(topic, drop=["id"], rename={"label": "name"}, add={"score": pa.int32()})
    env.producer().produce(topic, {"image": bytes(IMAGE_BYTES), "name": "new", "score": 7}).result(TIMEOUT)
    env.admin.alter_topic_schema(topic, widen={"score": pa.int64()})
    assert read_pruned(env, topic, ["score"])["score"] == [None] * 12 + [7]
    for name in ("name", "label"):
        assert read_pruned(env, topic, [name])[name][-2:] == ["é11", "new"]


def test_running_consumer_follows_a_name_to_a_new_column(env: Env):
    topic = env.topic(schema=IMAGES)
    env.write_table(topic, images(0, 1))
    consumer = env.consumer(topic, columns=["label"], mapped_reads=False)
    assert consumer.consume_arrow(timeout=TIMEOUT).to_pydict() == {"label": ["é0"]}
    env.admin.alter_topic_schema(topic, drop=["label"])
    env.admin.alter_topic_schema(topic, add={"label": pa.string()})
    env.producer().produce_batch(topic, images(1, 1)).result(TIMEOUT)
    assert consumer.consume_arrow(timeout=TIMEOUT).to_pydict() == {"label": ["é1"]}
    assert received_bytes(consumer) < IMAGE_BYTES


def test_aborted_records_are_skipped(env: Env):
    topic = env.topic(schema=IMAGES)
    producer = env.producer(transactional_id=unique_name("writer"))
    producer.init_transactions()
    for number, end in enumerate([producer.commit_transaction, producer.abort_transaction] * 2):
        producer.begin_transaction()
        producer.produce_batch(topic, images(2 * number, 2)).result(TIMEOUT)
        end()
    assert read_pruned(env, topic, ["id"]) == {"id": [0, 1, 4, 5]}


def test_compacted_batches_keep_their_offsets_and_tombstones(start_cluster):
    env = start_cluster(config={"log.retention.check.interval.ms": 50})
    config = {"cleanup.policy": "compact", "segment.bytes": 8192, "min.cleanable.dirty.ratio": 0}
    topic = image_topic(env, key_column="id", config=config)
    producer = env.producer(linger_ms=10_000)
    producer.produce(topic, None, key=1)
    producer.produce(topic, images(6).to_pylist()[0])
    producer.flush(TIMEOUT)
    env.write_table(topic, images(12, 1))
    wait_until(lambda: len(env.read(topic)) == 13, TIMEOUT, "the compaction")
    columns = read_pruned(env, topic, ["offset", "key", "tombstone"])
    assert columns["offset"] == [0, 2, 3, 4, 5, *range(7, 15)]
    assert columns["tombstone"][-3:] == [True, False, False]


def test_records_from_the_object_store_arrive_without_the_other_columns(start_tiered):
    env = start_tiered()
    topic = image_topic(env, config=TIERED)
    wait_until_only_remote(env, topic)
    assert read_pruned(env, topic, ["id"]) == {"id": list(range(12))}


@pytest.mark.parametrize("compression", ["none", "gzip"])
@pytest.mark.parametrize("schema", [None, {"id": int, "text": str}], ids=["untyped", "typed"])
def test_records_of_a_kafka_producer(env: Env, schema, compression):
    topic = env.topic(schema=schema)
    producer = confluent_kafka.Producer({"bootstrap.servers": env.servers, "compression.type": compression})
    producer.produce(topic, f'{{"id": 7, "text": "{os.urandom(IMAGE_BYTES).hex()}"}}', b"k")
    assert producer.flush(TIMEOUT) == 0
    assert read_pruned(env, topic, ["key"]) == {"key": [b"k"]}
    decoding = env.consumer(topic, columns=["id"], value_format="json", mapped_reads=False)
    assert read_rest(decoding).to_pydict() == {"id": [7]}


def test_corruption_of_the_only_copy_is_raised_after_the_records_before_it(single: Env):
    topic = image_topic(single)
    single.cluster.corrupt_record(0, topic, offset=5)
    consumer = single.consumer(topic, columns=["id"], mapped_reads=False)
    assert consumer.consume_arrow(4, TIMEOUT).to_pydict() == {"id": [0, 1, 2, 3]}
    with pytest.raises(errors.CorruptRecord) as raised:
        consumer.consume_arrow(timeout=TIMEOUT)
    assert raised.value.offset == 4
    consumer.seek(TopicPartition(topic, 0, 8))
    assert read_rest(consumer).to_pydict() == {"id": [8, 9, 10, 11]}
