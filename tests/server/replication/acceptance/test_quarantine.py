"""A replica with corrupt or missing files is quarantined and copied again. The only copy is never deleted."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from rayqueue import errors
from rayqueue.testing import wait_until
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, Env

pytestmark = pytest.mark.slow

RECORDS = 20
ALL = list(range(RECORDS))


def filled_topic(env: Env, **options) -> str:
    topic = env.topic(config={"segment.bytes": 4096, **options.pop("config", {})}, **options)
    env.fill_batches(topic, RECORDS)
    return topic


def quarantines(env: Env, broker: int, topic: str) -> list[Path]:
    return list((env.cluster.data_dir / str(broker)).glob(f"partitions/{topic}-*.quarantine"))


def test_corrupt_leader_is_replaced_and_keeps_its_files_until_it_is_in_sync_again(replicated: Env):
    env, topic, bystander = replicated, filled_topic(replicated), replicated.topic(partitions=3)
    victim, others = env.leader(topic), env.followers(topic)
    intact = env.stored_bytes(victim, topic)
    env.cluster.corrupt_record(victim, topic, offset=7)
    corrupt = env.stored_bytes(victim, topic)
    leaders = [partition.leader for partition in env.admin.describe_topic(bystander).partitions]

    with env.cluster.cut_broker_link(victim, others[0]), env.cluster.cut_broker_link(victim, others[1]):
        assert env.read_numbers(topic, mapped_reads=False) == ALL
        (quarantine,) = wait_until(lambda: quarantines(env, victim, topic))
        assert b"".join(path.read_bytes() for path in sorted(quarantine.glob("*.arrow"))) == corrupt
        assert set(env.partition(topic).isr) == set(others)

    env.wait_for_isr(topic)
    wait_until(lambda: not quarantines(env, victim, topic))
    assert env.stored_bytes(victim, topic) == intact
    assert [partition.leader for partition in env.admin.describe_topic(bystander).partitions] == leaders


def test_replica_recovers_from_a_failed_write_without_a_restart(replicated: Env):
    env, topic = replicated, filled_topic(replicated)
    victim = env.leader(topic)
    with env.cluster.failing_disk(victim):
        env.fill(topic, 1, start=RECORDS)
        env.wait_for_isr(topic, {0, 1, 2} - {victim})
    env.move_leader(topic, victim)
    assert env.read_numbers(topic) == [*ALL, RECORDS]


def test_only_copy_that_cannot_be_opened_stays_offline_until_it_is_salvaged(single: Env):
    env, topic = single, filled_topic(single)
    env.cluster.stop_replica(0)
    _, lost, following, *_ = env.cluster.segment_files(0, topic)
    lost.unlink()
    remaining = env.stored_bytes(0, topic)
    for _ in range(2):
        env.cluster.start_replica(0)
        with pytest.raises(errors.StorageError):
            env.producer(delivery_timeout_ms=120_000).produce(topic, b"rejected").result(TIMEOUT)
        advice = wait_until(lambda: [text for text in env.admin.describe_health().problems if "salvage" in text])
        env.cluster.stop_replica(0)
    assert env.stored_bytes(0, topic) == remaining

    env.cluster.stop()
    Cli(env.servers).follow(advice[-1], "salvage", DIRECTORY=lost.parent)
    env.cluster.start()
    wait_until(lambda: not env.partition(topic).suspect)
    env.fill(topic, 1, start=RECORDS)
    assert env.read_numbers(topic) == [*ALL[: int(lost.stem)], *ALL[int(following.stem) :], RECORDS]


def test_corrupt_sole_leader_hands_over_once_another_replica_is_in_sync(start_cluster):
    env = start_cluster(brokers=2)
    topic = filled_topic(env, config={"min.insync.replicas": 1})
    victim, (other,) = env.leader(topic), env.followers(topic)
    env.cluster.stop_replica(other)
    env.wait_for_isr(topic, [victim])
    env.fill(topic, 1, start=RECORDS)
    env.cluster.corrupt_record(victim, topic, offset=7)
    with pytest.raises(errors.CorruptRecord):
        env.read_numbers(topic)
    assert env.leader(topic) == victim

    env.cluster.start_replica(other)
    wait_until(lambda: env.leader(topic) == other)
    env.move_leader(topic, victim)
    assert env.read_numbers(topic) == [*ALL, RECORDS]


def test_corrupt_leader_keeps_its_records_if_the_other_replica_has_lost_its_disk(start_cluster):
    """The leader finds the corrupt batch while the other replica copies the log."""
    env = start_cluster(brokers=2)
    topic = filled_topic(env, config={"min.insync.replicas": 2})
    leader, (follower,) = env.leader(topic), env.followers(topic)
    env.cluster.stop_replica(follower)
    for name in ("partitions", "markers"):
        shutil.rmtree(env.cluster.data_dir / str(follower) / name)
    env.cluster.corrupt_record(leader, topic, offset=7)
    stored = env.stored_bytes(leader, topic)

    env.cluster.start_replica(follower)
    wait_until(lambda: env.partition(topic).suspect or env.leader(topic) != leader)
    assert env.leader(topic) == leader
    wait_until(lambda: [text for text in env.admin.describe_health().problems if "salvage" in text])
    assert env.stored_bytes(leader, topic) == stored


def test_reassignment_keeps_a_replica_whose_records_the_new_one_cannot_copy(start_cluster):
    env = start_cluster(brokers=2)
    topic = filled_topic(env, replication_factor=1)
    old = env.leader(topic)
    env.cluster.corrupt_record(old, topic, offset=7)
    stored = env.stored_bytes(old, topic)
    env.admin.reassign_partitions({(topic, 0): [1 - old]})
    wait_until(lambda: env.partition(topic).suspect == [old])
    assert env.admin.list_partition_reassignments()
    assert env.stored_bytes(old, topic) == stored

    env.admin.delete_records({(topic, 0): 8})
    wait_until(lambda: env.partition(topic).replicas == [1 - old])
    assert env.read_numbers(topic) == ALL[8:]
