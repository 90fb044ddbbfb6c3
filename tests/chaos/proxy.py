"""A proxy for all connections to the servers, which can cut the links between chosen processes. It requires Linux.

The servers listen on one loopback address and advertise another one, where the proxy listens on the same ports. The
proxy finds the process that opened a connection in /proc. A cut link carries no data in either direction, and no
connection is refused or reset. Data that was sent during the cut arrives afterwards, as after a TCP retransmission.
"""

from __future__ import annotations

import contextlib
import os
import selectors
import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

LISTEN_HOST = "127.0.0.1"
ADVERTISED_HOST = "127.0.0.2"
RECEIVE_BYTES = 256 * 1024
SELECT_TIMEOUT_S = 0.2
JOIN_TIMEOUT_S = 5.0
# The ports of the servers, relative to the `port` setting. docs/deployment.md describes the layout.
PORT_OFFSETS = (
    *range(32),  # Brokers.
    *range(500, 532),  # Group coordinators.
    *range(1000, 1064),  # Coordinators and replica actors.
)
BASE_PORT_CANDIDATES = range(21000, 60000, 1100)

Address = tuple[str, int]
# A cut takes the pid that opened a connection and the destination port. It returns whether that connection is cut.
Cut = Callable[[int, int], bool]


@dataclass(eq=False)
class _ProxiedConnection:
    """One connection through the proxy.

    Attributes:
        cuts: The cuts that apply to the connection. While there are any, no data is forwarded.
        unsent: The data that each socket has not accepted yet.
        at_eof: The sockets that have reached the end of their input.
        pid: The process that opened the connection, or 0 if it is unknown.
        held: Whether the connection was opened during a cut, and must wait until its process is known.
    """

    port: int
    client: socket.socket
    server: socket.socket
    cuts: set[Cut] = field(default_factory=set)
    unsent: dict[socket.socket, bytes] = field(default_factory=dict)
    at_eof: set[socket.socket] = field(default_factory=set)
    pid: int = 0
    held: bool = False

    def opposite(self, sock: socket.socket) -> socket.socket:
        return self.server if sock is self.client else self.client


class Proxy:
    """Forwards connections from `ADVERTISED_HOST` to `LISTEN_HOST` on a background thread until it is closed.

    Attributes:
        port: The value for the cluster's `port` setting. The proxy forwards all ports that follow from it.
    """

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._listeners: list[socket.socket] = []
        self.port = self._listen()
        self._connections: set[_ProxiedConnection] = set()
        self._cuts: dict[Cut, list[int]] = {}
        self._lock = threading.Lock()
        self._wakeup_writer, self._wakeup_reader = socket.socketpair()
        self._selector.register(self._wakeup_reader, selectors.EVENT_READ, None)
        self._closed = threading.Event()
        self._has_held_connections = threading.Event()
        self._forwarder = threading.Thread(target=self._run, name="proxy", daemon=True)
        self._forwarder.start()
        self._classifier = threading.Thread(target=self._classify_held, name="proxy-classifier", daemon=True)
        self._classifier.start()

    @property
    def cluster_config(self) -> dict[str, object]:
        """The cluster settings that route all connections through the proxy."""
        return {"listen.host": LISTEN_HOST, "internal.advertised.host": ADVERTISED_HOST, "port": self.port}

    def close(self) -> None:
        """Stops forwarding and closes all connections. Further calls have no effect."""
        if self._closed.is_set():
            return
        self._closed.set()
        self._wakeup_writer.send(b"x")
        self._has_held_connections.set()
        self._forwarder.join(JOIN_TIMEOUT_S)
        self._classifier.join(JOIN_TIMEOUT_S)
        for connection in list(self._connections):
            self._disconnect(connection)
        for sock in [*self._listeners, self._wakeup_writer, self._wakeup_reader]:
            sock.close()
        self._selector.close()

    @contextlib.contextmanager
    def cut(self, cut: Cut, pids: Iterable[int]) -> Iterator[Callable[[], int]]:
        """Stops forwarding on the connections that `cut` selects, including new ones, until the end of the block.

        `pids` are the processes that may open them. Yields a function that counts the connections that are cut.
        """
        with self._lock:
            self._cuts[cut] = list(pids)
        self._classify()
        try:
            yield lambda: sum(cut in connection.cuts for connection in list(self._connections))
        finally:
            with self._lock:
                del self._cuts[cut]
            self._classify()

    def _classify(self) -> None:
        """Determines which cuts apply to each connection.

        Reading /proc is slow, so it happens without the lock. Otherwise the delay would cause timeouts on healthy
        links, and the resulting new connections would cause further delays.
        """
        with self._lock:
            connections = list(self._connections)
            pids = {pid for cut_pids in self._cuts.values() for pid in cut_pids}
        owners = _pids_by_local_address(pids) if pids else {}
        with self._lock:
            for connection in self._connections.intersection(connections):
                # A process that has exited has no sockets, so the connection keeps its earlier pid.
                connection.pid = owners.get(_peer_address(connection.client), connection.pid)
                connection.cuts = {cut for cut in self._cuts if cut(connection.pid, connection.port)}
                connection.held = False
                self._update_selector(connection)

    def _classify_held(self) -> None:
        """Classifies the connections whenever a new one is opened during a cut."""
        while not self._closed.is_set():
            self._has_held_connections.wait()
            self._has_held_connections.clear()
            self._classify()

    def _listen(self) -> int:
        """Finds a base port for which all of the cluster's ports are free, and listens on them. Returns the base."""
        for base in BASE_PORT_CANDIDATES:
            try:
                for offset in PORT_OFFSETS:
                    _check_port_is_free(base + offset)
                    self._listeners.append(_open_listener(base + offset))
            except OSError:
                while self._listeners:
                    self._listeners.pop().close()
                continue
            for listener in self._listeners:
                self._selector.register(listener, selectors.EVENT_READ, listener)
            return base
        raise OSError("The proxy found no free range of ports.")

    def _run(self) -> None:
        while not self._closed.is_set():
            ready = self._selector.select(SELECT_TIMEOUT_S)
            with self._lock:
                for key, events in ready:
                    if key.fileobj is self._wakeup_reader:
                        self._wakeup_reader.recv(4096)
                    elif isinstance(key.data, _ProxiedConnection):
                        self._forward(key.data, key.fileobj, events)  # type: ignore[arg-type]
                    else:
                        self._accept(key.data)

    def _accept(self, listener: socket.socket) -> None:
        client, _ = listener.accept()
        port = listener.getsockname()[1]
        server = socket.socket()
        try:
            server.connect((LISTEN_HOST, port))  # On loopback, this succeeds or fails immediately.
        except OSError:
            client.close()
            server.close()
            return
        connection = _ProxiedConnection(port, client, server, held=bool(self._cuts))
        self._connections.add(connection)
        for sock in (client, server):
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._update_selector(connection)
        if connection.held:
            self._has_held_connections.set()

    def _forward(self, connection: _ProxiedConnection, sock: socket.socket, events: int) -> None:
        """Writes a socket's unsent data, and copies its input to the opposite socket unless that one is full."""
        if connection.cuts or connection not in self._connections:
            return
        opposite = connection.opposite(sock)
        try:
            if events & selectors.EVENT_WRITE:
                self._write(connection, sock, connection.unsent.pop(sock))
            if events & selectors.EVENT_READ and opposite not in connection.unsent:
                data = sock.recv(RECEIVE_BYTES)
                if data:
                    self._write(connection, opposite, data)
                else:  # The opposite socket has no unsent data, so the shutdown loses nothing.
                    connection.at_eof.add(sock)
                    opposite.shutdown(socket.SHUT_WR)
                if len(connection.at_eof) == 2:
                    self._disconnect(connection)
                    return
            self._update_selector(connection)
        except BlockingIOError:
            return
        except OSError:
            self._disconnect(connection)

    def _write(self, connection: _ProxiedConnection, sock: socket.socket, data: bytes) -> None:
        try:
            sent = sock.send(data)
        except BlockingIOError:
            sent = 0
        if sent < len(data):
            connection.unsent[sock] = data[sent:]

    def _update_selector(self, connection: _ProxiedConnection) -> None:
        """Updates the selector. A cut connection is ignored, and a socket is not read while its opposite is full."""
        for sock in (connection.client, connection.server):
            events = 0
            if not connection.cuts and not connection.held:
                if sock not in connection.at_eof and connection.opposite(sock) not in connection.unsent:
                    events |= selectors.EVENT_READ
                if sock in connection.unsent:
                    events |= selectors.EVENT_WRITE
            registered = self._selector.get_map().get(sock)
            if registered is None and events:
                self._selector.register(sock, events, connection)
            elif registered is not None and not events:
                self._selector.unregister(sock)
            elif registered is not None and registered.events != events:
                self._selector.modify(sock, events, connection)

    def _disconnect(self, connection: _ProxiedConnection) -> None:
        self._connections.discard(connection)
        for sock in (connection.client, connection.server):
            if sock.fileno() in self._selector.get_map():
                self._selector.unregister(sock)
            sock.close()


def _open_listener(port: int) -> socket.socket:
    listener = socket.socket()
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((ADVERTISED_HOST, port))
        listener.listen(128)
    except OSError:
        listener.close()
        raise
    return listener


def _check_port_is_free(port: int) -> None:
    """Raises `OSError` if a server of the cluster could not listen on the port."""
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((LISTEN_HOST, port))


def _peer_address(sock: socket.socket) -> Address:
    """Returns the address of the socket's peer, or an empty address if the socket is no longer connected."""
    try:
        host, port = sock.getpeername()
        return host, port
    except OSError:
        return "", 0


def _pids_by_local_address(pids: Iterable[int]) -> dict[Address, int]:
    """Maps the local address of each socket of the given processes to its process."""
    pids_by_inode = _pids_by_socket_inode(pids)
    return {address: pids_by_inode[inode] for address, inode in _tcp_sockets() if inode in pids_by_inode}


def _pids_by_socket_inode(pids: Iterable[int]) -> dict[int, int]:
    """Maps the inode of each socket of the given processes to its process."""
    owners = {}
    for pid in pids:
        directory = f"/proc/{pid}/fd"
        try:
            descriptors = os.listdir(directory)
        except OSError:
            continue  # The process has exited.
        for descriptor in descriptors:
            try:
                target = os.readlink(f"{directory}/{descriptor}")
            except OSError:
                continue  # The process has closed the descriptor.
            if target.startswith("socket:["):
                inode = int(target.removeprefix("socket:[").removesuffix("]"))
                owners[inode] = pid
    return owners


def _tcp_sockets() -> Iterator[tuple[Address, int]]:
    """Yields the local IPv4 address and the inode of each TCP socket on this machine.

    The result includes IPv6 sockets, because gRPC uses them with IPv4-mapped addresses.
    """
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        try:
            with open(table) as file:
                lines = file.readlines()[1:]
        except FileNotFoundError:
            continue  # The kernel does not support IPv6.
        for line in lines:
            fields = line.split()
            hex_host, _, hex_port = fields[1].partition(":")
            # The host consists of four-byte words in the machine's byte order. The last word is the IPv4 address.
            host = socket.inet_ntoa(bytes.fromhex(hex_host[-8:])[::-1])
            yield (host, int(hex_port, 16)), int(fields[9])
