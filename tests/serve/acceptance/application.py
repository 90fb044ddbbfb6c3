"""A Serve application whose handlers a test controls."""

from __future__ import annotations

from types import SimpleNamespace

from ray.serve.config import AutoscalingConfig
from ray.serve.schema import TaskProcessorConfig
from ray.serve.task_consumer import instantiate_adapter_from_config

from rayqueue import Queue
from rayqueue.serve import QueueAdapter, QueueAdapterConfig
from rayqueue.testing import wait_until
from tests.support.env import unique_name

TIMEOUT_S = 30


class Application:
    """The configuration of one queue, with its clients and its consumers."""

    def __init__(self, servers, stack, max_retries=0, has_failure_queues=True, **options):
        self.name, self.servers, self._stack = unique_name("tasks"), servers, stack
        self._max_retries, self._has_failure_queues, self._options = max_retries, has_failure_queues, options
        self.client = self.new_client()

    def config(self, **options):
        settings = {"bootstrap_servers": self.servers, **self._options.get("settings", {})}
        return TaskProcessorConfig(
            queue_name=self.name,
            adapter=QueueAdapter,
            adapter_config=QueueAdapterConfig(**{**self._options, **options, "settings": settings}),
            max_retries=self._max_retries,
            failed_task_queue_name=f"{self.name}-failed" if self._has_failure_queues else None,
            unprocessable_task_queue_name=f"{self.name}-unprocessable" if self._has_failure_queues else None,
        )

    def new_client(self, **options):
        return instantiate_adapter_from_config(self.config(**options))

    def consume(self, handler, concurrency=2, **options):
        """Starts a consumer whose handler is named `run`."""
        adapter = QueueAdapter(self.config(**options))
        adapter.initialize(concurrency)
        adapter.register_task_handle(handler, "run")
        adapter.start_consumer()
        self._stack.callback(adapter.stop_consumer, 0)
        return adapter

    def enqueue(self, *args, **kwargs):
        return self.client.enqueue_task_sync("run", args, kwargs).id

    def status(self, task_id):
        return self.client.get_task_status_sync(task_id).status

    def wait_for(self, task_id, status):
        """Returns the result of a task when it has a status."""
        wait_until(lambda: self.status(task_id) == status, timeout=TIMEOUT_S)
        return self.client.get_task_status_sync(task_id).result

    def wait_until_idle(self):
        wait_until(lambda: self.client.get_metrics_sync() == {"waiting": 0, "in_flight": 0}, timeout=TIMEOUT_S)

    def queue(self, suffix="", format="json"):
        return Queue(name=self.name + suffix, format=format, bootstrap_servers=self.servers)


def decide(policy, replicas=0, requests=0):
    config = AutoscalingConfig(min_replicas=0, max_replicas=10, target_ongoing_requests=2)
    return policy(SimpleNamespace(target_num_replicas=replicas, total_num_requests=requests, config=config))
