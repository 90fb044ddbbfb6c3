"""The fast path for the common form of Kafka's Produce request.

The general path in `produce` spends most of the time for a small request on dicts, generators and futures. Here the
extension decodes the request and encodes the response. The batches pass the same `Partition.check_write`, converter,
validator and `Leader.append`.

The fast path changes nothing until every batch of a request has been validated. It declines a request as soon as any
part is unusual or invalid, and the general path then handles all of it. The only errors that it reports are those of
the leader, such as a gap in the sequence numbers. Without the extension, it declines every request.
"""

# Decision: The extension decodes a common Produce request and encodes its response. It declines everything else before
#   any state has changed. The native protocol has no such path.
# Reason: The fast path alone saves a fifth of the server's CPU time for a single small request, and over a third for
#   pipelined ones. Every change of state stays in `Leader.append`, so the simulator still covers it. Native requests
#   are already decoded and checked by compiled code. A prototype that skipped their dispatch and the encoding of their
#   responses saved only 4% to 11% of the server's time, and the client takes most of a round trip.
# Cost: The two paths share their checks, but each decodes requests and encodes responses itself. Transactional
#   producers use the general path.

from __future__ import annotations

import time
from dataclasses import dataclass
from functools import partial

from rayqueue.common.format import codec
from rayqueue.common.format.codec.types import KafkaBatch, ProduceOutcome, ProduceRequest
from rayqueue.common.protocol.kafka import apis, conversion
from rayqueue.common.protocol.kafka.apis import error_code
from rayqueue.common.protocol.replica import ProduceResult
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Caller
from rayqueue.errors import RayQueueError, from_code
from rayqueue.server.kafka import produce
from rayqueue.server.kafka.partitions import LocalPartitions
from rayqueue.server.kafka.server import ELEMENT_BYTES, KafkaServer, KafkaSession, PendingResponse
from rayqueue.server.network.connection import ServerConnection
from rayqueue.server.network.quotas import to_throttle_ms
from rayqueue.server.network.turns import HANDLER_BYTES
from rayqueue.server.replication.partition import Partition
from rayqueue.server.replication.pending_appends import AppendOrigin
from rayqueue.server.replication.replica_manager import BATCHES_PER_STEP, MAX_INLINE_VALIDATION_BYTES, ValidatedAppend


@dataclass(slots=True)
class _AcceptedRequest:
    """A request whose batches have been passed to their partitions.

    Attributes:
        partitions: The partition of each batch.
        memory_bytes: The memory that is charged to the connection until the request has been answered.
    """

    request: ProduceRequest
    response: PendingResponse
    partitions: list[Partition]
    memory_bytes: int
    results: list[ProduceResult]


class FastProduce:
    """Handles the produce requests of a replica actor that need no thread and no transaction."""

    def __init__(self, server: KafkaServer, partitions: LocalPartitions) -> None:
        self._partitions = partitions
        self._manager = partitions.manager
        self._context = partitions.manager.context
        self._completed: dict[KafkaSession, list[_AcceptedRequest]] = {}
        server.fast_paths[apis.PRODUCE.key] = self._handle

    def _handle(self, session: KafkaSession, frame: memoryview) -> bool:
        """Starts appending the batches of a request. Returns False if the general path must handle it."""
        if len(frame) > produce.MAX_INLINE_REQUEST_BYTES:
            return False
        request = codec.read_produce_request(frame, BATCHES_PER_STEP)
        if request is None:
            return False
        connection = session.connection
        started_s = time.perf_counter()
        now_ms = self._context.wall_ms()
        appends: list[ValidatedAppend] = []
        partitions: list[Partition] = []
        converted_bytes = 0
        for topic, index, batch in request.batches:
            try:
                append = self._validate(connection.peer.caller, topic, index, batch, now_ms, len(request.batches))
            except RayQueueError:  # The general path reports the error.
                return False
            # The columns of a batch depend on those of the batch before it, which must therefore be queued already.
            if append is None or append.partition in partitions:
                return False
            converted_bytes += append.validated.decompressed_size
            if converted_bytes > MAX_INLINE_VALIDATION_BYTES:
                return False
            appends.append(append)
            partitions.append(append.partition)

        if connection.throttle.quotas is not None:
            connection.throttle.record_produced(len(frame))
        memory_bytes = converted_bytes + len(appends) * ELEMENT_BYTES + HANDLER_BYTES
        connection.charges.hold(memory_bytes)
        connection.request_started()
        response = session.expect_response(apis.PRODUCE, started_s)
        accepted = _AcceptedRequest(request, response, partitions, memory_bytes, [])
        on_complete = partial(self._request_completed, session, accepted)
        delayed = self._manager.append_validated(connection, appends, request.acks, request.timeout_ms, on_complete)
        accepted.results = delayed.results
        request.batches.clear()  # They refer to the frame, whose memory the connection reuses.
        return True

    def _validate(
        self,
        caller: Caller | None,
        key: str | bytes,
        index: int,
        source: KafkaBatch,
        now_ms: int,
        batches_in_request: int,
    ) -> ValidatedAppend | None:
        """Converts and validates the batch for one partition. Returns None if the general path must do that.

        Raises:
            RayQueueError: The partition has another leader or rejects clients, or the batch is invalid.
        """
        # The general path authorizes the first request of a user for a topic, and audits a denial.
        if caller is not None and not caller.has_used(Operation.WRITE, ResourceType.TOPIC, key):
            return None
        topic, partition = self._partitions.leader(key, index)
        if caller is not None and not caller.has_used(Operation.WRITE, ResourceType.TOPIC, topic.topic_id):
            return None  # The name now belongs to another topic.
        partition.check_write(AppendOrigin.CONVERTER)
        schema = partition.topic.schemas.current
        produced = conversion.from_kafka_inline(source, schema, partition.config, now_ms, batches_in_request)
        if produced is None:
            return None
        batch = produce.describe_batch(partition, source, schema, produced)
        columns = partition.optional_columns(batch, len(produced.message)) if schema.typed else 0
        validated = partition.topic.validator.validate(
            batch, produced.message, partition.config, now_ms, columns, is_from_converter=True
        )
        return ValidatedAppend(partition, batch, validated)

    # Responding

    def _request_completed(self, session: KafkaSession, accepted: _AcceptedRequest) -> None:
        self._completed.setdefault(session, []).append(accepted)
        self._context.defer(self._context.responses, self._respond_to_sessions)

    def _respond_to_sessions(self) -> None:
        completed, self._completed = self._completed, {}
        for session, requests in completed.items():
            connection = session.connection
            connection.scheduler.run(connection.share, partial(self._respond, session, requests))

    def _respond(self, session: KafkaSession, requests: list[_AcceptedRequest]) -> None:
        """Sends the responses to requests of one connection with one write."""
        connection = session.connection
        memory_bytes = 0
        throttle_ms = 0
        try:
            if connection.throttle.quotas is not None:
                throttle_ms = to_throttle_ms(connection.throttle.delay_s(apis.PRODUCE.key))
            for accepted in requests:
                outcomes = _report_results(connection, accepted)
                accepted.response.frame = accepted.request.write_response(outcomes, throttle_ms)
            session.send_responses()
        except Exception as error:
            session.fail(apis.PRODUCE, error)
        for accepted in requests:
            memory_bytes += accepted.memory_bytes
            connection.request_finished()
        connection.charges.release(memory_bytes)


def _report_results(connection: ServerConnection, accepted: _AcceptedRequest) -> list[ProduceOutcome]:
    """Returns the entries of the response, and counts the errors among them."""
    outcomes = []
    for partition, result in zip(accepted.partitions, accepted.results, strict=True):
        if result.error:
            error = from_code(result.error, result.message)
            connection.count_rejection(partition.topic.name, error)
            outcomes.append(ProduceOutcome(-1, -1, -1, error_code(error.code), str(error)))
        else:
            log_start_offset = -1 if partition.log is None else partition.log_start_offset
            outcomes.append(ProduceOutcome(result.base_offset, result.timestamp, log_start_offset))
    return outcomes
