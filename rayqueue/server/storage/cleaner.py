"""Log compaction, after Kafka's log cleaner. The newest record of each key remains, at its original offset.

::

    start offset    compacted offset                    last stable offset    end offset
        |---- clean ----|------- dirty -------|-- too young --|-- active segment --|

The cleaner considers only closed segments that are committed and durable. If it removed a record in favour of one that
a truncation or a power loss later takes away, the key would lose its value.

A pass first builds a map from each key in the dirty part to its newest offset. It then rewrites groups of adjacent
segments, oldest first, and `Log.replace_segments` swaps each group atomically. If the keys do not fit into the map, the
pass covers a prefix of the dirty part and another pass follows.

A group has one schema version, so compaction never converts the user's columns. The new segment has every optional
column that one of the group's segments has.

A tombstone is removed in two steps. The first pass gives its batch a delete horizon, `delete.retention.ms` in the
future, and a pass after that time removes it (KIP-534). A leader also keeps the tombstones that a connected follower
has yet to copy, because that follower would otherwise have to start again.

The cleaner stops at the last stable offset, so it knows the outcome of every transaction that it sees. It removes the
aborted records, whose keys replace nothing, and turns the committed batches into ordinary ones. No batch then depends
on a marker, which is removed like a tombstone. A follower that has copied the batches earlier still needs the marker,
and the rules for tombstones protect it.

The last committed record always remains, even if it is a tombstone, as in Kafka. A consumer that is behind the high
watermark therefore receives a record. Some Kafka clients lose their position after a response without any.

The cleaner holds the log's lock only to create, swap and remove files. Each time it takes the lock, it checks that the
log has not been truncated or closed. Other operations therefore never wait for a pass to end.

The order of a pass matters. Removing a tombstone before the records that it deletes would restore them.
"""

# Decision: A compacted batch keeps its header and gains an `offset` column. One empty batch replaces each run of
#   removed batches within a leader epoch. Keys are compared by a 128-bit hash with a random seed.
# Reason: Recovery and readers can treat any gap as damage, and a compacted segment remains a plain Arrow stream. Hashes
#   can be computed for a whole column at once.
# Cost: Compaction does not merge small batches, so a log of single-record batches compacts slowly.

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import (
    COMPRESSION_CODES,
    COMPRESSION_MASK,
    CONTROL_BATCH,
    DELETE_HORIZON,
    LAYOUT_ATTRIBUTES,
    MAX_BATCH_OFFSETS,
    NO_PRODUCER,
    SPARSE_BATCH,
    SUBSTITUTE_CODEC,
    TRANSACTIONAL,
    BatchHeader,
    BatchLayout,
    parse_entries,
)
from rayqueue.common.format.log.batches import (
    Entries,
    Offsets,
    check_crc,
    compress_batch,
    encode_batch,
    gap_batch,
    offsets_of,
    read_columns,
    unpack_entries,
    with_offsets,
)
from rayqueue.common.format.log.projection import layout_converter
from rayqueue.common.format.log.segment import NEVER_MS, LogSlice, Segment, SegmentWriter
from rayqueue.common.format.log.transactions import NO_ABORTED_TRANSACTIONS, AbortedTransactions
from rayqueue.common.format.schema.column_types import boolean_array, validity, value_offsets
from rayqueue.errors import CorruptRecord, OffsetOutOfRange, StorageError
from rayqueue.server.storage.compression import compress_segment
from rayqueue.server.storage.log import Log

NO_LIMIT = 2**63 - 1
CHUNK_BYTES = 4 << 20
# An entry of the offset map has three 8-byte words. Merging needs two copies of them and the sort order.
MAP_ENTRY_BYTES = 64

_CODECS = {code: name for name, code in COMPRESSION_CODES.items()}
_HASH_MULTIPLIERS = (
    (np.uint64(0x9E3779B97F4A7C15), np.uint64(0xBF58476D1CE4E5B9)),
    (np.uint64(0xD6E8FEB86659FD93), np.uint64(0x94D049BB133111EB)),
)
_BYTE_MASKS = np.array([(1 << (8 * size)) - 1 for size in range(9)], np.uint64)

Words = npt.NDArray[np.uint64]
Flags = npt.NDArray[np.bool_]

logger = logging.getLogger(__name__)


# Deciding when to clean


def needs_cleaning(log: Log, now_ms: int) -> bool:
    """Returns whether `LogCleaner.clean` may have work to do. It does no I/O, so the event loop can call it."""
    if not log.config.compacted or log.failed or log.closed:
        return False
    segments = _cleanable_segments(log, log.end_offset)
    if any(segment.timestamps.batch_count != segment.batch_count for segment in segments):
        return True  # The cleaner must first read the timestamps from the index.
    return _cleaning_end(log, segments, now_ms, NO_LIMIT) is not None


def _cleanable_segments(log: Log, stable_offset: int) -> list[Segment]:
    # The log's own value is lower than the caller's if the log was truncated after the caller read it.
    limit = stable_offset if log.high_watermark < 0 else min(stable_offset, log.high_watermark)
    segments = log.segments
    # Only the last segment can be active. It is closed if the log has no active segment and has not grown since.
    if log.active_segment is not None or log.segments is not segments:
        segments = segments[:-1]
    return [segment for segment in segments if segment.next_offset <= limit]


def _cleaning_end(log: Log, segments: Sequence[Segment], now_ms: int, tombstone_limit: int) -> int | None:
    """Returns the offset up to which the segments should be cleaned now, or None if no cleaning is due."""
    config = log.config
    clean = list[Segment]()
    dirty = list[Segment]()
    for segment in segments:
        age_ms = now_ms - max(segment.timestamps.largest, segment.created_ms)
        if segment.next_offset <= log.compacted_offset:
            clean.append(segment)
        elif config.min_compaction_lag_ms and age_ms < config.min_compaction_lag_ms:
            break
        else:
            dirty.append(segment)
    dirty_bytes = sum(segment.size for segment in dirty)
    clean_bytes = sum(segment.size for segment in clean)
    due = (
        (dirty and dirty_bytes >= config.min_cleanable_dirty_ratio * (dirty_bytes + clean_bytes))
        or any(now_ms - segment.timestamps.first > config.max_compaction_lag_ms for segment in dirty)
        or any(one.timestamps.delete_horizon <= now_ms and one.next_offset <= tombstone_limit for one in clean)
    )
    return (dirty or clean)[-1].next_offset if due else None


def _group_segments(segments: Sequence[Segment], segment_bytes: int, span_ms: float) -> list[list[Segment]]:
    """Groups adjacent segments that fit into one, so that a compacted log does not consist of many small files.

    A segment expires with its newest record, so a group covers at most `span_ms`. Otherwise each cleaning of a topic
    with steady traffic would add new records to the oldest segment, and retention would never delete it.
    """
    groups: list[list[Segment]] = []
    size = 0
    for segment in segments:
        size += segment.size
        newest_ms = segment.timestamps.largest if segment.timestamps.largest >= 0 else segment.appended_ms
        first = groups[-1][0] if groups else segment
        fits = size <= segment_bytes and segment.next_offset - first.base_offset <= MAX_BATCH_OFFSETS
        expires_with_group = newest_ms - first.timestamps.first <= span_ms
        has_same_schema = segment.layout.schema_version == first.layout.schema_version
        if groups and fits and expires_with_group and has_same_schema:
            groups[-1].append(segment)
        else:
            groups.append([segment])
            size = segment.size
    return groups


# The offset map


class KeyHashes(NamedTuple):
    """The 128-bit hashes of the keys of some records.

    As in Kafka, the hash stands in for the key. The probability of a collision among 10^9 keys is below 10^-20, and a
    random seed prevents a producer from choosing keys that collide.

    Attributes:
        high: The first half of each hash.
        low: The second half of each hash.
        has_key: Whether each record has a key.
    """

    high: Words
    low: Words
    has_key: Flags


def hash_keys(column: pa.Array, seed: tuple[int, int]) -> KeyHashes:
    """Hashes a binary array of keys. `seed` consists of two 64-bit integers."""
    bounds = value_offsets(column)
    data = np.frombuffer(column.buffers()[2] or b"", np.uint8)[bounds[0] : bounds[-1]]
    starts = bounds[:-1] - bounds[0]
    lengths = np.diff(bounds)
    # In order of length, the keys that have bytes at any given position are a suffix of the arrays.
    order = np.argsort(lengths, kind="stable")
    starts = starts[order]
    lengths = lengths[order]
    high = _mix(np.uint64(seed[0]) ^ lengths.astype(np.uint64), *_HASH_MULTIPLIERS[0])
    low = _mix(np.uint64(seed[1]) ^ lengths.astype(np.uint64), *_HASH_MULTIPLIERS[1])
    padded = np.concatenate([data, np.zeros(8, np.uint8)])
    words: Words = np.ndarray((len(data) + 1,), "<u8", padded, strides=(1,))  # One overlapping word for each byte.
    for at in range(0, int(lengths.max(initial=0)), 8):
        first = int(np.searchsorted(lengths, at, side="right"))
        word = words[starts[first:] + at] & _BYTE_MASKS[np.minimum(lengths[first:] - at, 8)]
        high[first:] = _mix(high[first:] ^ word, *_HASH_MULTIPLIERS[0])
        low[first:] = _mix(low[first:] ^ word, *_HASH_MULTIPLIERS[1])
    inverse = np.empty(len(order), np.int64)
    inverse[order] = np.arange(len(order))
    return KeyHashes(high[inverse], low[inverse], validity(column))


def _mix(value: Words, first: np.uint64, second: np.uint64) -> Words:
    """Applies SplitMix64's finalizer, a permutation in which every output bit depends on every input bit."""
    value = (value ^ (value >> np.uint64(30))) * first
    value = (value ^ (value >> np.uint64(27))) * second
    return value ^ (value >> np.uint64(31))


class OffsetMap:
    """The newest offset of each key, in sorted arrays of bounded size.

    Args:
        capacity: The number of keys that the map can hold.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._high = self._low = np.empty(0, np.uint64)
        self._offsets = np.empty(0, np.int64)
        self._unmerged: list[tuple[Words, Words, Offsets]] = []
        self._unmerged_count = 0

    def has_room(self, records: int) -> bool:
        """Returns whether that many records can be added. An empty map accepts any number."""
        if len(self._offsets) + self._unmerged_count + records <= self._capacity:
            return True
        self._merge()
        # A map that is three quarters full after a merge counts as full. Otherwise every batch would cause a merge.
        count = len(self._offsets)
        return not count or (count <= self._capacity * 3 // 4 and count + records <= self._capacity)

    def add(self, keys: KeyHashes, offsets: Offsets) -> None:
        """Adds records, which must be newer than all that were added before."""
        high = keys.high[keys.has_key]
        low = keys.low[keys.has_key]
        offsets = offsets[keys.has_key]
        if len(offsets):
            order = np.argsort(high, kind="stable")  # Sorted runs make the merge about four times faster.
            self._unmerged.append((high[order], low[order], offsets[order]))
            self._unmerged_count += len(offsets)

    def _merge(self) -> None:
        if not self._unmerged:
            return
        parts = [(self._high, self._low, self._offsets), *self._unmerged]
        self._unmerged = []
        self._unmerged_count = 0
        high, low, offsets = (np.concatenate([part[i] for part in parts]) for i in range(3))
        order = np.argsort(high, kind="stable")  # A stable sort leaves the newest record of each key last.
        high = high[order]
        low = low[order]
        offsets = offsets[order]
        new_high = high[1:] != high[:-1]
        if np.any((low[1:] != low[:-1]) & ~new_high):  # Different keys share the first half of their hash.
            order = np.lexsort((low, high))
            high = high[order]
            low = low[order]
            offsets = offsets[order]
        is_last = np.append(new_high | (low[1:] != low[:-1]), True)
        self._high = high[is_last]
        self._low = low[is_last]
        self._offsets = offsets[is_last]

    def superseded(self, keys: KeyHashes, offsets: Offsets) -> Flags:
        """Returns whether the map has a newer offset for the key of each record."""
        self._merge()
        slots = np.searchsorted(self._high, keys.high)
        newest = np.full(len(offsets), -1, np.int64)
        rows = np.flatnonzero(keys.has_key)
        while len(rows):  # This repeats only for keys that share the first half of their hash.
            rows = rows[slots[rows] < len(self._high)]
            rows = rows[self._high[slots[rows]] == keys.high[rows]]
            found = self._low[slots[rows]] == keys.low[rows]
            newest[rows[found]] = self._offsets[slots[rows[found]]]
            rows = rows[~found]
            slots[rows] += 1
        return offsets < newest


# Cleaning


class LogCleaner:
    """Compacts logs, one at a time.

    Args:
        memory_bytes: The memory for the offset map.
        throttle: Called with the number of bytes after each read or write. It may block, and no lock is held.
        seed: Two random 64-bit integers for the key hashes.
    """

    def __init__(self, memory_bytes: int, throttle: Callable[[int], None] | None, seed: tuple[int, int]) -> None:
        self.set_memory(memory_bytes)
        self.throttle = throttle or (lambda size: None)
        self.seed = seed

    def set_memory(self, memory_bytes: int) -> None:
        """Sets the memory for the offset map. It must not be called while a log is being compacted."""
        self.map_capacity = max(1, memory_bytes // MAP_ENTRY_BYTES)

    def clean(
        self,
        log: Log,
        now_ms: int,
        stable_offset: int,
        producer_ids: Collection[int] | None,
        tombstone_limit: int = NO_LIMIT,
        aborted: AbortedTransactions = NO_ABORTED_TRANSACTIONS,
        retention_limit: Callable[[], int] = lambda: NO_LIMIT,
    ) -> bool:
        """Compacts a log if that is due, and returns whether any segment was replaced.

        The call ends early if the log is truncated or closed, or if retention deletes a segment that it is reading.

        Args:
            log: The log.
            now_ms: The wall clock, in milliseconds since the epoch.
            stable_offset: The last stable offset. Only records below it are considered.
            producer_ids: The producers whose last batch header must remain, so that a replica can rebuild their
                sequence numbers from the log. None keeps it for all producers.
            tombstone_limit: Tombstones at or above this offset do not expire.
            aborted: The aborted transactions with records below `stable_offset`.
            retention_limit: Returns the offset from which stages hold the records now. A stage can be deployed or
                rewound during a long pass. The call then ends before it removes a tombstone that the stage needs.

        Raises:
            CorruptRecord: A batch is corrupt. Its segment is unchanged.
            StorageError: A file cannot be read or written. The log is intact unless `log.failed` is set.
        """
        if not log.config.compacted:
            return False
        cleaning = _Cleaning(self, log, now_ms, stable_offset, producer_ids, tombstone_limit, aborted, retention_limit)
        try:
            cleaning.run()
        except _Interrupted, OffsetOutOfRange:
            logger.debug("Stopped compacting the log in %s because it changed.", log.directory)
        except StorageError:
            if not log.closed:
                raise
        except OSError as error:
            raise StorageError(f"Failed to compact the log in {log.directory}: {error}") from error
        if cleaning.replaced:
            logger.info("Compacted the log in %s.", log.directory)
        return cleaning.replaced


class _Interrupted(Exception):
    """The log was truncated or closed, or a segment that is being cleaned was deleted or came under a hold."""


class _Chunk(NamedTuple):
    """Consecutive batches of one segment, with arrays that describe their records.

    Attributes:
        starts: The index of each batch's first record in the record arrays, followed by the number of records.
        keys: The keys of the records. An aborted record has none.
    """

    entries: Entries
    data: pa.Buffer
    starts: Offsets
    offsets: Offsets
    keys: KeyHashes
    is_tombstone: Flags
    is_aborted: Flags


class _Decision(NamedTuple):
    """The changes to the batches of a chunk.

    Attributes:
        keep: Whether each record remains.
        resolve: Whether each batch stops being transactional, because the outcome of its transaction has been applied.
        remove: Whether each batch becomes part of a gap batch.
        set_horizon: Whether each batch gets a delete horizon, because it has tombstones or is a marker.
        clear_horizon: Whether each batch loses its delete horizon because it has no tombstones left.
        tombstone_horizon: One more than the highest offset of an expired tombstone or marker, or 0.
        changed: Whether the chunk must be rewritten.
    """

    keep: Flags
    resolve: Flags
    remove: Flags
    set_horizon: Flags
    clear_horizon: Flags
    tombstone_horizon: int
    changed: bool


class _Cleaning:
    """One call of `LogCleaner.clean`."""

    def __init__(
        self,
        cleaner: LogCleaner,
        log: Log,
        now_ms: int,
        stable_offset: int,
        producer_ids: Collection[int] | None,
        tombstone_limit: int,
        aborted: AbortedTransactions,
        retention_limit: Callable[[], int],
    ) -> None:
        self.replaced = False
        self._cleaner = cleaner
        self._log = log
        self._generation = log.generation
        self._now_ms = now_ms
        self._stable_offset = stable_offset
        self._producer_ids = producer_ids
        self._tombstone_limit = tombstone_limit
        self._aborted = aborted
        self._retention_limit = retention_limit
        # The state of the current pass.
        self._offset_map = OffsetMap(0)
        self._end = 0
        self._last_batches = np.empty(0, np.int64)

    def run(self) -> None:
        log = self._log
        with self._locked():
            segments = _cleanable_segments(log, self._stable_offset)
        for segment in segments:
            log.with_segment(segment.next_offset - 1, Segment.load_timestamps)
        end = _cleaning_end(log, segments, self._now_ms, self._tombstone_limit)
        if end is None:
            return
        if end > log.flushed_offset:
            log.flush()
        dirty = min(log.compacted_offset, end)
        while True:
            segments = [segment for segment in log.segments if segment.base_offset < end]
            self._last_batches = self._find_last_batches(end)
            self._end = dirty = self._build_offset_map(segments, dirty, end)
            segment_bytes = min(log.config.segment_bytes, log.max_segment_bytes)
            mapped = [segment for segment in segments if segment.base_offset < dirty]
            for segment in mapped:  # An earlier pass may have written it.
                log.with_segment(segment.next_offset - 1, Segment.load_timestamps)
            for group in _group_segments(mapped, segment_bytes, log.config.local_retention.segment_span_ms):
                self._clean_group(group)
            with self._locked():
                log.mark_compacted(max(dirty, log.compacted_offset))
            if dirty >= end:
                return

    @contextlib.contextmanager
    def _locked(self, segments: Sequence[Segment] = ()) -> Iterator[None]:
        """Holds the log's lock, after checking that the log has not been truncated and still has the segments."""
        log = self._log
        with log.lock:
            if log.closed or log.generation != self._generation or not all(map(log.has_segment, segments)):
                raise _Interrupted
            log.check_open()
            yield

    def _find_last_batches(self, end: int) -> Offsets:
        """Returns the base offsets of each producer's last batch and last marker below `end`.

        Later batches do not count, because a truncation can remove them.
        """
        last: dict[tuple[int, int], int] = {}
        for entries in self._log.entries_from(0):
            if entries["base_offset"][0] >= end:
                break
            entries = entries[(entries["producer_id"] != NO_PRODUCER) & (entries["base_offset"] < end)]
            keys = zip(entries["producer_id"].tolist(), (entries["attributes"] & CONTROL_BATCH).tolist(), strict=True)
            last.update(zip(keys, entries["base_offset"].tolist(), strict=True))
        wanted = self._producer_ids
        bases = [base for (producer, _), base in last.items() if wanted is None or producer in wanted]
        return np.array(bases, np.int64)

    def _build_offset_map(self, segments: Sequence[Segment], dirty: int, end: int) -> int:
        """Fills the map with the records from `dirty` on, and returns the offset up to which they fit."""
        self._offset_map = offset_map = OffsetMap(self._cleaner.map_capacity)
        for segment in segments:
            for chunk in self._read_chunks(segment, max(dirty, segment.base_offset)):
                if offset_map.has_room(len(chunk.offsets)):
                    offset_map.add(chunk.keys, chunk.offsets)
                    continue
                for row, (start, stop) in enumerate(zip(chunk.starts[:-1], chunk.starts[1:], strict=True)):
                    if not offset_map.has_room(stop - start):
                        return int(chunk.entries["base_offset"][row])
                    high, low, has_key = chunk.keys
                    rows = slice(start, stop)
                    offset_map.add(KeyHashes(high[rows], low[rows], has_key[rows]), chunk.offsets[rows])
        return end

    def _read_chunks(self, segment: Segment, offset: int) -> Iterator[_Chunk]:
        """Yields the batches of a segment from the one that contains `offset`, after checking their CRCs."""
        log = self._log
        end = segment.next_offset

        def read(current: Segment) -> LogSlice | None:
            if current is not segment or log.generation != self._generation:
                raise _Interrupted
            return segment.read(offset, CHUNK_BYTES, end)

        while offset < end:
            # The start of the segment can be below the log's start offset, so its last offset identifies it.
            found = log.with_segment(end - 1, read)
            assert found is not None
            self._cleaner.throttle(len(found.data))
            yield self._decode_chunk(found, segment)
            offset = found.next_offset

    def _decode_chunk(self, found: LogSlice, segment: Segment) -> _Chunk:
        data = pa.py_buffer(found.data)
        entries = unpack_entries(found.entries)
        first_position = int(entries["position"][0])
        for entry in parse_entries(found.entries):
            check_crc(data, entry.position - first_position, entry)
        schema = self._log.schemas.version(segment.layout.schema_version)
        stored = schema.stored(segment.layout.attributes)
        # Every batch has a timestamp column, from which its number of rows follows.
        wanted = {*schema.key_columns, schema.tombstone_column, schema.names.timestamp}
        indices = [index for index, name in enumerate(stored.names) if name in wanted]
        if segment.sparse:
            indices.append(len(stored) - 1)
        try:
            batches = list(read_columns(data, stored, indices))
        except (pa.ArrowException, OSError) as error:
            message = f"Failed to decode the batches from offset {found.base_offset}: {error}"
            raise CorruptRecord(message, offset=found.base_offset) from error
        counts = np.array([batch.num_rows for batch in batches], np.int64)
        starts = np.concatenate([[0], np.cumsum(counts)])
        rows = pa.concat_batches(batches)
        if segment.sparse:
            offsets = offsets_of(rows)
        else:
            offsets = np.repeat(entries["base_offset"] - starts[:-1], counts) + np.arange(starts[-1])
        keys = hash_keys(schema.record_keys(rows), self._cleaner.seed)
        is_aborted = np.repeat(self._aborted.mask(entries), counts)
        keys = keys._replace(has_key=keys.has_key & ~is_aborted)
        is_tombstone = keys.has_key & schema.tombstones(rows)
        is_tombstone &= offsets != self._stable_offset - 1  # A later pass starts the horizon of the last record.
        return _Chunk(entries, data, starts, offsets, keys, is_tombstone, is_aborted)

    def _decide(self, chunk: _Chunk) -> _Decision:
        entries = chunk.entries
        rows = np.diff(chunk.starts)

        def count_per_batch(flags: Flags) -> Offsets:
            return np.diff(np.concatenate([[0], np.cumsum(flags)])[chunk.starts])

        cleanable = entries["last_offset"] < self._end
        attributes = entries["attributes"]
        is_last = np.isin(entries["base_offset"], self._last_batches)
        is_marker = attributes & CONTROL_BATCH != 0
        has_horizon = attributes & DELETE_HORIZON != 0
        is_due = cleanable & has_horizon & (entries["min_timestamp"] <= self._now_ms)
        expired = chunk.is_tombstone & np.repeat(is_due, rows) & (chunk.offsets < self._tombstone_limit)
        expired_marker = is_marker & ~is_last & is_due & (entries["base_offset"] < self._tombstone_limit)
        obsolete = chunk.is_aborted | self._offset_map.superseded(chunk.keys, chunk.offsets)
        keep = ~(expired | (obsolete & np.repeat(cleanable, rows)))
        resolve = cleanable & ~is_marker & (attributes & TRANSACTIONAL != 0)
        remove = expired_marker | (cleanable & ~is_marker & ~is_last & (count_per_batch(keep) == 0))
        needs_horizon = (count_per_batch(keep & chunk.is_tombstone) > 0) | (is_marker & ~is_last)
        set_horizon = cleanable & needs_horizon & ~has_horizon
        clear_horizon = cleanable & has_horizon & ~needs_horizon
        is_gap = (entries["record_count"] == 0) & (entries["producer_id"] == NO_PRODUCER)
        changed = not keep.all() or bool((resolve | set_horizon | clear_horizon | (remove & ~is_gap)).any())
        removed = np.concatenate([chunk.offsets[expired], entries["base_offset"][expired_marker]])
        return _Decision(keep, resolve, remove, set_horizon, clear_horizon, int(removed.max(initial=-1)) + 1, changed)

    def _clean_group(self, group: list[Segment]) -> None:
        """Replaces adjacent segments by one, unless the group is a single segment with nothing to remove."""
        log = self._log
        first = group[0]
        if len(group) == 1 and not any(
            self._decide(one).changed for one in self._read_chunks(first, first.base_offset)
        ):
            return
        attributes = SPARSE_BATCH
        for segment in group:
            attributes |= segment.layout.attributes
        layout = BatchLayout(first.layout.schema_version, attributes)
        with self._locked(group):
            writer = SegmentWriter(log.files, log.directory, first.base_offset, log.schemas.stored(layout), layout)
        try:
            writer.segment.created_ms = max(segment.created_ms for segment in group)
            writer.segment.appended_ms = max(segment.appended_ms for segment in group)
            horizon = self._write_group(group, writer)
            writer.finish()
            with self._locked(group):
                if horizon and horizon > self._retention_limit():
                    raise _Interrupted
                was_compressed = any(segment.data_file.is_compressed for segment in group)
                log.replace_segments(group, writer, horizon)
            self.replaced = True
        finally:
            with log.lock:
                if not log.closed:  # Otherwise another process may own the directory. Recovery removes the files.
                    writer.discard()
        if was_compressed:  # Even with `segment.compression=none`, the plain results may not fit on the disk.
            compress_segment(log, writer.segment)

    def _write_group(self, group: list[Segment], writer: SegmentWriter) -> int:
        """Writes the batches that remain, and returns the tombstone horizon of the removed records."""
        horizon = 0
        layout = writer.segment.layout
        gap: BatchHeader | None = None

        def end_gap() -> None:
            nonlocal gap
            if gap is not None:
                schema = self._log.schemas.stored(layout)
                offsets = (gap.base_offset, gap.last_offset)
                writer.add(gap_batch(schema, layout, *offsets, gap.leader_epoch, gap.max_timestamp))
                gap = None

        for segment in group:
            for chunk in self._read_chunks(segment, segment.base_offset):
                decision = self._decide(chunk)
                size = writer.segment.size
                position = 0
                horizon = max(horizon, decision.tombstone_horizon)
                for row, entry in enumerate(parse_entries(chunk.entries.tobytes())):
                    header = entry.header()
                    if not decision.remove[row]:
                        end_gap()
                        message = chunk.data.slice(position, entry.length)
                        writer.add(self._clean_batch(header, message, layout, chunk, decision, row))
                    elif gap is not None and gap.leader_epoch == header.leader_epoch:
                        gap.last_offset = header.last_offset
                        gap.max_timestamp = max(gap.max_timestamp, header.max_timestamp)
                    else:
                        end_gap()
                        gap = header
                    position += entry.length
                self._cleaner.throttle(writer.segment.size - size)
        end_gap()
        return horizon

    def _clean_batch(
        self, header: BatchHeader, message: pa.Buffer, layout: BatchLayout, chunk: _Chunk, decision: _Decision, row: int
    ) -> ipc.LogBatch:
        """Returns the remaining records of one batch, in the layout of the new segment."""
        rows = slice(chunk.starts[row], chunk.starts[row + 1])
        keep = decision.keep[rows]
        offsets = chunk.offsets[rows]
        old_attributes = header.attributes & LAYOUT_ATTRIBUTES
        was_sparse = old_attributes & SPARSE_BATCH
        keeps_columns = old_attributes | SPARSE_BATCH == layout.attributes
        keeps_all = keeps_columns and keep.all()
        if decision.resolve[row]:
            header.attributes &= ~TRANSACTIONAL
        if decision.set_horizon[row]:
            header.attributes |= DELETE_HORIZON
            header.min_timestamp = min(self._now_ms + self._log.config.delete_retention_ms, NEVER_MS)
        elif decision.clear_horizon[row]:
            header.attributes &= ~DELETE_HORIZON
            header.min_timestamp = header.max_timestamp  # The horizon replaced the original value.
        elif was_sparse and keeps_all and not decision.resolve[row]:
            whole = ipc.split_message(message)
            return ipc.LogBatch(header, whole.header, whole.body)
        header.attributes |= layout.attributes
        if keeps_all:
            whole = ipc.split_message(message)
            return ipc.to_log_batch(whole if was_sparse else with_offsets(whole, offsets), header)
        schema = self._log.schemas.version(layout.schema_version)
        records = pa.ipc.read_record_batch(message, schema.stored(old_attributes)).filter(boolean_array(keep))
        if not keeps_columns:
            records = layout_converter(schema, old_attributes, schema, layout.attributes).convert(records)
        compression = header.attributes & COMPRESSION_MASK
        compressed = compress_batch(records, _CODECS[compression]) if compression else None
        if compressed is None:
            header.attributes &= ~(COMPRESSION_MASK | SUBSTITUTE_CODEC)
        remaining = encode_batch(records) if compressed is None else ipc.split_message(compressed)
        return ipc.to_log_batch(remaining if was_sparse else with_offsets(remaining, offsets[keep]), header)
