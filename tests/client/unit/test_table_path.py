"""The steps of `produce_batch` that run without the lock, for slices and while the topic's metadata changes."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from msgspec.structs import replace

from rayqueue.client.conversion.integrity import size_of_rows
from rayqueue.client.producer.batches import TopicBatch
from rayqueue.client.producer.core import ProducerCore
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.format import codec
from rayqueue.common.protocol.controller import PartitionInfo, TopicInfo
from tests.client.simulation.producer import Cluster, SimulatedProducer
from tests.support.schemas import typed_definition, typed_schema

needs_extension = pytest.mark.skipif(codec.NAME != "compiled", reason="Only the extension encodes typed rows.")

NUMBERS = {"a": pa.int64(), "b": pa.int64()}


def open_topic(columns: Any, configs: dict[str, str] | None = None) -> tuple[ProducerCore, ProducerTopic]:
    producer = SimulatedProducer(Cluster())
    partitions = [PartitionInfo(number, 0, 0, [0], [0], "host", 1, "") for number in range(3)]
    info = TopicInfo("typed", b"id", typed_definition(columns), configs or {}, partitions)
    return producer.core, ProducerTopic(info, producer._config)


def test_copy_of_a_slice_has_no_bytes_of_other_rows() -> None:
    table = pa.table({"text": ["public", *["secret"] * 50]})
    _, topic = open_topic(table.schema)
    assert b"secret" not in topic.convert_table(table[:1]).serialize().to_pybytes()


def test_copy_of_empty_nested_lists_has_no_offset_beyond_its_items() -> None:
    unused = pa.ListArray.from_arrays([500, 501], pa.array(range(501)))
    table = pa.table({"lists": pa.ListArray.from_arrays([0, 0], unused)})
    _, topic = open_topic(table.schema)
    offsets = topic.convert_table(table).column("lists").values.buffers()[1]
    assert not any(bytes(offsets or b"")[:4])


def test_long_table_is_not_measured_row_by_row(monkeypatch: pytest.MonkeyPatch) -> None:
    """The asyncio producer calls the function on its loop, and Arrow would copy the offsets of the slice."""
    table = pa.table({"text": np.full(2000, "text")})[1:]
    monkeypatch.delattr(pa.ipc, "get_record_batch_size")
    assert size_of_rows(table, 1000) > 1000


@needs_extension
def test_list_keeps_its_schema_while_another_thread_adopts_a_new_one(monkeypatch: pytest.MonkeyPatch) -> None:
    _, topic = open_topic(NUMBERS)
    # The sender replaces the writer of rows and the topic's schema in two steps.
    monkeypatch.setattr(topic, "schema", typed_schema({"b": pa.int64(), "a": pa.int64()}))
    assert topic.encode_rows([{"a": 1, "b": 2}], None).rows.select(["a", "b"]).to_pylist() == [{"a": 1, "b": 2}]


@needs_extension
def test_waiting_list_is_partitioned_again_for_a_new_topic_in_which_it_has_no_keys() -> None:
    core, topic = open_topic(NUMBERS, {"partition.by": "a"})
    (part,) = core.prepare_table(topic, [{"a": number} for number in range(6)], None, None)
    batch = TopicBatch.of_table(part, core.context)
    batch.records.seal()
    batch.partition()
    topic.update(replace(topic.info, topic_id=b"new", configs={}))
    batch.partition()
    assert sorted(row for piece in batch.slices or () for row in piece.rows) == list(range(6))
