"""`fetch.max.bytes` bounds the bytes that a share consumer receives at a time, from all of its leaders together."""

from __future__ import annotations

import os
from collections import Counter
from contextlib import ExitStack
from typing import Any

import pyarrow as pa
import pytest

from rayqueue import ShareConsumer
from rayqueue.client.network.client import Channel, NodeConnection
from rayqueue.common.network.framing import SMALL_FRAME_BYTES
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env

BROKERS = 3
LIMIT = 1 << 20
RECORD_BYTES = 10_000
RECORDS_PER_PARTITION = 200
# A leader adds one record after the limit, and each response has a header.
MARGIN = 2 * RECORD_BYTES


@pytest.fixture
def received(monkeypatch: pytest.MonkeyPatch) -> Counter[Any]:
    """The bytes that have arrived from each leader."""
    counts: Counter[Any] = Counter()
    original = NodeConnection.bytes_received

    def count(connection: NodeConnection, size: int) -> None:
        if connection.channel is Channel.SHARE:
            counts[connection.endpoint] += size
        original(connection, size)

    monkeypatch.setattr(NodeConnection, "bytes_received", count)
    return counts


def consumer_with_backlog(env: Env, partitions: int, compression: str = "none") -> ShareConsumer:
    """Writes one large table to each partition, and returns a consumer that starts before them."""
    topic = env.topic(partitions, replication_factor=1, schema={"v": bytes})
    value = os.urandom(RECORD_BYTES) if compression == "none" else bytes(RECORD_BYTES)
    with env.producer(compression_type=compression) as producer:
        for partition in range(partitions):
            producer.produce_batch(topic, pa.table({"v": [value] * RECORDS_PER_PARTITION}), partition=partition)
    return ShareConsumer(topic, group_id=topic, bootstrap_servers=env.servers, fetch_max_bytes=LIMIT)


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_call_receives_only_its_records_from_large_batches(env: Env, received, compression):
    with consumer_with_backlog(env, 6, compression) as consumer:
        received.clear()
        assert len(consumer.consume(3, TIMEOUT)) == 3
        assert received.total() < 3 * RECORD_BYTES + MARGIN
        received.clear()
        table = consumer.consume_arrow(10_000, TIMEOUT)
        assert LIMIT // 2 < table["v"].nbytes < LIMIT + MARGIN
        assert received.total() < LIMIT + MARGIN


def test_leaders_that_respond_together_after_timeouts_share_the_limit(start_cluster, received, monkeypatch):
    monkeypatch.setattr("rayqueue.client.share.core.POLL_MARGIN_S", 0.1)
    monkeypatch.setattr("rayqueue.client.share.fetcher.MAX_RETURN_WAIT_S", 0.01)
    env = start_cluster(brokers=BROKERS)
    with consumer_with_backlog(env, BROKERS) as consumer:
        requests = consumer._core._fetcher._requests

        def acquiring() -> list[Any]:
            return [request for request in list(requests) if request.message.max_records]

        def has_asked_all_leaders() -> bool:
            assert consumer.consume(500, timeout=0) == []
            return len({request.connection for request in acquiring()}) == BROKERS

        # A leader responds only after its locks have been flushed. A write that hangs would also stop the leaders that
        # have not reported their records yet, and the consumer would never ask those.
        with ExitStack() as disks:
            for broker in range(BROKERS):
                disks.enter_context(env.cluster.hanging_disk(broker, only_fsync=True))
            wait_until(has_asked_all_leaders, TIMEOUT, "a request to each leader")
            abandoned = len(acquiring())
            received.clear()
        wait_until(lambda: not acquiring(), TIMEOUT, "the responses")
        assert LIMIT // 2 < received.total() < LIMIT + abandoned * (SMALL_FRAME_BYTES + MARGIN)

        monkeypatch.undo()
        calls = [consumer.consume(500, TIMEOUT)]
        while sum(map(len, calls)) < BROKERS * RECORDS_PER_PARTITION:
            calls.append(consumer.consume(500, TIMEOUT))
            assert calls[-1]
        assert max(map(len, calls)) * RECORD_BYTES > LIMIT // 2
        assert {message.delivery_count for messages in calls for message in messages} == {1}
