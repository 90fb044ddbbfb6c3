"""The columns of a dataset of a topic, and how much memory they take."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import pyarrow as pa

from rayqueue.client.tables import TopicLayout

# Of a topic without columns of its own: those of `ray.data.read_kafka`, in its order.
KAFKA_COLUMNS = ("offset", "key", "value", "topic", "partition", "timestamp", "timestamp_type", "headers")


def dataset_schema(layout: TopicLayout, columns: Sequence[str] | None) -> pa.Schema:
    """The wanted columns, in their order; None: KAFKA_COLUMNS, or the typed ones after topic, partition, offset and
    timestamp.

    Raises:
        SchemaMismatch: the topic has no such column.
    """
    if columns is None and not layout.typed:
        columns = KAFKA_COLUMNS
    return layout.project(columns).schema


def row_bytes(topic: str, columns: Sequence[str], widths: Mapping[str, float]) -> float:
    """Bytes that a row with these columns takes in memory, on average.

    Args:
        widths: of the columns that stand in the log.
    """
    computed = {"offset": 8, "partition": 4, "timestamp_type": 4, "topic": 4 + len(topic.encode())}
    return sum(widths.get(name, computed.get(name, 0)) for name in columns)
