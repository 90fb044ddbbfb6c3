"""Creates share groups and dead letters for the tests of the admin client, the command line and the console."""

from __future__ import annotations

import os
import pickle
from pathlib import Path
from typing import Any

from rayqueue import Queue
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, unique_name


def share_group(env: Env, dead_letter_topic: str = "") -> str:
    """Returns the id of a new share group that starts at the beginning of its topics."""
    group = unique_name("workers")
    settings = {"errors.deadletterqueue.topic.name": dead_letter_topic}
    env.admin.alter_group_config(group, settings)
    return group


def reject(queue: Queue, count: int, error: str | Exception = "broken") -> None:
    """Moves the next items of a queue to its dead letters, and waits until that has been stored."""
    for _ in range(count):
        queue.receive(timeout=TIMEOUT).reject(error)
    wait_until(lambda: queue.in_flight() == 0)


def malicious_pickle(marker: Path) -> bytes:
    """Returns a pickle that creates the directory `marker` when it is loaded."""

    class Attack:
        def __reduce__(self) -> Any:
            return os.mkdir, (str(marker),)

    return pickle.dumps(Attack())
