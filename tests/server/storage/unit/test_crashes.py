"""Random histories of all log operations, interrupted at any file operation by a process kill or a power loss."""

from __future__ import annotations

import contextlib
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from unittest import mock

import pytest

from rayqueue.common.format.batch_header import parse_valid_entries
from rayqueue.common.format.log import seekable, segment_file
from rayqueue.common.format.log.checkpoint import read_checkpoint
from rayqueue.common.util.files import AppendFile, Piece
from rayqueue.errors import CorruptLog, CorruptRecord, StorageError
from rayqueue.server.storage import cleaner, compression, inspection
from rayqueue.server.storage.cleaner import LogCleaner
from rayqueue.server.storage.finished_segments import find_finished_segments, free_segments
from rayqueue.server.storage.log import Log
from tests.server.storage.unit.harness import Crash, PowerLoss, Record, batch_of, log_directory, open_log, read_all
from tests.simulation.framework import soak_but
from tests.simulation.pinned_seeds import FindSeed
from tests.support.seeds import seeded_random

SETTINGS = {
    "segment_bytes": 3000,
    "cleanup_policy": "compact",
    "min_cleanable_dirty_ratio": 0,
    "delete_retention_ms": 5,
}


@pytest.fixture(autouse=True)
def small_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets the tiny segments of these histories be compressed, in several frames."""
    monkeypatch.setattr(compression, "BLOCK_BYTES", 0)
    monkeypatch.setattr(compression, "MAX_SIZE_SHARE", 2)
    for module in (seekable, segment_file):
        monkeypatch.setattr(module, "FRAME_BYTES", 1024)


class UnreliableDisk(PowerLoss):
    """A disk that can also garble a compressed copy.

    Attributes:
        garbles_copy: Whether the next write to a compressed copy silently stores a wrong byte.
    """

    def __init__(self) -> None:
        super().__init__()
        self.garbles_copy = False

    def write(self, file: AppendFile, pieces: Sequence[Piece]) -> int:
        if self.garbles_copy and file.path.endswith(".arrow.zst.tmp"):
            self.garbles_copy = False
            data = bytearray(b"".join(pieces))
            data[len(data) // 2] ^= 0x55
            pieces = [bytes(data)]
        return super().write(file, pieces)


def latest_values(records: dict[int, Record]) -> dict[bytes | None, bytes]:
    return {key: value for key, value in dict(records.values()).items() if value is not None}


class History:
    """A log with a model of what its operations have promised.

    Attributes:
        records: Every record that may be in the log, including those that compaction has removed.
        durable: The log must reach this offset after a power loss.
        written: The log must reach this offset after a process kill.
        finished: The offsets whose records the log may have freed.
        starts: The start offsets that the log may have.
    """

    def __init__(self, root: Path, seed: int, files: type[UnreliableDisk] = UnreliableDisk) -> None:
        self.rng = seeded_random(seed)
        self.root, self.file_system, self.files = root, files, files()
        self.directory = log_directory(root / "0")
        self.log = open_log(self.directory, self.files, **SETTINGS)
        self.records: dict[int, Record] = {}
        self.epochs: dict[int, int] = {}
        self.durable = self.written = self.committed = self.epoch = self.now = 0
        self.starts = {0}
        self.finished: set[int] = set()
        self.compacts = seed % 2
        self.events: Counter[str] = Counter()
        self.other_operations: list[Callable[[], None]] = []  # These can run during a compression.

    def run(self, steps: int) -> None:
        operations = [self.append] * 8 + [self.flush, self.truncate, self.snapshot, self.roll, self.restart]
        operations += [self.compact] * 3 if self.compacts else [self.delete, self.delete, self.trim, self.reset]
        operations += [] if self.compacts else [self.free] * 2
        self.other_operations = [one for one in operations if one not in (self.append, self.restart)]
        operations += [self.compress] * 4
        try:
            for _ in range(steps):
                self.now += 1
                operation = self.rng.choice(operations)
                self.files.changes_left = self.rng.randrange(30) if self.rng.random() < 0.4 else None
                try:
                    operation()
                except Crash:
                    self.events[f"crash in {operation.__name__}"] += 1
                    self.recover(power_loss=self.rng.random() < 0.5)
                else:
                    if self.rng.random() < 0.1:
                        self.recover(power_loss=self.rng.random() < 0.7)
        finally:
            self.files.close()

    def append(self) -> None:
        rng, offset, batches = self.rng, self.log.end_offset, []
        self.epoch += rng.random() < 0.2
        for _ in range(rng.randint(1, 4)):
            records = [
                (b"%d" % rng.randrange(6), None if rng.random() < 0.2 else b"%d" % rng.getrandbits(40))
                for _ in range(rng.randint(1, 4))
            ]
            batches.append(batch_of(offset, records, self.now, self.epoch, codec=rng.choice(["none", "none", "lz4"])))
            for record in records:
                self.records[offset], self.epochs[offset] = record, self.epoch
                offset += 1
        self.log.append(batches, self.now)
        self.written = offset
        if rng.random() < 0.8:
            self.log.write_index()

    def flush(self) -> None:
        self.durable = self.log.flush()
        assert self.durable == self.written

    def roll(self) -> None:
        self.log.roll_if_due(self.now + self.rng.choice([0, 1 << 40]))

    def snapshot(self) -> None:
        self.log.write_snapshot(self.log.end_offset, b"%d" % self.epochs.get(self.log.end_offset - 1, -1))

    def restart(self) -> None:
        self.log.close()
        self.durable = self.written
        self.recover(power_loss=self.rng.random() < 0.5)

    def truncate(self) -> None:
        log = self.log
        bases = [base for entries in log.entries_from(0) for base in entries["base_offset"].tolist()]
        if bases := [base for base in bases if base >= max(self.committed, log.start_offset)]:
            end = self.rng.choice(bases)
            self.durable, self.written, self.epoch = min(self.durable, end), end, self.epoch + 1
            cut = [segment for segment in log.segments if segment.base_offset < end < segment.next_offset]
            self.events["truncated compressed segments"] += any(segment.is_compressed for segment in cut)
            assert log.truncate(end) == end
            self.forget_from(end)

    def delete(self) -> None:
        start = self.rng.randint(self.log.start_offset, self.log.end_offset)
        self.starts.add(start)
        self.starts = {self.log.delete_before(start)}

    def trim(self) -> None:
        self.delete()
        self.events["trims"] += bool(self.log.trim_first_segment(1 << 20))

    def reset(self) -> None:
        start = self.log.end_offset + self.rng.randrange(5)
        self.durable = self.written = 0
        self.starts.add(start)
        self.log.reset(start)
        self.starts, self.durable, self.written = {start}, start, start

    def compact(self) -> None:
        self.committed = self.rng.randint(self.committed, self.log.end_offset)
        self.log.high_watermark = self.log.end_offset
        log_cleaner = LogCleaner(self.rng.choice([200, 1 << 20]), None, (1, 2))
        self.events["compactions"] += log_cleaner.clean(self.log, self.now, self.committed, ())

    def compress(self) -> None:
        """Compresses a segment, even one that is truncated later, as happens after an unclean election."""
        log = self.log
        log.high_watermark = log.end_offset
        if not (waiting := list(compression.waiting_segments(log))):
            return
        is_garbled = self.files.garbles_copy = self.rng.random() < 0.15
        try:
            with self.interrupted(self.rng.choice([self.truncate] * 4 + self.other_operations)):
                self.events["compressions"] += compression.compress_segment(log, self.rng.choice(waiting[:2]))
        except StorageError:
            self.events["rejected copies" if is_garbled else "unexplained errors"] += 1
        finally:
            self.files.garbles_copy = False

    @contextlib.contextmanager
    def interrupted(self, operation: Callable[[], None]) -> Iterator[None]:
        """May run another operation just before or after the block finishes one of its copies."""
        finish = segment_file.CompressedCopy.finish
        steps_left = self.rng.randrange(8)

        def step() -> None:
            nonlocal steps_left
            steps_left -= 1
            if steps_left == -1:
                self.events[f"{operation.__name__} during a compression"] += 1
                with mock.patch.object(cleaner, "compress_segment"):  # The cleaner would wait for this compression.
                    operation()

        def finish_with_interruption(copy: segment_file.CompressedCopy) -> None:
            step()
            finish(copy)
            step()

        with mock.patch.object(segment_file.CompressedCopy, "finish", finish_with_interruption):
            yield

    def free(self) -> None:
        log = self.log
        first = self.rng.randint(log.start_offset, (log.start_offset + log.end_offset) // 2)
        self.committed = log.end_offset
        self.finished.update(range(first, log.end_offset))
        if segments := find_finished_segments(log, [(first, log.end_offset)], log.end_offset):
            free_segments(log, segments, (), 1)
            self.events["freed segments"] += 1

    def forget_from(self, end: int) -> None:
        self.finished = {offset for offset in self.finished if offset < end}
        self.records = {offset: record for offset, record in self.records.items() if offset < end}
        self.committed = min(self.committed, end)

    def recover(self, power_loss: bool) -> None:
        if power_loss:
            self.lose_power()
        self.files.changes_left = self.rng.randrange(12)
        with contextlib.suppress(Crash):  # Recovery itself is interrupted.
            open_log(self.directory, self.files, unclean=power_loss, **SETTINGS)
        if self.rng.random() < 0.2:
            self.lose_power()
            power_loss = True
        self.files.changes_left = None
        self.log = open_log(self.directory, self.files, unclean=power_loss, **SETTINGS)
        self.events["lost records"] += self.log.end_offset < self.written
        self.check(self.log, self.durable if power_loss else self.written)
        self.forget_from(self.log.end_offset)
        self.starts, self.written, self.epoch = {self.log.start_offset}, self.log.end_offset, self.epoch + 1

    def lose_power(self) -> None:
        self.now += 1
        old, old_files = self.directory, self.files
        self.directory, self.files = log_directory(self.root / str(self.now)), self.file_system()
        for source, target in (
            (old, self.directory),
            (old.parents[1] / "markers", self.directory.parents[1] / "markers"),
        ):
            old_files.lose_power(str(source), target, self.rng)
            self.files.adopt(target)
        old_files.close()

    def check(self, log: Log, required_end: int) -> None:
        assert log.start_offset in self.starts
        assert required_end <= log.end_offset and log.corrupt_offset is None
        found = read_all(log)
        model = {at: record for at, record in sorted(self.records.items()) if log.start_offset <= at < log.end_offset}
        assert len(model) == log.end_offset - log.start_offset
        if self.compacts:
            assert found.items() <= model.items()
            assert latest_values(found) == latest_values(model)
            last_offsets = {key: offset for offset, (key, _) in model.items()}
            assert all(offset < log.tombstone_horizon for offset in last_offsets.values() if offset not in found)
        else:
            assert found.items() <= model.items() and model.keys() - found.keys() <= self.finished
        for header in (
            parse_valid_entries(entry.tobytes())[0].header() for entries in log.entries_from(0) for entry in entries
        ):
            epoch = max(epoch for epoch, first in log.leader_epochs if first <= header.last_offset)
            assert epoch == header.leader_epoch == self.epochs[header.last_offset]
        if (snapshot := log.latest_snapshot()) is not None:
            assert snapshot[0] <= log.end_offset
            assert snapshot[0] <= log.start_offset or int(snapshot[1]) == self.epochs[snapshot[0] - 1]
        if (checkpoint := read_checkpoint(self.files, log.directory)) is not None:
            assert checkpoint.compacted_offset <= checkpoint.recovery_point


@pytest.mark.slow
@pytest.mark.parametrize("block", soak_but((0,), range(4)))
def test_log_keeps_its_promises_across_crashes(broker: Path, block: int, soak: int) -> None:
    events: Counter[str] = Counter()
    for seed in range(block * 100_000, block * 100_000 + 40 * soak):
        history = History(broker / str(seed), seed)
        try:
            history.run(60)
        except Exception as error:
            raise AssertionError(f"Seed {seed} failed.") from error
        events += history.events
        if history.log.segments:
            assert not [problem for report in inspection.verify(history.log.directory) for problem in report.problems]
    for name in ("append", "flush", "truncate", "delete", "trim", "reset", "compact", "free", "compress"):
        assert events[f"crash in {name}"]
    assert events["lost records"] and events["compactions"] and events["freed segments"]
    assert events["compressions"] and events["rejected copies"] and events["truncated compressed segments"]
    assert not events["unexplained errors"]
    for name in ("truncate", "delete", "compact"):
        assert events[f"{name} during a compression"]


class SkipsFileSync(UnreliableDisk):
    def sync(self, file) -> None:
        if not file.path.endswith(".arrow"):
            super().sync(file)


class SkipsDirectorySync(UnreliableDisk):
    def sync_directory(self, path: str) -> None:
        pass


@pytest.mark.parametrize("files", [SkipsFileSync, SkipsDirectorySync])
def test_histories_detect_a_missing_fsync(broker: Path, files: type[UnreliableDisk]) -> None:
    with pytest.raises((AssertionError, CorruptLog)):
        for seed in range(20):
            History(broker / str(seed), seed, files).run(60)


def swap_before_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    sync = PowerLoss.sync
    monkeypatch.setattr(PowerLoss, "sync", lambda self, file: file.path.endswith(".zst.tmp") or sync(self, file))


def swap_before_directory_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    install = Log.install_compressed

    def install_without_fsync(log: Log, *arguments: object) -> None:
        with mock.patch.object(log.files, "sync_directory"):
            install(log, *arguments)

    monkeypatch.setattr(Log, "install_compressed", install_without_fsync)


def swap_after_truncation(monkeypatch: pytest.MonkeyPatch) -> None:
    is_deleted = property(lambda self: self._segment not in self._log.segments)
    monkeypatch.setattr(compression._Compression, "is_interrupted", is_deleted)


def skipped_comparison(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segment_file.CompressedCopy, "_compare", lambda self: None)


@pytest.mark.parametrize(
    "plant", [swap_before_fsync, swap_before_directory_fsync, swap_after_truncation, skipped_comparison]
)
def test_histories_detect_a_bug_in_the_compression(
    broker: Path, find_seed: FindSeed, plant: Callable[[pytest.MonkeyPatch], None]
) -> None:
    def fails(seed: int) -> bool:
        try:
            History(Path(tempfile.mkdtemp(dir=broker)), seed).run(60)
        except AssertionError, CorruptLog, CorruptRecord:
            return True
        return False

    with pytest.MonkeyPatch.context() as planted:
        plant(planted)
        seed = find_seed(fails, range(200))
    assert not fails(seed)
