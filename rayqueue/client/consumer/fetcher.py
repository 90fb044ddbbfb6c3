"""Keeps the buffer of each assigned partition supplied, and decides what happens when that fails.

The consumer's read path has three parts. `FetchSessions` receive stored batches, a `FetchBuffer` holds those of one
partition, and the `FetchCollector` decodes them. The `Fetcher` connects the parts. It finds each position, chooses the
replica to subscribe at, and handles errors.

One rule covers failovers and errors: a partition subscribes only after its buffer is empty, and always at the offset
after the last record that has left it. Records are therefore neither skipped nor repeated, and an error is raised only
after the records that precede it.

The record path, which consists of `_on_part` and the methods under "Calls of the collector", may run on the caller's
thread. It changes only state that `recover` can rebuild from the positions, and leaves all other work to `_update`.
"""

# Decision: After a failover or an error, the consumer first returns the records that it has buffered for the partition.
#   It then subscribes again at its position.
# Reason: This one rule replaces separate handling of overlapping fetches and of errors that must wait behind buffered
#   records.
# Cost: Prefetching resumes one round trip later.
#
# Decision: A partition whose rows wait for an exact batch subscribes behind those rows, and keeps them.
# Reason: If it fetched them again, an error behind them would recur forever, and they would never be returned.
# Cost: A buffer has two offsets, and the leader epoch of each.
#
# Decision: A consumer without `auto.offset.reset` starts at the beginning. From a position outside the log, it
#   continues at the nearest offset.
# Reason: A consumer that has fallen behind wants its records, and one that is beyond the end has already read them.
# Cost: An explicit `earliest` differs from the default.

from __future__ import annotations

import logging
import os
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from rayqueue.client.consumer.completed_fetch import CompletedFetch
from rayqueue.client.consumer.fetch_sessions import FetchSessions, FetchSubscription, SessionListener
from rayqueue.client.consumer.options import DEFAULT_OPTIONS, NEAREST_OFFSET, ConsumerOptions
from rayqueue.client.consumer.subscription_state import COMMITTED, SubscriptionState, TopicPartitionState
from rayqueue.client.conversion.tables import Decoding, TopicLayout
from rayqueue.client.decoding import SchemasNeeded
from rayqueue.client.network.client import NodeConnection
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import ScheduledTask
from rayqueue.common.config.clients import ConsumerConfig
from rayqueue.common.format.ipc import CRC_RELEASES_GIL
from rayqueue.common.format.log.pruning import ALL_COLUMNS, column_mask, mask_includes
from rayqueue.common.network.framing import Buffer
from rayqueue.common.protocol.api import MAX_SHORT_LIST
from rayqueue.common.protocol.controller import Endpoint, PartitionInfo, TopicInfo
from rayqueue.common.protocol.replica import (
    EARLIEST_TIMESTAMP,
    LATEST_TIMESTAMP,
    LIST_OFFSETS,
    VERIFY_BATCH,
    FetchPart,
    FetchPartition,
    ListOffsetsRequest,
    OffsetQuery,
    OffsetResult,
    VerifyBatchRequest,
    parse_next_intact_offset,
)
from rayqueue.errors import (
    AuthenticationError,
    BrokerNotAvailable,
    CorruptRecord,
    LogTruncated,
    OffsetOutOfRange,
    ProtocolError,
    RayQueueError,
    RemoteStorageError,
    SchemaMismatch,
    StorageError,
    UnknownTopicOrPartition,
    from_code,
)

if TYPE_CHECKING:
    from rayqueue.client.decoding.decoder import TopicDecoders

log = logging.getLogger("rayqueue.consumer")

CHECK_INTERVAL_S = 1.0
# A partition returns to its leader for this long after a follower has failed it.
FOLLOWER_RETRY_S = 30.0
# Another thread verifies the checksums that follow a mapped fetch of at least this size.
MIN_READ_AHEAD_BYTES = 1 << 20

_SEEK_ADVICE = "Call seek(), or set auto.offset.reset."
_MAPPING_ERRORS = (OffsetOutOfRange, StorageError, CorruptRecord)


class Fetcher:
    """Finds the position of each assigned partition, and fetches from there.

    Args:
        metadata: The client's metadata cache.
        config: The consumer's settings.
        subscriptions: The assigned partitions.
        on_ready: Receives a partition that may have new records. It may run on the caller's thread.
        on_change: Called when records, a position or a watermark have arrived outside a poll.
        on_error: Called when `next_error` has a new error.
        run_in_background: Runs a function on another thread. With it, the fetcher verifies the checksums of mapped
            batches while the application works on the previous table.
        options: The consumer's internal arguments.

    Attributes:
        has_lost_results: Whether a partition was removed while its `has_new_results` was set.
        decoders: The decoders for `value.format` and `key.format`, or None if both remain bytes.
        update_credit: `FetchSessions.update_credit`, which the collector calls after it has taken records.
    """

    def __init__(
        self,
        metadata: ClusterMetadata,
        config: ConsumerConfig,
        subscriptions: SubscriptionState,
        on_ready: Callable[[TopicPartitionState], object],
        on_change: Callable[[], None],
        on_error: Callable[[], None],
        run_in_background: Callable[[Callable[[], None]], None] | None = None,
        options: ConsumerOptions = DEFAULT_OPTIONS,
    ) -> None:
        self._metadata = metadata
        self._network = metadata.network
        self._scheduler = metadata.scheduler
        self._config = config
        configured_reset = config.auto_offset_reset if config.has_reset_policy else NEAREST_OFFSET
        self._out_of_range_reset = options.out_of_range_reset or configured_reset
        self._on_deleted = options.on_deleted
        self._reads_ranges = options.reads_ranges
        self._reads_leaders = options.reads_leaders
        self._subscriptions = subscriptions
        self._watermarks_only = options.watermarks_only
        # Without records, a new watermark is what the caller waits for.
        self._on_ready = (lambda _: on_change()) if options.watermarks_only else on_ready
        self._on_change = on_change
        self._on_error = on_error
        self._run_in_background = run_in_background if config.check_crcs and CRC_RELEASES_GIL else None
        self._expected_columns = options.columns
        self.decoders: TopicDecoders | None = None
        self._schema_lookup: ScheduledTask[None] | None = None
        if config.decodes:
            self.decode_values(config)

        self.has_lost_results = False
        listener = SessionListener(
            self._on_part, on_change, self._mark_changed, self._on_session_closed, self._schedule_update
        )
        self._sessions = FetchSessions(metadata, config, listener)
        self.update_credit = self._sessions.update_credit
        self._changed: dict[TopicPartitionState, None] = {}
        self._awaiting_metadata: dict[TopicPartitionState, None] = {}
        self._awaiting_schema: list[TopicPartitionState] = []
        self._update_scheduled = False
        self._checks_started = False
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

    def expect_columns(self, columns: tuple[str, ...] | None) -> None:
        """Sets the columns that new subscriptions request. None requests all.

        They never change a result, because batches that lack a needed column are fetched again.
        """
        self._expected_columns = columns

    def seek(self, state: TopicPartitionState, start: int | str, last_epoch: int = -1) -> None:
        """Moves a partition to an offset or to the result of a reset strategy, and clears its error.

        The buffer and the subscription stay if the buffer contains the offset.

        Args:
            state: The partition.
            start: The offset or the strategy.
            last_epoch: The leader epoch of the record before the offset, or -1 if it is unknown.
        """
        self._subscriptions.settle_prepared()
        offset, state.reset = (start, None) if isinstance(start, int) else (None, start)
        if offset is None or offset < state.log_start or not state.buffer.contains(offset):
            self.discard(state)
            state.unmappable_epoch = -1
        state.buffer.seek(offset, last_epoch)
        state.error = state.lookup = state.verified_offset = state.explicit_commit = None
        state.verifying = state.awaits_schema = False
        state.consumed_epoch = last_epoch
        self._refresh(state)

    def rewind(self, state: TopicPartitionState) -> None:
        """Takes back the records that have left a partition's buffer, but have not reached the application."""
        self._subscriptions.settle_prepared()
        if state.buffer.waiting:
            assert state.buffer.position is not None
            explicit_commit = state.explicit_commit
            self.seek(state, state.buffer.position, state.consumed_epoch)
            state.explicit_commit = explicit_commit

    def set_paused(self, state: TopicPartitionState, paused: bool) -> None:
        """Pauses or resumes a partition. It keeps its subscription and its buffer until others need the room."""
        state.paused = paused
        self.rewind(state)
        self._refresh(state)
        if not paused and state.error is not None:
            self._on_error()

    def set_end(self, state: TopicPartitionState, end: int | None) -> None:
        """Sets the offset at which the partition stops returning records, or None for no limit."""
        previous, state.end = state.end, end
        self.rewind(state)
        if previous is None and not self._reads_ranges:
            self._refresh(state)
        else:
            self.restart(state)  # The subscription may end at the previous limit, or have a small window.

    def restart(self, state: TopicPartitionState) -> None:
        """Ends a partition's subscription. If it is still fetchable, it subscribes again when its buffer is empty."""
        self._subscriptions.settle_prepared()
        self._sessions.unsubscribe(state)
        state.buffer.unmap()
        self._refresh(state)

    def discard(self, state: TopicPartitionState) -> None:
        """Works like `restart`, and drops the buffered batches."""
        self._subscriptions.settle_prepared()
        state.buffer.clear()
        self.restart(state)

    def _refresh(self, state: TopicPartitionState) -> None:
        """Lets the sessions, the collector and `_update` look at a partition again."""
        self.update_credit(state)
        self._on_ready(state)
        self._mark_changed(state)

    def remove(self, state: TopicPartitionState) -> None:
        """Stops fetching a partition that is no longer assigned."""
        self.discard(state)
        state.buffer.seek(state.buffer.position, -1)  # A revoked partition takes its waiting rows along.
        state.lookup = None
        state.verifying = False
        self.has_lost_results |= state.has_new_results

    def mark_results_reported(self) -> None:
        """Clears `has_new_results` of all partitions. The next record that is returned sets it again."""
        self._subscriptions.settle_prepared()
        for state in self._subscriptions.assignment.values():
            state.has_new_results = False

    def fail(self, state: TopicPartitionState, error: RayQueueError) -> None:
        """Makes every poll raise `error` until the user seeks, or pauses or unassigns the partition."""
        self.discard(state)
        state.error = error
        self._failed[state] = None
        self._on_error()

    def report(self, error: RayQueueError) -> None:
        """Makes one poll raise `error`."""
        self._transient_errors.append(error)
        self._on_error()

    def next_error(self, peek: bool = False) -> RayQueueError | None:
        """Returns the error that the current poll must raise, if any. With `peek`, the poll does not raise it yet."""
        if self._transient_errors:
            return self._transient_errors[0] if peek else self._transient_errors.popleft()
        self._failed = {state: None for state in self._failed if state.error and self._subscriptions.is_assigned(state)}
        return next((state.error for state in self._failed if not state.paused), None)

    def recover(self) -> None:
        """Discards everything except the positions and errors, after the record path was interrupted."""
        self._sessions.close_all()
        self._update_scheduled = False
        for state in self._subscriptions.assignment.values():
            state.verifying = state.awaits_schema = False
            self.discard(state)
            if state.buffer.position not in (None, state.buffer.next_offset):
                state.error = None  # The error follows records that are fetched again.
            state.buffer.seek(state.buffer.position, state.consumed_epoch)
            if state.error is not None:
                self._failed[state] = None

    def report_mapped_reads(self) -> None:
        """Sends the amounts that were read from mapped segments, so that the replicas' metrics include them."""
        self._sessions.report_mapped_reads()

    # Calls of the collector

    def next_fetch(self, state: TopicPartitionState, max_bytes: int, turn_bytes: int) -> CompletedFetch | None:
        """Returns the fetch that contains a partition's position, or None if it has not arrived.

        Args:
            state: A partition whose buffer has no current fetch.
            max_bytes: The approximate limit for a read from the mapped files.
            turn_bytes: The amount that the collector wants to decode at once.
        """
        buffer = state.buffer
        try:
            fetch = buffer.load(max_bytes, turn_bytes, state.log_start)
        except _MAPPING_ERRORS as error:
            self._on_mapping_error(state, error)
            return None
        if fetch is None and (buffer.has_batches or self._sessions.replica_of(state) is None):
            # The buffer is empty, or its next batches follow a range that was in a mapping which has been dropped.
            self.discard(state)
        elif fetch is not None and fetch.is_mapped:
            self._sessions.count_mapped_read(state, fetch.next_offset - buffer.next_offset, fetch.stored_size)
        elif fetch is None:
            self.update_credit(state)
        return fetch

    def available_bytes(self, state: TopicPartitionState, wanted: int) -> int:
        """Returns the size of the batches that a partition can return now, or `wanted` if it need not wait for more."""
        buffer = state.buffer
        if not self._sessions.has_credit(state) or state.at_end or buffer.current is not None:
            return wanted  # The partition will receive nothing more, or some of these records were already returned.
        if buffer.next_offset >= buffer.mapped_end:
            return buffer.size
        try:
            fetch = buffer.read_mapped(buffer.next_offset, wanted, state.log_start)
        except _MAPPING_ERRORS:
            return wanted  # `next_fetch` handles the error.
        return buffer.size + (fetch.size if fetch.next_offset >= buffer.mapped_end else wanted)

    def read_ahead(self, state: TopicPartitionState, max_bytes: int) -> None:
        """Maps the batches after a large mapped fetch, and lets another thread verify their checksums."""
        current = state.buffer.current
        if self._run_in_background is not None and current is not None and current.size >= MIN_READ_AHEAD_BYTES:
            with suppress(*_MAPPING_ERRORS):  # `next_fetch` handles the error when the position gets there.
                state.buffer.read_ahead(current, state.end, max_bytes, self._run_in_background)

    def refetch_missing_columns(
        self, state: TopicPartitionState, fetch: CompletedFetch, stored: tuple[str, ...] | None
    ) -> bool:
        """Subscribes again if pruned batches lack a column, and returns whether they do.

        For example, a schema change can give a selected name to another column.
        """
        needed = state.layout.schema.conversion(column_mask, stored)
        if mask_includes(fetch.column_mask, needed):
            return False
        if not mask_includes(self._expected_mask(state.layout), needed):
            self._expected_columns = None
        self.discard(state)
        return True

    def request_metadata(self) -> None:
        """Refreshes the metadata soon."""
        self._scheduler.call_soon(self._metadata.request_update)

    def await_schema(self, state: TopicPartitionState, needed: SchemasNeeded | None = None) -> None:
        """Looks up the topic's newest schema or some schemas of the registry, and then makes a partition ready."""
        if not state.awaits_schema:
            state.awaits_schema = True
            self._awaiting_schema.append(state)
            self.update_credit(state)
        if needed is None:
            self.request_metadata()
        else:
            self._scheduler.call_soon(partial(self._look_up_schemas, needed))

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
        for crowding in self._sessions.partitions_to_evict():
            self.discard(crowding)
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
                self._subscribe(state, self._choose_replica(state, info, leader))
        for leader, states in lookups.items():
            for start in range(0, len(states), MAX_SHORT_LIST // 2):
                self._start_lookup(leader, states[start : start + MAX_SHORT_LIST // 2])
        self._sessions.send_changes()
        if self._awaiting_metadata:
            self._metadata.request_update()
        if not self._checks_started:
            self._checks_started = True
            self._scheduler.call_later(CHECK_INTERVAL_S, self._check_periodically)

    def _needs_replica(self, state: TopicPartitionState) -> bool:
        if not self._subscriptions.is_assigned(state) or state.error or state.verifying:
            return False
        if state in self._awaiting_metadata or self._sessions.replica_of(state) is not None:
            return False
        if state.position is None:
            return state.reset != COMMITTED and state.lookup is None
        is_blocked = state.paused or state.revoking or state.awaits_schema
        return not (is_blocked or state.at_end or state.buffer.has_batches)

    def _choose_replica(self, state: TopicPartitionState, info: PartitionInfo, leader: Endpoint) -> Endpoint:
        """Returns an in-sync follower on this host if the leader is elsewhere, and otherwise the leader (KIP-392)."""
        may_read_follower = self._may_map(state) and not self._reads_leaders
        if may_read_follower and not self._sessions.may_be_local(leader):
            for follower in info.followers:
                if self._sessions.may_be_local(follower) and follower not in self._failed_followers:
                    return follower
        return leader

    def _may_map(self, state: TopicPartitionState) -> bool:
        return self._config.mapped_reads and not self._watermarks_only and state.leader_epoch > state.unmappable_epoch

    def _subscribe(self, state: TopicPartitionState, replica: Endpoint) -> None:
        request = FetchPartition(
            0,
            state.topic_id,
            state.partition,
            state.buffer.next_offset,
            state.leader_epoch,
            self._may_map(state),
            0 if self._watermarks_only else -1 if state.end is None else state.end,
            self._config.read_committed,
            state.buffer.last_epoch,
            self._expected_mask(state.layout),
        )
        if self._reads_ranges and state.end is not None:
            request.credit = self._config.max_partition_fetch_bytes
        if request.mapped and request.read_committed:
            state.buffer.expect_aborted()
        self._sessions.subscribe(state, replica, request)

    def _expected_mask(self, layout: TopicLayout) -> bytes:
        is_decoded = self.decoders is not None and not layout.typed
        if self._expected_columns is None or is_decoded:
            return ALL_COLUMNS
        try:
            stored = layout.project(self._expected_columns).stored
        except SchemaMismatch:
            return ALL_COLUMNS  # The call that takes the records raises this error, unless the column exists by then.
        return layout.schema.conversion(column_mask, stored)

    # Failovers

    def _on_session_closed(self, connection: NodeConnection, states: list[TopicPartitionState]) -> None:
        for state in states:
            self._leave_replica(state, connection.endpoint)
        error = connection.error
        if isinstance(error, AuthenticationError):
            self.report(error)
        elif not error.retriable and not self._scheduler.stopped:
            self._warn(f"Failed to fetch from {connection.address}. Retrying: {error}")

    def _leave_replica(self, state: TopicPartitionState, replica: Endpoint) -> None:
        """Continues at the leader after a follower has failed. After the leader has failed, waits for new metadata."""
        if self._sessions.is_follower(state, replica):
            self._failed_followers[replica] = self._scheduler.now()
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
            replica = self._sessions.replica_of(state)
            if state.lookup is not None and state.lookup[0] != leader:
                state.lookup = None
            if replica is None:
                self._mark_changed(state)
            elif replica != self._choose_replica(state, info, leader):
                self.restart(state)

    def _retry_waiting(self) -> None:
        waiting, self._awaiting_metadata = self._awaiting_metadata, {}
        for state in waiting:
            self._mark_changed(state)
        blocked, self._awaiting_schema = self._awaiting_schema, []
        for state in blocked:
            state.awaits_schema = False
            self._refresh(state)
            self._on_change()

    def _check_periodically(self) -> None:
        """Detects frozen replicas, and releases memory and files that an idle consumer would otherwise keep."""
        scheduler = self._scheduler
        scheduler.call_later(CHECK_INTERVAL_S, self._check_periodically)
        self._sessions.check()
        self._retry_waiting()
        retry_before = scheduler.now() - FOLLOWER_RETRY_S
        self._failed_followers = {key: at for key, at in self._failed_followers.items() if at > retry_before}

        self._subscriptions.settle_prepared()
        for state in self._subscriptions.assignment.values():
            if state.lookup is not None:
                self._metadata.request_update()
            buffer = state.buffer
            if buffer.position is None:
                continue
            # Without a subscription, the consumer would not learn that a segment has been deleted.
            may_be_deleted = self._sessions.replica_of(state) is None or buffer.next_offset < state.log_start
            if may_be_deleted and buffer.has_mapped_batches:
                self.discard(state)
            buffer.release_files()
        if not self._watermarks_only:
            self._on_change()  # The check may have read records on behalf of a caller that waits for them.

    def _warn(self, message: str) -> None:
        """Logs a warning unless it repeats the previous one."""
        if message != self._last_warning:
            self._last_warning = message
            self._scheduler.call_soon(partial(log.warning, "%s", message))

    # Responses

    def _on_part(self, subscription: FetchSubscription, part: FetchPart, data: Buffer) -> None:
        """Adds the batches and the watermarks of a response to their partition."""
        state = subscription.state
        if part.error or part.leader_epoch < state.leader_epoch:
            self._on_part_error(state, subscription.session.endpoint, part)
            return
        state.leader_epoch = part.leader_epoch
        state.readable_end = part.readable_end
        state.log_start = part.log_start
        self._on_ready(state)
        if part.aborted:
            state.buffer.add_aborted(part.aborted, part.log_start)
        if part.entries:
            if part.column_mask and part.column_mask != subscription.request.column_mask:
                raise ProtocolError("A fetch response has other columns than the consumer has requested.")
            try:
                fetch = CompletedFetch(
                    data, part.entries, part.cost, self._config.check_crcs, column_mask=part.column_mask
                )
            except CorruptRecord as error:
                self._on_fetch_error(state, error)
            else:
                state.buffer.add(fetch)
        elif part.path:
            self._on_mapped_part(subscription, part)

    def _on_mapped_part(self, subscription: FetchSubscription, part: FetchPart) -> None:
        state = subscription.state
        session = subscription.session
        if state.buffer.mapped_end < 0:
            # The consumer opens files in this directory, so a server must not be able to name an arbitrary one.
            parent, name = os.path.split(part.path)
            partitions = os.path.join(session.data_directory, "partitions")
            if not session.data_directory or parent != partitions or name in ("", ".", ".."):
                raise ProtocolError(f"The server named {part.path!r}, which is outside its data directory.")
        if not state.buffer.map(part.path, part.generation, part.readable_end):
            self.discard(state)
            self.rewind(state)
        elif state.buffer.next_offset > part.readable_end and not self._sessions.is_follower(state, session.endpoint):
            # A follower may still have to learn that the position is committed. Only the leader knows the log's range.
            self._stop_mapping(state)

    def _on_mapping_error(self, state: TopicPartitionState, error: RayQueueError) -> None:
        if not isinstance(error, OffsetOutOfRange):
            self._warn(f"Failed to map the log of {state}. Reading it over the connection instead: {error}")
        self._stop_mapping(state)

    def _stop_mapping(self, state: TopicPartitionState) -> None:
        """Continues over the leader's connection, where the leader reports the reason if the records are missing."""
        replica = self._sessions.replica_of(state)
        if replica is not None and self._sessions.is_follower(state, replica):
            self._failed_followers[replica] = self._scheduler.now()
        else:
            state.unmappable_epoch = state.leader_epoch
        self.discard(state)

    def _on_part_error(self, state: TopicPartitionState, replica: Endpoint, part: FetchPart) -> None:
        error = from_code(part.error, part.message)
        is_outdated = not part.error or 0 <= part.leader_epoch < state.leader_epoch
        if isinstance(error, RemoteStorageError):
            self._warn(f"Waiting for the object store to read {state}: {error}")
        if is_outdated or _needs_new_metadata(error) or self._sessions.is_follower(state, replica):
            self._leave_replica(state, replica)
        elif isinstance(error, LogTruncated) and self._config.auto_offset_reset != "none":
            # New records reuse the lost offsets, so continuing at the position would skip them.
            self._warn(f"{error} Continuing there instead of at offset {state.buffer.next_offset}.")
            self.discard(state)
            self.seek(state, min(part.readable_end, state.position or 0))
            state.committed = None
        elif isinstance(error, StorageError):
            self.report(error)
            self._leave_replica(state, replica)
        else:
            if isinstance(error, OffsetOutOfRange):
                state.log_start = part.log_start
                state.readable_end = part.readable_end
            self._on_fetch_error(state, error)

    def _on_fetch_error(self, state: TopicPartitionState, error: RayQueueError) -> None:
        """Handles an error at the end of a partition's buffer."""
        self._subscriptions.settle_prepared()
        offset = state.buffer.next_offset
        if state.buffer.has_batches:
            self.restart(state)  # The error recurs after the buffered records have been returned.
        elif isinstance(error, CorruptRecord):
            self.on_corrupt_batch(state, error, None)
        elif not isinstance(error, OffsetOutOfRange):
            self.fail(state, error)
        elif self._out_of_range_reset == "none":
            self.fail(state, OffsetOutOfRange(f"Offset {offset} is outside {_range_of(state)}. {_SEEK_ADVICE}"))
        elif state.buffer.waiting:
            self.discard(state)
            self.rewind(state)  # The reset must not skip those waiting rows that are still in the log.
        else:
            self._reset_position(state, offset)

    def _reset_position(self, state: TopicPartitionState, position: int) -> None:
        """Moves a position that is outside its log."""
        problem = f"Offset {position} is outside {_range_of(state)}."
        strategy = self._out_of_range_reset
        if position < state.log_start:
            problem += f" The records at {state.log_start - position} offsets were deleted before they were read."
            if self._on_deleted is not None:
                self._on_deleted(state.partition, range(position, state.log_start))
        if strategy == NEAREST_OFFSET:
            strategy = "earliest" if position < state.log_start else "latest"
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
            for timestamp in (reset_timestamp(state.reset), LATEST_TIMESTAMP)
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
                state.buffer.seek(wanted.offset if wanted.offset >= 0 else latest.offset, -1)
                state.reset = None
                self._mark_changed(state)
        self._on_change()

    # Corrupt batches

    def on_corrupt_batch(self, state: TopicPartitionState, error: CorruptRecord, next_offset: int | None) -> None:
        """Reports the corrupt batch at the position to its replica, which resigns if another replica has a copy.

        Args:
            state: The partition.
            error: The reason why the batch cannot be read.
            next_offset: The offset after the batch, or None if the batch has not arrived.
        """
        offset = state.buffer.next_offset
        replica = self._sessions.replica_of(state)
        problem = f"Cannot read {state} at offset {offset}: {error}"
        request = VerifyBatchRequest(state.topic_id, state.partition, offset)
        if replica is not None and self._sessions.is_follower(state, replica):
            self._stop_mapping(state)
            operation = self._verify_at_follower(replica, request)
        elif state.verified_offset == offset:
            self._fail_at_damage(state, problem, next_offset)
            return
        else:
            self.discard(state)
            state.verifying = True
            operation = self._verify_at_leader(state, request, problem, next_offset)
        self._warn(f"{problem} Asking the replica to verify its copy.")
        self._scheduler.call_soon(partial(self._scheduler.spawn, operation))

    def _fail_at_damage(self, state: TopicPartitionState, problem: str, next_offset: int | None) -> None:
        if next_offset is not None:
            target = f"TopicPartition({state.topic!r}, {state.partition}, {next_offset})"
            problem += f" To skip the damaged records, call seek({target})."
        self.fail(state, CorruptRecord(problem, offset=state.buffer.next_offset, next_offset=next_offset))

    async def _verify_at_follower(self, follower: Endpoint, request: VerifyBatchRequest) -> None:
        try:
            await self._network.call(follower, VERIFY_BATCH, request)
        except RayQueueError as error:  # A follower with a corrupt copy responds with an error and replicates again.
            log.debug("The follower did not confirm the batch at offset %d: %s", request.offset, error)

    async def _verify_at_leader(
        self, state: TopicPartitionState, request: VerifyBatchRequest, problem: str, next_offset: int | None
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
        if not state.verifying or state.buffer.next_offset != request.offset:
            return
        state.verifying = False
        self._mark_changed(state)
        if failure is None:
            state.verified_offset = request.offset
        elif isinstance(failure, CorruptRecord):
            # The damage can extend over many batches.
            self._fail_at_damage(state, problem, parse_next_intact_offset(failure) or next_offset)
        else:
            message = (
                f"Cannot read {state} at offset {request.offset}, and failed to find a valid copy: {failure} Run "
                "`rayqueue status`, and poll again."
            )
            self.report(CorruptRecord(message, offset=request.offset))


def _needs_new_metadata(error: RayQueueError) -> bool:
    """Returns whether to retry after a metadata refresh, which also shows whether a topic was really deleted."""
    return error.retriable or isinstance(error, UnknownTopicOrPartition)


def reset_timestamp(strategy: str | None) -> int:
    """Returns the timestamp with which a leader finds the offset for a value of `auto.offset.reset`."""
    _, _, duration_ms = (strategy or "").partition(":")
    if duration_ms:
        return max(0, time.time_ns() // 1_000_000 - int(duration_ms))
    return LATEST_TIMESTAMP if strategy == "latest" else EARLIEST_TIMESTAMP


def _range_of(state: TopicPartitionState) -> str:
    if state.log_start == state.readable_end:
        return f"{state}, which is empty and continues at offset {state.log_start}"
    return f"{state}, which has offsets {state.log_start} to {state.readable_end - 1}"
