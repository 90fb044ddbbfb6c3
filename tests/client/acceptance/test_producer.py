"""Producing records and tables."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, time, timedelta
from time import sleep

import pyarrow as pa
import pytest
from murmurhash2 import murmurhash2

from rayqueue import errors
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, numbers, take


def kafka_partition(key: bytes, partitions: int) -> int:
    """Kafka's default partitioner, computed with an independent implementation of the hash."""
    return (murmurhash2(key, 0x9747B28C) & 0x7FFFFFFF) % partitions


def read_segments(env: Env, topic: str) -> pa.Table:
    """Reads partition 0 from the broker's files with plain pyarrow."""
    return pa.concat_tables(pa.ipc.open_stream(path).read_all() for path in env.cluster.segment_files(0, topic))


def assert_futures_match_the_log(env: Env, topic: str, futures: list) -> None:
    """Checks that record n is stored exactly once, where future n reports it, and in the order of production."""
    messages = env.read(topic)
    stored = dict(zip([(m.partition, m.offset) for m in messages], numbers(messages), strict=True))
    results = [future.result(TIMEOUT) for future in futures]
    assert stored == {(result.partition, result.offset): number for number, result in enumerate(results)}
    for partition in {result.partition for result in results}:
        offsets = [result.offset for result in results if result.partition == partition]
        assert offsets == sorted(offsets)


def test_futures_report_where_each_record_is_stored(env: Env):
    topic, producer = env.topic(3), env.producer(linger_ms=2)
    keys = [None if number % 4 == 0 else b"k%d" % (number % 9) for number in range(3000)]
    futures = [producer.produce(topic, b"%d" % number, key) for number, key in enumerate(keys)]
    assert producer.flush(TIMEOUT) == 0
    assert_futures_match_the_log(env, topic, futures)
    for key, future in zip(keys, futures, strict=True):
        assert key is None or future.result(0).partition == kafka_partition(key, 3)


def test_segments_are_plain_arrow_streams_with_all_fields(env: Env):
    topic = env.topic()
    result = env.producer().produce(topic, "v", "k", headers={"h": b"\0"}, timestamp=1_357_000_000_123).result(TIMEOUT)
    assert result == (topic, 0, 0, 1_357_000_000_123)
    (row,) = read_segments(env, topic).to_pylist()
    assert (row["key"], row["value"], row["headers"]) == (b"k", b"v", [("h", b"\0")])
    assert round(row["timestamp"].timestamp() * 1000) == 1_357_000_000_123


def test_delivery_callback_is_called_for_every_record(env: Env):
    topic, producer, delivered = env.topic(), env.producer(), []
    for _ in range(10):
        producer.produce(topic, b"v", on_delivery=lambda error, record: delivered.append((error, record.offset)))
    assert producer.flush(TIMEOUT) == 0
    assert delivered == [(None, offset) for offset in range(10)]


def test_log_append_time_replaces_the_producers_timestamp(env: Env):
    topic = env.topic(config={"message.timestamp.type": "LogAppendTime"})
    result = env.producer().produce(topic, b"v", timestamp=1_357_000_000_000).result(TIMEOUT)
    assert env.read(topic)[0].timestamp == result.timestamp > 1_700_000_000_000


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["none", "lz4", "zstd"])
def test_compressed_batches_are_stored_compressed(env: Env, codec):
    topic, value = env.topic(), b"same" * 1000
    env.producer(compression_type=codec).produce_batch(topic, [{"value": value}] * 100).result(TIMEOUT)
    assert [message.value for message in env.read(topic)] == [value] * 100
    assert (env.partition(topic).size < 100_000) == (codec != "none")


def test_typed_columns_round_trip_as_tables_and_as_rows(env: Env):
    table = pa.table(
        {
            "int8": pa.array([1, -1, None], pa.int8()),
            "uint64": pa.array([2**64 - 1, 0, None], pa.uint64()),
            "float32": pa.array([0.5, None, -1], pa.float32()),
            "string": ["a", "é", None],
            "binary": [b"", b"\xff", None],
            "instant": pa.array([1, 2, None], pa.timestamp("us", tz="UTC")),
            "list": pa.array([[1, 2], [], None], pa.list_(pa.int32())),
            "bool": [True, False, None],
            "date": pa.array([1, 2, None], pa.date32()),
            "struct": [{"x": 1}, {"x": None}, None],
        }
    )
    topic, producer = env.topic(schema=table.schema), env.producer()
    assert producer.produce_batch(topic, table).result(TIMEOUT) == [(0, 0, 3)]
    for row in table.to_pylist():
        producer.produce(topic, row).result(TIMEOUT)
    assert read_segments(env, topic).select(table.column_names) == pa.concat_tables([table, table])


def test_consumed_values_can_be_produced_again(env: Env):
    columns = {
        "map": (pa.map_(pa.string(), pa.map_(pa.int8(), pa.list_(pa.float64()))), {"a": {3: [0.5, None]}}),
        "struct": (pa.struct([("at", pa.timestamp("ms", "UTC"))]), {"at": datetime(2013, 1, 1, tzinfo=UTC)}),
        "duration": (pa.duration("ms"), timedelta(milliseconds=5)),
        "time": (pa.time32("s"), time(1, 2, 3)),
        "local": (pa.timestamp("us"), datetime(2013, 1, 1, 2, 3, 4, 5)),
    }
    topic, producer = env.topic(schema=pa.schema({name: kind for name, (kind, _) in columns.items()})), env.producer()
    producer.produce(topic, {name: value for name, (_, value) in columns.items()}).result(TIMEOUT)
    consumed = env.read(topic)[0].value
    producer.produce(topic, consumed).result(TIMEOUT)
    producer.produce_batch(topic, [consumed]).result(TIMEOUT)
    assert [message.value for message in env.read(topic)] == [consumed] * 3


def test_typed_rows_are_routed_by_the_partition_by_column(env: Env):
    schema = pa.schema([("tail", pa.string()), ("carrier", pa.string())])
    topic, producer = env.topic(4, schema=schema, key_column="tail", config={"partition.by": "carrier"}), env.producer()
    rows = [{"tail": f"N{number}", "carrier": f"C{number % 5}"} for number in range(100)]
    producer.produce_batch(topic, rows[:50])
    for row in rows[50:]:
        producer.produce(topic, row)
    assert producer.flush(TIMEOUT) == 0
    messages = env.read(topic)
    assert len(messages) == 100
    assert all(m.partition == kafka_partition(m.value["carrier"].encode(), 4) for m in messages)


@pytest.mark.slow
def test_invalid_records_raise_and_the_producer_continues(env: Env):
    plain, typed = env.topic(config={"max.message.bytes": 1000}), env.topic(schema=pa.schema([("n", pa.int32())]))
    producer = env.producer()
    for error, arguments in [
        (errors.UnknownTopicOrPartition, {"topic": "no-such-topic", "value": b"v"}),
        (errors.UnknownTopicOrPartition, {"topic": plain, "value": b"v", "partition": 1}),
        (errors.InvalidTopic, {"topic": "no/such", "value": b"v"}),
        (errors.RecordTooLarge, {"topic": plain, "value": b"x" * 2000}),
        (errors.SerializationError, {"topic": plain, "value": object()}),
        (errors.SchemaMismatch, {"topic": typed, "value": {"n": 2**40}}),
    ]:
        with pytest.raises(error):
            producer.produce(**arguments).result(TIMEOUT)
    with pytest.raises(errors.SchemaMismatch):
        producer.produce_batch(typed, pa.table({"n": ["x"]}))
    assert producer.produce(plain, b"x" * 900).result(TIMEOUT).offset == 0
    assert producer.produce(typed, {"n": 1}).result(TIMEOUT).offset == 0


@pytest.mark.slow
def test_topic_is_created_automatically_if_enabled(start_cluster):
    env = start_cluster(config={"auto.create.topics.enable": True, "num.partitions": 3})
    env.producer().produce("new", b"v").result(TIMEOUT)
    assert len(env.admin.describe_topic("new").partitions) == 3


@pytest.mark.slow
def test_threads_share_a_producer_and_keep_their_order(env: Env):
    topic, producer = env.topic(4), env.producer(linger_ms=1)

    def produce_records(key: bytes) -> None:
        for number in range(1000):
            producer.produce(topic, b"%d" % number, key)

    def produce_tables(key: bytes) -> None:
        for first in range(0, 1000, 50):
            producer.produce_batch(topic, [{"key": key, "value": b"%d" % n} for n in range(first, first + 50)])

    work = {b"a": produce_records, b"b": produce_records, b"c": produce_records, b"d": produce_tables}
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda key: work[key](key), work))
    assert producer.flush(TIMEOUT) == 0
    messages = env.read(topic)
    for key in work:
        assert numbers([message for message in messages if message.key == key]) == list(range(1000))


@pytest.mark.slow
def test_broker_restarts_lose_and_duplicate_no_pending_record(single: Env):
    topic, producer, futures = single.topic(2), single.producer(linger_ms=1), []

    def produce(count: int) -> None:
        for _ in range(count):
            futures.append(producer.produce(topic, b"%d" % len(futures)))

    for _ in range(3):
        produce(2000)
        futures[-2000].result(TIMEOUT)
        single.cluster.stop_replica(0)
        produce(500)
        single.cluster.start_replica(0)
    assert producer.flush(TIMEOUT) == 0
    assert_futures_match_the_log(single, topic, futures)


@pytest.mark.slow
def test_close_counts_and_fails_undelivered_records(single: Env):
    topic, producer = single.topic(), single.producer()
    producer.produce(topic, b"0").result(TIMEOUT)
    single.cluster.stop_replica(0)
    futures = [producer.produce(topic, b"v") for _ in range(3)]
    assert producer.flush(0.1) == 3
    assert producer.close(0) == 3
    assert all(isinstance(future.exception(TIMEOUT), errors.RayQueueError) for future in futures)


def test_producing_to_a_deleted_topic_fails(env: Env):
    topic, producer = env.topic(), env.producer()
    producer.produce(topic, b"v").result(TIMEOUT)
    env.admin.delete_topic(topic)
    with pytest.raises(errors.UnknownTopicOrPartition):
        producer.produce(topic, b"v").result(TIMEOUT)


@pytest.mark.slow
def test_producer_notices_changed_and_recreated_topics(env: Env):
    topic, producer = env.topic(config={"max.message.bytes": 1000}), env.producer()

    def is_accepted(value) -> bool:
        try:
            producer.produce(topic, value).result(TIMEOUT)
        except errors.RayQueueError:
            return False
        return True

    assert not is_accepted(b"x" * 2000)
    env.admin.alter_topic_config(topic, {"max.message.bytes": 10_000})
    wait_until(lambda: is_accepted(b"x" * 2000))
    env.admin.delete_topic(topic)
    env.admin.create_topic(topic)
    assert producer.produce(topic, b"first").result(TIMEOUT).offset == 0
    env.admin.delete_topic(topic)
    env.admin.create_topic(topic, schema=pa.schema([("number", pa.int64())]))
    wait_until(lambda: is_accepted({"number": 1}))
    assert [message.value for message in env.read(topic)] == [{"number": 1}]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "last_line"), [("linger_ms=60_000", "pass"), ("acks=0", "pass"), ("acks=0", "producer.close()")]
)
def test_pending_records_are_delivered_when_the_process_exits(env: Env, settings, last_line):
    topic = env.topic()
    script = f"""
import rayqueue
producer = rayqueue.Producer(bootstrap_servers={env.servers!r}, {settings})
for number in range(2000):
    producer.produce({topic!r}, b"%d" % number)
{last_line}
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=TIMEOUT)
    assert numbers(take(env.consumer(topic), 2000)) == list(range(2000))


@pytest.mark.slow
def test_only_a_delivery_timeout_leaves_the_outcome_unknown(replicated: Env):
    topic = replicated.topic(config={"min.insync.replicas": 3})
    follower = replicated.followers(topic)[0]
    producer = replicated.producer(retries=0, enable_idempotence=False)
    producer.produce(topic, b"0").result(TIMEOUT)
    with replicated.cluster.hanging_disk(follower):
        # The leader appends the record, and rejects it when the follower has left the ISR.
        assert isinstance(producer.produce(topic, b"1").exception(TIMEOUT), errors.DeliveryTimeout)
        assert type(producer.produce(topic, b"2").exception(TIMEOUT)) is errors.NotEnoughReplicas
    replicated.wait_for_isr(topic)
    replicated.fill(topic, 1, start=3)
    assert replicated.read_numbers(topic) == [0, 1, 3]


@pytest.mark.slow
def test_producer_continues_after_the_leader_has_forgotten_it(start_cluster):
    env = start_cluster(config={"producer.id.expiration.ms": 50, "log.retention.check.interval.ms": 10})
    topic = env.topic()
    producer = env.producer()
    for number in range(20):
        producer.produce_batch(topic, pa.table({"value": [b"%d" % number]}))
        if number % 5 == 4:
            assert producer.flush(TIMEOUT) == 0
            sleep(0.2)  # The producer expires.
    assert env.read_numbers(topic) == list(range(20))
