"""Asynchronous inference in Ray Serve, with a durable queue instead of Celery and Redis.

This package needs Ray Serve. To install it, run `pip install '.[serve]'` in a clone of rayqueue's repository.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal

import msgspec

from rayqueue.admin import AdminClient
from rayqueue.client.arguments import duration_ms, to_seconds
from rayqueue.client.queue.core import RESPONSE_MARGIN_S
from rayqueue.client.queue.handle import QueueHandle, item_count
from rayqueue.client.queue.item_formats import item_format
from rayqueue.common.config.clients import AdminConfig
from rayqueue.common.config.environment import BOOTSTRAP_VARIABLE, with_environment
from rayqueue.common.config.group import MAX_DELAY_MS, MAX_DELIVERY_COUNT
from rayqueue.common.config.names import check_topic_name
from rayqueue.common.util.backoff import doubled
from rayqueue.common.util.dependencies import SERVE
from rayqueue.errors import AuthorizationError, ConfigError, RayQueueError, RequestTimeout, SerializationError
from rayqueue.queue import Queue
from rayqueue.serve.backlog import BacklogMonitor
from rayqueue.serve.health import Readiness, add_health_check, owners_of, replica_context
from rayqueue.serve.messages import ArgumentFormat, TaskId, TaskMessage
from rayqueue.serve.resend import FailedTaskSender
from rayqueue.serve.result_store import ResultStore, TaskState, TaskStatus
from rayqueue.serve.worker import TaskQueues, Worker, on_current_queue
from rayqueue.types import Duration

with SERVE.importing():
    from ray.serve.config import AutoscalingContext
    from ray.serve.schema import TaskProcessorAdapter, TaskProcessorConfig, TaskResult

# Serve stores pickles that name these classes, so they must stay in this module.
__all__ = ["BacklogAutoscalingPolicy", "QueueAdapter", "QueueAdapterConfig", "TaskStatus"]

log = logging.getLogger("rayqueue.serve")


# The number of `_async` calls of one adapter that run at a time. Further calls wait.
MAX_ASYNC_CALLS = 32
# The pause between two lookups of `wait_for_result` grows from the first of these times to the second.
FIRST_POLL_S, LAST_POLL_S = 0.005, 0.25
DEFAULT_RETRY_DELAY_MS = 1000


@dataclass(frozen=True, kw_only=True)
class QueueAdapterConfig:
    """The `adapter_config` of a `TaskProcessorConfig` whose `adapter` is `QueueAdapter`.

    Use the same values in the clients and in the replicas. If a setting of the queue or of the results is `None`, an
    existing queue keeps its value.

    Attributes:
        format: How arguments and results are stored: `"json"` or `"pickle"`. Unpickling can run any code, so with
            `"pickle"` you must trust every client that can write to the cluster. The reader's format always applies.
        result_ttl: The time for which a result is kept, in seconds. The default is one day. The cluster deletes it
            about a tenth of this time later at most. A status or a cancellation is kept for at least this time, and for
            as long as its task is in the queue.
        retry_delay: The time between the first failed attempt of a task and the next one, in seconds. It doubles with
            each further failure, up to five minutes. The default is 1. Pass 0 to retry immediately.
        lock_timeout: The time after which the tasks of a frozen or unreachable replica go to another one, in seconds.
            The default is 30. It does not limit how long a task may run.
        time_limit: The time that one attempt of a task may take, in seconds. There is no limit by default. An attempt
            that exceeds it fails, and its result is discarded. An asynchronous handler is cancelled. While a handler
            keeps running after its limit, the replica fails its health check, so that Serve replaces it.
        shutdown_timeout: The time for which a stopping replica waits for its running tasks, in seconds. Keep it at
            least five seconds below the deployment's `graceful_shutdown_timeout_s`, which is 20 by default.
        settings: Client settings, such as `cluster` or `token`.
        bootstrap_servers: The addresses of the brokers. They replace the entry of that name in `settings`.

    Raises:
        ConfigError: A value is invalid.
    """

    format: Literal["json", "pickle"] = "json"
    result_ttl: Duration | None = None
    retry_delay: Duration | None = None
    lock_timeout: Duration | None = None
    time_limit: Duration | None = None
    shutdown_timeout: Duration = 10.0
    settings: Mapping[str, Any] = field(default_factory=dict, repr=False)
    bootstrap_servers: str | Sequence[str] | None = None

    def __post_init__(self) -> None:
        if self.format not in ("json", "pickle"):
            raise ConfigError(f"format must be 'json' or 'pickle', not {self.format!r}.")
        for name, minimum in {"result_ttl": 0.001, "retry_delay": 0, "lock_timeout": 0.1}.items():
            if getattr(self, name) is not None:
                object.__setattr__(self, name, _seconds(getattr(self, name), name, minimum))
        if self.time_limit is not None and not duration_ms(self.time_limit, "time_limit", MAX_DELAY_MS):
            raise ConfigError(f"time_limit must be at least a millisecond, or None, not {self.time_limit!r}.")
        object.__setattr__(self, "shutdown_timeout", _seconds(self.shutdown_timeout, "shutdown_timeout"))
        settings = dict(self.settings)
        if self.bootstrap_servers is not None:
            settings["bootstrap_servers"] = self.bootstrap_servers
        # The replicas do not inherit this process's environment. Without the variable here, they use their own.
        if os.environ.get(BOOTSTRAP_VARIABLE):
            settings = with_environment(settings)
        object.__setattr__(self, "settings", settings)
        AdminConfig.parse(self.settings)


class QueueAdapter(TaskProcessorAdapter):
    """A task processor for Ray Serve that keeps its tasks in a `Queue`, and their results in two topics.

    Pass the class as the `adapter` of a `TaskProcessorConfig`. `@task_consumer` then creates the adapter of each
    replica, and `instantiate_adapter_from_config` creates one for a client. An adapter is thread-safe.

    A task runs at least once, and has `max_retries + 1` attempts. An exception in the handler, the time limit and the
    death of the replica each use one attempt. The calls of a client raise a `RayQueueError` if the cluster stays
    unavailable.

    Only the first result of a task counts. After its last attempt, a task has the status `FAILURE` and moves to
    `failed_task_queue_name`. A task without a handler, or with corrupt arguments, fails immediately and moves to
    `unprocessable_task_queue_name`. Both queues are optional. If Serve stops a replica, its unfinished tasks go to
    another one without using an attempt. If you purge or delete the queue, its tasks keep their status, as in Celery.

    Serve runs its health check on the replica's event loop, so write a handler that blocks as a plain function.

    The topics are `serve-status.<queue_name>` and `serve-results.<queue_name>`. To remove an application's data, delete
    them together with the queues.

    Args:
        config: The queue, the retries and the queues for failures. Its `adapter_config` is a `QueueAdapterConfig`, or
            `None` for the defaults.

    Raises:
        ConfigError: The configuration is invalid.
    """

    _queues: TaskQueues
    _store: ResultStore

    def __init__(self, config: TaskProcessorConfig) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        options = QueueAdapterConfig() if config.adapter_config is None else config.adapter_config
        if not isinstance(options, QueueAdapterConfig):
            raise ConfigError(f"adapter_config must be a QueueAdapterConfig or None, not {type(options).__name__}.")
        if config.max_retries is not None and not 0 <= config.max_retries < MAX_DELIVERY_COUNT:
            raise ConfigError(f"max_retries must be from 0 to {MAX_DELIVERY_COUNT - 1}, not {config.max_retries}.")
        if config.queue_name in (config.failed_task_queue_name, config.unprocessable_task_queue_name):
            raise ConfigError(f"The queues for failures must have another name than {config.queue_name!r}.")
        self._config = config
        self._options = options
        self._settings = with_environment(options.settings)
        self._arguments = ArgumentFormat(options.format)
        self._admin = AdminClient(self._settings)
        self._async_calls = ThreadPoolExecutor(MAX_ASYNC_CALLS, "rayqueue-serve")
        self._handlers: dict[str, Callable[..., Any]] = {}
        self._concurrency = 1
        self._readiness = Readiness()
        self._worker: Worker | None = None

    # The methods that Serve calls

    def initialize(self, consumer_concurrency: int = 5) -> None:
        """Creates or opens the queues and the topics.

        Args:
            consumer_concurrency: The number of tasks that a replica runs at a time. Serve passes the deployment's
                `max_ongoing_requests`.

        Raises:
            ClusterNotRunning: No cluster is running. Call `rayqueue.start()` first.
            InvalidTopic: A name is invalid, or belongs to a topic that is not a queue.
        """
        config = self._config
        options = self._options
        # The items are JSON, which a new queue stores as its format. The adapter converts them itself.
        create_queue = partial(Queue, format="json", **self._settings)
        create_queue(
            name=config.queue_name,
            max_deliveries=MAX_DELIVERY_COUNT if config.max_retries is None else config.max_retries + 1,
            retry_delay=options.retry_delay,
            lock_timeout=options.lock_timeout,
            time_limit=options.time_limit,
        )
        if options.retry_delay is None:
            self._set_default_retry_delay()
        failures = [
            QueueHandle(create_queue(name=name).name, "bytes", self._settings) if name else None
            for name in (config.failed_task_queue_name, config.unprocessable_task_queue_name)
        ]
        self._queues = TaskQueues(QueueHandle(config.queue_name, "bytes", self._settings), *failures)
        ttl_s = None if options.result_ttl is None else to_seconds(options.result_ttl, "result_ttl")
        self._store = ResultStore(config.queue_name, ttl_s, self._admin, self._settings)
        self._concurrency = consumer_concurrency

    def _set_default_retry_delay(self) -> None:
        """Gives the queue a retry delay, unless the queue or the cluster has a value for it."""
        name = self._config.queue_name
        try:
            if self._admin.describe_group_config(name)["share.retry.backoff.ms"].source == "default":
                self._admin.alter_group_config(name, {"share.retry.backoff.ms": DEFAULT_RETRY_DELAY_MS})
        except AuthorizationError as error:  # Only the adapter that creates the queue needs to change its settings.
            log.info("The queue %r keeps its retry delay: %s", name, error)

    def register_task_handle(self, func: Callable[..., Any], name: str | None = None) -> None:
        """Makes a function or a coroutine function the handler of the tasks with a name, by default its own name.

        A function runs on a thread. A coroutine function runs on the event loop of the replica.
        """
        self._handlers[name or func.__name__] = func

    def start_consumer(self, **kwargs: Any) -> None:
        """Starts running tasks in the background. It has no effect if the consumer is running.

        A replica takes no task until `reconfigure` has applied its `user_config` and its `check_health` has passed. It
        also takes none during a later call of `reconfigure`, or after one that has failed.
        """
        if self._worker is None:
            self._follow_replica()
        if self._worker is None or not self._worker.is_receiving:
            self._worker = Worker(
                self._queues, self._store, self._handlers, self._options.format, self._concurrency, self._readiness
            )

    def _follow_replica(self) -> None:
        for owner in owners_of(self._handlers.values()):
            if (context := replica_context(owner, self)) is not None:
                self._readiness.follow(owner, context)
            if self._has_time_limit():
                add_health_check(owner, self._overdue_error)

    def _has_time_limit(self) -> bool:
        if self._options.time_limit is None:
            with suppress(AuthorizationError):  # A replica does not need the permission to describe the settings.
                settings = self._admin.describe_group_config(self._config.queue_name)
                return settings["share.record.time.limit.ms"].value != "-1"
        return self._options.time_limit is not None

    def _overdue_error(self) -> str | None:
        if self._worker is None or not (count := self._worker.overdue_handlers()):
            return None
        return (
            f"{count} of the handlers still run after their time limit. Python cannot stop them. Replace the replica."
        )

    def stop_consumer(self, timeout: Duration | None = None) -> None:
        """Stops receiving tasks, and waits for the running ones. The unfinished tasks keep their attempt and go back.

        Serve makes this call on the replica's event loop, which blocks that loop. Asynchronous handlers are then
        cancelled, and their tasks go back immediately.

        Args:
            timeout: The maximum time to wait for the handlers, in seconds. The default is `shutdown_timeout`.
        """
        if self._worker is not None:
            self._worker.stop(to_seconds(self._options.shutdown_timeout if timeout is None else timeout, "timeout"))

    # The methods for clients

    def enqueue_task_sync(
        self, task_name: str, args: Iterable[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> TaskResult:
        """Adds a task, and returns its id with the status `PENDING` when the task has been replicated.

        Args:
            task_name: The name of the handler.
            args: The positional arguments of the handler.
            kwargs: The keyword arguments of the handler.
            **options: `delay` is the time before the task can start, in seconds, up to a year. Celery's name for it,
                `countdown`, also works. Celery's other options are rejected.

        Raises:
            ConfigError: An option is unknown or invalid, the name is not a string, or `args` is a string or a dict.
            SerializationError: The format cannot represent an argument.
            RecordTooLarge: The task exceeds 64 MiB. A pickle takes a third more space than its own size.
            DeliveryTimeout: The cluster became unavailable, and the task may or may not have been added.
        """
        delay = options.pop("delay" if "delay" in options else "countdown", None)
        if options:
            raise ConfigError(f"The only option of a task is its delay in seconds. Omit {', '.join(options)}.")
        if not isinstance(task_name, str):
            raise ConfigError(f"task_name must be the name of a handler, not {type(task_name).__name__}.")
        if isinstance(args, (str, bytes, Mapping)):
            raise ConfigError(f"args must be a list of arguments, not {type(args).__name__}. Pass args=[value].")
        arguments = self._arguments.encode(() if args is None else args, kwargs or {})
        task_id, created_at = self._store.create()
        tasks = self._queues.tasks
        item = msgspec.json.encode(TaskMessage(str(task_id), task_name, *arguments))
        on_current_queue(tasks, partial(tasks.put, [item], True, None, delay))
        return TaskResult(id=str(task_id), status=TaskStatus.PENDING.value, created_at=created_at, result=None)

    def get_task_status_sync(self, task_id: str) -> TaskResult:
        """Returns the `TaskStatus` and the result of a task, without waiting for the task. Any process can call it.

        Raises:
            SerializationError: The result cannot be read in this adapter's format.
        """
        parsed = TaskId.parse(task_id)
        state, data = (TaskState(), None) if parsed is None else self._store.state_with_result(parsed)
        result = None
        if data is not None:
            result = self._decode_result(data) if state.status is TaskStatus.SUCCESS else data.decode()
        return TaskResult(id=task_id, status=state.status.value, created_at=state.created_at, result=result)

    def wait_for_result(self, task_id: str, timeout: Duration | None = None) -> TaskResult:
        """Waits until a task has a final status, and returns what `get_task_status_sync` then returns.

        A task that has failed or was cancelled raises no error, so check the status. The call also returns for the
        status `UNKNOWN`. It keeps waiting while the cluster is unavailable.

        Args:
            task_id: The id of the task.
            timeout: The maximum time to wait, in seconds. `None` waits indefinitely.

        Raises:
            RequestTimeout: The task has not finished in time. It continues. The error is a `TimeoutError`.
            SerializationError: The result cannot be read in this adapter's format.
            ConfigError: The timeout is invalid.
        """
        wait = _Wait(task_id, timeout)
        while True:
            lookup = self._async_calls.submit(self.get_task_status_sync, task_id)
            with wait.tolerating_outages():
                try:
                    if wait.is_over(result := lookup.result(wait.lookup_timeout())):
                        return result
                finally:
                    lookup.cancel()
            time.sleep(wait.next_pause())

    def resend_failed_tasks(self, limit: int | None = None) -> int:
        """Enqueues the tasks with the status `FAILURE` again, and returns their number.

        Each task keeps its id, becomes `PENDING`, and has all its attempts again. The tasks come from the failed and
        the unprocessable task queue. Without such a queue, a task can be resent until `result_ttl` has passed. If the
        call is interrupted, the next one continues, and can enqueue one task twice.

        Args:
            limit: The maximum number of tasks. The default is all that have failed before the call.
        """
        return FailedTaskSender(self._queues, self._store, None if limit is None else item_count(limit)).run()

    def _decode_result(self, data: bytes) -> Any:
        try:
            return item_format(self._options.format).decode(data)
        except Exception as error:
            raise SerializationError(f"Failed to read the result as {self._options.format}: {error}") from error

    def cancel_task_sync(self, task_id: str) -> bool:
        """Cancels a task unless it has finished, and returns whether its status is now `REVOKED`.

        A cancelled task gets no further attempt. A running handler is not interrupted, but its result is discarded.
        """
        if (parsed := TaskId.parse(task_id)) is None:
            return False
        status = self._store.state(parsed).status
        if not status.is_final and status is not TaskStatus.UNKNOWN:
            self._store.write(parsed, TaskStatus.REVOKED)
            status = self._store.state(parsed).status
        return status is TaskStatus.REVOKED

    def get_metrics_sync(self) -> dict[str, Any]:
        """Returns numbers of tasks by name. The first two cover the whole queue, and only a consumer has the others.

        | Name | Meaning |
        |---|---|
        | `waiting` | Tasks that wait for a replica or for the end of a delay. |
        | `in_flight` | Tasks that all replicas have received and have not finished. |
        | `running` | Tasks that this consumer is running. |
        | `succeeded` | Results that this consumer has stored. |
        | `failed_attempts` | Exceptions of its handlers, and attempts that have exceeded the time limit. |
        | `failed`, `unprocessable` | Tasks whose failure it has recorded. |
        | `skipped` | Tasks that were cancelled or had already finished. |
        | `returned` | Tasks that it gave back without using an attempt. |
        """
        size = on_current_queue(self._queues.tasks, self._queues.tasks.size)
        own = {} if self._worker is None else self._worker.metrics()
        return {"waiting": size.size, "in_flight": size.in_flight, **own}

    def health_check_sync(self) -> list[dict[str, Any]]:
        """Checks that the leaders of the queue and the two topics respond, and that a started consumer still runs.

        The consumer is also unhealthy while a handler keeps running after its time limit.

        Returns:
            A dict for each of them, with its `name`, whether it is `healthy`, and an `error` text or `None`.
        """
        names = [self._config.queue_name, self._store.status_topic, self._store.result_topic]
        errors: dict[str, str | None]
        try:
            errors = {topic.name: topic.partitions[0].error or None for topic in self._admin.describe_topics(names)}
        except RayQueueError as error:
            errors = dict.fromkeys(names, str(error))
        checks = list(errors.items())
        if self._worker is not None:
            problem = self._overdue_error() or self._worker.permanent_error
            checks.append(("consumer", problem if self._worker.is_receiving else "The consumer has stopped."))
        return [{"name": name, "healthy": error is None, "error": error} for name, error in checks]

    async def enqueue_task_async(
        self, task_name: str, args: Iterable[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> TaskResult:
        """Works like `enqueue_task_sync`, without blocking the event loop. A cancelled call may still add the task."""
        return await self._in_thread(partial(self.enqueue_task_sync, task_name, args, kwargs, **options))

    async def get_task_status_async(self, task_id: str) -> TaskResult:
        """Works like `get_task_status_sync`, without blocking the event loop."""
        return await self._in_thread(partial(self.get_task_status_sync, task_id))

    async def wait_for_result_async(self, task_id: str, timeout: Duration | None = None) -> TaskResult:
        """Works like `wait_for_result`, without blocking the event loop. A waiting call uses no thread."""
        wait = _Wait(task_id, timeout)
        while True:
            with wait.tolerating_outages():
                async with asyncio.timeout(wait.lookup_timeout()):
                    result = await self.get_task_status_async(task_id)
                if wait.is_over(result):
                    return result
            await asyncio.sleep(wait.next_pause())

    async def resend_failed_tasks_async(self, limit: int | None = None) -> int:
        """Works like `resend_failed_tasks`, without blocking the event loop. A cancelled call continues."""
        return await self._in_thread(partial(self.resend_failed_tasks, limit))

    async def cancel_task_async(self, task_id: str) -> bool:
        """Works like `cancel_task_sync`, without blocking the event loop."""
        return await self._in_thread(partial(self.cancel_task_sync, task_id))

    async def get_metrics_async(self) -> dict[str, Any]:
        """Works like `get_metrics_sync`, without blocking the event loop."""
        return await self._in_thread(self.get_metrics_sync)

    async def health_check_async(self) -> list[dict[str, Any]]:
        """Works like `health_check_sync`, without blocking the event loop."""
        return await self._in_thread(self.health_check_sync)

    async def _in_thread[T](self, call: Callable[[], T]) -> T:
        """Runs a call on the adapter's own threads, so that an outage cannot fill the loop's default executor."""
        return await asyncio.get_running_loop().run_in_executor(self._async_calls, call)


class _Wait:
    """The progress of one `wait_for_result`."""

    def __init__(self, task_id: str, timeout: Duration | None) -> None:
        seconds = math.inf if timeout is None or timeout == math.inf else _seconds(timeout, "timeout")
        self._task_id = task_id
        self._deadline = time.monotonic() + seconds
        self._lookups = 0
        self._reason = "The cluster has not responded."

    def lookup_timeout(self) -> float | None:
        if self._deadline == math.inf:
            return None
        return max(0.0, self._deadline - time.monotonic()) + RESPONSE_MARGIN_S

    def is_over(self, result: TaskResult) -> bool:
        status = TaskStatus(result.status)
        self._reason = f"Its last known status is {status}."
        return status.is_final or status is TaskStatus.UNKNOWN

    @contextmanager
    def tolerating_outages(self) -> Iterator[None]:
        try:
            yield
        except RayQueueError as error:
            if not error.retriable:
                raise
            self._reason = f"The last error was: {error}"
        except TimeoutError:  # The lookup has outlasted the deadline, which `next_pause` reports.
            pass

    def next_pause(self) -> float:
        """Returns the seconds until the next lookup, or raises `RequestTimeout`."""
        if (remaining := self._deadline - time.monotonic()) <= 0:
            raise RequestTimeout(f"The task {self._task_id} has not finished in time. {self._reason}")
        self._lookups += 1
        return min(remaining, doubled(FIRST_POLL_S, self._lookups, LAST_POLL_S))


class BacklogAutoscalingPolicy:
    """Scales a `@task_consumer` deployment on its backlog, also from zero replicas and to zero replicas.

    Pass the class as the `policy_function` of Serve's `AutoscalingPolicy`, and its arguments as `policy_kwargs`. The
    policy asks for one replica for every `target_ongoing_requests` tasks that are waiting or running. A delayed task
    counts when its delay has ended. Ordinary requests to the deployment count as well. Serve then applies the limits
    and the delays of the `AutoscalingConfig`.

    The policy runs in Serve's controller, where rayqueue must be installed. It measures in the background, so it never
    delays the controller. It keeps the number of replicas while the cluster is unreachable or the queue is missing.

    Args:
        queue_name: The `queue_name` of the `TaskProcessorConfig`.
        poll_interval: The time between two measurements, in seconds.
        **settings: Client settings, such as `bootstrap_servers` or `cluster`. Serve logs them, so pass a token in the
            environment variable `RAYQUEUE_TOKEN` instead.

    Raises:
        ConfigError: An argument or a setting is invalid.
        InvalidTopic: The name is invalid.
    """

    def __init__(self, queue_name: str, poll_interval: Duration = 1.0, **settings: Any) -> None:
        check_topic_name(queue_name)
        self._monitor = BacklogMonitor(queue_name, poll_interval, settings)

    def __call__(self, context: AutoscalingContext) -> tuple[int, dict[str, Any]]:
        """Returns the desired number of replicas, and a state with the `backlog`, which is `None` if it is unknown."""
        backlog = self._monitor.backlog()
        if backlog is None:
            return context.target_num_replicas, {"backlog": None}
        assert context.config is not None
        load = backlog + context.total_num_requests
        return math.ceil(load / context.config.get_target_ongoing_requests()), {"backlog": backlog}


def _seconds(value: Duration, name: str, minimum: float = 0) -> float:
    seconds = to_seconds(value, name)
    if not minimum <= seconds < math.inf:
        raise ConfigError(f"{name} must be a number of seconds that is at least {minimum}, not {value!r}.")
    return seconds
