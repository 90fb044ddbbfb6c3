"""The assignment of records to partitions."""

from __future__ import annotations

import struct
from datetime import date
from decimal import Decimal
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, strategies as st

from rayqueue.client.producer.partitioner import UNASSIGNED, Partitioner, key_to_bytes, partitions_of_keys
from rayqueue.common.config.topic import PARTITIONERS
from rayqueue.common.format.codec import partition_of
from rayqueue.errors import SchemaMismatch

MANY = 1_000_003


def partitioner(strategy: str, count: int, start: int = 0, with_leader: Any = ()) -> Partitioner:
    result = Partitioner(start)
    result.configure(strategy, count, with_leader)
    return result


def by_row(assigned: list[Any]) -> list[int]:
    assert all(list(rows) == sorted(rows) and len(rows) for _, rows in assigned)
    pairs = sorted((int(row), partition) for partition, rows in assigned for row in rows)
    assert [row for row, _ in pairs] == list(range(len(pairs)))
    return [partition for _, partition in pairs]


def test_round_robin_continues_across_batches() -> None:
    subject = partitioner("default", 3, start=4)
    assert by_row(subject.assign(4, None, None)) == [1, 2, 0, 1]
    assert subject.next_partition() == 2
    assert by_row(subject.assign_few([None], [None])) == [0]


def test_round_robin_skips_partitions_without_a_leader() -> None:
    assert by_row(partitioner("default", 4, with_leader=[1, 3]).assign(4, None, None)) == [1, 3, 1, 3]


def test_sticky_moves_to_the_next_partition_after_each_batch() -> None:
    subject = partitioner("sticky", 3)
    assert [by_row(subject.assign(2, None, None)) for _ in range(2)] == [[0, 0], [1, 1]]


@pytest.mark.slow
@given(
    st.sampled_from(PARTITIONERS),
    st.lists(st.tuples(st.none() | st.binary(max_size=5), st.none() | st.integers(0, 4)), min_size=1, max_size=60),
)
def test_both_implementations_follow_the_strategy(strategy: str, records: list[Any]) -> None:
    expected, position = [], 0
    for key, chosen in records:
        if chosen is not None:
            expected.append(chosen)
        elif key is not None and strategy != "round_robin":
            expected.append(partition_of(key, 5))
        else:
            expected.append({"hash": partition_of(b"", 5), "sticky": 0}.get(strategy, position % 5))
            position += 1
    keys, explicit = zip(*records, strict=True)
    assert by_row(partitioner(strategy, 5).assign_few(keys, explicit)) == expected
    numbers = np.array([UNASSIGNED if chosen is None else chosen for chosen in explicit])
    assert by_row(partitioner(strategy, 5).assign(len(keys), pa.array(keys, pa.binary()), numbers)) == expected


@pytest.mark.parametrize(
    ("value", "kind", "encoded"),
    [
        ("é", pa.string(), "é".encode()),
        (b"", pa.large_binary(), b""),
        (b"ab", pa.binary(2), b"ab"),
        (-1, pa.int32(), struct.pack(">q", -1)),
        (2**64 - 1, pa.uint64(), struct.pack(">Q", 2**64 - 1)),
        (-0.25, pa.float32(), struct.pack(">d", -0.25)),
        (True, pa.bool_(), struct.pack(">q", 1)),
        (Decimal("1.50"), pa.decimal128(3, 2), b"1.50"),
        (date(1970, 1, 11), pa.date32(), struct.pack(">q", 10)),
        (5, pa.timestamp("ms", "UTC"), struct.pack(">q", 5)),
    ],
)
def test_keys_are_hashed_as_kafka_serializes_them(value: Any, kind: pa.DataType, encoded: bytes) -> None:
    keys = pa.array([value, None] * 10, kind).slice(3)
    assert partitions_of_keys(keys, MANY).tolist() == [UNASSIGNED, *[partition_of(encoded, MANY), UNASSIGNED] * 8]
    assert isinstance(value, date) or key_to_bytes(value) == encoded


def test_nested_key_is_rejected() -> None:
    with pytest.raises(SchemaMismatch):
        partitions_of_keys(pa.array([[1]]), 3)
