"""The details of Kafka's protocol and the "bad input" guarantee, tested with a raw client."""

from __future__ import annotations

import dataclasses
import logging
import struct
import types
import typing
from contextlib import closing, suppress

import pyarrow as pa
import pytest
from kio.index import load_request_schema

from rayqueue import errors
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import InvalidRequiredAcks, UnknownTopicId
from rayqueue.common.protocol.kafka.json_records import MAX_VALUE_BYTES
from rayqueue.server.kafka import metadata_apis, produce
from rayqueue.testing import wait_until
from tests.server.kafka.support import (
    FETCH_VERSION,
    PRODUCE_VERSION,
    build_batch,
    fetch_request,
    parse_batches,
    parse_records,
    produce_request,
    replace_payload,
    request_frame,
)
from tests.support.env import TIMEOUT
from tests.support.seeds import seeded_random


def values_of(partition) -> list[bytes]:
    assert partition["error_code"] == 0
    return [record.value for record in parse_records(partition["records"])]


def query(connection, api, topic, **entry):
    """Sends a request about partition 0, and returns the partition's entry in the response."""
    partitions = [{"partition": 0, "partition_index": 0, **entry}]
    body = {"timeout": 10_000, "topics": [{"name": topic, "topic": topic, "partitions": partitions}]}
    return connection.call(api, body)["topics"][0]["partitions"][0]


# Versions and metadata


def test_api_versions_request_that_is_too_new_gets_an_error_in_version_0(env):
    connection = env.connect()
    connection.socket.sendall(struct.pack(">ihhih", 10, apis.API_VERSIONS.key, 99, 7, -1))
    response = connection.receive(apis.API_VERSIONS, 0, 7)
    assert response["error_code"] == errors.UnsupportedVersion.code
    assert response["api_keys"] == connection.call(apis.API_VERSIONS, {})["api_keys"]


def test_misspelled_response_field_is_an_error_in_the_tests(env, monkeypatch, caplog):
    monkeypatch.setattr(metadata_apis, "_cluster_operations", lambda request: {"cluster_operations": 0})
    with pytest.raises(ConnectionError):
        env.connect().call(apis.DESCRIBE_CLUSTER, {})
    assert AssertionError in [record.exc_info[0] for record in caplog.records if record.exc_info]
    caplog.clear()  # The error would otherwise fail this test.


def test_only_supported_features_are_advertised(env):
    listed = {api["api_key"]: api for api in env.connect().call(apis.API_VERSIONS, {})["api_keys"]}
    delegation_tokens, streams_groups = {38, 39, 40, 41}, {88, 89}
    assert not listed.keys() & (delegation_tokens | streams_groups)
    assert listed[apis.PRODUCE.key]["min_version"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("api", apis.SUPPORTED.values(), ids=lambda api: api.name)
def test_node_answers_every_advertised_version(env, api):
    if api is apis.SASL_AUTHENTICATE:
        pytest.skip("The request needs a handshake. See test_security.py.")
    connection = env.connect(env.kafka_metadata()["brokers"][0])
    for version in range(api.min_version, api.max_version + 1):
        assert isinstance(connection.call(api, {"acks": 1}, version), dict)


@pytest.mark.slow
def test_each_replica_actor_is_a_node_whose_id_survives_a_restart(start_cluster):
    env = start_cluster(brokers=2, replicas=2)
    topic = env.topic(partitions=8)
    before = env.kafka_metadata(topic)
    nodes = [(node["node_id"], node["rack"]) for node in before["brokers"]]
    assert nodes == [(0, "broker-0"), (1, "broker-1"), (10_000, "broker-0"), (10_001, "broker-1")]
    for partition in before["topics"][0]["partitions"]:
        index = partition["partition_index"]
        assert apis.broker_of(partition["leader_id"]) == env.partition(topic, index).leader
        assert env.connect_to_leader(topic, index).produce(topic, build_batch([b"v"]), index)["base_offset"] == 0

    env.cluster.stop_replica(1, slot=1)
    wait_until(lambda: len(env.kafka_metadata()["brokers"]) == 3, TIMEOUT, "the node to be fenced")
    env.cluster.start_replica(1, slot=1)
    wait_until(lambda: env.kafka_metadata()["brokers"] == before["brokers"], TIMEOUT, "the node to return")


@pytest.mark.slow
def test_failed_node_stays_in_the_metadata_for_a_while_without_any_role(start_cluster, monkeypatch):
    monkeypatch.setattr(metadata_apis, "FAILED_NODE_LISTED_S", 3600)
    env = start_cluster(brokers=3, config={"offsets.topic.num.partitions": 3})
    topic, connection = env.topic(partitions=3), env.connect()
    lookup = {"coordinator_keys": [f"group-{number}" for number in range(20)]}

    def coordinators():
        return {entry["node_id"] for entry in connection.call(apis.FIND_COORDINATOR, lookup)["coordinators"]}

    def listed(response):
        return [node.get("node_id", node.get("broker_id")) for node in response["brokers"]]

    wait_until(lambda: coordinators() == {0, 1, 2}, TIMEOUT, "the coordinators")
    env.cluster.stop_replica(0)
    wait_until(lambda: coordinators() == {1, 2}, TIMEOUT, "the new coordinators")
    metadata = env.kafka_metadata(topic)
    assert (listed(metadata), metadata["controller_id"]) == ([0, 1, 2], 1)
    assert 0 not in [partition["leader_id"] for partition in metadata["topics"][0]["partitions"]]
    # An admin client would wait for the failed node, because it sends ListGroups to every node in these responses.
    assert listed(env.kafka_metadata()) == listed(connection.call(apis.DESCRIBE_CLUSTER, {})) == [1, 2]

    env.cluster.stop_replica(1)
    env.cluster.start_replica(1)  # This process has not seen node 0 fail.
    (restarted,) = wait_until(lambda: [node for node in env.kafka_metadata()["brokers"] if node["node_id"] == 1])
    assert listed(env.connect(restarted).call(apis.METADATA, {"topics": None})) == [0, 1, 2]
    monkeypatch.setattr(metadata_apis, "FAILED_NODE_LISTED_S", 0)
    wait_until(lambda: listed(env.kafka_metadata(topic)) == [1, 2], TIMEOUT, "the failed node to disappear")


def test_metadata_never_has_an_empty_list_of_nodes(start_cluster):
    env = start_cluster(config={"num.replica.actors": 1})
    env.cluster.stop_replica(0)
    wait_until(lambda: env.try_kafka_metadata() is None, TIMEOUT, "the only node to be fenced")
    assert env.try_kafka_metadata("any-topic") is None  # A list of failed nodes would be as useless as an empty one.
    env.cluster.start_replica(0)
    assert len(env.kafka_metadata()["brokers"]) == 1


@pytest.mark.slow
def test_metadata_creates_topics_only_if_the_cluster_and_the_client_allow_it(env, start_cluster):
    def code(env, name, allowed):
        body = {"topics": [{"name": name}], "allow_auto_topic_creation": allowed}
        return env.connect().call(apis.METADATA, body)["topics"][0]["error_code"]

    creating = start_cluster(config={"auto.create.topics.enable": True})
    assert code(env, "new", True) == code(creating, "new", False) == errors.UnknownTopicOrPartition.code
    assert code(creating, "new", True) == 0
    assert code(creating, "not valid", True) == errors.InvalidTopic.code


# Producing


def test_responses_keep_the_order_of_requests_and_acks_0_gets_none(env):
    topic = env.topic()
    connection = env.connect_to_leader(topic)
    plain = build_batch([b"slow"])
    compressed = replace_payload(plain, pa.compress(plain[61:], "gzip", asbytes=True), attributes=1)
    first = connection.send(apis.PRODUCE, produce_request(topic, compressed), PRODUCE_VERSION)
    connection.send(apis.PRODUCE, produce_request(topic, build_batch([b"silent"]), acks=0), PRODUCE_VERSION)
    third = connection.send(apis.PRODUCE, produce_request(topic, build_batch([b"last"])), PRODUCE_VERSION)
    fourth = connection.send(apis.API_VERSIONS, {}, 0)

    responses = [connection.receive(apis.PRODUCE, PRODUCE_VERSION, number) for number in (first, third)]
    connection.receive(apis.API_VERSIONS, 0, fourth)
    assert [one["responses"][0]["partition_responses"][0]["base_offset"] for one in responses] == [0, 2]
    assert values_of(connection.fetch(topic, 0)) == [b"slow", b"silent", b"last"]


def test_first_request_of_a_connection_may_be_large(env):
    topic = env.topic()
    assert env.connect_to_leader(topic).produce(topic, build_batch([bytes(900_000)] * 3))["base_offset"] == 0


def test_duplicate_batch_is_acknowledged_and_a_gap_is_rejected(env):
    topic = env.topic()
    connection = env.connect_to_leader(topic)
    producer_id = connection.call(apis.INIT_PRODUCER_ID, {})["producer_id"]
    results = [
        connection.produce(topic, build_batch([b"a", b"b"], producer=(producer_id, 0, sequence)))
        for sequence in (0, 2, 0, 6, 6)
    ]
    expected = [(0, 0), (0, 2), (0, 0), (errors.NotLeaderOrFollower.code, -1), (errors.OutOfOrderSequence.code, -1)]
    assert [(result["error_code"], result["base_offset"]) for result in results] == expected


def test_later_batch_of_an_unknown_producer_is_accepted_only_as_a_retry(env):
    topic = env.topic()
    connection, retriable = env.connect_to_leader(topic), errors.NotLeaderOrFollower.code

    def send(producer_id, sequence):
        result = connection.produce(topic, build_batch([b"v"], producer=(producer_id, 0, sequence)))
        return result["error_code"], result["base_offset"]

    # The first batch of this producer has gone to the previous leader.
    assert [send(5, sequence) for sequence in (1, 2, 0, 1, 2)] == [(retriable, -1)] * 2 + [(0, 0), (0, 1), (0, 2)]
    # This producer has expired.
    assert [send(6, sequence) for sequence in (70, 71, 70, 71)] == [(retriable, -1)] * 2 + [(0, 3), (0, 4)]


def test_rejected_batch_gets_an_error_code_and_no_offset(env):
    topic = env.topic(config={"max.message.bytes": 1000, "cleanup.policy": "compact"})
    connection, valid = env.connect_to_leader(topic), build_batch([b"v"], key=b"k")
    bomb = replace_payload(valid, pa.compress(bytes(80 << 20), "zstd", asbytes=True), attributes=4)
    other_node = next(
        node for node in env.kafka_metadata()["brokers"] if node["port"] != connection.socket.getpeername()[1]
    )
    for result, error in [
        (connection.produce(topic, valid[:-1] + b"\x01"), errors.CorruptRecord),
        (connection.produce(topic, replace_payload(valid, b"\x7f" * 9)), errors.InvalidRecord),
        (connection.produce(topic, build_batch([b"no key"])), errors.InvalidRecord),
        (connection.produce(topic, build_batch([bytes(2000)], key=b"k")), errors.RecordTooLarge),
        (connection.produce(topic, bomb), errors.RecordTooLarge),
        (connection.produce(topic, valid, partition=1), errors.UnknownTopicOrPartition),
        (connection.produce(topic, valid, acks=2), InvalidRequiredAcks),
        (env.connect(other_node).produce(topic, valid), errors.NotLeaderOrFollower),
    ]:
        assert (result["error_code"], result["base_offset"]) == (error.code, -1)
    assert connection.produce(topic, valid)["base_offset"] == 0


def test_batches_beyond_the_work_limit_of_a_request_fail_with_a_retriable_error(env, monkeypatch):
    monkeypatch.setattr(produce, "MAX_WORK_BYTES", 10_000)
    monkeypatch.setattr(produce, "MAX_INLINE_REQUEST_BYTES", 0)
    topic = env.topic()
    body = produce_request(topic, build_batch([bytes(6_000)]))
    body["topic_data"][0]["partition_data"] *= 3
    results = env.connect_to_leader(topic).call(apis.PRODUCE, body, PRODUCE_VERSION)["responses"][0][
        "partition_responses"
    ]
    expected = [(0, 0), (0, 1), (errors.RequestTimeout.code, -1)]
    assert [(result["error_code"], result["base_offset"]) for result in results] == expected


def test_json_value_above_the_limit_is_rejected_without_parsing(env):
    topic = env.topic(schema=pa.schema([("a", pa.int64())]))
    result = env.connect_to_leader(topic).produce(topic, build_batch([b"[" * (MAX_VALUE_BYTES + 1)]))
    assert result["error_code"] == errors.RecordTooLarge.code


def test_client_cannot_write_to_the_offsets_topic(env):
    env.connect().call(apis.FIND_COORDINATOR, {"coordinator_keys": ["g"]})
    result = env.connect_to_leader("__consumer_offsets").produce("__consumer_offsets", build_batch([b"v"], key=b"k"))
    assert result["error_code"] == errors.InvalidTopic.code


def test_failed_request_with_acks_0_closes_the_connection(env):
    connection = env.connect_to_leader(env.topic())
    with pytest.raises(ConnectionError):
        connection.produce("missing", build_batch([b"v"]), acks=0)


# Fetching


def test_fetch_starts_at_its_offset_and_returns_at_least_one_record(env):
    topic = env.topic()
    connection, values = env.connect_to_leader(topic), [bytes([number]) * 100 for number in range(10)]
    connection.produce(topic, build_batch(values))
    assert values_of(connection.fetch(topic, 7)) == values[7:]
    assert values_of(connection.fetch(topic, 3, partition_max_bytes=1)) == values[3:4]
    limited = connection.fetch(topic, 4, partition_max_bytes=500)
    assert 250 <= len(limited["records"]) <= 500
    assert values_of(limited) == values[4 : 4 + len(values_of(limited))]
    assert (values_of(connection.fetch(topic, 10)), limited["high_watermark"]) == ([], 10)


@pytest.mark.slow
def test_fetch_stops_at_the_limit_of_the_response(start_cluster):
    env = start_cluster()
    topic = env.topic(partitions=5)
    connection = env.connect_to_leader(topic)
    for index in range(5):
        connection.produce(topic, build_batch([bytes(1000)]), index)
    partitions = [{"partition": index, "partition_max_bytes": 1 << 20} for index in range(5)]

    def records_per_partition(max_bytes):
        body = {"max_bytes": max_bytes, "topics": [{"topic": topic, "partitions": partitions}]}
        response = connection.call(apis.FETCH, body, FETCH_VERSION)["responses"][0]["partitions"]
        assert [partition["high_watermark"] for partition in response] == [1] * 5
        return [len(values_of(partition)) for partition in response]

    assert records_per_partition(1) == [1, 0, 0, 0, 0]
    assert records_per_partition(3000) == [1, 1, 0, 0, 0]
    assert records_per_partition(10_000) == [1] * 5


def test_fetch_waits_for_min_bytes(env):
    topic = env.topic()
    consumer, producer = env.connect_to_leader(topic), env.connect_to_leader(topic)
    waiting = consumer.send(apis.FETCH, fetch_request(topic, 0, max_wait=60_000, min_bytes=1000), FETCH_VERSION)
    values = [b"small", b"also small", bytes(1000)]
    for value in values:
        producer.produce(topic, build_batch([value]))
    response = consumer.receive(apis.FETCH, FETCH_VERSION, waiting)
    assert values_of(response["responses"][0]["partitions"][0]) == values


def test_fetch_reports_errors_for_each_partition(env):
    topic = env.topic()
    connection = env.connect_to_leader(topic)
    connection.produce(topic, build_batch([b"a", b"b", b"c"]))
    assert query(connection, apis.DELETE_RECORDS, topic, offset=2)["low_watermark"] == 2
    for result, error in [
        (connection.fetch(topic, 1), errors.OffsetOutOfRange),
        (connection.fetch(topic, 4, max_wait=60_000), errors.OffsetOutOfRange),
        (connection.fetch(topic, 2, current_leader_epoch=99), errors.UnknownLeaderEpoch),
        (connection.fetch("missing", 0), errors.UnknownTopicOrPartition),
    ]:
        assert (result["error_code"], bytes(result["records"])) == (error.code, b"")
    by_id = connection.call(apis.FETCH, {"topics": [{"topic_id": b"x" * 16, "partitions": [{"partition": 0}]}]})
    assert by_id["responses"][0]["partitions"][0]["error_code"] == UnknownTopicId.code


@pytest.mark.slow
def test_fetch_does_not_return_a_corrupt_batch(start_cluster):
    env = start_cluster()
    topic = env.topic()
    env.fill_batches(topic, 3)
    env.cluster.corrupt_record(0, topic, offset=1)
    connection = env.connect_to_leader(topic)
    assert values_of(connection.fetch(topic, 0)) == [b"0"]
    assert connection.fetch(topic, 1)["error_code"] == errors.CorruptRecord.code
    assert values_of(connection.fetch(topic, 2)) == [b"2"]
    assert [(one.topic, one.error) for one in env.admin.describe_health().rejections] == [(topic, "CorruptRecord")]


def test_special_timestamps_are_listed(env):
    topic = env.topic()
    connection = env.connect_to_leader(topic)
    for timestamp in (100, 300, 200):
        connection.produce(topic, build_batch([b"v"], timestamp=timestamp))
    results = [query(connection, apis.LIST_OFFSETS, topic, timestamp=timestamp) for timestamp in (-2, -1, -3, 400)]
    assert [(one["offset"], one["timestamp"]) for one in results] == [(0, -1), (3, -1), (1, 300), (-1, -1)]


@pytest.mark.slow
def test_leader_epochs_show_where_an_unclean_election_truncated_the_log(start_cluster):
    env = start_cluster(brokers=2, config={"unclean.leader.election.enable": True, "min.insync.replicas": 1})
    topic = env.topic()
    leader, (follower,) = env.leader(topic), env.followers(topic)
    env.fill(topic, 2)
    env.cluster.stop_replica(follower)
    env.fill(topic, 3, start=2)
    old_epoch = query(env.connect_to_leader(topic), apis.LIST_OFFSETS, topic, timestamp=-2)["leader_epoch"]
    env.cluster.stop_replica(leader)
    env.cluster.start_replica(follower)
    wait_until(lambda: env.leader(topic) == follower, TIMEOUT, "the unclean election")
    env.fill(topic, 1, start=9)

    connection = env.connect_to_leader(topic)
    assert connection.fetch(topic, 0, current_leader_epoch=old_epoch)["error_code"] == errors.FencedLeaderEpoch.code
    end = query(connection, apis.OFFSET_FOR_LEADER_EPOCH, topic, leader_epoch=old_epoch)
    assert (end["leader_epoch"], end["end_offset"]) == (old_epoch, 2)
    old, new = parse_batches(connection.fetch(topic, 0)["records"])
    assert (old.leader_epoch, new.base_offset) == (old_epoch, 2)
    assert query(connection, apis.OFFSET_FOR_LEADER_EPOCH, topic, leader_epoch=new.leader_epoch)["end_offset"] == 3


# Bad input


@pytest.mark.parametrize(
    "data",
    [
        struct.pack(">ihhih", 10, apis.METADATA.key, 99, 1, -1),
        struct.pack(">ihhih", 10, apis.PRODUCE.key, 0, 1, -1),
        struct.pack(">ihhih", 10, 29, 1, 1, -1),
        struct.pack(">ihhih", 10, -5, 0, 1, -1),
        struct.pack(">ihhih", 10, apis.METADATA.key, 1, 1, 500),
        struct.pack(">ihhihi", 14, apis.METADATA.key, 1, 1, -1, 2**31 - 1),
        struct.pack(">ih", 2, 0),
        struct.pack(">i", 2**31 - 1),
    ],
    ids=["new version", "old version", "ACLs", "negative key", "client id", "array", "short", "huge"],
)
def test_malformed_request_closes_only_its_connection(env, data):
    node = env.kafka_metadata()["brokers"][0]
    connection, other = env.connect(node), env.connect(node)
    connection.call(apis.API_VERSIONS, {})
    connection.socket.sendall(data)
    with pytest.raises(ConnectionError):
        connection.read_frame()
    assert other.call(apis.METADATA, {"topics": []})["brokers"]


@pytest.mark.slow
def test_random_requests_never_cause_an_internal_error(start_cluster, caplog, soak):
    """Sends valid requests with random fields, and the same requests with random bytes."""
    env = start_cluster(config={"offsets.topic.num.partitions": 1})
    topic, rng = env.topic(), seeded_random(1)
    env.fill(topic, 5)
    metadata = env.kafka_metadata(topic)
    names, topic_id = [topic, "fuzz", "g", "", "retention.ms", "consumer"], metadata["topics"][0]["topic_id"]

    def random_field(annotation, kind):
        if typing.get_origin(annotation) in (types.UnionType, typing.Union):
            is_null = kind != "uuid" and rng.random() < 0.2
            return None if is_null else random_field(annotation.__args__[0], kind)
        if typing.get_origin(annotation) is tuple:
            return [random_field(annotation.__args__[0], kind) for _ in range(rng.randrange(3))]
        if kind is None:
            fields = [one for one in dataclasses.fields(annotation) if "tag" not in one.metadata]
            return {one.name: random_field(one.type, one.metadata.get("kafka_type")) for one in fields}
        bits = {"int8": 7, "int16": 15, "int32": 31, "int64": 63}.get(kind, 5)
        choices = {
            "string": names,
            "uuid": [topic_id, bytes(16)],
            "bytes": [b"", b"\0\0x"],
            "records": [build_batch([b"v"])],
        }
        return rng.choice(choices.get(kind, [0, 0, 1, 2, -1, -2, 2**bits - 1, -(2**bits)]))

    for api in sorted(apis.SUPPORTED.values(), key=lambda api: api.name == "DeleteTopics"):
        for _ in range(60 * soak):
            version = rng.randint(api.min_version, api.max_version)
            body = random_field(load_request_schema(api.key, version), None)
            frame = bytearray(request_frame(api, version, body))
            if rng.random() < 0.3 and len(frame) > 18:
                frame[rng.randrange(17, len(frame))] = rng.randrange(256)
            with closing(env.connect(metadata["brokers"][0])) as connection, suppress(ConnectionError, TimeoutError):
                connection.socket.settimeout(0.2)  # A request may wait, and one with acks=0 has no response.
                connection.socket.sendall(frame)
                connection.read_frame()

    assert [record for record in caplog.records if record.levelno >= logging.ERROR] == []
    topic = env.topic()
    assert env.connect_to_leader(topic).produce(topic, build_batch([b"v"]))["base_offset"] == 0


@pytest.mark.parametrize(
    ("session_id", "epoch", "is_full"), [(-1, -1, True), (7, 0, True), (7, 1, False), (0, 1, False)]
)
def test_only_the_session_epoch_decides_whether_a_fetch_is_full(env, session_id, epoch, is_full):
    topic = env.topic()
    env.fill(topic, 1)
    request = fetch_request(topic, 0) | {"session_id": session_id, "session_epoch": epoch}
    response = env.connect_to_leader(topic).call(apis.FETCH, request, 7)
    expected = (0, 1) if is_full else (apis.FetchSessionIdNotFound.code, 0)
    assert (response["error_code"], len(response["responses"])) == expected


@pytest.mark.parametrize("codec", ["gzip", "snappy"])
def test_topic_with_a_codec_that_arrow_lacks_compresses_the_records_of_both_protocols(env, codec):
    topic, value = env.topic(config={"compression.type": codec}), bytes(100_000)
    env.connect_to_leader(topic).produce(topic, build_batch([value]))
    env.default_producer.produce(topic, value).result(TIMEOUT)
    assert [record.value for record in env.read(topic)] == [value, value]
    assert env.partition(topic).size < len(value)


@pytest.mark.parametrize(("policy", "code"), [("compact", apis.ErrorCode.POLICY_VIOLATION), ("compact,delete", 0)])
def test_delete_records_requires_the_delete_policy_on_a_compacted_topic(env, policy, code):
    topic = env.topic(config={"cleanup.policy": policy})
    request = {"topics": [{"name": topic, "partitions": [{"offset": 0}]}], "timeout": 30_000}
    response = env.connect_to_leader(topic).call(apis.DELETE_RECORDS, request)
    assert response["topics"][0]["partitions"][0]["error_code"] == code


@pytest.mark.slow
def test_delete_records_without_a_timeout_waits_only_for_the_leader(start_cluster):
    env = start_cluster(brokers=2)
    topic = env.topic(replication_factor=2, config={"retention.ms": -1})
    connection = env.connect_to_leader(topic)
    connection.produce(topic, build_batch([b"a", b"b", b"c"]))

    def delete(offset, timeout_ms):
        request = {"topics": [{"name": topic, "partitions": [{"offset": offset}]}], "timeout": timeout_ms}
        (result,) = connection.call(apis.DELETE_RECORDS, request)["topics"][0]["partitions"]
        return result["error_code"], result["low_watermark"]

    with env.cluster.cut_broker_link(0, 1):
        assert delete(1, timeout_ms=0) == (0, 1)
        assert connection.fetch(topic, 0)["error_code"] == errors.OffsetOutOfRange.code
        assert delete(2, timeout_ms=1) == (errors.RequestTimeout.code, -1)
    assert delete(2, timeout_ms=30_000) == (0, 2)
