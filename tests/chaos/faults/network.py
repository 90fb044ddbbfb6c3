"""Faults that cut the links between chosen processes for some time. `proxy` describes how a cut link behaves."""

from __future__ import annotations

from collections.abc import Iterable

from rayqueue.common.health.status import ProcessStatus
from tests.chaos.context import FaultContext
from tests.chaos.faults.evidence import wait_for_new_leaders
from tests.chaos.faults.outcome import FaultSkipped, Outcome, TargetUnavailable
from tests.chaos.faults.signals import kill
from tests.chaos.proxy import Cut, Proxy
from tests.chaos.waiting import pause

# This exceeds the run's `replica.lag.time.max.ms`, the session timeouts and the election timeout of the coordinators.
LONG_CUT_S = 6.0
# This is shorter than `replica.lag.time.max.ms`, so the followers are still in the ISR when their leader is killed.
SHORT_CUT_S = 1.0


def cut_leader_from_followers(context: FaultContext) -> Outcome:
    """Cuts the links between a leader and its followers. Both sides can still reach all other processes."""
    partition, leader = context.choose_leader()
    leader_actors = context.replica_actors({leader})
    follower_actors = context.replica_actors(context.followers(partition))
    evidence = _cut_and_heal(context, _between(leader_actors, follower_actors), partition)
    return Outcome(f"replica {leader} and its followers", evidence)


def cut_broker_from_coordinator(context: FaultContext) -> Outcome:
    """Cuts a leader and its broker off from the coordinators on other nodes, or from the local one if it is alone."""
    partition, leader = context.choose_leader()
    processes = context.processes()
    isolated = [process for process in processes if process.broker_id == leader]
    node_ids = {process.node_id for process in isolated}
    coordinators = [process for process in processes if process.role == "coordinator"]
    remote_coordinators = [process for process in coordinators if process.node_id not in node_ids]
    evidence = _cut_and_heal(context, _between(isolated, remote_coordinators or coordinators), partition)
    return Outcome(f"broker {leader} and the coordinators", evidence)


def cut_clients_from_leader(context: FaultContext) -> Outcome:
    """Cuts all clients off from a leader, which the metadata continues to list as the leader."""
    partition, leader = context.choose_leader()
    ports = _ports(context.replica_actors({leader}))
    client_pids = set(_client_pids(context))
    evidence = _cut_and_heal(context, lambda pid, port: pid in client_pids and port in ports, partition)
    return Outcome(f"the clients and replica {leader}", evidence)


def cut_node_off(context: FaultContext) -> Outcome:
    """Cuts a leader's broker and the processes that belong to it off from all other processes."""
    partition, leader = context.choose_leader()
    isolated = context.broker_processes(leader)
    pids = {process.pid for process in isolated}
    ports = _ports(isolated)

    def has_one_isolated_end(pid: int, port: int) -> bool:
        return (pid in pids) != (port in ports)

    return Outcome(f"broker {leader} and all other processes", _cut_and_heal(context, has_one_isolated_end, partition))


def cut_and_kill_leader(context: FaultContext) -> Outcome:
    """Cuts a leader off from its followers briefly, and then kills it.

    The records that the leader appends during the cut are lost, so it must not have acknowledged them.
    """
    partition, leader = context.choose_leader()
    before = context.leaders()
    leader_actors = context.replica_actors({leader})
    follower_actors = context.replica_actors(context.followers(partition))
    pids = [process.pid for process in [*leader_actors, *follower_actors]]
    with _proxy(context).cut(_between(leader_actors, follower_actors), pids) as count_connections:
        pause(SHORT_CUT_S)
        connections = count_connections()
        if not connections:  # The leader was elected only a moment ago.
            raise TargetUnavailable(f"no follower is connected to replica {leader} yet")
        killed = kill([process.pid for process in leader_actors])
        changes = wait_for_new_leaders(context, before, leader)
    return Outcome(f"replica {leader}", f"cut {connections} connections for {SHORT_CUT_S:g} s; {killed}; {changes}")


def _cut_and_heal(context: FaultContext, cut: Cut, partition: int) -> str:
    """Applies a cut for `LONG_CUT_S`. Returns the evidence, with the partition's state before and during the cut."""
    before = _describe_partition(context, partition)
    pids = [process.pid for process in context.processes()] + _client_pids(context)
    with _proxy(context).cut(cut, pids) as count_connections:
        connections = count_connections()
        if not connections:  # Another fault has just killed the target, or it was elected only a moment ago.
            raise TargetUnavailable("no connection crosses the cut yet")
        pause(LONG_CUT_S)
        during = _describe_partition(context, partition)
        connections = max(connections, count_connections())
    return f"cut {connections} connections for {LONG_CUT_S:g} s; partition {partition}: {before} -> {during}"


def _proxy(context: FaultContext) -> Proxy:
    if context.proxy is None:
        raise FaultSkipped("links cannot be cut in a run with --direct")
    return context.proxy


def _describe_partition(context: FaultContext, partition: int) -> str:
    description = context.describe_topic().partitions[partition]
    return f"broker {description.leader} epoch {description.leader_epoch} ISR {description.isr}"


def _between(left: list[ProcessStatus], right: list[ProcessStatus]) -> Cut:
    """Returns a cut that selects the connections that either group of processes opens to the other."""
    left_pids = {process.pid for process in left}
    right_pids = {process.pid for process in right}
    left_ports = _ports(left)
    right_ports = _ports(right)
    return lambda pid, port: (pid in left_pids and port in right_ports) or (pid in right_pids and port in left_ports)


def _ports(processes: Iterable[ProcessStatus]) -> set[int]:
    return {int(process.endpoint.rpartition(":")[2]) for process in processes if process.endpoint}


def _client_pids(context: FaultContext) -> list[int]:
    return [client.process.pid for client in context.workload.clients.values() if client.running]
