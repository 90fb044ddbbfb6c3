"""Removes the columns that a consumer does not read from stored batches, before they cross the network.

A *pruned* batch is an ordinary message with fewer columns, and with its own CRC and index entry. Arrow compresses each
buffer separately, so pruning only copies buffers. It neither decompresses nor decodes them.

A *column mask* has one bit for each optional system column, and then one for each field id. It therefore selects the
same columns in all versions of a schema. Every mask includes the timestamps, the tombstone flags, and the offsets of a
sparse batch.
"""

# Decision: A subscription names its columns by their field ids. On the thread that has read the batches, the leader
#   verifies them, and copies the buffers of those columns to new batches with new checksums. It sends the batches
#   unchanged if one is corrupt, or if it would save less than half of the bytes or 16 KiB for each batch. A consumer
#   that lacks a column subscribes again.
# Reason: Arrow compresses each buffer separately, so the same copy serves every codec, schema version and source of
#   batches. The consumer still converts between versions and reports corruption. It accepts whole batches at any time,
#   so an older server needs no special case. Credit counts the whole batches, because a few megabytes of labels would
#   otherwise prefetch gigabytes of images.
# Cost: The leader still reads all columns, and computes their checksum. Each batch also takes about 35 µs. Over
#   loopback, the labels of images cost the server 0.6 of the CPU time in batches of 3 MB, but 1.6 times as much in
#   batches of 50 KB. Large batches at the tail take a thread switch, even if they remain whole. The `columns` of a
#   single call prune nothing, because the batches are pushed before the call.
# Rejected: A checksum for each column, which would also save disk reads, but changes the stored format and slows every
#   write.

from __future__ import annotations

import struct
from collections.abc import Sequence

import pyarrow as pa

from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import ENTRY_SIZE, FORMAT_VERSION, pack_entry, parse_valid_entries
from rayqueue.common.format.log.batches import check_crc
from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.format.schema.log_schema import LogSchema, SchemaHistory, count_nodes_and_buffers
from rayqueue.errors import CorruptRecord

ALL_COLUMNS = b""  # The mask of whole batches.

# Pruning must save half of the bytes. It has a fixed cost for each batch, so it must also save this much on average.
MIN_SAVED_BYTES_PER_BATCH = 16 * 1024

_FIRST_FIELD_BIT = 8
_ALIGNMENT = 8
_PAIR = struct.Struct("<qq")  # A FieldNode or a Buffer.


class PrunedSlice(LogSlice, gc=False):
    """Pruned batches. Their `decompressed_size` is that of the whole batches, so that credit still limits disk reads.

    Attributes:
        removed_bytes: The number of bytes by which `data` has shrunk.
    """

    removed_bytes: int


def _column_bits(schema: LogSchema) -> dict[str, int]:
    """Returns the bit of each column that can be removed."""
    bits = {}
    for position, (_, field) in enumerate(schema.names.optional_fields()):
        bits[field.name] = 1 << position
    for column in schema.root.children:
        bits[column.name] = 1 << (_FIRST_FIELD_BIT + column.id)
    return bits


def column_mask(schema: LogSchema, columns: Sequence[str] | None) -> bytes:
    """Returns the mask for a reader of some stored columns. It is `ALL_COLUMNS` if they include all of the user's."""
    if columns is None:
        return ALL_COLUMNS
    needed = {*columns, schema.names.tombstone}
    if schema.names.key in needed:
        needed.update(schema.key_columns)
    if needed.issuperset(schema.declared):
        return ALL_COLUMNS
    mask = 0
    for name, bit in _column_bits(schema).items():
        if name in needed:
            mask |= bit
    return mask.to_bytes(mask.bit_length() // 8 + 1, "little")


def mask_includes(mask: bytes, other: bytes) -> bool:
    """Returns whether a mask has all columns of another one."""
    if ALL_COLUMNS in (mask, other):
        return mask == ALL_COLUMNS
    return not int.from_bytes(other, "little") & ~int.from_bytes(mask, "little")


class PrunedLayout:
    """The columns that a mask keeps of the batches with one layout. Create it with `LogSchema.conversion`.

    Attributes:
        schema: The Arrow schema of the pruned batches.
    """

    def __init__(self, source: LogSchema, attributes: int, mask: bytes) -> None:
        selected = int.from_bytes(mask, "little")
        bits = _column_bits(source)
        fields = []
        # These formats read the structs of the kept columns, and skip the others.
        node_format = "<"
        buffer_format = "<"
        for field in source.stored(attributes):
            nodes, buffers = count_nodes_and_buffers([field.type])
            code = "x"
            if field.name not in bits or selected & bits[field.name]:
                fields.append(field)
                code = "s"
            node_format += f"{nodes * _PAIR.size}{code}"
            buffer_format += f"{buffers * _PAIR.size}{code}"
        self.schema = pa.schema(fields)
        self._nodes = struct.Struct(node_format)
        self._buffers = struct.Struct(buffer_format)

    def select(self, stored: pa.Buffer) -> ipc.IpcMessage:
        """Returns a message that describes only the kept columns, but still has the whole body.

        Raises:
            CorruptRecord: The bytes are not a message with this layout.
        """
        message = ipc.split_message(stored)
        if len(message.nodes) != self._nodes.size or len(message.buffers) != self._buffers.size:
            raise CorruptRecord("The batch does not have the columns of its layout.")
        nodes = b"".join(self._nodes.unpack(message.nodes))
        buffers = b"".join(self._buffers.unpack(message.buffers))
        return ipc.IpcMessage(message.length, nodes, buffers, message.codec, b"", message.body)


def may_prune(batches: LogSlice, mask: bytes) -> bool:
    """Returns whether `prune` could change some batches. It takes constant time."""
    return mask != ALL_COLUMNS and _max_pruned_size(batches) > 0


def _max_pruned_size(batches: LogSlice) -> int:
    size = len(batches.data)
    count = len(batches.entries) // ENTRY_SIZE
    return min(size // 2, size - count * MIN_SAVED_BYTES_PER_BATCH)


def prune(batches: LogSlice, schemas: SchemaHistory, mask: bytes) -> LogSlice:
    """Returns a `PrunedSlice` with the columns of a mask if that saves enough, and otherwise the same batches.

    Corrupt batches are also returned unchanged. The consumer then detects and reports them like any other reader.
    """
    if not may_prune(batches, mask):
        return batches
    try:
        return _prune(batches, schemas, mask)
    except CorruptRecord:
        return batches


def _prune(batches: LogSlice, schemas: SchemaHistory, mask: bytes) -> LogSlice:
    data = pa.py_buffer(batches.data)
    entries = parse_valid_entries(batches.entries)
    origin = entries[0].position
    room = _max_pruned_size(batches)
    messages = []
    for entry in entries:
        if entry.format_version != FORMAT_VERSION:
            return batches
        layout = schemas.version(entry.schema_version).conversion(PrunedLayout, entry.layout.attributes, mask)
        start = entry.position - origin
        message = layout.select(data[start : start + entry.length])
        room -= ipc.NODES_AT + len(message.nodes) + len(message.buffers)
        for offset, length in _PAIR.iter_unpack(message.buffers):
            if offset < 0 or length < 0:  # Arrow's validation ignores a bitmap that it does not need.
                return batches
            room -= length
        if room < 0:
            return batches
        messages.append(message)

    pieces: list[ipc.Bytes] = []
    new_entries = []
    size = 0
    for entry, message in zip(entries, messages, strict=True):
        check_crc(data, entry.position - origin, entry)  # The new CRC must not make corrupt bytes valid.
        batch = ipc.to_log_batch(_without_unused_bytes(message), entry.header())
        length = len(batch.metadata) + len(batch.body)
        pieces += batch.metadata, batch.body
        new_entries.append(pack_entry(batch.header, size, length, len(batch.metadata)))
        size += length
    return PrunedSlice(
        b"".join(new_entries),
        b"".join(pieces),
        batches.base_offset,
        batches.next_offset,
        batches.decompressed_size,
        removed_bytes=len(data) - size,
    )


def _without_unused_bytes(message: ipc.IpcMessage) -> ipc.IpcMessage:
    """Copies the buffers of a message to a new body."""
    body = memoryview(message.body)
    pieces: list[ipc.Bytes] = []
    buffers = []
    size = 0
    for offset, length in _PAIR.iter_unpack(message.buffers):
        piece = body[offset : offset + length]
        padding = bytes(-len(piece) % _ALIGNMENT)
        pieces += piece, padding
        buffers.append(_PAIR.pack(size, len(piece)))
        size += len(piece) + len(padding)
    new_body = pa.py_buffer(b"".join(pieces))
    return ipc.IpcMessage(message.length, message.nodes, b"".join(buffers), message.codec, b"", new_body)
