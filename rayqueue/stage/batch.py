"""`Batch`, the records of one call of a stage's function."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from rayqueue.client.admin.queues import DeadLetter

# Batches are ordered within their lane. Each partition of the source is a lane, and the resent letters are another one.
RESENT_LANE = -1


@dataclass(frozen=True)
class Batch:
    """Records of one partition of the source, in their order.

    Attributes:
        offsets: Their offsets in the source.
        table: The columns that the user's function receives.
        keys_and_headers: Their keys and their headers if the results inherit those. Otherwise None.
        letters: The dead letters from which the records come if they were resent.
    """

    partition: int
    offsets: np.ndarray[tuple[int], np.dtype[np.int64]]
    table: pa.Table
    keys_and_headers: pa.Table | None = None
    letters: tuple[DeadLetter, ...] = ()

    @staticmethod
    def unreadable(partition: int, offset: int, letters: tuple[DeadLetter, ...] = ()) -> Batch:
        """Returns the batch of one record that cannot be converted to a table."""
        return Batch(partition, np.array([offset], np.int64), pa.table({}), letters=letters)

    def __len__(self) -> int:
        return len(self.offsets)

    def slice(self, start: int, end: int) -> Batch:
        count = end - start
        inherited = None if self.keys_and_headers is None else self.keys_and_headers.slice(start, count)
        table = self.table.slice(start, count)
        return Batch(self.partition, self.offsets[start:end], table, inherited, self.letters[start:end])

    @property
    def lane(self) -> int:
        return RESENT_LANE if self.letters else self.partition

    @property
    def progress_partition(self) -> int:
        """The partition whose offset stores the batch's figures. The owner of partition 0 processes resent letters."""
        return 0 if self.letters else self.partition

    @property
    def position(self) -> int:
        """The offset at which the lane continues while this is its first unfinished batch."""
        return self.letters[0].offset if self.letters else int(self.offsets[0])

    def record_ids(self) -> list[int]:
        """Returns a number for each record, which identifies it among all records and letters of the stage."""
        offsets = [letter.offset for letter in self.letters] or self.offsets.tolist()
        return [(self.lane << 64) + offset for offset in offsets]
