"""Compares the fast path for Kafka's Produce with the general path, which defines the correct result.

Two clusters have the same topics with the same ids, and their clocks stand still. Only one of them has the fast path.
Both receive the same frames, and must then have sent the same bytes and have stored the same bytes.
"""

from __future__ import annotations

import itertools
import struct
import tempfile
import uuid
from contextlib import ExitStack, closing
from types import SimpleNamespace
from typing import Any
from unittest import mock

import msgspec
import pyarrow as pa

from rayqueue.actors import partition_replica
from rayqueue.client.admin import topics as admin_topics
from rayqueue.common.format import codec
from rayqueue.common.protocol.kafka import apis, records
from rayqueue.common.protocol.kafka.codec import load_schemas
from rayqueue.server.kafka.partitions import topic_key
from rayqueue.server.network.rejections import RejectionCounter
from rayqueue.server.replication.producer_state import ProducerStateManager
from rayqueue.server.replication.replica_manager import BATCHES_PER_STEP
from rayqueue.testing import InProcessCluster
from tests.server.kafka.support import KafkaEnv, build_batch, request_frame

NOW_MS = 1_700_000_000_000
PARTITIONS = 3
_SCHEMA = pa.schema({"id": pa.int64(), "text": pa.string()})
# The arguments of `create_topic`. The names are short, so that a mutation can turn one into another.
TOPICS: dict[str, dict[str, Any]] = {
    "a": {},
    "b": {"config": {"cleanup.policy": "compact", "max.message.bytes": 300}},
    "c": {"config": {"message.timestamp.type": "LogAppendTime"}},
    "d": {"schema": _SCHEMA},
    "e": {"schema": _SCHEMA, "config": {"schema.validation": "lenient"}},
    "f": {"config": {"compression.type": "lz4"}},
    "g": {"config": {"min.insync.replicas": 1, "message.timestamp.before.max.ms": 1000}},
}
TOPIC_IDS = {name: bytes(15) + name.encode() for name in TOPICS}
# A sanitizer can slow a process down so much that it would lose its session. The cleaner would change the logs.
_CONFIG = {
    "retention.ms": -1,
    "broker.session.timeout.ms": 600_000,
    "process.hang.timeout.ms": 600_000,
    "log.retention.check.interval.ms": 86_400_000,
}


def produce_frame(version: int, topics: list[tuple[str, dict[int, bytes]]], **fields: Any) -> bytes:
    """Returns a request with a batch for some partitions of each topic."""
    topic_data = []
    for name, batches in topics:
        entries = [{"index": index, "records": batch} for index, batch in batches.items()]
        topic_data.append({"name": name, "topic_id": TOPIC_IDS.get(name, bytes(16)), "partition_data": entries})
    return request_frame(apis.PRODUCE, version, {"acks": -1, "timeout": 30_000, "topic_data": topic_data, **fields})


def decode_request(frame: Any) -> Any:
    """Decodes a frame as the general path does. The batches refer to the frame."""
    version, _, client_id_size = struct.unpack_from(">hih", frame, 6)
    schema, _ = load_schemas(apis.PRODUCE.key, version)
    return schema.decode(frame, 14 + max(0, client_id_size), has_tagged_header=schema.flexible)


def check_decoding(frame: memoryview) -> bool:
    """Returns whether the extension accepts a frame, and checks that the general path reads the same from it."""
    request = codec.read_produce_request(frame, BATCHES_PER_STEP)
    if request is None:
        return False
    body, expected = decode_request(frame), []
    for topic in body["topic_data"]:
        for entry in topic["partition_data"]:
            expected.append((topic_key(topic), entry["index"], records.read_batch(entry["records"])))
    assert (request.acks, request.timeout_ms, None) == (body["acks"], body["timeout"], body["transactional_id"])
    assert request.batches == expected
    return True


class _Server:
    """One of the two clusters.

    Attributes:
        fast_requests: The number of requests that the fast path has handled.
    """

    def __init__(self, stack: ExitStack, has_fast_path: bool) -> None:
        self.fast_requests = 0
        self._has_fast_path = has_fast_path
        self._create_fast_path = partition_replica.FastProduce
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="rayqueue-twins-"))
        with mock.patch.object(partition_replica, "FastProduce", self._install_fast_path):
            cluster = stack.enter_context(InProcessCluster(directory, config=_CONFIG))
        env = stack.enter_context(closing(KafkaEnv(cluster)))
        for name, options in TOPICS.items():
            new_id = uuid.UUID(bytes=TOPIC_IDS[name])
            with mock.patch.object(admin_topics, "uuid", SimpleNamespace(uuid4=lambda new_id=new_id: new_id)):
                env.admin.create_topic(name, PARTITIONS, **options)
        self._actor = cluster._replicas[0, 0]
        self._actor.manager.context.wall_clock = lambda: NOW_MS / 1000
        self._connection = env.connect_to_leader("a")
        for name in TOPICS:  # This waits for the leaders, and lets the general path create the converters for JSON.
            for index in range(PARTITIONS):
                env.connect_to_leader(name, index).close()
                batch = build_batch([b"{}"], key=b"k", timestamp=NOW_MS)
                assert self._connection.produce(name, batch, index)["error_code"] == 0
        self._partitions = sorted(self._actor.manager.partitions.values(), key=lambda partition: partition.key)

    def _install_fast_path(self, server: Any, partitions: Any) -> None:
        if not self._has_fast_path:
            return
        self._create_fast_path(server, partitions)
        handle = server.fast_paths[apis.PRODUCE.key]

        def count(session: Any, frame: memoryview) -> bool:
            is_handled = handle(session, frame)
            self.fast_requests += is_handled
            return is_handled

        server.fast_paths[apis.PRODUCE.key] = count

    def run(self, frames: list[bytes]) -> list[Any]:
        """Sends frames at once. Returns the responses, followed by the new batches and the server's counters."""
        start_offsets = self._actor.call_on_loop(self._reset)
        self._connection.socket.sendall(b"".join(frames))
        responses = [self._connection.read_frame() for _ in frames]
        return responses + self._actor.call_on_loop(lambda: self._changes(start_offsets))

    def _reset(self) -> list[int]:
        """Makes the outcome of the next frames independent of earlier ones. Returns the end of each log."""
        self._actor.server.rejections = RejectionCounter()
        for partition in self._partitions:
            partition.unified_log.producers = ProducerStateManager()
        return [partition.log.end_offset for partition in self._partitions]

    def _changes(self, start_offsets: list[int]) -> list[Any]:
        changes = []
        for partition, offset in zip(self._partitions, start_offsets, strict=True):
            while found := partition.log.read(offset, 1 << 30, partition.log.end_offset):
                changes.append((partition.key, bytes(found.data), msgspec.structs.astuple(partition.topic.traffic)))
                offset = found.next_offset
        server = self._actor.server
        changes += sorted((found.topic, found.error, found.count) for found in server.rejections.rejections())
        changes.append(sum(server.kafka_request_durations[apis.PRODUCE.name].counts))
        return changes


class TwinServers:
    """A cluster with the fast path, and one without it."""

    def __init__(self) -> None:
        with ExitStack() as stack:
            self._fast, self._general = _Server(stack, has_fast_path=True), _Server(stack, has_fast_path=False)
            self._stack = stack.pop_all()

    def close(self) -> None:
        self._stack.close()

    def compare(self, frames: list[bytes]) -> int:
        """Checks frames that both servers answer. Returns the number of those that the fast path has handled."""
        before = self._fast.fast_requests
        for fast, general in itertools.zip_longest(self._fast.run(frames), self._general.run(frames)):
            assert fast == general, f"The fast path has {fast}, but the general path has {general}."
        return self._fast.fast_requests - before
