"""A follower's link to a leader that does not read: the loop, which serves all other partitions too, never waits."""

from __future__ import annotations

import queue
import socket
import threading
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock, call

import pyarrow as pa
import pytest

from rayqueue.actors.replication import leader_link
from rayqueue.actors.replication.leader_link import LeaderLink
from rayqueue.actors.replication.leader_links import LeaderLinks
from rayqueue.channels.data_channel import Exchange
from rayqueue.channels.framed_socket import FramedSocket
from rayqueue.errors import BrokerNotAvailable
from rayqueue.protocol import codec
from rayqueue.protocol.index_entries import pack_entry
from rayqueue.protocol.messages.follow import FollowHello, FollowPart, FollowRequest, FollowResponse
from rayqueue.protocol.messages.metadata import Endpoint
from rayqueue.replication import events as ev
from tests.unit.storage.harness import batch

TIMEOUT_S = 10.0


class Rig:
    """A link whose leader reads when the test says so."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        ours, theirs = socket.socketpair()
        for end in (ours, theirs):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        theirs.settimeout(TIMEOUT_S)
        self.leader = FramedSocket(theirs, 1 << 30)
        self.exchange = Exchange(FramedSocket(ours, 1 << 30), "a leader")
        opened = threading.Event()

        def open_it(link: LeaderLink) -> Exchange:
            link._exchange = self.exchange
            opened.set()
            return self.exchange

        monkeypatch.setattr(LeaderLink, "_open", open_it)
        self.link = LeaderLink(Endpoint(2, "h", 1, "2a"), FollowHello(1, 0, "1a"), None, lambda news: None)
        assert opened.wait(TIMEOUT_S)

    def follow(self, count: int) -> None:
        for number in range(count):
            partition = Mock(topic_id=b"t" * 16, partition=number)
            self.link.follow(partition, ev.Follow(2, 5, 0, -1))

    def read(self) -> FollowRequest:
        frame = self.leader.receive()
        assert frame is not None
        return codec.decode(frame[1], FollowRequest)


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> Iterator[Rig]:
    rig = Rig(monkeypatch)
    yield rig
    rig.link.close()
    rig.leader.close()


def test_what_a_leader_does_not_read_waits_and_is_joined_and_then_goes_out_in_order(rig: Rig) -> None:
    rig.follow(5_000)
    rig.link.flush()
    assert rig.link.unsent, "more than the connection takes"
    for end in range(1, 20_000):
        rig.link.ack(1 + end % 10, ev.AckFollow(5, end))
        rig.link.give_back(100)
        rig.link.flush()
    assert rig.link.unsent and len(rig.link._acks) == 10, "of each subscription the last"
    requests: list[FollowRequest] = []
    reader = threading.Thread(target=lambda: requests.extend((rig.read(), rig.read())))
    reader.start()
    while reader.is_alive():
        rig.link.flush()
        reader.join(0.001)
    first, second = requests
    assert [one.subscription for one in first.add] == list(range(1, 5_001)) and first.acks == []
    assert sorted(ack.end for ack in second.acks) == list(range(19_990, 20_000))
    assert second.credit == 19_999 * 100 and not rig.link.unsent


def test_an_ack_of_what_is_followed_no_more_is_not_said(rig: Rig) -> None:
    rig.follow(2)
    rig.link.ack(1, ev.AckFollow(5, 7))
    rig.link.ack(2, ev.AckFollow(5, 8))
    rig.link.unfollow(1)
    rig.link.flush()
    request = rig.read()
    assert [(ack.subscription, ack.end) for ack in request.acks] == [(2, 8)] and request.remove == [1]


@pytest.mark.parametrize("is_followed", [True, False])
def test_a_file_that_was_cut_back_since_its_leader_is_followed_no_more_is_no_damage(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_followed: bool
) -> None:
    made = batch(0, 3)
    size = len(made.header) + made.body.size

    def another(path: str, entries: bytes) -> pa.Buffer:
        if not is_followed:
            rig.link.unfollow(1)
        return pa.py_buffer(bytes(size))

    monkeypatch.setattr(leader_link, "read_batches", another)
    rig.follow(1)
    entries = pack_entry(made.entry, 500, size, len(made.header))
    rig.link._take(FollowResponse([FollowPart(1, 5, 0, 0, 3, entries, file="0.arrow")]), [])
    assert len(caplog.records) == is_followed


@pytest.mark.parametrize("is_one_deleted", [True, False])
def test_only_a_partition_that_asks_again_in_vain_says_that_files_are_somewhere_else(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, is_one_deleted: bool
) -> None:
    """Of a topic that is deleted many parts may be on their way, and many partitions."""
    many = leader_link.MISSED_MAX + 1
    rig.follow(many)
    there = FollowPart(1, 5, 0, 0, 3, b"", file="there")
    gone = [FollowPart(number, 5, 0, 0, 3, b"", file="gone") for number in range(1, many + 1)]

    def read(path: str, entries: bytes) -> None:
        if path == "gone":
            raise FileNotFoundError(path)

    monkeypatch.setattr(leader_link, "read_batches", read)
    partitions = [partition for partition, _ in rig.link._following.values()]
    for partition, part in zip(partitions, [gone[0]] * many if is_one_deleted else gone, strict=True):
        assert isinstance(rig.link._news(partitions[0] if is_one_deleted else partition, part, None), ev.FeedRefused)
    rig.link._news(partitions[0], there, None)
    for part in gone[:-1]:
        rig.link._news(partitions[0], part, None)
    with pytest.raises(OSError):
        rig.link._news(partitions[0], gone[-1], None)


def test_a_link_that_is_closed_while_a_part_is_left_sends_nothing_more(rig: Rig) -> None:
    rig.follow(5_000)
    rig.link.flush()
    rig.link.close()
    rig.link.flush()
    assert not rig.link.unsent
    with pytest.raises(BrokerNotAvailable):
        rig.exchange.send_nowait(b"x")


def test_a_leader_that_cannot_be_reached_is_logged_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refused(_: LeaderLink) -> Exchange:
        raise BrokerNotAvailable("refused")

    monkeypatch.setattr(LeaderLink, "_open", refused)
    caplog.set_level("INFO")
    ended: queue.SimpleQueue[Any] = queue.SimpleQueue()
    links = LeaderLinks(FollowHello(1, 0, "1a"), None, ended.put)
    leader = Endpoint(2, "unreachable", 1, "2a")
    partition = Mock(topic_id=b"t" * 16, partition=0, peers={2: leader})
    for _ in range(3):  # as the partition's machine tries again
        links.follow(partition, ev.Follow(2, 5, 0, -1))
        ended.get(timeout=TIMEOUT_S)
        links.flush()  # ends links that nothing needs
    links.close()
    # Threads of earlier tests may have something to say, too.
    assert [record.levelname for record in caplog.records if "unreachable:1" in record.getMessage()] == ["INFO"]


def test_a_leader_of_a_version_that_does_not_tell_of_holes_is_not_taken_for_whole() -> None:
    log_end = 1 << 40
    fed = leader_link._event(codec.decode(codec.encode([1, 5, 0, 0, log_end]), FollowPart), None)
    assert isinstance(fed, ev.Fed) and fed.damaged_below >= log_end


def test_the_partitions_of_a_leader_that_is_gone_try_one_connection_in_a_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    refusing = Mock(side_effect=BrokerNotAvailable("refused"))
    monkeypatch.setattr(LeaderLink, "_open", refusing)
    ended: queue.Queue[Any] = queue.Queue()
    links = LeaderLinks(FollowHello(1, 0, "1a"), None, ended.put)
    first, *others = (Mock(peers={2: Endpoint(2, "h", 1, "2a")}) for _ in range(5))
    for turn in (1, 2):
        links.follow(first, ev.Follow(2, 5, 0, -1))
        ended.get(timeout=TIMEOUT_S)
        for partition in others:
            links.follow(partition, ev.Follow(2, 5, 0, -1))
            assert partition.later.call_args_list == [call(ev.FeedLost(5))] * turn
        assert refusing.call_count == turn
        links.flush()
