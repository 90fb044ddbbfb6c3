"""A consumer for the tools that show or copy whole records."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rayqueue.client.conversion.record_layout import RecordLayout
from rayqueue.client.network.metadata import PartitionQuery
from rayqueue.consumer import Consumer
from rayqueue.types import TopicPartition


class RecordConsumer(Consumer):
    """A consumer whose tables contain whole records, as `record_layout` describes them."""

    def __init__(self, settings: Mapping[str, Any]) -> None:
        super().__init__(dict(settings))
        self._core.subscriptions.create_layout = RecordLayout

    def count_records(self, partition: TopicPartition, start: int, end: int) -> int:
        """Returns the length of a readable range of offsets, without the markers and the records that it would skip."""
        metadata = self._core.metadata
        query = PartitionQuery(partition.topic, partition.partition, (start, end, self._core.config.read_committed))
        (skipped,) = self._run(None, metadata.query_leaders, [query], metadata.count_skipped)
        return end - start - skipped.count
