"""Turns the tables and the buffers of a producer into the batches of a request, and back."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.client.producer.idempotence import ProducerBatch
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.config.topic import STORED_CODECS
from rayqueue.common.format.batch_header import CODEC_ATTRIBUTES, OPTIONAL_COLUMNS, BatchLayout
from rayqueue.common.format.codec import (
    RecordBuffer,
    wire_crc,
    write_buffers,
)
from rayqueue.common.format.codec.types import Table
from rayqueue.common.format.ipc import declared_decompressed_size
from rayqueue.common.format.log.batches import MIN_COMPRESSED_BYTES, compress_batch
from rayqueue.common.format.schema.column_types import boolean_array
from rayqueue.common.format.schema.log_schema import timestamp_position
from rayqueue.common.format.schema.schemas import nulls

_size_of = attrgetter("size")


def join_tables(topic: ProducerTopic, tables: Sequence[Table], layout: BatchLayout) -> pa.Buffer:
    """Returns one message with the rows of at least one table. A single message is not copied."""
    is_one_message = len(tables) == 1 and not isinstance(tables[0], pa.RecordBatch)
    return tables[0] if is_one_message else topic.copier(layout).write(tables)


def encode_tables(
    topic: ProducerTopic, slices: list[Any], tables: Sequence[Table], layout: BatchLayout, record_count: int
) -> ProducerBatch:
    """Joins tables, and encodes them as one batch with the topic's compression."""
    message = join_tables(topic, tables, layout)
    position = timestamp_position(len(topic.schemas.stored(layout)), layout.attributes)
    earliest, latest = topic.copier(layout).time_range(message, position)
    codec = topic.codec
    compressed = None if codec == "none" else compress_batch(topic.read(message, layout), STORED_CODECS[codec])
    if compressed is not None:
        message = compressed
    batch = ProducerBatch(slices, record_count, message, wire_crc(message), earliest, latest)
    batch.attributes = layout.attributes
    batch.schema_version = layout.schema_version
    if compressed is not None:
        batch.attributes |= CODEC_ATTRIBUTES[codec]
        batch.decompressed_size = declared_decompressed_size(message)
    return batch


def encode_buffers(
    topic: ProducerTopic, slices: list[Any], buffers: Sequence[RecordBuffer], schema_version: int, record_count: int
) -> ProducerBatch:
    """Works like `encode_tables` for sealed buffers."""
    batch = ProducerBatch(slices, record_count, *write_buffers(buffers))
    batch.schema_version = schema_version
    if topic.codec == "none" or sum(map(_size_of, slices)) <= MIN_COMPRESSED_BYTES:
        return batch
    layout = BatchLayout(schema_version, batch.attributes)
    return encode_tables(topic, slices, [pa.py_buffer(batch.message)], layout, record_count)


def decode(topic: ProducerTopic, batch: ProducerBatch) -> pa.RecordBatch:
    """Returns the records of an encoded batch."""
    layout = BatchLayout(batch.schema_version, batch.attributes & OPTIONAL_COLUMNS)
    return pa.ipc.read_record_batch(batch.message, topic.schemas.stored(layout))


def with_optional_columns(table: pa.RecordBatch, stored: pa.Schema) -> pa.RecordBatch:
    """Adds the optional columns of another layout of the same version. No row uses them."""
    columns = dict(zip(table.schema.names, table.columns, strict=True))
    for field in stored:
        if field.name not in columns:
            # Only the column for tombstones allows no nulls.
            flags = np.zeros(table.num_rows, np.bool_)
            columns[field.name] = nulls(table.num_rows, field.type) if field.nullable else boolean_array(flags)
    return pa.RecordBatch.from_arrays([columns[name] for name in stored.names], schema=stored)
