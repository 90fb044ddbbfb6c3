"""What a turn writes of a partition: as it goes into the log, and as all followers are fed it, made once."""

from __future__ import annotations

from typing import Any

import msgspec
import pyarrow as pa

from rayqueue.actors.replication.leader_link import FedBatch
from rayqueue.actors.replication.push_stream import SMALL_BYTES
from rayqueue.protocol.batch_header import BatchHeader
from rayqueue.protocol.index_entries import pack_entry
from rayqueue.protocol.ipc import build_header
from rayqueue.storage.files import Piece
from rayqueue.storage.log import Log, LogBatch


class FreshBatches(msgspec.Struct, frozen=True, gc=False):
    """Batches that stand at the end of the log, back to back.

    Attributes:
        entries: index entries; their positions are those in `row`, or in `file`.
        size: of the messages, bytes.
        row: a copy of the messages: the producer may write to its own memory once it is answered. None: the messages
            are large, and followers read them from `file`, the data file in which they stand.
    """

    base_offset: int
    next_offset: int
    entries: bytes
    size: int
    row: pa.Buffer | None
    file: str = ""


def fresh_batches(batches: list[LogBatch], log: Log | None) -> FreshBatches | None:
    """What was appended, for followers that hold all before it. None where it is large: copied once more it would cost
    more than looking it up in the segment, from where it is sent without a copy.

    Args:
        log: where they are, if there are followers that read its file.
    """
    pieces: list[Piece] = []
    for _, header, body in batches:
        pieces += header, body
    size, file, position = sum(map(len, pieces)), "", 0
    if size > SMALL_BYTES:
        if log is not None:
            file, position = log.active_file(batches[0].entry.base_offset)
        if not file:
            return None
        position -= size
    entries: list[bytes] = []
    for entry, header, body in batches:
        length = len(header) + body.size
        entries.append(pack_entry(entry, position, length, len(header)))
        position += length
    row = None if file else pa.py_buffer(b"".join(pieces))
    ends = batches[0].entry.base_offset, batches[-1].entry.last_offset + 1
    return FreshBatches(*ends, b"".join(entries), size, row, file)


def log_batch(ref: Any, header: BatchHeader) -> LogBatch:
    """A producer's batch gets its header here; a leader's is written as it came."""
    if isinstance(ref, FedBatch):
        return LogBatch(header, ref.header, ref.body)
    raw, header.crc = build_header(ref.message, header, ref.body_crc)
    return LogBatch(header, raw, ref.message.body)
