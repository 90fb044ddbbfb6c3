"""A directory and a bucket whose files are moved, rotated, copied, replaced and deleted while a source reads them.

A row may be in the target once for each file that has had it. In the end, each file has all of its rows there or is
reported. The operator decides about a reported file only if it is no copy, because copies cannot be told apart.
"""

from __future__ import annotations

import io
import itertools
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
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
    decode_file_entry,
    path_in,
    path_key,
    shard_of,
)
from rayqueue.pipelines.sources.files import moves, source, state
from rayqueue.pipelines.sources.files.stores import FileChanged, FileStatus, ListedFile, StoreError
from rayqueue.pipelines.sources.formats import records, streams
from tests.pipelines.sources.simulation.checker import Checker, place_of
from tests.pipelines.sources.simulation.cluster import Cluster
from tests.pipelines.sources.simulation.files import CHUNK_BYTES
from tests.pipelines.sources.simulation.simulation import FAULTS_S
from tests.pipelines.sources.simulation.world import Row, Target, World
from tests.simulation.framework import Injected

MAX_DELETION_DELAY_S = 0.4


@dataclass(eq=False)
class Node:
    """The content of a file. Hard links share one.

    Attributes:
        origin: The name in its rows.
        written: A number that increases with each write. It stands for the modification time.
        has_twin: Whether another file has had the same rows. It is never deleted, which would make the other a move.
        is_rewritten: Whether it has taken the place of a file with its rows, and the source has not stored that yet.
        last_copy: The file that has received its rows when it was truncated.
    """

    origin: str
    inode: int
    born_ns: int
    rows: list[Row] = field(default_factory=list)
    written: int = 0
    modified_ms: int = 0
    moved_s: float = -1.0
    left_paths: set[str] = field(default_factory=set)
    has_twin: bool = False
    is_rewritten: bool = False
    last_copy: Node | None = None

    @property
    def content(self) -> bytes:
        return b"".join(row + b"\n" for row in self.rows)


class _OpenFile(io.BytesIO):
    def __init__(self, content: bytes, check: Callable[[], None]) -> None:
        super().__init__(content)
        self._check = check

    def read(self, size: int | None = -1) -> bytes:
        self._check()
        return super().read(size)


class MovedFiles:
    """Implements the simulation's `Origin`, and the `FileStore` of a directory. It reuses each free inode at once."""

    name = "moved-file-sources"
    origin = "store"

    def __init__(self, world: World, cluster: Cluster, checker: Checker) -> None:
        self._world = world
        self._cluster = cluster
        self._checker = checker
        self._nodes: dict[str, Node] = {}
        self._numbers = itertools.count(1)
        self._allowed: Counter[Row] = Counter()
        self._written: Counter[Row] = Counter()
        self._requests: Counter[str] = Counter()
        self._earlier_paths: dict[Node, str] = {}
        self._used_paths: set[str] = set()
        self._change_count = 0
        self._settle_s = world.random.choice((0.0, 0.1))
        self._has_birth_times = world.random.random() < 0.5
        checker.add_row = self._add_row

    def patches(self) -> list[Any]:
        return [
            self._world.virtual_time(source),
            self._world.worker_ids(source),
            patch.object(streams, "BLOCK_BYTES", CHUNK_BYTES),
            patch.object(records, "_WINDOW_BYTES", CHUNK_BYTES),
            patch.multiple(moves, COPY_WAIT_S=MAX_DELETION_DELAY_S + 0.1, MAX_CLOCK_SKEW_MS=1),
            patch.object(state, "NOTICE_S", 2.0),
            patch(
                "rayqueue.pipelines.sources.files.inquiries.MAX_RECORD_BYTES", self._world.random.choice((40, 1 << 18))
            ),
        ]

    def open_source(self) -> source.FileSource:
        options = source.FileOptions(self.origin, "text", "**", {}, False, False, 0.0, self._world.shards)
        return source.FileSource(self._world.spec, options, self, Target(self._world, "record"))

    # The store

    def _describe(self, path: str, node: Node) -> ListedFile:
        version = f"{len(node.content)}-{node.written}"
        return ListedFile(path, version, len(node.content), self._settle_s, 0.0, inode=node.inode)

    def list_files(self, is_wanted: Callable[[str], bool], prefix: str = "") -> Iterator[ListedFile]:
        if self._world.strikes("failed polls"):
            raise StoreError("The listing has failed")
        for path, node in self._nodes.items():
            # A listing is not atomic, so it can miss a file at both of its paths.
            is_missed = self._world.now_s < node.moved_s + 0.1 and self._world.random.random() < 0.3
            if is_wanted(path) and not is_missed:
                yield self._describe(path, node)

    def look_up(self, path: str) -> FileStatus | None:
        if (node := self._nodes.get(path)) is None:
            return None
        listed = self._describe(path, node)
        born_ns = node.born_ns if self._has_birth_times and listed.inode else 0
        return FileStatus(listed.version, listed.inode, born_ns, listed.modified_ms)

    def open(self, file: ListedFile, upcoming: object = None) -> _OpenFile:
        if (node := self._nodes.get(file.path)) is None:
            raise FileChanged
        if self._world.strikes("moves during reads") and self._world.now_s < FAULTS_S:
            self._world.within(0.05, self._change_a_file, "moved file", self._changes()["moved file"], file.path)
        return _OpenFile(node.content, partial(self._check_read, file, node))

    def _check_read(self, file: ListedFile, node: Node) -> None:
        """An open file stays readable after a move."""
        now = self._describe(file.path, node)
        if (now.version, now.inode) != (file.version, file.inode):
            raise FileChanged
        if self._world.strikes("failed reads"):
            raise StoreError("The read has failed")

    # The writers

    def _new_node(self, origin: str = "", rows: list[Row] | None = None) -> Node:
        used = {node.inode for node in self._nodes.values()}
        number = next(self._numbers)
        inode = next(inode for inode in itertools.count(1) if inode not in used)
        return Node(origin or f"f{number}", inode, number, list(rows or ()), number, round(1000 * self._world.now_s))

    def _write(self, path: str) -> None:
        self._nodes[path] = self._new_node()
        self._append(path)

    def _new_path(self, path: str) -> str:
        name = path.rpartition("/")[2] if self._world.random.random() < 0.7 else f"n{next(self._numbers)}"
        return f"d{next(self._numbers)}/{name}"

    def produce(self) -> None:
        """Adds a file, or causes one of the faults, so that most runs have many moves."""
        if len(self._nodes) < 3 or self._world.random.random() < 0.3:
            self._write(f"in/f{next(self._numbers)}")
        else:
            self._change_a_file(*self._world.random.choice(list(self._changes().items())))

    def _changes(self) -> dict[str, Callable[[str], object]]:
        return {
            "appended file": self._append,
            "moved file": lambda path: self._move(path, self._new_path(path)),
            "file that moves back": self._move_back,
            "moved directory": self._move_directory,
            "rotated log": self._rotate,
            "copied and truncated log": self._copy_and_truncate,
            "swapped names": self._swap,
            "copied file": self._copy,
            "hard link": self._link,
            "replaced file": self._replace,
            "rewritten file": self._rewrite,
            "deleted file": self._delete,
        }

    def faults(self) -> dict[str, Callable[[], Injected | None]]:
        changes = {kind: partial(self._change_a_file, kind, change) for kind, change in self._changes().items()}
        return {**changes, **self._world.faults("moves during reads")}

    def _change_a_file(self, kind: str, change: Callable[[str], object], prefix: str = "") -> Injected | None:
        paths = [path for path in self._nodes if path.startswith(prefix) and self._may_change(path)]
        if not paths:
            return None
        path = self._world.random.choice(paths[-4:])
        self._change_count += 1
        self._used_paths.update(self._nodes)
        change(path)
        self._world.trace.add("files", f"{kind} {path}: { {p: (n.origin, n.inode) for p, n in self._nodes.items()} }")
        return Injected(f"{kind} {path}")

    def _may_change(self, path: str) -> bool:
        """Neither the path nor the inode would identify a file that is both rewritten and moved."""
        node = self._nodes[path]
        node.is_rewritten &= not self._is_identified(path)
        return not node.is_rewritten and not (node.last_copy and node.last_copy.is_rewritten)

    def _is_identified(self, path: str) -> bool:
        entry, now = self._entry(path), self._describe(path, self._nodes[path])
        is_current = (entry.inode, entry.version) == (now.inode, now.version)
        return is_current and not entry.is_unidentified and not entry.has_left and not entry.is_held

    def _append(self, path: str) -> None:
        node = self._nodes[path]
        origin = f"f{next(self._numbers)}" if node.has_twin else node.origin
        for _ in range(self._world.random.randint(1, 12)):
            node.rows.append(self._world.new_row(origin, len(node.rows)))
            self._allowed[node.rows[-1]] += list(self._nodes.values()).count(node)
        node.written = next(self._numbers)

    def _move(self, path: str, new_path: str) -> None:
        node = self._nodes.pop(path)
        self._earlier_paths[node] = path
        node.moved_s = self._world.now_s
        node.left_paths.add(path)
        self._nodes[new_path] = node

    def _move_back(self, path: str) -> None:
        if (earlier := self._earlier_paths.get(self._nodes[path], path)) not in self._nodes:
            self._move(path, earlier)

    def _move_directory(self, path: str) -> None:
        old, new = path.rpartition("/")[0], f"d{next(self._numbers)}"
        for one in [one for one in self._nodes if one.startswith(f"{old}/") and self._may_change(one)]:
            self._move(one, new + one.removeprefix(old))

    def _rotate(self, path: str) -> None:
        path = path.partition(".")[0]
        names = [name for name in (path, f"{path}.1", f"{path}.2") if name in self._nodes]
        if path not in names or not all(self._may_change(name) and not self._nodes[name].has_twin for name in names):
            return
        self._append(path)
        if f"{path}.1" in names:
            self._move(f"{path}.1", f"{path}.2")
        self._move(path, f"{path}.1")
        self._write(path)

    def _copy_and_truncate(self, path: str) -> None:
        log = self._nodes[path]
        # A copy that gets both the path and the inode of a deleted file counts as a change of that file.
        is_first_rotation = "." not in path and f"{path}.1" not in self._used_paths
        if not is_first_rotation or log.has_twin or path in log.left_paths or not self._is_identified(path):
            return
        self._append(path)
        self._nodes[f"{path}.1"] = log.last_copy = self._new_node(log.origin, log.rows)
        log.last_copy.is_rewritten = True
        log.origin, log.rows = f"f{next(self._numbers)}", []
        self._append(path)

    def _swap(self, path: str) -> None:
        other = self._world.random.choice(list(self._nodes))
        if self._may_change(other):
            self._nodes[path].left_paths.add(path)
            self._nodes[other].left_paths.add(other)
            self._nodes[path], self._nodes[other] = self._nodes[other], self._nodes[path]

    def _add_twin(self, path: str, twin: Node) -> None:
        self._nodes[path].has_twin = twin.has_twin = True
        self._allowed.update(twin.rows)
        self._nodes[self._new_path(path)] = twin

    def _copy(self, path: str) -> None:
        self._add_twin(path, self._new_node(self._nodes[path].origin, self._nodes[path].rows))

    def _link(self, path: str) -> None:
        self._add_twin(path, self._nodes[path])

    def _replace(self, path: str) -> None:
        if not self._nodes[path].has_twin:
            self._write(path)

    def _rewrite(self, path: str) -> None:
        """Saves a longer version under a temporary name, and renames it."""
        old = self._nodes[path]
        # The entry at a path to which the file has returned may be from its first visit.
        if not old.has_twin and path not in old.left_paths and self._is_identified(path):
            self._nodes[path] = self._new_node(old.origin, old.rows)
            self._nodes[path].is_rewritten = True
            self._append(path)

    def _delete(self, path: str) -> None:
        if not self._nodes[path].has_twin:
            del self._nodes[path]

    # The operator

    def retry_failures(self) -> None:
        """A request names a path, so the operator waits until the files have stopped moving."""
        for path, entry in self._entries().items() if self._world.now_s > FAULTS_S + MAX_DELETION_DELAY_S else ():
            node = self._nodes.get(path)
            if entry.reported_state not in FAILED_STATES or entry.retries != self._requests[path]:
                continue
            if node is None or entry.has_left or moves.mark_of(self._describe(path, node)) != entry.mark:
                continue
            if entry.reported_state == "failed":
                self._retry(path, "missing")
            elif entry.reported_state in ("held", "changed") and not node.has_twin:
                is_known = any(self._written[row] or row in self._checker.letters for row in node.rows)
                assert entry.is_held or not any(map(self._written.get, node.rows)), f"not followed: {path}"
                self._retry(path, "missing" if is_known and entry.is_held else "all")

    def _retry(self, path: str, rows: Any) -> None:
        self._requests[path] += 1
        request = msgspec.json.encode(RetryRequest(self._requests[path], rows))
        self._cluster.write_request(shard_of(path, self._world.shards), path_key(RETRY_PREFIX, path), request)

    # Invariants

    def _add_row(self, row: Row, partition: int | None) -> None:
        self._written[row] += 1
        assert self._written[row] <= self._allowed[row], f"duplicate: {row!r}"
        origin, number = place_of(row)
        self._checker.rows[origin].append(number)

    def _entry(self, path: str) -> FileEntry:
        value = self._checker.entries.get(path_key(FILE_PREFIX, path))
        return FileEntry("waiting") if value is None else decode_file_entry(value)

    def _entries(self) -> dict[str, FileEntry]:
        paths = (path_in(FILE_PREFIX, key) for key in self._checker.entries if key.startswith(FILE_PREFIX))
        return {path: self._entry(path) for path in paths}

    def check(self) -> None:
        failed_files = sum(entry.reported_state in FAILED_STATES for entry in self._entries().values())
        assert self._checker.total("failed_files") == failed_files, "wrong figures: failed_files"

    def expect_catch_up(self, shard: int) -> Callable[[], None]:
        """The files of a shard that stay as they are must be identified and read."""
        settled = {path: node for path, node in self._nodes.items() if self._world.now_s > node.moved_s + 0.1}
        before = {path: (node, node.written, self._requests[path]) for path, node in settled.items()}
        changes = self._change_count

        def check() -> None:
            for path in before if changes == self._change_count else ():
                is_own = shard_of(path, self._world.shards) == shard and path in self._nodes
                if is_own and before[path] == (self._nodes[path], self._nodes[path].written, self._requests[path]):
                    assert self._entry(path).reported_state != "waiting", f"early catch-up: {path}"

        return check

    def unfinished(self) -> list[object]:
        unfinished: list[object] = []
        expected: Counter[Row] = Counter()
        for path, node in self._nodes.items():
            entry = self._entry(path)
            if entry.reported_state in ("held", "changed") and node.has_twin:
                continue
            if entry.reported_state != "done" or not self._is_identified(path):
                unfinished.append((path, entry))
            expected.update(node.rows)
        if not unfinished:
            assert not (lost := expected - self._written), f"lost row: {list(lost)}"
            # The old path of a moved file must not stay reported.
            continued = {(self._entry(path).lineage, self._entry(path).mark) for path in self._nodes}
            for path, entry in self._entries().items():
                is_reported = entry.has_left and not entry.is_unidentified and entry.reported_state != "done"
                if is_reported and (moves.lineage_of(path, entry), entry.mark) in continued:
                    unfinished.append((path, entry))
        return unfinished


class MovedObjects(MovedFiles):
    """A bucket, in which a move is a copy and a later deletion, and an ETag is a hash of the content."""

    name = "moved-object-sources"
    origin = "s3://store"

    def __init__(self, world: World, cluster: Cluster, checker: Checker) -> None:
        super().__init__(world, cluster, checker)
        self._moving: set[str] = set()

    def _describe(self, path: str, node: Node) -> ListedFile:
        return ListedFile(path, f'"{zlib.crc32(node.content):x}"', len(node.content), modified_ms=node.modified_ms)

    def _check_read(self, file: ListedFile, node: Node) -> None:
        if self._nodes.get(file.path) is not node:
            raise FileChanged
        super()._check_read(file, node)

    def _changes(self) -> dict[str, Callable[[str], object]]:
        kinds = ("moved file", "file that moves back", "moved directory", "copied file", "replaced file")
        changes = super()._changes()
        kept = {kind: changes[kind] for kind in (*kinds, "rewritten file", "deleted file")}
        return {**kept, "name that is used again": self._move_and_write}

    def _may_change(self, path: str) -> bool:
        return path not in self._moving and super()._may_change(path)

    def _move(self, path: str, new_path: str, afterwards: Callable[[], None] = lambda: None) -> None:
        def delete() -> None:
            del self._nodes[path]
            self._moving -= {path, new_path}
            afterwards()

        old = self._nodes[path]
        self._nodes[new_path] = copy = self._new_node(old.origin, old.rows)
        copy.has_twin, copy.moved_s = old.has_twin, self._world.now_s
        copy.left_paths = old.left_paths | {path}
        self._earlier_paths[copy] = path
        self._moving |= {path, new_path}
        self._world.within(MAX_DELETION_DELAY_S, delete)

    def _move_and_write(self, path: str) -> None:
        self._move(path, self._new_path(path), partial(self._write, path))

    def unfinished(self) -> list[object]:
        return list(self._moving) or super().unfinished()
