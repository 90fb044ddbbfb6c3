"""The queues of a process share one thread and a pool of connections."""

from __future__ import annotations

import asyncio
import gc
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing

import pytest

from rayqueue import Empty, Queue, aio, errors
from rayqueue.client.network.client import NodeConnection
from rayqueue.client.queue import handle
from rayqueue.client.share import pool
from rayqueue.common.protocol.controller import METADATA
from rayqueue.common.protocol.share import SHARE_FETCH
from rayqueue.server.network.connection import ServerConnection
from rayqueue.server.share.manager import ShareSession
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.env import TIMEOUT, Env, unique_name

MANY_QUEUES = """
import asyncio, os, resource, sys, threading
import rayqueue

servers, count, limit = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
queues = [rayqueue.aio.Queue(name=f"tenant-{number}", bootstrap_servers=servers) for number in range(count)]

async def use():
    await asyncio.gather(*(queue.qsize() for queue in queues))
    waiting = asyncio.gather(*(queue.receive() for queue in queues))
    await asyncio.gather(*(queue.put_nowait_batch([queue.name, "second"]) for queue in queues))
    tasks = await waiting
    assert [task.value for task in tasks] == [queue.name for queue in queues]
    assert set(await asyncio.gather(*(queue.get() for queue in queues))) == {"second"}
    await asyncio.gather(*(task.acknowledge_async() for task in tasks), *(queue.join() for queue in queues))
    assert [thread.name for thread in threading.enumerate()].count("rayqueue-queue") == 1

asyncio.run(use())
if not os.fork():
    asyncio.run(use())
    os._exit(0)
assert os.wait()[1] == 0
asyncio.run(use())
"""


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Env]:
    with InProcessCluster(tmp_path_factory.mktemp("cluster")) as cluster, closing(Env(cluster)) as env:
        yield env


@pytest.fixture
def settings(env, monkeypatch):
    """Settings that no other test has. Their queues share a connection as soon as the limits allow it."""
    monkeypatch.setattr(pool, "MIN_LANES", 1)
    monkeypatch.setattr(pool, "CLOSE_CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(handle, "SESSION_LINGER_S", 0.0)
    return {"bootstrap_servers": env.servers, "client_id": unique_name("client")}


@pytest.fixture
def open_queue(settings):
    def open_queue(**options):
        queue = Queue(name=unique_name("jobs"), **settings, **options)
        queue.put("first")
        assert queue.get(timeout=TIMEOUT) == "first"
        return queue

    return open_queue


@pytest.fixture
def sessions(monkeypatch):
    """Returns a function that gives the open share sessions of a queue."""
    opened = []
    original = ShareSession.__init__

    def record(session, *arguments):
        original(session, *arguments)
        opened.append(session)

    monkeypatch.setattr(ShareSession, "__init__", record)
    return lambda name: [session for session in opened if session.group_id == name and not session.closed]


@pytest.mark.parametrize(
    ("count", "limit"),
    [pytest.param(20, 40, marks=pytest.mark.slow), pytest.param(1000, 1024, marks=pytest.mark.soak)],
)
def test_many_queues_need_few_descriptors_also_after_a_fork(tmp_path, count, limit):
    with InProcessCluster(tmp_path) as cluster:
        arguments = [sys.executable, "-c", MANY_QUEUES, cluster.bootstrap_servers, str(count), str(limit)]
        subprocess.run(arguments, check=True, timeout=TIMEOUT + count / 2)


@pytest.mark.slow
def test_waiting_calls_never_make_the_leader_stop_reading(settings, monkeypatch):
    unanswered = []
    request_started = ServerConnection.request_started

    def record(connection):
        request_started(connection)
        if connection.peer.principal.name == "CLIENT":
            unanswered.append(connection._in_flight)

    monkeypatch.setattr(ServerConnection, "request_started", record)

    async def scenario():
        queues = [aio.Queue(name=unique_name("jobs"), **settings) for _ in range(18)]
        await asyncio.gather(*(queue.qsize() for queue in queues))
        waiting = [asyncio.gather(*(queue.get() for _ in range(20))) for queue in queues]
        for queue in queues:  # The waiting calls of the other queues leave room for these.
            with pytest.raises(Empty) as raised:
                await queue.get_nowait()
            assert raised.value.__cause__ is None
        for queue, items in reversed(list(zip(queues, waiting, strict=True))):
            await queue.put_nowait_batch(range(20))
            assert sorted(await items) == list(range(20))

    asyncio.run(asyncio.wait_for(scenario(), TIMEOUT))
    assert pool.CROWDED_REQUESTS <= max(unanswered) < 64


@pytest.mark.slow
def test_download_of_another_queue_does_not_hold_up_a_lock(open_queue, sessions, monkeypatch):
    large, small = open_queue(), open_queue()
    large.put(item := os.urandom(500_000))
    small.put("job")
    task = small.receive(timeout=TIMEOUT)
    shared = sessions(large.name)[0].connection
    assert sessions(small.name)[0].connection is shared
    write, held, loops = ServerConnection.write, [], []

    def write_half(connection, pieces):
        data = b"".join(pieces)
        if connection is shared and (held or len(data) > len(item)):
            sent = 0 if held else len(data) // 2
            held.append(data[sent:])
            loops.append(asyncio.get_running_loop())
            data = data[:sent]
        write(connection, [data])

    received = []
    download = threading.Thread(target=lambda: received.append(large.get(timeout=TIMEOUT)))
    with monkeypatch.context() as patch:
        patch.setattr(ServerConnection, "write", write_half)
        download.start()
        wait_until(lambda: held)
        task.acknowledge()  # A renewal is the same request.
        assert not shared.closed and sessions(small.name)[0].connection is not shared
    loops[0].call_soon_threadsafe(write, shared, held)
    download.join()
    assert received == [item] and (small.size(), small.in_flight()) == (0, 0)


@pytest.mark.parametrize("is_deleted", [False, True], ids=["collected", "deleted"])
def test_session_ends_when_the_other_queues_hold_no_lock(env, open_queue, sessions, is_deleted):
    gone, kept = open_queue(), open_queue()
    name, client = gone.name, gone._handle._session.driver
    kept.put("job")
    with kept.receive(timeout=TIMEOUT):
        (session,) = sessions(kept.name)
        if is_deleted:
            env.admin.delete_queue(name)
            with pytest.raises(errors.UnknownTopicOrPartition):
                gone.get(timeout=TIMEOUT)
        else:
            del gone
        wait_until(lambda: any(getattr(lane, "departures", 0) for _, _, lane in list(client.network.connections)))
        assert kept.in_flight() == 1 and not session.closed
    wait_until(lambda: not sessions(name))
    kept.put("next")
    assert kept.get(timeout=TIMEOUT) == "next"
    assert sessions(kept.name)[0].member_id == session.member_id


@pytest.mark.slow
def test_queues_that_come_and_go_beside_a_lock_stay_below_the_limit_for_sessions(open_queue):
    kept = open_queue()
    kept.put("job")
    with kept.receive(timeout=TIMEOUT):
        for _ in range(pool.MAX_SESSIONS + 2):
            open_queue().delete()


def test_closed_queues_leave_no_work_and_the_last_one_ends_the_thread(open_queue):
    kept = open_queue()
    driver = kept._handle._session.driver
    wait_until(lambda: len(driver.scheduler.tasks) == 1)  # The refresh of its metadata.
    for _ in range(3):
        open_queue()
    gc.collect()
    wait_until(lambda: len(driver.scheduler.tasks) == 1)
    del kept
    wait_until(lambda: driver.scheduler.stopped and not driver.transports)


def test_queue_asks_only_for_its_own_metadata(open_queue, monkeypatch):
    others = [open_queue() for _ in range(3)]
    requested = set()
    send = NodeConnection.send

    def record(connection, api, request, *arguments):
        if api is METADATA and connection._network is others[0]._handle._session.driver.network:
            requested.update(request.topics)
        send(connection, api, request, *arguments)

    monkeypatch.setattr(NodeConnection, "send", record)
    queue = open_queue()
    queue.delete()
    assert requested == {queue.name, f"dlq.{queue.name}"}


def test_caller_leaves_the_connection_alone_while_another_queue_holds_a_lock(open_queue, monkeypatch):
    """An interrupt on the caller's thread would close the connection."""
    first, second = open_queue(), open_queue()
    first.put("job")
    second.put_nowait_batch(range(20))
    threads = set()
    send = NodeConnection.send

    def record(connection, *arguments):
        threads.add(threading.current_thread())
        send(connection, *arguments)

    with first.receive(timeout=TIMEOUT):
        monkeypatch.setattr(NodeConnection, "send", record)
        for _ in range(10):
            second.get(timeout=TIMEOUT)
        assert threading.current_thread() not in threads
    for _ in range(10):
        second.get(timeout=TIMEOUT)
    assert threading.current_thread() in threads


@pytest.mark.slow
def test_new_leader_of_one_queue_leaves_the_connection_of_the_others_open(tmp_path, sessions, monkeypatch):
    monkeypatch.setattr(pool, "MIN_LANES", 1)
    with InProcessCluster(tmp_path, brokers=2) as cluster, closing(Env(cluster)) as env:
        moved, kept = (Queue(name=name, bootstrap_servers=env.servers) for name in ("moved", "kept"))
        for queue in (moved, kept):
            env.move_leader(queue.name, 0)
            queue.put_nowait_batch(range(3))
        with moved.receive(timeout=TIMEOUT), kept.receive(timeout=TIMEOUT):
            (session,) = sessions("kept")
            for number, broker in enumerate([1, 0], start=1):
                env.move_leader("moved", broker)
                assert moved.get(timeout=TIMEOUT) == number
            assert not session.closed


@pytest.mark.parametrize("call", ["get", "receive"])
@pytest.mark.parametrize("is_new_handle", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_empty_names_an_outage(tmp_path, call, is_new_handle):
    def is_empty_without_a_cause():
        with pytest.raises(Empty) as raised:
            getattr(queue, call)(timeout=0.01)
        return raised.value.__cause__ is None

    with InProcessCluster(tmp_path) as cluster:
        queue = Queue(name="jobs", bootstrap_servers=cluster.bootstrap_servers)
        wait_until(is_empty_without_a_cause)  # A busy machine can delay the leader's first response.
        if is_new_handle:  # Its session has yet to look up the queue.
            queue._handle._settings["client_id"] = "other"
            queue.shutdown()
    with pytest.raises(Empty) as raised:
        getattr(queue, call)(timeout=0.2)
    assert raised.value.__cause__.retriable and str(raised.value.__cause__) in str(raised.value)


def test_item_of_an_abandoned_fetch_returns_without_using_a_delivery(open_queue, monkeypatch):
    queue, neighbour = open_queue(lock_timeout=3600), open_queue()
    neighbour.put("running")
    queue.put("item")
    session = queue._handle._session
    leaders, send = session.core._leaders, NodeConnection.send

    def send_and_abandon(connection, api, *arguments):
        """Treats the leader as replaced right after the fetch, whose response is then ignored."""
        send(connection, api, *arguments)
        if api is SHARE_FETCH:
            monkeypatch.setattr(NodeConnection, "send", send)
            error = errors.NotLeaderOrFollower("Another replica has become the leader.")
            session.driver.scheduler.call_soon(lambda: leaders._abandon(connection, error))

    with neighbour.receive(timeout=TIMEOUT):
        monkeypatch.setattr(NodeConnection, "send", send_and_abandon)
        with queue.receive(timeout=TIMEOUT) as task:
            assert (task.value, task.delivery_count) == ("item", 1)
    assert neighbour.qsize() == neighbour.in_flight() == 0
