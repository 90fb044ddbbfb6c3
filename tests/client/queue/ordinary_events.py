"""The features whose input is a queue instead of the source topic. Each one is the code that its guide shows."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import rayqueue
from rayqueue.client.queue.handle import QueueHandle
from rayqueue.common.health import status
from rayqueue.testing import wait_until
from tests.ordinary_events.feature import Feature, Reported, Worker
from tests.ordinary_events.world import TIMEOUT, World

QUEUE, FAILED_QUEUE = "jobs", "jobs-failed"
POLL_S = 0.1
# It is shorter than a slow call, and than an outage of an impatient application.
IMPATIENT_LOCK_S = 2
DELAY_S = 0.2


class QueueFeature(Feature):
    """What a queue and the Serve adapter have in common. Only a rollback may make them run a task twice."""

    source = QUEUE
    has_group = has_retention = False
    isolates_failures = True

    def __init__(self, world: World, report: Reported | None) -> None:
        super().__init__(world, report)
        self.lock_timeout = IMPATIENT_LOCK_S if world.setup.is_impatient else None
        self.database: list[int] = []
        self.started: set[Worker] = set()  # The workers that have opened the queue.
        world.patch.setattr(status, "STALLED_QUEUE_S", 1)

    def worker_settings(self, worker: Worker) -> dict[str, Any]:
        """Returns the settings of a worker. Its own client id gives it its own session, as a process would have."""
        return self.world.connection | self.client_settings() | {"client_id": f"worker-{worker.ident}"}

    def process(self, number: int, queue: QueueHandle) -> None:
        self.world.dependency.call([number])
        self.world.dependency.call_with_gil(queue._session.driver.lock)
        self.database.append(number)

    def results(self) -> list[int]:
        return list(self.database)

    def wait_for_members(self) -> None:
        self.wait_for(lambda: self.started >= set(self._workers), "all workers to start")

    def continue_after_rollback(self, lost_ids: set[int]) -> None:
        super().continue_after_rollback(lost_ids)
        self.may_repeat = True

    def status_text(self) -> str:
        """Includes the list of the queues, because dead letters and long tasks do not make the cluster unhealthy."""
        return " ".join(self.world.admin.describe_health().format().split())

    def catch_up(self) -> None:
        super().catch_up()

        def is_empty() -> bool:
            described = self.world.admin.describe_queue(QUEUE)
            return (described.waiting, described.in_flight, described.dead_letters) == (0, 0, 0)

        self.wait_for(is_empty, "the acknowledgement of every item")

    def check(self) -> None:
        super().check()
        assert self.was_reported or self.world.admin.describe_queue(QUEUE).dead == 0

    def intrusions(self, guest: dict[str, Any]) -> list[Callable[[], object]]:
        def read(topic: str, group: str) -> None:
            with rayqueue.ShareConsumer(topic, group_id=group, **guest) as consumer:
                consumer.poll(TIMEOUT)

        def write(topic: str) -> None:
            with rayqueue.Producer(**guest) as producer:
                producer.produce(topic, b"{}").result(TIMEOUT)

        return [
            lambda: rayqueue.Queue(name=QUEUE, max_deliveries=1, **guest),
            lambda: read(QUEUE, "guest-workers"),
            lambda: read("guest-notes", QUEUE),
            lambda: write(QUEUE),
            lambda: write(f"dlq.{QUEUE}"),
        ]


class WorkQueue(QueueFeature):
    """Workers that process the items of a `Queue` in `receive` blocks."""

    permissions = (f"read topic {QUEUE}", f"read group {QUEUE}")

    def __init__(self, world: World, report: Reported | None) -> None:
        super().__init__(world, report)
        self._queue = rayqueue.Queue(name=QUEUE, format="json", lock_timeout=self.lock_timeout, **world.superuser)

    def feed(self, **columns: Any) -> set[int]:
        now, later = self.world.new_ids(2)
        self._queue.put({"id": now, **columns})
        self._queue.put({"id": later, **columns}, delay=DELAY_S)
        return {now, later}

    def work(self, worker: Worker) -> None:
        queue = rayqueue.Queue(name=QUEUE, **self.worker_settings(worker))
        self.started.add(worker)
        while not worker.is_stopping:
            with suppress(rayqueue.Empty, ConnectionError), queue.receive(timeout=POLL_S) as task:
                self.process(task.value["id"], queue._handle)

    def follow_advice(self) -> None:
        def resend() -> bool:
            self._queue.resend_dead_letters()
            return self.world.expected <= set(self.database)

        self.wait_for(resend, "the results of the dead letters")


class ServeAdapter(QueueFeature):
    """Consumers of `QueueAdapter`, started and stopped as the replicas of Ray Serve do it."""

    permissions = (
        *(f"read {kind} {name}" for kind in ("topic", "group") for name in (QUEUE, f"dlq.{QUEUE}")),
        f"write topic {FAILED_QUEUE}",
        *(
            f"{operation} topic serve-{name}.{QUEUE}"
            for operation in ("read", "write")
            for name in ("status", "results")
        ),
        f"delete topic serve-status.{QUEUE}",
        f"describe_configs topic serve-results.{QUEUE}",
    )

    def __init__(self, world: World, report: Reported | None) -> None:
        super().__init__(world, report)
        self._client = self._open_adapter(world.superuser)
        self._task_ids: dict[int, str] = {}
        # A producer's clock does not follow when an event lets a month pass.
        world.admin.alter_topic_config(f"serve-results.{QUEUE}", {"message.timestamp.type": "LogAppendTime"})

    def _open_adapter(self, settings: dict[str, Any]) -> Any:
        from ray.serve.schema import TaskProcessorConfig  # It is slow to import.

        from rayqueue.serve import QueueAdapter, QueueAdapterConfig

        options = QueueAdapterConfig(lock_timeout=self.lock_timeout, settings=settings)
        adapter = QueueAdapter(
            TaskProcessorConfig(
                queue_name=QUEUE,
                adapter=QueueAdapter,
                adapter_config=options,
                max_retries=2,
                failed_task_queue_name=FAILED_QUEUE,
            )
        )
        adapter.initialize(consumer_concurrency=2)
        return adapter

    def feed(self, **columns: Any) -> set[int]:
        now, later = self.world.new_ids(2)
        self._task_ids[now] = self._client.enqueue_task_sync("process", [now], columns).id
        self._task_ids[later] = self._client.enqueue_task_sync("process", [later], columns, delay=DELAY_S).id
        return {now, later}

    def work(self, worker: Worker) -> None:
        adapter = self._open_adapter(self.worker_settings(worker))

        def process(number: int, **_: Any) -> int:
            self.process(number, adapter._queues.tasks)
            return number

        adapter.register_task_handle(process)
        adapter.start_consumer()
        self.started.add(worker)
        try:
            while not worker.is_stopping:
                time.sleep(POLL_S)
        finally:
            adapter.stop_consumer()

    def catch_up(self) -> None:
        """Also reads the results, which expire after a day."""
        super().catch_up()
        while self._task_ids:
            number, task_id = self._task_ids.popitem()
            result = self._client.wait_for_result(task_id, TIMEOUT)
            assert (result.status, result.result) == ("SUCCESS", number), result

    def follow_advice(self) -> None:
        def resend() -> bool:
            self._client.resend_failed_tasks()
            return self.world.expected <= set(self.database)

        wait_until(resend, TIMEOUT, "the results of the failed tasks")
