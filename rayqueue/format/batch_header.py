"""The header of a record batch, and the index entry that stores it.

This module imports neither Arrow nor NumPy, so the state machines can use it.

An index entry describes one batch of a segment. It has 80 bytes, little endian::

    0   i64 base_offset      40  i64 producer_id      64  i32 leader_epoch
    8   i64 last_offset      48  u32 length           68  i32 base_sequence
    16  i64 position         52  u32 header_length    72  i16 producer_epoch
    24  i64 min_timestamp    56  i32 record_count     74  u16 attributes
    32  i64 max_timestamp    60  u32 crc              76  u32 entry_crc (CRC32C of bytes 0 to 75)

`position` and `length` locate the message in the segment. `header_length` is the length of its IPC metadata.

Consecutive batches are sent over the network as two byte strings. `data` holds the messages and `entries` holds their
index entries. Message i starts at ``entries[i].position - entries[0].position`` in `data`.
"""

from __future__ import annotations

import struct

import google_crc32c
import msgspec

from rayqueue.errors import CorruptRecord

NO_PRODUCER = -1
NO_TIMESTAMP = -1
SEQUENCE_MODULUS = 1 << 31  # Sequence numbers wrap around to 0 at this value.

# The bits of BatchHeader.attributes. Bits 0 to 6 have the same meaning as in Kafka.
COMPRESSION_MASK = 0x07
COMPRESSION_CODES = {"none": 0, "lz4": 3, "zstd": 4}
LOG_APPEND_TIME = 1 << 3
CONTROL_BATCH = 1 << 5
DELETE_HORIZON = 1 << 6  # min_timestamp holds the time at which compaction may remove the batch's tombstones.
SPARSE_BATCH = 1 << 8  # The batch was compacted, and an additional column holds the offset of each row.

MAX_BATCH_OFFSETS = 1 << 31  # The stored header has a 32-bit distance between the first and the last offset.

ENTRY_FIELDS = struct.Struct("<6qIIiIiihHI")
ENTRY_SIZE = ENTRY_FIELDS.size
_ENTRY_WITHOUT_CRC = struct.Struct("<6qIIiIiihH")
# The CRC32C of any bytes followed by their own little-endian CRC32C has this constant value.
VALID_ENTRY_CRC = 0x48674BC7


class BatchHeader(msgspec.Struct, array_like=True, gc=False):
    """The log's description of a batch. It is stored in the batch's IPC metadata and in the segment's index.

    `record_count` equals ``last_offset - base_offset + 1``, except in control batches and gap batches, where it is 0.
    Compaction does not change it, so a sparse batch can have fewer rows than `record_count`.
    """

    base_offset: int
    last_offset: int
    record_count: int
    leader_epoch: int
    producer_id: int
    producer_epoch: int
    base_sequence: int
    min_timestamp: int
    max_timestamp: int
    attributes: int
    crc: int


def pack_entry(header: BatchHeader, position: int, length: int, header_length: int) -> bytes:
    """Returns the index entry of a batch.

    Args:
        header: The batch's header, including its CRC.
        position: The position of the message in the segment, in bytes.
        length: The length of the whole message, in bytes.
        header_length: The length of the message's IPC metadata, in bytes.
    """
    packed = _ENTRY_WITHOUT_CRC.pack(
        header.base_offset,
        header.last_offset,
        position,
        header.min_timestamp,
        header.max_timestamp,
        header.producer_id,
        length,
        header_length,
        header.record_count,
        header.crc,
        header.leader_epoch,
        header.base_sequence,
        header.producer_epoch,
        header.attributes,
    )
    return packed + google_crc32c.value(packed).to_bytes(4, "little")


def entry_is_valid(entry: bytes) -> bool:
    """Returns whether an index entry is complete and matches its own CRC."""
    return len(entry) == ENTRY_SIZE and google_crc32c.value(entry) == VALID_ENTRY_CRC


def count_valid_entries(entries: bytes) -> int:
    """Returns the number of index entries before the first corrupt or incomplete one."""
    count, crc32c = len(entries) // ENTRY_SIZE, google_crc32c.value
    for row in range(count):
        if crc32c(entries[row * ENTRY_SIZE : (row + 1) * ENTRY_SIZE]) != VALID_ENTRY_CRC:
            return row
    return count


def unpack_headers(entries: bytes) -> list[tuple[BatchHeader, int, int]]:
    """Returns the batch header, the message length and the metadata length of each index entry.

    Raises:
        CorruptRecord: An entry is corrupt or incomplete.
    """
    if count_valid_entries(entries) * ENTRY_SIZE != len(entries):
        raise CorruptRecord("An index entry is incomplete or does not match its CRC32C.")
    headers = []
    for fields in ENTRY_FIELDS.iter_unpack(entries):
        base, last, _, low, high, producer, length, header_length, count, crc, epoch, sequence = fields[:12]
        header = BatchHeader(base, last, count, epoch, producer, fields[12], sequence, low, high, fields[13], crc)
        headers.append((header, length, header_length))
    return headers
