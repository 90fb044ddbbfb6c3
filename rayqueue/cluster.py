"""Starts, inspects, resizes, upgrades and stops a cluster on Ray.

Importing this module imports Ray, which takes about a second.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any

import rayqueue
import rayqueue.common.ray  # This is the first import of Ray. In a light client, it raises `MissingDependency`.
from rayqueue.actors.deployment import lifecycle, local_ray, rolling, upgrade as upgrades
from rayqueue.actors.deployment.status import collect_status
from rayqueue.actors.deployment.survey import WaitLog
from rayqueue.client.arguments import epoch_ms, to_seconds
from rayqueue.client.network import discovery
from rayqueue.common.config.broker import DEFAULT_REPLICAS_MAX, default_data_dir
from rayqueue.common.config.environment import BOOTSTRAP_VARIABLE
from rayqueue.common.config.names import INTERNAL_TOPICS
from rayqueue.common.config.settings import byte_size
from rayqueue.common.health.cluster_status import ClusterStatus
from rayqueue.common.health.status import PartitionStatus, ProcessStatus, TopicStatus
from rayqueue.common.metadata.placement_counts import topic_kind
from rayqueue.common.protocol.controller import DrainReason, PartitionInfo
from rayqueue.common.ray import lookup, named_actors, private, ray_session
from rayqueue.common.ray.plain_data import from_plain
from rayqueue.common.ray.ray_session import Needs
from rayqueue.common.util.commands import DEFAULT_CLUSTER, advised, name_argument
from rayqueue.common.util.forks import has_inherited_ray_connection, is_ray_initialized
from rayqueue.common.util.progress import progress_bar
from rayqueue.errors import (
    ClusterNotRunning,
    ConfigError,
    NotEnoughReplicas,
    RayQueueError,
    RequestTimeout,
    UnsupportedVersion,
)
from rayqueue.server.cluster.options import ClusterOverview
from rayqueue.server.controller.drains import RemoveBroker
from rayqueue.server.controller.placement import Location, plan_rebalance
from rayqueue.server.controller.planner import check_selector
from rayqueue.server.controller.recovery import QuorumRecovery
from rayqueue.server.controller.settings import BACKUP_URI, RestoreMode, StartSettings
from rayqueue.types import Duration

__all__ = [
    "Cluster",
    "ClusterStatus",
    "PartitionStatus",
    "ProcessStatus",
    "QuorumRecovery",
    "TopicStatus",
    "connect",
    "finalize_upgrade",
    "recover_quorum",
    "restart",
    "shutdown",
    "start",
    "status",
    "upgrade",
]

log = logging.getLogger(__name__)

UPLOAD_TIMEOUT_S = 60.0
REPR_TIMEOUT_S = 15.0

MOVE_POLL_INTERVAL_S = 0.25
# The reassignments of one request must fit into one entry of the metadata log.
MAX_REASSIGNMENTS_PER_REQUEST = 5_000


class Cluster:
    """A handle to a running cluster. A `with` block shuts the cluster down when it ends, unless it has an `owner_pid`.

    Attributes:
        name: The name to pass to `connect` or as a client's `cluster` setting.
        cluster_id: The cluster's unique id.
        bootstrap_servers: The broker addresses, for the `bootstrap.servers` setting of any client. They are those of
            the external listener if the cluster has one.
        internal_bootstrap_servers: The addresses of the internal listener, for clients on the cluster's network.
        schema_registry_url: The URLs of the schema registry, for the `url` setting of Confluent's clients. There is one
            for each address in `bootstrap_servers`, and they are separated by commas.
        token: The access token for clients outside Ray.
        needs_token: Whether the programs of the cluster's own Unix user need the token too.
        data_dir: The data directory on the coordinator's node.
        owner_pid: If the cluster runs in the Ray instance of another program on this machine, the id of that process.
            The cluster ends with it. Otherwise `None`.
    """

    owner_pid: int | None = None
    _console_url: str | None = None  # The last one that the console had.

    def __init__(self, overview: ClusterOverview, owner_pid: int | None = None) -> None:
        self.owner_pid = owner_pid
        self._update(overview)

    def _update(self, overview: ClusterOverview) -> None:
        self.name = overview.options.name
        self.cluster_id = overview.metadata.cluster_id
        self.bootstrap_servers = overview.external_bootstrap_servers or overview.bootstrap_servers
        self.internal_bootstrap_servers = overview.bootstrap_servers
        self.schema_registry_url = overview.schema_registry_url
        self.token = overview.options.token
        self.needs_token = overview.options.needs_token
        self.data_dir = overview.options.data_dir
        self._console_url = overview.console_url
        discovery.remember(
            self.name,
            self.cluster_id,
            overview.bootstrap_servers,
            self.token,
            overview.options.owner_uid,
            overview.options.config,
        )

    def __repr__(self) -> str:
        """Shows the addresses. Right after a start, it waits for the console, which takes a few seconds."""
        if self.owner_pid is None and is_ray_initialized() and not has_inherited_ray_connection():
            try:
                self._console_url = lifecycle.wait_for_console(self.name, REPR_TIMEOUT_S)
            except RayQueueError as error:  # `console_url` raises the reason.
                log.debug("Failed to find the console: %s", error)
                self._console_url = None
        console = f", console_url={self._console_url!r}" if self._console_url else ""
        return f"Cluster({self.name!r}, bootstrap_servers={self.bootstrap_servers!r}{console})"

    def __enter__(self) -> Cluster:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self.owner_pid is None:
            self.shutdown()

    @property
    def console_url(self) -> str | None:
        """The URL of the web console, or `None` with `console.enable=false`. The metrics are at `/metrics` below it.

        `start` does not wait for the console, so reading this property waits until the console is running.

        Raises:
            RayQueueError: The console did not start, for example because its port is in use.
        """
        with lookup.attached_to(self.name):
            return lifecycle.wait_for_console(self.name)

    def status(self) -> ClusterStatus:
        """Returns the cluster's current state, like `rayqueue.status`."""
        return status(self.name)

    def shutdown(self, timeout_s: Duration = UPLOAD_TIMEOUT_S) -> None:
        """Stops the cluster and keeps its data, like `rayqueue.shutdown`."""
        if not self._is_name_used_by_another_cluster():
            shutdown(self.name, timeout_s)

    def _is_name_used_by_another_cluster(self) -> bool:
        """Returns whether the name now leads to another program's cluster, as it can after this one has stopped."""
        if is_ray_initialized() or not ray_session.other_programs():
            return False
        try:
            overview = from_plain(lookup.overview(self.name), ClusterOverview)
        except ClusterNotRunning:
            return False
        return overview.metadata.cluster_id != self.cluster_id

    def add_broker(self, node: str | None = None) -> int:
        """Starts another broker, waits until it is ready, and returns its id.

        New partitions use the broker immediately. Call `rebalance` to move existing partitions to it.

        Args:
            node: The IP address or the id of the Ray node. By default, the broker goes to the eligible node with the
                fewest brokers. A node is eligible if it matches `node_selector`, or if it is stable and the cluster has
                no selector.

        Raises:
            ConfigError: There is no such node, or it lacks a compatible release of rayqueue.
            StorageError: The data directory cannot be used on the node.
            RequestTimeout: The broker did not become ready in time.
        """
        if node is not None and not isinstance(node, str):
            raise ConfigError(f"node must be the IP address or the id of a Ray node, not {node!r}.")
        with lookup.attached_to(self.name):
            broker_id, overview = lifecycle.add_broker(self.name, node)
        self._update(overview)
        node_ids = {broker.broker_id: broker.node_id for broker in overview.brokers}
        if overview.placement.nodes > 1 and list(node_ids.values()).count(node_ids.get(broker_id, "")) > 1:
            log.warning("Broker %d shares its node with another broker, so both fail together.", broker_id)
        return broker_id

    def remove_broker(
        self, broker_id: int, throttle: int | str | None = None, timeout_s: Duration | None = None
    ) -> None:
        """Moves a broker's replicas and its coordinator's vote to other nodes, and then stops its processes.

        Producers and consumers continue meanwhile. If standard error is a terminal, it shows a progress bar. The
        removal continues after Ctrl-C or a timeout. Call this method again to wait for it or to change the throttle.

        The node gets no new broker automatically, so the autoscaler can remove it. The method also works for a broker
        whose node is lost.

        Args:
            broker_id: The broker to remove.
            throttle: The maximum rate at which each leader process copies data, in bytes per second or as a size such
                as `"50MiB"`. It should exceed the rate at which producers write. The default is no limit.
            timeout_s: The maximum time to wait, in seconds. The default is no limit.

        Raises:
            ConfigError: The broker does not exist, it is the last one, or the removal was cancelled.
            InvalidReplicationFactor: A partition has more replicas than there would be brokers.
            NotEnoughReplicas: One of the broker's partitions is offline, so it cannot be copied.
            BrokerNotAvailable: The cluster has no active coordinator.
            RequestTimeout: The removal did not complete in time.
        """
        deadline = _deadline(timeout_s)
        request = RemoveBroker(_check_broker_id(broker_id), _parse_throttle(throttle) or 0)
        with lookup.attached_to(self.name):
            lifecycle.request_removal(self.name, request, _time_left(deadline))
            description = f"Moving partitions off broker {broker_id}"
            is_removed = partial(_is_removed, broker_id)
            self._wait_for_moves(description, lambda p: broker_id in p.replicas, deadline, is_removed)

    def cancel_broker_removal(self, broker_id: int) -> None:
        """Returns a broker that is being removed to service. The moves that have started still complete.

        Raises:
            ConfigError: The broker does not exist.
        """
        with lookup.attached_to(self.name):
            lifecycle.request_removal(self.name, RemoveBroker(_check_broker_id(broker_id), cancel=True))

    def rebalance(self, throttle: int | str | None = None, timeout_s: Duration | None = None) -> int:
        """Spreads the replicas and the leaders evenly over the brokers, and waits until the partitions have moved.

        Each partition is spread over zones and nodes first. Then each broker gets the same number of replicas and
        leaders of each topic, regardless of their sizes. If the topic with the group offsets was created on a smaller
        cluster, its replication factor is raised. Partitions with a replica on an offline broker do not move.

        Producers and consumers continue meanwhile. If standard error is a terminal, it shows a progress bar. The moves
        continue after Ctrl-C or a timeout. Call this method again to wait for them or to change the throttle.

        Args:
            throttle: As for `remove_broker`.
            timeout_s: The maximum time to wait, in seconds. The default is no limit.

        Returns:
            The number of partitions that got other replicas or another preferred leader.

        Raises:
            BrokerNotAvailable: The cluster has no active coordinator.
            RequestTimeout: The moves did not complete in time.
        """

        def is_moving(partition: PartitionInfo) -> bool:
            return bool(partition.adding or partition.removing) and partition.leader_online

        rate = _parse_throttle(throttle)
        deadline = _deadline(timeout_s)
        with lookup.attached_to(self.name), rayqueue.AdminClient(cluster=self.name) as admin:
            if rate is not None:
                admin.reassign_partitions({}, rate)
            plan = list(_plan_rebalance(self._wait_for_moves("Completing earlier moves", is_moving, deadline)).items())
            for start in range(0, len(plan), MAX_REASSIGNMENTS_PER_REQUEST):
                admin.reassign_partitions(dict(plan[start : start + MAX_REASSIGNMENTS_PER_REQUEST]), rate)
            self._wait_for_moves("Moving partitions", is_moving, deadline)
            admin.elect_leaders()
        return len(plan)

    def _wait_for_moves(
        self,
        description: str,
        is_pending: Callable[[PartitionInfo], bool],
        deadline: float,
        is_complete: Callable[[ClusterOverview], bool] = lambda _: True,
    ) -> ClusterOverview:
        """Shows a progress bar until no partition is pending and the overview is complete, and returns the overview."""

        def poll() -> tuple[ClusterOverview, int]:
            overview = lifecycle.overview(self.name, _time_left(deadline))
            return overview, sum(is_pending(one) for topic in overview.metadata.topics for one in topic.partitions)

        overview, pending = poll()
        with progress_bar(description, pending, enabled=pending > 0) as advance:
            while not is_complete(overview) or pending:
                if time.monotonic() > deadline:
                    raise RequestTimeout(
                        f"{pending} partitions have not moved yet, and the operation continues in the background. See "
                        "'rayqueue status'."
                    )
                time.sleep(MOVE_POLL_INTERVAL_S)
                previous = pending
                overview, pending = poll()
                advance(previous - pending)
        self._update(overview)
        return overview


def _is_removed(broker_id: int, overview: ClusterOverview) -> bool:
    """Returns whether the removal of a broker is complete, and raises an error if it cannot complete."""
    broker = next((one for one in overview.metadata.brokers if one.broker_id == broker_id), None)
    if broker is not None and broker.drain is not DrainReason.REMOVAL:
        raise ConfigError(f"The removal of broker {broker_id} was cancelled.")
    if broker is not None and not broker.alive:
        for topic in overview.metadata.topics:
            for partition in topic.partitions:
                if broker_id in partition.replicas and not partition.leader_online:
                    raise NotEnoughReplicas(
                        f"Broker {broker_id} went offline before partition {topic.name}-{partition.partition} had been "
                        "copied. The removal continues when you start the broker again, or delete the topic."
                    )
    return overview.placement.is_complete and broker_id not in overview.placement.removing


def _plan_rebalance(overview: ClusterOverview) -> dict[tuple[str, int], list[int]]:
    config = overview.options.config
    metadata = overview.metadata
    locations = {b.broker_id: Location(b.zone, b.node_id) for b in metadata.brokers if b.alive and b.drain is None}
    assignment = {
        (topic.name, partition.partition): partition.replicas
        for topic in metadata.topics
        for partition in topic.partitions
        if partition.leader_online and locations.keys() >= set(partition.replicas)
        if not (partition.suspect or partition.damaged)
    }
    factor = config.offsets_topic_replication_factor or config.default_replication_factor or DEFAULT_REPLICAS_MAX
    kinds = {}
    for topic in metadata.topics:
        if len(topic.partitions) == 1:
            kinds[topic.name] = topic_kind({name: topic.configs[name] for name in topic.overrides})
    return plan_rebalance(assignment, locations, dict.fromkeys(sorted(INTERNAL_TOPICS), factor), kinds)


def _check_broker_id(broker_id: int) -> int:
    if type(broker_id) is not int:
        raise ConfigError(f"broker_id must be an integer, not {broker_id!r}.")
    return broker_id


def _parse_throttle(throttle: int | str | None) -> int | None:
    try:
        return None if throttle is None else byte_size(1)(throttle)
    except ValueError as error:
        raise ConfigError(f"throttle must be {error}, not {throttle!r}.") from None


def _deadline(timeout_s: Duration | None) -> float:
    return float("inf") if timeout_s is None else time.monotonic() + to_seconds(timeout_s, "timeout_s")


def _time_left(deadline: float) -> float:
    """Returns how long to wait for the active coordinator. The minimum lets a healthy one respond."""
    return min(lifecycle.START_TIMEOUT_S, max(named_actors.OVERVIEW_ATTEMPT_S, deadline - time.monotonic()))


@ray_session.keeps_connection_if_usable()
def start(
    name: str = DEFAULT_CLUSTER,
    brokers: int | None = None,
    data_dir: str | os.PathLike[str] | None = None,
    config: Any = None,
    *,
    node_selector: Mapping[str, str] | None = None,
    min_nodes: int | None = None,
    restore: RestoreMode | None = None,
    restore_at: datetime | None = None,
    stay: bool = False,
    preferred_port: int = 0,
) -> Cluster:
    """Starts a cluster and waits until it is ready. If the cluster is already running, starts any missing processes.

    The function uses the Ray cluster that this process is connected to, or the one at `RAY_ADDRESS`, or one that runs
    on this machine. If there is none and `RAY_ADDRESS` is not set, it starts a local Ray instance. With `min_nodes`, it
    waits for Ray instead. It never creates a new cluster while a node has a sign of an existing one. Under
    `uv run`, it disconnects afterwards from a Ray cluster that needs a copy of your project to run your code.

    It never joins a Ray instance that another script or notebook has started, unless `RAY_ADDRESS` names it, because
    Ray would kill this process when that program ends. If that instance runs this cluster, the function logs a warning
    and returns a handle with an `owner_pid`. It then changes nothing, and the clients of this process use that cluster.

    The cluster shuts down cleanly when Ray drains all of its nodes, as after SIGTERM. If Ray keeps running, the cluster
    starts again when those nodes return. If this program has started Ray, its exit and `ray.shutdown()` are clean ends
    too.

    The cluster stores its settings, its node selector and whether it needs a token. An argument that you omit keeps its
    stored value, so a call with only the name and the data directory restarts the cluster exactly as it was.

    By default, a new cluster gets one broker on every stable node, which is a node that is neither a spot instance nor
    a GPU node. Other nodes are used only if there is no stable one. Nodes that join later get no broker, so the
    autoscaler can remove them. A node that has a broker's directory always gets that broker back.

    Several processes can call the function at the same time, and then share one cluster. Ctrl-C stops the processes of
    a cluster that this call has started.

    In a Ray job, the servers keep the parts of the runtime environment that provide the interpreter and its packages,
    such as `pip`, `uv`, `conda` and `image_uri`. They keep `env_vars`, `working_dir` and `py_modules` only if rayqueue
    or a dependency is imported from there. On a Ray cluster with `RAY_USE_TLS`, a new cluster needs an explicit
    `security.protocol`.

    You can interrupt a restore and start again. If two clusters restore one backup at once, one of them fails.
    Retention and compaction continue by the original ages of the records.

    Args:
        name: The name of the cluster. One Ray cluster can host several rayqueue clusters.
        brokers: The minimum number of brokers, which are spread over the zones and nodes. They share nodes if
            necessary.
        data_dir: The data directory on each node. The default is `RAYQUEUE_DATA_DIR`, or `~/.rayqueue/<name>`. If it
            already contains a cluster, that cluster restarts with its data.
        config: Broker settings and defaults for topic settings, as a dict or a pydantic model. On an existing
            cluster, it changes the settings that it names, and a value of `None` restores the default. It cannot
            shorten retention or remove a protection there. Use `AdminClient.alter_cluster_config` for that.
        node_selector: The Ray labels of the nodes for brokers, such as `{"rayqueue": "broker"}`. A value can also be
            `"!value"`, `"in(a,b)"` or `"!in(a,b)"`. Unless `brokers` is given, every matching node gets a broker,
            including nodes that join later.
        min_nodes: The number of nodes for brokers to wait for, without a time limit. They are the nodes that match the
            selector, or else the stable nodes. An existing cluster waits only 20 more seconds once it has half of them
            and a majority of its coordinators. The logger `rayqueue.cluster` and `status` show what the call waits for.
            For an existing cluster, a rejected `config` and the failure of a minority of the brokers are then only
            warnings, so that a boot needs no operator.
        restore: How a start on empty disks uses the backup in `backup.uri`. By default, it continues a cluster that has
            shut down cleanly. `"force"` also continues a lost cluster, without the writes after its last backup.
            `"previous"` does that with the backup before the newest. `"copy"` creates a separate cluster that never
            changes the backup. `"salvage"` creates such a copy without the damaged topics, and logs their names.
            Existing disks always take precedence, so pass `min_nodes` if nodes can be late.
        restore_at: Makes a copy show the backup's newest instant up to this time. A naive datetime is in local time.
            The start logs the chosen instant as a warning.
        stay: Whether a Ray instance that this call starts keeps running after this process exits, until `shutdown`.
        preferred_port: The port that the first broker of a new cluster uses if it is free, such as 9092. With 0, or if
            it is in use, the broker picks a free port. The broker setting `port` takes precedence.

    Raises:
        ConfigError: A setting is invalid, no node matches the selector, a node lacks a compatible rayqueue, the
            data directory is inside a job's `working_dir`, or the cluster is running with another directory, selector
            or token. Or another start is waiting with another directory or selector. Or `config` would shorten
            retention, would remove a protection, or lacks the token that you supplied before. Or the backup needs
            another value of `restore`. Or `restore_at` is before the oldest instant, or the disks are not empty for it.
            Or Ray cannot start a process in the job's runtime environment.
        StorageError: The data directory is in use, is not writable, or is shared without working locks. Or the nodes
            with the metadata of an existing cluster are absent, and `min_nodes` is not set. Or the backup is
            unreachable or damaged, or another cluster has restored it. An existing cluster keeps running then.
        ClusterMismatch: The data directories belong to different clusters.
        UnsupportedVersion: The data directory is too old or too new for this release. Nothing was changed.
        ClusterNotRunning: There is no Ray cluster at `RAY_ADDRESS`.
        RequestTimeout: A process did not become ready in time. An existing cluster continues to start.
    """
    named_actors.check_cluster_name(name)
    if brokers is not None and (isinstance(brokers, bool) or not isinstance(brokers, int) or brokers < 1):
        raise ConfigError(f"brokers must be a positive integer, or None for the default, not {brokers!r}.")
    if min_nodes is not None and (type(min_nodes) is not int or min_nodes < 1):
        raise ConfigError(f"min_nodes must be a positive integer, or None to start without waiting, not {min_nodes!r}.")
    if type(preferred_port) is not int or not (preferred_port == 0 or 1024 <= preferred_port <= 65_535):
        raise ConfigError(f"preferred_port must be 0 or a port from 1024 to 65535, not {preferred_port!r}.")
    if node_selector is not None:
        check_selector(node_selector)
    selector = None if node_selector is None else dict(node_selector)
    level = os.environ.get("RAYQUEUE_LOG", "INFO")
    settings, token = StartSettings.parse(config, selector, has_broker_count=brokers is not None)
    settings.check_restore(restore, restore_at)
    for loss in private.lost_guarantees():
        log.warning("%s %s", loss, private.ADVICE)
    if min_nodes is not None:
        local_ray.wait_for_ray(WaitLog().report)
    path = None if data_dir is None else os.fspath(data_dir)
    local_path = os.path.abspath(os.path.expanduser(path or default_data_dir(name, os.environ)))
    with local_ray.one_start_at_a_time(name, local_path):
        is_directory_chosen = bool(path or os.environ.get("RAYQUEUE_DATA_DIR"))
        if cluster := _find_in_other_program(name, local_path if is_directory_chosen else None):
            _warn_about_owner(cluster)
            return cluster
        started_ray = local_ray.attach_or_start(stay)
        private.call_before_own_ray_stops(_shut_down_all_clusters)  # A cluster can keep running after a failed start.
        try:
            request = lifecycle.StartRequest(
                name,
                brokers,
                None if path is None else lifecycle.resolve_data_dir(path),
                settings,
                token,
                level,
                preferred_port,
                min_nodes,
                restore=restore,
                restore_at_ms=None if restore_at is None else epoch_ms(restore_at),
                backup_uri=settings.changes.get(BACKUP_URI) or "",
            )
            overview = lifecycle.start_cluster(request)
        except BaseException:
            if started_ray and not lifecycle.cluster_names():  # Another cluster may be using this Ray by now.
                local_ray.stop_if_started()
            raise
    _warn_about_few_nodes(overview, brokers or DEFAULT_REPLICAS_MAX)
    _warn_about_other_cluster(overview)
    return Cluster(overview)


def _find_in_other_program(name: str, data_dir: str | None = None) -> Cluster | None:
    """Returns the cluster if it runs in the Ray instance of another program, and in `data_dir` if that is given."""
    programs = ray_session.other_programs()
    # A program that has connected to a shared Ray cluster, or whose own one has the name, means that cluster.
    if programs and is_ray_initialized() and (not local_ray.is_private() or name in lifecycle.cluster_names()):
        return None
    for address, pid in programs.items():
        try:
            overview = from_plain(discovery.ask_in_subprocess(name, address, "main_for_overview"), ClusterOverview)
        except UnsupportedVersion:  # That program has the cluster, although this one cannot use it.
            raise
        except RayQueueError as error:
            log.debug("Found no cluster %r in the Ray instance of process %d: %s", name, pid, error)
            continue
        if data_dir is None or os.path.realpath(data_dir) == os.path.realpath(overview.options.data_dir):
            ray_session.prefer_instance(address)
            discovery.expect_in_other_ray(name, address)
            return Cluster(overview, pid)
    return None


def _is_outside_connected_ray(name: str) -> bool:
    """Returns whether this process has found a cluster in another Ray instance, and the connected one lacks it.

    A program that uses another program's cluster starts a separate Ray for its stages and datasets.
    """
    return discovery.is_expected_in_other_ray(name) and name not in lifecycle.cluster_names()


def _warn_about_owner(cluster: Cluster) -> None:
    log.warning(
        f"Cluster {cluster.name!r} is already running in the Ray instance of process {cluster.owner_pid}, and stops "
        "when that process ends. This program uses it as a client, and has changed none of its settings. Call "
        "rayqueue.start() again after that process has ended. For a cluster that outlives its programs, run "
        "'rayqueue start' in a shell before them."
    )


def _warn_about_other_cluster(overview: ClusterOverview) -> None:
    """Warns if clients without settings would not reach the default cluster, which the caller has just started."""
    servers = os.environ.get(BOOTSTRAP_VARIABLE) or "auto"
    addresses = f"{overview.bootstrap_servers},{overview.external_bootstrap_servers}".split(",")
    if overview.options.name == DEFAULT_CLUSTER and set(servers.split(",")).isdisjoint(["auto", *addresses]):
        log.warning(
            f"{BOOTSTRAP_VARIABLE} is {servers}, which is not an address of the cluster {DEFAULT_CLUSTER!r}. Clients "
            f"connect to that address by default. To use this cluster, unset the variable or pass "
            f"cluster={DEFAULT_CLUSTER!r}."
        )


def _warn_about_few_nodes(overview: ClusterOverview, brokers: int) -> None:
    used = len({broker.node_id for broker in overview.brokers})
    present = len(set(overview.placement.brokers.values()))  # A start with min_nodes can lack some of the nodes.
    nodes = overview.placement.nodes
    if used < min(DEFAULT_REPLICAS_MAX, brokers, nodes):
        log.warning(
            f"Cluster {overview.options.name!r} has brokers on only {used} of the {nodes} Ray nodes. It needs brokers "
            "on three nodes to survive the loss of one. By default, spot nodes, GPU nodes and nodes that join later "
            "get no broker. Choose the nodes with node_selector, or run 'rayqueue broker add'."
        )
    elif (voter_nodes := len(set(overview.placement.coordinators.values()))) < DEFAULT_REPLICAS_MAX <= present:
        log.warning(
            f"Cluster {overview.options.name!r} keeps its metadata on only {voter_nodes} of its nodes, because "
            "coordinators stay off spot and GPU nodes. It needs brokers on three stable nodes to survive the "
            "loss of one."
        )


@ray_session.keeps_connection_if_usable()
def connect(name: str = DEFAULT_CLUSTER) -> Cluster:
    """Returns a handle to a running cluster. It works in any process of the Ray cluster.

    After this call or `start`, clients in a forked child of this process find the cluster without using Ray. Like
    `start`, it does not join the Ray instance of another program, but returns a handle to the cluster there.

    Raises:
        ClusterNotRunning: Ray is not running, or it has no cluster with this name.
    """
    named_actors.check_cluster_name(name)
    try:
        ray_session.attach(is_lasting=True)
        return Cluster(lifecycle.overview(name))
    except ClusterNotRunning:
        if cluster := _find_in_other_program(name):
            return cluster
        raise


def status(name: str = DEFAULT_CLUSTER) -> ClusterStatus:
    """Returns the state of a cluster's processes, partitions and groups, and a list of its problems.

    Raises:
        ClusterNotRunning: Ray is not running, or it has no cluster with this name.
    """
    from rayqueue.admin import with_groups, with_transactions  # `start` needs no client.

    named_actors.check_cluster_name(name)
    with lookup.attached_to(name):
        settings = {"cluster": name}
        found = _status_of_servers(name)
        return with_transactions(with_groups(found, settings), settings)


def _status_of_servers(name: str) -> ClusterStatus:
    from rayqueue.admin import with_group_findings

    if _is_outside_connected_ray(name):
        with rayqueue.AdminClient(cluster=name) as admin:
            return admin.describe_health()
    return with_group_findings(collect_status(name), {"cluster": name})


def restart(
    name: str = DEFAULT_CLUSTER, brokers: Iterable[int] | None = None, timeout_s: Duration = 600.0
) -> list[int]:
    """Restarts the brokers one at a time, while producers and consumers continue.

    Each broker hands its partitions to other replicas, restarts, and catches up before the next one stops. If all
    brokers are restarted, the coordinators follow. Finally, leadership returns to the preferred replicas. A partition
    with one replica is unavailable while its broker restarts. To change the release, call `upgrade` instead.

    Args:
        name: The name of the cluster.
        brokers: The ids of the brokers to restart. The default is all brokers.
        timeout_s: The maximum time to wait for the cluster to become healthy after each step, in seconds.

    Returns:
        The ids of the brokers that were restarted.

    Raises:
        ConfigError: A broker does not exist, or another restart or upgrade is in progress.
        ClusterNotRunning: Ray is not running, or it has no cluster with this name.
        RequestTimeout: The cluster did not become healthy in time. The remaining brokers were not restarted.
    """
    named_actors.check_cluster_name(name)
    seconds = to_seconds(timeout_s, "timeout_s")
    with lookup.attached_to(name, Needs.RAYQUEUE):
        restarted = rolling.rolling_restart(name, brokers, seconds)
        with rayqueue.AdminClient(cluster=name) as admin:
            admin.elect_leaders()
    return restarted


def upgrade(name: str = DEFAULT_CLUSTER, timeout_s: Duration = 600.0) -> list[str]:
    """Recreates the processes one at a time with the release of this process, while producers and consumers continue.

    The release must be installed on the nodes, or be in the `runtime_env` of this job. The coordinators come first.
    Then each broker hands its partitions to other replicas, is recreated, and catches up before the next one stops.
    Finally, leadership returns to the preferred replicas. A partition with one replica is unavailable while its broker
    is recreated.

    The function skips the brokers and coordinators that already run this release, so a second call continues an
    interrupted upgrade. If all of them do, it recreates all of them. The feature level stays as it is, so you can go
    back by calling this function with the previous release, until you call `finalize_upgrade` (KIP-584).

    Args:
        name: The name of the cluster.
        timeout_s: The maximum time to wait for each recreated broker or coordinator to start, and then for the cluster
            to be in sync, in seconds.

    Returns:
        The names of the recreated coordinators and brokers, such as `"default/broker-0"`, in order.

    Raises:
        ConfigError: A node lacks this release, or another restart or upgrade is in progress. Nothing was changed.
        UnsupportedVersion: This release does not support the cluster's feature level, or the cluster runs a release
            before the previous one. Nothing was changed.
        ClusterNotRunning: Ray is not running, or it has no cluster with this name.
        RequestTimeout: The cluster was not healthy before a step. The remaining processes keep their release.
        RayQueueError: A process failed to start with this release. The remaining processes keep their release.
    """
    named_actors.check_cluster_name(name)
    seconds = to_seconds(timeout_s, "timeout_s")
    with lookup.attached_to(name, Needs.RAYQUEUE):
        recreated = upgrades.upgrade_cluster(name, seconds)
        with rayqueue.AdminClient(cluster=name) as admin:
            admin.elect_leaders()
    return recreated


def finalize_upgrade(name: str = DEFAULT_CLUSTER) -> int:
    """Raises the cluster's feature level to the highest one of this release, and returns that level (KIP-584).

    The processes then write what that level adds. A release that does not support the level can no longer run the
    cluster or open its data directory. The call has no effect if the cluster already has the level.

    Raises:
        UnsupportedVersion: A process does not support the level, or the cluster has a higher one. A broker that is
            down counts with the release that it ran last.
        ConfigError: A restart or an upgrade is in progress.
        ClusterNotRunning: Ray is not running, or it has no cluster with this name.
        BrokerNotAvailable: The cluster has no active coordinator.
    """
    named_actors.check_cluster_name(name)
    with lookup.attached_to(name, Needs.RAYQUEUE):
        return upgrades.finalize_upgrade(name)


def recover_quorum(
    name: str = DEFAULT_CLUSTER,
    data_dir: str | os.PathLike[str] | None = None,
    *,
    confirm: Callable[[QuorumRecovery], bool],
) -> Cluster | None:
    """Brings a cluster back after a majority of its coordinators has been lost permanently.

    The surviving coordinator with the most recent metadata becomes the only voter, and all processes restart. The last
    metadata changes can be lost, and so can the records that only the lost brokers had. The lost brokers are replaced
    as soon as eligible nodes are free. If the lost nodes can return with their disks, start them instead.

    Args:
        name: The name of the cluster.
        data_dir: The data directory, if the cluster has been shut down. The default is that of `start`.
        confirm: Receives the consequences before anything is changed, and returns whether to continue.

    Returns:
        The running cluster. It is `None` if the recovery was declined, or if the cluster had been shut down. In the
        second case, call `start`.

    Raises:
        ConfigError: The quorum needs no recovery, or the data directory contains no cluster.
        StorageError: No readable metadata has survived.
        UnsupportedVersion: This release does not support the cluster's feature level. Nothing was changed.
        ClusterNotRunning: Ray is not running.
    """
    named_actors.check_cluster_name(name)
    with lookup.attached_to(name, Needs.RAYQUEUE):
        directory = None if data_dir is None else lifecycle.resolve_data_dir(os.fspath(data_dir))
        recovery, _ = lifecycle.recover_quorum(name, directory, None)
        if not confirm(recovery):
            return None
        _, overview = lifecycle.recover_quorum(name, directory, recovery)
    return None if overview is None else Cluster(overview)


def shutdown(name: str = DEFAULT_CLUSTER, timeout_s: Duration = UPLOAD_TIMEOUT_S) -> bool:
    """Stops a cluster and waits until its processes have exited. The data stays on disk.

    If `start` started the Ray instance and no other rayqueue cluster uses it, this function stops Ray too.

    Tiered topics first stop accepting records, and upload the remaining ones.
    A cluster with `backup.uri` then stops all writes, and takes its last
    backup. The logger `rayqueue.cluster` shows the progress. Ctrl-C during the uploads leaves the cluster running.

    Args:
        name: The name of the cluster.
        timeout_s: The maximum time to wait for those uploads, in seconds. 0 skips them. The backup gets at least half.

    Returns:
        Whether the cluster was running.

    Raises:
        RemoteStorageError: The last backup is incomplete, or the uploads of a cluster without a backup are. The cluster
            has stopped, and its disks have all records.
        StorageError: A process did not exit.
        ConfigError: The cluster belongs to another program, and this process is connected to a different Ray instance.
        UnsupportedVersion: The cluster runs a release that is too old for this one. It keeps running.
    """
    named_actors.check_cluster_name(name)
    seconds = to_seconds(timeout_s, "timeout_s")
    lookup.select_instance(name)
    with ray_session.closing_new_connection():
        if not ray_session.try_attach():
            return False
        if _is_outside_connected_ray(name) and (cluster := _find_in_other_program(name)):
            command = advised("shutdown", name=name_argument(name))
            raise ConfigError(
                f"Cluster {name!r} runs in the Ray instance of process {cluster.owner_pid}, and this program uses "
                f"another instance. Shut it down in that process, or run {command}."
            )
        lifecycle.check_releases(name)
        outcome = lifecycle.finish_uploads(name, seconds)
        discovery.forget(name)
        was_running = lifecycle.shut_down_cluster(name)
        if not lifecycle.cluster_names():
            local_ray.stop_if_started()
    outcome.check()
    return was_running


def _shut_down_all_clusters() -> None:
    for name in lifecycle.cluster_names():
        lifecycle.finish_uploads(name, UPLOAD_TIMEOUT_S)
        lifecycle.shut_down_cluster(name)
