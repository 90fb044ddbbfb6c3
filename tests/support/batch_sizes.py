"""The expected size of a stored batch."""

from rayqueue.common.format.batch_header import COMPRESSION_MASK
from rayqueue.common.format.ipc import LogBatch, compressed_message_size


def decompressed_size(batch: LogBatch) -> int:
    """Returns the bytes that a batch counts towards fetch limits: its metadata and its decompressed body."""
    if not batch.header.attributes & COMPRESSION_MASK:
        return len(batch.metadata) + len(batch.body)
    return compressed_message_size(batch.metadata, batch.body)
