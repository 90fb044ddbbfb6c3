"""Sessions, the distribution of the metadata log, and requests to the active coordinator."""

from __future__ import annotations

import asyncio
import logging
import shutil
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest
from hypothesis import given, strategies as st

import rayqueue
from rayqueue import errors
from rayqueue.actors import coordinator as coordinator_module
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.metadata.records import ClusterRecord, encode_batch, encode_record
from rayqueue.common.protocol import controller as rpc
from rayqueue.server.cluster.coordinator_client import MetadataLoader
from rayqueue.server.controller.controller import Applied, SessionClosed, SessionOpened, Stalled
from rayqueue.server.quorum import metadata_publisher
from rayqueue.server.quorum.metadata_publisher import MetadataPublisher, PublishedLog
from rayqueue.server.raft import messages as raft
from rayqueue.testing import InProcessCluster, wait_until
from tests.actors.servers import TIMEOUT_S, Servers, blocked_loop, call, wait_for_state

UNKNOWN_RECORD = msgspec.msgpack.encode([9999, "from a newer release"])
ALLOCATE = rpc.AllocateProducerIds(0)


class ManualLoop:
    """The part of an event loop that the publisher uses, with a clock that the test advances."""

    def __init__(self) -> None:
        self.now = 0.0

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, callback) -> None:
        self.timer = when, callback

    def run_for(self, seconds: float) -> None:
        end = self.now + seconds
        while self.timer[0] <= end:
            self.now = max(self.now, self.timer[0])
            self.timer[1]()
        self.now = end


class Peer:
    """Stands for the session and the connection of one process, and records the responses."""

    def __init__(self, publisher: MetadataPublisher, incarnation: str) -> None:
        self.publisher, self.incarnation = publisher, incarnation
        self.responses: list[rpc.HeartbeatResponse] = []
        self.closed = False
        self.connection = self

    def heartbeat(self, fetch_index: int = 0, epoch: int = 1, applied: int = 0) -> None:
        self.publisher.handle_heartbeat(
            self, 1, rpc.HeartbeatRequest(self.incarnation, epoch, fetch_index, applied), []
        )

    def respond(self, api, correlation_id: int, response: rpc.HeartbeatResponse) -> None:
        self.responses.append(response)

    def on_close(self, callback) -> None:
        self.disconnect = callback

    def close(self) -> None:
        self.closed = True


@pytest.fixture
def loop() -> ManualLoop:
    return ManualLoop()


@pytest.fixture
def events() -> list:
    return []


@pytest.fixture
def publisher(loop, events) -> MetadataPublisher:
    """An active publisher in epoch 1, with an interval of 0.5 s and a session timeout of 2 s."""
    config = BrokerConfig.parse({"broker.session.timeout.ms": 2000})
    publisher = MetadataPublisher(loop, config, lambda event: events.append(event.event))
    publisher.start()
    publisher.set_epoch(1)
    return publisher


def test_session_lasts_from_the_first_fetch_until_the_disconnect(publisher, events):
    peer = Peer(publisher, "a")
    peer.heartbeat(rpc.NO_FETCH)
    assert events == []
    for applied in (0, 0, 3):
        peer.heartbeat(applied=applied)
    peer.disconnect()
    assert events == [SessionOpened("a"), Applied("a", 0), Applied("a", 3), SessionClosed("a")]


def test_only_a_silent_process_expires(publisher, loop):
    silent, alive = Peer(publisher, "silent"), Peer(publisher, "alive")
    silent.heartbeat()
    for step in range(1, 10):
        alive.heartbeat()
        loop.run_for(0.45)
        assert (silent.closed, alive.closed) == (step * 0.45 > 2, False)


def test_stall_of_the_coordinator_expires_no_session(publisher, loop, events):
    peer = Peer(publisher, "a")
    peer.heartbeat()
    loop.now += 60
    loop.run_for(1)
    assert not peer.closed
    assert Stalled() in events
    loop.run_for(1)
    assert peer.closed


def test_heartbeat_is_held_until_there_are_records_or_the_interval_has_passed(publisher, loop):
    peer = Peer(publisher, "a")
    peer.heartbeat()
    peer.heartbeat()
    assert len(peer.responses) == 1
    for record in (b"x", b"y"):
        publisher.log.append([record])
        publisher.publish()
    assert peer.responses[1:] == [rpc.HeartbeatResponse(1, 0, 1, [b"x"])]
    peer.heartbeat(1)
    peer.heartbeat(2)
    assert peer.responses[2:] == [rpc.HeartbeatResponse(1, 1, 2, [b"y"])]
    loop.run_for(0.6)
    assert peer.responses[3:] == [rpc.HeartbeatResponse(1)]


def test_deposed_coordinator_sends_no_records(publisher, events):
    publisher.log.append([b"x"])
    peer = Peer(publisher, "a")
    peer.heartbeat(epoch=2)
    assert (peer.responses, events) == ([rpc.HeartbeatResponse(1)], [])


def test_standby_tracks_silence_and_announces_its_activation(publisher, loop):
    publisher.set_epoch(rpc.NOT_ACTIVE)
    alive, silent, exited = (Peer(publisher, name) for name in ("alive", "silent", "exited"))
    for peer in (alive, silent, exited):
        peer.heartbeat()
    exited.disconnect()
    loop.run_for(1.25)
    alive.heartbeat()
    assert publisher.idle_ms() == pytest.approx({"alive": 0, "silent": 1250, "exited": 2000}, abs=5)
    publisher.set_epoch(2)
    assert alive.responses[-1].coordinator_epoch == 2
    loop.run_for(2.1)
    assert publisher.idle_ms() == {}


@given(st.lists(st.integers(0, 6), max_size=20), st.data())
def test_batches_contain_whole_commands_and_lead_to_the_end_of_the_log(sizes, data):
    """A size of 0 stands for a snapshot."""
    log, records, boundaries = PublishedLog([], 0), [], [0]
    for size in sizes:
        command = [b"%d" % (len(records) + i) for i in range(size)]
        records += command
        boundaries.append(len(records))
        log.append(command) if size else log.set_snapshot(list(records))
    index = data.draw(st.sampled_from(boundaries))
    loaded = records[:index]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(metadata_publisher, "MAX_BATCH_RECORDS", 4)
        while index < log.end:
            start, end, batch = log.read(index)
            assert start in (0, index) and end > index and end in boundaries
            loaded, index = loaded[:start] + batch, end
    assert loaded == records


def test_new_snapshot_does_not_restart_a_process_that_is_slightly_behind():
    log = PublishedLog([b"old snapshot"], 5)
    log.append([b"a"])
    log.set_snapshot([b"new snapshot"])
    assert log.read(5) == (5, 6, [b"a"])
    assert log.read(4) == (0, 6, [b"new snapshot"])


def test_loader_replaces_its_state_with_a_snapshot():
    calls = []
    loader = MetadataLoader(lambda state, _, *rest: calls.append((state.cluster_id, *rest)), pytest.fail)
    for cluster_id, end in (("a", 1), ("b", 9)):
        loader.load(rpc.HeartbeatResponse(1, 0, end, [encode_record(ClusterRecord(cluster_id, 0))]))
    assert calls == [("a", 1, True), ("b", 9, True)]


def has_session(coordinator, actor) -> bool:
    return actor.incarnation in coordinator.overview().sessions


@pytest.mark.slow
def test_blocked_event_loop_loses_the_session_until_it_resumes(servers: Servers):
    coordinator = servers.active_coordinator({"broker.heartbeat.interval.ms": 50, "broker.session.timeout.ms": 300})
    broker = servers.running_broker(coordinator)
    with blocked_loop(broker):
        wait_until(lambda: not has_session(coordinator, broker))
    wait_until(lambda: has_session(coordinator, broker))


def test_leader_that_cannot_load_a_record_reports_it_and_is_replaced(tmp_path):
    with InProcessCluster(tmp_path, brokers=2) as cluster, rayqueue.AdminClient(cluster.bootstrap_servers) as admin:
        admin.create_topic("t", replication_factor=2)
        coordinator = cluster._coordinators[0]

        def leader() -> int:
            return coordinator.overview().metadata.topics[0].partitions[0].leader

        old_leader = leader()
        replica = cluster._replicas[old_leader, 0]
        index = replica.metadata.index
        replica.call_on_loop(
            lambda: replica.metadata.load(rpc.HeartbeatResponse(1, replica.metadata.index, index + 9, [UNKNOWN_RECORD]))
        )
        assert wait_for_state(replica, "failed").error == errors.UnsupportedVersion.code
        wait_until(lambda: leader() == 1 - old_leader)
        with pytest.raises(errors.BrokerNotAvailable):
            call(replica, rpc.METADATA, rpc.MetadataRequest(None))
        # Only the loop's main task is left, so nothing reconnects.
        wait_until(lambda: len(asyncio.all_tasks(replica.loop)) == 1)


def test_coordinator_that_cannot_apply_a_record_steps_down_and_reports_it(servers: Servers):
    coordinator = servers.active_coordinator()
    broker = servers.running_broker(coordinator)
    proposal = raft.Propose(-1, encode_batch([[9999, "from a newer release"]]))
    coordinator.call_on_loop(lambda: coordinator._post(proposal))
    assert wait_for_state(coordinator, "failed").error == errors.UnsupportedVersion.code
    assert not coordinator.active
    assert broker.report().state == "running"
    coordinator.stop()
    assert wait_for_state(servers.coordinator(), "failed").error == errors.UnsupportedVersion.code


@pytest.mark.slow
def test_orderly_start_and_stop_log_no_warnings(tmp_path, caplog):
    with InProcessCluster(tmp_path, brokers=2, config={"broker.session.timeout.ms": 10_000}):
        pass
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == []


def test_older_copy_of_the_metadata_is_not_loaded(publisher, events):
    with pytest.raises(errors.StorageError):
        Peer(publisher, "a").heartbeat(fetch_index=1)
    assert events == []


@pytest.mark.slow
def test_process_ignores_a_restored_coordinator(servers: Servers, tmp_path):
    coordinator = servers.active_coordinator()
    coordinator.stop()
    shutil.copytree(coordinator.options.directory, tmp_path / "backup")
    coordinator = servers.active_coordinator()
    broker = servers.running_broker(coordinator)
    coordinator.stop()
    shutil.rmtree(coordinator.options.directory)
    shutil.copytree(tmp_path / "backup", coordinator.options.directory)
    servers.active_coordinator()
    wait_until(lambda: isinstance(broker.call_on_loop(broker.coordinator._permanent_error), errors.StorageError))
    assert len(call(broker, rpc.METADATA, rpc.MetadataRequest(None)).brokers) == 1


def allocate_through(broker, timeout_s: float = TIMEOUT_S) -> rpc.ProducerIdBlock:
    return broker.call_coroutine(lambda: broker.coordinator.call(rpc.ALLOCATE_PRODUCER_IDS, ALLOCATE, timeout_s), 60)


@pytest.mark.slow
def test_call_waits_for_an_active_coordinator_until_its_deadline(servers: Servers):
    coordinator = servers.active_coordinator()
    broker = servers.running_broker(coordinator)
    coordinator.stop()
    with pytest.raises(errors.BrokerNotAvailable):
        allocate_through(broker, 0.1)
    with ThreadPoolExecutor(2) as pool:
        calls = [pool.submit(allocate_through, broker) for _ in range(2)]
        servers.coordinator()
        assert calls[0].result().first != calls[1].result().first


@pytest.mark.slow
def test_process_leaves_a_hung_coordinator_without_waiting_for_a_timeout(tmp_path):
    config = {"broker.session.timeout.ms": 600_000, "process.hang.timeout.ms": 600_000}
    with InProcessCluster(tmp_path, coordinators=3, config=config) as cluster:
        broker, hung = cluster._brokers[0], cluster._coordinators[cluster.active_coordinator_id]
        with blocked_loop(hung):
            wait_until(lambda: broker.coordinator.active_address[1] != hung.port)
            assert allocate_through(broker).count > 0


def test_request_fails_at_its_deadline_if_the_controller_never_responds(servers: Servers, monkeypatch):
    coordinator = servers.active_coordinator()
    monkeypatch.setattr(coordinator_module, "REQUEST_TIMEOUT_MARGIN_S", 0.05)
    monkeypatch.setattr(coordinator.node, "_on_call", lambda _: None)
    with pytest.raises(errors.RequestTimeout):
        coordinator.call_coroutine(lambda: coordinator.submit(ALLOCATE), timeout_s=600)
