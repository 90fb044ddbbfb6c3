"""Kafka's Produce API. Each Kafka batch becomes one Arrow batch in the log, with the producer's id, epoch and sequence.

The converted batches go through `ReplicaManager.append` like those of a native producer. This is the general path.
It handles the requests that `fast_produce` declines, and it defines the correct result for all others.
"""

# Decision: Unless the topic names a codec, a Kafka batch whose Arrow message has at most 3 KiB is stored uncompressed.
#   The event loop decompresses it. For an untyped topic that is not compacted, the loop also decompresses and
#   compresses up to 128 KiB of a request. Everything else goes to a thread.
# Reason: Arrow compresses each of a message's ten or more buffers separately. For two JSON records, that made the
#   request more than twice as expensive, and the message 4% larger with lz4 or 9% smaller with zstd.
# Cost: A batch near the limit takes up to about twice the space, or more if it is very repetitive.

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass
from functools import partial

from rayqueue.common.config.names import MAX_TRANSACTIONAL_ID_CHARACTERS
from rayqueue.common.format import codec
from rayqueue.common.format.batch_header import NO_PRODUCER
from rayqueue.common.format.codec.types import MAX_ITEMS_PER_BATCH, KafkaBatch
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.metadata.state import Topic
from rayqueue.common.network.framing import Buffer
from rayqueue.common.protocol.api import MAX_SHORT_LIST
from rayqueue.common.protocol.kafka import apis, conversion, records
from rayqueue.common.protocol.kafka.apis import InvalidRequiredAcks
from rayqueue.common.protocol.kafka.codec import Message
from rayqueue.common.protocol.kafka.conversion import ProducedBatch
from rayqueue.common.protocol.replica import MAX_DECOMPRESSED_REQUEST_BYTES, ProduceBatch
from rayqueue.common.security.acls import Operation
from rayqueue.common.security.quotas import QuotaType
from rayqueue.errors import (
    InvalidProducerIdMapping,
    InvalidRecord,
    InvalidTransactionState,
    RayQueueError,
    RequestTimeout,
    TransactionAbortable,
    TransactionalIdAuthorizationFailed,
    from_code,
)
from rayqueue.server.kafka.partitions import LocalPartitions, topic_key
from rayqueue.server.kafka.record_errors import RecordErrors
from rayqueue.server.kafka.server import KafkaRequest, KafkaServer, error_fields
from rayqueue.server.network.scheduler import ITEMS_PER_STEP, in_steps
from rayqueue.server.replication.partition import Partition
from rayqueue.server.replication.partition_state import NO_EPOCH
from rayqueue.server.replication.pending_appends import AppendOrigin

# The time and the memory for converting one request are limited, in units of uncompressed bytes.
MAX_WORK_BYTES = MAX_DECOMPRESSED_REQUEST_BYTES
WORK_BYTES_PER_ITEM = MAX_WORK_BYTES // MAX_ITEMS_PER_BATCH
# Finding the values that do not fit the schema of a lenient topic can take this many times as long as a conversion.
RESCUE_WORK_FACTOR = 8
# The loop converts a request of this size itself, because a thread switch would cost more than the work.
MAX_INLINE_REQUEST_BYTES = 256 << 10 if codec.NAME == "compiled" else 8 << 10

NAMES_RECORDS = 8  # The first version with `record_errors` (KIP-467).
# The first versions with these features of KIP-890.
REPORTS_ABORTABLE = 11
ADDS_PARTITIONS = 12


@dataclass(slots=True)
class _Append:
    """One batch on its way from the request to the log.

    Attributes:
        response: The partition's entry in the response.
        invalid: The error of the batch, if some of its records may be to blame.
    """

    topic: Topic
    partition: Partition
    source: KafkaBatch
    response: Message
    request: KafkaRequest
    rescued_records: int = 0
    invalid: InvalidRecord | None = None

    def fail(self, error: RayQueueError) -> None:
        """Sets and counts the error of the batch. Any thread may call it."""
        is_outside_transaction = self.source.is_transactional and isinstance(error, InvalidTransactionState)
        if is_outside_transaction and self.request.version >= REPORTS_ABORTABLE:
            error = TransactionAbortable(str(error))
        if isinstance(error, InvalidRecord):
            # The traceback and the context would keep the parsed records in memory.
            self.invalid = error.with_traceback(None)
            error.__context__ = None
        self.response.update(error_fields(error))
        self.request.connection.count_rejection(self.topic.name, error)


# A batch that has been converted, with the arguments for `ReplicaManager.append`.
_Converted = tuple[_Append, ProduceBatch, Buffer]


class ProduceApi:
    """Handles the produce requests of a replica actor."""

    def __init__(self, server: KafkaServer, partitions: LocalPartitions) -> None:
        self._partitions = partitions
        self._context = partitions.manager.context
        server.register(apis.PRODUCE, self._produce, pipelined=True)
        server.actor.server.quotas.metered[apis.PRODUCE.key] = QuotaType.PRODUCE

    def _produce(self, request: KafkaRequest) -> Awaitable[Message | None]:
        """Starts appending the batches of a request, and returns its response."""
        request.connection.throttle.record_produced(request.size)
        entries = []
        for topic in request.body["topic_data"]:
            key = topic_key(topic)
            topic["partition_responses"] = []
            entries += [(topic, key, entry) for entry in topic.pop("partition_data")]
        appends: list[_Append] = []
        if len(entries) <= ITEMS_PER_STEP and request.size <= MAX_INLINE_REQUEST_BYTES:
            for topic, key, entry in entries:
                topic["partition_responses"].append(self._accept(request, key, entry, appends))
            entries = []
            if (converted := self._convert_inline(appends)) is not None:
                return self._append(request, appends, converted, AppendOrigin.CONVERTER)
        request.connection.pause_reading()  # The next request must not overtake this one.
        return self._convert_on_pool(request, entries, appends)

    def _accept(self, request: KafkaRequest, key: str | bytes, entry: Message, appends: list[_Append]) -> Message:
        """Adds the batch for one partition to `appends` unless it has already failed, and returns its response."""
        response = {"index": entry["index"], "base_offset": -1}
        try:
            if request.body["acks"] not in (-1, 0, 1):
                raise InvalidRequiredAcks(f"acks must be -1, 0 or 1, not {request.body['acks']}.")
            self._partitions.authorize(request.connection.peer.caller, Operation.WRITE, key)
            batch = records.read_batch(entry["records"] or memoryview(b""))
            if batch.is_transactional:
                _check_transactional_id(request.body["transactional_id"])
            topic, partition = self._partitions.leader(key, entry["index"])
            appends.append(_Append(topic, partition, batch, response, request))
        except RayQueueError as error:
            response.update(error_fields(error))
            request.connection.count_rejection(self._partitions.topic_name(key), error)
        return response

    # Converting

    def _convert_inline(self, appends: list[_Append]) -> list[_Converted] | None:
        """Converts the batches of a small request. Returns None if one of them is invalid or needs more work."""
        now_ms = self._context.wall_ms()
        converted = []
        for append in appends:
            schema = append.partition.topic.schemas.current
            try:
                produced = conversion.from_kafka_inline(
                    append.source, schema, append.partition.config, now_ms, len(appends)
                )
            except RayQueueError:  # `_convert_all` reports the error.
                return None
            if produced is None:
                return None
            converted.append(_describe(append, schema, produced))
        return converted

    async def _convert_on_pool(
        self, request: KafkaRequest, entries: list[tuple[Message, str | bytes, Message]], appends: list[_Append]
    ) -> Message | None:
        """Accepts the remaining entries of a request, and converts and appends all of its batches."""
        context = self._context
        try:
            async for topic, key, entry in in_steps(entries):
                topic["partition_responses"].append(self._accept(request, key, entry, appends))
            converted = await context.loop.run_in_executor(context.conversion_pool, self._convert_all, appends)
            # `from_kafka` can use `JsonCodec` for a typed topic, whose results need the full validation.
            origin = AppendOrigin.CLIENT if any(append.topic.typed for append in appends) else AppendOrigin.CONVERTER
            appending = self._append(request, appends, converted, origin)
        finally:
            request.connection.resume_reading()
        return await appending

    def _convert_all(self, appends: list[_Append]) -> list[_Converted]:
        """Converts the batches to Arrow, and sets the error of those that are invalid. Any thread may call it.

        Each batch has separate limits. The batches after the first `MAX_WORK_BYTES` fail with a retriable error. So do
        the batches beyond the number that a native request may have.
        """
        now_ms = self._context.wall_ms()
        batch_limit = self._batch_limit
        converted: list[_Converted] = []
        work = 0
        for append in appends:
            if work >= MAX_WORK_BYTES or len(converted) >= MAX_SHORT_LIST:
                append.fail(RequestTimeout("The request was too large for this batch. Send it again."))
                continue
            cost = batch_limit  # A batch that cannot be parsed may have caused this much work.
            try:
                data = records.decompress(append.source, batch_limit)
                schema = append.partition.topic.schemas.current
                produced = conversion.from_kafka(append.source, data, schema, append.partition.config, now_ms)
                cost = len(data) + WORK_BYTES_PER_ITEM * produced.records.item_count
                cost *= RESCUE_WORK_FACTOR if produced.records.rescued_count else 1
                cost = max(cost, len(produced.message), len(produced.records.message))
                converted.append(_describe(append, schema, produced))
            except RayQueueError as error:
                append.fail(error)
            work += cost
        return converted

    # Appending

    def _append(
        self, request: KafkaRequest, appends: list[_Append], converted: list[_Converted], origin: AppendOrigin
    ) -> asyncio.Future[Message | None]:
        future: asyncio.Future[Message | None] = self._context.loop.create_future()
        if not converted:
            self._finish(request, appends, future)
            return future

        def respond() -> None:
            for (append, _, _), result in zip(converted, delayed.results, strict=True):
                if result.error:
                    append.fail(from_code(result.error, result.message))
                    continue
                append.partition.topic.traffic.records_rescued += append.rescued_records
                log = append.partition.log
                append.response["base_offset"] = result.base_offset
                append.response["log_append_time"] = result.timestamp
                append.response["log_start_offset"] = -1 if log is None else append.partition.log_start_offset
            self._finish(request, appends, future)

        charges = request.connection.charges
        size = sum(len(data) for _, _, data in converted)
        charges.hold(size)
        within_size_limit = {at for at, (append, _, _) in enumerate(converted) if _fits_when_compressed(append)}
        delayed = self._partitions.manager.append(
            request.connection,
            [batch for _, batch, _ in converted],
            [data for _, _, data in converted],
            request.body["acks"],
            request.body["timeout"],
            partial(self._context.defer, self._context.responses, respond),
            origin=origin,
            on_written=partial(charges.release, size),
            within_size_limit=within_size_limit,
        )
        return future

    # Responding

    def _finish(self, request: KafkaRequest, appends: list[_Append], future: asyncio.Future[Message | None]) -> None:
        """Sets the response. If a batch was invalid, a thread first finds the records that are to blame."""
        invalid = [append for append in appends if append.invalid is not None]
        if not invalid or request.version < NAMES_RECORDS or request.body["acks"] == 0:
            _complete(request, future)
            return

        def respond(search: asyncio.Future[None]) -> None:
            request.connection.resume_reading()
            if search.cancelled() or future.cancelled():
                future.cancel()
            elif (error := search.exception()) is not None:
                future.set_exception(error)
            else:
                _complete(request, future)

        request.connection.pause_reading()  # One client must not fill the pool's queue.
        context = self._context
        context.loop.run_in_executor(context.conversion_pool, self._name_records, invalid).add_done_callback(respond)

    def _name_records(self, appends: list[_Append]) -> None:
        """Adds the invalid records to the responses. `_convert_all` has limited the total size of these batches."""
        errors = RecordErrors(self._context.wall_ms(), appends[0].request.is_from_librdkafka)
        for append in appends:
            assert append.invalid is not None
            schema = append.partition.topic.schemas.current
            config = append.partition.config
            append.response |= errors.describe(append.source, self._batch_limit, schema, config, append.invalid)

    @property
    def _batch_limit(self) -> int:
        """The maximum size of a batch after decompression, in bytes."""
        return min(MAX_WORK_BYTES, self._context.config.socket_request_max_bytes)


def _check_transactional_id(transactional_id: str | None) -> None:
    """Rejects an id that no coordinator can know, so that the leader sends only valid requests to the coordinator."""
    if transactional_id is None:
        raise TransactionalIdAuthorizationFailed("A request with a transactional batch must have a transactional id.")
    if not 0 < len(transactional_id) <= MAX_TRANSACTIONAL_ID_CHARACTERS:
        raise InvalidProducerIdMapping(f"A transactional id has 1 to {MAX_TRANSACTIONAL_ID_CHARACTERS} characters.")


def _fits_when_compressed(append: _Append) -> bool:
    """Returns whether Kafka would accept a batch, to which it applies `max.message.bytes` after compression.

    A queue limits each item, which must fit into its dead-letter topic. A typed topic limits each row.
    """
    config = append.partition.config
    if "none" in (append.source.codec, config.compression_type) or config.queue_enable or append.topic.typed:
        return False
    return records.length_of(append.source) <= config.max_message_bytes


def _describe(append: _Append, schema: LogSchema, produced: ProducedBatch) -> _Converted:
    """Returns the arguments with which a converted batch is appended."""
    append.rescued_records = produced.records.rescued_count
    batch = describe_batch(append.partition, append.source, schema, produced)
    if append.source.is_transactional:
        batch.transactional_id = append.request.body["transactional_id"]
        batch.adds_partition = append.request.version >= ADDS_PARTITIONS
    return append, batch, produced.message


def describe_batch(
    partition: Partition, source: KafkaBatch, schema: LogSchema, produced: ProducedBatch
) -> ProduceBatch:
    """Returns the description that a native producer would send with a converted batch, outside a transaction."""
    return ProduceBatch(
        topic_id=partition.topic.topic_id,
        partition=partition.index,
        leader_epoch=NO_EPOCH,
        producer_id=source.producer_id,
        producer_epoch=source.producer_epoch,
        base_sequence=source.base_sequence,
        record_count=source.record_count,
        min_timestamp=produced.records.min_timestamp,
        max_timestamp=produced.records.max_timestamp,
        attributes=produced.attributes,
        crc=produced.crc,
        schema_version=schema.version,
        is_pipelined=source.producer_id != NO_PRODUCER,
    )


def _complete(request: KafkaRequest, future: asyncio.Future[Message | None]) -> None:
    """Sets the response. With `acks=0` there is none, and an error closes the connection, as in Kafka."""
    if future.cancelled():
        return
    topics = request.body["topic_data"]
    if request.body["acks"] != 0:
        future.set_result({"responses": topics})
        return
    errors = [one["error_message"] for topic in topics for one in topic["partition_responses"] if "error_code" in one]
    if errors:
        future.set_exception(RayQueueError(f"A produce request with acks=0 failed: {errors[0]}"))
    else:
        future.set_result(None)
