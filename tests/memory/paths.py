"""Each path of records, queues and transactions frees its objects without the garbage collector.

The actors run the collector only after about two thousand requests. A reference cycle therefore keeps the records of
that many requests in memory. The cluster runs in this process, so these tests cover the clients as well.

`test_reference_cycles.py` runs this file in its own process. To run one path, pass this file to pytest.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import json
import os
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, suppress

import confluent_kafka
import pyarrow as pa
import pytest

from rayqueue import Empty, Full, Queue, ShareConsumer, aio
from rayqueue.testing import InProcessCluster, wait_until
from tests.server.kafka.support import KafkaEnv, build_batch, replace_payload
from tests.support.env import TIMEOUT, unique_name

ROUNDS = 5
# A request with this value is converted and validated on another thread.
LARGE_VALUE = os.urandom(600_000)
SCHEMA = pa.schema([("id", pa.int64()), ("text", pa.string())])

Round = Callable[[], None]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    """Three brokers, so that each write also passes through the followers."""
    config = {"retention.ms": -1, "offsets.topic.num.partitions": 1, "group.consumer.heartbeat.interval.ms": 200}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), brokers=3, config=config) as cluster:
        yield cluster


@pytest.fixture
def env(cluster: InProcessCluster) -> Iterator[KafkaEnv]:
    with closing(KafkaEnv(cluster)) as env:
        yield env


def cyclic_garbage(run_round: Round) -> Counter[str]:
    """Runs `ROUNDS` rounds without the garbage collector, and counts the objects that only it can free, by type."""
    gc.collect()
    gc.disable()
    try:
        for _ in range(ROUNDS):
            run_round()
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        return Counter(getattr(item, "__qualname__", type(item).__qualname__) for item in gc.garbage)
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()


def assert_no_cycles(run_round: Round) -> None:
    """Fails if a round leaves a reference cycle.

    Opening a connection or importing a module can leave cycles once, and that can also happen in the background. A
    cycle on the path of a request appears in every measurement, so one measurement without any garbage is enough.
    """
    run_round()
    for _ in range(3):
        garbage = cyclic_garbage(run_round)
        if not garbage:
            return
    pytest.fail(f"{ROUNDS} rounds left these objects in reference cycles: {dict(garbage)}")


def test_measurement_finds_a_cycle():
    def leak() -> None:
        cycle: list[object] = []
        cycle.append(cycle)

    assert cyclic_garbage(leak)["list"] >= ROUNDS


def kafka_poll(consumer: confluent_kafka.Consumer) -> confluent_kafka.Message:
    message = consumer.poll(TIMEOUT)
    assert message is not None and message.error() is None
    return message


# Records


@pytest.mark.parametrize("value", [b"small", LARGE_VALUE], ids=["small", "large"])
@pytest.mark.parametrize("mapped_reads", [True, False], ids=["mapped", "streamed"])
def test_native_records(env, value, mapped_reads):
    topic = env.topic()
    producer = env.producer()
    consumer = env.consumer(topic, group_id=unique_name("g"), mapped_reads=mapped_reads)

    def run_round() -> None:
        producer.produce(topic, value, b"key", headers=[("name", b"value")], on_delivery=lambda *_: None)
        assert producer.flush(TIMEOUT) == 0
        assert consumer.poll(TIMEOUT).value == value
        consumer.commit()

    assert_no_cycles(run_round)


def test_native_tables(env):
    topic = env.topic(partitions=2, schema=SCHEMA)
    table = pa.table({"id": [1, 2], "text": ["a", "b"]}, SCHEMA)
    producer, tables = env.producer(compression_type="zstd"), env.consumer(topic).iter_batches()

    def run_round() -> None:
        producer.produce_batch(topic, table, partition=1).result(TIMEOUT)
        assert next(tables).num_rows == 2

    assert_no_cycles(run_round)


def test_asyncio_records(env):
    topic = env.topic()

    async def create_clients() -> tuple[aio.Producer, aio.Consumer]:
        settings = {"bootstrap_servers": env.servers}
        return aio.Producer(**settings), aio.Consumer(topic, auto_offset_reset="earliest", **settings)

    async def exchange_record() -> None:
        await (await producer.produce(topic, b"value"))
        assert (await consumer.poll(TIMEOUT)).value == b"value"

    with closing(asyncio.new_event_loop()) as loop:
        producer, consumer = loop.run_until_complete(create_clients())
        try:
            assert_no_cycles(lambda: loop.run_until_complete(exchange_record()))
        finally:
            loop.run_until_complete(producer.close())
            loop.run_until_complete(consumer.close())


@pytest.mark.parametrize(
    ("value", "schema", "settings"),
    [
        (b"small", None, {}),
        (b"small", None, {"acks": 0, "enable_idempotence": False}),
        (LARGE_VALUE, None, {}),
        (bytes(10_000), None, {"compression_type": "zstd"}),
        (json.dumps({"id": 1, "text": "a"}).encode(), SCHEMA, {}),
    ],
    ids=["small", "without acks", "large", "compressed", "typed"],
)
def test_kafka_records(env, value, schema, settings):
    topic = env.topic(schema=schema)
    producer, consumer = env.kafka_producer(linger_ms=0, **settings), env.kafka_consumer(group_protocol="consumer")
    consumer.subscribe([topic])

    def run_round() -> None:
        producer.produce(topic, value)
        consumer.commit(kafka_poll(consumer), asynchronous=False)

    assert_no_cycles(run_round)


@pytest.mark.parametrize(
    "batch",
    [
        replace_payload(build_batch([b"{}"]), b"\xff" * 20),
        build_batch([b"This is not JSON."]),
        build_batch([b"{}"], timestamp=2**50),
        build_batch([b"{}"], producer=(7, 0, 0), transactional=True),
    ],
    ids=["corrupt", "wrong schema", "future timestamp", "no transactional id"],
)
def test_rejected_kafka_records(env, batch):
    topic = env.topic(schema=SCHEMA)
    connection = env.connect_to_leader(topic)

    def run_round() -> None:
        assert connection.produce(topic, batch)["error_code"]

    assert_no_cycles(run_round)


def test_rescued_kafka_records(env):
    topic = env.topic(schema=SCHEMA, config={"schema.validation": "lenient"})
    connection, batch = env.connect_to_leader(topic), build_batch([b'{"id": "text"}', b"This is not JSON."])

    def run_round() -> None:
        assert not connection.produce(topic, batch)["error_code"]

    assert_no_cycles(run_round)


# Queues


@pytest.fixture
def queue(env: KafkaEnv) -> Queue:
    return Queue(name=unique_name("q"), max_deliveries=2, retry_delay=0, bootstrap_servers=env.servers)


def test_queue_put_and_get(queue):
    def run_round() -> None:
        queue.put(LARGE_VALUE)
        assert queue.get(timeout=TIMEOUT) == LARGE_VALUE

    assert_no_cycles(run_round)


def test_queue_tasks_with_retries_and_dead_letters(queue):
    dead_letters = queue.dead_letters

    def run_round() -> None:
        queue.put("succeeds")
        queue.receive(timeout=TIMEOUT).acknowledge()
        queue.put("fails")
        for _ in range(2):
            with suppress(ValueError), queue.receive(timeout=TIMEOUT):
                raise ValueError("The task has failed.")
        assert dead_letters.get(timeout=TIMEOUT) == "fails"

    assert_no_cycles(run_round)


def test_queue_that_is_empty_or_full(env):
    queue = Queue(maxsize=1, bootstrap_servers=env.servers)

    def run_round() -> None:
        with suppress(Empty):
            pytest.fail(f"The empty queue returned {queue.get_nowait()!r}.")
        queue.put(1)
        with suppress(Full):
            queue.put_nowait(2)
        assert queue.get(timeout=TIMEOUT) == 1

    assert_no_cycles(run_round)


@pytest.fixture
def share_group(env: KafkaEnv) -> str:
    group = unique_name("share")
    env.admin.alter_group_config(group, {"share.auto.offset.reset": "earliest"})
    return group


def test_native_share_consumer(env, share_group):
    topic, producer = env.topic(), env.producer()

    def run_round() -> None:
        producer.produce(topic, b"value")
        consumer.acknowledge(consumer.consume(1, TIMEOUT), "release")
        consumer.acknowledge(consumer.consume(1, TIMEOUT))

    with ShareConsumer(topic, group_id=share_group, bootstrap_servers=env.servers) as consumer:
        assert_no_cycles(run_round)


def test_kafka_share_consumer(env, share_group):
    topic, producer = env.topic(), env.producer()
    settings = env.kafka_settings(group_id=share_group, share_acknowledgement_mode="explicit", fetch_wait_max_ms=50)

    def run_round() -> None:
        producer.produce(topic, b"value").result(TIMEOUT)
        (message,) = wait_until(lambda: list(consumer.poll(0.1)), TIMEOUT, "the record")
        consumer.acknowledge(message, confluent_kafka.AcknowledgeType.ACCEPT)
        assert not any(consumer.commit_sync(TIMEOUT).values())

    with closing(confluent_kafka.ShareConsumer(settings)) as consumer:
        consumer.subscribe([topic])
        assert_no_cycles(run_round)


# Transactions


def test_native_transactions(env):
    topic = env.topic()
    producer = env.producer(transactional_id=unique_name("txn"))
    consumer = env.consumer(topic, group_id=unique_name("g"), enable_auto_commit=False)
    producer.init_transactions()

    def run_round() -> None:
        producer.begin_transaction()
        producer.produce(topic, b"aborted").result(TIMEOUT)
        producer.abort_transaction()
        with producer.transaction(consumer):
            producer.produce(topic, b"committed")
        assert consumer.poll(TIMEOUT).value == b"committed"

    assert_no_cycles(run_round)


def test_kafka_transactions(env):
    topic, offsets = env.topic(), itertools.count()
    producer = env.kafka_producer(transactional_id=unique_name("txn"), linger_ms=0, retry_backoff_ms=10)
    consumer, reader = env.kafka_consumer(), env.kafka_consumer(isolation_level="read_committed")
    reader.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
    producer.init_transactions(TIMEOUT)

    def run_round() -> None:
        for value, end in [(b"aborted", producer.abort_transaction), (b"committed", producer.commit_transaction)]:
            producer.begin_transaction()
            producer.produce(topic, value)
            position = [confluent_kafka.TopicPartition(topic, 0, next(offsets))]
            producer.send_offsets_to_transaction(position, consumer.consumer_group_metadata(), TIMEOUT)
            assert producer.flush(TIMEOUT) == 0
            end(TIMEOUT)
        assert kafka_poll(reader).value() == b"committed"

    assert_no_cycles(run_round)
