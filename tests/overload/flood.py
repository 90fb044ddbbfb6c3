"""Sends requests on many connections from one thread, as fast as the servers accept them."""

from __future__ import annotations

import selectors
import socket
import struct
from collections.abc import Sequence
from dataclasses import dataclass

_RESET_ON_CLOSE = struct.pack("ii", 1, 0)
_READ_BYTES = 1 << 20


@dataclass
class _Sender:
    frame: memoryview
    position: int = 0


class Flood:
    """Repeats one request on each connection without waiting for the responses.

    Attributes:
        received_bytes: The size of the responses that have been read.
        open_connections: The number of connections that no server has closed.
    """

    def __init__(self) -> None:
        self.received_bytes = 0
        self.open_connections = 0
        self._selector = selectors.DefaultSelector()

    def add(self, address: tuple[str, int], greeting: bytes, frame: bytes, reads: bool) -> None:
        """Opens a connection.

        Args:
            address: The server.
            greeting: A request that is sent first and whose response is awaited, or no bytes.
            frame: The request to repeat.
            reads: Whether the connection reads its responses.
        """
        connection = socket.create_connection(address, 60)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
        if greeting:
            connection.sendall(greeting)
            assert connection.recv(_READ_BYTES), "The server closed the connection."
        connection.setblocking(False)
        events = selectors.EVENT_WRITE | (selectors.EVENT_READ if reads else 0)
        self._selector.register(connection, events, _Sender(memoryview(frame * (1 + 4096 // len(frame)))))
        self.open_connections += 1

    def add_many(self, count: int, address: tuple[str, int], greeting: bytes, frames: Sequence[bytes]) -> None:
        """Opens connections that share the frames evenly. A quarter of them never read."""
        for number in range(count):
            self.add(address, greeting, frames[number % len(frames)], reads=number // len(frames) % 4 != 3)

    def poll(self, timeout_s: float) -> None:
        """Sends and receives on the connections that are ready."""
        for key, events in self._selector.select(timeout_s):
            connection, sender = key.fileobj, key.data
            try:
                if events & selectors.EVENT_READ:
                    if not (received := connection.recv(_READ_BYTES)):
                        raise ConnectionError
                    self.received_bytes += len(received)
                if events & selectors.EVENT_WRITE:
                    sender.position += connection.send(sender.frame[sender.position :])
                    sender.position %= len(sender.frame)
            except ConnectionError:
                self._selector.unregister(connection)
                connection.close()
                self.open_connections -= 1

    def close(self) -> None:
        for key in list(self._selector.get_map().values()):
            key.fileobj.close()
        self._selector.close()
