"""The documents of a simulated source with `track_changes`. The target must follow them, and lose none that exists."""

from __future__ import annotations

import io
import itertools
from collections.abc import Callable, Iterator, Mapping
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
    decode_file_entry,
    path_key,
    shard_of,
)
from rayqueue.pipelines.sources.files import source, stores
from rayqueue.pipelines.sources.files.stores import FileChanged, FileStatus, ListedFile, StoreError
from tests.pipelines.sources.simulation.checker import Checker, place_of
from tests.pipelines.sources.simulation.cluster import Cluster
from tests.pipelines.sources.simulation.world import Row, Target, World
from tests.simulation.framework import Injected

PATHS = ("a", "b", "c", "d/a", "d/b", "d/m/a", "d/m/x/a", "e/a", "e/x/m/a")
MOUNT_POINTS = ("", "d/", "d/m/", "e/", "e/x/m/")


class Documents:
    """Implements the simulation's `Origin`, and `FileStore`. The content of a document is its path and a number."""

    name = "document-sources"

    def __init__(self, world: World, cluster: Cluster, checker: Checker) -> None:
        self._world = world
        self._cluster = cluster
        self._checker = checker
        self._numbers = itertools.count(1)
        self._contents: dict[str, Row] = {}
        self._changed_at = dict.fromkeys(PATHS, 0)
        self._removed_at = dict.fromkeys(PATHS, 0)
        self._requests = dict.fromkeys(PATHS, 0)
        self._mount_points = world.random.sample(MOUNT_POINTS, 3)
        self._has_table = world.random.random() < 0.8
        self._unmounted: list[str] = []
        self._target: dict[str, Row] = {}
        checker.add_row = self._add_record

    def patches(self) -> list[Any]:
        return [self._world.virtual_time(source), patch.object(stores, "SETTLE_S", self._world.random.choice((0, 0.1)))]

    def open_source(self) -> source.FileSource:
        options = source.FileOptions("", "binary", "**", {}, False, False, 0.0, self._world.shards, track_changes=True)
        return source.FileSource(self._world.spec, options, self, Target(self._world, "record"))

    # The store

    def _is_visible(self, path: str) -> bool:
        return path in self._contents and not path.startswith(tuple(self._unmounted))

    def list_files(self, is_wanted: Callable[[str], bool], prefix: str = "") -> Iterator[ListedFile]:
        if self._world.strikes("failed polls"):
            raise StoreError("The listing has failed")
        for path, content in self._contents.items():
            if self._is_visible(path) and is_wanted(path) and not self._world.strikes("partial listings"):
                yield ListedFile(path, str(self._changed_at[path]), len(content), stores.SETTLE_S)

    def look_up(self, path: str) -> FileStatus | None:
        if self._world.strikes("failed reads"):
            raise StoreError("The lookup has failed")
        return FileStatus(str(self._changed_at[path])) if self._is_visible(path) else None

    def mount_table(self) -> Mapping[str, str]:
        mounted = [point for point in self._mount_points if not point.startswith(tuple(self._unmounted))]
        return {"": "ext4 / /", **{point: f"nfs / /docs/{point}" for point in mounted}} if self._has_table else {}

    def mount_of(self, directory: str, table: Mapping[str, str]) -> str:
        """Without the table, it misses every mount, as if all were bind mounts."""
        return table[max(filter(f"{directory}/".startswith, table), key=len)] if table else ""

    def open(self, file: ListedFile, upcoming: object = None) -> io.BytesIO:
        if self.look_up(file.path) != FileStatus(file.version):
            raise FileChanged
        return io.BytesIO(self._contents[file.path])

    # The writers and the operator

    def produce(self) -> None:
        random = self._world.random
        for path in random.sample(PATHS, 3):
            number = self._changed_at[path] = next(self._numbers)
            change = random.choice(("write", "touch", "empty", "delete")) if path in self._contents else "write"
            self._world.trace.add("writer", f"{change} {path} at {number}")
            if change == "write":
                self._contents[path] = self._world.new_row(path, number)
            elif change != "touch":
                self._removed_at[path] = number
                self._contents[path] = b""
                if change == "delete":
                    del self._contents[path]

    def faults(self) -> dict[str, Callable[[], Injected | None]]:
        return {"missing mount": self._unmount, **self._world.faults("partial listings")}

    def _unmount(self) -> Injected:
        directory = self._world.random.choice(self._mount_points)
        self._unmounted.append(directory)
        return Injected(f"unmounted {directory!r}", partial(self._unmounted.remove, directory))

    def retry_failures(self) -> None:
        for path in PATHS:
            entry = self._entry(path)
            if entry.state in FAILED_STATES:
                self._requests[path] += 1
                request = msgspec.json.encode(RetryRequest(entry.retries + 1, "missing", path not in self._contents))
                self._cluster.write_request(shard_of(path, self._world.shards), path_key(RETRY_PREFIX, path), request)

    # Invariants

    def _entry(self, path: str) -> FileEntry:
        value = self._checker.entries.get(path_key(FILE_PREFIX, path))
        return FileEntry("done") if value is None else decode_file_entry(value)

    def _add_record(self, row: Row, partition: int | None) -> None:
        if row.startswith(b"/"):  # A tombstone has only its key.
            path = row[1:].decode()
            assert path in self._target, f"duplicate: the tombstone of {path}"
            _, number = place_of(self._target.pop(path))
            assert self._removed_at[path] > number, f"wrong deletion: {path}"
        else:
            path, number = place_of(row)
            assert number > max(self._checker.rows[path], default=0), f"duplicate: {row!r}"
            self._target[path] = row
        self._checker.rows[path].append(number)

    def check(self) -> None:
        for path in PATHS:
            assert bool(self._entry(path).digest) == (path in self._target), f"wrong entry: {path}"
        failed_files = sum(self._entry(path).reported_state in FAILED_STATES for path in PATHS)
        assert self._checker.total("failed_files") == failed_files, "wrong figures: failed_files"

    def expect_catch_up(self, shard: int) -> Callable[[], None]:
        # A listing can omit a document that exists, so a poll promises only the deletions.
        deleted = [path for path in PATHS if path not in self._contents and shard_of(path, self._world.shards) == shard]
        before = {path: self._changed_at[path] for path in deleted}

        def check() -> None:
            for path in deleted:
                if before[path] == self._changed_at[path] and path in self._target and not self._requests[path]:
                    assert self._entry(path).state == "missing", f"early catch-up: {path}"

        return check

    def unfinished(self) -> list[object]:
        return [
            (path, self._entry(path))
            for path in PATHS
            if self._target.get(path, b"") != self._contents.get(path, b"") or self._entry(path).state != "done"
        ]
