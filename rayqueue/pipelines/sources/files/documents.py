"""Files that are one row each: the format "paths", and the reads and the deletions of `track_changes`.

An absent file looks the same after a deletion and on a missing mount. A deletion therefore needs a *witness*, which is
another file of the source in or below the same directory. If the system's table has identified the mount of the file,
any other file on that mount is a witness too. The directory, or the place where it was, must also still be on that
mount, because writers can put new files into an empty mount point.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from io import BytesIO

import pyarrow as pa
from msgspec.structs import replace

from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.protocol.ledger import FileEntry
from rayqueue.pipelines.sources.files.read import Progress
from rayqueue.pipelines.sources.files.stores import FileChanged, FileStore, ListedFile, StoreError
from rayqueue.pipelines.sources.formats import FileReader, SchemaInference, UnreadableFile
from rayqueue.pipelines.sources.formats.options import ReaderOptions
from rayqueue.pipelines.sources.formats.reader import PATH_COLUMN, record_table
from rayqueue.pipelines.sources.formats.streams import InputFile
from rayqueue.pipelines.sources.target import Parse, Target
from rayqueue.pipelines.stages.inputs.tombstones import tombstone_rows

_METADATA = pa.schema({"size": pa.int64(), "modified": pa.timestamp("ms", "UTC")})
# The columns of each format that has one row for each file, without those of the directories.
DOCUMENT_SCHEMAS = {
    "binary": pa.schema({"bytes": pa.binary(), PATH_COLUMN: pa.string()}),
    "paths": _METADATA.append(pa.field(PATH_COLUMN, pa.string())),
}


class NotDeleted(Exception):
    """A lookup has found a file that the listing lacks, or has found its directory on another mount."""


class PathsReader(FileReader):
    """Returns the path, the size and the modification time of a file as one row, without opening the file."""

    def __init__(self, file: ListedFile, uri: str, columns: Sequence[str] | None) -> None:
        super().__init__(InputFile(BytesIO(), file.size), file.path, ReaderOptions(), uri, columns)
        row = pa.table([[file.size], [file.modified_ms]], schema=_METADATA)
        self._row = row.select(list(filter(self._is_selected, _METADATA.names)))

    def chunks(self) -> Iterator[pa.Table]:
        # The raw row lacks the time, so that a file keeps its checksum if it is only touched.
        yield record_table(pa.array([b"%d" % self._file.size]))

    def sample_rows(self, raw: pa.Table, inference: SchemaInference) -> None:
        for field in [pa.field(PATH_COLUMN, pa.string()), *self._row.schema]:
            inference.add_field(field)

    def _parse_rows(self, raw: pa.Table, schema: LogSchema) -> pa.Table:
        return self._row


class Witnesses:
    """The witness of each directory and of each mount in one listing. A bucket counts as one directory.

    `mounts` is the result of `find_mounts`.
    """

    def __init__(self, files: Iterable[ListedFile], mounts: Mapping[str, str], is_bucket: bool = False) -> None:
        self._is_bucket = is_bucket
        self._mounts = mounts
        self._by_directory: dict[str, str] = {}
        self._by_mount: dict[str, str] = {}
        for file in files:
            if not file.size:  # An empty file can be the marker of a directory, or a placeholder in a mount point.
                continue
            self._by_mount.setdefault(self.mount_of(file.path), file.path)
            directory = file.path
            while (directory := _directory_of(directory)) not in self._by_directory:
                self._by_directory[directory] = file.path

    def mount_of(self, path: str) -> str:
        """Returns the mount of a listed file."""
        return self._mounts[_directory_of(path)]

    def find(self, path: str, entry: FileEntry) -> str | None:
        """Returns the witness for the deletion of a file, or None."""
        on_same_mount = self._by_mount.get(entry.mount) if entry.has_mount_from_table else None
        return self._by_directory.get("" if self._is_bucket else _directory_of(path), on_same_mount)


def _directory_of(path: str) -> str:
    return path.rpartition("/")[0]


def find_mounts(store: FileStore, files: Iterable[ListedFile], table_before: Mapping[str, str]) -> dict[str, str]:
    """Returns the mount of each directory with listed files. Raises `StoreError` if one has changed in the listing."""
    table = store.mount_table()
    mounts = {directory: store.mount_of(directory, table) for directory in {_directory_of(one.path) for one in files}}
    if table != table_before and any(store.mount_of(one, table_before) != mounts[one] for one in mounts):
        raise StoreError("A directory was mounted or unmounted during the listing")
    return mounts


def confirm_deletion(store: FileStore, path: str, witness: str | None, entry: FileEntry) -> None:
    """Returns only if direct lookups show that a file is absent while its witness exists.

    Raises:
        NotDeleted: The file exists, or its directory is no longer on the entry's mount.
        FileChanged: The witness has vanished too, so another listing must decide.
        StoreError: A lookup has failed.
    """
    if store.look_up(path) is not None:
        raise NotDeleted
    if witness is None or store.look_up(witness) is None:
        raise FileChanged
    table = store.mount_table() if entry.has_mount_from_table else {}
    # The mount may have returned since the first lookup.
    if store.mount_of(_directory_of(path), table) != entry.mount or store.look_up(path) is not None:
        raise NotDeleted


def read_document(entry: FileEntry, reader: FileReader, target: Target, uri: str) -> Progress:
    """Returns the record of a file, unless the target has one with the same content. It raises like `read_file`."""
    (raw,) = reader.chunks()
    content = entry.version.encode() if isinstance(reader, PathsReader) else raw.column(0)[0].as_buffer()
    digest = hashlib.sha256(content).hexdigest()[:32]
    if digest == entry.digest and entry.rows:  # A retry of all rows resets their number.
        return Progress(entry)
    rows = _convert(raw, reader.parse, target, uri)
    return Progress(replace(entry, rows=1, digest=digest, is_settling=False), (rows,))


def delete_document(entry: FileEntry, target: Target, uri: str) -> Progress:
    """Returns the tombstone of a file. Raises `UnreadableFile` if the target rejects it."""
    keys = [uri.encode()]
    rows = _convert(record_table(pa.array(keys)), lambda _, schema: tombstone_rows(schema, keys), target, uri)
    # An empty file keeps its version, so that it is not read again.
    return Progress(entry.forgotten() if entry.is_absent else replace(entry, rows=0, digest=""), (rows,))


def _convert(raw: pa.Table, parse: Parse, target: Target, uri: str) -> pa.RecordBatch:
    (converted,) = target.convert(raw, parse, uri)
    if converted.rows is None:
        raise UnreadableFile(f"Its record does not fit the target: {converted.error}")
    return converted.rows
