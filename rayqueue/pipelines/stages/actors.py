"""The Ray actors of a stage. The supervisor owns the workers, so they die with it.

Ray stores a pickle that names an actor's class and each of its methods, and loads it with the installed release. These
classes must therefore keep their module and their two methods. Everything behind them can change.
"""

# Decision: The supervisor and the workers receive dicts with a version, which contain no class of rayqueue. Workers
#   exchange batches only with workers of their own release.
# Reason: Ray stores a pickle that names every method of an actor's class, and loads it with the installed release. Such
#   a class can therefore never gain or lose a method.
# Cost: A type checker cannot compare a message with the method that handles it.

from __future__ import annotations

import logging
import time
from functools import partial
from typing import Any

from rayqueue.common.util.file_modes import make_output_private
from rayqueue.common.util.log_text import LogFormatter
from rayqueue.pipelines.stages.control.supervisor import Supervisor
from rayqueue.pipelines.stages.messages import Message, dispatch
from rayqueue.pipelines.stages.worker.service import WorkerService


class StageSupervisor:
    """Passes its messages to a `Supervisor`."""

    def __init__(self, start: Message) -> None:
        make_output_private()
        self._supervisor = dispatch(start, {"start": partial(Supervisor, StageWorkerActor)})

    async def handle(self, message: Message) -> Any:
        return await dispatch(message, self._supervisor.handlers)


class StageWorkerActor:
    """Passes its messages to a `WorkerService`. It has threads and no event loop, so user code can call `ray.get`."""

    def __init__(self, start: Message) -> None:
        make_output_private()
        _add_time_to_warnings()
        self._service = dispatch(start, {"start": WorkerService})

    def handle(self, message: Message) -> Any:
        return dispatch(message, self._service.handlers)


def _add_time_to_warnings() -> None:
    """Ray's log files have no times. This format applies unless the user's code configures logging."""
    formatter = LogFormatter("%(asctime)s %(message)s", "%Y-%m-%dT%H:%M:%SZ")
    formatter.converter = time.gmtime
    if logging.lastResort is not None:
        logging.lastResort.setFormatter(formatter)
