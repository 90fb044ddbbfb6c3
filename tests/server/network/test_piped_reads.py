"""Large reads of committed batches reach the socket through pipes. Readers receive the same frames and errors."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import threading
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rayqueue import AdminClient, Consumer, Producer, errors
from rayqueue.common.protocol.api import Api, Empty
from rayqueue.common.protocol.replica import FETCH, FetchRequest
from rayqueue.common.util import files
from rayqueue.common.util.files import OsFiles, PipedBytes
from rayqueue.server.network import memory
from rayqueue.server.network.native import NativeSession
from rayqueue.server.network.server import Server
from rayqueue.server.replication.partition import FetchIsolation
from rayqueue.testing import InProcessCluster, wait_until
from tests.server.network.client import WireClient, batch_of, produce
from tests.server.network.echo_server import CLIENT_TOKEN, ECHO, MEMBER_TOKEN, frame, on_both_loops, raw_client, serving
from tests.support.certificates import tls_config
from tests.support.env import TIMEOUT, Env, numbers

pytestmark = pytest.mark.skipif(not hasattr(os, "splice"), reason="Only Linux has splice.")

SEND_FILE = Api(20_100, "SendFile", Empty, Empty)
CONTENT = os.urandom(3_000_000)
FILLER = bytes(30_000)
COUNT, SIZE = 6, 300_000


@pytest.fixture(autouse=True)
def no_pipe_stays_open(monkeypatch):
    monkeypatch.setattr(PipedBytes, "open_pipes", set())  # The garbage of an earlier test must not count.
    yield
    wait_until(lambda: not PipedBytes.open_pipes, TIMEOUT, "the pipes to be closed")


@pytest.fixture
def piped(monkeypatch) -> list[int]:
    """The sizes of the reads that have used pipes."""
    sizes, read_to_pipes = [], OsFiles.read_to_pipes

    def record(disk: OsFiles, *arguments: Any) -> PipedBytes | None:
        assert threading.current_thread().name.startswith("log-reader")
        if (result := read_to_pipes(disk, *arguments)) is not None:
            sizes.append(len(result))
        return result

    monkeypatch.setattr(OsFiles, "read_to_pipes", record)
    return sizes


# The connection


def serve_file(server: Server, path: Path) -> list[NativeSession]:
    """Answers each request with `FILLER` frames, a frame with a deleted file, and one more. Returns the callers."""
    callers = []

    def respond(native: NativeSession, correlation_id: int, *_: Any) -> None:
        callers.append(native)
        transport = native.connection.transport
        set_send_buffer = partial(transport.get_extra_info("socket").setsockopt, socket.SOL_SOCKET, socket.SO_SNDBUF)
        set_send_buffer(4096)
        while not transport.get_write_buffer_size():
            native.respond(SEND_FILE, correlation_id, Empty(), [FILLER])
        set_send_buffer(200_000)  # The socket now has room, although the transport has unsent bytes.
        path.write_bytes(b"skipped" + CONTENT)
        data = OsFiles().read_to_pipes(str(path), len(b"skipped"), len(CONTENT))
        path.unlink()
        for buffers in ([b"head", data, b"tail"], [b"after"]):
            native.respond(SEND_FILE, correlation_id, Empty(), buffers)

    server.register_callback(SEND_FILE, respond)
    return callers


async def until(condition) -> None:
    while not condition():
        await asyncio.sleep(0.005)


@pytest.mark.parametrize("token", [CLIENT_TOKEN, MEMBER_TOKEN])
@on_both_loops
async def test_frames_keep_their_order_while_the_socket_is_full(run, token, tmp_path):
    async with serving() as server, raw_client(server, token) as client:
        callers = serve_file(server, tmp_path / "file")
        # Linux would enlarge the buffer during the first response, until it could take all of the second one.
        client.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 200_000)
        for _ in range(2):
            client.writer.write(frame(SEND_FILE.key, []))
            await until(lambda: callers and not callers[-1].connection.writable)
            assert (server.memory.unsent_bytes > len(CONTENT)) == (token == CLIENT_TOKEN)
            while (data := (await client.receive())[2]) == FILLER:
                continue
            assert data == b"head" + CONTENT + b"tail" and (await client.receive())[2] == b"after"
            assert await client.call(frame(ECHO.key, b"next")) == (0, b"next", b"")
            assert callers[-1].connection.writable and not server.memory.response_bytes


@on_both_loops
async def test_client_that_does_not_read_its_pipes_is_evicted(run, tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "CHECK_INTERVAL_S", 0.02)
    async with serving(queued_max_bytes=1 << 20) as server, raw_client(server) as client:
        serve_file(server, tmp_path / "file")
        client.writer.write(frame(SEND_FILE.key, []))
        await until(lambda: server.memory.evictions and not server.memory.response_bytes)
        assert not PipedBytes.open_pipes
        with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
            while True:
                assert (await client.receive())[2] == FILLER


@on_both_loops
async def test_disconnection_within_a_frame_frees_the_pipes(run, tmp_path):
    async with serving() as server:
        serve_file(server, tmp_path / "file")
        async with raw_client(server) as client:
            client.writer.write(frame(SEND_FILE.key, []))
            await until(lambda: server.memory.unsent_bytes)
        await until(lambda: not (PipedBytes.open_pipes or server.memory.response_bytes))


# The log


def test_range_beyond_the_end_of_a_file_is_not_piped(tmp_path):
    (tmp_path / "file").write_bytes(CONTENT)
    assert OsFiles().read_to_pipes(str(tmp_path / "file"), 1, len(CONTENT)) is None


def filled_topic(env: Env, **options: Any) -> str:
    topic = env.topic(**options)
    env.fill_batches(topic, COUNT, size=SIZE)
    return topic


def test_frames_are_the_same_as_those_of_a_process_without_free_pipes(wire: WireClient, topic, piped, monkeypatch):
    for _ in range(COUNT):
        assert not produce(wire.connect(topic), batch_of(topic, [os.urandom(SIZE)])).error

    def response_with_batches() -> tuple[bytes, list[Any]]:
        reader = wire.subscribe(topic, 1)
        reader.receive()  # The first response has only the watermarks.
        return reader.connection.receive()

    with_pipes = response_with_batches()
    monkeypatch.setattr(files, "MAX_PIPES", 1)
    assert response_with_batches() == with_pipes
    assert piped == [with_pipes[1][0].size]


def test_slow_reader_holds_one_response_and_then_receives_the_rest(start_cluster, piped):
    env = start_cluster()
    topic = env.topic()
    env.fill_batches(topic, 60, size=SIZE)
    server = env.cluster._replicas[0, 0].server
    with closing(WireClient(env.cluster)) as wire:
        reader = wire.subscribe(wire.client.topic(topic), 0)
        wait_until(lambda: server.memory.unsent_bytes, TIMEOUT, "a full socket")
        env.fill(topic, 1, start=60, size=SIZE)
        assert len(PipedBytes.open_pipes) <= 5
        reader.connection.send(FETCH, FetchRequest([], [], 0))
        reader.receive_values(61)
    assert [int(value.rstrip(b".")) for value in reader.values] == list(range(61)) and piped


@pytest.mark.parametrize("damage", ["flipped bit", "shortened file", "read error"])
def test_damaged_file_raises_corrupt_record_after_the_intact_records(start_cluster, piped, damage, monkeypatch):
    env = start_cluster()
    topic = filled_topic(env)
    (path,) = env.cluster.segment_files(0, topic)
    intact_bytes = 4 * SIZE + SIZE // 2
    if damage == "flipped bit":
        env.cluster.corrupt_record(0, topic, offset=4)
    elif damage == "shortened file":
        os.truncate(path, intact_bytes)
    else:

        def fail_in_bad_block(position: int, length: int) -> None:
            if position <= intact_bytes < position + length:
                raise OSError(errno.EIO, "Input/output error")

        def splice(source: int, target: int, length: int, position: int | None = None, **options: Any) -> int:
            fail_in_bad_block(position or 0, length if position else 0)
            return real_splice(source, target, length, position, **options)

        real_splice, real_pread = os.splice, os.pread
        monkeypatch.setattr(os, "splice", splice)
        monkeypatch.setattr(os, "pread", lambda fd, n, at: fail_in_bad_block(at, n) or real_pread(fd, n, at))
    consumer = env.consumer(topic, mapped_reads=False, max_partition_fetch_bytes=SIZE + SIZE // 2)
    assert numbers([consumer.poll(TIMEOUT) for _ in range(4)]) == [0, 1, 2, 3] and piped
    with pytest.raises(errors.CorruptRecord):
        consumer.poll(TIMEOUT)


def test_aborted_and_compressed_batches_are_copied(start_cluster, piped):
    env = start_cluster()
    topic, compressed = env.topic(), env.topic()
    producer = env.producer(transactional_id="writer")
    producer.init_transactions()
    for number in range(4):
        producer.begin_transaction()
        producer.produce(topic, (b"%d" % number).ljust(SIZE, b".")).result(TIMEOUT)
        producer.abort_transaction() if number % 2 else producer.commit_transaction()
    env.producer(compression_type="zstd").produce(compressed, os.urandom(SIZE) + bytes(SIZE)).result(TIMEOUT)
    assert env.read_numbers(topic, mapped_reads=False, isolation_level="read_committed") == [0, 2]
    assert len(env.read(compressed, mapped_reads=False)) == 1 and not piped


def test_batches_are_copied_for_tls(piped, tmp_path):
    config = tls_config(tmp_path)
    with InProcessCluster(tmp_path / "cluster", config=config) as cluster:
        settings = {"bootstrap.servers": cluster.bootstrap_servers, "security.protocol": "SSL"}
        settings["ssl.ca.location"] = config["ssl.ca.location"]
        with AdminClient(settings) as admin, Producer(settings) as producer:
            admin.create_topic("topic")
            producer.produce("topic", CONTENT[:SIZE]).result(TIMEOUT)
        with Consumer(settings, mapped_reads=False) as consumer:
            consumer.assign([("topic", 0, 0)])
            assert consumer.poll(TIMEOUT).value == CONTENT[:SIZE] and not piped


def test_follower_catches_up_through_pipes(start_cluster, piped):
    env = start_cluster(brokers=2)
    topic = env.topic(config={"min.insync.replicas": 1})
    leader, (follower,) = env.leader(topic), env.followers(topic)
    env.cluster.stop_replica(follower)
    env.fill_batches(topic, COUNT, size=SIZE)
    env.cluster.start_replica(follower)
    env.wait_for_isr(topic, (0, 1))
    assert env.stored_bytes(follower, topic) == env.stored_bytes(leader, topic) and piped


def test_uncommitted_batches_are_copied(start_cluster):
    env = start_cluster(brokers=2)
    topic = filled_topic(env)
    leader, (follower,) = env.leader(topic), env.followers(topic)
    manager = env.cluster._replicas[leader, 0].manager
    partition = next(one for one in manager.partitions.values() if one.high_watermark == COUNT)

    def data_type(offset: int) -> type:
        read = manager.read(partition, offset, SIZE, FetchIsolation.LOG_END, can_send_pipes=True)
        return type(asyncio.run_coroutine_threadsafe(read, manager.context.loop).result(TIMEOUT).data)

    with env.cluster.cut_broker_link(leader, follower):
        env.producer(acks=1, enable_idempotence=False).produce(topic, bytes(SIZE)).result(TIMEOUT)
        assert (data_type(COUNT - 1), data_type(COUNT)) == (PipedBytes, bytes)
