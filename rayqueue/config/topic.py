"""Settings of a topic."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal, get_args

from rayqueue.config.settings import (
    INT32_MAX,
    INT64_MAX,
    Setting,
    boolean,
    integer,
    number,
    one_of,
    parse,
    resolve,
    table,
    text,
)
from rayqueue.errors import ConfigError

_limit = integer(-1)
Strategy = Literal["default", "round_robin", "hash", "sticky"]  # what each does: `client.producer.core.partitioner`
PARTITIONERS: tuple[str, ...] = get_args(Strategy)
BY_HASH = ("default", "hash")  # those that `partition.by` goes with


def _policy(value: Any) -> str:
    """delete, compact, or both, in either order."""
    parts = [part.strip() for part in value.split(",")] if isinstance(value, str) else []
    if not parts or len(set(parts)) < len(parts) or not {"delete", "compact"}.issuperset(parts):
        raise ValueError("one of delete, compact, or compact,delete")
    return ",".join(sorted(parts))


TOPIC_SETTINGS = table(
    Setting(
        "retention.ms",
        7 * 24 * 3600 * 1000,
        _limit,
        "Age of its newest record at which a segment is deleted, in milliseconds. -1 means no limit.",
    ),
    Setting(
        "retention.bytes",
        -1,
        _limit,
        "Size of a partition above which its oldest segments are deleted, in bytes. -1 means no limit.",
    ),
    Setting(
        "retention.records",
        -1,
        _limit,
        "Number of records in a partition above which its oldest segments are deleted. -1 means no limit.",
    ),
    Setting(
        "cleanup.policy",
        "delete",
        _policy,
        "How old records are removed. `delete` applies the retention limits, `compact` keeps the newest record of "
        "each key, and `compact,delete` does both.",
    ),
    Setting(
        "segment.bytes", 1 << 30, integer(1024, INT32_MAX), "Size at which the log starts a new segment, in bytes."
    ),
    Setting(
        "segment.ms", 7 * 24 * 3600 * 1000, integer(1), "Age at which the log starts a new segment, in milliseconds."
    ),
    Setting(
        "min.insync.replicas",
        1,
        integer(1, 1000),
        "Minimum number of in-sync replicas for a write with `acks=all`. The default of 1 applies only to a "
        "topic with one replica. Other topics default to their replication factor minus 1.",
    ),
    Setting(
        "max.message.bytes",
        1024 * 1024,
        integer(1, 512 * 1024 * 1024),
        "Maximum size of one record, in bytes. Larger batches are split automatically.",
    ),
    Setting(
        "delete.retention.ms",
        24 * 3600 * 1000,
        integer(0),
        "Time that a compacted topic keeps a tombstone (a record with a null value), in milliseconds.",
    ),
    Setting(
        "min.compaction.lag.ms",
        0,
        integer(0),
        "Minimum age of a record before compaction can remove it, in milliseconds.",
    ),
    Setting(
        "max.compaction.lag.ms",
        INT64_MAX,
        integer(1),
        "Age of an uncompacted record at which compaction starts regardless of the dirty ratio, in milliseconds.",
    ),
    Setting(
        "min.cleanable.dirty.ratio",
        0.5,
        number(0, 1),
        "Fraction of the log that must be uncompacted before compaction starts.",
    ),
    Setting(
        "flush.messages",
        INT64_MAX,
        integer(1),
        "Number of records after which the log is flushed to disk (fsync). With 1, every write is flushed before it "
        "is acknowledged.",
    ),
    Setting(
        "flush.ms",
        INT64_MAX,
        integer(0),
        "Maximum time between an append and the next flush to disk (fsync), in milliseconds.",
    ),
    Setting(
        "compression.type",
        "producer",
        one_of("producer", "none", "lz4", "zstd"),
        "Compression codec of stored batches. `producer` keeps the codec that the producer chose.",
    ),
    Setting(
        "message.timestamp.type",
        "CreateTime",
        one_of("CreateTime", "LogAppendTime"),
        "Source of record timestamps. `CreateTime` uses the producer's timestamp, and `LogAppendTime` uses the "
        "leader's clock.",
    ),
    Setting(
        "message.timestamp.after.max.ms",
        3600 * 1000,
        integer(0),
        "Maximum time by which a record's timestamp may be ahead of the leader's clock, in milliseconds. The leader "
        "rejects later timestamps, because they would delay retention. It does not apply with `LogAppendTime`.",
    ),
    Setting(
        "unclean.leader.election.enable",
        False,
        boolean,
        "Whether an out-of-sync replica can become the leader when no other replica is available. This can lose "
        "acknowledged records.",
    ),
    Setting(
        "partitioner",
        "default",
        one_of(*PARTITIONERS),
        "How records are routed to partitions. `default` hashes the key and spreads records without a key round "
        "robin. `sticky` sends those in whole batches instead, and `hash` sends them all to one partition. "
        "`round_robin` ignores keys.",
    ),
    Setting(
        "partition.by",
        "",
        text,
        "Column of a typed topic that is hashed to choose the partition, instead of the key column.",
    ),
)


@dataclass(frozen=True)
class TopicConfig:
    """A topic's effective settings; ms and bytes as in Kafka, -1 for no limit."""

    retention_ms: int
    retention_bytes: int
    retention_records: int
    cleanup_policy: str
    delete_retention_ms: int
    min_compaction_lag_ms: int
    max_compaction_lag_ms: int
    min_cleanable_dirty_ratio: float
    segment_bytes: int
    segment_ms: int
    min_insync_replicas: int
    max_message_bytes: int
    flush_messages: int
    flush_ms: int
    compression_type: str
    message_timestamp_type: str
    message_timestamp_after_max_ms: int
    unclean_leader_election_enable: bool
    partitioner: str
    partition_by: str

    @property
    def compacted(self) -> bool:
        """Whether of each key the newest record stays."""
        return "compact" in self.cleanup_policy

    @property
    def deleted(self) -> bool:
        """Whether retention deletes."""
        return "delete" in self.cleanup_policy

    @classmethod
    def parse(cls, given: Mapping[str, Any]) -> TopicConfig:
        """Checks settings by dotted or underscored name.

        Raises:
            ConfigError: an unknown name, a malformed value, or two that contradict each other.
        """
        values = parse(TOPIC_SETTINGS, given, "topic")
        if values["min.compaction.lag.ms"] > values["max.compaction.lag.ms"]:
            raise ConfigError(
                f"min.compaction.lag.ms ({values['min.compaction.lag.ms']}) must not exceed max.compaction.lag.ms "
                f"({values['max.compaction.lag.ms']})."
            )
        if values["partition.by"] and values["partitioner"] not in BY_HASH:
            raise ConfigError(
                f"partition.by requires a hashing partitioner, but partitioner is {values['partitioner']!r}. Omit one "
                "of the two settings."
            )
        return cls(**{s.attribute: values[s.name] for s in TOPIC_SETTINGS.values()})


def topic_setting_name(key: str) -> str:
    """The dotted name of a topic setting given in either spelling.

    Raises:
        ConfigError: there is no such setting.
    """
    return resolve(TOPIC_SETTINGS, key, "topic").name
