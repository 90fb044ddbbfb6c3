"""Starts, resizes, recovers and shuts down a cluster on Ray. `rayqueue.cluster` is the public interface."""

# Decision: The options of a new cluster's brokers lack the cluster id and the coordinator's address. Each process asks
#   the coordinator through Ray, or reads the broker's directory after a restart. It writes no data before it has both.
# Reason: Starting a process takes about a second, most of it in Ray's own imports. Ray does not turn a worker that has
#   run a task into an actor, so workers cannot be prepared. A cluster id that the caller chooses would leave broker
#   data without metadata after a failed start.
# Cost: An existing cluster still starts its coordinators first, because its metadata decides which brokers run. The
#   further coordinators of a new cluster also start after the first one.

from __future__ import annotations

import logging
import os
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from rayqueue.actors.deployment import final_uploads, local_ray, node_tasks, nodes, ray_actors
from rayqueue.actors.deployment.jobs import in_clean_job
from rayqueue.actors.deployment.nodes import NodeReport
from rayqueue.actors.deployment.ray_actors import REPORT_TIMEOUT_S
from rayqueue.actors.deployment.survey import EMPTY_DISK_CAUSES, Survey, take_survey, wait_for_nodes
from rayqueue.actors.deployment.waiting_start import StartReporter, already_starting, find_compatible_start
from rayqueue.common.config.broker import BrokerConfig, default_data_dir
from rayqueue.common.format.tiered.retries import OUTAGE_TIMEOUT_S, is_rejected, repeat, retrying
from rayqueue.common.protocol.controller import TokenSource
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.common.protocol.health import ProcessReport
from rayqueue.common.protocol.tiering import MissingUpload
from rayqueue.common.ray import named_actors
from rayqueue.common.ray.named_actors import ActorName, WaitingStart
from rayqueue.common.ray.plain_data import from_plain
from rayqueue.common.ray.private import uses_ray_client
from rayqueue.common.ray.ray_client import on_cluster
from rayqueue.common.util.commands import advised
from rayqueue.errors import (
    BrokerNotAvailable,
    ClusterNotRunning,
    ConfigError,
    NotController,
    RayQueueError,
    RemoteStorageError,
    RequestTimeout,
    StorageError,
    from_code,
)
from rayqueue.server.cluster.options import (
    ClusterOverview,
    CoordinatorOptions,
    broker_name,
    console_name,
    console_url,
    coordinator_name,
    node_monitor_name,
)
from rayqueue.server.controller.drains import RemoveBroker
from rayqueue.server.controller.planner import eligible_nodes
from rayqueue.server.controller.recovery import QuorumRecovery
from rayqueue.server.controller.settings import (
    COPY_MODES,
    RestoreMode,
    StartSettings,
    is_loopback,
    unused_instant_error,
)
from rayqueue.server.storage.data_files import new_token

log = logging.getLogger("rayqueue.cluster")

POLL_INTERVAL_S = 0.05
START_TIMEOUT_S = 90.0
# An exiting process releases its lock and its port within this time. After that, another program is using them.
MAX_WAITING_S = 15.0
EXIT_TIMEOUT_S = 10.0
# The time for Ray to deliver a call of `finish_backup`. It is short, because a drain has a deadline.
FINISH_MARGIN_S = 1.0


@on_cluster
def cluster_names() -> list[str]:
    """Returns the names of the clusters that have at least one actor."""
    return named_actors.cluster_names()


def overview(name: str, timeout_s: float = named_actors.CALL_TIMEOUT_S) -> ClusterOverview:
    """Returns the active coordinator's overview, with its type. Raises the errors of `named_actors.overview`."""
    return from_plain(named_actors.overview(name, timeout_s), ClusterOverview)


@on_cluster
def inspect_nodes(name: str) -> tuple[list[NodeReport], set[str]]:
    """Probes all nodes. Returns their reports, and the ids of the nodes on which the cluster may start a broker."""
    running = running_options(name)
    reports, _ = nodes.probe_all(running.requested_data_dir if running else default_data_dir(name, os.environ))
    eligible = eligible_nodes(reports, running.settings.node_selector if running else {})
    # A node with running actors may have rayqueue from the cluster's runtime environment, which this job lacks.
    in_use = {node_id for node_id, _ in named_actors.actor_pids(name)}
    return reports, {report.node_id for report in reports if report.has_data or report in eligible} - in_use


@on_cluster
def check_releases(name: str) -> None:
    """Raises `UnsupportedVersion` if a coordinator or a broker of the cluster runs a release that is too old."""
    members = named_actors.find_all(name, "coordinator") | named_actors.find_all(name, "broker")
    ray_actors.reports(members)  # Each response names its release.


def running_options(name: str) -> CoordinatorOptions | None:
    """Returns the options of any coordinator that responds, whether or not it is active."""
    coordinators = named_actors.find_all(name, "coordinator")
    responses = ray_actors.call_all(coordinators, "start_options", timeout_s=REPORT_TIMEOUT_S, level=logging.DEBUG)
    return next(iter(responses.values()), None)


def call_node_monitor(name: str, method: str, timeout_s: float = REPORT_TIMEOUT_S) -> Any | None:
    """Calls the node monitor. Returns None if the cluster has none, or if it does not respond."""
    actor = node_monitor_name(name)
    handles = named_actors.find_each([actor])
    return ray_actors.call_all(handles, method, timeout_s=timeout_s, level=logging.WARNING).get(actor)


def call_active(
    name: str,
    method: str,
    *args: Any,
    timeout_s: float = START_TIMEOUT_S,
    retry_on: type[RayQueueError] = BrokerNotAvailable,
) -> Any:
    """Calls the active coordinator. A method that is not idempotent must be retried only on `NotController`."""
    deadline = time.monotonic() + timeout_s
    while True:
        coordinator_id = overview(name, deadline - time.monotonic()).options.coordinator_id
        active = named_actors.find(coordinator_name(name, coordinator_id))
        try:
            if active is not None:
                return ray_actors.call(active, method, *args, timeout_s=max(0.1, deadline - time.monotonic()))
        except retry_on as error:
            if time.monotonic() > deadline:
                raise RequestTimeout(f"The request did not complete within {timeout_s:g} s. {error}") from error
        time.sleep(POLL_INTERVAL_S)


# Starting


@dataclass(frozen=True)
class StartRequest:
    """The arguments of `rayqueue.start`. `None` accepts whatever an existing cluster uses.

    Attributes:
        monitored_id: The id of the cluster if its node monitor was running before this start, or "".
        backup_uri: The location of the backup that empty disks get, or "".
        last_token: The client token that the node monitor knows. It replaces a generated one that the disks have lost.
        restore_at_ms: The argument `restore_at`, in milliseconds since the epoch.
        waiting: Another start that was already waiting in the same directory, or None.
    """

    name: str
    brokers: int | None
    data_dir: str | None
    settings: StartSettings
    token: str | None = field(repr=False)
    log_level: str
    preferred_port: int = 0
    min_nodes: int | None = None
    monitored_id: str = ""
    restore: RestoreMode | None = None
    backup_uri: str = ""
    last_token: str | None = field(default=None, repr=False)
    restore_at_ms: int | None = None
    waiting: WaitingStart | None = None

    @property
    def is_unattended(self) -> bool:
        """Whether this is the start of a boot. A rejected setting or one bad node must not keep a cluster down then."""
        return self.min_nodes is not None

    @property
    def has_monitor(self) -> bool:
        """Whether the cluster's node monitor was running before this start. It must survive a failure of the start."""
        return bool(self.monitored_id)

    def continuing(self, last: CoordinatorOptions) -> StartRequest:
        """Returns this request with the knowledge of a node monitor, which outlives the disks."""
        settings = replace(self.settings, node_selector=last.settings.node_selector)
        return replace(
            self,
            data_dir=last.requested_data_dir,
            settings=settings,
            monitored_id=last.cluster_id,
            last_token=None if last.settings.token is TokenSource.SUPPLIED else last.token,
        )

    @classmethod
    def repeating(cls, last: CoordinatorOptions, min_nodes: int | None = None, backup_uri: str = "") -> StartRequest:
        """Returns the request that starts a cluster again as it was."""
        token = last.token if last.settings.token is TokenSource.SUPPLIED else None
        return cls(
            name=last.name,
            brokers=None,
            data_dir=last.requested_data_dir,
            settings=StartSettings(has_token=True if token else None),
            token=token,
            log_level=last.log_level,
            min_nodes=min_nodes,
            backup_uri=backup_uri,
        )


def resolve_data_dir(data_dir: str) -> str:
    """Makes a path absolute, unless it starts with `~`, which each node expands itself.

    Raises:
        ConfigError: Ray would delete the directory, or it is relative to a working directory on another machine.
    """
    if data_dir.startswith("~"):
        return data_dir
    if uses_ray_client() and not os.path.isabs(data_dir):
        raise ConfigError(f"With Ray Client, data_dir must be an absolute path on the nodes, not {data_dir!r}.")
    path = os.path.abspath(data_dir)
    if nodes.is_in_runtime_env_cache(path):
        raise ConfigError(
            f"The data directory {path} is inside a job's working_dir or another runtime environment, which Ray "
            "deletes after the job. Pass an absolute data_dir on a persistent disk."
        )
    return path


@on_cluster
def start_cluster(request: StartRequest) -> ClusterOverview:
    """Starts the missing actors of a cluster and waits until all of them are ready. See `rayqueue.start`.

    Concurrent calls are safe. Ray lets one of them create the first coordinator, and the others join that cluster. Only
    the call that created the cluster shuts it down after a failure.
    """
    if _is_active(request.name):
        if request.restore_at_ms is not None:
            raise unused_instant_error()
        running = overview(request.name, START_TIMEOUT_S)
        # A concurrent start may be about to raise the level.
        level = max(running.controller.feature_level, running.options.start_level)
        if level < THIS_RELEASE.min_level:  # A program may join the cluster of the next release, whatever its level.
            THIS_RELEASE.check_level(level)
        return _wait_for_start(request, None, is_new=False)
    check_releases(request.name)  # The remaining actors of a cluster without a quorum would meet the new ones.
    # The cluster has lost its nodes, and its monitor waits for them. This start must continue that same cluster.
    if last := call_node_monitor(request.name, "start_options"):
        _check_same_deployment(last, request)
        request = request.continuing(last)
    data_dir = request.data_dir or resolve_data_dir(default_data_dir(request.name, os.environ))
    process = f"process {os.getpid()} on host {socket.gethostname()}"
    own = WaitingStart(process, data_dir, request.settings.node_selector, "It is looking at the nodes' disks.")
    if waiting := find_compatible_start(request.name, own):
        # Without the selector of the waiting start, this call could restore a cluster that the other one cannot join.
        selector = waiting.node_selector if own.node_selector is None else own.node_selector
        request = replace(request, settings=replace(request.settings, node_selector=selector), waiting=waiting)
    # Only the first actors are created here. All others inherit the runtime environment from them.
    return in_clean_job(partial(_start_visibly, request, own))


def _start_visibly(request: StartRequest, own: WaitingStart) -> ClusterOverview:
    with closing(StartReporter(request.name, own)) as reporter:
        if request.is_unattended:
            reporter.publish(own.reason)
        return start_coordinators(request, own.data_dir, reporter.report)


def start_coordinators(request: StartRequest, data_dir: str, on_wait: Callable[[str], None]) -> ClusterOverview:
    """Waits for the nodes, and starts a cluster that has no active coordinator. `on_wait` receives the reasons."""
    settings = replace(request.settings, on_network=not local_ray.is_private())
    survey, is_restored = _wait_for_disks(request, data_dir, settings, on_wait)
    if request.restore_at_ms is not None and not is_restored:
        raise unused_instant_error()
    if survey is None:  # Another caller has started the cluster during the wait.
        return _wait_for_start(request, None, is_new=False)
    _check_not_original(survey.settings.config(), request)
    reports = survey.reports
    plans = _plan_coordinators(request, data_dir, survey, settings.on_network)
    survey.check_locks()
    is_new = not plans[0].cluster_id
    # The boot may be waiting for the nodes that have the data, or for enough nodes to restore its backup.
    if is_new and request.waiting and not request.is_unattended:
        raise already_starting(request.name, request.waiting, "and must wait for more nodes")
    if is_new:
        survey.check_protocol_is_chosen()
    log.info("%s in %s...", "Creating a new cluster" if is_new else "Loading the existing data", plans[0].data_dir)
    # A boot cannot tell its first run from one whose machines have all been replaced, including the head.
    if is_new and request.is_unattended:
        log.info("All disks are empty. That is normal only at the first boot. %s", EMPTY_DISK_CAUSES)
    created, *_ = [ray_actors.start_coordinator(options, reports) for options in plans]
    # This call has won the race to create the cluster, and no disk has a broker yet.
    if created is not None and not any(report.has_data for report in reports):
        try:
            request = replace(request, brokers=_start_first_brokers(plans[0], survey, request.brokers))
        except BaseException:  # The actors would wait forever for the cluster to be created.
            shut_down_cluster(request.name)
            raise
    return _wait_for_start(request, created, is_new, is_restored)


def _wait_for_disks(
    request: StartRequest, data_dir: str, settings: StartSettings, on_wait: Callable[[str], None]
) -> tuple[Survey | None, bool]:
    """Returns the result of `wait_for_nodes`, and whether this call has first restored a backup on empty disks."""
    backup_uri = request.backup_uri
    is_restored = False
    while True:
        take = partial(take_survey, data_dir, settings, request.monitored_id, request.is_unattended, backup_uri)
        survey = wait_for_nodes(take, request.min_nodes, partial(_is_active, request.name), on_wait)
        if survey is None or not survey.needs_restore:
            return survey, is_restored
        from rayqueue.actors.deployment.ray_restore import RayRestore  # It imports most of the servers.

        with ray_actors.restore_lock(request.name, on_wait):
            survey = take()  # The previous holder of the lock may have filled the disks.
            if survey.needs_restore and not survey.obstacle(request.min_nodes or 1, is_overdue=False):
                if any(node.has_cluster_file for node in survey.reports):
                    log.warning(
                        "The cluster has had other disks, and the present ones are empty. %s", EMPTY_DISK_CAUSES
                    )
                restore = RayRestore(survey, on_wait)
                is_restored = restore.restore(settings, request.restore, request.brokers, request.restore_at_ms)
                if not is_restored:  # Otherwise the loss of the restored nodes would lead to an empty cluster.
                    backup_uri = ""


def _check_not_original(config: BrokerConfig, request: StartRequest) -> None:
    """Keeps a start that wants a copy from starting or changing the cluster that owns the backup."""
    if request.restore in COPY_MODES and config.backup_uri == request.backup_uri:
        raise ConfigError(
            f"Cluster {request.name!r} owns the backup in {request.backup_uri}. To start a copy, choose another "
            "cluster name and an empty data directory."
        )


def _start_first_brokers(coordinator: CoordinatorOptions, survey: Survey, count: int | None) -> int:
    """Starts the brokers of a new cluster together with its first coordinator, and returns their number.

    Their processes wait for the cluster id. The brokers of an existing cluster depend on its metadata, so the placer
    starts those.
    """
    chosen = survey.place_brokers(count, coordinator.loopback)
    for broker_id, node in enumerate(chosen):
        ray_actors.start_broker(nodes.broker_options(coordinator, broker_id, node, chosen.count(node)))
    return len(chosen)


def _wait_for_start(
    request: StartRequest, created: Any | None, is_new: bool, is_restored: bool = False
) -> ClusterOverview:
    """Completes a start. `created` is the first coordinator if this call has created it."""
    name = request.name
    first = created if created is not None else next(iter(named_actors.find_all(name, "coordinator").values()), None)
    has_controller = False
    try:
        _wait_for_coordinator(name, first, is_new)
        # A caller that joins also formats, because the creator may have died before it could.
        if is_new and (len(named_actors.find_all(name, "coordinator")) == 1 or not _is_active(name)):
            ray_actors.call(first, "format", timeout_s=START_TIMEOUT_S)
        # Another caller has created the coordinator, so the arguments of this call have not been applied.
        if created is None:
            _check_same_deployment(overview(name, START_TIMEOUT_S).options, request)
            _apply_to_running_cluster(request)
        has_controller = True
        log.info("Waiting for the brokers...")
        call_active(name, "ensure_brokers", request.brokers)
        # At a boot, one broken disk must not fail the start of an existing cluster.
        ready = _wait_for_majority(name) if request.is_unattended and not is_new else _wait_until_ready(name)
        if request.settings.changes:  # The check needs all brokers.
            with retrying():
                repeat(partial(call_active, name, "check_remote_storage", request.settings.changes))
        # A cluster with a backup rejects writes until it has checked its store. A copy must be confirmed as one.
        if ready.options.config.backup_uri or request.restore in COPY_MODES:
            _wait_for_backup(request, is_fresh=is_new or is_restored)
        call_node_monitor(name, "problem", START_TIMEOUT_S)  # SIGTERM is a clean end once the monitor has started.
        return ready
    except BaseException as error:
        # A cluster with data keeps starting. Otherwise a long recovery or one broken disk would keep it down forever.
        may_recover = isinstance(error, RequestTimeout) or (has_controller and isinstance(error, RayQueueError))
        if may_recover and not is_new and not isinstance(error, ClusterNotRunning):
            message = f"{str(error).rstrip('.')}. The cluster keeps running. See 'rayqueue status'."
            raise type(error)(message) from error
        # After a concurrent shutdown and start, the name can belong to a cluster that this call must not stop.
        if created is not None and created in named_actors.find_all(name, "coordinator").values():
            log.info("Shutting down cluster %r, because its start has failed", name)
            shut_down_cluster(name, keeps_monitor=request.has_monitor)
        raise


def _wait_for_backup(request: StartRequest, is_fresh: bool) -> None:
    """Calls `Coordinator.complete_start`, and logs why the cluster does not accept writes yet."""
    complete = partial(call_active, request.name, "complete_start", request.restore in COPY_MODES)
    try:
        final_uploads.wait_for_store(partial(complete, False), OUTAGE_TIMEOUT_S, log.info)
    except (ConfigError, RemoteStorageError) as error:
        # At a boot, the store may come up later than the cluster, which keeps trying to reach it.
        if not request.is_unattended or not (error.retriable or is_rejected(error)):
            raise
        log.warning("%s", error)
        return
    # A new cluster still needs its first backup, and a restored one must spread its leaders.
    if is_fresh:
        complete(True, OUTAGE_TIMEOUT_S, timeout_s=OUTAGE_TIMEOUT_S + START_TIMEOUT_S)


def _is_active(name: str) -> bool:
    try:
        return bool(overview(name, named_actors.OVERVIEW_ATTEMPT_S).metadata.cluster_id)
    except (ClusterNotRunning, BrokerNotAvailable) as error:
        log.debug("Found no active cluster to join: %s", error)
        return False


def _check_same_deployment(running: CoordinatorOptions, request: StartRequest) -> None:
    """Raises `ConfigError` if one of the caller's arguments cannot change while the cluster is running."""
    _check_not_original(running.config, request)
    name = running.name
    advice = "Shut it down first, or choose another cluster name."
    if request.data_dir not in (None, running.requested_data_dir):
        current = running.requested_data_dir
        raise ConfigError(f"Cluster {name!r} is already running in {current}, not {request.data_dir}. {advice}")
    selector = running.settings.node_selector
    if request.settings.node_selector not in (None, selector):
        raise ConfigError(f"Cluster {name!r} is running with the node selector {selector}. {advice}")
    if request.token not in (None, running.token):
        raise ConfigError(f"Cluster {name!r} is running with another token. {advice}")


def _apply_to_running_cluster(request: StartRequest) -> None:
    name = request.name
    settings = request.settings
    # The caller only joins. It neither changes a setting nor turns the token off.
    if not settings.changes and settings.has_token is not False:
        return
    try:
        with retrying():
            repeat(partial(call_active, name, "apply_settings", settings))
    except ConfigError as error:
        if not request.is_unattended:
            raise
        log.warning("The cluster keeps all of its stored settings. %s", error)
        return
    reports = ray_actors.reports(named_actors.find_all(name, "coordinator") | named_actors.find_all(name, "broker"))
    pending = {setting for report in reports.values() for setting in report.pending_settings}
    if waiting := sorted(pending.intersection(settings.changes)):
        log.warning("The change of %s is stored and waits for a restart. See 'rayqueue status'.", ", ".join(waiting))


def _plan_coordinators(
    request: StartRequest, data_dir: str, survey: Survey, on_network: bool
) -> list[CoordinatorOptions]:
    """Returns the options of the initial coordinators."""
    placement = survey.place_coordinators()
    # Any other node may have the tokens of the cluster that a restore has replaced.
    reports = list(placement.values()) if survey.replicas else survey.reports
    settings = survey.settings
    config = settings.config()
    loopback = is_loopback(config, on_network)
    # The tokens are chosen here, so that all coordinators agree even if one of them has lost its files.
    token = request.token or _stored_or_new_token([*(report.token for report in reports), request.last_token or ""])
    member_token = _stored_or_new_token(report.member_token for report in reports)
    if token == member_token:
        raise ConfigError("The setting token must differ from the cluster's member token, which is not for clients.")
    return [
        CoordinatorOptions(
            name=request.name,
            cluster_id=survey.cluster_id,
            config=config,
            token=token,
            admits_owner=settings.token is TokenSource.NONE,
            member_token=member_token,
            log_level=request.log_level,
            python_path=survey.python_path,
            preferred_port=request.preferred_port,
            coordinator_id=coordinator_id,
            requested_data_dir=data_dir,
            settings=settings,
            loopback=loopback,
            has_private_ray=not on_network,
            start_level=THIS_RELEASE.min_level,
            **nodes.node_options(node, config, loopback),
        )
        for coordinator_id, node in sorted(placement.items())
    ]


def _stored_or_new_token(stored: Iterable[str]) -> str:
    counts = Counter(filter(None, stored))
    return counts.most_common(1)[0][0] if counts else new_token()


class _FailureDetector:
    """Turns the reports of starting actors into errors."""

    def __init__(self) -> None:
        self._waiting_since: dict[str, float] = {}

    def error(self, actor: str, report: ProcessReport) -> RayQueueError | None:
        """Returns an error if the actor has failed, or has been waiting for too long."""
        now = time.monotonic()
        if report.state != "waiting":
            self._waiting_since.pop(actor, None)
        is_stuck = report.state == "waiting" and now - self._waiting_since.setdefault(actor, now) > MAX_WAITING_S
        if is_stuck or report.state == "failed":
            return from_code(report.error, f"Failed to start {actor}: {report.problem}")
        return None


def _existing_coordinators(name: str, first: Any | None) -> dict[str, Any]:
    """Returns the handles of the coordinators, or raises `ClusterNotRunning` if `first` has been shut down."""
    coordinators = named_actors.find_all(name, "coordinator")
    if first is None or first not in coordinators.values():
        raise ClusterNotRunning(f"Cluster {name!r} was shut down while it was starting. Start it again.")
    return coordinators


def _wait_for_coordinator(name: str, first: Any | None, is_new: bool) -> None:
    """Waits until a coordinator is active, or until the first coordinator of a new cluster can be formatted."""
    deadline = time.monotonic() + START_TIMEOUT_S
    detector = _FailureDetector()
    while True:
        coordinators = _existing_coordinators(name, first)
        reports = ray_actors.reports(coordinators)
        quorum_roles = {report.quorum_role for report in reports.values()}
        if "active" in quorum_roles or (is_new and quorum_roles == {"empty"}):
            return
        # If all coordinators have moved, they cannot find each other. The call is repeated, because a coordinator can
        # restart, or read an older address from its log.
        listening = {actor: report for actor, report in reports.items() if report.port}
        addresses = {ActorName.parse(actor).member_id: (one.host, one.port) for actor, one in listening.items()}
        handles = {actor: coordinators[actor] for actor in listening}
        ray_actors.call_all(handles, "introduce", addresses, timeout_s=REPORT_TIMEOUT_S, level=logging.DEBUG)
        errors = [error for actor, report in reports.items() if (error := detector.error(actor, report))]
        # While one coordinator is still starting, the wait continues.
        if errors and len(errors) == len(reports):
            raise errors[0]
        if time.monotonic() > deadline:
            problems = " ".join(report.problem for report in reports.values() if report.problem)
            raise RequestTimeout(f"No coordinator is active after {START_TIMEOUT_S:g} s. {problems}".strip())
        time.sleep(POLL_INTERVAL_S)


def _wait_until_ready(name: str, broker_id: int | None = None) -> ClusterOverview:
    """Waits until the coordinators are ready, and so are all brokers with their actors, or only the given broker."""

    def is_awaited(actor: str) -> bool:
        parsed = ActorName.parse(actor)
        return parsed.role == "coordinator" or broker_id in (None, parsed.member_id)

    deadline = time.monotonic() + START_TIMEOUT_S
    detector = _FailureDetector()
    while True:
        cluster = overview(name, START_TIMEOUT_S)
        missing = {actor: reason for actor, reason in cluster.missing.items() if is_awaited(actor)}
        # A broker has a session before it has finished starting, so only the broker knows when it is ready.
        actors = missing or filter(is_awaited, (broker_name(name, broker.broker_id) for broker in cluster.brokers))
        reports = ray_actors.reports(named_actors.find_each(actors))
        starting = {actor: "is starting" for actor, report in reports.items() if report.state == "starting"}
        missing = missing or starting
        if not missing:
            return cluster
        for actor in missing.keys() & reports.keys():
            if error := detector.error(actor, reports[actor]):
                raise error
        if time.monotonic() > deadline:
            reasons = "; ".join(f"{actor} {reason}" for actor, reason in missing.items())
            raise RequestTimeout(f"Cluster {name!r} is not ready after {START_TIMEOUT_S:g} s: {reasons}")
        time.sleep(POLL_INTERVAL_S)


def _wait_for_majority(name: str) -> ClusterOverview:
    """Waits like `_wait_until_ready`, but accepts the failure of a minority of the brokers."""
    try:
        return _wait_until_ready(name)
    except (StorageError, RequestTimeout) as error:
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            cluster = overview(name, START_TIMEOUT_S)
            ready = {broker.broker_id for broker in cluster.brokers if broker.incarnation in cluster.sessions}
            for actor in map(ActorName.parse, cluster.missing):
                if actor.role != "coordinator":
                    ready.discard(actor.member_id)
            if 2 * len(ready) > len(cluster.brokers):
                log.warning("The cluster runs without some of its processes. See 'rayqueue status'. %s", error)
                return cluster
            time.sleep(POLL_INTERVAL_S)
        raise


@on_cluster
def wait_for_console(name: str, timeout_s: float = START_TIMEOUT_S) -> str | None:
    """Waits until the console is running and returns its URL. Returns None if the console is disabled."""
    deadline = time.monotonic() + timeout_s
    detector = _FailureDetector()
    while (cluster := overview(name)).console_broker is not None:
        actor = console_name(name, cluster.console_broker)
        report = ray_actors.reports(named_actors.find_each([actor])).get(actor)
        if report and report.state == "running":
            return console_url(cluster.options.config, report.host, report.port)
        if report and (error := detector.error(actor, report)):
            raise error
        if time.monotonic() > deadline:
            raise RequestTimeout(f"The console is not running after {timeout_s:g} s. See 'rayqueue status'.")
        time.sleep(4 * POLL_INTERVAL_S)
    return None


# Adding and removing brokers


@on_cluster
def add_broker(name: str, node: str | None) -> tuple[int, ClusterOverview]:
    """Starts another broker and waits until it is ready. Returns its id and the new overview."""
    broker_id = call_active(name, "add_broker", node, retry_on=NotController)
    log.info("Waiting for broker %d...", broker_id)
    try:
        return broker_id, _wait_until_ready(name, broker_id)
    except RayQueueError as error:
        advice = f"The broker keeps trying to start. To give it up, run {advised('broker remove', broker_id)}."
        raise type(error)(f"{str(error).rstrip('.')}. {advice}") from error


@on_cluster
def request_removal(name: str, request: RemoveBroker, timeout_s: float = START_TIMEOUT_S) -> None:
    """Starts or cancels the removal of a broker, without waiting for its replicas to move."""
    call_active(name, "remove_broker", request, timeout_s=timeout_s)


# Shutting down


def finish_uploads(
    name: str, timeout_s: float, last_round_s: float = final_uploads.LAST_ROUND_S
) -> final_uploads.Outcome:
    """Runs `final_uploads.finish`. The caller must shut the cluster down next. Ctrl-C allows writes again."""
    if timeout_s <= 0:
        return final_uploads.Outcome()
    finish_backup = partial(_finish_backup, name) if _has_backup(name) else None
    try:
        return final_uploads.finish(
            partial(_upload_round, name), partial(_tiered_topics, name), finish_backup, timeout_s, last_round_s
        )
    except KeyboardInterrupt, SystemExit:
        log.warning("The shutdown was interrupted, and the cluster keeps running. A timeout of 0 skips the uploads.")
        _cancel_shutdown(name, has_backup=finish_backup is not None)
        raise


@on_cluster
def _has_backup(name: str) -> bool:
    try:
        return overview(name, timeout_s=0).controller.backup is not None
    except BrokerNotAvailable, ClusterNotRunning:  # A cluster without a backup does not wait for an election.
        handles = named_actors.find_all(name, "coordinator") | named_actors.find_all(name, "broker")
        return any(ray_actors.call_all(handles, "has_backup", timeout_s=REPORT_TIMEOUT_S, level=logging.DEBUG).values())


@on_cluster
def _finish_backup(name: str, timeout_s: float) -> bool:
    return call_active(name, "finish_backup", timeout_s, timeout_s=timeout_s + FINISH_MARGIN_S)


@on_cluster
def _tiered_topics(name: str) -> list[str]:
    try:
        topics = overview(name, named_actors.OVERVIEW_ATTEMPT_S).metadata.topics
    except ClusterNotRunning:
        return []
    except RayQueueError as error:
        log.warning("If the cluster has tiered topics, their last records may not be uploaded. %s", error)
        return []
    return [topic.name for topic in topics if topic.remote_uri and not topic.is_read_only]


def _running_broker(name: str) -> Any:
    brokers = named_actors.find_all(name, "broker")
    for actor, report in sorted(ray_actors.reports(brokers).items()):
        if report.state == "running":
            return brokers[actor]
    raise BrokerNotAvailable("No broker is running.")


@on_cluster
def _upload_round(name: str, is_last: bool, timeout_s: float) -> list[MissingUpload]:
    broker = _running_broker(name)
    return ray_actors.call(broker, "upload_remaining", is_last, timeout_s, timeout_s=timeout_s + REPORT_TIMEOUT_S)


@on_cluster
def _cancel_shutdown(name: str, has_backup: bool) -> None:
    try:
        if has_backup:
            call_active(name, "cancel_shutdown", timeout_s=named_actors.CALL_TIMEOUT_S)
        ray_actors.call(_running_broker(name), "cancel_shutdown")
    except RayQueueError as error:
        log.warning("The cluster accepts all writes again within a minute. %s", error)


@on_cluster
def shut_down_cluster(name: str, keeps_monitor: bool = False) -> bool:
    """Stops all actors of a cluster and waits until their processes have exited. Returns whether there were any.

    With `keeps_monitor`, the node monitor stays, and starts the cluster again when it has its nodes.

    Raises:
        StorageError: A process did not exit.
    """
    # Any of the coordinators can become active next.
    coordinators = named_actors.find_all(name, "coordinator")
    ray_actors.call_all(coordinators, "stop_placing", timeout_s=REPORT_TIMEOUT_S, level=logging.WARNING)
    had_monitor = not keeps_monitor and ray_actors.stop_node_monitor(name)
    # The cluster is already down. Its monitor may have been waiting for the nodes.
    if not named_actors.actor_names(name):
        return had_monitor
    processes = named_actors.actor_pids(name)
    # The coordinators stop first, so that they do not elect new leaders during the shutdown. They are killed last,
    # because the cluster counts as running while they exist.
    coordinators = named_actors.find_all(name, "coordinator")
    ray_actors.stop(coordinators)
    # Brokers would restart the other actors, and group coordinators write to replica actors.
    for role in ("broker", "console", "groups", "replica"):
        handles = named_actors.find_all(name, role)
        if role != "console":  # It needs no clean stop, and it must not delay the others.
            pending = named_actors.pending_actor_names(name)  # These may be waiting for a coordinator.
            ray_actors.stop({actor: handle for actor, handle in handles.items() if actor not in pending})
        processes |= named_actors.actor_pids(name)  # An actor that has just started had no pid before.
        for handle in handles.values():
            named_actors.kill(handle)
    for handle in coordinators.values():
        named_actors.kill(handle)
    if remaining := nodes.wait_for_actor_exits(processes, EXIT_TIMEOUT_S):
        raise StorageError(f"Processes {', '.join(map(str, remaining))} of cluster {name!r} did not exit. Kill them.")
    return True


# Recovering the quorum


@on_cluster
def recover_quorum(
    name: str, data_dir: str | None, confirmed: QuorumRecovery | None
) -> tuple[QuorumRecovery, ClusterOverview | None]:
    """Plans or performs a recovery. See `rayqueue.cluster.recover_quorum`.

    Args:
        name: The name of the cluster.
        data_dir: The data directory, which is needed only if no coordinator is running.
        confirmed: The plan that the operator has accepted, or None to only return the plan.

    Returns:
        The plan, and the overview if the cluster has been restarted.
    """
    if _is_active(name):
        raise ConfigError(f"Cluster {name!r} has an active coordinator, so its quorum needs no recovery.")
    check_releases(name)
    running = running_options(name) or call_node_monitor(name, "start_options")
    data_dir = running.requested_data_dir if running else data_dir or default_data_dir(name, os.environ)
    recover = _find_survivor(data_dir)
    plan = recover(True)
    if confirmed is None:
        return plan, None
    if plan != confirmed:
        raise ConfigError("The nodes have changed since the recovery was confirmed. Nothing was changed. Try again.")
    # Every process must restart, because it may have loaded metadata that the survivor lacks.
    log.info("Stopping the remaining processes...")
    shut_down_cluster(name)
    recover(False)
    # No process knew the options of the last start, so the operator must start the cluster.
    if running is None:
        return plan, None
    return plan, start_cluster(StartRequest.repeating(running))


def _find_survivor(data_dir: str) -> Callable[[bool], QuorumRecovery]:
    """Finds the most advanced metadata log, and returns a function that recovers it, with `dry_run` as its argument."""
    from rayqueue.actors.runtime import coordinator_directory  # See `nodes.find_metadata`.

    reports, python_path = nodes.probe_all(data_dir)
    # A node that does not respond may have a newer log or more replicas.
    nodes.check_usable(one for one in reports if one.may_have_data)
    if not nodes.find_cluster_id(reports):
        raise ConfigError(f"No node has a cluster in {data_dir}. Pass the cluster's data directory.")
    replicas = nodes.find_metadata(reports, python_path)
    if not replicas:
        raise StorageError(f"No node has the cluster's metadata in {data_dir}. Start a node that has coordinator-*/.")
    survivor = replicas[0]
    node = nodes.holders_of(survivor.voter, reports)[0]
    readable = [replica.voter for replica in replicas if replica.membership.voters]
    if len(set(readable) & set(survivor.membership.voters)) >= survivor.membership.majority:
        raise ConfigError(
            "A majority of the coordinators still have their metadata, so the quorum needs no recovery. Run 'rayqueue "
            "start', and see 'rayqueue status' for the reason why they do not elect a leader."
        )
    brokers = {broker_id for report in reports for broker_id in report.brokers}

    def recover(dry_run: bool) -> QuorumRecovery:
        arguments = node.data_dir, survivor.voter, brokers, dry_run
        return node_tasks.call_on_node(node, python_path, coordinator_directory.recover_quorum, *arguments)

    return recover
