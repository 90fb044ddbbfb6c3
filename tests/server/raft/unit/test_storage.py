"""Raft's durable state: crash recovery, corruption, unknown versions and rejoining."""

from __future__ import annotations

import contextlib
import errno
import random
import stat
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from rayqueue.common.metadata.voter import Voter
from rayqueue.common.util.files import AppendFile, OsFiles, Piece
from rayqueue.errors import CorruptLog, StorageError, UnsupportedVersion
from rayqueue.server.raft import messages, storage
from rayqueue.server.raft.messages import (
    MEMBERSHIP,
    Entry,
    Membership,
    PersistentState,
    RaftSnapshot,
    encode,
    first_entries,
)
from rayqueue.server.raft.storage import RaftStorage, open_or_rejoin, read_state
from tests.server.raft.simulation.node import DiskState
from tests.server.storage.unit.harness import FullDisk, PowerLoss
from tests.simulation.framework import slow_but
from tests.support.seeds import seeded_random

MARKER_BYTES = 16
ME = Voter(1, "a")


def contents(state: PersistentState) -> tuple[Any, ...]:
    return (state.epoch, state.vote, state.snapshot, state.base_index, state.base_epoch, state.entries)


def random_effects(model: DiskState, rng: random.Random, count: int) -> list[messages.DiskEffect]:
    """Returns valid random effects, which have already been applied to the model."""
    effects: list[messages.DiskEffect] = []
    for write in range(1, count + 1):
        committed = max(model.base_index, model.snapshot.index, 1)  # Every voter starts with the first entry.
        match rng.randrange(12):
            case 0 | 1:
                effect: messages.DiskEffect = messages.PersistVote(write, model.epoch + 1, rng.choice([None, ME]))
            case 2 if model.end > committed:
                effect = messages.Truncate(write, rng.randint(committed, model.end - 1))
            case 3 if model.end > model.snapshot.index:
                epoch = model.epoch_at(model.end) or 1
                effect = messages.SaveSnapshot(
                    write, RaftSnapshot(model.end, epoch, Membership((ME,)), rng.randbytes(100))
                )
            case 4:
                index = model.end + rng.randint(1, 5)
                effect = messages.InstallSnapshot(
                    write, RaftSnapshot(index, model.epoch, Membership((ME,)), rng.randbytes(50))
                )
            case 5 if model.snapshot.index > model.base_index and model.end >= model.snapshot.index:
                effect = messages.Compact(write, model.snapshot.index, model.snapshot.epoch)
            case _:
                entries = [
                    Entry(model.end + i, model.epoch, 0, rng.randbytes(rng.randrange(50)))
                    for i in range(1, rng.randint(2, 5))
                ]
                effect = messages.Append(write, tuple(entries))
        model.apply(effect)
        effects.append(effect)
    return effects


@pytest.mark.parametrize("seed", slow_but(range(6), range(60)))
def test_state_survives_reopening(tmp_path: Path, seed: int) -> None:
    rng = seeded_random(seed)
    model = DiskState(first_entries(Membership((ME,))))
    store = RaftStorage(OsFiles(), tmp_path / "metadata", model.entries)
    for _ in range(12):
        effects = random_effects(model, rng, rng.randint(1, 6))
        assert store.write(effects) == effects[-1].write
        assert contents(store.state) == contents(model.recovered())
        if rng.random() < 0.4:
            store.close()
            store = RaftStorage(OsFiles(), tmp_path / "metadata", first_entries(Membership((Voter(9, "z"),))))
            assert contents(store.state) == contents(model.recovered())


@pytest.mark.parametrize("seed", slow_but(range(6), range(60)))
def test_completed_writes_survive_power_loss(tmp_path: Path, seed: int) -> None:
    rng = seeded_random(seed)
    model = DiskState(first_entries(Membership((ME,))))
    directory, files = tmp_path / "metadata", PowerLoss()
    store = RaftStorage(files, directory, model.entries)
    for cut in range(8):
        store.write(random_effects(model, rng, rng.randint(1, 4)))
        files.lose_power(str(directory), tmp_path / f"left-{cut}", rng)
        assert contents(RaftStorage(OsFiles(), tmp_path / f"left-{cut}").state) == contents(model.recovered())
    files.close()


def five_frames(directory: Path) -> tuple[RaftStorage, list[int]]:
    """Returns a storage with five frames, and the file size after each."""
    store = RaftStorage(OsFiles(), directory, first_entries(Membership((ME,))))
    sizes = [(directory / "journal").stat().st_size]
    for index in range(2, 6):
        store.write([messages.Append(index, (Entry(index, 1, 0, b"payload" * index),))])
        sizes.append((directory / "journal").stat().st_size)
    return store, sizes


@pytest.mark.slow
def test_torn_last_frame_is_dropped(tmp_path: Path) -> None:
    sizes = five_frames(tmp_path)[1]
    data = (tmp_path / "journal").read_bytes()
    for size in range(sizes[-2], sizes[-1] - MARKER_BYTES):
        (tmp_path / "journal").write_bytes(data[:size])
        reopened = RaftStorage(OsFiles(), tmp_path)
        assert [e.index for e in reopened.state.entries] == [1, 2, 3, 4]
        reopened.write([messages.Append(9, (Entry(5, 2, 0, b"another"),))])
        assert RaftStorage(OsFiles(), tmp_path).state.entries[-1].payload == b"another"


def test_corrupt_snapshot_or_missing_journal_is_detected(tmp_path: Path) -> None:
    store, _ = five_frames(tmp_path)
    store.write([messages.SaveSnapshot(9, RaftSnapshot(4, 1, Membership((ME,)), b"state")), messages.Compact(10, 3, 1)])
    snapshot, journal = (tmp_path / "snapshot").read_bytes(), (tmp_path / "journal").read_bytes()
    (tmp_path / "snapshot").write_bytes(snapshot[:-1])
    with pytest.raises(CorruptLog):
        RaftStorage(OsFiles(), tmp_path)
    (tmp_path / "snapshot").write_bytes(snapshot)
    (tmp_path / "journal").unlink()
    with pytest.raises(CorruptLog):
        RaftStorage(OsFiles(), tmp_path)
    (tmp_path / "journal").write_bytes(journal)
    assert [e.index for e in RaftStorage(OsFiles(), tmp_path).state.entries] == [4, 5]


def test_missing_or_older_snapshot_is_detected_without_changing_journal(tmp_path: Path) -> None:
    store, _ = five_frames(tmp_path)
    store.write([messages.SaveSnapshot(9, RaftSnapshot(2, 1, Membership((ME,)), b"older"))])
    older = (tmp_path / "snapshot").read_bytes()
    store.write(
        [messages.SaveSnapshot(10, RaftSnapshot(4, 1, Membership((ME,)), b"state")), messages.Compact(11, 3, 1)]
    )
    snapshot, journal = (tmp_path / "snapshot").read_bytes(), (tmp_path / "journal").read_bytes()
    (tmp_path / "snapshot").unlink()
    with pytest.raises(CorruptLog):
        RaftStorage(OsFiles(), tmp_path)
    (tmp_path / "snapshot").write_bytes(older)
    with pytest.raises(CorruptLog):
        RaftStorage(OsFiles(), tmp_path)
    assert (tmp_path / "journal").read_bytes() == journal
    (tmp_path / "snapshot").write_bytes(snapshot)
    assert [e.index for e in RaftStorage(OsFiles(), tmp_path).state.entries] == [4, 5]


class Failing(OsFiles):
    """Fails the n-th append or fsync from now. A failed append writes half of its data."""

    left = -1

    def append(self, file: AppendFile, pieces: Sequence[Piece], total: int) -> None:
        if self._now():
            half = bytes(pieces[0])[: total // 2]
            super().append(file, [half], len(half))
            raise OSError(errno.ENOSPC, "No space left on device")
        super().append(file, pieces, total)

    def sync(self, file: AppendFile) -> None:
        if self._now():
            raise OSError(errno.EIO, "Input/output error")
        super().sync(file)

    def _now(self) -> bool:
        self.left -= 1
        return self.left == 0


@pytest.mark.parametrize("seed", slow_but(range(4), range(40)))
def test_disk_failure_leaves_prefix_of_writes(tmp_path: Path, seed: int) -> None:
    rng = seeded_random(seed)
    model = DiskState(first_entries(Membership((ME,))))
    files = Failing()
    store = RaftStorage(files, tmp_path, model.entries)
    store.write(random_effects(model, rng, 10))
    states = [contents(model.recovered())]
    effects = []
    for _ in range(5):
        effects += random_effects(model, rng, 1)
        states.append(contents(model.recovered()))
    files.left = rng.randint(1, 8)
    with contextlib.suppress(StorageError):
        store.write(effects)
    files.left = -1
    found = contents(RaftStorage(files, tmp_path).state)
    whole = [(*state[:2], *state[3:]) for state in states]
    assert (*found[:2], *found[3:]) in whole and found[2] in [state[2] for state in states]
    assert found[2].index >= states[whole.index((*found[:2], *found[3:]))][2].index


def test_failed_open_on_full_disk_leaves_no_temporary_file(tmp_path: Path) -> None:
    files = FullDisk()
    RaftStorage(files, tmp_path, [Entry(1, 1, 0, bytes(1_000))]).close()
    files.room = 100
    with pytest.raises(StorageError):
        RaftStorage(files, tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["journal"]
    files.room = None
    assert RaftStorage(files, tmp_path).state.entries[0].index == 1


def files_in(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def flip_bit(path: Path, position: int) -> None:
    data = bytearray(path.read_bytes())
    data[position] ^= 0x10
    path.write_bytes(data)


def test_torn_frame_with_zeroed_rest_is_dropped(tmp_path: Path) -> None:
    """After a power loss, a file can have its new size without its new data."""
    sizes = five_frames(tmp_path)[1]
    data = (tmp_path / "journal").read_bytes()[:-MARKER_BYTES]
    for size in range(sizes[-2], len(data)):
        (tmp_path / "journal").write_bytes(data[:size].ljust(len(data), b"\0"))
        assert [entry.index for entry in read_state(OsFiles(), tmp_path).entries] == [1, 2, 3, 4]


@pytest.mark.slow
def test_flipped_bit_is_detected_or_harmless(tmp_path: Path) -> None:
    store, sizes = five_frames(tmp_path)
    store.write([messages.PersistVote(9, 7, ME)])
    sizes.append((tmp_path / "journal").stat().st_size)
    for position in range(sizes[-1]):
        flip_bit(tmp_path / "journal", position)
        if any(end - MARKER_BYTES <= position < end for end in sizes):
            assert read_state(OsFiles(), tmp_path) == store.state
        else:
            with pytest.raises(CorruptLog):
                read_state(OsFiles(), tmp_path)
        flip_bit(tmp_path / "journal", position)


def test_files_are_private(tmp_path: Path) -> None:
    store, _ = five_frames(tmp_path / "metadata")
    store.write([messages.SaveSnapshot(9, RaftSnapshot(4, 1, Membership((ME,)), b"state"))])
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in tmp_path.rglob("*")}
    assert modes == {"metadata": 0o700, "journal": 0o600, "snapshot": 0o600, "voters": 0o600}


# --- Rejoining ---

SUCCESSOR = Voter(1, "b")


def voter_with_vote(directory: Path, voters: int) -> None:
    """Writes the files of a node that was the first voter, saw the quorum grow to `voters`, and then voted."""
    store = RaftStorage(OsFiles(), directory, first_entries(Membership((ME,))))
    membership = Membership(tuple(Voter(number, "a") for number in range(1, voters + 1)))
    store.write([messages.Append(1, (Entry(2, 1, MEMBERSHIP, encode(membership)),))])
    store.write([messages.SaveSnapshot(2, RaftSnapshot(1, 1, Membership((ME,)), b"state"))])
    store.write([messages.PersistVote(3, 7, ME)])


def reopen(directory: Path, me: Voter = ME) -> tuple[Voter, RaftStorage]:
    return open_or_rejoin(OsFiles(), directory, me, [], True, lambda: SUCCESSOR)


DAMAGE = {
    "last frame": lambda directory: flip_bit(directory / "journal", -MARKER_BYTES - 1),
    "first frame": lambda directory: flip_bit(directory / "journal", 21),
    "snapshot": lambda directory: flip_bit(directory / "snapshot", -1),
    "missing journal": lambda directory: (directory / "journal").unlink(),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_corrupt_voter_rejoins_with_new_identity_and_keeps_old_files(tmp_path: Path, damage: str) -> None:
    voter_with_vote(tmp_path, 3)
    DAMAGE[damage](tmp_path)
    before = files_in(tmp_path)
    me, store = reopen(tmp_path)
    assert me == SUCCESSOR and store.empty
    after = files_in(tmp_path)
    assert all(after[f"{name}.corrupt-a"] == data for name, data in before.items() if name != "voters")
    assert reopen(tmp_path, SUCCESSOR)[1].empty and files_in(tmp_path) == after


@pytest.mark.parametrize("voters", [1, 2])
@pytest.mark.parametrize("damage", DAMAGE)
def test_corrupt_voter_that_quorum_needs_changes_nothing(tmp_path: Path, damage: str, voters: int) -> None:
    voter_with_vote(tmp_path, voters)
    DAMAGE[damage](tmp_path)
    before = files_in(tmp_path)
    with pytest.raises(CorruptLog):
        open_or_rejoin(OsFiles(), tmp_path, ME, [], True, lambda: pytest.fail("The identity must not change."))
    assert files_in(tmp_path) == before


def test_files_stay_in_place_until_new_identity_is_durable(tmp_path: Path) -> None:
    def disk_full() -> Voter:
        raise StorageError("The disk is full.")

    voter_with_vote(tmp_path, 3)
    DAMAGE["last frame"](tmp_path)
    before = files_in(tmp_path)
    with pytest.raises(StorageError):
        open_or_rejoin(OsFiles(), tmp_path, ME, [], True, disk_full)
    assert files_in(tmp_path) == before


@pytest.mark.parametrize("name", ["journal", "snapshot"])
@pytest.mark.parametrize(
    "header", [storage._header(storage.FORMAT_VERSION + 1), b"rqmj" + bytes(8)], ids=["new", "old"]
)
def test_unknown_version_changes_nothing(tmp_path: Path, name: str, header: bytes) -> None:
    voter_with_vote(tmp_path, 3)
    (tmp_path / name).write_bytes(header + (tmp_path / name).read_bytes()[len(header) :])
    before = files_in(tmp_path)
    with pytest.raises(UnsupportedVersion):
        reopen(tmp_path)
    assert files_in(tmp_path) == before
