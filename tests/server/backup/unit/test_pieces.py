"""Which pieces a backup shares with the previous one."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from rayqueue.common.format.backup import Extent, Piece, StoredLog
from rayqueue.common.metadata.records import ConfigRecord, RemoteLogRecord, RemotePointerRecord
from rayqueue.common.protocol.backup import HeldLog, UploadResponse, WantedLog
from rayqueue.server.backup import pieces
from tests.server.controller.unit.harness import Cluster

PRODUCERS = Extent("producers", 10, 0, 10, 0)


def piece(start: int, end: int, object_size: int = 100) -> Piece:
    return Piece(start, end, Extent(f"from {start}", object_size, 0, 100, 0))


class Partition:
    """The previous backup has the offsets from 10 to 30, of leader epoch 3. The log now ends at 40, in epoch 5."""

    def __init__(self) -> None:
        cluster = Cluster()
        self.state = cluster.state
        self.record = replace(cluster.partition, leader_epoch=5)
        self.key = self.record.topic_id, 0
        self.previous = StoredLog(*self.key, 3, 10, 30, 0, (piece(10, 20), piece(20, 30)), PRODUCERS)

    def plan(self, **changes: Any) -> StoredLog:
        held = replace(HeldLog(*self.key, 5, 10, 40, 0, 1000, True), **changes)
        return pieces.plan({self.key: self.previous}, self.state, {self.key: held}, 1000)[self.key]

    def upload(self, **changes: Any) -> tuple[list[tuple[int, int]], int | None]:
        """Returns the ranges that the leader must upload, and the offset of the wanted producer snapshot."""
        (wanted,) = pieces.wanted_logs({self.key: self.plan(**changes)}, [self.key], self.state)
        return wanted.ranges, wanted.producers_offset


ONLY_NEW = [(30, 40)], None
EVERYTHING = [(10, 40)], 10


@pytest.fixture
def partition() -> Partition:
    return Partition()


def test_clean_election_keeps_the_pieces(partition: Partition) -> None:
    assert partition.plan() == replace(partition.previous, leader_epoch=5, end_offset=40)


@pytest.mark.parametrize("field", ["unclean_epoch", "loss_epoch"])
@pytest.mark.parametrize(("epoch", "expected"), [(3, ONLY_NEW), (4, EVERYTHING), (5, EVERYTHING)])
def test_no_piece_survives_a_later_unclean_election(
    partition: Partition, field: str, epoch: int, expected: object
) -> None:
    partition.state.replay(replace(partition.record, **{field: epoch}))

    assert partition.upload() == expected


def test_rollback_keeps_the_pieces_that_it_has_restored(partition: Partition) -> None:
    partition.state.replay_all([replace(partition.record, unclean_epoch=5), replace(partition.state.restore, epoch=5)])

    assert partition.upload() == ONLY_NEW


def test_log_that_has_become_shorter_is_uploaded_again(partition: Partition) -> None:
    assert partition.upload(high_watermark=29) == ([(10, 29)], 10)


@pytest.mark.parametrize(("start", "kept"), [(19, 2), (20, 1)])
def test_new_start_drops_whole_pieces_and_needs_a_new_snapshot(partition: Partition, start: int, kept: int) -> None:
    assert len(partition.plan(start_offset=start).pieces) == kept
    assert partition.upload(start_offset=start) == ([(30, 40)], start)


def test_log_without_records_still_needs_its_producers(partition: Partition) -> None:
    assert partition.upload(start_offset=40) == ([], 40)


def test_log_starts_at_the_end_of_the_tiered_history(partition: Partition) -> None:
    partition.state.replay(RemoteLogRecord(partition.record.topic_id, "s3://history/topic", 1))
    partition.state.replay(RemotePointerRecord(*partition.key, 1, 0, 35, 100, -1, 0))

    assert partition.upload() == ([(35, 40)], 35)


def test_pieces_are_not_continued_below_the_tombstone_horizon_of_the_log(partition: Partition) -> None:
    partition.previous = replace(partition.previous, refreshed_ms=1000)  # No refresh is due.
    assert partition.upload(tombstone_horizon=30) == ONLY_NEW
    assert partition.upload(tombstone_horizon=31) == EVERYTHING
    assert partition.plan(tombstone_horizon=31).tombstone_horizon == 31


def test_gap_is_not_filled_below_the_tombstone_horizon_of_the_pieces(partition: Partition) -> None:
    partition.previous = replace(partition.previous, tombstone_horizon=25, pieces=(piece(20, 30),))

    assert partition.upload() == EVERYTHING


def test_content_of_missing_objects_is_uploaded_again(partition: Partition) -> None:
    key = partition.key
    logs = pieces.without_objects({key: partition.previous}, {"from 10", "producers"})
    assert pieces.wanted_logs(logs, [key], partition.state) == [WantedLog(*key, [(10, 20)], 10, True)]

    pieces.add_uploads(logs, UploadResponse([(key, piece(10, 20))], [(key, PRODUCERS)]))
    assert logs == {key: partition.previous}


def test_store_stays_within_a_multiple_of_the_log(partition: Partition) -> None:
    assert partition.upload(size=99) == EVERYTHING

    partition.previous = replace(partition.previous, pieces=(piece(10, 20, object_size=1000), piece(20, 30)))
    assert partition.upload() == ([(10, 20), (30, 40)], None)


def test_small_pieces_are_merged(partition: Partition) -> None:
    partition.previous = replace(partition.previous, pieces=tuple(piece(n, n + 2) for n in range(10, 30, 2)))

    assert partition.upload() == ([(10, 40)], None)


def test_compressed_pieces_count_with_their_plain_size(partition: Partition) -> None:
    full = [replace(piece(n, n + 2), saved_bytes=pieces.FULL_PIECE_BYTES) for n in range(10, 30, 2)]
    partition.previous = replace(partition.previous, pieces=tuple(full))

    assert partition.upload(size=10 * pieces.FULL_PIECE_BYTES) == ONLY_NEW
    assert partition.upload(size=4 * pieces.FULL_PIECE_BYTES) == EVERYTHING


@pytest.mark.parametrize(("setting", "expected"), [("zstd", True), ("none", False)])
def test_compression_needs_the_setting(partition: Partition, setting, expected) -> None:
    partition.state.replay(ConfigRecord(partition.record.topic_id, "segment.compression", setting))

    (wanted,) = pieces.wanted_logs({partition.key: partition.plan()}, [partition.key], partition.state)

    assert wanted.may_compress == expected


@pytest.mark.parametrize("change", ["compacted_offset", "tombstone_horizon"])
def test_result_of_a_compaction_is_uploaded_at_a_limited_rate(partition: Partition, change: str) -> None:
    assert partition.upload(**{change: 20}) == EVERYTHING
    partition.previous = replace(partition.previous, refreshed_ms=partition.plan(**{change: 20}).refreshed_ms)
    assert partition.upload(**{change: 20}) == ONLY_NEW
    partition.state.replay(replace(partition.state.backup, seal="shutdown"))
    assert partition.upload(**{change: 20}) == EVERYTHING
    assert partition.upload(**{change: 20}, size=1 << 30) == ONLY_NEW


def test_compacted_logs_share_the_limit_of_the_last_backup(partition: Partition) -> None:
    partition.state.replay(replace(partition.state.backup, seal="shutdown"))
    held = HeldLog(*partition.key, 5, 10, 40, 0, pieces.MAX_SEALED_REFRESH_BYTES, True, compacted_offset=20)
    held_logs = {partition.key: held, (held.topic_id, 1): replace(held, partition=1)}

    logs = pieces.plan({partition.key: partition.previous}, partition.state, held_logs, 1000)

    assert logs[partition.key].pieces == partition.previous.pieces


def test_log_counts_as_compacted_only_as_far_as_all_its_pieces_are(partition: Partition) -> None:
    partition.previous = replace(partition.previous, compacted_offset=20)
    assert partition.plan(compacted_offset=30).compacted_offset == 30
    assert partition.plan(compacted_offset=30, size=1 << 30).compacted_offset == 20
    assert partition.plan(compacted_offset=15).compacted_offset == 15
