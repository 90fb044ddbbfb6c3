"""The plan of an epoch, which divides a range among the ranks of data-parallel training, and each share into batches.

Every rank computes the same plan, so the ranks do not communicate. The plan concatenates the remaining offsets and
divides them into shares whose lengths differ by at most one. In each step, a rank takes the next batch of its share::

    remaining   0 ................................................ N
    shares      | rank 0 -> ......... | rank 1 -> ........ | ...

The ranks take their steps together. After k steps, every rank therefore knows that each share lacks its first k
batches. The remainder is the saved state, and it can be divided again for any number of ranks. For the same number of
ranks the shares are the same, so a resumed run receives the same batches as an uninterrupted one.

To shuffle, the plan divides the range into *blocks* and sorts them by a hash. The order of the remaining blocks does
not depend on those that were consumed, so the properties above still hold. Consecutive records tend to be similar, so
each rank then divides its share into *shards*, which provide its records in turn.

The order is then *rotated*, so that it starts at a random record. This moves the borders of all shares and shards to
random places inside the blocks. Every record is therefore equally likely at every step, as in a full shuffle, and
epochs that are left early still see the whole range in time.

A leader sends only whole stored batches, and one of them can contain many blocks. Neighbouring blocks therefore form a
*region* of several stored batches. The shuffle keeps the blocks of a region together, so that one read serves them.

Transactions leave *gaps*, which are the offsets of markers and aborted records. Every rank asks the leaders for the
gaps, and plans only the other offsets. The reads and the saved state span the gaps, so a range of many small
transactions needs no further seeks and no larger state.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from functools import cached_property
from hashlib import blake2b
from itertools import accumulate

import numpy as np
import numpy.typing as npt

from rayqueue.pipelines.datasets.topic_range import Slice, TopicRange

type Numbers = npt.NDArray[np.int64]

# The number of shards of each rank in a shuffled epoch.
SHUFFLE_SHARDS = 16

# Seeking to a block takes a few milliseconds, which is about the time to read this many records.
_BLOCK_RECORDS = 4096
# A small range has smaller blocks, so that there are enough of them to shuffle.
_MIN_BLOCKS = 64
# A large range has larger blocks, which limits the saved state to about 2 MB of JSON.
_MAX_BLOCKS = 1 << 16
# The read of a region includes parts of its neighbours, which add up to one stored batch on average.
_STORED_BATCHES_PER_REGION = 4
# A smaller range is shuffled without regard to its regions. Each rank then reads all of it, but mixes all of it too.
_MIN_REGIONS = 4


class TrainingPlan:
    """Divides offsets among ranks, each rank's share into shards, and each shard among the steps.

    The plan counts offsets instead of records, so compaction does not change it. Batches then have fewer records.

    The turn of a shard depends only on the number of offsets that the rank has left, so it survives a resume. For
    example, a share of 7 offsets with 3 shards and a batch size of 2 is read as follows::

        shards   | a b c | d e | f g |
        batches  a f,  b d,  e g,  c

    Args:
        slices: The offsets that have not been consumed, in the order in which they will be read.
        ranks: The number of ranks.
        shards: The number of shards of each rank.
        batch_size: The number of offsets in a batch of one rank.
        drop_last: Whether to omit incomplete batches.
        gaps: Offsets without records, which `slices` omits. The results include a gap where it joins two slices.

    Attributes:
        steps: The number of batches of every rank. None of them is empty. The offsets that remain afterwards are fewer
            than the ranks, or with `drop_last` fewer than a full batch for every rank.
    """

    def __init__(
        self,
        slices: Iterable[Slice],
        ranks: int,
        shards: int,
        batch_size: int,
        drop_last: bool = False,
        gaps: Iterable[Slice] = (),
    ) -> None:
        self._slices = list(slices)
        self._gaps = set(gaps)
        self._slice_ends = list(accumulate(end - start for _, start, end in self._slices))
        self._ranks = ranks
        self.shards = shards
        self.batch_size = batch_size
        # The first `_longer_shares` ranks have one more offset than the others.
        self._share_length, self._longer_shares = divmod(self._slice_ends[-1] if self._slices else 0, ranks)
        self.steps = self._share_length // batch_size if drop_last else -(-self._share_length // batch_size)

    def offsets(self, rank: int, shard: int, first_step: int, end_step: int) -> list[Slice]:
        """Returns the offsets that a shard contributes from one step (inclusive) to another (exclusive), in order."""
        return self._select(self.index(rank, shard, first_step), self.index(rank, shard, end_step))

    def remaining_after(self, steps: int) -> list[Slice]:
        """Returns the offsets of all ranks that have not been consumed after a number of steps."""
        end = self.steps + 1  # One more step would take the offsets that the epoch omits.
        shards = [(rank, shard) for rank in range(self._ranks) for shard in range(self.shards)]
        return [part for rank, shard in shards for part in self.offsets(rank, shard, steps, end)]

    def indexes_of(self, partition: int, offsets: Numbers) -> Numbers:
        """Returns the index of each offset in the concatenation of the slices."""
        starts, shifts = self._slices_by_partition[partition]
        return offsets + shifts[starts.searchsorted(offsets, "right") - 1]

    def steps_of[T: (int, Numbers)](self, rank: int, shard: int, indexes: T) -> T:
        """Returns the step of each index of a shard. In the example of the class, those of `a b` are 0 and 1."""
        # Each later offset of the shard stands for one more turn of all shards.
        later_in_shard = self.index(rank, shard, self.steps + 1) - 1 - indexes
        share_length = self._share_length + (rank < self._longer_shares)
        return (share_length - 1 - shard - later_in_shard * self.shards) // self.batch_size

    def step_after(self, rank: int, shard: int, index: int) -> int:
        """Returns the step of a shard's next index. After the end of the shard, it is `steps`."""
        is_last = index + 1 >= self.index(rank, shard, self.steps + 1)
        return self.steps if is_last else self.steps_of(rank, shard, index + 1)

    @cached_property
    def _slices_by_partition(self) -> dict[int, tuple[Numbers, Numbers]]:
        """The sorted starts of each partition's slices, and what turns an offset of each slice into an index."""
        found: dict[int, list[tuple[int, int]]] = {}
        for (partition, start, end), end_index in zip(self._slices, self._slice_ends, strict=True):
            if start < end:
                found.setdefault(partition, []).append((start, end_index - end))
        arrays = {partition: np.array(sorted(pairs), np.int64).T.copy() for partition, pairs in found.items()}
        return {partition: (starts, shifts) for partition, (starts, shifts) in arrays.items()}

    def index(self, rank: int, shard: int, step: int) -> int:
        """Returns the position of a shard before a step, as an index into the concatenation of the slices."""
        share_start = rank * self._share_length + min(rank, self._longer_shares)
        share_length = self._share_length + (rank < self._longer_shares)
        shard_length, longer_shards = divmod(share_length, self.shards)
        shard_end = share_start + (shard + 1) * shard_length + min(shard + 1, longer_shards)
        left_in_share = max(0, share_length - step * self.batch_size)
        return shard_end - len(range(shard, left_in_share, self.shards))

    def _select(self, start: int, end: int) -> list[Slice]:
        """Returns the offsets between two indexes into the concatenation of the slices."""
        selected: list[Slice] = []
        number = bisect_right(self._slice_ends, start)
        while start < end:
            partition, _, end_offset = self._slices[number]
            index_to_offset = end_offset - self._slice_ends[number]
            stop = min(end, self._slice_ends[number])
            first = start + index_to_offset
            if selected and selected[-1].partition == partition and (partition, selected[-1].end, first) in self._gaps:
                first = selected.pop().start
            selected.append(Slice(partition, first, stop + index_to_offset))
            start = stop
            number += 1
        return selected


class BlockShuffle:
    """Divides a range into blocks and regions. Both start at the multiples of their size in each partition.

    Args:
        whole: The range.
        stored_batch_records: The typical number of records in a stored batch. It must be the same on all ranks.

    Attributes:
        region_size: The number of offsets in a region, which is a multiple of that in a block.
    """

    def __init__(self, whole: TopicRange, stored_batch_records: int) -> None:
        total = whole.offsets
        self._block_size = max(1, min(_BLOCK_RECORDS, total // _MIN_BLOCKS), -(-total // _MAX_BLOCKS))
        blocks_per_region = -(-stored_batch_records * _STORED_BATCHES_PER_REGION // self._block_size)
        self.region_size = self._block_size * blocks_per_region
        self._group_size = self.region_size if total > _MIN_REGIONS * self.region_size else self._block_size

    def order(self, remaining: TopicRange, seed: int, epoch: int, first: Slice | None) -> list[Slice]:
        """Returns some offsets of the range as blocks. The order of two offsets does not depend on the others.

        The order is rotated to the offset `first`, even if that is not among the offsets. For example, the blocks
        `4-8, 0-4, 8-12` become `2-4, 8-12, 4-8, 0-2` for the offset 2.
        """
        size = self._block_size
        blocks = [
            Slice(partition, max(start, number * size), min(end, (number + 1) * size))
            for partition, start, end in remaining
            for number in range(start // size, -(-end // size))
        ]

        def key(block: Slice) -> tuple[bytes, bytes, int]:
            prefix, start = f"{seed} {epoch} {block.partition}", block.start
            return _hash(f"{prefix} {start // self._group_size}"), _hash(f"{prefix} {start // size}"), start

        blocks.sort(key=key)
        if first is None or not (index := bisect_left(blocks, key(first), key=key)):
            return blocks
        last = blocks[index - 1]
        if last.partition == first.partition and last.start < first.start < last.end:
            blocks[index - 1 : index] = last._replace(end=first.start), last._replace(start=first.start)
        return blocks[index:] + blocks[:index]


def first_record(records: TopicRange, seed: int, epoch: int) -> Slice | None:
    """Returns the random record at which a shuffled epoch starts, or None if there are no records."""
    plan = TrainingPlan(records, ranks=1, shards=1, batch_size=1)
    if not plan.steps:
        return None
    step = int.from_bytes(_hash(f"{seed} {epoch}")) % plan.steps
    return plan.offsets(0, 0, step, step + 1)[0]


def _hash(text: str) -> bytes:
    return blake2b(text.encode(), digest_size=8).digest()
