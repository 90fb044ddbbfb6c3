"""The store of a simulated file source, its writers and its operator, and the invariants of its entries."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from unittest.mock import patch

import msgspec

from rayqueue.admin.ledgers import FAILED_STATES
from rayqueue.common.protocol.ledger import (
    FILE_PREFIX,
    RETRY_PREFIX,
    FileEntry,
    RetryRequest,
    RetryRows,
    decode_file_entry,
    path_key,
    shard_of,
)
from rayqueue.pipelines.sources.files import source
from rayqueue.pipelines.sources.files.stores import FileChanged, FileStatus, ListedFile, StoreError
from rayqueue.pipelines.sources.formats import records, streams
from tests.pipelines.sources.simulation.checker import Checker
from tests.pipelines.sources.simulation.cluster import Cluster
from tests.pipelines.sources.simulation.world import Row, Target, World
from tests.simulation.framework import Injected

CHUNK_BYTES = 24


@dataclass(eq=False)
class File:
    """A text file.

    Attributes:
        origins: The name in its rows. Each replacement of the content adds another one.
        stored_version: The highest version that its entry has had.
        requests: The number of its last retry request.
        moves: How often it has been moved away.
        is_omitted: Whether the operator has given up its remaining rows.
        unwritten: The number of bytes at its end that a stalled writer has not written yet.
    """

    path: str
    origins: list[str]
    rows: list[Row] = field(default_factory=list)
    version: int = 0
    stored_version: int = 0
    requests: int = 0
    moves: int = 0
    exists: bool = True
    is_omitted: bool = False
    unwritten: int = 0

    @property
    def inode(self) -> int:
        return int(self.path.removeprefix("f")) + 1

    @property
    def content(self) -> bytes:
        whole = b"".join(row + b"\n" for row in self.rows)
        return whole[: len(whole) - self.unwritten]


class _OpenFile(io.BytesIO):
    def __init__(self, world: World, file: File, version: str) -> None:
        super().__init__(file.content)
        self._world = world
        self._file = file
        self._version = version

    def read(self, size: int | None = -1) -> bytes:
        if not self._file.exists or str(self._file.version) != self._version:
            raise FileChanged
        if self._world.strikes("failed reads"):
            raise StoreError("The read has failed")
        return super().read(size)


class Files:
    """Implements the simulation's `Origin`, and `FileStore`."""

    name = "file-sources"
    allows_overwrites = False

    def __init__(self, world: World, cluster: Cluster, checker: Checker) -> None:
        self._world = world
        self._cluster = cluster
        self._checker = checker
        self._files: dict[str, File] = {}
        self._settle_s = world.random.choice((0.0, 0.1))

    def patches(self) -> list[Any]:
        return [
            self._world.virtual_time(source),
            self._world.worker_ids(source),
            patch.object(streams, "BLOCK_BYTES", CHUNK_BYTES),
            patch.object(records, "_WINDOW_BYTES", CHUNK_BYTES),
        ]

    def open_source(self) -> source.FileSource:
        options = source.FileOptions(
            "store", "text", "**", {}, False, False, 0.0, self._world.shards, allow_overwrites=self.allows_overwrites
        )
        return source.FileSource(self._world.spec, options, self, Target(self._world, "record"))

    # The store

    def list_files(self, is_wanted: Callable[[str], bool], prefix: str = "") -> Iterator[ListedFile]:
        if self._world.strikes("failed polls"):
            raise StoreError("The listing has failed")
        for file in self._files.values():
            if file.exists and is_wanted(file.path):
                size = len(file.content)
                yield ListedFile(file.path, str(file.version), size, self._settle_s, 0.0, inode=file.inode)

    def look_up(self, path: str) -> FileStatus | None:
        file = self._files[path]
        return FileStatus(str(file.version), file.inode) if file.exists else None

    def open(self, file: ListedFile, upcoming: Iterable[ListedFile] = ()) -> _OpenFile:
        return _OpenFile(self._world, self._files[file.path], file.version)

    # The writers and the operator

    def produce(self) -> None:
        path = f"f{len(self._files)}"
        self._files[path] = File(path, [path])
        self._append(self._files[path])

    def faults(self) -> dict[str, Callable[[], Injected | None]]:
        return {
            "appended file": partial(self._with_recent_file, self._append),
            "touched file": partial(self._with_recent_file, self._touch),
            "stalled writer": partial(self._with_recent_file, self._stall),
            "replaced file": partial(self._with_recent_file, self._replace),
            "vanished file": partial(self._with_recent_file, self._hide),
            "needless retry": partial(self._with_recent_file, self._retry),
        }

    def _with_recent_file(self, change: Callable[[File], Injected]) -> Injected:
        return change(self._world.random.choice(list(self._files.values())[-3:]))

    def _append(self, file: File) -> Injected:
        for _ in range(self._world.random.randint(1, 12)):
            file.rows.append(self._world.new_row(file.origins[-1], len(file.rows)))
        file.version += 1
        return Injected(f"appended to {file.path}")

    def _touch(self, file: File) -> Injected:
        file.version += 1
        return Injected(f"touched {file.path}")

    def _stall(self, file: File) -> Injected:
        def finish() -> None:
            file.unwritten = 0
            file.version += 1

        self._append(file)
        file.unwritten = 2
        return Injected(f"stalled within a row of {file.path}", finish)

    def _replace(self, file: File) -> Injected:
        file.origins.append(f"{file.path}v{file.version}")
        file.rows = [f"{file.origins[-1]}:{number}".encode() for number in range(len(file.rows))]
        file.version += 1
        return Injected(f"replaced {file.path}")

    def _hide(self, file: File) -> Injected:
        file.exists = False
        file.moves += 1
        return Injected(f"moved {file.path} away", partial(setattr, file, "exists", True))

    def _retry(self, file: File, rows: RetryRows = "missing") -> Injected:
        if (entry := self._entry(file)) is not None and entry.retries == file.requests:
            file.requests += 1
            request = msgspec.json.encode(RetryRequest(file.requests, rows))
            self._cluster.write_request(self._shard(file), path_key(RETRY_PREFIX, file.path), request)
        return Injected(f"retried {file.path}")

    def retry_failures(self) -> None:
        for file in self._files.values():
            has_old_rows = any(self._checker.rows[origin] for origin in file.origins[:-1])
            if has_old_rows and "rows='none'" in self._entry(file).error:  # The operator follows that advice.
                file.is_omitted = True
                self._retry(file, "none")
            elif self._state(file) == "failed":  # A file that was touched, appended to or moved needs no request.
                self._retry(file)

    # Invariants

    def _shard(self, file: File) -> int:
        return shard_of(file.path, self._world.shards)

    def _entry(self, file: File) -> FileEntry | None:
        value = self._checker.entries.get(path_key(FILE_PREFIX, file.path))
        return None if value is None else decode_file_entry(value)

    def _state(self, file: File) -> str:
        entry = self._entry(file)
        return "unknown" if entry is None else entry.reported_state

    def check(self) -> None:
        checker = self._checker
        failed_files = 0
        for file in self._files.values():
            entry = self._entry(file) or FileEntry("waiting")
            has_returned = entry.former and (entry.is_unidentified or entry == entry.forgotten())
            position = entry.former[-1] if has_returned else entry
            written = [checker.rows[origin] for origin in file.origins if checker.rows[origin]]
            if self.allows_overwrites:  # The entry counts only the rows of the last version that has been read.
                written = written[-1:] if position.committed_rows else []
                assert entry.state != "changed", f"unread version: {file.path}"
            assert len(written) <= 1, f"mixed versions: {file.path}"
            counted = [number for number in range(position.rows) if number not in position.failed_rows]
            assert sorted(written[0] if written else []) == counted, f"wrong entry: {file.path} has {written}, {entry}"
            version = int(entry.version or file.stored_version)
            assert version >= file.stored_version, f"stale listing: {file.path} returns to {entry}"
            file.stored_version = version
            # A file that vanished while it was settling is done without a version, and is read when it returns.
            if entry.state == "done" and entry.version == str(file.version) and not file.is_omitted:
                assert all(map(checker.has_or_reports, file.rows)), f"lost row: {file.path} is done"
            failed_files += entry.reported_state in FAILED_STATES
        letters = list(filter(None, checker.letters))
        assert len(set(letters)) == len(letters), f"duplicate: the letters {letters}"
        assert checker.total("failed_files") == failed_files, "wrong figures: failed_files"
        assert checker.total("records_in") == checker.processed_rows, "wrong figures: records_in"

    def expect_catch_up(self, shard: int) -> Callable[[], None]:
        # A file that is changed, moved or retried meanwhile can be waiting again.
        files = [file for file in self._files.values() if self._shard(file) == shard and file.exists]
        before = [(file, file.version, file.requests, file.moves) for file in files]

        def check() -> None:
            for file in files:
                if (file, file.version, file.requests, file.moves) in before:
                    assert self._state(file) not in ("unknown", "waiting"), f"early catch-up: {file.path}"

        return check

    def _is_finished(self, file: File) -> bool:
        return self._state(file) == "done" and (file.is_omitted or all(map(self._checker.has, file.rows)))

    def unfinished(self) -> list[object]:
        return [(file.path, self._entry(file)) for file in self._files.values() if not self._is_finished(file)]


class OverwrittenFiles(Files):
    """Files of a source with `allow_overwrites`. Their writers replace them all the time, also during a read."""

    name = "overwritten-file-sources"
    allows_overwrites = True

    def produce(self) -> None:
        if len(self._files) < 2:
            super().produce()
        else:
            self._with_recent_file(self._replace)

    def open(self, file: ListedFile, upcoming: Iterable[ListedFile] = ()) -> _OpenFile:
        if self._world.strikes("replacements during reads"):
            self._world.within(0.05, self._replace, self._files[file.path])
        return super().open(file, upcoming)

    def faults(self) -> dict[str, Callable[[], Injected | None]]:
        return {**super().faults(), **self._world.faults("replacements during reads")}

    def _replace(self, file: File) -> Injected:
        file.rows = [b""] * self._world.random.randint(1, 12)  # The new version can be shorter or longer.
        return super()._replace(file)
