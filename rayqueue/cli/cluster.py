"""The `rayqueue start`, `token`, `status`, `restart`, `upgrade` and `shutdown` commands."""

from __future__ import annotations

import logging
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import TYPE_CHECKING

import click

from rayqueue.cli import output
from rayqueue.cli.offsets import parse_datetime
from rayqueue.cli.options import (
    ConnectionOptions,
    DurationType,
    config_option,
    connection_options,
    json_option,
    name_option,
    parse_setting,
    parsed_by,
    unique,
)
from rayqueue.common.config.broker import default_data_dir
from rayqueue.common.util.commands import advised, command_line, name_argument, quote
from rayqueue.errors import BrokerNotAvailable, ClusterNotRunning, RayQueueError, RequestTimeout

if TYPE_CHECKING:
    from rayqueue.cluster import Cluster
    from rayqueue.server.cluster.options import ClusterOverview
    from rayqueue.server.controller.settings import RestoreMode

KAFKA_PORT = 9092
OVERVIEW_TIMEOUT_S = 5.0
CONSOLE_TIMEOUT_S = 20.0


def exit_on_signal(number: signal.Signals) -> None:
    """Make a signal raise `SystemExit`, so that a command cleans up as it does after Ctrl-C."""
    signal.signal(number, lambda *_: sys.exit(128 + number))


class _ProgressFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return ("Warning: " if record.levelno >= logging.WARNING else "") + record.getMessage()


@contextmanager
def show_progress() -> Iterator[None]:
    """Print the steps that the deployment code logs, unless RAYQUEUE_LOG already enables logging."""
    output.reserve_stdout()
    if os.environ.get("RAYQUEUE_LOG"):
        yield
        return
    logger = logging.getLogger("rayqueue.cluster")
    handler = logging.StreamHandler(sys.stderr)
    level = logger.level
    handler.setFormatter(_ProgressFormatter())
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)


@click.command()
@name_option
@click.option(
    "--brokers",
    type=click.IntRange(min=1),
    metavar="N",
    help="Number of brokers, spread over the Ray nodes. Default: one on every stable node, which is a node that is "
    "neither a spot instance nor a GPU node. Nodes that join later get none.",
)
@click.option(
    "--node-selector",
    multiple=True,
    metavar="LABEL=VALUE",
    callback=lambda context, parameter, values: unique(map(parse_setting, values)),
    help="Run the brokers on the Ray nodes with this label. Without --brokers, every matching node gets one, including "
    "nodes that join later. The value can also be '!value' or 'in(a,b)'. Can be repeated.",
)
@click.option(
    "--min-nodes",
    type=click.IntRange(min=1),
    metavar="N",
    help="Wait without a time limit for Ray and for N nodes that can run brokers. An existing cluster waits only 20 "
    "more seconds once it has half of them and a majority of its coordinators. Default: do not wait.",
)
@click.option(
    "--data-dir",
    envvar="RAYQUEUE_DATA_DIR",
    type=click.Path(file_okay=False),
    metavar="PATH",
    help="Directory on each node in which to store the data. Default: $RAYQUEUE_DATA_DIR, or else ~/.rayqueue/CLUSTER.",
)
@config_option("Set a broker setting, or the default of a topic setting.")
@click.option(
    "--restore",
    type=click.Choice(["force", "previous", "copy", "salvage"]),
    help="How a start on empty disks uses the backup in backup.uri. 'force' continues a lost cluster, without the "
    "writes after its last backup. 'previous' does that with the backup before the newest. 'copy' creates a separate "
    "cluster that never changes the backup. 'salvage' creates a copy without the damaged topics. Default: continue "
    "only a cluster that has shut down cleanly.",
)
@click.option(
    "--restore-at",
    metavar="TIME",
    callback=parsed_by(parse_datetime),
    help="Make a copy show the newest instant up to a time such as @-1d or 2026-01-31T12:00Z. 'rayqueue backup "
    "describe' lists the instants. Default: the newest one.",
)
@click.option("--block", is_flag=True, help="Stay in the foreground, and shut the cluster down on Ctrl-C or SIGTERM.")
@json_option
def start(
    cluster: str,
    brokers: int | None,
    node_selector: dict[str, str],
    min_nodes: int | None,
    data_dir: str | None,
    config: dict[str, str],
    restore: RestoreMode | None,
    restore_at: datetime | None,
    block: bool,
    as_json: bool,
) -> None:
    """Start a cluster and print its address.

    The command uses the Ray cluster at $RAY_ADDRESS or the one on this machine. If there is none, it starts Ray
    locally. If the data directory contains a cluster, it restarts with its topics, records and settings. If the cluster
    is already running, only its missing processes are started. On an existing cluster, -c changes the settings that it
    names. Use 'rayqueue config' to shorten retention or to remove a protection.

    With --min-nodes, the command waits for Ray instead of starting it, so you can run it at every boot of the head. It
    never creates a new cluster while a node has a sign of an existing one.

    The first broker of a new cluster listens on port 9092 if that port is free. Kafka clients can use the same address
    as rayqueue's own clients. The web console listens on port 8092 if that port is free.

    If your clients need the cluster's token, the command prints it only to a terminal, or with --json.

    Examples:

    \b
        rayqueue start
        rayqueue start --brokers 3 --data-dir ./data
        rayqueue start --node-selector rayqueue=broker --min-nodes 3
        rayqueue start -c retention.ms=1d -c auto.create.topics.enable=true
    """
    output.info(f"Starting cluster {cluster}...")
    with show_progress():
        from rayqueue import cluster as api

        # Also with --block, Ray must run as its own process. Otherwise `ray.init()` in other programs does not find it.
        running = api.start(
            cluster,
            brokers,
            data_dir,
            config,
            node_selector=node_selector or None,
            min_nodes=min_nodes,
            restore=restore,
            restore_at=restore_at,
            stay=True,
            preferred_port=KAFKA_PORT,
        )
    if not block or running.owner_pid is not None:  # Ctrl-C must not end the cluster of another program.
        _print_started(running, as_json)
        return
    try:
        exit_on_signal(signal.SIGTERM)  # Ray has installed its own handler.
        if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # `nohup` ignores it.
            exit_on_signal(signal.SIGHUP)
        _print_started(running, as_json)
        output.info("Press Ctrl-C to shut down.")
        while True:
            signal.pause()
    finally:
        _shut_down(cluster, api.UPLOAD_TIMEOUT_S, lambda _, message: output.info(message))


def _print_started(cluster: Cluster, as_json: bool) -> None:
    from rayqueue.actors.deployment.lifecycle import wait_for_console
    from rayqueue.common.ray import ray_session

    try:
        with ray_session.attached():
            console_url = wait_for_console(cluster.name, CONSOLE_TIMEOUT_S)
    except RayQueueError as error:  # The cluster works without its console.
        console_url = None
        output.info(f"Warning: {error}")
    if as_json:
        fields = ("name", "cluster_id", "bootstrap_servers", "internal_bootstrap_servers", "data_dir")
        login = {"token": cluster.token if cluster.needs_token else None}
        urls = {"schema_registry_url": cluster.schema_registry_url, "console_url": console_url}
        output.write_json({field: getattr(cluster, field) for field in fields} | login | urls)
        return
    output.write(f"Cluster {cluster.name} is running.")
    output.write(f"  Bootstrap servers  {cluster.bootstrap_servers}")
    if cluster.internal_bootstrap_servers != cluster.bootstrap_servers:
        output.write(f"  Internal servers   {cluster.internal_bootstrap_servers}")
    output.write(f"  Schema registry    {cluster.schema_registry_url}")
    if console_url:
        output.write(f"  Console            {console_url}")
    output.write(f"  Data directory     {cluster.data_dir}")
    output.write("Kafka clients can connect with the same bootstrap servers.")
    if not cluster.needs_token:
        output.write(f"Other Unix users need the token, which {advised('token')} prints.")
        return
    output.write("They need SASL/PLAIN, with any user name and the cluster's token as the password.")
    output.write("rayqueue's clients in the Ray cluster connect automatically. For those outside it, set:")
    output.write(f"  export RAYQUEUE_BOOTSTRAP={quote(cluster.bootstrap_servers)}")
    if output.stdout().isatty():  # Any other output can be a log that other users read, such as that of a Ray job.
        output.write(f"  export RAYQUEUE_TOKEN={quote(cluster.token)}")
    else:
        output.write(f"Also set RAYQUEUE_TOKEN to the value that {advised('token')} prints on a node of the cluster.")


@click.command()
@name_option
def token(cluster: str) -> None:
    """Print the token that makes a client the superuser.

    The command gets the token through Ray. Do not run it as a Ray job, whose log other users can read.
    """
    output.reserve_stdout()
    from rayqueue import cluster as api

    output.write(api.connect(cluster).token)


@click.command()
@click.option(
    "-v",
    "--verbose",
    is_flag=True,
    help="Also show every partition, process, port and log file, the internal topics, the ledgers of sources and the "
    "groups of stages.",
)
@json_option
@connection_options
def status(verbose: bool, as_json: bool, connection: ConnectionOptions) -> None:
    """Show the cluster's problems, stages, topics and groups.

    The exit status is 1 if the cluster has a problem. The JSON always has all details. The standbys and the console are
    listed only when the cluster is found through Ray, not with --bootstrap-servers.

    Examples:

    \b
        rayqueue status
        rayqueue status --verbose
        rayqueue status --json | jq .problems
    """
    result = connection.status()
    if as_json:
        output.write_json(result.to_dict())
    else:
        output.write(result.format(verbose))
    if not result.healthy:
        raise click.exceptions.Exit(1)


@click.command()
@name_option
@click.option(
    "--broker",
    "brokers",
    type=click.IntRange(min=0),
    multiple=True,
    metavar="ID",
    help="Restart only this broker. Can be repeated. Default: all brokers, followed by the coordinators.",
)
@click.option(
    "--timeout",
    type=DurationType(1),
    default=600,
    show_default=True,
    help="Maximum time to wait for each restarted broker to be in sync.",
)
@json_option
def restart(cluster: str, brokers: tuple[int, ...], timeout: float, as_json: bool) -> None:
    """Restart the brokers one at a time.

    Each broker transfers the leadership of its partitions, restarts, and catches up before the next broker restarts.
    Replicated topics stay available. To change the release, use 'rayqueue upgrade' instead.

    Examples:

    \b
        rayqueue restart
        rayqueue restart --broker 2
    """
    with show_progress():
        from rayqueue import cluster as api

        restarted = api.restart(cluster, list(brokers) or None, timeout)
    output.write_result(
        as_json,
        {"name": cluster, "restarted": restarted},
        f"Restarted {output.count_text(len(restarted), 'broker')}. All replicas are in sync.",
    )


@click.command()
@name_option
@click.option(
    "--finalize",
    is_flag=True,
    help="Raise the feature level to that of this release instead of recreating processes. Afterwards, the cluster "
    "cannot go back to a release without that level.",
)
@click.option(
    "--timeout",
    type=DurationType(1),
    default=600,
    show_default=True,
    help="Maximum time to wait for each recreated process to start and then to be in sync.",
)
@json_option
def upgrade(cluster: str, finalize: bool, timeout: float, as_json: bool) -> None:
    """Recreate the processes one at a time with this release.

    Install the release on the nodes first, or run the command in a Ray job that has it in its runtime_env. The
    coordinators come first. Then each broker transfers the leadership of its partitions, is recreated, and catches up
    before the next one stops. Replicated topics stay available.

    After Ctrl-C or a failure, run the command again to continue. If all processes already run this release, all are
    recreated. Until you have run the command with --finalize, you can go back by running it with the previous release.

    Examples:

    \b
        rayqueue upgrade
        rayqueue upgrade --finalize
    """
    with show_progress():
        from rayqueue import cluster as api
        from rayqueue.actors.deployment import lifecycle
        from rayqueue.common.protocol.features import THIS_RELEASE
        from rayqueue.common.ray import lookup, ray_session

        with lookup.attached_to(cluster, ray_session.Needs.RAYQUEUE):
            if finalize:
                recreated = []
                level = api.finalize_upgrade(cluster)
            else:
                note = "The upgrade was interrupted. The cluster keeps running. Run the command again to continue."
                with output.on_interrupt(note):
                    recreated = api.upgrade(cluster, timeout)
                level = lifecycle.overview(cluster).controller.feature_level
    if as_json:
        release = THIS_RELEASE.version
        output.write_json({"name": cluster, "release": release, "feature_level": level, "recreated": recreated})
        return
    runs = "has" if finalize else f"runs rayqueue {THIS_RELEASE.version} and has"
    output.write(f"Cluster {cluster} {runs} feature level {level}.")
    if level < THIS_RELEASE.max_level:
        command = advised("upgrade", finalize=True, name=name_argument(cluster))
        output.write(
            f"To enable level {THIS_RELEASE.max_level}, run {command}. Until then, you can "
            "go back to the previous release."
        )


@click.command()
@name_option
@click.option(
    "--timeout",
    type=DurationType(),
    default=60,
    show_default=True,
    help="Maximum time to wait for the last uploads of tiered topics and the last backup. 0 skips them.",
)
@json_option
def shutdown(cluster: str, timeout: float, as_json: bool) -> None:
    """Stop the cluster and keep its data.

    Tiered topics first upload their remaining records.
    A cluster with backup.uri then takes its last backup.
    If some records remain only on the disks, the cluster stops too, and the exit status is 1.

    The output includes the command that starts the cluster again. If 'rayqueue start' started Ray,
    Ray is stopped too.

    Examples:

    \b
        rayqueue shutdown
    """
    output.reserve_stdout()
    _shut_down(cluster, timeout, lambda fields, message: output.write_result(as_json, fields, message))


def _shut_down(name: str, timeout_s: float, show: Callable[[dict[str, object], str], None]) -> None:
    """Stop a cluster, and pass the result to `show`, both as JSON fields and as a message."""
    from rayqueue import cluster as api
    from rayqueue.actors.deployment import lifecycle
    from rayqueue.actors.deployment.final_uploads import Outcome
    from rayqueue.common.protocol.controller import TokenSource
    from rayqueue.common.ray import lookup, named_actors, ray_session

    named_actors.check_cluster_name(name)
    lookup.select_instance(name)
    overview = None
    outcome = Outcome()
    if ray_session.try_attach():
        try:
            overview = lifecycle.overview(name, OVERVIEW_TIMEOUT_S)
        except ClusterNotRunning:
            pass  # `shutdown` below still stops any remaining processes.
        except (BrokerNotAvailable, RequestTimeout) as error:
            output.info(f"Warning: failed to look up the cluster's data directory: {error}")
        exit_on_signal(signal.SIGTERM)  # Ray's own handler would leave the writes stopped for a minute.
        with show_progress():
            outcome = lifecycle.finish_uploads(name, timeout_s)
        try:
            if overview is None and (waiting := named_actors.find_waiting_start(name)):
                output.info(f"Warning: {waiting.process} is waiting to start the cluster. End it to prevent that.")
        except RequestTimeout:
            output.info("Warning: another process is waiting to start the cluster, and does not respond.")
    stopped = api.shutdown(name, timeout_s=0)

    options = None if overview is None else overview.options
    command = None if overview is None else _start_command(overview)
    if not stopped:
        message = f"Cluster {name} is not running."
    elif options is None:
        message = f"Stopped cluster {name}. To restore its data, run 'rayqueue start' with its data directory."
    else:
        message = f"Stopped cluster {name}. Its data is in {options.data_dir}. To start it again, run:\n  {command}"
        if options.settings.token is TokenSource.SUPPLIED:
            message += "\nAdd '-c token=TOKEN' with the token that you configured."
    data_dir = None if options is None else options.data_dir
    not_uploaded = [
        {"topic": upload.topic, "partition": upload.partition, "offsets": upload.offsets, "reason": upload.reason}
        for upload in outcome.missing
    ]
    result = {"name": name, "stopped": stopped, "data_dir": data_dir, "start_command": command}
    show({**result, "not_uploaded": not_uploaded}, message)
    outcome.check()


def _start_command(overview: ClusterOverview) -> str:
    """Return the command that starts a cluster again. Its settings are stored in the data directory."""
    options = overview.options
    data_dir = options.requested_data_dir or options.data_dir
    is_default_dir = data_dir == default_data_dir(options.name, {}) == default_data_dir(options.name, os.environ)
    return command_line(
        "rayqueue start", name=name_argument(options.name), data_dir=None if is_default_dir else data_dir
    )
