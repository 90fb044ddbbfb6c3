"""The rules that the settings of a topic impose on the keys, the timestamps and the rescued values of its records.

The leader rejects a whole batch for one record that breaks them. Producers therefore apply them first.
"""

from __future__ import annotations

import pyarrow as pa

from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.batch_header import HAS_RESCUED
from rayqueue.common.format.log.batches import int64_values
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schemas import MAX_TIMESTAMP_MS, MIN_TIMESTAMP_MS
from rayqueue.errors import InvalidRecord, InvalidTimestamp, SchemaMismatch


def check_records(config: TopicConfig, now_ms: int, schema: LogSchema, records: pa.RecordBatch) -> None:
    """Calls `check_summary` for records in their stored form. `now_ms` is the time on the producer's clock."""
    if records.num_rows:
        null_keys = schema.record_keys(records).null_count if config.compacted else 0
        timestamps = int64_values(records.column(schema.names.timestamp))
        low, high = timestamps.item(timestamps.argmin()), timestamps.item(timestamps.argmax())  # `min` is slower.
        check_summary(config, now_ms, schema.attributes_of(records), records.num_rows, null_keys, low, high, "producer")


def check_summary(
    config: TopicConfig,
    now_ms: int,
    attributes: int,
    rows: int,
    null_keys: int,
    low: int,
    high: int,
    clock_owner: str = "broker",
) -> None:
    """Checks a batch whose timestamps are between `low` and `high`. Raises `InvalidRecord` or `SchemaMismatch`."""
    _check_timestamps(low, high, config, now_ms, clock_owner)
    if null_keys and "compact" in config.cleanup_policy:
        subject = "The record has" if rows == 1 else f"{null_keys} of {rows} records have"
        raise InvalidRecord(
            f"{subject} no key, but the topic is compacted (cleanup.policy={config.cleanup_policy}). Give every record "
            "a key."
        )
    if attributes & HAS_RESCUED and config.schema_validation != "lenient":
        raise SchemaMismatch(
            "The batch has rescued records, which do not fit the schema. Remove them, or set the topic's "
            "schema.validation to lenient."
        )


def accepted_timestamps(config: TopicConfig, now_ms: int) -> tuple[int, int]:
    """Returns the smallest and the largest timestamp that `_check_timestamps` accepts."""
    if config.message_timestamp_type != "CreateTime":
        return MIN_TIMESTAMP_MS, MAX_TIMESTAMP_MS
    earliest = max(MIN_TIMESTAMP_MS, now_ms - config.message_timestamp_before_max_ms)
    return earliest, min(MAX_TIMESTAMP_MS, now_ms + config.message_timestamp_after_max_ms)


def _check_timestamps(low: int, high: int, config: TopicConfig, now_ms: int, clock_owner: str) -> None:
    """Checks the smallest and the largest timestamp of a batch."""
    if low < MIN_TIMESTAMP_MS or high > MAX_TIMESTAMP_MS:
        raise InvalidTimestamp(
            f"Timestamps must be between {MIN_TIMESTAMP_MS} and {MAX_TIMESTAMP_MS} ms, not {low} to {high}."
        )
    if config.message_timestamp_type != "CreateTime":
        return
    if high - now_ms > config.message_timestamp_after_max_ms:
        raise InvalidTimestamp(
            f"The timestamp {high} is {high - now_ms} ms ahead of the {clock_owner}'s clock. Correct the timestamp, "
            f"or raise the topic's message.timestamp.after.max.ms ({config.message_timestamp_after_max_ms})."
        )
    if now_ms - low > config.message_timestamp_before_max_ms:
        raise InvalidTimestamp(
            f"The timestamp {low} is {now_ms - low} ms behind the {clock_owner}'s clock. Correct the timestamp, or "
            f"raise the topic's message.timestamp.before.max.ms ({config.message_timestamp_before_max_ms})."
        )
