"""The small files of a log: its checkpoint, its marker and its producer snapshots. `log` describes their format."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable

import google_crc32c
import msgspec

from rayqueue.common.util.files import NO_SPACE, FileSystem, replace_file, sync_file
from rayqueue.errors import CorruptLog, UnsupportedVersion

CHECKPOINT_FILE = "checkpoint"
SNAPSHOT_SUFFIX = ".snapshot"
# The suffix of the marker of a log that has no directory because nothing was written to it.
UNWRITTEN_SUFFIX = ".unwritten"
# The version of the whole directory, including its indexes and snapshots.
VERSION = 3
# The value of `corrupt_offset` after a failed write or fsync, when any part of the log may be affected.
ANY_OFFSET = -1

_SECTOR_BYTES = 512
_BLOCK_BYTES = 4096
_SNAPSHOTS_KEPT = 2  # The newest snapshot may be corrupt, or recovery may truncate the log below it.


class JournalKey(msgspec.Struct, frozen=True):
    """The name of a journal, and the number of a log's entries in it. See `server.storage.journal_replay`."""

    name: str
    number: int


class Checkpoint(msgspec.Struct, frozen=True):
    """The state of a log that its segments do not contain, or that would take too long to read from them.

    Attributes:
        log_start_offset: Records below this offset are deleted, even if their segment still exists.
        recovery_point: All records below this offset are durable.
        end_offset: All records below this offset were written. Only a loss of unsynced data can remove them.
        generation: The number of times that the log was truncated.
        leader_epochs: The (epoch, first offset) pairs of the epochs that started below the recovery point.
        segment_created_ms: The time of the first append to the last segment, or -1 if it is unknown.
        high_watermark: The last known high watermark, or -1.
        compacted_offset: The log has been compacted below this offset. It never exceeds the recovery point.
        tombstone_horizon: One more than the highest offset of a tombstone that compaction has removed.
        corrupt_offset: The highest offset at which corruption was found, `ANY_OFFSET`, or None for a healthy log.
        loss_epoch: The partition's `last_loss_epoch` when this log last agreed with the leader's.
        journal: The entries that may hold the only durable copy of records above the recovery point, or None.
    """

    log_start_offset: int = 0
    recovery_point: int = 0
    end_offset: int = 0
    generation: int = 0
    leader_epochs: list[tuple[int, int]] = []
    segment_created_ms: int = -1
    high_watermark: int = -1
    compacted_offset: int = 0
    tombstone_horizon: int = 0
    corrupt_offset: int | None = None
    loss_epoch: int = -1
    version: int = VERSION
    journal: JournalKey | None = None


class _Envelope(msgspec.Struct):
    """The only field that checkpoints of all versions share."""

    version: int


def encode_checkpoint(checkpoint: Checkpoint) -> bytes:
    """Returns the content of a checkpoint file. It fills whole sectors, so that an overwrite keeps the size."""
    line = msgspec.json.encode(checkpoint)
    content = b"%b\n%08x\n" % (line, google_crc32c.value(line))
    return content + b" " * (-len(content) % _SECTOR_BYTES)


def read_checkpoint(files: FileSystem, directory: str) -> Checkpoint | None:
    """Returns the checkpoint of a log, or None if the file does not exist.

    Raises:
        CorruptLog: The file is corrupt.
        UnsupportedVersion: The file has another format version.
    """
    path = os.path.join(directory, CHECKPOINT_FILE)
    try:
        line, _, rest = files.read(path).partition(b"\n")
    except FileNotFoundError:
        return None
    if rest[:8] != b"%08x" % google_crc32c.value(line):
        raise CorruptLog(f"{path} does not match its CRC32C.")
    try:
        version = msgspec.json.decode(line, type=_Envelope).version
        if version != VERSION:
            raise UnsupportedVersion(
                f"{path} has format version {version}, but this release supports only version {VERSION}. Use the "
                "release of rayqueue that wrote it."
            )
        return msgspec.json.decode(line, type=Checkpoint)
    except msgspec.DecodeError as error:
        raise UnsupportedVersion(f"{path} has an unknown format ({error}). Upgrade rayqueue.") from error


def write_checkpoint(files: FileSystem, directory: str, checkpoint: Checkpoint) -> None:
    """Replaces the checkpoint durably.

    Retention must be able to free space on a full disk, and it needs a checkpoint before it deletes a segment. If there
    is no room for a new file, the existing one is therefore overwritten, which needs no new block.

    Raises:
        OSError: With an error in `RESOURCE_ERRORS`, the old checkpoint is unchanged. Otherwise either may be on disk.
    """
    path = os.path.join(directory, CHECKPOINT_FILE)
    data = encode_checkpoint(checkpoint)
    try:
        replace_file(files, path, data)
    except OSError as error:
        if error.errno not in NO_SPACE or len(data) > _BLOCK_BYTES or not files.size(path):
            raise
        file = files.open_append(path, create=False)
        files.overwrite(path, 0, data)
        sync_file(files, file)
    try:
        files.sync_directory(directory)
    except OSError as error:
        raise OSError(errno.EIO, f"The checkpoint may not be durable: {error.strerror}", directory) from error


def marker_path(directory: str) -> str:
    """Returns the path of the marker for the log in ``<broker directory>/partitions/<name>``."""
    parent, name = os.path.split(directory)
    return os.path.join(os.path.dirname(parent), "markers", name)


def create_unwritten_marker(files: FileSystem, marker: str) -> None:
    """Records that the log is empty because nothing was written to it. A log without any marker counts as lost."""
    files.make_directory(os.path.dirname(marker))
    files.open_append(marker + UNWRITTEN_SUFFIX)


def create_marker(files: FileSystem, marker: str) -> None:
    """Records that the log has a checkpoint, which may not be durable yet."""
    files.make_directory(os.path.dirname(marker))
    files.remove(marker + UNWRITTEN_SUFFIX)
    files.open_append(marker)


def sync_parents(files: FileSystem, directory: str) -> None:
    """Makes the name of a new log's directory durable, and that of the directory around it."""
    parent = os.path.dirname(directory)
    files.sync_directory(parent)
    files.sync_directory(os.path.dirname(parent))


def confirm_marker(files: FileSystem, marker: str, directory: str) -> None:
    """Records that the log has a durable checkpoint, whose absence even a power loss cannot explain."""
    sync_parents(files, directory)
    create_marker(files, marker)
    files.append(files.open_append(marker), [b"\n"], 1)


def offset_path(directory: str, offset: int, suffix: str) -> str:
    """Returns the path of a file that is named after an offset."""
    return f"{directory}/{offset:020d}{suffix}"


def named_offsets(names: Iterable[str], suffix: str) -> list[int]:
    """Returns the offsets in the file names with the given suffix, in ascending order."""
    return sorted(int(name[:20]) for name in names if name[20:] == suffix and name[:20].isdecimal())


def write_snapshot(files: FileSystem, directory: str, offset: int, data: bytes, log_start: int, durable: bool) -> None:
    """Writes a producer snapshot and removes old ones.

    The snapshot at `log_start` is kept, because nothing else describes the producers whose records are deleted.
    """
    content = google_crc32c.value(data).to_bytes(4, "little") + data
    replace_file(files, offset_path(directory, offset, SNAPSHOT_SUFFIX), content, durable)
    for old in named_offsets(files.list_directory(directory) or [], SNAPSHOT_SUFFIX)[:-_SNAPSHOTS_KEPT]:
        if old != log_start and not (durable and old == offset):
            files.remove(offset_path(directory, old, SNAPSHOT_SUFFIX))


def latest_snapshot(files: FileSystem, directory: str) -> tuple[int, bytes] | None:
    """Returns the offset and the content of the newest valid producer snapshot, or None."""
    for offset in reversed(named_offsets(files.list_directory(directory) or [], SNAPSHOT_SUFFIX)):
        content = files.read(offset_path(directory, offset, SNAPSHOT_SUFFIX))
        # A power loss can leave four zero bytes, which would be the valid CRC of an empty snapshot.
        if len(content) > 4 and int.from_bytes(content[:4], "little") == google_crc32c.value(content[4:]):
            return offset, content[4:]
    return None


def remove_snapshots_above(files: FileSystem, directory: str, offset: int) -> None:
    """Removes the snapshots that describe records above `offset`, because other records will get those offsets."""
    for snapshot in named_offsets(files.list_directory(directory) or [], SNAPSHOT_SUFFIX):
        if snapshot > offset:
            files.remove(offset_path(directory, snapshot, SNAPSHOT_SUFFIX))
