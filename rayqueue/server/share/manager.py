"""The share partitions and the share sessions of one replica actor, for native and for Kafka clients.

A fetch acquires records, stores the locks while it reads, and only then responds. Storing them has three effects. A
leader that has been replaced cannot deliver a record that its successor has finished. Delivery counts survive a
failover. A member keeps its locks across a failover, so a long task does not run twice.

A native member also keeps its locks if it replaces a closed connection within `group.disconnect.grace.ms`. A Kafka
client gives up its records with its connection, so its locks end immediately.

The write of the locks starts before the leader reads the records that it locks. After a slow read, the leader writes
again, because it may have been replaced in the meantime.
"""

# Decision: A share group stores a lock before it delivers the record. Kafka keeps locks only in the leader's memory.
# Reason: Only a stored lock has the three effects above.
# Cost: A fetch waits for one replicated write. The leader reads the records in the meantime. Concurrent fetches and
#   acknowledgements of a partition share that write, and so do the acknowledgements in Kafka's ShareFetch request.
#   `Queue.get` avoids it, because its acknowledgement is stored before the application sees the item.

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, TypeVar

from rayqueue.common.config.group import MAX_RECORD_LOCKS, GroupConfig
from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.metadata.records import GroupConfigRecord, Record, SettingsRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.network.framing import SMALL_FRAME_BYTES
from rayqueue.common.protocol.controller import DeleteTopicsRequest
from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.common.protocol.replica import ProduceBatch
from rayqueue.common.protocol.share import (
    MAX_ERROR_CHARACTERS,
    MAX_MEMBER_ID_BYTES,
    NO_SEQUENCE,
    Acknowledgement,
    AcknowledgeType,
    Withheld,
)
from rayqueue.common.security.quotas import QuotaType
from rayqueue.errors import (
    InvalidGroup,
    InvalidTopic,
    NotLeaderOrFollower,
    ProtocolError,
    RayQueueError,
    RecordTooLarge,
    UnknownTopicOrPartition,
)
from rayqueue.server.groups.group import check_id
from rayqueue.server.network.connection import ServerConnection
from rayqueue.server.network.scheduler import ITEMS_PER_STEP, in_steps
from rayqueue.server.replication.context import TICK_INTERVAL_S, TokenBucket
from rayqueue.server.replication.partition import Partition
from rayqueue.server.replication.replica_manager import ReplicaManager
from rayqueue.server.share.active_partition import COORDINATOR_WAIT_S, ActiveSharePartition, ShareServices, StoreOutcome
from rayqueue.server.share.holds import QueueHolds
from rayqueue.server.share.queue_leader import SMALL_DELETIONS_PER_S, QueueLeader
from rayqueue.server.share.reader import ShareReader
from rayqueue.server.share.share_partition import AcquiredRecords
from rayqueue.server.share.sources import check_reader

T = TypeVar("T")

MAX_SESSIONS_PER_CONNECTION = 16
MAX_SHARE_PARTITIONS = 100_000
MAX_WAIT_S = 30.0
# A share partition that was fenced is loaded again after this time, so that two leaders do not take turns quickly.
QUEUE_RELOAD_DELAY_S = 0.1
# The leader checks the progress of a large response at this interval.
DOWNLOAD_CHECK_INTERVAL_S = 0.25


class ShareSession:
    """The use of this process by one member. It lasts as long as its connection.

    Attributes:
        connection: The connection on which the member sends its requests.
        shares: The share partitions that the member has used.
        waiting: The fetches that wait for records, by the number that the member has given them.
        epoch: The number of the next request, for a Kafka client.
        partitions: The partitions that a Kafka client fetches. Its requests list only the changes.
        turn: Rotates the partitions, so that each of them comes first in some fetch.
    """

    def __init__(self, group_id: str, member_id: str, connection: ServerConnection) -> None:
        self.group_id = group_id
        self.member_id = member_id
        self.connection = connection
        self.closed = False
        self.shares: dict[GroupPartition, ActiveSharePartition] = {}
        self.waiting: dict[int, DelayedShareFetch] = {}
        self.epoch = 0
        self.partitions: dict[GroupPartition, None] = {}
        self.turn = 0


@dataclass(frozen=True, slots=True)
class FetchParams:
    """The limits of a fetch. `ShareFetchRequest` describes most of them.

    Attributes:
        single_topic: Whether all records must be of one topic.
        held: The member's known locks by partition, if the leader must return its other inherited locks.
        earlier_writes: The writes that the response also waits for. They end before the locks start.
    """

    max_records: int
    max_bytes: int
    max_wait_s: float
    min_records: int = 1
    provisional: bool = False
    single_topic: bool = False
    number: int = 0
    batch_wait_ms: int = 0
    held: Mapping[GroupPartition, Sequence[tuple[int, int]]] | None = None
    earlier_writes: Sequence[StoreOutcome] = ()


class Encoded[T](NamedTuple):
    """The first records of some batches, in the form in which a client receives them.

    Attributes:
        size: The memory that `data` takes, in bytes.
        end_offset: The offset after the last record. There is at least one record.
    """

    data: T
    size: int
    end_offset: int


# Converts batches for the client, within about the given number of bytes.
Encoder = Callable[[Partition, LogSlice, int], Awaitable[Encoded[T]]]


class Delivery[T](NamedTuple):
    """Locked records in their encoded form."""

    share: ActiveSharePartition
    records: AcquiredRecords
    data: T


@dataclass(slots=True)
class FetchResult[T]:
    """The outcome of a fetch.

    Attributes:
        deliveries: The records, in the order of their offsets within each partition.
        errors: The partitions that could not be fetched.
        has_records: Whether a fetch with `max_records=0` has found deliverable records.
        size: The memory that the deliveries take, in bytes.
    """

    deliveries: list[Delivery[T]] = field(default_factory=list)
    errors: dict[GroupPartition, RayQueueError] = field(default_factory=dict)
    has_records: bool = False
    withheld: Withheld = Withheld.NOTHING
    size: int = 0

    def add_error(self, key: GroupPartition, error: RayQueueError) -> None:
        """Records the error of a partition without its traceback, which would keep the records in a reference cycle."""
        self.errors[key] = error.with_traceback(None)


@dataclass(slots=True)
class PendingAcknowledgements:
    """The acknowledgements of several partitions, which have been applied and are being stored.

    Attributes:
        writes: The write of each partition that is available.
        errors: The partitions that are not available, or that have rejected their acknowledgements.
    """

    writes: dict[GroupPartition, StoreOutcome] = field(default_factory=dict)
    errors: dict[GroupPartition, RayQueueError] = field(default_factory=dict)

    async def failures(self) -> dict[GroupPartition, RayQueueError]:
        """Waits for the writes, and returns the error of each partition that has failed."""
        for key, write in self.writes.items():
            if (error := await write) is not None:
                self.errors[key] = error
        return self.errors


class DelayedShareFetch:
    """Acquires the records of one fetch, now or as soon as a partition has some.

    Attributes:
        acquired: The locked records.
        has_records: Whether a fetch with `max_records=0` has found deliverable records.
        withheld: The reason why the last attempt has acquired none of the deliverable records.
        cancelled: Whether the member no longer wants records from this fetch.
    """

    def __init__(self, session: ShareSession, shares: list[ActiveSharePartition], params: FetchParams) -> None:
        self.acquired: dict[ActiveSharePartition, list[AcquiredRecords]] = {}
        self.has_records = False
        self.withheld = Withheld.NOTHING
        self.cancelled = False
        self._session = session
        self._shares = shares
        self._params = params
        self._woken: asyncio.Future[None] | None = None

    def try_acquire(self) -> bool:
        """Acquires what is available, and returns whether the fetch is complete."""
        params = self._params
        member_id = self._session.member_id
        remaining = params.max_records if params.provisional else min(params.max_records, MAX_RECORD_LOCKS)
        topic_id = None
        for share in self._shares:
            if not share.is_serving or (params.single_topic and topic_id not in (None, share.key.topic_id)):
                continue
            machine = share.serving_machine()
            end = share.readable_end
            if not params.max_records:
                self.has_records |= machine.has_records_for(member_id, end, share.now())
                share.set_timer()
                continue
            # A full queue blocks its producers, so no further item would arrive.
            is_full = params.batch_wait_ms and 0 < share.partition.config.queue_max_size <= machine.waiting_count(end)
            ranges, is_isolated, self.withheld = machine.acquire(
                member_id,
                remaining,
                end,
                share.now(),
                min_records=params.min_records,
                provisional=params.provisional,
                has_other_records=bool(self.acquired),
                batch_wait_ms=0 if is_full else params.batch_wait_ms,
            )
            share.set_timer()  # Passing a suspected record starts a wait, even if nothing is acquired.
            if ranges:
                self.acquired[share] = ranges
                topic_id = share.key.topic_id
                remaining -= sum(one.end_offset - one.first_offset for one in ranges)
                if is_isolated or not remaining:
                    break
        return bool(self.acquired) or self.has_records

    async def wait(self, timeout_s: float) -> None:
        """Waits until records have been acquired, a partition has failed, or the time has passed."""
        loop = asyncio.get_running_loop()
        self._woken = loop.create_future()
        timer = loop.call_later(timeout_s, self.wake)
        for share in self._shares:
            share.waiters[self] = None
        try:
            await self._woken
        finally:
            timer.cancel()
            self.wake()

    def offer(self, share: ActiveSharePartition) -> int:
        # The loop does not notice that a Kafka client has disconnected while its request is being handled.
        if self._session.connection.is_kafka and self._session.connection.share.has_disconnected():
            self.cancel()
        elif self.try_acquire():
            self.wake()
        return int(self.has_records)

    def cancel(self) -> None:
        """Makes the fetch respond without waiting any longer."""
        self.cancelled = True
        self.wake()

    def wake(self) -> None:
        for share in self._shares:
            share.waiters.pop(self, None)
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)


class SharePartitionManager:
    """Serves the share groups and the queues of the partitions that this process leads.

    Args:
        replicas: The partitions of the process.
        services: The services for the share partitions.
        reader: Reads the records.
        delete_topics: Sends a request to the controller.

    Attributes:
        holds: The queues for which clients have open handles.
    """

    def __init__(
        self,
        replicas: ReplicaManager,
        services: ShareServices,
        reader: ShareReader,
        delete_topics: Callable[[DeleteTopicsRequest], Awaitable[Any]],
    ) -> None:
        self._replicas = replicas
        self._context = replicas.context
        self._services = services
        self._reader = reader
        self._delete_topics = delete_topics
        self._state = ClusterState()
        self._shares: dict[tuple[str, GroupPartition], ActiveSharePartition] = {}
        self._queues: dict[bytes, QueueLeader] = {}  # By topic id.
        self.holds = QueueHolds(self._queues.__contains__, self._hold_released)
        self._small_deletions = TokenBucket(SMALL_DELETIONS_PER_S, self._context.loop.time)
        self._sessions: dict[tuple[str, str], ShareSession] = {}
        self._sessions_of: dict[ServerConnection, dict[ShareSession, None]] = {}

    def apply_metadata(self, state: ClusterState, records: Iterable[Record], is_snapshot: bool) -> None:
        """Adopts the settings of the groups. The arguments are those of `ReplicaManager.apply_metadata`."""
        self._state = state
        changed = set[str]()
        affects_all = is_snapshot
        for record in records:
            affects_all |= isinstance(record, SettingsRecord)
            if isinstance(record, GroupConfigRecord):
                changed.add(record.group_id)
        if changed or affects_all:
            for share in list(self._shares.values()):
                if affects_all or share.group_id in changed:
                    share.set_config(state.group_config(share.group_id))

    def group_config(self, group_id: str) -> GroupConfig:
        return self._state.group_config(group_id)

    def lock_duration_ms(self, group_id: str) -> int:
        return self.group_config(group_id).share_record_lock_duration_ms

    # Sessions

    def find_session(self, group_id: str, member_id: str) -> ShareSession | None:
        return self._sessions.get((group_id, member_id))

    def open_session(self, connection: ServerConnection, group_id: str, member_id: str) -> ShareSession:
        """Returns the member's session on a connection. It takes over the locks of a session on an older connection.

        Raises:
            InvalidGroup: An id is empty or too long.
            NotLeaderOrFollower: The connection has closed, or the member has replaced it.
            ProtocolError: The connection has too many sessions.
        """
        session = self._sessions.get((group_id, member_id))
        if session is not None and session.connection is connection:
            return session
        check_id("group id", group_id)
        if not 0 < len(member_id.encode()) <= MAX_MEMBER_ID_BYTES:
            raise InvalidGroup(f"The member id must have 1 to {MAX_MEMBER_ID_BYTES} bytes.")
        if connection.closed or (session is not None and session.connection.number > connection.number):
            raise NotLeaderOrFollower(f"Member {member_id!r} no longer uses this connection.")
        if connection not in self._sessions_of:
            self._sessions_of[connection] = {}
            connection.on_close(partial(self._connection_closed, connection))
        if len(self._sessions_of[connection]) >= MAX_SESSIONS_PER_CONNECTION:
            raise ProtocolError(f"At most {MAX_SESSIONS_PER_CONNECTION} share consumers can use one connection.")
        successor = self._sessions[group_id, member_id] = ShareSession(group_id, member_id, connection)
        self._sessions_of[connection][successor] = None
        if session is not None:
            successor.shares = self._end_session(session)
            for share in successor.shares.values():
                if share.is_serving:
                    share.serving_machine().disconnect(member_id, deadline_ms=None)
                    share.changed(store=share.serving_machine().has_changes)
        return successor

    def close_session(self, session: ShareSession) -> None:
        """Ends a session. Its locks end now, or after the grace period of a native member."""
        if not session.closed:
            del self._sessions[session.group_id, session.member_id]
            for share in self._end_session(session).values():
                self._detach(session, share)

    def _end_session(self, session: ShareSession) -> dict[GroupPartition, ActiveSharePartition]:
        session.closed = True
        del self._sessions_of[session.connection][session]
        for fetch in list(session.waiting.values()):
            fetch.cancel()
        shares, session.shares = session.shares, {}
        return shares

    def _connection_closed(self, connection: ServerConnection) -> None:
        for session in list(self._sessions_of[connection]):
            self.close_session(session)
        del self._sessions_of[connection]

    def _detach(self, session: ShareSession, share: ActiveSharePartition) -> None:
        member_id = session.member_id
        grace_ms = self._context.config.group_disconnect_grace_ms
        share.members.discard(member_id)
        if not share.is_serving:
            share.close_if_unused()
            return
        machine = share.serving_machine()
        machine.end_session(member_id, share.now(), session.connection.host)
        share.set_timer()
        if not machine.holds_locks(member_id):
            share.close_if_unused()
            return
        if session.connection.is_kafka:
            machine.abandon(member_id, share.now())
        else:
            machine.disconnect(member_id, None if grace_ms < 0 else share.now().monotonic_ms + grace_ms)
        share.changed(store=machine.has_changes)

    # Share partitions

    def active_partitions(self) -> list[tuple[ActiveSharePartition, QueueLeader | None]]:
        """Returns each share partition of this process, together with its queue if it has one."""
        return [(share, self._queues.get(share.key.topic_id)) for share in self._shares.values()]

    def _attach(self, session: ShareSession, key: GroupPartition) -> ActiveSharePartition:
        """Returns the share partition that a session uses, and starts loading it if necessary."""
        if session.closed:
            raise NotLeaderOrFollower(f"The session of member {session.member_id!r} has ended.")
        check_reader(self._state, session.connection.peer.caller, session.group_id, key.topic_id)
        share = session.shares.get(key)
        if share is None or share.error is not None:
            share = session.shares[key] = self._activate(session.group_id, key)
            share.members.add(session.member_id)
            if share.is_serving:
                share.serving_machine().reconnect(session.member_id, share.now())
            if share.is_serving and key.topic_id not in self._queues:
                share.changed(store=True)  # The write detects a reset, which requires that the group was empty.
        if (queue := self._queues.get(key.topic_id)) is not None:
            queue.note_use()
        return share

    def _activate(self, group_id: str, key: GroupPartition) -> ActiveSharePartition:
        if (share := self._shares.get((group_id, key))) is not None:
            return share
        topic = self._state.topics_by_id.get(key.topic_id)
        if topic is None or not 0 <= key.partition < len(topic.partitions):
            raise UnknownTopicOrPartition(f"Partition {key.partition} of topic id {key.topic_id.hex()} does not exist.")
        partition = self._replicas.partitions.get((key.topic_id, key.partition))
        if partition is None:
            raise NotLeaderOrFollower(f"This process has no replica of partition {topic.name}-{key.partition}.")
        if partition.leader is None:
            raise partition.not_leader_error()
        is_queue = partition.config.queue_enable
        if is_queue and group_id != topic.name:
            raise InvalidGroup(
                f"The queue {topic.name!r} deletes the items that its own group has finished, so group {group_id!r} "
                f"would miss some. Use the group id {topic.name!r}."
            )
        if len(self._shares) >= MAX_SHARE_PARTITIONS and not is_queue:
            raise NotLeaderOrFollower(f"This process already serves {MAX_SHARE_PARTITIONS} share partitions.")
        config = self._state.group_config(group_id)
        share = self._shares[group_id, key] = ActiveSharePartition(
            self._services, group_id, partition, len(topic.partitions), config, self._share_closed
        )
        if is_queue:
            delete_queue = partial(self._delete_queue, key.topic_id)
            is_held = partial(self.holds.is_held, key.topic_id)
            self._queues[key.topic_id] = QueueLeader(self._context, share, delete_queue, is_held, self._small_deletions)
        return share

    def _share_closed(self, share: ActiveSharePartition) -> None:
        del self._shares[share.group_id, share.key]
        for member_id in share.members:
            if (session := self._sessions.get((share.group_id, member_id))) is not None:
                session.shares.pop(share.key, None)
        if (queue := self._queues.pop(share.key.topic_id, None)) is not None:
            queue.close()
            self.holds.queue_closed(share.key.topic_id)
            self._context.loop.call_later(QUEUE_RELOAD_DELAY_S, self._start_queue, share.key.topic_id)

    # Queues

    async def clean_up_queues(self) -> None:
        """Deletes the finished items of all queues without waiting for the interval."""
        await asyncio.gather(*(queue.clean_up(is_forced=True) for queue in self._queues.values()))

    def queue(self, topic_id: bytes) -> QueueLeader:
        """Returns a queue that this process leads.

        Raises:
            RayQueueError: The topic does not exist, is not a queue, or has another leader.
        """
        if topic_id not in self._queues:
            topic = self._state.topics_by_id.get(topic_id)
            if topic is None:
                raise UnknownTopicOrPartition(f"No queue has the topic id {topic_id.hex()}.")
            if not self._state.is_queue(topic.name):
                raise InvalidTopic(f"Topic {topic.name!r} is not a queue.")
            self._activate(topic.name, GroupPartition(topic_id, 0))
        return self._queues[topic_id]

    def check_put(self, batch: ProduceBatch, offset: int) -> None:
        """Raises an error unless a queue accepts a batch. It is the `check_queue_room` of `ReplicaContext`."""
        self.queue(batch.topic_id).check_room(offset, batch.record_count, is_delayed=batch.delay_ms > 0)

    def schedule_queue(self, topic_id: bytes) -> None:
        """Loads a queue that this process has begun to lead. It is the `on_queue_leadership` of `ReplicaContext`."""
        self._context.loop.call_soon(self._start_queue, topic_id)

    def _start_queue(self, topic_id: bytes) -> None:
        """Loads a queue without waiting for a client, so that it frees its space and can expire."""
        partition = self._replicas.partitions.get((topic_id, 0))
        if partition is not None and partition.leader is not None and topic_id in self._state.topics_by_id:
            self.queue(topic_id)

    def _hold_released(self, topic_id: bytes) -> None:
        if (queue := self._queues.get(topic_id)) is not None:
            queue.note_use()

    async def _delete_queue(self, topic_id: bytes) -> None:
        state = self._state
        if (topic := state.topics_by_id.get(topic_id)) is not None:
            names = [name for name in (topic.name, state.dead_letter_queue(topic.name)) if name]
            ids = {name: state.topics[name].topic_id for name in names}
            await self._delete_topics(DeleteTopicsRequest(names, topic_ids=ids))

    # Acknowledging

    async def acknowledge(
        self,
        session: ShareSession,
        key: GroupPartition,
        calls: Sequence[Sequence[Acknowledgement]],
        sequence: int = NO_SEQUENCE,
    ) -> list[RayQueueError | None]:
        """Applies sets of acknowledgements, waits until the result is stored, and returns the error of each set.

        Raises:
            RayQueueError: The partition is not available. The acknowledgements may or may not have taken effect.
        """
        share = self._attach(session, key)
        machine = await share.loaded()
        errors = machine.acknowledge(session.member_id, calls, share.now(), sequence)
        share.changed()
        await share.store()
        return errors

    async def start_acknowledging(
        self, session: ShareSession, calls: Mapping[GroupPartition, Sequence[Acknowledgement]]
    ) -> PendingAcknowledgements:
        """Applies one set of acknowledgements for each partition, without waiting until the result is stored.

        A `fetch` that follows immediately stores its locks with the same write.
        """
        pending = PendingAcknowledgements()
        shares = await self._load(session, list(calls), pending.errors)
        async for share in in_steps(shares):
            if share.is_serving:
                (error,) = share.serving_machine().acknowledge(session.member_id, [calls[share.key]], share.now())
                share.changed()
                if error is not None:
                    pending.errors[share.key] = error
        for number, share in enumerate(shares, 1):
            try:
                pending.writes[share.key] = share.start_store()
            except RayQueueError as failure:
                pending.errors[share.key] = failure.with_traceback(None)
            if not number % ITEMS_PER_STEP:
                await asyncio.sleep(0)
        return pending

    # Fetching

    async def fetch[T](
        self, session: ShareSession, keys: Sequence[GroupPartition], params: FetchParams, encode: Encoder[T]
    ) -> FetchResult[T]:
        """Acquires and reads records. The caller must send them without waiting for anything else."""
        result: FetchResult[T] = FetchResult()
        loop = self._context.loop
        charges = session.connection.charges
        deadline_s = loop.time() + min(params.max_wait_s, MAX_WAIT_S)
        shares = await self._prepare(session, keys, params, result)
        if (quotas := session.connection.throttle.quotas) is not None:
            params = dataclasses.replace(params, max_bytes=quotas.fetch_limit(params.max_bytes))
        if charges.account.fetches_must_wait:
            await charges.wait_to_respond()
        while shares and not session.closed:
            fetch = DelayedShareFetch(session, shares, params)
            if not fetch.try_acquire() and not result.errors and deadline_s > loop.time():
                await self._wait(session, shares, fetch, params.number, deadline_s - loop.time())
                if fetch.withheld and not (fetch.acquired or fetch.cancelled or session.closed):
                    fetch.try_acquire()  # Another member may have taken those items.
            result.has_records = fetch.has_records
            result.withheld = fetch.withheld
            if fetch.acquired:
                await self._deliver(session, fetch.acquired, params, encode, result)
            result.errors.update((share.key, share.error) for share in shares if share.error is not None)
            if result.deliveries or result.errors or fetch.cancelled or not fetch.acquired:
                break
            result.size = 0  # The acquired offsets had no records, or the fetch has given back what it had read.
            await asyncio.sleep(0)
        if quotas is not None:
            quotas.record(QuotaType.FETCH, result.size)
        if result.size > SMALL_FRAME_BYTES and not session.closed:
            locks = [(one.share, one.records) for one in result.deliveries]
            self._context.spawn(_restart_locks_during_download(session, locks, self._sessions_of[session.connection]))
        return result

    async def _load(
        self, session: ShareSession, keys: Sequence[GroupPartition], errors: dict[GroupPartition, RayQueueError]
    ) -> list[ActiveSharePartition]:
        """Returns the share partitions whose state is loaded in time, and adds the other ones to `errors`."""
        attached = []
        for number, key in enumerate(dict.fromkeys(keys), 1):
            try:
                attached.append(self._attach(session, key))
            except RayQueueError as error:
                errors[key] = error.with_traceback(None)
            if not number % ITEMS_PER_STEP:
                await asyncio.sleep(0)
        shares = []
        deadline_s = self._context.loop.time() + COORDINATOR_WAIT_S
        for share in attached:
            try:
                if self._context.loop.time() < deadline_s:
                    await share.loaded()
                share.serving_machine()
            except RayQueueError as error:
                errors[share.key] = error.with_traceback(None)
            else:
                shares.append(share)
        return shares

    async def _prepare(
        self, session: ShareSession, keys: Sequence[GroupPartition], params: FetchParams, result: FetchResult[Any]
    ) -> list[ActiveSharePartition]:
        """Returns the share partitions that can be fetched, in the order in which this fetch tries them."""
        shares = await self._load(session, keys, result.errors)
        if params.held is not None and not session.closed:
            await self._reclaim(session, shares, params.held, result)
            shares = [share for share in shares if share.key not in result.errors]
        session.turn += 1
        first = session.turn % max(1, len(shares))
        return shares[first:] + shares[:first]

    async def _reclaim(
        self,
        session: ShareSession,
        shares: list[ActiveSharePartition],
        held: Mapping[GroupPartition, Sequence[tuple[int, int]]],
        result: FetchResult[Any],
    ) -> None:
        """Compares a member's locks with those that it has reported.

        A native member repeats its report until a response confirms it. That response waits for a write, because the
        report has no effect at a leader that has been replaced.
        """
        for share in shares:
            if share.is_serving:
                machine = share.serving_machine()
                machine.reclaim(session.member_id, held.get(share.key, ()), share.now())
                share.changed(store=machine.has_changes)
        if not session.connection.is_kafka:
            for share, write in self._store_locks(shares).items():
                if (failure := await write) is not None:
                    result.add_error(share.key, failure)

    async def _wait(
        self,
        session: ShareSession,
        shares: list[ActiveSharePartition],
        fetch: DelayedShareFetch,
        number: int,
        timeout_s: float,
    ) -> None:
        if not all(share.is_serving for share in shares):
            return
        for share in shares:
            self._reader.watch(share.partition)
        if (previous := session.waiting.get(number)) is not None:
            previous.cancel()
        session.waiting[number] = fetch
        try:
            await fetch.wait(timeout_s)
        finally:
            if session.waiting.get(number) is fetch:
                del session.waiting[number]

    async def _deliver[T](
        self,
        session: ShareSession,
        acquired: dict[ActiveSharePartition, list[AcquiredRecords]],
        params: FetchParams,
        encode: Encoder[T],
        result: FetchResult[T],
    ) -> None:
        """Reads the acquired records and stores their locks. It gives back every record that it does not deliver."""
        charges = session.connection.charges
        config = self._context.config
        member_id = session.member_id
        is_atomic = params.min_records > 1
        limit = config.socket_request_max_bytes if is_atomic else min(params.max_bytes, config.fetch_max_bytes)
        await charges.wait_to_respond()  # One append can wake the fetches of many groups.
        charged = limit
        charges.add_response(charged)
        try:
            started_s = self._context.loop.time()
            writes = {} if params.provisional else self._store_locks(acquired)
            deliveries: dict[ActiveSharePartition, list[Delivery[T]]] = {}
            for share, ranges in acquired.items():
                share.changed()
                try:
                    deliveries[share] = await self._read(member_id, share, ranges, limit, encode, result)
                    if is_atomic and _count(one.records for one in deliveries[share]) < params.min_records:
                        _check_batch_size(result.size, limit)
                        deliveries[share] = []
                except RayQueueError as error:
                    result.add_error(share.key, error)
            charges.add_response(result.size - charged)  # A single record can exceed the limit.
            charged = result.size
            if self._context.loop.time() - started_s > TICK_INTERVAL_S:
                writes = self._store_locks(writes)  # The leader may have been replaced during a slow read.
            for share, write in writes.items():
                if (failure := await write) is not None:
                    result.add_error(share.key, failure)
            for write in params.earlier_writes:
                await write
        finally:
            charges.add_response(-charged)
        if session.closed:
            return  # Its locks have ended, or belong to the member's next session, which may have acquired them again.
        for share, ranges in acquired.items():
            if not share.is_serving:
                continue
            machine = share.serving_machine()
            now = share.now()
            sent = [] if share.key in result.errors else deliveries[share]
            sent = [one for one in sent if machine.confirm_delivery(member_id, one.records, now)]
            unsent = list(_difference(ranges, [one.records for one in sent]))
            for records in reversed(unsent):
                machine.give_back(member_id, records)
            if unsent:
                share.changed(store=not params.provisional)
            if sent:
                share.delivered_ms = now.monotonic_ms
            result.deliveries += sent
            share.partition.topic.traffic.records_out += _count(one.records for one in sent)

    def _store_locks(self, shares: Iterable[ActiveSharePartition]) -> dict[ActiveSharePartition, StoreOutcome]:
        return {share: share.start_store() for share in shares if share.is_serving}

    async def _read[T](
        self,
        member_id: str,
        share: ActiveSharePartition,
        ranges: list[AcquiredRecords],
        limit: int,
        encode: Encoder[T],
        result: FetchResult[T],
    ) -> list[Delivery[T]]:
        """Reads acquired ranges until the fetch has reached `limit` bytes. It finishes the offsets without records."""
        deliveries: list[Delivery[T]] = []
        partition = share.partition
        async with share.read_lock:
            for offset, end, delivery_count in ranges:
                while offset < end and (result.size < limit or not result.size):
                    share.serving_machine()
                    piece = await self._reader.read(partition, offset, end, limit - result.size, share.isolation)
                    if piece.batches is None:
                        share.serving_machine().skip(offset, min(piece.end_offset, share.readable_end))
                        share.changed(store=True)
                        offset = piece.end_offset
                    else:
                        try:
                            encoded = await encode(partition, piece.batches, limit - result.size)
                        except RecordTooLarge as error:  # The delivery counts, so the record cannot block the group.
                            self._fail_delivery(member_id, share, offset, error)
                            offset += 1
                            continue
                        records = AcquiredRecords(offset, encoded.end_offset, delivery_count)
                        deliveries.append(Delivery(share, records, encoded.data))
                        partition.topic.traffic.bytes_out += encoded.size
                        result.size += encoded.size
                        offset = encoded.end_offset
                    if offset < end or len(ranges) > 1:
                        await asyncio.sleep(0)
        return deliveries

    def _fail_delivery(self, member_id: str, share: ActiveSharePartition, offset: int, error: RayQueueError) -> None:
        release = Acknowledgement(offset, offset + 1, AcknowledgeType.RELEASE, error=str(error)[:MAX_ERROR_CHARACTERS])
        share.serving_machine().acknowledge(member_id, [[release]], share.now())
        share.changed(store=True)


def _check_batch_size(size: int, limit: int) -> None:
    if size >= limit:
        raise RecordTooLarge(
            f"The requested items exceed socket.request.max.bytes={limit}. Take fewer items at a time."
        )


def _count(ranges: Iterable[AcquiredRecords]) -> int:
    return sum(one.end_offset - one.first_offset for one in ranges)


async def _restart_locks_during_download(
    session: ShareSession,
    locks: Sequence[tuple[ActiveSharePartition, AcquiredRecords]],
    sessions: Iterable[ShareSession],
) -> None:
    """Restarts the locks of a response for as long as its bytes keep reaching the member.

    The member can neither renew nor acknowledge records that are still on a slow link. Later responses extend nothing.

    A member sends no renewal before the previous one is confirmed, and that response waits behind this one. The other
    locks that the connection's members hold in queues therefore restart as well.
    """
    await asyncio.sleep(DOWNLOAD_CHECK_INTERVAL_S)
    remaining = undelivered = session.connection.undelivered_bytes()
    while remaining > 0:
        await asyncio.sleep(DOWNLOAD_CHECK_INTERVAL_S)
        previous, undelivered = undelivered, session.connection.undelivered_bytes()
        if session.closed:
            return
        if undelivered < previous:
            remaining -= previous - undelivered
            for share, records in locks:
                if share.is_serving:
                    share.serving_machine().confirm_delivery(session.member_id, records, share.now())
            for other in sessions:
                for share in other.shares.values():
                    if share.is_serving and share.partition.config.queue_enable:
                        share.serving_machine().restart_locks(other.member_id, share.now())


def _difference(ranges: list[AcquiredRecords], parts: list[AcquiredRecords]) -> Iterable[AcquiredRecords]:
    """Yields what remains of ascending ranges without some ascending parts of them."""
    remaining = iter(parts)
    part = next(remaining, None)
    for first, end, delivery_count in ranges:
        while part is not None and part.first_offset < end:
            if first < part.first_offset:
                yield AcquiredRecords(first, part.first_offset, delivery_count)
            first = part.end_offset
            part = next(remaining, None)
        if first < end:
            yield AcquiredRecords(first, end, delivery_count)
