"""Share groups through Kafka's protocol, with raw requests and with confluent-kafka's share consumer."""

from __future__ import annotations

import json
import uuid
from contextlib import closing

import confluent_kafka
import pyarrow as pa
import pytest

import rayqueue
from rayqueue import errors
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import ErrorCode
from rayqueue.server.share.coordinator import ShareCoordinatorShard
from rayqueue.testing import wait_until
from tests.server.kafka.support import build_batch, parse_records
from tests.support.env import TIMEOUT, unique_name
from tests.support.transaction_support import open_transaction, write_mixed_transactions

GAP, ACCEPT, RELEASE, REJECT, RENEW, RETURN = 0, 1, 2, 3, 4, 100
GROUP_RESOURCE, GROUP_SOURCE, DEFAULT_SOURCE = 32, 8, 5
SET, DELETE = 0, 1
OPEN, CLOSE = 0, -1
WAIT_MS = int(TIMEOUT * 1000)
RETRIABLE = (errors.NotGroupCoordinator.code, errors.GroupCoordinatorNotAvailable.code, 14)


class Group:
    """A share group of one topic, which retries a record without a delay."""

    def __init__(self, env, topic, **settings):
        self.env, self.topic, self.id = env, topic, unique_name("share")
        env.connect_to_leader(topic)
        self.topic_id = env.kafka_metadata(topic)["topics"][0]["topic_id"]
        assert self.configure(share_retry_backoff_ms="0", **settings) == 0

    def configure(self, **settings):
        configs = [
            {"name": name.replace("_", "."), "config_operation": DELETE if value is None else SET, "value": value}
            for name, value in settings.items()
        ]
        resources = [{"resource_type": GROUP_RESOURCE, "resource_name": self.id, "configs": configs}]
        response = self.env.connect().call(apis.INCREMENTAL_ALTER_CONFIGS, {"resources": resources})
        return response["responses"][0]["error_code"]

    def call(self, api, body, version=None):
        """Sends a request to the group's coordinator, once that is ready. Returns the response, or its only group."""

        def attempt():
            (node,) = self.env.connect().call(apis.FIND_COORDINATOR, {"coordinator_keys": [self.id]})["coordinators"]
            if node["error_code"]:
                return None
            response = self.env.connect(node).call(api, {"group_id": self.id, **body}, version)
            (response,) = response.get("groups") or response.get("results") or [response]
            return None if response["error_code"] in RETRIABLE else response

        return wait_until(attempt, TIMEOUT, "the group coordinator")

    def heartbeat(self, member_id, epoch, topics=None):
        body = {"member_id": member_id, "member_epoch": epoch, "subscribed_topic_names": topics}
        return self.call(apis.SHARE_GROUP_HEARTBEAT, body)

    def progress(self, topics=None):
        """Returns the start offset and the lag by topic and partition."""
        group = self.call(apis.DESCRIBE_SHARE_GROUP_OFFSETS, {"groups": [{"group_id": self.id, "topics": topics}]})
        return {
            (topic["topic_name"], one["partition_index"]): (one["start_offset"], one["lag"])
            for topic in group["topics"]
            for one in topic["partitions"]
        }


class Member:
    """A share session with the leader of partition 0. An acknowledgement is a first offset, a last offset and types."""

    def __init__(self, group, version=2):
        self.group, self.version, self.id, self.epoch = group, version, uuid.uuid4().hex[:22], OPEN
        self.connection = group.env.connect_to_leader(group.topic)

    def request(self, acknowledgements=(), **fields):
        names = "first_offset", "last_offset", "acknowledge_types"
        batches = [dict(zip(names, one, strict=True)) for one in acknowledgements]
        partitions = [{"partition_index": 0, "acknowledgement_batches": batches}]
        topics = [{"topic_id": self.group.topic_id, "partitions": partitions}] if batches or not self.epoch else []
        body = {"group_id": self.group.id, "member_id": self.id, "share_session_epoch": self.epoch, "topics": topics}
        self.epoch += "share_session_epoch" not in fields
        return {**body, "max_records": 100, **fields}

    def call(self, api, acknowledgements=(), **fields):
        return self.connection.call(api, self.request(acknowledgements, **fields), self.version)

    def fetch(self, acknowledgements=(), **fields):
        """Returns the offset and the delivery count of each acquired record."""
        return self.acquired(self.call(apis.SHARE_FETCH, acknowledgements, **fields))

    def acquired(self, response):
        entry = partition_of(response)
        assert (entry.get("error_code", 0), entry.get("acknowledge_error_code", 0)) == (0, 0), entry
        acquired = [
            (offset, one["delivery_count"])
            for one in entry.get("acquired_records", ())
            for offset in range(one["first_offset"], one["last_offset"] + 1)
        ]
        self.records = parse_records(entry.get("records", b""))
        assert [record.offset for record in self.records] == [offset for offset, _ in acquired]
        return acquired

    def acknowledge(self, *acknowledgements, **fields):
        return partition_of(self.call(apis.SHARE_ACKNOWLEDGE, acknowledgements, **fields))["error_code"]


def partition_of(response):
    assert response["error_code"] == 0, response
    return response["responses"][0]["partitions"][0] if response["responses"] else {}


def append(env, topic, count):
    batch = build_batch([b"%d" % number for number in range(count)])
    assert env.connect_to_leader(topic).produce(topic, batch)["error_code"] == 0


@pytest.fixture
def group(env):
    """A group for a topic with one partition, which has one batch of ten records."""
    topic = env.topic(partitions=1)
    append(env, topic, 10)
    return Group(env, topic)


# Records


@pytest.mark.slow
@pytest.mark.parametrize("version", [1, 2])
def test_members_get_exactly_the_records_that_they_ask_for(group, version):
    first, second = Member(group, version), Member(group, version)
    assert first.fetch(max_records=3) == [(0, 1), (1, 1), (2, 1)]
    assert second.fetch(max_records=2) == [(3, 1), (4, 1)]
    assert [record.value for record in second.records] == [b"3", b"4"]
    assert first.fetch([(0, 2, [ACCEPT])], max_records=0) == []
    assert second.fetch([(3, 4, [RELEASE, GAP])], max_records=2) == [(3, 2), (5, 1)]
    assert group.progress() == {(group.topic, 0): (3, 6)}


def test_acknowledgement_and_the_next_locks_are_stored_with_one_write(group, monkeypatch):
    member, changes, write = Member(group), [], ShareCoordinatorShard._write
    member.fetch(max_records=2)

    def record(shard, request):
        if request.group_id == group.id:
            changes.append(request.change)
        write(shard, request)

    monkeypatch.setattr(ShareCoordinatorShard, "_write", record)
    assert member.fetch([(0, 1, [ACCEPT])], max_records=1) == [(2, 1)]
    assert (changes[0].removed, [batch.first_offset for batch in changes[0].batches]) == ([0], [2])


def test_lag_leaves_out_markers_and_uncommitted_records(env):
    topic = env.topic(partitions=1)
    write_mixed_transactions(env, topic)
    open_transaction(env, topic, unique_name("txn"))
    group = Group(env, topic)
    member = Member(group)
    assert member.fetch(max_records=1) == [(0, 1)]
    assert member.acknowledge((0, 0, [ACCEPT])) == 0
    assert group.progress() == {(topic, 0): (1, 2)}


def test_fetch_returns_one_record_that_exceeds_max_bytes(group):
    member = Member(group)
    assert member.fetch(max_bytes=1) == [(0, 1)]
    assert member.fetch(max_records=2) == [(1, 1), (2, 1)]


def test_waiting_fetch_receives_a_new_record(env, group):
    member = Member(group)
    assert len(member.fetch()) == 10
    assert member.acknowledge((0, 9, [ACCEPT])) == 0
    number = member.connection.send(apis.SHARE_FETCH, member.request(max_wait=WAIT_MS), 2)
    append(env, group.topic, 1)
    assert member.acquired(member.connection.receive(apis.SHARE_FETCH, 2, number)) == [(10, 1)]


def test_fetch_of_a_member_with_locks_ends_early_so_that_the_member_can_acknowledge(group):
    assert group.configure(share_record_lock_duration_ms="20000") == 0
    member = Member(group)
    member.fetch()
    assert member.fetch(max_wait=30_000) == []
    assert member.acknowledge((0, 9, [ACCEPT])) == 0


def test_late_repeated_and_foreign_acknowledgements_change_nothing(group):
    owner, other = Member(group), Member(group)
    owner.fetch(max_records=3)
    other.fetch(max_records=1)
    assert other.acknowledge((0, 0, [ACCEPT])) == errors.InvalidRecordState.code
    assert owner.acknowledge((0, 0, [REJECT])) == 0
    assert owner.acknowledge((0, 0, [ACCEPT]), (1, 2, [ACCEPT])) == errors.InvalidRecordState.code
    entry = partition_of(owner.call(apis.SHARE_FETCH, [(0, 1, [RELEASE])], max_records=0))
    assert (entry["error_code"], entry["acknowledge_error_code"]) == (0, errors.InvalidRecordState.code)
    assert group.progress() == {(group.topic, 0): (1, 9)}


def test_malformed_acknowledgements_are_rejected(group):
    member = Member(group, version=1)
    member.fetch()
    for malformed in [
        [(0, 0, [RETURN])],
        [(0, 0, [RENEW])],
        [(0, 0, [])],
        [(0, 2, [ACCEPT, ACCEPT])],
        [(2, 1, [ACCEPT])],
        [(-1, 0, [ACCEPT])],
        [(0, 1, [ACCEPT]), (1, 2, [ACCEPT])],
    ]:
        assert member.acknowledge(*malformed) == errors.ProtocolError.code, malformed
    assert member.acknowledge((0, 9, [ACCEPT])) == 0


@pytest.mark.slow
def test_renewal_restarts_the_lock_and_fetches_nothing(group):
    assert group.configure(share_record_lock_duration_ms="3600000") == 0
    member, other = Member(group), Member(group)
    assert member.call(apis.SHARE_FETCH, max_records=2)["acquisition_lock_timeout"] == 3_600_000
    assert group.configure(share_record_lock_duration_ms="100") == 0
    assert member.fetch([(1, 1, [RENEW])], is_renew_ack=True, max_wait=WAIT_MS) == []
    assert group.configure(share_record_lock_duration_ms=None) == 0
    wait_until(lambda: (1, 2) in other.fetch(max_wait=100), TIMEOUT, "the end of the renewed lock")
    assert member.acknowledge((1, 1, [ACCEPT])) == errors.InvalidRecordState.code
    assert member.acknowledge((0, 0, [ACCEPT])) == 0


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_rows_of_a_typed_topic_arrive_as_json(env, compression):
    topic = env.topic(partitions=1, schema=pa.schema({"n": pa.int64()}))
    with env.producer(compression_type=compression) as producer:
        producer.produce_batch(topic, pa.table({"n": range(50_000)}))
    member = Member(Group(env, topic))
    for first in (0, 2):
        member.fetch(max_records=2)
        assert [json.loads(record.value) for record in member.records] == [{"n": first}, {"n": first + 1}]


def test_partitions_that_the_node_cannot_serve_have_retriable_errors(env):
    group = Group(env, env.topic(partitions=2))
    leaders = [one["leader_id"] for one in env.kafka_metadata(group.topic)["topics"][0]["partitions"]]
    assert leaders[0] != leaders[1]
    topics = [
        {"topic_id": group.topic_id, "partitions": [{"partition_index": number} for number in range(3)]},
        {"topic_id": uuid.uuid4().bytes, "partitions": [{"partition_index": 0}]},
    ]
    response = Member(group).call(apis.SHARE_FETCH, topics=topics, max_wait=WAIT_MS)
    assert [one["error_code"] for topic in response["responses"] for one in topic["partitions"]] == [
        0,
        errors.NotLeaderOrFollower.code,
        errors.UnknownTopicOrPartition.code,
        apis.UnknownTopicId.code,
    ]


# Sessions


def test_requests_must_follow_the_epochs_of_their_session(group):
    member = Member(group)

    def error(api, epoch, acknowledgements=()):
        return member.call(api, acknowledgements, share_session_epoch=epoch)["error_code"]

    assert error(apis.SHARE_FETCH, 1) == error(apis.SHARE_ACKNOWLEDGE, CLOSE) == apis.ShareSessionNotFound.code
    assert error(apis.SHARE_ACKNOWLEDGE, OPEN) == apis.InvalidShareSessionEpoch.code
    assert error(apis.SHARE_FETCH, OPEN, [(0, 0, [ACCEPT])]) == errors.ProtocolError.code
    member.fetch(max_records=1)
    assert error(apis.SHARE_FETCH, 2) == error(apis.SHARE_ACKNOWLEDGE, 2) == apis.InvalidShareSessionEpoch.code
    assert member.fetch(forgotten_topics_data=[{"topic_id": group.topic_id, "partitions": [0]}]) == []
    assert member.acknowledge((0, 0, [ACCEPT])) == 0
    assert error(apis.SHARE_ACKNOWLEDGE, CLOSE) == 0
    assert error(apis.SHARE_FETCH, member.epoch) == apis.ShareSessionNotFound.code


@pytest.mark.slow
@pytest.mark.parametrize("api", [apis.SHARE_FETCH, apis.SHARE_ACKNOWLEDGE], ids=lambda api: api.name)
def test_closing_a_session_applies_its_acknowledgements_and_releases_the_rest(group, api):
    member = Member(group)
    member.fetch(max_records=2)
    assert partition_of(member.call(api, [(0, 0, [ACCEPT])], share_session_epoch=CLOSE))["error_code"] == 0
    assert Member(group).fetch(max_records=2) == [(1, 2), (2, 1)]


def test_closed_connection_releases_the_records(group):
    member = Member(group)
    member.fetch()
    member.connection.close()
    assert Member(group).fetch(max_wait=WAIT_MS) == [(offset, 2) for offset in range(10)]


def test_new_session_on_another_connection_gets_the_records_again_without_counting_a_delivery(env, group):
    member = Member(group)
    member.fetch(max_records=2)
    member.connection = env.connect_to_leader(group.topic)
    assert member.call(apis.SHARE_FETCH)["error_code"] == apis.ShareSessionNotFound.code
    member.epoch = OPEN
    assert member.fetch(max_records=2) == [(0, 1), (1, 1)]


def test_session_cannot_grow_without_limit(group):
    member = Member(group)

    def add_partitions():
        topics = [{"topic_id": uuid.uuid4().bytes, "partitions": [{"partition_index": n} for n in range(13_000)]}]
        return member.call(apis.SHARE_FETCH, topics=topics, is_renew_ack=True)["error_code"]

    assert [add_partitions(), add_partitions()] == [0, apis.ShareSessionLimitReached.code]


# Members and administration


def test_member_joins_is_described_and_leaves(group):
    assert group.heartbeat("m", 0)["error_code"] == errors.ProtocolError.code
    assert group.heartbeat("m", 1)["error_code"] == errors.UnknownMember.code
    joined = group.heartbeat("m", 0, [group.topic])
    assert joined["assignment"] == {"topic_partitions": [{"topic_id": group.topic_id, "partitions": [0]}]}
    assert group.heartbeat("m", joined["member_epoch"])["assignment"] is None
    assert group.heartbeat("m", joined["member_epoch"] + 1)["error_code"] == ErrorCode.FENCED_MEMBER_EPOCH

    described = group.call(apis.SHARE_GROUP_DESCRIBE, {"group_ids": [group.id]})
    (member,) = described["members"]
    assert (described["group_state"], member["member_id"], member["client_id"]) == ("Stable", "m", "raw")
    assert member["assignment"]["topic_partitions"][0]["topic_name"] == group.topic
    assert group.call(apis.DELETE_GROUPS, {"groups_names": [group.id]})["error_code"] == errors.GroupNotEmpty.code

    assert group.heartbeat("m", -1)["member_epoch"] == -1
    assert group.call(apis.SHARE_GROUP_DESCRIBE, {"group_ids": [group.id]})["group_state"] == "Empty"
    assert group.call(apis.DELETE_GROUPS, {"groups_names": [group.id]})["error_code"] == 0
    assert group.call(apis.SHARE_GROUP_DESCRIBE, {"group_ids": [group.id]})["error_code"] == errors.GroupNotFound.code


def test_deleted_group_keeps_its_settings_and_starts_again_at_the_beginning(env, group):
    group.heartbeat("m", 0, [group.topic])
    group.heartbeat("m", -1)
    assert group.call(apis.DELETE_GROUPS, {"groups_names": [group.id]})["error_code"] == 0
    with rayqueue.ShareConsumer(group.topic, group_id=group.id, bootstrap_servers=env.servers) as consumer:
        assert [record.value for record in consumer.consume(1, timeout=TIMEOUT)] == [b"0"]


def test_consumer_group_apis_do_not_find_a_share_group(group):
    group.heartbeat("m", 0, [group.topic])
    old, new = (group.call(apis.DESCRIBE_GROUPS, {"groups": [group.id]}, version) for version in (5, 6))
    assert (old["error_code"], old["group_state"], old["members"]) == (0, "Dead", [])
    assert new["error_code"] == errors.GroupNotFound.code
    assert group.call(apis.CONSUMER_GROUP_DESCRIBE, {"group_ids": [group.id]})["error_code"] == new["error_code"]


def test_offsets_can_be_reset_and_deleted_while_the_group_is_empty(group):
    def alter(*offsets):
        partitions = [{"partition_index": number, "start_offset": offset} for number, offset in offsets]
        topics = [{"topic_name": group.topic, "partitions": partitions}]
        return group.call(apis.ALTER_SHARE_GROUP_OFFSETS, {"topics": topics})

    def delete():
        topics = [{"topic_name": group.topic}, {"topic_name": "missing"}]
        return group.call(apis.DELETE_SHARE_GROUP_OFFSETS, {"topics": topics})

    assert delete()["error_code"] == errors.GroupNotFound.code
    group.heartbeat("m", 0, [group.topic])
    member = Member(group)
    member.fetch()
    assert member.acknowledge((0, 9, [ACCEPT]), share_session_epoch=CLOSE) == 0
    assert alter((0, 7))["error_code"] == delete()["error_code"] == errors.GroupNotEmpty.code
    group.heartbeat("m", -1)

    (altered,) = alter((0, 7), (1, 0))["responses"]
    assert [one["error_code"] for one in altered["partitions"]] == [0, errors.UnknownTopicOrPartition.code]
    assert group.progress() == {(group.topic, 0): (7, 3)}
    assert Member(group).fetch() == [(7, 1), (8, 1), (9, 1)]

    assert [one["error_code"] for one in delete()["responses"]] == [0, errors.UnknownTopicOrPartition.code]
    assert group.progress() == {}
    assert group.progress([{"topic_name": group.topic, "partitions": [0]}]) == {(group.topic, 0): (-1, -1)}


def test_settings_of_a_group_are_validated_described_and_listed(env, group):
    connection = env.connect_to_leader(group.topic)
    assert group.configure(share_delivery_count_limit="0") == group.configure(unknown="1") == errors.ConfigError.code
    resources = [{"resource_type": GROUP_RESOURCE, "resource_name": group.id, "configuration_keys": None}]
    (result,) = connection.call(apis.DESCRIBE_CONFIGS, {"resources": resources})["results"]
    settings = {one["name"]: (one["value"], one["config_source"]) for one in result["configs"]}
    assert settings["share.auto.offset.reset"] == ("earliest", DEFAULT_SOURCE)
    assert settings["share.retry.backoff.ms"] == ("0", GROUP_SOURCE)
    assert settings["share.delivery.count.limit"] == ("-1", DEFAULT_SOURCE)
    dead_letters = env.topic(1, config={"errors.deadletterqueue.group.enable": True})
    assert group.configure(errors_deadletterqueue_topic_name=dead_letters) == 0
    (result,) = connection.call(apis.DESCRIBE_CONFIGS, {"resources": resources})["results"]
    assert [one["value"] for one in result["configs"] if one["name"] == "share.delivery.count.limit"] == ["5"]

    def is_listed():
        listed = connection.call(apis.LIST_CONFIG_RESOURCES, {"resource_types": [GROUP_RESOURCE]})["config_resources"]
        return group.id in [one["resource_name"] for one in listed]

    assert is_listed()
    assert connection.call(apis.ALTER_CONFIGS, {"resources": resources})["responses"][0]["error_code"] == 0
    assert not is_listed()


def test_group_with_dead_letters_reads_only_its_sources(env):
    topic, dead_letters = env.topic(1), env.topic(1, config={"errors.deadletterqueue.group.enable": True})
    group = Group(env, topic, errors_deadletterqueue_topic_name=dead_letters)
    assert group.configure(errors_deadletterqueue_source_topics="another") == 0
    assert partition_of(Member(group).call(apis.SHARE_FETCH))["error_code"] == errors.InvalidGroup.code


@pytest.mark.slow
def test_cluster_default_is_set_and_described_under_its_name_in_kafka(env, group):
    connection, name = env.connect_to_leader(group.topic), "share.heartbeat.interval.ms"
    cluster = {"resource_type": 4, "resource_name": ""}

    def describe(resource, key):
        request = {"resources": [{**resource, "configuration_keys": [key]}]}
        (result,) = connection.call(apis.DESCRIBE_CONFIGS, request)["results"]
        return [(entry["value"], entry["config_source"]) for entry in result["configs"]]

    change = {"name": f"group.{name}", "config_operation": 0, "value": "4000"}
    connection.call(apis.INCREMENTAL_ALTER_CONFIGS, {"resources": [{**cluster, "configs": [change]}]})
    try:
        dynamic_default = [("4000", 3)]
        assert describe({"resource_type": GROUP_RESOURCE, "resource_name": "unused"}, name) == dynamic_default
        assert describe(cluster, f"group.{name}") == dynamic_default
    finally:
        env.admin.alter_cluster_config({f"group.{name}": None})


# confluent-kafka


@pytest.mark.slow
def test_confluent_share_consumer_accepts_releases_and_rejects(env):
    topic, dead_letters = env.topic(partitions=2), env.topic(1, config={"errors.deadletterqueue.group.enable": True})
    group = Group(env, topic, errors_deadletterqueue_topic_name=dead_letters, share_delivery_count_limit="2")
    values = [b"accept", b"release", b"reject"]
    env.kafka_produce(topic, [{"value": value, "partition": number} for value in values for number in range(2)])
    settings = env.kafka_settings(group_id=group.id, share_acknowledgement_mode="explicit", fetch_wait_max_ms=50)
    deliveries = []
    with closing(confluent_kafka.ShareConsumer(settings)) as consumer:
        consumer.subscribe([topic])

        def has_received_all():
            for message in consumer.poll(0.1):
                assert message.error() is None
                deliveries.append((message.value(), message.delivery_count()))
                consumer.acknowledge(message, confluent_kafka.AcknowledgeType[message.value().decode().upper()])
            assert not any(consumer.commit_sync(TIMEOUT).values())
            return len(deliveries) >= 8

        wait_until(has_received_all, TIMEOUT, "all deliveries")
    assert sorted(deliveries) == sorted([(b"accept", 1), (b"release", 1), (b"release", 2), (b"reject", 1)] * 2)
    wait_until(lambda: group.progress() == {(topic, 0): (3, 0), (topic, 1): (3, 0)}, TIMEOUT, "the dead letters")
    assert sorted(message.value() for message in env.kafka_read(dead_letters)) == [b"reject"] * 2 + [b"release"] * 2
