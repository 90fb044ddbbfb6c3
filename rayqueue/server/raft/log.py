"""The Raft log in memory.

::

    base | entries[0] ... snapshot.index ... commit ... end

Entries up to the base have been compacted. A follower that needs one of them receives the snapshot.
"""

from __future__ import annotations

from collections.abc import Sequence

from rayqueue.common.metadata.voter import Voter
from rayqueue.server.raft.messages import (
    MEMBERSHIP,
    Entry,
    Membership,
    PersistentState,
    RaftSnapshot,
    decode_membership,
)


class RaftLog:
    """The entries, the latest snapshot, and the memberships that they contain.

    Indexes have no gaps, epochs never decrease, and `base_index <= snapshot.index <= end`.

    Attributes:
        end: The index of the last entry.
        last_epoch: The epoch of the last entry.
        membership: The latest membership, whether or not it is committed.
        membership_index: The index at which that membership took effect.
        bytes_after_snapshot: The total size of the payloads after the snapshot.
        is_stale: Whether the stored entries were discarded. The caller must then also remove them from the disk.
    """

    def __init__(self, state: PersistentState) -> None:
        self.snapshot = state.snapshot
        self.base_index, self.base_epoch = state.base_index, state.base_epoch
        self.entries: list[Entry] = list(state.entries)
        self.is_stale = self.epoch_at(self.snapshot.index) != self.snapshot.epoch
        if self.is_stale:
            # The node crashed in the middle of `InstallSnapshot`, so the entries do not continue from the snapshot.
            self.base_index, self.base_epoch = self.snapshot.index, self.snapshot.epoch
            self.entries = []
        self._memberships: list[tuple[int, Membership]] = []
        self._validated_index = self.base_index
        self._update_end()
        self._scan_after_snapshot()

    def _update_end(self) -> None:
        self.end = self.base_index + len(self.entries)
        self.last_epoch = self.entries[-1].epoch if self.entries else self.base_epoch

    def _scan_after_snapshot(self) -> None:
        entries = self.entries[self.snapshot.index - self.base_index :]
        self.bytes_after_snapshot = sum(len(entry.payload) for entry in entries)
        self._memberships = [(self.snapshot.index, self.snapshot.membership)]
        self._memberships += [(e.index, decode_membership(e.payload)) for e in entries if e.kind == MEMBERSHIP]
        self.membership_index, self.membership = self._memberships[-1]

    def epoch_at(self, index: int) -> int | None:
        """Returns the epoch of the entry at `index`, or `None` if the index is before the base or after the end."""
        position = index - self.base_index - 1
        if 0 <= position < len(self.entries):
            return self.entries[position].epoch
        return self.base_epoch if position == -1 else None

    def last_at_most(self, index: int, epoch: int) -> tuple[int, int]:
        """Returns the index and epoch of the last entry that exceeds neither `index` nor `epoch`, or else the base."""
        index = max(min(index, self.end), self.base_index)
        while index > self.base_index and self.entries[index - self.base_index - 1].epoch > epoch:
            index -= 1
        found = self.epoch_at(index)
        assert found is not None
        return index, found

    def is_up_to_date(self, index: int, epoch: int) -> bool:
        """Returns whether a log that ends at `(index, epoch)` is at least as up to date as this one (Raft, 5.4.1)."""
        return (epoch, index) >= (self.last_epoch, self.end)

    def between(self, first: int, last: int) -> tuple[Entry, ...]:
        """Returns the entries from `first` to `last`, inclusive."""
        assert first > self.base_index
        return tuple(self.entries[first - self.base_index - 1 : last - self.base_index])

    def slice(self, first: int, last: int, entries_max: int, bytes_max: int) -> tuple[Entry, ...]:
        """Returns a prefix of `between(first, last)` within the limits. The first entry may exceed `bytes_max`."""
        entries = self.between(first, min(last, first + entries_max - 1))
        size = 0
        for count, entry in enumerate(entries):
            size += len(entry.payload)
            if size > bytes_max and count:
                return entries[:count]
        return entries

    def membership_at(self, index: int) -> Membership:
        """Returns the membership in effect at `index`, which must not precede the snapshot."""
        return next(membership for start, membership in reversed(self._memberships) if start <= index)

    def memberships_after(self, index: int) -> int:
        """Returns the number of membership changes after `index`."""
        return sum(start > index for start, _ in self._memberships)

    def can_campaign(self, me: Voter, commit: int) -> bool:
        """Returns whether `me` is a voter, or was removed by a change that may not be committed.

        A leader that appended its own removal and then crashed may have the longest log. No other node can be elected
        then, so it must still campaign (Raft thesis, 4.2.2).
        """
        if me in self.membership.voters:
            return True
        return self.membership_index > commit and me in self._memberships[-2][1].voters

    def append(self, entries: Sequence[Entry]) -> None:
        """Appends entries that follow the last one."""
        assert entries[0].index == self.end + 1
        self.entries.extend(entries)
        for entry in entries:
            self.bytes_after_snapshot += len(entry.payload)
            if entry.kind == MEMBERSHIP:
                self.membership = decode_membership(entry.payload)
                self.membership_index = entry.index
                self._memberships.append((entry.index, self.membership))
        self._update_end()

    def truncate(self, end: int) -> None:
        """Removes the entries after `end`, and reverts any membership changes among them."""
        assert self.snapshot.index <= end < self.end
        kept = end - self.base_index
        self.bytes_after_snapshot -= sum(len(entry.payload) for entry in self.entries[kept:])
        del self.entries[kept:]
        self._validated_index = min(self._validated_index, end)
        while self._memberships[-1][0] > end:
            self._memberships.pop()
        self.membership_index, self.membership = self._memberships[-1]
        self._update_end()

    def save(self, snapshot: RaftSnapshot) -> None:
        """Records a local snapshot of a prefix of this log."""
        assert self.epoch_at(snapshot.index) == snapshot.epoch
        self.snapshot = snapshot
        self._scan_after_snapshot()

    def compact(self, index: int) -> None:
        """Removes the entries up to and including `index`, which the snapshot must cover."""
        epoch = self.epoch_at(index)
        assert epoch is not None and index <= self.snapshot.index
        del self.entries[: index - self.base_index]
        self.base_index, self.base_epoch = index, epoch
        self._validated_index = max(self._validated_index, index)

    def install(self, snapshot: RaftSnapshot) -> None:
        """Replaces the whole log with the leader's snapshot."""
        self.snapshot = snapshot
        self.base_index, self.base_epoch = snapshot.index, snapshot.epoch
        self.entries = []
        self._validated_index = snapshot.index
        self._update_end()
        self._scan_after_snapshot()

    def validate(self) -> None:
        """Asserts the invariants. Entries are immutable, so each is checked only once."""
        assert 0 <= self.base_index <= self.snapshot.index <= self.end
        assert self.end == self.base_index + len(self.entries)
        assert self.base_index <= self._validated_index <= self.end
        if self._validated_index < self.end:
            epoch = self.epoch_at(self._validated_index)
            for entry in self.entries[self._validated_index - self.base_index :]:
                self._validated_index += 1
                assert entry.index == self._validated_index and epoch is not None and entry.epoch >= epoch
                epoch = entry.epoch
            assert self.last_epoch == epoch
        assert self.snapshot.index <= self.membership_index <= self.end or not self.membership_index
        assert self._memberships[-1] == (self.membership_index, self.membership)
