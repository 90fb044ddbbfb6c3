"""An idle broker sends the same messages in a cluster of any size."""

from __future__ import annotations

import time
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from rayqueue import AdminClient, Producer
from rayqueue.common.network.connection import ClientConnection
from rayqueue.common.protocol.api import Api
from rayqueue.common.protocol.controller import HEARTBEAT
from rayqueue.server.network.native import NativeSession
from rayqueue.testing import InProcessCluster, wait_until

PROCESSES_PER_BROKER = 3
PARTITIONS_PER_BROKER = 4
INTERVAL_MS = 250
ROUNDS = 6
SETTINGS = {
    "broker.heartbeat.interval.ms": INTERVAL_MS,
    "log.retention.check.interval.ms": INTERVAL_MS,
    # A busy machine must not cause a failover.
    "broker.session.timeout.ms": 60_000,
    "process.hang.timeout.ms": 60_000,
    "replica.socket.timeout.ms": 10_000,
}


def write_to_every_partition(cluster: InProcessCluster, partitions: int) -> None:
    with AdminClient(bootstrap_servers=cluster.bootstrap_servers) as admin:
        admin.create_topic("t", partitions, replication_factor=3)
    with Producer(bootstrap_servers=cluster.bootstrap_servers, enable_idempotence=False) as producer:
        for partition in range(partitions):
            producer.produce("t", b"value", partition=partition).result()


def all_replicas_have_committed(cluster: InProcessCluster) -> bool:
    for replica in cluster._replicas.values():
        assert replica.manager is not None
        for partition in replica.manager.partitions.values():
            if not partition.high_watermark:
                return False
    return True


def record_messages(cluster: InProcessCluster, patch: pytest.MonkeyPatch) -> list[tuple[str, object]]:
    """Returns a list that receives the RPC and the sending end of each request and response from now on."""
    messages: list[tuple[str, object]] = []
    real_send = ClientConnection.send
    real_response_frame = NativeSession.response_frame

    # The clusters of other tests may be running in this process.
    def send(connection: ClientConnection, api: Api[Any, Any], *args: Any, **keywords: Any) -> None:
        if hasattr(connection, "handshake") and connection.handshake.identity.cluster_id == cluster._cluster_id:
            messages.append((api.name, connection))
        real_send(connection, api, *args, **keywords)

    def response_frame(session: NativeSession, api: Api[Any, Any], *args: Any, **keywords: Any) -> Any:
        if session._server.identity.cluster_id == cluster._cluster_id:
            messages.append((api.name, session))
        return real_response_frame(session, api, *args, **keywords)

    patch.setattr(ClientConnection, "send", send)
    patch.setattr(NativeSession, "response_frame", response_frame)
    return messages


@pytest.mark.slow
@pytest.mark.parametrize("brokers", [3, 8])
def test_idle_process_sends_only_one_heartbeat_per_interval(tmp_path: Path, brokers: int) -> None:
    connection_ends = 2 * PROCESSES_PER_BROKER * brokers
    with InProcessCluster(tmp_path, brokers, SETTINGS) as cluster, pytest.MonkeyPatch.context() as patch:
        write_to_every_partition(cluster, PARTITIONS_PER_BROKER * brokers)
        wait_until(lambda: all_replicas_have_committed(cluster))
        started_s = time.monotonic()
        messages = record_messages(cluster, patch)
        wait_until(lambda: len(messages) >= ROUNDS * connection_ends and len(set(messages.copy())) >= connection_ends)
        counts = Counter(messages.copy())
        intervals = (time.monotonic() - started_s) * 1000 / INTERVAL_MS

    assert {name for name, _ in counts} == {HEARTBEAT.name}
    assert len(counts) == connection_ends
    # A busy machine can only lower the rate. The margin covers the edges of the window, and a late report of the topic.
    assert max(counts.values()) <= intervals + 4
