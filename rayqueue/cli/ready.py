"""The `rayqueue ready` command."""

from __future__ import annotations

import socket
import threading
from concurrent.futures import Future, wait

import click

from rayqueue.cli import output
from rayqueue.cli.options import PROBE_TIMEOUT_S, ConnectionOptions, DurationType, connection_options, json_option
from rayqueue.common.network.addresses import parse_addresses
from rayqueue.errors import BrokerNotAvailable, ClusterNotRunning, RayQueueError


@click.command()
@click.option(
    "--timeout",
    type=DurationType(0.1),
    default=10,
    show_default=True,
    help="Maximum time to wait for a response. Without one, the cluster is not ready.",
)
@json_option
@connection_options
def ready(timeout: float, as_json: bool, connection: ConnectionOptions) -> None:
    """Check whether the next broker may be stopped.

    The exit status is 0 if all brokers and coordinators are running and in sync. It is also 0 if no broker is running
    at all, so that a readiness probe does not block a start. Otherwise it is 1, and the command prints the reasons.
    Problems of stages, queues and groups do not count.

    In a probe, pass the addresses of all brokers. The command then does not need Ray.

    Examples:

    \b
        rayqueue ready
        rayqueue ready -b node-0:9092,node-1:9092,node-2:9092
    """
    is_running = True
    try:
        obstacles = _obstacles_within(connection, timeout)
    except ClusterNotRunning:
        is_running = False
        obstacles = []
    except RayQueueError as error:
        obstacles = [str(error)]
    if as_json:
        output.write_json({"ready": not obstacles, "obstacles": obstacles})
    elif obstacles:
        output.write("\n  - ".join(["Not ready. Do not stop a broker now:", *obstacles]))
    elif is_running:
        output.write("Ready. You can stop one broker.")
    else:
        output.write("Ready. No broker is running.")
    if obstacles:
        raise click.exceptions.Exit(1)


def _obstacles_within(connection: ConnectionOptions, timeout_s: float) -> list[str]:
    """Query the cluster on another thread, because the timeouts of a client do not cover lookups in DNS and in Ray."""
    outcome: Future[list[str]] = Future()

    def query() -> None:
        try:
            outcome.set_result(_obstacles(connection, timeout_s))
        except Exception as error:
            outcome.set_exception(error)

    threading.Thread(target=query, name="rayqueue-ready", daemon=True).start()
    if not wait([outcome], min(timeout_s, threading.TIMEOUT_MAX)).done:
        return [f"the cluster did not respond within {timeout_s:g} s"]
    return outcome.result()


def _obstacles(connection: ConnectionOptions, timeout_s: float) -> list[str]:
    if not connection.through_ray and all(map(_has_no_listener, parse_addresses(connection.bootstrap_servers))):
        raise ClusterNotRunning(f"No broker listens at {connection.bootstrap_servers}.")
    if connection.through_ray:
        _attach_to_ray(connection.cluster)
    return connection.describe_servers(timeout_s).obstacles


def _attach_to_ray(name: str) -> None:
    """Connect to Ray. If that fails, brokers may still be running, so the error must not be `ClusterNotRunning`."""
    from rayqueue.common.ray import lookup, ray_session

    lookup.select_instance(name)
    try:
        ray_session.attach()
    except ClusterNotRunning as error:
        raise BrokerNotAvailable(str(error)) from error


def _has_no_listener(address: tuple[str, int]) -> bool:
    """Return whether a name is unknown or all its hosts refuse. A host that is unreachable may still run a broker."""
    try:
        socket.create_connection(address, PROBE_TIMEOUT_S, all_errors=True).close()
    except socket.gaierror as error:
        return error.errno == socket.EAI_NONAME  # An outage of DNS proves nothing.
    except ExceptionGroup as failures:
        return all(isinstance(error, ConnectionRefusedError) for error in failures.exceptions)
    return False
