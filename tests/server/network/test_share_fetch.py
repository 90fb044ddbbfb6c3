"""Share fetches that no client of the library sends, or that many clients send at once."""

from __future__ import annotations

from contextlib import ExitStack, closing

import pytest

from rayqueue import AdminClient, Producer, Queue
from rayqueue.common.protocol import controller
from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.common.protocol.share import SHARE_FETCH, ShareFetchRequest
from rayqueue.errors import ProtocolError
from rayqueue.server.network.memory import Charges
from rayqueue.testing import InProcessCluster
from tests.support.raw_connection import RawConnection, call

pytestmark = pytest.mark.slow


def locate(cluster: InProcessCluster, name: str) -> tuple[tuple[str, int], GroupPartition]:
    """Returns the address of the leader of a topic's first partition, and that partition."""
    host, port = cluster.bootstrap_servers.split(":")
    (topic,) = call(host, int(port), controller.METADATA, controller.MetadataRequest([name])).topics
    leader = topic.partitions[0].leader_endpoint
    return (leader.host, leader.port), GroupPartition(topic.topic_id, 0)


def test_fetch_that_needs_more_records_than_it_may_take_is_rejected(cluster: InProcessCluster) -> None:
    Queue(name="jobs", bootstrap_servers=cluster.bootstrap_servers).put_nowait_batch([1, 2])
    address, partition = locate(cluster, "jobs")
    with pytest.raises(ProtocolError):
        call(*address, SHARE_FETCH, ShareFetchRequest("jobs", "member", 1, [partition], 1, 2, provisional=True))


def test_fetches_that_one_record_wakes_stay_within_the_memory_budget(tmp_path, monkeypatch) -> None:
    budget, peaks, add_response = 1 << 20, [], Charges.add_response

    def record_peak(charges: Charges, size: int) -> None:
        add_response(charges, size)
        peaks.append(charges.account.response_bytes)

    config = {"queued.max.bytes": budget, "fetch.max.bytes": budget // 4, "offsets.topic.num.partitions": 1}
    with InProcessCluster(tmp_path, config=config) as cluster, ExitStack() as stack:
        stack.enter_context(AdminClient(cluster.bootstrap_servers)).create_topic("events")
        address, partition = locate(cluster, "events")
        members = [stack.enter_context(closing(RawConnection(*address))) for _ in range(20)]
        for number, member in enumerate(members):
            fetch = ShareFetchRequest(f"group-{number}", "member", 1, [partition], 1)
            member.call(SHARE_FETCH, fetch)  # The group now starts before the record.
            fetch.max_wait_ms = 30_000
            member.send(SHARE_FETCH, fetch)
        monkeypatch.setattr(Charges, "add_response", record_peak)
        with Producer(bootstrap_servers=cluster.bootstrap_servers) as producer:
            producer.produce("events", b"value")
        assert all(member.receive()[1] for member in members)
    assert 0 < max(peaks) < 2 * budget
