"""Scripted replicas, for the tests of a consumer's fetcher."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from rayqueue.client.consumer.core import ConsumerCore
from rayqueue.common.config.clients import ConsumerConfig
from rayqueue.common.format.batch_header import pack_entry
from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.network.addresses import nonce_path
from rayqueue.common.protocol import replica
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.controller import Endpoint, MetadataResponse, PartitionInfo, TopicInfo
from rayqueue.common.protocol.replica import FetchPart, FetchPartition, FetchResponse, OffsetResult
from rayqueue.errors import NotLeaderOrFollower, OffsetOutOfRange
from rayqueue.types import TopicPartition
from tests.client.unit.fake_network import FakeNetwork, FakeTransport
from tests.server.storage.unit import harness

BATCH_RECORDS = 3
REMOTE_HOST = "192.0.2.1"
NONCE = "0" * 32


def stored(base_offsets: range, corrupt_at: int = -1, size: int = 20, **options: Any) -> tuple[bytes, bytes]:
    """Returns the data and the index entries of consecutive batches."""
    data = entries = b""
    for base in base_offsets:
        batch = harness.batch(base, BATCH_RECORDS, size, **options)
        message = bytearray(b"".join((batch.metadata, batch.body)))
        message[-1] ^= base == corrupt_at
        entries += pack_entry(batch.header, len(data), len(message), len(batch.metadata))
        data += message
    return data, entries


@dataclass
class Session:
    """The server's side of a fetch session."""

    stream: int
    credit: int = 0
    subscriptions: dict[int, FetchPartition] = field(default_factory=dict)


class Cluster:
    """A broker on port 1, replicas on ports 10 and 11, and a consumer that is assigned all partitions at offset 0.

    The replicas ignore the credit of a subscription.

    Attributes:
        leader: The port of the leader. The other replica is an in-sync follower.
        epoch: The leader epoch in the metadata.
        replica_epochs: The leader epoch that a replica reports, if it differs.
        end: The high watermark of every partition.
        corrupt_at: The offset of a batch that is sent corrupt.
        directories: The data directory of each replica that runs on the consumer's host.
        intercept: Returns a part to send instead of the next batch of a subscription.
    """

    def __init__(self, partitions: int = 1, end: int = 0, seed: int = 0, **settings: Any) -> None:
        self.partitions, self.end, self.log_start = partitions, end, 0
        self.leader, self.epoch, self.corrupt_at = 10, 1, -1
        self.replica_epochs: dict[int, int] = {}
        self.directories: dict[int, Path] = {}
        self.intercept: Callable[[int, FetchPartition], FetchPart | None] = lambda *_: None
        self.verification: Any = Empty()
        self.sessions: dict[FakeTransport, Session] = {}
        self.sent_batches = 0
        config = ConsumerConfig.parse({"bootstrap.servers": "broker:1", "auto_offset_reset": "earliest", **settings})
        self.network = FakeNetwork(config, seed)
        self.network.servers = {1: self._describe, 10: self._serve, 11: self._serve}
        self.core = ConsumerCore(self.network.metadata, config, lambda: None)
        self.collector = self.core.collector

    def start(self) -> Cluster:
        partitions = [TopicPartition("t", number, 0) for number in range(self.partitions)]
        self.network.run(self.core.check_assignable(partitions))
        self.network.run(self.core.assign(partitions))
        self.network.advance()
        return self

    def _endpoint(self, port: int) -> Endpoint:
        return Endpoint(port, "127.0.0.1" if port in self.directories else REMOTE_HOST, port, "")

    def _describe(self, transport: FakeTransport, correlation_id: int, _: Any) -> None:
        leader, follower = self._endpoint(self.leader), self._endpoint(21 - self.leader)
        infos = [
            PartitionInfo(number, leader.port, self.epoch, [], [], leader.host, leader.port, "", [follower])
            for number in range(self.partitions)
        ]
        topic = TopicInfo("t", b"id", UNTYPED, {}, infos)
        transport.respond(correlation_id, MetadataResponse("cluster", self.epoch, [], "", 0, 0, [topic]))

    def _serve(self, transport: FakeTransport, correlation_id: int, request: Any) -> None:
        if isinstance(request, Empty):
            directory = str(self.directories.get(transport.port, "/missing"))
            transport.respond(correlation_id, replica.DataDirectory(directory, NONCE))
        elif isinstance(request, replica.VerifyBatchRequest):
            transport.respond(correlation_id, self.verification)
        elif isinstance(request, replica.ListOffsetsRequest):
            offsets = {replica.EARLIEST_TIMESTAMP: self.log_start, replica.LATEST_TIMESTAMP: self.end}
            results = [OffsetResult(offsets[query.timestamp]) for query in request.queries]
            transport.respond(correlation_id, replica.ListOffsetsResponse(results))
        else:
            session = self.sessions.setdefault(transport, Session(correlation_id))
            if not (request.add or request.remove or request.credit):
                transport.respond(correlation_id, FetchResponse([FetchPart(replica.PING, -1, -1, -1)]))
            for number in request.remove:
                session.subscriptions.pop(number, None)
            session.subscriptions.update({wanted.subscription: wanted for wanted in request.add})
            session.credit += request.credit
            self.push()

    def push(self) -> None:
        """Sends batches on all sessions, as far as their credit allows."""
        for transport, session in self.sessions.items():
            if not transport.closed and transport.port not in self.network.frozen:
                for wanted in list(session.subscriptions.values()):
                    self._push(transport, session, wanted)

    def _push(self, transport: FakeTransport, session: Session, wanted: FetchPartition) -> None:
        epoch = self.replica_epochs.get(transport.port, self.epoch)
        part = FetchPart(wanted.subscription, self.end, self.log_start, epoch)
        if not self.log_start <= wanted.offset <= self.end:
            part.error = OffsetOutOfRange.code
        if transport.port != self.leader and not wanted.mapped and transport.port not in self.replica_epochs:
            part.error = NotLeaderOrFollower.code
        if (other := self.intercept(transport.port, wanted)) or part.error:
            del session.subscriptions[wanted.subscription]
            transport.respond(session.stream, FetchResponse([other or part]))
            return
        transport.respond(session.stream, FetchResponse([part]))
        while wanted.offset < self.end and session.credit > 0:
            base = wanted.offset - wanted.offset % BATCH_RECORDS
            data, part.entries = stored(range(base, base + 1), self.corrupt_at)
            part.cost, wanted.offset = len(data), base + BATCH_RECORDS
            session.credit -= part.cost
            self.sent_batches += 1
            transport.respond(session.stream, FetchResponse([part]), [data])

    def append(self, records: int) -> None:
        self.end += records
        self.push()
        self.network.advance()

    def subscribed_ports(self) -> list[int]:
        return [one.port for one, session in self.sessions.items() if session.subscriptions and not one.closed]

    def poll(self, count: int = 10**6, wait: float = 0.0) -> list[int]:
        """Returns up to `count` offsets of the records that arrive within a virtual duration."""
        offsets: list[int] = []
        deadline = self.network.now + wait
        while len(offsets) < count:
            self.network.advance()
            if not offsets:
                self.network.run(self.core.next_rebalance())
            messages = self.collector.take_messages(count - len(offsets))
            offsets += [message.offset for message in messages or ()]
            if not messages and not self.network.scheduler.ready:
                if self.network.now >= deadline:
                    break
                self.network.advance(0.05)
        return offsets

    def take_batch(self, size: int) -> list[int] | None:
        """Returns the offsets of an exact batch, or None if it does not arrive within a virtual second."""
        for _ in range(20):
            self.network.run(self.core.next_rebalance())
            if (table := self.collector.take_batch(size, ("offset",))) is not None:
                return table["offset"].to_pylist()
            self.network.advance(0.05)
        return None


def local_directory(path: Path) -> Path:
    Path(nonce_path(str(path), NONCE)).touch()
    return path
