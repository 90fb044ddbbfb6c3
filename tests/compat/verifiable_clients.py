"""Reads the events that Kafka's verifiable clients print."""

from __future__ import annotations

import json
from typing import Any

from rayqueue.testing import wait_until
from tests.compat.harness import (
    TIMEOUT_S,
    BackgroundProgram,
)


def events(program: BackgroundProgram, *names: str) -> list[dict[str, Any]]:
    return [event for event in map(json.loads, program.lines()) if event["name"] in names]


def records(program: BackgroundProgram, name: str) -> list[tuple[int, int, str]]:
    return [(event["partition"], event["offset"], event["value"]) for event in events(program, name)]


def wait_for_more_acks(producer: BackgroundProgram) -> None:
    target = len(producer.lines()) + 500
    wait_until(lambda: len(producer.lines()) >= target, TIMEOUT_S, "more acknowledgements")
