"""The fast path for Produce gives the results of the general path, and declines what it does not cover."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from rayqueue import errors
from rayqueue.common.format import codec
from rayqueue.common.format.codec.types import KAFKA_CODECS
from rayqueue.common.protocol.kafka import apis
from rayqueue.server.kafka.produce import MAX_INLINE_REQUEST_BYTES, ProduceApi
from rayqueue.testing import wait_until
from tests.server.kafka.produce_twins import NOW_MS, TwinServers, check_decoding, produce_frame
from tests.server.kafka.support import PRODUCE_VERSION, build_batch, compress_batch, produce_request, replace_payload
from tests.support.env import TIMEOUT

pytestmark = pytest.mark.skipif(codec.NAME != "compiled", reason="The fast path needs the extension.")

VERSIONS = range(apis.PRODUCE.min_version, apis.PRODUCE.max_version + 1)


def batch(*values: bytes | None, **options) -> bytes:
    return build_batch(values or [b'{"id":1}'], **{"key": b"k", "timestamp": NOW_MS, **options})


@pytest.fixture(scope="module")
def twins() -> Iterator[TwinServers]:
    with closing(TwinServers()) as servers:
        yield servers


@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("acks", [-1, 1])
def test_request_for_several_topics_and_partitions(twins, version, acks):
    with_headers = batch(b'{"text":"\\u00e9"}', None, headers=[("h", b"1"), ("é", None)])
    topics = [
        ("a", {2: batch(bytes(200), b""), 0: batch(timestamp=-1, key=None)}),
        ("b", {1: batch()}),
        ("c", {0: batch(timestamp=5)}),
        ("d", {0: batch(key=None), 1: with_headers}),
        ("a", {1: with_headers}),
    ]
    frame = produce_frame(version, topics, acks=acks)
    assert check_decoding(memoryview(frame))
    assert twins.compare([frame, frame]) == 2


@pytest.mark.parametrize("version", [3, 8, 13])
def test_duplicates_gaps_and_old_epochs_of_an_idempotent_producer(twins, version):
    producers = [(7, 1, 0), (7, 1, 1), (7, 1, 0), (7, 1, 5), (7, 1, 5), (7, 0, 2), (7, 2, 0), (8, 0, 3)]
    frames = [produce_frame(version, [("a", {0: batch(producer=producer), 1: batch()})]) for producer in producers]
    assert twins.compare(frames) == len(frames)


@pytest.mark.parametrize("codec_name", KAFKA_CODECS[1:])
def test_small_compressed_batches(twins, codec_name):
    tiny = compress_batch(batch(b'{"id":1}', b'{"text":"a"}'), codec_name)
    larger = compress_batch(batch(bytes(10_000)), codec_name)
    frame = produce_frame(
        PRODUCE_VERSION, [("a", {0: tiny, 1: larger}), ("d", {0: tiny}), ("f", {0: batch(), 1: larger})]
    )
    assert check_decoding(memoryview(frame))
    assert twins.compare([frame]) == 1


def test_batches_for_one_partition_keep_the_columns_of_those_before_them(twins):
    with_headers = batch(headers=[("h", b"1")])
    frame = produce_frame(PRODUCE_VERSION, [("e", {2: data}) for data in (with_headers, batch(key=None), with_headers)])
    assert twins.compare([frame]) == 0


DECLINED_BATCHES = {
    "large compressed batch": ("a", 0, compress_batch(batch(bytes(100_000)), "zstd")),
    "invalid compressed batch": ("a", 0, replace_payload(batch(), attributes=KAFKA_CODECS.index("lz4"))),
    "unknown codec": ("a", 0, replace_payload(batch(), attributes=len(KAFKA_CODECS))),
    "compressed batch for a typed topic": ("d", 0, compress_batch(batch(*[b'{"id":1}'] * 1000), "lz4")),
    "unknown topic": ("z", 0, batch()),
    "unknown partition": ("a", 3, batch()),
    "wrong CRC": ("a", 0, batch()[:-1] + b"?"),
    "malformed records": ("a", 0, replace_payload(batch(), b"\xff" * 20)),
    "two batches": ("a", 0, batch() * 2),
    "no batch": ("a", 0, None),
    "transactional": ("a", 0, batch(producer=(7, 0, 0), transactional=True)),
    "control batch": ("a", 0, replace_payload(batch(), attributes=0x20)),
    "no epoch": ("a", 0, batch(producer=(7, -1, 0))),
    "future timestamp": ("a", 0, batch(timestamp=2 * NOW_MS)),
    "old timestamp": ("g", 0, batch(timestamp=1)),
    "no key": ("b", 0, batch(key=None)),
    "large record": ("b", 0, batch(bytes(400))),
    "wrong schema": ("d", 0, batch(b'{"id":"text"}')),
    "rescued record": ("e", 0, batch(b'{"id":"text"}')),
    "large request": ("a", 0, batch(bytes(MAX_INLINE_REQUEST_BYTES))),
}


@pytest.mark.parametrize(("topic", "index", "data"), DECLINED_BATCHES.values(), ids=DECLINED_BATCHES)
def test_declined_request_has_changed_nothing_and_keeps_its_place(twins, topic, index, data):
    def frame(sequence: int, *others) -> bytes:
        return produce_frame(PRODUCE_VERSION, [("a", {1: batch(producer=(7, 0, sequence))}), *others])

    assert twins.compare([frame(0), frame(1, (topic, {index: data})), frame(2)]) == 2


@pytest.mark.parametrize("fields", [{"acks": 0}, {"acks": 2}, {"transactional_id": "t"}, {"topic_data": []}], ids=str)
def test_unusual_request_is_declined(fields):
    assert not check_decoding(memoryview(produce_frame(PRODUCE_VERSION, [("a", {0: batch()})], **fields)))


@pytest.mark.parametrize("version", [3, 9, 13])
def test_truncated_or_extended_frame_is_declined(version):
    frame = produce_frame(version, [("a", {0: batch()})])
    assert not any(check_decoding(memoryview(frame[:size])) for size in range(len(frame)))
    assert not check_decoding(memoryview(frame + b"\0"))


def test_read_only_topic_rejects_a_batch(start_cluster, tmp_path):
    env = start_cluster(config={"remote.storage.uri": tmp_path})
    original = env.topic(config={"remote.storage.enable": True, "remote.upload.interval.ms": 100})
    connection = env.connect_to_leader(original)
    assert connection.produce(original, batch(timestamp=-1))["error_code"] == 0
    wait_until(lambda: any(stored.size for stored in env.admin.list_stored_topics()), TIMEOUT, "the upload")
    env.admin.restore_topic("copy", env.admin.describe_topic(original).remote_uri, read_only=True)
    wait_until(lambda: env.partition("copy").end_offset == 1, TIMEOUT, "the leader")

    # The fast path does not receive the first request of a connection, so this one is reused.
    assert connection.produce("copy", batch(timestamp=-1))["error_code"] == errors.InvalidTopic.code
    assert env.partition("copy").end_offset == 1


@pytest.mark.slow
def test_response_waits_for_the_followers_and_for_earlier_responses(start_cluster, monkeypatch):
    env = start_cluster(
        brokers=2, config={"min.insync.replicas": 2, "replica.lag.time.max.ms": 600_000, "max.in.flight.requests": 2}
    )
    topic = env.topic()
    connection, (follower,) = env.connect_to_leader(topic), env.followers(topic)
    assert connection.produce(topic, batch(timestamp=-1))["base_offset"] == 0
    replica = env.cluster._replicas[env.leader(topic), 0]
    memory, (partition,) = replica.server.memory, replica.manager.partitions.values()
    monkeypatch.delattr(ProduceApi, "_accept")  # The general path would now close the connection.

    def send(acks: int, timeout_ms: int) -> int:
        body = produce_request(topic, batch(timestamp=-1), acks=acks) | {"timeout": timeout_ms}
        return connection.send(apis.PRODUCE, body, PRODUCE_VERSION)

    def receive(correlation_id: int) -> tuple[int, int]:
        (response,) = connection.receive(apis.PRODUCE, PRODUCE_VERSION, correlation_id)["responses"]
        (entry,) = response["partition_responses"]
        return entry["error_code"], entry["base_offset"]

    with env.cluster.cut_broker_link(env.leader(topic), follower):
        expiring, waiting, only_leader = send(-1, 1), send(-1, 600_000), send(1, 600_000)
        assert receive(expiring) == (errors.RequestTimeout.code, -1)
        wait_until(lambda: memory.held_bytes, TIMEOUT)
    assert [receive(waiting), receive(only_leader)] == [(0, 2), (0, 3)]
    wait_until(lambda: not memory.held_bytes, TIMEOUT)

    with env.cluster.cut_broker_link(env.leader(topic), follower):
        sent = [send(-1, 600_000) for _ in range(3)]
        wait_until(lambda: partition.log.end_offset >= 6, TIMEOUT)
        # The third request is not read while two are in flight.
        assert replica.call_on_loop(lambda: (partition.log.end_offset, len(partition.pending))) == (6, 0)
    assert [receive(correlation_id) for correlation_id in sent] == [(0, 4), (0, 5), (0, 6)]
    assert len(env.read(topic)) == 7
