"""Builds the result of `rayqueue.status` from the coordinator's overview and the reports of all actors."""

from __future__ import annotations

from rayqueue.actors.deployment import ray_actors
from rayqueue.actors.deployment.jobs import on_cluster
from rayqueue.actors.deployment.lifecycle import overview
from rayqueue.actors.deployment.nodes import list_nodes
from rayqueue.actors.deployment.ray_actors import ActorName
from rayqueue.config.names import GROUPS_TOPIC
from rayqueue.errors import BrokerNotAvailable, ClusterNotRunning
from rayqueue.health.status import (
    ClusterStatus,
    ProcessStatus,
    drain_problems,
    partition_problems,
    process_problems,
    topic_status,
)
from rayqueue.net.addresses import format_address
from rayqueue.protocol.kafka import apis
from rayqueue.server.coordination.planner import UNRESPONSIVE_MS
from rayqueue.server.options import (
    ClusterOverview,
    ProcessReport,
    broker_name,
    console_name,
    coordinator_name,
    group_coordinator_name,
    replica_name,
)

OVERVIEW_TIMEOUT_S = 5.0

# The order in which the processes of one broker are listed.
_ROLE_ORDER = ("coordinator", "broker", "replica", "standby", "groups", "console")


@on_cluster
def collect_status(name: str) -> ClusterStatus:
    """Returns the status of a cluster. Without an active coordinator, it lists only the processes.

    Raises:
        ClusterNotRunning: There is no cluster with this name.
    """
    problems: list[str] = []
    cluster = None
    try:
        cluster = overview(name, OVERVIEW_TIMEOUT_S)
    except BrokerNotAvailable as error:
        problems.append(
            f"The coordinator is not responding, so the topics are unknown: {error} If a majority of the coordinators "
            "is lost permanently, run 'rayqueue quorum recover'."
        )
    actors = set(ray_actors.actor_names(name))
    if not actors:
        raise ClusterNotRunning(f"Cluster {name!r} has just been shut down.")
    if cluster is not None:
        # The cluster does not need a coordinator that is retiring, so its state is not a problem.
        actors = {actor for actor in actors if ActorName.parse(actor).role != "coordinator"} | _expected_actors(cluster)
    by_actor = _describe_processes(actors, cluster)
    processes = list(by_actor.values())
    problems += process_problems(by_actor, {node.node_id for node in list_nodes()})
    if cluster is None:
        return ClusterStatus(name, "", "", False, "", -1, -1, processes, [], problems)

    problems += cluster.placement.problems + cluster.quorum.unresponsive_voters(UNRESPONSIVE_MS)
    running = {(process.broker_id, process.slot) for process in processes if process.state == "running"}
    serving = cluster.sessions & {
        actor.incarnation for actor in cluster.replica_actors if (actor.broker_id, actor.slot) in running
    }
    status = ClusterStatus(
        name=name,
        cluster_id=cluster.metadata.cluster_id,
        bootstrap_servers=cluster.bootstrap_servers,
        needs_token=cluster.options.token is not None,
        data_dir=cluster.options.data_dir,
        coordinator_epoch=cluster.metadata.coordinator_epoch,
        metadata_index=cluster.metadata.index,
        processes=processes,
        topics=[topic_status(topic, serving) for topic in cluster.metadata.topics],
        problems=problems,
        voters=sorted(voter.coordinator_id for voter in cluster.quorum.membership.voters),
        console_url=cluster.console_url,
    )
    problems += drain_problems(status) + partition_problems(status)
    return status


def _expected_actors(cluster: ClusterOverview) -> set[str]:
    """Returns the names of the actors that should exist according to the metadata."""
    name = cluster.options.name
    coordinator_ids = {cluster.options.coordinator_id, *cluster.placement.coordinators}
    coordinator_ids.update(record.coordinator_id for record in cluster.coordinators)
    actors = {coordinator_name(name, coordinator_id) for coordinator_id in coordinator_ids}
    for broker in cluster.brokers:
        actors.add(broker_name(name, broker.broker_id))
        actors.update(replica_name(name, broker.broker_id, slot) for slot in range(broker.pool_size))
    if cluster.console_broker is not None:
        actors.add(console_name(name, cluster.console_broker))
    for topic in cluster.metadata.topics:
        if topic.name == GROUPS_TOPIC:
            for partition in topic.partitions:
                actors.update(group_coordinator_name(name, broker_id) for broker_id in partition.replicas)
    return actors


def _describe_processes(actors: set[str], cluster: ClusterOverview | None) -> dict[str, ProcessStatus]:
    """Returns the status of each actor by name, in the order for display."""
    handles = ray_actors.find_each(actors)
    reports = ray_actors.reports(handles)
    pending = ray_actors.pending_actor_names()
    brokers = {broker.broker_id: broker for broker in cluster.brokers} if cluster else {}
    coordinators = {record.coordinator_id: record for record in cluster.coordinators} if cluster else {}
    drains = {one.broker_id: one.drain.value for one in cluster.metadata.brokers if one.drain} if cluster else {}
    served = {(ActorName.parse(actor).member_id, report.slot) for actor, report in reports.items()}
    processes = {}
    for actor in sorted(actors):
        name, report = ActorName.parse(actor), reports.get(actor)
        slots = range(brokers[name.member_id].pool_size if name.member_id in brokers else 1)
        is_spare = name.number not in slots or all((name.member_id, slot) in served for slot in slots)
        is_standby = name.role == "replica" and is_spare and (report is None or report.slot < 0)
        if report is None:
            record = (coordinators if name.role == "coordinator" else brokers).get(name.member_id)
            is_starting = actor in pending or (name.role == "console" and actor not in handles)
            state, problem = ("starting", "") if is_starting else ("gone", "the process is not responding")
            report = ProcessReport(name.role, 0, "", state, problem, node_id=record.node_id if record else "")
        drain = drains.get(name.member_id, "") if name.role == "broker" else ""
        processes[actor] = _describe_process(name, report, is_standby, drain)

    def order(actor: str) -> tuple[int, int, int, int]:
        process = processes[actor]
        return process.broker_id, process.coordinator_id, _ROLE_ORDER.index(process.role), process.slot

    return {actor: processes[actor] for actor in sorted(processes, key=order)}


def _describe_process(name: ActorName, report: ProcessReport, is_standby: bool, drain: str) -> ProcessStatus:
    is_coordinator = name.role == "coordinator"
    is_idle_standby = is_standby and report.state == "waiting"  # Waiting for a slot is its normal state.
    role = "standby" if is_standby else name.role
    slot = report.slot if report.slot >= 0 or is_standby else name.number
    return ProcessStatus(
        role=role,
        broker_id=-1 if is_coordinator else name.member_id,
        slot=slot,
        state="running" if is_idle_standby else report.state,
        problem="" if is_idle_standby else report.problem,
        endpoint=format_address(report.host, report.port) if report.port else "",
        pid=report.pid,
        node_id=report.node_id,
        data_dir=report.directory,
        log_file=report.log_file,
        started_ms=report.started_ms,
        coordinator_id=name.member_id if is_coordinator else -1,
        quorum_role=report.quorum_role,
        drain=drain,
        kafka_node_id=apis.node_id(name.member_id, slot) if role == "replica" else apis.NO_NODE,
    )
