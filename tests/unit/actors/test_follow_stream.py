"""The leader's end of a follow exchange: what was just written goes out from memory, all else from the log."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from itertools import zip_longest
from types import SimpleNamespace
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from rayqueue.actors.replication.feed_throttle import FeedThrottle
from rayqueue.actors.replication.follow_stream import FeedSubscription, FollowStream, FromFollower
from rayqueue.actors.replication.fresh_batches import FreshBatches, fresh_batches
from rayqueue.actors.replication.push_stream import MAX_PARTS, SMALL_BYTES
from rayqueue.actors.replication.turn_end import TurnEnd
from rayqueue.actors.servers.exchange import ServerExchange
from rayqueue.channels.framed_socket import FramedSocket
from rayqueue.protocol import codec
from rayqueue.protocol.frames import pack_head
from rayqueue.protocol.index_entries import ENTRY, pack_entry, unpack_headers
from rayqueue.protocol.messages.follow import (
    FollowAck,
    FollowHello,
    FollowPart,
    FollowPartition,
    FollowRequest,
    FollowResponse,
)
from rayqueue.protocol.messages.hello import Hello
from rayqueue.protocol.schemas import DEFAULT_SCHEMA
from rayqueue.protocol.sparse import empty_message, filler, sealed
from rayqueue.storage.reader import LogSlice
from tests.unit.storage.harness import batch

TIMEOUT_S = 10.0
EPOCH = 5
CREDIT = 1_000


class Leader:
    """A follow exchange with one follower of a partition whose log has a batch of 100 bytes, "log", at each offset."""

    topic, partition, topic_id, high_watermark, schema = "t", 0, b"t" * 16, 0, DEFAULT_SCHEMA

    def __init__(self, reads_files: bool = False) -> None:
        ours, theirs = socket.socketpair()
        theirs.settimeout(TIMEOUT_S)
        self.replica = SimpleNamespace(leader_epoch=EPOCH)
        self.log = SimpleNamespace(log_start_offset=0, log_end_offset=0, read=self._read, active_file=self._file)
        self.rolled_at = self.log.damaged_below = self.log.deleted_below = 0
        self.size = 100  # of a batch in the log
        self.asked: list[int] = []  # how much was to be read of it at once
        self.news: list[FromFollower] = []
        self.received: list[tuple[FollowPart, bytes]] = []
        self.turn_end: TurnEnd | None = None  # None: each call is a turn of its own
        self.heard = threading.Semaphore(0)
        self.exchange = ServerExchange(FramedSocket(ours, 1 << 20), Hello(0, "follow"))
        self.follower = FramedSocket(theirs, 1 << 30)
        self.stream = FollowStream(self.exchange, lambda *_: self, self._submit, 1 << 20, self._defer, FeedThrottle())  # type: ignore[arg-type,return-value]
        self.thread = threading.Thread(target=self.stream.run, daemon=True)
        self.thread.start()
        self.follower.send(pack_head(codec.encode(FollowHello(2, 0, "2a", reads_files=reads_files))))
        self.say(FollowRequest([FollowPartition(1, self.topic_id, 0, EPOCH, 0, -1)], [], [], CREDIT))
        assert self.heard.acquire(timeout=TIMEOUT_S)
        self.subscription: FeedSubscription = self.news[0].events[0][1].ref
        self.stream.feed(self.subscription, 0)
        assert self.next() == (FollowPart(1, EPOCH, 0, 0, 0, damaged_below=0), b"")

    def _submit(self, news: FromFollower) -> None:
        self.news.append(news)
        self.heard.release()

    def _defer(self, send: Callable[[], None]) -> None:
        if self.turn_end is None:
            send()
        else:
            self.turn_end.defer(send)

    def subscribe(self, number: int) -> FeedSubscription:
        """One more subscription, as of another partition."""
        self.say(FollowRequest([FollowPartition(number, self.topic_id, number, EPOCH, 0, -1)], [], [], CREDIT))
        assert self.heard.acquire(timeout=TIMEOUT_S)
        subscription: FeedSubscription = self.news[-1].events[0][1].ref
        self.stream.feed(subscription, 0)
        assert self.next()[0].subscription == number
        return subscription

    def _read(self, offset: int, max_bytes: int, limit: int) -> Any:
        self.asked.append(max_bytes)
        data = pa.py_buffer(b"log" + bytes(self.size - 3))
        return LogSlice(data, np.zeros(1, ENTRY), offset, offset + 1)

    def _file(self, offset: int) -> tuple[str, int]:
        return ("active", 100 * self.log.log_end_offset) if offset >= self.rolled_at else ("", 0)

    def say(self, request: FollowRequest) -> None:
        self.follower.send(pack_head(codec.encode(request)))

    def next(self) -> tuple[FollowPart, bytes]:
        if not self.received:
            frame = self.follower.receive()
            assert frame is not None
            rows = [row.to_pybytes() for row in frame[2]]
            self.received += zip_longest(codec.decode(frame[1], FollowResponse).parts, rows, fillvalue=b"")
        return self.received.pop(0)

    def write(self, size: int = 100, fresh: bool = True) -> None:
        at = self.log.log_end_offset
        self.log.log_end_offset = at + 1
        made = FreshBatches(at, at + 1, b"", size, pa.py_buffer(b"new" + bytes(size - 3)))
        self.stream.on_written(self.subscription, made if fresh else None)

    def end(self) -> None:
        self.follower.shut_down()
        self.thread.join(TIMEOUT_S)
        self.exchange.finish()
        self.follower.close()


@pytest.fixture
def leader() -> Iterator[Leader]:
    leader = Leader()
    yield leader
    leader.end()


def test_a_follower_that_has_all_before_it_is_fed_what_was_written_with_the_watermarks(leader: Leader) -> None:
    leader.write()
    leader.high_watermark = 1
    leader.write()
    for offset in (0, 1):
        part, row = leader.next()
        assert (part.high_watermark, part.log_end, row[:3]) == (offset, offset + 1, b"new")
    leader.stream.on_news(leader.subscription)  # it has been told all of it
    leader.high_watermark = 2
    leader.stream.on_news(leader.subscription)
    assert leader.next() == (FollowPart(1, EPOCH, 2, 0, 2, damaged_below=0), b"")


def test_what_a_turn_writes_to_several_partitions_is_one_message_with_its_rows_first() -> None:
    leader = Leader(reads_files=True)
    try:
        large, little = leader.subscribe(2), leader.subscribe(3)
        leader.turn_end = TurnEnd()
        leader.write()
        leader.stream.on_written(large, FreshBatches(0, 1, b"", 100, None, "active"))
        leader.stream.on_written(little, FreshBatches(0, 1, b"", 3, pa.py_buffer(b"3rd")))
        leader.turn_end.run()
        parts = [leader.next(), *leader.received]
        assert [(part.subscription, part.file, row[:3]) for part, row in parts] == [
            (1, "", b"new"),
            (3, "", b"3rd"),
            (2, "active", b""),
        ]
    finally:
        leader.end()


def test_partitions_beyond_those_of_one_message_are_fed_from_the_log(leader: Leader) -> None:
    subscriptions = [leader.subscription, *map(leader.subscribe, range(2, MAX_PARTS + 2))]
    leader.turn_end, leader.log.log_end_offset = TurnEnd(), 1
    for one in subscriptions:
        leader.stream.on_written(one, FreshBatches(0, 1, b"", 3, pa.py_buffer(b"new")))
    leader.turn_end.run()
    assert [leader.next()[1][:3] for _ in subscriptions] == [b"new"] * MAX_PARTS + [b"log"]


def test_a_feed_that_ends_later_in_the_turn_is_not_sent_what_was_written(leader: Leader) -> None:
    leader.turn_end = TurnEnd()
    leader.write()
    leader.stream.stop(leader.subscription)
    leader.turn_end.run()
    part, row = leader.next()
    assert (part.error, row, leader.subscription.offset) == ("NotLeaderOrFollower", b"", 0)


def test_the_acks_of_one_message_are_one_turn(leader: Leader) -> None:
    leader.subscribe(2)
    leader.say(FollowRequest([], [], [FollowAck(1, EPOCH, 7), FollowAck(9, EPOCH, 8), FollowAck(2, EPOCH, 9)], 0))
    assert leader.heard.acquire(timeout=TIMEOUT_S)
    assert [event.end for _, event in leader.news[-1].events] == [7, 9]


def test_one_that_has_not_is_fed_from_the_log_in_order(leader: Leader) -> None:
    leader.write(fresh=False)
    leader.write(fresh=True)
    leader.subscription.offset = 1  # as if the one before had not been read yet
    leader.write(fresh=True)
    found = [leader.next() for _ in range(4)]
    assert [row[:3] for _, row in found] == [b"log", b"new", b"log", b"log"]
    assert leader.subscription.offset == 3


def test_without_credit_nothing_goes_out_and_with_it_the_log_is_read(leader: Leader) -> None:
    leader.write(size=CREDIT)
    assert len(leader.next()[1]) == CREDIT
    leader.write()
    assert leader.subscription.offset == 1
    leader.say(FollowRequest([], [], [], CREDIT))
    assert leader.next()[1][:3] == b"log"


def test_what_was_read_while_another_took_over_is_not_said_in_the_old_ones_name(leader: Leader) -> None:
    """The log may have been cut and written anew meanwhile: the follower would hold two records at one offset."""
    read = leader.log.read

    def overtaken(*where: int) -> Any:
        leader.replica.leader_epoch = EPOCH + 1
        return read(*where)

    leader.log.read = overtaken
    leader.write(fresh=False)
    leader.stream.stop(leader.subscription)
    part, row = leader.next()
    assert (part.error, row) == ("NotLeaderOrFollower", b"")


def test_a_follower_on_this_host_is_told_where_the_active_segment_has_its_batches() -> None:
    leader = Leader(reads_files=True)
    try:
        leader.write(fresh=False)
        part, row = leader.next()
        assert (part.file, row[:3]) == ("", b"log"), "what is little is sent"
        leader.size = SMALL_BYTES + 1
        leader.say(FollowRequest([], [], [], 3 * leader.size))
        leader.write(fresh=False)
        part, row = leader.next()
        assert (part.file, row) == ("active", b"") and part.entries
        leader.rolled_at = 3
        leader.write(fresh=False)  # by now in a segment that compaction may write anew
        part, row = leader.next()
        assert (part.file, row[:3]) == ("", b"log") and part.entries
    finally:
        leader.end()


def test_the_loop_reads_little_at_a_time_also_for_a_follower_that_reads_files() -> None:
    """Its other partitions would wait while the index of all that one follower lacks is checked."""
    leader = Leader(reads_files=True)
    try:
        leader.say(FollowRequest([], [], [FollowAck(1, EPOCH, 0)], 1 << 20))
        assert leader.heard.acquire(timeout=TIMEOUT_S)
        leader.log.log_end_offset = 1_000
        leader.stream.on_news(leader.subscription)
        leader.next()
        assert leader.asked[0] <= SMALL_BYTES
    finally:
        leader.end()


def test_what_is_little_does_not_overtake_what_is_read_from_the_file() -> None:
    """Parts with a row come first in a message."""
    leader = Leader(reads_files=True)
    read, sizes = leader.log.read, [SMALL_BYTES + 1, 100]

    def varied(offset: int, *more: int) -> Any:
        leader.size = sizes[offset]
        return read(offset, *more)

    try:
        leader.say(FollowRequest([], [], [FollowAck(1, EPOCH, 0)], 1 << 20))
        assert leader.heard.acquire(timeout=TIMEOUT_S)
        leader.log.read, leader.log.log_end_offset = varied, 2
        leader.stream.on_news(leader.subscription)
        assert [leader.next()[0].file for _ in sizes] == ["active", ""]
    finally:
        leader.end()


def test_a_filler_that_begins_anew_for_a_follower_is_sent_for_it_stands_in_no_file() -> None:
    """A leader that has copied a compacted log has fillers in its active segment."""
    raw, body = sealed(empty_message(DEFAULT_SCHEMA), header := filler(0, 9, EPOCH, 0))
    data = pa.py_buffer(raw + body.to_pybytes())
    entries = np.frombuffer(pack_entry(header, 500, data.size, len(raw)), ENTRY)
    leader = Leader(reads_files=True)
    try:
        leader.log.read = lambda *_: LogSlice(data, entries, 0, 10)
        leader.log.log_end_offset = 10
        leader.subscription.offset = 4
        leader.stream.on_news(leader.subscription)
        part, row = leader.next()
        ((begun, length, _),) = unpack_headers(part.entries)
        assert (part.file, begun.base_offset, begun.last_offset, len(row)) == ("", 4, 9, length)
    finally:
        leader.end()


def test_an_ack_says_whether_consumers_wait_there(leader: Leader) -> None:
    for watched in (True, False):
        leader.say(FollowRequest([], [], [FollowAck(1, EPOCH, 1, watched)], 0))
        assert leader.heard.acquire(timeout=TIMEOUT_S)
        assert leader.subscription.watched is watched


def test_what_was_written_is_the_messages_back_to_back_unless_it_is_large() -> None:
    made = [batch(10, 3), batch(13, 2)]
    fresh = fresh_batches(made, None)
    assert fresh is not None and fresh.row is not None
    assert (fresh.base_offset, fresh.next_offset) == (10, 15)
    assert fresh.row.to_pybytes() == b"".join(one.header + one.body.to_pybytes() for one in made)
    expected = [(one.entry, len(one.header) + one.body.size, len(one.header)) for one in made]
    assert unpack_headers(fresh.entries) == expected
    large = [batch(0, 3)._replace(body=pa.py_buffer(bytes(SMALL_BYTES)))]
    assert fresh_batches(large, None) is None


def test_what_is_large_is_named_by_where_it_stands_in_the_logs_file() -> None:
    large = [one._replace(body=pa.py_buffer(bytes(SMALL_BYTES))) for one in (batch(10, 3), batch(13, 2))]
    log: Any = SimpleNamespace(active_file=lambda offset: ("active", 1_000_000) if offset == 10 else ("", 0))
    fresh = fresh_batches(large, log)
    assert fresh is not None and (fresh.row, fresh.file) == (None, "active")
    positions = np.frombuffer(fresh.entries, ENTRY)["position"].tolist()
    lengths = [len(one.header) + SMALL_BYTES for one in large]
    assert positions == [1_000_000 - fresh.size, 1_000_000 - lengths[1]] and fresh.size == sum(lengths)
    assert fresh_batches(large[1:], log) is None, "they are in two segments"
