"""Damage that is found in the background never takes a partition's ability to accept writes.

The checker verifies that for each change of the ISR. These cases add that the repair happens as soon as it can, and
that no intact copy is deleted meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from rayqueue.common.protocol.controller import AlterConfigRequest
from rayqueue.server.controller import partitions
from tests.server.replication.simulation.broker import TOPIC, Broker
from tests.server.replication.simulation.file_system import File
from tests.server.replication.simulation.scripted import COMPACTED, Cluster, delete_key_and_compact

VALUES = [b"value-%d" % number for number in range(6)]
LEADER, FOLLOWER, LAST = range(3)


@pytest.fixture(params=[0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 5))])
def start(request: pytest.FixtureRequest) -> Iterator[Callable[..., Cluster]]:
    with ExitStack() as stack:

        def start_cluster(settings: dict[str, object] | None = None, brokers: int = 3, scrubs: bool = True) -> Cluster:
            """Returns a cluster in which all of `VALUES` are in closed segments."""
            settings = {"segment.ms": 100, "segment.compression": "none", **(settings or {})}
            cluster = stack.enter_context(Cluster(settings, brokers, request.param, scrubs))
            cluster.converge()
            for value in VALUES:
                cluster.produce([(b"key" + value[-1:], value)])
            cluster.run_for(1.0)
            return cluster

        yield start_cluster


def is_postponed(broker: Broker) -> bool:
    return any(one.health.postponed_damage and "is damaged" in one.problem for one in broker.partitions)


def assert_writable(cluster: Cluster) -> None:
    cluster.run_for(2.0)
    cluster.produce(cluster.records(1))
    assert not cluster.record.suspect


def wait_for_repairs(cluster: Cluster) -> None:
    """Runs until no replica has damage, and asserts that the ISR always has two members meanwhile."""

    def is_repaired() -> bool:
        assert len(cluster.record.isr) >= 2, "The writes have stopped."
        return not any(broker.replicas[0].damaged for broker in cluster.roles)

    cluster.wait(is_repaired)
    cluster.converge()


def stop_last(cluster: Cluster) -> list[Broker]:
    roles = cluster.roles
    roles[LAST].kill()
    cluster.wait(lambda: len(cluster.record.isr) == 2)
    return roles


@pytest.mark.parametrize("role", [LEADER, FOLLOWER])
def test_repair_waits_until_the_isr_has_room(start, role: int) -> None:
    cluster = start()
    roles = stop_last(cluster)
    cluster.corrupt(roles[role], VALUES[1])
    cluster.wait(lambda: is_postponed(roles[role]))
    assert_writable(cluster)
    roles[LAST].start()
    wait_for_repairs(cluster)


@pytest.mark.parametrize("damaged", [(LEADER, FOLLOWER), (LEADER, LAST), (FOLLOWER, LAST)], ids=str)
def test_two_damaged_replicas_are_repaired_one_after_the_other(start, damaged: tuple[int, int]) -> None:
    cluster = start()
    cluster.coordinator.commit_delay_us = 100_000  # Each replica acts on an ISR that is about to change.
    for role in damaged:
        cluster.corrupt(cluster.roles[role], VALUES[role])
    wait_for_repairs(cluster)


def find_damage_with_an_outdated_isr(cluster: Cluster) -> None:
    follower = cluster.roles[FOLLOWER]
    follower.process.delayed_metadata = []
    roles = stop_last(cluster)
    cluster.corrupt(follower, VALUES[1])
    cluster.wait(lambda: is_postponed(follower))
    assert_writable(cluster)
    follower.process.release_metadata()
    roles[LAST].start()
    wait_for_repairs(cluster)


def test_controller_refuses_a_repair_after_the_isr_has_shrunk(start) -> None:
    find_damage_with_an_outdated_isr(start())


def test_checker_catches_a_controller_that_trusts_the_replica(start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partitions, "release_damaged", partitions.mark_suspect)
    with pytest.raises(AssertionError, match="has stopped the writes"):
        find_damage_with_an_outdated_isr(start())


def test_finding_survives_a_power_failure(start) -> None:
    cluster = start()
    cluster.stop_all(cleanly=True)  # A journal that still has the batch would repair it.
    cluster.start_brokers()
    cluster.converge()
    _, follower, last = stop_last(cluster)
    cluster.corrupt(follower, VALUES[1])
    cluster.wait(lambda: is_postponed(follower))
    follower.lose_power(may_lose_acknowledged=False)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("rayqueue.server.replication.scrubber.Scrubber._is_due", lambda self: False)
        follower.start()
        cluster.wait(lambda: is_postponed(follower))
        assert_writable(cluster)
        last.start()
        wait_for_repairs(cluster)


def test_lower_minimum_starts_the_repair(start) -> None:
    cluster = start({"min.insync.replicas": 3})
    follower = cluster.roles[FOLLOWER]
    cluster.corrupt(follower, VALUES[1])
    cluster.wait(lambda: is_postponed(follower))
    assert_writable(cluster)
    cluster.coordinator.call(AlterConfigRequest(TOPIC, {"min.insync.replicas": "2"}))
    wait_for_repairs(cluster)


def test_needed_leader_hands_over_when_an_empty_follower_meets_its_damage(start) -> None:
    cluster = start()
    leader, _, last = stop_last(cluster)
    cluster.corrupt(leader, VALUES[1])
    cluster.wait(lambda: is_postponed(leader))
    last.lose_disk()
    last.start()
    wait_for_repairs(cluster)


def test_leadership_does_not_rotate_forever_if_all_copies_of_a_batch_are_damaged(start) -> None:
    cluster = start()
    leader, follower, last = stop_last(cluster)
    for broker in (leader, follower):
        cluster.corrupt(broker, VALUES[1])
    last.lose_disk()
    last.start()
    cluster.wait(lambda: cluster.record.leader in cluster.record.suspect)


def test_compaction_postpones_its_finding_too(start) -> None:
    cluster = start(COMPACTED, scrubs=False)
    _, follower, last = stop_last(cluster)
    cluster.corrupt(follower, VALUES[1])
    for _ in range(3):
        cluster.produce([(b"key0", b"new")])
        cluster.run_for(0.5)
    cluster.wait(lambda: follower.partitions[0].health.has_damage)
    assert_writable(cluster)
    last.start()
    wait_for_repairs(cluster)


# No copy is deleted in favor of a damaged replica


def postpone(cluster: Cluster, role: int = FOLLOWER) -> tuple[Broker, Broker, Broker]:
    """Returns a replica whose repair waits, the only intact one that is in sync, and a stopped one."""
    cluster.coordinator.call(AlterConfigRequest(TOPIC, {"min.insync.replicas": None}))  # It follows the factor.
    cluster.stop_all(cleanly=True)  # A journal that still has the batch would repair it.
    cluster.start_brokers()
    cluster.converge()
    roles = stop_last(cluster)
    cluster.corrupt(roles[role], VALUES[1])
    cluster.wait(lambda: is_postponed(roles[role]))
    cluster.run_for(0.5)
    return roles[role], roles[1 - role], roles[LAST]


def has_intact_copy(broker: Broker) -> bool:
    return any(isinstance(node, File) and VALUES[1] in node.data for _, node in broker.files.walk("/"))


def assert_reassignment_waits(cluster: Cluster, intact: Broker) -> None:
    cluster.run_for(2.0)
    assert has_intact_copy(intact), "The last intact copy was deleted."
    assert intact.broker_id in cluster.record.removing


@pytest.mark.parametrize("role", [LEADER, FOLLOWER])
def test_reassignment_to_a_damaged_replica_waits_for_its_repair(start, role: int) -> None:
    cluster = start()
    damaged, intact, stopped = postpone(cluster, role)
    cluster.reassign([damaged.broker_id])
    assert_reassignment_waits(cluster, intact)
    assert_writable(cluster)
    stopped.start()
    cluster.converge()
    assert cluster.record.replicas == [damaged.broker_id] and has_intact_copy(damaged)


def test_reassignment_still_waits_after_a_failover_and_a_power_failure(start, monkeypatch) -> None:
    cluster = start()
    damaged, intact, _ = postpone(cluster)
    monkeypatch.setattr("rayqueue.server.replication.scrubber.Scrubber._is_due", lambda self: False)
    cluster.reassign([damaged.broker_id])
    assert_reassignment_waits(cluster, intact)
    damaged.lose_power(may_lose_acknowledged=False)
    cluster.coordinator.crash()
    cluster.coordinator.take_over()
    damaged.start()
    assert_reassignment_waits(cluster, intact)
    cluster.wait(lambda: is_postponed(damaged))
    assert_writable(cluster)


def test_checker_catches_a_reassignment_that_trusts_a_damaged_replica(start, monkeypatch) -> None:
    cluster = start()
    damaged, _, _ = postpone(cluster)
    monkeypatch.setattr(partitions, "_blockers_of_removal", lambda *args: [])
    cluster.reassign([damaged.broker_id])
    with pytest.raises(AssertionError, match="in favor of"):
        cluster.run_for(1.0)


def test_reassignment_continues_when_the_damaged_batch_is_deleted(start) -> None:
    cluster = start()
    damaged, _, _ = postpone(cluster)
    cluster.reassign([damaged.broker_id])
    cluster.produce(cluster.records(1))
    cluster.delete_records(len(VALUES))
    cluster.wait(lambda: cluster.record.replicas == [damaged.broker_id])


def test_added_replica_lets_the_repair_and_the_reassignment_finish(start) -> None:
    cluster = start(brokers=4)
    (added,) = set(cluster.brokers) - set(cluster.record.replicas)
    damaged, _, _ = postpone(cluster, LEADER)
    cluster.reassign([damaged.broker_id, added])
    cluster.wait(lambda: cluster.record.replicas == [damaged.broker_id, added])
    assert has_intact_copy(damaged) and has_intact_copy(cluster.brokers[added])


def test_two_damaged_replicas_keep_their_logs_until_a_third_has_copied_them(start) -> None:
    cluster = start()
    leader, follower, last = stop_last(cluster)
    cluster.corrupt(leader, VALUES[1])
    cluster.corrupt(follower, VALUES[4])
    cluster.wait(lambda: is_postponed(leader) and is_postponed(follower))
    cluster.run_for(0.5)
    cluster.coordinator.call(AlterConfigRequest(TOPIC, {"min.insync.replicas": "1"}))
    assert_writable(cluster)
    last.lose_disk()
    last.start()
    cluster.wait(lambda: not leader.replicas[0].damaged and not follower.replicas[0].damaged)
    cluster.converge()


def test_former_replica_keeps_its_log_while_a_present_one_is_damaged(start) -> None:
    cluster = start()
    leader, follower, last = stop_last(cluster)
    cluster.reassign([leader.broker_id, follower.broker_id])
    cluster.corrupt(follower, VALUES[1])
    cluster.wait(lambda: is_postponed(follower))
    cluster.run_for(0.5)
    last.start()
    cluster.run_for(2.0)
    assert has_intact_copy(last)
    cluster.coordinator.call(AlterConfigRequest(TOPIC, {"min.insync.replicas": "1"}))
    cluster.converge()
    assert not has_intact_copy(last)


def test_follower_that_must_copy_a_damaged_leader_again_keeps_its_records(start) -> None:
    cluster = start(COMPACTED)
    leader, follower, last = stop_last(cluster)
    delete_key_and_compact(cluster)
    cluster.run_for(1.0)
    follower.kill()
    cluster.wait(lambda: cluster.record.isr == [leader.broker_id])
    cluster.corrupt(leader, VALUES[1])
    cluster.wait(lambda: is_postponed(leader))
    cluster.run_for(0.5)
    last.start()
    cluster.run_for(2.0)
    assert has_intact_copy(last)
    follower.start()
    cluster.converge()
