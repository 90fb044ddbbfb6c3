"""The objects of a cluster's backup. `server.backup.ownership` has the rules for writing and deleting them.

::

    <backup.uri>/
        _rayqueue                                shows that the store has been checked, and that this node sees it
        backups/<sequence>.json                  `BackupEntry`: the owner, the retained backups and the clean mark
        objects/<sequence>-<random id>.index     `BackupIndex`: the metadata, and the pieces of each partition
        objects/<sequence>-<random id>.data      pieces of any partitions, one after the other
        requested/<sequence>                     an empty mark: a user has requested the backup with this number

A piece of a log is a series of slices. Each slice has two 32-bit lengths, the index entries of some batches, and their
messages as the segment had them. A slice can be compressed. Its first length is then 0::

    plain        | size of the entries | size of the messages | entries | messages |
    compressed   | 0 | size of the rest | size of the entries | size of the messages | zstd frame of both |

Source: Litestream's snapshots and increments.
"""

from __future__ import annotations

import contextlib
import os
import re
import struct
import zlib
from collections.abc import Iterable, Iterator

import google_crc32c
import msgspec
import pyarrow as pa

from rayqueue.common.format.batch_header import ENTRY_SIZE, count_valid_entries, parse_entries
from rayqueue.common.format.ipc import Bytes, LogBatch
from rayqueue.common.format.log.batches import unpack_entries
from rayqueue.common.format.tiered.manifests import VERSION, Journal, own_objects
from rayqueue.common.format.tiered.store import DirectoryStore, ObjectExists, ObjectMissing, ObjectStore, open_store
from rayqueue.errors import CorruptRemoteObject, RemoteStorageError, UnsupportedVersion

RETAINED_BACKUPS = 2
SLICE_HEADER = struct.Struct("<II")
# No compressed slice has more plain bytes, which bounds the memory that a forged one can take.
MAX_COMPRESSED_SLICE_BYTES = 4 << 20

_OBJECT_NAME = re.compile(r"(?P<sequence>\d{20})-[0-9a-f]{16}\.(data|index)")
_REQUEST_NAME = re.compile(r"(?P<sequence>\d{20})")

PartitionKey = tuple[bytes, int]


class Extent(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A range of the bytes of an object, with its CRC32C."""

    name: str
    object_size: int
    position: int
    size: int
    crc: int


class Piece(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The batches with the offsets from `start_offset` up to `end_offset`. A batch can reach beyond either offset.

    Attributes:
        saved_bytes: The bytes that the compression of its slices has saved. An index can omit it if it is 0.
    """

    start_offset: int
    end_offset: int
    extent: Extent
    saved_bytes: int = 0

    @property
    def plain_size(self) -> int:
        return self.extent.size + self.saved_bytes

    def __post_init__(self) -> None:
        """Lets other threads take the GIL. The decoder of a large index would otherwise hold it for a second."""


class SegmentTimes(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The attributes of a `Segment` on which retention and compaction depend."""

    base_offset: int
    created_ms: int
    appended_ms: int


class StoredLog(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """One partition in a backup. An index can lack the fields from `segments` on.

    Attributes:
        leader_epoch: The leader epoch of the cut.
        start_offset: The start of the log, or the end of the tiered history if that is higher.
        end_offset: The high watermark of the cut.
        tombstone_horizon: The highest horizon of the logs from which the pieces were read.
        pieces: The pieces in ascending order. In a committed backup, they cover all offsets of the log.
        producers: The snapshot of the producer states below `start_offset`, or None if that offset is 0.
        segments: The leader's segments.
        compacted_offset: All pieces were read from logs that had been compacted below this offset.
        refreshed_ms: The time of the last cut that has replaced the pieces because of a compaction.
    """

    topic_id: bytes
    partition: int
    leader_epoch: int
    start_offset: int
    end_offset: int
    tombstone_horizon: int = 0
    pieces: tuple[Piece, ...] = ()
    producers: Extent | None = None
    segments: tuple[SegmentTimes, ...] = ()
    compacted_offset: int = 0
    refreshed_ms: int = 0

    @property
    def key(self) -> PartitionKey:
        return self.topic_id, self.partition

    def extents(self) -> list[Extent]:
        """Returns everything that a restore of the log reads."""
        extents = [piece.extent for piece in self.pieces]
        if self.producers is not None:
            extents.append(self.producers)
        return extents


class BackupIndex(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of one backup. It is stored as compressed MessagePack.

    Attributes:
        records: The encoded records of a snapshot of the metadata, without those about processes.
        logs: The partitions that have ever had a record.
    """

    records: list[bytes]
    logs: list[StoredLog]


class Backup(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One backup in an entry. It shows one instant of the cluster.

    Attributes:
        number: The number of the entry that added it.
        taken_ms: The time of its cut, in milliseconds since the epoch.
        size: The bytes that a restore reads for one replica of each partition.
    """

    number: int
    taken_ms: int
    size: int
    index: Extent


class History(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What `backup.retention.ms` keeps. See `server.backup.instants`.

    Attributes:
        older: The instants before those of `BackupEntry.backups`, with the newest one first.
        clean_ends: The numbers of the retained instants at which the cluster has shut down cleanly.
        before_deletions: The numbers of the retained instants that were the last ones with some topic.
    """

    older: tuple[Backup, ...] = ()
    clean_ends: tuple[int, ...] = ()
    before_deletions: tuple[int, ...] = ()


class Counters(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The highest values that any generation is known to have used. A restore starts far above them.

    Attributes:
        epoch: The highest leader epoch, partition epoch or Raft epoch.
    """

    epoch: int = 0
    producer_id: int = 0
    metadata_index: int = 0
    schema_id: int = 0

    def at_least(self, other: Counters) -> Counters:
        """Returns the higher value of each counter."""
        return Counters(*map(max, msgspec.structs.astuple(self), msgspec.structs.astuple(other)))


class BackupEntry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An entry of the journal. Only the newest one is needed for a restore.

    Attributes:
        generation: The number of the entry with which the owner took the store.
        owner: The id of the restore that created the owner, or the cluster id if it has never been restored.
        backups: The one or two backups from which an owner can continue, with the newest one first.
        has_shut_down: The clean mark. The newest backup then has every write that any owner has acknowledged.
        stored_history: The older instants. An entry without this field has none.
    """

    sequence: int
    generation: int
    cluster_id: str
    owner: str
    backups: tuple[Backup, ...]
    counters: Counters
    has_shut_down: bool = False
    version: int = VERSION
    stored_history: History | msgspec.UnsetType = msgspec.field(default=msgspec.UNSET, name="history")

    @property
    def history(self) -> History:
        return History() if self.stored_history is msgspec.UNSET else self.stored_history

    @property
    def instants(self) -> tuple[Backup, ...]:
        """All retained backups, with the newest one first."""
        return tuple(sorted(self.backups + self.history.older, key=lambda backup: -backup.number))


def object_name(sequence: int, random_id: int, suffix: str) -> str:
    """Returns the name of an object that the entry with the number `sequence` will add. `random_id` has 64 bits."""
    return f"{sequence:020d}-{random_id:016x}.{suffix}"


def request_key(number: int) -> str:
    """Returns the key of the mark that a user has requested a backup."""
    return f"requested/{number:020d}"


def sequence_of(name: str) -> int:
    """Returns the number in the name of an object. It is 0 for an invalid name, which is therefore never garbage."""
    match = _OBJECT_NAME.fullmatch(name)
    return int(match["sequence"]) if match else 0


def extents_by_object(logs: Iterable[StoredLog]) -> dict[str, list[Extent]]:
    """Returns the extents that the logs need of each object."""
    objects: dict[str, list[Extent]] = {}
    for log in logs:
        for extent in log.extents():
            objects.setdefault(extent.name, []).append(extent)
    return objects


def slices_of(extent: Extent, piece: bytes) -> Iterator[tuple[bytes, memoryview]]:
    """Yields the index entries and the messages of each slice of a piece. It decompresses one slice at a time.

    Raises:
        CorruptRemoteObject: A slice is invalid. A writer to the store can forge one together with the piece's CRC.
    """
    rest = memoryview(piece)
    while rest:
        try:
            entries, data, rest = _split_slice(rest)
        except (OSError, ValueError, struct.error) as error:
            raise CorruptRemoteObject(f"The object {extent.name} of the backup has an invalid slice: {error}") from None
        yield entries, data


def _split_slice(piece: memoryview) -> tuple[bytes, memoryview, memoryview]:
    """Returns the index entries and the messages of the first slice, and the remaining slices."""
    entries_size, data_size = SLICE_HEADER.unpack_from(piece)
    end = SLICE_HEADER.size + entries_size + data_size
    content = piece[SLICE_HEADER.size : end]
    if not entries_size:
        entries_size, data_size = SLICE_HEADER.unpack_from(content)
        if entries_size + data_size > MAX_COMPRESSED_SLICE_BYTES:
            raise ValueError(f"It claims to have {entries_size + data_size} bytes.")
        content = memoryview(pa.decompress(content[SLICE_HEADER.size :], entries_size + data_size, "zstd", True))
    entries, data = content[:entries_size].tobytes(), content[entries_size:]
    has_valid_entries = count_valid_entries(entries) * ENTRY_SIZE == entries_size > 0
    if not has_valid_entries or unpack_entries(entries)["length"].sum() != len(data):
        raise ValueError("Its index entries do not describe its messages.")
    return entries, data, piece[end:]


def count_batches(extent: Extent, piece: bytes) -> int:
    """Checks all slices of a piece, and returns the number of their batches. It raises the errors of `slices_of`."""
    return sum(len(entries) for entries, _ in slices_of(extent, piece)) // ENTRY_SIZE


def batches_of(entries: bytes, data: memoryview) -> Iterator[LogBatch]:
    """Yields the batches of a slice."""
    message_at = 0
    for entry in parse_entries(entries):
        body_at = message_at + entry.header_length
        yield LogBatch(entry.header(), data[message_at:body_at].tobytes(), data[body_at : message_at + entry.length])
        message_at += entry.length


class BackupStore:
    """The backups at one location. The methods block, and raise `RemoteStorageError` if the store fails."""

    def __init__(self, store: ObjectStore) -> None:
        self.store = store
        self.uri = store.uri
        self.journal = Journal(store, "backups", BackupEntry)

    @classmethod
    def open(cls, uri: str) -> BackupStore:
        """Returns the backups at a value of `backup.uri`, without accessing them."""
        return cls(open_store(uri, may_share=False))  # A backup has the hashes of the passwords.

    def newest(self) -> BackupEntry | None:
        """Returns the newest entry, or None if no backup has ever been committed here.

        Raises:
            CorruptRemoteObject: The entry is corrupt, or the journal is missing.
            UnsupportedVersion: A newer release has written the entry.
        """
        entry = self.journal.newest()
        if entry is not None:
            return entry
        if isinstance(self.store, DirectoryStore) and not os.path.isdir(os.path.dirname(self.uri)):
            raise RemoteStorageError(
                f"The directory {os.path.dirname(self.uri)} does not exist. Mount it. Create it only if this location "
                "has never had a backup."
            )
        if any(sequence > 1 for sequence in self.stored_objects().values()) and not self.journal.sequences():
            raise CorruptRemoteObject(f"{self.uri} has the objects of a backup, but {self.uri}/backups is empty.")
        return None

    def stored_objects(self) -> dict[str, int]:
        """Returns the name of each object, with the number of the entry that was meant to add it."""
        return dict(own_objects(self.store, "objects", _OBJECT_NAME))

    def create(self, name: str, data: Bytes) -> None:
        """Writes an object."""
        self.store.create(f"objects/{name}", data)

    def delete(self, name: str) -> None:
        """Deletes an object if it exists."""
        self.store.delete(f"objects/{name}")

    def requests(self) -> dict[str, int]:
        """Returns the key of each mark of a requested backup, with the number of that backup."""
        return {f"requested/{name}": number for name, number in own_objects(self.store, "requested", _REQUEST_NAME)}

    def add_request(self, number: int) -> None:
        """Marks a backup as requested."""
        with contextlib.suppress(ObjectExists):  # In an idle cluster, one backup serves several requests.
            self.store.create(request_key(number), b"")

    def read(self, extents: list[Extent]) -> list[bytes]:
        """Returns extents of one object, with one request. Raises `CorruptRemoteObject` if any of them is damaged."""
        name = extents[0].name
        if not _OBJECT_NAME.fullmatch(name):
            raise CorruptRemoteObject(f"A backup in {self.uri} has the invalid object name {name!r}.")
        start = min(extent.position for extent in extents)
        end = max(extent.position + extent.size for extent in extents)
        try:
            data = self.store.read(f"objects/{name}", start, end)
        except ObjectMissing:
            raise ObjectMissing(f"The object {self.uri}/objects/{name} is missing.") from None
        contents = []
        for extent in extents:
            position = extent.position - start
            content = bytes(data[position : position + extent.size])
            if google_crc32c.value(content) != extent.crc:
                raise CorruptRemoteObject(f"The object {self.uri}/objects/{name} does not match its CRC32C.")
            contents.append(content)
        return contents

    def write_index(self, name: str, index: BackupIndex) -> Extent:
        """Writes an index as an object."""
        # One call for all logs would hold the GIL for too long.
        logs = [msgspec.Raw(msgspec.msgpack.encode(log)) for log in index.logs]
        data = zlib.compress(msgspec.msgpack.encode({"records": index.records, "logs": logs}), level=1)
        self.create(name, data)
        return Extent(name, len(data), 0, len(data), google_crc32c.value(data))

    def read_index(self, backup: Backup) -> BackupIndex:
        """Returns the index of a backup.

        Raises:
            CorruptRemoteObject: The index is missing or corrupt.
            UnsupportedVersion: A newer release has written it.
        """
        (data,) = self.read([backup.index])
        try:
            return msgspec.msgpack.decode(zlib.decompress(data), type=BackupIndex)
        except (msgspec.DecodeError, zlib.error) as error:
            raise UnsupportedVersion(
                f"Backup {backup.number} in {self.uri} has an unknown format ({error}). Upgrade rayqueue."
            ) from error
