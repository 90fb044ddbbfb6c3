"""An operator of the stage workload, in its own process: `python -m tests.chaos.stage_clients`.

The operator deploys a named stage. It then replaces, scales and stops the stage, resends its dead letters and deploys a
broken class at random, until its standard input closes. With `--final`, it repairs all failed records instead.

Ray's workers cannot import the tests. They receive the functions of this module by value, because it is `__main__`.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import random
import sys
import threading
import time
import zlib
from collections.abc import Callable
from functools import partial
from logging.handlers import BufferingHandler
from typing import Any

import pyarrow as pa
import ray
from ray import cloudpickle

import rayqueue
from rayqueue.errors import ConfigError, GroupNotEmpty, RayQueueError, StageFailed
from rayqueue.health.stages import StageDescription
from rayqueue.protocol.dead_letters import read_error
from tests.chaos import stage_checker
from tests.chaos.features import connection
from tests.chaos.group_member import SESSION_TIMEOUT_MS
from tests.chaos.history import Recorder
from tests.chaos.log_clients import client_parser, describe_error, stop_on_stdin_close, value_of
from tests.chaos.stage_checker import REJECTION, TARGETS
from tests.chaos.transaction_checker import PLAIN_TOPIC, TRANSACTION_TIMEOUT_S
from tests.chaos.transaction_clients import REQUEST_TIMEOUT_MS, STAGE_GROUP
from tests.chaos.waiting import pause, wait_for

DEAD_LETTER_TOPIC = "failed"
MEAN_OPERATION_INTERVAL_S = 8.0
# On a busy machine, constant replacements would leave the workers no time to start. Most of them wait for progress.
EARLY_REPLACEMENT_PROBABILITY = 0.1
RETRY_DELAY_S = 1.0
STOP_TIMEOUTS_S = (0, 10)  # Without any time, the workers are killed in the middle of their transactions.
# Each of the three nodes has the CPU for one worker. After a deployment of three, the next one must borrow a worker.
CONCURRENCIES = (1, 2, 3, (1, 3), (2, 3))
UNORDERED_PROBABILITY = 0.8
RECORDS_PER_REJECTION = 40
MAX_CALL_S = 0.05
# Records pile up behind a slow call, so its worker hands batches to the others, and their results must wait for it.
SLOW_CALL_PROBABILITY = 0.05
SLOW_CALL_S = 1.0
TARGET_TOPICS = [target.topic for target in TARGETS]
# The order of the targets has no effect. It identifies a broken deployment in the description of the stage.
BROKEN_TARGET_TOPICS = TARGET_TOPICS[::-1]
CONSTRUCTOR_ERROR = "The model's file is missing."
# `map_topic` raises `StageFailed` with this text if the other operator has stopped the stage in the meantime.
OVERTAKEN_ERROR = "was stopped before it had started"


def predict(batch: pa.Table, version: int | None) -> dict[str, pa.Table]:
    """Returns a result for each record and target. Each version rejects other records, and None rejects none."""
    rows: dict[str, list[dict[str, bytes]]] = {topic: [] for topic in TARGET_TOPICS}
    for record in batch.to_pylist():
        value = record["value"].partition(b" ")[0].decode()
        if version is not None and zlib.crc32(f"{version} {value}".encode()) % RECORDS_PER_REJECTION == 0:
            raise ValueError(REJECTION + value)
        for target in TARGETS:
            key = target.key_of(value, record["partition"])
            # The readers ignore the text after the space. It shows in a kept run which worker has made the call.
            result = f"{target.prefix}{value} for {key} by process {os.getpid()}."
            rows[target.topic].append({"key": key.encode(), "value": result.encode()})
    return {topic: pa.Table.from_pylist(rows[topic]) for topic in TARGET_TOPICS}


def choose_call_duration() -> float:
    if random.random() < SLOW_CALL_PROBABILITY:
        return SLOW_CALL_S
    return random.uniform(0, MAX_CALL_S)


def blocking_model(batch: pa.Table, version: int | None) -> dict[str, pa.Table]:
    time.sleep(choose_call_duration())
    return predict(batch, version)


async def async_model(batch: pa.Table, version: int | None) -> dict[str, pa.Table]:
    await asyncio.sleep(choose_call_duration())  # The calls in flight finish in any order.
    return predict(batch, version)


class BrokenModel:
    def __init__(self) -> None:
        raise FileNotFoundError(CONSTRUCTOR_ERROR)

    def __call__(self, batch: pa.Table) -> None:
        """Is never called."""


class Operator:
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
            operations = [self._scale, self._resend, self._resend, self._deploy_broken]
            if self._may_replace():
                operations += [self._scale, self._replace, self._replace, self._stop_and_deploy]
            self._random.choice(operations)()

    def finish(self) -> None:
        """Lets the stage catch up without help. It then deploys a correct model, and resends all dead letters once."""
        self._wait_until_idle()
        self._deploy(version=None)
        self._admin.resend_dead_letters(STAGE_GROUP)
        self._wait_until_idle()
        stage = self._admin.stop_stage(STAGE_GROUP)
        counts = {"records_out": stage.records_out, "dead_letters": stage.dead_letters, "resent": stage.resent}
        self._history.add("counted", counts=counts)
        with rayqueue.Consumer(connection(self._args), auto_offset_reset="earliest", stop_at="latest") as consumer:
            consumer.subscribe([DEAD_LETTER_TOPIC])
            for letter in consumer:
                error, _ = read_error(letter.headers)
                self._history.add("dead-letter", value=value_of(letter.value), error=error)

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

    def _replace(self) -> None:
        self._deploy(self._random.randrange(1_000_000))

    def _deploy(self, version: int | None) -> None:
        function = self._random.choice([blocking_model, async_model])
        options: dict[str, Any] = {
            "concurrency": self._random.choice(CONCURRENCIES),
            "ordered_calls": self._random.random() >= UNORDERED_PROBABILITY,
        }
        if function is async_model:
            options["max_batches_in_flight"] = 4
        deploy = partial(self._map_topic, function, TARGET_TOPICS, fn_args=[version], **options)
        while not self._attempt("deployed", deploy, value=f"{function.__name__} with {options}"):
            pause(RETRY_DELAY_S)

    def _map_topic(self, function: Callable[..., Any], targets: list[str], **options: Any) -> None:
        rayqueue.map_topic(
            function,
            PLAIN_TOPIC,
            targets,
            name=STAGE_GROUP,
            batch_size=8,
            max_retries=1,
            retry_delay=0.01,
            dead_letter_topic=DEAD_LETTER_TOPIC,
            session_timeout_ms=SESSION_TIMEOUT_MS,
            request_timeout_ms=REQUEST_TIMEOUT_MS,
            transaction_timeout_ms=round(TRANSACTION_TIMEOUT_S * 1000),
            **options,
            **connection(self._args),
        )

    def _deploy_broken(self) -> None:
        """Deploys a class that cannot be constructed. After a clean rejection, the stage must continue without help."""
        self._history.add("deploy-broken")
        before = self._describe()
        if before is None or before.state != "running":
            return
        warnings = BufferingHandler(capacity=sys.maxsize)
        logging.getLogger("rayqueue.stage").addHandler(warnings)
        has_returned = False
        is_rejected = False
        try:
            self._map_topic(BrokenModel, BROKEN_TARGET_TOPICS)
            has_returned = True
        except RayQueueError as error:
            is_rejected = isinstance(error, StageFailed) and CONSTRUCTOR_ERROR in str(error)
            if is_rejected:
                self._history.add("broken-rejected")
            else:
                self._record_failure(error)
        finally:
            logging.getLogger("rayqueue.stage").removeHandler(warnings)
        while (after := self._describe()) is None:
            pause(RETRY_DELAY_S)
        is_stored = list(after.targets) == BROKEN_TARGET_TOPICS
        if is_stored:
            self._history.add("broken-stored")
        is_overtaken = not is_stored and after.deployed_ms != before.deployed_ms
        if has_returned and not warnings.buffer and not is_overtaken:
            self._history.add("broken-accepted")
        if is_stored or not is_rejected:  # A deployment that still waits could later replace a stopped stage.
            self._replace()

    def _scale(self) -> None:
        concurrency = self._random.choice(CONCURRENCIES)
        # The other operator may have stopped the stage.
        self._attempt("scaled", partial(self._admin.scale_stage, STAGE_GROUP, concurrency), ConfigError)

    def _resend(self) -> None:
        limit = self._random.choice([None, 3])
        self._attempt("resent", partial(self._admin.resend_dead_letters, STAGE_GROUP, limit))

    def _stop_and_deploy(self) -> None:
        timeout_s = self._random.choice(STOP_TIMEOUTS_S)
        self._history.add("stop")
        # The other operator may deploy the stage during the call.
        self._attempt("stopped", partial(self._admin.stop_stage, STAGE_GROUP, timeout_s), GroupNotEmpty)
        self._replace()

    def _describe(self) -> StageDescription | None:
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

    def _wait_until_idle(self) -> None:
        def is_idle() -> bool:
            stage = self._admin.describe_stage(STAGE_GROUP)
            has_work = stage.lag != 0 or stage.is_blocked or stage.is_resending
            if stage.state != "running" or has_work:
                raise RayQueueError(f"The stage is not idle: {stage}")  # The timeout reports the last error.
            return True

        wait_for(is_idle, self._args.end_timeout, "the stage to process all input")


def main() -> int:
    parser = client_parser("tests.chaos.stage_clients", __doc__)
    parser.add_argument("--ray-address", required=True, help="The address of the Ray cluster.")
    args = parser.parse_args()
    stop = stop_on_stdin_close()
    ray.init(address=args.ray_address, log_to_driver=False, logging_level=logging.ERROR)
    cloudpickle.register_pickle_by_value(stage_checker)  # The functions use its `Target`.
    operator = Operator(args, Recorder(args.history, args.name))
    if args.final:
        operator.finish()
    else:
        operator.run(stop)
    return 0


if __name__ == "__main__":
    sys.exit(main())
