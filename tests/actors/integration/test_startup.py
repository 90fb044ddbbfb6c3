"""How coordinators and brokers start: locks, ports, identities, registration and disk errors."""

from __future__ import annotations

import errno
import json
import os
import shutil
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from rayqueue import errors
from rayqueue.actors.runtime import actor as actor_module
from rayqueue.actors.runtime.coordinator_directory import current_replicas, inspect_replica
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.metadata.voter import Voter
from rayqueue.common.protocol import controller as rpc
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.common.util import retry_log
from rayqueue.common.util.files import OsFiles
from rayqueue.server.cluster.options import BrokerOptions, MetadataReplica
from rayqueue.server.raft.messages import Membership
from rayqueue.server.storage.data_files import FEATURE_LEVEL_FILE, StoredFeatureLevel, write_json
from rayqueue.testing import InProcessCluster, wait_until
from tests.actors.servers import HOST, TIMEOUT_S, Servers, call, wait_for_state

ALL_TOPICS = rpc.MetadataRequest(None)


def allocate_ids(coordinator) -> rpc.ProducerIdBlock:
    return call(coordinator, rpc.ALLOCATE_PRODUCER_IDS, rpc.AllocateProducerIds(0))


def test_empty_coordinator_rejects_requests(servers: Servers):
    coordinator = servers.coordinator()
    assert wait_for_state(coordinator, "running").quorum_role == "empty"
    with pytest.raises(errors.NotController):
        allocate_ids(coordinator)


def test_restarted_coordinator_keeps_its_port_and_metadata(servers: Servers):
    first = servers.active_coordinator()
    block, before = allocate_ids(first), call(first, rpc.METADATA, ALL_TOPICS)
    first.stop()
    second = servers.active_coordinator()
    after = call(second, rpc.METADATA, ALL_TOPICS)
    assert (second.port, after.cluster_id) == (first.port, before.cluster_id)
    assert after.coordinator_epoch > before.coordinator_epoch
    assert allocate_ids(second).first == block.first + block.count


def test_second_process_waits_for_the_lock_and_takes_over(servers: Servers, monkeypatch, caplog):
    first = servers.active_coordinator()
    monkeypatch.setattr(retry_log, "EXPECTED_WAIT_S", 0.05)
    second = servers.coordinator()
    assert wait_for_state(second, "waiting").error == errors.StorageError.code
    lock = str(first.options.directory / "lock")
    wait_until(lambda: any(record.levelname == "WARNING" and lock in record.getMessage() for record in caplog.records))
    first.stop()
    assert wait_for_state(second, "running").port == first.port


class FaultyJournal(OsFiles):
    """Fails or blocks the fsyncs of the metadata log."""

    def __init__(self) -> None:
        super().__init__()
        self.failing = False
        self.blocked, self.responsive = threading.Event(), threading.Event()
        self.responsive.set()

    def sync(self, file) -> None:
        if not self.responsive.is_set():
            self.blocked.set()
            self.responsive.wait(TIMEOUT_S)
        if self.failing:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        super().sync(file)


@pytest.mark.slow
def test_coordinator_reports_a_disk_error_and_recovers(servers: Servers):
    files = FaultyJournal()
    coordinator = servers.active_coordinator(files=files)
    block = allocate_ids(coordinator)
    files.failing = True
    with pytest.raises(errors.StorageError):
        allocate_ids(coordinator)
    assert wait_for_state(coordinator, "failed").error == errors.StorageError.code
    files.failing = False
    wait_for_state(coordinator, "running")
    assert allocate_ids(coordinator).first >= block.first + block.count


def test_slow_fsync_delays_the_response_but_not_the_event_loop(servers: Servers):
    files = FaultyJournal()
    coordinator = servers.active_coordinator(files=files)
    files.responsive.clear()
    with ThreadPoolExecutor(1) as pool:
        response = pool.submit(allocate_ids, coordinator)
        assert files.blocked.wait(TIMEOUT_S)
        assert coordinator.overview().metadata.cluster_id == coordinator.cluster_id
        assert not response.done()
        files.responsive.set()
        assert response.result().count > 0


def test_lost_metadata_log_is_not_mistaken_for_a_new_cluster(servers: Servers):
    first = servers.active_coordinator()
    identity = first.options.directory / "identity.json"
    wait_until(lambda: first.cluster_id in identity.read_text())
    first.stop()
    shutil.rmtree(first.options.directory / "metadata")
    assert wait_for_state(servers.coordinator(), "failed").error == errors.CorruptLog.code


@pytest.mark.slow
def test_coordinator_with_a_corrupt_log_rejoins_under_a_new_directory_id(tmp_path):
    with InProcessCluster(tmp_path, coordinators=3) as cluster:
        active = cluster._coordinators[cluster.active_coordinator_id]
        victim = next(voter for voter in active.quorum_status().membership.voters if voter != active.quorum_status().me)
        directory = tmp_path / f"coordinator-{victim.coordinator_id}"
        wait_until(lambda: active.cluster_id in (directory / "identity.json").read_text())
        wait_until(lambda: len(inspect_replica(str(tmp_path), victim.coordinator_id).membership.voters) == 3)
        cluster.stop_coordinator(victim.coordinator_id)
        (directory / "metadata" / "journal").write_bytes(b"garbage" * 100)
        cluster.start_coordinator(victim.coordinator_id)
        restarted = cluster._coordinators[victim.coordinator_id]
        assert restarted.quorum_status().me != victim
        wait_until(lambda: restarted.quorum_status().me in restarted.quorum_status().membership.voters)


@pytest.mark.slow
def test_coordinator_registers_only_with_its_own_cluster(servers: Servers, tmp_path):
    other = servers.active_coordinator()
    servers.active_coordinator(data_dir=str(tmp_path / "second"), coordinator_id=1, peers={0: (HOST, other.port)})
    assert [record.coordinator_id for record in other.overview().coordinators] == [0]


@pytest.mark.slow
def test_coordinators_that_have_all_moved_find_each_other_after_an_introduction(servers: Servers):
    with InProcessCluster(servers.data_dir, coordinators=3):
        pass
    for path in servers.data_dir.glob("coordinator-*/ports/coordinator"):
        path.unlink()
    coordinators = [servers.coordinator(coordinator_id=number) for number in range(3)]
    wait_until(lambda: all(one.report().quorum_role for one in coordinators))
    addresses = {number: (HOST, one.port) for number, one in enumerate(coordinators)}
    for coordinator in coordinators:
        coordinator.introduce(addresses)

    def committed_addresses(coordinator) -> dict:
        records = coordinator.call_on_loop(lambda: dict(coordinator.node.image.state.coordinators))
        return {number: (record.host, record.port) for number, record in records.items()}

    wait_until(lambda: all(committed_addresses(one) == addresses for one in coordinators))


@pytest.mark.slow
def test_late_coordinator_finds_the_others_that_have_moved_in_its_absence(servers: Servers):
    with InProcessCluster(servers.data_dir, coordinators=3):
        pass
    for path in servers.data_dir.glob("coordinator-*/ports/coordinator"):
        path.unlink()
    early = [servers.coordinator(coordinator_id=number) for number in range(2)]
    wait_until(lambda: all(one.report().quorum_role for one in early))
    addresses = {number: (HOST, one.port) for number, one in enumerate(early)}
    for coordinator in early:
        coordinator.introduce(addresses)
    wait_until(lambda: any(one.active for one in early))

    late = servers.coordinator(coordinator_id=2, peers=addresses)

    wait_for_state(late, "running")

    def committed_ports() -> list[int]:
        return [record.port for record in late.node.image.state.coordinators.values()]

    wait_until(lambda: late.port in late.call_on_loop(committed_ports))


@pytest.mark.slow
def test_broker_serves_metadata_and_producer_ids_without_a_coordinator(servers: Servers):
    coordinator = servers.active_coordinator()
    broker = servers.running_broker(coordinator)
    coordinator.stop()
    assert [one.port for one in call(broker, rpc.METADATA, ALL_TOPICS).brokers] == [broker.port]
    assert [call(broker, rpc.INIT_PRODUCER_ID, Empty()).producer_id for _ in range(3)] == [0, 1, 2]


@pytest.mark.slow
def test_broker_rejects_requests_until_it_has_registered(servers: Servers):
    coordinator = servers.active_coordinator()
    coordinator.stop()
    broker = servers.broker(coordinator)
    wait_until(lambda: broker.port)
    with pytest.raises(errors.BrokerNotAvailable):
        call(broker, rpc.METADATA, ALL_TOPICS)
    servers.active_coordinator()
    wait_for_state(broker, "running")


@pytest.mark.slow
def test_restarted_broker_finds_the_coordinator_from_its_directory(servers: Servers):
    coordinator = servers.active_coordinator()
    first = servers.running_broker(coordinator)
    first.stop()
    second = servers.running_broker(coordinator, coordinators=((HOST, 1),))
    assert second.port == first.port


@pytest.mark.slow
def test_broker_rejects_a_foreign_directory_or_an_empty_one_on_another_node(servers: Servers):
    coordinator = servers.active_coordinator()
    servers.running_broker(coordinator).stop()
    foreign = servers.broker(coordinator, cluster_id="another")
    assert wait_for_state(foreign, "failed").error == errors.ClusterMismatch.code
    foreign.stop()
    shutil.rmtree(servers.data_dir / "0")
    moved = servers.broker(coordinator, node_id="another")
    assert wait_for_state(moved, "failed").error == errors.ClusterMismatch.code


@pytest.mark.parametrize(
    ("content", "error"),
    [(b"{", errors.StorageError), (json.dumps({"version": 3}).encode(), errors.UnsupportedVersion)],
)
def test_unreadable_identity_stops_the_start_and_is_not_changed(servers: Servers, content, error):
    coordinator = servers.active_coordinator()
    path = servers.data_dir / "0" / "identity.json"
    path.parent.mkdir()
    path.write_bytes(content)
    broker = servers.broker(coordinator)
    assert wait_for_state(broker, "failed").error == error.code
    assert path.read_bytes() == content
    path.unlink()
    wait_for_state(broker, "running")


def test_replaced_process_exits(servers: Servers):
    coordinator = servers.active_coordinator()
    servers.running_broker(coordinator)
    (record,) = coordinator.overview().brokers
    call(coordinator, rpc.REGISTER_BROKER, rpc.RegisterBroker(0, record.directory_id, "late", HOST, 1, "", 1))
    wait_until(lambda: servers.failures)
    assert isinstance(servers.failures.pop(), errors.ProcessReplaced)


def test_exceptions_in_callbacks_and_tasks_are_fatal(servers: Servers):
    async def fail() -> None:
        raise KeyError

    coordinator = servers.active_coordinator()
    coordinator.loop.call_soon_threadsafe(lambda: 1 / 0)
    coordinator.call_on_loop(lambda: coordinator.spawn(fail()))
    wait_until(lambda: len(servers.failures) == 2)
    assert [type(error) for error in servers.failures] == [ZeroDivisionError, KeyError]
    servers.failures.clear()


@pytest.mark.slow
def test_lock_is_held_until_disk_operations_have_finished(servers: Servers):
    first, finish = servers.active_coordinator(), threading.Event()
    broker = servers.running_broker(first)
    broker.disk_pool.submit(finish.wait, TIMEOUT_S)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(broker.stop)
        wait_until(broker.loop.is_closed)
        successor = servers.broker(first)
        wait_for_state(successor, "waiting")
        finish.set()
    wait_for_state(successor, "running")


def test_actor_moves_if_its_stored_port_stays_in_use(servers: Servers, monkeypatch):
    monkeypatch.setattr(actor_module, "PORT_WAIT_S", 0.1)
    first = servers.active_coordinator()
    first.stop()
    with socket.create_server((HOST, first.port)):
        second = servers.active_coordinator()
    assert int((second.options.directory / "ports" / "coordinator").read_text()) == second.port != first.port


@pytest.mark.slow
def test_actor_waits_for_a_configured_port(servers: Servers, monkeypatch):
    monkeypatch.setattr(actor_module, "PORT_WAIT_S", 0.0)
    coordinator = servers.active_coordinator()
    with socket.create_server((HOST, 0)) as occupant:
        port = occupant.getsockname()[1]
        broker = servers.broker(coordinator, config=BrokerConfig.parse({"port": port}))
        wait_for_state(broker, "waiting")
    assert wait_for_state(broker, "running").port == port


@pytest.mark.slow
def test_first_broker_takes_the_preferred_port_only_if_it_is_free_on_its_first_start(servers: Servers, tmp_path):
    coordinator = servers.active_coordinator()
    with socket.create_server((HOST, 0)) as occupant:
        port = occupant.getsockname()[1]
        first = servers.running_broker(coordinator, preferred_port=port)
    first.stop()
    assert servers.running_broker(coordinator, preferred_port=port).port == first.port != port
    assert servers.running_broker(coordinator, broker_id=1, preferred_port=port).port != port

    other_cluster = servers.active_coordinator(data_dir=str(tmp_path / "other"))
    assert servers.running_broker(other_cluster, data_dir=str(tmp_path / "other"), preferred_port=port).port == port


def test_listen_host_of_another_machine_is_reported(servers: Servers):
    assert wait_for_state(servers.coordinator(listen_host="192.0.2.1"), "failed").error == errors.StorageError.code


def test_configured_ports_are_distinct_for_different_pool_sizes():
    common = {
        "name": "",
        "data_dir": "",
        "listen_host": "",
        "advertised_host": "",
        "token": "",
        "member_token": "",
        "coordinators": (),
    }
    config = BrokerConfig.parse({"port": 9000})
    brokers = [BrokerOptions(**common, config=config, broker_id=i, pool_size=n) for i, n in enumerate([16, 2, 8])]
    ports = [
        port
        for one in brokers
        for port in (one.port_offset, one.groups_port_offset, *map(one.replica_port_offset, range(one.pool_size)))
    ]
    assert len(set(ports)) == len(ports)


def test_duplicate_coordinator_directories_are_resolved_by_the_newest_membership():
    other, old, new = Voter(0, "other"), Voter(1, "old"), Voter(1, "new")

    def chosen(newest: Membership) -> Voter | None:
        replicas = [
            MetadataReplica(old, (1, 90), Membership((other, old))),
            MetadataReplica(new, (-1, -1), Membership()),
            MetadataReplica(other, (2, 50), newest),
        ]
        return next((one.voter for one in current_replicas(replicas) if one.voter.coordinator_id == 1), None)

    assert chosen(Membership((other, new))) == new
    assert chosen(Membership((other, old), (new,))) == old
    assert chosen(Membership((other,), (new,))) == new
    assert chosen(Membership((other,))) is None


def test_broker_refuses_a_directory_with_a_higher_feature_level_and_changes_nothing(servers: Servers):
    coordinator = servers.active_coordinator()
    directory = servers.data_dir / "0"
    write_json(directory / FEATURE_LEVEL_FILE, StoredFeatureLevel(THIS_RELEASE.max_level + 1))
    assert wait_for_state(servers.broker(coordinator), "failed").error == errors.UnsupportedVersion.code
    assert os.listdir(directory) == [FEATURE_LEVEL_FILE]
