"""Sends frames whose batches are in pipes, so that the process copies none of their bytes.

Pipes and sockets refer to the pages of a file, so a later change of those pages reaches the reader. Only committed
batches may therefore become `PipedBytes`.
"""

# Decision: The read pool moves a large read of committed batches into pipes with `splice`, which takes references to
#   the pages of the page cache. The event loop moves those from the pipes to a plaintext socket. If a pipe is not
#   available or a file fails, the pool reads the bytes in the ordinary way, which also reports the error.
# Reason: Copying the bytes into the process and out again took half of the server's time for a streamed read. Pages in
#   a pipe stay in memory, also after their file is deleted. The loop therefore never waits for a disk, and every disk
#   error occurs before the frame starts.
# Cost: It needs Linux. TLS, compressed batches, selected columns and reads before an aborted transaction still copy. So
#   do all reads while slow peers hold `MAX_PIPES`.
# Rejected: `sendfile`, which can wait for the disk and can fail within a frame. It needs a second thread switch for
#   each frame, and a stalled peer keeps a deleted segment on the disk.

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import deque

from rayqueue.common.network.framing import Buffer
from rayqueue.common.util.files import PipedBytes


class PipeSender:
    """Writes to a socket in place of its transport, and pauses the protocol's writing while the socket is full.

    Args:
        transport: The transport of a plaintext socket. Its buffered bytes leave first. It must not have paused the
            protocol, and must get no further bytes while this sender has `pieces`.

    Attributes:
        pieces: The bytes that the socket has not accepted.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self.pieces: deque[Buffer] = deque()
        self._transport = transport
        self._watched_fd: int | None = None

    def write(self, pieces: list[Buffer]) -> None:
        """Sends the pieces of a frame without blocking. A failure closes the transport."""
        self.pieces += pieces
        if self._watched_fd is None:
            self._send()

    def _send(self) -> None:
        transport = self._transport
        if transport.is_closing():
            self.clear()  # Its descriptor may already belong to another connection.
            return
        fd = transport.get_extra_info("socket").fileno()
        try:
            with contextlib.suppress(BlockingIOError):
                while self.pieces and not transport.get_write_buffer_size():
                    self._send_first_piece(fd)
            if self.pieces and self._watched_fd is None:
                self._watched_fd = os.dup(fd)  # The loop rejects the descriptor of a transport.
                asyncio.get_running_loop().add_writer(self._watched_fd, self._send)
                transport.get_protocol().pause_writing()
        except OSError:
            transport.abort()
        if not self.pieces and self._watched_fd is not None:
            self.clear()
            transport.get_protocol().resume_writing()

    def _send_first_piece(self, fd: int) -> None:
        piece = self.pieces[0]
        if isinstance(piece, PipedBytes):
            piece.send(fd)
        else:
            self.pieces[0] = memoryview(piece)[os.write(fd, piece) :]
        if not len(self.pieces[0]):
            self.pieces.popleft()

    def clear(self) -> None:
        """Discards the unsent bytes, and stops watching the socket."""
        self.pieces.clear()
        if self._watched_fd is not None:
            asyncio.get_running_loop().remove_writer(self._watched_fd)
            os.close(self._watched_fd)
            self._watched_fd = None
