"""The routing of a write task's rows does not depend on how they are divided into tables."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rayqueue.client.accumulator import ProducerTopic
from rayqueue.client.idempotence import FixedIdentity
from rayqueue.config.clients import ProducerConfig
from rayqueue.config.topic import PARTITIONERS
from rayqueue.data import routing
from rayqueue.data.routing import RowRouter
from rayqueue.protocol.controller import PartitionInfo, TopicInfo
from rayqueue.protocol.murmur2 import partition_of
from rayqueue.protocol.schemas import DEFAULT_SCHEMA, serialize_schema

PARTITIONS = 4
STRIPE = 7


@pytest.fixture(autouse=True, scope="module")
def short_stripes() -> object:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(routing, "STRIPE_ROWS", STRIPE)
        yield


def topic(partitioner: str = "default") -> ProducerTopic:
    partitions = [PartitionInfo(n, 0, 0, [0], [0], "h", 1, "i") for n in range(PARTITIONS)]
    info = TopicInfo(
        "t", b"t" * 16, serialize_schema(DEFAULT_SCHEMA), False, "", {"partitioner": partitioner}, partitions
    )
    return ProducerTopic(info, ProducerConfig.parse({}))


def rows(keys: list[bytes | None]) -> pa.Table:
    values = [b"%d" % number for number in range(len(keys))]
    return pa.table({"key": pa.array(keys, pa.binary()), "value": pa.array(values, pa.binary())})


def routed(made: RowRouter, table: pa.Table, cuts: list[int], of: ProducerTopic) -> dict[int, list[int]]:
    """Splits the table at `cuts`, routes the parts, and returns the row numbers for each partition."""
    found: dict[int, list[int]] = {number: [] for number in range(PARTITIONS)}
    ends = [0, *sorted(cuts), table.num_rows]
    for start, end in zip(ends, ends[1:], strict=False):
        for batch, destination in made.route(of.convert_table(table.slice(start, end - start))):
            targets = np.broadcast_to(destination, batch.num_rows)
            assert len(targets) == batch.num_rows > 0
            for target, value in zip(targets.tolist(), batch.column("value").to_pylist(), strict=True):
                found[target].append(int(value))
    return found


KEYS = st.lists(st.one_of(st.none(), st.binary(max_size=3)), min_size=1, max_size=60)


@given(keys=KEYS, turn=st.integers(0, 9), data=st.data())
def test_resumed_task_routes_exactly_the_remaining_rows(
    keys: list[bytes | None], turn: int, data: st.DataObject
) -> None:
    cuts = st.lists(st.integers(0, len(keys)), max_size=5)
    where, table = topic(), rows(keys)
    whole = routed(RowRouter(where, PARTITIONS, FixedIdentity(turn, {})), table, data.draw(cuts), where)
    assert sorted(number for part in whole.values() for number in part) == list(range(len(keys)))
    assert all(part == sorted(part) for part in whole.values())
    starts = {number: data.draw(st.integers(0, len(part))) for number, part in whole.items()}
    left = routed(RowRouter(where, PARTITIONS, FixedIdentity(turn, starts)), table, data.draw(cuts), where)
    assert left == {number: part[starts[number] :] for number, part in whole.items()}


@pytest.mark.parametrize("partitioner", [one for one in PARTITIONERS if one != "round_robin"])
def test_keys_go_where_any_producer_sends_them(partitioner: str) -> None:
    keys: list[bytes | None] = [b"k%d" % number for number in range(40)]
    where = topic(partitioner)
    found = routed(RowRouter(where, PARTITIONS, FixedIdentity(2, {})), rows(keys), [11], where)
    sent = where.partitioner.assign_few(keys, [None] * len(keys))
    assert {partition: numbers for partition, numbers in found.items() if numbers} == dict(sent)


def test_records_without_a_key_go_in_stripes() -> None:
    keys = [b"k%d" % (number % 5) if number % 3 else None for number in range(40)]
    where = topic()
    found = routed(RowRouter(where, PARTITIONS, FixedIdentity(2, {})), rows(keys), [11], where)
    for partition, numbers in found.items():
        for number in numbers:
            key = keys[number]
            assert partition == ((2 + number // STRIPE) % PARTITIONS if key is None else partition_of(key, PARTITIONS))


@pytest.mark.parametrize(
    ("partitioner", "expected"),
    [("round_robin", [0, 1, 2, 3]), ("sticky", [0, 1, 2, 3]), ("hash", [partition_of(b"", PARTITIONS)])],
)
def test_rows_without_a_key_go_by_the_topics_rule(partitioner: str, expected: list[int]) -> None:
    where = topic(partitioner)
    found = routed(RowRouter(where, PARTITIONS, FixedIdentity(0, {})), rows([None] * STRIPE * PARTITIONS), [], where)
    assert [partition for partition, numbers in found.items() if numbers] == expected


def test_round_robin_ignores_keys() -> None:
    where = topic("round_robin")
    found = routed(
        RowRouter(where, PARTITIONS, FixedIdentity(0, {})), rows([b"same"] * STRIPE * PARTITIONS), [3, 9], where
    )
    assert [len(numbers) for numbers in found.values()] == [STRIPE] * PARTITIONS


def test_all_rows_can_go_to_one_partition() -> None:
    where = topic()
    found = routed(
        RowRouter(where, PARTITIONS, FixedIdentity(0, {3: 2}), partition=3), rows([b"a", None, b"b", b"c"]), [1], where
    )
    assert found == {0: [], 1: [], 2: [], 3: [2, 3]}
