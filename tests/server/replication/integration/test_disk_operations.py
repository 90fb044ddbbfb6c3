"""Disk operations that hang or fail at moments that the public fault injection cannot select."""

from __future__ import annotations

import errno
import threading
from pathlib import Path

from rayqueue.server.storage.log import Log
from rayqueue.testing import wait_until
from rayqueue.testing.faulty_disk import FaultyDisk
from tests.support.env import TIMEOUT


def test_leader_with_a_hanging_read_is_replaced(start_cluster, monkeypatch):
    env = start_cluster(brokers=3, config={"log.io.timeout.ms": 200})
    topic = env.topic()
    env.fill_batches(topic, 10)
    victim, released, read = env.leader(topic), threading.Event(), Log.read

    def hanging_read(log: Log, *arguments):
        if Path(log.directory).is_relative_to(env.cluster.data_dir / str(victim)):
            released.wait()
        return read(log, *arguments)

    monkeypatch.setattr(Log, "read", hanging_read)
    try:
        assert env.read_numbers(topic, mapped_reads=False) == list(range(10))
        env.wait_for_isr(topic, {0, 1, 2} - {victim})
    finally:
        released.set()
    env.wait_for_isr(topic)


def test_retention_with_a_hanging_fsync_does_not_block_the_broker(start_cluster, monkeypatch):
    env = start_cluster(brokers=1, config={"log.retention.check.interval.ms": 50, "flush.messages": -1})
    topic, other = env.topic(), env.topic()
    env.fill_batches(topic, 10)
    started, delete_before = threading.Event(), Log.delete_before
    monkeypatch.setattr(Log, "delete_before", lambda log, offset: started.set() or delete_before(log, offset))
    monkeypatch.setattr(Log, "write_snapshot", lambda *_: None)  # Its fsync would hang first.
    with env.cluster.hanging_disk(0, only_fsync=True):
        env.admin.alter_topic_config(topic, {"retention.ms": 1})
        assert started.wait(TIMEOUT)
        env.fill(other, 1)
        assert env.partition(topic).start_offset == 0
    wait_until(lambda: env.partition(topic).start_offset == 10)


def test_replica_that_is_elected_during_a_failing_truncation_resigns(start_cluster, monkeypatch):
    env = start_cluster(brokers=3)
    cluster, topic = env.cluster, env.topic()
    first, second, victim = env.partition(topic).replicas
    env.fill(topic, 1)
    started, released, truncate = threading.Event(), threading.Event(), Log.truncate

    def failing_truncate(log: Log, offset: int) -> int:
        monkeypatch.undo()
        started.set()
        released.wait(TIMEOUT)
        with cluster.failing_disk(victim):
            return truncate(log, offset)

    with cluster.cut_broker_link(first, second):
        env.producer(acks=1).produce(topic, b"uncommitted").result(TIMEOUT)
        wait_until(lambda: b"uncommitted" in env.stored_bytes(victim, topic))
        monkeypatch.setattr(Log, "truncate", failing_truncate)
        cluster.stop_replica(first)
    assert started.wait(TIMEOUT), (env.partition(topic), b"uncommitted" in env.stored_bytes(second, topic))
    cluster.stop_replica(second)
    wait_until(lambda: env.leader(topic) == victim)
    released.set()
    cluster.start_replica(second)
    cluster.start_replica(first)
    env.wait_for_isr(topic)
    env.fill(topic, 1, start=1)
    assert env.read_numbers(topic) == [0, 1]


def test_deletion_that_failed_is_retried(start_cluster, monkeypatch):
    env = start_cluster(brokers=1, config={"log.retention.check.interval.ms": 50})
    topic = env.topic()
    env.fill(topic, 1)

    def fail_once(*_) -> None:
        monkeypatch.undo()
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(FaultyDisk, "sync_directory", fail_once)
    env.admin.delete_topic(topic)
    wait_until(lambda: not list(env.cluster.data_dir.glob(f"0/partitions/{topic}-*")))
