"""The leader rejects invalid fetch requests and keeps serving other clients."""

from __future__ import annotations

from rayqueue.protocol.api import decode
from rayqueue.protocol.controller import TopicInfo
from rayqueue.protocol.replica import FETCH, FetchPartition, FetchRequest, FetchResponse
from tests.wire.client import (
    WireClient,
    produce,
    random_values,
)


def test_offset_outside_the_log_is_rejected_with_the_valid_range(wire: WireClient, topic: TopicInfo) -> None:
    produce(wire.open("produce", topic), wire.batch(topic, [b"a", b"b"]))
    for offset in (-1, 3, 10**12):
        part = wire.subscribe(topic, offset).step()
        assert part.error == "OffsetOutOfRange"
        assert (part.log_start, part.high_watermark) == (0, 2)


def test_each_invalid_partition_of_a_fetch_gets_its_own_error(wire: WireClient, topic: TopicInfo) -> None:
    exchange = wire.open("fetch", topic)
    wanted = [
        FetchPartition(1, b"?" * 16, 0, 0, -1, False),
        FetchPartition(2, topic.topic_id, 0, 0, 99, False),
        FetchPartition(3, topic.topic_id, 0, 0, -1, False),
        FetchPartition(3, topic.topic_id, 1, 0, -1, False),
    ]
    exchange.send(FETCH, FetchRequest(wanted, [], 1))
    errors_by_id: list[tuple[int, str]] = []
    while len(errors_by_id) < 4:
        parts = decode(exchange.receive()[0], FetchResponse).parts
        errors_by_id += [(part.subscription, part.error) for part in parts]
    assert sorted(errors_by_id) == [
        (1, "UnknownTopicOrPartition"),
        (2, "FencedLeaderEpoch"),
        (3, ""),
        (3, "ProtocolError"),
    ]


def test_consumer_that_stops_reading_blocks_no_other_client(wire: WireClient, topic: TopicInfo) -> None:
    exchange = wire.open("produce", topic)
    values = random_values(5000)
    for _ in range(20):
        assert not produce(exchange, wire.batch(topic, values)).error
    stalled = wire.subscribe(topic, 0)  # It requests the whole log and never reads it.
    reader = wire.subscribe(topic, 0)
    reader.until(100_000)
    assert produce(exchange, wire.batch(topic, [b"on it goes"])).base_offset == 100_000
    stalled.exchange.close()
