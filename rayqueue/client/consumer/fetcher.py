"""Fetches the records of a consumer's partitions.

The fetcher keeps one session with each replica actor that it reads from. It subscribes to partitions and grants credit,
and the server pushes committed batches until the credit is used up. On the server's host, the fetcher maps the segment
files instead, and receives only watermarks and small batches at the tail of the log.

One rule covers failovers, pauses and errors: a partition subscribes only after its buffered records have been returned,
and always at its position. Records are therefore neither skipped nor repeated, and an error is raised only after the
records that precede it.

The record path, which consists of `_on_response` and the methods under "Returning records", may run on the caller's
thread. It changes only state that `recover` can rebuild from the positions, and leaves all other work to `_update`.
"""

# Decision: After a failover, a pause or an error, the consumer first returns the records that it has buffered for the
#   partition. It then subscribes again at its position.
# Reason: This one rule replaces separate handling of overlapping fetches, parked subscriptions and errors that must
#   wait behind buffered records.
# Cost: Prefetching resumes one round trip later. `max.partition.fetch.bytes` is not a limit for each partition, because
#   the partitions of one connection share their credit.
#
# Decision: A consumer without the setting starts at the end of the log, as in Kafka. If its next record has been
#   deleted, it continues at the oldest record.
# Reason: A consumer that has fallen behind wants its records. Kafka's default also discards those that retention has
#   kept.
# Cost: An explicit `latest` differs from the default.

from __future__ import annotations

import itertools
import logging
import math
import os
import time
from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from rayqueue.client.consumer.completed_fetch import CompletedFetch, DecodedBatches, Deserializers, resolve_deserializer
from rayqueue.client.consumer.message import Message
from rayqueue.client.consumer.options import DEFAULT_OPTIONS, ConsumerOptions
from rayqueue.client.consumer.subscription_state import COMMITTED, SubscriptionState, TopicPartitionState
from rayqueue.client.conversion.tables import Decoding, PartitionRows, TableBuilder, TopicLayout
from rayqueue.client.decoding import SchemasNeeded
from rayqueue.client.network.client import Channel, NodeConnection
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import ScheduledTask
from rayqueue.config.clients import ConsumerConfig
from rayqueue.errors import (
    AuthenticationError,
    BrokerNotAvailable,
    ConfigError,
    CorruptRecord,
    LogTruncated,
    OffsetOutOfRange,
    ProtocolError,
    RayQueueError,
    RemoteStorageError,
    SchemaMismatch,
    StorageError,
    UndecodableValue,
    UnknownTopicOrPartition,
    from_code,
)
from rayqueue.format.ipc import CRC_RELEASES_GIL
from rayqueue.format.log.mapped import MappedLog
from rayqueue.format.log.pruning import ALL_COLUMNS, column_mask, mask_includes
from rayqueue.format.log.transactions import AbortedTransaction, AbortedTransactions
from rayqueue.net.addresses import is_local_directory, may_be_local_host
from rayqueue.net.framing import Buffer, negotiate_version
from rayqueue.protocol.api import MAX_LONG_LIST, MAX_SHORT_LIST, Empty
from rayqueue.protocol.controller import Endpoint, PartitionInfo, TopicInfo
from rayqueue.protocol.replica import (
    EARLIEST_TIMESTAMP,
    FETCH,
    LATEST_TIMESTAMP,
    LIST_OFFSETS,
    LOCATE_DATA,
    PING,
    VERIFY_BATCH,
    FetchPart,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    ListOffsetsRequest,
    MappedReads,
    OffsetQuery,
    OffsetResult,
    VerifyBatchRequest,
)

if TYPE_CHECKING:
    from rayqueue.client.decoding.decoder import TopicDecoder, TopicDecoders

log = logging.getLogger("rayqueue.consumer")

CHECK_INTERVAL_S = 1.0
# A partition returns to its leader for this long after a follower has failed it.
FOLLOWER_RETRY_S = 30.0
# An idle session refreshes the metadata after 1, 2, 4, ... checks, and at least this often.
MAX_IDLE_CHECKS = 32

DECODE_BYTES = 1 << 20  # The amount of one partition that is decoded at a time.
TABLE_BYTES = 8 << 20  # The approximate limit for one table.
MAX_DECODING_S = 0.05  # With `value.format`, a table ends after this time, because it blocks the client or its loop.

_SEEK_ADVICE = "Call seek(), or set auto.offset.reset."
_NO_MESSAGES: Iterator[Message] = iter(())


class FetchSessionHandler:
    """The subscriptions and the credit of one connection to a replica actor.

    Attributes:
        stream: The correlation id of the fetch stream, or 0 while the session is opening.
        data_directory: The broker's data directory if this process can map its files, or "".
        subscriptions: The subscribed partitions by subscription id.
        waiting: The partitions that subscribe when the session has opened.
        credit: The bytes that the server may still send. It is negative after a batch that exceeded the credit.
        buffered_bytes: The received bytes that the consumer has not begun to decode.
        idle_checks: The number of periodic checks since the last records or watermarks arrived.
        awaits_response: Whether the server has not responded since the previous periodic check.
        mapped_reads: The reads from the server's files that have not been reported to it yet, by topic id.
    """

    def __init__(self, connection: NodeConnection) -> None:
        self.connection = connection
        self.endpoint = connection.endpoint
        self.stream = 0
        self.data_directory = ""
        self.subscriptions: dict[int, TopicPartitionState] = {}
        self.waiting: set[TopicPartitionState] = set()
        self.to_add: list[FetchPartition] = []
        self.to_remove: list[int] = []
        self.credit = 0
        self.buffered_bytes = 0
        self.idle_checks = 0
        self.awaits_response = False
        self.mapped_reads: dict[bytes, MappedReads] = {}


class Fetcher:
    """Finds the position of each assigned partition, fetches from there, and returns the records in offset order.

    Args:
        metadata: The client's metadata cache.
        config: The consumer's settings.
        subscriptions: The assigned partitions.
        on_change: Called when records, a position or a watermark have arrived outside a poll.
        on_error: Called when `next_error` has a new error.
        run_in_background: Runs a function on another thread. With it, the fetcher verifies the checksums of mapped
            batches while the application works on the previous table.
        options: The consumer's internal arguments.

    Attributes:
        ready: The partitions that may have records to return, in round-robin order.
        prepared_count: The number of messages that `take_message` can return without decoding.
        taken_records: The number of records that have been returned, plus `prepared_count`.
        has_lost_results: Whether a partition was removed while its `has_new_results` was set.
        taken_bytes: The stored size of the batches from which records have been taken.
        decoders: The decoders for `value.format` and `key.format`, or None if both remain bytes.
        expected_columns: The columns that new subscriptions request, or None for all. They never change a result,
            because batches that lack a needed column are fetched again.
    """

    def __init__(
        self,
        metadata: ClusterMetadata,
        config: ConsumerConfig,
        subscriptions: SubscriptionState,
        on_change: Callable[[], None],
        on_error: Callable[[], None],
        run_in_background: Callable[[Callable[[], None]], None] | None = None,
        options: ConsumerOptions = DEFAULT_OPTIONS,
    ) -> None:
        self._metadata = metadata
        self._network = metadata.network
        self._scheduler = metadata.scheduler
        self._config = config
        self._out_of_range_reset = options.out_of_range_reset or config.auto_offset_reset
        self._on_deleted = options.on_deleted
        self._subscriptions = subscriptions
        self._on_change = on_change
        self._on_error = on_error
        self._run_in_background = run_in_background if config.check_crcs and CRC_RELEASES_GIL else None
        self._watermarks_only = options.watermarks_only
        self._tables_only = options.columns is not None
        self.expected_columns = options.columns
        self._deserializers = Deserializers(
            resolve_deserializer(config.key_deserializer, "key.deserializer"),
            resolve_deserializer(config.value_deserializer, "value.deserializer"),
        )
        self.decoders: TopicDecoders | None = None
        self._schema_lookup: ScheduledTask[None] | None = None
        if config.decodes:
            self.decode_values(config)

        self.ready: OrderedDict[TopicPartitionState, None] = OrderedDict()
        self.prepared_count = 0
        self.taken_records = self.taken_bytes = 0
        self.has_lost_results = False
        self._prepared = _NO_MESSAGES
        self._prepared_state: TopicPartitionState | None = None
        self._prepared_offsets: Sequence[int] = ()
        self._tables = TableBuilder()
        self._min_bytes_deadline = math.inf

        self._sessions: dict[Endpoint, FetchSessionHandler] = {}
        self._subscription_ids = itertools.count(PING + 1)
        self._changed: dict[TopicPartitionState, None] = {}
        self._awaiting_metadata: dict[TopicPartitionState, None] = {}
        # The partitions whose next batch needs a schema that the metadata or the registry has yet to provide.
        self._awaiting_schema: dict[TopicPartitionState, None] = {}
        self._update_scheduled = False
        self._checks_started = False
        self._remote: set[Endpoint] = set()  # These have a local address, but their files are not accessible.
        self._failed_followers: dict[Endpoint, float] = {}
        self._last_warning = ""

        self._failed: dict[TopicPartitionState, None] = {}
        self._transient_errors: deque[RayQueueError] = deque(maxlen=16)
        metadata.add_listener(self._on_metadata)

    # Changes by the consumer

    def decode_values(self, config: ConsumerConfig) -> None:
        """Starts decoding the values of untyped topics as `config` describes."""
        from rayqueue.client.decoding.decoder import TopicDecoders

        def create_layout(topic: TopicInfo, decoding: Decoding) -> TopicLayout:
            return self._subscriptions.create_layout(topic, decoding=decoding)

        self.decoders = TopicDecoders(self._metadata, config, create_layout)

    def seek(self, state: TopicPartitionState, start: int | str) -> None:
        """Moves a partition to an offset or to the result of a reset strategy, and clears its error."""
        self._discard(state)
        state.position, state.reset = (start, None) if isinstance(start, int) else (None, start)
        state.error = state.lookup = state.verified_offset = state.explicit_commit = None
        state.verifying = False
        state.unmappable_epoch = -1
        state.consumed_epoch = -1
        self._mark_changed(state)

    def set_paused(self, state: TopicPartitionState, paused: bool) -> None:
        """Pauses or resumes a partition. A paused partition keeps up to `max.partition.fetch.bytes` of its buffer."""
        state.paused = paused
        self.restart(state)
        if not paused and state.error is not None:
            self._on_error()

    def set_end(self, state: TopicPartitionState, end: int | None) -> None:
        """Sets the offset at which the partition stops returning records, or None for no limit."""
        previous, state.end = state.end, end
        if previous is None:
            self._drop_prepared()
            self._mark_changed(state)
        else:
            self.restart(state)  # The subscription may end at the previous limit.

    def restart(self, state: TopicPartitionState) -> None:
        """Ends a partition's subscription. If it is still fetchable, it subscribes again when its buffer is empty."""
        self._drop_prepared()
        self._unsubscribe(state)
        self.ready[state] = None
        self._mark_changed(state)

    def remove(self, state: TopicPartitionState) -> None:
        """Stops fetching a partition that is no longer assigned."""
        self._discard(state)
        state.lookup = None
        state.verifying = False
        self.has_lost_results |= state.has_new_results
        self._schedule_update()

    def mark_results_reported(self) -> None:
        """Clears `has_new_results` of all partitions. The next record that is returned sets it again."""
        self._drop_prepared()
        for state in self._subscriptions.assignment.values():
            state.has_new_results = False

    def fail(self, state: TopicPartitionState, error: RayQueueError) -> None:
        """Makes every poll raise `error` until the user seeks, or pauses or unassigns the partition."""
        self._discard(state)
        state.error = error
        self._failed[state] = None
        self._schedule_update()
        self._on_error()

    def report(self, error: RayQueueError) -> None:
        """Makes one poll raise `error`."""
        self._transient_errors.append(error)
        self._on_error()

    def next_error(self) -> RayQueueError | None:
        """Returns the error that the current poll must raise, if any."""
        if self._transient_errors:
            return self._transient_errors.popleft()
        self._failed = {state: None for state in self._failed if state.error and self._subscriptions.is_assigned(state)}
        return next((state.error for state in self._failed if not state.paused), None)

    def recover(self) -> None:
        """Discards everything except the positions and errors, after the record path was interrupted."""
        sessions, self._sessions = self._sessions, {}
        for session in sessions.values():
            session.connection.close()
        self._drop_prepared()
        self.ready.clear()
        self._update_scheduled = False
        self._min_bytes_deadline = math.inf
        for state in self._subscriptions.assignment.values():
            state.session = state.mapped_log = state.aborted = None
            state.mapped_end = -1
            state.charged_bytes = 0
            state.verifying = False
            self._discard(state)
            self._mark_changed(state)
            if state.error is not None:
                self._failed[state] = None

    def _discard(self, state: TopicPartitionState) -> None:
        """Ends a partition's subscription and drops its buffered records."""
        self._drop_prepared()
        self._unsubscribe(state)
        state.current = None
        state.fetches.clear()
        self.ready.pop(state, None)

    def _unsubscribe(self, state: TopicPartitionState) -> None:
        """Ends a partition's subscription. Its buffer stays, but no longer uses the credit of the other partitions."""
        session, state.session = state.session, None
        if session is None:
            return
        del session.subscriptions[state.subscription_id]
        session.to_remove.append(state.subscription_id)
        session.buffered_bytes -= state.charged_bytes
        while state.fetches and state.charged_bytes > self._config.max_partition_fetch_bytes:
            state.charged_bytes -= state.fetches.pop().size
        state.charged_bytes = 0
        state.mapped_log = None
        state.mapped_end = -1
        state.aborted = None

    # Subscribing

    def _mark_changed(self, state: TopicPartitionState) -> None:
        self._changed[state] = None
        self._schedule_update()

    def _schedule_update(self) -> None:
        if not self._update_scheduled:
            self._update_scheduled = True
            self._scheduler.call_soon(self._update)

    def _update(self) -> None:
        """Looks up the positions and starts the subscriptions that the changed partitions need."""
        self._update_scheduled = False
        changed, self._changed = self._changed, {}
        lookups: dict[Endpoint, list[TopicPartitionState]] = {}
        for state in changed:
            if not self._needs_replica(state):
                continue
            info = self._metadata.partition(state.topic, state.topic_id, state.partition)
            if info is None or (leader := info.leader_endpoint) is None or info.leader_epoch < state.leader_epoch:
                self._awaiting_metadata[state] = None
                continue
            state.leader_epoch = info.leader_epoch
            if state.position is None:
                lookups.setdefault(leader, []).append(state)
            else:
                self._subscribe(state, self._session(self._choose_replica(state, info, leader)))
        for leader, states in lookups.items():
            for start in range(0, len(states), MAX_SHORT_LIST // 2):
                self._start_lookup(leader, states[start : start + MAX_SHORT_LIST // 2])
        for session in self._sessions.values():
            if session.stream:
                self._send_changes(session)
        if self._awaiting_metadata:
            self._metadata.request_update()
        if not self._checks_started:
            self._checks_started = True
            self._scheduler.call_later(CHECK_INTERVAL_S, self._check_periodically)

    def _needs_replica(self, state: TopicPartitionState) -> bool:
        if not self._subscriptions.is_assigned(state) or state.error or state.verifying or state.session is not None:
            return False
        if state in self._awaiting_metadata:
            return False
        if state.position is None:
            return state.reset != COMMITTED and state.lookup is None
        if state.current is not None and state.position >= state.current.next_offset:
            state.current = None
        return not (state.paused or state.revoking or state.at_end or state.current or state.fetches)

    def _choose_replica(self, state: TopicPartitionState, info: PartitionInfo, leader: Endpoint) -> Endpoint:
        """Returns an in-sync follower on this host if the leader is elsewhere, and otherwise the leader (KIP-392)."""
        if self._may_map(state) and not self._may_be_local(leader):
            for follower in info.followers:
                if self._may_be_local(follower) and follower not in self._failed_followers:
                    return follower
        return leader

    def _may_map(self, state: TopicPartitionState) -> bool:
        return self._config.mapped_reads and not self._watermarks_only and state.leader_epoch > state.unmappable_epoch

    def _may_be_local(self, endpoint: Endpoint) -> bool:
        return endpoint not in self._remote and may_be_local_host(endpoint.host)

    def _reads_from_follower(self, state: TopicPartitionState, session: FetchSessionHandler) -> bool:
        info = self._metadata.partition(state.topic, state.topic_id, state.partition)
        return info is not None and session.endpoint in info.followers

    def _subscribe(self, state: TopicPartitionState, session: FetchSessionHandler) -> None:
        if not session.stream:
            session.waiting.add(state)
            return
        assert state.position is not None
        state.subscription_id = next(self._subscription_ids)
        state.session = session
        session.subscriptions[state.subscription_id] = state
        mapped = bool(session.data_directory) and self._may_map(state)
        end = 0 if self._watermarks_only else -1 if state.end is None else state.end
        state.column_mask = self._expected_mask(state.layout)
        session.to_add.append(
            FetchPartition(
                state.subscription_id,
                state.topic_id,
                state.partition,
                state.position,
                state.leader_epoch,
                mapped,
                end,
                self._config.read_committed,
                state.consumed_epoch,
                state.column_mask,
            )
        )

    def _expected_mask(self, layout: TopicLayout) -> bytes:
        is_decoded = self.decoders is not None and not layout.typed
        if self.expected_columns is None or is_decoded:
            return ALL_COLUMNS
        try:
            stored = layout.project(self.expected_columns).stored
        except SchemaMismatch:
            return ALL_COLUMNS  # The call that takes the records raises this error, unless the column exists by then.
        return layout.schema.conversion(column_mask, stored)

    def _send_changes(self, session: FetchSessionHandler) -> None:
        """Sends new and ended subscriptions, and credit once a quarter of the session's window is free."""
        config = self._config
        window = min(config.fetch_max_bytes, max(1, len(session.subscriptions)) * config.max_partition_fetch_bytes)
        free = window - session.buffered_bytes - session.credit
        credit = free if 4 * free >= window else 0
        if not (credit or session.to_add or session.to_remove):
            return
        added = [partition for partition in session.to_add if partition.subscription in session.subscriptions]
        removed = session.to_remove
        session.to_add = []
        session.to_remove = []
        session.credit += credit
        send = partial(session.connection.send, FETCH, correlation_id=session.stream)
        while len(removed) > MAX_LONG_LIST or len(added) > MAX_LONG_LIST:
            send(FetchRequest(added[:MAX_LONG_LIST], removed[:MAX_LONG_LIST], 0))
            added = added[MAX_LONG_LIST:]
            removed = removed[MAX_LONG_LIST:]
        send(FetchRequest(added, removed, credit))

    # Sessions

    def _session(self, endpoint: Endpoint) -> FetchSessionHandler:
        session = self._sessions.get(endpoint)
        if session is None:
            session = self._sessions[endpoint] = FetchSessionHandler(self._network.connection(endpoint, Channel.FETCH))
            session.connection.on_close(partial(self._on_session_closed, session))
            self._scheduler.spawn(self._open_session(session))
        return session

    async def _open_session(self, session: FetchSessionHandler) -> None:
        connection = session.connection
        try:
            directory = await connection.call(LOCATE_DATA, Empty(), self._network.request_timeout)
            negotiate_version(FETCH, connection.handshake)
        except RayQueueError as error:
            connection.close(error)
        if connection.closed:
            return
        if is_local_directory(directory.path, directory.nonce):
            session.data_directory = directory.path
        else:
            self._remote.add(session.endpoint)
        session.stream = connection.open_stream(FETCH, partial(self._on_response, session))
        session.awaits_response = False
        connection.transport.read_in_foreground()
        waiting, session.waiting = session.waiting, set()
        for state in sorted(waiting, key=lambda state: state.key):
            self._mark_changed(state)

    def _on_session_closed(self, session: FetchSessionHandler) -> None:
        if self._sessions.get(session.endpoint) is not session:
            return
        del self._sessions[session.endpoint]
        for state in [*session.subscriptions.values(), *session.waiting]:
            if state.session in (None, session):
                self._leave_replica(state, session)
        error = session.connection.error
        if isinstance(error, AuthenticationError):
            self.report(error)
        elif not error.retriable and not self._scheduler.stopped:
            self._warn(f"Failed to fetch from {session.connection.address}. Retrying: {error}")

    def _leave_replica(self, state: TopicPartitionState, session: FetchSessionHandler) -> None:
        """Continues at the leader after a follower has failed. After the leader has failed, waits for new metadata."""
        if self._reads_from_follower(state, session):
            self._failed_followers[session.endpoint] = self._scheduler.now()
        else:
            self._awaiting_metadata[state] = None
        self.restart(state)

    def _on_metadata(self) -> None:
        """Moves partitions whose replica has changed. A frozen replica does not report that it was replaced."""
        self._subscriptions.update_schemas(self._metadata.topics)
        self._retry_waiting()
        for state in self._subscriptions.assignment.values():
            info = self._metadata.partition(state.topic, state.topic_id, state.partition)
            if info is None or (leader := info.leader_endpoint) is None or info.leader_epoch < state.leader_epoch:
                continue
            if state.lookup is not None and state.lookup[0] != leader:
                state.lookup = None
            elif state.session is not None and state.session.endpoint != self._choose_replica(state, info, leader):
                self.restart(state)
            if state.session is None:
                self._mark_changed(state)

    def _retry_waiting(self) -> None:
        waiting, self._awaiting_metadata = self._awaiting_metadata, {}
        for state in waiting:
            self._mark_changed(state)
        waiting, self._awaiting_schema = self._awaiting_schema, {}
        for state in waiting:
            if self._subscriptions.is_assigned(state):
                self.ready[state] = None
                self._on_change()

    def _check_periodically(self) -> None:
        """Detects frozen replicas, and releases memory and files that an idle consumer would otherwise keep."""
        scheduler = self._scheduler
        scheduler.call_later(CHECK_INTERVAL_S, self._check_periodically)
        self.report_mapped_reads()
        for session in list(self._sessions.values()):
            self._check_session(session)
        self._retry_waiting()
        retry_before = scheduler.now() - FOLLOWER_RETRY_S
        self._failed_followers = {key: at for key, at in self._failed_followers.items() if at > retry_before}

        self._drop_prepared()
        for state in self._subscriptions.assignment.values():
            if state.lookup is not None:
                self._metadata.request_update()
            if state.position is None:
                continue
            if state.current is not None and state.position >= state.current.next_offset:
                state.current = None
            # Without a subscription, the consumer would not learn that a segment has been deleted.
            may_be_deleted = state.session is None or state.position < state.log_start
            if may_be_deleted and any(fetch and fetch.is_mapped for fetch in (state.current, *state.fetches)):
                self._discard(state)
                self._mark_changed(state)
            if state.mapped_log is not None and state.current is None:
                state.mapped_log.release()
        if self.ready:
            self._on_change()

    def report_mapped_reads(self) -> None:
        """Sends the amounts that were read from mapped segments, so that the replicas' metrics include them."""
        for session in self._sessions.values():
            reads = list(session.mapped_reads.values())
            session.mapped_reads = {}
            for start in range(0, len(reads), MAX_SHORT_LIST):
                request = FetchRequest([], [], 0, reads[start : start + MAX_SHORT_LIST])
                session.connection.send(FETCH, request, correlation_id=session.stream)

    def _check_session(self, session: FetchSessionHandler) -> None:
        connection = session.connection
        if session.stream:
            connection.transport.read()  # The application may not have polled since the last check.
        states = [*session.subscriptions.values(), *session.waiting]
        if session.awaits_response:
            self._metadata.request_update()
            if any(self._reads_from_follower(state, session) for state in states):
                connection.close(BrokerNotAvailable(f"The follower at {connection.address} does not respond."))
        elif not states and session.idle_checks:
            connection.close()
        elif session.idle_checks or not session.stream:
            session.awaits_response = True
            if session.stream:
                connection.send(FETCH, FetchRequest([], [], 0), correlation_id=session.stream)
            # A leader that is cut off from the coordinators still responds, but receives no more records.
            if session.idle_checks.bit_count() == 1 or not session.idle_checks % MAX_IDLE_CHECKS:
                self._metadata.request_update()
        session.idle_checks += 1

    def _warn(self, message: str) -> None:
        """Logs a warning unless it repeats the previous one."""
        if message != self._last_warning:
            self._last_warning = message
            self._scheduler.call_soon(partial(log.warning, "%s", message))

    # Responses

    def _on_response(self, session: FetchSessionHandler, response: FetchResponse, buffers: Sequence[Buffer]) -> None:
        session.awaits_response = False
        for index, part in enumerate(response.parts):
            session.credit -= part.cost
            state = session.subscriptions.get(part.subscription)
            if state is None:
                if part.cost:
                    self._schedule_update()  # The subscription has ended, and its batches have used credit.
                continue
            session.idle_checks = 0
            if part.error or part.leader_epoch < state.leader_epoch:
                self._on_part_error(session, state, part)
                continue
            state.leader_epoch = part.leader_epoch
            state.readable_end = part.readable_end
            state.log_start = part.log_start
            self.ready[state] = None
            if part.aborted:
                _add_aborted(state, part.aborted)
            if part.entries:
                if index >= len(buffers):
                    raise ProtocolError("A fetch response has fewer buffers than parts with batches.")
                if part.column_mask and part.column_mask != state.column_mask:
                    raise ProtocolError("A fetch response has other columns than the consumer has requested.")
                try:
                    fetch = CompletedFetch(
                        buffers[index], part.entries, part.cost, self._config.check_crcs, column_mask=part.column_mask
                    )
                except CorruptRecord as error:
                    self._on_fetch_error(state, error)
                    continue
                state.fetches.append(fetch)
                state.charged_bytes += part.cost
                session.buffered_bytes += part.cost
            elif part.path:
                self._on_mapped_part(session, state, part)
        if self._watermarks_only or not session.connection.transport.in_foreground:
            self._on_change()

    def _on_mapped_part(self, session: FetchSessionHandler, state: TopicPartitionState, part: FetchPart) -> None:
        assert state.position is not None
        mapped = state.mapped_log
        if mapped is None:
            # The consumer opens files in this directory, so a server must not be able to name an arbitrary one.
            parent, name = os.path.split(part.path)
            partitions = os.path.join(session.data_directory, "partitions")
            if not session.data_directory or parent != partitions or name in ("", ".", ".."):
                raise ProtocolError(f"The server named {part.path!r}, which is outside its data directory.")
            state.mapped_log = MappedLog(part.path, part.generation)
        elif mapped.generation != part.generation:
            # The replica has truncated or replaced its log, so the mapped bytes may no longer belong to it.
            self._discard(state)
            self._mark_changed(state)
            return
        state.mapped_end = part.readable_end
        # A follower may still have to learn that the position is committed. Only the leader knows the log's range.
        is_ahead = state.position > part.readable_end and not self._reads_from_follower(state, session)
        if is_ahead:
            self._stop_mapping(state)

    def _stop_mapping(self, state: TopicPartitionState) -> None:
        """Continues over the leader's connection, where the leader reports the reason if the records are missing."""
        session = state.session
        if session is not None and self._reads_from_follower(state, session):
            self._failed_followers[session.endpoint] = self._scheduler.now()
        else:
            state.unmappable_epoch = state.leader_epoch
        self._discard(state)
        self._mark_changed(state)

    def _on_part_error(self, session: FetchSessionHandler, state: TopicPartitionState, part: FetchPart) -> None:
        error = from_code(part.error, part.message)
        is_outdated = not part.error or 0 <= part.leader_epoch < state.leader_epoch
        if isinstance(error, RemoteStorageError):
            self._warn(f"Waiting for the object store to read {state}: {error}")
        if is_outdated or _needs_new_metadata(error) or self._reads_from_follower(state, session):
            self._leave_replica(state, session)
        elif isinstance(error, LogTruncated) and self._config.auto_offset_reset != "none":
            # New records reuse the lost offsets, so continuing at the position would skip them.
            self._warn(f"{error} Continuing there instead of at offset {state.position}.")
            self.seek(state, part.readable_end)
            state.committed = None
        elif isinstance(error, StorageError):
            self.report(error)
            self._leave_replica(state, session)
        else:
            if isinstance(error, OffsetOutOfRange):
                state.log_start = part.log_start
                state.readable_end = part.readable_end
            self._on_fetch_error(state, error)

    def _on_fetch_error(self, state: TopicPartitionState, error: RayQueueError) -> None:
        """Handles an error at the end of a partition's buffer."""
        assert state.position is not None
        if state.fetches or (state.current is not None and state.position < state.current.next_offset):
            self.restart(state)  # The error recurs after the buffered records have been returned.
        elif isinstance(error, CorruptRecord):
            self._on_corrupt_batch(state, error, None)
        elif not isinstance(error, OffsetOutOfRange):
            self.fail(state, error)
        elif self._out_of_range_reset == "none":
            self.fail(state, OffsetOutOfRange(f"Offset {state.position} is outside {_range_of(state)}. {_SEEK_ADVICE}"))
        else:
            self._reset_position(state, state.position)

    def _reset_position(self, state: TopicPartitionState, position: int) -> None:
        """Moves a position that is outside its log."""
        problem = f"Offset {position} is outside {_range_of(state)}."
        strategy = self._out_of_range_reset
        if position < state.log_start:
            problem += f" The records at {state.log_start - position} offsets were deleted before they were read."
            if self._on_deleted is not None:
                self._on_deleted(state.partition, range(position, state.log_start))
            if not self._config.has_reset_policy:
                strategy = "earliest"  # The default of "latest" would also skip all records that remain.
        self._warn(f"{problem} Resetting to {strategy}.")
        self.seek(state, strategy)

    # Looking up positions

    def _start_lookup(self, leader: Endpoint, states: list[TopicPartitionState]) -> None:
        lookup = (leader,)
        for state in states:
            state.lookup = lookup
        self._scheduler.spawn(self._look_up_positions(lookup, states))

    async def _look_up_positions(self, lookup: tuple[Endpoint], states: list[TopicPartitionState]) -> None:
        """Resolves reset strategies. It requests two offsets for each partition: the wanted one and the latest."""
        states = [state for state in states if state.lookup is lookup]
        queries = [
            OffsetQuery(state.topic_id, state.partition, timestamp, state.leader_epoch, self._config.read_committed)
            for state in states
            for timestamp in (_reset_timestamp(state.reset), LATEST_TIMESTAMP)
        ]
        try:
            results = (await self._network.call(lookup[0], LIST_OFFSETS, ListOffsetsRequest(queries))).results
        except RayQueueError as error:
            results = [OffsetResult(error=error.code, message=str(error))] * len(queries)
        for state, wanted, latest in zip(states, results[::2], results[1::2], strict=True):
            if state.lookup is not lookup:
                continue  # The user has moved the partition, or it has a new leader.
            state.lookup = None
            failed = wanted if wanted.error else latest
            if failed.error and _needs_new_metadata(from_code(failed.error, failed.message)):
                self._awaiting_metadata[state] = None
                self._schedule_update()
            elif failed.error:
                self.fail(state, from_code(failed.error, failed.message))
            elif state.reset == "none":
                state.log_start = wanted.offset
                state.readable_end = latest.offset
                self.fail(state, OffsetOutOfRange(f"No start offset is set for {_range_of(state)}. {_SEEK_ADVICE}"))
            else:
                state.position = wanted.offset if wanted.offset >= 0 else latest.offset
                state.reset = None
                self._mark_changed(state)
        self._on_change()

    # Corrupt batches

    def _on_corrupt_batch(self, state: TopicPartitionState, error: CorruptRecord, next_offset: int | None) -> None:
        """Reports the corrupt batch at the position to its replica, which resigns if another replica has a copy."""
        offset = state.position
        session = state.session
        assert offset is not None
        problem = f"Cannot read {state} at offset {offset}: {error}"
        request = VerifyBatchRequest(state.topic_id, state.partition, offset)
        advice = f" To skip the batch, call seek(TopicPartition({state.topic!r}, {state.partition}, {next_offset}))."
        permanent = CorruptRecord(problem + (advice if next_offset else ""), offset=offset)
        if session is not None and self._reads_from_follower(state, session):
            self._stop_mapping(state)
            operation = self._verify_at_follower(session.endpoint, request)
        elif state.verified_offset == offset:
            self.fail(state, permanent)
            return
        else:
            self._discard(state)
            state.verifying = True
            operation = self._verify_at_leader(state, request, permanent)
        self._warn(f"{problem} Asking the replica to verify its copy.")
        self._scheduler.call_soon(partial(self._scheduler.spawn, operation))

    async def _verify_at_follower(self, follower: Endpoint, request: VerifyBatchRequest) -> None:
        try:
            await self._network.call(follower, VERIFY_BATCH, request)
        except RayQueueError as error:  # A follower with a corrupt copy responds with an error and replicates again.
            log.debug("The follower did not confirm the batch at offset %d: %s", request.offset, error)

    async def _verify_at_leader(
        self, state: TopicPartitionState, request: VerifyBatchRequest, permanent: CorruptRecord
    ) -> None:
        async def attempt() -> None:
            await self._metadata.refresh([state.topic])
            info = self._metadata.partition(state.topic, state.topic_id, state.partition)
            if info is None or info.leader_endpoint is None:
                raise BrokerNotAvailable(f"{state} has no leader.")
            await self._network.call(info.leader_endpoint, VERIFY_BATCH, request)

        failure: RayQueueError | None = None
        try:
            await self._metadata.with_default_timeout(self._network.retry(attempt))
        except RayQueueError as error:
            failure = error
        if not state.verifying or state.position != request.offset:
            return
        state.verifying = False
        self._mark_changed(state)
        if failure is None:
            state.verified_offset = request.offset
        elif isinstance(failure, CorruptRecord):
            self.fail(state, permanent)
        else:
            message = (
                f"Cannot read {state} at offset {request.offset}, and failed to find a valid copy: {failure} Run "
                "`rayqueue status`, and poll again."
            )
            self.report(CorruptRecord(message, offset=request.offset))

    # Returning records

    def take_message(self) -> Message | None:
        """Returns the next record, or None if there is none."""
        if not self.prepared_count:
            found = self._next_rows(DECODE_BYTES, self._config.max_poll_records)
            if found is None:
                return None
            self._prepared_state, decoded, start, stop = found
            self._prepared = decoded.messages(start, stop)
            self._prepared_offsets = decoded.offsets
            self.prepared_count = stop - start
        message = next(self._prepared)
        self.prepared_count -= 1
        state: Any = self._prepared_state
        self._subscriptions.returned[state] = state.position
        state.position = int(self._prepared_offsets[message._row]) + 1
        return message

    def take_messages(self, count: int) -> list[Message] | None:
        """Returns up to `count` records, or None if there are none."""
        self._drop_prepared()
        messages: list[Message] = []
        while len(messages) < count and (found := self._next_rows(DECODE_BYTES, count - len(messages))):
            state, decoded, start, stop = found
            messages += decoded.messages(start, stop)
            self._advance(state, decoded, stop)
        return messages or None

    def take_table(self, max_rows: int | None, columns: tuple[str, ...] | None) -> pa.Table | None:
        """Returns records of topics with the same schema, or None if there are none.

        Raises:
            SchemaMismatch: The next topic does not have one of the columns.
        """
        self._drop_prepared()
        pieces: list[PartitionRows] = []
        rows_left = max_rows or 2**63
        bytes_left = TABLE_BYTES
        share = max(DECODE_BYTES, TABLE_BYTES // max(1, len(self.ready)))
        schema_key = None
        deadline = None if self.decoders is None else self._scheduler.now() + MAX_DECODING_S
        while rows_left and bytes_left > TABLE_BYTES // 8:
            found = self._next_rows(min(share, bytes_left), rows_left, True, columns, schema_key)
            if found is None:
                break
            state, decoded, start, stop = found
            rows = decoded.rows(start, stop)
            if not (pieces and pieces[-1].try_extend(rows)):
                pieces.append(rows)
            schema_key = decoded.layout.schema_key
            rows_left -= stop - start
            bytes_left -= decoded.size * (stop - start) // len(decoded.offsets)
            self._advance(state, decoded, stop)
            self._read_ahead(state)
            if deadline is not None and self._scheduler.now() > deadline:
                break
        return self._tables.build(pieces, columns) if pieces else None

    def _read_ahead(self, state: TopicPartitionState) -> None:
        """Maps the batches after a large mapped fetch, and lets another thread verify their checksums."""
        current = state.current
        if self._run_in_background is None or state.fetches or current is None or current.size < DECODE_BYTES:
            return
        if current.next_offset < (state.mapped_end if state.end is None else min(state.mapped_end, state.end)):
            fetch = self._read_mapped(
                state, current.next_offset, self._config.max_partition_fetch_bytes, state.mapped_end
            )
            if fetch is not None:
                state.fetches.append(fetch)
                fetch.verify_ahead(self._run_in_background)

    def _advance(self, state: TopicPartitionState, decoded: DecodedBatches, stop: int) -> None:
        """Moves a partition's position behind the rows before `stop`."""
        assert state.position is not None
        self._subscriptions.returned.setdefault(state, state.position)
        state.position = int(decoded.offsets[stop - 1]) + 1

    def _drop_prepared(self) -> None:
        """Drops the prepared messages. Those that were not returned are still in their partition's buffer."""
        if self.prepared_count and self._prepared_state is not None:
            self.ready[self._prepared_state] = None
        self.taken_records -= self.prepared_count
        self.prepared_count = 0
        self._prepared = _NO_MESSAGES
        self._prepared_state = None
        self._prepared_offsets = ()

    def _next_rows(
        self,
        max_bytes: int,
        max_rows: int,
        as_table: bool = False,
        columns: tuple[str, ...] | None = None,
        schema_key: bytes | None = None,
    ) -> tuple[TopicPartitionState, DecodedBatches, int, int] | None:
        """Returns the next partition in turn that has records, its decoded batches, and the range of rows to return."""
        if self._tables_only and not as_table:
            raise ConfigError(
                "A consumer with columns cannot return messages, which are whole records. Call consume_arrow() or "
                "iter_batches(), or create the consumer without columns."
            )
        ready = self.ready
        if self._config.fetch_min_bytes > 1 and not self._has_min_bytes():
            return None
        skipped = 0
        while len(ready) > skipped:
            state = next(iter(ready))
            decoder = None if self.decoders is None else self.decoders.of(state.layout)
            if schema_key is not None and (decoder or state).layout.schema_key != schema_key:
                ready.move_to_end(state)
                skipped += 1
                continue
            position = state.position
            end = state.end
            fetch = state.current
            if position is None or state.paused or state.revoking:
                del ready[state]
                continue
            if end is not None and position >= end:
                self._discard(state)  # Records beyond the end would keep credit that other partitions need.
                self._schedule_update()
                continue
            if fetch is None or position >= fetch.next_offset:
                fetch = state.current = self._next_fetch(state, position)
                if fetch is None:
                    ready.pop(state, None)
                    continue
                self.taken_bytes += fetch.stored_size
                if fetch.is_mapped and state.session is not None:
                    reads = state.session.mapped_reads.setdefault(state.topic_id, MappedReads(state.topic_id))
                    reads.records += fetch.next_offset - position
                    reads.size += fetch.stored_size

            layout = state.layout
            if layout.typed and fetch.schema_version > layout.schemas.latest:
                del ready[state]
                self._awaiting_schema[state] = None
                self._scheduler.call_soon(self._metadata.request_update)
                continue
            try:
                stored = layout.project(columns).stored if as_table and decoder is None else None
            except SchemaMismatch:
                self._scheduler.call_soon(self._metadata.request_update)  # The column may have just been added.
                raise
            if fetch.column_mask and self._refetch_missing_columns(state, fetch, stored):
                continue
            deserializers = None if as_table else self._deserializers
            try:
                wanted = deserializers if decoder is None else None
                decoded = fetch.decode(position, layout, state.partition, max_bytes, stored, wanted)
            except CorruptRecord as error:
                self._on_corrupt_batch(state, error, fetch.offset_after_batch(position))
                continue
            offsets = decoded.offsets
            start = bisect_left(offsets, position)
            stop = len(offsets) if end is None else bisect_left(offsets, end)
            if start >= stop:  # The rest has no records, for example because of compaction.
                state.position = decoded.next_offset if end is None else min(decoded.next_offset, end)
                continue
            if decoder is not None:
                if (values := self._decode_values(state, decoder, decoded, range(start, stop), deserializers)) is None:
                    continue
                if schema_key not in (None, values.layout.schema_key):
                    return None  # The columns have grown, so these records start the next table.
                decoded = values
                offsets = values.offsets
                start = bisect_left(offsets, position)
                stop = len(offsets) if end is None else bisect_left(offsets, end)
            stop = min(stop, start + max_rows)
            self.taken_records += stop - start
            state.consumed_epoch = decoded.leader_epoch
            state.has_new_results = True
            if state.first_read is None:
                state.first_read = position
            after = offsets[stop - 1] + 1
            if after < fetch.next_offset or after < state.mapped_end or state.fetches or state.session is None:
                ready.move_to_end(state)
            else:
                del ready[state]
            return state, decoded, start, stop
        return None

    def _refetch_missing_columns(
        self, state: TopicPartitionState, fetch: CompletedFetch, stored: tuple[str, ...] | None
    ) -> bool:
        """Subscribes again if pruned batches lack a column, and returns whether they do.

        For example, a schema change can give a selected name to another column.
        """
        needed = state.layout.schema.conversion(column_mask, stored)
        if mask_includes(fetch.column_mask, needed):
            return False
        if not mask_includes(self._expected_mask(state.layout), needed):
            self.expected_columns = None
        self._discard(state)
        self._mark_changed(state)
        return True

    def _decode_values(
        self,
        state: TopicPartitionState,
        decoder: TopicDecoder,
        stored: DecodedBatches,
        rows: range,
        deserializers: Deserializers | None,
    ) -> DecodedBatches | None:
        """Returns decoded records that include the first of `rows`, or None if the partition waits or has failed."""
        if stored.latest_values is not None and stored.latest_values[0] is decoder:
            values = stored.latest_values[1]
            is_current = values.layout is decoder.layout and values.deserializers == deserializers
            if is_current and values.base_offset <= stored.offsets[rows.start] < values.next_offset:
                return values
        try:
            values = stored.with_values(decoder.decode(stored.rows(rows.start, rows.stop)), deserializers)
        except SchemasNeeded as needed:
            del self.ready[state]
            self._awaiting_schema[state] = None
            self._scheduler.call_soon(partial(self._look_up_schemas, needed))
            return None
        except UndecodableValue as error:
            self.fail(state, error)
            return None
        stored.latest_values = decoder, values
        return values

    def _look_up_schemas(self, needed: SchemasNeeded) -> None:
        assert self.decoders is not None
        if self._transient_errors:
            return  # A failure is reported once, so the next lookup starts only after a poll has raised it.
        lookup = self.decoders.catalog.look_up(needed)

        def on_done() -> None:
            if (error := lookup.error) is not None and not self._scheduler.stopped:
                self.report(
                    error if isinstance(error, RayQueueError) else RayQueueError(f"A schema lookup raised {error!r}.")
                )
            self._retry_waiting()

        if lookup is not self._schema_lookup:
            self._schema_lookup = lookup
            lookup.add_done_callback(on_done)

    def _next_fetch(self, state: TopicPartitionState, position: int) -> CompletedFetch | None:
        """Returns the fetch that contains the position, from the buffer or from the mapped segments."""
        fetches = state.fetches
        session = state.session
        while fetches and fetches[0].base_offset <= position:
            fetch = _pop_joined(fetches)
            if session is not None and not fetch.is_mapped:
                state.charged_bytes -= fetch.size
                session.buffered_bytes -= fetch.size
                self._send_changes(session)
            if position < fetch.next_offset:
                return fetch
        if position < state.mapped_end:
            limit = min(state.mapped_end, fetches[0].base_offset) if fetches else state.mapped_end
            return self._read_mapped(state, position, self._config.max_partition_fetch_bytes, limit)
        if fetches or session is None:
            # The buffer is empty, or its next batches follow a range that was in a mapping which has been dropped.
            self._discard(state)
            self._mark_changed(state)
        return None

    def _read_mapped(
        self, state: TopicPartitionState, offset: int, max_bytes: int, limit: int
    ) -> CompletedFetch | None:
        assert state.mapped_log is not None
        is_deleted = offset < state.log_start  # The files may still contain records that were deleted.
        try:
            found = None if is_deleted else state.mapped_log.read(offset, max_bytes, limit)
        except OffsetOutOfRange:
            found = None
        except (StorageError, CorruptRecord) as error:
            self._warn(f"Failed to map the log of {state}. Reading it over the connection instead: {error}")
            found = None
        if found is None:
            self._stop_mapping(state)
            return None
        fetch = CompletedFetch(found.data, found.entries, found.decompressed_size, self._config.check_crcs, True)
        if state.aborted is not None:
            fetch.skip_aborted(state.aborted)
        return fetch

    def _has_min_bytes(self) -> bool:
        """Returns whether `fetch.min.bytes` are available, or the oldest of them has waited `fetch.max.wait.ms`."""
        config = self._config
        now = self._scheduler.now()
        available = 0
        for state in list(self.ready):
            if state.position is None or state.paused or state.revoking:
                continue
            if state.session is None or state.at_end or (state.current and state.position < state.current.next_offset):
                return True  # The partition will receive nothing more, or some of these records were already returned.
            available += state.charged_bytes
            if state.position < state.mapped_end and (
                fetch := self._read_mapped(state, state.position, config.fetch_min_bytes, state.mapped_end)
            ):
                available += fetch.size if fetch.next_offset >= state.mapped_end else config.fetch_min_bytes
        if not available:
            self._min_bytes_deadline = math.inf
            return True  # There is nothing to return, and the caller removes the partitions from `ready`.
        if available >= config.fetch_min_bytes:
            self._min_bytes_deadline = now
        elif self._min_bytes_deadline == math.inf:
            timer = self._scheduler.call_later(config.fetch_max_wait_ms / 1000, self._on_change)
            self._min_bytes_deadline = timer.deadline
        return now >= self._min_bytes_deadline


def _pop_joined(fetches: deque[CompletedFetch]) -> CompletedFetch:
    """Removes the first fetch of a buffer, and joins it with the small ones that directly follow it."""
    taken = [fetches.popleft()]
    size = taken[0].size
    while fetches and size < DECODE_BYTES:
        # The batches between two fetches are in the mapped segments.
        if fetches[0].base_offset != taken[-1].next_offset or not taken[-1].can_join(fetches[0]):
            break
        taken.append(fetches.popleft())
        size += taken[-1].size
    return CompletedFetch.join(taken)


def _add_aborted(state: TopicPartitionState, transactions: Sequence[tuple[int, int, int]]) -> None:
    """Adds aborted transactions to those of a mapped partition, and forgets the old ones if they are the majority."""
    aborted = state.aborted or AbortedTransactions()
    passed = aborted.position_of(state.position or 0)
    state.aborted = AbortedTransactions(aborted.ordered[passed:]) if 2 * passed > len(aborted.ordered) else aborted
    for fields in transactions:
        state.aborted.add(AbortedTransaction(*fields))


def _needs_new_metadata(error: RayQueueError) -> bool:
    """Returns whether to retry after a metadata refresh, which also shows whether a topic was really deleted."""
    return error.retriable or isinstance(error, UnknownTopicOrPartition)


def _reset_timestamp(strategy: str | None) -> int:
    _, _, duration_ms = (strategy or "").partition(":")
    if duration_ms:
        return max(0, time.time_ns() // 1_000_000 - int(duration_ms))
    return LATEST_TIMESTAMP if strategy == "latest" else EARLIEST_TIMESTAMP


def _range_of(state: TopicPartitionState) -> str:
    if state.log_start == state.readable_end:
        return f"{state}, which is empty and continues at offset {state.log_start}"
    return f"{state}, which has offsets {state.log_start} to {state.readable_end - 1}"
