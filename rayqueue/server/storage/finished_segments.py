"""Frees the segments of a queue that contain only finished items, although an older item is unfinished.

::

    before   | 1 running | finished | finished | finished | 1 delayed | finished | active |
    after    | 1 running |              gap               | 1 delayed |   gap    | active |

The result is what compaction leaves of records that have all been replaced. Every offset still belongs to a batch with
its original leader epoch, so recovery, replication and readers need no further case. Adjacent gaps are
merged, so the number of files depends on the unfinished items and not on the traffic.

The headers of each producer's last batches remain. A replica that rebuilds the producer states from the log therefore
still recognizes a retry and the next sequence number.

The last committed batch always remains, for the reason that `cleaner` gives.
"""

# Decision: The leader of a queue sends the stored ranges of finished offsets to its followers. Each replica replaces
#   the segments within them by the gap batches that compaction writes. A batch attribute marks the dead letters that
#   may use half of the disk's reserve.
# Reason: The log keeps a batch for every offset, so recovery, truncation and readers need no further case. The leader
#   sends ranges because the segments of a follower can start at other offsets.
# Cost: An unfinished item keeps its whole segment.
# Rejected: Copying the unfinished items to a new segment, which needs free space. Holes between segments, which
#   recovery could not distinguish from lost files.

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict, deque
from collections.abc import Collection, Sequence
from itertools import pairwise
from operator import itemgetter

import numpy as np

from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import (
    CONTROL_BATCH,
    MAX_BATCH_OFFSETS,
    SPARSE_BATCH,
    BatchHeader,
    BatchLayout,
    parse_entries,
)
from rayqueue.common.format.log.batches import Entries, empty_message, gap_batch
from rayqueue.common.format.log.segment import Segment
from rayqueue.errors import StorageError
from rayqueue.server.storage.log import Log

# Ascending, disjoint ranges of offsets whose items are all finished. The end of each range is exclusive.
FinishedRanges = Sequence[tuple[int, int]]

# The log's lock is held while the indexes of these segments are read, so a flush waits for at most one step.
_SEGMENTS_PER_STEP = 16


def find_finished_segments(log: Log, finished: FinishedRanges, high_watermark: int) -> list[Segment]:
    """Returns the first adjacent segments that `free_segments` should replace, or an empty list. It does no I/O."""
    group: list[Segment] = []
    for segment in log.segments[:-1]:
        position = bisect_right(finished, segment.base_offset, key=itemgetter(0))
        is_finished = position > 0 and segment.next_offset <= finished[position - 1][1]
        is_removable = is_finished and log.start_offset <= segment.base_offset and segment.next_offset < high_watermark
        fits = not group or segment.next_offset - group[0].base_offset <= MAX_BATCH_OFFSETS
        if not (is_removable and fits and len(group) < _SEGMENTS_PER_STEP):
            if _frees_space(group):
                return group
            group = []
        if is_removable:
            group.append(segment)
    return group if _frees_space(group) else []


def _frees_space(group: Sequence[Segment]) -> bool:
    """A queue is never compacted, so a sparse segment has been freed before."""
    return len(group) > 1 or any(not segment.sparse for segment in group)


def free_segments(log: Log, segments: Sequence[Segment], producer_ids: Collection[int], kept_batches: int) -> None:
    """Replaces a result of `find_finished_segments` by one segment without records.

    Args:
        log: The log. No other thread may delete or truncate its segments in the meantime.
        segments: The segments.
        producer_ids: The producers whose last batch headers remain. A disk without room for them omits them.
        kept_batches: The number of those headers for each producer.

    Raises:
        StorageError: If `log.failed` is not set, the disk is full and the log still has all its records.
        CorruptRecord: An index is corrupt and cannot be rebuilt.
    """
    blocks: list[Entries] = []
    for segment in segments:
        blocks += log.with_segment(segment.base_offset, lambda current: list(current.entry_blocks()))
    entries = np.concatenate(blocks)
    layout = BatchLayout(segments[0].layout.schema_version, SPARSE_BATCH)
    kept_rows = _last_rows(entries, producer_ids, kept_batches)
    try:
        log.replace_with_gaps(segments, _empty_batches(log, layout, entries, kept_rows))
    except StorageError:
        if log.failed or not kept_rows:
            raise
        log.replace_with_gaps(segments, _empty_batches(log, layout, entries, set()))


def _last_rows(entries: Entries, producer_ids: Collection[int], count: int) -> set[int]:
    """Returns the rows of the last `count` batches of each producer."""
    last: defaultdict[int, deque[int]] = defaultdict(lambda: deque(maxlen=count))
    rows = np.flatnonzero(np.isin(entries["producer_id"], list(producer_ids)))
    rows = rows[entries["attributes"][rows] & CONTROL_BATCH == 0]
    for row, producer_id in zip(rows.tolist(), entries["producer_id"][rows].tolist(), strict=True):
        last[producer_id].append(row)
    return set[int]().union(*last.values())


def _empty_batches(log: Log, layout: BatchLayout, entries: Entries, kept_rows: set[int]) -> list[ipc.LogBatch]:
    """Returns batches without rows for the offsets of the entries. A gap ends at a kept header or a new epoch."""
    schema = log.schemas.stored(layout)
    epoch_starts = np.flatnonzero(np.diff(entries["leader_epoch"])) + 1
    bounds = sorted({0, len(entries), *epoch_starts.tolist(), *kept_rows, *(row + 1 for row in kept_rows)})
    batches = []
    for first, end in pairwise(bounds):
        header = _header_at(entries, first)
        if first in kept_rows:
            header.attributes = layout.attributes
            header.min_timestamp = header.max_timestamp  # It has no delay.
            batches.append(ipc.to_log_batch(empty_message(schema), header))
        else:
            offsets = header.base_offset, int(entries["last_offset"][end - 1])
            batches.append(gap_batch(schema, layout, *offsets, header.leader_epoch, header.max_timestamp))
    return batches


def _header_at(entries: Entries, row: int) -> BatchHeader:
    return parse_entries(entries[row : row + 1].tobytes())[0].header()
