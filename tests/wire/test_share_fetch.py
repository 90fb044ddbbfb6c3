"""Share fetches that no client of the library sends, or that many clients send at once."""

from __future__ import annotations

import pytest

from rayqueue import Queue
from rayqueue.errors import ProtocolError
from rayqueue.protocol import controller
from rayqueue.protocol.groups import GroupPartition
from rayqueue.protocol.share import SHARE_FETCH, ShareFetchRequest
from rayqueue.testing import InProcessCluster
from tests.raw_connection import call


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
