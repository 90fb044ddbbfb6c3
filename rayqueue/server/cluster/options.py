"""The options that actors are started with, and the reports that they return through Ray.

Ray restarts an actor with its original options, so anything that can change later must come from the data directory or
from the metadata log.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.listeners import is_first_port, value_for_node
from rayqueue.common.metadata.records import BrokerRecord, CoordinatorRecord, ReplicaActorRecord, SettingsRecord
from rayqueue.common.metadata.voter import Voter
from rayqueue.common.network.addresses import format_address, format_addresses, format_urls
from rayqueue.common.network.socket_owner import knows_other_processes
from rayqueue.common.protocol.controller import MetadataResponse
from rayqueue.common.protocol.features import FIRST_LEVEL
from rayqueue.common.protocol.health import ControllerReport
from rayqueue.server.controller.placement import (
    CONSOLE_PORT_OFFSET,
    COORDINATOR_PORT_OFFSET,
    DEFAULT_POOL_SIZE_MAX,
    GROUPS_PORT_OFFSET,
    REPLICA_PORT_OFFSET,
)
from rayqueue.server.network.web_origins import find_host_problem
from rayqueue.server.raft.messages import Membership
from rayqueue.server.raft.raft import QuorumStatus

Address = tuple[str, int]


@dataclass(frozen=True)
class ExternalOptions:
    """The external listener of the actors on one node.

    Attributes:
        listen_host: The address to listen on.
        advertised_host: The host that clients connect to.
        port_shift: The difference between an advertised port and the port that an actor listens on.
    """

    listen_host: str
    advertised_host: str
    port_shift: int = 0


def external_options(config: BrokerConfig, address: str, labels: Mapping[str, str]) -> ExternalOptions | None:
    """Returns the external listener of the node with this IP address and these labels, or None if there is none."""
    if not config.has_external_listener:
        return None
    port = value_for_node(config.advertised_port, address, labels)
    return ExternalOptions(
        config.external_listen_host or config.listen_host or "0.0.0.0",
        value_for_node(config.advertised_host, address, labels) or address,
        int(port) - config.external_port if is_first_port(port) else 0,
    )


@dataclass(frozen=True, kw_only=True)
class ActorOptions:
    """The options that all actors have.

    Attributes:
        name: The name of the cluster.
        cluster_id: The id of the cluster. It is empty for the coordinator that creates the cluster.
        config: The broker settings at the start. A running actor replaces them with a `LiveConfig`.
        data_dir: The absolute path of the data directory on the actor's node.
        listen_host: The address of the internal listener.
        advertised_host: The host that other processes connect to.
        external: The external listener, or None if the cluster has none.
        token: The client token.
        admits_owner: Whether a loopback connection of the cluster's Unix user needs no token.
        member_token: The credential of the cluster's own processes. Clients must never see it.
        node_id: The id of the Ray node.
        log_file: The log file of the process, or "" if it shares a process with other actors.
        log_level: The name of a `logging` level.
        python_path: The directory that contains rayqueue, or "" if Ray's workers can import it without help.
        workers_are_niced: Whether Ray gives its workers on this node a low CPU priority by default.
        preferred_port: The port that broker 0 tries first if it has neither a configured nor a stored port, or 0.
    """

    name: str
    cluster_id: str = ""
    config: BrokerConfig
    data_dir: str
    listen_host: str
    advertised_host: str
    external: ExternalOptions | None = None
    token: str = field(repr=False)
    admits_owner: bool = False
    member_token: str = field(repr=False)
    node_id: str = ""
    log_file: str = ""
    log_level: str = "INFO"
    python_path: str = ""
    workers_are_niced: bool = False
    preferred_port: int = 0

    @property
    def needs_token(self) -> bool:
        """Whether the programs of the cluster's own Unix user need the token too."""
        return not (self.admits_owner and knows_other_processes())

    def find_host_problem(self, header: str) -> str | None:
        """Returns the reason to reject the `Host` header of an HTTP request, or None."""
        advertised_hosts = [self.advertised_host, *([self.external.advertised_host] if self.external else [])]
        return find_host_problem(header, advertised_hosts, self.config.console_allowed_hosts)


@dataclass(frozen=True, kw_only=True)
class CoordinatorOptions(ActorOptions):
    """The options of a coordinator.

    Attributes:
        coordinator_id: Its number within the cluster.
        requested_data_dir: The data directory as the user gave it. Each node expands a leading `~` itself.
        settings: The stored form of the settings at the start, which the controller adds to the log if they are new.
        loopback: Whether the cluster is only reachable from its own machine.
        peers: The addresses of the other coordinators, by id.
        has_private_ray: Whether the Ray instance belongs to one machine, which no other one is expected to join.
        start_level: The feature level to which the start of the stopped cluster raises a lower one.
        owner_uid: In a `ClusterOverview`, the Unix user that `admits_owner` refers to. Otherwise None.
    """

    coordinator_id: int = 0
    requested_data_dir: str = ""
    settings: SettingsRecord
    loopback: bool = True
    peers: dict[int, Address] = field(default_factory=dict)
    has_private_ray: bool = False
    start_level: int = FIRST_LEVEL
    owner_uid: int | None = None

    @property
    def directory(self) -> Path:
        """The coordinator's own directory."""
        return Path(self.data_dir, f"coordinator-{self.coordinator_id}")

    @property
    def port_offset(self) -> int:
        """The distance of the coordinator's port from a listener's first port."""
        return COORDINATOR_PORT_OFFSET + self.coordinator_id


@dataclass(frozen=True, kw_only=True)
class BrokerOptions(ActorOptions):
    """The options of a broker and of the other processes that it starts.

    Attributes:
        broker_id: The id of the broker.
        zone: The availability zone of its node, or "".
        coordinators: The addresses of the coordinators. Any of them may be active.
        pool_size: The number of slots, each of which is served by one replica actor.
        standbys: The number of additional replica actors that wait for a free slot.
    """

    broker_id: int
    zone: str = ""
    coordinators: tuple[Address, ...]
    pool_size: int = 1
    standbys: int = 0

    @property
    def directory(self) -> Path:
        """The broker's own directory."""
        return Path(self.data_dir, str(self.broker_id))

    @property
    def broker_lock(self) -> Path:
        """The lock file of the broker."""
        return self.directory / "lock"

    @property
    def groups_lock(self) -> Path:
        """The lock file of the group coordinator."""
        return self.directory / "locks" / "groups"

    @property
    def console_lock(self) -> Path:
        """The lock file of the console."""
        return self.directory / "locks" / "console"

    def replica_lock(self, slot: int) -> Path:
        """Returns the lock file of a slot."""
        return self.directory / "locks" / f"replica-{slot}"

    @property
    def port_offset(self) -> int:
        """The distance of the broker's port from a listener's first port."""
        return self.broker_id

    @property
    def groups_port_offset(self) -> int:
        """The distance of the group coordinator's port from a listener's first port."""
        return GROUPS_PORT_OFFSET + self.broker_id

    @property
    def console_port(self) -> int:
        """The configured port of the console, or 0."""
        return self.config.console_port or (self.config.port + CONSOLE_PORT_OFFSET if self.config.port else 0)

    def replica_port_offset(self, slot: int) -> int:
        """Returns the distance of a slot's port from a listener's first port."""
        # Brokers can have different pool sizes, so each broker reserves ports for the largest possible pool.
        ports_per_broker = self.config.num_replica_actors or DEFAULT_POOL_SIZE_MAX
        return REPLICA_PORT_OFFSET + self.broker_id * ports_per_broker + slot


class PlacementReport(msgspec.Struct, frozen=True):
    """The result of the placer's last round.

    Attributes:
        is_complete: Whether the placer has inspected all nodes. The other fields are empty until then.
        nodes: The number of live Ray nodes.
        brokers: The node of each broker that should be running, as text.
        coordinators: The node of each coordinator that should be a voter, as text.
        removing: The brokers whose removal is not complete. They still have replicas, a vote or processes.
        problems: The reasons why nodes that the cluster needs cannot be used.
        voter_nodes: The ids of the nodes that are suitable for a vote.
        moving: The free node to which each broker is about to move, as text.
        broker_nodes: The ids of the nodes on which the brokers that are in use last ran.
        coordinator_nodes: The ids of the nodes on which the coordinators last ran.
        is_ending: Whether Ray drains the nodes of all brokers, and no other node can replace them.
        backup_uri: The current value of `backup.uri`, or "". The node monitor needs it if the disks are lost.
    """

    is_complete: bool = False
    nodes: int = 0
    brokers: dict[int, str] = {}
    coordinators: dict[int, str] = {}
    removing: set[int] = set()
    problems: list[str] = []
    voter_nodes: set[str] = set()
    moving: dict[int, str] = {}
    broker_nodes: set[str] = set()
    coordinator_nodes: set[str] = set()
    is_ending: bool = False
    backup_uri: str = ""


class MetadataReplica(msgspec.Struct, frozen=True):
    """A summary of a coordinator's directory.

    Attributes:
        voter: Its identity in the quorum.
        end: The epoch and the index of the last entry, or (-1, -1) if the log is unreadable.
        membership: The newest membership in the log.
    """

    voter: Voter
    end: tuple[int, int]
    membership: Membership


class ClusterOverview(msgspec.Struct):
    """The active coordinator's view of the cluster.

    Attributes:
        bootstrap_servers: The addresses of the brokers' internal listeners.
        options: The coordinator's options, without the member token.
        metadata: All topics and their leaders.
        brokers: The registered brokers, except those that have been replaced or removed.
        replica_actors: The registered replica actors.
        coordinators: The registered coordinators, except those that are retiring.
        quorum: The state of the Raft quorum.
        sessions: The incarnations of the brokers and replica actors that have a session.
        missing: The actors that should be running but are not ready, by name, each with the reason.
        placement: The placer's report.
        controller: The facts that the health of the cluster depends on.
        console_broker: The broker whose node should run the console, or None if the console is disabled.
        console_url: The URL at which that console has registered, or None if it has never done so.
    """

    bootstrap_servers: str
    options: CoordinatorOptions
    metadata: MetadataResponse
    brokers: list[BrokerRecord]
    replica_actors: list[ReplicaActorRecord]
    coordinators: list[CoordinatorRecord]
    quorum: QuorumStatus
    sessions: set[str]
    missing: dict[str, str]
    placement: PlacementReport
    controller: ControllerReport
    console_broker: int | None = None
    console_url: str | None = None

    @property
    def external_bootstrap_servers(self) -> str:
        """The advertised addresses of the brokers' external listeners, or "" if they have none."""
        return format_addresses([broker.external for broker in self.brokers if broker.external])

    @property
    def schema_registry_url(self) -> str:
        """The URLs of the schema registry, on the external listeners if the brokers have them."""
        servers = self.external_bootstrap_servers or self.bootstrap_servers
        return format_urls(servers, self.options.config.clients_use_tls)


def coordinator_name(cluster: str, coordinator_id: int) -> str:
    """Returns the name of a coordinator's Ray actor."""
    return f"{cluster}/coordinator-{coordinator_id}"


def broker_name(cluster: str, broker_id: int) -> str:
    """Returns the name of a broker's Ray actor."""
    return f"{cluster}/broker-{broker_id}"


def replica_name(cluster: str, broker_id: int, number: int) -> str:
    """Returns the name of a replica actor. `number` is its preferred slot. Standbys have higher numbers."""
    return f"{broker_name(cluster, broker_id)}/replica-{number}"


def group_coordinator_name(cluster: str, broker_id: int) -> str:
    """Returns the name of a group coordinator's Ray actor."""
    return f"{broker_name(cluster, broker_id)}/groups"


def console_name(cluster: str, broker_id: int) -> str:
    """Returns the name of the console's Ray actor."""
    return f"{broker_name(cluster, broker_id)}/console"


def node_monitor_name(cluster: str) -> str:
    """Returns the name of the node monitor's Ray actor."""
    return f"{cluster}/node-monitor"


def console_url(config: BrokerConfig, host: str, port: int) -> str:
    """Returns the URL of a console that listens at an address."""
    return f"{'https' if config.security_protocol == 'SSL' else 'http'}://{format_address(host, port)}"
