"""Enqueues failed tasks again, with their ids.

A task first returns to its queue, then becomes pending, and only then leaves its queue for failures. An interruption
can therefore repeat a task, but loses none.
"""

from __future__ import annotations

import math
from contextlib import suppress
from functools import partial

import msgspec

from rayqueue.client.queue.handle import QueueHandle, Task, run
from rayqueue.errors import InvalidRecordState, UnknownTopicOrPartition
from rayqueue.queue import Empty
from rayqueue.serve.messages import TASK_QUEUE_HEADER, TaskId, TaskMessage, decode_message
from rayqueue.serve.result_store import ResultStore, TaskStatus
from rayqueue.serve.worker import TaskQueues, on_current_queue


class FailedTaskSender:
    """One call of `QueueAdapter.resend_failed_tasks`. It resends a task only once, even if the task fails again."""

    def __init__(self, queues: TaskQueues, store: ResultStore, limit: int | None) -> None:
        self._queues = queues
        self._store = store
        self._limit = math.inf if limit is None else limit
        self._resent: set[TaskId] = set()

    def run(self) -> int:
        """Returns the number of tasks that it has resent."""
        for queue in (self._queues.failed, self._queues.unprocessable):
            if queue is not None:
                self._resend_queue(queue)
        for item in self._store.failed_items():
            if len(self._resent) >= self._limit:
                break
            if (message := decode_message(item)).task_id not in self._resent:
                self._resend(message)
        return len(self._resent)

    def _resend_queue(self, queue: QueueHandle) -> None:
        try:
            remaining = on_current_queue(queue, queue.size).size
        except UnknownTopicOrPartition:  # The workers then keep the failed tasks with their results.
            return
        kept: list[Task] = []  # These stay locked until the end, so that they are not delivered again.
        try:
            while remaining and len(self._resent) < self._limit:
                remaining -= 1
                delivery = run(queue.receive(False, None))
                kept.append(delivery)
                message = self._own_task(delivery)
                if message is not None and message.task_id not in self._resent:
                    self._resend(message)
                    kept.pop()
                    delivery.acknowledge()
        except Empty:  # Another client has taken the remaining items.
            pass
        finally:
            for delivery in kept:
                with suppress(InvalidRecordState):  # The lock has ended, which has the same effect.
                    delivery.give_back()

    def _own_task(self, delivery: Task) -> TaskMessage | None:
        """Returns the task in an item, or None if the item is not a task or has come from another task queue."""
        name = self._queues.tasks.name.encode()
        if dict(delivery.headers).get(TASK_QUEUE_HEADER, name) != name:  # A task can lack the header.
            return None
        try:
            return decode_message(delivery.value)
        except ValueError:
            return None

    def _resend(self, message: TaskMessage) -> None:
        state = self._store.state(message.task_id)
        if state.status not in (TaskStatus.SUCCESS, TaskStatus.REVOKED):
            tasks = self._queues.tasks
            item = msgspec.json.encode(msgspec.structs.replace(message, resent=True))
            on_current_queue(tasks, partial(tasks.put, [item], True, None))
            self._store.reopen(message.task_id, state)
            self._resent.add(message.task_id)
