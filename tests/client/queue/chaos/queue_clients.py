"""A producer or a worker of the queue workload, in its own process: `python -m tests.client.queue.chaos.queue_clients`.

The client writes its history until its standard input closes. A worker started with `--final` instead accepts all tasks
that remain, and reads the dead letters.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Literal
from unittest.mock import patch

from ray.util.queue import Empty, Full

import rayqueue
from rayqueue.client.network.client import NodeConnection
from rayqueue.errors import DeliveryTimeout, InvalidRecordState, RayQueueError
from tests.chaos.features import connection
from tests.chaos.history import Recorder, load_directory
from tests.chaos.log_clients import (
    ERROR_BACKOFF_S,
    POLL_TIMEOUT_S,
    client_parser,
    describe_error,
    stop_on_stdin_close,
    value_of,
)
from tests.chaos.waiting import pause, wait_for
from tests.client.queue.chaos.queue_checker import LOCK_DURATION_S, QUEUE, ShareGroupChecker

SHARE_GROUP = "workers"
DEAD_LETTER_TOPIC = "dlq.workers"

Outcome = Literal["accept", "release", "reject"]
OUTCOME_WEIGHTS: dict[Outcome, int] = {"accept": 90, "release": 8, "reject": 2}
# A worker always releases one in this many values, so that they reach the delivery limit.
FAILING_INTERVAL = 53
MAX_BATCH_RECORDS = 20
# The final worker takes larger batches, because a long run can leave a large backlog.
FINAL_BATCH_RECORDS = 500
MAX_WORK_S = 0.02
# A slow task takes between half and one and a half times the lock duration. A worker starts one at this mean interval.
MEAN_SLOW_TASK_INTERVAL_S = 6.0
RENEWAL_INTERVAL_S = LOCK_DURATION_S / 4
RENEWAL_PROBABILITY = 0.5
GET_PROBABILITY = 0.4
PUT_TIMEOUT_S = 2.0


def open_queue(args: argparse.Namespace) -> rayqueue.Queue:
    return rayqueue.Queue(name=QUEUE, format="json", **connection(args))


class QueueProducer:
    """Puts unique values into the queue, one at a time."""

    def __init__(self, args: argparse.Namespace, history: Recorder) -> None:
        self._name = args.name
        self._interval_s = 1 / args.rate
        self._history = history
        self._queue = open_queue(args)

    def run(self, stop: threading.Event) -> None:
        """Puts values until `stop` is set."""
        count = 0
        while not stop.is_set():
            count += 1
            next_put_at = time.monotonic() + self._interval_s
            self._put(f"{self._name}-{count}")
            stop.wait(next_put_at - time.monotonic())

    def _put(self, value: str) -> None:
        self._history.add("send", value=value)
        try:
            self._queue.put(value, timeout=PUT_TIMEOUT_S)
        except (Full, RayQueueError) as error:
            event = "unknown" if isinstance(error, DeliveryTimeout) else "fail"
            self._history.add(event, value=value, error=describe_error(error))
        else:
            self._history.add("ack", value=value)


class Worker(ABC):
    """Takes tasks and acknowledges them, with one call at a time."""

    def __init__(self, args: argparse.Namespace, history: Recorder) -> None:
        self._history = history
        self._directory: Path = args.history.parent
        self._group = args.group
        self._final = args.final
        self._end_timeout_s = args.end_timeout
        self._random = random.Random(f"{args.name} {args.seed}")
        self._slow_task_at = self._next_slow_task_time()

    def run(self, stop: threading.Event) -> None:
        """Works until `stop` is set. The final worker works until no task remains."""
        try:
            if self._final:
                self._drain()
            else:
                while not stop.is_set():
                    self._work()
        finally:
            self._close()
        self._history.add("done")

    @abstractmethod
    def _work(self) -> bool:
        """Takes the next tasks and processes them. Returns whether there were any."""

    @abstractmethod
    def _read_dead_letters(self) -> list[tuple[str, int]]:
        """Returns the value and the timestamp of the next dead letters, or nothing if there are none at the moment."""

    @abstractmethod
    def _close(self) -> None:
        """Closes the clients."""

    def _drain(self) -> None:
        """Works until the histories have no unfinished task, or until nothing has arrived for the end timeout."""
        deadline = time.monotonic() + self._end_timeout_s
        while time.monotonic() < deadline:
            if self._work():
                deadline = time.monotonic() + self._end_timeout_s
            elif letters := self._read_dead_letters():
                clock_difference_ns = time.monotonic_ns() - time.time_ns()
                times = [timestamp_ms * 1_000_000 + clock_difference_ns for _, timestamp_ms in letters]
                self._history.add("dead-letter", values=[value for value, _ in letters], times=times)
                deadline = time.monotonic() + self._end_timeout_s
            elif not self._has_unfinished_tasks():
                return

    def _has_unfinished_tasks(self) -> bool:
        checker = ShareGroupChecker()
        for event in load_directory(self._directory):
            if event.group == self._group:
                checker.add(event)
        return bool(checker.lost_tasks())

    def _choose_outcome(self, value: str) -> Outcome:
        if self._final:
            return "accept"
        if int(value.rpartition("-")[2]) % FAILING_INTERVAL == 0:
            return "release"
        return self._random.choices(list(OUTCOME_WEIGHTS), list(OUTCOME_WEIGHTS.values()))[0]

    def _choose_duration(self) -> float:
        """Returns the number of seconds for which the worker processes the tasks that it has just received."""
        if self._final:
            return 0.0
        if time.monotonic() < self._slow_task_at:
            return self._random.uniform(0, MAX_WORK_S)
        duration_s = self._random.uniform(0.5, 1.5) * LOCK_DURATION_S
        self._slow_task_at = self._next_slow_task_time() + duration_s
        return duration_s

    def _next_slow_task_time(self) -> float:
        return time.monotonic() + self._random.expovariate(1 / MEAN_SLOW_TASK_INTERVAL_S)

    def _acknowledge(self, kind: str, values: list[str], send: Callable[[], None]) -> bool:
        """Records an acknowledgement and its result. Returns False if the leader refused it."""
        self._history.add(kind, values=values)
        try:
            send()
        except InvalidRecordState:
            self._history.add("refused")
            return False
        except RayQueueError as error:
            self._record_error("acknowledgement-unknown", error)
        else:
            self._history.add("confirmed")
        return True

    def _record_error(self, event: str, error: RayQueueError) -> None:
        """Records the failure of a call. A fault can cause only retriable errors."""
        self._history.add(event, error=describe_error(error))
        if not error.retriable:
            self._history.add("error", error=describe_error(error))
            pause(ERROR_BACKOFF_S)


class QueueWorker(Worker):
    """Takes items from the queue with `get`, `receive` and `receive_batch`. The queue renews the locks."""

    def __init__(self, args: argparse.Namespace, history: Recorder) -> None:
        super().__init__(args, history)
        self._queue = open_queue(args)
        self._dead_letters = self._queue.dead_letters

    def _work(self) -> bool:
        return self._get() if self._random.random() < GET_PROBABILITY else self._receive()

    def _get(self) -> bool:
        self._history.add("get")
        try:
            values = [self._queue.get(timeout=POLL_TIMEOUT_S)]
        except Empty:
            values = []
        except RayQueueError as error:
            self._record_error("get-unknown", error)
            return False
        self._history.add("removed", values=values)
        return bool(values)

    def _receive(self) -> bool:
        self._history.add("receive")
        try:
            if (count := self._random.choice((1, 1, 2, 5))) == 1:
                tasks = [self._queue.receive(timeout=POLL_TIMEOUT_S)]
            else:
                tasks = list(self._queue.receive_batch(count, timeout=POLL_TIMEOUT_S))
        except Empty:
            self._history.add("received", values=[])
            return False
        except RayQueueError as error:
            self._record_error("receive-failed", error)
            return False
        self._history.add("received", values=[task.value for task in tasks])
        pause(self._choose_duration())
        for task in tasks:
            outcome = self._choose_outcome(task.value)
            send = {"accept": task.acknowledge, "release": task.release, "reject": task.reject}[outcome]
            self._acknowledge(outcome, [task.value], send)
        return True

    def _read_dead_letters(self) -> list[tuple[str, int]]:
        letters = []
        for _ in range(self._dead_letters.qsize()):
            with self._dead_letters.receive(block=False) as letter:
                letters.append((letter.value, letter.timestamp))
        return letters

    def _close(self) -> None:
        """Does nothing, because a queue finishes its background work when the process exits."""


class ShareWorker(Worker):
    """Takes batches of records with a `ShareConsumer`. It renews the locks of only some of its slow batches."""

    def __init__(self, args: argparse.Namespace, history: Recorder) -> None:
        super().__init__(args, history)
        self._connection = connection(args)
        self._consumer = rayqueue.ShareConsumer(args.topic, self._connection, group_id=SHARE_GROUP)
        self._dead_letters: rayqueue.Consumer | None = None

    def _work(self) -> bool:
        self._history.add("receive")
        count = FINAL_BATCH_RECORDS if self._final else self._random.randint(1, MAX_BATCH_RECORDS)
        try:
            messages = self._consumer.consume(count, POLL_TIMEOUT_S)
        except RayQueueError as error:
            self._record_error("receive-failed", error)
            return False
        self._history.add("received", values=_values(messages))
        if not messages:
            return False
        by_outcome = defaultdict(list)
        for message in self._process(messages):
            by_outcome[self._choose_outcome(value_of(message.value))].append(message)
        for outcome, chosen in by_outcome.items():
            self._acknowledge_by_partition(outcome, chosen)
        return True

    def _process(self, messages: list[rayqueue.Message]) -> list[rayqueue.Message]:
        """Spends the time of a batch, and returns the messages whose renewal was not refused."""
        ends_at = time.monotonic() + self._choose_duration()
        if self._random.random() < RENEWAL_PROBABILITY:
            while ends_at - time.monotonic() > RENEWAL_INTERVAL_S:
                pause(RENEWAL_INTERVAL_S)
                messages = self._acknowledge_by_partition("renew", messages)
        pause(ends_at - time.monotonic())
        return messages

    def _acknowledge_by_partition(self, kind: Any, messages: list[rayqueue.Message]) -> list[rayqueue.Message]:
        """Returns the messages that were not refused. Only the records of one partition succeed or fail together."""
        remaining = []
        for partition in sorted({message.partition for message in messages}):
            part = [message for message in messages if message.partition == partition]
            if self._acknowledge(kind, _values(part), partial(self._consumer.acknowledge, part, kind)):
                remaining += part
        return remaining

    def _read_dead_letters(self) -> list[tuple[str, int]]:
        if self._dead_letters is None:
            self._dead_letters = rayqueue.Consumer(DEAD_LETTER_TOPIC, self._connection, auto_offset_reset="earliest")
        letters = self._dead_letters.consume(timeout=POLL_TIMEOUT_S)
        return [(value_of(letter.value), letter.timestamp) for letter in letters]

    def _close(self) -> None:
        self._consumer.close()
        if self._dead_letters is not None:
            self._dead_letters.close()


def _values(messages: list[rayqueue.Message]) -> list[str]:
    return [value_of(message.value) for message in messages]


@contextlib.contextmanager
def recording_disconnections(history: Recorder) -> Iterator[None]:
    """Records each connection that closes. That can end the worker's locks, but the public API does not show it."""
    close = NodeConnection.close

    def record_and_close(connection: NodeConnection, *args: Any) -> None:
        if not connection.closed:
            history.add("disconnected")
        close(connection, *args)

    with patch.object(NodeConnection, "close", record_and_close):
        yield


def main() -> int:
    parser = client_parser("tests.client.queue.chaos.queue_clients", __doc__)
    parser.add_argument("role", choices=["producer", "worker"])
    parser.add_argument("--rate", type=float, default=80.0, help="The highest number of values to put per second.")
    args = parser.parse_args()
    history = Recorder(args.history, args.name, args.group)
    workers = {QUEUE: QueueWorker, SHARE_GROUP: ShareWorker}
    client_type = QueueProducer if args.role == "producer" else workers[args.group]
    with recording_disconnections(history):
        client = wait_for(partial(client_type, args, history), args.end_timeout, "the cluster")
        client.run(stop_on_stdin_close())
    return 0


if __name__ == "__main__":
    sys.exit(main())
