"""Divides the objects of a backup by what needs them.

The total size cannot show a leak. The backup rewrites nothing until its objects take four times the size of the logs,
so a burst leaves it large for days, and a restore makes it small.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import NamedTuple

import msgspec

from rayqueue.common.format.backup import Backup, BackupEntry, BackupIndex, extents_by_object


class BackupSpace(NamedTuple):
    """The content of the bucket at one moment.

    Attributes:
        total_bytes: The size of all objects.
        newest_bytes: The size of those that the newest instant needs.
        garbage_bytes: The size of those that no instant needs, including the journal.
        instants: The number of retained instants.
    """

    total_bytes: int = 0
    newest_bytes: int = 0
    garbage_bytes: int = 0
    instants: int = 0


def measure_backup(objects: Mapping[str, bytes]) -> BackupSpace:
    """Measures a snapshot of the bucket, which has the objects by key."""
    by_name = {PurePosixPath(key).name: content for key, content in objects.items()}
    total = sum(map(len, objects.values()))
    journal = [key for key in objects if PurePosixPath(key).parent.name == "backups"]
    if not journal:
        return BackupSpace(total)
    entry, _checksum = objects[max(journal)].splitlines()
    instants = msgspec.json.decode(entry, type=BackupEntry).instants

    def needed_by(instant: Backup) -> set[str]:
        index = msgspec.msgpack.decode(zlib.decompress(by_name[instant.index.name]), type=BackupIndex)
        return {instant.index.name, *extents_by_object(index.logs)}

    def size_of(needed: list[set[str]]) -> int:
        return sum(len(by_name[name]) for name in set().union(*needed))

    needed = [needed_by(instant) for instant in instants]
    return BackupSpace(total, size_of(needed[:1]), total - size_of(needed), len(instants))
