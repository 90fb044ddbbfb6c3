"""Every reader returns the same records in few chunks, regardless of the batches in which they were written."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import closing
from random import Random

import pyarrow as pa
import pytest

from rayqueue import ShareConsumer, TopicPartition
from rayqueue.common.format import codec
from rayqueue.pipelines.datasets.reader import RangeReader
from rayqueue.pipelines.datasets.topic_range import TopicRange
from rayqueue.testing import wait_until
from tests.server.kafka.support import KafkaEnv
from tests.support.env import TIMEOUT, Env, take, unique_name
from tests.support.generated_values import assert_same_values, generate_table
from tests.support.seeds import seeded_random
from tests.support.tiering_support import TIERED, read_with_kafka, wait_until_only_remote

EVENT = {"id": 1, "city": "Zürich", "paid": True, "tags": ["a", "bc"]}
EVENT_SCHEMA = pa.Table.from_pylist([EVENT]).schema


@pytest.fixture(params=["plain", "compiled"])
def joiner(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the clients and the servers of this process join the batches of typed topics with one implementation."""
    if request.param == "plain":
        monkeypatch.setattr(codec, "batch_joiner", codec.plain.batch_joiner)
    elif codec.NAME != "compiled":
        pytest.skip("The extension is not in use.")


def write_randomly(env: Env, topic: str, table: pa.Table, random: Random) -> None:
    """Writes the rows in their order, in random batches and transactions, among rows that are aborted."""
    committing, aborting = transactional = [env.producer(transactional_id=unique_name("x")) for _ in range(2)]
    for producer in transactional:
        producer.init_transactions()
        producer.begin_transaction()
    producers = [*transactional, env.producer(), env.producer(compression_type="zstd")]
    endings = {committing: committing.commit_transaction, aborting: aborting.abort_transaction}
    start = 0
    while start < table.num_rows:
        producer = random.choice(producers)
        count = random.choice([1, 1, 1, 2, 9])
        producer.produce_batch(topic, table.slice(start, count)).result(TIMEOUT)
        start += 0 if producer is aborting else count
        if producer in endings and random.random() < 0.6:
            endings[producer]()
            producer.begin_transaction()
    for end in endings.values():
        end()
    wait_until(lambda: env.admin.describe_topic(topic).records == table.num_rows, TIMEOUT)


def read_table(env: Env, topic: str, max_records: int | None = None, **settings) -> pa.Table:
    with env.consumer(topic, stop_at="latest", **settings) as consumer:
        return pa.concat_tables(consumer.iter_batches(max_records=max_records))


def read_shared(env: Env, topic: str, rows: int) -> pa.Table:
    group = unique_name("g")
    env.admin.alter_group_config(group, {"share.auto.offset.reset": "earliest"})
    tables = []
    with ShareConsumer(topic, group_id=group, bootstrap_servers=env.servers) as consumer:
        while sum(map(len, tables)) < rows:
            tables.append(consumer.consume_arrow(1000, timeout=TIMEOUT))
            assert tables[-1]["timestamp"].num_chunks == 1
    return pa.concat_tables(tables)


def read_range(env: Env, topic: str) -> pa.Table:
    """Reads a topic as a task of Ray Data, a worker of Ray Train and the console do."""
    with closing(RangeReader({"bootstrap.servers": env.servers})) as reader:
        return pa.concat_tables(reader.read(TopicRange(topic, {0: [(0, env.partition(topic).end_offset)]})))


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 5))])
def test_every_kind_of_read_returns_the_same_records(start_tiered: Callable[..., Env], joiner, seed):
    env, random = start_tiered(), seeded_random(seed)
    table = generate_table(random, 5, 60)
    control, topic = env.topic(schema=table.schema), env.topic(schema=table.schema)
    env.write_table(control, table)
    write_randomly(env, topic, table, random)
    expected = read_table(env, control).select(table.column_names)
    positions = read_table(env, topic, columns=["offset", "timestamp"])

    def check(found: pa.Table, max_chunks: int = 1) -> None:
        names = [name for name in table.column_names if name in found.column_names]
        assert_same_values(found.select(names), expected.select(names))
        assert found.select(positions.column_names).equals(positions)
        assert found["timestamp"].num_chunks <= max_chunks

    def check_all_readers() -> None:
        for mapped in (True, False):
            check(read_table(env, topic, mapped_reads=mapped))
            check(read_table(env, topic, 7, mapped_reads=mapped, check_crcs=False), max_chunks=9)
            columns = [*{"id", *random.sample(table.column_names, 2)}, *positions.column_names]
            check(read_table(env, topic, mapped_reads=mapped, columns=columns))
        check(read_range(env, topic))
        check(read_shared(env, topic, table.num_rows), max_chunks=3)
        assert [one.offset for one in env.read(topic)] == positions["offset"].to_pylist()

    check_all_readers()
    # The Kafka port does not join batches, so it is an independent witness for the offsets.
    assert [one.offset() for one in read_with_kafka(env, topic, table.num_rows)] == positions["offset"].to_pylist()
    env.admin.alter_topic_config(topic, TIERED)
    wait_until_only_remote(env, topic)
    check_all_readers()


def write_singly(env: Env, topic: str, count: int, **settings) -> None:
    with env.producer(**settings) as producer:
        for number in range(count):
            producer.produce(topic, EVENT | {"id": number}).result(TIMEOUT)


def test_events_that_arrive_one_by_one_are_joined(env: Env, mapped_reads: bool):
    topic = env.topic(schema=EVENT_SCHEMA)
    consumer = env.consumer(topic, mapped_reads=mapped_reads)
    write_singly(env, topic, 1)
    take(consumer, 1)
    write_singly(env, topic, 20)
    table = pa.concat_tables(consumer.iter_batches(stop_at="latest"))
    assert table["id"].to_pylist() == list(range(20)) and table["id"].num_chunks <= 3


def test_each_schema_version_is_joined(env: Env, joiner):
    topic = env.topic(schema=EVENT_SCHEMA)
    write_singly(env, topic, 5)
    env.admin.alter_topic_schema(topic, add={"tip": pa.float64()}, rename={"city": "town"})
    write_singly(env, topic, 5)
    table = read_table(env, topic)
    assert table["town"].num_chunks == 2 and table["tip"].null_count == 10
    assert [one.value["town"] for one in env.read(topic)] == ["Zürich"] * 10


@pytest.mark.blocking_only
@pytest.mark.skipif(codec.NAME != "compiled", reason="The extension is not in use.")
def test_no_python_code_runs_for_each_batch(shared_cluster, mapped_reads: bool):
    def count_line(frame, event, argument):
        nonlocal lines
        lines += 1
        return count_line

    batches, lines = 5000, 0
    with closing(KafkaEnv(shared_cluster)) as env:
        topic = env.topic(schema=EVENT_SCHEMA)
        env.kafka_produce(topic, [{"value": b'{"id": 1}'}] * batches, batch_num_messages=1, enable_idempotence=False)
        consumer = env.consumer(topic, mapped_reads=mapped_reads)
        consumer.consume_arrow(1, timeout=TIMEOUT)
        consumer.seek(TopicPartition(topic, 0, 0))
        rows, tracer = 0, sys.gettrace()
        sys.settrace(count_line)
        try:
            while rows < batches:
                rows += consumer.consume_arrow(timeout=TIMEOUT).num_rows
        finally:
            sys.settrace(tracer)
    assert lines < 3 * batches  # Each fetch takes several hundred lines, and the first fetches are small.


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["lz4", "zstd"])
def test_compression_never_makes_a_small_batch_larger(shared_cluster, compression):
    def stored_size(value: bytes, compression: str) -> int:
        topic = env.topic(config={"compression.type": compression})
        env.default_producer.produce(topic, value).result(TIMEOUT)
        env.kafka_produce(topic, [{"value": value}])
        assert [one.value for one in env.read(topic)] == [value] * 2
        return len(env.stored_bytes(0, topic))

    with closing(KafkaEnv(shared_cluster)) as env:
        for value in (b"event", Random(0).randbytes(5000)):
            assert stored_size(value, compression) == stored_size(value, "none")
        assert stored_size(bytes(5000), compression) < 5000
