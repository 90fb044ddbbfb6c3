"""That segments were deleted on purpose, where the disk had no room for the checkpoint that says so.

A mark is an empty file, `<offset, 20 digits>.start`, which needs no block of the disk. Without it a recovery would take
the segments below that offset for lost. The first recovery whose checkpoint says as much removes it.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable

from rayqueue.storage.files import PASSING, FileSystem
from rayqueue.storage.reader import segment_path

_SUFFIX = ".start"
_NAME = re.compile(r"([0-9]{20})" + re.escape(_SUFFIX))

_log = logging.getLogger(__name__)


def write(files: FileSystem, directory: str, offset: int) -> None:
    """Notes that the segments below `offset` are about to be deleted, if there is room even for that.

    Raises:
        OSError: the disk has failed.
    """
    try:
        files.open_append(segment_path(directory, offset, _SUFFIX))
    except OSError as error:
        if error.errno not in PASSING:
            raise
        _log.warning("no room for an empty file in %s: a restart may take deleted segments for lost", directory)


def highest(names: Iterable[str]) -> int:
    """The offset of the highest mark among these file names; -1: there is none."""
    return max((int(found[1]) for name in names if (found := _NAME.fullmatch(name))), default=-1)
