"""A consumer for the tools that show or copy whole records."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rayqueue.client.consumer.options import ConsumerOptions
from rayqueue.client.conversion.record_layout import RecordLayout
from rayqueue.client.network.metadata import PartitionQuery
from rayqueue.consumer import InternalConsumer
from rayqueue.types import TopicPartition


class RecordConsumer(InternalConsumer):
    """A consumer whose tables contain whole records, as `record_layout` describes them."""

    def __init__(
        self,
        settings: Mapping[str, Any],
        layout: type[RecordLayout] = RecordLayout,
        out_of_range_reset: str | None = None,
    ) -> None:
        super().__init__(ConsumerOptions(create_layout=layout, out_of_range_reset=out_of_range_reset), settings)

    def count_records(self, partition: TopicPartition, start: int, end: int) -> int:
        """Returns the length of a readable range of offsets, without the markers and the records that it would skip."""
        metadata = self.core.metadata
        query = PartitionQuery(partition.topic, partition.partition, (start, end, self.core.config.read_committed))
        (skipped,) = self.run_within(None, metadata.query_leaders, [query], metadata.count_skipped)
        return end - start - skipped.count
