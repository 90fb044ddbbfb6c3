"""The rules for slow links and for the size of a request. `tests/multihost` tests them with real links."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest

from rayqueue import AdminClient, Empty, Producer, Queue, ShareConsumer, errors
from rayqueue.client.share.fetcher import ShareFetcher
from rayqueue.common.network import framing
from rayqueue.common.network.connection import ClientConnection
from rayqueue.common.protocol.api import Empty as EmptyMessage
from rayqueue.server.network import memory
from rayqueue.server.network.connection import ServerConnection
from rayqueue.server.replication.fetch_session import ReplicationSession
from rayqueue.testing import InProcessCluster, wait_until
from tests.server.network.echo_server import ECHO_BUFFERS, frame, raw_client, serving
from tests.support.env import TIMEOUT

LARGE = bytes(500_000)


# Calls between the members of a cluster


class ManualClockLoop(asyncio.SelectorEventLoop):
    now_s = 0.0

    def time(self) -> float:
        return self.now_s


class SlowPeer(asyncio.Transport):
    """The other end of a connection. The test decides when bytes leave and arrive, and when time passes."""

    def __init__(self) -> None:
        super().__init__({})
        self.unsent_bytes = 0
        self.loop = ManualClockLoop()
        self.connection = ClientConnection("peer", "test", bytearray)
        self.connection.transport = self
        self.connection._versions[ECHO_BUFFERS] = ECHO_BUFFERS.max_version

    def write(self, data) -> None:
        self.unsent_bytes += len(data)

    def get_write_buffer_size(self) -> int:
        return self.unsent_bytes

    def is_closing(self) -> bool:
        return False

    def call(self, *buffers: bytes) -> asyncio.Task:
        """Starts a call with a timeout of 10 s."""
        task = self.loop.create_task(self.connection.call(ECHO_BUFFERS, EmptyMessage(), 10, buffers))
        self.wait(0)
        return task

    def respond_slowly(self, correlation_id: int, seconds: int) -> None:
        """Sends the start of a large response, and then one byte each second."""
        start = framing.SIZE.pack(len(LARGE)) + framing.RESPONSE_HEADER.pack(correlation_id, 0)
        for data in [start, *[b"x"] * seconds]:
            self.connection.get_buffer(-1)[: len(data)] = data
            self.loop.call_soon(self.connection.buffer_updated, len(data))
            self.wait(1)

    def wait(self, seconds: int) -> None:
        for step_s in [0, *[1] * seconds, 0]:
            self.loop.now_s += step_s
            self.loop.run_until_complete(asyncio.sleep(0))


@pytest.fixture
def peer() -> Iterator[SlowPeer]:
    peer = SlowPeer()
    with closing(peer.loop):
        yield peer


def test_timeout_of_a_large_request_starts_when_it_has_left(peer):
    call = peer.call(LARGE)
    peer.wait(60)
    peer.unsent_bytes = 0
    peer.wait(8)
    assert not call.done()
    peer.wait(3)
    assert isinstance(call.exception(), errors.RequestTimeout)


def test_arriving_response_extends_its_call_and_later_ones_until_it_stops(peer):
    earlier, own, later = peer.call(), peer.call(), peer.call()
    peer.respond_slowly(correlation_id=2, seconds=60)
    assert isinstance(earlier.exception(), errors.RequestTimeout)
    assert (own.done(), later.done()) == (False, False)
    peer.wait(10)
    assert all(isinstance(call.exception(), errors.RequestTimeout) for call in (own, later))


def test_client_that_trickles_a_request_loses_its_share_of_the_memory(monkeypatch):
    monkeypatch.setattr(memory, "CHECK_INTERVAL_S", 0.02)
    request = frame(ECHO_BUFFERS.key, [], bytes(1 << 20))

    async def scenario() -> None:
        async with serving(queued_max_bytes=1 << 20) as server, raw_client(server) as slow:
            slow.writer.write(request[:900_000])
            for position in range(900_000, len(request)):
                await asyncio.sleep(memory.CHECK_INTERVAL_S / 4)
                if server.memory.evictions:
                    break
                slow.writer.write(request[position : position + 1])
            await slow.wait_closed_by_server()

    asyncio.run(asyncio.wait_for(scenario(), TIMEOUT))


# Clients and followers


@pytest.fixture
def cluster(tmp_path):
    config = {"socket.request.max.bytes": "2MiB", "offsets.topic.num.partitions": 1}
    with InProcessCluster(tmp_path, brokers=2, config=config) as cluster:
        yield cluster


@pytest.fixture
def settings(cluster):
    return {"bootstrap_servers": cluster.bootstrap_servers}


@pytest.fixture
def held_responses(monkeypatch) -> list[Callable[[], None]]:
    """Makes the servers send only half of a large response. Each function in the list sends the rest of one."""
    write = ServerConnection.write
    releases = []
    held: dict[ServerConnection, list[bytes]] = {}

    def write_half(connection, pieces):
        data = b"".join(pieces)
        if connection in held:
            held[connection].append(data)
        elif len(data) >= len(LARGE):
            held[connection] = [data[len(data) // 2 :]]
            write(connection, [data[: len(data) // 2]])
            loop = asyncio.get_running_loop()
            releases.append(partial(loop.call_soon_threadsafe, lambda: write(connection, held.pop(connection))))
        else:
            write(connection, pieces)

    monkeypatch.setattr(ServerConnection, "write", write_half)
    return releases


def test_follower_reports_that_a_response_is_arriving(settings, held_responses, monkeypatch):
    handle = ReplicationSession.handle
    reports = []

    def note_report(session, native, correlation_id, request, buffers):
        if held_responses and not (request.acks or request.add or request.remove or request.credit):
            reports.append(request)
        handle(session, native, correlation_id, request, buffers)

    monkeypatch.setattr(ReplicationSession, "handle", note_report)
    with AdminClient(**settings) as admin, Producer(**settings) as producer:
        admin.create_topic("topic", replication_factor=2)
        written = producer.produce("topic", LARGE)
        wait_until(lambda: reports)
        held_responses[0]()
        written.result(TIMEOUT)


@pytest.mark.slow
def test_next_call_continues_a_download_that_has_outlasted_a_timeout(settings, request, monkeypatch):
    queue = Queue(**settings)
    queue.put(LARGE)
    held_responses = request.getfixturevalue("held_responses")
    while not held_responses:
        with pytest.raises(Empty):
            queue.get(timeout=0.1)
    fetch = ShareFetcher.fetch

    async def release_and_fetch(*arguments):
        held_responses[0]()
        await fetch(*arguments)

    monkeypatch.setattr(ShareFetcher, "fetch", release_and_fetch)
    assert queue.get(timeout=TIMEOUT) == LARGE
    assert len(held_responses) == 1


@pytest.mark.slow
def test_lock_lasts_while_its_record_is_reaching_the_member(settings, monkeypatch):
    undelivered = list(range(1, len(LARGE)))
    with AdminClient(**settings) as admin, Producer(**settings) as producer:
        admin.create_topic("topic")
        config = {"share.auto.offset.reset": "earliest", "share.record.lock.duration.ms": 1000}
        admin.alter_group_config("group", config)
        producer.produce("topic", LARGE).result(TIMEOUT)
    monkeypatch.setattr(ServerConnection, "undelivered_bytes", lambda _: undelivered.pop())
    with (
        ShareConsumer("topic", group_id="group", **settings) as slow,
        ShareConsumer("topic", group_id="group", **settings) as other,
    ):
        assert slow.poll(TIMEOUT).delivery_count == 1
        assert other.poll(3) is None
        monkeypatch.setattr(ServerConnection, "undelivered_bytes", lambda _: len(LARGE))  # The member is frozen.
        assert other.poll(TIMEOUT).delivery_count == 2


def test_queue_rejects_a_request_above_the_limit_until_that_is_raised(settings):
    queue = Queue(**settings)
    queue.put("opens the connection")
    with pytest.raises(errors.RecordTooLarge):
        queue.put_nowait_batch([LARGE] * 6)
    with AdminClient(**settings) as admin:
        admin.alter_cluster_config({"socket.request.max.bytes": "4MiB"})
    queue.put_nowait_batch([LARGE] * 6)
    assert queue.qsize() == 7


@pytest.mark.slow
def test_download_of_a_large_item_keeps_the_other_locks_of_its_queue(settings, request, monkeypatch):
    queue = Queue(name="downloads", lock_timeout=1, **settings)
    other = Queue(name="downloads", client_id="other", **settings)
    queue.put("running")
    task = queue.receive(timeout=TIMEOUT)
    queue.put(LARGE)
    held_responses = request.getfixturevalue("held_responses")
    undelivered = list(range(1, len(LARGE)))
    monkeypatch.setattr(ServerConnection, "undelivered_bytes", lambda _: undelivered.pop())
    with ThreadPoolExecutor(1) as thread:
        download = thread.submit(queue.get, timeout=TIMEOUT)
        wait_until(lambda: held_responses)
        try:
            with pytest.raises(Empty):  # The response to the task's first renewal waits behind the item.
                other.receive(timeout=2.5)
        finally:
            held_responses[0]()
        assert download.result() == LARGE
    task.acknowledge()
