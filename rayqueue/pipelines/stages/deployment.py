"""Deploys a stage: checks its topics and its name, creates its supervisor, and waits for the outcome.

The new supervisor replaces the running deployment itself, and only when one of its workers has constructed the class.
Nothing in this module changes the stage's entry, so no error and no interruption here disturbs a working stage.
"""

from __future__ import annotations

import logging
import time
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any

import msgspec
import ray

from rayqueue.admin import AdminClient
from rayqueue.client.admin.stages import STOP_TIMEOUT_S
from rayqueue.common.config.names import INTERNAL_TOPICS
from rayqueue.common.config.topic import MAX_RECORD_BYTES, WAIT_FOR_STAGES
from rayqueue.common.health.stages import INACTIVE_STATES, StageStatus, resume_advice
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.replica import LATEST_TIMESTAMP
from rayqueue.common.protocol.stages import LetterRange, UpdateStageRequest
from rayqueue.common.ray import ray_session
from rayqueue.common.util.commands import advised
from rayqueue.errors import (
    ClusterAuthorizationFailed,
    ConfigError,
    GroupAuthorizationFailed,
    RayQueueError,
    RequestTimeout,
    StageFailed,
    StageNotFound,
    TopicAlreadyExists,
    UnknownTopicOrPartition,
)
from rayqueue.pipelines.datasets.connection import ConnectionSettings, MetadataClient, check_restored_start, connect
from rayqueue.pipelines.stages.actors import StageSupervisor
from rayqueue.pipelines.stages.control import resources, stored_spec
from rayqueue.pipelines.stages.control.autoscaler import explain_idle_workers
from rayqueue.pipelines.stages.control.cluster_client import StageClient
from rayqueue.pipelines.stages.control.cluster_view import CLUSTER_TIMEOUT_S
from rayqueue.pipelines.stages.control.first_offsets import find_first_offsets
from rayqueue.pipelines.stages.control.repetition import keep_if_repeated
from rayqueue.pipelines.stages.control.supervisor_handle import (
    NAMESPACE,
    UNREACHABLE,
    SupervisorHandle,
    SupervisorName,
    find_supervisors,
    supersede_candidates,
)
from rayqueue.pipelines.stages.inputs.tombstones import check_tombstones
from rayqueue.pipelines.stages.inputs.topic_columns import check_columns, find_decoded_schema
from rayqueue.pipelines.stages.messages import SupervisorState, from_fields, message
from rayqueue.pipelines.stages.spec import StageSpec

log = logging.getLogger("rayqueue.stage")

POLL_INTERVAL_S = 0.1
# A slow deployment logs what it is waiting for at this interval.
PROGRESS_INTERVAL_S = 20.0
# A letter has its record as JSON, which can be this many times larger.
LETTER_GROWTH = 4

# Ray ends an actor that is not detached when its first handle is collected, but a stage must run until it is stopped.
_unnamed: dict[SupervisorName, SupervisorHandle] = {}


def deploy(spec: StageSpec) -> SupervisorName:
    """Deploys a stage whose `group_id` may be "". `map_topic` describes when the call returns, and its errors."""
    with connect(spec.connection) as (metadata, connection), closing(StageClient(spec.connection)) as client:
        spec = _with_source(spec, metadata, connection)
        if not spec.is_source:  # A source can create its target later.
            _check_targets(spec, metadata)
        ray_session.attach_for_stage()
        spec = stored_spec.freeze(spec)
        if spec.version and (running := keep_if_repeated(_find_previous(spec, client)[0], client, _unnamed)):
            return running
        spec, size = stored_spec.make_portable(spec)
        spec, previous = _find_previous(spec, client)
        check_may_take_name(spec, previous, client)
        check_restored_start(metadata.topic(spec.source), spec.group_id, spec.connection)
        stored_id = client.current_deployment_id(spec.group_id)
        is_running = previous is not None and _can_continue(previous, stored_id)
        _claim_name(spec)
        old_letters = _prepare_dead_letter_topic(spec, metadata, connection)
        partitions = len(metadata.topic(spec.source).partitions)
        if spec.ordered_calls and (advice := explain_idle_workers(spec.max_workers, partitions, spec.is_source)):
            log.warning("The stage %r has more workers than partitions. %s", spec.label, advice)
        _warn_of_deleted_input(spec)
        supersede_candidates(SupervisorName.of(spec), stored_id, CLUSTER_TIMEOUT_S)
        supervisor = _create_supervisor(spec, size, stored_id if is_running else "", old_letters)
        try:
            _claim_name(spec)  # A deployment of another group can have passed the first check at the same time.
            _wait_for_outcome(spec, supervisor, stored_id, client)
        except ConfigError, StageFailed:
            supervisor.stop(STOP_TIMEOUT_S)
            release(supervisor.name)
            raise
        except KeyboardInterrupt:
            _cancel(spec, supervisor)
            raise
        _warn_without_hold(spec, metadata, client)
        return supervisor.name


def release(name: SupervisorName) -> None:
    """Drops the reference that keeps the supervisor of a stage without a name alive."""
    _unnamed.pop(name, None)


# The topics


def _with_source(spec: StageSpec, metadata: MetadataClient, connection: ConnectionSettings) -> StageSpec:
    """Checks the input topic, and fixes the columns that the function receives."""
    source = metadata.topic(spec.source)
    if source.is_queue:
        raise ConfigError(f"The input topic {source.name!r} is a queue, which deletes its items. Pass a topic.")
    check_columns(spec, source)
    version = source.schema.version if source.typed else None
    spec = replace(spec, cluster_id=metadata.metadata.cluster_id, source_id=source.topic_id, schema_version=version)
    return replace(spec, decoded_schema=find_decoded_schema(spec, metadata, connection))


def _check_targets(spec: StageSpec, metadata: MetadataClient) -> None:
    targets = [metadata.topic(name, auto_create=True) for name in spec.targets]
    for target in targets:
        check_writable(target, "target")
    check_tombstones(spec, metadata.topic(spec.source), targets)


def _warn_of_deleted_input(spec: StageSpec) -> None:
    if deleted := find_first_offsets(spec).deleted:
        log.warning(
            "The topic %r has already deleted up to %d records, which the stage %r will not process. To keep all "
            "records, deploy a named stage before the writers of its topic.",
            spec.source,
            deleted,
            spec.label,
        )


def _warn_without_hold(spec: StageSpec, metadata: MetadataClient, client: StageClient) -> None:
    source = metadata.topic(spec.source)
    if not spec.wants_hold or source.is_read_only or source.configs.get(WAIT_FOR_STAGES) == "false":
        return
    try:
        if client.current_deployment_id(spec.group_id) != spec.deployment_id or client.holds_source(spec.group_id):
            return
    except RayQueueError as error:  # The deployment has succeeded, and the status also shows a missing hold.
        log.warning("Failed to check whether retention waits for the stage %r: %s", spec.label, error)
        return
    log.warning(
        "Retention does not wait for the stage %r, so it can delete records of %r before they are processed. A hold "
        "needs the permission WRITE or ALTER on that topic. Grant it, and deploy the stage again.",
        spec.label,
        spec.source,
    )


def check_writable(topic: TopicInfo, role: str) -> None:
    """Raises `ConfigError` unless a stage can write to a topic. `role` is what the error calls the topic."""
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
        _create_dead_letter_topic(name, _record_limit(spec, metadata), connection)
        topic = metadata.topic(name, refresh=True)
    check_writable(topic, "dead-letter topic")
    if topic.typed:
        raise ConfigError(f"The dead-letter topic {name!r} must be untyped.")
    ends = metadata.list_offsets(name, dict.fromkeys(range(len(topic.partitions)), LATEST_TIMESTAMP))
    return [LetterRange(topic.topic_id, partition, end, end) for partition, end in ends.items() if end]


def _record_limit(spec: StageSpec, metadata: MetadataClient) -> int:
    """Returns the size of the largest record that the stage expects. For a source, the target determines it."""
    topic = metadata.topic(spec.source)
    if spec.is_source:
        with suppress(UnknownTopicOrPartition):  # A source can create its target later.
            topic = metadata.topic(spec.targets[0])
    return int(topic.configs["max.message.bytes"])


def _create_dead_letter_topic(name: str, source_limit: int, connection: ConnectionSettings) -> None:
    """Creates a topic that keeps its letters until a user has repaired the function."""
    with AdminClient(**connection) as admin, suppress(TopicAlreadyExists):
        config = {"retention.ms": -1, "max.message.bytes": min(LETTER_GROWTH * source_limit, MAX_RECORD_BYTES)}
        try:
            admin.create_topic(name, partitions=1, config=config)
        except ConfigError:  # The limit exceeds that of the cluster's requests.
            try:
                config["max.message.bytes"] = int(admin.describe_cluster_config()["socket.request.max.bytes"].value)
            except ClusterAuthorizationFailed:
                log.warning(
                    "The dead-letter topic %r gets only the max.message.bytes of the input topic, because the user "
                    "may not read the limit of the cluster. Raise that setting if the stage stops at a large record.",
                    name,
                )
                config["max.message.bytes"] = source_limit
            admin.create_topic(name, partitions=1, config=config)


# The group and the name


def _find_previous(spec: StageSpec, client: StageClient) -> tuple[StageSpec, StageStatus | None]:
    """Chooses the group, and returns the stage that the group has. Raises `ConfigError` if it cannot be replaced."""
    is_group_given = bool(spec.group_id)
    if not is_group_given:
        spec = replace(spec, group_id=_running_group(spec, client) or spec.name)
    previous = client.find(spec.group_id)
    if previous is not None:
        _check_source(spec, previous)
    # The name is new to this group, but a stopped stage of another group can have it.
    if spec.name and (previous is None or previous.name != spec.name) and (named := client.find_named(spec.name)):
        _check_source(spec, named)
        if named.group_id == spec.group_id:  # Another process has deployed the stage since the first lookup.
            previous = named
        elif not is_group_given:  # Several users can have the right to a name, so its group is not taken on trust.
            raise ConfigError(
                f"The stage {spec.name!r} stores its progress in the group {named.group_id!r}. Pass that as group_id "
                "to continue from there, or another group to start at the beginning."
            )
    return spec, previous


def _can_continue(stage: StageStatus, deployment_id: str) -> bool:
    """Returns whether a deployment would continue if no other one replaced it."""
    if stage.state == "not running":  # Its supervisor sends no reports while Ray moves it from a lost node.
        return bool(find_supervisors(lambda name: name.deployment_id == deployment_id))
    return stage.state not in (*INACTIVE_STATES, "stopping")


def _running_group(spec: StageSpec, client: StageClient) -> str:
    """Returns the group of the supervisor that has the stage's name in the same cluster, or ""."""
    for supervisor in find_supervisors(lambda other: other.name == spec.name and other.cluster_id == spec.cluster_id):
        return supervisor.name.group_id
    return ""


def _check_source(spec: StageSpec, stage: StageStatus) -> None:
    if stage.subscription != spec.source or bool(stage.ledger) != spec.is_source:
        raise ConfigError(
            f"The stage {stage.label!r} reads {stage.source!r}, not {spec.source!r}. Choose another name and group, or "
            f"delete the stage with {advised('stage delete', stage.label)}."
        )


def check_may_take_name(spec: StageSpec, previous: StageStatus | None, client: StageClient) -> None:
    """Anticipates the coordinator's check, so that a denied deployment ends no supervisor of the name's owner."""
    if spec.name in ("", spec.group_id) or (previous and previous.deployed_ms and previous.name == spec.name):
        return
    try:
        client.update(UpdateStageRequest(spec.name))  # An empty update needs the same permission, and changes nothing.
    except GroupAuthorizationFailed as error:
        raise GroupAuthorizationFailed(f"A stage's name needs the same permission as its group. {error}") from error


def _claim_name(spec: StageSpec) -> None:
    """Ends the inactive supervisors of other stages with this name. Raises `ConfigError` if one of them is active."""
    if not spec.name:
        return
    own = SupervisorName.of(spec)
    for supervisor in find_supervisors(lambda other: other.name == own.name and not other.is_same_stage(own)):
        other = supervisor.name
        with suppress(*UNREACHABLE):
            if supervisor.describe().state not in INACTIVE_STATES:
                raise _name_conflict(spec, other.group_id if other.cluster_id == own.cluster_id else None)
        supervisor.kill()


def _name_conflict(spec: StageSpec, group_id: str | None) -> ConfigError:
    """Returns the error for a name in use. `group_id` is None if its stage belongs to another cluster."""
    owner = "another rayqueue cluster" if group_id is None else f"the group {group_id!r}"
    return ConfigError(
        f"The name {spec.name!r} belongs to a running stage of {owner}. Choose another name, or stop that stage."
    )


# The supervisor


def _create_supervisor(
    spec: StageSpec, size: int, predecessor_id: str, old_letters: list[LetterRange]
) -> SupervisorHandle:
    name = SupervisorName.of(spec)
    options: dict[str, Any] = {"num_cpus": 0, "max_restarts": -1, "max_task_retries": -1}
    options |= {"name": name.actor_name, "namespace": NAMESPACE, **resources.supervisor_placement()}
    if spec.name:
        options["lifetime"] = "detached"
    if "runtime_env" in spec.actor_options:  # The settings can contain a function, such as a deserializer.
        options["runtime_env"] = spec.actor_options["runtime_env"]
    start = message(
        "start",
        spec=stored_spec.as_argument(spec, size),
        predecessor_id=predecessor_id,
        old_letters=[msgspec.structs.astuple(letters) for letters in old_letters],
    )
    try:
        supervisor = SupervisorHandle(name, ray.remote(StageSupervisor).options(**options).remote(start))
    except ValueError as error:
        stored_spec.forget(spec.deployment_id)
        raise ConfigError(f"Ray rejects the options of the stage: {error}") from error
    if not spec.name:
        _unnamed[name] = supervisor
    return supervisor


def _failed_deployment(failure: str, spec: StageSpec, client: StageClient) -> StageFailed:
    error = StageFailed(failure)
    with suppress(RayQueueError):  # The failure is more important than the note.
        stage = client.find(spec.group_id)
        is_other = client.current_deployment_id(spec.group_id) != spec.deployment_id
        if stage is not None and is_other and stage.state not in INACTIVE_STATES:
            version = f"the version {stage.version!r}" if stage.version else "its previous version"
            error.add_note(f"The stage {spec.label!r} continues with {version}.")
    return error


def _wait_for_outcome(spec: StageSpec, supervisor: SupervisorHandle, stored_id: str, client: StageClient) -> None:
    """Returns when the deployment runs and no trial is due, is blocked, or has been overtaken by a later command.

    `stored_id` is the deployment that the stage's entry had at the start of the call, or "".
    """
    logged_s = time.monotonic()
    while True:
        try:
            progress = from_fields(SupervisorState, supervisor.call("await_deployment", PROGRESS_INTERVAL_S))
        except RequestTimeout:
            log.warning("Still deploying the stage %r. Ray has not started its supervisor yet.", spec.label)
            supervisor.check_environment(spec.actor_options.get("runtime_env"))
            continue
        except StageNotFound as error:
            if failure := client.take_failure(spec):  # The previous version has returned, and has ended this one.
                raise _failed_deployment(failure, spec, client) from None
            # The supervisor has ended itself. That is no error if two scripts have deployed the stage at once.
            if client.current_deployment_id(spec.group_id) != stored_id:
                log.warning("Another deployment of the stage %r has taken the place of this one.", spec.label)
                return
            raise StageFailed("The new deployment was stopped before it had started. Deploy it again.") from error
        if progress.failure:
            if progress.has_stored:
                client.take_failure(spec)
            raise _failed_deployment(progress.failure, spec, client)
        if progress.is_deployed and progress.state != "pausing" and not progress.awaits_result:
            if progress.state == "paused":
                log.warning("The stage %r stays paused. %s", spec.label, resume_advice(spec.label))
            return
        if progress.is_blocked:
            meanwhile = "" if progress.has_stored else " Its previous deployment runs until the new one is ready."
            log.warning("The stage %r is %s. %s%s", spec.label, progress.state, progress.reason, meanwhile)
            return
        if time.monotonic() - logged_s >= PROGRESS_INTERVAL_S:
            logged_s = time.monotonic()
            step = "It waits for its first result." if progress.awaits_result else "Its first worker is starting."
            log.warning("Still deploying the stage %r. %s", spec.label, progress.reason or step)
        time.sleep(POLL_INTERVAL_S)


def _cancel(spec: StageSpec, supervisor: SupervisorHandle) -> None:
    """Withdraws an interrupted deployment, unless it is already the stage's current one."""
    with suppress(*UNREACHABLE):
        if supervisor.call("cancel_deployment"):
            log.warning("The deployment of the stage %r was interrupted, and has changed nothing.", spec.label)
            return
    log.warning("The deployment of the stage %r continues, although the call was interrupted.", spec.label)
