"""Scripted servers that send batches as far as a consumer's credit allows."""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any

from rayqueue.client.consumer.core import ConsumerCore
from rayqueue.client.consumer.options import DEFAULT_OPTIONS, ConsumerOptions
from rayqueue.common.config.clients import ConsumerConfig
from rayqueue.common.format.batch_header import pack_entry
from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.protocol import replica
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.controller import MetadataResponse, PartitionInfo, TopicInfo
from rayqueue.common.protocol.replica import FetchPart, FetchPartition, FetchResponse
from rayqueue.types import TopicPartition
from tests.client.unit.fake_network import FakeNetwork, FakeTransport
from tests.server.storage.unit import harness

BATCH_RECORDS = 50
RECORD_BYTES = 1000
FIRST_PORT = 10
BACKLOG = 10**6  # More records than a test reads.


@cache
def stored(base_offset: int) -> tuple[bytes, bytes]:
    """Returns the data and the index entry of a batch."""
    batch = harness.batch(base_offset, BATCH_RECORDS, RECORD_BYTES)
    data = b"".join((batch.metadata, batch.body))
    return data, pack_entry(batch.header, 0, len(data), len(batch.metadata))


BATCH_BYTES = len(stored(BACKLOG)[0])


@dataclass
class Session:
    """The server's side of a fetch session. The subscriptions are in the order of their turns."""

    stream: int
    credit: int = 0
    subscriptions: deque[FetchPartition] = field(default_factory=deque)
    announced_ends: dict[int, int] = field(default_factory=dict)


class Servers:
    """Replica actors that lead the partitions in turn, and a consumer that is assigned all of them at offset 0.

    Attributes:
        ends: The high watermark of each partition.
        sent: The number of batches that were sent for each partition.
        withholding: The ports of the servers that report their watermarks, but send no batches.
        returned: The number of records that the consumer has returned for each partition.
    """

    def __init__(
        self,
        ends: list[int],
        servers: int = 1,
        round_trip_s: float = 0.0,
        options: ConsumerOptions = DEFAULT_OPTIONS,
        **settings: Any,
    ) -> None:
        self.ends = ends
        self.sent: Counter[int] = Counter()
        self.withholding: set[int] = set()
        self.returned: Counter[int] = Counter()
        self._servers = servers
        self._round_trip_s = round_trip_s
        self._sessions: dict[FakeTransport, Session] = {}
        config = ConsumerConfig.parse({"bootstrap.servers": "broker:1", **settings})
        self.network = FakeNetwork(config)
        self.network.servers = {1: self._describe} | {FIRST_PORT + one: self._receive for one in range(servers)}
        self.core = ConsumerCore(self.network.metadata, config, lambda: None, options=options)

    def start(self) -> Servers:
        partitions = [TopicPartition("t", number, 0) for number in range(len(self.ends))]
        self.network.run(self.core.check_assignable(partitions))
        self.network.run(self.core.assign(partitions))
        self.network.advance(3 * self._round_trip_s)
        return self

    def _describe(self, transport: FakeTransport, correlation_id: int, _: Any) -> None:
        ports = [FIRST_PORT + number % self._servers for number in range(len(self.ends))]
        infos = [PartitionInfo(number, port, 1, [], [], "192.0.2.1", port, "", []) for number, port in enumerate(ports)]
        topic = TopicInfo("t", b"id", UNTYPED, {}, infos)
        transport.respond(correlation_id, MetadataResponse("cluster", 1, [], "", 0, 0, [topic]))

    def _receive(self, transport: FakeTransport, correlation_id: int, request: Any) -> None:
        self.network.scheduler.call_later(self._round_trip_s, partial(self._serve, transport, correlation_id, request))

    def _serve(self, transport: FakeTransport, correlation_id: int, request: Any) -> None:
        if isinstance(request, Empty):
            transport.respond(correlation_id, replica.DataDirectory("/missing", "0" * 32))
            return
        session = self._sessions.setdefault(transport, Session(correlation_id))
        transport.respond(correlation_id, FetchResponse([FetchPart(replica.PING, -1, -1, -1)]))
        session.subscriptions = deque(one for one in session.subscriptions if one.subscription not in request.remove)
        session.subscriptions += request.add
        session.credit += request.credit
        granted = dict(request.subscription_credits)
        for wanted in session.subscriptions:
            wanted.credit += granted.get(wanted.subscription, 0)
        self._push(transport, session)

    def _push(self, transport: FakeTransport, session: Session) -> None:
        for wanted in session.subscriptions:
            end = self.ends[wanted.partition]
            if session.announced_ends.get(wanted.subscription) != end:
                session.announced_ends[wanted.subscription] = end
                transport.respond(session.stream, FetchResponse([FetchPart(wanted.subscription, end, 0, 1)]))
        while session.credit > 0 and not transport.closed and transport.port not in self.withholding:
            wanted = next(filter(self._can_send, session.subscriptions), None)
            if wanted is None:
                return
            session.subscriptions.remove(wanted)
            session.subscriptions.append(wanted)
            base = wanted.offset - wanted.offset % BATCH_RECORDS
            data, entry = stored(base)
            wanted.offset = base + BATCH_RECORDS
            wanted.credit -= len(data)
            session.credit -= len(data)
            self.sent[wanted.partition] += 1
            part = FetchPart(wanted.subscription, self.ends[wanted.partition], 0, 1, entry, cost=len(data))
            transport.respond(session.stream, FetchResponse([part]), [data])

    def _can_send(self, wanted: FetchPartition) -> bool:
        return wanted.offset < self.ends[wanted.partition] and wanted.credit > 0

    def set_ends(self, ends: dict[int, int]) -> None:
        for partition, end in ends.items():
            self.ends[partition] = end
        for transport, session in self._sessions.items():
            self._push(transport, session)
        self.network.advance()

    @property
    def unread_bytes(self) -> int:
        """The size of the batches that were sent and have not been returned completely."""
        return BATCH_BYTES * sum(sent - self.returned[number] // BATCH_RECORDS for number, sent in self.sent.items())

    def take(self, count: int) -> list[int]:
        """Takes messages without waiting, checks their offsets, and returns their partitions."""
        messages = self.core.collector.take_messages(count) or []
        for message in messages:
            assert message.offset == self.returned[message.partition]
            self.returned[message.partition] += 1
        self.network.advance()
        return [message.partition for message in messages]

    def take_for(self, seconds: float) -> int:
        """Takes all records as they arrive during a virtual duration, and returns their number."""
        count = 0
        for _ in range(round(seconds / 0.005)):
            while (table := self.core.collector.take_table(None, ("offset",))) is not None:
                count += table.num_rows
            self.network.advance(0.005)
        return count

    def set_paused(self, partitions: range, paused: bool) -> None:
        self.network.run(self.core.set_paused([TopicPartition("t", number) for number in partitions], paused))
        self.network.advance()

    def seek(self, partition: int, offset: int) -> None:
        self.network.run(self.core.seek([TopicPartition("t", partition)], offset))
        self.returned[partition] = offset
        self.network.advance()
