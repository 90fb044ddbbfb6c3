"""Lists and reads the files that a `FileSourceState` chooses, and reports what delays them."""

from __future__ import annotations

import logging
import secrets
import time
from collections import Counter
from collections.abc import Generator, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import closing, suppress
from dataclasses import dataclass, fields
from io import BytesIO
from typing import Any, BinaryIO, NamedTuple

from msgspec.structs import replace

from rayqueue.common.format.tiered.store import literal_uri
from rayqueue.common.protocol.dead_letters import Failure, RecordContent, error_text
from rayqueue.common.protocol.ledger import (
    ABSENT_VERSION,
    FileEntry,
    Mark,
    file_uri,
    path_key,
    shard_of,
    unescape_path,
)
from rayqueue.common.text.control_characters import printable
from rayqueue.common.util.commands import advised
from rayqueue.errors import SchemaMismatch
from rayqueue.pipelines.sources.files.claims import MoveOptions, Search
from rayqueue.pipelines.sources.files.documents import (
    NotDeleted,
    PathsReader,
    Witnesses,
    confirm_deletion,
    delete_document,
    find_mounts,
    read_document,
)
from rayqueue.pipelines.sources.files.moves import Comparison, Identification, Identity, paths_to_look_up
from rayqueue.pipelines.sources.files.names import name_for_reader
from rayqueue.pipelines.sources.files.read import (
    FailedRow,
    Progress,
    RowsChanged,
    find_end,
    hides_its_end,
    looks_unfinished,
    read_file,
    size_of_complete_lines,
)
from rayqueue.pipelines.sources.files.sampling import Samples, create_target, sample_files
from rayqueue.pipelines.sources.files.selection import FileSelection, Listing
from rayqueue.pipelines.sources.files.shards import WaitingFile
from rayqueue.pipelines.sources.files.state import FileSourceState
from rayqueue.pipelines.sources.files.stores import (
    PREFETCHED_FILES,
    FileChanged,
    FileStore,
    GzipEncodedContent,
    ListedFile,
    StoreError,
    open_file_store,
)
from rayqueue.pipelines.sources.formats import FileReader, UnreadableFile, open_reader
from rayqueue.pipelines.sources.formats.streams import AmbiguousFile, TruncatedFile
from rayqueue.pipelines.sources.source import MAX_STEP_S, Shard, Step, start_thread
from rayqueue.pipelines.sources.target import Target
from rayqueue.pipelines.stages.calls import CallFailed
from rayqueue.pipelines.stages.inputs.interface import InputFailed
from rayqueue.pipelines.stages.spec import StageSpec

log = logging.getLogger("rayqueue.stage")

# The source reports a listing or a read that takes this long, and a file that keeps changing for this long.
HANG_S = 300.0
# The log names this many of the ignored files that are new in a listing.
MAX_LOGGED_FILES = 10
_LINE_SUFFIXES = (".csv", ".tsv", ".jsonl", ".ndjson", ".txt", ".log")
_OVERWRITTEN = "Another file has been moved over this one before the source had finished it."


@dataclass(frozen=True)
class FileOptions:
    """The `source_options` of a file source. `ingest_files` describes the fields that are not listed here.

    Attributes:
        origin: The absolute path of the directory, or the URI.
        shards: The number of shards in the ledger.
        creates_target: Whether the target did not exist at the deployment, and no file had rows then.
        has_literal_escapes: Whether a text such as `%3A` in `origin` is a part of the keys. A ledger whose header lacks
            this option has listed the decoded prefix.
    """

    origin: str
    format: str | None
    pattern: str
    reader_options: Mapping[str, Any]
    include_paths: bool
    add_columns: bool
    poll_interval: float
    shards: int = 0
    creates_target: bool = False
    columns: Sequence[str] | None = None
    unfinished_timeout: float = 60.0
    follow_links: bool = False
    track_changes: bool = False
    allow_overwrites: bool = False
    has_literal_escapes: bool = False

    @property
    def is_bucket(self) -> bool:
        return "://" in self.origin

    def to_dict(self) -> dict[str, Any]:
        """Returns the options that differ from their defaults. An older worker rejects an unknown option."""
        return {one.name: getattr(self, one.name) for one in fields(self) if getattr(self, one.name) != one.default}

    def has_lines(self, path: str) -> bool:
        """Returns whether a file can be read while it grows. Another suffix may belong to a temporary name."""
        return self.format in (None, "csv", "json", "jsonl", "text") and path.lower().endswith(_LINE_SUFFIXES)

    def uri_of(self, path: str) -> str:
        """Returns the full path of a file as valid Unicode."""
        return file_uri(self.origin, path)

    def open_content(self, store: FileStore, file: ListedFile, upcoming: list[ListedFile] | None = None) -> BinaryIO:
        """Acts like `FileStore.open`, but reads nothing for the format "paths"."""
        if self.format != "paths":
            return store.open(file, upcoming)
        if not self.is_bucket and not _has_listed_version(store, file):  # Its writer has not finished it.
            raise FileChanged
        return BytesIO()

    def open_store(self) -> FileStore:
        return open_file_store(self.origin if self.has_literal_escapes else literal_uri(self.origin), self.follow_links)

    def sample(self, store: FileStore, files: list[ListedFile]) -> Samples:
        """Returns what some files show about a new target. Raises `StoreError`."""
        return sample_files(files, lambda file: self.open_content(store, file), self.open_reader, self.add_columns)

    def open_reader(self, content: BinaryIO, file: ListedFile, first_path: str = "") -> FileReader:
        """Returns the reader of a file. The path at which a moved file was begun chooses its format and its columns."""
        if self.format == "paths":
            return PathsReader(file, self.uri_of(file.path), self.columns)
        uri = self.uri_of(file.path) if self.include_paths or self.track_changes else None
        encoding = {"compression": "gzip"} if isinstance(content, GzipEncodedContent) else {}
        return open_reader(
            content,
            file.size,
            name_for_reader(first_path or file.path),
            format=self.format,
            options={**self.reader_options, **encoding},
            path_column_value=uri,
            columns=self.columns,
        )


def _has_listed_version(store: FileStore, file: ListedFile) -> bool:
    status = store.look_up(file.path)
    return status is not None and status.has_version(file.version)


class _ListingResult(NamedTuple):
    """The files of each shard, and the other results that `FileSourceState` describes."""

    found: dict[Shard, list[ListedFile]]
    listing: Listing
    witnesses: Witnesses
    elsewhere: dict[Mark, list[ListedFile]]


class _Listing(NamedTuple):
    """A listing that runs on its own thread."""

    started_s: float
    result: Future[_ListingResult]


class _PendingChunk(NamedTuple):
    """A request for the next rows of a file."""

    path: str
    started_s: float


class FileSource:
    """Implements `Source` for files. It lists and reads them, and `FileSourceState` decides which one is next."""

    def __init__(self, spec: StageSpec, options: FileOptions, store: FileStore, target: Target) -> None:
        self._spec = spec
        self._options = options
        self._store = store
        self._target = target
        self._must_create_target = options.creates_target
        self._selection = FileSelection(options.pattern, options.format)
        self._ignored: dict[str, str] = {}
        move_options = MoveOptions("etag" if options.is_bucket else "inode", options.shards, secrets.token_hex(8))
        self.state = FileSourceState(
            self._selection.matches,
            options.unfinished_timeout,
            options.track_changes,
            reads_content=options.format != "paths",
            has_lines=options.has_lines,
            allows_overwrites=options.allow_overwrites,
            move_options=None if options.track_changes else move_options,
        )
        self._inquiry: tuple[str | None, float] = None, 0.0  # The id of the open inquiry, and its start.
        self._listing: _Listing | None = None
        # The read of `state.reading`. Dropping it closes the file.
        self._progress: Iterator[Progress | Identity] = iter(())
        self._is_reading_recent_file = False
        self._pending_chunk: _PendingChunk | None = None

    @property
    def problem(self) -> str:
        if self.state.listing_error:
            return f"{self.state.listing_error}. Check the store, and the access of the workers to it."
        listing = self._listing
        if listing is not None and time.monotonic() - listing.started_s > HANG_S and not listing.result.done():
            return f"The listing of {self._options.origin} has taken more than {HANG_S:g} s. Check the store."
        chunk = self._pending_chunk
        if chunk is not None and time.monotonic() - chunk.started_s > HANG_S:
            uri = printable(self._options.uri_of(chunk.path))
            return f"A read of {uri} has taken more than {HANG_S:g} s. Check the store."
        inquiry_id, asked_s = self._inquiry
        if inquiry_id is not None and time.monotonic() - asked_s > HANG_S:
            return (
                f"Its new files have waited more than {HANG_S:g} s for another worker, which must check whether they "
                f"have moved. Run {advised('stage logs', self._spec.label)} to see what delays that worker."
            )
        # These copies are atomic, while the thread that reads may change the dicts.
        if errors := list(self.state.read_errors.items()):
            file, error = errors[0]
            return f"{error}. The other files do not wait for it. To omit it, run {self._omit_command(file.path)}."
        if changing := list(self.state.changing_since_s.items()):
            file, since_s = changing[0]
            if time.monotonic() - since_s > HANG_S:
                uri = printable(self._options.uri_of(file.path))
                return (
                    f"{uri} has kept changing for more than {HANG_S:g} s. The other files do not wait for it. Let its "
                    "writer use a temporary name, or exclude it with a pattern."
                )
        return ""

    def _omit_command(self, path: str) -> str:
        return advised("ingest retry", self._spec.label, path, rows="none")

    def close(self) -> None:
        self._progress = iter(())
        self._store.close()

    # Listings

    @property
    def is_polling(self) -> bool:
        return self._listing is not None

    def begin_poll(self, number: int) -> None:
        shards = self.state.begin_listing(number)
        self._listing = _Listing(time.monotonic(), start_thread(self._list_files, shards, self.state.search()))

    def _list_files(self, shards: list[Shard], search: Search) -> _ListingResult:
        """Runs on the thread of a listing."""
        found: dict[Shard, list[ListedFile]] = {shard: [] for shard in shards}
        # With `track_changes`, the witness of a deletion can belong to another worker.
        needs_all = self._options.track_changes or len(shards) == self._options.shards
        mount_table = self._store.mount_table() if self._options.track_changes else {}
        listing = self._selection.list_files(self._store, lambda path: needs_all or self._shard_of(path) in found)
        for file in listing.files:
            if (shard := self._shard_of(file.path)) in found:
                found[shard].append(file)
        for directory, error in (listing.unlisted | listing.tables).items():
            if (shard := self._shard_of(directory or "./")) in found:
                found[shard].append(ListedFile(directory or "./", "unlisted", 0, error=error_text(printable(error))))
        if not self._options.track_changes:
            for file in listing.files if search.if_absent else ():
                search.if_absent.pop(file.path, None)
            elsewhere = self._selection.search(self._store, search.marks.union(search.if_absent.values()))
            return _ListingResult(found, listing, Witnesses([], {}), elsewhere)
        mounts = find_mounts(self._store, listing.files, mount_table)
        return _ListingResult(found, listing, Witnesses(listing.files, mounts, self._options.is_bucket), {})

    def _shard_of(self, path: str) -> Shard:
        return shard_of(path, self._options.shards)

    def _check_listing(self, step: Step) -> None:
        now_s = time.monotonic()
        listing = self._listing
        if listing is None:
            if self.state.must_list_again(now_s):
                self.begin_poll(self.state.poll)
            return
        if not listing.result.done():
            return
        self._listing = None
        try:
            found, result, self.state.witnesses, self.state.elsewhere = listing.result.result()
        except StoreError as error:
            if not self.state.listing_error:
                log.warning("The source %r tries again. %s.", self._spec.label, error)
            self.state.on_listing_failed(printable(str(error)), now_s)
            if self._options.track_changes and isinstance(error.__cause__, FileNotFoundError):
                self.state.on_root_absent()
        else:
            for path in sorted(result.ignored.keys() - self._ignored.keys())[:MAX_LOGGED_FILES]:
                log.warning("The source %r ignores %r. %s", self._spec.label, path, result.ignored[path])
            self._ignored = result.ignored
            self.state.listed_ms = round(1000 * time.time())
            self.state.ignored_files = Counter(map(self._shard_of, result.ignored))
            for missing in self.state.on_listed(found, now_s, tuple(result.unlisted)):
                self._add_letter(step, missing, missing.entry.error)

    # Reading

    def read(self, step: Step, timeout_s: float) -> float:
        waited_s = 0.0
        try:
            self._check_listing(step)
            if not self.state.has_work(time.monotonic()):
                waited_s = self._wait(timeout_s)
                self._check_listing(step)
            deadline_s = time.monotonic() + MAX_STEP_S
            while not step.is_full and time.monotonic() < deadline_s and self.state.has_work(time.monotonic()):
                self._advance(step)
        finally:  # The rows before an `InputFailed` are committed, so they need their entries too.
            self.state.save(step)
        if self._inquiry[0] != self.state.claims.inquiries.open_id:
            self._inquiry = self.state.claims.inquiries.open_id, time.monotonic()
        if self.state.reading is None:  # A cancelled read still has its file open.
            self._progress = iter(())
        return waited_s

    def _wait(self, timeout_s: float) -> float:
        started_s = time.monotonic()
        timeout_s = max(0.0, min(timeout_s, self.state.queue.next_due_s - started_s))
        if self._listing is None:
            time.sleep(timeout_s)
        else:
            wait([self._listing.result], timeout_s)
        return time.monotonic() - started_s

    def _advance(self, step: Step) -> None:
        """Adds the next rows of the current file or of the next one to a step."""
        if (file := self.state.reading) is None:
            file = self.state.begin_read()
            self._is_reading_recent_file = self.state.is_recent(file, time.monotonic())
            self._progress = self._identify(file) if file.entry.is_unidentified else self._read_file(file)
        self._pending_chunk = _PendingChunk(file.path, time.monotonic())
        try:
            try:
                progress = next(self._progress, None)
            finally:
                self._pending_chunk = None
        except FileChanged:
            self.state.on_file_changed(file, time.monotonic())
        except StoreError as error:
            self.state.on_store_failed(file, printable(str(error)), time.monotonic())
        except NotDeleted:
            self.state.on_not_deleted(file)
        except RowsChanged as error:
            self.state.on_rows_changed(file, str(error))
            if self.state.reading is file:  # It counts as a new file.
                self._progress = self._read_file(file)
        except (UnreadableFile, SchemaMismatch) as error:
            if isinstance(error, TruncatedFile) and self._is_reading_recent_file:
                self.state.on_unfinished(file)
                return
            if not isinstance(error, AmbiguousFile):  # The target has none of its rows, so the others need not wait.
                self._stop_without_letters(file, str(error))
            self.state.on_unreadable(file, str(error))
            self._add_letter(step, file, str(error))
        except InputFailed as error:  # The target lacks a column.
            self.state.on_source_stopped(file, f"{error.failure.reason}.")
            raise
        else:
            if progress is None:
                self.state.on_end_of_file(file)
            elif isinstance(progress, Identity):
                if progress.has_overwritten_rows:
                    log.warning("The source %r has lost rows of %r. %s", self._spec.label, file.path, _OVERWRITTEN)
                    self._add_letter(step, file, _OVERWRITTEN)
                self.state.on_identified(file, progress)
                self._progress = self._read_file(file, has_birth_time=bool(file.entry.born_ns))
            elif progress.entry is not file.entry:  # The entry stays while the read passes over the committed rows.
                if progress.failed is not None:
                    self._stop_without_letters(file, progress.entry.error)
                    self._add_letter(step, file, progress.entry.error, progress.failed)
                self.state.on_progress(step, file, progress)

    def _identify(self, file: WaitingFile) -> Iterator[Progress | Identity]:
        """Makes the lookups and the comparisons that an `Identification` needs, and ends with its result."""
        listed, claim = file.listed, file.claim
        assert listed is not None and claim is not None
        statuses = {path: self._store.look_up(path) for path in paths_to_look_up(claim, listed)}
        reads_content, allows_overwrites = self._options.format != "paths", self._options.allow_overwrites
        selects = self._selection.matches
        decision = Identification(
            file.entry, listed, claim, statuses, selects, reads_content, allows_overwrites
        ).decide()
        try:
            comparison = next(decision)
            while True:
                comparison = decision.send((yield from self._compare(file, comparison)))
        except StopIteration as end:
            yield end.value

    def _compare(self, file: WaitingFile, comparison: Comparison) -> Generator[Progress, None, bool]:
        """Reads a file up to the end of a position's rows, and returns whether it could continue there."""
        other, position, path = comparison
        with (
            closing(self._options.open_content(self._store, other)) as content,
            suppress(RowsChanged, UnreadableFile, SchemaMismatch),
        ):
            reader = self._open_reader(content, other, position, path)
            for progress in read_file(position, reader, self._target, self._options.uri_of(other.path)):
                if progress.entry is not position:
                    return True
                yield Progress(file.entry)
        return False

    def _open_reader(self, content: BinaryIO, file: ListedFile, position: FileEntry, path: str) -> FileReader:
        """Returns a reader that continues a position, which is stored at `path`."""
        return self._options.open_reader(content, file, unescape_path(position.read_as) or path)

    def _read_file(self, file: WaitingFile, has_birth_time: bool = False) -> Iterator[Progress]:
        listed = file.listed
        assert listed is not None
        status = self._store.look_up(file.path) if file.entry.inode and not has_birth_time else None
        if status is not None and status.inode == file.entry.inode:
            self.state.on_birth_time(file, status.born_ns)
        if file.entry.digest and not listed.size:
            yield self._delete(file, listed)
            return
        upcoming = self.state.queue.upcoming(PREFETCHED_FILES)
        with closing(self._options.open_content(self._store, listed, upcoming)) as content:
            # This also covers the markers of directories in a bucket. An emptied file keeps its position, because its
            # writer may be about to write the same rows again.
            if not listed.size and (self._options.allow_overwrites or not file.entry.rows):
                return
            named = replace(listed, path=name_for_reader(unescape_path(file.entry.read_as) or listed.path))
            if listed.is_growing:
                listed = replace(listed, size=size_of_complete_lines(content, listed))
                if not listed.size:
                    raise TruncatedFile
            elif self._is_reading_recent_file and looks_unfinished(content, named, self._options.format):
                raise TruncatedFile
            reader = self._open_reader(content, listed, file.entry, file.path)
            if (
                self._is_reading_recent_file
                and not file.entry.rows
                and hides_its_end(content, named, self._options.format)
            ):
                yield from find_end(file.entry, reader)
            if self._must_create_target and not self._create_target([listed, *upcoming]):
                return  # The target has no schema yet. A file with only a header is done without one.
            uri = self._options.uri_of(listed.path)
            if self._options.track_changes:
                yield read_document(file.entry, reader, self._target, uri)
            else:
                yield from read_file(file.entry, reader, self._target, uri)

    def _delete(self, file: WaitingFile, listed: ListedFile) -> Progress:
        """Returns the tombstone of a file that is absent or has become empty."""
        if listed.version == ABSENT_VERSION:
            confirm_deletion(self._store, file.path, self.state.witnesses.find(file.path, file.entry), file.entry)
        elif not file.entry.is_absent:
            # A listing also has the size 0 for a file that it cannot access.
            if not _has_listed_version(self._store, listed):
                raise FileChanged
            if self._is_reading_recent_file:  # Its writer may have only begun to replace the content.
                raise TruncatedFile
        return delete_document(file.entry, self._target, self._options.uri_of(file.path))

    def _create_target(self, files: list[ListedFile]) -> bool:
        """Returns whether the target exists now. If not, it raises the error of the first file, if that has one."""
        if self._target.exists():  # The user or another worker has created it.
            self._must_create_target = False
            return True
        samples = self._options.sample(self._store, files)
        if samples.schema is None:
            if (error := samples.refused.get(files[0].path)) is not None:
                raise error
            return False
        self._target.administer(lambda admin: create_target(admin, self._target.name, samples))
        self._must_create_target = False
        return True

    def _stop_without_letters(self, file: WaitingFile, error: str) -> None:
        """Raises `InputFailed` unless the source has a dead-letter topic. The next deployment tries the file again."""
        if self._spec.dead_letter_topic is not None:
            return
        self.state.on_source_stopped(file, error)
        reason = f"Failed to read {printable(self._options.uri_of(file.path))}. {error_text(error).rstrip('.')}"
        advice = (
            "Repair the file, change the topic, or omit the rest of the file with "
            f"{self._omit_command(file.path)}. Then deploy the source again. With a dead_letter_topic, a source "
            "continues after such a failure."
        )
        raise InputFailed(CallFailed.of_deployment(reason, advice))

    def _add_letter(self, step: Step, file: WaitingFile, error: str, row: FailedRow | None = None) -> None:
        """Adds the dead letter of a row, or else that of the rest of a file."""
        if self._spec.dead_letter_topic is None:
            return
        number = file.entry.rows if row is None else row.number
        failure = Failure(self._spec.group_id, self._options.uri_of(file.path), None, number + 1, 1, error_text(error))
        content: RecordContent | str = "The letter stands for the rest of the file."
        if row is not None:
            content = RecordContent(path_key(b"", file.path), row.content, [])
        step.add_letter(file.shard.number, self._target.build_letter(failure, content), records=int(row is not None))
