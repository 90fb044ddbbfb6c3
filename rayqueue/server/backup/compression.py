"""Compresses small batches for the store, and for the disk of a restore. The functions block."""

from __future__ import annotations

import pyarrow as pa

from rayqueue.common.format.backup import MAX_COMPRESSED_SLICE_BYTES, SLICE_HEADER
from rayqueue.common.format.batch_header import ENTRY_SIZE
from rayqueue.errors import StorageError
from rayqueue.server.storage.compression import MAX_SIZE_SHARE, SMALL_BATCH_BYTES


def compress_batches(data: bytes, batch_count: int) -> bytes | None:
    """Returns a zstd frame, or None if the batches are large or would shrink by less than half.

    Raises:
        StorageError: The frame does not decompress to the data.
    """
    if len(data) > batch_count * SMALL_BATCH_BYTES:
        return None
    frame: bytes = pa.Codec("zstd", 1).compress(data, asbytes=True)
    if len(frame) > MAX_SIZE_SHARE * len(data):
        return None
    if decompress(frame, len(data)) != data:
        raise StorageError("Batches have changed during their compression. Check the memory of the node.")
    return frame


def decompress(frame: bytes, size: int) -> bytes:
    """Returns the `size` bytes of a zstd frame, or no bytes if the frame is corrupt."""
    try:
        data: bytes = pa.decompress(frame, size, "zstd", asbytes=True)
    except OSError:
        return b""
    return data


def pack_slice(entries: bytes, data: bytes, may_compress: bool) -> list[bytes]:
    """Returns the chunks of a stored slice. It raises the errors of `compress_batches`."""
    header = SLICE_HEADER.pack(len(entries), len(data))
    is_allowed = may_compress and len(entries) + len(data) <= MAX_COMPRESSED_SLICE_BYTES
    if is_allowed and (frame := compress_batches(entries + data, len(entries) // ENTRY_SIZE)):
        return [SLICE_HEADER.pack(0, len(header) + len(frame)), header, frame]
    return [header, entries, data]
