"""A proxy for all connections to the servers, which can cut the links between chosen processes. It requires Linux.

The servers listen on one loopback address and advertise another one, where the proxy listens on the same ports. The
proxy finds the process that opened a connection in /proc. A cut link is silent in both directions, and no connection is
refused or reset. Data that was sent during the cut arrives afterwards, as it would after a TCP retransmission.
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
CHUNK = 256 * 1024
BROKER_PORTS = 32
# Group coordinators listen on the ports after the first offset, as many as brokers; coordinators and replica actors on
# those after the second (docs/deployment.md).
GROUPS_OFFSET = 500
OTHERS_OFFSET = 1000
OTHER_PORTS = 64
WAIT_S = 0.2

# (process id of who opened the connection, port it was opened to) -> whether it is cut
Cut = Callable[[int, int], bool]


@dataclass(eq=False)
class _Pipe:
    """One connection through the proxy.

    Attributes:
        cuts: The cuts that apply to the connection. While there are any, no data is forwarded.
        waiting: The data that each socket has not accepted yet.
        ended: The sockets that have reached the end of their input.
        pid: The process that opened the connection, or 0 if it is unknown.
        held: Whether the connection was opened during a cut, and must wait until its process is known.
    """

    port: int
    client: socket.socket
    server: socket.socket
    cuts: set[Cut] = field(default_factory=set)
    waiting: dict[socket.socket, bytes] = field(default_factory=dict)
    ended: set[socket.socket] = field(default_factory=set)
    pid: int = 0
    held: bool = False

    def other(self, one: socket.socket) -> socket.socket:
        return self.server if one is self.client else self.client


class Links:
    """Forwards from ADVERTISED_HOST to LISTEN_HOST, on one thread, until `close`.

    Attributes:
        port: to be given to the cluster (`port`); the ports it takes from there on are forwarded.
    """

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._listeners: list[socket.socket] = []
        self.port = self._listen()
        self._pipes: set[_Pipe] = set()
        self._cuts: dict[Cut, list[int]] = {}
        self._lock = threading.Lock()
        self._wake, self._woken = socket.socketpair()
        self._selector.register(self._woken, selectors.EVENT_READ, None)
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="links", daemon=True)
        self._thread.start()
        self._has_held_pipes = threading.Event()
        self._classifier = threading.Thread(target=self._classify_held_pipes, name="links-classifier", daemon=True)
        self._classifier.start()

    @property
    def settings(self) -> dict[str, object]:
        """Of the cluster, so that everybody comes through here."""
        return {"listen.host": LISTEN_HOST, "advertised.host": ADVERTISED_HOST, "port": self.port}

    def close(self) -> None:
        """Ends all connections. May be called again."""
        if self._closed.is_set():
            return
        self._closed.set()
        self._wake.send(b"x")
        self._has_held_pipes.set()
        self._thread.join(5)
        self._classifier.join(5)
        for pipe in list(self._pipes):
            self._end(pipe)
        for one in [*self._listeners, self._wake, self._woken]:
            one.close()
        self._selector.close()

    @contextlib.contextmanager
    def cut(self, cut: Cut, pids: Iterable[int]) -> Iterator[Callable[[], int]]:
        """Silences the connections that `cut` selects, including new ones, until the end of the block.

        `pids` are the processes that may open them. Yields a function that counts the connections that are cut.
        """
        with self._lock:
            self._cuts[cut] = list(pids)
        self._classify()
        try:
            yield lambda: sum(cut in pipe.cuts for pipe in list(self._pipes))
        finally:
            with self._lock:
                del self._cuts[cut]
            self._classify()

    def _classify(self) -> None:
        """Determines which cuts apply to each connection.

        Reading /proc is slow, so forwarding continues meanwhile. Otherwise the delay would cause timeouts on healthy
        links, and the resulting new connections would cause further delays.
        """
        with self._lock:
            pipes, pids = list(self._pipes), {pid for pids in self._cuts.values() for pid in pids}
        opened = _opened_by(pids) if pids else {}
        with self._lock:
            for pipe in self._pipes.intersection(pipes):
                pipe.pid = opened.get(_peer(pipe.client), pipe.pid)  # A process that has exited has no sockets.
                pipe.cuts = {cut for cut in self._cuts if cut(pipe.pid, pipe.port)}
                pipe.held = False
                self._watch(pipe)

    def _classify_held_pipes(self) -> None:
        while not self._closed.is_set():
            self._has_held_pipes.wait()
            self._has_held_pipes.clear()
            self._classify()

    # --- the thread --------------------------------------------------------------------------------------------------

    def _listen(self) -> int:
        """Listens on all the ports there may be; the first of them."""
        for base in range(21000, 60000, 1100):
            try:
                for port in [*range(base, base + BROKER_PORTS), *_others(base)]:
                    _check_free(port)
                    self._listeners.append(_listener(port))
            except OSError:
                while self._listeners:
                    self._listeners.pop().close()
                continue
            for one in self._listeners:
                self._selector.register(one, selectors.EVENT_READ, one)
            return base
        raise OSError("no range of ports is free")

    def _run(self) -> None:
        while not self._closed.is_set():
            ready = self._selector.select(WAIT_S)
            with self._lock:
                for key, events in ready:
                    if key.fileobj is self._woken:
                        self._woken.recv(4096)
                    elif isinstance(key.data, _Pipe):
                        self._move(key.data, key.fileobj, events)  # type: ignore[arg-type]
                    else:
                        self._accept(key.data)

    def _accept(self, listener: socket.socket) -> None:
        client, _ = listener.accept()
        port = listener.getsockname()[1]
        server = socket.socket()
        try:
            server.connect((LISTEN_HOST, port))  # loopback: at once, or refused
        except OSError:
            client.close()
            server.close()
            return
        pipe = _Pipe(port, client, server, held=bool(self._cuts))
        self._pipes.add(pipe)
        for one in (client, server):
            one.setblocking(False)
            one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._watch(pipe)
        if pipe.held:
            self._has_held_pipes.set()

    def _move(self, pipe: _Pipe, one: socket.socket, events: int) -> None:
        """Reads from a socket what the other can take; writes what waited for room."""
        if pipe.cuts or pipe not in self._pipes:
            return
        try:
            if events & selectors.EVENT_WRITE:
                self._write(pipe, one, pipe.waiting.pop(one))
            if events & selectors.EVENT_READ and pipe.other(one) not in pipe.waiting:
                data = one.recv(CHUNK)
                if data:
                    self._write(pipe, pipe.other(one), data)
                else:  # nothing waits for the other then, so it has all of it
                    pipe.ended.add(one)
                    pipe.other(one).shutdown(socket.SHUT_WR)
                if len(pipe.ended) == 2:
                    self._end(pipe)
                    return
            self._watch(pipe)
        except BlockingIOError:
            return
        except OSError:
            self._end(pipe)

    def _write(self, pipe: _Pipe, to: socket.socket, data: bytes) -> None:
        try:
            sent = to.send(data)
        except BlockingIOError:
            sent = 0
        if sent < len(data):
            pipe.waiting[to] = data[sent:]

    def _watch(self, pipe: _Pipe) -> None:
        """Updates the selector. A cut connection is ignored, and a socket is not read while its peer is full."""
        for one in (pipe.client, pipe.server):
            readable = one not in pipe.ended and pipe.other(one) not in pipe.waiting
            wanted = selectors.EVENT_READ * readable | selectors.EVENT_WRITE * (one in pipe.waiting)
            wanted = 0 if pipe.cuts or pipe.held else wanted
            registered = self._selector.get_map().get(one)
            if registered is None and wanted:
                self._selector.register(one, wanted, pipe)
            elif registered is not None and not wanted:
                self._selector.unregister(one)
            elif registered is not None and registered.events != wanted:
                self._selector.modify(one, wanted, pipe)

    def _end(self, pipe: _Pipe) -> None:
        self._pipes.discard(pipe)
        for one in (pipe.client, pipe.server):
            if one.fileno() in self._selector.get_map():
                self._selector.unregister(one)
            one.close()


def _opened_by(pids: Iterable[int]) -> dict[tuple[str, int], int]:
    """Maps the local address of each socket of the given processes to its process."""
    inodes = _inodes(pids)
    return {address: inodes[inode] for address, inode in _sockets() if inode in inodes}


def _others(base: int) -> Iterator[int]:
    yield from range(base + GROUPS_OFFSET, base + GROUPS_OFFSET + BROKER_PORTS)
    yield from range(base + OTHERS_OFFSET, base + OTHERS_OFFSET + OTHER_PORTS)


def _listener(port: int) -> socket.socket:
    one = socket.socket()
    try:
        one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        one.bind((ADVERTISED_HOST, port))
        one.listen(128)
    except OSError:
        one.close()
        raise
    return one


def _check_free(port: int) -> None:
    """Raises OSError when somebody listens where the cluster will."""
    with socket.socket() as one:
        one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        one.bind((LISTEN_HOST, port))


def _peer(one: socket.socket) -> tuple[str, int]:
    try:
        host, port = one.getpeername()
        return host, port
    except OSError:
        return "", 0


def _inodes(pids: Iterable[int]) -> dict[int, int]:
    """Inode of a socket -> process."""
    found = {}
    for pid in pids:
        directory = f"/proc/{pid}/fd"
        try:
            entries = os.listdir(directory)
        except OSError:
            continue  # it has ended
        for entry in entries:
            try:
                target = os.readlink(f"{directory}/{entry}")
            except OSError:
                continue  # closed meanwhile
            if target.startswith("socket:["):
                found[int(target[8:-1])] = pid
    return found


def _sockets() -> Iterator[tuple[tuple[str, int], int]]:
    """(local IPv4 address, inode) of the TCP sockets of this machine; gRPC's are IPv6 ones with mapped addresses."""
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        try:
            with open(table) as file:
                lines = file.readlines()[1:]
        except FileNotFoundError:
            continue  # a kernel without IPv6
        for line in lines:
            fields = line.split()
            host, _, port = fields[1].partition(":")
            # Words of four bytes in the machine's order; the last one is the IPv4 address.
            yield (socket.inet_ntoa(bytes.fromhex(host[-8:])[::-1]), int(port, 16)), int(fields[9])
