"""Decides which files of a partition expire, and which ones are merged. This module changes nothing."""

from __future__ import annotations

from collections.abc import Sequence

from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.tiered.manifests import DataFile

# The limit for the size of a merged file in memory.
MAX_MERGED_BYTES = 256 << 20
MIN_MERGED_FILES = 8
MAX_MERGED_FILES = 64
# Retention deletes whole files, so a merged file holds at most this fraction of each retention limit.
_FILES_PER_RETENTION_LIMIT = 4


def count_expired(files: Sequence[DataFile], config: TopicConfig, end_offset: int, now_ms: int) -> int:
    """Returns the number of files at the start of a partition that exceed the topic's retention limits.

    The rules are those for segments. `retention.bytes` counts only the files, so a backlog of uploads deletes nothing.

    Args:
        files: The files of the partition.
        config: The topic's settings.
        end_offset: The end of the partition, including the records that are not uploaded yet.
        now_ms: The wall clock, in milliseconds since the epoch.
    """
    if not config.deleted:
        return 0
    later_bytes = sum(file.size for file in files)
    limits = config.total_retention
    for count, file in enumerate(files):
        later_bytes -= file.size
        if not limits.exceeded(later_bytes, end_offset - file.end_offset, now_ms - _newest_ms(file)):
            return count
    return len(files)


def choose_merge(files: Sequence[DataFile], config: TopicConfig) -> Sequence[DataFile]:
    """Returns adjacent files that should become one file, or an empty sequence.

    No file of a merge is larger than the others together. The file of a record therefore at least doubles with each
    merge, which bounds how often the record is rewritten.
    """
    for first in range(len(files) - MIN_MERGED_FILES + 1):
        stop = first + 1
        while stop < min(len(files), first + MAX_MERGED_FILES) and _can_merge(files[first : stop + 1], config):
            stop += 1
        sizes = [file.arrow_bytes for file in files[first:stop]]
        if len(sizes) >= MIN_MERGED_FILES and 2 * max(sizes) <= sum(sizes):
            return files[first:stop]
    return ()


def _can_merge(files: Sequence[DataFile], config: TopicConfig) -> bool:
    first, last = files[0], files[-1]
    if (first.schema_version, first.has_raw_times) != (last.schema_version, last.has_raw_times):
        return False
    if sum(file.arrow_bytes for file in files) > MAX_MERGED_BYTES:
        return False
    size = sum(file.size for file in files)
    offsets = last.end_offset - first.start_offset
    amounts = size, offsets, _newest_ms(last) - _newest_ms(first)
    return not (config.deleted and config.total_retention.exceeded(*(_FILES_PER_RETENTION_LIMIT * n for n in amounts)))


def _newest_ms(file: DataFile) -> int:
    return file.max_timestamp if file.max_timestamp >= 0 else file.created_ms
