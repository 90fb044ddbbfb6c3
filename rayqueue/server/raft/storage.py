"""The durable state of a Raft node.

::

    <directory>/journal     The epoch, the vote and the log.
    <directory>/snapshot    The latest snapshot. The file does not exist before the first one.
    <directory>/voters      A copy of the latest membership. It is read only if the other files are corrupt.

    file    = header, frame, ...
    header  = "RQRF", format version (uint32), CRC32C of the preceding 8 bytes (uint32)
    frame   = payload length (uint32), CRC32C of the length and the payload (uint32), payload (MessagePack)
    marker  = "SYNC", position of this marker in the file (uint64), CRC32C of the preceding 12 bytes (uint32)

Integers are little-endian. The snapshot and voters files have one frame each and are replaced atomically. The first
frame of the journal has the whole state, and each later frame has the changes of one fsync. The journal is rewritten
atomically when it is opened, compacted or replaced by a snapshot.

Every journal frame is followed by a marker, which is written only after the frame is durable. The markers distinguish
the two reasons for an invalid frame:

* If no marker follows it, the frame is a *torn tail*. The node crashed before the fsync returned, so it has not sent
  any vote or acknowledgement that depends on the frame. Recovery drops the frame.
* If a marker follows it, durable data is *corrupt*. A voter that has forgotten a vote or an entry could break Raft's
  safety, so it must not continue under the same identity. See `open_or_rejoin`.

A marker is not synced separately. If a power failure loses the last marker and the last frame is also corrupted before
the restart, recovery mistakes that frame for a torn tail.
"""

from __future__ import annotations

import logging
import struct
from collections.abc import Callable, Sequence
from pathlib import Path

import google_crc32c
import msgspec

from rayqueue.common.metadata.voter import Voter
from rayqueue.common.util.files import AppendFile, FileSystem, replace_file
from rayqueue.errors import CorruptLog, StorageError, UnsupportedVersion
from rayqueue.server.raft.log import RaftLog
from rayqueue.server.raft.messages import (
    MEMBERSHIP,
    Append,
    Compact,
    DiskEffect,
    Entry,
    InstallSnapshot,
    Membership,
    PersistentState,
    PersistVote,
    RaftSnapshot,
    SaveSnapshot,
    Truncate,
    encode,
)

log = logging.getLogger(__name__)


FORMAT_VERSION = 2

_FILE_MAGIC = b"RQRF"
_VERSION_1_MAGIC = b"rqmj"
_MARKER_MAGIC = b"SYNC"
_UINT32 = struct.Struct("<I")
_UINT64 = struct.Struct("<Q")
_HEADER_BYTES = 12
_FRAME_HEADER_BYTES = 8
_MARKER_BYTES = 16


class _BaseOp(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=0):
    index: int
    epoch: int


class _AppendOp(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=1):
    entries: tuple[Entry, ...]


class _TruncateOp(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=2):
    end: int


class _VoteOp(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=3):
    epoch: int
    vote: Voter | None


_JournalOp = _BaseOp | _AppendOp | _TruncateOp | _VoteOp
_journal_decoder: msgspec.msgpack.Decoder[list[_JournalOp]] = msgspec.msgpack.Decoder(list[_JournalOp])
_snapshot_decoder = msgspec.msgpack.Decoder(RaftSnapshot)
_membership_decoder = msgspec.msgpack.Decoder(Membership)


class RaftStorage:
    """An open storage directory. It is not thread-safe, and it must be reopened after an error.

    Args:
        files: The file system.
        directory: The directory, which is created if necessary.
        first_entries: The initial log, if the storage is empty.
        must_exist: Whether a missing journal means that files were lost.

    Attributes:
        state: The current contents.

    Raises:
        CorruptLog: Durable data is corrupt or missing. Nothing was changed.
        UnsupportedVersion: A file has an unknown format version. Nothing was changed.
        StorageError: The disk failed or is full.
    """

    def __init__(
        self, files: FileSystem, directory: Path, first_entries: Sequence[Entry] = (), must_exist: bool = False
    ) -> None:
        self._files = files
        self._directory = str(directory)
        self._journal: AppendFile | None = None
        self._journal_size = 0
        self._saved_membership = Membership()
        try:
            self.state = read_state(files, directory, must_exist)
            if files.make_directory(self._directory):
                files.sync_directory(str(directory.parent))
            if self.empty:
                self.state.entries = list(first_entries)
            # Rewriting removes a torn tail. It also makes durable what the previous process wrote but did not sync.
            self._rewrite_journal()
            self._save_membership()
        except OSError as error:
            raise StorageError(f"Failed to open the metadata log in {directory}: {error.strerror}") from error

    def __repr__(self) -> str:
        state = self.state
        return f"RaftStorage(epoch {state.epoch}, {state.base_index}..{state.base_index + len(state.entries)})"

    @property
    def empty(self) -> bool:
        """Whether the storage has no epoch, no entries and no snapshot."""
        return not (self.state.epoch or self.state.entries or self.state.snapshot.index)

    def write(self, effects: Sequence[DiskEffect]) -> int:
        """Performs the effects in order, makes them durable, and returns the write number of the last one.

        Raises:
            StorageError: The disk failed or is full. Any prefix of the effects may have been stored.
        """
        ops: list[_JournalOp] = []
        try:
            for effect in effects:
                match effect:
                    case Append():
                        ops.append(_AppendOp(effect.entries))
                    case Truncate():
                        ops.append(_TruncateOp(effect.end))
                    case PersistVote():
                        ops.append(_VoteOp(effect.epoch, effect.vote))
                    case SaveSnapshot() | InstallSnapshot() | Compact():
                        self._append_frame(ops)
                        ops = []
                        self._replace_files(effect)
            self._append_frame(ops)
            if any(map(_can_change_membership, effects)):
                self._save_membership()
        except OSError as error:
            raise StorageError(f"Failed to write the metadata log in {self._directory}: {error.strerror}") from error
        return effects[-1].write

    def close(self) -> None:
        """Closes the journal."""
        self._journal = None

    def _append_frame(self, ops: list[_JournalOp]) -> None:
        if not ops:
            return
        assert self._journal is not None
        for op in ops:
            _apply(self.state, op, self._journal.path)
        frame = _frame(encode(ops))
        self._files.append(self._journal, [frame], len(frame))
        self._files.sync(self._journal)
        self._files.append(self._journal, [_marker(self._journal_size + len(frame))], _MARKER_BYTES)
        self._journal_size += len(frame) + _MARKER_BYTES

    def _replace_files(self, effect: SaveSnapshot | InstallSnapshot | Compact) -> None:
        state = self.state
        if isinstance(effect, Compact):
            del state.entries[: effect.index - state.base_index]
            state.base_index, state.base_epoch = effect.index, effect.epoch
            self._rewrite_journal()
            return
        self._write_file("snapshot", _header() + _frame(encode(effect.snapshot)))
        state.snapshot = effect.snapshot
        if isinstance(effect, InstallSnapshot):
            state.base_index = effect.snapshot.index
            state.base_epoch = effect.snapshot.epoch
            state.entries = []
            self._rewrite_journal()

    def _rewrite_journal(self) -> None:
        state = self.state
        ops = [
            _VoteOp(state.epoch, state.vote),
            _BaseOp(state.base_index, state.base_epoch),
            _AppendOp(tuple(state.entries)),
        ]
        data = _header() + _frame(encode(ops))
        self._journal = None
        self._write_file("journal", data + _marker(len(data)))
        self._journal = self._files.open_append(f"{self._directory}/journal", create=False)
        self._journal_size = len(data) + _MARKER_BYTES

    def _save_membership(self) -> None:
        membership = RaftLog(self.state).membership
        if membership.voters and membership != self._saved_membership:
            self._write_file("voters", _header() + _frame(encode(membership)))
            self._saved_membership = membership

    def _write_file(self, name: str, data: bytes) -> None:
        """Replaces a file atomically and durably."""
        replace_file(self._files, f"{self._directory}/{name}", data)
        self._files.sync_directory(self._directory)


def _can_change_membership(effect: DiskEffect) -> bool:
    if isinstance(effect, Append):
        return any(entry.kind == MEMBERSHIP for entry in effect.entries)
    return isinstance(effect, Truncate | InstallSnapshot)


def open_or_rejoin(
    files: FileSystem,
    directory: Path,
    me: Voter,
    first_entries: Sequence[Entry],
    must_exist: bool,
    new_identity: Callable[[], Voter],
) -> tuple[Voter, RaftStorage]:
    """Opens a storage directory. If it is corrupt and the quorum can do without it, starts over as a new replica.

    The corrupt files are kept with the suffix `.corrupt-<old directory id>`. The new replica is empty. After it has
    registered, the active coordinator removes the old voter, adds the new replica as a learner, and promotes it.

    Args:
        files: The file system.
        directory: The storage directory.
        me: The identity of the replica in that directory.
        first_entries: See `RaftStorage`.
        must_exist: See `RaftStorage`.
        new_identity: Durably gives the coordinator a new directory id, and returns the new identity.

    Returns:
        The identity to use from now on, and the storage.

    Raises:
        CorruptLog: The files are corrupt, and the other voters are not known to be a majority. Nothing was changed.
        UnsupportedVersion: A file has an unknown format version. Nothing was changed.
        StorageError: The disk failed or is full.
    """
    try:
        return me, RaftStorage(files, directory, first_entries, must_exist)
    except CorruptLog as error:
        corruption = error
    try:
        if not _others_are_majority(files, directory, me):
            raise CorruptLog(
                f"{corruption} Coordinator {me.coordinator_id} cannot recover by itself, because no majority of other "
                f"voters is known. Restore {directory.parent} from a backup. If a majority of the coordinators is "
                "running, you can instead move that directory away, and this coordinator will rejoin."
            ) from corruption
        # The identity changes first. A crash in between must not leave the old identity with an empty log.
        successor = new_identity()
        suffix = f".corrupt-{me.directory_id}"
        for path in (f"{directory}/snapshot", f"{directory}/journal"):
            if files.size(path) is not None:
                files.replace(path, path + suffix)
        files.sync_directory(str(directory))
    except OSError as error:
        raise StorageError(f"Failed to move the corrupt metadata log in {directory}: {error.strerror}") from error
    log.error("%s Renamed the files to *%s. Rejoining the quorum as learner %s.", corruption, suffix, successor)
    return successor, RaftStorage(files, directory)


def _others_are_majority(files: FileSystem, directory: Path, me: Voter) -> bool:
    try:
        membership = _read_single_frame(files, f"{directory}/voters", _membership_decoder)
    except CorruptLog as error:
        log.warning("Failed to read the last known voters: %s", error)
        return False
    if membership is None:
        return False
    return sum(voter.coordinator_id != me.coordinator_id for voter in membership.voters) >= membership.majority


def read_state(files: FileSystem, directory: Path, must_exist: bool = False) -> PersistentState:
    """Reads a storage directory without changing it. The directory may belong to another process.

    Raises:
        CorruptLog: Durable data is corrupt or missing.
        UnsupportedVersion: A file has an unknown format version.
        OSError: A file cannot be read.
    """
    journal_path = f"{directory}/journal"
    snapshot_path = f"{directory}/snapshot"
    journal = _read_file(files, journal_path)
    snapshot = _read_single_frame(files, snapshot_path, _snapshot_decoder)
    state = PersistentState(snapshot=snapshot or RaftSnapshot())
    if journal is None:
        if must_exist or snapshot is not None:
            raise CorruptLog(f"{journal_path} is missing.")
        return state
    for payload in _journal_payloads(journal, journal_path):
        for op in _decode(_journal_decoder, payload, journal_path):
            _apply(state, op, journal_path)
    if state.base_index > state.snapshot.index:
        # The log is compacted only after the snapshot is durable. `RaftLog` would discard this log as stale.
        raise CorruptLog(f"{snapshot_path} is missing or older than the journal.")
    return state


def _apply(state: PersistentState, op: _JournalOp, path: str) -> None:
    match op:
        case _BaseOp():
            state.base_index = op.index
            state.base_epoch = op.epoch
            state.entries = []
        case _AppendOp():
            for entry in op.entries:
                if entry.index != state.base_index + len(state.entries) + 1:
                    raise CorruptLog(f"{path} has entry {entry.index} out of order.")
                state.entries.append(entry)
        case _TruncateOp():
            del state.entries[op.end - state.base_index :]
        case _VoteOp():
            state.epoch = op.epoch
            state.vote = op.vote


# --- File format ---


def _with_crc(data: bytes) -> bytes:
    return data + _UINT32.pack(google_crc32c.value(data))


def _header(version: int = FORMAT_VERSION) -> bytes:
    return _with_crc(_FILE_MAGIC + _UINT32.pack(version))


def _marker(position: int) -> bytes:
    return _with_crc(_MARKER_MAGIC + _UINT64.pack(position))


def _frame(payload: bytes) -> bytes:
    length = _UINT32.pack(len(payload))
    return length + _UINT32.pack(google_crc32c.extend(google_crc32c.value(length), payload)) + payload


def _read_file(files: FileSystem, path: str) -> bytes | None:
    """Reads a file and checks its header. Returns `None` if the file does not exist."""
    if files.size(path) is None:
        return None
    data = files.read(path)
    version = int.from_bytes(data[4:8], "little")
    if data.startswith(_VERSION_1_MAGIC):
        version = 1
    elif not data.startswith(_header(version)):
        raise CorruptLog(f"{path} has a corrupt header.")
    if version != FORMAT_VERSION:
        raise UnsupportedVersion(
            f"{path} has format version {version}, but this release of rayqueue supports only version "
            f"{FORMAT_VERSION}. Run the release that wrote the file, or use another data_dir."
        )
    return data


def _read_single_frame[T](files: FileSystem, path: str, decoder: msgspec.msgpack.Decoder[T]) -> T | None:
    data = _read_file(files, path)
    if data is None:
        return None
    payload = _payload_at(data, _HEADER_BYTES)
    if payload is None:
        raise CorruptLog(f"{path} failed its checksum.")
    return _decode(decoder, payload, path)


def _journal_payloads(data: bytes, path: str) -> list[bytes]:
    """Returns the payloads of the journal's frames, without a torn tail."""
    payloads = []
    position = _HEADER_BYTES
    while (payload := _payload_at(data, position)) is not None:
        payloads.append(payload)
        # The marker is skipped without a check. It has no data, so a torn or corrupt marker loses nothing.
        position += _FRAME_HEADER_BYTES + len(payload) + _MARKER_BYTES
    # The first frame is written atomically, so it cannot be torn.
    if not payloads or _has_marker_after(data, position):
        raise CorruptLog(f"{path} is corrupt at byte {position}.")
    return payloads


def _payload_at(data: bytes, position: int) -> bytes | None:
    """Returns the payload of the frame at `position`, or `None` if the frame is incomplete or fails its checksum."""
    start = position + _FRAME_HEADER_BYTES
    payload = data[start : start + int.from_bytes(data[position : position + 4], "little")]
    return payload if data.startswith(_frame(payload), position) else None


def _has_marker_after(data: bytes, position: int) -> bool:
    while (position := data.find(_MARKER_MAGIC, position + 1)) >= 0:
        if data.startswith(_marker(position), position):
            return True
    return False


def _decode[T](decoder: msgspec.msgpack.Decoder[T], payload: bytes, path: str) -> T:
    try:
        return decoder.decode(payload)
    except msgspec.DecodeError as error:
        # The checksum is valid, so the payload is what some release wrote.
        raise UnsupportedVersion(
            f"{path} contains data that this release of rayqueue does not support ({error}). Run the release that "
            "wrote the file."
        ) from error
