"""Log compaction. `test_crashes` covers its crash safety."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, strategies as st

from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import (
    ABORT_MARKER,
    CONTROL_BATCH,
    HAS_TOMBSTONES,
    TRANSACTIONAL,
    BatchHeader,
    parse_valid_entries,
)
from rayqueue.common.format.log.batches import decode, empty_message, encode_batch, unpack_entries
from rayqueue.common.format.log.transactions import AbortedTransaction, AbortedTransactions
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA
from rayqueue.errors import CorruptRecord, StorageError
from rayqueue.server.replication.log_validator import parse_log_batches
from rayqueue.server.storage.cleaner import (
    KeyHashes,
    LogCleaner,
    OffsetMap,
    hash_keys,
    needs_cleaning,
)
from rayqueue.server.storage.log import Log, marker_path
from rayqueue.server.storage.retention import find_expired
from tests.server.storage.unit.harness import (
    NO_LIMIT,
    SETTINGS,
    FastFiles,
    FullDisk,
    PowerLoss,
    Record,
    batch_of,
    clean,
    compacted_log,
    contents,
    flip_bit,
    log_directory,
    open_log,
    read_all,
    scratch,
    segment_files,
    write_segment,
)
from tests.support.schemas import typed_history
from tests.support.seeds import seeded_random


def headers(log: Log) -> list[BatchHeader]:
    return [parse_valid_entries(entry.tobytes())[0].header() for entries in log.entries_from(0) for entry in entries]


KEYS = st.sampled_from([None, b"", b"a", b"b", b"a longer key", b"a longer kez"])
BATCHES = st.tuples(
    st.lists(st.tuples(KEYS, st.none() | st.binary(max_size=9)), min_size=1, max_size=5),
    st.sampled_from(["none", "lz4", "zstd"]),
)


@pytest.mark.slow
@given(st.lists(st.lists(BATCHES, min_size=1, max_size=8), min_size=1, max_size=3), st.sampled_from([64, 200, 1 << 20]))
def test_exactly_the_newest_record_of_each_key_remains(rounds, memory: int) -> None:
    with scratch() as broker:
        directory, model = log_directory(broker), {}
        log = compacted_log(directory, segment_bytes=3000)
        for batches in rounds:
            for records, codec in batches:
                model.update(enumerate(records, log.end_offset))
                log.append([batch_of(log.end_offset, records, codec=codec)], 1000)
            log.roll_if_due(NO_LIMIT)
            clean(log, memory=memory)
            newest = {key: offset for offset, (key, _) in model.items()}
            remaining = {at: record for at, record in model.items() if record[0] is None or newest[record[0]] == at}
            assert read_all(log) == remaining
            assert not clean(log) and not needs_cleaning(log, 1000)
        tables = [pa.ipc.open_stream(path.read_bytes()).read_all() for path in segment_files(directory)]
        assert sum(table.num_rows for table in tables) == len(remaining)
        for start, end in ((0, log.end_offset), (log.end_offset // 3, log.end_offset * 2 // 3)):
            offsets, records, _ = log.measure(start, end, 3)
            assert records == [sum(start <= at < offset for at in remaining) for offset in offsets]
        for offset in range(log.end_offset):
            first = min((at for at in remaining if at >= offset), default=None)
            log.delete_before(offset)
            assert (log.offset_for_timestamp(0, NO_LIMIT) or [None])[0] == first


def test_active_and_uncommitted_records_do_not_supersede_others(directory: Path) -> None:
    log = compacted_log(directory)
    write_segment(log, (b"k", b"0"), (b"k", b"1"))
    write_segment(log, (b"k", b"2"), (b"k", b"3"))
    log.append([batch_of(4, [(b"k", b"4")])], 1000)
    clean(log, high_watermark=3)
    assert list(read_all(log)) == [1, 2, 3, 4]
    clean(log)
    assert list(read_all(log)) == [3, 4]


def test_high_watermark_from_before_a_truncation_is_not_used(directory: Path) -> None:
    log = compacted_log(directory)
    write_segment(log, (b"k", b"committed"), (b"other", b"1"))
    log.high_watermark = 2
    log.truncate(1)
    write_segment(log, (b"k", b"uncommitted"))
    clean(log, high_watermark=2)
    assert list(read_all(log)) == [0, 1]


def test_key_keeps_a_value_after_compaction_and_a_power_loss(broker: Path, directory: Path) -> None:
    files = PowerLoss()
    log = compacted_log(directory, files, segment_bytes=1500)
    write_segment(log, (b"k", b"old"))
    log.flush()
    write_segment(log, (b"k", b"new"))
    assert clean(log)
    for seed in range(20):
        target = log_directory(broker / str(seed))
        files.lose_power(str(directory), target, seeded_random(seed))
        assert read_all(open_log(target, unclean=True)) == {1: (b"k", b"new")}
    files.close()


def test_tombstone_is_removed_after_the_delete_retention_and_raises_the_horizon(directory: Path) -> None:
    log = compacted_log(directory)
    write_segment(log, (b"k", b"v"), (b"k", None), (b"other", b"v"))
    clean(log, now_ms=5000)
    log.close()
    log = compacted_log(directory)
    assert not clean(log, now_ms=5099) and not needs_cleaning(log, 5099)
    assert (list(read_all(log)), log.tombstone_horizon) == ([1, 2], 0)
    assert needs_cleaning(log, 5100) and clean(log, now_ms=5100)
    assert (list(read_all(log)), log.tombstone_horizon) == ([2], 2)
    assert not clean(log, now_ms=9000)
    log.abort()
    assert compacted_log(directory).tombstone_horizon == 2


def test_tombstones_from_the_limit_on_do_not_expire(directory: Path) -> None:
    log = compacted_log(directory)
    write_segment(log, (b"first", None))
    write_segment(log, (b"second", None))
    clean(log, now_ms=5000)
    write_segment(log, (b"other", b"v" * 10_000))
    LogCleaner(1 << 20, None, (3, 4)).clean(log, 9000, NO_LIMIT, None, tombstone_limit=1)
    assert (list(read_all(log)), log.tombstone_horizon) == ([1, 2], 1)


@pytest.mark.parametrize(("hold", "remaining"), [(0, [0, 1, 2]), (1, [1, 2]), (2, [2])])
def test_hold_that_appears_during_a_pass_keeps_its_tombstones(directory: Path, hold: int, remaining: list[int]) -> None:
    log = compacted_log(directory)
    write_segment(log, (b"first", None), (b"second", None))
    clean(log, now_ms=5000)
    write_segment(log, (b"other", b"v" * 10_000))
    limits = [NO_LIMIT]
    cleaner = LogCleaner(1 << 20, lambda size: limits.append(hold), (3, 4))
    for _ in range(2):  # Only the second pass knows the hold from its start.
        cleaner.clean(log, 9000, NO_LIMIT, None, limits[-1], retention_limit=lambda: limits[-1])
    assert list(read_all(log)) == remaining


def write_transaction(log: Log, record: Record, is_commit: bool = True) -> None:
    """Appends a batch of producer 7 and its marker, and closes the segment."""
    log.append([batch_of(log.end_offset, [record], producer=7, attributes=TRANSACTIONAL)], 1000)
    offset, attributes = log.end_offset, TRANSACTIONAL | CONTROL_BATCH | (0 if is_commit else ABORT_MARKER)
    marker = BatchHeader(offset, offset, 0, 0, 7, 0, offset, 1000, 1000, attributes, 0)
    log.append([ipc.to_log_batch(empty_message(DEFAULT_SCHEMA), marker)], 1000)
    log.roll_if_due(NO_LIMIT)


def marker_offsets(log: Log) -> list[int]:
    return [header.base_offset for header in headers(log) if header.attributes & CONTROL_BATCH]


def test_compacted_records_no_longer_depend_on_their_markers(directory: Path) -> None:
    log = compacted_log(directory)
    write_transaction(log, (b"k", b"committed"))
    write_transaction(log, (b"k", b"aborted"), is_commit=False)
    aborted = AbortedTransactions([AbortedTransaction(7, 2, 3)])
    LogCleaner(1 << 20, None, (3, 4)).clean(log, 1000, NO_LIMIT, None, aborted=aborted)
    assert read_all(log) == {0: (b"k", b"committed")} and log.compacted_offset == 4
    assert [header.base_offset for header in headers(log) if header.attributes & TRANSACTIONAL] == [1, 3]


@pytest.mark.parametrize(("producers", "remaining", "horizon"), [({7}, [3], 2), (set(), [], 4)])
def test_markers_expire_like_tombstones_except_the_last_one_of_a_known_producer(
    directory: Path, producers: set[int], remaining: list[int], horizon: int
) -> None:
    log = compacted_log(directory)
    write_transaction(log, (b"a", b"1"))
    write_transaction(log, (b"b", b"2"))
    write_segment(log, (b"c", b"3"))
    for now_ms in (5000, 5099):
        clean(log, now_ms, producers=producers)
        assert marker_offsets(log) == [1, 3]
    assert needs_cleaning(log, 5100) and clean(log, 5100, producers=producers)
    assert (marker_offsets(log), log.tombstone_horizon, list(read_all(log))) == (remaining, horizon, [0, 2, 4])
    assert not clean(log, 9000, producers=producers) and not needs_cleaning(log, 9000)


def test_markers_from_the_tombstone_limit_on_do_not_expire(directory: Path) -> None:
    log = compacted_log(directory)
    write_transaction(log, (b"a", b"1"))
    write_transaction(log, (b"b", b"2"))
    clean(log, 5000, producers=set())
    write_segment(log, (b"other", b"v" * 10_000))
    LogCleaner(1 << 20, None, (3, 4)).clean(log, 9000, NO_LIMIT, set(), tombstone_limit=3)
    assert marker_offsets(log) == [3]


def test_last_committed_record_remains_until_another_one_follows(directory: Path) -> None:
    log = compacted_log(directory)
    write_segment(log, (b"first", None), (b"last", b"v"), (b"last", None))
    for now_ms in (1000, 2000, 3000):
        clean(log, now_ms, high_watermark=3)
    assert list(read_all(log)) == [2] and not needs_cleaning(log, 9000)

    write_segment(log, (b"other", b"v"))
    for now_ms in (4000, 5000):
        clean(log, now_ms, high_watermark=4)
    assert list(read_all(log)) == [3]


def test_largest_timestamp_ignores_a_record_that_compaction_has_removed(directory: Path) -> None:
    log = compacted_log(directory)
    write_segment(log, (b"a", b"old"), now_ms=9000)
    write_segment(log, (b"b", b"v"), (b"c", b"v"), now_ms=2000)
    write_segment(log, (b"a", b"new"), now_ms=1000)
    assert log.offset_of_largest_timestamp(NO_LIMIT) == (0, 9000)
    clean(log)
    assert log.offset_of_largest_timestamp(NO_LIMIT) == (1, 2000)
    assert log.offset_of_largest_timestamp(1) is None


def test_last_batch_of_a_known_producer_keeps_its_header(directory: Path) -> None:
    log = compacted_log(directory)
    for producer in (7, 7, 8, -1):
        write_segment(log, (b"k", b"v"), producer=producer)
    clean(log, producers={7})
    assert [(one.base_offset, one.producer_id, one.base_sequence) for one in headers(log)] == [
        (0, -1, -1),
        (1, 7, 1),
        (2, -1, -1),
        (3, -1, -1),
    ]
    write_segment(log, (b"k", b"v"))
    clean(log, producers=set())
    assert [(one.base_offset, one.last_offset) for one in headers(log)] == [(0, 3), (4, 4)]


def test_batches_with_rows_keep_their_boundaries(directory: Path) -> None:
    log = compacted_log(directory)
    for keys in ([b"a", b"b", b"c"], [b"a"], [b"c"]):
        log.append([batch_of(log.end_offset, [(key, b"value") for key in keys], 1000)], 1000)
    log.roll_if_due(NO_LIMIT)
    assert clean(log)
    assert list(read_all(log)) == [1, 3, 4]
    assert [(header.base_offset, header.last_offset) for header in headers(log)] == [(0, 2), (3, 3), (4, 4)]


def test_gap_batch_does_not_span_leader_epochs(directory: Path) -> None:
    log = compacted_log(directory)
    for epoch in (1, 2):
        write_segment(log, *[(b"k", b"v")] * 3, epoch=epoch)
    clean(log)
    assert [(one.base_offset, one.leader_epoch) for one in headers(log)] == [(0, 1), (3, 2), (5, 2)]
    assert log.segment_count == 1


def test_follower_can_continue_from_any_offset_of_a_compacted_log(broker: Path, directory: Path) -> None:
    leader, records = compacted_log(directory), [(b"%d" % (number % 3), b"%d" % number) for number in range(9)]
    write_segment(leader, *records)
    clean(leader)
    leader.append([batch_of(9, [(b"k", b"v")])], 1000)
    for start in range(9):
        follower = compacted_log(log_directory(broker / str(start)))
        write_segment(follower, *records[:start])
        while (found := leader.read_for_follower(follower.end_offset, NO_LIMIT, NO_LIMIT)) is not None:
            follower.append(parse_log_batches(found.entries, found.data), 1000)
        follower.abort()
        assert read_all(compacted_log(Path(follower.directory))) == dict(enumerate(records[:start])) | read_all(leader)


@pytest.mark.parametrize(
    ("settings", "now_ms", "due"),
    [
        ({"min_cleanable_dirty_ratio": 0.1}, 2000, True),
        ({"min_cleanable_dirty_ratio": 0.5}, 2000, False),
        ({"min_cleanable_dirty_ratio": 0.5, "max_compaction_lag_ms": 500}, 2500, False),
        ({"min_cleanable_dirty_ratio": 0.5, "max_compaction_lag_ms": 500}, 2501, True),
        ({"min_compaction_lag_ms": 500}, 2499, False),
        ({"min_compaction_lag_ms": 500}, 2500, True),
        ({"cleanup_policy": "delete"}, 2000, False),
    ],
)
def test_settings_decide_when_cleaning_is_due(directory: Path, settings: dict, now_ms: int, due: bool) -> None:
    log = compacted_log(directory)
    write_segment(log, *[(b"%d" % number, b"v") for number in range(4)])
    clean(log)
    write_segment(log, (b"0", b"new"), now_ms=2000)
    log.config = TopicConfig.parse(SETTINGS | settings)
    assert needs_cleaning(log, now_ms) or not due
    assert clean(log, now_ms) == due
    assert not clean(log, now_ms) and not needs_cleaning(log, now_ms)


@pytest.mark.parametrize("key_type", [pa.int16(), pa.large_string()])
def test_typed_topic_is_compacted_by_its_key_column(directory: Path, key_type: pa.DataType) -> None:
    schemas = typed_history([("id", key_type), ("a", pa.list_(pa.int8())), ("b", pa.string())], "id")
    log = Log.open(
        FastFiles(), str(directory), schemas, TopicConfig.parse(SETTINGS), marker_path(str(directory)), False
    )
    ids = pa.array([1, 2, 3, 1, 2]).cast(key_type)
    # The third row has only nulls, but only the last one is a tombstone.
    values = [[[1], [2], None, None, None], ["x", "x", None, "y", None], [0] * 5, [False] * 4 + [True]]
    rows = pa.record_batch([ids, *values], schema=schemas.current.stored(HAS_TOMBSTONES))
    header = BatchHeader(0, 4, 5, 0, -1, -1, -1, 0, 0, HAS_TOMBSTONES, 0, schema_version=1)
    log.append([ipc.to_log_batch(encode_batch(rows), header)], 0)
    log.roll_if_due(NO_LIMIT)
    for now_ms, offsets in ((0, [2, 3, 4]), (100, [2, 3])):
        LogCleaner(1 << 20, None, (1, 2)).clean(log, now_ms, NO_LIMIT, None)
        found = log.read(0, NO_LIMIT, NO_LIMIT)
        (left,) = decode(pa.py_buffer(found.data), unpack_entries(found.entries), schemas.current)
        assert left["offset"].to_pylist() == offsets and left.drop_columns("offset").equals(rows.take(offsets))


def test_corrupt_segment_is_not_rewritten(directory: Path) -> None:
    log = compacted_log(directory)
    write_segment(log, (b"k", b"old"), (b"k", b"new"))
    log.flush()
    (path,) = segment_files(directory)
    flip_bit(path, path.read_bytes().index(b"new"))
    before = contents(directory)
    with pytest.raises(CorruptRecord) as raised:
        clean(log)
    assert raised.value.offset == 1 and contents(directory) == before


def test_full_disk_leaves_the_log_unchanged(directory: Path) -> None:
    files = FullDisk()
    log = compacted_log(directory, files)
    write_segment(log, (b"k", b"old"), (b"k", b"new"))
    log.flush()
    before, files.room = contents(directory), 500
    with pytest.raises(StorageError):
        clean(log)
    assert not log.failed and contents(directory) == before


INTERRUPTIONS: dict[str, Callable[[Log], object]] = {
    "truncate": lambda log: (log.truncate(5), write_segment(log, *[(b"x", b"other")] * 4)),
    "reset": lambda log: log.reset(3),
    "delete": lambda log: log.delete_before(4),
    "append": lambda log: write_segment(log, (b"0", b"other")),
    "close": Log.close,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", INTERRUPTIONS)
def test_log_can_change_at_any_point_of_a_pass(broker: Path, name: str) -> None:
    def run(directory: Path, interrupt_at: int) -> bool:
        log, calls, values = compacted_log(directory, segment_bytes=3000), [], {}
        write_segment(log, *[(b"%d" % (number % 4), b"%d" % number) for number in range(9)])

        def throttle(size: int) -> None:
            calls.append(size)
            if len(calls) == interrupt_at:
                values.update(read_all(log))
                INTERRUPTIONS[name](log)
                if not log.closed:
                    values.clear()
                    values.update(read_all(log))

        clean(log, throttle=throttle)
        if len(calls) < interrupt_at:
            return False
        assert log.closed or not list(directory.glob("*.tmp"))
        log.close()
        found = read_all(compacted_log(directory))
        assert found.items() <= values.items() and dict(found.values()) == dict(values.values())
        return True

    point = 1
    while run(log_directory(broker / str(point)), point):
        point += 1
    assert point > 6


@given(st.lists(st.binary(max_size=20), max_size=30), st.integers(0, 5))
def test_hashes_are_equal_exactly_for_equal_keys(keys: list[bytes], start: int) -> None:
    keys = [*keys, *(key + b"\0" for key in keys), *keys]
    whole, sliced = (hash_keys(pa.array(keys, pa.binary())[first:], (1, 2)) for first in (0, start))
    hashes = list(zip(whole.high.tolist(), whole.low.tolist(), strict=True))
    assert len(set(hashes)) == len(set(keys)) == len(set(zip(keys, hashes, strict=True)))
    assert sliced.high.tolist() == whole.high[start:].tolist()


def test_offset_map_distinguishes_hashes_with_an_equal_first_half() -> None:
    keys = KeyHashes(np.full(5, 9, np.uint64), np.array([2, 1, 2, 3, 1], np.uint64), np.full(5, True))
    offset_map = OffsetMap(10)
    offset_map.add(keys, np.arange(5))
    assert offset_map.superseded(keys, np.arange(5)).tolist() == [True, True, False, False, False]


def test_steady_records_expire_although_the_cleaner_merges_segments(directory: Path) -> None:
    retention_ms, step_ms = 60_000, 5_000
    log = open_log(directory, **SETTINGS | {"cleanup_policy": "compact,delete", "retention_ms": retention_ms})
    for number in range(24):
        now_ms = number * step_ms
        write_segment(log, (b"key %d" % number, b"value"), now_ms=now_ms)
        clean(log, now_ms)
        log.delete_before(find_expired(log, now_ms, NO_LIMIT).offset)
        assert now_ms - log.start_offset * step_ms <= 1.25 * retention_ms
    assert log.segment_count <= 5
