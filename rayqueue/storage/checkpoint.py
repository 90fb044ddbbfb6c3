"""The checkpoint of a log: what cannot be told from its segments, or only by reading all of them.

One small file, `checkpoint`: a line of JSON and, after it, the line's CRC32C in eight hex digits. It is replaced as a
whole (written beside, fsynced, renamed, directory fsynced). A damaged one costs time at the next start, as every batch
is verified again, and forgets where in its first segment the log started. So does a missing one; and if the
log's `BegunMark` is set, files are gone: the log is short (`Log.is_short`).
"""

from __future__ import annotations

import errno
import logging
import os

import google_crc32c
import msgspec

from rayqueue.storage.files import FileSystem, replace_file

NAME = "checkpoint"
_VERSION = 1

_log = logging.getLogger(__name__)


class Checkpoint(msgspec.Struct, frozen=True):
    """What a checkpoint says.

    Attributes:
        log_start_offset: records below it are deleted, whether or not their segment is still there.
        recovery_point: everything below this offset is durable and was verified. Invariant: not above what was fsynced.
        generation: number of times that bytes below the log end were rewritten.
        leader_epochs: (epoch, its first offset) of epochs that began below the recovery point, ascending.
        compacted: below this offset the log has been compacted.
        committed: below this offset the records were committed when it was written; -1: not known.
        is_short: see `Log.is_short`.
        hole, damaged_below: see `Log.hole` and `Log.damaged_below`. damaged_from: none of that lies below it.
        segment_created_ms: when the active segment got its first batch, ms since the epoch; -1: not known.
    """

    log_start_offset: int
    recovery_point: int
    generation: int
    leader_epochs: list[tuple[int, int]]
    segment_created_ms: int = -1
    committed: int = -1
    compacted: int = 0
    is_short: bool = False
    hole: tuple[int, int] | None = None
    damaged_from: int = 0
    damaged_below: int = 0
    version: int = _VERSION


def encode(checkpoint: Checkpoint) -> bytes:
    """The file's content."""
    line = msgspec.json.encode(checkpoint)
    return line + b"\n%08x\n" % google_crc32c.value(line)


def decode(data: bytes) -> Checkpoint | None:
    """The checkpoint in a file's content, or None when it is damaged or of another version."""
    line, _, crc = data.partition(b"\n")
    try:
        if int(crc, 16) != google_crc32c.value(line):
            return None
        checkpoint = msgspec.json.decode(line, type=Checkpoint)
    except (ValueError, msgspec.DecodeError):
        return None
    return checkpoint if checkpoint.version == _VERSION else None


def read(files: FileSystem, directory: str) -> Checkpoint | None:
    """The directory's checkpoint; None when there is none that can be trusted."""
    path = os.path.join(directory, NAME)
    if files.size(path) is None:
        return None
    checkpoint = decode(files.read(path))
    if checkpoint is None:
        _log.warning("the checkpoint %s is damaged: verifying the whole log instead", path)
    return checkpoint


def write(files: FileSystem, directory: str, checkpoint: Checkpoint, durable: bool = True) -> None:
    """Replaces the checkpoint; the first one of a log need not be durable.

    Raises:
        OSError: it was not written, the old one stands; or (EIO) it was, and nobody knows whether it is durable.
    """
    replace_file(files, os.path.join(directory, NAME), encode(checkpoint), durable)
    if not durable:
        return
    try:
        files.sync_directory(directory)
    except OSError as error:
        raise OSError(errno.EIO, f"the checkpoint may not be durable: {error.strerror}", directory) from error
