"""The stored batches of one partition that a consumer can read next, and its position in them.

A buffer has two sources. A fetch session adds the batches that arrive over its socket. On the server's host, the buffer
also maps the segment files, and the session then adds only small batches at the tail of the log. The buffer knows
neither the network nor other partitions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from rayqueue.client.consumer.completed_fetch import CompletedFetch, DecodedBatches
from rayqueue.client.conversion.tables import PartitionRows
from rayqueue.common.format.batch_header import ENTRY_SIZE
from rayqueue.common.format.log.mapped import MappedLog
from rayqueue.common.format.log.transactions import AbortedTransaction, AbortedTransactions
from rayqueue.errors import OffsetOutOfRange

# Small fetches are joined up to this size, so that the decoder can join their batches.
MAX_JOINED_BYTES = 1 << 20


class FetchBuffer:
    """The batches of one partition in offset order, and two offsets in them.

    Other classes read the attributes, but only the buffer's own methods change them.

    The two offsets differ only while rows wait for an exact batch:

        consumed batches | current batch            | later batches
                    ^ position       ^ next_offset
                    `-- waiting rows -'

    Args:
        check_crcs: Whether to verify the checksums of mapped batches.

    Attributes:
        position: The offset of the next record to return, or None while it is unknown. A commit stores this offset.
        next_offset: The offset of the next record to decode, or -1. A new subscription starts at this offset.
        last_epoch: The leader epoch of the record before `next_offset`, or -1 if it is unknown.
        waiting: The decoded rows between the two offsets.
        waiting_count: The number of those rows.
        consumed: The fetches before `current`, which a seek can return to until `drop_consumed` is called.
        current: The fetch that contains `next_offset`, or None until `load` has found it.
        decoded: The run of `current` that contains `next_offset`, if the collector has passed it to `keep_run`.
        size: The decompressed size of the received batches from `current` on, in bytes. Mapped ones do not count.
        turn_bytes: The amount that the collector has last wanted to decode at once, or 0.
        mapped_end: The offset up to which the mapped files can be read, or -1.
        mapped_batch_bytes: The average size of the batches in the latest read from those files, or 0.
        aborted_start: The offset from which the buffer knows the aborted transactions of those files. It never reads
            them below this offset.
    """

    def __init__(self, check_crcs: bool) -> None:
        self.position: int | None = None
        self.next_offset = -1
        self.last_epoch = -1
        self.waiting: list[PartitionRows] = []
        self.waiting_count = 0
        self.current: CompletedFetch | None = None
        self.decoded: DecodedBatches | None = None
        self.size = 0
        self.turn_bytes = 0
        self.mapped_end = -1
        self.mapped_batch_bytes = 0
        self.aborted_start = 0
        self._check_crcs = check_crcs
        self.consumed: list[CompletedFetch] = []
        self._fetches: deque[CompletedFetch] = deque()  # These follow `current`.
        self._bytes_per_offset = 0
        self._mapped_log: MappedLog | None = None
        self._aborted: AbortedTransactions | None = None

    @property
    def has_batches(self) -> bool:
        """Whether unread batches are in memory. The mapped files can have more."""
        return self.current is not None or bool(self._fetches)

    @property
    def has_mapped_batches(self) -> bool:
        """Whether unread batches keep a segment on the disk."""
        return any(fetch and fetch.is_mapped for fetch in (self.current, *self._fetches))

    @property
    def _start(self) -> int:
        """The lowest offset to which a seek can return without a new subscription.

        A batch in memory may have to be read from the files again, because `drop_run` can free it.
        """
        first = self.consumed[0] if self.consumed else self.current
        return max(self.aborted_start, self.next_offset if first is None else first.base_offset)

    @property
    def _end(self) -> int:
        """The offset after the last batch of both sources."""
        last = self._fetches[-1] if self._fetches else self.current
        return max(self.mapped_end, self.next_offset if last is None else last.next_offset)

    def clear(self) -> None:
        """Drops all stored batches. The offsets and the waiting rows stay."""
        self.current = self.decoded = None
        self.consumed = []
        self._fetches.clear()
        self.size = 0

    def contains(self, offset: int) -> bool:
        """Returns whether the batches from an offset on are in the buffer, or are the next ones to arrive."""
        return self.position is not None and self._start <= offset <= self._end

    def seek(self, offset: int | None, last_epoch: int) -> None:
        """Moves both offsets, and drops the waiting rows. Unless the buffer `contains` the offset, it must be empty."""
        self.position = offset
        self.next_offset = -1 if offset is None else offset
        self.last_epoch = last_epoch
        self.waiting = []
        self.waiting_count = 0
        if self.current is not None:
            self._fetches.appendleft(self.current)
        self._fetches.extendleft(reversed(self.consumed))
        self.consumed = []
        self.current = self.decoded = None  # The application may have changed the values of the decoded messages.
        while self._fetches and self._fetches[0].next_offset <= self.next_offset:
            self._fetches.popleft()
        self.size = sum(fetch.size for fetch in self._fetches if not fetch.is_mapped)

    def restore_position(self, offset: int) -> None:
        """Moves only the position back, after an interrupt. The buffer is invalid until the next `seek`."""
        self.position = offset

    def drop_consumed(self) -> None:
        """Frees the batches before `current`. A seek must then fetch them again."""
        self.consumed.clear()

    # The socket

    def add(self, fetch: CompletedFetch) -> None:
        """Appends batches that have arrived over the socket."""
        self._fetches.append(fetch)
        self.size += fetch.size
        self._bytes_per_offset = 1 + fetch.size // max(1, fetch.next_offset - fetch.base_offset)

    def missing_bytes(self, end: int, limit: int) -> int:
        """Estimates the size of the batches below `end` that have yet to arrive. It returns at most `limit`."""
        offsets = end - self._end
        return 0 if offsets <= 0 else min(limit, offsets * (self._bytes_per_offset or limit))

    # The mapped files

    def map(self, directory: str, generation: int, end: int) -> bool:
        """Makes the files of a log readable up to an offset.

        Returns:
            False if the replica has truncated or replaced its log. The mapped bytes may no longer belong to it then.
        """
        if self._mapped_log is None:
            self._mapped_log = MappedLog(directory, generation)
        elif self._mapped_log.generation != generation:
            return False
        self.mapped_end = end
        return True

    def expect_aborted(self) -> None:
        """Notes a new subscription at `next_offset`. The replica sends no transaction that has ended before it."""
        self.aborted_start = self.next_offset

    def add_aborted(self, transactions: Sequence[tuple[int, int, int]], log_start: int) -> None:
        """Adds aborted transactions of the mapped files, and forgets the unneeded ones if they are the majority.

        Args:
            transactions: The fields of each `AbortedTransaction`.
            log_start: The first offset that has not been deleted.
        """
        aborted = self._aborted or AbortedTransactions()
        start = max(self._start, log_start)
        unneeded = aborted.position_of(start)
        if 2 * unneeded > len(aborted.ordered):
            self.aborted_start = start
            aborted = AbortedTransactions(aborted.ordered[unneeded:])
        for fields in transactions:
            aborted.add(AbortedTransaction(*fields))
        self._aborted = aborted

    def unmap(self) -> None:
        """Stops reading the files. The batches that were taken from them remain valid."""
        self._mapped_log = self._aborted = None
        self.mapped_end = -1
        self.aborted_start = 0

    @property
    def _is_copying(self) -> bool:
        return self._mapped_log is not None and self._mapped_log.is_copying

    def drop_run(self) -> None:
        """Frees the decoded run, and its batches if they were decompressed from the files."""
        self.decoded = None
        if self._is_copying and self.current is not None and self.current.is_mapped:
            self.current = None

    def release_files(self) -> None:
        """Releases the mapping until the next read, so that a deleted segment frees its disk space."""
        if any(fetch.is_mapped for fetch in self.consumed):
            self.consumed = []
        if self._mapped_log is not None and self.current is None:
            self._mapped_log.release()

    def read_mapped(self, offset: int, max_bytes: int, log_start: int) -> CompletedFetch:
        """Returns mapped batches from an offset below `mapped_end`, up to the next batches that are in memory.

        The batches of a compressed segment take private memory. They are therefore read for one run at a time.

        Raises:
            OffsetOutOfRange: The files do not have the offset, or its aborted transactions are unknown.
            StorageError: The files are missing or belong to another generation.
            CorruptRecord: The index is corrupt, or the data file is too short.
        """
        assert self._mapped_log is not None
        limit = self.mapped_end
        if self._fetches and self._fetches[0].base_offset > offset:
            limit = min(limit, self._fetches[0].base_offset)
        is_readable = offset >= max(log_start, self.aborted_start)  # The files may still contain deleted records.
        if not is_readable or (found := self._mapped_log.read(offset, max_bytes, limit, self.turn_bytes)) is None:
            raise OffsetOutOfRange(f"The mapped files do not have offset {offset}.")
        fetch = CompletedFetch(found.data, found.entries, found.decompressed_size, self._check_crcs, True)
        self.mapped_batch_bytes = fetch.size * ENTRY_SIZE // len(found.entries)
        if self._aborted is not None:
            fetch.skip_aborted(self._aborted)
        return fetch

    def read_ahead(
        self, fetch: CompletedFetch, end: int | None, max_bytes: int, run: Callable[[Callable[[], None]], None]
    ) -> None:
        """Maps the batches after `fetch`, and passes the verification of their checksums to `run`.

        It raises the errors of `read_mapped`.
        """
        limit = self.mapped_end if end is None else min(self.mapped_end, end)
        if not self._fetches and fetch.next_offset < limit and not self._is_copying:
            following = self.read_mapped(fetch.next_offset, max_bytes, 0)
            self._fetches.append(following)
            following.verify_ahead(run)

    # Reading

    def load(self, max_bytes: int, turn_bytes: int, log_start: int) -> CompletedFetch | None:
        """Sets `current` from either source and returns it. It raises the errors of `read_mapped`.

        Args:
            max_bytes: The approximate limit for a read from the mapped files.
            turn_bytes: The amount that the collector wants to decode at once.
            log_start: The first offset that has not been deleted.
        """
        if self.next_offset < self.mapped_end:
            self.turn_bytes = turn_bytes
        fetches = self._fetches
        while fetches and fetches[0].base_offset <= self.next_offset:
            fetch = fetches.popleft() if len(fetches) == 1 else _pop_joined(fetches)
            if self.next_offset < fetch.next_offset:
                self.current = fetch
                return fetch
            self.size -= 0 if fetch.is_mapped else fetch.size
        if self.next_offset < self.mapped_end:
            self.current = self.read_mapped(self.next_offset, max_bytes, log_start)
        return self.current

    def keep_run(self, decoded: DecodedBatches, turn_bytes: int) -> None:
        """Keeps a run of `current` until the buffer advances past it. `turn_bytes` was the limit for its size."""
        self.decoded = decoded
        self.turn_bytes = turn_bytes

    def enter_epoch(self, leader_epoch: int) -> None:
        """Notes that the records which the collector is taking have another leader epoch than the previous ones."""
        self.last_epoch = leader_epoch

    def advance(self, offset: int) -> bool:
        """Moves `next_offset` forward, at most to the end of `current`. The position follows unless rows wait.

        Returns:
            Whether one of the sources has further batches.
        """
        self.next_offset = offset
        if not self.waiting:
            self.position = offset
        if self.decoded is not None and offset >= self.decoded.next_offset:
            self.decoded = None
        if (fetch := self.current) is not None and offset >= fetch.next_offset:
            self.current = None
            self.size -= 0 if fetch.is_mapped else fetch.size
            self.consumed.append(fetch)
        return self.current is not None or bool(self._fetches) or offset < self.mapped_end

    def add_waiting(self, rows: PartitionRows, leader_epoch: int) -> None:
        """Lets rows wait for an exact batch. The caller then advances the buffer behind them."""
        self.waiting_count += len(rows.offsets)
        self.last_epoch = leader_epoch
        if self.waiting and self.waiting[-1].try_extend(rows):
            self.waiting[-1].join_small_batches()
        else:
            self.waiting.append(rows)

    def take_waiting(self) -> list[PartitionRows]:
        """Returns the waiting rows, and moves the position behind them."""
        rows, self.waiting = self.waiting, []
        self.waiting_count = 0
        self.position = self.next_offset
        return rows


def _pop_joined(fetches: deque[CompletedFetch]) -> CompletedFetch:
    """Removes the first fetch of a buffer, and joins it with the small ones that directly follow it."""
    taken = [fetches.popleft()]
    size = taken[0].size
    while fetches and size < MAX_JOINED_BYTES:
        # The batches between two fetches are in the mapped segments.
        if fetches[0].base_offset != taken[-1].next_offset or not taken[-1].can_join(fetches[0]):
            break
        taken.append(fetches.popleft())
        size += taken[-1].size
    return CompletedFetch.join(taken)
