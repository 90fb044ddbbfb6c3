"""The scheduler, the network client and the metadata cache, without sockets and in virtual time."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given, strategies as st

from rayqueue.client.network.metadata import PartitionQuery
from rayqueue.client.network.scheduler import Future
from rayqueue.common.config.clients import AdminConfig
from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.network import framing
from rayqueue.common.protocol.api import MAX_SHORT_LIST, Empty, encode
from rayqueue.common.protocol.controller import METADATA, Endpoint, MetadataResponse, PartitionInfo, TopicInfo
from rayqueue.common.protocol.replica import FETCH, LOCATE_DATA, DataDirectory, ListOffsetsResponse, OffsetResult
from rayqueue.errors import (
    AuthenticationError,
    BrokerNotAvailable,
    ClientClosed,
    ProtocolError,
    RequestTimeout,
    UnknownTopicOrPartition,
)
from tests.client.unit.fake_network import FakeNetwork, FakeTransport

SERVER = Endpoint(-1, "host", 1, "")


def new_network(servers: str = "host:1") -> FakeNetwork:
    return FakeNetwork(AdminConfig.parse({"bootstrap.servers": servers}))


@pytest.fixture
def network() -> Iterator[FakeNetwork]:
    network = new_network("host:1,host:2")
    yield network
    network.scheduler.cancel_all()


def broker(index: int = 1, leader_port: int = 10, topic_id: bytes = b"t", partitions: int = 1) -> Any:
    """Returns a server that responds with one topic."""
    infos = [PartitionInfo(number, 0, index, [0], [0], "host", leader_port, "") for number in range(partitions)]
    response = MetadataResponse("cluster", index, [], "", 0, 0, [TopicInfo("t", topic_id, UNTYPED, {}, infos)])
    return lambda transport, correlation_id, _: transport.respond(correlation_id, response)


def leader(transport: FakeTransport, correlation_id: int, request: Any) -> None:
    transport.respond(correlation_id, ListOffsetsResponse([OffsetResult(query.partition) for query in request.queries]))


def test_timeout_cancels_nested_operations_and_raises_the_last_retried_error(network: FakeNetwork):
    cancelled = []

    async def attempt() -> None:
        raise BrokerNotAvailable("down")

    async def child() -> None:
        try:
            await network.client.retry(attempt)
        finally:
            cancelled.append(network.now)

    with pytest.raises(BrokerNotAvailable):
        network.run(network.scheduler.gather([child(), child()]), timeout=5)
    assert cancelled == pytest.approx([5, 5]) and not network.scheduler.tasks


def test_closing_fails_operations_that_wait_or_have_not_started(network: FakeNetwork):
    waiting = network.scheduler.start(network.scheduler.wait(Future(), None))
    network.advance()
    new = network.scheduler.start(network.scheduler.sleep(1))
    network.scheduler.cancel_all()
    assert isinstance(waiting.error, ClientClosed) and isinstance(new.error, ClientClosed)


@pytest.mark.slow
def test_cancelled_timers_do_not_accumulate(network: FakeNetwork):
    network.scheduler.call_later(1, lambda: None)
    for _ in range(10_000):
        network.scheduler.call_later(3600, lambda: None).cancel()
        network.scheduler.run_due()
    assert len(network.scheduler.timers) < 100


@pytest.mark.slow
@given(
    st.lists(st.integers(0, 200_000), min_size=1, max_size=5), st.lists(st.integers(1, 70_000), min_size=1, max_size=5)
)
def test_responses_are_matched_in_any_order_and_with_any_segmentation(sizes: list[int], chunks: list[int]):
    network, requests = new_network(), []
    network.chunk_bytes = itertools.cycle([*chunks, 5000])
    network.servers[1] = lambda *request: requests.append(request)
    tasks = [network.scheduler.start(network.client.call(SERVER, LOCATE_DATA, Empty())) for _ in sizes]
    network.advance()
    for (transport, correlation_id, _), size in reversed(list(zip(requests, sizes, strict=True))):
        transport.respond(correlation_id, DataDirectory("x" * size, ""))
    network.advance()
    assert [len(task.result().path) for task in tasks] == sizes and len(network.transports) == 1


def test_request_that_exceeds_its_deadline_closes_the_connection(network: FakeNetwork):
    network.servers[1] = lambda *_: None
    slow = network.scheduler.start(network.client.call(SERVER, LOCATE_DATA, Empty(), timeout=30))
    with pytest.raises(RequestTimeout):
        network.run(network.client.call(SERVER, LOCATE_DATA, Empty(), timeout=7))
    network.advance()
    assert network.now == pytest.approx(7) and slow.error is not None and not network.open_transports(1)


@pytest.mark.parametrize("answered", [0, 1], ids=["earlier request", "later request"])
def test_response_that_arrives_slowly_is_not_a_silence(network: FakeNetwork, answered: int):
    requests = []
    network.servers[1] = lambda *request: requests.append(request)
    calls = [network.scheduler.start(network.client.call(SERVER, LOCATE_DATA, Empty(), timeout=2)) for _ in range(2)]
    network.advance()
    transport, correlation_id, _ = requests[answered]
    header = framing.RESPONSE_HEADER.pack(correlation_id, 0)
    frame = b"".join(framing.build_frame(header, encode(DataDirectory("x" * 100_000, ""))))

    for start in range(0, len(frame), 1000):
        transport.send_bytes(frame[start : start + 1000])
        network.advance(0.1)

    assert calls[answered].result().path == "x" * 100_000
    assert not calls[1 - answered].done
    network.advance(2)
    assert isinstance(calls[1 - answered].error, RequestTimeout)


@pytest.mark.parametrize(("step", "times_out"), [(1, False), (-1, True)], ids=["earlier requests", "later requests"])
def test_only_responses_to_earlier_requests_restart_a_timer(network: FakeNetwork, step: int, times_out: bool):
    requests = []
    network.servers[1] = lambda *request: requests.append(request)
    calls = [network.scheduler.start(network.client.call(SERVER, LOCATE_DATA, Empty(), timeout=2)) for _ in range(10)]
    network.advance()

    for transport, correlation_id, _ in requests[::step]:
        network.advance(0.5)
        transport.respond(correlation_id, DataDirectory("", ""))
    network.advance()

    assert isinstance(calls[::step][-1].error, RequestTimeout) == times_out


@pytest.mark.parametrize(
    "data", [b"HTTP/1.1 400 Bad Request\r\n", b"\0\0\0\1x", b"\0\0\0\x06\0\0\0\x02\0\0", b"\xff\xff\xff\xff"]
)
def test_malformed_response_fails_the_request(network: FakeNetwork, data: bytes):
    network.servers[1] = lambda transport, *_: transport.send_bytes(data)
    with pytest.raises((ProtocolError, RequestTimeout)):
        network.run(network.client.call(SERVER, LOCATE_DATA, Empty()))
    assert not network.open_transports(1)


def test_error_on_a_stream_closes_the_connection(network: FakeNetwork):
    network.servers[1] = lambda transport, correlation_id, _: transport.respond(correlation_id, ProtocolError("no"))

    async def open_stream() -> Any:
        connection = network.client.connection(SERVER)
        stream = connection.open_stream(FETCH, lambda *_: None)
        connection.send(FETCH, FETCH.request([], [], 0), correlation_id=stream)
        await network.scheduler.sleep(1)
        return connection

    connection = network.run(open_stream())
    assert connection.closed and isinstance(connection.error, ProtocolError)


def test_frozen_broker_delays_only_the_first_request(network: FakeNetwork):
    network.servers = {1: broker(), 2: broker()}
    network.frozen.add(1)
    for _ in range(6):
        network.run(network.metadata.refresh())
    assert network.now == pytest.approx(1)


def test_broker_with_old_metadata_neither_hides_nor_undoes_a_change(network: FakeNetwork):
    network.servers = {1: broker(), 2: broker()}
    network.run(network.metadata.refresh())
    network.servers[2] = broker(index=2, leader_port=11)
    ports = [network.run(network.metadata.topic("t", refresh=True)).partitions[0].port for _ in range(6)]
    assert ports[1:] == [11] * 5


def test_permanent_error_is_not_retried(network: FakeNetwork):
    def reject(transport: FakeTransport, correlation_id: int, _: Any) -> None:
        transport.respond(correlation_id, AuthenticationError("wrong token"))

    network.servers = {1: reject, 2: reject}
    with pytest.raises(AuthenticationError):
        network.run(network.metadata.call_broker(METADATA, METADATA.request(None)))
    assert network.now == 0


def test_repeated_update_requests_are_backed_off(network: FakeNetwork):
    network.servers = {1: broker(), 2: broker()}
    updates = []
    network.metadata.add_listener(lambda: (updates.append(network.now), network.metadata.request_update()))
    network.metadata.track(["t"])
    network.metadata.request_update()
    network.advance(10)
    assert updates[0] == 0 and updates[1] < 0.05 and 15 < len(updates) < 35


@pytest.mark.slow
def test_queries_are_split_and_follow_the_replacement_of_a_frozen_leader(network: FakeNetwork):
    count = 2 * MAX_SHORT_LIST + 1
    network.servers = {1: broker(partitions=count), 10: leader, 11: leader}
    network.run(network.metadata.topic("t"))
    network.frozen.add(10)
    network.servers[1] = broker(index=2, leader_port=11, partitions=count)
    results = network.run(network.metadata.list_offsets([PartitionQuery("t", number, -1) for number in range(count)]))
    assert [result.offset for result in results] == list(range(count)) and network.now < 2


def test_query_for_a_deleted_topic_does_not_reach_its_replacement(network: FakeNetwork):
    network.servers = {1: broker(topic_id=b"new"), 10: leader}
    with pytest.raises(UnknownTopicOrPartition):
        network.run(network.metadata.list_offsets([PartitionQuery("t", 0, -1, b"old")]))
