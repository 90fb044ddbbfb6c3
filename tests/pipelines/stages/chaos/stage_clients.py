"""An operator of the stage workload, in its own process: `python -m tests.pipelines.stages.chaos.stage_clients`.

The operator deploys a named stage. It then replaces, scales and stops the stage, resends its dead letters and deploys a
broken class at random, until its standard input closes. With `--final`, it repairs all failed records instead.

Ray's workers cannot import the tests. They receive the functions of this module by value, because it is `__main__`.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import sys
import time
import zlib
from collections.abc import Callable
from functools import partial
from logging.handlers import BufferingHandler
from typing import Any

import pyarrow as pa
from ray import cloudpickle

import rayqueue
from rayqueue.common.protocol.dead_letters import read_error
from rayqueue.errors import RayQueueError, StageFailed
from tests.chaos.features import connection
from tests.chaos.log_clients import client_parser, value_of
from tests.chaos.waiting import pause, wait_for
from tests.pipelines.stages.chaos import stage_checker
from tests.pipelines.stages.chaos.stage_checker import REJECTION, TARGETS
from tests.pipelines.stages.chaos.stage_operator import (
    CONCURRENCIES,
    DEAD_LETTER_TOPIC,
    RETRY_DELAY_S,
    Operator,
    operate,
)
from tests.server.transactions.chaos.transaction_checker import PLAIN_TOPIC
from tests.server.transactions.chaos.transaction_clients import STAGE_GROUP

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


class StageOperator(Operator):
    """Operates a stage of `map_topic`."""

    def _own_operations(self) -> list[Callable[[], object]]:
        return [self._resend, self._resend, self._deploy_broken]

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
            batch_size=8,
            max_retries=1,
            retry_delay=0.01,
            **options,
            **self._common_options(),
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

    def _resend(self) -> None:
        limit = self._random.choice([None, 3])
        self._attempt("resent", partial(self._admin.resend_dead_letters, STAGE_GROUP, limit))

    def _wait_until_idle(self) -> None:
        def is_idle() -> bool:
            stage = self._admin.describe_stage(STAGE_GROUP)
            has_work = stage.lag != 0 or stage.is_blocked or stage.is_resending
            if stage.state != "running" or has_work:
                raise RayQueueError(f"The stage is not idle: {stage}")  # The timeout reports the last error.
            return True

        wait_for(is_idle, self._args.end_timeout, "the stage to process all input")


if __name__ == "__main__":
    cloudpickle.register_pickle_by_value(stage_checker)  # The functions use its `Target`.
    operate(StageOperator, client_parser("tests.pipelines.stages.chaos.stage_clients", __doc__))
