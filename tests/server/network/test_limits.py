"""No single request can occupy a server, and the real clients stay within the limits that ensure this."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pyarrow as pa
import pytest
from msgspec import inspect

from rayqueue import AdminClient, Consumer, NewTopic, Producer, TopicPartition, errors
from rayqueue.common.format.batch_header import COMPRESSION_CODES
from rayqueue.common.protocol import controller, groups, replica, tunnels
from rayqueue.common.protocol.api import MAX_LONG_LIST, MAX_SHORT_LIST, Api
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.replica import FETCH, PING, FetchPartition, FetchRequest
from rayqueue.server.network.scheduler import ITEMS_PER_STEP, ROUND_S
from rayqueue.server.replication import log_validator
from rayqueue.server.replication.context import READ_THREADS, VALIDATION_THREADS
from rayqueue.server.replication.fetch_session import MAX_SUBSCRIPTIONS_PER_PARTITION
from rayqueue.server.replication.log_validator import LogValidator
from rayqueue.server.replication.partition import Partition
from rayqueue.server.replication.replica_manager import BATCHES_PER_STEP, BATCHES_PER_WRITE
from rayqueue.testing import InProcessCluster, wait_until
from tests.server.network.client import (
    TIMEOUT_S,
    Batch,
    Reader,
    WireClient,
    batch_of,
    compress,
    error_of,
    produce,
    receive_results,
    records,
    send,
)
from tests.support.env import unique_name
from tests.support.raw_connection import call

CLIENT_APIS = [
    api
    for module in (controller, groups, replica, tunnels)
    for api in vars(module).values()
    if isinstance(api, Api) and not api.members_only
]


def unbounded_fields(kind: inspect.Type, name: str) -> set[str]:
    if isinstance(kind, inspect.StructType):
        children = [(field.type, f"{kind.cls.__name__}.{field.name}") for field in kind.fields]
    else:
        single = [getattr(kind, part) for part in ("item_type", "key_type", "value_type") if hasattr(kind, part)]
        children = [(child, name) for child in (*single, *getattr(kind, "types", ()), *getattr(kind, "item_types", ()))]
    own = {name} if getattr(kind, "max_length", 0) is None else set()
    return own.union(*(unbounded_fields(*child) for child in children))


def test_every_list_and_string_in_a_client_request_has_a_limit():
    found = set().union(*(unbounded_fields(inspect.type_info(api.request), api.name) for api in CLIENT_APIS))
    # The handlers of these fields check the size first.
    schema_changes = {"AddField.field", "RenameField.name", "ReorderFields.names", "WidenField.field"}
    assert found == {"TopicSpec.schema", "CommittedOffset.metadata", *schema_changes}


@pytest.mark.slow
def test_fetch_with_too_many_subscriptions_is_rejected(wire: WireClient, topic: TopicInfo):
    request = FetchRequest([FetchPartition(1, b"", 0, 0, 0, False)] * (MAX_LONG_LIST + 1), [], 0)
    with pytest.raises(errors.ProtocolError):
        wire.connect(topic).call(FETCH, request, TIMEOUT_S)


@pytest.mark.slow
def test_large_fetch_is_applied_in_steps_and_before_later_requests(wire: WireClient, topic: TopicInfo):
    produce(wire.connect(topic), batch_of(topic, [b"a"]))
    count, reader = 300 * ITEMS_PER_STEP, Reader(wire.connect(topic))
    unknown = [FetchPartition(number, b"", 0, 0, -1, False) for number in range(2, count + 2)]
    reader.connection.send(FETCH, FetchRequest([*unknown, FetchPartition(1, topic.topic_id, 0, 0, -1, False)], [], 999))
    reader.connection.send(FETCH, FetchRequest([], [], 0))
    ids: list[int] = []
    while PING not in ids or not reader.values:
        parts = reader.receive()
        assert len(parts) < count
        ids += [part.subscription for part in parts if part.subscription != 1]
    assert ids == [*range(2, count + 2), PING]


def test_large_fetch_with_negative_credit_closes_only_its_connection(wire: WireClient, topic: TopicInfo):
    with pytest.raises(errors.ProtocolError):
        wire.connect(topic).call(FETCH, FetchRequest([], list(range(2 * ITEMS_PER_STEP)), -1), TIMEOUT_S)
    assert not produce(wire.connect(topic), batch_of(topic, [b"a"])).error


def test_connection_cannot_subscribe_to_one_partition_many_times(wire: WireClient, topic: TopicInfo):
    count, reader = MAX_SUBSCRIPTIONS_PER_PARTITION + 1, Reader(wire.connect(topic))
    wanted = [FetchPartition(number, topic.topic_id, 0, 0, -1, False) for number in range(1, count + 1)]
    reader.connection.send(FETCH, FetchRequest(wanted, [], 0))
    assert {part.subscription: error_of(part) for part in reader.receive() if part.error} == {
        count: errors.ProtocolError
    }
    reader.connection.send(FETCH, FetchRequest(wanted[-1:], [1], 0))
    assert [(part.subscription, part.error) for part in reader.receive()] == [(count, 0)]


def test_request_with_many_batches_takes_turns_and_is_not_overtaken(wire: WireClient, topic: TopicInfo, monkeypatch):
    validate, write_pending, events = LogValidator.validate, Partition.write_pending, []

    def validate_slowly(*arguments: object) -> object:
        events.append("v")
        time.sleep(ROUND_S / BATCHES_PER_STEP)  # Each step then uses a whole round of the scheduler.
        return validate(*arguments)

    monkeypatch.setattr(LogValidator, "validate", validate_slowly)
    monkeypatch.setattr(Partition, "write_pending", lambda partition: events.append("w") or write_pending(partition))
    connection, count = wire.connect(topic), 2 * BATCHES_PER_WRITE + 1
    send(connection, [batch_of(topic, [b"a"])] * count)
    send(connection, [batch_of(topic, [b"b"])])
    assert [result.base_offset for _ in range(2) for result in receive_results(connection)] == list(range(count + 1))
    assert max(map(len, "".join(events).split("w"))) <= BATCHES_PER_WRITE + BATCHES_PER_STEP


@pytest.mark.slow
def test_client_with_too_many_producers_does_not_lock_out_other_clients(tmp_path):
    with (
        InProcessCluster(tmp_path, config={"max.producers.per.partition": 100}) as cluster,
        closing(WireClient(cluster)) as wire,
    ):
        topic = wire.create("t")
        connection = wire.connect(topic)
        send(connection, [batch_of(topic, [b"a"], producer=(number, 0, 0)) for number in range(100)])
        assert [error_of(one) for one in receive_results(connection)] == [None] * 50 + [errors.TooManyProducers] * 50
        assert produce(connection, batch_of(topic, [b"a"], producer=(0, 0, 0))).base_offset == 0
        assert produce(connection, batch_of(topic, [b"a"])).base_offset == 50
        assert produce(wire.connect(topic), batch_of(topic, [b"a"], producer=(100, 0, 0))).base_offset == 51
        with AdminClient(cluster.bootstrap_servers) as admin:
            assert [(one.error, one.count) for one in admin.describe_health().rejections] == [("TooManyProducers", 50)]


@pytest.mark.slow
def test_offset_fetch_does_not_repeat_a_partition(cluster: InProcessCluster, wire: WireClient, topic: TopicInfo):
    group, first, second = unique_name("g"), TopicPartition(topic.name, 0), TopicPartition(topic.name, 1)
    with Consumer(bootstrap_servers=cluster.bootstrap_servers, group_id=group) as consumer:
        consumer.commit(
            offsets=[TopicPartition(topic.name, 0, 5), TopicPartition(topic.name, 1, 6)], asynchronous=False
        )
        assert [one.offset for one in consumer.committed([first, first, second])] == [5, 5, 6]
    find = groups.FindGroupCoordinatorRequest(group)
    address = wire.client.run(wire.client.metadata.call_broker(groups.FIND_GROUP_COORDINATOR, find))
    request = groups.OffsetFetchRequest(group, [groups.GroupPartition(topic.topic_id, 0)] * 1000)
    assert len(call(address.host, address.port, groups.OFFSET_FETCH, request).offsets) == 1


def test_reassignment_checks_each_partition_only_once(wire: WireClient, topic: TopicInfo):
    changes = [controller.Reassignment(topic.topic_id, 0, replicas) for replicas in ([99], [0])]
    response = wire.call_coordinator(controller.REASSIGN_PARTITIONS, controller.ReassignPartitionsRequest(changes))
    assert [result.error for result in response.results] == [errors.InvalidReplicaAssignment.code] * 2


# Decompression


def compressed(topic: TopicInfo, values: list[bytes], **fields: int) -> Batch:
    fields.setdefault("attributes", COMPRESSION_CODES["zstd"])
    return Batch(topic.topic_id, compress(records(values), "zstd"), len(values), **fields)


@contextmanager
def occupied(cluster: InProcessCluster, pool: str, threads: int) -> Iterator[None]:
    """Blocks threads of a pool in every replica actor."""
    release = threading.Event()
    for actor in cluster._replicas.values():
        for _ in range(threads):
            getattr(actor.manager.context, pool).submit(release.wait)
    try:
        yield
    finally:
        release.set()


def test_validation_does_not_wait_for_reads(cluster: InProcessCluster, wire: WireClient, topic: TopicInfo):
    with occupied(cluster, "read_pool", READ_THREADS):
        assert not produce(wire.connect(topic), compressed(topic, [b"a"])).error


def test_batches_of_different_requests_are_validated_alternately(cluster, wire, topic: TopicInfo, monkeypatch):
    validate, order = LogValidator.validate, []

    def record_order(validator: LogValidator, batch: replica.ProduceBatch, *args: object, **options: bool) -> object:
        order.append(batch.record_count)
        return validate(validator, batch, *args, **options)

    monkeypatch.setattr(LogValidator, "validate", record_order)
    connection = wire.connect(topic)
    partitions = [one for actor in cluster._replicas.values() for one in actor.manager.partitions.values()]
    with occupied(cluster, "validation_pool", VALIDATION_THREADS - 1):
        with occupied(cluster, "validation_pool", 1):
            send(connection, [compressed(topic, [b"a"])] * 10)
            send(connection, [compressed(topic, [b"a", b"b"])])
            wait_until(lambda: sum(len(partition.pending) for partition in partitions) == 11, TIMEOUT_S)
        offsets = [result.base_offset for _ in range(2) for result in receive_results(connection)]
    assert order.index(2) < 10
    assert offsets == list(range(11))


@pytest.mark.parametrize("is_valid", [True, False])
def test_request_can_decompress_only_a_limited_size(wire: WireClient, topic: TopicInfo, is_valid: bool):
    bomb = compressed(topic, [bytes(1_000_000)] * 8)
    bomb.record_count += not is_valid
    connection = wire.connect(topic)
    send(connection, [*[bomb] * 20, batch_of(topic, [b"a"])])
    expected = [None if is_valid else errors.ProtocolError] * 8 + [errors.RecordTooLarge] * 12 + [None]
    assert [error_of(result) for result in receive_results(connection)] == expected


def test_batch_that_conceals_its_compression_is_not_decompressed(wire: WireClient, topic: TopicInfo, monkeypatch):
    decode, decoded = log_validator._decode, []
    monkeypatch.setattr(log_validator, "_decode", lambda *args: decoded.append(args) or decode(*args))
    assert (
        error_of(produce(wire.connect(topic), compressed(topic, [bytes(1000)], attributes=0))) is errors.ProtocolError
    )
    assert not decoded


# The real clients


@pytest.mark.slow
def test_clients_split_their_requests_for_many_partitions(tmp_path):
    count = MAX_SHORT_LIST + 50
    config = {"num.replica.actors": 1, "broker.session.timeout.ms": 10_000}
    with InProcessCluster(tmp_path, config=config) as cluster:
        with AdminClient(cluster.bootstrap_servers) as admin:
            admin.create_topic("t", partitions=count)
            resets = admin.reset_group_offsets("g", "latest", dry_run=True, topics=["t"])
            assert [reset.after for reset in resets] == [0] * count
        with Producer(bootstrap_servers=cluster.bootstrap_servers) as producer:
            producer.produce("t", b"a", partition=count - 1).result(TIMEOUT_S)
        with Consumer(bootstrap_servers=cluster.bootstrap_servers, auto_offset_reset="earliest") as consumer:
            consumer.assign([TopicPartition("t", number) for number in range(count)])
            assert consumer.poll(TIMEOUT_S).value == b"a"


def test_large_changes_of_the_metadata_are_split_and_applied_in_steps(cluster: InProcessCluster, monkeypatch):
    for module in ("rayqueue.client.admin.topics", "rayqueue.server.controller.topics"):
        monkeypatch.setattr(f"{module}.MAX_CHANGED_PARTITIONS", 10)
    monkeypatch.setattr("rayqueue.server.replication.replica_manager.PARTITIONS_PER_METADATA_STEP", 1)
    names = [unique_name("t") for _ in range(3)]

    def hosted() -> int:
        partitions = list(cluster._replicas[0, 0].manager.partitions.values())
        return sum(partition.topic.name in names and partition.log is not None for partition in partitions)

    with AdminClient(cluster.bootstrap_servers) as admin:
        admin.create_topics([NewTopic(name, partitions=7) for name in names])
        assert hosted() == 21
        admin.delete_topic(names[0])
        assert hosted() == 14


@pytest.mark.slow
def test_admin_client_splits_topics_with_large_schemas(cluster: InProcessCluster):
    schema = pa.schema([(f"{number:0200}", pa.int8()) for number in range(600)])
    names = [unique_name("t") for _ in range(3)]
    with AdminClient(cluster.bootstrap_servers) as admin:
        admin.create_topics([NewTopic(name, schema=schema) for name in names])
        assert set(names) <= set(admin.list_topics())


@pytest.mark.slow
def test_producer_splits_highly_compressed_batches_over_requests(cluster, wire: WireClient, monkeypatch):
    for module in ("rayqueue.client.producer.sender", "rayqueue.server.replication.replica_manager"):
        monkeypatch.setattr(f"{module}.MAX_DECOMPRESSED_REQUEST_BYTES", 10_000)
    topic, value = wire.create(unique_name("t"), partitions=100), bytes(1000)
    settings = {"compression_type": "zstd", "linger_ms": 5000, "batch_size": 4 << 20}
    with Producer(bootstrap_servers=cluster.bootstrap_servers, **settings) as producer:
        futures = [producer.produce(topic.name, value, partition=number % 100) for number in range(200)]
        assert producer.flush(TIMEOUT_S) == 0
        for future in futures:
            future.result(TIMEOUT_S)
