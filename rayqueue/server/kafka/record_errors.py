"""Finds the records that are to blame for the rejection of a produced batch (KIP-467).

A client reports the named records as invalid, and the others as failed because of a different record, so that the
application can send those again. The search runs only after a rejection, so it costs a valid batch nothing. It never
names a valid record. An invalid record that it leaves out is named when the application sends it again.
"""

# Decision: The validator only rejects a batch. A thread then converts it again to name the invalid records (KIP-467).
# Reason: The validator sees only counts and extremes, which keeps valid batches fast and serves native producers too.
# Cost: A rejected batch is parsed again. The search can omit invalid records of a huge batch, but never names a valid
#   one.

from __future__ import annotations

import logging

import numpy as np
import pyarrow as pa

from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format import codec
from rayqueue.common.format.codec import plain
from rayqueue.common.format.codec.types import KafkaBatch
from rayqueue.common.format.ipc import Bytes
from rayqueue.common.format.log.batches import int64_values
from rayqueue.common.format.log.record_rules import accepted_timestamps
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA
from rayqueue.common.protocol.kafka import records
from rayqueue.common.protocol.kafka.apis import error_code
from rayqueue.common.protocol.kafka.codec import MAX_ELEMENTS, Message
from rayqueue.common.protocol.kafka.json_records import MISSING_KEY, InvalidJsonRecord, JsonCodec
from rayqueue.errors import InvalidRecord, InvalidTimestamp, RecordTooLarge

log = logging.getLogger(__name__)

# The limit for the messages of all records in one response. Clients show the batch's message for the later records.
MAX_MESSAGE_CHARACTERS = 1 << 20
_HEADER_KEY = "The key of a record header is not valid UTF-8."


class RecordErrors:
    """Describes the rejected batches of one request. It can be slow, so it must not run on the event loop.

    The response names `MAX_ELEMENTS` records in total, and after that one record of each batch.
    """

    def __init__(self, now_ms: int, is_for_librdkafka: bool) -> None:
        self._is_for_librdkafka = is_for_librdkafka
        self._now_ms = now_ms
        self._records_left = MAX_ELEMENTS
        self._characters_left = MAX_MESSAGE_CHARACTERS

    def describe(
        self, batch: KafkaBatch, max_bytes: int, schema: LogSchema, config: TopicConfig, error: InvalidRecord
    ) -> Message:
        """Returns the fields for the response of a batch. It returns none if the fault is in the batch as a whole.

        Args:
            batch: The rejected batch.
            max_bytes: The limit for its size after decompression.
            schema: The topic's current schema.
            config: The topic's settings.
            error: The reason for the rejection, which describes only the first problem.
        """
        limit = max(1, self._records_left)
        try:
            data = records.decompress(batch, max_bytes)
            reasons, late_or_early = self._find(batch, data, schema, config, error, limit)
        except (InvalidRecord, RecordTooLarge) as failure:
            log.debug("Failed to find the invalid records of a batch: %s", failure)
            reasons = {}
            late_or_early = {}
        if isinstance(error, InvalidJsonRecord):
            reasons[error.index] = str(error)  # This message also shows the value.
        # As in Kafka, a record has one reason, and an invalid timestamp determines the code of the batch.
        code = InvalidTimestamp.code if late_or_early.keys() - reasons.keys() else InvalidRecord.code
        found = sorted((late_or_early | reasons).items())[:limit]  # librdkafka requires ascending positions.
        if not found:
            return {}
        self._records_left -= len(found)
        entries = []
        for position, reason in found:
            self._characters_left -= len(reason)
            message = reason if self._characters_left >= 0 else None
            entries.append({"batch_index": position, "batch_index_error_message": message})
        if self._is_for_librdkafka and len(entries) == 1 and batch.record_count > 1:
            entries *= 2  # librdkafka gives the batch's error to all records unless the list has at least two entries.
        summary = f"The batch has invalid records. The first is record {found[0][0]}. {found[0][1]}"
        return {"error_code": error_code(code), "error_message": summary, "record_errors": entries}

    def _find(
        self, batch: KafkaBatch, data: Bytes, schema: LogSchema, config: TopicConfig, error: InvalidRecord, limit: int
    ) -> tuple[dict[int, str], dict[int, str]]:
        """Returns the reasons by position, first for the invalid contents and then for the invalid timestamps."""
        uses_append_time = config.message_timestamp_type == "LogAppendTime"
        try:
            converted = codec.from_kafka(data, batch.record_count, batch.base_timestamp, self._now_ms, uses_append_time)
        except InvalidRecord:
            positions = plain.find_invalid_header_keys(data, min(batch.record_count, MAX_ELEMENTS))
            return dict.fromkeys(positions, _HEADER_KEY), {}
        rows = pa.ipc.read_record_batch(converted.message, DEFAULT_SCHEMA)

        reasons: dict[int, str] = {}
        if isinstance(error, InvalidJsonRecord) and config.schema_validation != "lenient":
            reasons = schema.conversion(JsonCodec).find_misfits(rows)
        if config.compacted:
            missing = [position for position, key in enumerate(rows.column("key").to_pylist()) if key is None]
            reasons |= dict.fromkeys(missing[:limit], MISSING_KEY)

        earliest, latest = accepted_timestamps(config, self._now_ms)
        times = int64_values(rows.column("timestamp"))
        late_or_early = {}
        for position in np.flatnonzero((times < earliest) | (times > latest))[:limit].tolist():
            late_or_early[position] = (
                f"The timestamp {times[position]} is not between {earliest} and {latest}. Correct it, or check the "
                "topic's message.timestamp.before.max.ms and message.timestamp.after.max.ms."
            )
        return reasons, late_or_early
