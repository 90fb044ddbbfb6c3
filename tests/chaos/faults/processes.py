"""Faults that kill processes with SIGKILL, or stop them with SIGSTOP and resume them later."""

from __future__ import annotations

from functools import partial

from rayqueue.common.health.status import ProcessStatus
from rayqueue.errors import RayQueueError
from tests.chaos.context import FaultContext
from tests.chaos.faults.evidence import (
    describe_leader_change,
    describe_process,
    describe_processes,
    join_evidence,
    wait_for_new_coordinator,
    wait_for_new_leaders,
)
from tests.chaos.faults.outcome import Outcome, TargetUnavailable
from tests.chaos.faults.signals import kill, stopped
from tests.chaos.group_member import SESSION_TIMEOUT_MS
from tests.chaos.processes import STOPPED, is_running, process_state
from tests.chaos.waiting import WaitTimeout, pause, wait_for

RECOVERY_TIMEOUT_S = 120.0
SHORT_STOP_S = 1.0
# This exceeds the session timeout of a server process and the election timeout of the coordinators.
LONG_STOP_S = 5.0
# The time for which the processes that a leader depends on are stopped before the leader is killed.
STOP_BEFORE_KILL_S = 0.4


def kill_leader(context: FaultContext) -> Outcome:
    """Kills the replica actor that leads a partition."""
    _, leader = context.choose_leader()
    before = context.leaders()
    targets = context.replica_actors({leader})
    killed = kill(_pids(targets))
    return Outcome(describe_processes(targets), join_evidence(killed, wait_for_new_leaders(context, before, leader)))


def kill_follower(context: FaultContext) -> Outcome:
    """Kills a replica actor that follows a partition."""
    target = context.choose_follower()
    return Outcome(describe_process(target), kill([target.pid]))


def kill_broker(context: FaultContext) -> Outcome:
    """Kills a broker's own process, but not its replica actors."""
    target = context.random.choice(context.processes("broker"))
    return Outcome(describe_process(target), kill([target.pid]))


def kill_coordinator(context: FaultContext) -> Outcome:
    """Kills the active coordinator."""
    target = context.active_coordinator()
    epoch = context.coordinator_epoch()
    killed = kill([target.pid])
    return Outcome(describe_process(target), join_evidence(killed, wait_for_new_coordinator(context, epoch)))


def kill_everything(context: FaultContext) -> Outcome:
    """Kills all processes of the cluster at the same time."""
    targets = context.processes()
    return Outcome(f"{len(targets)} processes", kill(_pids(targets)))


def kill_leader_of_stopped_followers(context: FaultContext) -> Outcome:
    """Stops the followers of a partition briefly, and kills their leader before they resume.

    The followers then find batches from the dead leader in their sockets.
    """
    partition, leader = context.choose_leader()
    return _kill_leader_while_stopped(context, leader, context.replica_actors(context.followers(partition)))


def kill_leader_of_stopped_group_coordinators(context: FaultContext) -> Outcome:
    """Stops all group coordinators briefly, and kills the leader of a partition before they resume.

    The leader cannot store the state of its share groups during that time, so it must not confirm any acknowledgement.
    """
    _, leader = context.choose_leader()
    return _kill_leader_while_stopped(context, leader, context.processes("groups"))


def kill_group_coordinator(context: FaultContext) -> Outcome:
    """Kills the coordinator of one of the groups."""
    group = context.random.choice(context.workload.groups)
    target = _group_coordinator(context, group)
    killed = kill([target.pid])
    evidence = join_evidence(killed, _wait_for_new_group_coordinator(context, group, target))
    return Outcome(describe_process(target), evidence)


def kill_client(context: FaultContext) -> Outcome:
    """Kills a client, and starts a replacement under a new name."""
    return _replace_client(context, context.random.choice(context.workload.roles))


def kill_member(context: FaultContext) -> Outcome:
    """Kills a member of a group, and starts a replacement under a new name."""
    return _replace_client(context, context.random.choice(list(context.workload.members)))


def rolling_restart(context: FaultContext) -> Outcome:
    """Kills every process in turn. After each one, waits for its replacement and for all replicas to be in the ISR."""
    restarts = []
    for target in context.processes():
        kill([target.pid])
        replacement = wait_for(partial(_replacement, context, target), RECOVERY_TIMEOUT_S, f"a new {target.role}")
        wait_for(context.all_in_sync, RECOVERY_TIMEOUT_S, "all replicas to be in sync")
        restarts.append(f"{describe_process(target)} -> pid {replacement.pid}")
    return Outcome(f"{len(restarts)} processes", ", ".join(restarts))


def stop_leader_briefly(context: FaultContext) -> Outcome:
    """Stops the replica actor that leads a partition for `SHORT_STOP_S`."""
    _, leader = context.choose_leader()
    targets = context.replica_actors({leader})
    return Outcome(describe_processes(targets), _stop_for(context, targets, SHORT_STOP_S))


def stop_leader(context: FaultContext) -> Outcome:
    """Stops the replica actor that leads a partition for longer than its session. Its broker keeps running."""
    _, leader = context.choose_leader()
    targets = context.replica_actors({leader})
    return Outcome(describe_processes(targets), _stop_for(context, targets, LONG_STOP_S))


def stop_follower(context: FaultContext) -> Outcome:
    """Stops a replica actor that follows a partition for longer than its session."""
    target = context.choose_follower()
    return Outcome(describe_process(target), _stop_for(context, [target], LONG_STOP_S))


def stop_broker_and_replicas(context: FaultContext) -> Outcome:
    """Stops a partition's leader together with its broker, as if their machine had frozen."""
    _, leader = context.choose_leader()
    targets = context.broker_processes(leader)
    return Outcome(describe_processes(targets), _stop_for(context, targets, LONG_STOP_S))


def stop_node(context: FaultContext) -> Outcome:
    """Stops all of rayqueue's processes on the active coordinator's node. Their connections stay open."""
    coordinator = context.active_coordinator()
    epoch = context.coordinator_epoch()
    targets = [process for process in context.processes() if process.node_id == coordinator.node_id]
    stop_evidence = _stop_for(context, targets, LONG_STOP_S)
    return Outcome(describe_processes(targets), join_evidence(stop_evidence, wait_for_new_coordinator(context, epoch)))


def stop_broker(context: FaultContext) -> Outcome:
    """Stops a broker's process until its supervisor kills it, and waits for the replacement."""
    target = context.random.choice(context.processes("broker"))
    with stopped([target.pid]) as stop_evidence:
        wait_for(lambda: process_state(target.pid) != STOPPED, RECOVERY_TIMEOUT_S, f"process {target.pid} to exit")
        pause(SHORT_STOP_S)  # A killed process leaves the stopped state before it exits.
        if is_running(target.pid):
            raise TargetUnavailable(f"a concurrent fault resumed {describe_process(target)}")
        wait_for(lambda: _replacement(context, target), RECOVERY_TIMEOUT_S, f"broker {target.broker_id} to restart")
    return Outcome(describe_process(target), f"{stop_evidence}; the process was killed and replaced")


def stop_coordinator(context: FaultContext) -> Outcome:
    """Stops the active coordinator for longer than the election timeout. It must step down when it resumes."""
    target = context.active_coordinator()
    epoch = context.coordinator_epoch()
    stop_evidence = _stop_for(context, [target], LONG_STOP_S)
    epoch_change = f"coordinator epoch {epoch} -> {context.coordinator_epoch()}"
    return Outcome(describe_process(target), join_evidence(stop_evidence, epoch_change))


def stop_group_coordinator(context: FaultContext) -> Outcome:
    """Stops the coordinator of one of the groups for longer than its session."""
    target = _group_coordinator(context, context.random.choice(context.workload.groups))
    return Outcome(describe_process(target), _stop_for(context, [target], LONG_STOP_S))


def stop_member(context: FaultContext) -> Outcome:
    """Stops a group member for longer than its session. It then loses its partitions or its locks."""
    role = context.random.choice(list(context.workload.members))
    client = context.workload.clients[role]
    duration_s = SESSION_TIMEOUT_MS / 1000 + SHORT_STOP_S
    with stopped([client.process.pid]) as stop_evidence:
        pause(duration_s)
    return Outcome(client.name, f"{stop_evidence} for {duration_s:g} s")


def _replace_client(context: FaultContext, role: str) -> Outcome:
    old, new = context.workload.restart(role)
    return Outcome(old.name, f"exited with status {old.process.returncode}; {new.name} replaced it")


def _pids(processes: list[ProcessStatus]) -> list[int]:
    return [process.pid for process in processes]


def _kill_leader_while_stopped(context: FaultContext, leader: int, others: list[ProcessStatus]) -> Outcome:
    """Stops `others`, kills the replica actors of the broker `leader`, and resumes `others`."""
    before = context.leaders()
    targets = context.replica_actors({leader})
    with stopped(_pids(others)) as stop_evidence:
        pause(STOP_BEFORE_KILL_S)
        killed = kill(_pids(targets))
    changes = wait_for_new_leaders(context, before, leader)
    return Outcome(describe_processes(targets), join_evidence(f"{stop_evidence} ({others[0].role})", killed, changes))


def _stop_for(context: FaultContext, targets: list[ProcessStatus], duration_s: float) -> str:
    """Stops the processes and resumes them after `duration_s`. Returns the evidence, including any leader changes."""
    before = context.leaders()
    with stopped(_pids(targets)) as stop_evidence:
        pause(duration_s)
    after = context.leaders()
    broker_ids = {process.broker_id for process in targets if process.role == "replica"}
    changes = [
        describe_leader_change(partition, leader, after[partition])
        for partition, leader in before.items()
        if leader.broker_id in broker_ids and after[partition].epoch > leader.epoch
    ]
    if broker_ids and not changes:
        changes = ["no leader changed"]
    return join_evidence(f"{stop_evidence} for {duration_s:g} s", *changes)


def _replacement(context: FaultContext, old: ProcessStatus) -> ProcessStatus | None:
    """Returns the running process that has replaced `old`, or None if there is none yet."""
    for process in context.processes(old.role):
        same_position = process.broker_id == old.broker_id and process.slot == old.slot
        if same_position and process.pid != old.pid and process.state == "running":
            return process
    return None


def _group_coordinator(context: FaultContext, group: str) -> ProcessStatus:
    """Returns the process that coordinates a group.

    Raises:
        TargetUnavailable: The coordinator does not respond.
    """
    try:
        broker_id = context.group_coordinator_id(group)
    except RayQueueError as error:
        raise TargetUnavailable(f"group {group} has no coordinator: {error}") from error
    for process in context.cluster.processes("groups"):
        if process.broker_id == broker_id:
            return process
    raise TargetUnavailable(f"the group coordinator of broker {broker_id} does not respond")


def _wait_for_new_group_coordinator(context: FaultContext, group: str, old: ProcessStatus) -> str:
    """Waits until another process coordinates the group. Returns a description, or "" after a timeout."""

    def new_coordinator() -> ProcessStatus | None:
        try:
            coordinator = _group_coordinator(context, group)
        except TargetUnavailable:
            return None
        return coordinator if coordinator.pid != old.pid else None

    try:
        coordinator = wait_for(new_coordinator, RECOVERY_TIMEOUT_S, "another group coordinator")
    except WaitTimeout:
        return ""
    return f"{describe_process(coordinator)} coordinates group {group}"
