"""Tests that Ctrl-C ends a chaos run cleanly, together with all processes that the run has started."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.chaos.interruption import INTERRUPTED_STATUS
from tests.chaos.processes import PROC, all_pids, is_running

pytestmark = [
    pytest.mark.soak,
    pytest.mark.timeout(240),
    pytest.mark.skipif(sys.platform != "linux", reason="The chaos suite requires /proc."),
]

ROOT = Path(__file__).parents[2]
EXIT_TIMEOUT_S = 90
MARKER_VARIABLE = "RAYQUEUE_CHAOS_TEST"


def marked_pids(marker: str) -> list[int]:
    """Returns the running processes that have inherited the marker in their environment."""
    pids = []
    for pid in all_pids():
        try:
            environment = (PROC / str(pid) / "environ").read_bytes()
        except (FileNotFoundError, ProcessLookupError, PermissionError):
            continue
        if f"{MARKER_VARIABLE}={marker}".encode() in environment and is_running(pid):
            pids.append(pid)
    return pids


@pytest.fixture
def marker(tmp_path: Path) -> Iterator[str]:
    """Yields a value that identifies the processes of one run. Kills those that a failed test leaves behind."""
    value = f"chaos-{os.getpid()}-{tmp_path.name}"
    yield value
    for pid in marked_pids(value):
        os.kill(pid, signal.SIGKILL)


def test_ctrl_c_leaves_no_process_behind(tmp_path: Path, marker: str) -> None:
    command = [sys.executable, "-m", "tests.chaos", "1", "--faults=stop-leader", f"--out={tmp_path / 'run'}"]
    with subprocess.Popen(
        command,
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT), MARKER_VARIABLE: marker},
        start_new_session=True,
        text=True,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
    ) as process:
        assert process.stderr is not None
        for line in process.stderr:  # Wait for the end of the first round.
            if "fault" in line or "stop-leader" in line:
                break
        assert len(marked_pids(marker)) > 10  # Ray, the actors and the clients are running.
        os.killpg(process.pid, signal.SIGINT)  # A terminal signals the whole process group.
        output = process.communicate(timeout=EXIT_TIMEOUT_S)[1]
    assert process.returncode == INTERRUPTED_STATUS, output
    assert marked_pids(marker) == []
    assert "Traceback" not in output
    assert "The run was interrupted" in output
