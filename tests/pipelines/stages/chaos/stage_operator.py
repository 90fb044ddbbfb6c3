"""The part of an operator that the stage workload and the files workload share."""

from __future__ import annotations

import argparse
import logging
import random
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import Any

import ray

import rayqueue
from rayqueue.common.health.stages import StageStatus
from rayqueue.errors import ConfigError, GroupNotEmpty, RayQueueError, StageFailed
from tests.chaos.features import connection
from tests.chaos.group_member import SESSION_TIMEOUT_MS
from tests.chaos.history import Recorder
from tests.chaos.log_clients import describe_error, stop_on_stdin_close
from tests.server.transactions.chaos.transaction_checker import TRANSACTION_TIMEOUT_S
from tests.server.transactions.chaos.transaction_clients import REQUEST_TIMEOUT_MS, STAGE_GROUP

DEAD_LETTER_TOPIC = "failed"
MEAN_OPERATION_INTERVAL_S = 8.0
# On a busy machine, constant replacements would leave the workers no time to start. Most of them wait for progress.
EARLY_REPLACEMENT_PROBABILITY = 0.1
RETRY_DELAY_S = 1.0
STOP_TIMEOUTS_S = (0, 10)  # Without any time, the workers are killed in the middle of their transactions.
# Each of the three nodes has the CPU for one worker. After a deployment of three, the next one must preempt a worker.
CONCURRENCIES = (1, 2, 3, (1, 3), (2, 3))
# A deployment raises `StageFailed` with this text if the other operator has stopped the stage in the meantime.
OVERTAKEN_ERROR = "was stopped before it had started"


class Operator(ABC):
    """Operates the stage. Two operators run at the same time, and their operations can overlap.

    An operator begins with a deployment, and repeats a deployment until it succeeds. A stage must therefore be running
    after the last operator has finished, even if earlier ones were killed.
    """

    def __init__(self, args: argparse.Namespace, history: Recorder) -> None:
        self._args = args
        self._history = history
        self._random = random.Random(f"{args.name} {args.seed}")
        self._records_in = 0
        self._admin = rayqueue.AdminClient(connection(args))

    def run(self, stop: threading.Event) -> None:
        """Performs random operations until `stop` is set."""
        self._replace()
        while not stop.wait(self._random.expovariate(1 / MEAN_OPERATION_INTERVAL_S)):
            operations = [self._scale, *self._own_operations()]
            if self._may_replace():
                operations += [self._scale, self._replace, self._replace, self._stop_and_deploy]
            self._random.choice(operations)()

    @abstractmethod
    def finish(self) -> None:
        """Lets the stage process all input after the faults, stops it, and records its numbers and its letters."""

    @abstractmethod
    def _own_operations(self) -> list[Callable[[], object]]:
        """Returns the operations that only this kind of stage has."""

    @abstractmethod
    def _replace(self) -> None:
        """Deploys the stage, and repeats that until it succeeds."""

    def _common_options(self) -> dict[str, Any]:
        """Returns the arguments that every deployment has."""
        return {
            "name": STAGE_GROUP,
            "dead_letter_topic": DEAD_LETTER_TOPIC,
            "session_timeout_ms": SESSION_TIMEOUT_MS,
            "request_timeout_ms": REQUEST_TIMEOUT_MS,
            "transaction_timeout_ms": round(TRANSACTION_TIMEOUT_S * 1000),
            **connection(self._args),
        }

    def _may_replace(self) -> bool:
        """Returns whether the stage has made progress since the last call. Once it has worked, chance can suffice."""
        stage = self._describe()
        if stage is None:
            return False
        previous = self._records_in
        self._records_in = stage.records_in
        if stage.state == "running" and stage.records_in > previous:
            return True
        return stage.records_in > 0 and self._random.random() < EARLY_REPLACEMENT_PROBABILITY

    def _scale(self) -> None:
        concurrency = self._random.choice(CONCURRENCIES)
        # The other operator may have stopped the stage.
        self._attempt("scaled", partial(self._admin.scale_stage, STAGE_GROUP, concurrency), ConfigError)

    def _stop_and_deploy(self) -> None:
        timeout_s = self._random.choice(STOP_TIMEOUTS_S)
        self._history.add("stop")
        # The other operator may deploy the stage during the call.
        self._attempt("stopped", partial(self._admin.stop_stage, STAGE_GROUP, timeout_s), GroupNotEmpty)
        self._replace()

    def _describe(self) -> StageStatus | None:
        """Returns the description of the stage, or None if a fault prevents that."""
        try:
            return self._admin.describe_stage(STAGE_GROUP)
        except RayQueueError as error:
            self._history.add("operation-failed", error=describe_error(error))
            return None

    def _attempt(
        self, success: str, operation: Callable[[], object], *allowed: type[RayQueueError], value: str | None = None
    ) -> bool:
        """Records the outcome of an operation, and returns whether it has succeeded. `value` describes it."""
        try:
            operation()
        except RayQueueError as error:
            self._record_failure(error, *allowed)
            return False
        self._history.add(success, value=value)
        return True

    def _record_failure(self, error: RayQueueError, *allowed: type[RayQueueError]) -> None:
        is_overtaken = isinstance(error, StageFailed) and OVERTAKEN_ERROR in str(error)
        is_explained = error.retriable or is_overtaken or isinstance(error, allowed)
        self._history.add("operation-failed" if is_explained else "error", error=describe_error(error))


def operate(operator_type: type[Operator], parser: argparse.ArgumentParser) -> None:
    """Runs an operator as the main program of this process."""
    parser.add_argument("--ray-address", required=True, help="The address of the Ray cluster.")
    args = parser.parse_args()
    stop = stop_on_stdin_close()
    ray.init(address=args.ray_address, log_to_driver=False, logging_level=logging.ERROR)
    operator = operator_type(args, Recorder(args.history, args.name))
    if args.final:
        operator.finish()
    else:
        operator.run(stop)
