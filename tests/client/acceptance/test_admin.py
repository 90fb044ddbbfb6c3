"""Creating, describing, changing and deleting topics with `AdminClient`."""

from __future__ import annotations

from collections.abc import Iterator

import pyarrow as pa
import pytest

from rayqueue import AdminClient, NewTopic, errors
from rayqueue.testing import InProcessCluster
from tests.support.env import Env, unique_name

SCHEMA = pa.schema([("tailnum", pa.string()), ("delay", pa.float64())])


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory) -> Iterator[InProcessCluster]:
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), brokers=2, config={"segment.ms": 123_456}) as cluster:
        yield cluster


@pytest.fixture
def admin(env: Env) -> AdminClient:
    return env.admin


@pytest.fixture
def topic(env: Env) -> str:
    return env.topic(3)


def test_new_topic_has_balanced_leaders(admin, topic):
    described = admin.describe_topic(topic)
    assert [p.partition for p in described.partitions] == [0, 1, 2]
    assert all(p.isr == p.replicas and p.leader == p.replicas[0] and not p.error for p in described.partitions)
    assert {p.leader for p in described.partitions} == {0, 1}
    assert (described.records, described.replication_factor, described.schema) == (0, 2, None)


def test_every_broker_knows_a_new_topic(env: Env, topic):
    for address in env.servers.split(","):
        with AdminClient(address) as other:
            assert topic in other.list_topics()


def test_description_includes_offsets_and_sizes(env: Env, admin, topic):
    env.fill(topic, 10, partition=1)
    described = admin.describe_topic(topic)
    assert [(p.start_offset, p.end_offset) for p in described.partitions] == [(0, 0), (0, 10), (0, 0)]
    assert described.records == 10
    assert described.size == sum(p.size for p in described.partitions) > 0
    assert described.partitions[1].segments == 1


def test_description_of_a_typed_topic(env: Env, admin):
    described = admin.describe_topic(env.topic(schema=SCHEMA, key_column="tailnum", config={"partition.by": "tailnum"}))
    assert (described.schema, described.key_column) == (SCHEMA, "tailnum")
    assert (described.configs["partition.by"], described.overrides) == ("tailnum", ["partition.by"])
    assert described.to_dict()["schema"] == {"tailnum": "string", "delay": "float64"}


def test_dictionary_column_keeps_its_type(env: Env, admin):
    topic = env.topic(schema=pa.schema([("kind", pa.dictionary(pa.int32(), pa.string()))]))
    assert admin.describe_topic(topic).schema.field("kind").type == pa.dictionary(pa.int32(), pa.string())


def test_longest_topic_name_is_usable(env: Env, admin):
    admin.create_topic("n" * 249)
    env.fill("n" * 249, 1)
    assert env.read_numbers("n" * 249) == [0]


def test_exist_ok_accepts_only_the_same_topic_or_a_grown_one(admin, topic):
    admin.create_topic(topic, partitions=2, exist_ok=True)
    admin.create_topic(topic, partitions=3, exist_ok=True)
    with pytest.raises(errors.TopicAlreadyExists):
        admin.create_topic(topic, partitions=3)
    meanings = ({"cleanup.policy": "compact"}, {"partitioner": "round_robin"})
    for difference in ({"partitions": 4}, {"schema": SCHEMA}, *({"config": config} for config in meanings)):
        with pytest.raises(errors.TopicAlreadyExists):
            admin.create_topic(topic, exist_ok=True, **{"partitions": 3, **difference})


def test_exist_ok_keeps_and_logs_the_settings_of_an_operator(admin, topic, caplog):
    admin.alter_topic_config(topic, {"retention.ms": "1h"})
    admin.create_topic(topic, 3, replication_factor=7, config={"retention.ms": "7d"}, exist_ok=True)
    assert admin.describe_topic(topic).configs["retention.ms"] == "3600000"
    assert "retention.ms=3600000" in caplog.text
    assert "replication factor" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"name": "a b"}, errors.InvalidTopic),
        ({"name": ".."}, errors.InvalidTopic),
        ({"name": "x" * 250}, errors.InvalidTopic),
        ({"name": 5}, errors.InvalidTopic),
        ({"partitions": 0}, errors.InvalidPartitions),
        ({"partitions": "3"}, errors.InvalidPartitions),
        ({"replication_factor": 0}, errors.InvalidReplicationFactor),
        ({"replication_factor": 3}, errors.InvalidReplicationFactor),
        ({"config": {"retention.mss": 5}}, errors.ConfigError),
        ({"config": {"retention.ms": "soon"}}, errors.ConfigError),
        ({"config": {"retention.ms": None}}, errors.ConfigError),
        ({"config": {"retention.ms": 1, "retention_ms": 1}}, errors.ConfigError),
        ({"config": {"min.insync.replicas": 3}}, errors.ConfigError),
        ({"config": {"cleanup.policy": "compacted"}}, errors.ConfigError),
        ({"config": {"partition.by": "delay"}}, errors.ConfigError),
        ({"config": {"partition.by": "dely"}, "schema": SCHEMA}, errors.ConfigError),
        ({"key_column": "tailnum"}, errors.SchemaMismatch),
        ({"key_column": "tailnumm", "schema": SCHEMA}, errors.SchemaMismatch),
        ({"schema": pa.schema([("a", pa.int64()), ("a", pa.int8())])}, errors.SchemaMismatch),
        ({"schema": ["a"]}, errors.SchemaMismatch),
    ],
)
def test_invalid_topic_is_not_created(admin, arguments, error):
    before = admin.list_topics()
    with pytest.raises(error):
        admin.create_topic(**{"name": "invalid", **arguments})
    assert admin.list_topics() == before


def test_create_topics_creates_the_valid_ones_and_raises_for_the_rest(admin):
    first, second, repeated = (unique_name("t") for _ in range(3))
    with pytest.raises(errors.InvalidTopic):
        admin.create_topics([NewTopic(first), NewTopic("a b"), NewTopic(second, partitions=2)])
    with pytest.raises(errors.TopicAlreadyExists):
        admin.create_topics([NewTopic(repeated), NewTopic(repeated)])
    assert {first, second, repeated} & set(admin.list_topics()) == {first, second}


@pytest.mark.parametrize("topics", [["s"], "s", NewTopic("s"), [{"name": "s"}], 5])
def test_create_topics_requires_a_list_of_new_topics(admin, topics):
    with pytest.raises(errors.ConfigError):
        admin.create_topics(topics)


def test_unknown_topic_raises_and_suggests_a_similar_name(admin, topic):
    for call in (admin.describe_topic, admin.delete_topic, admin.describe_topic_config):
        with pytest.raises(errors.UnknownTopicOrPartition, match=topic):
            call("x" + topic[1:])


def test_recreated_topic_is_empty_and_has_a_new_id(env: Env, admin, topic):
    env.fill(topic, 1)
    old_id = admin.describe_topic(topic).topic_id
    admin.delete_topic(topic)
    assert topic not in admin.list_topics()
    admin.create_topic(topic)
    described = admin.describe_topic(topic)
    assert described.topic_id != old_id
    assert described.records == 0


def test_topic_settings_can_be_changed_and_reset(admin, topic):
    def setting(name: str) -> tuple[str, str, bool]:
        entry = admin.describe_topic_config(topic)[name]
        return entry.value, entry.source, entry.is_default

    admin.alter_topic_config(topic, {"retention_ms": 60_000, "segment.bytes": "4096"})
    assert setting("retention.ms") == ("60000", "topic", False)
    assert setting("segment.ms") == ("123456", "cluster", False)
    admin.alter_topic_config(topic, {"retention.ms": None})
    assert setting("retention.ms") == ("-1", "default", True)
    assert setting("segment.bytes") == ("4096", "topic", False)


@pytest.mark.parametrize(
    "config",
    [
        {},
        {"retention.mss": 1},
        {"segment.bytes": 1},
        {"segment.bytes": 4096, "segment_bytes": None},
        {"partition.by": "x"},
        {"min.insync.replicas": 3},
    ],
)
def test_invalid_setting_changes_nothing(admin, topic, config):
    with pytest.raises(errors.ConfigError):
        admin.alter_topic_config(topic, config)
    assert admin.describe_topic(topic).overrides == []


def test_partitions_can_be_added_but_not_removed(admin, topic):
    admin.create_partitions(topic, 5)
    assert [p.end_offset for p in admin.describe_topic(topic).partitions] == [0] * 5
    for count in (5, 2, "6"):
        with pytest.raises(errors.InvalidPartitions):
            admin.create_partitions(topic, count)


@pytest.mark.slow
def test_describe_cluster(admin, topic):
    described = admin.describe_cluster()
    assert [(broker.broker_id, broker.alive) for broker in described.brokers] == [(0, True), (1, True)]
    assert sum(broker.leads for broker in described.brokers) == described.partitions >= 3
    assert described.without_leader == described.under_replicated == []
    assert described.to_dict()["cluster_id"] == described.cluster_id


@pytest.mark.slow
def test_offline_partition_is_described_with_an_error(start_cluster):
    env = start_cluster(brokers=2)
    topic = env.topic(2, replication_factor=1)
    env.fill(topic, 1, partition=1)
    env.cluster.stop_replica(env.leader(topic))
    with AdminClient(env.servers, request_timeout_ms=1500) as admin:
        described = admin.describe_topic(topic)
    offline, online = described.partitions
    assert offline.error and offline.end_offset is None
    assert online.end_offset == 1
    assert (described.records, described.rows_per_batch, described.bytes_per_record) == (None, None, None)
