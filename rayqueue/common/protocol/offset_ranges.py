"""Sets of offsets in one partition, such as those that a stage still has to process."""

from __future__ import annotations

from collections.abc import Iterable

# The first offset of a range, and the offset after its last one.
OffsetRange = tuple[int, int]
# The ranges of a set are in order, are not empty, and do not touch each other.
OffsetRanges = tuple[OffsetRange, ...]
# The end of a range that includes all future records. It is higher than any offset.
NO_END = 2**63


def union(ranges: Iterable[OffsetRange]) -> OffsetRanges:
    """Returns the offsets in any of some ranges. `[(4, 6), (0, 2), (2, 3), (9, 9)]` gives `((0, 3), (4, 6))`."""
    merged: list[OffsetRange] = []
    for start, end in sorted(ranges):
        if start >= end:
            continue
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], end)
        else:
            merged.append((start, end))
    return tuple(merged)


def difference(ranges: Iterable[OffsetRange], removed: Iterable[OffsetRange]) -> OffsetRanges:
    """Returns the offsets that are only in `ranges`. `[(0, 9)]` without `[(2, 4)]` gives `((0, 2), (4, 9))`."""
    holes = union(removed)
    kept = []
    for start, end in union(ranges):
        for hole_start, hole_end in holes:
            kept.append((start, min(end, hole_start)))
            start = max(start, hole_end)
        kept.append((start, end))
    return union(kept)


def offsets_from(offset: int, without: Iterable[OffsetRange] = ()) -> OffsetRanges:
    """Returns all offsets from one on, except for those in some ranges."""
    return difference([(offset, NO_END)], without)


def count_offsets(ranges: OffsetRanges) -> int:
    """Returns the number of offsets in a set."""
    return sum(end - start for start, end in ranges)
