"""`map_topic`, and the handle of a running stage."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, get_args

import ray

from rayqueue.admin import AdminClient
from rayqueue.client.arguments import column_names, positive_int, timeout_seconds
from rayqueue.config.clients import AdminConfig, ConsumerConfig, ProducerConfig
from rayqueue.config.names import check_topic_name
from rayqueue.data.connection import connect
from rayqueue.data.reader import check_selection
from rayqueue.data.topic_range import OnMissing, ValueFormat, check_on_missing
from rayqueue.errors import ConfigError, RequestTimeout, StageFailed, StageNotFound, TopicAlreadyExists
from rayqueue.ray_api import ray_session
from rayqueue.stage.spec import BatchFormat, StageSpec
from rayqueue.stage.status import StageStatus
from rayqueue.stage.supervisor import StageSupervisor

log = logging.getLogger("rayqueue.stage")

NAMESPACE = "rayqueue-stages"
POLL_INTERVAL_S = 0.2
# Ray kills an actor in the background, so its old process can still respond for a while.
KILL_TIMEOUT_S = 30.0
# These settings would break the guarantee, or are arguments of `map_topic`.
_RESERVED_SETTINGS = ("enable_auto_commit", "enable_auto_offset_store", "group_instance_id", "transactional_id")

# Ray ends an actor when its last handle is collected, but a stage must run until it is stopped.
_running: set[Stage] = set()


def map_topic(
    fn: Callable[..., Any],
    source: str,
    target: str,
    *,
    group_id: str,
    batch_size: int = 1024,
    batch_format: BatchFormat = "pyarrow",
    columns: Sequence[str] | None = None,
    concurrency: int | tuple[int, int] = 1,
    num_cpus: float = 1,
    num_gpus: float = 0,
    fn_args: Iterable[Any] = (),
    fn_kwargs: Mapping[str, Any] | None = None,
    fn_constructor_args: Iterable[Any] = (),
    fn_constructor_kwargs: Mapping[str, Any] | None = None,
    max_retries: int = 3,
    retry_delay: float = 0.1,
    dead_letter_topic: str | None = None,
    value_format: ValueFormat | None = None,
    on_missing: OnMissing = "error",
    commit_interval: float = 0.1,
    name: str | None = None,
    ray_remote_args: Mapping[str, Any] | None = None,
    **settings: Any,
) -> Stage:
    """Starts a stage that continuously applies a function to the records of one topic, and writes another topic.

    Readers of the target see the results of each record exactly once, even if workers, brokers or the driver die. The
    function itself can be called again for the same records, so its side effects can repeat.

    The records of each partition are processed in order. Results with a key go to the key's partition. The other
    results of one source partition all go to one partition of the target.

    Args:
        fn: A function that takes a batch, or a class whose instances do. Each worker constructs the class once. It
            returns anything that `Producer.produce_batch` accepts, an iterator of those, or `None` for no rows. The
            number of rows need not be that of the batch.
        source: The topic to read.
        target: The topic to write. It must exist.
        group_id: The consumer group that stores the stage's progress. A new stage with the same group continues where
            the previous one has stopped. Two stages that run with one group repeat no result, but they fence each
            other's workers, and one of them can fail.
        batch_size: The maximum number of records in a batch. All of them are from one partition.
        batch_format: `"pyarrow"` for a `pyarrow.Table`, `"pandas"` for a `DataFrame`, or `"numpy"` for a dict of arrays
            whose first dimension is the number of records.
        columns: The columns of a batch. The default is that of `Consumer.consume_arrow`.
        concurrency: The number of workers, or the lowest and the highest number. The stage then adds workers while it
            lags, and removes them when they are idle. One partition keeps at most one worker busy.
        num_cpus: The number of CPUs that Ray reserves for each worker.
        num_gpus: The number of GPUs that Ray reserves for each worker.
        fn_args: Further arguments of each call, after the batch.
        fn_kwargs: Keyword arguments of each call.
        fn_constructor_args: The arguments for the constructor of a class.
        fn_constructor_kwargs: Its keyword arguments.
        max_retries: How often a batch is tried again if the function raises an exception or returns invalid rows. After
            that, the stage divides the batch to find the records that fail.
        retry_delay: The time before the first retry, in seconds. It doubles with each further one.
        dead_letter_topic: The untyped topic that receives the failed records, with the headers of KIP-1191. It is
            created if necessary. Without it, the stage fails at the first such record, after it has committed the
            earlier ones.
        value_format: Decodes the values of an untyped topic into columns. It is `"registry"` for Avro, Protobuf and
            JSON from the serializers of a schema registry, or `"json"` for plain JSON. The consumer settings
            `value_schema`, `on_bad_value` and `schema_registry_url` go with it. A value that cannot be decoded
            counts as a failed record.
        on_missing: What to do if retention deletes records that the stage has not read. With `"error"`, the stage
            fails. With `"earliest"`, it logs a warning and continues with the oldest record.
        commit_interval: The time for which a worker collects results in one transaction, in seconds.
        name: Makes the stage outlive this process. Any process can then find it with `get_stage`.
        ray_remote_args: Further options for the workers' actors, such as `resources` or `runtime_env`.
        **settings: Consumer and producer settings, such as `cluster`, `auto_offset_reset` or `compression_type`. A new
            group starts at the beginning of the source by default.

    Returns:
        The handle of the stage. The call does not wait for the workers.

    Raises:
        ConfigError: An argument or a setting is invalid, or a stage with the name is running.
        UnknownTopicOrPartition: The source or the target does not exist.
        SchemaMismatch: The source does not have one of the columns.
    """
    minimum, maximum = _worker_limits(concurrency)
    connection, consumer_settings, producer_settings = _split_settings({"value_format": value_format, **settings})
    spec = StageSpec(
        fn=fn,
        source=source,
        target=target,
        group_id=group_id,
        name=name or "",
        batch_size=positive_int(batch_size, "batch_size"),
        batch_format=batch_format,
        columns=column_names(columns),
        fn_args=tuple(fn_args),
        fn_kwargs=dict(fn_kwargs or {}),
        fn_constructor_args=tuple(fn_constructor_args),
        fn_constructor_kwargs=dict(fn_constructor_kwargs or {}),
        min_workers=minimum,
        max_workers=maximum,
        max_retries=int(_non_negative(max_retries, "max_retries")),
        retry_delay=_non_negative(retry_delay, "retry_delay"),
        dead_letter_topic=dead_letter_topic,
        on_missing=on_missing,
        commit_interval=_non_negative(commit_interval, "commit_interval"),
        connection=connection,
        consumer_settings=consumer_settings,
        producer_settings=producer_settings,
        actor_options={
            "num_cpus": _non_negative(num_cpus, "num_cpus"),
            "num_gpus": _non_negative(num_gpus, "num_gpus"),
            **(ray_remote_args or {}),
        },
    )
    _check_arguments(spec)
    _prepare_topics(spec)
    return _start(spec)


def get_stage(name: str) -> Stage:
    """Returns the handle of a stage that was started with a name.

    Raises:
        StageNotFound: The Ray cluster has no such stage.
        ClusterNotRunning: Ray is not running.
    """
    ray_session.attach()
    try:
        return Stage(ray.get_actor(name, NAMESPACE))
    except ValueError:
        raise StageNotFound(f"No stage has the name {name!r}. Start it with map_topic(..., name={name!r}).") from None


class Stage:
    """The handle of a stage. The end of a `with` block stops the stage."""

    def __init__(self, supervisor: Any) -> None:
        self._supervisor = supervisor
        self._final_status: StageStatus | None = None

    def status(self) -> StageStatus:
        """Returns the state of the stage, its workers and its progress.

        Raises:
            StageNotFound: Another handle has stopped the stage.
        """
        return self._final_status or self._call("status")

    def wait(self, timeout: float | None = None, *, until_caught_up: bool = False) -> StageStatus:
        """Waits until the stage has stopped, and returns its status. Ctrl-C ends only the wait.

        Args:
            timeout: The maximum time to wait, in seconds. `None` waits indefinitely.
            until_caught_up: Whether to return as soon as the stage has committed all records of its source, and no
                transaction is open there.

        Raises:
            StageFailed: The stage has failed. The message has the reason and its traceback.
            RequestTimeout: The time ran out.
        """
        seconds = timeout_seconds(timeout)
        deadline_s = math.inf if seconds is None else time.monotonic() + seconds
        while True:
            status = self.status()
            if status.state == "failed":
                raise StageFailed(status.error)
            if status.state == "stopped" or (until_caught_up and status.lag == 0 and not status.is_blocked):
                return status
            if time.monotonic() >= deadline_s:
                raise RequestTimeout(f"The stage is still {status.state} after {seconds:g} s: {status}")
            time.sleep(POLL_INTERVAL_S)

    def stop(self, timeout: float = 60.0) -> StageStatus:
        """Commits the current batches, ends the stage's actors, and returns the final status.

        Further calls have no effect. The group keeps the progress, so you can start the stage again.

        Args:
            timeout: The time that the workers have to finish their batches, in seconds. After it, they are killed, and
                the next start processes those batches again.

        Raises:
            StageNotFound: Another handle has stopped the stage.
        """
        if self._final_status is None:
            self._final_status = self._call("stop", _non_negative(timeout, "timeout"))
            ray.kill(self._supervisor)
            _running.discard(self)
        return self._final_status

    def _call(self, method: str, *arguments: Any) -> StageStatus:
        try:
            return self._call_with_restart(method, *arguments)
        except ray.exceptions.RayActorError as error:
            if error.actor_init_failed:
                raise StageFailed(f"Failed to start the stage: {error}") from error
            raise StageNotFound("The stage has been stopped, or the process that started it has exited.") from error

    def _call_with_restart(self, method: str, *arguments: Any) -> StageStatus:
        """Calls the supervisor, and restarts it once with the installed release if it fails to import a module.

        A supervisor of release 0.2 imports modules in its first call, and an upgrade may have removed them by then.
        """
        deadline_s = None
        while True:
            try:
                return ray.get(getattr(self._supervisor, method).remote(*arguments))
            except ImportError as error:
                if deadline_s is None:
                    log.warning("Restarting the stage, because an upgrade has replaced the files of its release.")
                    ray.kill(self._supervisor, no_restart=False)
                    deadline_s = time.monotonic() + KILL_TIMEOUT_S
                elif time.monotonic() >= deadline_s:
                    raise StageFailed(f"The stage cannot import its code. Install rayqueue again. {error}") from error
            time.sleep(POLL_INTERVAL_S)

    def __enter__(self) -> Stage:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(StageNotFound):
            self.stop()


def _start(spec: StageSpec) -> Stage:
    if not ray.is_initialized() and not ray_session.try_attach():
        ray.init()
    options: dict[str, Any] = {"num_cpus": 0, "max_restarts": -1, "max_task_retries": -1}
    if spec.name:
        _remove_failed_stage(spec.name)
        options |= {"name": spec.name, "namespace": NAMESPACE, "lifetime": "detached"}
    if "runtime_env" in spec.actor_options:  # The supervisor unpickles the function too.
        options["runtime_env"] = spec.actor_options["runtime_env"]
    stage = Stage(ray.remote(StageSupervisor).options(**options).remote(spec))
    _running.add(stage)
    return stage


def _remove_failed_stage(name: str) -> None:
    """Frees the name of a stage that has failed. A running stage keeps it."""
    with suppress(StageNotFound):
        previous = get_stage(name)
        if previous.status().state not in ("failed", "stopped"):
            raise ConfigError(f"The stage {name!r} is running. Call rayqueue.get_stage({name!r}).stop() first.")
        previous.stop()


def _check_arguments(spec: StageSpec) -> None:
    if not callable(spec.fn):
        raise ConfigError(f"The first argument must be a function or a class, not {spec.fn!r}.")
    if not isinstance(spec.fn, type) and (spec.fn_constructor_args or spec.fn_constructor_kwargs):
        raise ConfigError("Only a class has constructor arguments. Pass fn_args or fn_kwargs to a function.")
    if spec.batch_format not in get_args(BatchFormat):
        raise ConfigError(f"batch_format must be 'pyarrow', 'pandas' or 'numpy', not {spec.batch_format!r}.")
    check_on_missing(spec.on_missing)
    topics = [spec.source, spec.target, *filter(None, [spec.dead_letter_topic])]
    for topic in topics:
        check_topic_name(topic)
    if len(set(topics)) < len(topics):
        raise ConfigError("The source, the target and the dead-letter topic must be different topics.")
    ConsumerConfig.parse({**spec.connection, **spec.consumer_settings, "group_id": spec.group_id})
    ProducerConfig.parse({**spec.producer_settings, "transactional_id": spec.transactional_id(spec.max_workers)})
    if not spec.group_id:
        raise ConfigError("group_id must name the consumer group that stores the stage's progress.")
    try:
        ray.remote(StageSupervisor).options(**spec.actor_options)
    except (TypeError, ValueError) as error:
        raise ConfigError(f"Ray rejects the options of the workers: {error}") from error


def _prepare_topics(spec: StageSpec) -> None:
    """Checks the topics in the caller's process, and creates the dead-letter topic."""
    with connect(spec.connection) as (client, connection):
        check_selection(client.topic(spec.source), spec.columns, spec.consumer_settings)
        client.topic(spec.target, auto_create=True)
        if spec.dead_letter_topic is not None:
            with AdminClient(**connection) as admin, suppress(TopicAlreadyExists):
                admin.create_topic(spec.dead_letter_topic, partitions=1)
            if client.topic(spec.dead_letter_topic, refresh=True).typed:
                raise ConfigError(f"The dead-letter topic {spec.dead_letter_topic!r} must be untyped.")


def _split_settings(settings: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any], dict[str, Any]]:
    """Returns the settings of all clients, of the consumer and of the producer."""
    connection = AdminConfig.normalize({name: value for name, value in settings.items() if AdminConfig.find(name)})
    others = {name: value for name, value in settings.items() if not AdminConfig.find(name)}
    producer = ProducerConfig.normalize({name: value for name, value in others.items() if ProducerConfig.find(name)})
    consumer = ConsumerConfig.normalize({name: one for name, one in others.items() if not ProducerConfig.find(name)})
    if reserved := [name for name in _RESERVED_SETTINGS if name in consumer or name in producer]:
        raise ConfigError(f"The stage chooses {reserved[0].replace('_', '.')} itself. Omit that setting.")
    return connection, consumer, producer


def _worker_limits(concurrency: Any) -> tuple[int, int]:
    limits = concurrency if isinstance(concurrency, tuple | list) and len(concurrency) == 2 else (concurrency,) * 2
    minimum, maximum = (positive_int(limit, "concurrency") for limit in limits)
    if minimum > maximum:
        raise ConfigError(f"concurrency must be a number or (lowest, highest), not {concurrency!r}.")
    return minimum, maximum


def _non_negative(value: Any, name: str) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < math.inf:
        raise ConfigError(f"{name} must be a non-negative number, not {value!r}.")
    return value
