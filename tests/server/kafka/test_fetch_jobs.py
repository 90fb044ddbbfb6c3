"""How a fetch uses threads: no job at the end of the log, and one job for the partitions on disk."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from rayqueue import errors
from rayqueue.common.protocol.kafka import apis
from rayqueue.server.kafka import fetch, record_reader
from rayqueue.server.kafka.fetch_sessions import FetchSessionCache, KafkaFetchSession
from rayqueue.server.replication import disk_operations
from rayqueue.server.replication.client_reads import ClientReadQueue
from rayqueue.server.replication.partition import Partition
from rayqueue.server.storage.log import Log
from rayqueue.testing import wait_until
from tests.server.kafka.support import FETCH_VERSION, build_batch, fetch_request, parse_records
from tests.support.env import TIMEOUT

PARTITIONS = 4


@pytest.fixture(autouse=True)
def without_time_limits(monkeypatch):
    """Keeps a busy machine from splitting the work."""
    monkeypatch.setattr(fetch, "TURN_S", 3600)
    monkeypatch.setattr(disk_operations, "MAX_JOB_S", 3600)


def count_calls(monkeypatch, owner, name) -> list:
    method, calls = getattr(owner, name), []
    monkeypatch.setattr(owner, name, lambda *arguments: calls.append(arguments) or method(*arguments))
    return calls


def filled_topic(env, size: int = 0) -> str:
    topic = env.topic(partitions=PARTITIONS)
    for index in range(PARTITIONS):
        batch = build_batch([b"%d" % index + bytes(size)], timestamp=-1)
        assert env.connect_to_leader(topic, index).produce(topic, batch, index)["error_code"] == 0
    return topic


def partition_of(env, topic: str, index: int) -> Partition:
    topic_id = env.kafka_metadata(topic)["topics"][0]["topic_id"]
    return env.cluster._replicas[0, 0].manager.partitions[topic_id, index]


def fetch_all(env, topic: str, **body) -> list:
    """Returns the error code, or the first byte of each value, for each partition."""
    entries = [{"partition": index, "fetch_offset": 0, "partition_max_bytes": 1 << 20} for index in range(PARTITIONS)]
    request = {"topics": [{"topic": topic, "partitions": entries}], **body}
    (response,) = env.connect_to_leader(topic).call(apis.FETCH, request, FETCH_VERSION)["responses"]
    return [
        entry["error_code"] or [record.value[:1] for record in parse_records(entry["records"])]
        for entry in response["partitions"]
    ]


def test_fetch_at_the_end_of_the_log_needs_no_job(start_cluster, monkeypatch):
    env = start_cluster()
    topic, replica = filled_topic(env), env.cluster._replicas[0, 0]
    producer, consumer = env.connect_to_leader(topic), env.connect_to_leader(topic)
    assert consumer.fetch(topic, 0)["records"]
    jobs = count_calls(monkeypatch, ClientReadQueue, "submit")

    waits = count_calls(monkeypatch, KafkaFetchSession, "wait")
    waiting = consumer.send(apis.FETCH, fetch_request(topic, 1, max_wait=30_000), FETCH_VERSION)
    wait_until(lambda: waits, TIMEOUT, "the fetch to wait")
    producer.produce(topic, build_batch([b"new"], timestamp=-1))
    (entry,) = consumer.receive(apis.FETCH, FETCH_VERSION, waiting)["responses"][0]["partitions"]
    assert [record.value for record in parse_records(entry["records"])] == [b"new"]
    assert not consumer.fetch(topic, 2, max_wait=1)["records"]
    assert not jobs
    wait_until(lambda: not replica.server.memory.held_bytes and not replica.server.memory.response_bytes, TIMEOUT)


@pytest.mark.slow
def test_waiting_fetch_is_released_when_the_server_closes_its_connection(start_cluster, monkeypatch):
    monkeypatch.setattr(fetch, "MAX_WAIT_S", 3600)
    env = start_cluster()
    topic, replica = filled_topic(env), env.cluster._replicas[0, 0]
    fetches = count_calls(monkeypatch, FetchSessionCache, "acquire")
    waits = count_calls(monkeypatch, KafkaFetchSession, "wait")
    env.connect_to_leader(topic).send(apis.FETCH, fetch_request(topic, 1, max_wait=3_600_000), FETCH_VERSION)
    wait_until(lambda: waits, TIMEOUT, "the fetch to wait")
    ((_, request),) = fetches
    replica.call_on_loop(request.connection.close)
    wait_until(lambda: not replica.server.memory.held_bytes, TIMEOUT)
    assert not any(partition.consumers for partition in replica.manager.partitions.values())


@pytest.mark.slow
def test_one_job_reads_all_partitions_within_the_limit_of_the_response(start_cluster, monkeypatch):
    env = start_cluster()
    whole, limited = filled_topic(env), filled_topic(env, size=1000)
    jobs, reads = count_calls(monkeypatch, ClientReadQueue, "submit"), count_calls(monkeypatch, Log, "read")
    assert fetch_all(env, whole) == [[b"0"], [b"1"], [b"2"], [b"3"]]
    assert (len(jobs), len(reads)) == (1, 4)
    assert fetch_all(env, limited, max_bytes=2500) == [[b"0"], [b"1"], [], []]
    assert (len(jobs), len(reads)) == (2, 6)


def test_failed_read_does_not_affect_the_other_partitions_of_its_job(start_cluster, monkeypatch):
    env = start_cluster()
    topic, read = filled_topic(env), Log.read
    failing = partition_of(env, topic, 1).log

    def read_or_fail(log: Log, *arguments):
        if log is failing:
            raise errors.StorageError("The read has failed.")
        return read(log, *arguments)

    monkeypatch.setattr(Log, "read", read_or_fail)
    assert fetch_all(env, topic) == [[b"0"], errors.StorageError.code, [b"2"], [b"3"]]


@contextmanager
def hanging_read(env, topic: str, index: int, monkeypatch) -> Iterator[tuple[Partition, threading.Event]]:
    """Blocks the reads of one partition. Yields it, and an event that is set when a read has started."""
    partition = partition_of(env, topic, index)
    read, started, released = Log.read, threading.Event(), threading.Event()

    def read_or_hang(log: Log, *arguments):
        if log is partition.log:
            started.set()
            released.wait()
        return read(log, *arguments)

    monkeypatch.setattr(Log, "read", read_or_hang)
    try:
        yield partition, started
    finally:
        released.set()


@pytest.mark.slow
def test_only_the_partition_whose_read_hangs_is_overdue(start_cluster, monkeypatch):
    env = start_cluster()
    topic, manager = filled_topic(env), env.cluster._replicas[0, 0].manager
    env.admin.alter_cluster_config({"log.io.timeout.ms": 1500})  # The writes before must not have this limit.
    wait_until(lambda: manager.context.config.log_io_timeout_ms == 1500, TIMEOUT)
    with hanging_read(env, topic, 1, monkeypatch) as (hanging, _):
        assert fetch_all(env, topic) == [[b"0"], errors.StorageError.code, [b"2"], [b"3"]]
        wait_until(lambda: hanging._disk.overdue, TIMEOUT)
        assert [partition for partition in manager.partitions.values() if partition._disk.overdue] == [hanging]
    wait_until(lambda: not hanging._disk.overdue, TIMEOUT)


@pytest.mark.slow
def test_job_that_hangs_does_not_hold_up_the_consumer_of_another_partition(start_cluster, monkeypatch):
    env = start_cluster(config={"log.io.timeout.ms": 600_000})
    topic = filled_topic(env)
    with ThreadPoolExecutor(1) as pool:
        with hanging_read(env, topic, 1, monkeypatch) as (_, started):
            blocked = pool.submit(fetch_all, env, topic)
            assert started.wait(TIMEOUT)
            for index in (0, 2):
                entry = env.connect_to_leader(topic).fetch(topic, 0, partition=index)
                assert [record.value for record in parse_records(entry["records"])] == [b"%d" % index]
        assert blocked.result(TIMEOUT) == [[b"0"], [b"1"], [b"2"], [b"3"]]


def test_consumer_that_waits_for_the_job_of_another_one_is_charged(start_cluster, monkeypatch):
    """Otherwise any number of consumers could wait for one large read, and then all build their responses."""
    monkeypatch.setattr(record_reader, "MAX_JOIN_S", 3600)
    env = start_cluster(config={"log.io.timeout.ms": 600_000})
    topic, memory = filled_topic(env), env.cluster._replicas[0, 0].server.memory
    consumers = [env.connect_to_leader(topic) for _ in range(3)]
    jobs = count_calls(monkeypatch, ClientReadQueue, "submit")
    with hanging_read(env, topic, 0, monkeypatch):
        sent = [consumer.send(apis.FETCH, fetch_request(topic, 0), FETCH_VERSION) for consumer in consumers]
        wait_until(lambda: memory.response_bytes == len(consumers) << 20, TIMEOUT, "each limit to be charged")
    for consumer, correlation_id in zip(consumers, sent, strict=True):
        (entry,) = consumer.receive(apis.FETCH, FETCH_VERSION, correlation_id)["responses"][0]["partitions"]
        assert [record.value for record in parse_records(entry["records"])] == [b"0"]
    assert len(jobs) == 1
