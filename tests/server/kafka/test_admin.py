"""Kafka's admin APIs for topics, settings, elections and reassignments."""

import pytest
from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    ConfigSource,
    NewPartitions,
    NewTopic,
)

from rayqueue.common.protocol.kafka import apis
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, unique_name

TOPIC, BROKER, LOGGER = 2, 4, 8
SET, DELETE, APPEND, SUBTRACT = range(4)
UNKNOWN_TOPIC_ID = 100


def new_topic(name=None, partitions=-1, factor=-1, assignments=(), configs=()):
    return {
        "name": name or unique_name("t"),
        "num_partitions": partitions,
        "replication_factor": factor,
        "assignments": [
            {"partition_index": number, "broker_ids": nodes} for number, nodes in dict(assignments).items()
        ],
        "configs": [{"name": key, "value": value} for key, value in dict(configs).items()],
    }


def create(connection, *topics, **options):
    return connection.call(apis.CREATE_TOPICS, {"topics": list(topics), **options})["topics"]


def partitions_of(connection, name):
    return connection.call(apis.METADATA, {"topics": [{"name": name}]})["topics"][0]["partitions"]


def describe(connection, name, kind=TOPIC, keys=None, **options):
    resource = {"resource_type": kind, "resource_name": name, "configuration_keys": keys}
    (result,) = connection.call(apis.DESCRIBE_CONFIGS, {"resources": [resource], **options})["results"]
    return result["error_code"] or {entry["name"]: entry for entry in result["configs"]}


def overrides(connection, name):
    return {key: entry["value"] for key, entry in describe(connection, name).items() if entry["config_source"] == 1}


def alter(connection, name, *changes, kind=TOPIC, api=apis.INCREMENTAL_ALTER_CONFIGS, **options):
    configs = [{"name": key, "config_operation": operation, "value": value} for operation, key, value in changes]
    resource = {"resource_type": kind, "resource_name": name, "configs": configs}
    return connection.call(api, {"resources": [resource], **options})["responses"][0]["error_code"]


def test_compacted_topic_with_records_does_not_grow(env):
    admin, topic = AdminClient(env.kafka_settings()), env.topic(config={"cleanup.policy": "compact"})
    env.fill(topic, 1, key=b"key")
    with pytest.raises(KafkaException) as raised:
        admin.create_partitions([NewPartitions(topic, 2)])[topic].result()
    assert raised.value.args[0].code() == KafkaError.INVALID_PARTITIONS


def test_life_of_a_topic_with_confluent_kafka(env):
    admin, name = AdminClient(env.kafka_settings()), unique_name("t")
    # Kafka Streams creates its internal topics with these settings.
    config = {
        "cleanup.policy": "delete,compact",
        "segment.bytes": "52428800",
        "retention.ms": "-1",
        "message.timestamp.type": "CreateTime",
        "min.compaction.lag.ms": "86400000",
    }
    admin.create_topics([NewTopic(name, 2, config=config)])[name].result()
    admin.create_partitions([NewPartitions(name, 3)])[name].result()
    change = ConfigEntry("compression.type", "uncompressed", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource("topic", name, incremental_configs=[change])
    admin.incremental_alter_configs([resource])[resource].result()

    entry = admin.describe_configs([resource])[resource].result()["compression.type"]
    assert (entry.value, entry.source) == ("uncompressed", ConfigSource.DYNAMIC_TOPIC_CONFIG.value)
    native = env.admin.describe_topic(name)
    assert len(native.partitions) == 3 and native.configs["min.compaction.lag.ms"] == "86400000"

    admin.delete_topics([name])[name].result()
    with pytest.raises(KafkaException) as caught:
        admin.delete_topics([name])[name].result()
    assert caught.value.args[0].code() == KafkaError.UNKNOWN_TOPIC_OR_PART


@pytest.mark.parametrize("validate_only", [False, True])
def test_create_topics_reports_the_defaults_that_it_applied(env, validate_only):
    connection, topic = env.connect(), new_topic(configs={"segment.ms": "1h"})
    (result,) = create(connection, topic, validate_only=validate_only)
    assert (result["error_code"], result["num_partitions"], result["replication_factor"]) == (0, 1, 1)
    configs = {entry["name"]: (entry["value"], entry["config_source"]) for entry in result["configs"]}
    assert [configs[key] for key in ("segment.ms", "retention.ms", "retention.bytes")] == [
        ("3600000", 1),
        ("-1", 3),
        ("-1", 5),
    ]
    (described,) = connection.call(apis.METADATA, {"topics": [topic]})["topics"]
    assert described["error_code"] == (KafkaError.UNKNOWN_TOPIC_OR_PART if validate_only else 0)
    assert described["topic_id"] == result["topic_id"]


def test_each_topic_of_a_request_fails_by_itself(env):
    twice = new_topic()
    cases = [
        (new_topic(), 0),
        (new_topic(env.topic()), KafkaError.TOPIC_ALREADY_EXISTS),
        (new_topic("a/b"), KafkaError.TOPIC_EXCEPTION),
        (new_topic("__consumer_offsets"), KafkaError.TOPIC_EXCEPTION),
        (new_topic(partitions=0), KafkaError.INVALID_PARTITIONS),
        (new_topic(partitions=2**31 - 1), KafkaError.INVALID_PARTITIONS),
        (new_topic(factor=2), KafkaError.INVALID_REPLICATION_FACTOR),
        (new_topic(configs={"remote.storage.enable": "true"}), KafkaError.INVALID_CONFIG),
        (new_topic(configs={"retention.ms": None}), KafkaError.INVALID_CONFIG),
        (new_topic(partitions=1, assignments={0: [0]}), KafkaError.INVALID_REQUEST),
        *(
            (new_topic(assignments=assignments), KafkaError.INVALID_REPLICA_ASSIGNMENT)
            for assignments in ({1: [0]}, {0: []}, {0: [1]}, {0: [20_000]}, {0: [-10_000]}, {0: [0, 10_000]})
        ),
        (twice, KafkaError.INVALID_REQUEST),
        (twice, KafkaError.INVALID_REQUEST),
    ]
    results = create(env.connect(), *(topic for topic, _ in cases))
    assert {one["name"]: one["error_code"] for one in results} == {topic["name"]: code for topic, code in cases}
    assert set(env.admin.list_topics()) & {topic["name"] for topic, _ in cases[2:]} == set()


def test_request_beyond_the_limits_of_native_clients_does_not_reach_the_coordinator(env):
    connection = env.connect()
    for topics in ([new_topic("x" * 2000)], [new_topic() for _ in range(1001)]):
        assert {result["error_code"] for result in create(connection, *topics)} == {KafkaError.INVALID_REQUEST}
    assert create(connection, new_topic())[0]["error_code"] == 0


def test_partitions_go_to_the_assigned_nodes(env):
    connection, topic = env.connect(), new_topic(assignments={1: [10_000], 0: [10_000]})
    create(connection, topic)

    def add(count, nodes, **options):
        entry = {"name": topic["name"], "count": count, "assignments": [{"broker_ids": one} for one in nodes]}
        return connection.call(apis.CREATE_PARTITIONS, {"topics": [entry], **options})["results"][0]["error_code"]

    assert add(2, []) == add(1, []) == KafkaError.INVALID_PARTITIONS
    assert add(4, [[0]]) == add(3, []) == KafkaError.INVALID_REPLICA_ASSIGNMENT
    assert add(3, [[10_000]], validate_only=True) == add(3, [[0]]) == 0
    assert [one["replica_nodes"] for one in partitions_of(connection, topic["name"])] == [[10_000], [10_000], [0]]


def test_delete_topics_by_id(env):
    connection = env.connect()
    (created,) = create(connection, new_topic())
    request = {"topics": [{"topic_id": created["topic_id"]}]}
    (deleted,) = connection.call(apis.DELETE_TOPICS, request)["responses"]
    assert (deleted["name"], deleted["error_code"]) == (created["name"], 0)

    create(connection, new_topic(created["name"]))
    assert connection.call(apis.DELETE_TOPICS, request)["responses"][0]["error_code"] == UNKNOWN_TOPIC_ID
    assert partitions_of(connection, created["name"])


def test_describe_topic_partitions_returns_pages(env):
    names, connection = sorted([env.topic(2), env.topic(3)]), env.connect()
    expected = [(name, one["partition_index"]) for name in names for one in partitions_of(connection, name)]
    for limit in (1, 2, 3, 5):
        request, seen = {"topics": [{"name": name} for name in names], "response_partition_limit": limit}, []
        while request.get("cursor", True):
            page = connection.call(apis.DESCRIBE_TOPIC_PARTITIONS, request)
            found = [(topic["name"], one["partition_index"]) for topic in page["topics"] for one in topic["partitions"]]
            assert 0 < len(found) <= limit
            seen, request["cursor"] = seen + found, page["next_cursor"]
        assert seen == expected


def test_describe_configs(env):
    connection, topic = env.connect(), new_topic(configs={"retention.ms": "5"})
    create(connection, topic)
    (entry,) = describe(connection, topic["name"], keys=["retention.ms", "x"], include_synonyms=True).values()
    assert [(one["value"], one["source"]) for one in entry["synonyms"]] == [("5", 1), ("-1", 3), ("-1", 5)]
    assert describe(connection, "missing") == KafkaError.UNKNOWN_TOPIC_OR_PART
    assert describe(connection, "7", BROKER) == describe(connection, "0", LOGGER) == KafkaError.INVALID_REQUEST
    assert describe(connection, "", BROKER)["log.retention.ms"]["value"] == "-1"
    partitions = describe(connection, "10000", BROKER)["offsets.topic.num.partitions"]
    assert (partitions["value"], partitions["read_only"], partitions["synonyms"]) == ("2", False, [])
    listed = connection.call(apis.LIST_CONFIG_RESOURCES, {"resource_types": [BROKER]})["config_resources"]
    assert sorted(one["resource_name"] for one in listed) == ["0", "10000"]


@pytest.mark.slow
def test_describe_configs_hides_the_token(start_cluster):
    connection = start_cluster(config={"token": "open-sesame"}).connect()
    connection.call(apis.SASL_HANDSHAKE, {"mechanism": "PLAIN"})
    connection.call(apis.SASL_AUTHENTICATE, {"auth_bytes": b"\0user\0open-sesame"})
    entries = describe(connection, "0", BROKER, include_synonyms=True, include_documentation=True)
    assert entries["token"]["is_sensitive"] and "open-sesame" not in repr(entries)


def test_topic_opts_out_of_flushing_with_the_value_of_kafka_or_with_minus_one(env):
    connection, name, no_limit = env.connect(), env.topic(), str(2**63 - 1)
    assert describe(connection, name)["flush.messages"]["value"] == "1"
    for value in (no_limit, "-1"):
        assert alter(connection, name, (SET, "flush.messages", value)) == 0
        assert overrides(connection, name) == {"flush.messages": no_limit}
    for value in ("0", "-2"):
        assert alter(connection, name, (SET, "flush.messages", value)) == KafkaError.INVALID_CONFIG


@pytest.mark.slow
def test_alter_configs(env):
    connection, name = env.connect(), env.topic()
    assert alter(connection, name, (SET, "segment.ms", "9"), (APPEND, "cleanup.policy", "compact")) == 0
    assert overrides(connection, name) == {"segment.ms": "9", "cleanup.policy": "compact,delete"}
    assert alter(connection, name, (DELETE, "segment.ms", None), (SUBTRACT, "cleanup.policy", "delete")) == 0

    assert alter(connection, name, (SET, "flush.ms", "1"), validate_only=True) == 0
    for invalid in [
        (SET, "remote.storage.enable", "true"),
        (APPEND, "segment.ms", "1"),
        (APPEND, "cleanup.policy", "x"),
    ]:
        assert alter(connection, name, (SET, "flush.ms", "1"), invalid) == KafkaError.INVALID_CONFIG
    assert alter(connection, "0", (DELETE, "leader.replication.throttled.rate", None), kind=BROKER) == 0
    assert alter(connection, name, (DELETE, "leader.replication.throttled.replicas", None)) == 0
    assert overrides(connection, name) == {"cleanup.policy": "compact"}

    assert alter(connection, name, (SET, "retention.ms", "7"), api=apis.ALTER_CONFIGS) == 0
    assert overrides(connection, name) == {"retention.ms": "7"}


KAFKA_SETTINGS = {
    "cleanup.policy": "",
    "compression.gzip.level": "9",
    "compression.lz4.level": "17",
    "compression.type": "gzip",
    "compression.zstd.level": "-5",
    "file.delete.delay.ms": "0",
    "follower.replication.throttled.replicas": "0:1,1:2",
    "index.interval.bytes": "0",
    "leader.replication.throttled.replicas": "*",
    "local.retention.bytes": "1000",
    "local.retention.ms": "-1",
    "message.timestamp.before.max.ms": "5",
    "preallocate": "true",
    "remote.log.copy.disable": "true",
    "remote.log.delete.on.disable": "true",
    "remote.storage.enable": "false",
    "retention.bytes": "-2",
    "segment.index.bytes": "1024",
    "segment.jitter.ms": "5",
}


def test_described_settings_can_be_copied_to_another_topic(env):
    """MirrorMaker copies the settings that are not read-only, so these must be exactly Kafka's."""
    connection, source = env.connect(), new_topic(configs={**KAFKA_SETTINGS, "retention.records": "9"})
    create(connection, source)
    described = describe(connection, source["name"])
    values = {name: entry["value"] for name, entry in described.items() if not entry["read_only"]}
    assert len(values) == 35 and values.items() >= KAFKA_SETTINGS.items()

    copy = new_topic(configs=values)
    create(connection, copy)
    assert overrides(connection, copy["name"]) == values
    changes = [(SET, name, value) for name, value in values.items()]
    assert alter(connection, source["name"], *changes, api=apis.ALTER_CONFIGS) == 0
    assert overrides(connection, source["name"]) == {**values, "retention.records": "9"}


def test_throttled_replicas_are_lists(env):
    connection, name, setting = env.connect(), env.topic(), "leader.replication.throttled.replicas"
    assert alter(connection, name, (APPEND, setting, "0:0, 1:0")) == 0
    assert alter(connection, name, (SUBTRACT, setting, "0:0")) == 0
    assert alter(connection, name, (APPEND, setting, "x")) == KafkaError.INVALID_CONFIG
    assert overrides(connection, name) == {setting: "1:0"}


def test_record_limit_is_lowered_to_the_request_limit(env):
    connection, topic = env.connect(), new_topic(configs={"max.message.bytes": str(2**31 - 1)})
    create(connection, topic)
    assert overrides(connection, topic["name"]) == {"max.message.bytes": str(100 << 20)}


def test_illegal_topic_name_is_invalid_instead_of_unknown(env):
    connection = env.connect()
    codes = [topic["error_code"] for topic in env.kafka_metadata("a b", "", "missing")["topics"]]
    assert codes == [KafkaError.TOPIC_EXCEPTION, KafkaError.TOPIC_EXCEPTION, KafkaError.UNKNOWN_TOPIC_OR_PART]
    assert describe(connection, "a b") == alter(connection, "a b", (SET, "flush.ms", "1")) == KafkaError.TOPIC_EXCEPTION


def test_authorized_operations_are_those_of_kafka_without_acls(env):
    options = {"include_topic_authorized_operations": True, "include_cluster_authorized_operations": True}
    response = env.connect().call(apis.METADATA, {"topics": [{"name": env.topic()}], **options}, 10)
    assert response["cluster_authorized_operations"] == 8096
    assert response["topics"][0]["topic_authorized_operations"] == 3576


def test_broker_settings_change_the_whole_cluster(start_cluster):
    env = start_cluster(config={"retention.ms": -1})
    connection, name = env.connect(), env.topic()
    assert alter(connection, "", (SET, "log.roll.ms", "9"), (APPEND, "log.cleanup.policy", "compact"), kind=BROKER) == 0
    assert alter(connection, "0", (SET, "num.partitions", "2"), kind=BROKER, api=apis.ALTER_CONFIGS) == 0
    assert alter(connection, "0", (SET, "num.partitions", "3"), kind=BROKER, validate_only=True) == 0
    assert alter(connection, "0", (SET, "num.partitions", "0"), kind=BROKER) == KafkaError.INVALID_CONFIG
    assert alter(connection, "7", (SET, "num.partitions", "4"), kind=BROKER) == KafkaError.INVALID_REQUEST

    assert describe(connection, "0", BROKER)["num.partitions"]["value"] == "2"
    inherited = {
        key: entry["value"] for key, entry in describe(connection, name).items() if entry["config_source"] == 3
    }
    assert inherited == {"retention.ms": "-1", "segment.ms": "9", "cleanup.policy": "compact,delete"}
    assert alter(connection, "", (DELETE, "log.roll.ms", None), kind=BROKER) == 0
    assert env.admin.describe_cluster_config()["segment.ms"].is_default


@pytest.mark.slow
def test_offsets_topic_is_protected(env):
    connection, name = env.connect(), "__consumer_offsets"
    assert connection.call(apis.FIND_COORDINATOR, {"key": "g"}, 3)["error_code"] == 0
    assert alter(connection, name, (SET, "cleanup.policy", "delete")) == KafkaError.TOPIC_EXCEPTION
    assert alter(connection, name, api=apis.ALTER_CONFIGS) == KafkaError.TOPIC_EXCEPTION
    (result,) = connection.call(apis.DELETE_TOPICS, {"topic_names": [name]}, 5)["responses"]
    assert result["error_code"] == KafkaError.TOPIC_EXCEPTION


@pytest.mark.slow
def test_reassignments_and_elections(start_cluster):
    env = start_cluster(brokers=3)
    connection, name = env.connect(), "orders"
    create(connection, new_topic(name, assignments={0: [0, 1]}))

    def reassign(nodes, **options):
        topics = [{"name": name, "partitions": [{"partition_index": 0, "replicas": nodes}]}]
        response = connection.call(apis.ALTER_PARTITION_REASSIGNMENTS, {"topics": topics, **options})
        return response["responses"][0]["partitions"][0]["error_code"]

    def elect(partitions):
        response = connection.call(apis.ELECT_LEADERS, {"topic_partitions": partitions})
        return [
            one["error_code"] for topic in response["replica_election_results"] for one in topic["partition_result"]
        ]

    def in_progress():
        return connection.call(apis.LIST_PARTITION_REASSIGNMENTS, {"topics": None})["topics"]

    assert elect([{"topic": name, "partitions": [0, 1]}]) == [84, KafkaError.UNKNOWN_TOPIC_OR_PART]
    assert reassign([1, 0]) == 0
    assert elect(None) == [0] and elect(None) == []
    assert partitions_of(connection, name)[0]["leader_id"] == 1

    assert reassign([1], allow_replication_factor_change=False) == KafkaError.INVALID_REPLICATION_FACTOR
    assert reassign([1, 7]) == KafkaError.INVALID_REPLICA_ASSIGNMENT
    with env.cluster.cut_broker_link(1, 2):
        assert reassign([1, 2]) == 0
        (moving,) = in_progress()[0]["partitions"]
        assert (moving["replicas"], moving["adding_replicas"], moving["removing_replicas"]) == ([1, 0, 2], [2], [0])
        assert reassign(None) == 0
    wait_until(lambda: not in_progress(), TIMEOUT, "the cancellation")
    assert reassign(None) == KafkaError.NO_REASSIGNMENT_IN_PROGRESS
