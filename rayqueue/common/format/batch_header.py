"""The header of a record batch, and the index entry that stores it.

This module imports neither Arrow nor NumPy, so the state machines can use it.

An index entry describes one batch of a segment. It has 96 bytes, little endian::

    0   i64 base_offset      48  u32 length           72  i16 producer_epoch
    8   i64 last_offset      52  u32 header_length    74  u16 attributes
    16  i64 position         56  i32 record_count     76  u16 schema_version
    24  i64 min_timestamp    60  u32 crc              78  u8  format_version
    32  i64 max_timestamp    64  i32 leader_epoch     79  13 spare bytes, which are zero
    40  i64 producer_id      68  i32 base_sequence    92  u32 entry_crc (CRC32C of bytes 0 to 91)

`position` and `length` locate the message in the segment. `header_length` is the length of its IPC metadata.

Consecutive batches are sent over the network as two byte strings. `data` holds the messages and `entries` holds their
index entries. Message i starts at ``entries[i].position - entries[0].position`` in `data`.
"""

# Decision: A batch's CRC32C is computed over the body first, and then extended over the header.
# Reason: The leader rewrites the header when it assigns offsets. In this order, one pass over the body serves both to
#   verify the producer's checksum and to compute the stored one.

from __future__ import annotations

import struct
from bisect import bisect_left
from itertools import starmap

import google_crc32c
import msgspec

from rayqueue.errors import CorruptRecord

FORMAT_VERSION = 2

NO_PRODUCER = -1
NO_TIMESTAMP = -1
SEQUENCE_MODULUS = 1 << 31  # Sequence numbers wrap around to 0 at this value.

# The bits of BatchHeader.attributes. Bits 0 to 6 have the same meaning as in Kafka.
COMPRESSION_MASK = 0x07
COMPRESSION_CODES = {"none": 0, "lz4": 3, "zstd": 4}
LOG_APPEND_TIME = 1 << 3
TRANSACTIONAL = 1 << 4
CONTROL_BATCH = 1 << 5
DELETE_HORIZON = 1 << 6  # min_timestamp holds the time at which compaction may remove the batch's tombstones.
# A transactional control batch is a marker, which commits unless it has this bit. A marker has no sequence number, so
# its base_sequence holds the number of its transaction.
ABORT_MARKER = 1 << 7
SPARSE_BATCH = 1 << 8  # Some offsets may lack a record, so an additional column holds the offset of each row.
# The optional columns of a typed topic that the batch has. `log_schema` describes them.
HAS_KEYS = 1 << 9
HAS_HEADERS = 1 << 10
HAS_TOMBSTONES = 1 << 11
HAS_RESCUED = 1 << 12
OPTIONAL_COLUMNS = HAS_KEYS | HAS_HEADERS | HAS_TOMBSTONES | HAS_RESCUED
LAYOUT_ATTRIBUTES = OPTIONAL_COLUMNS | SPARSE_BATCH
# The producer or the topic chose a codec that Arrow lacks. Kafka consumers receive the batch in the chosen codec.
SUBSTITUTE_CODEC = 1 << 13
CODEC_ATTRIBUTES = {
    **COMPRESSION_CODES,
    "snappy": COMPRESSION_CODES["lz4"] | SUBSTITUTE_CODEC,
    "gzip": COMPRESSION_CODES["zstd"] | SUBSTITUTE_CODEC,
}
# The batch was put into a queue with a delay. min_timestamp holds the time, by the leader's clock, at which it ends.
DELAYED_BATCH = 1 << 14
# The leader sets this bit for the dead letters that a broker has written. Every replica lets them use a part of its
# disk's reserve.
DEAD_LETTER_BATCH = 1 << 15
# A reader joins the records of batches only if they agree in these bits. See `runs`.
RUN_ATTRIBUTES = CONTROL_BATCH | DEAD_LETTER_BATCH | LOG_APPEND_TIME | LAYOUT_ATTRIBUTES

MAX_BATCH_OFFSETS = 1 << 31  # The stored header has a 32-bit distance between the first and the last offset.

_ENTRY_WITHOUT_CRC = struct.Struct("<6qIIiIiihHHB13x")
_ENTRY = struct.Struct(_ENTRY_WITHOUT_CRC.format + "4x")
ENTRY_SIZE = _ENTRY.size
# The CRC32C of any bytes followed by their own little-endian CRC32C has this constant value.
VALID_ENTRY_CRC = 0x48674BC7
# The CRC32C of several valid entries therefore depends only on their number, and one call checks a block of them.
_BLOCK_ENTRIES = 32
_VALID_ENTRY = bytes(ENTRY_SIZE - 4) + google_crc32c.value(bytes(ENTRY_SIZE - 4)).to_bytes(4, "little")
_VALID_BLOCK_CRC = google_crc32c.value(_VALID_ENTRY * _BLOCK_ENTRIES)


class BatchLayout(msgspec.Struct, frozen=True, gc=False):
    """Determines the columns of a batch. All batches of a segment have the same layout.

    Attributes:
        schema_version: The version of the topic's schema.
        attributes: The batch's `LAYOUT_ATTRIBUTES`.
    """

    schema_version: int = 0
    attributes: int = 0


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
    schema_version: int = 0

    @property
    def layout(self) -> BatchLayout:
        return BatchLayout(self.schema_version, self.attributes & LAYOUT_ATTRIBUTES)


class IndexEntry(msgspec.Struct, gc=False):
    """The fields of an index entry, in their stored order."""

    base_offset: int
    last_offset: int
    position: int
    min_timestamp: int
    max_timestamp: int
    producer_id: int
    length: int
    header_length: int
    record_count: int
    crc: int
    leader_epoch: int
    base_sequence: int
    producer_epoch: int
    attributes: int
    schema_version: int
    format_version: int

    @property
    def layout(self) -> BatchLayout:
        return BatchLayout(self.schema_version, self.attributes & LAYOUT_ATTRIBUTES)

    def header(self) -> BatchHeader:
        """Returns the header of the batch."""
        return BatchHeader(
            self.base_offset,
            self.last_offset,
            self.record_count,
            self.leader_epoch,
            self.producer_id,
            self.producer_epoch,
            self.base_sequence,
            self.min_timestamp,
            self.max_timestamp,
            self.attributes,
            self.crc,
            self.schema_version,
        )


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
        header.schema_version,
        FORMAT_VERSION,
    )
    return packed + google_crc32c.value(packed).to_bytes(4, "little")


def entry_is_valid(entry: bytes) -> bool:
    """Returns whether an index entry is complete and matches its own CRC."""
    return len(entry) == ENTRY_SIZE and google_crc32c.value(entry) == VALID_ENTRY_CRC


def count_valid_entries(entries: bytes) -> int:
    """Returns the number of index entries before the first corrupt or incomplete one."""
    count = len(entries) // ENTRY_SIZE
    crc32c = google_crc32c.value
    first = 0
    while (end := first + _BLOCK_ENTRIES) <= count:
        if crc32c(entries[first * ENTRY_SIZE : end * ENTRY_SIZE]) != _VALID_BLOCK_CRC:
            break
        first = end
    for row in range(first, count):
        if crc32c(entries[row * ENTRY_SIZE : (row + 1) * ENTRY_SIZE]) != VALID_ENTRY_CRC:
            return row
    return count


def check_entries(entries: bytes) -> None:
    """Raises `CorruptRecord` if an index entry is corrupt or incomplete."""
    if len(entries) == ENTRY_SIZE and google_crc32c.value(entries) == VALID_ENTRY_CRC:
        return  # A reader at the end of the log receives one entry at a time.
    if count_valid_entries(entries) * ENTRY_SIZE != len(entries):
        raise CorruptRecord("An index entry is incomplete or does not match its CRC32C.")


def parse_entries(entries: bytes) -> list[IndexEntry]:
    """Returns whole index entries, without checking their CRCs."""
    return list(starmap(IndexEntry, _ENTRY.iter_unpack(entries)))


def entry_at(entries: bytes, row: int) -> IndexEntry:
    """Returns one of several index entries, without checking its CRC."""
    return IndexEntry(*_ENTRY.unpack_from(entries, row * ENTRY_SIZE))


def find_entry(entries: bytes, offset: int) -> int:
    """Returns the position of the first index entry that ends at or after an offset, or the number of entries."""
    return bisect_left(range(len(entries) // ENTRY_SIZE), offset, key=lambda row: entry_at(entries, row).last_offset)


def parse_valid_entries(entries: bytes) -> list[IndexEntry]:
    """Returns index entries after checking their CRCs.

    Raises:
        CorruptRecord: An entry is corrupt or incomplete.
    """
    check_entries(entries)
    return parse_entries(entries)
