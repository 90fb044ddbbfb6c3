"""The descriptor and the directory of a tiered topic."""

from __future__ import annotations

from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.format.tiered.manifests import TopicDescriptor

DIRECTORY = f"events-{'0' * 32}"
DESCRIPTOR = TopicDescriptor(
    sequence=1, generation=1, name="events", partitions=1, replication_factor=1, schema=UNTYPED, overrides={}
)
