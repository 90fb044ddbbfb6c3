"""What a Kafka consumer receives while other clients use the memory for responses."""

from __future__ import annotations

from contextlib import ExitStack, closing
from unittest.mock import Mock

import pytest

from rayqueue import AdminClient
from rayqueue.common.network.framing import SMALL_FRAME_BYTES
from rayqueue.common.protocol.kafka import apis
from rayqueue.server.kafka import fetch
from rayqueue.server.kafka.server import MAX_LARGE_RESPONSES
from rayqueue.server.network.memory import Charges
from rayqueue.testing import InProcessCluster, wait_until
from tests.server.kafka.support import FETCH_VERSION, RawKafkaConnection, build_batch, fetch_request, parse_records
from tests.support.env import TIMEOUT

LIMIT_BYTES = 8 << 20


def test_fetch_shrinks_and_then_waits_as_the_memory_fills(tmp_path):
    with InProcessCluster(tmp_path, config={"queued.max.bytes": LIMIT_BYTES}) as cluster:
        with AdminClient(cluster.bootstrap_servers) as admin:
            admin.create_topic("t")
            host, port = admin.describe_topic("t").partitions[0].endpoint.split(":")
        replica = cluster._replicas[0, 0]
        account = replica.server.memory

        def charge(size: int) -> None:
            account.response_bytes += size
            account.update()

        with closing(RawKafkaConnection(host, int(port))) as connection:
            connection.produce("t", build_batch([bytes(10_000)] * 50, timestamp=-1))
            assert len(parse_records(connection.fetch("t", 0)["records"])) > 40

            replica.call_on_loop(lambda: charge(LIMIT_BYTES // 2))
            assert 0 < len(connection.fetch("t", 0)["records"]) <= SMALL_FRAME_BYTES

            replica.call_on_loop(lambda: charge(LIMIT_BYTES // 2))
            correlation_id = connection.send(apis.FETCH, fetch_request("t", 0), FETCH_VERSION)
            wait_until(lambda: account.waiting_to_respond, TIMEOUT)
            replica.call_on_loop(lambda: charge(-LIMIT_BYTES))
            response = connection.receive(apis.FETCH, FETCH_VERSION, correlation_id)
            assert len(parse_records(response["responses"][0]["partitions"][0]["records"])) > 40
            wait_until(lambda: not account.response_bytes and not account.request_bytes, TIMEOUT)


def test_fetch_that_waits_for_more_records_returns_when_the_memory_is_used(tmp_path, monkeypatch):
    monkeypatch.setattr(fetch, "MAX_WAIT_S", 10 * TIMEOUT)
    with InProcessCluster(tmp_path, config={"queued.max.bytes": LIMIT_BYTES}) as cluster:
        with AdminClient(cluster.bootstrap_servers) as admin:
            admin.create_topic("t")
            host, port = admin.describe_topic("t").partitions[0].endpoint.split(":")
        replica = cluster._replicas[0, 0]
        account = replica.server.memory

        with closing(RawKafkaConnection(host, int(port))) as connection:
            connection.produce("t", build_batch([bytes(10_000)], timestamp=-1))
            request = fetch_request("t", 0, max_wait=2**31 - 1, min_bytes=1 << 20)
            correlation_id = connection.send(apis.FETCH, request, FETCH_VERSION)
            wait_until(lambda: 10_000 < account.response_bytes < 11_000, TIMEOUT)

            replica.call_on_loop(lambda: Charges(account, Mock()).add_response(LIMIT_BYTES // 2))
            response = connection.receive(apis.FETCH, FETCH_VERSION, correlation_id)
            assert len(parse_records(response["responses"][0]["partitions"][0]["records"])) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("api", "version", "body"),
    [
        (apis.OFFSET_FETCH, 7, {"group_id": "g", "topics": None}),
        (apis.DESCRIBE_GROUPS, 5, {"groups": ["g"]}),
        (apis.DESCRIBE_CONFIGS, 4, {"resources": [{"resource_type": 2, "resource_name": "t"}]}),
    ],
    ids=["OffsetFetch", "DescribeGroups", "DescribeConfigs"],
)
def test_large_responses_wait_for_memory_and_are_built_a_few_at_a_time(tmp_path, api, version, body):
    with InProcessCluster(tmp_path, config={"queued.max.bytes": LIMIT_BYTES}) as cluster, ExitStack() as stack:
        replica = cluster._replicas[0, 0]
        account = replica.server.memory

        def charge(size: int) -> None:
            account.response_bytes += size
            account.update()

        connections = [
            stack.enter_context(closing(RawKafkaConnection("127.0.0.1", replica.port)))
            for _ in range(2 * MAX_LARGE_RESPONSES)
        ]
        connections[0].call(api, body, version)  # This loads the schemas.
        replica.call_on_loop(lambda: charge(LIMIT_BYTES))
        correlation_ids = [connection.send(api, body, version) for connection in connections]
        wait_until(lambda: len(account.waiting_to_respond) >= MAX_LARGE_RESPONSES, TIMEOUT)
        stack.enter_context(closing(RawKafkaConnection("127.0.0.1", replica.port))).call(apis.METADATA, {"topics": []})
        assert len(account.waiting_to_respond) == MAX_LARGE_RESPONSES

        replica.call_on_loop(lambda: charge(-LIMIT_BYTES))
        for connection, correlation_id in zip(connections, correlation_ids, strict=True):
            connection.receive(api, version, correlation_id)
