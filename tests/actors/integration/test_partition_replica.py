"""Slots, standbys and the clean-shutdown file of the replica actor."""

from __future__ import annotations

from contextlib import closing
from types import SimpleNamespace

import google_crc32c
import msgspec
import pytest

from rayqueue import errors
from rayqueue.actors.partition_replica import ShutdownState
from rayqueue.testing import InProcessCluster, wait_until
from tests.actors.servers import HOST, Servers, blocked_loop, wait_for_state
from tests.support.env import TIMEOUT, Env

RUNNING = ShutdownState(boot_id="boot", device=1, unclean=False, incarnation="previous")


@pytest.mark.parametrize(
    ("changes", "boot_id", "device", "unclean"),
    [
        ({}, "boot", 1, False),
        ({}, "next boot", 1, True),
        ({}, "boot", 2, True),
        ({"boot_id": ""}, "", 1, True),
        ({"stopped": True}, "next boot", 2, False),
        ({"stopped": True, "unclean": True}, "boot", 1, True),
    ],
    ids=["process killed", "power loss", "device replaced", "no boot id", "clean shutdown", "failed write"],
)
def test_start_is_unclean_if_the_page_cache_may_have_been_lost(changes, boot_id, device, unclean):
    state = msgspec.structs.replace(RUNNING, **changes).restarted(boot_id, device)
    assert state == ShutdownState(boot_id, device, False, unclean, "previous")


def test_start_without_a_file_is_unclean():
    assert ShutdownState().restarted("boot", 1).unclean


@pytest.mark.slow
def test_standby_takes_over_a_free_slot_with_its_records(servers: Servers):
    broker = servers.running_broker(servers.active_coordinator(), pool_size=2)
    actors = [servers.replica(broker, number) for number in (1, 0)]
    assert [wait_for_state(actor, "running").slot for actor in actors] == [1, 0]
    standby = servers.replica(broker, 2)
    assert wait_for_state(standby, "waiting").slot == -1
    with closing(Env(SimpleNamespace(bootstrap_servers=f"{HOST}:{broker.port}"))) as env:
        topic = env.topic(partitions=2)
        for partition in (0, 1):
            env.fill(topic, 1, partition=partition, start=partition)
        actors[0].stop()
        assert wait_for_state(standby, "running").slot == 1
        assert sorted(env.read_numbers(topic)) == [0, 1]


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 2)])
def test_records_survive_a_change_of_the_pool_size(tmp_path, before, after):
    with InProcessCluster(tmp_path, brokers=2, replicas=before) as cluster, closing(Env(cluster)) as env:
        topic = env.topic(partitions=6)
        for partition in range(6):
            env.fill(topic, 1, partition=partition, start=partition)
    with InProcessCluster(tmp_path, brokers=2, replicas=after) as cluster, closing(Env(cluster)) as env:
        env.wait_for_isr(topic, [0, 1])
        assert sorted(env.read_numbers(topic)) == list(range(6))


@pytest.mark.slow
def test_no_log_is_opened_while_an_actor_with_another_pool_size_is_running(servers: Servers):
    coordinator = servers.active_coordinator()
    old_broker = servers.running_broker(coordinator, pool_size=1)
    old = servers.replica(old_broker)
    wait_for_state(old, "running")
    old_broker.stop()
    with blocked_loop(old):
        new = servers.replica(servers.running_broker(coordinator, pool_size=2), 1)
        wait_until(lambda: new.registered and new.report().state == "waiting")
        assert not new.ready.is_set()
    wait_until(lambda: servers.failures)
    assert isinstance(servers.failures.pop(), errors.ProcessReplaced)
    old.stop()
    wait_for_state(new, "running")


@pytest.mark.slow
def test_log_of_a_newer_version_is_neither_changed_nor_quarantined(tmp_path):
    with InProcessCluster(tmp_path, brokers=2) as cluster, closing(Env(cluster)) as env:
        topic = env.topic(config={"min.insync.replicas": 1})
        env.fill(topic, 1)
        leader, (follower,) = env.leader(topic), env.followers(topic)
        cluster.stop_replica(follower)
        directory = cluster.segment_files(follower, topic)[0].parent
        line = b'{"version":99}'
        (directory / "checkpoint").write_bytes(b"%b\n%08x\n" % (line, google_crc32c.value(line)))
        files = {path: path.read_bytes() for path in directory.iterdir()}
        cluster.start_replica(follower)

        assert env.producer().produce(topic, b"1").result(TIMEOUT).offset == 1
        assert list(env.partition(topic).isr) == [leader]
        assert topic in cluster._replicas[follower, 0].report().problem
        assert {path: path.read_bytes() for path in directory.iterdir()} == files
