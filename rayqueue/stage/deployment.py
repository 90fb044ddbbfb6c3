"""Deploys a stage: checks its topics, stores the deployment, and replaces the previous supervisor.

Several processes can deploy one stage at once. The group coordinator stores the last of their deployments, and Ray lets
only one actor have a name. A process ends a supervisor only if its own deployment was still the stored one after it had
found that supervisor. It therefore never ends the supervisor of a later deployment, which is created only after that
deployment has been stored. A supervisor that no process ends reads the entry, and ends itself.
"""

from __future__ import annotations

import itertools
import logging
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from typing import Any, NamedTuple

import ray

from rayqueue._internal.error_text import first_line, last_line
from rayqueue.admin import AdminClient
from rayqueue.client.admin.stages import STOP_TIMEOUT_S
from rayqueue.config.names import INTERNAL_TOPICS
from rayqueue.data.connection import ConnectionSettings, MetadataClient, connect
from rayqueue.data.reader import check_selection
from rayqueue.errors import (
    ConfigError,
    RayQueueError,
    StageFailed,
    StageNotFound,
    TopicAlreadyExists,
    UnknownTopicOrPartition,
)
from rayqueue.health.stages import INACTIVE_STATES, StageDescription
from rayqueue.protocol.controller import TopicInfo
from rayqueue.protocol.replica import LATEST_TIMESTAMP
from rayqueue.protocol.stages import LetterRange, StageReport, UpdateStageRequest
from rayqueue.ray_api import ray_session
from rayqueue.stage import stored_spec
from rayqueue.stage.cluster_client import StageClient, deployment_of, stage_report
from rayqueue.stage.source import find_decoded_schema
from rayqueue.stage.spec import StageSpec
from rayqueue.stage.status import StageStatus
from rayqueue.stage.supervisor import CLUSTER_TIMEOUT_S, StageSupervisor

log = logging.getLogger("rayqueue.stage")

NAMESPACE = "rayqueue-stages"
POLL_INTERVAL_S = 0.2
# A supervisor that does not respond within this time is killed when its stage is stopped or replaced.
KILL_TIMEOUT_S = 30.0
# A deployment logs what it is waiting for after it has sent this many reports.
SLOW_START_REPORTS = 3


class StageIdentity(NamedTuple):
    """The stage that a supervisor runs. The ids are "" if it has not been deployed again since release 0.2."""

    name: str
    group_id: str
    connection: ConnectionSettings
    cluster_id: str
    deployment_id: str

    @staticmethod
    def of(spec: StageSpec) -> StageIdentity:
        return StageIdentity(spec.name, spec.group_id, dict(spec.connection), spec.cluster_id, spec.deployment_id)

    @property
    def actor_name(self) -> str:
        """The name of the supervisor. A stage without a name needs one too, so that its successor finds it."""
        return self.name or f"group {self.group_id} of cluster {self.cluster_id}"


class Supervisor:
    """Calls the supervisor of a stage, which can run another release. Every method can raise `StageNotFound`."""

    def __init__(self, actor: Any) -> None:
        self.actor = actor

    @staticmethod
    def find(actor_name: str) -> Supervisor | None:
        try:
            return Supervisor(ray.get_actor(actor_name, NAMESPACE))
        except ValueError:
            return None

    def identity(self, timeout: float | None = None) -> StageIdentity:
        def read(supervisor: Any) -> list[Any]:  # It is pickled by value, and returns only built-in types.
            names = "name", "group_id", "connection", "cluster_id", "deployment_id"
            return [getattr(supervisor._spec, name, "") for name in names]

        return StageIdentity(*self._call("__ray_call__", read, timeout=timeout))

    def status(self) -> StageStatus:
        status: StageStatus = self._call("status")
        return status

    def stop(self, timeout: float) -> StageStatus:
        """Lets the workers commit, and ends the supervisor. One that does not respond is killed with its workers."""
        deployment_id = ""
        try:
            deployment_id = self.identity(timeout + KILL_TIMEOUT_S).deployment_id
            status: StageStatus = self._call("stop", timeout, timeout=timeout + KILL_TIMEOUT_S)
        except (StageFailed, ray.exceptions.GetTimeoutError) as error:
            self.kill(deployment_id)
            raise StageNotFound(f"The supervisor of the stage did not respond, and has been killed: {error}") from error
        self.kill(deployment_id)
        return status

    def kill(self, deployment_id: str) -> None:
        ray.kill(self.actor)
        stored_spec.forget(deployment_id)

    def _call(self, method: str, *arguments: Any, timeout: float | None = None) -> Any:
        try:
            return ray.get(getattr(self.actor, method).remote(*arguments), timeout=timeout)
        except ray.exceptions.RuntimeEnvSetupError as error:
            raise StageFailed(f"Failed to install the runtime_env of the stage: {last_line(error)}\n{error}") from error
        except ray.exceptions.RayActorError as error:
            if error.actor_init_failed:
                raise StageFailed(f"Failed to start the stage: {last_line(error)}\n{error}") from error
            raise StageNotFound("The stage has been stopped, or the process that started it has exited.") from error


def deploy(spec: StageSpec) -> tuple[StageIdentity, Supervisor | None]:
    """Deploys a stage whose `group_id` may be "". The supervisor is None if a later deployment has replaced this one.

    No error about the arguments or the topics disturbs the deployment that is running.
    """
    with connect(spec.connection) as (metadata, connection), closing(StageClient(spec.connection)) as client:
        spec = _with_source(spec, metadata, connection)
        _check_writable(metadata.topic(spec.target, auto_create=True), "target")
        if not ray.is_initialized() and not ray_session.try_attach(shows_output=True):
            ray.init()
        size = stored_spec.check_portable(spec)
        spec, previous = _find_previous(spec, client)
        old_letters = _prepare_dead_letter_topic(spec, metadata, connection)
        _store(spec, client, [] if previous else old_letters)
        try:
            with _reporting_start(spec, client):
                return StageIdentity.of(spec), _replace_supervisor(spec, size, client, previous)
        except (ConfigError, StageFailed) as error:
            _report(spec, client, stage_report("failed", first_line(error), str(error)))
            raise
        except KeyboardInterrupt:  # The previous supervisor ends in any case, because the entry is no longer its own.
            reason = "Its deployment was interrupted."
            log.warning("The stage %r does not run, because its deployment was interrupted.", spec.label)
            _report(spec, client, stage_report("failed", reason, reason))
            raise


# Checks


def _with_source(spec: StageSpec, metadata: MetadataClient, connection: ConnectionSettings) -> StageSpec:
    """Checks the source, and fixes the columns that the function receives."""
    source = metadata.topic(spec.source)
    if source.is_queue:
        raise ConfigError(f"The source {source.name!r} is a queue, which deletes its items. Pass a topic.")
    check_selection(source, spec.columns, spec.consumer_settings)
    version = source.schema.version if source.typed else None
    spec = replace(spec, cluster_id=metadata.metadata.cluster_id, source_id=source.topic_id, schema_version=version)
    return replace(spec, decoded_schema=find_decoded_schema(spec, metadata, connection))


def _check_writable(topic: TopicInfo, role: str) -> None:
    if topic.is_queue:
        raise ConfigError(f"The {role} {topic.name!r} is a queue, which rejects transactions. Pass a topic.")
    if topic.is_read_only or topic.name in INTERNAL_TOPICS:
        raise ConfigError(f"The {role} {topic.name!r} is read-only. Pass another topic.")


def _prepare_dead_letter_topic(
    spec: StageSpec, metadata: MetadataClient, connection: ConnectionSettings
) -> list[LetterRange]:
    """Creates the dead-letter topic if necessary. Returns the ranges that skip the letters which it already has."""
    name = spec.dead_letter_topic
    if name is None:
        return []
    try:
        topic = metadata.topic(name, refresh=True)
    except UnknownTopicOrPartition:
        _create_dead_letter_topic(name, int(metadata.topic(spec.source).configs["max.message.bytes"]), connection)
        topic = metadata.topic(name, refresh=True)
    _check_writable(topic, "dead-letter topic")
    if topic.typed:
        raise ConfigError(f"The dead-letter topic {name!r} must be untyped.")
    ends = metadata.list_offsets(name, dict.fromkeys(range(len(topic.partitions)), LATEST_TIMESTAMP))
    return [LetterRange(topic.topic_id, partition, end, end) for partition, end in ends.items() if end]


def _create_dead_letter_topic(name: str, source_limit: int, connection: ConnectionSettings) -> None:
    """A letter must wait until someone repairs the function, and its JSON can be larger than its record."""
    with AdminClient(**connection) as admin, suppress(TopicAlreadyExists):
        try:
            admin.create_topic(name, partitions=1, config={"retention.ms": -1, "max.message.bytes": 4 * source_limit})
        except ConfigError:  # The limit exceeds that of the cluster's requests.
            admin.create_topic(name, partitions=1, config={"retention.ms": -1, "max.message.bytes": source_limit})


def _find_previous(spec: StageSpec, client: StageClient) -> tuple[StageSpec, StageDescription | None]:
    """Chooses the group, and returns the stage that the group has. Raises `ConfigError` if it cannot be replaced."""
    supervisor = Supervisor.find(StageIdentity.of(spec).actor_name)
    is_group_given = bool(spec.group_id)
    if not is_group_given:
        spec = replace(spec, group_id=_group_of(supervisor, spec.cluster_id) or spec.name)
    previous = client.find(spec.group_id)
    if previous is not None:
        _check_source(spec, previous)
    if spec.name and (previous is None or previous.name != spec.name) and (named := client.find_named(spec.name)):
        _check_source(spec, named)
        if named.group_id == spec.group_id:  # Another process has deployed the stage since the first lookup.
            previous = named
        elif not is_group_given:  # Any user can store a name with a group, so that group is not taken on trust.
            raise ConfigError(
                f"The stage {spec.name!r} stores its progress in the group {named.group_id!r}. Pass that as group_id "
                "to continue from there, or another group to start at the beginning."
            )
    if supervisor is not None:
        _check_replaceable(spec, supervisor)
    return spec, previous


def _group_of(supervisor: Supervisor | None, cluster_id: str) -> str:
    """Returns the group of a supervisor's stage in a cluster, or ""."""
    if supervisor is None:
        return ""
    try:
        identity = supervisor.identity(KILL_TIMEOUT_S)
    except (StageNotFound, StageFailed, ray.exceptions.GetTimeoutError):
        return ""
    return identity.group_id if identity.cluster_id in (cluster_id, "") else ""


def _check_source(spec: StageSpec, stage: StageDescription) -> None:
    if stage.source != spec.source:
        raise ConfigError(
            f"The stage {stage.label!r} reads {stage.source!r}, not {spec.source!r}. Choose another name and group, or "
            f"delete the stage with 'rayqueue stage delete {stage.label}'."
        )


def _check_replaceable(spec: StageSpec, supervisor: Supervisor) -> None:
    """Raises `ConfigError` if a supervisor with the stage's name runs another stage. Ray's names span all clusters."""
    with suppress(StageNotFound, StageFailed, ray.exceptions.GetTimeoutError):
        other = supervisor.identity(KILL_TIMEOUT_S)
        is_same_cluster = other.cluster_id in (spec.cluster_id, "")
        if (is_same_cluster and other.group_id == spec.group_id) or supervisor.status().state in INACTIVE_STATES:
            return
        owner = f"the group {other.group_id!r}" if is_same_cluster else "another rayqueue cluster"
        raise ConfigError(
            f"The name {spec.name!r} belongs to a running stage of {owner}. Choose another name, or stop that stage."
        )


# Replacing


def _store(spec: StageSpec, client: StageClient, old_letters: list[LetterRange]) -> None:
    """Makes the deployment the stage's current one."""
    deployment = deployment_of(spec)
    previous = client.update(UpdateStageRequest(spec.group_id))
    client.update(UpdateStageRequest(spec.group_id, deployment, letters=old_letters if previous is None else []))
    if previous is not None:
        stored_spec.forget(previous.deployment.deployment_id)


def _is_current(spec: StageSpec, client: StageClient) -> bool:
    entry = client.update(UpdateStageRequest(spec.group_id))
    return entry is not None and entry.deployment.deployment_id == spec.deployment_id


def _replace_supervisor(
    spec: StageSpec, size: int, client: StageClient, previous: StageDescription | None
) -> Supervisor | None:
    identity = StageIdentity.of(spec)
    # The group's previous deployment can have had another name, or none.
    names = {identity.actor_name, identity._replace(name="" if previous is None else previous.name).actor_name}
    while True:
        found = {name: supervisor for name in names if (supervisor := Supervisor.find(name)) is not None}
        if not _is_current(spec, client):
            return None
        for name, supervisor in found.items():
            try:
                _check_replaceable(spec, supervisor)
            except ConfigError:
                if name == identity.actor_name:
                    raise
                continue  # The previous name has passed to another stage.
            with suppress(StageNotFound):
                supervisor.stop(STOP_TIMEOUT_S)
        if (supervisor := _create_supervisor(spec, size)) is not None:
            break
        time.sleep(POLL_INTERVAL_S)
    try:
        supervisor.identity()  # This raises the error of a supervisor that cannot start.
    except StageNotFound:
        return None
    except StageFailed:
        supervisor.kill(spec.deployment_id)
        if _is_current(spec, client):
            raise
        return None
    return supervisor


@contextmanager
def _reporting_start(spec: StageSpec, client: StageClient) -> Iterator[None]:
    """Reports in the supervisor's place, so that a slow replacement does not count as a stage that is not running."""
    has_ended = threading.Event()

    def report_periodically() -> None:
        for number in itertools.count(1):
            if has_ended.wait(CLUSTER_TIMEOUT_S):
                return
            _report(spec, client, StageReport())
            if number == SLOW_START_REPORTS:
                log.warning(
                    "Still deploying the stage %r. Its old workers have %g s to finish their batches, and Ray then "
                    "starts the new ones.",
                    spec.label,
                    STOP_TIMEOUT_S,
                )

    thread = threading.Thread(target=report_periodically, name="rayqueue-stage-start", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def _create_supervisor(spec: StageSpec, size: int) -> Supervisor | None:
    """Returns None if another actor has the name."""
    options: dict[str, Any] = {"num_cpus": 0, "max_restarts": -1, "max_task_retries": -1}
    options |= {"name": StageIdentity.of(spec).actor_name, "namespace": NAMESPACE}
    if spec.name:
        options["lifetime"] = "detached"
    if "runtime_env" in spec.actor_options:  # The supervisor unpickles the function too.
        options["runtime_env"] = spec.actor_options["runtime_env"]
    try:
        return Supervisor(ray.remote(StageSupervisor).options(**options).remote(stored_spec.as_argument(spec, size)))
    except ValueError as error:
        stored_spec.forget(spec.deployment_id)
        # Ray raises a plain `ValueError` if the other actor was created after its own check of the name.
        if isinstance(error, ray.exceptions.ActorAlreadyExistsError) or "already exists" in str(error):
            return None
        raise ConfigError(f"Ray rejects the options of the stage: {error}") from error


def _report(spec: StageSpec, client: StageClient, report: StageReport) -> None:
    try:
        client.update(
            UpdateStageRequest(spec.group_id, deployment_id=spec.deployment_id, report=report), CLUSTER_TIMEOUT_S
        )
    except RayQueueError as error:
        log.warning("Failed to store the state of the stage %r: %s", spec.label, error)
