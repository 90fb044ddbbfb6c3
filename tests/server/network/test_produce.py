"""The leader rejects invalid and forbidden requests, and keeps serving other clients."""

from __future__ import annotations

import os
import threading
from contextlib import closing
from functools import partial

import msgspec
import pyarrow as pa
import pytest

from rayqueue import AdminClient, Consumer, errors
from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import COMPRESSION_CODES
from rayqueue.common.protocol.api import encode
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.replica import (
    GROUP_PRODUCER_BASE,
    PRODUCE,
    REPLICATE,
    FollowerIdentity,
    ProduceRequest,
    ReplicateRequest,
)
from rayqueue.server.storage.data_files import MEMBER_TOKEN_FILE, read_token
from rayqueue.testing import InProcessCluster, wait_until
from tests.server.network.client import (
    TIME,
    TIMEOUT_S,
    Batch,
    WireClient,
    batch_of,
    compress,
    crc_of,
    error_of,
    produce,
    random_values,
    receive_results,
    records,
    send,
)
from tests.support.raw_connection import RawConnection


@pytest.mark.slow
@pytest.mark.parametrize("delete_first", [False, True])
def test_repeated_batch_is_deduplicated_after_a_restart(cluster, wire: WireClient, topic: TopicInfo, delete_first):
    batch = batch_of(topic, [b"a", b"b"], producer=(11, 0, 0))
    assert produce(wire.connect(topic), batch).base_offset == 0
    if delete_first:
        with AdminClient(cluster.bootstrap_servers) as admin:
            admin.delete_records({(topic.name, 0): 2})
    cluster.stop_replica(0)
    cluster.start_replica(0)
    connection = wire.connect(topic)
    assert produce(connection, batch).base_offset == 0
    assert error_of(produce(connection, batch_of(topic, [b"d"], producer=(11, 0, 3)))) is errors.OutOfOrderSequence
    assert produce(connection, batch_of(topic, [b"c"], producer=(11, 0, 2))).base_offset == 2


def test_newer_producer_epoch_fences_new_batches_but_not_retries(wire: WireClient, topic: TopicInfo):
    connection, old = wire.connect(topic), batch_of(topic, [b"a"], producer=(11, 0, 0))
    assert produce(connection, old).base_offset == 0
    assert produce(connection, batch_of(topic, [b"b"], producer=(11, 1, 0))).base_offset == 1
    assert produce(connection, old).base_offset == 0
    assert error_of(produce(connection, batch_of(topic, [b"c"], producer=(11, 0, 1)))) is errors.ProducerFenced


def invalid_batches(topic: TopicInfo) -> dict[str, tuple[Batch, type[errors.RayQueueError]]]:
    batch = partial(Batch, topic.topic_id)
    valid = records([b"x" * 50]).serialize()
    flipped = bytearray(valid.to_pybytes())
    flipped[-70] ^= 0x10
    bomb = compress(records([bytes(1_000_000)] * 20), "zstd")
    columns = [*records([b"x"]).columns[:3], pa.nulls(1, records([b"x"]).schema.field(3).type)]
    without_timestamp = pa.RecordBatch.from_arrays(columns, names=list("abcd")).serialize()
    future = TIME + 10 * 365 * 86_400_000
    return {
        "flipped bit": (batch(pa.py_buffer(bytes(flipped)), crc=crc_of(valid)), errors.CorruptRecord),
        "truncated": (batch(valid.slice(0, valid.size - 8)), errors.CorruptRecord),
        "not Arrow": (batch(pa.py_buffer(os.urandom(500))), errors.CorruptRecord),
        "empty": (batch(pa.py_buffer(b"")), errors.CorruptRecord),
        "schema message": (batch(records([b"x"]).schema.serialize()), errors.CorruptRecord),
        "other columns": (batch(pa.record_batch({"a": pa.array([1.5])}).serialize()), errors.SchemaMismatch),
        "null timestamp": (batch(without_timestamp), errors.SchemaMismatch),
        "wrong count": (batch(valid, 2), errors.ProtocolError),
        "wrong time": (batch(valid, time=TIME + 1), errors.ProtocolError),
        "time before 1684": (batch(records([b"x"], -(10**13)).serialize(), time=-(10**13)), errors.InvalidTimestamp),
        "time in ns": (batch(records([b"x"], 10**18).serialize(), time=10**18), errors.InvalidTimestamp),
        "time in ten years": (batch(records([b"x"], future).serialize(), time=future), errors.InvalidTimestamp),
        "wrong compression": (batch(valid, attributes=3), errors.ProtocolError),
        "control batch": (batch(valid, attributes=32), errors.ProtocolError),
        "no sequence": (batch(valid, producer=(4, -1, -1)), errors.ProtocolError),
        "no rows": (batch(records([]).serialize(), 0), errors.ProtocolError),
        "too large": (batch(records([b"x" * (1 << 20) + b"y"]).serialize()), errors.RecordTooLarge),
        "decompression bomb": (batch(bomb, 20, attributes=COMPRESSION_CODES["zstd"]), errors.RecordTooLarge),
        "unknown partition": (batch(valid, partition=7), errors.UnknownTopicOrPartition),
        "unknown topic": (Batch(b"?" * 16, valid), errors.UnknownTopicOrPartition),
        "newer epoch": (batch(valid, leader_epoch=99), errors.NotLeaderOrFollower),
    }


def test_invalid_batches_are_rejected_with_typed_errors(wire: WireClient, topic: TopicInfo):
    connection, cases = wire.connect(topic), invalid_batches(topic)
    results = {name: produce(connection, batch) for name, (batch, _) in cases.items()}
    assert {name: error_of(result) for name, result in results.items()} == {name: cases[name][1] for name in cases}
    assert all(result.message and result.base_offset == -1 for result in results.values())
    assert produce(connection, batch_of(topic, [b"valid"])).base_offset == 0


def test_each_batch_of_a_request_has_its_own_result(wire: WireClient, topic: TopicInfo):
    connection = wire.connect(topic)
    send(connection, [batch_of(topic, [b"x"], partition=partition) for partition in (0, 1, 7, 0)])
    assert [(result.base_offset, error_of(result)) for result in receive_results(connection)] == [
        (0, None),
        (0, None),
        (-1, errors.UnknownTopicOrPartition),
        (1, None),
    ]


@pytest.mark.slow
def test_small_batches_do_not_overtake_one_that_is_validated_on_another_thread(wire: WireClient, topic: TopicInfo):
    connection, large = wire.connect(topic), batch_of(topic, random_values(30_000))
    for _ in range(5):
        send(connection, [large])
        send(connection, [batch_of(topic, [b"not acknowledged"])], acks=0)
        send(connection, [batch_of(topic, [b"small"])])
    offsets = [receive_results(connection)[0].base_offset for _ in range(10)]
    assert offsets == [30_002 * cycle + position for cycle in range(5) for position in (0, 30_001)]


@pytest.mark.parametrize(
    ("message", "buffers"),
    [
        (b"\xff garbage", [b"x"]),
        (encode(ProduceRequest(-1, 1000, [])), []),
        (encode(ProduceRequest(5, 1000, [])), [b"x"]),
        (encode({"not": "a request"}), [b"x"]),
    ],
)
def test_malformed_request_closes_only_its_connection(wire: WireClient, topic: TopicInfo, message, buffers):
    connection = wire.connect(topic)
    connection.send(PRODUCE, msgspec.Raw(message), buffers)
    with pytest.raises(errors.ProtocolError):
        connection.receive()
    assert produce(wire.connect(topic), batch_of(topic, [b"valid"])).base_offset == 0


@pytest.mark.slow
def test_oversized_request_closes_its_connection(wire: WireClient, topic: TopicInfo):
    with pytest.raises(errors.ProtocolError, match=r"socket\.request\.max\.bytes"):
        produce(wire.connect(topic), batch_of(topic, [bytes(9 << 20)]))


@pytest.mark.slow
def test_producer_that_reads_no_responses_blocks_no_other_producer(wire: WireClient, topic: TopicInfo):
    flooding, batch = wire.connect(topic), batch_of(topic, random_values(800))

    def flood() -> None:
        with pytest.raises(errors.BrokerNotAvailable):
            while True:
                send(flooding, [batch])

    thread = threading.Thread(target=flood)
    thread.start()
    connection = wire.connect(topic, 1)
    with closing(flooding):
        for number in range(50):
            assert produce(connection, batch_of(topic, [b"x"], partition=1)).base_offset == number
    thread.join(TIMEOUT_S)
    assert not thread.is_alive()


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "buffers"), [(1, 0), (0, 1), (1, 2), (100_000, 0)])
def test_batch_with_surplus_nodes_or_buffers_is_rejected(wire: WireClient, topic: TopicInfo, nodes, buffers):
    message = ipc.split_message(records([b"x"]).serialize())
    padded = msgspec.structs.replace(
        message, nodes=message.nodes + bytes(16 * nodes), buffers=message.buffers + bytes(16 * buffers)
    )
    data = (b"0" * ipc.VALUE_DIGITS).join(ipc.metadata_template(padded)) + message.body.to_pybytes()
    assert error_of(produce(wire.connect(topic), Batch(topic.topic_id, pa.py_buffer(data)))) is errors.SchemaMismatch


def test_client_cannot_act_as_a_follower(wire: WireClient, topic: TopicInfo):
    with pytest.raises(errors.AuthenticationError):
        request = ReplicateRequest([], [], [], 0, FollowerIdentity(1, "forged", 1))
        wire.connect(topic).call(REPLICATE, request, TIMEOUT_S)


@pytest.mark.slow
def test_client_cannot_write_to_the_offsets_topic(cluster: InProcessCluster, wire: WireClient, topic: TopicInfo):
    with Consumer(bootstrap_servers=cluster.bootstrap_servers, group_id="group") as consumer:
        consumer.committed([(topic.name, 0)])
    offsets = wire.client.topic("__consumer_offsets", refresh=True)
    forged = batch_of(
        offsets, [b"x"], producer=(GROUP_PRODUCER_BASE + 99, 0, 0), leader_epoch=offsets.partitions[0].leader_epoch
    )
    assert error_of(produce(wire.connect(offsets), forged)) is errors.InvalidTopic


def test_coordinator_is_fenced_by_the_leader_epoch_whatever_its_producer_id(
    cluster: InProcessCluster, wire: WireClient, topic: TopicInfo
):
    with Consumer(bootstrap_servers=cluster.bootstrap_servers, group_id="group") as consumer:
        consumer.committed([(topic.name, 0)])
    offsets = wire.client.topic("__consumer_offsets", refresh=True)
    leader, token = offsets.partitions[0], read_token(cluster.data_dir / MEMBER_TOKEN_FILE)
    rows = records([b"x"])
    keyed = pa.record_batch([pa.array([b"key"]), *rows.columns[1:]], schema=rows.schema)
    stale = Batch(offsets.topic_id, keyed.serialize(), producer=(7, 0, 0), leader_epoch=leader.leader_epoch - 1)
    with closing(RawConnection(leader.host, leader.port, token)) as member:
        assert error_of(produce(member, stale)) is errors.FencedLeaderEpoch


def test_producer_id_of_a_coordinator_does_not_make_a_client_one(wire: WireClient, topic: TopicInfo):
    stale_epoch = topic.partitions[0].leader_epoch - 1
    batch = batch_of(topic, [b"x"], producer=(GROUP_PRODUCER_BASE, 0, 0), leader_epoch=stale_epoch)
    assert error_of(produce(wire.connect(topic), batch)) is None


def test_client_cannot_delete_records_of_the_offsets_topic(cluster: InProcessCluster, topic: TopicInfo):
    with Consumer(bootstrap_servers=cluster.bootstrap_servers, group_id="group") as consumer:
        consumer.committed([(topic.name, 0)])
    with AdminClient(cluster.bootstrap_servers) as admin:
        with pytest.raises(errors.InvalidTopic):
            admin.delete_records({("__consumer_offsets", 0): -1})
        for change in ({"cleanup.policy": "delete"}, {"retention_ms": 1}, {"max.message.bytes": None}):
            with pytest.raises(errors.InvalidTopic):
                admin.alter_topic_config("__consumer_offsets", change)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("socket_timeout_ms", "request_timeout_ms", "error"),
    [(600_000, 100, errors.RequestTimeout), (100, 600_000, errors.NotEnoughReplicasAfterAppend)],
)
def test_write_that_cannot_be_committed_fails_with_a_retriable_error(
    tmp_path, socket_timeout_ms, request_timeout_ms, error
):
    config = {"replica.lag.time.max.ms": 600_000, "replica.socket.timeout.ms": socket_timeout_ms}
    with InProcessCluster(tmp_path, brokers=2, config=config) as cluster, closing(WireClient(cluster)) as wire:
        topic = wire.create("topic", min_insync_replicas="2")
        connection, batch = wire.connect(topic), batch_of(topic, [b"x"], producer=(11, 0, 0))
        with cluster.cut_broker_link(0, 1):
            assert error_of(produce(connection, batch, timeout_ms=request_timeout_ms)) is error
        assert error.retriable
        wait_until(lambda: produce(connection, batch).base_offset == 0)
        assert produce(connection, batch_of(topic, [b"y"]), acks=1).base_offset == 1
