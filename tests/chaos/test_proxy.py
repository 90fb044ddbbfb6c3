"""Tests that the proxy forwards all data, and that a cut delays data without losing it."""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import threading
from collections.abc import Iterator

import pytest

from rayqueue.testing import wait_until
from tests.chaos.proxy import ADVERTISED_HOST, LISTEN_HOST, Proxy

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="The proxy requires /proc and the address 127.0.0.2.")

TIMEOUT_S = 10.0
LARGE_BYTES = 3 << 20


@pytest.fixture
def proxy() -> Iterator[Proxy]:
    with contextlib.closing(Proxy()) as proxy:
        yield proxy


@pytest.fixture
def echo_port(proxy: Proxy) -> Iterator[int]:
    """Runs an echo server behind the proxy, and yields its port."""
    server = socket.create_server((LISTEN_HOST, proxy.port))
    server_threads: list[threading.Thread] = []

    def serve(sock: socket.socket) -> None:
        # A test may close its socket before it has read the echo, which resets the connection.
        with sock, contextlib.suppress(ConnectionResetError, BrokenPipeError):
            while data := sock.recv(65536):
                sock.sendall(data)

    def accept() -> None:
        while True:
            try:
                sock, _ = server.accept()
            except OSError:
                return  # The test has ended and closed the server.
            server_threads.append(threading.Thread(target=serve, args=(sock,), daemon=True))
            server_threads[-1].start()

    accept_thread = threading.Thread(target=accept, daemon=True)
    accept_thread.start()
    yield proxy.port
    server.shutdown(socket.SHUT_RDWR)
    accept_thread.join(TIMEOUT_S)
    server.close()
    proxy.close()
    for thread in server_threads:  # An exception in a thread must fail this test and not the next one.
        thread.join(TIMEOUT_S)
        assert not thread.is_alive()


def connect(port: int) -> socket.socket:
    return socket.create_connection((ADVERTISED_HOST, port), TIMEOUT_S)


def receive(sock: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count and (chunk := sock.recv(65536)):
        data += chunk
    return data


def receives_nothing(sock: socket.socket) -> bool:
    """Returns whether neither data nor the end of the input arrives for a short time."""
    sock.settimeout(0.3)
    try:
        sock.recv(1)
        return False
    except TimeoutError:
        return True
    finally:
        sock.settimeout(TIMEOUT_S)


def test_proxy_forwards_all_data_and_a_half_close(echo_port: int) -> None:
    data = os.urandom(LARGE_BYTES)

    def send_and_half_close(sock: socket.socket) -> None:
        sock.sendall(data)
        sock.shutdown(socket.SHUT_WR)

    with connect(echo_port) as sock:
        sender = threading.Thread(target=send_and_half_close, args=(sock,))
        sender.start()
        assert receive(sock, LARGE_BYTES + 1) == data
        sender.join(TIMEOUT_S)


@pytest.mark.slow
def test_cut_link_delays_data_until_it_is_restored(proxy: Proxy, echo_port: int) -> None:
    with connect(echo_port) as before, connect(echo_port) as other:
        before.sendall(b"a")
        assert receive(before, 1) == b"a"
        with proxy.cut(lambda pid, port: pid == os.getpid() and port == echo_port, [os.getpid()]) as count:
            assert count() == 2
            before.sendall(b"b")
            with connect(echo_port) as during:
                during.sendall(b"c")
                wait_until(lambda: count() == 3, TIMEOUT_S)
                assert receives_nothing(before) and receives_nothing(during) and receives_nothing(other)
        assert receive(before, 1) == b"b"


@pytest.mark.slow
def test_cut_applies_to_an_ipv6_socket_with_a_mapped_address(proxy: Proxy, echo_port: int) -> None:
    with socket.socket(socket.AF_INET6) as sock:  # gRPC opens such sockets.
        sock.settimeout(TIMEOUT_S)
        sock.connect((f"::ffff:{ADVERTISED_HOST}", echo_port))
        with proxy.cut(lambda pid, port: pid == os.getpid(), [os.getpid()]) as count:
            assert wait_until(lambda: count() == 1, TIMEOUT_S)


@pytest.mark.slow
def test_cut_does_not_affect_other_processes_or_ports(proxy: Proxy, echo_port: int) -> None:
    with connect(echo_port) as sock:
        for cut in (lambda pid, port: pid == 1, lambda pid, port: port == echo_port + 1):
            with proxy.cut(cut, [os.getpid()]) as count:
                sock.sendall(b"x")
                assert receive(sock, 1) == b"x"
                assert count() == 0


def test_proxy_closes_a_connection_to_a_port_without_a_server(proxy: Proxy) -> None:
    with connect(proxy.port + 1) as sock:
        assert sock.recv(1) == b""
