"""The listeners of a server. A connection belongs to one, which decides what it may do and which addresses it gets.

The *internal* listener serves the cluster's own processes, and the clients on the cluster's network. The *external*
listener serves only clients. It has its own ports, TLS settings and advertised addresses. A client of
`rayqueue proxy` belongs to a *proxy* listener, which has no socket and stands for the ports of that proxy.

Only the internal listener accepts the member token, and offers mapped reads. The owner is admitted only on the internal
listener and the console, and only if the stored `TokenSource` is `NONE`. A tunnel counts as the owner's only if a
superuser's proxy has checked its client. No socket of a broker or of the console lends its Unix user to a peer.
"""

from __future__ import annotations

import asyncio
import enum
import socket
import ssl
from collections.abc import Callable

from rayqueue.common.protocol.tunnels import ProxyAddress

LISTEN_BACKLOG = 1024


class ListenerName(enum.StrEnum):
    """The kinds of listener."""

    INTERNAL = "internal"
    EXTERNAL = "external"
    PROXY = "proxy"


def listening_socket(host: str, port: int) -> socket.socket:
    """Returns a socket that listens at an address. Raises the same errors as `Listener.open`."""
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    dual_stack = host == "::" and socket.has_dualstack_ipv6()
    return socket.create_server(address[:2], family=family, backlog=LISTEN_BACKLOG, dualstack_ipv6=dual_stack)


class Listener:
    """One way into a process.

    Attributes:
        name: The kind of listener.
        tls: The TLS context for new connections, or None for plaintext.
        port: The port that it listens on, or 0 before `open`.
        proxy: The address of the proxy that a proxy listener stands for.
        is_for_owner: Whether that proxy is the superuser's, and has found that its client has the same Unix user.
    """

    def __init__(self, name: ListenerName, proxy: ProxyAddress | None = None, is_for_owner: bool = False) -> None:
        self.name = name
        self.tls: ssl.SSLContext | None = None
        self.proxy = proxy
        self.is_for_owner = is_for_owner
        self.port = 0
        self._server: asyncio.AbstractServer | None = None

    @property
    def is_internal(self) -> bool:
        """Whether a peer can be a member of the cluster, and can share files and memory with this process."""
        return self.name is ListenerName.INTERNAL

    async def open(self, host: str, port: int, new_protocol: Callable[[], asyncio.BaseProtocol]) -> int:
        """Starts accepting connections, and returns the port. With port 0, the operating system picks one.

        Raises:
            OSError: The port is in use, or the host is not an address of this machine.
        """
        sock = listening_socket(host, port)
        self._server = await asyncio.get_running_loop().create_server(new_protocol, sock=sock, backlog=LISTEN_BACKLOG)
        self.port = sock.getsockname()[1]
        return self.port

    def close(self) -> None:
        """Stops accepting connections. The open ones are not affected."""
        if self._server is not None:
            self._server.close()
            self._server = None
