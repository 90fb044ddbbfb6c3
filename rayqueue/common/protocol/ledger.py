"""The records of a ledger, which is the compacted topic in which a source stores its position (KIP-618).

Each partition of a ledger is a *shard*. A file or a Kafka partition belongs to one shard, and only the worker that owns
the shard writes its entry. Other clients and other workers write *requests*, whose keys differ from those of the
entries. All values are JSON, so `rayqueue topic consume` can show them.
"""

from __future__ import annotations

import zlib
from typing import Any, Literal
from urllib.parse import quote, unquote

import msgspec
from msgspec.structs import replace

StoredState = Literal["waiting", "done", "failed", "changed", "missing"]
FileState = Literal[StoredState, "held"]
RetryRows = Literal["missing", "all", "none", "delete"]
# What a file keeps when it moves. It is an inode, or else a version.
Mark = int | str

# With `track_changes`, these versions stand for a file that a listing lacks, and for a deletion that a user confirmed.
ABSENT_VERSION = "absent"
DELETED_VERSION = "deleted"
# This version stands for a file whose status cannot be read.
UNKNOWN_VERSION = "unknown"
# This digest stands for a deleted document that a reader of the target may still have. It equals that of no content.
UNKNOWN_DIGEST = "unknown"

LEDGER_SUFFIX = ".ledger"
# The description of a Kafka source starts with this text.
KAFKA_SCHEME = "kafka://"

# A random text follows it, so that compaction keeps the first of two simultaneous headers.
HEADER_PREFIX = b"source/"
FILE_PREFIX = b"file/"
PARTITION_PREFIX = b"partition/"
# Its value is the time of a recent listing of a bucket's shard, in milliseconds since the epoch.
LISTED_KEY = b"listed"
REQUEST_PREFIX = b"request/"
RETRY_PREFIX = REQUEST_PREFIX + b"retry/"
# This request has an empty value. The group's offset passes it when the source has committed all input that existed.
POLL_KEY = REQUEST_PREFIX + b"poll"
# A Kafka source writes this request to shard 0, in the transaction of resent dead letters. Its value is the position
# after them. The source reads it only after the commit, and then copies the position into the entry of the stage.
RESENT_KEY = REQUEST_PREFIX + b"resent"
# The workers of a file source write these requests to each other's shards. They start no poll.
PEER_PREFIX = REQUEST_PREFIX + b"peer/"
INQUIRY_PREFIX = PEER_PREFIX + b"inquiry/"
ANSWER_PREFIX = PEER_PREFIX + b"answer/"
MOVE_PREFIX = PEER_PREFIX + b"move/"


class LedgerHeader(msgspec.Struct, frozen=True, omit_defaults=True):
    """The first record of partition 0. It never changes.

    Attributes:
        identity: The directory, the URI or the Kafka topic to which the entries refer.
        shards: The number of partitions that have entries. Partitions that are added later stay unused.
        fixed_options: The options of the source that its first deployment has chosen for all later ones.
    """

    identity: str
    shards: int
    fixed_options: dict[str, Any] = {}


class Move(msgspec.Struct, frozen=True):
    """A file that continues at another path. Its key is `MOVE_PREFIX` and the path that it has left.

    Attributes:
        path: That path, as a result of `escape_path`.
        mark: The `mark` of its entry there.
        serial: The `serial` of that entry.
    """

    path: str
    mark: Mark
    serial: int


class CsvLayout(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """How a source has read a CSV file. The numbers of its rows depend on it.

    Attributes:
        delimiter: The character between two fields.
        skip_rows: The number of lines before the header.
        has_padding: Whether the spaces after a delimiter belong to the delimiter.
        decimal_point: The character before a fraction.
        keeps_empty_rows: Whether a row of empty cells or a repeated header is a row, as for an entry without a layout.
    """

    delimiter: str = ","
    skip_rows: int = 0
    has_padding: bool = False
    decimal_point: str = "."
    keeps_empty_rows: bool = False


class FileEntry(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The position of a source in one file. Its key is `FILE_PREFIX` and the path.

    Attributes:
        state: See `SourceFile`. A file is also `"done"` if some of its rows have failed.
        version: The version in the last listing, or "" if the file is missing.
        read_version: A stored entry has it if its file counts as changed although no rows were compared.
        size: The size of the file, in bytes.
        rows: The number of rows that have been read, including the failed ones.
        checksum: The `RowChecksum` of those rows, without the failed ones.
        failed_rows: The increasing numbers of the failed rows, from 0.
        error: Why the file, or else the last of those rows, has failed.
        omits_failed_rows: Whether a user has chosen to leave the failed rows out.
        retries: The `number` of the last `RetryRequest` that has been applied.
        is_settling: Whether the file is unread, and its writer may not have finished it.
        digest: With `track_changes`, a hash of the content of the file's record, or "" if the target has no record.
        mount: With `track_changes`, the result of `FileStore.mount_of` when the file was last seen.
        has_new_division: Whether none of its rows was numbered as after `use_former_division` of its reader.
        layout: How the rows of a CSV file were read, or None.
        has_stopped_source: Whether the source has failed at this waiting file. The next deployment reads it again.
        inode: The inode of a file in a directory, or 0. `track_changes` uses none of the fields for moves.
        born_ns: The time at which that inode was created, or 0 if it is unknown.
        is_unidentified: Whether the source has not decided yet if the file has moved here.
        serial: It exceeds that of all entries that had the same mark when the file was identified.
        lineage: A number that all paths of a moved file share, or 0 at its first path.
        read_as: The escaped path that chooses the format and the directories' columns, or "" for the entry's own.
        left_version: The last version of a file that has left its path, or "".
        left_ms: The last time at which a move can have copied it, since the epoch.
        is_displaced: Whether the listing that lacked it had another file at the path.
        has_moved: Whether a file that has left continues at another path.
        is_replaced: Whether another file at the same path continues the position of a file that has left.
        is_held: Whether the file has failed because it may have moved. It then has the position of the known file.
        held_for: The known file whose position a held file has, if that had another path.
        former: The entries of the last files that have left the path, with the latest one at the end.
        before_rewind: The position that a file in a directory had before it was last read from its start, or None.
    """

    state: StoredState
    version: str = ""
    read_version: str = ""
    size: int = 0
    rows: int = 0
    checksum: int = 0
    failed_rows: tuple[int, ...] = ()
    error: str = ""
    omits_failed_rows: bool = False
    retries: int = 0
    is_settling: bool = False
    digest: str = ""
    mount: str = ""
    has_new_division: bool = False
    layout: CsvLayout | None = None
    has_stopped_source: bool = False
    inode: int = 0
    born_ns: int = 0
    is_unidentified: bool = False
    serial: int = 0
    lineage: int = 0
    read_as: str = ""
    left_version: str = ""
    left_ms: int = 0
    is_displaced: bool = False
    has_moved: bool = False
    is_replaced: bool = False
    is_held: bool = False
    held_for: Move | None = None
    former: tuple[FileEntry, ...] = ()
    before_rewind: FileEntry | None = None

    def __post_init__(self) -> None:
        if self.read_version:  # The next read compares the rows.
            for name, value in (("state", "waiting"), ("read_version", ""), ("error", "")):
                msgspec.structs.force_setattr(self, name, value)

    @property
    def is_absent(self) -> bool:
        """Whether its version stands for a deletion."""
        return self.version in (ABSENT_VERSION, DELETED_VERSION)

    @property
    def mark(self) -> Mark:
        """What the file keeps when it moves, or "" if that is unknown."""
        return self.inode or self.left_version or self.version

    @property
    def has_left(self) -> bool:
        """Whether another path may continue the position. The source reads no row for such an entry."""
        return bool(self.left_version)

    @property
    def has_mount_from_table(self) -> bool:
        """Whether `mount` comes from the system's table. Otherwise it is only a path."""
        return bool(self.mount) and not self.mount.startswith("/")

    @property
    def awaits_confirmation(self) -> bool:
        """Whether the target keeps the record of a missing file until a user confirms the deletion."""
        return self.state == "missing" and bool(self.digest)

    @property
    def committed_rows(self) -> int:
        """The number of the file's rows in the target."""
        return self.rows - len(self.failed_rows)

    @property
    def open_rows(self) -> int:
        """The number of the failed rows that still need a person."""
        return 0 if self.omits_failed_rows or self.is_held else len(self.failed_rows)

    @property
    def reported_state(self) -> FileState:
        """The state that users see."""
        if self.is_held:
            return "held"
        if self.state == "waiting" and self.has_stopped_source:
            return "failed"
        return "failed" if self.state == "done" and self.open_rows else self.state

    def forgotten(self) -> FileEntry:
        """Returns the entry of a file that counts as unknown. The format of a ledger has no tombstones."""
        return FileEntry("done", retries=self.retries, former=self.former)

    def left(self, time_ms: int, is_displaced: bool = False) -> FileEntry:
        """Returns the entry of a file that has left its path."""
        if self.has_left:
            return self
        return replace(self, left_version=self.version or UNKNOWN_VERSION, left_ms=time_ms, is_displaced=is_displaced)

    def rewound(self) -> FileEntry:
        """Returns the entry of a file whose rows must all be written, whatever the target has of it."""
        kept = {name: getattr(self, name) for name in _KEPT_BY_REWIND}
        if self.inode and self.committed_rows and not self.is_held:  # A copy of a truncated log may have these rows.
            kept["before_rewind"] = self.without_history()
        return FileEntry("waiting", **kept)

    def without_history(self) -> FileEntry:
        """Returns the entry without the earlier positions at its path."""
        return replace(self, former=(), before_rewind=None)

    def after(self, request: RetryRequest) -> FileEntry:
        """Returns the entry after a request. A request that has been applied before changes nothing."""
        if request.number <= self.retries:
            return self
        if request.confirms_deletion:
            if not self.awaits_confirmation:  # The file has returned since the user saw it as missing.
                return replace(self, retries=request.number)
            return replace(self, state="waiting", version=DELETED_VERSION, error="", retries=request.number)
        if request.rows == "all":
            return replace(self.rewound(), retries=request.number)
        retried = replace(self, error="", retries=request.number, has_stopped_source=False)
        retried = replace(retried, is_held=False, held_for=None)
        if request.rows == "none":
            return replace(retried, state="done", omits_failed_rows=True)
        return replace(retried, state="waiting", omits_failed_rows=False)


# These fields describe the file, and not the position in it.
_KEPT_BY_REWIND = (
    *("version", "size", "retries", "digest", "mount"),
    *("inode", "born_ns", "serial", "lineage", "read_as", "left_version", "left_ms", "former", "before_rewind"),
)


class Sighting(msgspec.Struct, frozen=True, gc=False):
    """A file that a worker has asked for.

    Attributes:
        path: A result of `escape_path`.
        is_by_path: Whether the worker has asked for its path, and not for its mark.
    """

    path: str
    entry: FileEntry
    is_by_path: bool = False


class Inquiry(msgspec.Struct, frozen=True):
    """Asks a shard for the files that have some marks. Its key is `INQUIRY_PREFIX` and the sender.

    Attributes:
        id: A text that no other inquiry has.
        sender: The shard that receives the answer.
        files: The escaped path and the marks of each unidentified file. The path implies the paths to report.
    """

    id: str
    sender: int
    files: list[tuple[str, tuple[Mark, ...]]]


class Answer(msgspec.Struct, frozen=True):
    """The sightings in one shard for the first files of an `Inquiry`. Its key is `ANSWER_PREFIX` and that shard."""

    id: str
    sender: int
    sightings: list[list[Sighting]]


class RetryRequest(msgspec.Struct, frozen=True):
    """A call of `AdminClient.retry_files` for one file. Its key is `RETRY_PREFIX` and the path.

    Attributes:
        number: It exceeds that of every earlier request for the file.
        confirms_deletion: Whether the call had `rows="delete"`, which is not a stored value of `rows`.
    """

    number: int
    rows: Literal["missing", "all", "none"]
    confirms_deletion: bool = False


class KafkaEntry(msgspec.Struct, frozen=True):
    """The position of a source in one partition of a Kafka topic. Its key is the result of `kafka_key`.

    Attributes:
        offset: The offset of the next record to copy.
        leader_epoch: The leader epoch of the record before it, or None. It reveals a truncation of the log (KIP-320).
    """

    offset: int
    leader_epoch: int | None = None


def kafka_key(partition: int) -> bytes:
    return PARTITION_PREFIX + b"%d" % partition


def shard_of(path: str, shards: int) -> int:
    """Returns the shard of a file. Existing ledgers depend on this function."""
    return zlib.crc32(path.encode(errors="surrogateescape")) % shards


def file_uri(origin: str, path: str) -> str:
    """Returns the full path of a file as valid Unicode. It is the key of a document."""
    return f"{origin}/{path}".encode(errors="backslashreplace").decode()


def path_key(prefix: bytes, path: str) -> bytes:
    """Returns the key of a record about a file. The name of a file in a directory need not be valid UTF-8."""
    return prefix + path.encode(errors="surrogateescape")


def path_in(prefix: bytes, key: bytes) -> str:
    """Reverses `path_key`."""
    return key[len(prefix) :].decode(errors="surrogateescape")


def escape_path(path: str) -> str:
    """Returns a path with percent signs, because JSON cannot hold a name that is not valid UTF-8."""
    return quote(path, errors="surrogateescape")


def unescape_path(text: str) -> str:
    """Reverses `escape_path`."""
    return unquote(text, errors="surrogateescape")


decode_file_entry = msgspec.json.Decoder(FileEntry).decode
decode_kafka_entry = msgspec.json.Decoder(KafkaEntry).decode
decode_retry_request = msgspec.json.Decoder(RetryRequest).decode
