"""Decides which pieces the next backup shares with the previous one. This module does no I/O.

There is one mechanism for increments, merges, rewrites and repairs. The plan drops the pieces that it does not want,
and the leaders upload every range that the remaining ones do not cover.

Logs and pieces count with their plain bytes, on which the work of an upload and of a restore depends. Only the rule
about sparse objects counts stored bytes.

A *piece* holds the raw batches of a range of offsets. One object holds pieces of many partitions. The plan drops:

* A piece that ends at or below the start of the log, or the end of the tiered history.
* All pieces after an unclean election or an election by log end, or after the log has become shorter. The partition may
  have lost records that replaced older ones in a compacted piece.
* All pieces of a small log of transaction state, each hour and after a restore. A salvage needs that state, so the
  older instants must not share it.
* Several small pieces at the end, so that their number stays logarithmic.
* A piece whose object is missing, or is mostly garbage while the whole store is.
* All pieces if they are twice as large as the log, because compaction or a queue has freed the records.
* All pieces after a compaction, at a limited average rate. Each restore would otherwise undo the compaction, and no
  tombstone would expire.
* All pieces if a range to upload starts below the tombstone horizon of the log or of the pieces. A record could
  otherwise outlive its tombstone or its abort marker.

Pieces from different times can be combined for the same reason that a follower can copy a log that is being compacted.
A gap batch can overlap a neighbouring piece, and the restore shortens or skips the overlapping batches. A log that does
not start at offset 0 has a snapshot of its producers at exactly its start. A restored log counts as compacted only as
far as all of its pieces are.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Mapping, Sequence
from operator import attrgetter

from msgspec.structs import replace

from rayqueue.common.config.names import TRANSACTION_STATE_TOPIC
from rayqueue.common.format.backup import PartitionKey, Piece, StoredLog, extents_by_object
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.backup import HeldLog, UploadResponse, WantedLog

# The last pieces of a log are merged when they have this many times the size of the first one among them. A byte is
# therefore uploaded once for each such factor between its first piece and `FULL_PIECE_BYTES`.
MERGE_FACTOR = 8
FULL_PIECE_BYTES = 4 << 20
# The pieces may be this many times larger than their log, and the objects this many times larger than their pieces.
MAX_AMPLIFICATION = 2
# Logs are uploaded again after a compaction. They have equal shares of this average rate, which is 22 GB in a day.
REFRESH_BYTES_PER_MS = 256
# The last backup of a shutdown has a timeout, so the logs share this size instead.
MAX_SEALED_REFRESH_BYTES = 64 << 20
# A small log of the transaction coordinator is uploaded again at this interval, which is that of the older instants.
RENEWAL_INTERVAL_MS = 3_600_000
MAX_RENEWED_BYTES = 16 << 20

StoredLogs = dict[PartitionKey, StoredLog]


def plan(
    previous: StoredLogs, state: ClusterState, held_logs: Mapping[PartitionKey, HeldLog], now_ms: int
) -> StoredLogs:
    """Returns the logs of a cut, with the pieces that need no upload.

    Args:
        previous: What the store has from earlier cuts, including ones that were not committed.
        state: The metadata of the cut.
        held_logs: The logs of the cut.
        now_ms: The time of the cut.
    """
    logs = {}
    compacted_logs = sum(1 for held in held_logs.values() if held.compacted_offset or held.tombstone_horizon)
    for key, held in sorted(held_logs.items()):
        if held.high_watermark:
            logs[key] = _continue_log(previous.get(key), state, held, now_ms, compacted_logs)
    logs = without_objects(logs, _sparse_objects(logs))
    for key, log in logs.items():
        horizon = held_logs[key].tombstone_horizon
        ranges = missing_ranges(log)
        if ranges and ranges[0][0] < max(horizon, log.tombstone_horizon):
            # One copy of the log may have a record whose tombstone or abort marker the other copy has removed.
            logs[key] = replace(log, tombstone_horizon=horizon, pieces=(), producers=None)
        if not logs[key].pieces:
            logs[key] = replace(logs[key], compacted_offset=held_logs[key].compacted_offset)
    return logs


def _continue_log(
    previous: StoredLog | None, state: ClusterState, held: HeldLog, now_ms: int, compacted_logs: int
) -> StoredLog:
    tiered_end = state.topics_by_id[held.topic_id].remote_pointer(held.partition).end_offset
    start = max(held.start_offset, tiered_end)
    end = max(start, held.high_watermark)
    segments = held.segments if start < end else ()
    log = StoredLog(
        held.topic_id, held.partition, held.leader_epoch, start, end, held.tombstone_horizon, segments=segments
    )
    if _is_renewal_due(previous, state, held, now_ms):
        return replace(log, refreshed_ms=now_ms)
    if previous is None or previous.end_offset > end or _may_have_diverged(previous, state):
        return log
    if _is_refresh_due(previous, state, held, now_ms, compacted_logs):
        return replace(log, refreshed_ms=now_ms)
    pieces = [piece for piece in previous.pieces if piece.end_offset > start]
    # The first piece does not count if it is partly deleted. Retention would otherwise cause a rewrite in every cut.
    if sum(piece.plain_size for piece in pieces if piece.start_offset >= start) > MAX_AMPLIFICATION * held.size:
        return log
    if end > previous.end_offset:
        pieces = pieces[: _first_to_merge(pieces)]
    producers = previous.producers if start == previous.start_offset else None
    return replace(
        log,
        tombstone_horizon=previous.tombstone_horizon,
        pieces=tuple(pieces),
        producers=producers,
        compacted_offset=min(previous.compacted_offset, held.compacted_offset),
        refreshed_ms=previous.refreshed_ms,
    )


def _is_renewal_due(previous: StoredLog | None, state: ClusterState, held: HeldLog, now_ms: int) -> bool:
    """Returns whether the state of transactions gets new pieces.

    A salvage cannot leave that state out. If all instants shared an old piece, its loss would prevent every restore.
    """
    if state.topics_by_id[held.topic_id].name != TRANSACTION_STATE_TOPIC or held.size > MAX_RENEWED_BYTES:
        return False
    if previous is None or previous.leader_epoch < state.restore.epoch:
        return True
    return abs(now_ms - previous.refreshed_ms) >= RENEWAL_INTERVAL_MS and not state.backup.seal


def _is_refresh_due(previous: StoredLog, state: ClusterState, held: HeldLog, now_ms: int, compacted_logs: int) -> bool:
    """Returns whether to store the result of a compaction, which each restore would otherwise undo."""
    if held.compacted_offset <= previous.compacted_offset and held.tombstone_horizon <= previous.tombstone_horizon:
        return False
    if state.backup.seal:
        return held.size * compacted_logs <= MAX_SEALED_REFRESH_BYTES
    return held.size * compacted_logs <= abs(now_ms - previous.refreshed_ms) * REFRESH_BYTES_PER_MS


def _may_have_diverged(previous: StoredLog, state: ClusterState) -> bool:
    """Returns whether the partition may have lost committed records since the pieces were read."""
    loss_epoch = state.partition(*previous.key).last_loss_epoch
    return loss_epoch > previous.leader_epoch and loss_epoch != state.restore.epoch  # A restore writes these pieces.


def _first_to_merge(pieces: Sequence[Piece]) -> int:
    """Returns the position of the first piece that is uploaded again with the new batches, or the number of pieces."""
    first = len(pieces)
    total = 0
    for position in reversed(range(len(pieces))):
        size = pieces[position].plain_size
        if size >= FULL_PIECE_BYTES:
            break
        total += size
        if total >= MERGE_FACTOR * size and len(pieces) - position >= MERGE_FACTOR:
            first = position
    return first


def _sparse_objects(logs: StoredLogs) -> set[str]:
    """Returns the objects to give up so that the store stays within its bound. The emptiest ones are chosen first."""
    # One call that sorts the objects of 2 TB would hold the GIL for longer than the timeout of an election.
    emptiest: list[tuple[float, int, str]] = []
    excess = 0
    for name, extents in extents_by_object(logs.values()).items():
        size = extents[0].object_size
        used = sum(extent.size for extent in extents)
        excess += size - MAX_AMPLIFICATION * used
        if used < size:
            heapq.heappush(emptiest, (used / size, size - used, name))
    sparse = set()
    while excess > 0:
        _, garbage, name = heapq.heappop(emptiest)
        sparse.add(name)
        excess -= garbage
    return sparse


def without_objects(logs: StoredLogs, names: Collection[str]) -> StoredLogs:
    """Returns the logs without their extents in some objects."""
    if not names:
        return logs
    remaining = {}
    for key, log in logs.items():
        pieces = tuple(piece for piece in log.pieces if piece.extent.name not in names)
        producers = log.producers
        if producers is not None and producers.name in names:
            producers = None
        remaining[key] = replace(log, pieces=pieces, producers=producers)
    return remaining


def missing_ranges(log: StoredLog) -> list[tuple[int, int]]:
    """Returns the ranges of offsets that no piece covers."""
    ranges = []
    offset = log.start_offset
    for piece in log.pieces:
        if offset < piece.start_offset:
            ranges.append((offset, piece.start_offset))
        offset = piece.end_offset
    if offset < log.end_offset:
        ranges.append((offset, log.end_offset))
    return ranges


def wanted_logs(logs: StoredLogs, keys: Collection[PartitionKey], state: ClusterState) -> list[WantedLog]:
    """Returns what the store lacks of some logs. `state` is the metadata of their cut."""
    wanted = []
    for key in keys:
        log = logs[key]
        ranges = missing_ranges(log)
        lacks_producers = log.start_offset > 0 and log.producers is None
        if ranges or lacks_producers:
            producers_offset = log.start_offset if lacks_producers else None
            wanted.append(WantedLog(*key, ranges, producers_offset, may_compress(state, log.topic_id)))
    return wanted


def may_compress(state: ClusterState, topic_id: bytes) -> bool:
    """Returns whether a backup may compress the slices of a topic, and a restore its segments."""
    config = state.topic_config(state.topics_by_id[topic_id])
    return config.segment_compression == "zstd"


def add_uploads(logs: StoredLogs, uploads: UploadResponse) -> None:
    """Adds what a leader has uploaded."""
    for key, piece in uploads.pieces:
        pieces = sorted([*logs[key].pieces, piece], key=attrgetter("start_offset"))
        logs[key] = replace(logs[key], pieces=tuple(pieces))
    for key, extent in uploads.producers:
        logs[key] = replace(logs[key], producers=extent)
