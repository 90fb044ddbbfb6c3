"""Restarts the processes of a running cluster one at a time. `upgrade` uses the same steps to replace them."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from rayqueue.actors.deployment import ray_actors
from rayqueue.actors.deployment.lifecycle import POLL_INTERVAL_S, overview
from rayqueue.common.health.readiness import lagging_brokers
from rayqueue.common.ray import named_actors
from rayqueue.common.ray.named_actors import OVERVIEW_ATTEMPT_S
from rayqueue.common.ray.ray_client import on_cluster
from rayqueue.common.util.interrupts import deferred_interrupts
from rayqueue.errors import BrokerNotAvailable, ConfigError, RequestTimeout
from rayqueue.server.cluster.options import ClusterOverview, broker_name, coordinator_name
from rayqueue.server.controller.planner import UNRESPONSIVE_MS

log = logging.getLogger("rayqueue.cluster")

CONTROLLED_SHUTDOWN_TIMEOUT_S = 30.0
# A wait logs its reason at this interval.
PROGRESS_INTERVAL_S = 10.0
MAX_LISTED_PROBLEMS = 5


class MemberProblem(NamedTuple):
    """A reason not to stop another broker or coordinator.

    Attributes:
        member: The actor name of the broker or coordinator that has the problem.
        description: What is wrong.
        is_down: Whether one of its processes is missing. Otherwise it only has to catch up.
    """

    member: str
    description: str
    is_down: bool = True


@on_cluster
def rolling_restart(name: str, broker_ids: Iterable[int] | None, timeout_s: float) -> list[int]:
    """Restarts brokers one at a time. If `broker_ids` is None, it restarts all brokers and then the coordinators.

    Args:
        name: The name of the cluster.
        broker_ids: The brokers to restart.
        timeout_s: The maximum time for the cluster to become healthy, before each step and at the end.

    Returns:
        The ids of the restarted brokers.

    Raises:
        ConfigError: A broker does not exist, or another restart or upgrade is in progress.
        RequestTimeout: The cluster did not become healthy. The remaining actors were not restarted.
    """
    with ray_actors.maintenance_lock(name):
        existing = sorted(broker.broker_id for broker in wait_until(name, timeout_s).brokers)
        chosen = existing if broker_ids is None else list(dict.fromkeys(broker_ids))
        if unknown := [broker_id for broker_id in chosen if broker_id not in existing]:
            raise ConfigError(f"Broker {unknown[0]} does not exist. The brokers are {', '.join(map(str, existing))}.")
        for broker_id in chosen:
            _restart_broker(name, broker_id, timeout_s)
        if broker_ids is None:
            active = coordinator_name(name, overview(name).options.coordinator_id)
            # The active coordinator is last, so that there is only one election.
            for actor in sorted(named_actors.find_all(name, "coordinator"), key=lambda actor: actor == active):
                log.info("Restarting %s...", actor)
                _restart_coordinator(actor, timeout_s)
                wait_until(name, timeout_s)
    return chosen


def _restart_broker(name: str, broker_id: int, timeout_s: float) -> None:
    before = wait_until(name, timeout_s)
    log.info("Restarting broker %d...", broker_id)
    shut_down_broker(name, broker_id)
    wait_until(name, timeout_s, lambda now: [*not_restarted(broker_name(name, broker_id), before, now), *problems(now)])


def shut_down_broker(name: str, broker_id: int) -> None:
    """Moves a broker's leaders away and kills its actors. The placer then starts the broker again."""
    broker = named_actors.find(broker_name(name, broker_id))
    if broker is None:
        raise BrokerNotAvailable(f"Broker {broker_id} is not running. Run 'rayqueue status' for details.")
    timeout_s = CONTROLLED_SHUTDOWN_TIMEOUT_S
    # A broker that has handed over its partitions but keeps running would stay out of every ISR for minutes.
    with deferred_interrupts():
        if remaining := ray_actors.call(broker, "controlled_shutdown", timeout_s, timeout_s=2 * timeout_s):
            log.warning(
                "%d partitions have no other in-sync replica and are offline until broker %d restarts",
                remaining,
                broker_id,
            )
        ray_actors.stop_broker(name, broker_id)


def _restart_coordinator(actor: str, timeout_s: float) -> None:
    handles = named_actors.find_each([actor])
    # The coordinator has retired or has lost its node since the restart began.
    if not handles:
        return
    before = ray_actors.reports(handles).get(actor)
    try:
        ray_actors.stop(handles)
    finally:  # After Ctrl-C, the coordinator must not remain stopped.
        named_actors.kill(handles[actor], restart=True)
    deadline = time.monotonic() + timeout_s
    while True:
        report = ray_actors.reports(handles).get(actor)
        # The old process can still respond for a moment after the kill.
        if report and report.state == "running" and (before is None or report.incarnation != before.incarnation):
            return
        if time.monotonic() > deadline:
            raise RequestTimeout(f"{actor} did not restart within {timeout_s:g} s.")
        time.sleep(POLL_INTERVAL_S)


def member_of(actor: str) -> str:
    """Returns the name of the broker or coordinator that an actor belongs to."""
    return "/".join(actor.split("/")[:2])


def problems(cluster: ClusterOverview) -> Iterator[MemberProblem]:
    """Yields a problem for each actor that is not ready and for each replica that is not in sync."""
    name = cluster.options.name
    for actor, reason in cluster.missing.items():
        yield MemberProblem(member_of(actor), f"{actor} {reason}")
    # While one voter is missing, stopping another one could cost the majority.
    for number, description, is_down in cluster.quorum.lagging_voters(UNRESPONSIVE_MS):
        yield MemberProblem(coordinator_name(name, number), description, is_down)
    for number, description, is_down in lagging_brokers(cluster.metadata):
        yield MemberProblem(broker_name(name, number), description, is_down)


def not_restarted(member: str, before: ClusterOverview, now: ClusterOverview) -> Iterator[MemberProblem]:
    """Yields a problem while a broker or coordinator is still registered with the process that it had before."""
    if member in _incarnations(now) and _incarnations(now)[member] == _incarnations(before).get(member):
        yield MemberProblem(member, f"{member} has not registered again yet")


def _incarnations(cluster: ClusterOverview) -> dict[str, str]:
    name = cluster.options.name
    coordinators = {coordinator_name(name, one.coordinator_id): one.incarnation for one in cluster.coordinators}
    return coordinators | {broker_name(name, one.broker_id): one.incarnation for one in cluster.brokers}


def wait_until(
    name: str,
    timeout_s: float,
    find_problems: Callable[[ClusterOverview], Iterable[MemberProblem]] = problems,
    check: Callable[[], None] = lambda: None,
) -> ClusterOverview:
    """Waits until the cluster has an active coordinator and no problems, and returns its overview.

    Args:
        name: The name of the cluster.
        timeout_s: The maximum time to wait.
        find_problems: Returns the problems to wait for.
        check: Called before each attempt. It raises an error if waiting is pointless.

    Raises:
        RequestTimeout: Problems remain after the timeout.
    """
    started_s = logged_s = time.monotonic()
    while True:
        check()
        try:
            cluster = overview(name, OVERVIEW_ATTEMPT_S)
            if not (found := [problem.description for problem in find_problems(cluster)]):
                return cluster
        except BrokerNotAvailable as error:
            found = [str(error).rstrip(".")]
        now_s = time.monotonic()
        summary = "; ".join(found[:MAX_LISTED_PROBLEMS])
        if now_s - started_s > timeout_s:
            raise RequestTimeout(f"Cluster {name!r} is not in sync after {timeout_s:g} s: {summary}.")
        if now_s - logged_s > PROGRESS_INTERVAL_S:
            logged_s = now_s
            log.info("Still waiting: %s", summary)
        time.sleep(2 * POLL_INTERVAL_S)
