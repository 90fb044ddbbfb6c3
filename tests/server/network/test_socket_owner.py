"""The lookup of the Unix user at the other end of a connection."""

import contextlib
import errno
import os
import socket
import struct

import pytest

from rayqueue.common.network import socket_owner
from rayqueue.common.network.socket_owner import is_same_user
from rayqueue.errors import BrokerNotAvailable

only_linux = pytest.mark.skipif(not socket_owner.knows_other_processes(), reason="It needs Linux's lookup.")


@pytest.fixture(params=[pytest.param(True, marks=only_linux, id="linux"), pytest.param(False, id="portable")])
def lookup(request, monkeypatch):
    monkeypatch.setattr(socket_owner, "knows_other_processes", lambda: request.param)


@contextlib.contextmanager
def connected(host="127.0.0.1"):
    with (
        socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET) as listener,
        socket.create_connection(listener.getsockname()[:2]) as client,
        listener.accept()[0] as accepted,
    ):
        yield listener, client, accepted


def reset(sock):
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()


def test_both_ends_recognize_their_user(lookup):
    with connected() as (_, client, accepted):
        assert is_same_user(accepted) and is_same_user(client)
        assert client.getblocking() and os.get_blocking(client.fileno())


def test_ipv6_works_too(lookup):
    with contextlib.ExitStack() as stack:
        try:
            _, _, accepted = stack.enter_context(connected("::1"))
        except OSError:
            pytest.skip("The machine has no IPv6 on loopback.")
        assert is_same_user(accepted)


@only_linux
def test_peer_that_has_only_finished_sending_is_recognized():
    with connected() as (_, client, accepted):
        client.shutdown(socket.SHUT_WR)
        assert is_same_user(accepted)


@pytest.mark.parametrize("end", [socket.socket.close, reset])
def test_closed_peer_belongs_to_no_user(lookup, end):
    with connected() as (_, client, accepted):
        end(client)
        assert not is_same_user(accepted)


@only_linux
def test_later_connection_with_the_same_ports_does_not_count(monkeypatch):
    look_up = socket_owner._user_of_open_socket
    with connected() as (listener, client, accepted), socket.socket() as later:

        def reuse_the_port_first(*arguments):
            address = client.getsockname()
            reset(client)
            later.bind(address)
            later.connect(listener.getsockname())
            assert look_up(*arguments) == os.geteuid()
            return os.geteuid()

        monkeypatch.setattr(socket_owner, "_user_of_open_socket", reuse_the_port_first)
        assert not is_same_user(accepted)


@only_linux
def test_listener_on_the_port_of_a_vanished_peer_does_not_count():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert socket_owner._user_of_open_socket(socket.AF_INET, listener.getsockname(), ("127.0.0.1", 1)) is None


@only_linux
def test_peer_of_another_user_is_not_recognized(monkeypatch):
    other = os.geteuid() + 1
    with connected() as (_, _, accepted):
        monkeypatch.setattr(os, "geteuid", lambda: other)
        assert not is_same_user(accepted)


@only_linux
def test_lack_of_descriptors_is_retriable_and_an_unsupported_lookup_is_a_refusal(monkeypatch):
    def fail(*_):
        raise OSError(codes.pop(), "The lookup has failed.")

    codes = [errno.EPROTONOSUPPORT, errno.EMFILE]
    with connected() as (_, _, accepted):
        monkeypatch.setattr(socket_owner, "_user_of_open_socket", fail)
        with pytest.raises(BrokerNotAvailable):
            is_same_user(accepted)
        assert not is_same_user(accepted)


@only_linux
def test_system_without_the_lookup_is_noticed(monkeypatch):
    monkeypatch.setattr(socket_owner, "_NETLINK_SOCK_DIAG", 31)  # No protocol has this number.
    assert not socket_owner.knows_other_processes.__wrapped__()
