"""A pytest plugin that adds the exit status and the Python stacks to the report of a parallel worker that has crashed.

pytest prints the stacks at the time of the crash. They are then missing from the summary and from the JUnit file.
"""

from __future__ import annotations

import faulthandler
import os
import tempfile
from pathlib import Path
from typing import Any

import pytest


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    """Creates the file for the stacks of one worker."""
    descriptor, path = tempfile.mkstemp(prefix="pytest-crash-")
    os.close(descriptor)
    node.workerinput["crash_file"] = path
    node.config.add_cleanup(Path(path).unlink)


def pytest_sessionstart(session: pytest.Session) -> None:
    if worker_input := getattr(session.config, "workerinput", None):
        faulthandler.enable(os.open(worker_input["crash_file"], os.O_WRONLY))


@pytest.hookimpl(optionalhook=True)
def pytest_handlecrashitem(report: Any) -> None:
    status = report.node.gateway._io.wait()  # A negative status is the number of a signal.
    stacks = Path(report.node.workerinput["crash_file"]).read_text()
    report.longrepr = f"{report.longrepr}\n{stacks}\nThe worker exited with status {status}."
