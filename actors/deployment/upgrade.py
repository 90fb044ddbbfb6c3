"""Replaces the actors of a running cluster with actors of the caller's release, and raises the feature level.

Ray restarts an actor with its original runtime environment, so an upgrade creates new actors. The coordinators come
first, and the caller's job creates them. Each broker is then only stopped. The placer of the active coordinator starts
it again, and the broker inherits the placer's environment. So does every actor that the cluster creates later.

The upgrade stores no state. It derives its steps from the releases that the actors report, so a second call continues
an interrupted one, and a call from the previous release goes back.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

from rayqueue.actors.deployment import extras, lifecycle, nodes, ray_actors, rolling
from rayqueue.actors.deployment.jobs import in_clean_job
from rayqueue.actors.deployment.rolling import MemberProblem, member_of
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.common.ray import named_actors
from rayqueue.common.ray.named_actors import ActorName
from rayqueue.common.ray.ray_client import on_cluster
from rayqueue.common.util.interrupts import deferred_interrupts
from rayqueue.errors import (
    BrokerNotAvailable,
    ClusterNotRunning,
    ConfigError,
    MissingDependency,
    RayQueueError,
    StorageError,
)
from rayqueue.server.cluster.options import ClusterOverview, CoordinatorOptions, broker_name, coordinator_name
from rayqueue.server.controller.features import check_support

log = logging.getLogger("rayqueue.cluster")

# The time that a cluster has to become healthy before the upgrade refuses to begin.
PRECONDITION_TIMEOUT_S = 30.0
CONSOLE_TIMEOUT_S = 30.0
# A placer can start a missing coordinator in the moment between the two calls that replace it.
CREATE_ATTEMPTS = 5


@on_cluster
def upgrade_cluster(name: str, timeout_s: float) -> list[str]:
    """Recreates the actors with this release. See `rayqueue.cluster.upgrade`."""
    return in_clean_job(partial(_upgrade, name, timeout_s))


def _upgrade(name: str, timeout_s: float) -> list[str]:
    with ray_actors.maintenance_lock(name):
        return _Upgrade(name, timeout_s).run()


@on_cluster
def finalize_upgrade(name: str) -> int:
    """Raises the feature level to the highest one of this release. See `rayqueue.cluster.finalize_upgrade`."""
    level = THIS_RELEASE.max_level
    with ray_actors.maintenance_lock(name):
        THIS_RELEASE.check_level(lifecycle.overview(name).controller.feature_level)
        # The controller checks the registered processes. Only Ray knows the standbys, which register later.
        reports = ray_actors.reports(named_actors.find_each(named_actors.actor_names(name)))
        check_support([(actor, report.release) for actor, report in reports.items() if report.release], level)
        lifecycle.call_active(name, "raise_feature_level", level)
    return level


class _Upgrade:
    """One call of `upgrade_cluster`. The constructor checks the nodes, and changes nothing.

    A member is a coordinator, or a broker with its other actors. It is identified by the name of its actor.
    """

    def __init__(self, name: str, timeout_s: float) -> None:
        self._name = name
        self._timeout_s = timeout_s
        lifecycle.check_releases(name)
        log.info("Checking that the nodes can run rayqueue %s...", THIS_RELEASE.version)
        running = lifecycle.running_options(name) or lifecycle.overview(name).options
        reports, self._python_path = nodes.probe_all(running.requested_data_dir)
        with_data = [report for report in reports if report.has_data]
        nodes.check_usable(with_data)
        for node in with_data:
            if node.release != THIS_RELEASE:
                raise ConfigError(
                    f"Node {node} has rayqueue {node.release.version}. Install rayqueue=={THIS_RELEASE.version} on "
                    "that node, or add it to the job's runtime_env. If the nodes get rayqueue from an image, replace "
                    "them one at a time instead of running this command."
                )
        self._nodes = {report.node_id: report for report in reports if report.is_usable}
        # The one member that may be down, for example because a release failed to start. Replacing it costs nothing.
        self._down_member: str | None = None

    def run(self) -> list[str]:
        """Replaces the members one at a time, and returns their names."""
        try:
            timeout_s = min(self._timeout_s, PRECONDITION_TIMEOUT_S)
            cluster = rolling.wait_until(self._name, timeout_s, self._problems_before_upgrade)
        except ClusterNotRunning:
            raise
        except RayQueueError as error:
            raise type(error)(f"{error} Nothing was changed. See 'rayqueue status'.") from error
        THIS_RELEASE.check_level(cluster.controller.feature_level)
        self._check_extras(cluster)
        self._down_member = self._replaceable_down_member(cluster)
        members = self._plan(cluster)
        for number, member in enumerate(members, 1):
            log.info("[%d/%d] Recreating %s with rayqueue %s...", number, len(members), member, THIS_RELEASE.version)
            try:
                self._replace(member)
            except RayQueueError as error:
                raise type(error)(
                    f"The upgrade stopped at {member}. {str(error).rstrip('.')}. To continue, fix the cause and run "
                    "'rayqueue upgrade' again. To go back, run it with the previous release."
                ) from error
        ray_actors.stop_node_monitor(self._name)  # The placer starts it again with this release.
        try:  # The level cannot rise before the console has registered its new release.
            lifecycle.wait_for_console(self._name, CONSOLE_TIMEOUT_S)
        except RayQueueError as error:  # The cluster works without its console.
            log.warning("%s", error)
        return members

    # Planning

    def _check_extras(self, cluster: ClusterOverview) -> None:
        """Raises `MissingDependency` if the node of a broker lacks an extra that the cluster needs."""
        broker_nodes = extras.broker_node_ids(cluster)
        problems = []
        for node, problem in extras.find_missing(cluster, self._nodes.values()):
            if node.node_id in broker_nodes:
                problems.append(f"Node {node} lacks an extra. {problem}")
            else:
                log.warning("Node %s has no broker, but its clients may need an extra. %s", node, problem)
        if problems:
            raise MissingDependency("\n".join([*problems, "Nothing was changed."]))

    def _node_ids(self, cluster: ClusterOverview) -> dict[str, str]:
        """Returns the node of each member."""
        coordinators = {coordinator_name(self._name, one.coordinator_id): one.node_id for one in cluster.coordinators}
        return coordinators | {broker_name(self._name, one.broker_id): one.node_id for one in cluster.brokers}

    def _replaceable_down_member(self, cluster: ClusterOverview) -> str | None:
        """Returns the member that is down, if it is the only one and its node can start actors."""
        down = {problem.member for problem in rolling.problems(cluster) if problem.is_down}
        if len(down) != 1 or not cluster.placement.is_complete:
            return None
        (member,) = down
        return member if self._node_ids(cluster).get(member) in self._nodes else None

    def _problems_before_upgrade(self, cluster: ClusterOverview) -> list[MemberProblem]:
        down = self._replaceable_down_member(cluster)
        return [problem for problem in rolling.problems(cluster) if problem.member != down]

    def _problems(self, cluster: ClusterOverview) -> list[MemberProblem]:
        return [problem for problem in rolling.problems(cluster) if problem.member != self._down_member]

    def _plan(self, cluster: ClusterOverview) -> list[str]:
        """Returns the members with an actor of another release, in order. If there is none, it returns all members."""
        members = list(self._node_ids(cluster))
        reports = ray_actors.reports(named_actors.find_each(named_actors.actor_names(self._name)))
        outdated = {member_of(actor) for actor, report in reports.items() if report.release != THIS_RELEASE}
        # The release of a member that does not respond is unknown.
        outdated |= {member for member in members if member not in reports or member == self._down_member}
        active = coordinator_name(self._name, cluster.options.coordinator_id)

        def order(member: str) -> tuple[bool, bool, bool]:
            # The active coordinator is the last one, so that there is only one election.
            return ActorName.parse(member).role == "broker", member != self._down_member, member == active

        return sorted([member for member in members if member in outdated] or members, key=order)

    # Replacing

    def _replace(self, member: str) -> None:
        cluster = rolling.wait_until(self._name, self._timeout_s, self._problems)
        if member not in self._node_ids(cluster):  # It has been removed in the meantime.
            return
        is_down = member == self._down_member
        # From now on, the waits include this member, so that it is healthy before the next one stops.
        if is_down:
            self._down_member = None
        if ActorName.parse(member).role == "coordinator":
            self._replace_coordinator(member, cluster)
        else:
            self._replace_broker(member, cluster, is_down)
        rolling.wait_until(self._name, self._timeout_s, self._problems)

    def _replace_broker(self, member: str, before: ClusterOverview, is_down: bool) -> None:
        broker_id = ActorName.parse(member).member_id
        check = self._start_check(member)
        if is_down:  # It has no partitions to hand over.
            with deferred_interrupts():
                ray_actors.stop_broker(self._name, broker_id)
        else:
            rolling.shut_down_broker(self._name, broker_id)
        rolling.wait_until(self._name, self._timeout_s, partial(self._not_started, member, before), check)

    def _replace_coordinator(self, member: str, before: ClusterOverview) -> None:
        options = self._coordinator_options(member, before)
        check = self._start_check(member)
        with deferred_interrupts():  # No other process would start the only coordinator of a cluster.
            created = self._recreate_coordinator(member, options)
        try:
            timeout_s = min(self._timeout_s, lifecycle.START_TIMEOUT_S)
            rolling.wait_until(self._name, timeout_s, partial(self._not_started, member, before), check)
        except RayQueueError:
            # The new release cannot run this coordinator. The quorum gets its voter back before the upgrade stops.
            with deferred_interrupts():
                named_actors.kill(created)
                self._restore_coordinator(member, options)
            raise

    def _coordinator_options(self, member: str, cluster: ClusterOverview) -> CoordinatorOptions:
        """Returns the options of the active coordinator, adapted to another coordinator as its placer would do."""
        active = cluster.options
        node_id = self._node_ids(cluster)[member]
        if node_id not in self._nodes or active.node_id not in self._nodes:
            raise BrokerNotAvailable("A coordinator has moved to a node that was not checked.")
        member_token = self._nodes[active.node_id].member_token
        if not member_token:
            raise StorageError(f"{active.data_dir} on node {self._nodes[active.node_id]} has no member token.")
        return replace(
            active,
            cluster_id=cluster.metadata.cluster_id,
            coordinator_id=ActorName.parse(member).member_id,
            peers={one.coordinator_id: (one.host, one.port) for one in cluster.coordinators},
            member_token=member_token,
            python_path=self._python_path,
            **nodes.node_options(self._nodes[node_id], active.config, active.loopback),
        )

    def _recreate_coordinator(self, member: str, options: CoordinatorOptions) -> Any:
        ray_actors.stop(named_actors.find_each([member]))
        for _ in range(CREATE_ATTEMPTS):
            # This is the stopped coordinator, or one that a placer has just started with the old release.
            if (previous := named_actors.find(member)) is not None:
                named_actors.kill(previous)
            if (created := ray_actors.start_coordinator(options, [])) is not None:
                return created
        raise BrokerNotAvailable("Another process keeps starting this coordinator.")

    def _restore_coordinator(self, member: str, options: CoordinatorOptions) -> None:
        """Lets a broker start the coordinator again, so that it inherits an environment that is known to work."""
        for actor, broker in named_actors.find_all(self._name, "broker").items():
            try:
                ray_actors.call(broker, "start_coordinator", options)
            except RayQueueError as error:
                log.warning("Failed to start %s through %s: %s", member, actor, error)
            else:
                log.warning("Started %s again with the release of %s", member, actor)
                return
        log.warning("%s is not running. Run 'rayqueue start' with the previous release.", member)

    def _not_started(self, member: str, before: ClusterOverview, now: ClusterOverview) -> Iterator[MemberProblem]:
        yield from rolling.not_restarted(member, before, now)
        yield from (problem for problem in rolling.problems(now) if problem.member == member and problem.is_down)

    def _start_check(self, member: str) -> Callable[[], None]:
        """Returns a function that raises an error if an actor that the member gets from now on fails to start."""

        def is_needed(actor: str) -> bool:
            return member_of(actor) == member and ActorName.parse(actor).role != "console"

        earlier = named_actors.actor_ids(self._name)

        def check() -> None:
            for actor, reason in named_actors.start_failures(self._name, earlier).items():
                if is_needed(actor):
                    raise RayQueueError(f"Failed to start {actor}: {reason}")
            started = named_actors.started_actor_names(self._name, earlier)
            for actor, report in ray_actors.reports(named_actors.find_each(filter(is_needed, started))).items():
                if report.state == "failed":
                    raise RayQueueError(f"Failed to start {actor}: {report.problem}")
                # The actor has inherited another runtime environment, or its node has another installation by now.
                if report.release is not None and report.release != THIS_RELEASE:
                    raise RayQueueError(f"{actor} has started with rayqueue {report.release.version} instead.")

        return check
