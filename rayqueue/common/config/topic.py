"""The settings of a topic."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from rayqueue.common.config.settings import (
    INT32_MAX,
    INT64_MAX,
    Config,
    Validator,
    boolean,
    byte_size,
    integer,
    milliseconds,
    number,
    one_of,
    setting,
    text,
    to_text,
)
from rayqueue.errors import ConfigError

PARTITIONERS = ("default", "round_robin", "hash", "sticky")
# The partitioners that can be combined with `partition.by`.
BY_HASH = ("default", "hash")
# The highest value of `max.message.bytes`.
MAX_RECORD_BYTES = 512 << 20
QUEUE_FORMAT = "queue.format"
WAIT_FOR_STAGES = "retention.wait.for.stages"
ITEM_FORMATS = ("pickle", "json", "bytes")
# The format of a queue that has not stored one.
DEFAULT_ITEM_FORMAT = "pickle"
# The settings that only a queue has. They cannot be defaults for the cluster.
QUEUE_SETTINGS = frozenset({"queue.enable", "queue.max.size", "queue.expiration.ms", QUEUE_FORMAT})
# The topic settings that Kafka does not have.
NATIVE_SETTINGS = frozenset(
    {"retention.records", "partitioner", "partition.by", "schema.validation", "remote.upload.interval.ms"}
    | {"iceberg.enable", "iceberg.snapshot.retention.ms", "segment.compression"}
    | QUEUE_SETTINGS
)
# The value with which a limit of the local retention equals that of the total retention.
SAME_AS_TOTAL = -2
LOCAL_RETENTION_MS = "local.retention.ms"
WEEK_MS = 7 * 24 * 3600 * 1000
# The codec in which each of Kafka's codecs is stored. Arrow has only lz4 and zstd, so each other codec is replaced by
# the one with a similar speed and ratio.
STORED_CODECS = {"none": "none", "gzip": "zstd", "snappy": "lz4", "lz4": "lz4", "zstd": "zstd"}

# Retention deletes whole segments, so a segment holds at most this fraction of each limit.
SEGMENTS_PER_RETENTION_LIMIT = 4
# A very short retention must not create a segment for each batch.
_MIN_SEGMENT_SPAN_MS = 5_000

_THROTTLED_REPLICAS = re.compile(r"\*|([0-9]+:[0-9]+(,[0-9]+:[0-9]+)*)?")
_DEFAULT_LEVEL = "batches are compressed at Arrow's default level"
_NO_THROTTLES = "only `rayqueue topic reassign --throttle` limits replication"
_FULL_INDEX = "the index has one entry for each batch, and grows as needed"


def split_list(value: str) -> list[str]:
    """Returns the distinct items of a setting that is a comma-separated list."""
    return list(dict.fromkeys(item.strip() for item in value.split(","))) if value.strip() else []


def _cleanup_policy(value: Any) -> str:
    if not isinstance(value, str) or not {"delete", "compact"}.issuperset(split_list(value)):
        raise ValueError("one of delete, compact, or compact,delete, or empty")
    return ",".join(sorted(split_list(value)))


def _flush_messages(value: Any) -> int:
    count: int = integer(-1)(value)
    if count == 0:
        raise ValueError("a whole number of at least 1, or -1 for no limit")
    return INT64_MAX if count == -1 else count


def _gzip_level(value: Any) -> int:
    level: int = integer(-1, 9)(value)
    if level == 0:
        raise ValueError("-1, or a whole number from 1 to 9")
    return level


def _throttled_replicas(value: Any) -> str:
    replicas = ",".join(split_list(text(value)))
    if not _THROTTLED_REPLICAS.fullmatch(replicas):
        raise ValueError("*, or a list of partitions and node ids such as 0:1,1:2")
    return replicas


def _without_effect(default: Any, check: Validator, reason: str) -> Any:
    """Declares a setting that exists so that topics which were defined for Kafka can be created unchanged."""
    return setting(default, check, f"Accepted for compatibility with Kafka. It has no effect, because {reason}.")


class RetentionLimits(NamedTuple):
    """The limits for the age, the size and the number of records. A negative value means no limit.

    Attributes:
        prefix: The start of the names of the first two settings.
    """

    ms: int
    bytes: int
    records: int
    prefix: str = ""

    @property
    def has_size_limit(self) -> bool:
        return self.bytes >= 0 or self.records >= 0

    @property
    def segment_span_ms(self) -> float:
        """The time that one segment may cover, which is how long its first record can outlast the limit for the age."""
        return math.inf if self.ms < 0 else max(self.ms // SEGMENTS_PER_RETENTION_LIMIT, _MIN_SEGMENT_SPAN_MS)

    def exceeded(self, later_bytes: int, later_records: int, age_ms: int) -> str:
        """Returns the limit under which records expire, given what their partition has after them, or ""."""
        if 0 <= self.ms < age_ms:
            return f"{self.prefix}retention.ms={self.ms}"
        if 0 <= self.bytes <= later_bytes:
            return f"{self.prefix}retention.bytes={self.bytes}"
        if 0 <= self.records <= later_records:
            return f"retention.records={self.records}"
        return ""


@dataclass(frozen=True)
class TopicConfig(Config, kind="topic"):
    """The effective settings of a topic."""

    retention_ms: int = setting(
        -1,
        milliseconds(-1),
        "Age of its newest record at which a segment is deleted, in milliseconds. A segment is closed after a quarter "
        "of this time, or after 5 seconds if that is longer, so a record can stay that much longer. -1 means no limit.",
    )
    retention_bytes: int = setting(
        -1,
        byte_size(-INT64_MAX - 1),
        "Size of a partition above which its oldest segments are deleted, in bytes. A negative value means no limit.",
    )
    retention_records: int = setting(
        -1,
        integer(-1),
        "Number of records in a partition above which its oldest segments are deleted. -1 means no limit.",
    )
    retention_wait_for_stages: bool = setting(
        True,
        boolean,
        "Whether retention keeps the records that a named stage has not processed. Sources and stages then pause "
        "while such records reach `retention.bytes` or `retention.records`. Turn it off for data that must be deleted "
        "on time.",
    )
    cleanup_policy: str = setting(
        "delete",
        _cleanup_policy,
        "How old records are removed. `delete` applies the retention limits, `compact` keeps the newest record of "
        "each key, and `compact,delete` does both. With an empty value, no record is removed.",
    )
    segment_bytes: int = setting(
        1 << 30,
        byte_size(1024, INT32_MAX),
        "Size at which the log starts a new segment, in bytes. A segment also ends at half of the cluster's "
        "log.disk.reserved.bytes, which is 128 MiB by default.",
    )
    segment_ms: int = setting(
        WEEK_MS,
        milliseconds(1),
        "Age at which the log starts a new segment, in milliseconds. A segment also ends at a quarter of "
        "`retention.ms`, or of `local.retention.ms` in a tiered topic.",
    )
    segment_compression: str = setting(
        "zstd",
        one_of("zstd", "none"),
        "Whether each replica compresses its closed segments of small batches in the background, and whether the "
        "backup compresses such batches. The values are zstd and none. With none, segments that are already "
        "compressed stay compressed, but a new follower needs room for their plain size.",
    )
    min_insync_replicas: int = setting(
        1,
        integer(1, 1000),
        "Minimum number of in-sync replicas for a write with `acks=all`. The default of 1 applies only to a topic "
        "with one replica. Other topics default to their replication factor minus 1.",
    )
    max_message_bytes: int = setting(
        1024 * 1024,
        byte_size(0, MAX_RECORD_BYTES),
        "Maximum size of one record, in bytes. Larger batches are split automatically. On an untyped topic, a Kafka "
        "producer can send a larger record in a batch that has at most this size after compression.",
    )
    delete_retention_ms: int = setting(
        24 * 3600 * 1000,
        milliseconds(0),
        "Time that a compacted topic keeps a tombstone (a record with a null value), in milliseconds. A consumer "
        "that is offline for longer can miss the deletion, and such a replica copies the whole partition again.",
    )
    min_compaction_lag_ms: int = setting(
        0, milliseconds(0), "Minimum age of a record before compaction can remove it, in milliseconds."
    )
    max_compaction_lag_ms: int = setting(
        INT64_MAX,
        milliseconds(1),
        "Age of an uncompacted record at which compaction starts regardless of the dirty ratio, in milliseconds.",
    )
    min_cleanable_dirty_ratio: float = setting(
        0.5, number(0, 1), "Fraction of the log that must be uncompacted before compaction starts."
    )
    flush_messages: int = setting(
        1,
        _flush_messages,
        "Number of records after which the log is flushed to disk (fsync). With 1, every write is flushed before it "
        "is acknowledged. With a higher value, a power failure of all replicas can lose the records since the last "
        "flush. -1 means no limit, and is stored as Kafka's 9223372036854775807. Transactions, offsets, "
        "acknowledgements and dead letters are always flushed.",
    )
    flush_ms: int = setting(
        INT64_MAX,
        milliseconds(0),
        "Maximum time between an append and the next flush to disk (fsync), in milliseconds. It has an effect only "
        "if `flush.messages` is not 1.",
    )
    compression_type: str = setting(
        "producer",
        one_of("producer", *STORED_CODECS, synonyms={"uncompressed": "none"}),
        "Compression codec of stored batches. `producer` keeps the codec that the producer chose, except that a Kafka "
        "client's batch of up to 3 KiB is stored uncompressed. `gzip` is stored as `zstd`, and `snappy` as `lz4`. "
        "With any codec, a small batch stays uncompressed unless compression saves a tenth of its size.",
    )
    message_timestamp_type: str = setting(
        "CreateTime",
        one_of("CreateTime", "LogAppendTime"),
        "Origin of record timestamps. `CreateTime` uses the producer's timestamp, and `LogAppendTime` uses the "
        "leader's clock.",
    )
    message_timestamp_after_max_ms: int = setting(
        3600 * 1000,
        milliseconds(0),
        "Maximum time by which a record's timestamp may be ahead of the leader's clock, in milliseconds. The leader "
        "rejects later timestamps, because they would delay retention. It does not apply with `LogAppendTime`.",
    )
    message_timestamp_before_max_ms: int = setting(
        INT64_MAX,
        milliseconds(0),
        "Maximum time by which a record's timestamp may be behind the leader's clock, in milliseconds. The leader "
        "rejects earlier timestamps. It does not apply with `LogAppendTime`.",
    )
    unclean_leader_election_enable: bool = setting(
        False,
        boolean,
        "Whether an out-of-sync replica can become the leader when no other replica is available. This can lose "
        "acknowledged records.",
    )
    partitioner: str = setting(
        "default",
        one_of(*PARTITIONERS),
        "How records are routed to partitions. `default` hashes the key and spreads records without a key round "
        "robin. `sticky` sends those in whole batches instead, and `hash` sends them all to one partition. "
        "`round_robin` ignores keys.",
    )
    partition_by: str = setting(
        "", text, "Column of a typed topic that is hashed to choose the partition, instead of the key column."
    )
    schema_validation: str = setting(
        "strict",
        one_of("strict", "lenient"),
        "What a typed topic does with a value from a Kafka client that does not fit its schema. `strict` rejects the "
        "record's batch. `lenient` stores the fields that fit, together with the original bytes and the reason.",
    )
    errors_deadletterqueue_group_enable: bool = setting(
        False, boolean, "Whether share groups may write their dead letters to this topic (KIP-1191)."
    )
    queue_enable: bool = setting(
        False,
        boolean,
        "Whether the topic is a queue. `rayqueue.Queue` sets it, and it cannot be changed. The leader of a queue "
        "deletes the records that the share group with the topic's name has finished. Retention and compaction do not "
        "apply.",
    )
    queue_max_size: int = setting(
        0,
        integer(0),
        "Number of waiting items at which a queue rejects further ones. 0 means no limit. It applies only to a queue.",
    )
    queue_expiration_ms: int = setting(
        -1,
        milliseconds(-1),
        "Time without any use after which a queue is deleted with its items and its dead letters, in milliseconds. "
        "-1 means never. It applies only to a queue. An unnamed queue is in use while it has an open handle.",
    )
    queue_format: str = setting(
        DEFAULT_ITEM_FORMAT,
        one_of(*ITEM_FORMATS),
        "Format in which a `Queue` without the argument `format` writes and reads the items: `pickle`, `json` or "
        "`bytes`. Once it has been set, it cannot be changed. It applies only to a queue and its dead letters.",
    )
    remote_storage_enable: bool = setting(
        False,
        boolean,
        "Whether committed records are copied to the cluster's `remote.storage.uri` as Parquet (KIP-405). The "
        "retention settings then apply to the store. A compacted topic or a queue cannot be tiered.",
    )
    remote_upload_interval_ms: int = setting(
        60_000,
        milliseconds(100),
        "Time within which a committed record of a tiered topic reaches the object store, in milliseconds.",
    )
    local_retention_ms: int = setting(
        SAME_AS_TOTAL,
        milliseconds(SAME_AS_TOTAL),
        "Age at which an uploaded segment of a tiered topic is deleted from the brokers' disks, in milliseconds. The "
        "age counts from its newest record or its last write, whichever is earlier. As with `retention.ms`, a record "
        "can stay a quarter longer. -2 means `retention.ms`, or a week if that is not set. -1 means no limit.",
    )
    local_retention_bytes: int = setting(
        SAME_AS_TOTAL,
        byte_size(SAME_AS_TOTAL),
        "Size of a tiered partition on a broker's disk above which its oldest uploaded segments are deleted there, in "
        "bytes. -2 means `retention.bytes`, and -1 means no limit.",
    )
    remote_log_copy_disable: bool = setting(
        False,
        boolean,
        "Whether a tiered topic stops uploading (KIP-950). Its records in the store remain readable until they "
        "expire. New records stay on the brokers' disks until they exceed `retention.ms` or `retention.records`.",
    )
    remote_log_delete_on_disable: bool = setting(
        False,
        boolean,
        "Whether `remote.storage.enable` can be set to false, which deletes the topic's files in the store (KIP-950).",
    )
    file_delete_delay_ms: int = setting(
        60_000,
        milliseconds(0),
        "Time for which a merged or expired file of a tiered topic stays in the object store, in milliseconds. Local "
        "segments are deleted without a delay.",
    )
    iceberg_enable: bool = setting(
        False,
        boolean,
        "Whether the files of a tiered topic also appear as a read-only Iceberg table. The table is updated once in "
        "each `remote.upload.interval.ms`. Setting it to false drops the table and keeps the records.",
    )
    iceberg_snapshot_retention_ms: int = setting(
        3_600_000,
        milliseconds(0),
        "Time for which a replaced snapshot of the topic's Iceberg table and its files are kept, in milliseconds. It "
        "must exceed the duration of a query, and the longest pause of an incremental or streaming reader. Every "
        "commit rewrites the list of snapshots, so a table with 10,000 of them is updated at most every 20 seconds.",
    )
    compression_gzip_level: int = _without_effect(-1, _gzip_level, _DEFAULT_LEVEL)
    compression_lz4_level: int = _without_effect(9, integer(1, 17), _DEFAULT_LEVEL)
    compression_zstd_level: int = _without_effect(3, integer(-131_072, 22), _DEFAULT_LEVEL)
    follower_replication_throttled_replicas: str = _without_effect("", _throttled_replicas, _NO_THROTTLES)
    leader_replication_throttled_replicas: str = _without_effect("", _throttled_replicas, _NO_THROTTLES)
    index_interval_bytes: int = _without_effect(4096, byte_size(0, INT32_MAX), _FULL_INDEX)
    segment_index_bytes: int = _without_effect(10 << 20, byte_size(4, INT32_MAX), _FULL_INDEX)
    segment_jitter_ms: int = _without_effect(0, milliseconds(0), "only `segment.ms` limits the age of a segment")
    preallocate: bool = _without_effect(False, boolean, "a segment takes disk space as it grows")

    @property
    def compacted(self) -> bool:
        """Whether compaction applies to the topic."""
        return "compact" in self.cleanup_policy and not self.queue_enable

    @property
    def deleted(self) -> bool:
        """Whether the retention limits apply to the topic."""
        return "delete" in self.cleanup_policy and not self.queue_enable

    @property
    def is_uploading(self) -> bool:
        """Whether new records go to an object store, after which they can leave the disks."""
        return self.remote_storage_enable and not self.remote_log_copy_disable

    @property
    def total_retention(self) -> RetentionLimits:
        """The limits at which records are deleted."""
        if not self.deleted:
            return RetentionLimits(-1, -1, -1)
        return RetentionLimits(self.retention_ms, self.retention_bytes, self.retention_records)

    @property
    def local_retention(self) -> RetentionLimits:
        """The limits at which records leave the brokers' disks. In a tiered topic, they apply to uploaded records."""
        total = self.total_retention
        if not self.remote_storage_enable:
            return total
        ms = total.ms if self.local_retention_ms == SAME_AS_TOTAL else self.local_retention_ms
        size = total.bytes if self.local_retention_bytes == SAME_AS_TOTAL else self.local_retention_bytes
        return RetentionLimits(ms, size, total.records, "local.")

    @classmethod
    def parse_known(cls, configs: Mapping[str, str]) -> TopicConfig:
        """Parses the settings that a cluster has described. It skips those that only a newer release has."""
        return cls.parse({name: value for name, value in configs.items() if name in cls.settings()})

    @classmethod
    def parse(cls, given: Mapping[str, Any]) -> TopicConfig:
        """Validates the settings and adds the defaults.

        Raises:
            ConfigError: A name is unknown, a value is invalid, or two settings contradict each other.
        """
        config = cls(**cls.normalize(given))
        if config.min_compaction_lag_ms > config.max_compaction_lag_ms:
            raise ConfigError(
                f"min.compaction.lag.ms ({config.min_compaction_lag_ms}) must not exceed max.compaction.lag.ms "
                f"({config.max_compaction_lag_ms})."
            )
        if config.remote_storage_enable and (config.compacted or config.queue_enable):
            raise ConfigError(
                "remote.storage.enable cannot be set on a compacted topic or a queue. Use cleanup.policy=delete."
            )
        if config.iceberg_enable and not config.remote_storage_enable:
            raise ConfigError(
                "iceberg.enable requires remote.storage.enable, because the table consists of the tiered files. Set "
                "both to true, or set iceberg.enable to false."
            )
        if config.partition_by and config.partitioner not in BY_HASH:
            raise ConfigError(
                f"partition.by requires a hashing partitioner, but partitioner is {config.partitioner!r}. Omit one "
                "of the two settings."
            )
        return config

    @classmethod
    def to_texts(cls, given: Mapping[str, Any]) -> dict[str, str]:
        """Validates each given setting, and returns canonical text by dotted name, as in the metadata log."""
        values = cls.normalize(given)
        if len(values) < len(given):
            names = [cls.lookup(key).name for key in given]
            raise ConfigError(f"The setting {max(names, key=names.count)!r} is given twice. Remove one of them.")
        return {attribute.replace("_", "."): to_text(value) for attribute, value in values.items()}
