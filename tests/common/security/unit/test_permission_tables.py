"""Compares the native and the Kafka permission tables, so that neither protocol bypasses an ACL of the other.

`tests/common/security/test_every_api.py` checks that a running cluster enforces each table.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec
import pytest
from kio.index import load_request_schema

from rayqueue.common.config.group import DEAD_LETTER_SETTING
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.api import encode
from rayqueue.common.protocol.controller import TopicSpec
from rayqueue.common.protocol.kafka.apis import ConfigResource
from rayqueue.common.protocol.transactions import ProducerIdAndEpoch
from rayqueue.common.security.caller import Action
from rayqueue.server.kafka import permissions as kafka_permissions
from rayqueue.server.network import permissions as native_permissions
from tests.overload.requests import Builder, Target

TARGET = Target("topic", b"t" * 16, 1, "group", "group", 1 << 20, "id", ProducerIdAndEpoch(1, 0))
NATIVE = {api.name: api for api in native_permissions.PERMISSIONS}
KAFKA = {api.name: api for api in kafka_permissions.PERMISSIONS}
# Besides the ACLs that a request needs, the tables declare these two properties.
FILTERED, AUDITED = "filtered response", "audited"


class Pair(NamedTuple):
    """A native request and a Kafka request that have the same effect.

    Attributes:
        native_fields: Replaces fields of the generated native request, to select one use of its API.
        kafka_fields: The same for the Kafka request.
        only_native: What only the native table declares.
        only_kafka: What only the Kafka table declares.
        reason: Why that difference is intended.
    """

    native: str
    kafka: str
    native_fields: dict[str, Any] | None = None
    kafka_fields: dict[str, Any] | None = None
    only_native: tuple[str, ...] = ()
    only_kafka: tuple[str, ...] = ()
    reason: str = ""


def resources(kind: ConfigResource, settings: dict[str, str] | None = None) -> dict[str, Any]:
    configs = [{"name": name, "value": value} for name, value in (settings or {}).items()]
    return {"resources": [{"resource_type": kind, "resource_name": "name", "configs": configs}]}


QUEUE = {"queue.enable": "true"}
DEAD_LETTERS = {DEAD_LETTER_SETTING: "letters"}
BY_HANDLER = "Kafka's handler checks each topic itself."
SUBSCRIPTION = "The subscription of a classic member is opaque. As in Kafka, the member's fetches are checked instead."

PAIRS = [
    # Metadata and records
    Pair("Metadata", "Metadata", only_native=(FILTERED,), reason=BY_HANDLER),
    Pair("Metadata", "DescribeTopicPartitions", only_native=(FILTERED,), reason=BY_HANDLER),
    Pair("Metadata", "DescribeCluster", only_native=(FILTERED,), reason="Kafka's response contains no topics."),
    Pair("Produce", "Produce"),  # The handlers of both protocols check each topic.
    Pair("Fetch", "Fetch"),
    Pair("ListOffsets", "ListOffsets"),
    Pair("ListOffsets", "OffsetForLeaderEpoch"),
    Pair("FindTimestamps", "ListOffsets"),
    Pair("DeleteRecords", "DeleteRecords"),
    Pair(
        "DescribeLogs",
        "DescribeLogDirs",
        only_native=(FILTERED,),
        only_kafka=("describe cluster",),
        reason="A native client receives the logs of each topic that it may describe, as a part of the description.",
    ),
    Pair(
        "DescribeProducers",
        "DescribeProducers",
        only_native=("describe topic",),
        only_kafka=("read topic",),
        reason="A writer that may not read resumes with the native request. It names one producer and lists no others.",
    ),
    # Groups
    Pair("FindGroupCoordinator", "FindCoordinator", {"shard": -1}),
    Pair("FindGroupCoordinator", "FindCoordinator", {"shard": -1, "is_transactional_id": True}, {"key_type": 1}),
    Pair("GroupHeartbeat", "ConsumerGroupHeartbeat"),
    Pair("GroupHeartbeat", "JoinGroup", only_native=("describe topic",), reason=SUBSCRIPTION),
    Pair("GroupHeartbeat", "SyncGroup", {"topics": None}),
    Pair("GroupHeartbeat", "Heartbeat", {"topics": None}),
    Pair("GroupHeartbeat", "LeaveGroup", {"topics": None}),
    Pair("OffsetCommit", "OffsetCommit"),
    Pair(
        "OffsetCommit",
        "OffsetCommit",
        {"member_id": "", "committer_id": ""},
        {"member_id": ""},
        only_native=(AUDITED,),
        reason="Kafka's request does not distinguish an admin client's reset from the commit of an assigned consumer.",
    ),
    Pair(
        "OffsetFetch",
        "OffsetFetch",
        only_native=("describe topic",),
        reason="The filter of Kafka's response replaces the offsets of a forbidden topic with an error.",
    ),
    Pair("ListGroups", "ListGroups"),
    Pair("DescribeGroup", "ConsumerGroupDescribe"),
    Pair("DescribeGroup", "ShareGroupDescribe"),
    Pair(
        "DescribeGroup",
        "DescribeGroups",
        only_native=(FILTERED,),
        reason="Kafka's handler filters the topics itself. As in Kafka, the opaque bytes of a classic member are kept.",
    ),
    Pair("DeleteGroup", "DeleteGroups", {"partitions": None}),
    Pair("DeleteGroup", "OffsetDelete"),
    # Share groups
    Pair("ShareHeartbeat", "ShareGroupHeartbeat"),
    Pair("ShareFetch", "ShareFetch", only_native=("read topic",), reason=BY_HANDLER),
    Pair("ShareAcknowledge", "ShareAcknowledge", only_native=("read topic",), reason=BY_HANDLER),
    Pair("DescribeShareOffsets", "DescribeShareGroupOffsets"),
    Pair("AlterShareOffsets", "AlterShareGroupOffsets", {"deleted_topics": []}),
    Pair("AlterShareOffsets", "DeleteShareGroupOffsets", {"offsets": []}),
    # Producer ids and transactions
    Pair("InitProducerId", "InitProducerId", kafka_fields={"transactional_id": None}),
    Pair("InitTransactions", "InitProducerId"),
    Pair("EndTransaction", "EndTxn"),
    Pair("TransactionalCommit", "TxnOffsetCommit"),
    Pair("TransactionalCommit", "AddOffsetsToTxn", {"offsets": []}),
    Pair("ListTransactions", "ListTransactions"),
    Pair("DescribeTransaction", "DescribeTransactions"),
    Pair(
        "AbortTransaction",
        "WriteTxnMarkers",
        only_native=("write transactional_id",),
        only_kafka=("alter cluster",),
        reason="Kafka's request names no transactional id. A Kafka client that may write one aborts by InitProducerId.",
    ),
    Pair(
        "AbortHangingTransactions",
        "WriteTxnMarkers",
        {"transactional_id": None},
        only_native=(FILTERED,),
        reason="The native response lists the aborted transactions.",
    ),
    # Topics and settings
    Pair("CreateTopics", "CreateTopics"),
    Pair(
        "CreateTopics",
        "CreateTopics",
        {"topics": [TopicSpec("topic", 1, 1, QUEUE, b"", "")]},
        {"topics": [{"name": "topic", "configs": [{"name": "queue.enable", "value": "true"}]}]},
    ),
    Pair("DeleteTopics", "DeleteTopics"),
    Pair("CreatePartitions", "CreatePartitions"),
    Pair(
        "Metadata",
        "DescribeConfigs",
        only_native=(FILTERED,),
        only_kafka=("describe_configs topic",),
        reason="A native client needs the settings of a topic to use it, so its metadata contains them.",
    ),
    Pair("DescribeGroupConfig", "DescribeConfigs", kafka_fields=resources(ConfigResource.GROUP)),
    Pair("DescribeClusterConfig", "DescribeConfigs", kafka_fields=resources(ConfigResource.BROKER)),
    Pair("AlterConfig", "AlterConfigs"),
    Pair("AlterConfig", "IncrementalAlterConfigs"),
    Pair("AlterClusterConfig", "AlterConfigs", kafka_fields=resources(ConfigResource.BROKER)),
    Pair("AlterClusterConfig", "IncrementalAlterConfigs", kafka_fields=resources(ConfigResource.BROKER)),
    Pair("AlterGroupConfig", "AlterConfigs", kafka_fields=resources(ConfigResource.GROUP)),
    Pair(
        "AlterGroupConfig",
        "IncrementalAlterConfigs",
        {"configs": DEAD_LETTERS},
        resources(ConfigResource.GROUP, DEAD_LETTERS),
    ),
    Pair("ElectLeaders", "ElectLeaders"),
    Pair("ReassignPartitions", "AlterPartitionReassignments"),
    Pair(
        "Metadata",
        "ListPartitionReassignments",
        only_native=(FILTERED,),
        only_kafka=("describe cluster",),
        reason="The native metadata of a topic contains its reassignments.",
    ),
    # Users, ACLs and quotas
    Pair("DescribeUsers", "DescribeUserScramCredentials"),
    Pair("AlterUser", "AlterUserScramCredentials"),
    Pair("DeleteUser", "AlterUserScramCredentials"),
    Pair("DescribeAcls", "DescribeAcls"),
    Pair("CreateAcls", "CreateAcls"),
    Pair("DeleteAcls", "DeleteAcls"),
    Pair("DescribeQuotas", "DescribeClientQuotas"),
    Pair("AlterQuota", "AlterClientQuotas"),
]

# The other protocol has no request for these tasks.
ONLY_NATIVE = {
    *("DescribeHealth", "DescribeProxyPorts", "OpenTunnel", "Tunnel", "LocateData", "VerifyBatch"),
    *("ListStoredTopics", "RebuildManifests", "CreateBackup"),
    *("AlterSchema", "RestoreTopic", "GetSchema", "ListSubjects", "DescribeSubject"),
    "CheckRoom",
    "DescribeCompaction",
    *("CountSkipped", "FindGaps", "FindWritten", "Measure", "AddWriter", "RenewTransaction", "UpdateStage"),
    "HoldQueues",
    *("OpenQueue", "QueueSize", "PurgeQueue", "CancelShareFetch", "ListHangingTransactions", "ListRemoteFiles"),
}
ONLY_KAFKA = {"AddPartitionsToTxn", "ListConfigResources"}


def declared_natively(pair: Pair) -> set[str]:
    api = NATIVE[pair.native]
    permission = native_permissions.PERMISSIONS[api]
    values = Builder(api.name, TARGET).native(msgspec.inspect.type_info(api.request))
    request = msgspec.structs.replace(api.decode_request(encode(values)), **(pair.native_fields or {}))
    is_audited = permission.audit is not None and permission.audit(request) is not None
    return describe(list(permission.needs(request, ClusterState())), permission.restrict is not None, is_audited)


def declared_for_kafka(pair: Pair) -> set[str]:
    api = KAFKA[pair.kafka]
    permission = kafka_permissions.PERMISSIONS[api]
    body = Builder(api.name, TARGET).kafka(load_request_schema(api.key, api.max_version)) | (pair.kafka_fields or {})
    actions = list(permission.needs(body))
    if (items := permission.items(body)) is not None:
        for field in items.request_fields:
            for item in body.get(field, ()):
                actions += items.needs(item)
    return describe(actions, permission.restrict is not None, permission.audit is not None)


def describe(actions: list[Action], is_filtered: bool, is_audited: bool) -> set[str]:
    declared = {f"{action.operation} {action.resource_type}" for action in actions}
    if is_filtered:
        declared.add(FILTERED)
    if is_audited:
        declared.add(AUDITED)
    return declared


@pytest.mark.slow
@pytest.mark.parametrize("pair", PAIRS, ids=lambda pair: f"{pair.native}-{pair.kafka}")
def test_equivalent_requests_differ_only_as_listed(pair: Pair):
    native, kafka = declared_natively(pair), declared_for_kafka(pair)
    assert (native - kafka, kafka - native) == (set(pair.only_native), set(pair.only_kafka))
    assert bool(pair.reason) == (native != kafka)


def test_every_api_has_a_counterpart_or_is_listed_without_one():
    assert NATIVE.keys() - {pair.native for pair in PAIRS} == ONLY_NATIVE
    assert KAFKA.keys() - {pair.kafka for pair in PAIRS} == ONLY_KAFKA
