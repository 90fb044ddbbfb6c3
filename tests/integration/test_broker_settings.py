"""Settings of the brokers that only a running cluster can show to have their effect."""

from __future__ import annotations

from collections.abc import Iterator
from queue import SimpleQueue

import pyarrow as pa
import pytest

from rayqueue import AdminClient, Consumer, Producer, TopicPartition
from rayqueue.actors.driver import boot_ms
from rayqueue.channels.data_channel import DataChannel
from rayqueue.data.connection import connected
from rayqueue.data.write_ids import named_producer
from rayqueue.data.writing import WriteTarget, describe_producer, write_rows
from rayqueue.errors import RecordTooLarge, StorageError
from rayqueue.protocol.messages.hello import PROTOCOL_VERSION, Hello
from rayqueue.replication.limits import Limits
from rayqueue.storage.compaction.plan import Plan
from rayqueue.storage.compaction.run import Work
from rayqueue.storage.log import Log
from rayqueue.testing.inprocess import HOST, InProcessCluster
from tests.integration.waiting import eventually
from tests.integration.wire_client import WireClient, produce, send

WAIT_S = 20.0

CONFIG = {
    "offset.metadata.max.bytes": 4,
    "max.in.flight.requests": 3,
    "producer.id.expiration.ms": 1,
    "log.retention.check.interval.ms": 10,
    "fetch.max.bytes": 1024,
    "queued.max.bytes": 1 << 20,
    "replica.lag.time.max.ms": 54_321,
    "replica.fetch.backoff.ms": 12_345,
    "log.cleaner.dedupe.buffer.size": 1 << 20,
    "log.cleaner.io.max.bytes.per.second": 1024,
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    with InProcessCluster(tmp_path_factory.mktemp("settings"), config=CONFIG) as one:
        with AdminClient(bootstrap_servers=one.bootstrap_servers) as admin:
            admin.create_topic("t")
        yield one


def test_a_longer_text_is_not_committed_with_an_offset(cluster: InProcessCluster) -> None:
    with Consumer(bootstrap_servers=cluster.bootstrap_servers, group_id="g") as consumer:
        consumer.commit(offsets=[TopicPartition("t", 0, 0, metadata="four")])
        with pytest.raises(RecordTooLarge, match=r"offset\.metadata\.max\.bytes"):
            consumer.commit(offsets=[TopicPartition("t", 0, 0, metadata="fünf")])
        (kept,) = consumer.committed([TopicPartition("t", 0)])
        assert kept.metadata == "four"


def test_a_producer_is_told_how_many_requests_may_be_unanswered(cluster: InProcessCluster) -> None:
    (replica,) = cluster._replicas.values()
    exchange = DataChannel(HOST, replica.port).exchange(Hello(PROTOCOL_VERSION, "produce"), 5.0)
    try:
        assert exchange.welcome.max_in_flight == CONFIG["max.in.flight.requests"]
    finally:
        exchange.close()


def test_a_producer_that_is_idle_is_forgotten(cluster: InProcessCluster) -> None:
    producer = named_producer("idle")
    with connected({"bootstrap_servers": cluster.bootstrap_servers}) as (client, connection):
        target = WriteTarget.of(client.topic("t"), connection)
        assert write_rows(target, producer, lambda: iter([pa.table({"value": ["a", "b"]})])).rows == 2
        eventually(lambda: describe_producer(client, target, producer, 5.0)[0].next_sequence == 0, 20.0)


def test_a_push_to_a_consumer_has_no_more_batches_than_fit(cluster: InProcessCluster) -> None:
    wire = WireClient(cluster)
    topic = wire.create("pushed")
    for _ in range(2):
        produce(wire.open("produce", topic), wire.batch(topic, [bytes(1024)]))
    reader = wire.subscribe(topic, 0)
    reader.until(1)
    assert reader.offsets == [0]
    reader.until(2)
    send(wire.open("produce", topic), [wire.batch(topic, [bytes(1024)]) for _ in range(3)])
    reader.until(3)
    assert reader.offsets == [0, 1, 2], "also who waits at the end of the log"
    wire.close()


def test_a_request_waits_while_what_was_read_and_not_written_is_too_much(cluster: InProcessCluster) -> None:
    budget = cluster._replicas[0, 0]._budget
    with Producer(bootstrap_servers=cluster.bootstrap_servers) as producer:
        budget.acquire(1 << 20)
        acked = producer.produce("t", b"v")
        eventually(lambda: budget._waiting or acked.done(), WAIT_S)
        assert not acked.done()
        budget.release(1 << 20)
        acked.result(WAIT_S)


def test_how_often_retention_looks(cluster: InProcessCluster) -> None:
    replica = cluster._replicas[0, 0]
    eventually(lambda: replica._next_retention_ms, WAIT_S)
    assert replica._next_retention_ms <= boot_ms() + 10


def test_times_of_replicas(cluster: InProcessCluster) -> None:
    assert {one.replica._limits for one in cluster._replicas[0, 0]._table} == {Limits(54_321, 12_345)}


def test_what_compaction_may_use(cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    works: SimpleQueue[Work] = SimpleQueue()

    def compact(self: Log, due: Plan, work: Work) -> None:
        works.put(work)
        raise StorageError("another time")

    monkeypatch.setattr(Log, "compact", compact)
    with AdminClient(bootstrap_servers=cluster.bootstrap_servers) as admin:
        admin.create_topic("compacted", config={"cleanup.policy": "compact"})
    host = cluster._replicas[0, 0]
    host._hands.compact(next(one for one in host._table if one.topic == "compacted"), Plan(0, 0), 0)
    work = works.get(timeout=WAIT_S)
    assert work.memory == 1 << 20
    assert work.wait_s(10_000) > 0, "that is ten seconds' worth"
