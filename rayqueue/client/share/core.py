"""The share consumer without I/O. `rayqueue.ShareConsumer` and `rayqueue.aio.ShareConsumer` add only the waiting.

The coroutines run on the scheduler. The other methods run on the caller's thread.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from rayqueue.client.arguments import positive_int, topic_list
from rayqueue.client.consumer.completed_fetch import CompletedFetch, DecodedBatches
from rayqueue.client.consumer.deserializers import Deserializers
from rayqueue.client.consumer.membership import LEAVE_TIMEOUT_S
from rayqueue.client.consumer.message import Message, offsets_by_batch, topic_id_of
from rayqueue.client.conversion.tables import LEADING_COLUMNS, TableBuilder, TopicLayout, untyped_table_schema
from rayqueue.client.decoding import SchemasNeeded
from rayqueue.client.network.client import copy_error
from rayqueue.client.network.coordinators import CoordinatorConnection
from rayqueue.client.network.discovery import current_ray_process
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Future, ScheduledTask, TaskScheduler
from rayqueue.client.share.acknowledgements import runs
from rayqueue.client.share.fetcher import AcquiredBatches, Demand, ShareFetcher
from rayqueue.client.share.leaders import LeaderClient
from rayqueue.common.config.clients import ShareConsumerConfig
from rayqueue.common.config.settings import INT32_MAX
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA, MetadataColumns
from rayqueue.common.format.schema.schemas import metadata_column
from rayqueue.common.protocol.api import MAX_NAME_CHARACTERS
from rayqueue.common.protocol.dead_letters import error_report, error_text
from rayqueue.common.protocol.groups import JOIN_EPOCH, LEAVE_EPOCH, GroupPartition
from rayqueue.common.protocol.share import (
    SHARE_HEARTBEAT,
    Acknowledgement,
    AcknowledgeType,
    ShareHeartbeatRequest,
)
from rayqueue.errors import (
    AuthenticationError,
    AuthorizationError,
    ClientClosed,
    ClusterRolledBack,
    ConfigError,
    GroupNotFound,
    InconsistentGroupProtocol,
    InvalidRecordState,
    RayQueueError,
    RequestTimeout,
    StaleMemberEpoch,
    UndecodableValue,
    UnknownMember,
    Wakeup,
)

if TYPE_CHECKING:
    from rayqueue.client.decoding.decoder import TopicDecoder, TopicDecoders

log = logging.getLogger("rayqueue.consumer")

DELIVERY_COUNT = "delivery_count"
ACKNOWLEDGE_TYPES = {kind.name.lower(): kind for kind in AcknowledgeType if kind is not AcknowledgeType.RETURN}
# A poll waits this much longer than its timeout for a response that is on its way.
POLL_MARGIN_S = 0.5
# The first use of a share group creates two internal topics.
SUBSCRIBE_TIMEOUT_S = 30.0
# Only the first ranges of a call have its error, so that the request stays small.
MAX_ERRORS_PER_CALL = 100
CLOSED_ERROR = "The consumer was closed before it acknowledged the record."

Calls = dict[GroupPartition, list[Acknowledgement]]


class ShareConsumerCore:
    """The state and the operations of one share consumer.

    Attributes:
        topics: The subscribed topic names.
        closing: Whether `close` was called.
    """

    def __init__(self, metadata: ClusterMetadata, config: ShareConsumerConfig) -> None:
        self.config = config
        self.topics: list[str] = []
        self.closing = False
        self._metadata = metadata
        self._scheduler = metadata.scheduler
        self._leaders = LeaderClient(metadata)
        self._fetcher = ShareFetcher(self._leaders, config.group_id, config.fetch_max_bytes, config.enable_auto_renew)
        self._coordinator = CoordinatorConnection(metadata, config.group_id)
        self._deserializers = Deserializers.of(config)
        self._decoders: TopicDecoders | None = None
        if config.decodes:
            from rayqueue.client.decoding import decoder

            create_layout = partial(TopicLayout, allow_pickle=config.allow_pickle)
            self._decoders = decoder.TopicDecoders(metadata, config, create_layout)
        self._ray_process = current_ray_process()
        self._layouts: dict[bytes, TopicLayout] = {}  # By topic id. The scheduler replaces the whole dict.
        self._subscribing: ScheduledTask[None] | None = None
        self._heartbeats: ScheduledTask[None] | None = None
        self._member_epoch = JOIN_EPOCH
        self._membership_error: RayQueueError | None = None
        self._polls: dict[ScheduledTask[None], None] = {}
        self._wakeup_requested = False

    # Membership

    async def subscribe(self, topics: list[str]) -> None:
        """Joins the group, and returns once a new group has its start offsets."""
        self.topics = topics
        if self._subscribing is not None:
            self._subscribing.cancel(RayQueueError("Another call has replaced the subscription."))
        self._subscribing = None
        await self._subscribed()

    async def _subscribed(self) -> None:
        """Waits for the subscription. Its task outlives the caller, so a short poll does not undo its progress."""
        if not self.topics:
            raise RayQueueError("The consumer has no topics. Call subscribe() first.")
        if self._subscribing is None:
            timeout = max(SUBSCRIBE_TIMEOUT_S, self._metadata.network.request_timeout)
            self._subscribing = self._scheduler.start(self._scheduler.with_timeout(self._join(), timeout))
        subscribing = self._subscribing
        if not subscribing.done:
            await self._scheduler.wait(subscribing, None)
        if subscribing.error is not None and subscribing is self._subscribing:
            self._subscribing = None
        subscribing.result()

    async def _join(self) -> None:
        for name in self.topics:
            await self._metadata.with_default_timeout(self._metadata.topic(name, refresh=True))
        if self._heartbeats is not None:
            self._heartbeats.cancel()
        interval = await self._heartbeat(self.topics)
        self._membership_error = None
        self._heartbeats = self._scheduler.spawn(self._send_heartbeats(interval))
        self._leaders.track(self.topics)
        self._update_layouts()
        await self._fetcher.open_partitions()

    async def _send_heartbeats(self, interval: float) -> None:
        try:
            while True:
                await self._scheduler.sleep(interval)
                interval = await self._heartbeat(None)
        except RayQueueError as error:
            self._membership_error = error

    async def _heartbeat(self, topics: list[str] | None) -> float:
        """Sends a heartbeat, rejoins if the member was removed, and returns the seconds until the next one."""
        request = ShareHeartbeatRequest(self.config.group_id, self._fetcher.member_id, self._member_epoch, topics)
        if self._member_epoch == JOIN_EPOCH:
            request.topics = self.topics
            request.ray_process = self._ray_process
            request.host = socket.gethostname()
            request.client_id = self.config.client_id[:MAX_NAME_CHARACTERS]
        try:
            response = await self._coordinator.call(SHARE_HEARTBEAT, request)
        except UnknownMember, StaleMemberEpoch:
            self._member_epoch = JOIN_EPOCH
            return await self._heartbeat(None)
        except GroupNotFound as error:  # This is Kafka's error for a group of another type.
            raise InconsistentGroupProtocol(str(error)) from None
        self._member_epoch = response.member_epoch
        if response.assignment is not None and topics is None:
            self._metadata.request_update()  # A topic or a partition has been created or deleted.
        return response.heartbeat_interval_ms / 1000

    # Reading

    def demand(self, count: int | None, name: str) -> Demand:
        """Validates the limit of a call that reads records. `name` is the name of its argument."""
        return Demand(self.config.max_poll_records if count is None else min(positive_int(count, name), INT32_MAX))

    async def poll(self, demand: Demand, timeout: float | None) -> None:
        """Fills `demand.acquired`, or leaves it empty after the timeout or after `close`."""
        if self.closing:
            raise ClientClosed("The consumer is closed. Create a new one.")
        if (error := self._membership_error) is not None:
            self._subscribing = self._membership_error = None  # The next call joins the group again.
            raise copy_error(error)
        task = self._scheduler.start(self._fetch(demand, timeout))
        self._polls[task] = None
        try:
            if not self._wakeup_requested:
                await self._scheduler.wait(task, None if timeout is None else timeout + POLL_MARGIN_S)
        finally:
            del self._polls[task]
            has_ended = task.done
            task.cancel()
        if has_ended and task.error is None:
            return
        await self.give_back(demand)
        if self._wakeup_requested:
            self._wakeup_requested = False
            raise Wakeup("ShareConsumer.wakeup() interrupted the call.")
        if has_ended and not self.closing and not getattr(task.error, "retriable", False):
            task.result()

    async def _fetch(self, demand: Demand, timeout: float | None) -> None:
        started_at = self._scheduler.now()
        while True:
            try:
                await self._subscribed()
                break
            except RayQueueError as error:
                if not error.retriable:
                    raise
        while True:
            remaining = None if timeout is None else max(0.0, started_at + timeout - self._scheduler.now())
            await self._fetcher.fetch(demand, remaining)
            while not all(map(self._can_decode, demand.acquired)):
                self._update_layouts()
                if not all(map(self._can_decode, demand.acquired)):
                    await self._metadata.topic(self._topic_name(demand.acquired[0]), refresh=True)
                    await self._scheduler.sleep(self._metadata.network.backoff(0))
            if self._decoders is None or await self._decode_values(self._decoders, demand):
                return

    async def _decode_values(self, decoders: TopicDecoders, demand: Demand) -> bool:
        """Fills `demand.values`. Returns False if it has given the records back, and has looked up schemas instead.

        Raises:
            UndecodableValue: A record is undecodable. It is released, and the others are given back.
        """
        decoder = decoders.of(self._layouts[demand.acquired[0].partition.topic_id]) if demand.acquired else None
        if decoder is None:
            return True
        try:
            # A record can add columns, and all records of a table need the same ones.
            while demand.values is None or any(one.layout is not decoder.layout for one in demand.values):
                demand.values = list(self._decode_with(decoder, demand.acquired))
        except SchemasNeeded as needed:
            await self.give_back(demand)  # An outage of the registry must not use up the deliveries of a record.
            lookup = decoders.catalog.look_up(needed)
            await self._scheduler.wait(lookup, None)
            if not getattr(lookup.error, "retriable", False):
                lookup.result()
            return False
        except UndecodableValue as error:
            acquired = demand.acquired
            demand.acquired = []
            demand.values = None
            self._fetcher.give_back(acquired, (error.partition, error.offset), error_text(error))
            raise
        return True

    def _decode_with(self, decoder: TopicDecoder, acquired: list[AcquiredBatches]) -> Iterator[DecodedBatches]:
        for stored in decode_acquired(acquired, self._layouts[acquired[0].partition.topic_id], None):
            for values in stored.rows(0, len(stored.offsets)).decode_in_steps(decoder.decode):
                yield stored.with_values(values, self._deserializers)

    def _topic_name(self, acquired: AcquiredBatches) -> str:
        topic = self._leaders.topics.get(acquired.partition.topic_id)
        if topic is None:
            raise RequestTimeout("The topic of the acquired records is no longer subscribed.")
        return topic.name

    def _can_decode(self, acquired: AcquiredBatches) -> bool:
        layout = self._layouts.get(acquired.partition.topic_id)
        return layout is not None and layout.schemas.latest >= acquired.batches.schema_version

    def _update_layouts(self) -> None:
        layouts = dict(self._layouts)
        for topic_id, topic in self._leaders.topics.items():
            if topic_id not in layouts or layouts[topic_id].schemas.latest < topic.schema.version:
                layouts[topic_id] = TopicLayout(topic, self.config.allow_pickle)
        self._layouts = layouts

    async def give_back(self, demand: Demand) -> None:
        """Returns the records of a call that has failed."""
        acquired = demand.acquired
        demand.acquired = []
        demand.values = None
        self._fetcher.give_back(acquired)

    async def wakeup(self) -> None:
        """Makes the current or the next poll raise `Wakeup`."""
        self._wakeup_requested = True
        self._cancel_polls()

    def _cancel_polls(self) -> None:
        for task in list(self._polls):
            task.cancel(RequestTimeout("The call was interrupted."))

    def messages(self, demand: Demand) -> list[Message]:
        """Decodes the acquired records."""
        messages: list[Message] = []
        for decoded in self._decode(demand, self._deserializers):
            messages += decoded.messages(0, len(decoded.offsets))
        return messages

    def table(self, selected: tuple[str, ...] | None, demand: Demand) -> pa.Table:
        """Decodes the acquired records as one table, which has no rows if there are none."""
        pieces = []
        counts = []
        for decoded in self._decode(demand, None, selected):
            pieces.append(decoded.rows(0, len(decoded.offsets)))
            counts += [decoded.delivery_count] * len(decoded.offsets)
        if pieces:
            columns = _with_positions(pieces[0].layout.metadata_columns, selected)
            for rows in pieces:
                rows.check_tombstones(columns)
            table = TableBuilder().build(pieces, columns)
        else:
            table = pa.Table.from_batches([], self._empty_schema(selected))
        field = pa.field(metadata_column(DELIVERY_COUNT, table.column_names), pa.int32(), nullable=False)
        return table.add_column(LEADING_COLUMNS, field, pa.array(counts, pa.int32()))

    def _empty_schema(self, selected: tuple[str, ...] | None) -> pa.Schema:
        layouts = [layout for layout in self._layouts.values() if layout.topic in self.topics]
        if not layouts:
            return untyped_table_schema(_with_positions(UNTYPED_SCHEMA.names, selected))
        layout = layouts[-1]
        if self._decoders is not None and (decoder := self._decoders.of(layout)) is not None:
            return decoder.provisional_schema(_with_positions(decoder.layout.metadata_columns, selected))
        return layout.project(_with_positions(layout.metadata_columns, selected)).schema

    def _decode(
        self, demand: Demand, deserializers: Deserializers | None, selected: tuple[str, ...] | None = None
    ) -> Iterator[DecodedBatches]:
        if demand.values is not None:
            yield from demand.values
        elif demand.acquired:
            layout = self._layouts[demand.acquired[0].partition.topic_id]
            yield from decode_acquired(demand.acquired, layout, deserializers, selected)

    # Acknowledging

    def prepare_acknowledgement(self, records: Any, kind: str, error: str | BaseException | None) -> Calls:
        """Converts the arguments of `ShareConsumer.acknowledge` to the acknowledgements for each partition."""
        if not isinstance(kind, str) or kind not in ACKNOWLEDGE_TYPES:
            raise ConfigError(f"The type must be one of {', '.join(map(repr, ACKNOWLEDGE_TYPES))}, not {kind!r}.")
        counts: dict[GroupPartition, dict[int, int]] = {}
        for partition, delivery_count, offsets in self._deliveries(records):
            counts.setdefault(partition, {}).update(dict.fromkeys(offsets, delivery_count))
        text = error_report(error)
        return {
            partition: [
                Acknowledgement(
                    first, end, ACKNOWLEDGE_TYPES[kind], count, text if number < MAX_ERRORS_PER_CALL else ""
                )
                for number, (first, end, count) in enumerate(runs(sorted(offsets.items())))
            ]
            for partition, offsets in counts.items()
        }

    def _deliveries(self, records: Any) -> Iterator[tuple[GroupPartition, int, Iterable[int]]]:
        """Yields the partition, the delivery count and the offsets of each group of records that arrived together."""
        if isinstance(records, (pa.Table, pa.RecordBatch)):
            ids = {layout.topic: topic_id for topic_id, layout in self._layouts.items()}
            columns = [_metadata_values(records, name) for name in ("topic", "partition", DELIVERY_COUNT, "offset")]
            for (topic, partition, count), rows in groupby(zip(*columns, strict=True), itemgetter(0, 1, 2)):
                if topic not in ids:
                    raise InvalidRecordState("The table has records of a topic that this consumer has not read.")
                yield GroupPartition(ids[topic], partition), count, map(itemgetter(3), rows)
            return
        messages = list(records) if isinstance(records, Iterable) else [records]
        if not all(issubclass(kind, Message) for kind in set(map(type, messages))):
            raise _not_acquired_error()
        for first, offsets in offsets_by_batch(messages):
            if not first.delivery_count:
                raise _not_acquired_error()
            yield GroupPartition(topic_id_of(first), first.partition), first.delivery_count, offsets

    async def acknowledge(self, calls: Calls, timeout: float | None) -> None:
        """Waits until the acknowledgements have been stored. After a timeout, they are retried in the background."""
        if self.closing:
            raise ClientClosed("The consumer is closed, and its locks have ended.")
        if not self._layouts.keys() >= {partition.topic_id for partition in calls}:
            raise InvalidRecordState("A record belongs to a topic that this consumer has not read.")
        outcomes = [self._fetcher.acknowledgements.send(partition, call) for partition, call in calls.items()]
        await self._metadata.with_default_timeout(_first_error(self._scheduler, outcomes), timeout)

    async def return_locks(self) -> None:
        """Gives back all records that have no outcome yet. Their deliveries do not count. `close` waits for that."""
        self._fetcher.acknowledgements.end_all(AcknowledgeType.RETURN)

    # Closing

    async def close(self, timeout: float | None = None) -> None:
        """Sends the remaining acknowledgements, releases the other records, leaves the group and stops the client."""
        self.closing = True
        self._cancel_polls()
        try:
            await self._scheduler.wait(
                self._scheduler.spawn(self._leave()), LEAVE_TIMEOUT_S if timeout is None else timeout
            )
        finally:
            self._scheduler.stop()

    async def _leave(self) -> None:
        for task in filter(None, (self._subscribing, self._heartbeats)):
            task.cancel(ClientClosed("The consumer is closed. Create a new one."))
        self._fetcher.acknowledgements.end_all(AcknowledgeType.RELEASE, CLOSED_ERROR)
        await self._fetcher.flush()
        if self._member_epoch != JOIN_EPOCH:
            request = ShareHeartbeatRequest(self.config.group_id, self._fetcher.member_id, LEAVE_EPOCH)
            try:
                await self._coordinator.call(SHARE_HEARTBEAT, request)
            except (AuthenticationError, AuthorizationError, ClusterRolledBack) as error:
                log.warning("Failed to leave the group %r: %s", self.config.group_id, error)


def subscribed_names(topics: Any) -> list[str]:
    """Returns the distinct topic names of a subscription, or raises `ConfigError` for a pattern."""
    names = topic_list(topics)
    if not names or not all(isinstance(name, str) and not name.startswith("^") for name in names):
        raise ConfigError(f"A share consumer needs topic names, and does not support patterns. It got {topics!r}.")
    return list(dict.fromkeys(map(str, names)))


def decode_acquired(
    acquired: Sequence[AcquiredBatches],
    layout: TopicLayout,
    deserializers: Deserializers | None,
    selected: tuple[str, ...] | None = None,
) -> Iterator[DecodedBatches]:
    """Decodes acquired records of one topic, for messages if there are deserializers, and otherwise for a table."""
    columns = None
    if deserializers is None:
        columns = layout.project(_with_positions(layout.metadata_columns, selected)).stored
    for (partition, delivery_count), parts in groupby(acquired, attrgetter("partition", "delivery_count")):
        # The leader starts a new part after each offset that it does not deliver, such as that of a marker.
        groups: list[list[CompletedFetch]] = []
        for part in parts:
            if not groups or not groups[-1][-1].can_join(part.batches):
                groups.append([])
            groups[-1].append(part.batches)
        for batches in map(CompletedFetch.join, groups):
            offset = batches.base_offset
            while offset < batches.next_offset:
                decoded = batches.decode(offset, layout, partition.partition, batches.size, columns, deserializers)
                decoded.delivery_count = delivery_count
                offset = decoded.next_offset
                yield decoded


def _not_acquired_error() -> ConfigError:
    return ConfigError("Expected a message, a list of messages or a table that a ShareConsumer has returned.")


def _with_positions(names: MetadataColumns, selected: tuple[str, ...] | None) -> tuple[str, ...] | None:
    """Returns the selected columns after those that every table has, because an acknowledgement needs them."""
    if selected is None:
        return None
    others = (name for name in selected if name != DELIVERY_COUNT)
    return tuple(dict.fromkeys([*names[:LEADING_COLUMNS], *others]))


def _metadata_values(table: pa.Table | pa.RecordBatch, name: str) -> list[Any]:
    """Returns a metadata column. It precedes the topic's columns, and has underscores if one of them has its name."""
    for index, candidate in enumerate(table.schema.names):
        if candidate.lstrip("_") == name:
            return table.column(index).to_pylist()
    raise ConfigError(f"The table lacks the column {name!r}. Keep the first five columns of consume_arrow()'s table.")


async def _first_error(scheduler: TaskScheduler, outcomes: Sequence[Future[None]]) -> None:
    for outcome in outcomes:
        await scheduler.wait(outcome, None)
    for outcome in outcomes:
        outcome.result()
