"""The group coordinator actor: loading, fencing, deadlines, and members that misbehave."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import cycle
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trustme

import rayqueue
from rayqueue import errors
from rayqueue.actors import group_coordinator
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.names import GROUPS_TOPIC
from rayqueue.common.network.connection import Connector
from rayqueue.common.protocol import controller, groups as rpc, replica, share
from rayqueue.common.util.clock import wall_ms
from rayqueue.server.coordinator_runtime import log as shard_log, runtime
from rayqueue.server.coordinator_runtime.log import GENERATIONS_PER_PRODUCER_ID, ShardLeader, ShardLog
from rayqueue.server.coordinator_runtime.records import BARRIER, ShardOwner
from rayqueue.server.groups.coordinator import GroupCoordinatorConfig
from rayqueue.server.groups.records import OffsetAndMetadata, OffsetKey, encode_record
from rayqueue.testing import InProcessCluster, wait_until
from tests.actors.servers import HOST, TIMEOUT_S, blocked_loop, call, tls_config
from tests.support.raw_connection import RawConnection

CONFIG = {"offsets.topic.num.partitions": 2}
SHARD = rpc.shard_of("g", 2)
OTHER_GROUP = next(name for name in "abcdef" if rpc.shard_of(name, 2) != SHARD)


class Groups:
    """Sends raw requests to the group coordinators of a cluster that has the topic "t"."""

    def __init__(self, cluster: InProcessCluster) -> None:
        self.cluster = cluster
        with rayqueue.AdminClient(cluster.bootstrap_servers) as admin:
            admin.create_topic("t", partitions=2)
        self.topic_id = self._topic("t").topic_id
        self.commit(1)

    def _topic(self, name: str) -> Any:
        broker = next(iter(self.cluster._brokers.values()))
        return call(broker, controller.METADATA, controller.MetadataRequest([name]), None).topics[0]

    def address(self, group_id: str = "g") -> rpc.GroupCoordinatorAddress:
        broker = next(iter(self.cluster._brokers.values()))
        return call(broker, rpc.FIND_GROUP_COORDINATOR, rpc.FindGroupCoordinatorRequest(group_id), None)

    def connect(self, group_id: str = "g") -> RawConnection:
        return RawConnection(HOST, self.address(group_id).port)

    def call(self, api: Any, request: Any) -> Any:
        """Sends a request, and retries it after retriable errors."""

        def attempt() -> Any:
            try:
                with closing(self.connect(request.group_id)) as connection:
                    return connection.call(api, request, TIMEOUT_S)
            except errors.RayQueueError as error:
                if not error.retriable:
                    raise
                return None

        return wait_until(attempt, TIMEOUT_S)

    def commit(self, offset: int, group_id: str = "g") -> None:
        request = rpc.OffsetCommitRequest(group_id, "", 0, [rpc.CommittedOffset(self.topic_id, 0, offset)])
        assert self.call(rpc.OFFSET_COMMIT, request).errors == [0]

    def offsets(self, group_id: str = "g") -> list[int]:
        response = self.call(rpc.OFFSET_FETCH, rpc.OffsetFetchRequest(group_id, None))
        return [offset.offset for offset in response.offsets]

    def offset_record(self, offset: int, group_id: str = "g") -> Any:
        return encode_record((OffsetKey(group_id, self.topic_id, 0), OffsetAndMetadata(offset, -1, "", 2**50)))

    def log_end(self) -> int:
        logs = call(self.cluster._replicas[0, 0], replica.DESCRIBE_LOGS, replica.DescribeLogsRequest(), None).logs
        key = self._topic(GROUPS_TOPIC).topic_id, SHARD
        return next(log.log_end for log in logs if (log.topic_id, log.partition) == key)

    @contextmanager
    def as_owner(self, generation: int) -> Iterator[Any]:
        """Stops the coordinator of the group "g" and fences it. Yields a function that appends as the new owner."""
        address = self.address()
        self.cluster.stop_group_coordinator(address.broker_id)
        port = self.cluster._replicas[address.broker_id, 0].port
        topic_id = self._topic(GROUPS_TOPIC).topic_id
        leader = ShardLeader(topic_id, SHARD, address.leader_epoch, address.broker_id, HOST, port, "")

        async def open_log() -> tuple[Any, ShardLog]:
            connection = await Connector(self.cluster._member_token).connect(HOST, port, TIMEOUT_S)
            log = ShardLog(connection, leader, 1 << 20, wall_ms)
            log.stop_reading()
            await log.fence(ShardOwner(generation, address.broker_id, "test", address.leader_epoch))
            return connection, log

        def append(*appends: list[Any]) -> None:
            for records in appends:
                log.append(0, records)
            loop.run_until_complete(log.commit_next())

        with closing(asyncio.new_event_loop()) as loop:
            connection, log = loop.run_until_complete(open_log())
            try:
                yield append
            finally:
                connection.close()
                loop.run_until_complete(asyncio.sleep(0))


@pytest.fixture
def groups(tmp_path: Path) -> Iterator[Groups]:
    with InProcessCluster(tmp_path, config={**CONFIG, "broker.session.timeout.ms": 10_000}) as cluster:
        yield Groups(cluster)


def join_request(member_id: str, **fields: Any) -> rpc.GroupHeartbeatRequest:
    return rpc.GroupHeartbeatRequest("g", member_id, rpc.JOIN_EPOCH, topics=["t"], **fields)


def test_settings_configure_the_shards():
    settings = {
        "group.max.size": 3,
        "group.disconnect.grace.ms": 40,
        "offsets.retention.minutes": 5,
        "offset.metadata.max.bytes": 6,
    }
    assert group_coordinator.coordinator_config(BrokerConfig.parse(), 8 << 20) == GroupCoordinatorConfig()
    assert group_coordinator.coordinator_config(BrokerConfig.parse(settings), 8 << 20) == GroupCoordinatorConfig(
        max_group_size=3,
        disconnect_grace_ms=40,
        offsets_retention_ms=300_000,
        retention_check_interval_ms=30_000,
        max_metadata_bytes=6,
    )


# Loading and fencing


@pytest.mark.slow
@pytest.mark.parametrize("generation", [5, GENERATIONS_PER_PRODUCER_ID - 1], ids=["same id", "next producer id"])
def test_loading_fences_the_previous_owner(groups: Groups, generation):
    with groups.as_owner(generation) as append:
        append([groups.offset_record(2)])
        groups.cluster.start_group_coordinator(0)
        assert groups.offsets() == [2]
        with pytest.raises(errors.ProducerFenced):
            append([groups.offset_record(3)])


@pytest.mark.slow
def test_owner_that_loses_the_race_for_a_generation_loads_again(groups: Groups, monkeypatch):
    fence, generations = ShardLog.fence, []

    async def fence_after_a_rival(log: ShardLog, owner: ShardOwner) -> int:
        if log._leader.partition == SHARD:
            if not generations:
                await fence(log, msgspec.structs.replace(owner, attempt_id="rival"))
            generations.append(owner.generation)
        return await fence(log, owner)

    groups.cluster.stop_group_coordinator(0)
    monkeypatch.setattr(ShardLog, "fence", fence_after_a_rival)
    groups.cluster.start_group_coordinator(0)
    assert groups.offsets() == [1]
    assert generations == [2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("generation", [2, 5000, GENERATIONS_PER_PRODUCER_ID])
def test_shard_loads_after_its_last_owner_record_was_lost(groups: Groups, monkeypatch, generation):
    with monkeypatch.context() as patch:
        patch.setattr(shard_log, "owner_record", lambda _: BARRIER)
        with groups.as_owner(generation) as append:
            patch.undo()
            append([groups.offset_record(2)])
            groups.cluster.start_group_coordinator(0)
            assert groups.offsets() == [2]
            with pytest.raises(errors.ProducerFenced):
                append([groups.offset_record(3)])


@pytest.mark.slow
def test_repeated_load_failures_are_reported_until_a_load_succeeds(groups: Groups, monkeypatch):
    async def fail(log: ShardLog, owner: ShardOwner) -> int:
        raise errors.NotEnoughReplicas("The ISR is too small.")

    groups.cluster.stop_group_coordinator(0)
    monkeypatch.setattr(runtime, "RELOAD_BACKOFF_MAX_S", 0.02)
    monkeypatch.setattr(ShardLog, "fence", fail)
    groups.cluster.start_group_coordinator(0)
    actor = groups.cluster._groups[0]
    assert GROUPS_TOPIC in wait_until(lambda: actor.report().problem, TIMEOUT_S)
    assert actor.report().error == errors.NotEnoughReplicas.code
    monkeypatch.undo()
    wait_until(lambda: not actor.report().problem, TIMEOUT_S)
    assert groups.offsets() == [1]


@pytest.mark.slow
def test_new_leader_loads_a_log_of_many_batches(tmp_path, monkeypatch):
    monkeypatch.setattr(shard_log, "FETCH_CREDIT_BYTES", 100_000)
    names = [name for number in range(6_000) if rpc.shard_of(name := f"group-{number}", 2) == SHARD]
    with InProcessCluster(tmp_path, brokers=3, config=CONFIG) as cluster:
        groups = Groups(cluster)
        previous = groups.address()
        with groups.as_owner(100) as append:
            for offset in range(300):
                append([groups.offset_record(offset)])
            append([groups.offset_record(7, name) for name in names])
        cluster.stop_replica(previous.broker_id)
        assert groups.offsets() == [299]
        with closing(groups.connect()) as connection:
            listed = connection.call(rpc.LIST_GROUPS, rpc.ListGroupsRequest(SHARD), TIMEOUT_S).groups
        assert {group.group_id for group in listed} == {"g", *names}
        assert groups.address().broker_id != previous.broker_id


@pytest.mark.slow
def test_request_waits_for_the_load(groups: Groups, monkeypatch):
    fence = ShardLog.fence

    async def fence_after_a_request(log: ShardLog, owner: ShardOwner) -> int:
        while not groups.cluster._groups[0]._groups.shards[SHARD]._waiting:
            await asyncio.sleep(0.005)
        return await fence(log, owner)

    groups.cluster.stop_group_coordinator(0)
    monkeypatch.setattr(ShardLog, "fence", fence_after_a_request)
    monkeypatch.setattr(runtime, "LOAD_WAIT_S", TIMEOUT_S)
    groups.cluster.start_group_coordinator(0)
    assert call(groups.cluster._groups[0], rpc.OFFSET_FETCH, rpc.OffsetFetchRequest("g", None), None).offsets


def test_barrier_is_not_written_together_with_other_records(groups: Groups):
    record = groups.offset_record(2)
    with groups.as_owner(5) as append:
        log_end = groups.log_end()
        append([BARRIER], [record], [BARRIER])
        append([record])
    assert groups.log_end() == log_end + 2


def test_unknown_record_stops_only_its_shard(groups: Groups):
    key, value = groups.offset_record(2)
    with groups.as_owner(5) as append:
        append([(key, msgspec.msgpack.encode([1, *msgspec.msgpack.decode(value)[1:]]))])
        append([BARRIER])
    log_end = groups.log_end()
    groups.cluster.start_group_coordinator(0)
    with pytest.raises(errors.UnsupportedVersion):
        groups.offsets()
    with closing(groups.connect()) as connection:
        assert (
            connection.call(rpc.GROUP_HEARTBEAT, join_request("a"), TIMEOUT_S).error == errors.UnsupportedVersion.code
        )
    report = groups.cluster._groups[0].report()
    assert report.error == errors.UnsupportedVersion.code and f"{GROUPS_TOPIC}-{SHARD}" in report.problem
    groups.commit(3, OTHER_GROUP)
    assert groups.log_end() == log_end


@pytest.mark.slow
def test_request_fails_when_its_append_times_out(groups: Groups, monkeypatch):
    with closing(groups.connect()) as connection, blocked_loop(groups.cluster._replicas[0, 0]):
        monkeypatch.setattr(shard_log, "TIMEOUT_S", 0.05)
        with pytest.raises(errors.NotGroupCoordinator):
            connection.call(rpc.OFFSET_FETCH, rpc.OffsetFetchRequest("g", None), TIMEOUT_S / 2)
        monkeypatch.undo()
    assert groups.offsets() == [1]


@pytest.mark.slow
def test_groups_work_over_tls(tmp_path):
    ca, context = trustme.CA(), ssl.create_default_context()
    ca.configure_trust(context)

    def request(actor: Any, api: Any, message: Any) -> Any:
        async def send() -> Any:
            with closing(await Connector("", tls=context).connect(HOST, actor.port, TIMEOUT_S)) as connection:
                try:
                    return await connection.call(api, message, TIMEOUT_S)
                except errors.GroupCoordinatorNotAvailable, errors.NotGroupCoordinator:
                    return None

        return wait_until(lambda: asyncio.run(send()), TIMEOUT_S)

    with InProcessCluster(tmp_path / "data", config={**CONFIG, **tls_config(tmp_path, ca)}) as cluster:
        request(cluster._brokers[0], rpc.FIND_GROUP_COORDINATOR, rpc.FindGroupCoordinatorRequest("g"))
        assert request(cluster._groups[0], rpc.OFFSET_FETCH, rpc.OffsetFetchRequest("g", None)).offsets == []
        assert request(cluster._groups[0], rpc.GROUP_HEARTBEAT, join_request("a")).member_epoch > 0


# Misbehaving clients


@pytest.mark.slow
def test_oversized_commit_does_not_unload_the_shard(groups: Groups):
    offsets = [rpc.CommittedOffset(groups.topic_id, 0, 5, metadata="x" * 4_000)] * 2_500
    log_end = groups.log_end()
    with pytest.raises(errors.RecordTooLarge):
        groups.call(rpc.OFFSET_COMMIT, rpc.OffsetCommitRequest("g", "", 0, offsets))
    assert groups.log_end() == log_end


@pytest.mark.slow
def test_late_first_heartbeat_of_an_older_connection_is_rejected(groups: Groups):
    with closing(groups.connect()) as older, closing(groups.connect()) as newer:
        assert newer.call(rpc.GROUP_HEARTBEAT, join_request("a"), TIMEOUT_S).error == 0
        assert older.call(rpc.GROUP_HEARTBEAT, join_request("a"), TIMEOUT_S).error == errors.StaleMemberEpoch.code


@pytest.mark.slow
def test_member_that_stops_reading_is_disconnected(groups: Groups, monkeypatch, caplog):
    monkeypatch.setattr(group_coordinator, "MAX_UNREAD_PUSHES", 0)
    actor, member_id = groups.cluster._groups[0], "m" * 249
    join_and_leave = cycle([join_request("other"), rpc.GroupHeartbeatRequest("g", "other", rpc.LEAVE_EPOCH)])

    async def flood_and_rebalance() -> None:
        with closing(await Connector("").connect(HOST, actor.port, TIMEOUT_S)) as stalled:
            epoch = (await stalled.call(rpc.GROUP_HEARTBEAT, join_request(member_id), TIMEOUT_S)).member_epoch
            (server_end,) = [stream._connection for stream in actor._streams.values()]
            server_end.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
            stalled.pause_reading()
            while not server_end.closed:
                for _ in range(1_000 if stalled.writable else 0):
                    stalled.send(rpc.GROUP_HEARTBEAT, rpc.GroupHeartbeatRequest("g", member_id, epoch))
                await asyncio.sleep(0.005)
                if not server_end.writable:
                    assert groups.call(rpc.GROUP_HEARTBEAT, next(join_and_leave)).error == 0

    asyncio.run(flood_and_rebalance())
    assert (group_coordinator.__name__, "WARNING") in [(record.name, record.levelname) for record in caplog.records]
    assert groups.offsets() == [1]


@pytest.mark.slow
def test_request_for_share_offsets_fails_if_no_slot_becomes_free(groups: Groups, monkeypatch):
    monkeypatch.setattr(group_coordinator, "MAX_FORWARDED_WAIT_S", 0.01)
    actor, request = groups.cluster._groups[0], share.ShareStateRequest("g")
    monkeypatch.setattr(actor, "_describe_slots", asyncio.Semaphore(0))
    with pytest.raises(errors.BrokerNotAvailable):
        call(actor, share.DESCRIBE_SHARE_OFFSETS, request, None)
