"""Starts, restarts and shuts down a cluster on Ray. `rayqueue.cluster` is the public interface."""

from __future__ import annotations

import logging
import os
import time
from collections import Counter
from collections.abc import Iterable
from typing import Any

import ray

from rayqueue.actors.data_files import new_token
from rayqueue.actors.deployment import nodes, ray_actors
from rayqueue.actors.deployment.nodes import NodeReport
from rayqueue.actors.deployment.ray_actors import REPORT_TIMEOUT_S, ActorName
from rayqueue.actors.options import ClusterOverview, CoordinatorOptions, ProcessReport, broker_name, coordinator_name
from rayqueue.config.broker import BrokerConfig, default_data_dir
from rayqueue.coordination.placement import UNRESPONSIVE_MS
from rayqueue.errors import (
    BrokerNotAvailable,
    ClusterNotRunning,
    ConfigError,
    RayQueueError,
    RequestTimeout,
    StorageError,
    from_code,
)

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.05
START_TIMEOUT_S = 90.0
# The limit for one attempt to get the overview. The active coordinator may hang and be replaced in the meantime.
OVERVIEW_ATTEMPT_S = 2.0
# An exiting process releases its lock and its port within this time. After that, another program is using them.
MAX_WAITING_S = 15.0
CONTROLLED_SHUTDOWN_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 15.0
EXIT_TIMEOUT_S = 10.0


def overview(name: str, timeout_s: float = ray_actors.CALL_TIMEOUT_S) -> ClusterOverview:
    """Returns the active coordinator's overview, waiting for an election if necessary.

    Raises:
        ClusterNotRunning: The cluster has no coordinator.
        BrokerNotAvailable: No active coordinator responded in time.
    """
    deadline = time.monotonic() + timeout_s
    while coordinators := ray_actors.find_all(name, "coordinator"):
        try:
            attempt_s = min(OVERVIEW_ATTEMPT_S, max(0.1, deadline - time.monotonic()))
            return ray_actors.first_overview(list(coordinators.values()), attempt_s)
        except BrokerNotAvailable:
            if time.monotonic() >= deadline:
                raise
        time.sleep(POLL_INTERVAL_S)
    others = ", ".join(map(repr, ray_actors.cluster_names()))
    argument, option = ("", "") if name == "default" else (repr(name), f" --name {name}")
    raise ClusterNotRunning(
        f"The rayqueue cluster {name!r} is not running in this Ray cluster. "
        + (f"The running clusters are {others}. Select one with cluster= or --name. " if others else "")
        + f"To start it, call rayqueue.start({argument}) or run 'rayqueue start{option}'. "
        "To restore existing data, use the same data directory as before."
    )


def _call_coordinators(name: str, method: str, *args: Any) -> None:
    """Calls every coordinator, because any of them can become active next."""
    coordinators = ray_actors.find_all(name, "coordinator")
    ray_actors.call_all(coordinators, method, *args, timeout_s=REPORT_TIMEOUT_S, level=logging.WARNING)


# Starting


def start_cluster(
    name: str, brokers: int | None, data_dir: str | None, config: BrokerConfig | None, log_level: str
) -> ClusterOverview:
    """Starts the missing actors of a cluster and waits until all of them are ready. See `rayqueue.start`.

    Concurrent calls are safe. Ray lets one of them create the first coordinator, and the others join that cluster. Only
    the call that created the cluster shuts it down after a failure.
    """
    created, is_new = None, False
    if not _is_active(name):
        plans, reports = _plan_coordinators(name, brokers, data_dir, config or BrokerConfig.parse(), log_level)
        is_new = not plans[0].cluster_id
        log.info("%s in %s...", "Creating a new cluster" if is_new else "Loading the existing data", plans[0].data_dir)
        created, *_ = [ray_actors.start_coordinator(options, reports) for options in plans]
    first = created if created is not None else next(iter(ray_actors.find_all(name, "coordinator").values()), None)
    has_controller = False
    try:
        _wait_for_coordinator(name, first, is_new)
        # A caller that joins also formats, because the creator may have died before it could.
        if is_new and (len(ray_actors.find_all(name, "coordinator")) == 1 or not _is_active(name)):
            ray_actors.call(first, "format", timeout_s=START_TIMEOUT_S)
        if created is None:
            _check_same_settings(overview(name, START_TIMEOUT_S).options, data_dir, config)
            _call_coordinators(name, "request_brokers", brokers)
        has_controller = True
        log.info("Waiting for the brokers...")
        return _wait_until_ready(name, first)
    except BaseException as error:
        # A cluster with data keeps starting. Otherwise a long recovery or one broken disk would keep it down forever.
        may_recover = isinstance(error, RequestTimeout) or (has_controller and isinstance(error, RayQueueError))
        if may_recover and not is_new and not isinstance(error, ClusterNotRunning):
            message = f"{str(error).rstrip('.')}. The other processes keep starting. See 'rayqueue status'."
            raise type(error)(message) from error
        if created is not None and created in ray_actors.find_all(name, "coordinator").values():
            shut_down_cluster(name)
        raise


def _is_active(name: str) -> bool:
    try:
        return bool(overview(name, OVERVIEW_ATTEMPT_S).metadata.cluster_id)
    except (ClusterNotRunning, BrokerNotAvailable) as error:
        log.debug("Found no active cluster to join: %s", error)
        return False


def _check_same_settings(running: CoordinatorOptions, data_dir: str | None, config: BrokerConfig | None) -> None:
    """Raises `ConfigError` if the running cluster would ignore one of the caller's arguments."""
    name, advice = running.name, "Shut it down first, or choose another cluster name."
    if data_dir is not None and _normalize_data_dir(data_dir) != running.requested_data_dir:
        current = running.requested_data_dir
        raise ConfigError(f"Cluster {name!r} is already running in {current}, not {data_dir}. {advice}")
    if config is not None and (names := config.differing(running.config)):
        raise ConfigError(f"Cluster {name!r} is running with different settings ({', '.join(names)}). {advice}")


def _normalize_data_dir(data_dir: str) -> str:
    """Makes a path absolute, unless it starts with `~`, which each node expands itself."""
    return data_dir if data_dir.startswith("~") else os.path.abspath(data_dir)


def _plan_coordinators(
    name: str, brokers: int | None, data_dir: str | None, config: BrokerConfig, log_level: str
) -> tuple[list[CoordinatorOptions], list[NodeReport]]:
    """Returns the options of the initial coordinators, and the reports of all nodes.

    An existing cluster gets one coordinator for each replica of its metadata. A new one gets a single coordinator.
    """
    requested_data_dir = _normalize_data_dir(data_dir or default_data_dir(name, os.environ))
    reports, python_path = nodes.probe_all(requested_data_dir)
    for report in reports:
        nodes.check_version(report)
    cluster_id, placement = nodes.find_existing_cluster(reports, python_path)
    if not placement:
        own_node_id = ray.get_runtime_context().get_node_id()
        placement = {0: next((report for report in reports if report.node_id == own_node_id), reports[0])}
    loopback = nodes.is_loopback(config.listen_host, [report.address for report in reports])
    # The tokens are chosen here, so that all coordinators agree even if one of them has lost its files.
    token = config.token or (None if loopback else _stored_or_new_token(report.token for report in reports))
    member_token = _stored_or_new_token(report.member_token for report in reports)
    if token == member_token:
        raise ConfigError("The setting token must differ from the cluster's member token, which is not for clients.")
    plans = [
        CoordinatorOptions(
            name=name,
            cluster_id=cluster_id,
            config=config,
            token=token,
            member_token=member_token,
            log_level=log_level,
            python_path=python_path,
            coordinator_id=coordinator_id,
            requested_data_dir=requested_data_dir,
            brokers=brokers,
            loopback=loopback,
            **nodes.node_options(node, config, loopback),
        )
        for coordinator_id, node in sorted(placement.items())
    ]
    return plans, reports


def _stored_or_new_token(stored: Iterable[str]) -> str:
    counts = Counter(filter(None, stored))
    return counts.most_common(1)[0][0] if counts else new_token()


class _StartMonitor:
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
    coordinators = ray_actors.find_all(name, "coordinator")
    if first is None or first not in coordinators.values():
        raise ClusterNotRunning(f"Cluster {name!r} was shut down while it was starting. Start it again.")
    return coordinators


def _wait_for_coordinator(name: str, first: Any | None, is_new: bool) -> None:
    """Waits until a coordinator is active, or until the first coordinator of a new cluster can be formatted."""
    deadline, monitor = time.monotonic() + START_TIMEOUT_S, _StartMonitor()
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
        errors = [error for actor, report in reports.items() if (error := monitor.error(actor, report))]
        if errors and len(errors) == len(reports):
            raise errors[0]
        if time.monotonic() > deadline:
            problems = " ".join(report.problem for report in reports.values() if report.problem)
            raise RequestTimeout(f"No coordinator is active after {START_TIMEOUT_S:g} s. {problems}".strip())
        time.sleep(POLL_INTERVAL_S)


def _wait_until_ready(name: str, first: Any) -> ClusterOverview:
    """Waits until all brokers and their actors are ready."""
    deadline, monitor = time.monotonic() + START_TIMEOUT_S, _StartMonitor()
    while True:
        _existing_coordinators(name, first)
        cluster = overview(name, START_TIMEOUT_S)
        # A broker has a session before it has finished starting, so only the broker knows when it is ready.
        actors = cluster.missing or [broker_name(name, broker.broker_id) for broker in cluster.brokers]
        reports = ray_actors.reports(ray_actors.find_each(actors))
        starting = {actor: "is starting" for actor, report in reports.items() if report.state == "starting"}
        missing = cluster.missing or starting
        if not missing:
            return cluster
        for actor in missing.keys() & reports.keys():
            if error := monitor.error(actor, reports[actor]):
                raise error
        if time.monotonic() > deadline:
            reasons = "; ".join(f"{actor} {reason}" for actor, reason in missing.items())
            raise RequestTimeout(f"Cluster {name!r} is not ready after {START_TIMEOUT_S:g} s: {reasons}")
        time.sleep(POLL_INTERVAL_S)


# Shutting down


def shut_down_cluster(name: str) -> bool:
    """Stops all actors of a cluster and waits until their processes have exited. Returns whether there were any.

    Raises:
        StorageError: A process did not exit.
    """
    _call_coordinators(name, "stop_placing")
    if not ray_actors.actor_names(name):
        return False
    processes = ray_actors.actor_pids(name)
    # The coordinators stop first, so that they do not elect new leaders during the shutdown. They are killed last,
    # because the cluster counts as running while they exist.
    coordinators = ray_actors.find_all(name, "coordinator")
    _stop(coordinators)
    # Brokers would restart the other actors, and group coordinators write to replica actors.
    for role in ("broker", "groups", "replica"):
        handles = ray_actors.find_all(name, role)
        _stop(handles)
        processes |= ray_actors.actor_pids(name)  # An actor that has just started had no pid before.
        for handle in handles.values():
            ray_actors.kill(handle)
    for handle in coordinators.values():
        ray_actors.kill(handle)
    if remaining := nodes.wait_for_actor_exits(processes, EXIT_TIMEOUT_S):
        raise StorageError(f"Processes {', '.join(map(str, remaining))} of cluster {name!r} did not exit. Kill them.")
    return True


def _stop(handles: dict[str, Any]) -> None:
    """Stops actors cleanly and concurrently. The caller kills them afterwards, whether or not they responded."""
    ray_actors.call_all(handles, "stop", timeout_s=STOP_TIMEOUT_S, level=logging.WARNING)


# Rolling restart


def rolling_restart(name: str, broker_ids: Iterable[int] | None, timeout_s: float) -> list[int]:
    """Restarts brokers one at a time. If `broker_ids` is None, it restarts all brokers and then the coordinators.

    Args:
        name: The name of the cluster.
        broker_ids: The brokers to restart.
        timeout_s: The maximum time for the cluster to become healthy, before each step and at the end.

    Returns:
        The ids of the restarted brokers.

    Raises:
        ConfigError: A broker does not exist.
        RequestTimeout: The cluster did not become healthy. The remaining actors were not restarted.
    """
    existing = sorted(broker.broker_id for broker in _wait_until_healthy(name, timeout_s).brokers)
    chosen = existing if broker_ids is None else list(dict.fromkeys(broker_ids))
    if unknown := [broker_id for broker_id in chosen if broker_id not in existing]:
        raise ConfigError(f"Broker {unknown[0]} does not exist. The brokers are {', '.join(map(str, existing))}.")
    for broker_id in chosen:
        incarnations = {one.broker_id: one.incarnation for one in _wait_until_healthy(name, timeout_s).brokers}
        log.info("Restarting broker %d...", broker_id)
        _remove_broker(name, broker_id)
        _wait_until_healthy(name, timeout_s, replaced=incarnations[broker_id])
    if broker_ids is None:
        active = coordinator_name(name, overview(name).options.coordinator_id)
        # The active coordinator is last, so that there is only one election.
        for actor in sorted(ray_actors.find_all(name, "coordinator"), key=lambda actor: actor == active):
            log.info("Restarting %s...", actor)
            _restart_coordinator(actor, timeout_s)
            _wait_until_healthy(name, timeout_s)
    return chosen


def _remove_broker(name: str, broker_id: int) -> None:
    """Moves a broker's leaders away and kills its actors. The placer then starts the broker again."""
    broker = broker_name(name, broker_id)
    handles = ray_actors.find_each(one for one in ray_actors.actor_names(name) if f"{one}/".startswith(f"{broker}/"))
    if broker not in handles:
        raise BrokerNotAvailable(f"Broker {broker_id} is not running. Run 'rayqueue status' for details.")
    # The broker stops first, because it would restart the others. The standbys are next, because they would take over.
    without_slot = {actor for actor, report in ray_actors.reports(handles).items() if report.slot < 0}
    order = sorted(handles, key=lambda actor: (actor != broker, actor not in without_slot))
    timeout_s = CONTROLLED_SHUTDOWN_TIMEOUT_S
    if remaining := ray_actors.call(handles[broker], "controlled_shutdown", timeout_s, timeout_s=2 * timeout_s):
        log.warning(
            "%d partitions have no other in-sync replica and are offline until broker %d restarts", remaining, broker_id
        )
    try:
        for actor in order:
            _stop({actor: handles[actor]})
    finally:
        # This also runs after Ctrl-C, because a stopped actor is not replaced while it keeps its name. The broker's
        # name is released last, so that its successor does not find the old actors.
        for actor in reversed(order):
            ray_actors.kill(handles[actor])


def _restart_coordinator(actor: str, timeout_s: float) -> None:
    handles = ray_actors.find_each([actor])
    if not handles:
        return
    before = ray_actors.reports(handles).get(actor)
    try:
        _stop(handles)
    finally:  # After Ctrl-C, the coordinator must not remain stopped.
        ray_actors.kill(handles[actor], restart=True)
    deadline = time.monotonic() + timeout_s
    while True:
        report = ray_actors.reports(handles).get(actor)
        if report and report.state == "running" and (before is None or report.incarnation != before.incarnation):
            return
        if time.monotonic() > deadline:
            raise RequestTimeout(f"{actor} did not restart within {timeout_s:g} s.")
        time.sleep(POLL_INTERVAL_S)


def _wait_until_healthy(name: str, timeout_s: float, replaced: str = "") -> ClusterOverview:
    """Waits until all actors are ready, all replicas are in sync, and no broker has the incarnation `replaced`."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            cluster = overview(name)
            if not (problems := _health_problems(cluster, replaced)):
                return cluster
        except BrokerNotAvailable as error:
            problems = [str(error)]
        if time.monotonic() > deadline:
            raise RequestTimeout(f"Cluster {name!r} is not in sync after {timeout_s:g} s: {'; '.join(problems[:5])}")
        time.sleep(2 * POLL_INTERVAL_S)


def _health_problems(cluster: ClusterOverview, replaced: str) -> list[str]:
    return [
        *(f"broker {one.broker_id} has not restarted yet" for one in cluster.brokers if one.incarnation == replaced),
        *(f"broker {one.broker_id} is down" for one in cluster.metadata.brokers if not one.alive),
        *(f"{actor} {reason}" for actor, reason in cluster.missing.items()),
        # While one voter is missing, stopping another one could cost the majority.
        *cluster.quorum.unresponsive_voters(UNRESPONSIVE_MS),
        *(
            f"{topic.name}-{partition.partition} has {partition.isr} of {partition.replicas} in sync"
            for topic in cluster.metadata.topics
            for partition in topic.partitions
            if partition.under_replicated
        ),
    ]
