"""Who reads what in data-parallel training, pure: every rank works out the same answer, and none has to ask another.

What is left of a range is laid end to end and cut into one share a rank; shares differ by a record at most. A rank
reads its share from the front, a batch a step::

    left     0 ................................................ N
    ranks    | rank 0 -> ......... | rank 1 -> ........ | ...

Ranks take their steps together, as their collectives do. So after k steps each share lacks its first k batches, whoever
asks, and what is left then can be cut again, for another number of ranks. Cut for the same number it gives the same
shares: a run that was interrupted sees the batches that it would have seen.

To shuffle, the range is cut into pieces, which are laid out in the order of a hash. A piece keeps its place when others
are gone, so all of the above holds. Consecutive records are alike, so a rank then reads several shares at once, its
lanes, and makes each batch of a bit of each.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from hashlib import blake2b
from itertools import accumulate

from rayqueue.data.topic_range import Interval, Slice, TopicRange

# To begin a piece takes some milliseconds, about as long as to read so many records.
_PIECE_RECORDS = 4096
# A small range has smaller pieces, so that there are enough of them to shuffle.
_PIECES_MIN = 64
# A state has at most about so many pieces: a megabyte or two of JSON.
_PIECES_MAX = 1 << 16
LANES_MAX = 16


class TrainingPlan:
    """The steps through what is left of a range.

    All is counted in offsets, so that a compacted topic, whose offsets have holes, disturbs nobody's plan: a batch has
    fewer records then.

    Args:
        left: what nobody has been handed yet, in the order in which it is to be read.
        shares: ranks, times the lanes of each.
        batch_size: offsets a batch of one share.
        drop_last: whole batches only.

    Attributes:
        steps: batches of every share; none of them is empty. What does not make another step for all is left over:
            fewer than `shares` records, with `drop_last` fewer than `shares * batch_size`.
    """

    def __init__(self, left: Iterable[Slice], shares: int, batch_size: int, drop_last: bool = False) -> None:
        self._slices = list(left)
        self._ends = list(accumulate((one.end - one.start for one in self._slices), initial=0))[1:]
        self._shares, self._batch_size = shares, batch_size
        self._length, self._longer = divmod(self._ends[-1] if self._ends else 0, shares)  # so many have one more
        self.steps = self._length // batch_size if drop_last else -(-self._length // batch_size)

    def share(self, number: int) -> list[Slice]:
        """What a share has in all steps together, in order."""
        start, end = self._bounds(number)
        return self._cut(start, min(end, start + self.steps * self._batch_size))

    def batch(self, number: int, step: int) -> list[Slice]:
        """A share's batch in a step, counted from 0."""
        start, end = self._bounds(number)
        return self._cut(start + step * self._batch_size, min(end, start + (step + 1) * self._batch_size))

    def left_after(self, steps: int) -> list[Slice]:
        """What is left when so many steps are taken."""
        bounds = [self._bounds(number) for number in range(self._shares)]
        return [one for start, end in bounds for one in self._cut(min(end, start + steps * self._batch_size), end)]

    def _bounds(self, number: int) -> Interval:
        start = number * self._length + min(number, self._longer)
        return start, start + self._length + (number < self._longer)

    def _cut(self, start: int, end: int) -> list[Slice]:
        """A part of all that is laid end to end."""
        found = []
        at = bisect_right(self._ends, start)
        while start < end:
            partition, _, stop = self._slices[at]
            shift = stop - self._ends[at]  # from a place in the row to an offset
            upto = min(end, self._ends[at])
            found.append(Slice(partition, start + shift, upto + shift))
            start, at = upto, at + 1
        return found


def shuffled(left: TopicRange, whole: TopicRange, seed: int, epoch: int) -> list[Slice]:
    """What is left of a range, in pieces whose order only hangs on the other arguments."""
    size = max(1, min(_PIECE_RECORDS, whole.offsets // _PIECES_MIN), -(-whole.offsets // _PIECES_MAX))
    pieces = [
        Slice(partition, max(start, number * size), min(end, (number + 1) * size))
        for partition, start, end in left
        for number in range(start // size, -(-end // size))
    ]

    def place(piece: Slice) -> tuple[bytes, int]:
        name = f"{seed} {epoch} {piece.partition} {piece.start // size}"
        return blake2b(name.encode(), digest_size=8).digest(), piece.start

    return sorted(pieces, key=place)


def lanes_of(batch_size: int) -> int:
    """How many shares a rank reads at once when it shuffles: a divisor of the batch size."""
    return next(count for count in range(min(LANES_MAX, batch_size), 0, -1) if batch_size % count == 0)
