"""The cases of a queue that need a lowered limit or period, or a fault inside the leader."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from rayqueue import AdminClient, Empty, Full, Queue
from rayqueue.common.protocol.controller import OpenQueueRequest
from rayqueue.common.protocol.share import SHARE_FETCH
from rayqueue.errors import UnsupportedVersion
from rayqueue.server.network.native import NativeSession
from rayqueue.server.share import monitor, share_partition
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.cli_support import Cli, advised

HOUR_S = 3600

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with InProcessCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


def test_limit_for_delayed_items_stops_only_delayed_puts(cluster, monkeypatch):
    monkeypatch.setattr(share_partition, "MAX_DELAYED_BATCHES", 2)
    queue = Queue(bootstrap_servers=cluster.bootstrap_servers)
    for _ in range(2):
        queue.put("later", delay=HOUR_S)
    with pytest.raises(Full):
        queue.put("later", timeout=0.2, delay=HOUR_S)
    queue.put("now")
    assert queue.get_nowait() == "now"


def test_item_of_a_lost_response_returns_without_using_an_attempt(cluster, monkeypatch):
    queue = Queue(name="jobs", max_deliveries=1, bootstrap_servers=cluster.bootstrap_servers)
    queue.put("item")
    respond, lost = NativeSession.respond, []

    def lose_records(session, api, correlation_id, response, *buffers):
        if api is SHARE_FETCH and response.parts:
            lost.append(response)
        else:
            respond(session, api, correlation_id, response, *buffers)

    with monkeypatch.context() as patch:
        patch.setattr(NativeSession, "respond", lose_records)
        with pytest.raises(Empty):
            queue.receive(timeout=0.5)
        wait_until(lambda: lost)
    with cluster.cut_client_link(0):
        pass
    wait_until(lambda: queue.qsize() == 1)
    assert queue.receive().delivery_count == 1


def test_setting_that_the_cluster_does_not_know_is_an_unsupported_version(admin, monkeypatch):
    request = OpenQueueRequest("newer-queue", {"queue.setting.of.a.later.release": "1"})
    monkeypatch.setattr("rayqueue.admin.open_queue_request", lambda *_, **__: request)
    with pytest.raises(UnsupportedVersion):
        admin.create_queue(request.name)


# Health


@pytest.fixture
def admin(cluster, monkeypatch):
    monkeypatch.setattr(monitor, "PATIENCE_MS", 500)
    monkeypatch.setattr(monitor, "CHECK_INTERVAL_S", 0.05)
    with AdminClient(cluster.bootstrap_servers) as admin:
        yield admin


def wait_for_finding(admin, queue, text):
    """Waits until the only finding about a queue contains a text. With None, it waits until there is no finding."""

    def is_reached():
        findings = [finding for finding in admin.describe_health().findings if queue.name in finding.description]
        return not findings if text is None else len(findings) == 1 and text in findings[0].description

    wait_until(is_reached, description=f"the finding {text!r}")


def follow_advice(cluster, admin, queue, verb, **placeholders):
    (finding,) = [finding for finding in admin.describe_health().findings if queue.name in finding.description]
    Cli(cluster.bootstrap_servers).follow(finding, verb, **placeholders)
    wait_for_finding(admin, queue, None)


def test_status_lists_the_items_of_a_healthy_queue(cluster, admin):
    queue = Queue(bootstrap_servers=cluster.bootstrap_servers)
    queue.put("delayed", delay=HOUR_S)
    assert admin.describe_queue(queue.name).oldest_age_s == 0
    queue.put_nowait_batch(["dead", "running", "ready", "ready"])
    queue.receive().reject()

    def figures():
        found = [row for row in admin.describe_health().queues if row.name == queue.name]
        return [(row.ready, row.delayed, row.in_flight, row.dead_letters, row.longest_task_s > 0) for row in found]

    with queue.receive():
        wait_until(lambda: figures() == [(2, 1, 1, 1, True)])
    cli = Cli(cluster.bootstrap_servers)
    status = admin.describe_health().format(verbose=True)  # The queue has no name.
    assert len(cli.json(*advised(status)["dead-letters"])) == 1
    cli.follow(status, "resend")
    wait_until(lambda: figures() == [(3, 1, 0, 0, False)])
    wait_for_finding(admin, queue, None)


def test_status_reports_a_full_queue_without_workers(cluster, admin):
    queue = Queue(1, bootstrap_servers=cluster.bootstrap_servers)
    queue.put("first")
    with ThreadPoolExecutor(1) as pool:
        blocked = pool.submit(queue.put, "second", timeout=30)
        wait_for_finding(admin, queue, "is full")
        with queue.receive():
            blocked.result()
            wait_for_finding(admin, queue, None)


def test_producer_counts_as_blocked_during_its_whole_wait(cluster, admin, monkeypatch):
    monkeypatch.setattr(monitor, "PATIENCE_MS", -1)  # The start of the wait is now always too long ago.
    queue = Queue(1, bootstrap_servers=cluster.bootstrap_servers)
    queue.put("first")
    with ThreadPoolExecutor(1) as pool:
        blocked = pool.submit(queue.put, "second", timeout=30)
        wait_for_finding(admin, queue, "is full")
        queue.get()
        blocked.result()


@pytest.mark.slow
@pytest.mark.parametrize("remedy", ["create", "purge"])
def test_advice_for_a_full_queue_unblocks_its_producer(cluster, admin, remedy):
    queue = Queue(1, bootstrap_servers=cluster.bootstrap_servers)
    queue.put("first")
    with ThreadPoolExecutor(1) as pool:
        blocked = pool.submit(queue.put, "second", timeout=30)
        wait_for_finding(admin, queue, "is full")
        follow_advice(cluster, admin, queue, remedy, N=5)
        blocked.result()


@pytest.mark.slow
def test_advised_limit_lets_items_pass_a_hanging_worker(cluster, admin):
    queue = Queue(bootstrap_servers=cluster.bootstrap_servers)
    admin.alter_group_config(queue.name, {"share.partition.max.record.locks": 1})
    queue.put_nowait_batch(range(2))
    with queue.receive():
        wait_for_finding(admin, queue, "share.partition.max.record.locks")
        follow_advice(cluster, admin, queue, "alter-config", N=2)
        assert queue.get(timeout=30) == 1


@pytest.mark.parametrize("keeps_topic", [True, False])
def test_status_reports_dead_letters_that_cannot_be_written(cluster, admin, keeps_topic):
    queue = Queue(bootstrap_servers=cluster.bootstrap_servers)
    admin.alter_topic_config(queue.dead_letters.name, {"max.message.bytes": 2048})
    queue.put_nowait_batch([bytes(10_000), "next"])
    queue.receive().reject()
    wait_for_finding(admin, queue, "max.message.bytes")
    assert queue.get_nowait() == "next"
    if keeps_topic:
        admin.alter_topic_config(queue.dead_letters.name, {"max.message.bytes": 1 << 20})
        wait_for_finding(admin, queue, None)
    else:
        admin.create_topic("dlq.other", config={"errors.deadletterqueue.group.enable": True})
        follow_advice(cluster, admin, queue, "alter-config", TOPIC="dlq.other")


def test_status_reports_the_limits(cluster, admin, monkeypatch):
    monkeypatch.setattr(share_partition, "MAX_BATCHES", 3)
    queue = Queue(retry_delay=HOUR_S, bootstrap_servers=cluster.bootstrap_servers)
    admin.alter_group_config(queue.name, {"share.partition.max.record.locks": 1})
    queue.put_nowait_batch(range(4))
    with queue.receive() as task:
        wait_for_finding(admin, queue, "share.partition.max.record.locks")
        task.release()
    for _ in range(2):
        queue.receive().release()
    wait_for_finding(admin, queue, "delivers no new items")
    queue.purge()
    monkeypatch.setattr(share_partition, "MAX_BATCHES", 10)
    monkeypatch.setattr(share_partition, "MAX_DELAYED_BATCHES", 4)
    for _ in range(4):
        queue.put("later", delay=HOUR_S)
    wait_for_finding(admin, queue, "limit for delayed items")
    queue.purge()
    wait_for_finding(admin, queue, None)


def test_status_reports_a_queue_that_cannot_store_its_state(cluster, admin):
    queue = Queue(bootstrap_servers=cluster.bootstrap_servers)
    queue.put("item")
    assert queue.qsize() == 1
    cluster.stop_group_coordinator(0)
    try:
        with pytest.raises(Empty):
            queue.receive(timeout=0.1)
        wait_for_finding(admin, queue, "cannot load or store")
    finally:
        cluster.start_group_coordinator(0)
    wait_for_finding(admin, queue, None)


def test_status_lists_an_offline_queue_with_unknown_figures(tmp_path):
    with InProcessCluster(tmp_path) as cluster, AdminClient(cluster.bootstrap_servers) as admin:
        admin.create_queue("jobs")
        assert admin.describe_health().queues == []
        cluster.stop_replica(0, 0)
        (row,) = wait_until(lambda: admin.describe_health().queues)
        assert (row.name, row.ready, row.in_flight) == ("jobs", None, None)
        assert ["jobs", "?", "?", "?"] in [line.split()[:4] for line in admin.describe_health().format().splitlines()]
