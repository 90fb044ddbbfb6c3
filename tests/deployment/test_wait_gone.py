"""What `shutdown` has run on each node: it returns when the processes have ended, those that hang by force."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from rayqueue.actors.deployment.nodes import _wait_gone


def process(name: str, first: str = "") -> subprocess.Popen[bytes]:
    """One that waits, under this name, after it has run `first`."""
    code = f"{first}\nopen('/proc/self/comm', 'w').write({name!r}); print(flush=True); input()"
    made = subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert made.stdout is not None
    made.stdout.readline()
    return made


def test_one_that_ends_just_before_it_is_killed_does_not_save_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    made = [process("ray::PartitionR"), process("ray::c/broker-")]
    kill, ended = os.kill, made[0].pid

    def late(pid: int, number: int) -> None:
        if (pid, number) == (ended, signal.SIGKILL):
            kill(pid, number)
            os.waitpid(pid, 0)
        kill(pid, number)

    monkeypatch.setattr(os, "kill", late)
    try:
        assert _wait_gone()([one.pid for one in made], 0.1) == []
    finally:
        for one in made:
            one.kill()
            one.communicate()


def test_a_process_that_got_the_id_of_one_that_has_ended_is_left_alone() -> None:
    other = process("postgres")
    try:
        assert _wait_gone()([other.pid], 0.1) == []
        assert other.poll() is None
    finally:
        other.kill()
        other.communicate()


def test_neither_does_one_that_is_another_users_keep_it_from_waiting_for_ours(monkeypatch: pytest.MonkeyPatch) -> None:
    ours, kill = process("ray::PartitionR"), os.kill

    def refused(pid: int, number: int) -> None:
        if pid == 1:
            raise PermissionError(1, "Operation not permitted")
        kill(pid, number)

    monkeypatch.setattr(os, "kill", refused)
    try:
        assert _wait_gone()([1, ours.pid], 0.1) == []
        assert ours.wait(10) == -signal.SIGKILL
    finally:
        ours.kill()
        ours.communicate()


THREADS = """
import threading
held = bytearray(b"x") * (100 << 20)
for _ in range(40):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
"""


def test_one_is_waited_for_until_its_last_thread_has_ended() -> None:
    """The first is shown as a zombie long before: until the last one has gone, ports and locks are taken."""
    ours = process("ray::PartitionR", THREADS)
    try:
        ours.kill()
        while Path(f"/proc/{ours.pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z":
            continue
        assert _wait_gone()([ours.pid], 10) == []
        assert len(os.listdir(f"/proc/{ours.pid}/task")) == 1
    finally:
        ours.communicate()
