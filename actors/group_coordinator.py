"""The `GroupCoordinator` actor, which serves the consumer groups of the shards that its broker leads.

The actor stores all its state in the offsets topic, and loads each shard from one partition of it. It passes requests,
commits, metadata and the time to the shard's state machine (`rayqueue.server.groups.coordinator`).
"""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import Callable
from typing import Any

from rayqueue._internal.backoff import doubled
from rayqueue._internal.clock import boot_ms, wall_ms
from rayqueue._internal.validation import validate
from rayqueue.actors.actor import BrokerActor
from rayqueue.config.broker import BrokerConfig
from rayqueue.config.names import GROUPS_TOPIC
from rayqueue.errors import CorruptRecord, NotGroupCoordinator, ProtocolError, RayQueueError, UnsupportedVersion
from rayqueue.net.framing import Buffer
from rayqueue.net.server import ServerConnection
from rayqueue.protocol import groups as rpc
from rayqueue.protocol import kafka_groups
from rayqueue.protocol.controller import REGISTER_GROUP_ACTOR, RegisterGroupActor
from rayqueue.protocol.health import ProcessReport
from rayqueue.protocol.metrics import ProcessMetrics
from rayqueue.server.coordination.metadata import (
    ClusterState,
    PartitionRecord,
    Record,
    RemoveTopicRecord,
    SettingsRecord,
    TopicRecord,
)
from rayqueue.server.group_log import ShardLeader, ShardLog
from rayqueue.server.groups import coordinator as groups
from rayqueue.server.groups.assignors import TopicMetadata, Topics
from rayqueue.server.groups.coordinator import GroupCoordinatorConfig, GroupCoordinatorShard
from rayqueue.server.groups.records import ShardOwner
from rayqueue.server.options import BrokerOptions

log = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 5.0
RELOAD_BACKOFF_S = 0.02
RELOAD_BACKOFF_MAX_S = 1.0
# A shard is reported as a problem after this many consecutive failed loads, which take at least three seconds.
LOAD_FAILURES_TO_REPORT = 8
# Requests wait this long for a shard that is loading. That is usually faster than a retry by the client.
LOAD_WAIT_S = 1.0
MAX_BATCH_BYTES = 256 * 1024
MAX_MEMBERS_PER_CONNECTION = 1_000
# A connection is closed if this many assignments are pushed to it while its send buffer is full.
MAX_UNREAD_PUSHES = 64


def coordinator_config(config: BrokerConfig, max_message_bytes: int) -> GroupCoordinatorConfig:
    """Returns the configuration of the shards, for the cluster's settings and the record limit of the offsets topic."""
    return GroupCoordinatorConfig(
        disconnect_grace_ms=config.group_disconnect_grace_ms,
        initial_rebalance_delay_ms=config.group_initial_rebalance_delay_ms,
        kafka_session_timeout_ms=config.group_consumer_session_timeout_ms,
        kafka_heartbeat_interval_ms=config.group_consumer_heartbeat_interval_ms,
        offsets_retention_ms=config.offsets_retention_minutes * 60_000,
        max_group_size=config.group_max_size,
        max_metadata_bytes=config.offset_metadata_max_bytes,
        max_write_bytes=max_message_bytes * 5 // 8,  # The rest is for Arrow's offsets and timestamps.
    )


class GroupCoordinator(BrokerActor):
    """The group coordinator of one broker. The keyword arguments are those of `Actor`.

    Args:
        options: The broker's options.
    """

    def __init__(self, options: BrokerOptions, **keywords: Any) -> None:
        super().__init__("groups", options, **keywords)
        self._shards: list[Shard] = []  # It is empty until the offsets topic exists.
        self._streams: dict[int, HeartbeatStream] = {}  # By connection number.
        self._topics: Topics = {}
        self.server.register_callback(rpc.GROUP_HEARTBEAT, self._handle_heartbeat)
        self.server.register(rpc.OFFSET_COMMIT, self._handle_group_request)
        self.server.register(rpc.OFFSET_FETCH, self._handle_group_request)
        self.server.register(rpc.DESCRIBE_GROUP, self._handle_group_request)
        self.server.register(rpc.DELETE_GROUP, self._handle_group_request)
        self.server.register(rpc.LIST_GROUPS, self._handle_list_groups)
        self.server.register(kafka_groups.JOIN_GROUP, self._handle_group_request)
        self.server.register(kafka_groups.SYNC_GROUP, self._handle_group_request)
        self.server.register(kafka_groups.CLASSIC_HEARTBEAT, self._handle_group_request)
        self.server.register(kafka_groups.LEAVE_GROUP, self._handle_group_request)
        self.server.register(kafka_groups.KAFKA_HEARTBEAT, self._handle_group_request)
        self.server.register(kafka_groups.KAFKA_COMMIT, self._handle_group_request)
        self.start()

    async def run(self) -> None:
        options = self.options
        await self.acquire_lock([options.groups_lock])
        await self.listen("groups", options.groups_port)
        request = RegisterGroupActor(options.broker_id, self.incarnation, options.advertised_host, self.port)
        await self.register(REGISTER_GROUP_ACTOR, request)
        self.set_running()

    async def close(self) -> None:
        for shard in self._shards:
            shard.set_leader(None)

    def report(self) -> ProcessReport:
        report = super().report()
        problems = [problem for shard in self._shards if (problem := shard.problem) is not None]
        if report.state == "running" and problems:
            others = f" {len(problems) - 1} more partitions have problems." if len(problems) > 1 else ""
            report.problem, report.error = f"{problems[0]}{others}", problems[0].code
        return report

    async def add_metrics(self, metrics: ProcessMetrics) -> None:
        for number, shard in enumerate(self._shards):
            if (described := shard.describe_groups()) is not None:
                metrics.shards[number] = described
                await asyncio.sleep(0)  # Heartbeats and commits wait for at most one shard.

    # Metadata

    def registered_incarnation(self, state: ClusterState) -> str | None:
        record = state.group_actors.get(self.options.broker_id)
        return record.incarnation if record else None

    def on_metadata(self, state: ClusterState, records: list[Record], index: int, is_snapshot: bool) -> None:
        topics = self._updated_topics(state, records, is_snapshot)
        topics_changed, self._topics = topics is not self._topics, topics
        offsets_topic = state.topics.get(GROUPS_TOPIC)
        if offsets_topic is None:
            return
        if not self._shards or is_snapshot or any(isinstance(record, SettingsRecord) for record in records):
            config = coordinator_config(self.config, state.topic_config(offsets_topic).max_message_bytes)
            # The number of partitions of the offsets topic never changes.
            self._shards = self._shards or [Shard(self, config, self._push) for _ in offsets_topic.partitions]
            for shard in self._shards:
                shard.step(groups.ConfigChanged(config))
        for shard, partition in zip(self._shards, offsets_topic.partitions, strict=True):
            if topics_changed:
                shard.step(groups.TopicsChanged(topics))
            shard.set_leader(self._local_leader(state, partition))

    def _updated_topics(self, state: ClusterState, records: list[Record], is_snapshot: bool) -> Topics:
        """Returns all topics. The result is the previous object if no partition or replica has changed."""
        if is_snapshot:
            touched, topics = set(state.topics_by_id), {}
        else:
            types = (TopicRecord, PartitionRecord, RemoveTopicRecord)
            touched = {record.topic_id for record in records if isinstance(record, types)}
            if not touched:
                return self._topics
            topics = {name: topic for name, topic in self._topics.items() if topic.topic_id not in touched}
        for topic_id in touched:
            if (topic := state.topics_by_id.get(topic_id)) is not None:
                replicas = tuple(tuple(partition.replicas) for partition in topic.partitions)
                topics[topic.name] = TopicMetadata(topic_id, replicas)
        return self._topics if topics == self._topics else topics

    def _local_leader(self, state: ClusterState, partition: PartitionRecord) -> ShardLeader | None:
        actor = state.leader_actor(partition)
        if actor is None or actor.broker_id != self.options.broker_id:
            return None
        address = actor.broker_id, actor.host, actor.port, actor.incarnation
        return ShardLeader(partition.topic_id, partition.partition, partition.leader_epoch, *address)

    # Requests

    def _shard_of(self, group_id: str) -> Shard:
        if not self._shards:
            raise NotGroupCoordinator(f"The group coordinator of broker {self.options.broker_id} is starting.")
        return self._shards[rpc.shard_of(group_id, len(self._shards))]

    def _handle_group_request(self, request: Any) -> asyncio.Future[Any]:
        return self._shard_of(request.group_id).call(request)

    def _handle_list_groups(self, request: rpc.ListGroupsRequest) -> asyncio.Future[Any]:
        if not 0 <= request.shard < len(self._shards):
            raise NotGroupCoordinator(f"This group coordinator does not know {GROUPS_TOPIC}-{request.shard}.")
        return self._shards[request.shard].call(request)

    def _handle_heartbeat(
        self, connection: ServerConnection, correlation_id: int, request: rpc.GroupHeartbeatRequest, _: list[Buffer]
    ) -> None:
        stream = self._streams.get(connection.number)
        if stream is None:
            stream = self._streams[connection.number] = HeartbeatStream(connection, correlation_id)
            connection.on_close(lambda: self._streams.pop(connection.number).closed())
        try:
            shard = self._shard_of(request.group_id)
        except NotGroupCoordinator as error:
            response = groups.heartbeat_error(request.group_id, request.member_id, groups.NO_EPOCH, error)
            connection.respond(rpc.GROUP_HEARTBEAT, correlation_id, response)
            return
        stream.handle(shard, request)

    def _push(self, push: groups.Push) -> None:
        if (stream := self._streams.get(push.stream)) is not None:
            stream.push(push.response)


class HeartbeatStream:
    """The heartbeats of one connection. All responses carry the correlation id of the first heartbeat."""

    def __init__(self, connection: ServerConnection, correlation_id: int) -> None:
        self._connection = connection
        self._correlation_id = correlation_id
        self._members: dict[groups.GroupMember, Shard] = {}
        self._unread_pushes = 0

    def handle(self, shard: Shard, request: rpc.GroupHeartbeatRequest) -> None:
        """Passes a heartbeat to its shard.

        Raises:
            ProtocolError: Too many members use this connection.
        """
        member, number = (request.group_id, request.member_id), self._connection.number
        if member not in self._members:
            if len(self._members) >= MAX_MEMBERS_PER_CONNECTION:
                raise ProtocolError(f"At most {MAX_MEMBERS_PER_CONNECTION} group members can share a connection.")
            self._members[member] = shard
            shard.step(groups.StreamOpened(*member, number))
        self._connection.request_started()
        shard.submit(groups.Request(self._respond, request, number))

    def _respond(self, response: rpc.GroupHeartbeatResponse) -> None:
        self._connection.request_finished()
        self._connection.respond(rpc.GROUP_HEARTBEAT, self._correlation_id, response)

    def push(self, response: rpc.GroupHeartbeatResponse) -> None:
        """Sends an unsolicited response. Backpressure cannot limit these, so a stalled member is disconnected."""
        connection = self._connection
        self._unread_pushes = 0 if connection.writable else self._unread_pushes + 1
        if self._unread_pushes <= MAX_UNREAD_PUSHES:
            connection.respond(rpc.GROUP_HEARTBEAT, self._correlation_id, response)
        elif not connection.closed:
            log.warning("Closed the connection of %r, which does not read its group assignments", connection)
            connection.close()

    def closed(self) -> None:
        """Notifies the shards that the connection has closed."""
        for member, shard in self._members.items():
            shard.step(groups.StreamClosed(*member, self._connection.number))


class Shard:
    """Drives the state machine of one shard. While the broker leads the shard, a task loads and appends to its log.

    The `call` of each request is a function that receives the response. A request waits at most `LOAD_WAIT_S` for the
    load, and then for at most two appends, each of which has a deadline. The requests of a classic group's rebalance
    also wait for the other members, up to the group's rebalance timeout.

    Args:
        actor: The group coordinator.
        config: The configuration of the state machine.
        push: Sends an unsolicited response to a member.

    Attributes:
        problem: An error that needs an operator or that has repeatedly prevented loading, or None.
            Any thread may read it.
    """

    def __init__(self, actor: BrokerActor, config: GroupCoordinatorConfig, push: Callable[[groups.Push], None]) -> None:
        self.problem: RayQueueError | None = None
        self._actor = actor
        self._push = push
        self._machine = GroupCoordinatorShard(actor.options.broker_id, config)
        self._max_batch_bytes = min(MAX_BATCH_BYTES, config.max_write_bytes)
        self._leader: ShardLeader | None = None
        self._task: asyncio.Task[None] | None = None
        self._log: ShardLog | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_deadline_ms: int | None = None
        self._waiting: list[groups.Request] = []  # The requests that wait for the load.
        self._waiting_timer: asyncio.TimerHandle | None = None

    # Requests

    def call(self, message: Any) -> asyncio.Future[Any]:
        """Submits a request, and returns a future for its response or its error."""
        future: asyncio.Future[Any] = self._actor.loop.create_future()

        def respond(response: Any) -> None:
            if future.cancelled():
                return
            if isinstance(response, RayQueueError):
                future.set_exception(response)
            else:
                future.set_result(response)

        self.submit(groups.Request(respond, message))
        return future

    def submit(self, request: groups.Request) -> None:
        """Passes a request to the state machine, after a short wait if the shard is being loaded."""
        if self._machine.is_loaded or self._leader is None or self.problem is not None:
            self.step(request)
            return
        self._waiting.append(request)
        if self._waiting_timer is None:
            self._waiting_timer = self._actor.loop.call_later(LOAD_WAIT_S, self._release_waiting)

    def describe_groups(self) -> list[rpc.DescribeGroupResponse] | None:
        """Describes all groups without appending to the log, or returns None if the shard is not loaded."""
        return self._machine.describe_groups(boot_ms()) if self._machine.is_loaded else None

    def _release_waiting(self) -> None:
        if self._waiting_timer is not None:
            self._waiting_timer.cancel()
        waiting, self._waiting, self._waiting_timer = self._waiting, [], None
        for request in waiting:
            self.step(request)

    # The state machine

    def step(self, event: groups.Event) -> None:
        """Passes an event to the state machine and performs the effects."""
        try:
            effects = self._machine.step(event, boot_ms(), wall_ms())
            validate(self._machine)
        except Exception as error:
            if not isinstance(event, groups.Replay):
                # The server would only fail one request, but the state may now differ from the log.
                self._actor.on_failure(error)
            raise
        for effect in effects:
            match effect:
                case groups.Append():
                    assert self._log is not None
                    self._log.append(effect.number, effect.records)
                case groups.Respond():
                    effect.call(effect.response)
                case groups.Push():
                    self._push(effect)
                case groups.Warn():
                    log.warning("%s", effect.message)
        self._schedule_tick()

    def _schedule_tick(self) -> None:
        deadline_ms = self._machine.next_deadline_ms()
        if deadline_ms == self._timer_deadline_ms:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_deadline_ms = None, deadline_ms
        if deadline_ms is not None:
            self._timer = self._actor.loop.call_later(max(0, deadline_ms - boot_ms()) / 1000, self._tick)

    def _tick(self) -> None:
        self._timer = self._timer_deadline_ms = None
        self.step(groups.Tick())

    # The log

    def set_leader(self, leader: ShardLeader | None) -> None:
        """Sets the local leader of the shard's partition, or None. Every change unloads the shard."""
        if leader == self._leader:
            return
        if self._task is not None:
            self._task.cancel()
        self._leader, self.problem = leader, None
        self._unload(None)
        self._task = None if leader is None else self._actor.spawn(self._run(leader))
        if leader is None:
            self._release_waiting()

    def _unload(self, error: RayQueueError | None) -> None:
        self._log = None
        self.step(groups.Unload(error))

    async def _run(self, leader: ShardLeader) -> None:
        """Serves the shard until the task is cancelled. After any error, it loads the shard again."""
        name = f"{GROUPS_TOPIC}-{leader.partition}"
        failures, previous_message = 0, ""
        # The leader is checked as well, because connecting can lose a cancellation before Python 3.12.
        while self._leader is leader:
            try:
                await self._serve(leader, is_retry=failures > 0)
            except RayQueueError as error:
                if self._leader is not leader:
                    return
                was_loaded = self._machine.is_loaded
                failures = 0 if was_loaded else failures + 1
                message = f"Failed to {'append to' if was_loaded else 'load'} {name}: {error}"
                needs_operator = isinstance(error, UnsupportedVersion | CorruptRecord)
                is_problem = needs_operator or failures >= LOAD_FAILURES_TO_REPORT
                if message != previous_message or (is_problem and self.problem is None):
                    log.log(logging.ERROR if is_problem else logging.INFO, "%s", message)
                previous_message = message
                self.problem = type(error)(message) if is_problem else None
                if isinstance(error, UnsupportedVersion):
                    self._unload(self.problem)
                    self._release_waiting()
                    return
                self._unload(NotGroupCoordinator(message))
                await asyncio.sleep(doubled(RELOAD_BACKOFF_S, failures, RELOAD_BACKOFF_MAX_S))

    async def _serve(self, leader: ShardLeader, is_retry: bool) -> None:
        """Loads the shard, and then commits its appends until one fails."""
        connection = await self._actor.connector.connect(
            leader.host, leader.port, CONNECT_TIMEOUT_S, broker_id=leader.broker_id, incarnation=leader.incarnation
        )
        try:
            if self._leader is not leader:
                return
            shard_log = ShardLog(connection, leader, self._max_batch_bytes)
            await self._load(shard_log, leader, is_retry)
            self._log, self.problem = shard_log, None
            self.step(groups.Loaded())
            self._release_waiting()
            while True:
                self.step(groups.Committed(await shard_log.commit_next()))
        finally:
            connection.close()

    async def _load(self, shard_log: ShardLog, leader: ShardLeader, is_retry: bool) -> None:
        """Replays the log and fences the previous owners. Nothing is appended to a log that cannot be replayed."""
        self.step(groups.Elected(leader.leader_epoch))
        async for records in shard_log.read():
            self.step(groups.Replay(records))
        state = self._machine.state
        previous = state.owner.generation if state.owner else 0
        generation = (await shard_log.last_generation(previous) if is_retry else previous) + 1
        owner = ShardOwner(generation, leader.broker_id, uuid.uuid4().hex, leader.leader_epoch)
        async for records in shard_log.read(await shard_log.fence(owner)):
            self.step(groups.Replay(records))
        if state.owner != owner:
            raise NotGroupCoordinator(f"Another process has taken generation {generation}.")
        shard_log.stop_reading()
        log.info(
            "Loaded %s-%d in generation %d: %d groups", GROUPS_TOPIC, leader.partition, generation, len(state.groups)
        )
