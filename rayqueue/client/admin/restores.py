"""The results of `AdminClient.list_stored_topics` and `AdminClient.restore_topic`."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import Any

from rayqueue.protocol.tiering import RestoreTopicResponse, StoredTopicInfo


@dataclass(frozen=True)
class StoredTopic:
    """A topic in an object store.

    Attributes:
        name: The name of the topic.
        uri: The topic's directory. Pass it to `restore_topic` if the store has several topics with the name.
        partitions: The number of partitions.
        size: The size of its Parquet files, in bytes.
        uploaded_ms: The time of its last upload in milliseconds since the epoch, or `None`.
        has_shut_down: Whether the cluster that owns it has shut down cleanly. Otherwise that cluster may be running,
            and a restore needs `read_only` or `force`.
        error: The reason why the topic cannot be read, or `None`. With an error, only `name` and `uri` are known.
    """

    name: str
    uri: str
    partitions: int
    size: int
    uploaded_ms: int | None
    has_shut_down: bool
    error: str | None

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return asdict(self)


@dataclass(frozen=True)
class RestoredPartition:
    """How far the records of a restored partition reach.

    Attributes:
        partition: The partition number.
        start_offset: The first available offset.
        end_offset: The offset after the last restored record. The next record gets this offset.
        uploaded_ms: The time of the partition's last upload in milliseconds since the epoch, or `None`. The records
            that the old cluster received after this time are not restored.
    """

    partition: int
    start_offset: int
    end_offset: int
    uploaded_ms: int | None


@dataclass(frozen=True)
class TopicRestore:
    """A topic that has been restored from an object store.

    Attributes:
        name: The name of the topic.
        uri: The topic's directory in the store.
        partitions: The partitions, in order.
        groups: The groups whose offsets were restored.
        skipped_groups: For each other group in the store, the reason. A group that has members rejects the offsets.
        subjects: The subjects whose schemas were added to the schema registry with their ids, unless it had them.
        is_exact: Whether the owner had shut down cleanly. Otherwise its last records can be missing, and the groups
            can repeat some records.
        expired_offsets: The groups whose stored offsets are below the start of the topic, with the number of offsets in
            between. Retention or `delete_records` has deleted those records, and the store may lack their results.
    """

    name: str
    uri: str
    partitions: list[RestoredPartition]
    groups: list[str]
    skipped_groups: dict[str, str]
    subjects: list[str]
    is_exact: bool = False
    expired_offsets: dict[str, int] = field(default_factory=dict)

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return asdict(self)


def describe_restore(name: str, response: RestoreTopicResponse) -> TopicRestore:
    """Converts a broker's response."""
    return TopicRestore(
        name=name,
        uri=response.uri,
        partitions=[
            RestoredPartition(
                number, one.start_offset, one.end_offset, None if one.uploaded_ms < 0 else one.uploaded_ms
            )
            for number, one in enumerate(response.pointers)
        ],
        groups=[group for group, reason in response.groups.items() if not reason],
        skipped_groups={group: reason for group, reason in response.groups.items() if reason},
        subjects=response.subjects,
        is_exact=response.is_exact,
        expired_offsets=response.expired_offsets,
    )


def describe_stored_topic(info: StoredTopicInfo) -> StoredTopic:
    """Converts an item of a broker's response."""
    uploaded_ms = None if info.uploaded_ms < 0 else info.uploaded_ms
    return StoredTopic(
        info.name, info.uri, info.partitions, info.size, uploaded_ms, info.has_shut_down, info.problem or None
    )
