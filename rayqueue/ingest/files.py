"""The source of `ingest_files`. It compares each listing with the ledger, and reads the waiting files one by one.

A file is identified by its path alone, so neither names nor times need to be in order. The source forgets no file.

| State | The listing has another version | The listing lacks the file |
|---|---|---|
| waiting | The read starts again. | It becomes missing. |
| missing | It becomes waiting, also with the same version. | Nothing changes. |
| done | It becomes changed, or waiting if the target has none of its rows. | Nothing changes. |
| failed | It becomes waiting if the target has none of its rows. | Nothing changes. |
| changed | It becomes done if that is the version that was read. | Nothing changes. |
"""

from __future__ import annotations

import heapq
import itertools
import logging
import math
import shlex
import time
import zlib
from collections import deque
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any, BinaryIO, NamedTuple

import msgspec
import pyarrow as pa
from msgspec.structs import replace

from rayqueue._internal.error_text import printable
from rayqueue.admin import AdminClient
from rayqueue.errors import SchemaMismatch, TopicAlreadyExists
from rayqueue.ingest.file_read import FailedRow, Progress, read_file
from rayqueue.ingest.formats import MAX_ROW_BYTES, FileReader, UnreadableFile, open_reader, propose_schema
from rayqueue.ingest.ledger_input import LedgerInput
from rayqueue.ingest.source import MAX_STEP_S, Backlog, Shard, Step, start_thread
from rayqueue.ingest.stores import (
    PREFETCHED_FILES,
    FileChanged,
    FileStore,
    ListedFile,
    StoreError,
    compile_pattern,
    open_file_store,
)
from rayqueue.ingest.target import Target
from rayqueue.operations.ledgers import FAILED_STATES
from rayqueue.protocol.dead_letters import Failure, RecordContent, error_text
from rayqueue.protocol.ledger import (
    FILE_PREFIX,
    RETRY_PREFIX,
    FileEntry,
    decode_file_entry,
    decode_retry_request,
    path_in,
    path_key,
)
from rayqueue.stage.calls import CallFailed
from rayqueue.stage.inputs.interface import InputFailed
from rayqueue.stage.spec import StageSpec
from rayqueue.stage.waiting import ClusterWait
from rayqueue.stage.worker.output import OutputProducer
from rayqueue.stage.worker.schedule import retry_delay_s

log = logging.getLogger("rayqueue.stage")

# The first delay after a failed listing or read, and the delay of the listing after a file has changed under a read.
RETRY_DELAY_S = 0.5
# The source reports a listing or a read that takes this long, and a file that keeps changing for this long.
HANG_S = 300.0
# The schema of a new target comes from this many files that have rows, among this many files.
SAMPLED_FILES = 10
MAX_TRIED_SAMPLES = 100

_CHANGED = "The file has changed after it was read."
_CHANGING = "The file was still changing at the last listing."
_MISSING = "The file has vanished, or no longer matches the pattern. The source continues if it returns."


@dataclass(frozen=True)
class FileOptions:
    """The `source_options` of a file source. `ingest_files` describes the fields that are not listed here.

    Attributes:
        origin: The absolute path of the directory, or the URI.
        shards: The number of shards in the ledger.
        creates_target: Whether the target did not exist at the deployment, and no file had rows then.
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

    def uri_of(self, path: str) -> str:
        """Returns the full path of a file as valid Unicode."""
        return f"{self.origin}/{path}".encode(errors="backslashreplace").decode()

    def open_reader(self, content: BinaryIO, file: ListedFile) -> FileReader:
        uri = self.uri_of(file.path) if self.include_paths else None
        return open_reader(
            content, file.size, file.path, format=self.format, options=self.reader_options, path_column_value=uri
        )


def open_source(spec: StageSpec, producer: OutputProducer, wait: ClusterWait) -> LedgerInput:
    """Implements `StageSpec.open_source`."""
    options = FileOptions(**spec.source_options)
    source = FileSource(spec, options, open_file_store(options.origin), Target(spec, producer, wait))
    return LedgerInput(spec, source, options.poll_interval)


def create_target(admin: AdminClient, name: str, schema: pa.Schema) -> None:
    """Creates the target, unless a user or another worker has done so."""
    with suppress(TopicAlreadyExists):
        has_bytes = pa.binary() in schema.types  # Images often exceed the default limit.
        admin.create_topic(name, schema=schema, config={"max.message.bytes": MAX_ROW_BYTES} if has_bytes else None)


def sample_schema(store: FileStore, options: FileOptions, files: list[ListedFile]) -> pa.Schema | None:
    """Returns the schema for a new target, or None if none of the first files has rows. Raises `StoreError`."""
    samples: list[tuple[FileReader, pa.Table]] = []
    for file in files[:MAX_TRIED_SAMPLES]:
        # The source reports such a file when it reads it.
        with suppress(UnreadableFile, FileChanged), closing(store.open(file)) as content:
            reader = options.open_reader(content, file)
            for raw in reader.chunks() if file.size else ():
                if raw.num_rows:
                    samples.append((reader, raw))
                    break
        if len(samples) == SAMPLED_FILES:
            break
    with suppress(UnreadableFile):
        return propose_schema(samples) if samples else None
    return None


@dataclass(eq=False)
class _WaitingFile:
    """A file in the state "waiting".

    Attributes:
        found_in: The number of the poll that has found it, or of the last poll before it became waiting otherwise.
        listed: The version to read, or None until the next listing.
        failures: The number of reads that the store has failed.
    """

    shard: _FileShard
    path: str
    found_in: int
    listed: ListedFile | None = None
    failures: int = 0


@dataclass(eq=False)
class _FileShard:
    """The files of one shard.

    Attributes:
        entries: The entries after the steps so far and the changes in `unsaved`, by path.
        waiting: The waiting files, in the order of `found_in`.
        unsaved: The paths whose entries no step contains yet.
        listed_in: The number of the last poll whose listing has been applied, or 0.
        failed_files: The number of entries that need a person.
        open_letters: The number of dead letters that those stand for.
    """

    number: Shard
    entries: dict[str, FileEntry] = field(default_factory=dict)
    waiting: dict[str, _WaitingFile] = field(default_factory=dict)
    unsaved: set[str] = field(default_factory=set)
    listed_in: int = 0
    failed_files: int = 0
    open_letters: int = 0

    def count(self, entry: FileEntry, sign: int) -> None:
        """Adds an entry to the figures, or with -1 subtracts it."""
        self.failed_files += sign * (entry.reported_state in FAILED_STATES)
        self.open_letters += sign * (entry.open_rows + (entry.state in ("failed", "missing")))


class _Listing(NamedTuple):
    """A listing that runs on its own thread. The result has the files of each shard."""

    poll: int
    shards: list[_FileShard]
    started_s: float
    result: Future[dict[Shard, list[ListedFile]]]


class _Turn(NamedTuple):
    """The place of a file in the queue. It is void if the file has stopped waiting for that version."""

    due_s: float
    order: int
    file: _WaitingFile
    listed: ListedFile

    @property
    def is_void(self) -> bool:
        return self.file.listed is not self.listed


class _FileQueue:
    """The waiting files, in the order in which they become due."""

    def __init__(self) -> None:
        self._delayed: list[_Turn] = []  # A heap.
        self._due: deque[_Turn] = deque()
        self._order = itertools.count()

    @property
    def next_due_s(self) -> float:
        """The time at which the next delayed file becomes due."""
        return self._delayed[0].due_s if self._delayed else math.inf

    def add(self, file: _WaitingFile, due_s: float) -> None:
        assert file.listed is not None
        heapq.heappush(self._delayed, _Turn(due_s, next(self._order), file, file.listed))

    def has_due_file(self, now_s: float) -> bool:
        """Returns whether `take` has a result."""
        while self.next_due_s <= now_s:
            self._due.append(heapq.heappop(self._delayed))
        while self._due and self._due[0].is_void:
            self._due.popleft()
        return bool(self._due)

    def take(self) -> _Turn:
        return self._due.popleft()

    def upcoming(self, count: int) -> list[ListedFile]:
        return [turn.listed for turn in itertools.islice(self._due, count)]


@dataclass
class _Read:
    """The read in progress. `advancing_since_s` is infinite unless the source is waiting for its next rows."""

    turn: _Turn
    progress: Iterator[Progress]
    advancing_since_s: float = math.inf

    def advance(self) -> Progress | None:
        """Returns the next rows, or None at the end of the file."""
        self.advancing_since_s = time.monotonic()
        progress = next(self.progress, None)
        self.advancing_since_s = math.inf
        return progress


class FileSource:
    """Implements `Source`."""

    def __init__(self, spec: StageSpec, options: FileOptions, store: FileStore, target: Target) -> None:
        self._spec = spec
        self._options = options
        self._store = store
        self._target = target
        self._must_create_target = options.creates_target
        self._matches = compile_pattern(options.pattern).fullmatch
        self._shards: dict[Shard, _FileShard] = {}
        # The listings. A failed one is repeated before the next poll is due.
        self._poll = 0
        self._listing: _Listing | None = None
        self._listing_error = ""
        self._listing_failures = 0
        self._list_again_s: float | None = None
        # The waiting files.
        self._queue = _FileQueue()
        self._read: _Read | None = None
        self._read_errors: dict[_WaitingFile, str] = {}
        self._changing_since_s: dict[_WaitingFile, float] = {}  # In the order of the times.

    @property
    def problem(self) -> str:
        if self._listing_error:
            return f"{self._listing_error}. Check the store, and the access of the workers to it."
        listing = self._listing
        if listing is not None and time.monotonic() - listing.started_s > HANG_S and not listing.result.done():
            return f"The listing of {self._options.origin} has taken more than {HANG_S:g} s. Check the store."
        read = self._read
        if read is not None and time.monotonic() - read.advancing_since_s > HANG_S:
            uri = printable(self._options.uri_of(read.turn.listed.path))
            return f"A read of {uri} has taken more than {HANG_S:g} s. Check the store."
        # These copies are atomic, while the thread that reads may change the dicts.
        if errors := list(self._read_errors.items()):
            file, error = errors[0]
            return f"{error}. The other files do not wait for it. To omit it, run {self._omit_command(file.path)}."
        if changing := list(self._changing_since_s.items()):
            file, since_s = changing[0]
            if time.monotonic() - since_s > HANG_S:
                uri = printable(self._options.uri_of(file.path))
                return (
                    f"{uri} has kept changing for more than {HANG_S:g} s. The other files do not wait for it. Let its "
                    "writer use a temporary name, or exclude it with a pattern."
                )
        return ""

    def _omit_command(self, path: str) -> str:
        return f"'rayqueue ingest retry {shlex.quote(self._spec.label)} {printable(shlex.quote(path))} --rows none'"

    def close(self) -> None:
        self._read = None
        self._store.close()

    # Shards and their entries

    def acquire(self, shard: Shard, records: Mapping[bytes, bytes]) -> None:
        files = _FileShard(shard)
        self._shards[shard] = files
        requests = []
        for key, value in records.items():
            if key.startswith(FILE_PREFIX):
                entry = decode_file_entry(value)
                path = path_in(FILE_PREFIX, key)
                if entry.state == "done" and not entry.open_rows:  # This shortcut covers nearly all entries.
                    files.entries[path] = entry
                else:
                    self._set_entry(files, path, entry)
            else:
                requests.append((key, value))
        unfinished = list(files.unsaved)
        files.unsaved.clear()
        for key, value in requests:
            self.on_request(shard, key, value)
        for path in unfinished:
            entry = files.entries[path]
            if not entry.committed_rows and self._matches(path) is None:
                # The user has excluded the file. Without a version, it is read if a later pattern includes it.
                self._set_entry(files, path, FileEntry("done", retries=entry.retries))

    def release(self, shard: Shard) -> None:
        for file in self._shards.pop(shard).waiting.values():
            self._forget(file)

    def on_request(self, shard: Shard, key: bytes, value: bytes) -> None:
        files = self._shards[shard]
        path = path_in(RETRY_PREFIX, key)
        if not key.startswith(RETRY_PREFIX) or (entry := files.entries.get(path)) is None:
            return
        retried = entry.after(decode_retry_request(value))
        if retried is not entry:
            if path in files.waiting:
                self._forget_version(files.waiting[path])
            self._set_entry(files, path, retried)

    def _set_entry(self, files: _FileShard, path: str, entry: FileEntry) -> None:
        if (old := files.entries.get(path)) is not None:
            files.count(old, -1)
        files.count(entry, 1)
        files.entries[path] = entry
        files.unsaved.add(path)
        if entry.state != "waiting":
            if path in files.waiting:
                self._forget(files.waiting.pop(path))
        elif path not in files.waiting:
            files.waiting[path] = _WaitingFile(files, path, self._poll)

    def _forget(self, file: _WaitingFile) -> None:
        self._forget_version(file)
        self._changing_since_s.pop(file, None)

    def _note_change(self, file: _WaitingFile) -> None:
        self._forget_version(file)
        self._changing_since_s.setdefault(file, time.monotonic())

    def _forget_version(self, file: _WaitingFile) -> None:
        """Takes a file out of the queue, and ends its read."""
        file.listed = None
        self._read_errors.pop(file, None)
        if self._read is not None and self._read.turn.file is file:
            self._read = None

    def has_served(self, shard: Shard, poll: int) -> bool:
        files = self._shards[shard]
        oldest = next(iter(files.waiting.values()), None)
        return files.listed_in >= poll and (oldest is None or oldest.found_in > poll)

    def backlog(self, shard: Shard) -> Backlog:
        files = self._shards[shard]
        return Backlog(len(files.waiting) if files.listed_in else None, files.failed_files, files.open_letters)

    # Listings

    @property
    def is_polling(self) -> bool:
        return self._listing is not None

    def begin_poll(self, number: int) -> None:
        self._poll = number
        self._list(list(self._shards.values()))

    def _list(self, shards: list[_FileShard]) -> None:
        self._list_again_s = None
        result = start_thread(self._list_files, [files.number for files in shards])
        self._listing = _Listing(self._poll, shards, time.monotonic(), result)

    def _list_files(self, shards: list[Shard]) -> dict[Shard, list[ListedFile]]:
        """Runs on the thread of a listing."""
        count = self._options.shards
        found: dict[Shard, list[ListedFile]] = {shard: [] for shard in shards}

        def is_wanted(path: str) -> bool:
            return shard_of(path, count) in found and self._matches(path) is not None

        for file in self._store.list_files(is_wanted):
            found[shard_of(file.path, count)].append(file)
        return found

    def _check_listing(self, step: Step) -> None:
        now_s = time.monotonic()
        listing = self._listing
        if listing is None:
            if self._list_again_s is not None and now_s >= self._list_again_s:
                self._list(list(self._shards.values()))
            return
        if not listing.result.done():
            return
        self._listing = None
        try:
            found = listing.result.result()
        except StoreError as error:
            if not self._listing_error:
                log.warning("The source %r tries again. %s.", self._spec.label, error)
            self._listing_error = printable(str(error))
            self._list_again_s = now_s + retry_delay_s(RETRY_DELAY_S, self._listing_failures)
            self._listing_failures += 1
            return
        self._listing_error = ""
        self._listing_failures = 0
        to_read = []
        for files in listing.shards:
            if self._shards.get(files.number) is files:
                to_read += self._apply_listing(step, files, found[files.number])
                files.listed_in = listing.poll
        for listed, file in sorted(to_read, key=lambda pair: pair[0].path):
            if file.listed is not None:
                self._note_change(file)
            file.listed = listed
            self._queue.add(file, now_s + listed.settle_s)

    def _apply_listing(
        self, step: Step, files: _FileShard, found: list[ListedFile]
    ) -> list[tuple[ListedFile, _WaitingFile]]:
        """Changes the entries, and returns the waiting files that have a new version."""
        to_read = []
        vanished = set(files.waiting)
        for listed in found:
            path = listed.path
            entry = files.entries.get(path)
            if entry is not None and entry.version == listed.version and entry.state != "waiting":
                continue
            if (changed := _after_listing(entry, listed)) is not entry:
                self._set_entry(files, path, changed)
            if (file := files.waiting.get(path)) is not None:
                vanished.discard(path)
                if file.listed is None or file.listed.version != listed.version:
                    to_read.append((listed, file))
        for path in sorted(vanished):
            # A read in progress ends with its own error, unless it has the file open and can finish it.
            if self._read is None or self._read.turn.file is not files.waiting[path]:
                self._set_entry(files, path, replace(files.entries[path], state="missing", version="", error=_MISSING))
                self._add_letter(step, files, path, _MISSING)
        return to_read

    # Reading

    def read(self, step: Step, timeout_s: float) -> float:
        waited_s = 0.0
        try:
            self._check_listing(step)
            if not self._has_work():
                waited_s = self._wait(timeout_s)
                self._check_listing(step)
            deadline_s = time.monotonic() + MAX_STEP_S
            while not step.is_full and time.monotonic() < deadline_s and self._has_work():
                self._advance(step)
        finally:
            self._save(step)
        return waited_s

    def _save(self, step: Step) -> None:
        for files in self._shards.values():
            for path in files.unsaved:
                step.set_entry(files.number, path_key(FILE_PREFIX, path), msgspec.json.encode(files.entries[path]))
            files.unsaved.clear()

    def _has_work(self) -> bool:
        """Returns whether a read is in progress or can start. None starts while the store fails to list the files."""
        if self._read is not None:
            return True
        return self._queue.has_due_file(time.monotonic()) and not self._listing_error

    def _wait(self, timeout_s: float) -> float:
        started_s = time.monotonic()
        timeout_s = max(0.0, min(timeout_s, self._queue.next_due_s - started_s))
        if self._listing is None:
            time.sleep(timeout_s)
        else:
            wait([self._listing.result], timeout_s)
        return time.monotonic() - started_s

    def _advance(self, step: Step) -> None:
        """Adds the next rows of the current file or of the next one to a step."""
        if self._read is None:
            turn = self._queue.take()
            self._read = _Read(turn, self._read_file(turn))
        file = self._read.turn.file
        files = file.shard
        entry = files.entries[file.path]
        try:
            progress = self._read.advance()
        except FileChanged:
            self._note_change(file)
            self._list_again_s = self._list_again_s or time.monotonic() + RETRY_DELAY_S
        except StoreError as error:
            self._read = None
            self._read_errors[file] = printable(str(error))
            self._queue.add(file, time.monotonic() + retry_delay_s(RETRY_DELAY_S, file.failures))
            file.failures += 1
        except (UnreadableFile, SchemaMismatch) as error:
            self._stop_without_letters(file, str(error))
            self._set_entry(files, file.path, replace(entry, state="failed", error=error_text(str(error))))
            self._add_letter(step, files, file.path, str(error))
        except InputFailed as error:
            self._set_entry(files, file.path, replace(entry, error=error_text(f"{error.failure.reason}.")))
            raise
        else:
            if progress is None:
                error_of_rows = entry.error if entry.failed_rows else ""
                self._set_entry(files, file.path, replace(entry, state="done", error=error_of_rows))
            elif progress.entry is not entry:
                self._add_progress(step, file, progress)

    def _read_file(self, turn: _Turn) -> Iterator[Progress]:
        listed = turn.listed
        entry = turn.file.shard.entries[listed.path]
        upcoming = self._queue.upcoming(PREFETCHED_FILES)
        with closing(self._store.open(listed, upcoming)) as content:
            if not listed.size and not entry.rows:  # This also covers the markers of directories in a bucket.
                return
            reader = self._options.open_reader(content, listed)
            if self._must_create_target and not self._create_target([listed, *upcoming]):
                if any(raw.num_rows for raw in reader.chunks()):
                    raise UnreadableFile("Its rows have no columns from which the source could create the target.")
                return
            yield from read_file(entry, reader, self._target, self._options.uri_of(listed.path))

    def _create_target(self, files: list[ListedFile]) -> bool:
        """Returns whether the target exists now. Another worker may have created it first."""
        schema = sample_schema(self._store, self._options, files)
        if schema is not None:
            self._target.administer(lambda admin: create_target(admin, self._target.name, schema))
            self._must_create_target = False
        return schema is not None

    def _add_progress(self, step: Step, file: _WaitingFile, progress: Progress) -> None:
        files = file.shard
        if progress.failed is not None:
            self._stop_without_letters(file, progress.entry.error)
            self._add_letter(step, files, file.path, progress.entry.error, progress.failed)
        for rows in progress.rows:
            step.add_rows(files.number, rows)
        if progress.rows:
            self._read_errors.pop(file, None)
            self._changing_since_s.pop(file, None)
        self._set_entry(files, file.path, progress.entry)

    def _stop_without_letters(self, file: _WaitingFile, error: str) -> None:
        """Raises `InputFailed` unless the source has a dead-letter topic. The next deployment tries the file again."""
        if self._spec.dead_letter_topic is not None:
            return
        self._set_entry(file.shard, file.path, replace(file.shard.entries[file.path], error=error_text(error)))
        reason = f"Failed to read {printable(self._options.uri_of(file.path))}. {error_text(error).rstrip('.')}"
        advice = (
            "Repair the file, change the topic, or omit the rest of the file with "
            f"{self._omit_command(file.path)}. Then deploy the source again. With a dead_letter_topic, a source "
            "continues after such a failure."
        )
        raise InputFailed(CallFailed.of_deployment(reason, advice))

    def _add_letter(self, step: Step, files: _FileShard, path: str, error: str, row: FailedRow | None = None) -> None:
        """Adds the dead letter of a row, or else that of the rest of a file."""
        if self._spec.dead_letter_topic is None:
            return
        number = files.entries[path].rows if row is None else row.number
        failure = Failure(self._spec.group_id, self._options.uri_of(path), None, number + 1, 1, error_text(error))
        content: RecordContent | str = "The letter stands for the rest of the file."
        if row is not None:
            content = RecordContent(path_key(b"", path), row.content, [])
        step.add_letter(files.number, self._target.build_letter(failure, content), records=int(row is not None))


def shard_of(path: str, shards: int) -> Shard:
    """Returns the shard of a file. Existing ledgers depend on this function."""
    return zlib.crc32(path.encode(errors="surrogateescape")) % shards


def _after_listing(entry: FileEntry | None, listed: ListedFile) -> FileEntry:
    """Returns the entry of a listed file, or the same object if it does not change."""
    if entry is None:
        return FileEntry("waiting", listed.version, size=listed.size)
    if entry.version == listed.version:
        return entry
    current = replace(entry, version=listed.version, size=listed.size)
    if entry.state == "waiting":
        return replace(current, error=_CHANGING if entry.version else "")
    if entry.state == "missing" or not entry.committed_rows:
        return replace(current, state="waiting", error="", omits_failed_rows=False)
    if entry.state == "done":
        return replace(current, state="changed", read_version=entry.version, error=_CHANGED)
    if entry.state == "changed" and entry.read_version == listed.version:
        return replace(current, state="done", read_version="", error="")
    return current
