"""The `rayqueue broker` and `rayqueue quorum` commands."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

import click

from rayqueue.cli import output
from rayqueue.cli.cluster import show_progress
from rayqueue.cli.options import (
    ConnectionOptions,
    confirm,
    connection_options,
    json_option,
    name_option,
    throttle_option,
    yes_option,
)
from rayqueue.common.config.settings import size_text
from rayqueue.common.network.addresses import format_address
from rayqueue.common.util.commands import advised
from rayqueue.errors import RayQueueError

if TYPE_CHECKING:
    from rayqueue.cluster import QuorumRecovery

MAX_LISTED_PARTITIONS = 10
DISK_SPACE_TIMEOUT_S = 10.0


@click.group("broker")
def broker_commands() -> None:
    """List, add and remove brokers, and balance their load."""


@broker_commands.command("list")
@json_option
@connection_options
def list_brokers(as_json: bool, connection: ConnectionOptions) -> None:
    """List the brokers with their nodes, their load and their free disk space.

    The free space is unknown for a broker that does not respond, and for a user who may not describe the cluster.

    Examples:

    \b
        rayqueue broker list
    """
    with connection.admin() as admin:
        brokers = admin.describe_cluster().brokers
    free_bytes = _disk_free_bytes(connection)
    if as_json:
        output.write_json([{**dataclasses.asdict(b), "disk_free_bytes": free_bytes.get(b.broker_id)} for b in brokers])
        return
    rows = []
    for broker in brokers:
        place = format_address(broker.host, broker.port), broker.node_id[:8], broker.zone or None
        free = size_text(free_bytes.get(broker.broker_id))
        rows.append((broker.broker_id, broker.state, *place, broker.leads, broker.replicas, free))
    figures = "LEADERS", "REPLICAS", "DISK-FREE"
    output.table(("ID", "STATE", "ADDRESS", "NODE", "ZONE", *figures), rows, figures)


def _disk_free_bytes(connection: ConnectionOptions) -> dict[int, int | None]:
    """Return the free space by broker id. Unlike the list of the brokers, it needs a permission."""
    try:
        return connection.describe_servers(DISK_SPACE_TIMEOUT_S).disk_free_bytes
    except RayQueueError as error:
        output.info(f"The free disk space is unknown. {error}")
        return {}


@broker_commands.command()
@click.option(
    "--node",
    metavar="NODE",
    help="IP address or ID of the Ray node for the broker. Default: the eligible node with the fewest brokers.",
)
@name_option
@json_option
def add(node: str | None, cluster: str, as_json: bool) -> None:
    """Start another broker.

    New partitions use the broker immediately. Run 'rayqueue broker rebalance' to move existing partitions to it.

    Examples:

    \b
        rayqueue broker add
        rayqueue broker add --node 10.0.0.7
    """
    with show_progress():
        from rayqueue import cluster as api

        broker_id = api.connect(cluster).add_broker(node)
    output.write_result(
        as_json,
        {"broker_id": broker_id},
        f"Added broker {broker_id}. To move existing partitions to it, run 'rayqueue broker rebalance'.",
    )


@broker_commands.command()
@click.argument("broker_id", metavar="ID", type=click.IntRange(min=0))
@throttle_option
@click.option("--cancel", is_flag=True, help="Stop a removal and keep the broker. Moves that have started complete.")
@yes_option
@name_option
@json_option
def remove(broker_id: int, throttle: int | None, cancel: bool, yes: bool, cluster: str, as_json: bool) -> None:
    """Move a broker's replicas and its coordinator's vote to other nodes, and stop it.

    Clients can produce and consume during the removal. The command also works for a broker whose node is lost.

    It changes nothing if a partition has more replicas than there would be brokers. After Ctrl-C, the removal
    continues.

    Examples:

    \b
        rayqueue broker remove 2
        rayqueue broker remove 2 --throttle 50MiB
        rayqueue broker remove 2 --cancel
    """
    if not (yes or cancel):
        confirm(f"Remove broker {broker_id} from the cluster?")
    note = f"The removal continues. To stop it, run {advised('broker remove', broker_id, cancel=True)}."
    with show_progress():
        from rayqueue import cluster as api

        running = api.connect(cluster)
        if cancel:
            running.cancel_broker_removal(broker_id)
        else:
            with output.on_interrupt(note):
                running.remove_broker(broker_id, throttle)
    output.write_result(
        as_json,
        {"broker_id": broker_id, "removed": not cancel},
        f"Broker {broker_id} stays in the cluster." if cancel else f"Removed broker {broker_id}.",
    )


@broker_commands.command()
@throttle_option
@name_option
@json_option
def rebalance(throttle: int | None, cluster: str, as_json: bool) -> None:
    """Spread the replicas and the leaders evenly over the brokers.

    Clients can produce and consume while the partitions move.

    Examples:

    \b
        rayqueue broker rebalance
        rayqueue broker rebalance --throttle 50MiB
    """
    with show_progress():
        from rayqueue import cluster as api

        running = api.connect(cluster)
        with output.on_interrupt("The moves that have started continue. 'rayqueue topic reassignments' lists them."):
            changed = running.rebalance(throttle)
    output.write_result(
        as_json,
        {"reassigned": changed},
        f"Reassigned {output.count_text(changed, 'partition')}. The cluster is balanced.",
    )


@click.group("quorum")
def quorum_commands() -> None:
    """Repair the quorum of coordinators that stores the cluster's metadata."""


@quorum_commands.command()
@click.option(
    "--data-dir",
    envvar="RAYQUEUE_DATA_DIR",
    type=click.Path(file_okay=False),
    metavar="PATH",
    help="Data directory of the cluster, if it has been shut down. Default: as for 'rayqueue start'.",
)
@yes_option
@name_option
def recover(data_dir: str | None, yes: bool, cluster: str) -> None:
    """Bring a cluster back after a majority of its coordinators is lost permanently.

    The surviving coordinator with the most recent metadata becomes the only voter, and all processes restart. The
    command first shows what may be lost and asks for confirmation. If the lost nodes can return with their disks, start
    them instead.

    The previous metadata log is kept in the survivor's directory, as metadata.before-recovery-EPOCH.

    Examples:

    \b
        rayqueue quorum recover
    """

    def ask(recovery: QuorumRecovery) -> bool:
        output.write(_describe_recovery(recovery))
        if not yes:
            confirm("Recover the quorum?")
        return True

    with show_progress():
        from rayqueue import cluster as api

        running = api.recover_quorum(cluster, data_dir, confirm=ask)
    if running is None:
        output.write("Recovered the quorum. Run 'rayqueue start' with the same data directory, and without --brokers.")
    else:
        output.write(f"Recovered the quorum. Cluster {cluster} is running. Run 'rayqueue status' to check it.")


def _describe_recovery(recovery: QuorumRecovery) -> str:
    lines = [
        f"Coordinator {recovery.coordinator_id} will become the only voter, and all processes will restart.",
        f"Lost coordinators: {_listed(recovery.lost_coordinators)}",
        f"Lost brokers: {_listed(recovery.lost_brokers)}",
        "",
        "What may be lost:",
        "  - The last metadata changes before the failure. A new topic can be missing, and a deleted one can return.",
        "    A partition that was being moved can lose its records.",
        "  - Acknowledged records and committed offsets that were stored only on the lost brokers.",
    ]
    if recovery.offline_partitions:
        lines += [
            "",
            "These partitions have no surviving in-sync replica and will stay offline:",
            f"  {_listed(recovery.offline_partitions)}",
        ]
    if recovery.degraded_topics:
        lines += [
            "",
            "These topics will acknowledge writes with fewer than min.insync.replicas copies until they have healed:",
            f"  {_listed(recovery.degraded_topics)}",
        ]
    return "\n".join([*lines, "", "Continue only if the lost coordinators will never run again."])


def _listed(items: list[int] | list[str]) -> str:
    omitted = len(items) - MAX_LISTED_PARTITIONS
    text = ", ".join(map(str, items[:MAX_LISTED_PARTITIONS])) or "none"
    return f"{text} and {omitted} more" if omitted > 0 else text
