"""Kafka's ShareFetch and ShareAcknowledge APIs (KIP-932), with which a member acquires and acknowledges records.

A member has a *share session* with each node. The epoch 0 opens it, and the epoch -1 closes it. Every other request has
the next epoch, and a fetch lists only the partitions that it adds, forgets or acknowledges. The session also ends with
the connection that has opened it. The end of a session ends its locks.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping
from weakref import WeakSet

from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import (
    NO_NODE,
    InvalidShareSessionEpoch,
    ShareSessionLimitReached,
    ShareSessionNotFound,
    UnknownTopicId,
    error_code,
)
from rayqueue.common.protocol.kafka.codec import MAX_ELEMENTS, Message
from rayqueue.common.protocol.share import Acknowledgement, AcknowledgeType
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Action
from rayqueue.common.security.quotas import QuotaType
from rayqueue.errors import NotLeaderOrFollower, ProtocolError, RayQueueError, UnknownTopicOrPartition
from rayqueue.server.kafka.record_reader import convert_batches
from rayqueue.server.kafka.server import KafkaRequest, KafkaServer, error_fields
from rayqueue.server.network.scheduler import in_steps
from rayqueue.server.replication.partition import Partition
from rayqueue.server.replication.partition_state import NO_EPOCH
from rayqueue.server.share.manager import (
    Encoded,
    FetchParams,
    FetchResult,
    PendingAcknowledgements,
    SharePartitionManager,
    ShareSession,
)

OPEN_EPOCH = 0
CLOSE_EPOCH = -1
MAX_EPOCH = 2**31 - 1
FIRST_RENEW_VERSION = 2  # KIP-1222

# A client cannot acknowledge while its fetch waits, and its own locks can be the reason why it gets no further records.
MAX_WAIT_WITH_LOCKS_S = 0.05

# The partitions of all large sessions of a process have one limit. A member can always open a small session.
SMALL_SESSION_PARTITIONS = 100
MAX_LARGE_SESSION_PARTITIONS = 250_000

# A client sends this type for an offset that it has acquired but for which it has received no record.
GAP = 0
_TYPES = {
    GAP: AcknowledgeType.ACCEPT,
    **{kind.value: kind for kind in (AcknowledgeType.ACCEPT, AcknowledgeType.RELEASE, AcknowledgeType.REJECT)},
}
_TYPES_WITH_RENEW = _TYPES | {AcknowledgeType.RENEW.value: AcknowledgeType.RENEW}

# The acknowledgement batches of each partition that a request lists.
Listed = dict[GroupPartition, list[Message]]


class ShareFetchApis:
    """Handles the requests of Kafka's share consumers at a replica actor."""

    def __init__(self, server: KafkaServer, manager: SharePartitionManager) -> None:
        self._loader = server.actor.metadata
        self._manager = manager
        self._large_sessions: WeakSet[ShareSession] = WeakSet()
        server.register(apis.SHARE_FETCH, self._share_fetch)
        server.actor.server.quotas.metered[apis.SHARE_FETCH.key] = QuotaType.FETCH
        server.register(apis.SHARE_ACKNOWLEDGE, self._share_acknowledge)

    async def _share_fetch(self, request: KafkaRequest) -> Message:
        body = request.body
        listed = _listed_partitions(request.body)
        epoch = body["share_session_epoch"]
        try:
            if epoch == OPEN_EPOCH:
                session = self._open_session(request, listed)
            else:
                session = self._continue_session(request, from_any_connection=epoch == CLOSE_EPOCH)
            has_new_partitions = self._update_partitions(session, listed, body["forgotten_topics_data"])
        except RayQueueError as error:
            return _reject(request, error)
        entries: dict[GroupPartition, Message] = {key: {} for key in listed}
        wanted = list(session.partitions)
        denied = await self._find_denied(request, wanted)
        entries |= denied
        pending = await self._start_acknowledging(request, session, listed)
        if epoch != CLOSE_EPOCH and not body.get("is_renew_ack"):
            max_records = max(0, body["max_records"])
            max_wait_s = body["max_wait"] / 1000 if max_records else 0
            params = FetchParams(
                max_records=max_records,
                max_bytes=max(0, body["max_bytes"]),
                max_wait_s=min(max_wait_s, MAX_WAIT_WITH_LOCKS_S) if _holds_locks(session) else max_wait_s,
                # A Kafka client gives up its records when it loses its session or when their leader changes.
                held={} if has_new_partitions else None,
                earlier_writes=list(pending.writes.values()),
            )
            allowed = [key for key in wanted if key not in denied]
            result = await self._manager.fetch(session, allowed, params, _encode)
            await self._add_result(request, entries, result)
        for key, fields in (await self._failures(request, pending)).items():
            entries[key] = entries[key] | {f"acknowledge_{name}": value for name, value in fields.items()}
        if epoch == CLOSE_EPOCH:
            self._manager.close_session(session)
        return await self._response(session, entries, {"records": b""})

    async def _share_acknowledge(self, request: KafkaRequest) -> Message:
        try:
            session = self._continue_session(request, from_any_connection=True)
        except RayQueueError as error:
            return _reject(request, error)
        listed = _listed_partitions(request.body)
        failures = await self._failures(request, await self._start_acknowledging(request, session, listed))
        if request.body["share_session_epoch"] == CLOSE_EPOCH:
            self._manager.close_session(session)
        return await self._response(session, {key: failures.get(key, {}) for key in listed}, {})

    # Sessions

    def _open_session(self, request: KafkaRequest, listed: Listed) -> ShareSession:
        if any(listed.values()):
            raise ProtocolError("The request that opens a share session cannot acknowledge records.")
        try:
            session = self._manager.open_session(request.connection, *_member_of(request))
        except NotLeaderOrFollower as error:
            raise ShareSessionNotFound(str(error)) from error
        session.epoch = 1
        session.partitions = {}
        return session

    def _continue_session(self, request: KafkaRequest, from_any_connection: bool) -> ShareSession:
        """Returns the session of a request, and advances its epoch."""
        epoch = request.body["share_session_epoch"]
        group_id, member_id = _member_of(request)
        if epoch == OPEN_EPOCH:
            raise InvalidShareSessionEpoch("Only a ShareFetch request can open a share session.")
        session = self._manager.find_session(group_id, member_id)
        if (
            session is None
            or not session.connection.is_kafka
            or not (from_any_connection or session.connection is request.connection)
        ):
            raise ShareSessionNotFound("The member has no share session with this node. Open one with the epoch 0.")
        if epoch not in (session.epoch, CLOSE_EPOCH):
            raise InvalidShareSessionEpoch(f"The share session expects the epoch {session.epoch}, not {epoch}.")
        session.epoch = session.epoch % MAX_EPOCH + 1
        return session

    def _update_partitions(
        self, session: ShareSession, listed: Iterable[GroupPartition], forgotten: list[Message]
    ) -> bool:
        """Adds and removes partitions of a session, and returns whether any was added."""
        partitions = session.partitions
        count = len(session.partitions)
        partitions.update(dict.fromkeys(listed))
        has_grown = len(partitions) > count
        for topic in forgotten:
            for number in topic["partitions"]:
                partitions.pop(GroupPartition(topic["topic_id"], number), None)
        if has_grown and len(partitions) > SMALL_SESSION_PARTITIONS:
            self._large_sessions.add(session)
            total = sum(len(one.partitions) for one in self._large_sessions if not one.closed)
            if len(partitions) > MAX_ELEMENTS or total > MAX_LARGE_SESSION_PARTITIONS:
                self._manager.close_session(session)
                raise ShareSessionLimitReached(
                    f"This node has no room for a session with {len(partitions)} partitions."
                )
        return has_grown

    # Records

    async def _find_denied(self, request: KafkaRequest, keys: list[GroupPartition]) -> dict[GroupPartition, Message]:
        """Returns the error fields for the partitions that the client may not read."""
        denied = {}
        if (caller := request.connection.peer.caller) is not None:
            async for key in in_steps(keys):
                if error := caller.find_denial([Action(Operation.READ, ResourceType.TOPIC, key.topic_id)]):
                    denied[key] = self._partition_error(request, key, error)
        return denied

    async def _start_acknowledging(
        self, request: KafkaRequest, session: ShareSession, listed: Listed
    ) -> PendingAcknowledgements:
        """Applies the acknowledgements of each partition as a whole."""
        types = _TYPES_WITH_RENEW if request.version >= FIRST_RENEW_VERSION else _TYPES
        calls = {}
        invalid = {}
        async for key in in_steps([key for key, batches in listed.items() if batches]):
            try:
                if (caller := request.connection.peer.caller) is not None:
                    caller.require(Operation.READ, ResourceType.TOPIC, key.topic_id)
                calls[key] = _acknowledgements(listed[key], types)
            except RayQueueError as error:
                invalid[key] = error.with_traceback(None)
        pending = await self._manager.start_acknowledging(session, calls)
        pending.errors |= invalid
        return pending

    async def _failures(self, request: KafkaRequest, pending: PendingAcknowledgements) -> dict[GroupPartition, Message]:
        """Waits until acknowledgements have been stored, and returns the error fields of the failures."""
        failures = {}
        async for key, error in in_steps(list((await pending.failures()).items())):
            failures[key] = self._partition_error(request, key, error)
        return failures

    async def _add_result(
        self, request: KafkaRequest, entries: dict[GroupPartition, Message], result: FetchResult[list[bytes]]
    ) -> None:
        for share, (first, end, delivery_count), pieces in result.deliveries:
            entry = entries.setdefault(share.key, {})
            entry.setdefault("records", []).extend(pieces)
            acquired = {"first_offset": first, "last_offset": end - 1, "delivery_count": delivery_count}
            entry.setdefault("acquired_records", []).append(acquired)
        delivered = {delivery.share.key for delivery in result.deliveries}
        async for key in in_steps([key for key in result.errors if key not in delivered]):
            entries.setdefault(key, {}).update(self._partition_error(request, key, result.errors[key]))

    def _partition_error(self, request: KafkaRequest, key: GroupPartition, error: RayQueueError) -> Message:
        """Returns the fields that report an error. The Java client treats most codes as fatal."""
        topic = self._loader.state.topics_by_id.get(key.topic_id)
        if isinstance(error, UnknownTopicOrPartition):
            code = UnknownTopicId.code if topic is None else error.code
        elif error.retriable:
            code = NotLeaderOrFollower.code
        else:
            code = error_code(error.code)
            request.connection.count_rejection(topic.name if topic else "", error)
        return {"error_code": code, "error_message": str(error)}

    async def _response(
        self, session: ShareSession, entries: dict[GroupPartition, Message], defaults: Message
    ) -> Message:
        # Without a leader in the response, a client that receives NOT_LEADER_OR_FOLLOWER requests the metadata.
        defaults = {**defaults, "current_leader": {"leader_id": NO_NODE, "leader_epoch": NO_EPOCH}}
        topics: dict[bytes, list[Message]] = {}
        async for key in in_steps(list(entries)):
            topics.setdefault(key.topic_id, []).append({**defaults, "partition_index": key.partition, **entries[key]})
        return {
            "acquisition_lock_timeout": self._manager.lock_duration_ms(session.group_id),
            "responses": [{"topic_id": topic_id, "partitions": partitions} for topic_id, partitions in topics.items()],
        }


def _member_of(request: KafkaRequest) -> tuple[str, str]:
    group_id = request.body["group_id"]
    member_id = request.body["member_id"]
    if not group_id or not member_id:
        raise ProtocolError("The request needs a group id and a member id.")
    return group_id, member_id


def _holds_locks(session: ShareSession) -> bool:
    shares = session.shares.values()
    return any(share.is_serving and share.serving_machine().holds_locks(session.member_id) for share in shares)


def _listed_partitions(body: Message) -> Listed:
    listed: Listed = {}
    for topic in body["topics"]:
        for entry in topic["partitions"]:
            key = GroupPartition(topic["topic_id"], entry["partition_index"])
            listed.setdefault(key, []).extend(entry["acknowledgement_batches"])
    return listed


def _acknowledgements(batches: list[Message], types: Mapping[int, AcknowledgeType]) -> list[Acknowledgement]:
    """Converts acknowledgement batches. Each has one type for all of its offsets, or one type for each offset."""
    ranges = []
    for batch in batches:
        first = batch["first_offset"]
        end = batch["last_offset"] + 1
        given = batch["acknowledge_types"]
        if len(given) not in (1, end - first) or not given:
            raise ProtocolError(f"The offsets {first} to {end - 1} cannot have {len(given)} acknowledgement types.")
        for kind, run in itertools.groupby(map(types.get, given)):
            if kind is None:
                raise ProtocolError(f"An acknowledgement type must be one of {sorted(types)}.")
            run_end = end if len(given) == 1 else first + len(list(run))
            ranges.append(Acknowledgement(first, run_end, kind))
            first = run_end
    return ranges


def _reject(request: KafkaRequest, error: RayQueueError) -> Message:
    if not isinstance(error, ShareSessionNotFound | InvalidShareSessionEpoch):  # The client then opens a new session.
        request.connection.count_rejection("", error)
    return error_fields(error)


async def _encode(partition: Partition, batches: LogSlice, limit: int) -> Encoded[list[bytes]]:
    converted = await convert_batches(partition, batches, limit)
    return Encoded(converted.pieces, converted.size, converted.next_offset)
