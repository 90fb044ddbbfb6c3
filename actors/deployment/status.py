"""Collects the input of the health model through Ray, which also reaches actors that do not listen on a port yet."""

from __future__ import annotations

import dataclasses
import logging

import msgspec

from rayqueue.actors.deployment import ray_actors
from rayqueue.actors.deployment.lifecycle import call_node_monitor, overview
from rayqueue.actors.deployment.nodes import list_nodes
from rayqueue.common.health.cluster_status import ClusterStatus
from rayqueue.common.health.model import HealthModel
from rayqueue.common.protocol.health import ClusterReport, Process, ProcessReport
from rayqueue.common.ray import named_actors
from rayqueue.common.ray.named_actors import ActorName
from rayqueue.common.ray.ray_client import on_cluster
from rayqueue.common.util.clock import wall_ms
from rayqueue.errors import BrokerNotAvailable, ClusterNotRunning
from rayqueue.server.cluster.options import (
    ClusterOverview,
    broker_name,
    console_name,
    coordinator_name,
    group_coordinator_name,
    replica_name,
)

log = logging.getLogger(__name__)

OVERVIEW_TIMEOUT_S = 5.0

# The order in which the processes of one broker are listed.
_ROLE_ORDER = ("coordinator", "broker", "replica", "standby", "groups", "console")


@on_cluster
def collect_status(name: str) -> ClusterStatus:
    """Returns the status of a cluster. Without an active coordinator, it lists only the processes.

    Raises:
        ClusterNotRunning: There is no cluster with this name.
    """
    cluster = None
    try:
        cluster = overview(name, OVERVIEW_TIMEOUT_S)
    except ClusterNotRunning:
        # A cluster that has lost its nodes still has its monitor, which knows what the restart waits for.
        if problem := call_node_monitor(name, "problem"):
            raise ClusterNotRunning(f"Cluster {name!r} starts again when its nodes return. {problem}") from None
        raise
    except BrokerNotAvailable as error:
        log.info("Failed to get the overview of cluster %r: %s", name, error)
    actors = set(named_actors.actor_names(name))
    if not actors:
        raise ClusterNotRunning(f"Cluster {name!r} has just been shut down.")
    if cluster is not None:
        # The cluster does not need a coordinator that is retiring, so its state is not a problem.
        actors = {actor for actor in actors if ActorName.parse(actor).role != "coordinator"} | _expected_actors(cluster)
    processes = _collect_reports(name, actors, cluster)
    lost_nodes = {process.node_id for process, _ in processes if process.node_id}
    lost_nodes -= {node.node_id for node in list_nodes()}
    if cluster is None:
        status = HealthModel(None).status(ClusterReport(processes, None), wall_ms(), lost_nodes)
        return dataclasses.replace(status, name=name)
    return dataclasses.replace(
        HealthModel(cluster.metadata).status(ClusterReport(processes, cluster.controller), wall_ms(), lost_nodes),
        name=name,
        bootstrap_servers=cluster.external_bootstrap_servers or cluster.bootstrap_servers,
        needs_token=cluster.options.needs_token,
        data_dir=cluster.options.data_dir,
        console_url=cluster.console_url,
        schema_registry_url=cluster.schema_registry_url,
    )


def _expected_actors(cluster: ClusterOverview) -> set[str]:
    """Returns the names of the actors that should exist according to the metadata."""
    name = cluster.options.name
    coordinator_ids = {cluster.options.coordinator_id, *cluster.placement.coordinators}
    coordinator_ids.update(record.coordinator_id for record in cluster.coordinators)
    actors = {coordinator_name(name, coordinator_id) for coordinator_id in coordinator_ids}
    for broker in cluster.brokers:
        actors.add(broker_name(name, broker.broker_id))
        actors.add(group_coordinator_name(name, broker.broker_id))
        actors.update(replica_name(name, broker.broker_id, slot) for slot in range(broker.pool_size))
    if cluster.console_broker is not None:
        actors.add(console_name(name, cluster.console_broker))
    return actors


def _collect_reports(
    cluster_name: str, actors: set[str], cluster: ClusterOverview | None
) -> list[tuple[Process, ProcessReport | None]]:
    """Returns each actor with its report, in the order for display."""
    handles = named_actors.find_each(actors)
    reports = ray_actors.reports(handles)
    pending = named_actors.pending_actor_names(cluster_name)
    brokers = {broker.broker_id: broker for broker in cluster.brokers} if cluster else {}
    coordinators = {record.coordinator_id: record for record in cluster.coordinators} if cluster else {}
    served = {(ActorName.parse(actor).member_id, report.slot) for actor, report in reports.items()}
    processes: list[tuple[Process, ProcessReport | None]] = []
    for actor in sorted(actors):
        name = ActorName.parse(actor)
        report = reports.get(actor)
        slots = range(brokers[name.member_id].pool_size if name.member_id in brokers else 1)
        # Any replica actor can take any slot. One without a slot is missing only if its broker has a vacant slot.
        is_spare = name.number not in slots or all((name.member_id, slot) in served for slot in slots)
        is_standby = name.role == "replica" and is_spare and (report is None or report.slot < 0)
        if report is None:
            record = (coordinators if name.role == "coordinator" else brokers).get(name.member_id)
            # A broker starts the console after itself, so a console without an actor has not failed.
            is_starting = actor in pending or (name.role == "console" and actor not in handles)
            state, problem = ("starting", "") if is_starting else ("gone", "the process is not responding")
            report = ProcessReport(name.role, 0, "", state, problem, node_id=record.node_id if record else "")
            if record and name.role in ("coordinator", "broker"):
                report = msgspec.structs.replace(report, host=record.host, port=record.port)
        elif is_standby and report.state == "waiting":  # Waiting for a slot is its normal state.
            report = msgspec.structs.replace(report, state="running", problem="")
        role = "standby" if is_standby else name.role
        slot = report.slot if report.slot >= 0 or is_standby else name.number
        address = report.node_id, report.incarnation, report.host, report.port
        processes.append((Process(actor.partition("/")[2], role, name.member_id, slot, *address), report))

    def order(entry: tuple[Process, object]) -> tuple[bool, int, int, int]:
        process = entry[0]
        return process.role != "coordinator", process.member_id, _ROLE_ORDER.index(process.role), process.slot

    return sorted(processes, key=order)
