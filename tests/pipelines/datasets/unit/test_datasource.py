"""The planning of `read_topic`, and the tables that its tasks produce."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

import google_crc32c
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, strategies as st

from rayqueue.common.format.batch_header import ENTRY_SIZE, BatchLayout
from rayqueue.common.format.log.batches import ENTRY
from rayqueue.common.format.log.segment import Segment
from rayqueue.common.protocol.controller import BrokerInfo, PartitionInfo
from rayqueue.common.util.files import OsFiles
from rayqueue.pipelines.datasets.datasource import (
    ANY_NODE,
    SPLIT_POINTS,
    MeasuredInterval,
    assign_nodes,
    rebatch,
    replica_nodes,
    split_intervals,
    with_schema,
)
from rayqueue.pipelines.datasets.topic_range import TopicRange
from tests.server.storage.unit.harness import open_log, scratch
from tests.support.generated_values import assert_same_values, generate_table
from tests.support.seeds import seeded_random

# Splitting


def measured(partition: int, start: int, batches: list[tuple[int, int, int]]) -> MeasuredInterval:
    """Returns an interval. Each batch is given as its numbers of offsets, records and bytes."""
    columns = np.cumsum([(start, 0, 0), *batches], axis=0)
    return MeasuredInterval(partition, columns[:, 0], columns[:, 1], columns[:, 2])


def uniform(partition: int, batches: int, start: int = 0) -> MeasuredInterval:
    return measured(partition, start, [(10, 10, 1000)] * batches)


def range_of(intervals: list[MeasuredInterval]) -> TopicRange:
    result: dict[int, list[tuple[int, int]]] = {}
    for interval in intervals:
        result.setdefault(interval.partition, []).append((int(interval.offsets[0]), int(interval.offsets[-1])))
    return TopicRange("t", result, "1f" * 16)


BATCHES = st.tuples(st.integers(1, 50), st.integers(0, 50), st.integers(1, 5000)).map(
    lambda b: (b[0], min(b[:2]), b[2])
)


@pytest.mark.slow
@given(st.lists(st.lists(BATCHES, min_size=1, max_size=40), min_size=1, max_size=5), st.integers(1, 60))
def test_splits_cover_the_range_and_are_balanced(partitions: list[list[tuple[int, int, int]]], parts: int) -> None:
    intervals = [measured(number, 7 * number, batches) for number, batches in enumerate(partitions)]
    whole = range_of(intervals)
    result = split_intervals(intervals, parts)
    sizes = [size for batches in partitions for _, _, size in batches]
    assert len(result) <= parts and all(part.records for part in result)
    records = sum(count for batches in partitions for _, count, _ in batches)
    assert sum(part.records for part in result) == records
    if records:
        taken = [interval for part in result for interval in part.slices]
        assert taken == sorted(taken)
        left = whole
        for part in result:
            assert not whole.part(part.slices) - left
            left = left - whole.part(part.slices)
        empty = sum(count == 0 for batches in partitions for _, count, _ in batches)
        assert not left or empty, "Only offsets without records may be omitted."
    if all(count for batches in partitions for _, count, _ in batches):
        assert max(part.size for part in result) <= sum(sizes) / parts + 2 * max(sizes)


def test_partition_is_split_at_batch_boundaries() -> None:
    interval = uniform(0, 100, start=5)
    result = split_intervals([interval], 7)
    assert len(result) == 7 and {part.size for part in result} <= {14_000, 15_000, 10_000}
    assert all((start - 5) % 10 == 0 for part in result for _, start, _ in part.slices)


def test_small_partitions_share_a_split() -> None:
    many = [uniform(number, 1) for number in range(1000)]
    result = split_intervals(many, 4)
    assert [part.records for part in result] == [2500] * 4


# Node assignment


def replicas(**nodes: str) -> dict[int, list[str]]:
    return {int(name[1:]): list(where) for name, where in nodes.items()}


def test_no_preference_if_all_nodes_or_none_have_replicas() -> None:
    parts = [uniform(0, 4), uniform(1, 4)]
    assert assign_nodes(parts, replicas(p0="a", p1="a"), {"a"}) == {ANY_NODE: parts}
    assert assign_nodes(parts, replicas(p0="ab", p1="ab"), {"a", "b"}) == {ANY_NODE: parts}
    assert assign_nodes(parts, replicas(p0="", p1=""), {"a", "b"}) == {ANY_NODE: parts}


def test_intervals_are_balanced_among_replica_nodes() -> None:
    parts = [uniform(0, 30), uniform(1, 30), uniform(2, 30)]
    result = assign_nodes(parts, replicas(p0="ab", p1="bc", p2="ca"), {"a", "b", "c", "d"})
    assert set(result) == {"a", "b", "c"}
    assert {sum(int(interval.sizes[-1]) for interval in assigned) for assigned in result.values()} == {30_000}
    for node, assigned in result.items():
        assert all(node in replicas(p0="ab", p1="bc", p2="ca")[interval.partition] for interval in assigned)
    assert {
        (interval.partition, int(interval.offsets[0])) for assigned in result.values() for interval in assigned
    } == {(partition, start) for partition in range(3) for start in (0, 150)}


def test_partition_whose_order_matters_stays_on_one_node() -> None:
    parts = [uniform(0, 30), uniform(0, 30), uniform(1, 30)]
    result = assign_nodes(parts, replicas(p0="ab", p1="ab"), {"a", "b", "c"}, keeps_order=True)
    assert {node: [one.partition for one in assigned] for node, assigned in result.items()} == {"a": [0, 0], "b": [1]}


def test_partition_without_a_replica_node_is_read_anywhere() -> None:
    parts = [uniform(0, 4), uniform(1, 4)]
    result = assign_nodes(parts, replicas(p0="a", p1=""), {"a", "b"})
    assert {node: [interval.partition for interval in assigned] for node, assigned in result.items()} == {
        "a": [0],
        ANY_NODE: [1],
    }


@pytest.mark.parametrize(("node", "result"), [("a", ["a"]), ("elsewhere", [])])
def test_brokers_outside_the_ray_cluster_are_ignored(node: str, result: list[str]) -> None:
    brokers = [BrokerInfo(0, "h", 1, node, "", True), BrokerInfo(1, "h", 1, "b", "", True)]
    partition = PartitionInfo(3, 0, 0, [0, 1], [0], "h", 1, "")
    assert replica_nodes([partition], brokers, {"a", "b"}) == {3: result}


# Large logs

GIB = 1 << 30
SEGMENTS = 100
BATCHES = 4096  # The number of batches in a segment. Each has 256 KiB and 2,500 records.
BATCH_BYTES = GIB // BATCHES
RECORDS = 2500


def segment(directory: Path, number: int) -> Segment:
    """Returns a segment of 1 GiB without a data file, because measuring needs only the index."""
    base = number * BATCHES * RECORDS
    entries = np.zeros(BATCHES, ENTRY)
    entries["base_offset"] = base + np.arange(BATCHES) * RECORDS
    entries["last_offset"] = entries["base_offset"] + RECORDS - 1
    entries["position"] = np.arange(BATCHES) * BATCH_BYTES
    entries["length"], entries["record_count"] = BATCH_BYTES, RECORDS
    raw = entries.tobytes()
    sums = [google_crc32c.value(raw[at : at + ENTRY_SIZE - 4]) for at in range(0, len(raw), ENTRY_SIZE)]
    entries["entry_crc"] = sums
    created = Segment(OsFiles(), str(directory), base, BatchLayout())
    created.next_offset, created.size, created.index = base + BATCHES * RECORDS, GIB, (BATCHES, b"")
    Path(created.index_path).write_bytes(entries.tobytes())
    return created


@pytest.mark.slow
@pytest.mark.parametrize("parts", [200, 3000])
def test_100_gb_log_is_split_evenly(parts: int) -> None:
    with scratch() as directory:
        log = open_log(directory / "partitions" / "log")
        log.segments = tuple(segment(directory, number) for number in range(SEGMENTS))
        log.end_offset = end = log.segments[-1].next_offset
        points = log.measure(0, end, SPLIT_POINTS)
    assert points.sizes[-1] == SEGMENTS * GIB and points.records[-1] == end
    result = split_intervals([MeasuredInterval(0, *(np.array(column) for column in points))], parts)
    assert len(result) == parts and sum(part.records for part in result) == end
    share = SEGMENTS * GIB / parts
    assert max(abs(part.size - share) for part in result) <= SEGMENTS * GIB / SPLIT_POINTS + BATCH_BYTES


# Tables


@pytest.mark.parametrize("seed", range(5))
def test_tables_do_not_depend_on_which_batches_were_joined(seed: int) -> None:
    random = seeded_random(seed)
    table = generate_table(random, 8, 40)
    table = table.append_column("rare null", [[None, *range(39)]]).append_column("words", [[["a", "bc"]] * 40])
    table = table.append_column("nested flag", [[[True]] * 40])
    rows = random.randint(1, 50)

    def attempt() -> list[pa.Table]:
        edges = [0, *sorted(random.sample(range(1, 40), random.randrange(10))), 40]
        fetched = [pa.table(pa.concat_batches(table[start:stop].to_batches())) for start, stop in pairwise(edges)]
        return [with_schema(one, table.schema) for one in rebatch(fetched, rows)]

    first, second = attempt(), attempt()
    assert [one.num_rows for one in first[:-1]] == [rows] * (len(first) - 1) and 0 < first[-1].num_rows <= rows
    assert_same_values(pa.concat_tables(first), table)
    assert [one.nbytes for one in first] == [one.nbytes for one in second], "Ray Data forms blocks by size."
