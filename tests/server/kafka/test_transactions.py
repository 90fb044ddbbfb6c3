"""Transactions of Kafka's producers in both versions of the protocol, and what Kafka's consumers read of them.

`tests/compat/probes.py` compares the errors of many more requests with Kafka's.
"""

from __future__ import annotations

import json
import threading
from contextlib import closing

import confluent_kafka
import kafka
import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import ErrorCode
from rayqueue.common.protocol.transactions import AddToTransactionResponse
from rayqueue.errors import TopicAuthorizationFailed, TransactionAbortable, TransactionalIdAuthorizationFailed
from rayqueue.server.kafka import metadata_apis, record_reader, server
from rayqueue.server.transactions.coordinator import TransactionCoordinatorShard
from rayqueue.testing import wait_until
from tests.server.kafka.support import (
    FETCH_VERSION,
    build_batch,
    fetch_request,
    parse_batches,
    parse_records,
    produce_request,
    replace_payload,
)
from tests.support.env import TIMEOUT, unique_name
from tests.support.transaction_support import restart

READ_UNCOMMITTED, READ_COMMITTED = 0, 1
GROUP_KEY, TRANSACTION_KEY = 0, 1


def connect_to_coordinator(env, key, key_type):
    bootstrap = env.connect()

    def find():
        response = bootstrap.call(apis.FIND_COORDINATOR, {"key": key, "key_type": key_type}, 3)
        return not response["error_code"] and response

    return env.connect(wait_until(find, TIMEOUT, "the coordinator"))


class RawProducer:
    """A producer with version 2 of the protocol. It writes to partition 0 of its topic unless it is told otherwise."""

    def __init__(self, env, topic, name=""):
        self.env, self.topic, self.name = env, topic, name or unique_name("txn")
        self.coordinator = connect_to_coordinator(env, self.name, TRANSACTION_KEY)
        self.leader = env.connect_to_leader(topic)
        init = {"transactional_id": self.name, "transaction_timeout": 60_000}

        def initialize():  # The coordinator may still be loading.
            response = self.coordinator.call(apis.INIT_PRODUCER_ID, init)
            return not response["error_code"] and response

        self._adopt(wait_until(initialize, TIMEOUT, "a producer id"))

    def _adopt(self, response):
        self.identity = {name: response[name] for name in ("producer_id", "producer_epoch")}
        self.sequence = 0

    def request(self, **fields):
        return {"transactional_id": self.name, **self.identity, **fields}

    def write(self, *values, version=12, partition=0, **fields):
        """Sends one batch, and returns the error code."""
        producer = *self.identity.values(), 0 if partition else self.sequence
        batch = build_batch(values, producer=producer, transactional=True)
        request = produce_request(self.topic, batch, partition) | self.request(**fields)
        leader = self.env.connect_to_leader(self.topic, partition) if partition else self.leader
        code = leader.call(apis.PRODUCE, request, version)["responses"][0]["partition_responses"][0]["error_code"]
        self.sequence += 0 if code or partition else len(values)
        return code

    def end(self, is_commit):
        response = self.coordinator.call(apis.END_TXN, self.request(committed=is_commit))
        assert response["error_code"] == 0
        self._adopt(response)
        self.wait_until_ended()

    def describe(self):
        response = self.coordinator.call(apis.DESCRIBE_TRANSACTIONS, {"transactional_ids": [self.name]})
        return response["transaction_states"][0]

    def wait_until_ended(self):
        wait_until(lambda: self.describe()["transaction_state"].startswith("Complete"), TIMEOUT, "the markers")

    def write_marker(self, is_commit=False, **fields):
        topics = [{"name": self.topic, "partition_indexes": [0]}]
        marker = {**self.identity, "transaction_result": is_commit, "topics": topics, **fields}
        response = self.leader.call(apis.WRITE_TXN_MARKERS, {"markers": [marker]})
        return response["markers"][0]["topics"][0]["partitions"][0]["error_code"]


def fetch(connection, topic, offset, level, **options):
    request = fetch_request(topic, offset, **options) | {"isolation_level": level}
    return connection.call(apis.FETCH, request, FETCH_VERSION)["responses"][0]["partitions"][0]


def read(connection, topic, level, **options):
    """Returns the values by offset. Like kafkajs, it advances only by the offsets of records and control records."""
    values, offset = {}, 0
    while data := fetch(connection, topic, offset, level, **options)["records"]:
        offsets = [record.offset for batch in parse_batches(data) for record in batch]
        assert offsets == sorted(set(offsets)) and offsets[0] >= offset
        values |= {record.offset: record.value for record in parse_records(data)}
        offset = offsets[-1] + 1
    assert offset == end_offset(connection, topic, level)
    return values


def end_offset(connection, topic, level, partition=0):
    topics = [{"name": topic, "partitions": [{"partition_index": partition, "timestamp": -1}]}]
    response = connection.call(apis.LIST_OFFSETS, {"isolation_level": level, "topics": topics})
    return response["topics"][0]["partitions"][0]["offset"]


# Producing


@pytest.mark.slow
def test_librdkafka_commits_and_aborts_records_with_offsets(env):
    topic, consumer = env.topic(), env.kafka_consumer()
    producer = env.kafka_producer(transactional_id=unique_name("txn"))
    producer.init_transactions(TIMEOUT)
    for offset, end in [(1, producer.commit_transaction), (2, producer.abort_transaction)]:
        producer.begin_transaction()
        producer.produce(topic, b"%d" % offset)
        position = [confluent_kafka.TopicPartition(topic, 0, offset)]
        producer.send_offsets_to_transaction(position, consumer.consumer_group_metadata(), TIMEOUT)
        assert producer.flush(TIMEOUT) == 0
        end(TIMEOUT)

    assert consumer.committed(position, TIMEOUT)[0].offset == 1
    assert [one.value() for one in env.kafka_read(topic, isolation_level="read_committed")] == [b"1"]
    assert [one.value() for one in env.kafka_read(topic, isolation_level="read_uncommitted")] == [b"1", b"2"]

    # The position passes the trailing markers, so that a group's lag becomes 0.
    consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
    wait_until(lambda: not consumer.poll(0.05) and consumer.position(position)[0].offset == 4, TIMEOUT, "the end")


def test_clients_are_offered_version_2(env):
    (feature,) = env.connect().call(apis.API_VERSIONS, {})["finalized_features"]
    assert (feature["name"], feature["max_version_level"]) == ("transaction.version", 2)


def test_other_connection_commits_with_the_saved_id_and_epoch(env):
    producer = RawProducer(env, env.topic())
    assert producer.write(b"a") == 0
    producer.coordinator.close()
    producer.coordinator = connect_to_coordinator(env, producer.name, TRANSACTION_KEY)
    commit = producer.request(committed=True)
    first, repeated = (producer.coordinator.call(apis.END_TXN, commit) for _ in range(2))
    assert first == repeated and (first["error_code"], first["producer_epoch"]) == (0, commit["producer_epoch"] + 1)
    producer.wait_until_ended()
    assert read(producer.leader, producer.topic, READ_COMMITTED) == {0: b"a"}


def test_fenced_producer_gets_the_error_of_its_version(env):
    old = RawProducer(env, env.topic())
    assert old.write(b"a") == 0
    RawProducer(env, old.topic, old.name)
    assert old.write(b"b") == errors.ProducerFenced.code
    request = old.request(committed=True, group_id="g", transaction_timeout=1000)
    for api, version in [(apis.END_TXN, 2), (apis.ADD_OFFSETS_TO_TXN, 2), (apis.INIT_PRODUCER_ID, 4)]:
        assert old.coordinator.call(api, request, version)["error_code"] == ErrorCode.PRODUCER_FENCED
        assert old.coordinator.call(api, request, version - 1)["error_code"] == errors.ProducerFenced.code
    assert read(old.leader, old.topic, READ_COMMITTED) == {}


def test_invalid_writes_are_rejected(env):
    producer = RawProducer(env, env.topic())
    assert producer.write(b"a", version=10) == errors.InvalidTransactionState.code
    assert producer.write(b"a", version=11) == TransactionAbortable.code
    assert producer.write(b"a", transactional_id=None) == TransactionalIdAuthorizationFailed.code
    for name in ("", "unknown", "x" * 5000):
        assert producer.write(b"a", transactional_id=name) == errors.InvalidProducerIdMapping.code
    marker = replace_payload(build_batch([b"a"], producer=(*producer.identity.values(), 0)), attributes=0b110000)
    assert producer.leader.produce(producer.topic, marker)["error_code"] == errors.InvalidRecord.code
    assert end_offset(producer.leader, producer.topic, READ_UNCOMMITTED) == 0


def test_partitions_are_added_together_or_not_at_all(env):
    producer = RawProducer(env, env.topic())
    expected = {
        producer.topic: ErrorCode.OPERATION_NOT_ATTEMPTED,
        "missing": errors.UnknownTopicOrPartition.code,
        "__transaction_state": TopicAuthorizationFailed.code,
    }
    fields = producer.request(topics=[{"name": name, "partitions": [0]} for name in expected])
    response = producer.coordinator.call(
        apis.ADD_PARTITIONS_TO_TXN, {f"v3_and_below_{name}": value for name, value in fields.items()}
    )
    results = response["results_by_topic_v3_and_below"]
    assert {one["name"]: one["results_by_partition"][0]["partition_error_code"] for one in results} == expected
    assert producer.describe()["transaction_state"] == "Empty"


def test_offset_is_unstable_until_its_transaction_ends(env):
    producer, group = RawProducer(env, env.topic()), unique_name("g")
    coordinator = connect_to_coordinator(env, group, GROUP_KEY)
    topics = [{"name": producer.topic, "partitions": [{"committed_offset": 7}], "partition_indexes": [0]}]

    def commit(version=5, **fields):
        request = producer.request(group_id=group, topics=topics, **fields)
        return coordinator.call(apis.TXN_OFFSET_COMMIT, request, version)["topics"][0]["partitions"][0]["error_code"]

    def committed(require_stable):
        request = {"group_id": group, "topics": topics, "require_stable": require_stable}
        entry = coordinator.call(apis.OFFSET_FETCH, request, 7)["topics"][0]["partitions"][0]
        return entry["error_code"], entry["committed_offset"]

    wait_until(lambda: committed(True) == (0, -1), TIMEOUT, "the group coordinator")
    assert (commit(3), commit(4)) == (errors.InvalidTransactionState.code, TransactionAbortable.code)
    assert commit(member_id="stranger", generation_id_or_member_epoch=1) == errors.UnknownMember.code
    assert commit() == 0
    assert (committed(False), committed(True)) == ((0, -1), (ErrorCode.UNSTABLE_OFFSET_COMMIT, -1))
    producer.end(is_commit=True)
    assert committed(True) == (0, 7)


@pytest.mark.slow
def test_librdkafka_commits_while_each_broker_fails(start_cluster):
    env = start_cluster(brokers=3, config={"offsets.topic.num.partitions": 1})
    topic, consumer = env.topic(), env.kafka_consumer()
    producer = env.kafka_producer(transactional_id="txn")
    producer.init_transactions(TIMEOUT)
    for broker_id in range(3):
        producer.begin_transaction()
        producer.produce(topic, b"before")
        assert producer.flush(TIMEOUT) == 0
        env.cluster.kill_broker(broker_id)
        producer.produce(topic, b"after")
        position = [confluent_kafka.TopicPartition(topic, 0, broker_id + 1)]
        producer.send_offsets_to_transaction(position, consumer.consumer_group_metadata(), TIMEOUT)
        producer.commit_transaction(TIMEOUT)
        assert consumer.committed(position, TIMEOUT)[0].offset == broker_id + 1
        env.cluster.start_broker(broker_id)
        for name in (topic, "__consumer_offsets", "__transaction_state"):
            wait_until(lambda name=name: len(env.partition(name).isr) == 3, TIMEOUT, f"the full ISR of {name}")
    assert [one.value() for one in env.kafka_read(topic)] == [b"before", b"after"] * 3


def test_sequence_numbers_of_an_aborted_batch_cannot_be_reused(env):
    producer = RawProducer(env, topic := env.topic())
    addition = {f"v3_and_below_{name}": value for name, value in producer.request().items()}
    addition["v3_and_below_topics"] = [{"name": topic, "partitions": [0]}]
    producer.coordinator.call(apis.ADD_PARTITIONS_TO_TXN, addition)
    assert producer.write(b"aborted", version=11) == 0
    assert producer.coordinator.call(apis.END_TXN, producer.request(committed=False), 4)["error_code"] == 0
    producer.wait_until_ended()
    producer.coordinator.call(apis.ADD_PARTITIONS_TO_TXN, addition)
    producer.sequence = 0
    assert producer.write(b"new", version=11) == errors.OutOfOrderSequence.code


# Reading


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["uncompressed", "gzip"])
@pytest.mark.parametrize("schema", [None, pa.schema({"n": pa.int64()})], ids=["untyped", "typed"])
def test_records_keep_their_offsets_between_markers_and_aborted_records(env, schema, compression):
    topic = env.topic(schema=schema, config={"compression.type": compression})
    producer, written, committed, offset = RawProducer(env, topic), {}, {}, 0
    for is_commit in (False, True, True, False, False, True, False):
        values = {at: json.dumps({"n": at}, separators=(",", ":")).encode() for at in (offset, offset + 1)}
        assert producer.write(*values.values()) == 0
        assert read(producer.leader, topic, READ_COMMITTED) == committed
        producer.end(is_commit)
        written, committed, offset = written | values, committed | (values if is_commit else {}), offset + 3

    for options in ({}, {"partition_max_bytes": 1}):
        assert read(producer.leader, topic, READ_UNCOMMITTED, **options) == written
        assert read(producer.leader, topic, READ_COMMITTED, **options) == committed


@pytest.mark.slow
@pytest.mark.parametrize(("level", "expected"), [("read_committed", [0]), ("read_uncommitted", [0, 2])])
def test_kafka_python_reaches_the_end_behind_an_aborted_transaction(env, level, expected):
    producer = RawProducer(env, topic := env.topic())
    for is_commit in (True, False):
        assert producer.write(b"a") == 0
        producer.end(is_commit)
    partition, offsets = kafka.TopicPartition(topic, 0), []
    settings = {"isolation_level": level, "auto_offset_reset": "earliest", "fetch_max_wait_ms": 50}
    with closing(kafka.KafkaConsumer(bootstrap_servers=env.servers, **settings)) as consumer:
        consumer.assign([partition])

        def is_at_the_end():
            offsets.extend(record.offset for record in consumer.poll(50).get(partition, ()))
            return consumer.position(partition) == 4

        wait_until(is_at_the_end, TIMEOUT, "the end of the partition")
    assert offsets == expected


def test_consumers_at_the_end_share_no_records_between_isolation_levels(env):
    first, second = RawProducer(env, topic := env.topic()), RawProducer(env, topic)
    assert first.write(b"committed") == 0
    assert read(first.leader, topic, READ_UNCOMMITTED) == {0: b"committed"}  # The leader now keeps its writes.
    assert second.write(b"aborted") == 0
    first.end(is_commit=True)
    assert read(first.leader, topic, READ_UNCOMMITTED) == {0: b"committed", 1: b"aborted"}
    assert read(first.leader, topic, READ_COMMITTED) == {0: b"committed"}
    second.end(is_commit=False)
    assert read(first.leader, topic, READ_COMMITTED) == {0: b"committed"}
    assert not parse_records(fetch(first.leader, topic, 1, READ_COMMITTED)["records"])


def test_waiting_fetch_of_a_session_responds_when_the_transaction_commits(env):
    producer = RawProducer(env, topic := env.topic())
    assert producer.write(b"a") == 0
    connection, options = env.connect_to_leader(topic), {"isolation_level": READ_COMMITTED, "min_bytes": 1}
    opened = connection.call(apis.FETCH, fetch_request(topic, 0) | options | {"session_epoch": 0}, FETCH_VERSION)
    entry = opened["responses"][0]["partitions"][0]
    assert (entry["high_watermark"], entry["last_stable_offset"], entry["records"]) == (1, 0, b"")

    request = options | {"session_id": opened["session_id"], "session_epoch": 1, "max_wait": int(TIMEOUT * 1000)}
    sent = connection.send(apis.FETCH, request, FETCH_VERSION)
    producer.end(is_commit=True)
    entry = connection.receive(apis.FETCH, FETCH_VERSION, sent)["responses"][0]["partitions"][0]
    assert (entry["last_stable_offset"], entry["aborted_transactions"]) == (2, [])
    assert [record.value for record in parse_records(entry["records"])] == [b"a"]


def test_fetch_responds_in_the_middle_of_a_long_aborted_range(env, monkeypatch):
    producer = RawProducer(env, topic := env.topic())
    assert [producer.write(b"a") for _ in range(3)] == [0, 0, 0]
    producer.end(is_commit=False)
    monkeypatch.setattr(record_reader, "MAX_CONVERSION_S", 0)
    (batch,) = parse_batches(fetch(producer.leader, topic, 0, READ_COMMITTED, partition_max_bytes=1)["records"])
    assert (batch.is_control_batch, batch.next_offset) == (True, 1)


# Operators


def test_operator_finds_a_transaction_and_aborts_it_in_all_partitions(env):
    producer = RawProducer(env, topic := env.topic(2))
    assert producer.write(b"a", b"b") == producer.write(b"c", partition=1) == 0
    described = producer.leader.call(apis.DESCRIBE_PRODUCERS, {"topics": [{"name": topic, "partition_indexes": [0]}]})
    (active,) = described["topics"][0]["partitions"][0]["active_producers"]
    assert active.items() >= {**producer.identity, "last_sequence": 1, "current_txn_start_offset": 0}.items()
    filters = {"producer_id_filters": [active["producer_id"]], "state_filters": ["Ongoing"]}
    (listed,) = producer.coordinator.call(apis.LIST_TRANSACTIONS, filters)["transaction_states"]
    assert listed["transactional_id"] == producer.name
    assert producer.describe()["topics"] == [{"topic": topic, "partitions": [0, 1]}]

    assert producer.write_marker(is_commit=True) == errors.ProtocolError.code
    assert producer.write_marker(producer_epoch=9) == errors.ProducerFenced.code
    assert producer.write_marker() == 0
    assert producer.coordinator.call(apis.END_TXN, producer.request(committed=True))["error_code"]
    producer.wait_until_ended()
    assert read(producer.leader, topic, READ_COMMITTED) == {}
    assert end_offset(env.connect_to_leader(topic, 1), topic, READ_COMMITTED, partition=1) == 2
    assert producer.write_marker() == errors.InvalidTransactionState.code


def test_operator_aborts_a_transaction_that_no_coordinator_knows(env, monkeypatch):
    producer = RawProducer(env, topic := env.topic())
    with monkeypatch.context() as patch:  # The coordinator confirms the write without storing its partition.
        patch.setattr(TransactionCoordinatorShard, "_add", lambda *_: AddToTransactionResponse(1))
        assert producer.write(b"a") == 0
    assert end_offset(producer.leader, topic, READ_COMMITTED) == 0
    assert producer.write_marker() == 0
    assert end_offset(producer.leader, topic, READ_COMMITTED) == 2
    assert read(producer.leader, topic, READ_COMMITTED) == {}


# Power failures


@pytest.mark.slow
def test_commits_of_librdkafka_survive_a_power_failure(start_cluster):
    env = start_cluster(config={"offsets.topic.num.partitions": 1})
    topic, consumer = env.topic(2), env.kafka_consumer(group_id="group")
    producer = env.kafka_producer(transactional_id="billing")
    producer.init_transactions(TIMEOUT)
    producer.begin_transaction()
    producer.produce(topic, b"a", partition=0)
    position = [confluent_kafka.TopicPartition(topic, 0, 1)]
    producer.send_offsets_to_transaction(position, consumer.consumer_group_metadata(), TIMEOUT)
    producer.commit_transaction(TIMEOUT)
    consumer.commit(offsets=[confluent_kafka.TopicPartition(topic, 1, 2)], asynchronous=False)

    with closing(restart(env)) as restarted:
        wait_until(lambda: not restarted.admin.list_transactions())
        assert [message.value for message in restarted.read(topic)] == [b"a"]
        assert [offset.committed for offset in restarted.admin.describe_group("group").offsets] == [1, 2]


@pytest.mark.slow
def test_librdkafka_finds_the_new_coordinator_of_its_group_after_the_old_one_has_left_the_metadata(
    start_cluster, monkeypatch
):
    """The producer is idle for longer than a failed node stays listed. Only a closed connection wakes it then."""
    monkeypatch.setattr(metadata_apis, "FAILED_NODE_LISTED_S", 0)
    monkeypatch.setattr(server, "STALLED_TRANSACTION_S", 0.2)
    env = start_cluster(brokers=3, config={"offsets.topic.num.partitions": 3})
    topic, connection = env.topic(), env.connect()

    def coordinator_of(key, key_type):
        return connection.call(apis.FIND_COORDINATOR, {"key": key, "key_type": key_type}, 3)["node_id"]

    wait_until(lambda: min(coordinator_of("writer", 1), coordinator_of("group", 0)) >= 0, TIMEOUT, "the coordinators")
    groups = (f"group-{number}" for number in range(100))
    group = next(name for name in groups if coordinator_of(name, 0) not in (-1, coordinator_of("writer", 1)))
    failing, metadata = coordinator_of(group, 0), env.kafka_consumer(group_id=group).consumer_group_metadata()
    # With a connection to every node, no later connection can wake the producer by chance.
    producer = env.kafka_producer(transactional_id="writer", enable_sparse_connections=False)
    producer.init_transactions(TIMEOUT)

    def commit(offset):
        producer.begin_transaction()
        producer.send_offsets_to_transaction([confluent_kafka.TopicPartition(topic, 0, offset)], metadata, TIMEOUT)
        producer.commit_transaction(TIMEOUT)

    commit(1)
    env.cluster.stop_replica(failing)
    wait_until(lambda: coordinator_of(group, 0) not in (-1, failing), TIMEOUT, "the new coordinator")
    wait_until(lambda: failing not in producer.list_topics(timeout=TIMEOUT).brokers, TIMEOUT, "the node to disappear")
    committing = threading.Thread(target=commit, args=(2,), daemon=True)  # The call ignores its timeout if it hangs.
    committing.start()
    committing.join(TIMEOUT)
    wait_until(lambda: [entry.committed for entry in env.admin.describe_group(group).offsets] == [2], TIMEOUT)
