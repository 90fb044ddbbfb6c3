"""How coordinators reach each other."""

from __future__ import annotations

import threading
from queue import SimpleQueue
from typing import Any

import pytest

from rayqueue.actors.coordination import quorum_links
from rayqueue.actors.coordination.quorum_links import KIND, QuorumLinks, serve_quorum
from rayqueue.actors.legacy import PROTOCOL_VERSION, DataServer, Identity
from rayqueue.raft.messages import AnyMessage, TimeoutNowRequest, Voter
from rayqueue.testing import wait_until

WAIT_S = 20.0
HOST = "127.0.0.1"
ME, PEER = Voter(1, "a"), Voter(2, "b")


def test_a_process_that_has_no_thread_left_for_a_while_is_heard_again(monkeypatch: pytest.MonkeyPatch) -> None:
    refused = threading.Event()

    class Refusing(threading.Thread):
        """The first one that is to listen cannot be started."""

        def start(self) -> None:
            if self.name == "quorum-listen" and not refused.is_set():
                refused.set()
                raise RuntimeError("can't start new thread")
            super().start()

    heard: SimpleQueue[AnyMessage] = SimpleQueue()
    identity = Identity(PROTOCOL_VERSION, "c", "coordinator", 2, "i", 0)
    exchanges: Any = {KIND: lambda exchange: serve_quorum(exchange, heard.put)}
    server = DataServer(HOST, 0, identity=identity, exchanges=exchanges)
    monkeypatch.setattr(quorum_links.threading, "Thread", Refusing)
    links = QuorumLinks(ME, "c", None, lambda _: (HOST, server.port), lambda _: None)
    try:
        links.send(TimeoutNowRequest(ME, PEER, 1))
        assert refused.wait(WAIT_S)

        def again() -> bool:
            links.send(TimeoutNowRequest(ME, PEER, 2))  # what was said while there was no connection is lost
            return not heard.empty()

        wait_until(again, WAIT_S, "the message to arrive")
    finally:
        links.stop()
        server.shutdown()


def test_a_peer_is_still_tried_after_thousands_of_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(quorum_links.QuorumLink, "_pause", lambda _, seconds: pauses.append(seconds))
    links = QuorumLinks(ME, "c", None, lambda _: None, lambda _: None)
    try:
        links.send(TimeoutNowRequest(ME, PEER, 1))
        wait_until(lambda: len(pauses) > 2_000, WAIT_S)
    finally:
        links.stop()
    assert pauses[:2] == [0.1, 0.2] and pauses[-1] == quorum_links.RETRY_MAX_S
