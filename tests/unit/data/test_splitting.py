"""Cutting ranges into the parts that tasks read, and giving them to nodes."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rayqueue.data.placement import ANYWHERE, place, replica_nodes
from rayqueue.data.splitting import Measured, split
from rayqueue.data.topic_range import TopicRange
from rayqueue.protocol.controller import BrokerInfo, PartitionInfo


def measured(partition: int, start: int, batches: list[tuple[int, int, int]]) -> Measured:
    """An interval of batches of (offsets, records left, bytes)."""
    columns = np.cumsum([(start, 0, 0), *batches], axis=0)
    return Measured(partition, columns[:, 0], columns[:, 1], columns[:, 2])


def even(partition: int, batches: int, start: int = 0) -> Measured:
    return measured(partition, start, [(10, 10, 1000)] * batches)


def range_of(intervals: list[Measured]) -> TopicRange:
    found: dict[int, list[tuple[int, int]]] = {}
    for one in intervals:
        found.setdefault(one.partition, []).append((int(one.offsets[0]), int(one.offsets[-1])))
    return TopicRange("t", found, "1f" * 16)


BATCHES = st.tuples(st.integers(1, 50), st.integers(0, 50), st.integers(1, 5000)).map(
    lambda b: (b[0], min(b[:2]), b[2])
)


@given(st.lists(st.lists(BATCHES, min_size=1, max_size=40), min_size=1, max_size=5), st.integers(1, 60))
def test_the_parts_are_the_whole_and_none_is_much_larger_than_its_share(
    partitions: list[list[tuple[int, int, int]]], parts: int
) -> None:
    intervals = [measured(number, 7 * number, batches) for number, batches in enumerate(partitions)]
    whole = range_of(intervals)
    found = split(whole, intervals, parts)
    sizes = [size for batches in partitions for _, _, size in batches]
    assert len(found) <= parts and all(part.records for part in found)
    records = sum(count for batches in partitions for _, count, _ in batches)
    assert sum(part.records for part in found) == records
    if records:
        taken = [one for part in found for one in part.wanted]
        assert taken == sorted(taken) and all(part.wanted.topic_id == whole.topic_id for part in found)
        left = whole
        for part in found:
            assert not part.wanted - left
            left = left - part.wanted
        empty = sum(count == 0 for batches in partitions for _, count, _ in batches)
        assert not left or empty, "only what holds nothing is left out"
    if all(count for batches in partitions for _, count, _ in batches):
        assert max(part.size for part in found) <= sum(sizes) / parts + 2 * max(sizes)


def test_a_partition_is_cut_at_batches_into_as_many_parts_as_are_wanted() -> None:
    one = even(0, 100, start=5)
    found = split(range_of([one]), [one], 7)
    assert len(found) == 7 and {part.size for part in found} <= {14_000, 15_000, 10_000}
    assert all((start - 5) % 10 == 0 for part in found for _, start, _ in part.wanted)


def test_small_partitions_share_a_part() -> None:
    many = [even(number, 1) for number in range(1000)]
    found = split(range_of(many), many, 4)
    assert [part.wanted.offsets for part in found] == [2500] * 4


# --- nodes ------------------------------------------------------------------------------------------------------------


def homes(**nodes: str) -> dict[int, list[str]]:
    return {int(name[1:]): list(where) for name, where in nodes.items()}


def test_where_every_node_has_everything_or_none_is_known_there_is_nothing_to_place() -> None:
    parts = [even(0, 4), even(1, 4)]
    assert place(parts, homes(p0="a", p1="a"), {"a"}) == {ANYWHERE: parts}
    assert place(parts, homes(p0="ab", p1="ab"), {"a", "b"}) == {ANYWHERE: parts}
    assert place(parts, homes(p0="", p1=""), {"a", "b"}) == {ANYWHERE: parts}


def test_each_node_reads_what_it_has_and_about_as_much_as_the_others() -> None:
    parts = [even(0, 30), even(1, 30), even(2, 30)]
    found = place(parts, homes(p0="ab", p1="bc", p2="ca"), {"a", "b", "c", "d"})
    assert set(found) == {"a", "b", "c"}
    assert {sum(int(one.sizes[-1]) for one in mine) for mine in found.values()} == {30_000}
    for node, mine in found.items():
        assert all(node in homes(p0="ab", p1="bc", p2="ca")[one.partition] for one in mine)
    assert {(one.partition, int(one.offsets[0])) for mine in found.values() for one in mine} == {
        (partition, start) for partition in range(3) for start in (0, 150)
    }


def test_what_lies_on_no_known_node_is_read_anywhere() -> None:
    parts = [even(0, 4), even(1, 4)]
    found = place(parts, homes(p0="a", p1=""), {"a", "b"})
    assert {node: [one.partition for one in mine] for node, mine in found.items()} == {"a": [0], ANYWHERE: [1]}


@pytest.mark.parametrize(("node", "found"), [("a", ["a"]), ("elsewhere", [])])
def test_brokers_of_another_ray_are_on_no_node(node: str, found: list[str]) -> None:
    brokers = [BrokerInfo(0, "h", 1, node, "", True), BrokerInfo(1, "h", 1, "b", "", True)]
    partition = PartitionInfo(3, 0, 0, [0, 1], [0], "h", 1, "")
    assert replica_nodes([partition], brokers, {"a", "b"}) == {3: found}
