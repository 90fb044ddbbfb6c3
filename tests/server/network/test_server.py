"""The network layer, tested with a client that builds its frames by hand."""

from __future__ import annotations

import asyncio
import gc
import os
import socket
import ssl
import struct
import threading
import tracemalloc
import weakref
from contextlib import AsyncExitStack, nullcontext, suppress
from unittest.mock import Mock

import pytest
import trustme

from rayqueue import errors
from rayqueue.common.network import framing
from rayqueue.common.network.connection import Connector
from rayqueue.common.network.handshake import Handshake
from rayqueue.common.protocol.api import HANDSHAKE, Api, Empty, HandshakeRequest
from rayqueue.common.protocol.tunnels import ACCEPT_TUNNEL, AcceptTunnelRequest, ProxyAddress
from rayqueue.server.cluster.tunnels import accept_tunnels
from rayqueue.server.network import (
    admission,
    connection as connection_module,
    memory,
    scheduler,
    server as server_module,
)
from rayqueue.server.network.native import NativeSession
from rayqueue.server.network.scheduler import CpuShare
from rayqueue.server.network.server import Server
from tests.server.network.echo_server import (
    CLIENT_TOKEN,
    ECHO,
    ECHO_BUFFERS,
    HOST,
    INFLATE,
    MEMBER_TOKEN,
    SECRET,
    TIMEOUT_S,
    WAIT,
    RawClient,
    frame,
    on_both_loops,
    raw_client,
    serving,
    wait_for,
)


async def assert_serves(server: Server) -> None:
    async with raw_client(server) as client:
        assert await client.call(frame(ECHO.key, b"hello")) == (0, b"hello", b"")


@pytest.mark.parametrize("piece_size", [1, 7, 5000, 10**7])
@on_both_loops
async def test_frames_arrive_intact_however_they_are_split(run, piece_size):
    sizes = [0, 8, 1000] if piece_size < 100 else [0, 65_400, 8, 65_536, 3_000_000, 16]
    payloads = [bytes([number + 1]) * size for number, size in enumerate(sizes)]
    stream = b"".join(frame(ECHO_BUFFERS.key, [], payload, b"trailer!") for payload in payloads)

    async def send(client: RawClient) -> None:
        for start in range(0, len(stream), piece_size):
            client.writer.write(stream[start : start + piece_size])
            await asyncio.sleep(0)

    async with serving() as server, raw_client(server) as client:
        sender = asyncio.ensure_future(send(client))
        assert [(await client.receive())[2] for _ in payloads] == [payload + b"trailer!" for payload in payloads]
        await sender


@pytest.mark.parametrize(
    ("token", "request_frame", "error"),
    [
        (None, frame(HANDSHAKE.key, [CLIENT_TOKEN.encode()]), errors.AuthenticationError),
        (None, frame(HANDSHAKE.key, []), errors.AuthenticationError),
        (None, frame(ECHO.key, b""), errors.AuthenticationError),
        (None, frame(HANDSHAKE.key, [CLIENT_TOKEN], version=0), errors.UnsupportedVersion),
        (None, frame(HANDSHAKE.key, [CLIENT_TOKEN], version=2), errors.UnsupportedVersion),
        (None, struct.pack(">i", 500 << 20), errors.ProtocolError),
        (None, b"GET / HTTP/1.1\r\n\r\n", errors.ProtocolError),
        (CLIENT_TOKEN, frame(HANDSHAKE.key, []), errors.ProtocolError),
        (CLIENT_TOKEN, frame(SECRET.key, []), errors.AuthenticationError),
        (CLIENT_TOKEN, frame(ECHO.key, b"", version=ECHO.min_version - 1), errors.UnsupportedVersion),
        (CLIENT_TOKEN, frame(ECHO.key, b"", version=ECHO.max_version + 1), errors.UnsupportedVersion),
        (CLIENT_TOKEN, frame(WAIT.key, ["an unknown field"]), errors.ProtocolError),
        (CLIENT_TOKEN, frame(19_999, b""), errors.UnsupportedVersion),
        (CLIENT_TOKEN, frame(ECHO.key, {"wrong": "type"}), errors.ProtocolError),
        (CLIENT_TOKEN, struct.pack(">i", 2 << 20), errors.ProtocolError),
        (CLIENT_TOKEN, struct.pack(">i", -1), errors.ProtocolError),
        (CLIENT_TOKEN, struct.pack(">ih", 2, 0), errors.ProtocolError),
        (CLIENT_TOKEN, struct.pack(">ihhihII", 18, ECHO.key, ECHO.max_version, 1, -1, 99, 0), errors.ProtocolError),
        (
            CLIENT_TOKEN,
            struct.pack(">ihhihII", 18, ECHO.key, ECHO.max_version, 1, -1, 0, 2**32 - 1),
            errors.ProtocolError,
        ),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
@on_both_loops
async def test_invalid_request_gets_an_error_code_and_ends_its_connection(
    run, monkeypatch, token, request_frame, error
):
    monkeypatch.setattr(connection_module, "LINGER_S", 0.01)
    async with serving(max_request_bytes=1 << 20) as server:
        async with raw_client(server, token) as client:
            assert (await client.call(request_frame + frame(ECHO.key, b"ignored")))[0] == error.code
            await client.wait_closed_by_server()
        await assert_serves(server)


@pytest.mark.parametrize("is_coroutine", [False, True])
@on_both_loops
async def test_response_that_exceeds_the_frame_size_becomes_an_error(run, monkeypatch, is_coroutine):
    api = Api(20_100, "Oversized", int, bytes)
    async with serving() as server, raw_client(server) as client:
        server.register(api, (lambda size: asyncio.sleep(0, bytes(size))) if is_coroutine else bytes)
        monkeypatch.setattr(framing, "MAX_FRAME_BYTES", 1000)
        assert (await client.call(frame(api.key, 2000)))[0] == errors.RayQueueError.code
        assert (await client.call(frame(api.key, 2)))[:2] == (0, bytes(2))


@on_both_loops
async def test_member_token_allows_member_requests(run):
    async with serving() as server, raw_client(server, MEMBER_TOKEN) as client:
        assert await client.call(frame(SECRET.key, [])) == (0, "secret", b"")


@on_both_loops
async def test_caller_detects_an_unsupported_version_before_sending(run):
    async with serving() as server:
        connection = await Connector(MEMBER_TOKEN).connect(HOST, server.port, TIMEOUT_S)
        with pytest.raises(errors.UnsupportedVersion):
            await connection.call(Api(ECHO.key, "Echo", bytes, bytes, min_version=99, max_version=99), b"", TIMEOUT_S)
        assert await connection.call(ECHO, b"still open", TIMEOUT_S) == b"still open"
        connection.close()


@on_both_loops
async def test_calls_overlap_time_out_and_fail_with_their_connection(run):
    async with serving() as server:
        connection = await Connector(MEMBER_TOKEN).connect(HOST, server.port, TIMEOUT_S)
        waiting = asyncio.ensure_future(connection.call(WAIT, Empty(), TIMEOUT_S))
        with pytest.raises(errors.RequestTimeout):
            await connection.call(WAIT, Empty(), 0.01)
        assert await connection.call(ECHO, b"overtakes", TIMEOUT_S) == b"overtakes"
    with pytest.raises(errors.BrokerNotAvailable):
        await waiting


@on_both_loops
async def test_server_stops_reading_at_the_in_flight_limit(run):
    async with serving(max_in_flight=3) as server, raw_client(server) as client:
        client.writer.write(frame(WAIT.key, []) * 10)
        await assert_serves(server)
        assert server.handled == 3
        server.released.set()
        assert [(await client.receive())[0] for _ in range(10)] == [0] * 10


@on_both_loops
async def test_responses_do_not_pile_up_for_a_client_that_does_not_read(run):
    async with serving() as server, raw_client(server) as client:
        client.writer.transport.pause_reading()
        client.writer.write(frame(INFLATE.key, 1 << 20) * 100)
        await assert_serves(server)
        assert 0 < server.handled < 50
        client.writer.transport.resume_reading()
        assert [len((await client.receive())[1]) for _ in range(100)] == [1 << 20] * 100


@on_both_loops
async def test_client_that_stalls_in_a_large_request_loses_its_share_of_the_memory(run, monkeypatch):
    monkeypatch.setattr(memory, "CHECK_INTERVAL_S", 0.02)
    request = frame(ECHO_BUFFERS.key, [], bytes(1 << 20))
    async with serving(queued_max_bytes=1 << 20) as server, raw_client(server) as stalled, raw_client(server) as other:
        stalled.writer.write(request[:-1])
        assert (await other.call(frame(ECHO.key, b"Small requests need no budget.")))[0] == 0
        await stalled.wait_closed_by_server()
        monkeypatch.undo()
        assert len((await other.call(request))[2]) == 1 << 20


@on_both_loops
async def test_declared_size_of_a_frame_takes_no_memory(run):
    allocated = []
    options = {"queued_max_bytes": 4 << 20, "allocate": lambda size: allocated.append(size) or bytearray(size)}
    async with serving(**options) as server, AsyncExitStack() as stack:
        for number in range(20):
            idle = await stack.enter_async_context(raw_client(server))
            idle.writer.write(struct.pack(">i", 100_000_000) + bytes(0 if number else 100_000))
        await wait_for(lambda: server.memory.arriving_bytes == 100_000 + 20 * 4)
        assert sum(allocated) <= connection_module.FRAME_GROWTH_FACTOR * 100_000
        async with raw_client(server) as other:
            assert len((await other.call(frame(ECHO_BUFFERS.key, [], bytes(1 << 20))))[2]) == 1 << 20
        assert not server.memory.evictions


@on_both_loops
async def test_incomplete_frames_take_no_more_than_their_budget_from_the_pool(run):
    allocated, limit, request = [], 16 << 20, frame(ECHO_BUFFERS.key, [], bytes(1_000_000))
    options = {"queued_max_bytes": limit, "allocate": lambda size: allocated.append(size) or bytearray(size)}
    async with serving(**options) as server, AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(raw_client(server)) for _ in range(40)]
        for client in clients:
            client.writer.write(request[:100_000])
        await wait_for(lambda: server.memory.arriving_bytes == 40 * 100_000)
        assert limit // 4 < sum(allocated) <= limit // 2

        for client in clients[:4]:  # The frames in the pool end by a disconnection or by their completion.
            client.writer.close()
        for client in clients[4:]:
            assert len((await client.call(request[100_000:]))[2]) == 1_000_000
        await wait_for(lambda: not server.memory.reserved_bytes)


@on_both_loops
async def test_requests_that_waited_for_a_turn_are_freed_without_a_garbage_collection(run, monkeypatch):
    monkeypatch.setattr(scheduler, "ROUND_S", 1e-9)  # One frame now ends a round or a turn, so the next one waits.
    monkeypatch.setattr(scheduler, "TURN_S", 1e-9)
    requests = frame(ECHO.key, b"", bytes(10_000)) * 10
    async with serving() as server, raw_client(server) as client:
        gc.disable()
        tracemalloc.start()
        try:
            for _ in range(50):
                client.writer.write(requests)
                assert [(await client.receive())[0] for _ in range(10)] == [0] * 10
            retained_bytes, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
            gc.enable()
    assert retained_bytes < 10 * len(requests)


@pytest.mark.parametrize("catches", [False, True])
@on_both_loops
async def test_request_whose_forwarding_fails_is_freed_without_a_garbage_collection(run, catches):
    class State:
        """Stands for the memory that a handler uses."""

    states: weakref.WeakSet[State] = weakref.WeakSet()

    def reject(_: Empty) -> Empty:
        raise errors.GroupNotFound("The group does not exist.")

    async def forward(_: Empty) -> Empty:
        state = State()
        states.add(state)
        with suppress(errors.GroupNotFound) if catches else nullcontext():
            await peer.call(rejecting, Empty(), TIMEOUT_S)
        return Empty()

    rejecting, forwarding = Api(20_010, "Reject", Empty, Empty), Api(20_011, "Forward", Empty, Empty)
    async with serving() as server:
        server.register(rejecting, reject)
        server.register(forwarding, forward)
        peer = await Connector(MEMBER_TOKEN).connect(HOST, server.port, TIMEOUT_S)
        async with raw_client(server) as client:
            gc.disable()
            try:
                code, _, _ = await client.call(frame(forwarding.key, []))
                assert code == (0 if catches else errors.GroupNotFound.code)
                await wait_for(lambda: not states)
            finally:
                gc.enable()
                peer.close()


@pytest.mark.parametrize("uses_tls", [False, True])
@on_both_loops
async def test_requests_that_together_exceed_the_memory_all_complete_within_it(run, uses_tls):
    size, count, peak = 3 << 20, 12, 0
    server_tls, client_tls = tls_contexts() if uses_tls else (None, None)
    payload = os.urandom(size)

    async def send(server: Server) -> None:
        async with raw_client(server, ssl=client_tls) as client:
            assert (await client.call(frame(ECHO_BUFFERS.key, [], payload)))[2] == payload

    async with serving(queued_max_bytes=2 << 20, tls=server_tls) as server:
        sending = asyncio.gather(*(send(server) for _ in range(count)))
        while not sending.done():
            peak = max(peak, server.memory.arriving_bytes)
            await asyncio.sleep(0)
        await sending
        account = server.memory
        await wait_for(lambda: (account.arriving_bytes, account.held_bytes, account.response_bytes) == (0, 0, 0))
    assert 1 << 20 <= peak < count * size / 3


@on_both_loops
async def test_small_requests_that_fill_the_memory_do_not_block_a_large_one(run):
    """Small requests need no budget, so they can use it up for as long as their clients like, as long polls do."""
    async with serving(queued_max_bytes=1 << 20) as server, AsyncExitStack() as stack:
        for _ in range(10):
            polling = await stack.enter_async_context(raw_client(server))
            polling.writer.write(frame(WAIT.key, []) * 10)
        await wait_for(lambda: server.handled == 100)
        assert server.memory.requests_are_full

        async with raw_client(server) as other:
            assert len((await other.call(frame(ECHO_BUFFERS.key, [], bytes(1 << 20))))[2]) == 1 << 20


@on_both_loops
async def test_large_request_waits_for_handlers_that_have_taken_the_memory(run):
    async with serving(queued_max_bytes=1 << 20) as server, raw_client(server) as busy, raw_client(server) as other:
        busy.writer.write(frame(WAIT.key, []) * 60)
        await wait_for(lambda: server.handled == 60)

        other.writer.write(frame(ECHO_BUFFERS.key, [], bytes(1 << 20)))
        await wait_for(lambda: server.memory.large_waiters)
        server.released.set()
        assert len((await other.receive())[2]) == 1 << 20


class Contenders:
    """Connections that wait for the memory, after long polls within their allowances have used up the budget."""

    def __init__(self) -> None:
        self.account = memory.MemoryAccount(8 * memory.ALLOWANCE_BYTES)
        self.resumed: list[memory.Charges] = []
        self.polling = [memory.Charges(self.account, Mock()) for _ in range(5)]
        for charges in self.polling:
            charges.hold(memory.ALLOWANCE_BYTES)

    def wait(self, charges: memory.Charges, size: int) -> None:
        assert not charges.may_use(size)
        charges.wait_to_read(size, lambda: self.resumed.append(charges))


@on_both_loops
async def test_small_request_waits_only_for_its_own_connection_and_delays_no_large_one(run):
    contenders = Contenders()
    small, large = contenders.polling[0], memory.Charges(contenders.account, Mock())

    contenders.wait(small, 100)
    contenders.wait(large, 1 << 20)
    assert contenders.resumed == [large]

    small.release(100)
    assert contenders.account.requests_are_full and contenders.resumed == [large, small]


@on_both_loops
async def test_large_request_keeps_the_room_that_has_become_free_for_it(run):
    contenders = Contenders()
    busy, large = contenders.polling[0], memory.Charges(contenders.account, Mock())
    busy.hold(1 << 20)
    contenders.polling[1].release(memory.ALLOWANCE_BYTES)
    contenders.wait(large, 1 << 20)
    assert not contenders.resumed

    busy.release((1 << 20) + memory.ALLOWANCE_BYTES)
    assert contenders.resumed == [large] and not contenders.account.requests_are_full
    busy.hold(1 << 20)  # Other requests arrive before the turn of the large one.
    assert large.may_use(1 << 20)


def charges_of(user: str, account: memory.MemoryAccount) -> memory.Charges:
    charges = memory.Charges(account, Mock())
    charges.set_user(user)
    return charges


@on_both_loops
async def test_handlers_of_a_user_delay_only_the_large_requests_of_that_user(run):
    contenders = Contenders()
    busy, same, other = (charges_of(user, contenders.account) for user in ("ana", "ana", "ben"))
    busy.hold(1 << 20)

    contenders.wait(same, 1 << 20)
    contenders.wait(other, 1 << 20)
    assert contenders.resumed == [other]

    busy.set_user("eve")
    assert contenders.resumed == [other, same]
    busy.release(1 << 20)
    assert not contenders.account.excess_held_bytes


@on_both_loops
async def test_a_few_users_finish_one_request_each_and_then_take_turns(run):
    contenders = Contenders()
    users = [f"user-{number}" for number in range(memory.MAX_FINISHING_USERS + 1)]
    first, second = ([charges_of(user, contenders.account) for user in users] for _ in range(2))
    for charges in first + second:
        contenders.wait(charges, 1 << 20)
    assert contenders.resumed == first[:-1]

    first[0].request_dispatched()
    assert contenders.resumed == first
    second[0].close()
    first[1].request_dispatched()
    assert contenders.resumed == [*first, second[1]]


@on_both_loops
async def test_response_is_charged_until_it_is_sent(run):
    async with serving() as server, raw_client(server) as client:
        client.writer.transport.pause_reading()
        client.writer.write(frame(INFLATE.key, 30 << 20))
        await wait_for(lambda: server.memory.response_bytes >= 30 << 20)
        client.writer.transport.resume_reading()
        await client.receive()
        await wait_for(lambda: not server.memory.response_bytes)


@on_both_loops
async def test_client_that_does_not_read_is_disconnected_when_the_memory_is_used(run, monkeypatch):
    monkeypatch.setattr(memory, "CHECK_INTERVAL_S", 0.01)
    async with serving(queued_max_bytes=1 << 20) as server, raw_client(server) as idle, raw_client(server) as stalled:
        stalled.writer.transport.pause_reading()
        stalled.writer.write(frame(INFLATE.key, 30 << 20))
        await wait_for(lambda: server.memory.evictions == 1 and not server.memory.response_bytes)
        assert (await idle.call(frame(ECHO.key, b"x")))[0] == 0


@on_both_loops
async def test_member_is_served_while_clients_wait_for_their_turns(run):
    async with (
        serving() as server,
        raw_client(server) as client,
        raw_client(server, MEMBER_TOKEN) as member,
    ):
        steps = []
        server.scheduler.remaining_s, server.scheduler.submit = 0.0, lambda _, step: steps.append(step)
        client.writer.write(frame(INFLATE.key, 1))
        member.writer.write(frame(INFLATE.key, 1))  # A member forwards this request for a client.
        assert await member.call(frame(SECRET.key, [])) == (0, "secret", b"")
        await wait_for(lambda: len(steps) == 2)
        assert server.handled == 0
        del server.scheduler.submit
        for step in steps:
            server.scheduler.submit(CpuShare(), step)
        assert [(await one.receive())[1] for one in (client, member)] == [bytes(1)] * 2


@on_both_loops
async def test_incomplete_tls_handshakes_count_as_unauthenticated_connections(run, monkeypatch):
    monkeypatch.setattr(server_module, "MAX_UNAUTHENTICATED_WITH_TLS", 2)
    server_tls, client_tls = tls_contexts()
    async with serving(tls=server_tls) as server, raw_client(server, None) as oldest, raw_client(server, None):
        async with raw_client(server, ssl=client_tls) as client:
            assert (await client.call(frame(ECHO.key, b"x")))[0] == 0
        await oldest.wait_closed_by_server()


@on_both_loops
async def test_connection_without_a_handshake_is_closed(run, monkeypatch):
    monkeypatch.setattr(admission, "AUTHENTICATION_TIMEOUT_S", 0.01)
    async with serving() as server, raw_client(server, token=None) as client:
        await client.wait_closed_by_server()


@on_both_loops
async def test_flood_of_idle_connections_adds_no_threads_and_displaces_only_itself(run, monkeypatch):
    monkeypatch.setattr(server_module, "MAX_UNAUTHENTICATED", 100)
    async with serving() as server, raw_client(server) as client, raw_client(server, token=None) as oldest:
        threads = set(threading.enumerate())
        flood = [socket.create_connection((HOST, server.port)) for _ in range(300)]
        try:
            await assert_serves(server)
            await oldest.wait_closed_by_server()
            assert (await client.call(frame(ECHO.key, b"x")))[0] == 0
            assert set(threading.enumerate()) <= threads
        finally:
            for connection in flood:
                connection.close()


def tls_contexts(name: str = HOST) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    authority = trustme.CA()
    server, client = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH), ssl.create_default_context()
    authority.issue_cert(name).configure_cert(server)
    authority.configure_trust(client)
    return server, client


@on_both_loops
async def test_tls_carries_small_and_large_frames(run):
    server_tls, client_tls = tls_contexts()
    payload = bytes(range(256)) * 20_000
    async with serving(tls=server_tls) as server:
        async with raw_client(server, ssl=client_tls) as client:
            client.writer.write((frame(ECHO_BUFFERS.key, [], payload) + frame(ECHO.key, b"small")) * 3)
            assert [await client.receive() for _ in range(6)] == [(0, [], payload), (0, b"small", b"")] * 3
        connection = await Connector(MEMBER_TOKEN, tls=client_tls).connect(HOST, server.port, TIMEOUT_S)
        assert await connection.call(ECHO, payload, TIMEOUT_S) == payload
        connection.close()


@on_both_loops
async def test_connection_has_the_verified_certificate_of_its_peer(run):
    async def common_name(caller: NativeSession, _: Empty) -> str:
        certificate = caller.connection.transport.get_extra_info("peercert")
        return "none" if certificate is None else dict(name for (name,) in certificate["subject"])["commonName"]

    api, clients = Api(20_100, "CommonName", Empty, str), trustme.CA()
    server_tls, client_tls = tls_contexts()
    server_tls.verify_mode = ssl.CERT_OPTIONAL
    clients.configure_trust(server_tls)
    async with serving(tls=server_tls) as server:
        server.register_with_caller(api, common_name)
        for expected in ("none", "alice"):
            connection = await Connector(CLIENT_TOKEN, tls=client_tls).connect(HOST, server.port, TIMEOUT_S)
            assert await connection.call(api, Empty(), TIMEOUT_S) == expected
            connection.close()
            clients.issue_cert("alice.example", common_name="alice").configure_cert(client_tls)


@on_both_loops
async def test_tunnel_has_the_address_of_its_proxy_and_not_the_certificate_of_its_broker(run):
    async def describe(caller: NativeSession, _: Empty) -> str:
        accepted = caller.connection
        return f"{accepted.listener.name} {accepted.host} {bool(accepted.transport.get_extra_info('peercert'))}"

    api, nodes = Api(20_100, "DescribeCaller", Empty, str), trustme.CA()
    server_tls, client_tls = tls_contexts()
    server_tls.verify_mode = ssl.CERT_REQUIRED
    nodes.configure_trust(server_tls)
    nodes.issue_cert(HOST).configure_cert(client_tls)
    async with serving(tls=server_tls) as server:
        server.register_with_caller(api, describe)
        accept_tunnels(server)
        connection = await Connector(MEMBER_TOKEN, tls=client_tls).connect(HOST, server.port, TIMEOUT_S)
        assert await connection.call(api, Empty(), TIMEOUT_S) == f"internal {HOST} True"
        await connection.call(ACCEPT_TUNNEL, AcceptTunnelRequest(ProxyAddress(HOST, 1), ("192.0.2.1", 1)), TIMEOUT_S)
        handshake = Handshake(CLIENT_TOKEN, HandshakeRequest(), lambda: None)
        challenge = await connection.call(HANDSHAKE, handshake.first_request, TIMEOUT_S)
        await connection.call(HANDSHAKE, handshake.step(challenge), TIMEOUT_S)
        assert await connection.call(api, Empty(), TIMEOUT_S) == "proxy 192.0.2.1 False"
        assert server.count_connections() == {"native": 1, "kafka": 0, "member": 0}
        connection.close()


@on_both_loops
async def test_tls_listener_rejects_plaintext(run):
    async with serving(tls=tls_contexts()[0]) as server:
        with pytest.raises((errors.BrokerNotAvailable, errors.ProtocolError)):
            await Connector(MEMBER_TOKEN).connect(HOST, server.port, TIMEOUT_S)


@pytest.mark.parametrize("fault", ["unknown authority", "wrong name"])
@on_both_loops
async def test_connector_rejects_an_untrusted_certificate(run, fault):
    server_tls, client_tls = tls_contexts("elsewhere.example" if fault == "wrong name" else HOST)
    if fault == "unknown authority":
        client_tls = tls_contexts()[1]
    async with serving(tls=server_tls) as server:
        with pytest.raises(errors.AuthenticationError):
            await Connector(MEMBER_TOKEN, tls=client_tls).connect(HOST, server.port, TIMEOUT_S)
