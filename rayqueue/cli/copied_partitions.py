"""Checks the partitions of the records that `topic produce` copies into a compacted topic.

The input does not show how many partitions its topic had. If a copied key stays in a partition that the new topic does
not choose for it, its next record goes to another one, and neither record is the latest.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

import pyarrow as pa

from rayqueue.client.producer.partitioner import UNASSIGNED, partitions_of_keys
from rayqueue.client.record_text.input_records import InputRecord
from rayqueue.common.format.codec import partition_of
from rayqueue.errors import SchemaMismatch

if TYPE_CHECKING:
    from rayqueue.client.producer.topic import ProducerTopic


def needs_check(topic: ProducerTopic) -> bool:
    """Return whether all records of a key must be in the partition that the topic chooses."""
    return topic.record_settings.compacted and topic.partitioner.uses_keys


def check_record(topic: ProducerTopic, record: InputRecord, place: str) -> None:
    """Raise `SchemaMismatch` if a record of an untyped topic has another partition than its key."""
    if record.key is not None:
        _check(topic, record, partition_of(record.key, topic.partition_count), place)


def check_rows(
    topic: ProducerTopic, records: Mapping[int, InputRecord], rows: pa.RecordBatch, place: Callable[[int], str]
) -> None:
    """Work like `check_record` for the records of a typed topic, by the number of the line, and their stored rows."""
    if (keys := topic.keys_of(rows)) is None:
        return
    chosen = partitions_of_keys(keys, topic.partition_count).tolist()
    for (number, record), partition in zip(records.items(), chosen, strict=True):
        if partition not in (UNASSIGNED, record.partition):
            _check(topic, record, partition, place(number))


def _check(topic: ProducerTopic, record: InputRecord, chosen: int, place: str) -> None:
    if record.partition not in (None, chosen):
        raise SchemaMismatch(
            f"{place} has partition {record.partition}, but the compacted topic {topic.name!r} routes its key to "
            f"partition {chosen}. Pass --repartition to route the records by their keys. Pass --keep-partitions if the "
            "topic's producers have another partitioner."
        )
