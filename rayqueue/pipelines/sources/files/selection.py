"""Decides which files of a store belong to a source, and which of the others the source reports."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from contextlib import closing, suppress
from itertools import islice, takewhile
from typing import NamedTuple

from msgspec.structs import replace

from rayqueue.common.protocol.ledger import Mark
from rayqueue.pipelines.sources.files.stores import FileStore, ListedFile, StoreError, open_file_store
from rayqueue.pipelines.sources.formats.options import format_of

# Writers use these endings for a file that they rename when it is complete.
_TEMPORARY_SUFFIXES = (
    ".tmp",
    ".temp",
    ".part",
    ".partial",
    ".filepart",
    ".crdownload",
    ".inprogress",
    "._copying_",
    "~",
)
_GLOB_PARTS = re.compile(r"\*\*/|\*\*|\*|\?|\[!?[^\]]+\]|[^*?\[]+|\[")
_WILDCARDS = {"**/": "(?:.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}
# Spark, Hadoop and operating systems keep their own files under these names.
_BOOKKEEPING = re.compile(
    r"_(SUCCESS|temporary|delta_log|(common_|spark_)?metadata|(started|committed)_.*|_MACOSX)|\._.*"
)
_TABLE_LOG = re.compile(
    r"(?<![^/])(?:(?P<Delta>_delta_log/)|(?P<Hudi>\.hoodie/)"
    r"|(?P<Iceberg>metadata/(?:v\d+|\d+-[-0-9a-f]+)(?:\.gz)?\.metadata\.json))"
)
_TABLE_ERROR = (
    "The directory is a table in the {0} format, so its files can also have deleted and replaced rows. Read the table "
    "with Ray Data's reader for {0}, and pass the dataset to rayqueue.write_topic."
)


def compile_pattern(pattern: str) -> re.Pattern[str]:
    """Returns the expression for a glob. `*` and `?` stay within a name, and `**` also crosses directories."""
    # `glob.translate` takes a `**` inside a name for `*`, so `**.csv` would silently omit the files in directories.
    expression = ""
    for part in _GLOB_PARTS.findall(pattern):
        if part in _WILDCARDS:
            expression += _WILDCARDS[part]
        elif part.startswith("[") and part.endswith("]"):
            members = re.escape(part[1:-1].removeprefix("!")).replace("\\-", "-")
            expression += f"[^/{members}]" if part.startswith("[!") else f"[{members}]"
        else:
            expression += re.escape(part)
    return re.compile(expression, re.DOTALL)


class Listing(NamedTuple):
    """The result of one listing.

    Attributes:
        files: The files to read.
        ignored: Why the source ignores each further file that looks like data, by path.
        unlisted: Why the store has failed to list each directory, by its path with a final slash.
        tables: The error for each directory of a table that has selected files. The root has the path "".
    """

    files: list[ListedFile]
    ignored: dict[str, str]
    unlisted: dict[str, str]
    tables: dict[str, str]


class FileSelection:
    """The files that a pattern selects, without the hidden ones, the temporary ones and those of tables.

    Attributes:
        matches: Returns a true value for a path that matches the pattern.
        prefix: The directories with which all such paths begin, with a final slash, or "".
    """

    def __init__(self, pattern: str, format: str | None) -> None:
        parts = pattern.split("/")
        self.matches = compile_pattern(pattern).fullmatch
        self.prefix = "".join(f"{part}/" for part in takewhile(re.compile(r"[^*?\[]+").fullmatch, parts[:-1]))
        self._format = format
        self._levels = [compile_pattern(part) for part in takewhile(lambda part: "**" not in part, parts[:-1])]
        self._has_any_depth = "**" in pattern
        self._revealing = [compile_pattern(part) for part in parts if re.match(r"(\[(?!!)[^\]]*)?[._]", part)]

    def list_files(self, store: FileStore, is_owned: Callable[[str], bool] = bool, limit: int | None = None) -> Listing:
        """Lists the files that the caller owns. Raises `StoreError` if the store's root cannot be listed."""
        listing = Listing([], {}, {}, {})
        logs: dict[str, str | None] = {}  # The kind of the table in each directory.
        directories: set[str] = set()  # Those with matching files, including the files of other workers.

        def is_wanted(path: str) -> bool:
            # The tests for substrings avoid the slower search for most files.
            if ("_log/" in path or ".hoodie/" in path or "metadata/" in path) and (log := _TABLE_LOG.search(path)):
                logs[path[: log.start()]] = log.lastgroup
            if path.endswith("/"):
                return path.endswith("metadata/") or self._may_have_files(path)
            if not self.matches(path):
                return False
            directories.add(path[: path.rfind("/") + 1])
            return is_owned(path)

        # The log of a table can follow its data files, so the listing must end first.
        found = {file.path: file for file in islice(store.list_files(is_wanted, self.prefix), limit)}
        tables = tuple(logs)
        for file in found.values():
            if self._is_hidden(file.path):
                if self._looks_like_data(file.path):
                    listing.ignored[file.path] = "Its name is hidden. Select it with a pattern such as '**/_*.csv'."
            elif file.is_outside:
                listing.ignored[file.path] = "The link leads out of the directory. Pass follow_links=True to read it."
            elif file.error:
                listing.unlisted[file.path] = file.error
            elif not file.path.startswith(tables):
                listing.files.append(file)
        for table, kind in logs.items():
            if any(path.startswith(table) and not self._is_hidden(path) for path in directories):
                listing.tables[table] = _TABLE_ERROR.format(kind)
        return listing

    def search(self, store: FileStore, marks: Collection[Mark]) -> dict[Mark, list[ListedFile]]:
        """Returns the files below `prefix` with each mark. They are not hidden, but the pattern may exclude them."""
        found: dict[Mark, list[ListedFile]] = {mark: [] for mark in marks}
        if not marks:
            return found
        for file in store.list_files(lambda path: not (path.endswith("/") and self._is_hidden(path)), self.prefix):
            for mark in (file.inode, file.version):
                if mark in found and not self._is_hidden(file.path):
                    status = store.look_up(file.path) if file.inode else None
                    is_current = status is not None and status.inode == file.inode
                    found[mark].append(replace(file, born_ns=status.born_ns) if status and is_current else file)
        return found

    def _may_have_files(self, directory: str) -> bool:
        names = directory.split("/")[:-1]
        if len(names) > len(self._levels) and not self._has_any_depth:
            return False
        is_matched = all(level.fullmatch(name) for level, name in zip(self._levels, names, strict=False))
        return is_matched and not self._is_hidden(directory)

    def _is_hidden(self, path: str) -> bool:
        """Returns whether a file is hidden, or whether all files of a directory are."""
        for name in path.split("/"):
            if name.lower().endswith(_TEMPORARY_SUFFIXES) or name == "lost+found":
                return True
            if not name.startswith((".", "_")):
                continue
            if _BOOKKEEPING.fullmatch(name):
                return True
            if not any(part.fullmatch(name) for part in self._revealing):
                # Cameras write names such as _DSC1.JPG, and Hive writes directories such as _day=1.
                may_be_medium = path.endswith("/") or (self._format or format_of(path)) in ("binary", "paths")
                if name[0] == "." or not (may_be_medium or "=" in name):
                    return True
        return False

    def _looks_like_data(self, path: str) -> bool:
        directory, slash, name = path.rpartition("/")
        if self._is_hidden(directory + slash) or _BOOKKEEPING.fullmatch(name):
            return False
        return format_of(name) is not None or (self._format is not None and not self._is_hidden(f"{name}/"))


def find_enclosing_table(uri: str) -> str:
    """Returns the error for a directory that is a table or has a part of the data of one, or else ""."""
    for directory in ("_delta_log/", ".hoodie/", "metadata/"):
        # The credentials need not cover a parent. The listing of the source reports any other error.
        with suppress(StoreError), closing(open_file_store(uri)) as store:
            for file in islice(store.list_files(bool, directory), 1000):
                if log := _TABLE_LOG.match(file.path):
                    return f"Failed to read {uri}. {_TABLE_ERROR.format(log.lastgroup)}"
    parent, _, name = uri.rpartition("/")
    is_part = name == "data" or "=" in name
    return find_enclosing_table(parent) if is_part and parent and not parent.endswith("/") else ""
