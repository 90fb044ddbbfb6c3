"""Cuts connections between the nodes of an `InProcessCluster`.

Each actor opens its connections through a connector from this module. The clients in the same process do not use a
connector, so this module wraps `SocketTransport._connect_socket` while at least one cluster is running.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Literal, NamedTuple
from unittest import mock

from rayqueue.client.network.transport import SocketTransport
from rayqueue.common.network.connection import ClientConnection, Connector
from rayqueue.errors import BrokerNotAvailable

log = logging.getLogger(__name__)


class Node(NamedTuple):
    """One end of a link. A broker node includes its replica actors and its group coordinator."""

    role: Literal["broker", "coordinator", "client"]
    id: int


CLIENT = Node("client", 0)

# Returns whether the link between two nodes is cut. It is called with both orders of the nodes.
Cut = Callable[[Node, Node], bool]


class _Link(NamedTuple):
    """The ends of an open connection, and a thread-safe function that breaks the connection."""

    source: Node
    port: int
    abort: Callable[[Any], None]


class FaultyNetwork:
    """The links of one cluster.

    Args:
        node_at: Returns the node of this cluster that listens on a port, or None.
    """

    def __init__(self, node_at: Callable[[int], Node | None]) -> None:
        self._node_at = node_at
        self._lock = threading.Lock()
        self._cuts: list[Cut] = []
        self._links: weakref.WeakKeyDictionary[Any, _Link] = weakref.WeakKeyDictionary()

    def attach(self) -> None:
        """Starts tracking the connections of clients."""
        _client_interceptor.add(self)

    def detach(self) -> None:
        """Stops tracking the connections of clients."""
        _client_interceptor.remove(self)

    @contextmanager
    def cut(self, cut: Cut) -> Iterator[None]:
        """Breaks the matching connections and rejects new ones until the end of the block."""
        with self._lock:
            self._cuts = [*self._cuts, cut]
            for connection, link in list(self._links.items()):
                if self._is_cut(link.source, link.port):
                    link.abort(connection)
        try:
            yield
        finally:
            with self._lock:
                self._cuts = [other for other in self._cuts if other is not cut]

    def check_link(self, source: Node, port: int) -> None:
        """Raises `BrokerNotAvailable` if `source` is cut off from the node that listens on `port`."""
        if self._is_cut(source, port):
            raise BrokerNotAvailable(f"Failed to connect to port {port}, because the test has cut this link.")

    def track(self, connection: Any, source: Node, port: int, abort: Callable[[Any], None]) -> None:
        """Remembers a new connection, and breaks it if its link was cut while it was being opened."""
        with self._lock:
            self._links[connection] = _Link(source, port, abort)
            if self._is_cut(source, port):
                abort(connection)

    def _is_cut(self, source: Node, port: int) -> bool:
        cuts = self._cuts
        target = self._node_at(port) if cuts else None
        if target is None or target == source:
            return False
        return any(cut(source, target) or cut(target, source) for cut in cuts)


class FaultyConnector(Connector):
    """The connector of an actor on `node`. The other arguments are those of `Connector`."""

    def __init__(
        self,
        network: FaultyNetwork,
        node: Node,
        token: str,
        cluster_id: str,
        client_id: str,
    ) -> None:
        super().__init__(token, cluster_id, client_id)
        self._network = network
        self._node = node

    async def open_transport(self, connection: ClientConnection, host: str, port: int) -> None:
        self._network.check_link(self._node, port)
        await super().open_transport(connection, host, port)
        loop = asyncio.get_running_loop()

        def abort(opened: ClientConnection) -> None:
            try:
                loop.call_soon_threadsafe(opened.close)
            except RuntimeError:
                log.debug("The actor that opened %r has already stopped", opened)

        self._network.track(connection, self._node, port, abort)


class _ClientInterceptor:
    """Wraps `SocketTransport._connect_socket` while at least one network is attached."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._networks: list[FaultyNetwork] = []
        self._patches = ExitStack()

    def add(self, network: FaultyNetwork) -> None:
        with self._lock:
            if not self._networks:
                self._install()
            self._networks = [*self._networks, network]

    def remove(self, network: FaultyNetwork) -> None:
        with self._lock:
            self._networks = [other for other in self._networks if other is not network]
            if not self._networks:
                self._patches.close()

    def _install(self) -> None:
        real_connect_socket = SocketTransport._connect_socket

        async def connect_socket(transport: SocketTransport) -> None:
            port = transport._connection.endpoint.port
            for network in self._networks:
                network.check_link(CLIENT, port)
            await real_connect_socket(transport)
            for network in self._networks:
                network.track(transport, CLIENT, port, abort)

        def abort(transport: SocketTransport) -> None:
            transport._lost(ConnectionResetError("The test has cut this link."))

        self._patches.enter_context(mock.patch.object(SocketTransport, "_connect_socket", connect_socket))


_client_interceptor = _ClientInterceptor()
