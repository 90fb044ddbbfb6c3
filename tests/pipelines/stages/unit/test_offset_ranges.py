"""The sets of offsets with which a replay is planned."""

from __future__ import annotations

import random
from collections.abc import Iterable
from itertools import chain, pairwise

from rayqueue.common.protocol.offset_ranges import NO_END, OffsetRange, count_offsets, difference, union
from rayqueue.common.protocol.stage_progress import StageProgress, pending_ranges


def members(ranges: Iterable[OffsetRange]) -> set[int]:
    return {offset for start, end in ranges for offset in range(start, end)}


def test_operations_equal_those_of_sets() -> None:
    rng = random.Random(129)
    for _ in range(500):
        left, right = ([(rng.randrange(20), rng.randrange(20)) for _ in range(rng.randrange(5))] for _ in range(2))
        for result, expected in (
            (union(left + right), members(left) | members(right)),
            (difference(left, right), members(left) - members(right)),
        ):
            assert (members(result), count_offsets(result)) == (expected, len(expected))
            assert all(earlier < later for earlier, later in pairwise(chain(*result)))


def test_any_metadata_leaves_a_pending_range_without_an_end() -> None:
    unordered = StageProgress("", finished=((8, 9), (7, 2), (0, 4))).encode()
    assert pending_ranges(2, unordered) == ((4, 8), (9, NO_END))
    for invalid in ("", "text", StageProgress("", finished=((0, NO_END),)).encode()):
        assert pending_ranges(2, invalid) == ((2, NO_END),)
