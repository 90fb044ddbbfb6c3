"""An operator of the stage workload, in its own process: `python -m tests.chaos.stage_clients`.

The operator deploys a named stage. It then replaces, scales and stops the stage and resends its dead letters at random,
until its standard input closes. With `--final`, it repairs all failed records instead.

Ray's workers cannot import the tests. They receive the functions of this module by value, because it is `__main__`.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import random
import sys
import threading
import time
import zlib
from collections.abc import Callable
from functools import partial
from typing import Any

import pyarrow as pa
import ray

import rayqueue
from rayqueue.errors import ConfigError, GroupNotEmpty, RayQueueError
from rayqueue.protocol.dead_letters import read_error
from tests.chaos.features import connection
from tests.chaos.group_member import SESSION_TIMEOUT_MS
from tests.chaos.history import Recorder
from tests.chaos.log_clients import client_parser, describe_error, stop_on_stdin_close, value_of
from tests.chaos.stage_checker import REJECTION, RESULT_PREFIX
from tests.chaos.transaction_checker import OUTPUT_TOPIC, PLAIN_TOPIC, TRANSACTION_TIMEOUT_S
from tests.chaos.transaction_clients import REQUEST_TIMEOUT_MS, STAGE_GROUP
from tests.chaos.waiting import pause, wait_for

DEAD_LETTER_TOPIC = "failed"
MEAN_OPERATION_INTERVAL_S = 8.0
# On a busy machine, constant replacements would leave the workers no time to start. Most of them wait for progress.
EARLY_REPLACEMENT_PROBABILITY = 0.1
RETRY_DELAY_S = 1.0
STOP_TIMEOUTS_S = (0, 10)  # Without any time, the workers are killed in the middle of their transactions.
CONCURRENCIES = (1, 2, 3, (1, 3))  # Each of the three nodes has the CPU for one worker.
RECORDS_PER_REJECTION = 40
MAX_CALL_S = 0.05


def predict(batch: pa.Table, version: int | None) -> pa.Table:
    """Returns one result for each record. Each version rejects other records, and the version None rejects none."""
    results = []
    for payload in batch["value"].to_pylist():
        value = payload.partition(b" ")[0].decode()
        if version is not None and zlib.crc32(f"{version} {value}".encode()) % RECORDS_PER_REJECTION == 0:
            raise ValueError(REJECTION + value)
        results.append((RESULT_PREFIX + value).encode())
    return pa.table({"value": results})


def blocking_model(batch: pa.Table, version: int | None) -> pa.Table:
    time.sleep(random.uniform(0, MAX_CALL_S))
    return predict(batch, version)


async def async_model(batch: pa.Table, version: int | None) -> pa.Table:
    await asyncio.sleep(random.uniform(0, MAX_CALL_S))  # The calls in flight finish in any order.
    return predict(batch, version)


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
            operations = [self._scale, self._resend, self._resend]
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
        try:
            stage = self._admin.describe_stage(STAGE_GROUP)
        except RayQueueError as error:
            self._history.add("operation-failed", error=describe_error(error))
            return False
        previous, self._records_in = self._records_in, stage.records_in
        if stage.state == "running" and stage.records_in > previous:
            return True
        return stage.records_in > 0 and self._random.random() < EARLY_REPLACEMENT_PROBABILITY

    def _replace(self) -> None:
        self._deploy(self._random.randrange(1_000_000))

    def _deploy(self, version: int | None) -> None:
        options: dict[str, Any] = {"fn": blocking_model}
        if self._random.random() < 0.5:
            options = {"fn": async_model, "max_batches_in_flight": 4}
        deploy = partial(
            rayqueue.map_topic,
            source=PLAIN_TOPIC,
            target=OUTPUT_TOPIC,
            name=STAGE_GROUP,
            fn_args=[version],
            batch_size=8,
            concurrency=self._random.choice(CONCURRENCIES),
            max_retries=1,
            retry_delay=0.01,
            dead_letter_topic=DEAD_LETTER_TOPIC,
            session_timeout_ms=SESSION_TIMEOUT_MS,
            request_timeout_ms=REQUEST_TIMEOUT_MS,
            transaction_timeout_ms=round(TRANSACTION_TIMEOUT_S * 1000),
            **options,
            **connection(self._args),
        )
        while not self._attempt("deployed", deploy):
            pause(RETRY_DELAY_S)

    def _scale(self) -> None:
        concurrency = self._random.choice(CONCURRENCIES)
        # The other operator may have stopped the stage.
        self._attempt("scaled", partial(self._admin.scale_stage, STAGE_GROUP, concurrency), ConfigError)

    def _resend(self) -> None:
        limit = self._random.choice([None, 3])
        self._attempt("resent", partial(self._admin.resend_dead_letters, STAGE_GROUP, limit))

    def _stop_and_deploy(self) -> None:
        timeout_s = self._random.choice(STOP_TIMEOUTS_S)
        # The other operator may deploy the stage during the call.
        self._attempt("stopped", partial(self._admin.stop_stage, STAGE_GROUP, timeout_s), GroupNotEmpty)
        self._replace()

    def _attempt(self, success: str, operation: Callable[[], object], *allowed: type[RayQueueError]) -> bool:
        """Records the outcome of an operation, and returns whether it has succeeded."""
        try:
            operation()
        except RayQueueError as error:
            is_explained = error.retriable or isinstance(error, allowed)
            self._history.add("operation-failed" if is_explained else "error", error=describe_error(error))
            return False
        self._history.add(success)
        return True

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
    operator = Operator(args, Recorder(args.history, args.name))
    if args.final:
        operator.finish()
    else:
        operator.run(stop)
    return 0


if __name__ == "__main__":
    sys.exit(main())
