"""Finds out the Unix user at the other end of a loopback connection.

TCP carries no credentials. Linux's sock_diag(7) looks up the peer's socket by the addresses and the ports of the
connection, and returns its owner. The lookup takes constant time, however many sockets the machine has.
"""

# Decision: Without that lookup, as on macOS and in some sandboxes, only a socket of this very process is known.
# Reason: macOS has no documented call for the owner of another TCP socket. Searching all of the user's processes would
#   let any peer cause unbounded work. An `InProcessCluster` and its clients usually share a process.
# Cost: There, a client in another process needs the token unless it finds the cluster through Ray.

from __future__ import annotations

import contextlib
import errno
import functools
import os
import socket
import struct
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

from rayqueue.common.network.addresses import is_loopback_host
from rayqueue.errors import BrokerNotAvailable

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_ALL_STATES = _NO_COOKIE = 0xFFFFFFFF
_HEADER = struct.Struct("=IHHII")  # nlmsghdr: the length, the type, the flags, the sequence number and the sender.
# inet_diag_req_v2: the family, the protocol, the states, both ports and both addresses, the interface and the cookie.
_REQUEST = struct.Struct("=BBxxI36sIII")
_ENDPOINTS = struct.Struct("!HH16s16s")
_RESPONSE = struct.Struct("=xB62xII")  # inet_diag_msg: the state, the uid and the inode.
# ESTABLISHED, FIN_WAIT1 and FIN_WAIT2. The lookup can also return a listener, or a new socket that is still connecting.
_CONNECTED_STATES = (1, 4, 5)
_OVERFLOW_UID = 65534  # A user namespace shows every user from outside as this one.
_TEMPORARY_ERRORS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)

_Address = tuple[Any, ...]


class _Socket(NamedTuple):
    state: int
    uid: int
    inode: int


def is_same_user(sock: socket.socket | None) -> bool:
    """Returns whether the peer of a TCP socket is known to be this Unix user. It raises like `peer_uid`."""
    return peer_uid(sock) == os.geteuid()


def peer_uid(sock: socket.socket | None) -> int | None:
    """Returns the Unix user of a TCP socket's peer, or None unless that is a known and open loopback socket.

    Raises:
        BrokerNotAvailable: The process lacks a file descriptor or memory for the lookup.
    """
    if sock is None:
        return None
    with _unless_unsupported():
        own, peer = sock.getsockname(), sock.getpeername()
        if not is_loopback_host(peer[0]):
            return None
        if knows_other_processes():
            uid = _user_of_open_socket(sock.family, peer, own)
        else:
            uid = os.geteuid() if _is_in_process(peer, own) else None
        # After a reset, the lookup may have found a later connection with the same ports. This call then fails.
        sock.getpeername()
        return uid
    return None


@functools.cache
def knows_other_processes() -> bool:
    """Returns whether the system tells this Unix user's sockets from those of others. It raises like `peer_uid`."""
    if sys.platform != "linux" or os.geteuid() == _OVERFLOW_UID:
        return False
    with _unless_unsupported(), socket.create_server(("127.0.0.1", 0)) as listener:
        found = _look_up(socket.AF_INET, listener.getsockname(), ("0.0.0.0", 0))
        return found is not None and found.uid == os.geteuid()
    return False


@contextlib.contextmanager
def _unless_unsupported() -> Iterator[None]:
    """Ends a block whose socket is disconnected, or whose call the system does not allow."""
    try:
        yield
    except OSError as error:
        if error.errno in _TEMPORARY_ERRORS:
            raise BrokerNotAvailable(f"Failed to look up the Unix user of a connection: {error}.") from error


def _user_of_open_socket(family: int, source: _Address, target: _Address) -> int | None:
    found = _look_up(family, source, target)
    # A socket that its process has closed has no inode, and Linux reports root as its owner.
    return found.uid if found is not None and found.state in _CONNECTED_STATES and found.inode else None


def _look_up(family: int, source: _Address, target: _Address) -> _Socket | None:
    hosts = socket.inet_pton(family, source[0]), socket.inet_pton(family, target[0])
    endpoints = _ENDPOINTS.pack(source[1], target[1], *hosts)
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, _ALL_STATES, endpoints, 0, _NO_COOKIE, _NO_COOKIE)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, 0, 0) + request)
        response = kernel.recv(4096, socket.MSG_DONTWAIT)  # The kernel has responded during the `send`.
    is_found = _HEADER.unpack_from(response)[1] == _SOCK_DIAG_BY_FAMILY
    return _Socket(*_RESPONSE.unpack_from(response, _HEADER.size)) if is_found else None


def _is_in_process(source: _Address, target: _Address) -> bool:
    for name in os.listdir("/dev/fd"):
        # Most descriptors are not connected sockets. Unlike `socket.socket`, this type changes no flag of one.
        with contextlib.suppress(OSError):
            candidate = socket.SocketType(fileno=int(name))
            try:
                endpoints = candidate.getsockname(), candidate.getpeername()
                if candidate.type == socket.SOCK_STREAM and endpoints == (source, target):
                    return True
            finally:
                candidate.detach()
    return False
