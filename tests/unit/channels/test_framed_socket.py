"""Frames after a timeout, and at the end of a process."""

from __future__ import annotations

import socket
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from rayqueue.channels.framed_socket import FramedSocket

WAIT_S = 60


def test_a_connection_is_not_closed_before_what_runs_at_the_end_of_the_process() -> None:
    """A producer that was not closed sends there: without acks it would never hear that nothing got out."""
    here, there = socket.socketpair()
    script = f"""
        import atexit, socket
        atexit.register(lambda: framed.send(b"the last word"))
        from rayqueue.channels.framed_socket import FramedSocket
        framed = FramedSocket(socket.socket(fileno={there.fileno()}), 1)
    """
    with here, there:
        subprocess.run(
            [sys.executable, "-c", textwrap.dedent(script)],
            pass_fds=[there.fileno()],
            cwd=Path(__file__).parents[3],
            check=True,
            timeout=WAIT_S,
        )
        there.close()
        here.settimeout(WAIT_S)
        assert here.recv(64) == b"the last word"


def test_a_timeout_does_not_outlast_its_call() -> None:
    here, there = socket.socketpair()
    with here, there:
        framed = FramedSocket(here, 1)
        with pytest.raises(TimeoutError):
            framed.receive_within(0.01)
        assert framed.receive_nowait() is None
