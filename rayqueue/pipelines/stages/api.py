"""`map_topic`, and the handle of a stage."""

# Decision: `get_stage` raises `StageNotFound` for a stored stage that is stopped or has ended with Ray.
# Reason: Deployment scripts call `map_topic` when they get that error. They would otherwise never start the stage
#   again.
# Cost: Another process deletes such a stage with the admin client or the command line.

from __future__ import annotations

import logging
import math
import time
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from datetime import datetime
from typing import Any, get_args

import ray

from rayqueue.admin.replay import ReplayOptions, replay_stage
from rayqueue.admin.runner import OperationRunner
from rayqueue.client.admin.descriptions import OffsetReset
from rayqueue.client.admin.rollbacks import ROLLBACK_TIMEOUT_S
from rayqueue.client.admin.stages import STAGE_POLL_INTERVAL_S, STOP_TIMEOUT_S
from rayqueue.client.arguments import (
    check_text,
    column_names,
    duration_ms,
    positive_int,
    timeout_seconds,
    worker_limits,
)
from rayqueue.client.conversion.batch_formats import BatchFormat, parse_batch_format
from rayqueue.common.config.clients import AdminConfig, ConsumerConfig, ProducerConfig, adding_cluster_to_errors
from rayqueue.common.config.environment import with_environment
from rayqueue.common.config.names import MAX_ID_CHARACTERS, check_topic_name
from rayqueue.common.config.settings import INT32_MAX
from rayqueue.common.health.stages import PAUSED_STATES, StageStatus, resume_advice, stages_behind
from rayqueue.common.protocol.api import MAX_NAME_CHARACTERS
from rayqueue.common.protocol.stages import FINAL_STATES, join_targets
from rayqueue.common.ray import ray_session
from rayqueue.common.util.commands import advised
from rayqueue.errors import ConfigError, RequestTimeout, StageFailed, StageNotFound
from rayqueue.pipelines.datasets.topic_range import OnMissing, ValueFormat, parse_on_missing
from rayqueue.pipelines.stages.actors import StageWorkerActor
from rayqueue.pipelines.stages.control.cluster_client import SourcePoll, StageClient
from rayqueue.pipelines.stages.control.supervisor_handle import (
    UNREACHABLE,
    SupervisorHandle,
    SupervisorName,
    find_supervisors,
)
from rayqueue.pipelines.stages.deployment import deploy, release
from rayqueue.pipelines.stages.messages import Phase, StatusResponse, from_fields
from rayqueue.pipelines.stages.spec import OnTombstone, StageSpec, positional_arguments
from rayqueue.pipelines.stages.worker.function import is_async
from rayqueue.types import Duration

log = logging.getLogger("rayqueue.stage")

# These settings would break the guarantee, or are arguments of `map_topic`.
_RESERVED_SETTINGS = ("enable_auto_commit", "enable_auto_offset_store", "group_instance_id", "transactional_id")
# The further options of Ray's actors that `map_batches` passes on.
_ACTOR_OPTIONS = (
    "accelerator_type",
    "enable_task_events",
    "fallback_strategy",
    "label_selector",
    "memory",
    "resources",
    "runtime_env",
    "scheduling_strategy",
)
# The options of `map_batches` whose job the supervisor does.
_RESERVED_ACTOR_OPTIONS = ("max_concurrency", "max_restarts", "max_task_retries")
MAX_WAIT_INTERVAL_S = 2.0
_ENDING_STATES = ("stopping", "stopped")


def map_topic(
    fn: Callable[..., Any],
    source: str,
    target: str | Sequence[str] | None,
    *,
    group_id: str | None = None,
    batch_size: int = 1024,
    batch_wait_timeout: Duration = 0,
    batch_by_partition: bool = False,
    batch_format: BatchFormat = "pyarrow",
    columns: Sequence[str] | None = None,
    concurrency: int | tuple[int, int] = 1,
    downscale_delay: Duration = "30s",
    ordered_calls: bool = True,
    num_cpus: float = 1,
    num_gpus: float = 0,
    memory: float | None = None,
    resources: Mapping[str, float] | None = None,
    runtime_env: Mapping[str, Any] | None = None,
    max_batches_in_flight: int = 1,
    fn_args: Iterable[Any] = (),
    fn_kwargs: Mapping[str, Any] | None = None,
    fn_constructor_args: Iterable[Any] = (),
    fn_constructor_kwargs: Mapping[str, Any] | None = None,
    max_retries: int = 3,
    retry_delay: Duration = 0.1,
    retry_exceptions: Sequence[type[BaseException]] = (ConnectionError, TimeoutError),
    retry_timeout: Duration = "15m",
    max_consecutive_failures: int | None = 100,
    batch_timeout: Duration | None = None,
    dead_letter_topic: str | None = None,
    keep_key_and_headers: bool = False,
    on_tombstone: OnTombstone | None = None,
    value_format: ValueFormat | None = None,
    on_missing: OnMissing = "error",
    commit_interval: Duration = 0.1,
    name: str | None = None,
    version: str | None = None,
    ray_remote_args: Mapping[str, Any] | None = None,
    **settings: Any,
) -> Stage:
    """Deploys a stage that continuously applies a function to the records of a topic, and writes the results to others.

    Readers of the targets see the results of each record exactly once, even if workers, brokers or the driver die. The
    function itself can be called again for the same records, so its side effects can repeat.

    The results of each partition are written in order. Results with a key go to the key's partition. Results without
    one follow their input partition if the function passes the `partition` column on, or with `keep_key_and_headers`
    or `batch_by_partition`. Otherwise the results of each call go to the target's next partition.

    The call returns when one worker has constructed the class. If the name or the group already has a stage, that
    version keeps running until then, and also after a failure. Its workers then have a minute to finish their batches,
    and the new ones continue after those. If the new worker needs the resources or a file of an old one, that one
    pauses. If it waits for resources or for a service, the call returns with a warning. The supervisor then completes
    the deployment in the background.

    A version that replaces a running one is on trial until it has committed the result of a call. If it fails first,
    the previous version continues, and no record is given up that this one could process. The call waits for that
    result if records are waiting.

    A duration is a number of seconds, a `timedelta` or a text such as `"5m"`.

    An outage of a service does not fail a trial, unless the calls exceed `batch_timeout`. A first deployment has no
    trial. Until the old version is replaced, Ctrl-C cancels the deployment. If the script is killed, the deployment
    continues.

    The workers receive the source of your modules that the function imports, up to 16 MiB, but no data files, compiled
    extensions or installed packages. If a pickled model needs one of your modules, import it in your class. With
    `value_format`, a new field reaches the function before the next deployment only if the target has a column of that
    name, or if the field is inside a struct. `value_schema` fixes these columns.

    The HTTP statuses 408, 502, 503, 504 and 529, and gRPC's `UNAVAILABLE` and `DEADLINE_EXCEEDED`, show an outage. The
    status 429, `RESOURCE_EXHAUSTED` and `ThrottlingException` show a rate limit. A worker honours `Retry-After` up to
    five minutes. The stage finds a series of up to 100 bad records. A bad last record looks like the start of an
    outage, so the stage replaces the worker once, and then gives up at most ten such records. A deployment that has
    worked and has no dead-letter topic keeps retrying instead. If a dead letter exceeds its topic's
    `max.message.bytes`, the stage stops at the record.

    Args:
        fn: A function that takes a batch, or a class whose instances do. Each worker keeps one instance. It
            returns anything that `Producer.produce_batch` accepts, an iterator of those, or `None` for no rows. The
            number of rows need not be that of the batch. The function or `__call__` can be `async`.
        source: The topic to read. The function receives the columns that the topic has during this call.
        target: The topic to write, a list of topics, or `None`. The topics must exist. With a list, the function
            returns a dict from topics to their results, which are all committed in one transaction. With `None`, the
            function is a sink and returns `None`. It then sees each record at least once.
        group_id: The consumer group that stores the stage's progress. The default is the group of the running stage
            with this name, or else the name. A stage without a name needs this argument.
        batch_size: The maximum number of records in a batch. A batch takes the records that wait in all partitions of
            its worker, and those of each partition are in order.
        batch_wait_timeout: The time for which a batch that is not full waits for further records.
        batch_by_partition: Whether all records of a batch must be from one partition.
        batch_format: `"pyarrow"` for a `pyarrow.Table`, `"pandas"` for a `DataFrame`, or `"numpy"` for a dict of arrays
            whose first dimension is the number of records.
        columns: The columns of a batch. By default, it has the metadata columns `topic`, `partition`, `offset` and
            `timestamp`, and then the columns of the input topic.
        concurrency: The number of workers, or the lowest and the highest number. The stage then adds workers while it
            lags, and removes them when they are idle. With `(0, n)`, an idle stage has no worker.
        downscale_delay: The time for which the stage keeps a worker that has no input, or no room for its results.
        ordered_calls: Whether the function receives the records of each partition in order. One partition then keeps at
            most one worker busy. With `False`, idle workers also run the batches of other workers' partitions. The
            results are written in order in both cases.
        num_cpus: The number of CPUs that Ray reserves for each worker.
        num_gpus: The number of GPUs that Ray reserves for each worker.
        memory: The memory that Ray reserves for each worker, in bytes.
        resources: The custom resources that Ray reserves for each worker.
        runtime_env: Ray's runtime environment for the stage's actors.
        max_batches_in_flight: The number of calls of an `async` function that one worker runs at once.
        fn_args: Further arguments of each call, after the batch.
        fn_kwargs: Keyword arguments of each call.
        fn_constructor_args: The arguments for the constructor of a class.
        fn_constructor_kwargs: Its keyword arguments.
        max_retries: How often a batch is tried again if the function raises an exception or returns invalid rows. After
            that, the stage divides the batch to find the records that fail.
        retry_delay: The time before the first retry. It doubles with each further one, up to 10 seconds.
        retry_exceptions: The exceptions that show an outage of a service, also as the cause of another exception. The
            default also covers the `OperationalError` of database drivers. The stage retries for as long as it takes,
            unless other records succeed in the meantime. The codes with which HTTP, gRPC and the SDKs of the cloud
            providers report an unavailable or overloaded service always count.
        retry_timeout: A record fails if its calls have raised one of `retry_exceptions` for this time while other
            records succeeded. Until then it delays the later results of its partition. Pass 0 if dead addresses are
            normal. A shard that is down then loses its records to the dead-letter topic too.
        max_consecutive_failures: A deployment that has had no successful call fails after this many records. So does
            any deployment after that many records in a row that are undecodable or kill their workers. `None` sets no
            limit, and also gives up the records instead of failing the stage after 15 minutes of unknown errors.
            Only `None` lets a first deployment give up more than ten records for their errors before its first success.
            A named stage also counts the successes of its earlier deployments with the same code and arguments.
        batch_timeout: The time after which a call gets its worker replaced. A record fails if that happens four times.
            `None` sets no limit.
        dead_letter_topic: The untyped topic that receives the failed records, with the headers of KIP-1191. It is
            created if necessary. Without it, the stage fails at the first such record, after it has committed the
            earlier ones.
        keep_key_and_headers: Whether each result gets the key and the headers of its record, unless the function
            returns such columns. The function must then return one row for each record, in the same order.
        on_tombstone: What to do with a tombstone, unless the function handles it by selecting the column `tombstone`.
            `"forward"` writes it to the target in order, `"skip"` drops it, and `"error"` stops the stage there. The
            default forwards it if there is one target with the input topic's key column or with `keep_key_and_headers`.
            Otherwise the stage stops there, or the call raises `ConfigError` if the input topic is compacted.
        value_format: Decodes the values of an untyped topic into columns. It is `"registry"` for Avro, Protobuf and
            JSON from the serializers of a schema registry, or `"json"` for plain JSON. The consumer settings
            `key_format`, `value_schema`, `on_bad_value` and `schema_registry_url` go with it.
            A key or a value that cannot be decoded counts as a failed record.
        on_missing: What to do if retention deletes records that the stage has not read. With `"error"`, the stage
            fails. With `"earliest"`, it logs a warning and continues with the oldest record.
        commit_interval: The time for which a worker collects results for one transaction.
        name: Makes the stage outlive this process. Any process can then find it with `get_stage`. The input topic's
            retention waits for a named stage until you delete it.
        version: A label for the code, which the status and the list of deployments show. The call changes nothing if
            the running stage has this label and the same code, arguments, settings and input schema. Without a label,
            it always replaces the stage.
        ray_remote_args: Further options for the workers' actors, as a dict.
        **settings: Consumer and producer settings, such as `cluster`, `auto_offset_reset` or `compression_type`. A new
            group starts at the beginning of the input topic by default. As in `map_batches`, you can also pass the
            actor options `accelerator_type`, `label_selector`, `fallback_strategy`, `scheduling_strategy` and
            `enable_task_events`.

    Returns:
        The handle of the stage.

    Raises:
        ConfigError: An argument or a setting is invalid, or Ray cannot pickle or load the function. Or the stage
            exists with another input topic, or its name belongs to a running stage of another group or cluster. Or
            the running stage has the same `version`, but other code.
        StageFailed: The class cannot be constructed, the workers keep dying, or the trial has failed. The message has
            the traceback. A version that was running continues. Otherwise the stage has the state `"failed"`.
        UnknownTopicOrPartition: The input topic or a target does not exist.
        SchemaMismatch: The input topic does not have one of the columns.
    """
    if not callable(fn):
        raise ConfigError(f"The first argument must be a function or a class, not {fn!r}.")
    settings |= {"value_format": value_format, "memory": memory, "resources": resources, "runtime_env": runtime_env}
    spec = StageSpec(
        fn=fn,
        source=source,
        targets=_target_names(target),
        returns_by_topic=isinstance(target, list | tuple),
        group_id=check_text(group_id or "", "group_id"),
        name=check_text(name or "", "name"),
        version=check_text("" if version is None else version, "version"),
        batch_size=positive_int(batch_size, "batch_size"),
        batch_wait_timeout=_seconds(batch_wait_timeout, "batch_wait_timeout"),
        batch_by_partition=bool(batch_by_partition),
        downscale_delay=_seconds(downscale_delay, "downscale_delay"),
        ordered_calls=bool(ordered_calls),
        batch_format=parse_batch_format(batch_format),
        columns=column_names(columns),
        fn_args=positional_arguments(fn_args, "fn_args"),
        fn_kwargs=dict(fn_kwargs or {}),
        fn_constructor_args=positional_arguments(fn_constructor_args, "fn_constructor_args"),
        fn_constructor_kwargs=dict(fn_constructor_kwargs or {}),
        max_retries=int(_non_negative(max_retries, "max_retries")),
        retry_delay=_seconds(retry_delay, "retry_delay"),
        dead_letter_topic=dead_letter_topic,
        on_missing=parse_on_missing(on_missing),
        commit_interval=_seconds(commit_interval, "commit_interval"),
        batch_timeout=None if batch_timeout is None else _seconds(batch_timeout, "batch_timeout"),
        retry_exceptions=_exception_types(retry_exceptions),
        retry_timeout=_seconds(retry_timeout, "retry_timeout"),
        max_consecutive_failures=(
            None
            if max_consecutive_failures is None
            else positive_int(max_consecutive_failures, "max_consecutive_failures")
        ),
        max_batches_in_flight=positive_int(max_batches_in_flight, "max_batches_in_flight"),
        keep_key_and_headers=bool(keep_key_and_headers),
        on_tombstone=on_tombstone,
        **worker_fields(concurrency, num_cpus, num_gpus, ray_remote_args, settings),
    )
    check_arguments(spec)
    return Stage(deploy(spec), spec.connection)


def worker_fields(
    concurrency: Any, num_cpus: Any, num_gpus: Any, ray_remote_args: Mapping[str, Any] | None, given: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns the fields of a new `StageSpec` for the arguments that stages and sources share."""
    minimum, maximum = worker_limits(concurrency)
    settings = dict(given)
    if reserved := [option for option in _RESERVED_ACTOR_OPTIONS if option in settings]:
        raise ConfigError(
            f"A stage has no option {reserved[0]}, because it replaces its workers and repeats their batches itself. "
            "See max_retries and max_batches_in_flight."
        )
    actor_options = {"num_cpus": _non_negative(num_cpus, "num_cpus"), "num_gpus": _non_negative(num_gpus, "num_gpus")}
    for option in _ACTOR_OPTIONS:
        if (value := settings.pop(option, None)) is not None:
            actor_options[option] = value
    connection, consumer_settings, producer_settings = _split_settings(with_environment(settings))
    return {
        "min_workers": minimum,
        "max_workers": maximum,
        "connection": connection,
        "consumer_settings": consumer_settings,
        "producer_settings": producer_settings,
        "actor_options": {**actor_options, **(ray_remote_args or {})},
        "deployment_id": uuid.uuid4().hex,
    }


@ray_session.keeps_connection_if_usable()
def get_stage(name: str) -> Stage:
    """Returns the handle of a stage that was deployed with a name, and is running or has failed.

    `AdminClient` also describes and deletes the stages that have been stopped or have ended with Ray.

    Raises:
        StageNotFound: The Ray cluster has no such stage.
        ClusterNotRunning: Ray is not running.
    """
    ray_session.attach(is_lasting=True)
    stage = None
    for supervisor in find_supervisors(lambda other: bool(name) and other.name == name):
        with suppress(StageNotFound):
            description = supervisor.describe()
            if description.phase == Phase.STANDBY:
                continue
            # During a replacement, the handle belongs to the deployment that runs.
            if stage is None or (description.has_stored and description.state not in _ENDING_STATES):
                stage = Stage(supervisor.name, description.connection, is_from_lookup=True)
    if stage is not None:
        return stage
    raise StageNotFound(
        f"No running stage has the name {name!r}. Deploy it with map_topic(..., name={name!r}). "
        "'rayqueue stage list' also shows the stopped stages."
    )


class Stage:
    """The handle of a stage. It stays valid when the stage is deployed again.

    The end of a `with` block stops the stage, unless another deployment has replaced the one of this handle.
    """

    def __init__(self, deployment: SupervisorName, connection: Mapping[str, Any], is_from_lookup: bool = False) -> None:
        self._deployment = deployment
        self._is_from_lookup = is_from_lookup  # The failure of one deployment is no failure of the stage.
        self._connection = connection
        self._final_status: StageStatus | None = None

    def __repr__(self) -> str:
        name = f"{self._deployment.name!r}, " if self._deployment.name else ""
        return f"Stage({name}group_id={self._deployment.group_id!r})"

    def status(self) -> StageStatus:
        """Returns the state of the stage, its workers and its progress.

        If `map_topic` has returned before its deployment could replace the previous one, the state is that of the new
        deployment. It becomes `"failed"` if that deployment or its trial fails, although the previous one continues.

        Raises:
            StageNotFound: The stage has been deleted.
        """
        if self._final_status is not None:
            return self._final_status
        for supervisor in self._supervisors():
            with suppress(*UNREACHABLE):
                response = supervisor.status()
                status = _status_in(response)
                # This handle's deployment has failed in the background, and has left its error with the running one.
                if response.failed_successor == self._deployment.deployment_id and not self._is_from_lookup:
                    failure = response.successor_failure
                    return replace(status, state="failed", reason=failure.partition("\n")[0], error=failure)
                # Only the cluster knows whether a deployment that ends is being replaced.
                if (response.is_current or supervisor.name == self._deployment) and status.state not in _ENDING_STATES:
                    return status
        with closing(self._connect()) as client:
            return client.describe(self._deployment.group_id)

    def wait(
        self,
        timeout: Duration | None = None,
        *,
        until_caught_up: bool = False,
        downstream: bool = False,
        on_progress: Callable[[StageStatus], object] | None = None,
    ) -> StageStatus:
        """Waits until the stage has been stopped or replaced, and returns its status. Ctrl-C ends only the wait.

        Args:
            timeout: The maximum time to wait, in seconds. `None` waits indefinitely.
            until_caught_up: Whether to return as soon as the stage runs and has committed all records of its input
                topic and all resent dead letters, and no transaction is open in that topic. This wait outlasts a
                replacement. For a source, it covers the files or the Kafka records that exist at the call. Check
                `failed_files` and `dead_letters` afterwards.
            downstream: Whether `until_caught_up` also waits for the stages that read the targets, and for those behind
                them. The errors then apply to each of them. It ignores stages without a name that have ended.
            on_progress: A function that receives each status that the call fetches.

        Raises:
            StageFailed: The stage has failed. The message has the reason and its traceback.
            StageNotFound: The stage has been deleted, or has ended with the process that started it.
            ConfigError: The stage is paused, or a stage behind it is stopped and has records to process.
            RequestTimeout: The time ran out. The message explains what the stage waits for.
        """
        if downstream and not until_caught_up:
            raise ConfigError("downstream=True needs until_caught_up=True.")
        seconds = timeout_seconds(timeout)
        deadline_s = math.inf if seconds is None else time.monotonic() + seconds
        with closing(SourcePoll(self._connection)) as poll, adding_cluster_to_errors(self._connection):
            status = self._wait(deadline_s, until_caught_up, on_progress, poll)
            if status.failed_files and not status.dead_letter_topic:
                log.warning(
                    "The source %r has failed files (%d), so its target lacks rows. Run %s to see why.",
                    status.label,
                    status.failed_files,
                    advised("ingest list", status.label),
                )
            if downstream:
                with closing(self._connect()) as client:
                    stages = client.list_stages()
                for later in stages_behind(status, stages):
                    name = self._deployment._replace(name=later.name, group_id=later.group_id)
                    reached = Stage(name, self._connection)._wait(deadline_s, True, on_progress, poll)
                    if reached.state == "stopped" and reached.lag != 0:
                        raise ConfigError(f"{_explain_wait(reached)} Deploy it again, or delete it.")
        return status

    def _wait(
        self,
        deadline_s: float,
        until_caught_up: bool,
        on_progress: Callable[[StageStatus], object] | None,
        poll: SourcePoll,
    ) -> StageStatus:
        started_s = time.monotonic()
        while True:
            has_served_poll = poll.is_served()  # The status that follows has the figures after the poll.
            status = self.status()
            if on_progress is not None:
                on_progress(status)
            if status.state == "failed":
                error = StageFailed(status.error)
                error.add_note(f"The stage that has failed is {status.label!r}.")
                raise error
            if status.state == "not running":
                raise StageNotFound(f"The stage {status.label!r} is not running. {status.reason}")
            if status.state in PAUSED_STATES:
                advice = status.reason or resume_advice(status.label)
                raise ConfigError(f"The stage {status.label!r} is paused, so the wait would not end. {advice}")
            if not until_caught_up:
                is_over = self._is_replaced()
            elif status.ledger:
                # The lag of a source counts only the input that it has already found.
                poll.request(status)
                is_over = has_served_poll and not status.is_resending
            else:
                is_over = _is_caught_up(status)
            if is_over or status.state == "stopped":
                return status
            if time.monotonic() >= deadline_s:
                hint = "" if until_caught_up else " Without until_caught_up=True, the call waits until it is stopped."
                raise RequestTimeout(f"The wait has timed out. {_explain_wait(status)}{hint}")
            # Each status takes CPU time from the workers on a small machine, so a long wait asks less often.
            interval_s = min(max(STAGE_POLL_INTERVAL_S, (time.monotonic() - started_s) / 10), MAX_WAIT_INTERVAL_S)
            time.sleep(max(0.0, min(interval_s, deadline_s - time.monotonic())))

    def scale(self, concurrency: int | tuple[int, int]) -> None:
        """Changes the number of workers until the stage is deployed again. The call does not wait for them.

        The stage keeps the workers that have loaded their model, as far as the new limit allows.

        Args:
            concurrency: The number of workers, or the lowest and the highest number.

        Raises:
            ConfigError: `concurrency` is invalid, or the stage is not running.
            StageNotFound: The stage has been deleted.
        """
        with closing(self._connect()) as client:
            client.scale(self._deployment.group_id, concurrency)

    def pause(self) -> StageStatus:
        """Ends the workers until `resume`, and returns in the state `"paused"`. See `AdminClient.pause_stage`."""
        with closing(self._connect()) as client:
            return client.pause(self._deployment.group_id)

    def resume(self) -> None:
        """Lets a paused stage continue, without waiting for its workers. See `AdminClient.resume_stage`."""
        with closing(self._connect()) as client:
            client.resume(self._deployment.group_id)

    def rollback(self, timeout: Duration | None = ROLLBACK_TIMEOUT_S) -> StageStatus:
        """Returns to the previous version, and waits until that runs. See `AdminClient.rollback_stage`."""
        with closing(self._connect()) as client:
            return client.rollback(self._deployment.group_id, timeout_seconds(timeout))

    def replay(
        self,
        *,
        since: str | datetime | None = None,
        deployment: int | None = None,
        until: datetime | None = None,
        until_deployment: int | None = None,
        force: bool = False,
        out_of_order: bool = False,
        dry_run: bool = False,
    ) -> list[OffsetReset]:
        """Processes records again, from a time or a deployment up to an end, if any. See `AdminClient.replay_stage`."""
        options = ReplayOptions(since, deployment, until, until_deployment, force, out_of_order, dry_run)
        with closing(self._connect()) as client:
            stage = client.describe(self._deployment.group_id)
        return OperationRunner(self._connection).run(replay_stage, stage, options)

    def stop(self, timeout: Duration = STOP_TIMEOUT_S) -> StageStatus:
        """Commits the current batches, ends the stage's actors, and returns the final status.

        Further calls have no effect. The stage keeps its progress, so you can deploy it again. A stage that has failed
        keeps that state, and `rayqueue status` keeps reporting it.

        Args:
            timeout: The time that the workers have to finish their batches, in seconds. After it, they are killed, and
                the next deployment processes those batches again.

        Raises:
            StageNotFound: The stage has been deleted.
        """
        timeout_ms = duration_ms(timeout, "timeout", INT32_MAX)
        if self._final_status is None:
            for supervisor in self._supervisors():
                self._stop_supervisor(supervisor, timeout_ms / 1000)
        # The supervisor has ended, does not respond, or runs in another Ray cluster. The entry reaches it in any case.
        if self._final_status is None:
            with closing(self._connect()) as client:
                stage = client.describe(self._deployment.group_id)
                if stage.state not in FINAL_STATES:
                    stage = client.stop(stage.group_id, timeout_ms)
            self._final_status = stage
        return self._final_status

    def delete(self) -> None:
        """Stops the stage, and deletes it with its progress. Further calls have no effect.

        Its topics remain, except for the ledger of a source.
        A new stage with the same name starts at the beginning of the input, and does not resend the old dead letters.
        """
        for supervisor in self._supervisors():
            self._stop_supervisor(supervisor, STOP_TIMEOUT_S)
        self._final_status = None
        with closing(self._connect()) as client:
            client.delete(self._deployment.group_id)

    def _connect(self) -> StageClient:
        return StageClient(self._connection)

    def _supervisors(self) -> list[SupervisorHandle]:
        """Returns the supervisors of all deployments of the stage. That of the handle's own deployment is the first."""
        if not ray.is_initialized():
            return []
        supervisors = find_supervisors(self._deployment.is_same_stage)
        return sorted(supervisors, key=lambda supervisor: supervisor.name != self._deployment)

    def _own_supervisor(self) -> SupervisorHandle | None:
        supervisors = self._supervisors()
        return supervisors[0] if supervisors and supervisors[0].name == self._deployment else None

    def _stop_supervisor(self, supervisor: SupervisorHandle, timeout_s: float) -> None:
        response = supervisor.stop(timeout_s)
        release(supervisor.name)
        if response is not None and response.is_current:
            self._final_status = _status_in(response)

    def _is_replaced(self) -> bool:
        with suppress(*UNREACHABLE):
            if (supervisor := self._own_supervisor()) is not None and supervisor.describe().phase != Phase.STANDBY:
                return False
        with closing(self._connect()) as client:
            return client.current_deployment_id(self._deployment.group_id) != self._deployment.deployment_id

    def _is_way_back(self, supervisor: SupervisorHandle) -> bool:
        """Returns whether a later deployment has replaced this one, which must stay for a fallback or a rollback."""
        with suppress(*UNREACHABLE):
            return bool(self._deployment.name) and supervisor.status().is_replaced
        return False

    def __enter__(self) -> Stage:
        return self

    def __exit__(self, *_: object) -> None:
        with ray_session.closing_new_connection():
            if self._final_status is None:
                ray_session.try_attach()  # Under `uv run`, `get_stage` may have closed its connection.
                if (supervisor := self._own_supervisor()) is not None and not self._is_way_back(supervisor):
                    self._stop_supervisor(supervisor, STOP_TIMEOUT_S)
        release(self._deployment)


def _status_in(response: StatusResponse) -> StageStatus:
    return from_fields(StageStatus, response.status)


def _is_caught_up(status: StageStatus) -> bool:
    return status.state == "running" and status.lag == 0 and not status.is_blocked and not status.is_resending


def _explain_wait(status: StageStatus) -> str:
    """Returns what keeps a stage from catching up."""
    sentences = [f"The stage {status.label!r} is {status.state}.", status.reason]
    if status.lag is None:
        sentences.append(f"Its lag in {status.source} is unknown.")
    elif status.lag:
        sentences.append(f"The number of {status.lag_unit}s that wait in {status.source} is {status.lag:,}.")
    elif status.ledger:
        sentences.append(f"It is looking for new input in {status.source}.")
    if status.catch_up_seconds:
        sentences.append(f"It needs about {status.catch_up_seconds:,.0f} s for them.")
    if status.is_blocked:
        sentences.append(f"An open transaction holds back records of {status.source}. See 'rayqueue transaction list'.")
    if status.is_resending:
        sentences.append("It has not finished the dead letters that were resent.")
    return " ".join(filter(None, sentences))


def check_arguments(spec: StageSpec) -> None:
    """Raises `ConfigError` if the arguments of a stage contradict each other, or if a client or Ray rejects them."""
    if not isinstance(spec.fn, type) and (spec.fn_constructor_args or spec.fn_constructor_kwargs):
        raise ConfigError("Only a class has constructor arguments. Pass fn_args or fn_kwargs to a function.")
    topics = [spec.source, *spec.targets, *filter(None, [spec.dead_letter_topic])]
    for topic in topics:
        check_topic_name(topic)
    if len(set(topics)) < len(topics):
        raise ConfigError("The input topic, the targets and the dead-letter topic must all be different topics.")
    if (length := len(join_targets(spec.targets))) > MAX_NAME_CHARACTERS:
        raise ConfigError(
            f"The names of the targets have {length} characters with commas between them, and the limit is "
            f"{MAX_NAME_CHARACTERS}. Use shorter names, or several stages."
        )
    if spec.keep_key_and_headers and not spec.targets:
        raise ConfigError("keep_key_and_headers needs a target. Omit it for a sink.")
    if spec.on_tombstone is not None and spec.on_tombstone not in get_args(OnTombstone):
        raise ConfigError(f"on_tombstone must be 'forward', 'skip' or 'error', not {spec.on_tombstone!r}.")
    if not spec.label:
        raise ConfigError("Pass name, or pass group_id for a stage that ends with this process.")
    for argument, text in (("name", spec.name), ("version", spec.version)):
        if len(text) > MAX_ID_CHARACTERS:
            raise ConfigError(f"{argument} must have at most {MAX_ID_CHARACTERS} characters, not {len(text)}.")
    worker_limits((spec.min_workers, spec.max_workers), spec.is_source)
    if spec.batch_timeout == 0:
        raise ConfigError("batch_timeout must be positive, or None for no limit.")
    if spec.fn is not None and spec.max_batches_in_flight > 1 and not is_async(spec.fn):
        raise ConfigError("max_batches_in_flight needs a function with `async def`. Raise concurrency instead.")
    grouped = replace(spec, group_id=spec.group_id or spec.name)
    ConsumerConfig.parse({**spec.connection, **spec.consumer_settings, "group_id": grouped.group_id})
    ProducerConfig.parse({**spec.producer_settings, "transactional_id": grouped.transactional_id(spec.max_workers)})
    try:
        ray.remote(StageWorkerActor).options(**spec.actor_options)
    except (TypeError, ValueError) as error:
        raise ConfigError(f"Ray rejects the options of the workers: {error}") from error


def _target_names(target: Any) -> tuple[str, ...]:
    if target is None:
        return ()
    if isinstance(target, str):
        return (target,)
    if not isinstance(target, list | tuple) or not target:
        raise ConfigError(f"target must be a topic, a list of topics, or None for a sink, not {target!r}.")
    return tuple(target)


def _split_settings(settings: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any], dict[str, Any]]:
    """Returns the settings of all clients, of the consumer and of the producer."""
    connection = AdminConfig.normalize({name: value for name, value in settings.items() if AdminConfig.find(name)})
    others = {name: value for name, value in settings.items() if not AdminConfig.find(name)}
    producer = ProducerConfig.normalize({name: value for name, value in others.items() if ProducerConfig.find(name)})
    consumer = ConsumerConfig.normalize(
        {name: value for name, value in others.items() if not ProducerConfig.find(name)}
    )
    if reserved := [name for name in _RESERVED_SETTINGS if name in consumer or name in producer]:
        raise ConfigError(f"The stage chooses {reserved[0].replace('_', '.')} itself. Omit that setting.")
    if consumer.get("value_type") is not None:
        raise ConfigError("A stage's function receives batches, to which value_type does not apply. Omit it.")
    return connection, consumer, producer


def _exception_types(value: Any) -> tuple[type, ...]:
    types = tuple(value) if isinstance(value, list | tuple | set) else (value,)
    if not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in types):
        raise ConfigError(f"retry_exceptions must be a list of exception classes, not {value!r}.")
    return types


def _seconds(value: Any, name: str) -> float:
    return duration_ms(value, name, INT32_MAX) / 1000


def _non_negative(value: Any, name: str) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < math.inf:
        raise ConfigError(f"{name} must be a non-negative number, not {value!r}.")
    return value
