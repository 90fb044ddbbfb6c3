"""A record of `produce` counts with the size that it has in a batch, however many of its values are null."""

from __future__ import annotations

import sys
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import given, strategies as st

from rayqueue.client.producer.core import ProducerCore
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.config.clients import ProducerConfig
from rayqueue.common.format.codec import RecordBuffer
from rayqueue.common.format.codec.types import RECORD_OVERHEAD
from rayqueue.common.format.schema.row_sizes import row_sizes
from rayqueue.common.protocol.controller import PartitionInfo, TopicInfo
from tests.client.simulation.producer import Cluster, SimulatedProducer
from tests.support.schemas import typed_definition

NO_LIMIT = 1 << 40
# Each row is repeated this often, so that the padding of the buffers hardly counts.
REPETITIONS = 64

LEAVES: dict[pa.DataType, st.SearchStrategy[Any]] = {
    pa.bool_(): st.booleans(),
    pa.int8(): st.integers(-128, 127),
    pa.float16(): st.just(1.5),  # Arrow measures it.
    pa.float64(): st.floats(),
    pa.string(): st.text(max_size=20),
    pa.large_binary(): st.binary(max_size=20),
    pa.binary(300): st.just(bytes(300)),
}
types = st.recursive(
    st.sampled_from(list(LEAVES)),
    lambda inner: st.one_of(
        inner.map(pa.list_),
        st.builds(pa.list_, inner, st.sampled_from([1, 20])),
        inner.map(lambda kind: pa.map_(pa.string(), kind)),
        st.builds(lambda first, second: pa.struct([("a", first), ("b", second)]), inner, inner),
    ),
    max_leaves=3,
)
headers = st.none() | st.lists(
    st.tuples(st.sampled_from(["", "name"]), st.sampled_from([None, b"", b"x"])), max_size=30
)


def sparse_values(kind: pa.DataType) -> st.SearchStrategy[Any]:
    if pa.types.is_struct(kind):
        values = st.fixed_dictionaries({}, optional={field.name: sparse_values(field.type) for field in kind})
    elif pa.types.is_map(kind):
        values = st.dictionaries(st.sampled_from("ab"), sparse_values(kind.item_type))
    elif pa.types.is_fixed_size_list(kind):
        values = sparse_values(kind.value_type).map(lambda item: [item] * kind.list_size)
    elif pa.types.is_list(kind):
        values = st.lists(sparse_values(kind.value_type), max_size=4)
    else:
        values = LEAVES[kind]
    return st.none() | values


def open_topic(columns: Any) -> tuple[ProducerCore, ProducerTopic]:
    producer = SimulatedProducer(Cluster())
    topic = ProducerTopic(TopicInfo("typed", b"id", typed_definition(columns), {}, []), producer._config)
    topic.schema_checked_at = producer.cluster.now
    return producer.core, topic


@given(st.lists(types, min_size=1, max_size=3), st.data())
def test_counted_size_is_that_of_the_encoded_batch(kinds: list[pa.DataType], data: st.DataObject) -> None:
    columns = {f"column{number}": kind for number, kind in enumerate(kinds)}
    rows = st.fixed_dictionaries({}, optional={name: sparse_values(kind) for name, kind in columns.items()})
    records = data.draw(st.lists(st.tuples(rows, st.none() | st.binary(max_size=9), headers), min_size=1, max_size=3))
    core, topic = open_topic(columns)
    topic.max_record_size = NO_LIMIT
    buffer = RecordBuffer(NO_LIMIT, True)
    sizes = []

    for row, key, pairs in records:
        value, *arguments, size = core.prepare_record(topic, row, key, None, pairs, None, None)
        sizes.append(size)
        for _ in range(REPETITIONS):
            # The usual path of the extension measures the record itself.
            if topic.row_writer is None or buffer.append(topic.row_writer.encode(row), *arguments, None, NO_LIMIT) < 0:
                buffer.append(value, *arguments, None, size, size)
    buffer.seal()
    table = topic.build_table(buffer)

    counted = NO_LIMIT - buffer.room
    assert counted == REPETITIONS * sum(sizes)
    assert (row_sizes(table.columns)[::REPETITIONS] <= sizes).all(), "The leader would count more."
    encoded = topic.size_of(table)
    assert encoded <= 1.5 * counted, "Only validity bitmaps may be missing."
    assert counted - RECORD_OVERHEAD * buffer.count <= 8 * encoded, "A boolean may count as a byte."


@pytest.mark.parametrize(
    ("kind", "value"),
    [(pa.list_(pa.uint8(), 1_000_000), None), (pa.list_(pa.bool_()), [True] * 1_100_000)],
    ids=["omitted image", "booleans"],
)
def test_estimate_never_rejects_a_row_that_the_leader_accepts(kind: pa.DataType, value: Any) -> None:
    core, topic = open_topic({"x": kind})
    *_, size = core.prepare_record(topic, {"x": value}, None, None, None, None, None)
    assert size <= topic.max_record_size


@pytest.mark.parametrize("length", [1_100_000, 400_000_000])
def test_null_can_exceed_the_limit(length: int) -> None:
    core, topic = open_topic({"x": pa.list_(pa.uint8(), length)})
    *_, size = core.prepare_record(topic, {}, None, None, None, None, None)
    assert size > topic.max_record_size


def test_open_batch_of_dicts_takes_less_memory_than_the_buffer() -> None:
    row = {f"column{number}": True for number in range(100)}
    config = ProducerConfig.parse({"buffer.memory": "8MiB", "partitioner": lambda key, count: 0})
    partitions = [PartitionInfo(number, 0, 0, [0], [0], "host", 1, "") for number in range(100)]
    topic = ProducerTopic(
        TopicInfo("t", b"id", typed_definition(dict.fromkeys(row, pa.bool_())), {}, partitions), config
    )
    value, size = topic.row_validator.validate_record(row, None)
    assert topic.max_batch_size // (RECORD_OVERHEAD + size) * sys.getsizeof(value.row) < config.buffer_memory


def test_column_that_a_table_omits_takes_no_memory_before_its_part_is_copied() -> None:
    core, topic = open_topic({"id": pa.int64(), "embedding": pa.list_(pa.float32(), 100_000)})
    before = pa.total_allocated_bytes()
    first, *_ = core.prepare_table(topic, pa.table({"id": range(2000)}), None, 0)
    assert pa.total_allocated_bytes() - before < 1 << 20
    first.source.validate(full=True)
    assert first.source["embedding"].null_count == first.count
