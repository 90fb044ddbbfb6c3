"""A quarantine is deleted only if the partition has all acknowledged records in it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from rayqueue.common.format.batch_header import SPARSE_BATCH, BatchLayout
from rayqueue.common.format.log.batches import gap_batch
from rayqueue.errors import StorageError
from rayqueue.server.storage import inspection
from rayqueue.server.storage.log import Log
from rayqueue.server.storage.quarantine import Quarantine, Quarantines
from tests.server.storage.unit.harness import (
    FastFiles,
    FullDisk,
    contents,
    corrupt_record,
    fill,
    flip_bit,
    open_log,
    segment_files,
)

NO_LOSS = -1
# The leader epoch and the number of records of each part of a log.
Epochs = Sequence[tuple[int, int]]


@pytest.fixture
def quarantines(directory: Path) -> Quarantines:
    return Quarantines(FastFiles(), str(directory.parent))


def write_log(directory: Path, epochs: Epochs, **options: object) -> Log:
    log = open_log(directory, **{"segment.bytes": 4096, **options})
    for epoch, records in epochs:
        fill(log, records, epoch=epoch)
    return log


def set_aside(
    quarantines: Quarantines, directory: Path, epochs: Epochs, committed: int = 0, loss_epoch: int = -1
) -> Path:
    """Writes a log and moves it to a quarantine, whose path it returns."""
    log = write_log(directory, epochs)
    log.high_watermark, log.loss_epoch = committed, loss_epoch
    log.close()
    quarantines.add_log(str(directory))
    return Path(quarantines.all[-1].path)


def lost_offsets(quarantines: Quarantines, directory: Path, log: Log | None, loss_epoch: int) -> list[int | None]:
    """Resolves the pending quarantines, and returns the first lost offset of each one that a new process finds."""
    quarantines.resolve(quarantines.pending(str(directory)), log, loss_epoch)
    restarted = Quarantines(FastFiles(), str(directory.parent))
    restarted.refresh()
    assert restarted.all == quarantines.all
    return [one.lost_offset for one in restarted.all]


@pytest.mark.parametrize(
    ("old", "committed", "new", "loss_epoch", "kept"),
    [
        pytest.param([(3, 20)], 20, [(3, 20), (4, 1)], NO_LOSS, [], id="damaged follower"),
        pytest.param([(3, 20)], 20, [(3, 20), (5, 1)], 5, [], id="power failure without a loss"),
        pytest.param([(3, 20)], 5, [(3, 5), (4, 30)], NO_LOSS, [], id="uncommitted tail"),
        pytest.param([(3, 20)], 5, [(3, 5), (4, 1), (7, 1)], 7, [5], id="two losses, of which only the last is known"),
        pytest.param([(3, 9), (6, 9)], 5, [(3, 5), (6, 0)], 7, [5], id="several epochs"),
        pytest.param([(3, 9), (6, 9)], 0, [(3, 5), (4, 1)], 7, [5], id="leader with an older uncommitted tail"),
        pytest.param([(3, 20)], 0, [(3, 5)], 5, [5], id="shorter leader"),
        pytest.param([(3, 20)], 0, [(3, 5), (5, 30)], 5, [5], id="offsets that were assigned again"),
        pytest.param([(3, 20)], 0, [], 5, [0], id="empty leader"),
        pytest.param([(3, 20)], 6, [(3, 5), (4, 30)], NO_LOSS, [5], id="loss that the metadata does not show"),
        pytest.param([(3, 5), (5, 9)], 5, [(3, 5), (6, 1)], 5, [], id="loss before the tail"),
    ],
)
def test_comparison_of_epochs_and_offsets(
    quarantines: Quarantines,
    directory: Path,
    old: Epochs,
    committed: int,
    new: Epochs,
    loss_epoch: int,
    kept: list[int],
) -> None:
    set_aside(quarantines, directory, old, committed)
    assert lost_offsets(quarantines, directory, write_log(directory, new), loss_epoch) == kept


@pytest.mark.parametrize("damage", ["checkpoint", "indexes", "schema", "last batch", "prefix of a batch"])
def test_damaged_quarantine_is_compared_by_its_intact_batches(quarantines, directory: Path, damage: str) -> None:
    path = set_aside(quarantines, directory, [(3, 20)])
    last = segment_files(path)[-1]
    if damage == "checkpoint":
        flip_bit(path / "checkpoint", 5)
    elif damage == "indexes":
        for index in path.glob("*.index"):
            index.unlink()
    elif damage == "last batch":
        corrupt_record(path, 19)
    else:
        flip_bit(last, 0 if damage == "schema" else next(inspection.dump(str(last))).position)
    assert lost_offsets(quarantines, directory, write_log(directory, [(3, 18)]), 5) == [18]


@pytest.mark.parametrize(("new", "loss_epoch", "kept"), [(4, NO_LOSS, []), (3, 5, []), (5, 5, [0])])
def test_deleted_records_count_as_lost_only_after_a_loss(quarantines, directory: Path, new, loss_epoch, kept) -> None:
    set_aside(quarantines, directory, [(3, 20)], committed=20)
    log = write_log(directory, [(3, 20 if new < 5 else 5), (new, 30)])
    log.delete_before(30)
    assert lost_offsets(quarantines, directory, log, loss_epoch) == kept


@pytest.mark.parametrize(("first_epoch", "kept"), [(3, []), (5, [0])])
def test_log_that_starts_after_the_quarantine_is_compared_by_its_first_epoch(
    quarantines: Quarantines, directory: Path, first_epoch: int, kept: list[int]
) -> None:
    set_aside(quarantines, directory, [(3, 20)], committed=20)
    log = write_log(directory, [])
    log.reset(30)
    fill(log, 5, epoch=first_epoch)
    assert lost_offsets(quarantines, directory, log, 5) == kept


def test_records_that_a_salvage_has_replaced_by_a_gap_are_kept(quarantines: Quarantines, directory: Path) -> None:
    set_aside(quarantines, directory, [(3, 20)], committed=20)
    log = write_log(directory, [(3, 7)])
    layout = BatchLayout(0, SPARSE_BATCH)
    log.append([gap_batch(log.schemas.stored(layout), layout, 7, 8, 3, 1000)], 1000)
    fill(log, 11, epoch=3)
    assert lost_offsets(quarantines, directory, log, 5) == [7]


def test_each_quarantine_has_its_own_directory(quarantines: Quarantines, broker: Path, directory: Path) -> None:
    first = contents(set_aside(quarantines, directory, [(3, 20)]))
    assert lost_offsets(quarantines, directory, write_log(directory, [(3, 5), (5, 9)]), 5) == [5]
    for _ in range(2):  # The second call finds nothing to move.
        quarantines.add_log(str(directory))
    set_aside(quarantines, directory, [(3, 2)])
    suffixes = [one.path.removeprefix(str(directory)) for one in quarantines.all]
    assert suffixes == [".kept-from-5.quarantine", ".2.quarantine", ".3.quarantine"]

    assert lost_offsets(quarantines, directory, write_log(directory, [(3, 5), (5, 9)]), 5) == [5]
    assert contents(Path(quarantines.all[0].path)) == first
    quarantines.remove_replica(str(directory), None)
    assert not contents(broker) and not list(directory.parent.iterdir())


@pytest.mark.parametrize(("agreed_epoch", "kept"), [(5, []), (NO_LOSS, [0])])
def test_reassignment_keeps_a_log_that_has_missed_a_loss(quarantines, directory: Path, agreed_epoch, kept) -> None:
    log = write_log(directory, [(3, 20)])
    log.loss_epoch = agreed_epoch
    log.close()
    for _ in range(2):
        quarantines.remove_replica(str(directory), 5)
        assert [one.lost_offset for one in quarantines.all] == kept and not directory.exists()


def test_copy_of_a_tail_has_the_truncated_records(quarantines: Quarantines, directory: Path) -> None:
    log = write_log(directory, [(3, 20)])
    quarantines.add_tail(log, 13)
    log.truncate(13)
    assert lost_offsets(quarantines, directory, log, 5) == [13]
    offsets = [one.header.base_offset for one in inspection.dump(quarantines.all[0].path)]
    assert offsets[-7:] == list(range(13, 20)) and 0 not in offsets


def test_full_disk_leaves_no_partial_copy_of_a_tail(directory: Path) -> None:
    files = FullDisk()
    quarantines = Quarantines(files, str(directory.parent))
    log = write_log(directory, [(3, 20)])
    files.room = 5000
    with pytest.raises(StorageError):
        quarantines.add_tail(log, 0)
    assert list(directory.parent.iterdir()) == [directory] and not log.failed


def test_name_of_a_topic_cannot_imitate_a_kept_quarantine() -> None:
    log = f"a.2.kept-from-1.quarantine-{'0' * 32}-7"
    assert Quarantine.parse(log) is None
    for quarantine in (Quarantine(log, 1), Quarantine(log, 12), Quarantine(log, 1, 0), Quarantine(log, 2, 50)):
        assert Quarantine.parse(quarantine.path) == quarantine
