"""Pruning hides no corruption, and a crafted batch cannot make it use more memory."""

from __future__ import annotations

import struct

import pyarrow as pa
import pytest
from msgspec.structs import replace

from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import BatchHeader, pack_entry, parse_valid_entries
from rayqueue.common.format.log.batches import encode_batch
from rayqueue.common.format.log.pruning import column_mask, prune
from rayqueue.common.format.log.runs import RunDecoder
from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.errors import CorruptRecord

SCHEMAS = SchemaHistory()
MASK = column_mask(SCHEMAS.current, ["key"])
ROW = {"key": b"k", "value": bytes(20_000), "headers": [], "timestamp": 0}
MESSAGE = encode_batch(pa.RecordBatch.from_pylist([ROW], SCHEMAS.current.stored()))


def stored(message: ipc.IpcMessage = MESSAGE) -> LogSlice:
    batch = ipc.to_log_batch(message, BatchHeader(0, 0, 1, 0, -1, -1, -1, 0, 0, 0, 0))
    data = b"".join((batch.metadata, batch.body))
    return LogSlice(pack_entry(batch.header, 0, len(data), len(batch.metadata)), data, 0, 1, len(data))


def damaged_copies(batches: LogSlice):
    """Yields a copy for each byte, in which that byte is wrong."""
    for name in ("entries", "data"):
        for position in range(len(getattr(batches, name))):
            content = bytearray(getattr(batches, name))
            content[position] ^= 0x81
            yield replace(batches, **{name: bytes(content)})


def read_keys(pruned: LogSlice) -> list[bytes]:
    parse_valid_entries(pruned.entries)  # A consumer checks the entries before it looks up their schema version.
    (batch,) = RunDecoder(SCHEMAS.current, 0, ("key",), MASK).read(pruned.data, pruned.entries).batches
    return batch["key"].to_pylist()


def test_corrupt_batch_never_gets_a_new_checksum():
    for damaged in damaged_copies(stored()):
        assert prune(damaged, SCHEMAS, MASK) is damaged


def test_corruption_after_pruning_is_detected():
    pruned = prune(stored(), SCHEMAS, MASK)
    assert read_keys(pruned) == [b"k"]
    for damaged in damaged_copies(pruned):
        with pytest.raises(CorruptRecord):
            read_keys(damaged)


def test_pruned_batch_uses_the_credit_of_the_whole_one():
    pruned = prune(stored(), SCHEMAS, MASK)
    assert len(pruned.data) < 1000
    assert pruned.decompressed_size == len(pruned.data) + pruned.removed_bytes == len(stored().data)


@pytest.mark.parametrize("length", [2000, -1])
def test_buffers_that_share_their_bytes_are_not_multiplied(length):
    buffers = struct.pack("<qq", 0, length) * (len(MESSAGE.buffers) // 16)
    batches = stored(replace(MESSAGE, buffers=buffers))
    assert prune(batches, SCHEMAS, MASK) is batches
