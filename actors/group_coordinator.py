"""The `GroupCoordinator` actor, which serves the groups and the transactions of the shards that its broker leads.

The actor stores all its state in three internal topics. A `CoordinatorRuntime` for each topic loads every shard from
one partition. `server.groups.coordinator` is the state machine for the members of all groups and for committed offsets.
`server.share.coordinator` is the one for the progress of share groups, and `server.transactions.coordinator` the one
for transactions.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable
from functools import partial
from typing import Any

from rayqueue.actors.runtime.actor import BrokerActor
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.names import GROUPS_TOPIC, SHARE_STATE_TOPIC, TRANSACTION_STATE_TOPIC
from rayqueue.common.metadata.records import PartitionRecord, Record, RemoveTopicRecord, TopicRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.network.framing import Buffer
from rayqueue.common.protocol import groups as rpc, kafka_groups, share, transactions
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.backlog import CHECK_ROOM
from rayqueue.common.protocol.controller import (
    ALTER_GROUP_CONFIG,
    REGISTER_GROUP_ACTOR,
    AlterGroupConfigRequest,
    RegisterGroupActor,
)
from rayqueue.common.protocol.health import ProcessReport
from rayqueue.common.protocol.metrics import ProcessMetrics
from rayqueue.common.protocol.stages import UPDATE_STAGE, UpdateStageRequest
from rayqueue.common.protocol.tiering import PREPARE_SHUTDOWN, PrepareShutdownRequest, PrepareShutdownResponse
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.util.clock import boot_ms, wall_ms
from rayqueue.errors import (
    BrokerNotAvailable,
    GroupCoordinatorNotAvailable,
    InvalidGroup,
    NotGroupCoordinator,
    ProtocolError,
    RayQueueError,
)
from rayqueue.server.backlog.holds import HoldManager
from rayqueue.server.backlog.room_service import RoomService
from rayqueue.server.cluster.cluster_service import COORDINATOR_TIMEOUT_S, ClusterService, call_and_catch_up
from rayqueue.server.cluster.options import BrokerOptions
from rayqueue.server.cluster.peers import PeerConnections
from rayqueue.server.cluster.shard_client import ShardClient
from rayqueue.server.coordinator_runtime.log import max_write_bytes
from rayqueue.server.coordinator_runtime.runtime import CoordinatorRuntime, Shard
from rayqueue.server.coordinator_runtime.shard import NO_EPOCH, DeleteExpired, Request
from rayqueue.server.groups import coordinator as groups
from rayqueue.server.groups.assignors import SubscribedTopic, Topics
from rayqueue.server.groups.coordinator import GroupCoordinatorShard
from rayqueue.server.groups.shard_context import RETENTION_CHECK_INTERVAL_MS, GroupCoordinatorConfig, GroupMember
from rayqueue.server.groups.share_group_manager import ConfirmExpiration, ExpireShareGroups, ShareHeartbeat
from rayqueue.server.network.native import MAX_FORWARDED_WAIT_S, NativeSession
from rayqueue.server.share.coordinator import ShareCoordinatorShard, TopicsDeleted
from rayqueue.server.transactions.group_participant import GroupTransactions
from rayqueue.server.transactions.hanging import HangingTransactionDetector
from rayqueue.server.transactions.markers import MarkerSender
from rayqueue.server.transactions.service import TransactionService

log = logging.getLogger(__name__)

MAX_MEMBERS_PER_CONNECTION = 1_000
# A connection is closed if this many assignments are pushed to it while its send buffer is full.
MAX_UNREAD_PUSHES = 64
# The memory account does not see a decoded state of a share group that waits for its turn, so only a few may exist.
MAX_CONCURRENT_DESCRIBES = 32


def coordinator_config(config: BrokerConfig, max_message_bytes: int) -> GroupCoordinatorConfig:
    """Returns the configuration of the shards, for the cluster's settings and the record limit of the offsets topic."""
    retention_ms = None
    check_interval_ms = RETENTION_CHECK_INTERVAL_MS
    if config.offsets_retention_minutes > 0:
        retention_ms = config.offsets_retention_minutes * 60_000
        check_interval_ms = min(check_interval_ms, retention_ms // 10)
    return GroupCoordinatorConfig(
        disconnect_grace_ms=config.group_disconnect_grace_ms,
        initial_rebalance_delay_ms=config.group_initial_rebalance_delay_ms,
        kafka_session_timeout_ms=config.group_consumer_session_timeout_ms,
        kafka_heartbeat_interval_ms=config.group_consumer_heartbeat_interval_ms,
        offsets_retention_ms=retention_ms,
        retention_check_interval_ms=check_interval_ms,
        max_group_size=config.group_max_size,
        max_metadata_bytes=config.offset_metadata_max_bytes,
        max_write_bytes=max_write_bytes(max_message_bytes),
    )


class GroupCoordinator(BrokerActor):
    """The group coordinator of one broker. The keyword arguments are those of `Actor`.

    Args:
        options: The broker's options.
    """

    def __init__(self, options: BrokerOptions, **keywords: Any) -> None:
        super().__init__("groups", options, **keywords)
        self._groups = CoordinatorRuntime(self, GROUPS_TOPIC, self._new_group_shard, self._perform)
        self._shares = CoordinatorRuntime(self, SHARE_STATE_TOPIC, ShareCoordinatorShard)
        cluster = ClusterService(self)
        peers = PeerConnections(self)
        self._persister = ShardClient(self, cluster, peers, SHARE_STATE_TOPIC)
        self._describe_slots = asyncio.Semaphore(MAX_CONCURRENT_DESCRIBES)
        self._transaction_coordinators = ShardClient(self, cluster, peers, TRANSACTION_STATE_TOPIC)
        group_coordinators = ShardClient(self, cluster, peers, GROUPS_TOPIC)
        self._holds = HoldManager(self._groups, lambda: self.metadata.state, partial(call_and_catch_up, self))
        self._room = RoomService(self, self._groups, peers, group_coordinators)
        markers = MarkerSender(self.metadata, peers, group_coordinators)
        self._transactions = TransactionService(self, markers, cluster.new_producer_id)
        self._hanging = HangingTransactionDetector(
            GroupTransactions(self._groups), self.metadata, self._transaction_coordinators
        )
        self._group_config = GroupCoordinatorConfig()  # It is replaced when the offsets topic exists.
        self._streams: dict[int, HeartbeatStream] = {}  # By connection number.
        self._topics: Topics = {}
        self._topic_names: dict[bytes, str] = {}
        self._expiring_groups: set[str] = set()
        self.server.register_callback(rpc.GROUP_HEARTBEAT, self._handle_heartbeat)
        self.server.register(rpc.OFFSET_COMMIT, self._holds.commit)
        self.server.register(rpc.OFFSET_FETCH, self._handle_group_request)
        self.server.register(rpc.DESCRIBE_GROUP, self._describe_group)
        self.server.register(rpc.DELETE_GROUP, self._delete_group)
        self.server.register(rpc.LIST_GROUPS, self._handle_list_groups)
        self.server.register_with_caller(UPDATE_STAGE, self._update_stage)
        self.server.register(CHECK_ROOM, self._room.check_room)
        self.server.register(kafka_groups.JOIN_GROUP, self._handle_group_request)
        self.server.register(kafka_groups.SYNC_GROUP, self._handle_group_request)
        self.server.register(kafka_groups.CLASSIC_HEARTBEAT, self._handle_group_request)
        self.server.register(kafka_groups.LEAVE_GROUP, self._handle_group_request)
        self.server.register(kafka_groups.KAFKA_HEARTBEAT, self._handle_group_request)
        self.server.register(kafka_groups.KAFKA_COMMIT, self._holds.commit)
        self.server.register(share.SHARE_HEARTBEAT, self._handle_share_heartbeat)
        self.server.register(share.DESCRIBE_SHARE_OFFSETS, self._describe_share_offsets)
        self.server.register(share.ALTER_SHARE_OFFSETS, self._alter_share_offsets)
        self.server.register(share.LOAD_SHARE_STATE, self._handle_share_state_request)
        self.server.register(share.WRITE_SHARE_STATE, self._handle_share_state_request)
        self.server.register(share.READ_SHARE_STATE, self._handle_share_state_request)
        self.server.register(share.ALTER_SHARE_STATE, self._handle_share_state_request)
        self.server.register(transactions.TRANSACTIONAL_COMMIT, self._holds.commit)
        self.server.register(transactions.WRITE_GROUP_MARKER, self._handle_group_request)
        self.server.register(transactions.INIT_TRANSACTIONS, self._transactions.handle)
        self.server.register(transactions.END_TRANSACTION, self._transactions.handle)
        self.server.register(transactions.ADD_WRITER, self._transactions.handle)
        self.server.register(transactions.RENEW_TRANSACTION, self._transactions.handle)
        self.server.register(transactions.ADD_TO_TRANSACTION, self._transactions.handle)
        self.server.register(transactions.DESCRIBE_TRANSACTION, self._transactions.handle)
        self.server.register(transactions.ABORT_TRANSACTION, self._transactions.abort)
        self.server.register(transactions.LIST_TRANSACTIONS, self._transactions.query_shard)
        self.server.register(transactions.CHECK_TRANSACTIONS, self._transactions.query_shard)
        self.server.register(transactions.LIST_HANGING, self._hanging.list_hanging)
        self.server.register(transactions.ABORT_HANGING, self._hanging.abort_hanging)
        self.server.register(PREPARE_SHUTDOWN, self._prepare_shutdown)
        self.start()

    async def run(self) -> None:
        options = self.options
        await self.acquire_lock([options.groups_lock])
        await self.listen("groups", options.groups_port_offset)
        request = RegisterGroupActor(
            options.broker_id, self.incarnation, options.advertised_host, self.port, external=self.external_address
        )
        await self.register(REGISTER_GROUP_ACTOR, request)
        self.spawn(self._hanging.run())
        self.spawn(self._holds.run())
        self.spawn(self._room.run())
        self.set_running()

    async def close(self) -> None:
        self._groups.close()
        self._shares.close()
        self._transactions.runtime.close()

    def report(self) -> ProcessReport:
        report = super().report()
        problems = self._groups.problems() + self._shares.problems() + self._transactions.runtime.problems()
        if report.state == "running" and problems:
            others = f" {len(problems) - 1} more partitions have problems." if len(problems) > 1 else ""
            report.problem = f"{problems[0]}{others}"
            report.error = problems[0].code
        report.hanging_transactions = self._hanging.reported
        for shard in self._transactions.runtime.shards:
            report.overdue_transactions += shard.machine.overdue_transactions(wall_ms())
        return report

    async def add_metrics(self, metrics: ProcessMetrics) -> None:
        for number, shard in enumerate(self._groups.shards):
            if shard.machine.is_loaded:
                metrics.shards[number] = list(map(self._room.with_backlog, shard.machine.describe_groups(boot_ms())))
                await asyncio.sleep(0)  # Heartbeats and commits wait for at most one shard.
        for number, share_shard in enumerate(self._shares.shards):
            if share_shard.machine.is_loaded:
                metrics.share_shards[number] = share_shard.machine.describe_groups(wall_ms())
                await asyncio.sleep(0)
        for number, transaction_shard in enumerate(self._transactions.runtime.shards):
            if transaction_shard.machine.is_loaded:
                metrics.transaction_shards[number] = transaction_shard.machine.describe_open_transactions()
                await asyncio.sleep(0)

    # Metadata

    def registered_incarnation(self, state: ClusterState) -> str | None:
        record = state.group_actors.get(self.options.broker_id)
        return record.incarnation if record else None

    def on_metadata(self, state: ClusterState, records: list[Record], index: int, is_snapshot: bool) -> None:
        self._update_share_shards(state, records, is_snapshot)
        self._transactions.on_metadata(state, self.config)
        topics_changed = self._update_topics(state, records, is_snapshot)
        offsets_topic = state.topics.get(GROUPS_TOPIC)
        if offsets_topic is None:
            return
        config = coordinator_config(self.config, state.topic_config(offsets_topic).max_message_bytes)
        if config != self._group_config:
            self._group_config = config
            for shard in self._groups.shards:
                shard.step(groups.ConfigChanged(self._group_config))
        self._groups.on_metadata(state)
        if topics_changed is not None:
            for shard in self._groups.shards:
                shard.step(topics_changed)

    def _update_share_shards(self, state: ClusterState, records: list[Record], is_snapshot: bool) -> None:
        had_shards = bool(self._shares.shards)
        self._shares.on_metadata(state)
        if not had_shards or is_snapshot or any(isinstance(record, RemoveTopicRecord) for record in records):
            deleted = TopicsDeleted(frozenset(state.deleted))
            for shard in self._shares.shards:
                shard.step(deleted)

    def _new_group_shard(self) -> GroupCoordinatorShard:
        return GroupCoordinatorShard(self.options.broker_id, self._group_config)

    def _update_topics(
        self, state: ClusterState, records: list[Record], is_snapshot: bool
    ) -> groups.TopicsChanged | None:
        """Updates the topics. Returns the event for the shards, or None if no partition or replica has changed."""
        if is_snapshot:
            touched = {*self._topic_names, *state.topics_by_id}
        else:
            types = (TopicRecord, PartitionRecord, RemoveTopicRecord)
            touched = {record.topic_id for record in records if isinstance(record, types)}
        names = {self._topic_names.pop(topic_id) for topic_id in touched if topic_id in self._topic_names}
        current = {}
        for topic_id in touched:
            if (topic := state.topics_by_id.get(topic_id)) is not None:
                replicas = tuple(tuple(partition.replicas) for partition in topic.partitions)
                current[topic.name] = SubscribedTopic(topic_id, replicas, state.is_queue(topic.name))
                self._topic_names[topic_id] = topic.name
        previous = self._topics
        changed = frozenset(name for name in {*names, *current} if previous.get(name) != current.get(name))
        if not changed:
            return None
        topics = self._topics = {**previous, **current}
        for name in names - current.keys():
            del topics[name]
        return groups.TopicsChanged(topics, previous, changed)

    # Requests

    def _handle_group_request(self, request: Any) -> asyncio.Future[Any]:
        return self._groups.shard_for(request.group_id).call(request)

    def _update_stage(self, session: NativeSession, request: UpdateStageRequest) -> Awaitable[Any]:
        caller = session.connection.peer.caller
        if caller is not None and request.deployment is not None and request.deployment.name:
            # Commands find a stage by its name or its group, so the ACLs of groups also decide who may take a name.
            caller.require(Operation.READ, ResourceType.GROUP, request.deployment.name)
        return self._holds.update_stage(request)

    async def _describe_group(self, request: rpc.DescribeGroupRequest) -> rpc.DescribeGroupResponse:
        return self._room.with_backlog(await self._handle_group_request(request))

    async def _prepare_shutdown(self, request: PrepareShutdownRequest) -> PrepareShutdownResponse:
        if request.cleans_up:
            calls = [shard.call(DeleteExpired()) for shard in self._groups.shards]
            calls += [shard.call(DeleteExpired()) for shard in self._transactions.runtime.shards]
            await asyncio.gather(*calls, return_exceptions=True)  # The shards of other brokers reject the call.
        return await self._transactions.prepare_shutdown(request)

    def _handle_share_state_request(self, request: Any) -> asyncio.Future[Any]:
        return self._shares.shard_for(request.group_id).call(request)

    def _handle_share_heartbeat(self, request: share.ShareHeartbeatRequest) -> asyncio.Future[Any]:
        if request.group_id in self._expiring_groups:
            raise GroupCoordinatorNotAvailable(f"The progress of group {request.group_id!r} is expiring. Retry later.")
        config = self.metadata.state.group_config(request.group_id)
        heartbeat = ShareHeartbeat(request, config.share_session_timeout_ms, config.share_heartbeat_interval_ms)
        return self._groups.shard_for(request.group_id).call(heartbeat)

    async def _describe_share_offsets(self, request: share.ShareStateRequest) -> share.ShareGroupState:
        try:
            async with asyncio.timeout(MAX_FORWARDED_WAIT_S):
                await self._describe_slots.acquire()
        except TimeoutError:
            raise BrokerNotAvailable("The group coordinator is overloaded. Retry later.") from None
        try:
            return await self._persister.call(share.READ_SHARE_STATE, request)
        finally:
            self._describe_slots.release()

    async def _alter_share_offsets(self, request: share.AlterShareOffsetsRequest) -> Empty:
        """Changes the progress of a share group, once the group's shard has confirmed that it has no members."""
        if self.metadata.state.is_queue(request.group_id):
            raise InvalidGroup(
                f"Group {request.group_id!r} belongs to a queue, which deletes the items that it finishes."
            )
        await self._handle_group_request(request)
        return await self._persister.call(share.ALTER_SHARE_STATE, request)

    async def _delete_group(self, request: rpc.DeleteGroupRequest) -> Any:
        """Deletes a group. A share group loses its progress and its settings first, so that a retry finds the group."""
        group_id = request.group_id
        state = self.metadata.state
        is_share_group = group_id in self._groups.shard_for(group_id).machine.state.share_groups
        if is_share_group and request.partitions is None and not state.is_queue(group_id):
            await self._alter_share_offsets(share.AlterShareOffsetsRequest(group_id, deleted_topics=None))
            if not request.keeps_settings and (overrides := state.group_overrides.get(group_id)):
                removal = AlterGroupConfigRequest(group_id, dict.fromkeys(overrides))
                await self.coordinator.call(ALTER_GROUP_CONFIG, removal, COORDINATOR_TIMEOUT_S)
        return await self._holds.delete(request)

    def _handle_list_groups(self, request: rpc.ListGroupsRequest) -> asyncio.Future[Any]:
        if not 0 <= request.shard < len(self._groups.shards):
            raise NotGroupCoordinator(f"This group coordinator does not know {GROUPS_TOPIC}-{request.shard}.")
        return self._groups.shards[request.shard].call(request)

    def _handle_heartbeat(
        self, native: NativeSession, correlation_id: int, request: rpc.GroupHeartbeatRequest, _: list[Buffer]
    ) -> None:
        connection = native.connection
        stream = self._streams.get(connection.number)
        if stream is None:
            stream = self._streams[connection.number] = HeartbeatStream(native, correlation_id)
            connection.on_close(lambda: self._streams.pop(connection.number).closed())
        try:
            shard = self._groups.shard_for(request.group_id)
        except NotGroupCoordinator as error:
            response = groups.heartbeat_error(request.group_id, request.member_id, NO_EPOCH, error)
            native.respond(rpc.GROUP_HEARTBEAT, correlation_id, response)
            return
        stream.handle(shard, request)

    # Effects of the groups' shards

    def _perform(self, effect: groups.Push | groups.VerifyTransaction | ExpireShareGroups) -> None:
        if isinstance(effect, groups.VerifyTransaction):
            self.spawn(self._verify_transaction(effect))
        elif isinstance(effect, ExpireShareGroups):
            self.spawn(self._expire_share_groups(effect))
        elif (stream := self._streams.get(effect.stream)) is not None:
            stream.push(effect.response)

    async def _expire_share_groups(self, effect: ExpireShareGroups) -> None:
        """Deletes abandoned share groups with their progress. Their settings remain, in case a member returns."""

        async def must_stay(group_id: str) -> bool:
            request = share.ShareStateRequest(group_id)
            return effect.keeps_progress and bool((await self._describe_share_offsets(request)).partitions)

        for group_id in effect.group_ids:
            if group_id in self._expiring_groups:
                return  # The task of the previous check is still running.
            self._expiring_groups.add(group_id)
            try:
                if await self._handle_group_request(ConfirmExpiration(group_id)) and not await must_stay(group_id):
                    await self._alter_share_offsets(share.AlterShareOffsetsRequest(group_id, deleted_topics=None))
                    await self._handle_group_request(rpc.DeleteGroupRequest(group_id))
                    reason = "no progress" if effect.keeps_progress else "exceeded offsets.retention.minutes"
                    log.info("Deleted share group %r, which has no members and has %s", group_id, reason)
            except RayQueueError as error:
                log.warning("Failed to delete the expired share group %r. Retrying later: %s", group_id, error)
            finally:
                self._expiring_groups.remove(group_id)

    async def _verify_transaction(self, effect: groups.VerifyTransaction) -> None:
        result: int | RayQueueError
        try:
            response = await self._transaction_coordinators.call(transactions.ADD_TO_TRANSACTION, effect.request)
            result = response.transaction_number
        except RayQueueError as error:
            result = error.with_traceback(None)
        self._groups.shard_for(effect.group_id).step(groups.TransactionVerified(effect.verification, result))


class HeartbeatStream:
    """The heartbeats of one connection. All responses carry the correlation id of the first heartbeat."""

    def __init__(self, native: NativeSession, correlation_id: int) -> None:
        self._native = native
        self._connection = native.connection
        self._correlation_id = correlation_id
        self._members: dict[GroupMember, Shard[GroupCoordinatorShard]] = {}
        self._unread_pushes = 0

    def handle(self, shard: Shard[GroupCoordinatorShard], request: rpc.GroupHeartbeatRequest) -> None:
        """Passes a heartbeat to its shard.

        Raises:
            ProtocolError: Too many members use this connection.
        """
        member = (request.group_id, request.member_id)
        number = self._connection.number
        if member not in self._members:
            if len(self._members) >= MAX_MEMBERS_PER_CONNECTION:
                raise ProtocolError(f"At most {MAX_MEMBERS_PER_CONNECTION} group members can share a connection.")
            self._members[member] = shard
            shard.step(groups.StreamOpened(*member, number))
        self._connection.request_started()
        shard.submit(Request(self._respond, request, number))

    def _respond(self, response: rpc.GroupHeartbeatResponse) -> None:
        self._connection.request_finished()
        self._native.respond(rpc.GROUP_HEARTBEAT, self._correlation_id, response)

    def push(self, response: rpc.GroupHeartbeatResponse) -> None:
        """Sends an unsolicited response. Backpressure cannot limit these, so a stalled member is disconnected."""
        connection = self._connection
        self._unread_pushes = 0 if connection.writable else self._unread_pushes + 1
        if self._unread_pushes <= MAX_UNREAD_PUSHES:
            self._native.respond(rpc.GROUP_HEARTBEAT, self._correlation_id, response)
        elif not connection.closed:
            log.warning("Closed the connection of %r, which does not read its group assignments", connection)
            connection.close()

    def closed(self) -> None:
        """Notifies the shards that the connection has closed."""
        for member, shard in self._members.items():
            shard.step(groups.StreamClosed(*member, self._connection.number))
