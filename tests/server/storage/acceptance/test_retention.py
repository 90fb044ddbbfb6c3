"""Deleting records by age, by size, on request, and with their topic."""

from __future__ import annotations

import logging
from concurrent.futures import ThreadPoolExecutor, wait

import pyarrow as pa
import pytest

from rayqueue import OFFSET_END, TopicPartition, errors
from rayqueue.testing import wait_until
from tests.support.env import INDEX_BYTES_PER_BATCH, TIMEOUT, Env

FREQUENT_CHECKS = {"log.retention.check.interval.ms": 50}
YEAR_2020_MS = 1_600_000_000_000


@pytest.mark.slow
def test_size_retention_deletes_the_oldest_segments_on_every_replica(start_cluster):
    env = start_cluster(brokers=3, config=FREQUENT_CHECKS)
    topic = env.topic(config={"segment.bytes": 4096})
    env.fill_batches(topic, 40, size=500)
    oldest = [env.cluster.segment_files(broker, topic)[0] for broker in range(3)]
    env.admin.alter_topic_config(topic, {"retention.bytes": 10_000})
    wait_until(lambda: not any(segment.exists() for segment in oldest))
    remaining = env.read_numbers(topic)
    assert 0 < remaining[0] < 39
    assert remaining == list(range(remaining[0], 40))
    size = env.partition(topic).size
    assert env.disk_averages(topic) == (1, pytest.approx(size / len(remaining) + INDEX_BYTES_PER_BATCH, rel=0.05))


@pytest.mark.slow
def test_time_retention_deletes_only_expired_segments(start_cluster):
    env = start_cluster(config=FREQUENT_CHECKS)
    topic = env.topic(config={"segment.bytes": 4096, "retention.ms": -1})
    env.fill_batches(topic, 10, size=3000, timestamp=YEAR_2020_MS)
    env.fill_batches(topic, 3, start=10, size=3000)
    env.admin.alter_topic_config(topic, {"retention.ms": 3_600_000})
    wait_until(lambda: env.partition(topic).start_offset >= 9)
    assert env.read_numbers(topic)[-3:] == [10, 11, 12]


@pytest.mark.slow
def test_disk_averages_survive_a_partial_deletion_and_a_restart(start_cluster):
    env = start_cluster()
    topic = env.topic()
    for rows in (1, 2, 9):
        env.write_table(topic, pa.table({"value": [b"row"] * rows}))
    averages = (4, (len(env.stored_bytes(0, topic)) + 3 * INDEX_BYTES_PER_BATCH) / 12)
    assert env.disk_averages(topic) == averages
    env.admin.delete_records({(topic, 0): 2})  # The segment stays on the disk.
    env.restart_replica(0)
    wait_until(lambda: env.disk_averages(topic) == averages)
    env.admin.delete_records({(topic, 0): OFFSET_END})
    assert env.disk_averages(topic) == (None, None)


@pytest.mark.slow
def test_delete_records_advances_the_log_start(env: Env):
    topic = env.topic(3)
    env.fill(topic, 10, partition=0)
    env.fill(topic, 4, partition=2)
    first, third = TopicPartition(topic, 0), TopicPartition(topic, 2)
    assert env.admin.delete_records({first: 7, third: OFFSET_END}) == {first: 7, third: 4}
    assert [p.start_offset for p in env.admin.describe_topic(topic).partitions] == [7, 0, 4]
    assert env.read_numbers(topic) == [7, 8, 9]
    assert env.admin.delete_records([TopicPartition(topic, 0, 8)]) == {first: 8}
    assert env.admin.delete_records([(topic, 0, 9)]) == {first: 9}


@pytest.mark.slow
def test_each_deletion_is_logged_with_its_offsets_and_its_reason(start_cluster, caplog):
    env = start_cluster(config=FREQUENT_CHECKS)
    topic = env.topic()
    env.fill_batches(topic, 10)

    def deletions() -> list[str]:
        return [message for message in caplog.messages if f"{topic}-0" in message and "Deleted" in message]

    with caplog.at_level(logging.INFO, "rayqueue.server.replication.log_retention"):
        env.admin.delete_records({(topic, 0): 4})
        env.admin.alter_topic_config(topic, {"retention.ms": 1})
        wait_until(lambda: len(deletions()) == 2)
    requested, expired = deletions()
    assert "0 to 3" in requested and "delete_records" in requested
    assert "4 to 9" in expired and "retention.ms=1" in expired


def test_delete_records_rejects_invalid_arguments(env: Env):
    topic = env.topic()
    env.fill(topic, 10)
    for offsets, error in [
        ({(topic, 0): 11}, errors.OffsetOutOfRange),
        ([TopicPartition(topic, 0)], errors.OffsetOutOfRange),
        ({(topic, 1): 0}, errors.UnknownTopicOrPartition),
        ({topic: 0}, errors.ConfigError),
        ([topic], errors.ConfigError),
    ]:
        with pytest.raises(error):
            env.admin.delete_records(offsets)
    assert env.partition(topic).start_offset == 0


@pytest.mark.slow
def test_delete_records_waits_for_the_followers_so_that_a_failover_cannot_undo_it(replicated: Env):
    env, topic = replicated, replicated.topic()
    env.fill_batches(topic, 10)
    leader, follower = env.leader(topic), env.followers(topic)[0]
    with ThreadPoolExecutor(1) as pool:
        with env.cluster.hanging_disk(follower):
            deletion = pool.submit(env.admin.delete_records, {(topic, 0): OFFSET_END})
            wait_until(lambda: env.partition(topic).start_offset == 10)
            env.producer(acks=1).produce(topic, b"10").result(TIMEOUT)
            assert not wait([deletion], 0.2).done
        assert list(deletion.result(TIMEOUT).values()) == [10]
    env.fill(topic, 1, start=11)
    env.cluster.stop_replica(leader)
    assert env.read_numbers(topic) == [10, 11]


@pytest.mark.slow
def test_deleted_topic_is_removed_from_running_and_restarted_replicas(replicated: Env):
    env, topic = replicated, replicated.topic()
    env.fill(topic, 1)
    assert all(env.cluster.segment_files(broker, topic) for broker in range(3))
    env.cluster.stop_replica(2)
    env.wait_for_isr(topic, [0, 1])
    env.admin.delete_topic(topic)
    env.cluster.start_replica(2)
    wait_until(lambda: not any(env.cluster.segment_files(broker, topic) for broker in range(3)))


def test_records_of_any_age_stay_by_default(start_cluster):
    env = start_cluster(config=FREQUENT_CHECKS)
    kept = env.topic(config={"segment.bytes": 4096})
    witness = env.topic(config={"segment.bytes": 4096, "retention.ms": "7d"})
    for topic in (kept, witness):
        env.fill_batches(topic, 3, size=3000, timestamp=YEAR_2020_MS)
    wait_until(lambda: env.partition(witness).start_offset == 3)
    assert env.read_numbers(kept) == [0, 1, 2]


@pytest.mark.parametrize(
    ("config", "local_retention_ms"),
    [({}, 7 * 86_400_000), ({"retention.ms": "30d"}, -2), ({"retention.ms": -1}, -2), ({"cleanup.policy": ""}, -2)],
)
def test_tiered_topic_without_a_retention_keeps_a_week_on_the_disks(start_cluster, store, config, local_retention_ms):
    env = start_cluster(config={"remote.storage.uri": store})
    entry = env.admin.describe_topic_config(env.topic(config={"remote.storage.enable": True, **config}))
    assert (int(entry["local.retention.ms"].value), entry["local.retention.ms"].source) == (
        local_retention_ms,
        "default",
    )
