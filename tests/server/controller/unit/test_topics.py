"""Topic creation, deletion, new partitions and settings, and the offsets topic."""

from __future__ import annotations

import msgspec
import pytest

from rayqueue.common.config.names import GROUPS_TOPIC
from rayqueue.common.format.schema.schema_changes import MakeOptional, RenameField
from rayqueue.common.metadata.records import GROUPS, GroupActorRecord, PartitionRecord
from rayqueue.common.metadata.state import ClusterState, MetadataImage
from rayqueue.common.protocol.controller import (
    AlterConfigRequest,
    AlterSchemaRequest,
    CreateInternalTopic,
    CreatePartitionsRequest,
    DeleteTopicsRequest,
    MetadataRequest,
    NamedError,
    RegisterGroupActor,
    TopicSpec,
    TopicsResponse,
)
from rayqueue.errors import (
    BrokerNotAvailable,
    ClusterMismatch,
    ConfigError,
    InvalidPartitions,
    InvalidReplicationFactor,
    InvalidTopic,
    RecordTooLarge,
    RequestTimeout,
    SchemaMismatch,
    TopicAlreadyExists,
    UnknownTopicOrPartition,
)
from rayqueue.server.controller.controller import Append, Applied, Call, SessionClosed, SessionOpened
from rayqueue.server.controller.settings import StartSettings, plan_start
from tests.server.controller.unit.harness import OK, Harness, create, dump, spec

# --- Validation and settings ---


@pytest.fixture
def cluster() -> Harness:
    harness = Harness()
    for broker_id in range(3):
        harness.broker(broker_id)
    return harness


def failure(cluster: Harness, topic: TopicSpec) -> NamedError:
    """Returns the error of a creation that must fail without appending records."""
    end = len(cluster.log)
    (result,) = cluster.call(create(topic)).results
    assert len(cluster.log) == end
    assert result.error
    return result


def test_created_topic_is_described(cluster: Harness) -> None:
    response = cluster.create("clicks", 3, **{"retention.ms": "1000"})
    assert response.results == [NamedError("clicks")]
    metadata = cluster.call(MetadataRequest(["clicks", "absent"]))
    (topic,) = metadata.topics
    assert metadata.index == response.index == len(cluster.log)
    assert [p.leader for p in topic.partitions] == [0, 1, 2]
    assert [p.port for p in topic.partitions] == [9200, 9301, 9400]
    assert all(len(p.isr) == 3 for p in topic.partitions) and topic.configs["min.insync.replicas"] == "2"
    assert topic.configs["retention.ms"] == "1000"
    assert topic.configs["segment.bytes"] == str(1 << 30)
    assert not topic.typed


def test_topics_of_one_request_are_independent(cluster: Harness) -> None:
    response = cluster.change(create(spec("a"), spec("bad name"), spec("a"), spec("b", 2)))
    assert [r.error for r in response.results] == [OK, InvalidTopic.code, TopicAlreadyExists.code, OK]
    assert set(cluster.state.topics) == {"a", "b"}


@pytest.mark.parametrize(
    "name", ["", ".", "..", "a b", "a/b", "../x", "ä", "a\n", "a\x00", "x" * 250, "__consumer_offsets"]
)
def test_invalid_name_is_rejected(cluster: Harness, name: str) -> None:
    assert failure(cluster, spec(name)).error == InvalidTopic.code


@pytest.mark.parametrize("name", ["a", "A.b_c-9", "...", "x" * 249])
def test_valid_name_is_accepted(cluster: Harness, name: str) -> None:
    assert cluster.create(name).results[0].error == OK


@pytest.mark.parametrize("partitions", [0, -2, 100_001])
def test_invalid_partition_count_is_rejected(cluster: Harness, partitions: int) -> None:
    assert failure(cluster, spec("a", partitions)).error == InvalidPartitions.code


def test_max_partitions_applies_to_whole_cluster() -> None:
    cluster = Harness({"max.partitions": 5})
    cluster.broker(0)
    assert cluster.create("a", 3).results[0].error == OK
    assert failure(cluster, spec("b", 3)).error == InvalidPartitions.code
    both = cluster.change(create(spec("c", 2), spec("d", 1)))
    assert [r.error for r in both.results] == [OK, InvalidPartitions.code]
    assert cluster.change(DeleteTopicsRequest(["a"])).results[0].error == OK
    assert cluster.create("e", 3).results[0].error == OK


def test_one_request_creates_a_limited_number_of_partitions(cluster: Harness, monkeypatch) -> None:
    monkeypatch.setattr("rayqueue.server.controller.topics.MAX_CHANGED_PARTITIONS", 4)
    both = cluster.change(create(spec("a", 3), spec("b", 2)))
    assert [result.error for result in both.results] == [OK, InvalidPartitions.code]
    assert cluster.change(CreatePartitionsRequest("a", 8)).results[0].error == InvalidPartitions.code
    assert cluster.change(CreatePartitionsRequest("a", 7)).results[0].error == OK


def test_invalid_replication_factor_is_rejected(cluster: Harness) -> None:
    above = failure(cluster, spec("a", replication_factor=4))
    assert above.error == InvalidReplicationFactor.code
    assert failure(cluster, spec("a", replication_factor=0)).error == InvalidReplicationFactor.code


def test_creation_without_brokers_fails() -> None:
    result = failure(Harness(), spec("a"))
    assert result.error == InvalidReplicationFactor.code


@pytest.mark.parametrize(
    ("brokers", "config", "factor"),
    [(1, {}, 1), (2, {}, 2), (3, {}, 3), (5, {}, 3), (3, {"default.replication.factor": 1}, 1)],
)
def test_default_replication_factor(brokers: int, config: dict[str, int], factor: int) -> None:
    cluster = Harness(config)
    for broker_id in range(brokers):
        cluster.broker(broker_id)
    cluster.create("a")
    assert cluster.state.topics["a"].replication_factor == factor
    assert cluster.state.configs(cluster.state.topics["a"])["min.insync.replicas"] == str(max(1, factor - 1))


def test_default_replication_factor_counts_fenced_brokers(cluster: Harness) -> None:
    cluster.disconnect("b2.0")
    cluster.advance(60_000)
    assert len(cluster.state.fenced_brokers) == 1
    result = failure(cluster, spec("a"))
    assert result.error == InvalidReplicationFactor.code
    assert cluster.change(create(spec("a", replication_factor=2))).results == [NamedError("a")]


@pytest.mark.parametrize(
    ("configs", "hint"),
    [
        ({"retention.msec": "1"}, "retention.ms"),
        ({"retention.ms": "soon"}, "retention.ms"),
        ({"retention.ms": "-2"}, "retention.ms"),
        ({"cleanup.policy": "compacted"}, "compact,delete"),
        ({"partitioner": "modulo"}, "round_robin"),
        ({"segment.bytes": "1023"}, "1024"),
        ({"delete.retention.ms": "-1"}, "delete.retention.ms"),
        ({"retention.ms": "1", "retention_ms": "2"}, "retention_ms"),
        ({"max.message.bytes": str(200 << 20)}, "socket.request.max.bytes"),
        ({"partition.by": "user"}, "typed topic"),
        ({"min.insync.replicas": "4"}, "min.insync.replicas"),
    ],
)
def test_invalid_setting_is_rejected(cluster: Harness, configs: dict[str, str], hint: str) -> None:
    result = failure(cluster, spec("a", configs=configs))
    assert result.error == ConfigError.code and hint in result.message


def test_key_columns_must_exist_and_be_hashable(cluster: Harness) -> None:
    assert failure(cluster, spec("a", schema=b"bad")).error == SchemaMismatch.code
    assert failure(cluster, spec("a", key_column="user")).error == SchemaMismatch.code
    missing = failure(cluster, spec("a", schema=b"user,speed!", key_column="usr"))
    assert missing.error == SchemaMismatch.code
    assert failure(cluster, spec("a", schema=b"user,speed!", key_column="speed")).error
    by = {"partition.by": "speed"}
    assert failure(cluster, spec("a", schema=b"user,speed!", configs=by)).error == ConfigError.code
    good = spec("a", schema=b"user,speed!", key_column="user", configs={"partition.by": "user"})
    assert cluster.change(create(good)).results == [NamedError("a")]
    assert cluster.state.topics["a"].typed and cluster.state.topics["a"].schema.key_column == "user"


def test_topic_settings_override_cluster_defaults() -> None:
    cluster = Harness({"retention.ms": 5, "partitioner": "sticky", "num.partitions": 4})
    cluster.broker(0)
    cluster.change(create(spec("a", -1), spec("b", 1, configs={"retention_ms": "7"})))
    topics = {t.name: t for t in cluster.call(MetadataRequest(None)).topics}
    assert len(topics["a"].partitions) == 4
    assert topics["a"].configs["retention.ms"] == "5" and topics["b"].configs["retention.ms"] == "7"
    cluster.change(create(spec("c", schema=b"user", configs={"partition.by": "user"})))
    config = cluster.state.topic_config(cluster.state.topics["c"])
    assert (config.partition_by, config.partitioner) == ("user", "default")


def test_config_change_is_atomic(cluster: Harness) -> None:
    cluster.create("a", 1, **{"retention.ms": "1000", "segment.bytes": "2048"})
    end = len(cluster.log)
    (bad,) = cluster.call(AlterConfigRequest("a", {"retention.ms": "5", "segment.bytes": "1"})).results
    assert bad.error == ConfigError.code and len(cluster.log) == end
    done = cluster.change(AlterConfigRequest("a", {"retention_ms": "5", "segment.bytes": None, "flush.ms": "10"}))
    assert done.results == [NamedError("a")]
    assert cluster.state.topics["a"].overrides == {"retention.ms": "5", "flush.ms": "10"}
    end = len(cluster.log)
    assert cluster.call(AlterConfigRequest("a", {"flush.ms": "10"})).results == [NamedError("a")]
    assert len(cluster.log) == end
    assert cluster.call(AlterConfigRequest("b", {})).results[0].error == UnknownTopicOrPartition.code
    assert cluster.call(AlterConfigRequest("a", {"retention": "1"})).results[0].error == ConfigError.code
    assert cluster.call(AlterConfigRequest("a", {"partition.by": "key"})).results[0].error == ConfigError.code


def test_min_isr_above_replication_factor_is_rejected(cluster: Harness) -> None:
    cluster.create("a", 1, **{"min.insync.replicas": "1"})
    (bad,) = cluster.call(AlterConfigRequest("a", {"min_insync_replicas": "4"})).results
    assert bad.error == ConfigError.code
    assert cluster.state.topics["a"].overrides == {"min.insync.replicas": "1"}


def test_default_min_isr_is_checked_at_creation_and_reset() -> None:
    cluster = Harness({"min.insync.replicas": 2})
    cluster.broker(0)
    assert failure(cluster, spec("a")).message
    assert cluster.create("a", 1, **{"min.insync.replicas": "1"}).results[0].error == OK
    (bad,) = cluster.call(AlterConfigRequest("a", {"min.insync.replicas": None})).results
    assert bad.error == ConfigError.code
    assert cluster.change(AlterConfigRequest("a", {"retention.ms": "5"})).results[0].error == OK


def test_recreated_topic_has_new_id(cluster: Harness) -> None:
    cluster.create("a", 2)
    first = cluster.state.topics["a"].topic_id
    results = cluster.change(DeleteTopicsRequest(["a", "nope", "a"])).results
    assert [r.error for r in results] == [OK, UnknownTopicOrPartition.code, UnknownTopicOrPartition.code]
    assert cluster.call(MetadataRequest(None)).topics == []
    cluster.create("a", 1)
    assert cluster.state.topics["a"].topic_id != first
    assert cluster.state.topics["a"].overrides == {}


def test_partitions_can_only_be_added(cluster: Harness) -> None:
    cluster.create("a", 2)
    before = list(cluster.state.topics["a"].partitions)
    assert cluster.change(CreatePartitionsRequest("a", 5)).results == [NamedError("a")]
    assert cluster.state.topics["a"].partitions[:2] == before
    assert [p.partition for p in cluster.state.topics["a"].partitions] == [0, 1, 2, 3, 4]
    for total, error in ((4, InvalidPartitions.code), (0, InvalidPartitions.code), (200_000, InvalidPartitions.code)):
        assert cluster.call(CreatePartitionsRequest("a", total)).results[0].error == error
    assert cluster.call(CreatePartitionsRequest("b", 2)).results[0].error == UnknownTopicOrPartition.code


def test_new_partitions_start_in_sync(cluster: Harness) -> None:
    cluster.create("a", 6)
    for record in cluster.state.topics["a"].partitions:
        assert isinstance(record, PartitionRecord)
        assert record.isr == record.replicas and record.replicas[0] == record.leader
        assert (record.leader_epoch, record.partition_epoch, record.elr) == (0, 0, [])


@pytest.mark.parametrize(
    ("config", "hint"),
    [
        ({"partition.by": "user"}, "partition.by"),
        ({"min.insync.replicas": 4}, "min.insync.replicas"),
        ({"min.insync.replicas": 2, "default.replication.factor": 1}, "min.insync.replicas"),
        ({"port": 65_000}, "60000"),
        ({"socket.request.max.bytes": 1024, "max.message.bytes": 2048}, "socket.request.max.bytes"),
    ],
)
def test_contradictory_cluster_settings_are_rejected(config: dict[str, object], hint: str) -> None:
    plan_start(ClusterState(), StartSettings.parse({"retention.ms": 5, "port": 9500})[0])
    with pytest.raises(ConfigError, match=hint):
        plan_start(ClusterState(), StartSettings.parse(config)[0])


def test_topic_is_created_in_one_raft_entry(cluster: Harness) -> None:
    cluster.pending.add(99)
    effects = cluster.step(Call(99, create(spec("whole", 3))))
    (appended,) = (effect for effect in effects if isinstance(effect, Append))
    assert sum(isinstance(record, PartitionRecord) for record in appended.records) == 3


# --- Retries and timeouts ---


@pytest.fixture
def small_cluster() -> Harness:
    """Three brokers with one replica actor each."""
    harness = Harness()
    for broker_id in range(3):
        harness.broker(broker_id, pool=1)
    return harness


ID = b"sixteen bytes id"


def with_id(name: str, topic_id: bytes = ID) -> TopicSpec:
    return msgspec.structs.replace(spec(name), topic_id=topic_id)


def errors(response: TopicsResponse) -> list[int]:
    return [result.error for result in response.results]


def test_creation_is_idempotent_by_topic_id(small_cluster: Harness) -> None:
    for _ in range(2):
        assert errors(small_cluster.change(create(with_id("a")))) == [OK]
    assert errors(small_cluster.change(create(with_id("a", ID.upper())))) == [TopicAlreadyExists.code]
    assert list(small_cluster.state.topics_by_id) == [ID]


def test_retried_creation_does_not_restore_deleted_topic(small_cluster: Harness) -> None:
    small_cluster.change(create(with_id("a")))
    small_cluster.change(DeleteTopicsRequest(["a"]))
    assert errors(small_cluster.change(create(with_id("a")))) == [OK]
    assert not small_cluster.state.topics


@pytest.mark.parametrize("topic_id", [b"../short", ID + b"!", ID])
def test_malformed_or_duplicate_topic_id_is_rejected(small_cluster: Harness, topic_id: bytes) -> None:
    assert errors(small_cluster.change(create(with_id("a"), with_id("b", topic_id)))) == [OK, InvalidTopic.code]
    assert errors(small_cluster.change(create(with_id("b", topic_id)))) == [InvalidTopic.code]


def test_retried_create_partitions_waits_for_leaders(small_cluster: Harness) -> None:
    small_cluster.create("a")
    calls = [small_cluster.send(CreatePartitionsRequest("a", 3)) for _ in range(2)]
    assert small_cluster.pending == set(calls)
    small_cluster.apply_all()
    assert [errors(small_cluster.responses[call]) for call in calls] == [[OK], [OK]]


def test_concurrent_creation_waits_for_leaders(small_cluster: Harness) -> None:
    calls = [small_cluster.send(create(spec("a"))) for _ in range(2)]
    assert small_cluster.pending == set(calls)
    small_cluster.apply_all()
    assert [errors(small_cluster.responses[call]) for call in calls] == [[OK], [TopicAlreadyExists.code]]


def test_only_delayed_topics_time_out(small_cluster: Harness) -> None:
    small_cluster.send(create(with_id("a"), spec("b")))
    small_cluster.disconnect(small_cluster.incarnation(small_cluster.state.topics["a"].partitions[0].leader))
    call = small_cluster.send(create(with_id("a"), spec("b"), spec("bad name"), timeout_ms=1))
    small_cluster.apply_all()
    small_cluster.advance(1)
    assert errors(small_cluster.responses[call]) == [RequestTimeout.code, TopicAlreadyExists.code, InvalidTopic.code]


def test_creation_stops_waiting_for_replaced_leader(small_cluster: Harness) -> None:
    small_cluster.send(create(spec("a")))
    call = small_cluster.send(create(spec("a")))
    small_cluster.fence(small_cluster.state.topics["a"].partitions[0].leader)
    small_cluster.apply_all()
    assert errors(small_cluster.responses[call]) == [TopicAlreadyExists.code]


def test_config_change_times_out_if_not_applied(small_cluster: Harness) -> None:
    small_cluster.create("a")
    call = small_cluster.send(AlterConfigRequest("a", {"retention.ms": "5"}, 100))
    small_cluster.advance(100)
    (result,) = small_cluster.responses[call].results
    assert result.error == RequestTimeout.code


def test_schema_change_waits_for_a_disconnected_leader_until_it_is_fenced(small_cluster: Harness) -> None:
    small_cluster.change(create(TopicSpec("a", 1, 3, {}, b"x", "")))
    topic = small_cluster.state.topics["a"]
    leader = topic.partitions[0].leader
    small_cluster.disconnect(small_cluster.incarnation(leader))
    call = small_cluster.send(AlterSchemaRequest("a", topic.topic_id, 1, (MakeOptional(1),), 0))
    small_cluster.apply_all()
    assert call in small_cluster.pending
    small_cluster.fence(leader)
    assert errors(small_cluster.responses[call]) == [OK]


def typed_topic(cluster: Harness, replicas: int) -> PartitionRecord:
    cluster.change(create(TopicSpec("a", 1, replicas, {}, b"x", "")))
    return cluster.state.topics["a"].partitions[0]


def exchange_names(cluster: Harness, validate_only: bool = False) -> int:
    """Sends a change of version 1 that gives a name another meaning, and returns its call number."""
    topic_id = cluster.state.topics["a"].topic_id
    return cluster.send(AlterSchemaRequest("a", topic_id, 1, (RenameField(1, "y"),), 0, validate_only=validate_only))


@pytest.mark.parametrize("validate_only", [False, True])
def test_fenced_leader_prevents_only_a_new_meaning_of_a_name(small_cluster: Harness, validate_only: bool) -> None:
    partition = typed_topic(small_cluster, replicas=1)
    small_cluster.fence(partition.leader)

    assert errors(small_cluster.responses[exchange_names(small_cluster, validate_only)]) == [BrokerNotAvailable.code]
    assert small_cluster.state.topics["a"].schema.version == 1
    other_change = AlterSchemaRequest("a", partition.topic_id, 1, (MakeOptional(1),), 0)
    assert errors(small_cluster.change(other_change)) == [OK]


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("has_applied", [False, True])
def test_new_meaning_fails_if_a_leader_is_fenced_before_it_has_applied_it(
    small_cluster: Harness, replicas: int, has_applied: bool
) -> None:
    leader = typed_topic(small_cluster, replicas).leader
    call = exchange_names(small_cluster)
    if has_applied:
        small_cluster.step(Applied(small_cluster.incarnation(leader), len(small_cluster.log)))
    small_cluster.fence(leader)
    small_cluster.apply_all()

    assert errors(small_cluster.responses[call]) == [OK if has_applied else RequestTimeout.code]
    assert small_cluster.state.topics["a"].schema.version == 2


def test_repeated_request_for_a_new_meaning_fails_until_the_leader_returns(small_cluster: Harness) -> None:
    leader = typed_topic(small_cluster, replicas=1).leader
    exchange_names(small_cluster)
    small_cluster.fence(leader)
    assert errors(small_cluster.responses[exchange_names(small_cluster)]) == [RequestTimeout.code]

    small_cluster.step(SessionOpened(small_cluster.incarnation(leader)))
    call = exchange_names(small_cluster)
    small_cluster.apply_all()
    assert errors(small_cluster.responses[call]) == [OK]


def test_new_meaning_never_waits_for_a_fenced_follower(small_cluster: Harness) -> None:
    _, before, during = typed_topic(small_cluster, replicas=3).replicas
    small_cluster.fence(before)
    call = exchange_names(small_cluster)
    small_cluster.fence(during)
    small_cluster.apply_all()
    assert errors(small_cluster.responses[call]) == [OK]


def test_only_creator_waits_for_fenced_leader(small_cluster: Harness) -> None:
    mine = create(msgspec.structs.replace(with_id("a"), replication_factor=1))
    first = small_cluster.send(mine)
    small_cluster.fence(small_cluster.state.topics["a"].partitions[0].leader)
    again = small_cluster.send(mine)
    assert errors(small_cluster.call(create(spec("a")))) == [TopicAlreadyExists.code]
    assert errors(small_cluster.call(CreatePartitionsRequest("a", 1))) == [OK]
    assert errors(small_cluster.change(CreatePartitionsRequest("a", 2))) == [OK]
    small_cluster.advance(mine.timeout_ms)
    assert errors(small_cluster.responses[first]) == errors(small_cluster.responses[again]) == [RequestTimeout.code]


def test_timeout_does_not_hide_topic_already_exists(small_cluster: Harness) -> None:
    calls = [small_cluster.send(create(spec("a"), timeout_ms=1)) for _ in range(2)]
    small_cluster.advance(1)
    assert [errors(small_cluster.responses[call]) for call in calls] == [
        [RequestTimeout.code],
        [TopicAlreadyExists.code],
    ]


@pytest.mark.parametrize(("name", "command"), [("b", create(spec("b"))), ("a", CreatePartitionsRequest("a", 2))])
def test_creation_completes_with_second_leader(small_cluster: Harness, name: str, command: object) -> None:
    small_cluster.create("a")
    call = small_cluster.send(command)
    small_cluster.fence(small_cluster.state.topics[name].partitions[-1].leader)
    assert call in small_cluster.pending
    small_cluster.apply_all()
    assert errors(small_cluster.responses[call]) == [OK]


def test_deletion_times_out_if_not_applied(small_cluster: Harness) -> None:
    small_cluster.create("a")
    call = small_cluster.send(DeleteTopicsRequest(["a", "missing"], 100))
    small_cluster.advance(100)
    assert errors(small_cluster.responses[call]) == [RequestTimeout.code, UnknownTopicOrPartition.code]
    assert not small_cluster.state.topics


# --- The offsets topic and group coordinators ---


def register(broker_id: int, incarnation: str) -> RegisterGroupActor:
    return RegisterGroupActor(broker_id, incarnation, "127.0.0.1", 9200 + broker_id)


def test_offsets_topic_is_created_once_with_its_own_settings() -> None:
    cluster = Harness({"offsets.topic.num.partitions": 4, "retention.ms": 1000, "max.message.bytes": 2000})
    for broker_id in range(3):
        cluster.broker(broker_id)
    assert errors(cluster.change(CreateInternalTopic("__consumer_offsets"))) == [OK]
    topic, end = cluster.state.topics[GROUPS_TOPIC], len(cluster.log)
    assert (len(topic.partitions), topic.replication_factor) == (4, 3)
    configs = cluster.state.configs(topic)
    assert (configs["retention.ms"], configs["max.message.bytes"]) == ("-1", "8388608")
    assert errors(cluster.change(CreateInternalTopic("__consumer_offsets"))) == [OK] and len(cluster.log) == end


def test_offsets_topic_needs_enough_brokers() -> None:
    cluster = Harness({"offsets.topic.replication.factor": 2})
    cluster.broker(0)
    assert errors(cluster.change(CreateInternalTopic("__consumer_offsets"))) == [InvalidReplicationFactor.code]
    cluster.broker(1)
    assert errors(cluster.change(CreateInternalTopic("__consumer_offsets"))) == [OK]
    assert cluster.state.topics[GROUPS_TOPIC].replication_factor == 2


def test_offsets_topic_cannot_be_created_deleted_or_extended_by_users(cluster: Harness) -> None:
    assert errors(cluster.call(create(spec(GROUPS_TOPIC)))) == [InvalidTopic.code]
    cluster.change(CreateInternalTopic("__consumer_offsets"))
    end = len(cluster.log)
    assert errors(cluster.call(DeleteTopicsRequest([GROUPS_TOPIC]))) == [InvalidTopic.code]
    assert errors(cluster.call(CreatePartitionsRequest(GROUPS_TOPIC, 8))) == [InvalidTopic.code]
    assert len(cluster.log) == end
    assert errors(cluster.change(AlterConfigRequest(GROUPS_TOPIC, {"segment.bytes": "100000"}))) == [OK]


def test_new_group_coordinator_supersedes_old_one(cluster: Harness) -> None:
    cluster.call(register(1, "g1.0"))
    end = len(cluster.log)
    cluster.call(register(1, "g1.0"))
    assert len(cluster.log) == end
    cluster.call(register(1, "g1.1"))
    assert cluster.state.group_actors == {1: GroupActorRecord(1, "g1.1", "127.0.0.1", 9201)}
    for _ in range(2):
        with pytest.raises(ClusterMismatch):
            cluster.call(register(1, "g1.0"))
        cluster.call(register(1, "g1.1"))
        cluster.fail_over()


def test_group_coordinator_needs_registered_broker(cluster: Harness) -> None:
    with pytest.raises(BrokerNotAvailable):
        cluster.call(register(7, "x"))


def test_group_coordinator_session_does_not_affect_partitions(cluster: Harness) -> None:
    cluster.create("a", 6)
    cluster.call(register(1, "g1.0"))
    end = len(cluster.log)
    cluster.step(SessionOpened("g1.0"))
    assert cluster.controller.has_session("g1.0")
    cluster.step(SessionClosed("g1.0"))
    assert not cluster.controller.has_session("g1.0")
    cluster.broker(1)
    assert len(cluster.log) == end


def test_snapshot_includes_group_coordinators(cluster: Harness) -> None:
    cluster.call(register(0, "g0.0"))
    cluster.call(register(0, "g0.1"))
    cluster.change(CreateInternalTopic("__consumer_offsets"))
    image = MetadataImage.load(cluster.controller.image.dump())
    assert dump(image.state) == dump(cluster.state)
    assert image.is_superseded((0, GROUPS), "g0.0") and not image.is_superseded((0, -1), "g0.0")


def test_oversized_metadata_change_is_rejected_and_changes_nothing(cluster: Harness, monkeypatch) -> None:
    monkeypatch.setattr("rayqueue.server.controller.controller.COMMAND_BYTES_MAX", 2000)
    with pytest.raises(RecordTooLarge):
        cluster.call(create(spec("t", 1000)))
    assert not cluster.create("t").results[0].error
