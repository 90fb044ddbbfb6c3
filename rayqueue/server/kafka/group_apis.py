"""The Kafka APIs of consumer groups: both membership protocols, committed offsets, and group administration.

`local_coordinator` describes how their requests reach the group coordinator.
"""

from __future__ import annotations

import uuid
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

from msgspec.structs import replace

from rayqueue.common.config.names import GROUPS_TOPIC, MAX_ID_CHARACTERS
from rayqueue.common.protocol import groups as rpc, kafka_groups, transactions
from rayqueue.common.protocol.api import Api, Response
from rayqueue.common.protocol.groups import CLASSIC_GROUP, CONSUMER_GROUP, NO_OFFSET, CommittedOffset, GroupPartition
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import ErrorCode, error_code
from rayqueue.common.protocol.kafka.codec import Message
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Caller
from rayqueue.errors import (
    ConcurrentTransactions,
    GroupCoordinatorNotAvailable,
    GroupNotFound,
    IllegalGeneration,
    InvalidTransactionState,
    NotGroupCoordinator,
    PartitionNotOwned,
    ProtocolError,
    RayQueueError,
    RecordTooLarge,
    StaleMemberEpoch,
    TransactionAbortable,
    UnknownTopicOrPartition,
    from_code,
)
from rayqueue.server.cluster.peers import PeerConnections
from rayqueue.server.cluster.process import ServerProcess
from rayqueue.server.groups import classic_group, consumer_protocol
from rayqueue.server.groups.group import check_id
from rayqueue.server.groups.records import by_topic
from rayqueue.server.kafka.local_coordinator import REQUEST_TIMEOUT_S, LocalCoordinator
from rayqueue.server.kafka.permissions import authorized_operations
from rayqueue.server.kafka.server import KafkaRequest, KafkaServer, error_fields
from rayqueue.server.kafka.topic_matcher import TopicMatcher
from rayqueue.server.network.scheduler import map_in_steps

# A rebalance takes up to the longest rebalance timeout of all members, which only the group coordinator knows. A member
# waits at least for Kafka's default timeout. If the rebalance takes even longer, the member joins again.
MIN_REBALANCE_WAIT_S = 300.0

# The first versions with these features.
JOIN_REQUIRES_MEMBER_ID = 4  # KIP-394
JOIN_CAN_SKIP_ASSIGNMENT = 9  # KIP-814
DESCRIBE_REPORTS_NOT_FOUND = 6  # KIP-1043
TXN_COMMIT_REPORTS_ABORTABLE = 4  # KIP-890
TXN_COMMIT_ADDS_GROUP = 5  # KIP-890

CONSUMER_MEMBER_TYPE = 1
# DescribeGroups knows only the states of classic groups.
CLASSIC_STATES = {"Assigning": classic_group.PREPARING_REBALANCE, "Reconciling": classic_group.COMPLETING_REBALANCE}
# Kafka's errors for one partition of a commit. A Kafka consumer retries or gives up a commit with a stale epoch, but it
# would not know what to do with any other error for a partition that it has lost.
COMMIT_ERRORS = {
    PartitionNotOwned.code: StaleMemberEpoch.code,
    RecordTooLarge.code: ErrorCode.OFFSET_METADATA_TOO_LARGE,
}
# A transactional producer knows only the errors of classic groups. It aborts its transaction after ILLEGAL_GENERATION.
TXN_COMMIT_ERRORS = COMMIT_ERRORS | dict.fromkeys(
    [PartitionNotOwned.code, StaleMemberEpoch.code], IllegalGeneration.code
)
# Old consumers without a group store offsets under the empty id (KIP-289). That group cannot have members.
_ALLOW_EMPTY_GROUP_ID = (kafka_groups.KAFKA_COMMIT, rpc.OFFSET_FETCH, rpc.DESCRIBE_GROUP, rpc.DELETE_GROUP)
# These handlers receive all offsets or members of a group, or all groups, however small the request is.
_READ_STORED_STATE = (
    apis.OFFSET_FETCH,
    apis.OFFSET_DELETE,
    apis.LIST_GROUPS,
    apis.DESCRIBE_GROUPS,
    apis.CONSUMER_GROUP_DESCRIBE,
)


class LocalGroupCoordinator(LocalCoordinator):
    """The `LocalCoordinator` for the offsets topic."""

    def __init__(self, actor: ServerProcess, peers: PeerConnections) -> None:
        super().__init__(actor, peers, GROUPS_TOPIC)

    async def call(self, api: Api[Any, Response], request: Any, timeout_s: float = REQUEST_TIMEOUT_S) -> Response:
        """Checks the id `request.group_id`, and sends a request about that group, like `call_shard`."""
        if request.group_id or api not in _ALLOW_EMPTY_GROUP_ID:
            check_id("group id", request.group_id)
        return await self.call_for(request.group_id, api, request, timeout_s)


class GroupApis:
    """The handlers. They report a `RayQueueError` with Kafka's error code."""

    def __init__(self, server: KafkaServer, coordinator: LocalGroupCoordinator) -> None:
        self._loader = server.actor.metadata
        self._coordinator = coordinator
        self._matcher = TopicMatcher()
        for api, handler in {
            apis.JOIN_GROUP: self._join_group,
            apis.SYNC_GROUP: self._sync_group,
            apis.HEARTBEAT: self._heartbeat,
            apis.LEAVE_GROUP: self._leave_group,
            apis.CONSUMER_GROUP_HEARTBEAT: self._consumer_group_heartbeat,
            apis.OFFSET_COMMIT: self._offset_commit,
            apis.TXN_OFFSET_COMMIT: self._txn_offset_commit,
            apis.OFFSET_FETCH: self._offset_fetch,
            apis.OFFSET_DELETE: self._offset_delete,
            apis.LIST_GROUPS: self._list_groups,
            apis.DESCRIBE_GROUPS: self._describe_groups,
            apis.CONSUMER_GROUP_DESCRIBE: self._consumer_group_describe,
            apis.DELETE_GROUPS: self._delete_groups,
        }.items():
            server.register(api, partial(or_error, handler), large_response=api in _READ_STORED_STATE)

    # Classic groups

    async def _join_group(self, request: KafkaRequest) -> Message:
        body = request.body
        instance_id = body.get("group_instance_id") or ""
        join = kafka_groups.JoinGroupRequest(
            group_id=body["group_id"],
            member_id=body["member_id"],
            new_member_id=_new_member_id(instance_id or request.client_id),
            protocol_type=body["protocol_type"],
            protocols=[kafka_groups.GroupProtocol(entry["name"], entry["metadata"]) for entry in body["protocols"]],
            session_timeout_ms=body["session_timeout"],
            rebalance_timeout_ms=body.get("rebalance_timeout", -1),
            instance_id=instance_id,
            host=request.client_host,
            client_id=request.client_id,
            requires_member_id=request.version >= JOIN_REQUIRES_MEMBER_ID,
            can_skip_assignment=request.version >= JOIN_CAN_SKIP_ASSIGNMENT,
        )
        if join.rebalance_timeout_ms < 0:
            join.rebalance_timeout_ms = join.session_timeout_ms
        timeout_s = max(join.rebalance_timeout_ms / 1000, MIN_REBALANCE_WAIT_S) + REQUEST_TIMEOUT_S
        try:
            response = await self._coordinator.call(kafka_groups.JOIN_GROUP, join, timeout_s)
        except RayQueueError as error:
            return {**_reject(request, error), "member_id": join.member_id}
        if response.generation == kafka_groups.NO_GENERATION:
            return {"error_code": ErrorCode.MEMBER_ID_REQUIRED, "member_id": response.member_id}
        return {
            "generation_id": response.generation,
            "protocol_type": response.protocol_type,
            "protocol_name": response.protocol,
            "leader": response.leader_id,
            "skip_assignment": response.skip_assignment,
            "member_id": response.member_id,
            "members": [
                {"member_id": one.member_id, "group_instance_id": one.instance_id or None, "metadata": one.metadata}
                for one in response.members
            ],
        }

    async def _sync_group(self, request: KafkaRequest) -> Message:
        body = request.body
        sync = kafka_groups.SyncGroupRequest(
            group_id=body["group_id"],
            member_id=body["member_id"],
            generation=body["generation_id"],
            assignments=[
                kafka_groups.AssignedMember(one["member_id"], one["assignment"]) for one in body["assignments"]
            ],
            instance_id=body.get("group_instance_id") or "",
            protocol_type=body.get("protocol_type"),
            protocol=body.get("protocol_name"),
        )
        response = await self._coordinator.call(kafka_groups.SYNC_GROUP, sync, MIN_REBALANCE_WAIT_S)
        return {
            "protocol_type": response.protocol_type,
            "protocol_name": response.protocol,
            "assignment": response.assignment,
        }

    async def _heartbeat(self, request: KafkaRequest) -> Message:
        body = request.body
        heartbeat = kafka_groups.ClassicHeartbeatRequest(
            body["group_id"], body["member_id"], body["generation_id"], body.get("group_instance_id") or ""
        )
        await self._coordinator.call(kafka_groups.CLASSIC_HEARTBEAT, heartbeat)
        return {}

    async def _leave_group(self, request: KafkaRequest) -> Message:
        body = request.body
        members = body.get("members", [body])  # Old versions name one member in the request itself.
        identities = [
            kafka_groups.MemberIdentity(member["member_id"], member.get("group_instance_id") or "")
            for member in members
        ]
        leave = kafka_groups.LeaveGroupRequest(body["group_id"], identities)
        errors = (await self._coordinator.call(kafka_groups.LEAVE_GROUP, leave)).errors
        if "members" not in body:
            return {"error_code": errors[0]}
        return {"members": [{**member, "error_code": code} for member, code in zip(members, errors, strict=True)]}

    # KIP-848

    async def _consumer_group_heartbeat(self, request: KafkaRequest) -> Message:
        body = request.body
        _check_heartbeat(body)
        heartbeat = kafka_groups.KafkaHeartbeatRequest(
            group_id=body["group_id"],
            member_id=body["member_id"],
            member_epoch=body["member_epoch"],
            instance_id=body["instance_id"] or "",
            host=request.client_host,
            client_id=request.client_id,
            rebalance_timeout_ms=None if body["rebalance_timeout"] < 0 else body["rebalance_timeout"],
            topics=body["subscribed_topic_names"],
            regex=body.get("subscribed_topic_regex"),
            assignor=body["server_assignor"],
        )
        if not heartbeat.member_id and heartbeat.member_epoch == rpc.JOIN_EPOCH:
            heartbeat.member_id = _new_member_id(request.client_id)  # Clients generate it since KIP-1082.
        if body["topic_partitions"] is not None:
            heartbeat.owned = [
                GroupPartition(topic["topic_id"], number)
                for topic in body["topic_partitions"]
                for number in topic["partitions"]
            ]
        try:
            response = await self._send_heartbeat(heartbeat, request.connection.peer.caller)
        except StaleMemberEpoch as error:
            return {**error_fields(error), "error_code": ErrorCode.FENCED_MEMBER_EPOCH}
        message: Message = {
            "member_id": heartbeat.member_id,
            "member_epoch": response.member_epoch,
            "heartbeat_interval": response.heartbeat_interval_ms,
        }
        if response.assignment is not None:
            topics = [{"topic_id": key, "partitions": value} for key, value in by_topic(response.assignment).items()]
            message["assignment"] = {"topic_partitions": topics}
        return message

    async def _send_heartbeat(
        self, request: kafka_groups.KafkaHeartbeatRequest, caller: Caller | None
    ) -> kafka_groups.KafkaHeartbeatResponse:
        """Forwards a heartbeat, and keeps the matches of the member's regular expression up to date."""
        if request.regex is not None and request.member_epoch >= rpc.JOIN_EPOCH:
            request.matched_topics = await self._match(request.regex, caller)
        response = await self._coordinator.call(kafka_groups.KAFKA_HEARTBEAT, request)
        if request.regex is None and (matches := await self._match(response.regex, caller)) != response.matched_topics:
            request = replace(request, regex=response.regex, matched_topics=matches)
            response = await self._coordinator.call(kafka_groups.KAFKA_HEARTBEAT, request)
        return response

    async def _match(self, regex: str, caller: Caller | None) -> list[str]:
        if not regex:
            return []
        names = await self._matcher.match(regex, list(self._loader.state.topics))
        return [name for name in names if _may_see(caller, name)]

    # Offsets

    def _partition(self, topic_name: str, number: int) -> GroupPartition | None:
        """Returns a partition with its topic id, or None if it does not exist."""
        topic = self._loader.state.topics.get(topic_name)
        return GroupPartition(topic.topic_id, number) if topic and 0 <= number < len(topic.partitions) else None

    def _partitions(self, topics: list[Message]) -> list[tuple[GroupPartition | None, Message]]:
        """Resolves the partitions in the `topics` of a request that commits or deletes offsets."""
        return [
            (self._partition(topic["name"], entry["partition_index"]), entry)
            for topic in topics
            for entry in topic["partitions"]
        ]

    async def _offset_commit(self, request: KafkaRequest) -> Message:
        body = request.body

        async def send(offsets: list[CommittedOffset]) -> rpc.OffsetCommitResponse:
            commit = kafka_groups.KafkaCommitRequest(
                body["group_id"],
                body["member_id"],
                body["generation_id_or_member_epoch"],
                offsets,
                body.get("group_instance_id") or "",
            )
            return await self._coordinator.call(kafka_groups.KAFKA_COMMIT, commit)

        return await self._commit(request, send, COMMIT_ERRORS)

    async def _txn_offset_commit(self, request: KafkaRequest) -> Message:
        body = request.body

        async def send(offsets: list[CommittedOffset]) -> rpc.OffsetCommitResponse:
            commit = transactions.TransactionalCommitRequest(
                transactional_id=body["transactional_id"],
                producer=transactions.ProducerIdAndEpoch(body["producer_id"], body["producer_epoch"]),
                group_id=body["group_id"],
                offsets=offsets,
                adds_group=request.version >= TXN_COMMIT_ADDS_GROUP,
                member_id=body.get("member_id", ""),
                member_epoch=body.get("generation_id_or_member_epoch", kafka_groups.NO_GENERATION),
                instance_id=body.get("group_instance_id") or "",
            )
            try:
                return await self._coordinator.call(transactions.TRANSACTIONAL_COMMIT, commit)
            except RayQueueError as error:
                if isinstance(error, InvalidTransactionState) and request.version >= TXN_COMMIT_REPORTS_ABORTABLE:
                    raise TransactionAbortable(str(error)) from error
                if isinstance(error, ConcurrentTransactions):  # Most clients treat this code as fatal in this API.
                    raise GroupCoordinatorNotAvailable(str(error)) from error
                raise

        return await self._commit(request, send, TXN_COMMIT_ERRORS)

    async def _commit(
        self,
        request: KafkaRequest,
        send: Callable[[list[CommittedOffset]], Awaitable[rpc.OffsetCommitResponse]],
        kafka_codes: Mapping[int, int],
    ) -> Message:
        """Passes the offsets of the existing partitions to `send`, and replaces the errors that `kafka_codes` lists."""
        body = request.body
        partitions = self._partitions(body["topics"])
        offsets = [
            CommittedOffset(
                partition.topic_id,
                partition.partition,
                entry["committed_offset"],
                entry.get("committed_leader_epoch", -1),
                entry["committed_metadata"] or "",
            )
            for partition, entry in partitions
            if partition is not None
        ]
        try:
            response = await send(offsets)
        except RayQueueError as error:
            request.connection.count_rejection("", error)
            code = ErrorCode.INVALID_COMMIT_OFFSET_SIZE if isinstance(error, RecordTooLarge) else error_code(error.code)
            return _partition_errors(body["topics"], [kafka_codes.get(code, code)] * len(partitions))
        self._count_rejected_offset(request, offsets, response)
        errors = iter(response.errors)
        codes = [UnknownTopicOrPartition.code if partition is None else next(errors) for partition, _ in partitions]
        return _partition_errors(body["topics"], [kafka_codes.get(code, code) for code in codes])

    def _count_rejected_offset(
        self, request: KafkaRequest, offsets: list[CommittedOffset], response: rpc.OffsetCommitResponse
    ) -> None:
        """Counts the first offset of a commit that was rejected for another reason than a rebalance."""
        for offset, code, message in zip(offsets, response.errors, response.messages, strict=True):
            if code and code != PartitionNotOwned.code:
                topic = self._loader.state.topics_by_id.get(offset.topic_id)
                request.connection.count_rejection(topic.name if topic else "", from_code(code, message))
                return

    async def _offset_fetch(self, request: KafkaRequest) -> Message:
        fetch = partial(self._fetch_offsets, requires_stable=request.body.get("require_stable", False))
        if "groups" not in request.body:
            return await fetch(request.body)
        groups = {group["group_id"]: group for group in request.body["groups"]}
        return {"groups": await map_in_steps(fetch, groups.values())}

    async def _fetch_offsets(self, group: Message, requires_stable: bool) -> Message:
        """Returns the offsets of one group. Each partition appears once, so a small request has a small response.

        With `requires_stable`, a partition with an offset in an unfinished transaction has an error (KIP-447).
        """
        group_id = group["group_id"]
        wanted = {
            (topic["name"], number): self._partition(topic["name"], number)
            for topic in group["topics"] or ()
            for number in topic["partition_indexes"]
        }
        partitions = None if group["topics"] is None else [key for key in wanted.values() if key is not None]
        code = 0
        response = rpc.OffsetFetchResponse([])
        try:
            response = await self._coordinator.call(rpc.OFFSET_FETCH, rpc.OffsetFetchRequest(group_id, partitions))
        except RayQueueError as error:
            code = error_code(error.code)
        found: dict[GroupPartition | None, CommittedOffset] = {}
        unstable = set(response.unstable_partitions if requires_stable else ())
        for offset in response.offsets:
            partition = GroupPartition(offset.topic_id, offset.partition)
            if partition not in unstable:
                found[partition] = offset
            if partitions is None and (topic := self._loader.state.topics_by_id.get(offset.topic_id)) is not None:
                wanted[topic.name, offset.partition] = partition
        topics: dict[str, list[Message]] = {}
        for (name, number), key in wanted.items():
            offset = found.get(key) or CommittedOffset(b"", number, NO_OFFSET)
            entry = {
                "partition_index": number,
                "committed_offset": offset.offset,
                "committed_leader_epoch": offset.leader_epoch,
                "metadata": offset.metadata,
                # Version 1 has no error code for the group.
                "error_code": ErrorCode.UNSTABLE_OFFSET_COMMIT if key in unstable else code,
            }
            topics.setdefault(name, []).append(entry)
        entries = [{"name": name, "partitions": entries} for name, entries in topics.items()]
        return {"group_id": group_id, "error_code": code, "topics": entries}

    async def _offset_delete(self, request: KafkaRequest) -> Message:
        group_id = request.body["group_id"]
        topics = request.body["topics"]
        check_id("group id", group_id)
        group = await self._describe(group_id)
        subscribed = {name for member in group.members for name in member.topics}
        codes = []
        deleted = []
        for topic in topics:
            for partition, _ in self._partitions([topic]):
                if partition is None:
                    codes.append(UnknownTopicOrPartition.code)
                elif topic["name"] in subscribed:
                    codes.append(ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC)
                else:
                    codes.append(0)
                    deleted.append(partition)
        await self._coordinator.call(rpc.DELETE_GROUP, rpc.DeleteGroupRequest(group_id, deleted, spares_stage=True))
        return _partition_errors(topics, codes)

    # Administration

    async def _list_groups(self, request: KafkaRequest) -> Message:
        states = {state.lower() for state in request.body.get("states_filter", ())}
        types = {name.lower() for name in request.body.get("types_filter", ())}

        async def list_shard(shard: int) -> rpc.ListGroupsResponse:
            listing = rpc.ListGroupsRequest(shard)
            return await self._coordinator.call_shard(shard, rpc.LIST_GROUPS, listing)

        try:
            responses = await map_in_steps(list_shard, self._coordinator.led_shards())
        except NotGroupCoordinator:  # Clients retry this API only after the errors of a coordinator that is starting.
            return {"error_code": ErrorCode.COORDINATOR_LOAD_IN_PROGRESS}
        groups = [
            {
                "group_id": group.group_id,
                "protocol_type": group.protocol_type,
                "group_state": group.state,
                "group_type": group.group_type or CLASSIC_GROUP,  # Kafka's type for a group that only has offsets.
            }
            for response in responses
            for group in response.groups
        ]
        return {
            "groups": [
                group
                for group in groups
                if (not states or group["group_state"].lower() in states)
                and (not types or group["group_type"] in types)
            ]
        }

    async def _describe(self, group_id: str) -> rpc.DescribeGroupResponse:
        return await self._coordinator.call(rpc.DESCRIBE_GROUP, rpc.DescribeGroupRequest(group_id))

    async def _describe_groups(self, request: KafkaRequest) -> Message:
        """Describes consumer groups of both types, so that tools without ConsumerGroupDescribe can show all of them."""
        caller = request.connection.peer.caller

        async def describe(group_id: str) -> Message:
            try:
                group = await self._describe(group_id)
                if group.group_type == rpc.SHARE_GROUP:
                    raise GroupNotFound(f"Group {group_id!r} is a share group, not a consumer group.")
            except GroupNotFound as error:
                failure = error_fields(error) if request.version >= DESCRIBE_REPORTS_NOT_FOUND else {}
                return {**failure, "group_state": "Dead"}
            return {
                **group_operations(request, group_id),
                "group_state": CLASSIC_STATES.get(group.state, group.state),
                "protocol_type": group.protocol_type,
                "protocol_data": group.assignor if group.state == classic_group.STABLE else "",
                "members": [_describe_classic_member(member, group.group_type, caller) for member in group.members],
            }

        return {"groups": await for_each_group(request, request.body["groups"], describe)}

    async def _consumer_group_describe(self, request: KafkaRequest) -> Message:
        async def describe(group_id: str) -> Message:
            check_id("group id", group_id)
            group = await self._describe(group_id)
            if group.group_type != CONSUMER_GROUP:  # The client then sends DescribeGroups.
                raise GroupNotFound(f"Group {group_id!r} is not a consumer group.")
            return {
                **group_operations(request, group_id),
                "group_state": group.state,
                "group_epoch": group.group_epoch,
                "assignment_epoch": group.assignment_epoch,
                "assignor_name": group.assignor,
                "members": [_describe_consumer_member(member) for member in group.members],
            }

        return {"groups": await for_each_group(request, request.body["group_ids"], describe)}

    async def _delete_groups(self, request: KafkaRequest) -> Message:
        async def delete(group_id: str) -> Message:
            deletion = rpc.DeleteGroupRequest(group_id, keeps_settings=True, spares_stage=True)
            await self._coordinator.call(rpc.DELETE_GROUP, deletion)
            return {}

        return {"results": await for_each_group(request, request.body["groups_names"], delete)}


def _check_heartbeat(body: Message) -> None:
    """Raises `ProtocolError` if a ConsumerGroupHeartbeat request is invalid in any state of the group."""
    epoch = body["member_epoch"]
    if not body["group_id"]:
        raise ProtocolError("The group id is empty.")
    if epoch < rpc.LEAVE_STATIC_EPOCH:
        raise ProtocolError(f"The member epoch {epoch} is invalid.")
    if (
        epoch == rpc.JOIN_EPOCH
        and body["subscribed_topic_names"] is None
        and body.get("subscribed_topic_regex") is None
    ):
        raise ProtocolError("A member must send its subscription when it joins.")


def group_operations(request: KafkaRequest, group_id: str) -> Message:
    """Returns the field with the operations on a group, if the request asks for it."""
    if not request.body.get("include_authorized_operations"):
        return {}
    caller = request.connection.peer.caller
    return {"authorized_operations": authorized_operations(caller, ResourceType.GROUP, group_id)}


def _may_see(caller: Caller | None, topic: str) -> bool:
    return caller is None or caller.may(Operation.DESCRIBE, ResourceType.TOPIC, topic)


def _new_member_id(prefix: str) -> str:
    suffix = f"-{uuid.uuid4()}"
    return prefix[: MAX_ID_CHARACTERS - len(suffix)] + suffix


def _reject(request: KafkaRequest, error: RayQueueError) -> Message:
    """Counts a rejection, and returns the fields that report it. Most responses of these APIs have no message."""
    request.connection.count_rejection("", error)
    return error_fields(error)


async def or_error(handler: Callable[[KafkaRequest], Awaitable[Message]], request: KafkaRequest) -> Message:
    """Returns the handler's message, or one that reports its error."""
    try:
        return await handler(request)
    except RayQueueError as error:
        return _reject(request, error)


async def for_each_group(
    request: KafkaRequest, group_ids: list[str], handler: Callable[[str], Awaitable[Message]]
) -> list[Message]:
    """Returns the handler's message or error for each distinct group."""

    async def handle(group_id: str) -> Message:
        return {"group_id": group_id, **await or_error(lambda _: handler(group_id), request)}

    return await map_in_steps(handle, dict.fromkeys(group_ids))


def _partition_errors(topics: list[Message], codes: list[int]) -> Message:
    """Returns a response that has one of `codes` for each partition of a request."""
    remaining = iter(codes)
    return {
        "topics": [
            {**topic, "partitions": [{**entry, "error_code": next(remaining)} for entry in topic["partitions"]]}
            for topic in topics
        ]
    }


def describe_member(member: rpc.MemberDescription) -> Message:
    """Returns the fields that identify a member in a group of any type."""
    return {"member_id": member.member_id, "client_id": member.client_id, "client_host": f"/{member.host}"}


def _describe_classic_member(member: rpc.MemberDescription, group_type: str, caller: Caller | None) -> Message:
    """Describes a member. The bytes of a classic member are opaque, so they cannot be restricted for the caller."""
    metadata = member.classic_metadata
    assignment = member.classic_assignment
    if group_type == CONSUMER_GROUP:
        metadata = consumer_protocol.encode_subscription([name for name in member.topics if _may_see(caller, name)])
        assigned = {topic.topic: topic.partitions for topic in member.assigned if _may_see(caller, topic.topic)}
        assignment = consumer_protocol.encode_assignment(assigned)
    return {
        **describe_member(member),
        "group_instance_id": member.instance_id or None,
        "member_metadata": metadata,
        "member_assignment": assignment,
    }


def describe_assignment(topics: list[rpc.AssignedTopic]) -> Message:
    """Returns the assignment of a member of a KIP-848 group or a share group."""
    entries = [{"topic_id": one.topic_id, "topic_name": one.topic, "partitions": one.partitions} for one in topics]
    return {"topic_partitions": entries}


def _describe_consumer_member(member: rpc.MemberDescription) -> Message:
    return {
        **describe_member(member),
        "instance_id": member.instance_id or None,
        "member_epoch": member.member_epoch,
        "subscribed_topic_names": member.topics,
        "subscribed_topic_regex": member.regex,
        "assignment": describe_assignment(member.assigned),
        "target_assignment": describe_assignment(member.target),
        "member_type": CONSUMER_MEMBER_TYPE,
    }
