"""The cases of a queue that need a lowered limit or a fault inside the leader, which the public API cannot cause."""

from __future__ import annotations

import pytest

from rayqueue import Empty, Full, Queue
from rayqueue.errors import UnsupportedVersion
from rayqueue.protocol.controller import OpenQueueRequest
from rayqueue.protocol.share import SHARE_FETCH
from rayqueue.server.network.native import NativeSession
from rayqueue.server.share import share_partition
from rayqueue.testing import InProcessCluster, wait_until

HOUR_S = 3600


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


@pytest.mark.slow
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


def test_setting_that_the_cluster_does_not_know_is_an_unsupported_version(env, monkeypatch):
    request = OpenQueueRequest("newer-queue", {"queue.setting.of.a.later.release": "1"})
    monkeypatch.setattr("rayqueue.admin.open_queue_request", lambda *_, **__: request)
    with pytest.raises(UnsupportedVersion):
        env.admin.create_queue(request.name)
