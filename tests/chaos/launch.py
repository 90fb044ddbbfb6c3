"""Starts a chaos run from a test. The run needs its own process, because it kills the processes of its Ray cluster."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator

from tests.chaos.processes import ROOT, descendants, python_environment, send_signal

EXIT_TIMEOUT_S = 90


@contextlib.contextmanager
def chaos_process(*arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Yields the process of a run, whose `stdout` also has its standard error.

    A run that outlasts the block is ended together with Ray and its clients. SIGKILL alone would leave those running.
    """
    with subprocess.Popen(
        [sys.executable, "-m", "tests.chaos", *arguments],
        cwd=ROOT,
        env={**os.environ, **python_environment()},
        start_new_session=True,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    ) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                _end(process)


def _end(process: subprocess.Popen[str]) -> None:
    """Lets a run end its own processes, and kills all of them if that takes too long."""
    process.terminate()
    try:
        process.communicate(timeout=EXIT_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        send_signal(descendants(process.pid), signal.SIGKILL)
