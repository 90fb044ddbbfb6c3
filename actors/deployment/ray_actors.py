"""The Ray actor classes, and the functions that start, call and stop them.

Every actor is detached, reserves no CPU, and is pinned to the node that has its data. Ray restarts its process
indefinitely. If the node is lost, the placer starts the actor again wherever its directory reappears.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import ray
import ray.exceptions
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from rayqueue.actors.deployment import restarts
from rayqueue.actors.deployment.node_tasks import runtime_env
from rayqueue.actors.deployment.nodes import NodeReport
from rayqueue.actors.runtime.process import setting_up_process
from rayqueue.client.network import local_brokers
from rayqueue.common.metadata.voter import Voter
from rayqueue.common.protocol.api import RELEASES_WITHOUT_HANDSHAKE
from rayqueue.common.protocol.features import THIS_RELEASE, Release, outdated_client_error
from rayqueue.common.protocol.health import ProcessReport
from rayqueue.common.protocol.tiering import MissingUpload
from rayqueue.common.ray import private
from rayqueue.common.ray.named_actors import (
    CALL_TIMEOUT_S,
    NAMESPACE,
    ActorName,
    actor_names,
    find,
    find_each,
    invoke,
    kill,
    open_response,
    overview,
    result,
)
from rayqueue.common.ray.plain_data import arguments_from_plain, from_plain, result_from_plain, to_plain
from rayqueue.common.util.error_text import first_line
from rayqueue.errors import BrokerNotAvailable, ConfigError, RayQueueError, RequestTimeout, UnsupportedVersion
from rayqueue.server.cluster.options import (
    ActorOptions,
    Address,
    BrokerOptions,
    ClusterOverview,
    CoordinatorOptions,
    PlacementReport,
    broker_name,
    console_name,
    coordinator_name,
    group_coordinator_name,
    node_monitor_name,
    replica_name,
)
from rayqueue.server.controller.drains import RemoveBroker
from rayqueue.server.controller.features import RaiseFeatureLevel
from rayqueue.server.controller.settings import StartSettings
from rayqueue.server.storage.data_files import (
    COORDINATORS_FILE,
    IDENTITY_FILE,
    BrokerIdentity,
    KnownCoordinators,
    read_json,
)

log = logging.getLogger(__name__)

REPORT_TIMEOUT_S = 3.0
JOIN_TIMEOUT_S = 1.0
CLUSTER_POLL_INTERVAL_S = 0.05
LOCK_POLL_INTERVAL_S = 0.5
STOP_TIMEOUT_S = 15.0
APPLY_SETTINGS_TIMEOUT_S = 60.0
# `report` must be answered while a slow call such as `stop` is in progress.
MAX_CONCURRENCY = 8

# Ray runs workers at nice 15 by default, and an unprivileged process cannot undo that. A server would wait behind every
# task and miss its heartbeats. The variable is only set where it is needed, because it delays the start of a process.
NORMAL_PRIORITY = {"RAY_worker_niceness": "0"}


@contextlib.contextmanager
def _starting(options: ActorOptions) -> Iterator[None]:
    """Sets up the process of a server. The block imports the server's modules."""
    with setting_up_process(options.log_file, options.log_level):
        yield
    restarts.announce_restart()


class _RayActor:
    """The methods of a server that can be called through Ray. `_ray_class` turns a subclass into an actor class.

    The servers cannot be Ray actors themselves, because Ray would run a class with coroutine methods on its own event
    loop. Each subclass imports its server in the constructor, so that a process loads only the server that it runs.

    The caller may run a neighbouring release. A subclass therefore keeps its name, and a method keeps its name and its
    arguments. The annotations restore the values from plain data. Methods with one name have one type of result.
    """

    _server: Any

    def report(self) -> ProcessReport:
        return self._server.report()

    def read_restarts(self, member: str) -> None:
        restarts.read_restarts(member, self._server.set_restarts)

    def has_backup(self) -> bool:
        return self._server.config.backup_uri is not None

    def stop(self) -> None:
        self._server.stop()


class Coordinator(_RayActor):
    def __init__(self, options: CoordinatorOptions, nodes: list[NodeReport]) -> None:
        with _starting(options):
            from rayqueue.actors import coordinator
            from rayqueue.actors.deployment import ray_actors
            from rayqueue.actors.deployment.placer import RayPlacer

        self._server = coordinator.Coordinator(options, partial(RayPlacer, actors=ray_actors, nodes=nodes))

    def start_options(self) -> CoordinatorOptions:
        return dataclasses.replace(self._server.options, member_token="")

    def format(self) -> None:
        self._server.format()

    def join(self, cluster_id: str, addresses: dict[int, Address]) -> None:
        self._server.join(cluster_id, addresses)

    def introduce(self, addresses: dict[int, Address]) -> None:
        self._server.introduce(addresses)

    def overview(self) -> ClusterOverview | str:
        """Returns the overview, or the reason why there is none. Ray would log an exception from every standby."""
        try:
            return self._server.overview()
        except (BrokerNotAvailable, RequestTimeout) as error:
            return str(error)

    def apply_settings(self, request: StartSettings) -> None:
        self._server.call_coroutine(partial(self._server.checks.check_tls_files, request.changes))
        self.check_remote_storage(request.changes)
        self._server.call_coroutine(partial(self._server.submit, request), APPLY_SETTINGS_TIMEOUT_S)

    def check_remote_storage(self, changes: Mapping[str, str | None]) -> None:
        self._server.call_coroutine(
            partial(self._server.checks.check_remote_storage, changes), APPLY_SETTINGS_TIMEOUT_S
        )

    def raise_feature_level(self, level: int) -> None:
        self._server.call_coroutine(partial(self._server.submit, RaiseFeatureLevel(level)))

    def ensure_brokers(self, minimum: int | None) -> None:
        self._server.placer.ensure_brokers(minimum)

    def add_broker(self, node: str | None) -> int:
        return self._server.placer.add_broker(node)

    def remove_broker(self, request: RemoveBroker) -> None:
        self._server.placer.remove_broker(request)

    def delete(self, voter: Voter) -> bool:
        return self._server.delete(voter)

    def stop_placing(self) -> None:
        self._server.placer.stop()

    def placement(self) -> PlacementReport:
        return self._server.placer.report if self._server.active else PlacementReport()

    def prepare_shutdown(self) -> None:
        self._server.placer.prepare_shutdown()

    def complete_start(self, wants_copy: bool, is_fresh: bool, timeout_s: float) -> None:
        self._server.complete_start(wants_copy, is_fresh, timeout_s)

    def finish_backup(self, timeout_s: float) -> bool:
        return self._server.finish_backup(timeout_s)

    def cancel_shutdown(self) -> None:
        self._server.cancel_shutdown()


class Broker(_RayActor):
    def __init__(self, options: BrokerOptions) -> None:
        with _starting(options):
            from rayqueue.actors import broker

        options = _with_cluster(options)
        self._server = broker.Broker(
            options,
            partial(start_replica, options),
            partial(start_group_coordinator, options),
            partial(start_console, options),
            partial(stop_console, options),
        )
        context = ray.get_runtime_context()
        arguments = options, context.gcs_address, context.get_session_name()
        threading.Thread(target=self._publish_notice, args=arguments, name="rayqueue-notice", daemon=True).start()

    def _publish_notice(self, options: BrokerOptions, ray_address: str, ray_session: str) -> None:
        """Waits until the broker serves, and then lets the commands on this machine find it without Ray."""
        self._server.ready.wait()
        notice = local_brokers.BrokerNotice(
            ray_address=ray_address,
            ray_session=ray_session,
            cluster=options.name,
            cluster_id=options.cluster_id,
            address=(options.advertised_host, self._server.port),
            token=options.token,
            owner_uid=self._server.connector.owner_uid,
            security_protocol=options.config.security_protocol,
            ssl_ca_location=options.config.ssl_ca_location,
            node_certificate=options.config.node_certificate,
        )
        local_brokers.publish(notice)

    def controlled_shutdown(self, timeout_s: float) -> int:
        return self._server.controlled_shutdown(timeout_s)

    def upload_remaining(self, is_last: bool, timeout_s: float) -> list[MissingUpload]:
        return self._server.upload_remaining(is_last, timeout_s)

    def cancel_shutdown(self) -> None:
        self._server.cancel_shutdown()

    def start_coordinator(self, options: CoordinatorOptions) -> None:
        start_coordinator(dataclasses.replace(options, python_path=self._server.options.python_path), [])


class PartitionReplica(_RayActor):
    def __init__(self, options: BrokerOptions, number: int) -> None:
        with _starting(options):
            from rayqueue.actors import partition_replica

        options = _with_cluster(options)
        self._server = partition_replica.PartitionReplica(options, number)


class GroupCoordinator(_RayActor):
    def __init__(self, options: BrokerOptions) -> None:
        with _starting(options):
            from rayqueue.actors import group_coordinator

        options = _with_cluster(options)
        self._server = group_coordinator.GroupCoordinator(options)


class Console(_RayActor):
    def __init__(self, options: BrokerOptions) -> None:
        with _starting(options):
            from rayqueue.actors import console as actor

        options = _with_cluster(options)
        self._server = actor.Console(options, private.dashboard_url())


class NodeMonitor:
    """The methods of the node monitor. It is not a server, but the rules of `_RayActor` apply to it too."""

    def __init__(self, options: CoordinatorOptions) -> None:
        with setting_up_process(options.log_file, options.log_level):
            from rayqueue.actors.deployment import node_monitor

        self._monitor = node_monitor.NodeMonitor(options)

    def start_options(self) -> CoordinatorOptions:
        return self._monitor.options

    def problem(self) -> str:
        return self._monitor.problem


def _with_cluster(options: BrokerOptions) -> BrokerOptions:
    """Adds the cluster id and the coordinators to the options of an actor that was created before its cluster.

    Ray restarts the actor with the same options. It then finds both in the broker's directory.
    """
    while not options.cluster_id:
        try:
            cluster_id, addresses = _stored_cluster(options) or _running_cluster(options.name)
        except RayQueueError as error:
            log.debug("Waiting for the cluster to be created: %s", error)
            time.sleep(CLUSTER_POLL_INTERVAL_S)
        else:
            options = dataclasses.replace(options, cluster_id=cluster_id, coordinators=tuple(addresses))
    return options


def _stored_cluster(options: BrokerOptions) -> tuple[str, list[Address]] | None:
    try:
        identity = read_json(options.directory / IDENTITY_FILE, BrokerIdentity)
        known = read_json(options.directory / COORDINATORS_FILE, KnownCoordinators)
    except RayQueueError as error:  # The actor reports a damaged directory after it has started.
        log.debug("Failed to read the cluster from the directory: %s", error)
        return None
    return (identity.cluster_id, known.addresses) if identity and known and known.addresses else None


def _running_cluster(name: str) -> tuple[str, list[Address]]:
    cluster = from_plain(overview(name), ClusterOverview)
    if not cluster.metadata.cluster_id or not cluster.coordinators:
        raise BrokerNotAvailable("The first coordinator has not registered yet.")
    return cluster.metadata.cluster_id, [(record.host, record.port) for record in cluster.coordinators]


ACTOR_KINDS: dict[str, Any] = {kind.__name__: kind for kind in (*_RayActor.__subclasses__(), NodeMonitor)}


class Dispatcher:
    """Passes the plain data of Ray's calls to one of `ACTOR_KINDS`.

    Ray restarts an actor with the class that has created it, and that class imports this one. It must keep its path.
    """

    def __init__(self, kind: str, arguments: Sequence[Any]) -> None:
        self._kind = ACTOR_KINDS[kind]
        self._methods = self._kind(*arguments_from_plain(self._kind.__init__, arguments))

    def call(self, caller: Any, method: str, arguments: Sequence[Any]) -> Any:
        """Serves `named_actors.invoke`, and returns the argument of `named_actors.open_response`."""
        if (release := from_plain(caller, Release)).is_outdated:
            return self.refuse(release.version)
        if not hasattr(self._kind, method):  # The caller runs a newer release.
            raise UnsupportedVersion(f"The cluster's release does not support {method}. Run 'rayqueue upgrade'.")
        function = getattr(self._kind, method)
        return to_plain([THIS_RELEASE, function(self._methods, *arguments_from_plain(function, arguments))])

    def refuse(self, version: str = RELEASES_WITHOUT_HANDSHAKE) -> str:
        """Returns the response for a caller whose release is too old, or that does not name its release.

        It is not an exception, because a shutdown ignores a failed call and then kills the actor.
        """
        return str(outdated_client_error(version))


def _ray_class(kind: str) -> Any:
    """Returns the Ray actor class for one of `ACTOR_KINDS`.

    Ray loads the class of an actor in every process that looks the actor up, whatever its release. It pickles this
    nested class by value, and only the constructor imports rayqueue.
    """

    class RayActor:
        def __init__(self, *arguments: Any) -> None:
            from rayqueue.actors.deployment.ray_actors import Dispatcher

            self._dispatcher = Dispatcher(kind, arguments)

        def call(self, caller: Any, method: str, arguments: list[Any]) -> Any:
            return self._dispatcher.call(caller, method, arguments)

        def invoke(self, *_: Any) -> str:
            return self._dispatcher.refuse()

    RayActor.__name__ = RayActor.__qualname__ = kind
    return ray.remote(RayActor)


@contextlib.contextmanager
def maintenance_lock(cluster: str) -> Iterator[None]:
    """Keeps other callers from restarting or upgrading a cluster during a block, because each would stop a broker.

    Raises:
        ConfigError: Another caller holds the lock.
    """
    lock = try_lock(f"{cluster}/maintenance")
    if lock is None:
        raise ConfigError(f"A restart or an upgrade of cluster {cluster!r} is in progress. Wait for its end.")
    try:
        yield
    finally:
        kill(lock)


@contextlib.contextmanager
def restore_lock(cluster: str, on_wait: Callable[[str], None]) -> Iterator[None]:
    """Waits until no other start restores a cluster, and keeps the others waiting during a block."""
    while (lock := try_lock(f"{cluster}/restore")) is None:
        on_wait("Waiting for another start, which is restoring the cluster...")
        time.sleep(LOCK_POLL_INTERVAL_S)
    try:
        yield
    finally:
        kill(lock)


def try_lock(name: str, note: Any = None) -> Any | None:
    """Takes a name with an actor, or returns None. The actor belongs to the caller, so it ends if the caller dies.

    Other processes can `read` the note, and the caller can `write` a new one. It must consist of built-in types.
    """

    class Lock:  # Ray pickles a nested class by value, so its worker does not need rayqueue.
        def __init__(self, note: Any) -> None:
            self._note = note

        def read(self) -> Any:
            return self._note

        def write(self, note: Any) -> None:
            self._note = note

    if find(name) is not None:
        return None
    remote: Any = ray.remote(Lock)
    # On another node, the lock could be lost while its holder continues.
    own_node = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=True)
    try:
        return remote.options(num_cpus=0, name=name, namespace=NAMESPACE, scheduling_strategy=own_node).remote(note)
    except ray.exceptions.ActorAlreadyExistsError:  # Another caller has taken the name since the lookup.
        return None


# Calling actors


def call(handle: Any, method: str, *args: Any, timeout_s: float = CALL_TIMEOUT_S) -> Any:
    """Calls a method of an actor and returns its result.

    Raises:
        RayQueueError: The method raised this error.
        RequestTimeout: The actor did not respond in time.
        BrokerNotAvailable: The actor is dead or restarting.
        UnsupportedVersion: The release of the actor or of this process is too old for the other one.
    """
    return _read_response(method, result(invoke(handle, method, *args), method, timeout_s))


def call_all(handles: dict[str, Any], method: str, *args: Any, timeout_s: float, level: int) -> dict[str, Any]:
    """Calls a method of several actors concurrently, and returns the results of the successful calls by name.

    Failures are logged at `level`. An actor that is dead or restarting is expected, so it is logged only for debugging.

    Raises:
        UnsupportedVersion: The release of an actor or of this process is too old for the other one.
    """
    references = {name: invoke(handle, method, *args) for name, handle in handles.items()}
    deadline = time.monotonic() + timeout_s
    results = {}
    for name, reference in references.items():
        try:
            response = result(reference, method, max(0.01, deadline - time.monotonic()))
        except BrokerNotAvailable as error:
            log.debug("Skipped %s on %s, which is not running: %s", method, name, first_line(error))
        except RayQueueError as error:
            log.log(level, "Failed to call %s on %s: %s", method, name, first_line(error))
        else:
            results[name] = _read_response(method, response)
    return results


def _read_response(method: str, response: Any) -> Any:
    owner = next(kind for kind in ACTOR_KINDS.values() if hasattr(kind, method))
    return result_from_plain(getattr(owner, method), open_response(response))


def reports(handles: dict[str, Any]) -> dict[str, ProcessReport]:
    """Returns the reports of the actors that respond, by name."""
    return call_all(handles, "report", timeout_s=REPORT_TIMEOUT_S, level=logging.DEBUG)


# Starting and stopping actors


def _start(actor_class: type, name: str, options: ActorOptions, *args: Any) -> Any | None:
    """Starts an actor without waiting for it. Returns its handle, or None if the name is already in use."""
    if find(name) is not None:
        return None
    log_name = name.partition("/")[2].replace("/", "-")
    options = dataclasses.replace(options, log_file=f"{options.data_dir}/logs/{log_name}.log")
    configured = _ray_class(actor_class.__name__).options(
        num_cpus=0,
        max_restarts=-1,
        max_task_retries=0,
        max_concurrency=MAX_CONCURRENCY,
        name=name,
        namespace=NAMESPACE,
        lifetime="detached",
        scheduling_strategy=NodeAffinitySchedulingStrategy(options.node_id, soft=False),
        runtime_env=runtime_env(options.python_path, NORMAL_PRIORITY if options.workers_are_niced else None),
    )
    try:
        return configured.remote(*map(to_plain, (options, *args)))
    except ray.exceptions.ActorAlreadyExistsError:  # Another caller has taken the name since the lookup.
        return None


def start_coordinator(options: CoordinatorOptions, nodes: list[NodeReport]) -> Any | None:
    """Starts a coordinator. Returns its handle, or None if it already exists.

    Args:
        options: The coordinator's options.
        nodes: The nodes that have already been probed, which saves its placer from probing them again.
    """
    name = coordinator_name(options.name, options.coordinator_id)
    created = _start(Coordinator, name, options, nodes)
    if created is None and options.cluster_id and (handle := find(name)) is not None:
        # If the first coordinator has lost its directory, Ray has restarted it without the cluster id.
        try:
            call(handle, "join", options.cluster_id, options.peers, timeout_s=JOIN_TIMEOUT_S)
        except RayQueueError as error:
            log.debug("Failed to call join on %s: %s", name, error)
    return created


def start_broker(options: BrokerOptions) -> None:
    """Starts a broker, its replica actors and its group coordinator. The broker would start those too, but later."""
    if _start(Broker, broker_name(options.name, options.broker_id), options) is None:
        return  # The existing broker may have other options, and it starts its missing actors.
    for slot in range(options.pool_size):
        start_replica(options, slot)
    start_group_coordinator(options)


def start_replica(options: BrokerOptions, number: int) -> None:
    """Starts a replica actor of a broker, unless it exists."""
    _start(PartitionReplica, replica_name(options.name, options.broker_id, number), options, number)


def start_group_coordinator(options: BrokerOptions) -> None:
    """Starts the group coordinator of a broker, unless it exists."""
    _start(GroupCoordinator, group_coordinator_name(options.name, options.broker_id), options)


def start_console(options: BrokerOptions) -> None:
    """Starts the console on a broker's node, unless it exists."""
    _start(Console, console_name(options.name, options.broker_id), options)


def stop_console(options: BrokerOptions) -> None:
    """Kills the console on a broker's node, if there is one. It has no state that needs a clean stop."""
    if (handle := find(console_name(options.name, options.broker_id))) is not None:
        kill(handle)


def start_node_monitor(options: CoordinatorOptions) -> None:
    """Starts the node monitor, unless it exists."""
    _start(NodeMonitor, node_monitor_name(options.name), dataclasses.replace(options, member_token=""))


def stop_node_monitor(cluster: str) -> bool:
    """Kills the node monitor, and returns whether there was one."""
    handle = find(node_monitor_name(cluster))
    if handle is not None:
        kill(handle)
    return handle is not None


def stop(handles: dict[str, Any]) -> None:
    """Stops actors cleanly and concurrently. The caller kills them afterwards, whether or not they responded."""
    call_all(handles, "stop", timeout_s=STOP_TIMEOUT_S, level=logging.WARNING)


def stop_broker(cluster: str, broker_id: int) -> None:
    """Stops and kills a broker and the other processes that it has started."""
    broker = broker_name(cluster, broker_id)
    handles = find_each(name for name in actor_names(cluster) if f"{name}/".startswith(f"{broker}/"))
    # The broker stops first, because it would restart the others. The standbys are next, because they would take over.
    without_slot = {actor for actor, report in reports(handles).items() if report.slot < 0}
    order = sorted(handles, key=lambda actor: (actor != broker, actor not in without_slot))
    try:
        for actor in order:
            if ActorName.parse(actor).role != "console":  # It needs no clean stop, and it must not delay the others.
                stop({actor: handles[actor]})
    finally:
        # This also runs after Ctrl-C, because a stopped actor is not replaced while it keeps its name. The broker's
        # name is released last, so that its successor does not find the old actors.
        for actor in reversed(order):
            kill(handles[actor])


def delete_coordinator(cluster: str, voter: Voter) -> None:
    """Kills a coordinator that has left the quorum. If it still responds, it first deletes its directory."""
    name = coordinator_name(cluster, voter.coordinator_id)
    handles = find_each([name])
    # The result is false if a new coordinator has taken over the name.
    if handles and call_all(handles, "delete", voter, timeout_s=STOP_TIMEOUT_S, level=logging.WARNING).get(name, True):
        kill(handles[name])
