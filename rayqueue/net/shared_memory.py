"""Memory through which a producer passes large batches to a server on the same host.

The server creates the memory and seals its size, because reading a page that was cut off would raise SIGBUS. The
producer opens it through `/proc`, which requires the same user and process namespace. Otherwise it uses the socket. The
producer alone manages the space, and keeps a batch in place until the server has responded.
"""

# Decision: A producer on the leader's host encodes uncompressed batches of 32 KiB or more into shared memory. The
#   leader copies them before it validates them.
# Reason: For tables of 250 KB, this gives about 20% more throughput than the socket, with 15% to 20% less CPU time.
# Cost: The protocol has one more RPC, and benchmarks of replicated clusters on one machine must avoid the shortcut.

from __future__ import annotations

import contextlib
import fcntl
import mmap
import os
import secrets
from bisect import insort
from collections import deque
from collections.abc import Sequence

import pyarrow as pa

from rayqueue.errors import ProtocolError
from rayqueue.net.framing import Buffer
from rayqueue.protocol.replica import ProduceBatch, SharedMemory

SIZE = 16 << 20  # The size for each connection. Only pages that are written use memory.
BATCH_BYTES_MIN = 32 * 1024  # For smaller batches, the socket is as fast.
_ALIGNMENT = 64
_NAME_PREFIX = "rayqueue-"


def has_sealed_memory() -> bool:
    """Returns whether a server can share memory. That needs Linux, and some builds of Python lack the calls."""
    return hasattr(os, "memfd_create") and hasattr(fcntl, "F_ADD_SEALS")


class ServerMemory:
    """The server's end of the shared memory.

    Attributes:
        offer: The description that the producer needs to open the memory.

    Raises:
        OSError: This system has no sealed memory files.
    """

    def __init__(self, size: int = SIZE) -> None:
        if not has_sealed_memory():
            raise OSError("This system has no sealed memory files.")
        name = _NAME_PREFIX + secrets.token_hex(16)
        self._fd = os.memfd_create(name, os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        try:
            os.ftruncate(self._fd, size)
            fcntl.fcntl(self._fd, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW | fcntl.F_SEAL_SEAL)
            self._mapping = mmap.mmap(self._fd, size, mmap.MAP_SHARED, mmap.PROT_READ)
        except BaseException:
            os.close(self._fd)
            raise
        self._memory = memoryview(self._mapping)
        self.offer = SharedMemory(os.getpid(), self._fd, size, name)

    def copy_batches(self, batches: Sequence[ProduceBatch], buffers: Sequence[Buffer]) -> list[Buffer]:
        """Returns the data of each batch, either from the shared memory or from the frame's buffers.

        Shared data is copied, because the producer could change it between the validation and the write.

        Raises:
            ProtocolError: A batch lies outside the memory, or the buffers do not match the other batches.
        """
        if sum(max(batch.size, 0) for batch in batches) > len(self._memory):
            raise ProtocolError(f"The batches of a request exceed the {len(self._memory)} bytes of shared memory.")
        if sum(not batch.size for batch in batches) != len(buffers):
            raise ProtocolError("A produce request needs one buffer for each batch that is not in shared memory.")
        in_frame = iter(buffers)
        return [self._copy(batch.position, batch.size) if batch.size else next(in_frame) for batch in batches]

    def _copy(self, position: int, size: int) -> memoryview:
        if size < 0 or not 0 <= position <= len(self._memory) - size:
            raise ProtocolError(f"The {size} bytes at position {position} are outside the shared memory.")
        copy = memoryview(pa.allocate_buffer(size)).cast("B")
        copy[:] = self._memory[position : position + size]
        return copy

    def close(self) -> None:
        """Unmaps the memory and closes its file. The memory is freed when the producer has unmapped it too."""
        self._memory.release()
        self._mapping.close()
        os.close(self._fd)


class _Allocation:
    """A range of the memory that is in use until the last buffer that refers to it has been collected."""

    __slots__ = ("_freed", "_memory", "_range")

    def __init__(self, memory: mmap.mmap, used_range: tuple[int, int], freed: deque[tuple[int, int]]) -> None:
        self._memory = memory
        self._range = used_range
        self._freed = freed

    def __del__(self) -> None:
        # This can run on any thread and in the middle of `write`, so it must not touch anything else.
        self._freed.append(self._range)


def _check_name(path: str, offer: SharedMemory) -> None:
    if not offer.name.startswith(_NAME_PREFIX) or os.readlink(path) != f"/memfd:{offer.name} (deleted)":
        raise ValueError(f"{path} is not the server's shared memory.")


class ClientMemory:
    """The producer's end of the shared memory. Only one thread at a time may call `write`.

    Raises:
        OSError: This process cannot access the memory.
        ValueError: The offer names something other than a server's shared memory.
    """

    def __init__(self, offer: SharedMemory) -> None:
        path = f"/proc/{offer.pid}/fd/{offer.fd}"
        _check_name(path, offer)  # The offer must not make this process open an arbitrary file.
        fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            _check_name(f"/proc/self/fd/{fd}", offer)
            if os.fstat(fd).st_size != offer.size:
                raise ValueError("The shared memory does not have the offered size.")
            self._memory = mmap.mmap(fd, offer.size)
        finally:
            os.close(fd)
        self._view = memoryview(self._memory)
        self._address = pa.py_buffer(self._memory).address
        self._size = offer.size
        self._used: list[tuple[int, int]] = []  # The start and end of each allocation, in ascending order.
        self._freed: deque[tuple[int, int]] = deque()

    def write(self, batch: pa.RecordBatch) -> pa.Buffer | None:
        """Serializes a batch into the memory, and returns its IPC message, or None if there is no room.

        The space is reused once the returned buffer and all its slices have been collected.
        """
        schema_size = batch.schema.serialize().size  # The stream writer starts with the schema.
        size = pa.ipc.get_record_batch_size(batch)
        start = self._allocate(schema_size + size)
        if start < 0:
            return None
        end = start + schema_size + size
        insort(self._used, (start, end))
        allocation = _Allocation(self._memory, (start, end), self._freed)
        with pa.FixedSizeBufferWriter(pa.py_buffer(self._view[start:end])) as sink:
            pa.ipc.new_stream(sink, batch.schema).write_batch(batch)
        return pa.foreign_buffer(self._address + start + schema_size, size, allocation)

    def _allocate(self, size: int) -> int:
        """Returns the lowest position with enough room, because the lowest pages are in the cache, or -1."""
        with contextlib.suppress(IndexError):
            while True:
                self._used.remove(self._freed.popleft())
        start = 0
        for used_start, used_end in self._used:
            if used_start - start >= size:
                return start
            start = -(-used_end // _ALIGNMENT) * _ALIGNMENT
        return start if self._size - start >= size else -1

    def refer(self, batch: ProduceBatch, message: pa.Buffer) -> bool:
        """Sets the position and size of a batch, and returns True, if its message is in this memory."""
        position = message.address - self._address
        if not 0 <= position < self._size:
            return False
        batch.position = position
        batch.size = message.size
        return True
