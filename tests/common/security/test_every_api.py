"""Calls every API of both protocols with exactly the permissions that it needs, and without each of them.

The requests are built from the declarations of the APIs. A new API fails here until `NEEDS` has it.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest

import rayqueue
from rayqueue import Acl, errors
from rayqueue.common.format import codec
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol import controller, replica, share, transactions
from rayqueue.common.protocol.api import Api, Empty, Identity, encode
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import KafkaApi
from rayqueue.server.network.permissions import PERMISSIONS
from rayqueue.server.network.server import Server
from rayqueue.server.replication.replica_manager import ReplicaManager
from rayqueue.testing import InProcessCluster
from tests.common.security.support import PASSWORD, TOKEN, SecureEnv
from tests.overload.requests import KAFKA_APIS, NATIVE_APIS, Builder, Path, Target
from tests.server.kafka.support import RawKafkaConnection, build_batch, produce_request
from tests.server.network.client import Batch, records
from tests.support.raw_connection import RawConnection, call

MEMBER = ["read group"]
COMMIT = ["read group", "read topic"]
TRANSACTION = ["write transactional_id"]
# An API that needs nothing shows each user only what the user may describe. `test_acls.py` checks that.
NEEDS = {
    "Metadata": ["describe topic"],
    "DescribeTopicPartitions": ["describe topic"],
    **dict.fromkeys(["DescribeCluster", "DescribeProxyPorts", "OpenTunnel", "Tunnel"], ()),
    "DescribeHealth": ["describe cluster"],
    "FindCoordinator": ["describe group"],
    "FindGroupCoordinator": ["describe group"],
    "Produce": ["write topic"],
    "Fetch": ["read topic"],
    "InitProducerId": ["idempotent_write cluster"],
    **dict.fromkeys(["LocateData", "DescribeLogs", "ListGroups", "ListTransactions"], ()),
    "ListHangingTransactions": [],
    **dict.fromkeys(["ListOffsets", "OffsetForLeaderEpoch", "FindTimestamps", "CountSkipped"], ("describe topic",)),
    **dict.fromkeys(["FindGaps", "FindWritten", "DescribeProducers", "QueueSize", "HoldQueues"], ("describe topic",)),
    "DescribeCompaction": ("describe topic",),
    **dict.fromkeys(["Measure", "VerifyBatch"], ("read topic",)),
    **dict.fromkeys(["DeleteRecords", "PurgeQueue"], ("delete topic",)),
    "DescribeLogDirs": ["describe cluster"],
    **dict.fromkeys(["JoinGroup", "SyncGroup", "Heartbeat", "LeaveGroup"], MEMBER),
    **dict.fromkeys(["GroupHeartbeat", "ConsumerGroupHeartbeat"], ("read group", "describe topic")),
    **dict.fromkeys(["ShareHeartbeat", "ShareGroupHeartbeat"], ("read group", "describe topic")),
    **dict.fromkeys(["OffsetCommit", "ShareFetch", "ShareAcknowledge", "AlterShareGroupOffsets"], COMMIT),
    **dict.fromkeys(["OffsetFetch", "DescribeShareGroupOffsets"], ("describe group", "describe topic")),
    **dict.fromkeys(["OffsetDelete", "DeleteGroup", "DeleteShareGroupOffsets"], ("delete group", "read topic")),
    "AlterShareOffsets": ["delete group", "read group", "read topic"],
    "UpdateStage": (*COMMIT, "write topic"),
    "CheckRoom": ("read group", "write topic"),
    "DeleteGroups": ["delete group"],
    **dict.fromkeys(["DescribeGroup", "DescribeGroups", "ConsumerGroupDescribe"], ("describe group",)),
    **dict.fromkeys(["ShareGroupDescribe", "DescribeShareOffsets"], ("describe group",)),
    "DescribeGroupConfig": ["describe_configs group"],
    "AlterGroupConfig": ["alter_configs group"],
    "OpenQueue": ["describe topic", "alter_configs topic", "alter_configs group"],
    **dict.fromkeys(["InitTransactions", "EndTransaction", "EndTxn", "AddWriter"], TRANSACTION),
    **dict.fromkeys(["RenewTransaction", "AbortTransaction", "AbortHangingTransactions"], TRANSACTION),
    "AddPartitionsToTxn": [*TRANSACTION, "write topic"],
    "AddOffsetsToTxn": [*TRANSACTION, *MEMBER],
    **dict.fromkeys(["TransactionalCommit", "TxnOffsetCommit"], (*TRANSACTION, *COMMIT)),
    **dict.fromkeys(["DescribeTransaction", "DescribeTransactions"], ("describe transactional_id",)),
    "CreateTopics": ["create topic"],
    "DeleteTopics": ["delete topic"],
    **dict.fromkeys(["CreatePartitions", "AlterSchema", "RebuildManifests"], ("alter topic",)),
    "DescribeConfigs": ["describe_configs topic"],
    **dict.fromkeys(["AlterConfig", "AlterConfigs", "IncrementalAlterConfigs"], ("alter_configs topic",)),
    **dict.fromkeys(["DescribeClusterConfig", "ListConfigResources"], ("describe_configs cluster",)),
    "CreateBackup": ("alter cluster",),
    **dict.fromkeys(["DescribeQuotas", "DescribeClientQuotas"], ("describe_configs cluster",)),
    **dict.fromkeys(["AlterClusterConfig", "AlterQuota", "AlterClientQuotas"], ("alter_configs cluster",)),
    **dict.fromkeys(
        ["GetSchema", "ListSubjects"], ()
    ),  # `tests/server/schema_registry/test_security.py` checks their results.
    "DescribeSubject": ["describe topic"],
    "ListRemoteFiles": ["read topic"],
    "RestoreTopic": ["alter cluster", "create topic"],
    "ListStoredTopics": ["alter cluster"],
    **dict.fromkeys(["ElectLeaders", "ReassignPartitions", "AlterPartitionReassignments"], ("alter cluster",)),
    **dict.fromkeys(["WriteTxnMarkers", "CreateAcls", "DeleteAcls"], ("alter cluster",)),
    **dict.fromkeys(["AlterUser", "DeleteUser", "AlterUserScramCredentials"], ("alter cluster",)),
    **dict.fromkeys(["ListPartitionReassignments", "DescribeAcls"], ("describe cluster",)),
    **dict.fromkeys(["DescribeUsers", "DescribeUserScramCredentials"], ("describe cluster",)),
}
KAFKA_NEEDS = NEEDS | {
    "DescribeProducers": ["read topic"],
    "InitProducerId": TRANSACTION,
    "ShareAcknowledge": MEMBER,  # Without a session, the request fails before its topics are checked.
}
DENIALS = {29, 30, 31, 53}
SASL_APIS = (apis.API_VERSIONS, apis.SASL_HANDSHAKE, apis.SASL_AUTHENTICATE)


class QuickBuilder(Builder):
    """Builds requests that do not wait."""

    def integer(self, path: Path, number: int) -> int:
        if path[-1] == "shard":
            return -1 if self.api_name == "FindGroupCoordinator" else 0
        return 0 if "wait" in path[-1] else super().integer(path, number)

    def topic_id(self, number: int) -> bytes:
        return bytes(16) if self.api_name == "DeleteTopics" else self.target.topic_id

    def text(self, path: Path, number: int) -> str:
        return "doomed" if self.api_name == "DeleteTopics" else super().text(path, number)


@dataclass
class World:
    env: SecureEnv
    target: Target
    addresses: dict[str, tuple[str, int]]

    def check(self, needs: list[str], is_denied: Callable[[str], bool]) -> None:
        """Calls `is_denied` as a user with all of `needs`, and as users that lack one or all of them."""
        subsets = {(), *(tuple(one for one in needs if one != lacking) for lacking in needs)} - {tuple(needs)}
        for granted in subsets:
            user = self._user(granted, denied=[one for one in needs if one not in granted])
            assert is_denied(user), f"The request succeeded with only {granted}."
        assert not is_denied(self._user(tuple(needs), []))

    def connect_as(self, user: str) -> RawKafkaConnection:
        """Returns a Kafka connection to the replica actor on which the user has logged in."""
        connection = RawKafkaConnection(*self.addresses["replica"])
        connection.call(apis.SASL_HANDSHAKE, {"mechanism": "PLAIN"})
        login = connection.call(apis.SASL_AUTHENTICATE, {"auth_bytes": f"\0{user}\0{PASSWORD}".encode()})
        assert login["error_code"] == 0
        return connection

    def _user(self, granted: tuple[str, ...], denied: list[str]) -> str:
        names = {
            "topic": [self.target.topic, "doomed"],
            "group": [self.target.group, self.target.share_group, self.target.topic],
            "transactional_id": [self.target.transactional_id],
            "cluster": [""],
        }
        user = self.env.user()
        acls = [Acl(user, *need.split(), name) for need in granted for name in names[need.split()[1]]]
        # Another operation can imply `describe`.
        implied = [need for need in denied if need == "describe topic" and any("topic" in one for one in granted)]
        acls += [Acl(user, *need.split(), "*", permission="deny") for need in implied]
        self.env.admin.create_acls(acls)
        return user


@pytest.fixture(scope="module")
def world(cluster: InProcessCluster) -> Iterator[World]:
    with closing(SecureEnv(cluster)) as env:
        topic = env.topic(records=1)
        with rayqueue.Producer(**env.superuser, transactional_id="first") as producer, producer.transaction():
            producer.produce(topic, b"This creates the topic of the transaction coordinator.")
        env.admin.list_groups()
        processes = env.admin.describe_health().processes
        addresses = {one.role: (host, int(port)) for one in processes for host, port in [one.endpoint.split(":")]}
        (info,) = call(*addresses["broker"], controller.METADATA, controller.MetadataRequest([topic]), TOKEN).topics
        producer_id = transactions.ProducerIdAndEpoch(1, 0)
        yield World(env, Target(topic, info.topic_id, 1, "group", "shares", 1 << 20, "id", producer_id), addresses)


def has_denial(response: Any) -> bool:
    if isinstance(response, msgspec.Struct):
        response = msgspec.structs.asdict(response)
    if isinstance(response, dict):
        codes = (value for key, value in response.items() if "error" in key and isinstance(value, int))
        return bool(DENIALS.intersection(codes) or response.get("forbidden")) or any(map(has_denial, response.values()))
    return isinstance(response, list | tuple) and any(map(has_denial, response))


@pytest.mark.slow
@pytest.mark.parametrize(
    "api", [api for api in NATIVE_APIS if api is not share.CANCEL_SHARE_FETCH], ids=lambda a: a.name
)
def test_native_api(world: World, api: Api[Any, Any]):
    buffers = []
    if api is replica.PRODUCE:
        buffers = [records([b"value"]).serialize()]
        request = replica.ProduceRequest(1, 10_000, [Batch(world.target.topic_id, buffers[0]).header()])
    else:
        values = QuickBuilder(api.name, world.target).native(msgspec.inspect.type_info(api.request))
        request = api.decode_request(encode(values))

    def is_denied_at(role: str, user: str) -> bool | None:
        with closing(RawConnection(*world.addresses[role], PASSWORD, user)) as connection:
            if api.key not in connection.handshake.api_versions or (role, api.key) == (
                "coordinator",
                controller.RAFT.key,
            ):
                return None
            connection.send(api, request, buffers)
            try:
                return has_denial(api.decode_response(connection.receive()[0]))
            except errors.RayQueueError as error:
                assert not isinstance(error, errors.RequestTimeout)
                return isinstance(error, errors.AuthorizationError)

    def is_denied(user: str) -> bool:
        (outcome,) = {is_denied_at(role, user) for role in ("broker", "replica", "groups", "coordinator")} - {None}
        return bool(outcome)

    world.check(list(NEEDS[api.name]), is_denied)


@pytest.mark.parametrize("api", [api for api in KAFKA_APIS if api not in SASL_APIS], ids=lambda api: api.name)
def test_kafka_api(world: World, api: KafkaApi):
    def is_denied_in(version: int, user: str) -> bool:
        entity = importlib.import_module("kio.index").load_request_schema(api.key, version)
        body = QuickBuilder(api.name, world.target).kafka(entity) | {"acks": 1, "session_epoch": -1}
        if api in (apis.CONSUMER_GROUP_DESCRIBE, apis.SHARE_GROUP_DESCRIBE):
            body["group_ids"] = [world.target.topic]  # This group has no members, whose topics would need permissions.
        if api in (apis.SHARE_FETCH, apis.SHARE_ACKNOWLEDGE):
            body |= {"group_id": world.target.share_group, "member_id": user, "forgotten_topics_data": []}
            body["topics"][0]["partitions"][0]["acknowledgement_batches"] = []
        if api is apis.METADATA or (api is apis.DELETE_TOPICS and "topics" in body):
            body["topics"] = [{"name": "doomed" if api is apis.DELETE_TOPICS else world.target.topic}]
        with closing(world.connect_as(user)) as connection:
            response = connection.call(api, body, version)
        # The old versions of this response have no error code.
        return not response["results"] if api is apis.DESCRIBE_LOG_DIRS else has_denial(response)

    def is_denied(user: str) -> bool:
        (outcome,) = {is_denied_in(version, user) for version in {api.min_version, api.max_version}}
        return outcome

    world.check(list(KAFKA_NEEDS[api.name]), is_denied)


@pytest.mark.parametrize("version", [apis.PRODUCE.min_version, apis.PRODUCE.max_version])
def test_fast_path_of_kafka_produce(world: World, version: int, monkeypatch):
    """The fast path takes only valid batches, and only from the second request of a connection on."""
    body = produce_request(world.target.topic, build_batch([b"value"], timestamp=-1))
    body["topic_data"][0]["topic_id"] = world.target.topic_id
    append, fast_requests = ReplicaManager.append_validated, []

    def count(manager, connection, *arguments):
        fast_requests.append(connection.peer.user)
        return append(manager, connection, *arguments)

    def is_denied(user: str) -> bool:
        with closing(world.connect_as(user)) as connection:
            (outcome,) = {has_denial(connection.call(apis.PRODUCE, body, version)) for _ in range(3)}
        assert fast_requests.count(user) == (2 if codec.NAME == "compiled" and not outcome else 0)
        return outcome

    monkeypatch.setattr(ReplicaManager, "append_validated", count)
    world.check(list(KAFKA_NEEDS["Produce"]), is_denied)


def test_fast_path_of_kafka_produce_is_bound_to_the_topic_and_ends_with_the_permission(world: World):
    env, batch = world.env, build_batch([b"value"], timestamp=-1)
    allowed, other, user = env.topic(), env.topic(), env.user()
    acl = Acl(user, "write", "topic", allowed)
    env.admin.create_acls([acl])
    with closing(world.connect_as(user)) as connection:
        assert [connection.produce(allowed, batch)["base_offset"] for _ in range(2)] == [0, 1]
        assert has_denial(connection.produce(other, batch))
        env.admin.create_acls([Acl(user, "write", "topic", allowed, permission="deny")])
        with pytest.raises(ConnectionError):
            connection.read_frame()
    with closing(world.connect_as(user)) as connection:
        assert has_denial(connection.produce(allowed, batch))


@pytest.mark.slow
def test_api_without_a_declared_permission_cannot_be_registered():
    identity, state = Identity("broker", "cluster", 0, ""), ClusterState()
    server = Server(
        identity, client_token="client", member_token="member", metadata=lambda: state, permissions=PERMISSIONS
    )
    with pytest.raises(KeyError):
        server.register(Api(19_999, "Undeclared", Empty, Empty), lambda request: request)
    server.register(Api(19_999, "Internal", Empty, Empty, members_only=True), lambda request: request)
