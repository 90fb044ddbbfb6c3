"""The Kafka APIs for the members and the administration of share groups (KIP-932).

Like the requests of consumer groups, they are forwarded to the group coordinator. `share_fetch` serves the records.
"""

from __future__ import annotations

import logging
from functools import partial

from rayqueue.common.metadata.records import ReplicaActorRecord
from rayqueue.common.protocol import groups, replica, share as rpc
from rayqueue.common.protocol.api import MAX_SHORT_LIST
from rayqueue.common.protocol.groups import JOIN_EPOCH, LEAVE_EPOCH, NO_OFFSET, SHARE_GROUP, GroupPartition
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import NO_TOPIC_ID, ErrorCode
from rayqueue.common.protocol.kafka.codec import Message
from rayqueue.errors import GroupNotFound, ProtocolError, RayQueueError, StaleMemberEpoch, UnknownTopicOrPartition
from rayqueue.server.cluster.peers import PeerConnections
from rayqueue.server.kafka.group_apis import (
    LocalGroupCoordinator,
    describe_assignment,
    describe_member,
    for_each_group,
    group_operations,
    or_error,
)
from rayqueue.server.kafka.server import KafkaRequest, KafkaServer, error_fields
from rayqueue.server.network.scheduler import in_steps, map_in_steps

log = logging.getLogger(__name__)

FIRST_LAG_VERSION = 1  # KIP-1226
LIST_OFFSETS_TIMEOUT_S = 5.0
# Each partition needs two queries.
PARTITIONS_PER_LIST_OFFSETS = MAX_SHORT_LIST // 2

_NO_PROGRESS = {"start_offset": NO_OFFSET, "leader_epoch": -1}


class ShareGroupApis:
    """The handlers. They report a `RayQueueError` with Kafka's error code."""

    def __init__(self, server: KafkaServer, coordinator: LocalGroupCoordinator, peers: PeerConnections) -> None:
        self._loader = server.actor.metadata
        self._coordinator = coordinator
        self._peers = peers
        server.register(apis.SHARE_GROUP_HEARTBEAT, partial(or_error, self._heartbeat))
        server.register(apis.SHARE_GROUP_DESCRIBE, self._describe_groups, large_response=True)
        server.register(apis.DESCRIBE_SHARE_GROUP_OFFSETS, self._describe_offsets, large_response=True)
        server.register(apis.ALTER_SHARE_GROUP_OFFSETS, partial(or_error, self._alter_offsets))
        server.register(apis.DELETE_SHARE_GROUP_OFFSETS, partial(or_error, self._delete_offsets))

    # Members

    async def _heartbeat(self, request: KafkaRequest) -> Message:
        body = request.body
        heartbeat = rpc.ShareHeartbeatRequest(
            group_id=body["group_id"],
            member_id=body["member_id"],
            member_epoch=body["member_epoch"],
            topics=body["subscribed_topic_names"],
            host=request.client_host,
            client_id=request.client_id,
        )
        _check_heartbeat(heartbeat)
        try:
            response = await self._coordinator.call(rpc.SHARE_HEARTBEAT, heartbeat)
        except StaleMemberEpoch as error:
            return {**error_fields(error), "error_code": ErrorCode.FENCED_MEMBER_EPOCH}
        return {
            "member_id": heartbeat.member_id,
            "member_epoch": response.member_epoch,
            "heartbeat_interval": response.heartbeat_interval_ms,
            "assignment": None if response.assignment is None else describe_assignment(response.assignment),
        }

    async def _describe_groups(self, request: KafkaRequest) -> Message:
        async def describe(group_id: str) -> Message:
            group = await self._coordinator.call(groups.DESCRIBE_GROUP, groups.DescribeGroupRequest(group_id))
            if group.group_type != SHARE_GROUP:
                raise GroupNotFound(f"Group {group_id!r} is not a share group.")
            return {
                **group_operations(request, group_id),
                "group_state": group.state,
                "group_epoch": group.group_epoch,
                "assignment_epoch": group.assignment_epoch,
                "assignor_name": group.assignor,
                "members": [
                    {
                        **describe_member(member),
                        "member_epoch": member.member_epoch,
                        "subscribed_topic_names": member.topics,
                        "assignment": describe_assignment(member.assigned),
                    }
                    for member in group.members
                ],
            }

        return {"groups": await for_each_group(request, request.body["group_ids"], describe)}

    # Offsets

    async def _describe_offsets(self, request: KafkaRequest) -> Message:
        wanted = {group["group_id"]: group["topics"] for group in request.body["groups"]}

        async def describe(group_id: str) -> Message:
            return {"topics": await self._offsets_of(group_id, wanted[group_id], request.version >= FIRST_LAG_VERSION)}

        return {"groups": await for_each_group(request, list(wanted), describe)}

    async def _offsets_of(self, group_id: str, topics: list[Message] | None, with_lag: bool) -> list[Message]:
        """Describes the progress of a group in the given topics, or in all that it has read."""
        stored = await self._coordinator.call(rpc.DESCRIBE_SHARE_OFFSETS, rpc.ShareStateRequest(group_id))
        state = self._loader.state
        summaries = {
            (topic.name, summary.partition.partition): summary
            async for summary in in_steps(stored.partitions)
            if (topic := state.topics_by_id.get(summary.partition.topic_id)) is not None
        }
        keys = list(summaries)
        if topics is not None:
            keys = list({(topic["topic_name"], number): None for topic in topics for number in topic["partitions"]})
        lags = await self._lags([summaries[key] for key in keys if with_lag and key in summaries])
        entries: dict[str, list[Message]] = {}
        async for name, number in in_steps(keys):
            summary = summaries.get((name, number))
            progress = _NO_PROGRESS if summary is None else _describe_progress(summary, lags.get(summary.partition))
            entries.setdefault(name, []).append({"partition_index": number, **progress})
        return [{**self._identify(name), "partitions": partitions} for name, partitions in entries.items()]

    async def _lags(self, summaries: list[rpc.SharePartitionSummary]) -> dict[GroupPartition, int]:
        """Returns the number of unfinished records in each partition whose leader responds."""
        state = self._loader.state
        led = dict[str, tuple[ReplicaActorRecord, list[rpc.SharePartitionSummary]]]()
        async for summary in in_steps(summaries):
            key = summary.partition
            topic = state.topics_by_id.get(key.topic_id)
            exists = topic is not None and key.partition < len(topic.partitions)
            if exists and (leader := state.leader_actor(state.partition(key.topic_id, key.partition))) is not None:
                led.setdefault(leader.incarnation, (leader, []))[1].append(summary)
        lags = {}

        async def ask(work: tuple[ReplicaActorRecord, list[rpc.SharePartitionSummary]]) -> None:
            leader, partitions = work
            for start in range(0, len(partitions), PARTITIONS_PER_LIST_OFFSETS):
                try:
                    lags.update(await self._lags_at(leader, partitions[start : start + PARTITIONS_PER_LIST_OFFSETS]))
                except RayQueueError as error:  # The lag of these partitions is reported as unknown.
                    log.debug("Failed to list offsets at broker %d: %s", leader.broker_id, error)
                    return

        await map_in_steps(ask, led.values())
        return lags

    async def _lags_at(
        self, leader: ReplicaActorRecord, summaries: list[rpc.SharePartitionSummary]
    ) -> dict[GroupPartition, int]:
        request = replica.ListOffsetsRequest(
            [
                replica.OffsetQuery(one.partition.topic_id, one.partition.partition, timestamp, read_committed=True)
                for one in summaries
                for timestamp in (replica.EARLIEST_TIMESTAMP, replica.LATEST_TIMESTAMP)
            ]
        )
        results = (await self._peers.call(leader, replica.LIST_OFFSETS, request, LIST_OFFSETS_TIMEOUT_S)).results
        lags = {}
        queries = {}
        for summary, first, end in zip(summaries, results[::2], results[1::2], strict=True):
            if not first.error and not end.error:
                key = summary.partition
                lags[key] = summary.waiting(first.offset, end.offset) + summary.in_flight
                if (start := max(summary.next_offset, first.offset)) <= end.last_marker_offset:
                    queries[key] = replica.RangeQuery(
                        key.topic_id, key.partition, start, end.offset, read_committed=True
                    )
        if queries:
            count = replica.CountSkippedRequest(list(queries.values()))
            response = await self._peers.call(leader, replica.COUNT_SKIPPED, count, LIST_OFFSETS_TIMEOUT_S)
            for key, skipped in zip(queries, response.results, strict=True):
                lags[key] -= skipped.count
                if skipped.error:
                    del lags[key]
        return lags

    async def _alter_offsets(self, request: KafkaRequest) -> Message:
        offsets = {}
        responses = []
        async for wanted in in_steps(request.body["topics"]):
            name = wanted["topic_name"]
            entries = []
            topic = self._loader.state.topics.get(name)
            for entry in wanted["partitions"]:
                number = entry["partition_index"]
                offset = entry["start_offset"]
                failure = {}
                if topic is None or not 0 <= number < len(topic.partitions):
                    failure = {"error_code": UnknownTopicOrPartition.code}
                elif offset < 0:
                    failure = error_fields(ProtocolError(f"The start offset {offset} is negative."))
                else:
                    offsets[GroupPartition(topic.topic_id, number)] = offset
                entries.append({"partition_index": number, **failure})
            responses.append({**self._identify(name), "partitions": entries})
        starts = [rpc.StartOffset(key, offset) for key, offset in offsets.items()]
        change = rpc.AlterShareOffsetsRequest(request.body["group_id"], starts)
        await self._coordinator.call(rpc.ALTER_SHARE_OFFSETS, change)
        return {"responses": responses}

    async def _delete_offsets(self, request: KafkaRequest) -> Message:
        names = dict.fromkeys(topic["topic_name"] for topic in request.body["topics"])
        topics = [self._identify(name) for name in names]
        topic_ids = [topic["topic_id"] for topic in topics if topic["topic_id"] != NO_TOPIC_ID]
        change = rpc.AlterShareOffsetsRequest(request.body["group_id"], deleted_topics=topic_ids)
        await self._coordinator.call(rpc.ALTER_SHARE_OFFSETS, change)
        unknown = error_fields(UnknownTopicOrPartition("The topic does not exist."))
        return {"responses": [topic | unknown if topic["topic_id"] == NO_TOPIC_ID else topic for topic in topics]}

    def _identify(self, name: str) -> Message:
        topic = self._loader.state.topics.get(name)
        return {"topic_name": name, "topic_id": NO_TOPIC_ID if topic is None else topic.topic_id}


def _check_heartbeat(request: rpc.ShareHeartbeatRequest) -> None:
    """Raises `ProtocolError` if a heartbeat is invalid in any state of the group."""
    if not request.group_id or not request.member_id:
        raise ProtocolError("The request needs a group id and a member id.")
    if request.member_epoch < LEAVE_EPOCH:
        raise ProtocolError(f"The member epoch {request.member_epoch} is invalid.")
    if request.member_epoch == JOIN_EPOCH and request.topics is None:
        raise ProtocolError("A member must send its subscription when it joins.")


def _describe_progress(summary: rpc.SharePartitionSummary, lag: int | None) -> Message:
    progress = {"start_offset": summary.start_offset, "leader_epoch": summary.leader_epoch}
    return progress if lag is None else {**progress, "lag": lag}
