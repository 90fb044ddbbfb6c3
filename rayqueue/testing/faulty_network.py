"""Cuts connections between the nodes of an `InProcessCluster`.

All nodes share one process, so a connection is attributed to the node whose thread opened it. A thread belongs to the
node that started it. All other threads are clients. While at least one cluster is running, this module wraps
`Thread.start` and the two methods that open connections in order to track this.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Literal, NamedTuple
from unittest import mock

from rayqueue.errors import BrokerNotAvailable
from rayqueue.net.blocking import BlockingClient, BlockingConnection


class Node(NamedTuple):
    """One end of a link. A broker node includes its replica actors and its group coordinator."""

    role: Literal["broker", "coordinator", "client"]
    id: int


CLIENT = Node("client", 0)

# Returns whether the link between two nodes is cut. It is called with both orders of the nodes.
Cut = Callable[[Node, Node], bool]

_thread_nodes: weakref.WeakKeyDictionary[threading.Thread, Node] = weakref.WeakKeyDictionary()


def _current_node() -> Node:
    return _thread_nodes.get(threading.current_thread(), CLIENT)


@contextmanager
def running_as(node: Node) -> Iterator[None]:
    """Attributes the threads and connections that the block creates to `node`."""
    thread, previous = threading.current_thread(), _current_node()
    _thread_nodes[thread] = node
    try:
        yield
    finally:
        _thread_nodes[thread] = previous


class FaultyNetwork:
    """The links of one cluster.

    Args:
        node_at: Returns the node of this cluster that listens on a port, or None.
    """

    def __init__(self, node_at: Callable[[int], Node | None]) -> None:
        self._node_at = node_at
        self._lock = threading.Lock()
        self._cuts: list[Cut] = []
        self._connections: weakref.WeakKeyDictionary[BlockingConnection, tuple[Node, int]] = weakref.WeakKeyDictionary()

    def attach(self) -> None:
        """Starts tracking connections."""
        _interceptor.add(self)

    def detach(self) -> None:
        """Stops tracking connections."""
        _interceptor.remove(self)

    @contextmanager
    def cut(self, cut: Cut) -> Iterator[None]:
        """Breaks the matching connections and rejects new ones until the end of the block."""
        with self._lock:
            self._cuts = [*self._cuts, cut]
            for exchange, (source, port) in list(self._connections.items()):
                if self.is_cut(source, port):
                    exchange.abort()
        try:
            yield
        finally:
            with self._lock:
                self._cuts = [other for other in self._cuts if other is not cut]

    def is_cut(self, source: Node, port: int) -> bool:
        """Returns whether `source` is cut off from the node that listens on `port`."""
        cuts = self._cuts
        target = self._node_at(port) if cuts else None
        if target is None or target == source:
            return False
        return any(cut(source, target) or cut(target, source) for cut in cuts)

    def track(self, exchange: BlockingConnection, source: Node, port: int) -> None:
        """Remembers a new connection, and breaks it if its link was cut during the handshake."""
        with self._lock:
            self._connections[exchange] = source, port
            if self.is_cut(source, port):
                exchange.abort()


class _Interceptor:
    """Keeps the wrappers installed while at least one network is attached."""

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

    def _check_link(self, channel: BlockingClient) -> None:
        if any(network.is_cut(_current_node(), channel.port) for network in self._networks):
            raise BrokerNotAvailable(f"Cannot reach {channel.address}: the test has cut this link.")

    def _install(self) -> None:
        real_start, real_exchange = threading.Thread.start, BlockingClient.connect

        def start(thread: threading.Thread) -> None:
            _thread_nodes[thread] = _current_node()
            real_start(thread)

        def exchange(channel: BlockingClient, *args: Any, **kwargs: Any) -> BlockingConnection:
            self._check_link(channel)
            opened = real_exchange(channel, *args, **kwargs)
            for network in self._networks:
                network.track(opened, _current_node(), channel.port)
            return opened

        self._patches.enter_context(mock.patch.object(threading.Thread, "start", start))
        self._patches.enter_context(mock.patch.object(BlockingClient, "connect", exchange))


_interceptor = _Interceptor()
