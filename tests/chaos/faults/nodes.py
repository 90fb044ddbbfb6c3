"""Faults of whole nodes: the loss of a node with or without its disk, the loss of Ray, and a full disk."""

from __future__ import annotations

import errno
import os

import ray

import rayqueue
from tests.chaos.context import FaultContext
from tests.chaos.faults.outcome import FaultSkipped, Outcome
from tests.chaos.faults.processes import RECOVERY_TIMEOUT_S
from tests.chaos.ray_cluster import CLUSTER_NAME, Node
from tests.chaos.waiting import pause, wait_for

DOWNTIME_S = 3.0
# Ray reports a node as alive for some time after all of its processes have exited.
NODE_DEATH_TIMEOUT_S = 60.0
# The internal topics have tiny segments in these runs, so a new replica can need minutes to copy a busy partition.
REMOVAL_TIMEOUT_S = 300.0
DISK_FULL_S = 8.0
# Large writes fill the disk quickly, and small writes then take the remaining blocks.
FILL_CHUNK_BYTES = (1 << 20, 4096)


def lose_node(context: FaultContext) -> Outcome:
    """Kills all processes of a node, and restarts the node with its disk a few seconds later."""
    wait_for(context.all_voters_running, RECOVERY_TIMEOUT_S, "all voters to run before a node is lost")
    node = _choose_worker_node(context)
    broker_ids = _brokers_on(context, node)
    evidence = _kill_node(context, node, delete_disk=False)
    context.cluster.start_node(node)
    wait_for(
        lambda: broker_ids <= _running_brokers(context), RECOVERY_TIMEOUT_S, f"brokers {sorted(broker_ids)} to restart"
    )
    return Outcome(f"node {node.number} with brokers {sorted(broker_ids)}", evidence)


def lose_node_and_disk(context: FaultContext) -> Outcome:
    """Kills a node and deletes its disk. An empty node gets a new broker, and the lost brokers are removed."""
    # The lost disk must not hold the last copy of an acknowledged record or a vote that the majority needs.
    wait_for(context.all_in_sync, RECOVERY_TIMEOUT_S, "all replicas to be in sync before a disk is lost")
    wait_for(context.all_voters_running, RECOVERY_TIMEOUT_S, "all voters to run before a disk is lost")
    node = _choose_worker_node(context)
    broker_ids = _brokers_on(context, node)
    evidence = _kill_node(context, node, delete_disk=True)
    disk_state = "not empty" if any(node.home.glob("*")) else "empty"
    context.lost_brokers |= broker_ids
    context.cluster.start_node(node)
    cluster = rayqueue.connect(CLUSTER_NAME)
    new_broker_id = cluster.add_broker(node.node_id)
    for broker_id in broker_ids:
        cluster.remove_broker(broker_id, timeout_s=REMOVAL_TIMEOUT_S)
    return Outcome(
        f"node {node.number} with brokers {sorted(broker_ids)}",
        f"{evidence}; {node.home} was {disk_state}; the replicas moved to broker {new_broker_id}",
    )


def lose_ray(context: FaultContext) -> Outcome:
    """Kills all Ray nodes and the GCS, and then restarts Ray and rayqueue on the same directories."""
    old_servers = rayqueue.connect(CLUSTER_NAME).bootstrap_servers  # An earlier fault may have replaced a broker.
    pids = context.cluster.kill_ray()
    pause(DOWNTIME_S)
    context.cluster.start()
    context.workload.on_ray_restart()
    new_servers = context.cluster.bootstrap_servers
    if missing := set(old_servers.split(",")) - set(new_servers.split(",")):
        raise AssertionError(f"The clients use {', '.join(missing)}, but the cluster restarted at {new_servers}.")
    return Outcome("all Ray nodes", f"killed {len(pids)} processes; the cluster restarted on the same addresses")


def fill_disk(context: FaultContext) -> Outcome:
    """Fills the disk of a node, and frees the space again after `DISK_FULL_S`."""
    node = next((node for node in context.cluster.nodes if os.path.ismount(node.home)), None)
    if node is None:
        raise FaultSkipped("no node has its own file system, which requires --disk and root")
    filler = node.home / "filler"
    try:
        with filler.open("wb", buffering=0) as file:
            written_bytes = write_until_full(file.fileno())
        pause(DISK_FULL_S)
        free_blocks = os.statvfs(node.home).f_bavail
        logged_errors = node.count_in_logs("No space left")
    finally:
        filler.unlink(missing_ok=True)
    return Outcome(
        f"the disk of node {node.number}",
        f"wrote {written_bytes} bytes; {free_blocks} blocks were free after {DISK_FULL_S:g} s; "
        f"the node logged the full disk {logged_errors} times",
    )


def write_until_full(descriptor: int) -> int:
    """Writes zeros until the disk is full. Returns the number of bytes written."""
    written_bytes = 0
    for size in FILL_CHUNK_BYTES:
        chunk = bytes(size)
        try:
            while True:
                written_bytes += os.write(descriptor, chunk)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
    return written_bytes


def _choose_worker_node(context: FaultContext) -> Node:
    """Chooses a node other than the head, because the loss of the head ends the whole Ray cluster."""
    return context.random.choice(context.cluster.nodes[1:])


def _brokers_on(context: FaultContext, node: Node) -> set[int]:
    return {process.broker_id for process in context.processes("broker") if process.node_id == node.node_id}


def _running_brokers(context: FaultContext) -> set[int]:
    """Returns the ids of the brokers whose own process and replica actor are both running."""
    running = [process for process in context.cluster.processes() if process.state == "running"]
    with_broker = {process.broker_id for process in running if process.role == "broker"}
    with_replica_actor = {process.broker_id for process in running if process.role == "replica"}
    return with_broker & with_replica_actor


def _kill_node(context: FaultContext, node: Node, delete_disk: bool) -> str:
    """Kills a node and waits until Ray reports it as dead. Returns the evidence."""
    node_id = node.node_id
    pids = context.cluster.kill_node(node, delete_disk)
    pause(DOWNTIME_S)

    def is_dead() -> bool:
        return any(entry["NodeID"] == node_id and not entry["Alive"] for entry in ray.nodes())

    wait_for(is_dead, NODE_DEATH_TIMEOUT_S, "Ray to report the node as dead")
    return f"killed {len(pids)} processes; Ray reports node {node_id[:8]} as dead"
