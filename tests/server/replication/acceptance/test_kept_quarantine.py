"""After two faults, a replica keeps the acknowledged records that only it has, and the status reports them."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from rayqueue.testing import wait_until
from tests.support.cli_support import Cli, advised
from tests.support.env import Env

RECORDS = 20
SURVIVING = 5
ALL = list(range(RECORDS))
CONFIG = {"log.retention.check.interval.ms": 50, "log.scrubber.interval.ms": 0}


def reports(env: Env) -> list[str]:
    return [text for text in env.admin.describe_health().problems if "quarantine" in text]


def status(env: Env, topic: str) -> Any:
    """Unlike `describe_topic`, this does not wait for a partition without a leader."""
    return next(one for one in env.admin.describe_health().topics if one.name == topic).partitions[0]


def quarantines(env: Env) -> list[Path]:
    return list(env.cluster.data_dir.glob("*/partitions/*.quarantine"))


def lose_records(env: Env) -> tuple[str, int]:
    """Lets a follower lose its last records, and then replace a corrupt leader. Returns the topic and that leader."""
    topic = env.topic(config={"min.insync.replicas": 2, "segment.bytes": 8192, "segment.compression": "none"})
    env.fill_batches(topic, RECORDS)
    leader, (follower,) = env.leader(topic), env.followers(topic)
    env.cluster.power_off(follower, lost_records=RECORDS - SURVIVING)
    env.wait_for_isr(topic, [leader])
    env.cluster.corrupt_record(leader, topic, offset=2)
    consumer = env.consumer(topic, auto_offset_reset="earliest", mapped_reads=False)
    wait_until(lambda: consumer.consume(timeout=0.05) is not None and status(env, topic).suspect)
    consumer.close()
    return topic, leader


def start_other_replica(env: Env, topic: str, leader: int) -> int:
    (other,) = set(status(env, topic).replicas) - {leader}
    env.cluster.start_replica(other)
    wait_until(lambda: status(env, topic).leader == other)
    return other


def test_operator_saves_the_records_as_the_status_advises(start_cluster) -> None:
    env = start_cluster(brokers=2, config=CONFIG)
    topic, leader = lose_records(env)
    start_other_replica(env, topic, leader)
    env.wait_for_isr(topic, [0, 1])
    (report,) = wait_until(lambda: reports(env))
    assert env.read_numbers(topic) == ALL[:SURVIVING]

    cli = Cli(env.servers)
    commands = advised(report)
    dumped = cli(*commands["dump"])  # The corrupt batch is below the offset, so it is not reported.
    cli(*commands["produce"], input=dumped.stdout)
    assert env.read_numbers(topic) == ALL
    (quarantine,) = quarantines(env)
    assert str(quarantine) in report and reports(env)
    shutil.rmtree(quarantine)
    wait_until(lambda: not env.admin.describe_health().problems)


@pytest.mark.slow
def test_quarantine_outlasts_everything_but_the_deletion_of_its_topic(start_cluster) -> None:
    env = start_cluster(brokers=2, config=CONFIG)
    topic, leader = lose_records(env)
    other = start_other_replica(env, topic, leader)
    wait_until(lambda: reports(env))
    (kept,) = quarantines(env)

    def is_only_one_and_reported() -> bool:
        return quarantines(env) == [kept] and any(str(kept) in text for text in reports(env))

    env.fill_batches(topic, 2 * RECORDS, start=100)
    env.restart_replica(leader)
    env.wait_for_isr(topic, [0, 1])
    wait_until(is_only_one_and_reported)

    env.admin.alter_topic_config(topic, {"min.insync.replicas": 1})
    epoch = env.partition(topic).leader_epoch
    env.cluster.corrupt_record(leader, topic, offset=2)
    env.admin.alter_cluster_config({"log.scrubber.interval.ms": 50})
    wait_until(lambda: env.partition(topic).leader_epoch > epoch)
    env.wait_for_isr(topic, [0, 1])
    wait_until(is_only_one_and_reported)

    env.admin.reassign_partitions({(topic, 0): [other]})
    wait_until(lambda: not env.cluster.segment_files(leader, topic))
    env.restart_replica(leader)
    wait_until(is_only_one_and_reported)

    env.admin.delete_topic(topic)
    wait_until(lambda: not quarantines(env) and not env.admin.describe_health().problems)


@pytest.mark.slow
def test_replica_that_was_reassigned_while_it_was_down_keeps_its_longer_log(start_cluster) -> None:
    env = start_cluster(brokers=2, config=CONFIG)
    topic, leader = lose_records(env)
    env.cluster.stop_replica(leader)
    other = start_other_replica(env, topic, leader)
    env.admin.alter_topic_config(topic, {"min.insync.replicas": 1})
    env.admin.reassign_partitions({(topic, 0): [other]})
    wait_until(lambda: env.partition(topic).replicas == [other])

    env.cluster.start_replica(leader)
    (report,) = wait_until(lambda: reports(env))
    dumped = Cli(env.servers)(*advised(report)["dump"], status=1)
    assert len(dumped.stdout.splitlines()) == RECORDS - 1


@pytest.mark.slow
def test_log_without_its_marker_is_compared_after_a_power_failure(start_cluster) -> None:
    env = start_cluster(brokers=2, config=CONFIG)
    topic = env.topic(config={"min.insync.replicas": 2})
    env.fill_batches(topic, RECORDS)
    leader, (follower,) = env.leader(topic), env.followers(topic)
    env.cluster.stop_replica(follower)
    env.wait_for_isr(topic, [leader])
    env.cluster.power_off(leader, lost_records=RECORDS - SURVIVING)
    (marker,) = (env.cluster.data_dir / str(follower)).glob(f"markers/{topic}-*")
    marker.unlink()

    env.cluster.start_replica(follower)
    env.cluster.start_replica(leader)
    env.wait_for_isr(topic, [0, 1])
    assert env.read_numbers(topic) == ALL and not quarantines(env)


def test_healthy_replica_keeps_what_an_unclean_election_has_lost(start_cluster) -> None:
    env = start_cluster(brokers=2, config=CONFIG)
    topic = env.topic(config={"min.insync.replicas": 1})
    env.fill_batches(topic, SURVIVING)
    leader, (stale,) = env.leader(topic), env.followers(topic)
    env.cluster.stop_replica(stale)
    env.wait_for_isr(topic, [leader])
    env.fill_batches(topic, RECORDS - SURVIVING, start=SURVIVING)
    env.cluster.stop_replica(leader)
    env.cluster.start_replica(stale)
    wait_until(lambda: env.admin.elect_leaders([(topic, 0)], unclean=True) == 1)

    env.cluster.start_replica(leader)
    env.wait_for_isr(topic, [0, 1])
    (report,) = wait_until(lambda: reports(env))
    assert len(Cli(env.servers)(*advised(report)["dump"]).stdout.splitlines()) == RECORDS - SURVIVING


def test_replica_behind_the_start_of_the_leader_keeps_what_the_leader_has_lost(start_cluster) -> None:
    """The offsets were assigned again, so a client that deletes them has never seen the lost records."""
    env = start_cluster(brokers=2, config=CONFIG)
    topic = env.topic(config={"min.insync.replicas": 1})
    env.fill_batches(topic, RECORDS)
    leader, (follower,) = env.leader(topic), env.followers(topic)
    env.cluster.stop_replica(follower)
    env.wait_for_isr(topic, [leader])
    env.cluster.power_off(leader, lost_records=RECORDS - SURVIVING)
    env.cluster.start_replica(leader)
    env.fill_batches(topic, RECORDS, start=100)
    env.admin.delete_records({(topic, 0): RECORDS + 1})

    env.cluster.start_replica(follower)
    env.wait_for_isr(topic, [0, 1])
    (report,) = wait_until(lambda: reports(env))
    assert len(Cli(env.servers)(*advised(report)["dump"]).stdout.splitlines()) == RECORDS
