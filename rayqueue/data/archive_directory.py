"""A directory with the records of one topic in Parquet files, each whole or not there.

::

    clicks-0-00000000000000000000-00000000000000050000.parquet      partition 0, offsets [0, 50000)
    clicks-0-00000000000000050000-00000000000000061234.parquet
    .clicks-0-00000000000000061234-5f0c...a1.draft                  being written, or left by who crashed
    .lock                                                           on local disks: who publishes a file holds it

The names alone say what is there. The same facts, with the topic's id, stand in each file's metadata under "rayqueue".
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import uuid
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from datetime import datetime, timedelta, timezone
from typing import Any, NamedTuple

import pyarrow.parquet as pq
from pyarrow import fs

from rayqueue.data.topic_range import Interval, TopicRange
from rayqueue.errors import ArchiveMismatch
from rayqueue.storage.files import OsFiles

METADATA_KEY = b"rayqueue"
_FORMAT = 1
_NAME = re.compile(r"(?P<topic>.+)-(?P<partition>\d+)-(?P<start>\d{20})-(?P<end>\d{20})\.parquet")
_DRAFT = ".draft"
_DRAFT_AGE_MAX = timedelta(days=1)  # whoever wrote it has not added to it for so long: it crashed


class ArchivedFile(NamedTuple):
    """Consecutive offsets [start, end) of one partition."""

    topic: str
    partition: int
    start: int
    end: int

    @property
    def name(self) -> str:
        """What the file is called."""
        return f"{self.topic}-{self.partition}-{self.start:020}-{self.end:020}.parquet"

    @classmethod
    def of_name(cls, name: str) -> ArchivedFile | None:
        """What a file of this name holds; None: it is no archive's."""
        found = _NAME.fullmatch(name)
        return found and cls(found["topic"], int(found["partition"]), int(found["start"]), int(found["end"]))


def locate(path: str | os.PathLike[str], filesystem: fs.FileSystem | None) -> tuple[fs.FileSystem, str]:
    """The file system of a path, and the path there. Without one given, the path may be a URI such as s3://bucket/dir."""
    text = os.fspath(path)
    if filesystem is not None:
        return filesystem, text
    if "://" in text:
        found: tuple[fs.FileSystem, str] = fs.FileSystem.from_uri(text)
        return found
    return fs.LocalFileSystem(), os.path.abspath(os.path.expanduser(text))


def facts_of(metadata: Mapping[bytes, bytes] | None) -> dict[str, Any] | None:
    """What `to_parquet` says of a file in its metadata; None: it did not write it."""
    found = (metadata or {}).get(METADATA_KEY)
    return None if found is None else json.loads(found)


class ArchiveDirectory:
    """The files of one topic.

    Args:
        path, filesystem: see `locate`.
        topic, topic_id: whose records; 32 hex digits.

    Raises:
        ArchiveMismatch: there are Parquet files of something else, or of an older topic of that name.
    """

    def __init__(
        self, path: str | os.PathLike[str], filesystem: fs.FileSystem | None, topic: str, topic_id: str
    ) -> None:
        self.filesystem, self._path = locate(path, filesystem)
        self._topic, self._topic_id = topic, topic_id
        self._local = isinstance(self.filesystem, fs.LocalFileSystem)
        self.filesystem.create_dir(self._path, recursive=True)
        self._check_id()
        self._remove_old_drafts()

    def held(self) -> TopicRange:
        """The records that are here.

        Raises:
            ArchiveMismatch: as the constructor.
        """
        intervals: dict[int, list[Interval]] = {}
        for file in self._files():
            intervals.setdefault(file.partition, []).append((file.start, file.end))
        return TopicRange(self._topic, intervals, self._topic_id)

    def draft(self, partition: int, start: int) -> str:
        """A path for a file that is being written: nobody takes it for data."""
        return f"{self._path}/.{self._topic}-{partition}-{start:020}-{uuid.uuid4().hex}{_DRAFT}"

    def facts(self, file: ArchivedFile, **more: Any) -> dict[bytes, bytes]:
        """The metadata of a file."""
        return {
            METADATA_KEY: json.dumps({"format": _FORMAT, "topic_id": self._topic_id, **file._asdict(), **more}).encode()
        }

    def publish(self, draft: str, file: ArchivedFile) -> bool:
        """Gives a finished draft its name. False: another run has published some of its records meanwhile.

        On a local disk a lock lets only one run publish at a time. Other file systems have no lock: two runs that check
        and move at the same moment could leave doubled records there.
        """
        if self._local:
            with open(draft, "rb") as written:
                os.fsync(written.fileno())
        with self._lock() if self._local else nullcontext():
            mine = TopicRange(self._topic, {file.partition: [(file.start, file.end)]}, self._topic_id)
            if mine - self.held() != mine:
                return False
            self.filesystem.move(draft, f"{self._path}/{file.name}")
            if self._local:
                OsFiles().sync_directory(self._path)
        return True

    @contextmanager
    def _lock(self) -> Iterator[None]:
        with open(f"{self._path}/.lock", "ab") as file:
            fcntl.flock(file, fcntl.LOCK_EX)  # until it is closed
            yield

    def _list(self) -> list[fs.FileInfo]:
        found: list[fs.FileInfo] = self.filesystem.get_file_info(fs.FileSelector(self._path))
        return [info for info in found if info.type == fs.FileType.File]

    def _files(self) -> Iterator[ArchivedFile]:
        for info in self._list():
            if info.base_name.startswith(".") or not info.base_name.endswith(".parquet"):
                continue
            file = ArchivedFile.of_name(info.base_name)
            if file is None or file.topic != self._topic:
                raise ArchiveMismatch(
                    f"{self._path} contains {info.base_name}, which is not part of an archive of topic "
                    f"{self._topic!r}. Use a separate directory for each topic."
                )
            yield file

    def _remove_old_drafts(self) -> None:
        oldest = datetime.now(timezone.utc) - _DRAFT_AGE_MAX
        for info in self._list():
            if info.base_name.endswith(_DRAFT) and info.mtime is not None and info.mtime < oldest:
                self.filesystem.delete_file(info.path)

    def _check_id(self) -> None:
        """One file speaks for all: none is added to those of another topic."""
        file = next(self._files(), None)
        if file is None:
            return
        with self.filesystem.open_input_file(f"{self._path}/{file.name}") as opened:
            facts = facts_of(pq.read_metadata(opened).metadata)
        if facts is None or facts["topic_id"] != self._topic_id:
            raise ArchiveMismatch(
                f"{self._path} contains the archive of an earlier topic named {self._topic!r}, which was deleted. Use "
                "a different directory."
            )
