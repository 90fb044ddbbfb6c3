"""The inbox: order, joining of news without data, and waking."""

from __future__ import annotations

import socket
import threading

import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.client.consumer.fetch_link import FRAMES_MAX, FetchLink
from rayqueue.client.consumer.inbox import Closed, Event, Inbox, MetadataCame, Received
from rayqueue.errors import BrokerNotAvailable
from rayqueue.net.blocking import BlockingConnection
from rayqueue.net.framing import RESPONSE_HEADER, build_frame
from rayqueue.protocol.api import decoder, encode
from rayqueue.protocol.controller import Endpoint
from rayqueue.protocol.replica import FetchPart, FetchRequest, FetchResponse

HERE = Endpoint(0, "h", 1, "i")
WAIT_S = 5.0


def news(stream: object, *watermarks: tuple[int, int], error: int = 0) -> Received:
    parts = [FetchPart(subscription, high, 0, 0, error=error) for subscription, high in watermarks]
    return Received(stream, HERE, FetchResponse(parts), [])


def data(stream: object, subscription: int) -> Received:
    part = FetchPart(subscription, 9, 0, 0, entries=b"e")
    return Received(stream, HERE, FetchResponse([part]), [pa.py_buffer(b"x")])


def told(event: object) -> dict[int, int]:
    assert isinstance(event, Received)
    return {part.subscription: part.high_watermark for part in event.response.parts}


def stream_and_server(inbox: Inbox | None = None) -> tuple[socket.socket, FetchLink]:
    """An open stream, and the socket it is read from."""
    ours, theirs = socket.socketpair()
    stream = FetchLink.__new__(FetchLink)
    stream.endpoint, stream.unread, stream._closed = Endpoint(0, "here", ours.fileno(), "incarnation"), False, False
    stream._lock, stream._inbox = threading.Lock(), Inbox() if inbox is None else inbox
    stream._exchange = BlockingConnection(ours, "here")
    stream._exchange._max_frame_bytes = 1 << 20
    stream._decode = decoder(FetchResponse).decode
    stream._checked_paths = {""}
    return theirs, stream


def test_news_without_data_is_joined_so_that_the_inbox_stays_small() -> None:
    inbox, stream = Inbox(), object()
    for high in range(1000):
        inbox.put(news(stream, (1, high)))
        inbox.put(news(stream, (2, high)))
    (event,) = inbox.take()
    assert told(event) == {1: 999, 2: 999}
    assert inbox.take() == []


def test_order_is_kept_around_data_errors_and_other_streams() -> None:
    inbox, stream, other = Inbox(), object(), object()
    events: list[Event] = [
        news(stream, (1, 1)),
        data(stream, 1),
        news(stream, (1, 2)),
        news(other, (1, 3)),
        news(stream, (1, 4)),
        news(stream, (1, 5), error=errors.NotLeaderOrFollower.code),
        news(stream, (1, 6)),
        MetadataCame(None, BrokerNotAvailable("x")),
    ]
    for event in events:
        inbox.put(event)
    assert inbox.take() == events


def test_waiting_ends_with_an_event_and_with_time() -> None:
    inbox = Inbox()
    inbox.wait(0.01)
    assert inbox.take() == []
    woken = threading.Event()

    def wait() -> None:
        inbox.wait(30)
        woken.set()

    thread = threading.Thread(target=wait)
    thread.start()
    inbox.put(news(object(), (1, 1)))
    assert woken.wait(10)
    thread.join(10)
    inbox.wait(30)
    assert len(inbox.take()) == 1, "an event that was there before does not wait"


def test_all_that_one_receive_brought_is_read_before_anybody_sleeps() -> None:
    """Frames beyond those taken at once lie in the stream's buffer, of which the descriptor says nothing."""
    server, stream = stream_and_server()
    inbox = stream._inbox
    inbox.watch(stream)
    last = 3 * FRAMES_MAX + 8
    for high in range(1, last + 1):
        server.sendall(*build_frame(RESPONSE_HEADER.pack(1, 0), encode(FetchResponse([FetchPart(1, high, 0, 0)]))))
    newest = looks = 0
    while newest < last and looks < 10:
        inbox.wait(0.01)
        looks += 1
        newest = max([newest, *(e.response.parts[0].high_watermark for e in inbox.take() if isinstance(e, Received))])
    assert (newest, looks < 10) == (last, True)
    stream.close()
    inbox.close()
    server.close()


def test_a_server_that_stops_in_the_middle_of_a_message_does_not_hold_up_the_other_streams() -> None:
    inbox = Inbox()
    (stopped, first), (server, second) = stream_and_server(inbox), stream_and_server(inbox)
    for stream in (first, second):
        inbox.watch(stream)
    part = FetchPart(1, 9, 0, 0, entries=b"e")
    rows = [pa.py_buffer(bytes(200_000))]
    whole = b"".join(build_frame(RESPONSE_HEADER.pack(1, 0), encode(FetchResponse([part])), rows))
    stopped.sendall(whole[:100_000])
    for high in range(1, 20):
        server.sendall(*build_frame(RESPONSE_HEADER.pack(1, 0), encode(FetchResponse([FetchPart(1, high, 0, 0)]))))
        inbox.wait(WAIT_S)
        events = inbox.take()
        while not events:  # the wait was ended by what came of the first
            inbox.wait(WAIT_S)
            events = inbox.take()
        assert [(event.stream, told(event)) for event in events if isinstance(event, Received)] == [(second, {1: high})]
    stopped.sendall(whole[100_000:])
    while not (events := inbox.take()):
        inbox.wait(WAIT_S)
    (event,) = events
    assert isinstance(event, Received)
    assert (event.stream, event.rows[0].size) == (first, 200_000)
    for stream in (first, second):
        stream.close()
    inbox.close()
    for end in (stopped, server):
        end.close()


@pytest.mark.parametrize("part_sent", [False, True])
def test_a_request_that_was_interrupted_ends_its_stream(monkeypatch: pytest.MonkeyPatch, part_sent: bool) -> None:
    """Half a request may have gone: nothing may follow it on that connection."""
    server, stream = stream_and_server()
    stream._inbox.watch(stream)

    def interrupted(self: BlockingConnection, pieces: list[bytes]) -> None:
        if part_sent:
            self._socket.sendall(pieces[0][:10])
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(BlockingConnection, "_send_frame", interrupted)
        with pytest.raises(KeyboardInterrupt):
            stream.send(FetchRequest([], [], 1))
    (event,) = stream._inbox.take()
    assert isinstance(event, Closed)
    assert (event.stream, type(event.error)) == (stream, BrokerNotAvailable)
    assert len(server.recv(100, socket.MSG_WAITALL)) == 10 * part_sent  # The call returns at the end of the stream.
    stream._inbox.close()
    server.close()
