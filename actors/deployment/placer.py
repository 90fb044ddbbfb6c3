"""Keeps the brokers and coordinators that are wanted running on the nodes of the Ray cluster: looks each second, starts
what is missing.

A part of every coordinator's process; only that of the active one does anything. It decides by
`coordination.reconcile.plan` and `coordination.coordinator_places`; Ray starts and restarts processes.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import msgspec

from rayqueue.actors.coordinator import Coordinator
from rayqueue.actors.deployment.nodes import (
    PROBE_TIMEOUT_S,
    NodeReport,
    alive_nodes,
    answered,
    ask,
    check_versions,
    report_of,
)
from rayqueue.actors.options import ANY_ADDRESS, LOOPBACK, BrokerOptions, CoordinatorOptions, Logging
from rayqueue.coordination.controller import Controller
from rayqueue.coordination.metadata import ClusterState
from rayqueue.coordination.placement import (
    DEFAULT_POOL_SIZE_MAX,
    BrokerCount,
    CoordinatorView,
    NodeView,
    plan_brokers,
    plan_coordinators,
)
from rayqueue.errors import BrokerNotAvailable, ConfigError, NotController, RayQueueError
from rayqueue.raft.messages import Voter
from rayqueue.raft.raft import QuorumStatus

log = logging.getLogger(__name__)

INTERVAL_S = 1.0
# A node that cannot be used is looked at again after this: what it lacked may have been installed.
LOOK_AGAIN_S = 60.0


class RayPlacer:
    """The reconciliation's thread.

    Args:
        start_broker, start_coordinator: starts an actor unless one of its name is there.
        nodes: what is known of nodes from the start, to one that founds a cluster; others are looked at when they turn
            up. Only those that can be used are kept.

    Attributes:
        problems: what keeps nodes from being used, by node id.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        start_broker: Callable[[BrokerOptions], None],
        start_coordinator: Callable[[CoordinatorOptions, list[NodeReport]], Any],
        nodes: Sequence[NodeReport] = (),
    ) -> None:
        self._coordinator = coordinator
        self._start_broker = start_broker
        self._start_coordinator = start_coordinator
        self._wanted = BrokerCount.of(coordinator.options.brokers)
        self._nodes = {node.node_id: node for node in nodes}
        self._asked: dict[str, Any] = {}  # those that are being looked at
        self._look_again_s = 0.0
        self._epoch = -1
        self._assigned: dict[int, str] = {}
        self._coordinators: dict[int, str] = {}
        self._wake = threading.Event()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="broker-placer", daemon=True)
        self._looked = False
        self.problems: dict[str, str] = {}

    def start(self) -> None:
        """Begins."""
        self._thread.start()

    def stop(self) -> None:
        """Starts nothing more; returns when nothing is being started."""
        self._stopping.set()
        self._wake.set()
        if self._thread.is_alive():
            self._thread.join(2 * INTERVAL_S)

    def want(self, brokers: int | None) -> None:
        """BrokerCount besides: at least so many brokers, or (None) one on every node. There are never fewer."""
        self._wanted = self._wanted.merge(brokers)
        self._looked = False
        self._wake.set()

    def missing_coordinators(self, voters: set[int]) -> dict[int, str]:
        """CoordinatorView that should vote and do not, and where."""
        return {
            one: f"on node {node_id[:8]} does not vote yet"
            for one, node_id in self._coordinators.items()
            if one not in voters
        }

    def missing(self, running: set[int]) -> dict[int, str]:
        """Brokers that should run and do not, and where; -1 while it has not looked since it was told their number."""
        if not self._looked:
            return {-1: "has not been assigned to a node yet"}
        nodes, assigned = dict(self._nodes), dict(self._assigned)
        return {
            broker_id: f"on node {nodes[node_id].address if node_id in nodes else node_id} has not registered"
            for broker_id, node_id in assigned.items()
            if broker_id not in running
        }

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                self._reconcile()
            except BrokerNotAvailable as error:
                log.debug("nothing to reconcile yet: %s", error)
            except Exception as error:
                # Ray may be away for a while, a node may go while it is asked: the next round begins anew.
                log.warning("Failed to place the brokers: %s: %s", type(error).__name__, error)
            self._wake.wait(INTERVAL_S)
            self._wake.clear()

    def _reconcile(self) -> None:
        try:
            there: _There = self._coordinator.look(
                lambda state, machine: _there(state, machine, self._coordinator.quorum)
            )
        except NotController:
            self._bring_back_voters()
            return
        if not there.cluster_id:
            return
        if there.epoch != self._epoch:
            # What this process knows of the disks may be old: another coordinator was active meanwhile, this one was
            # started as a standby, or Ray has restarted it with the arguments of its first start. A broker that is
            # restarting just now would get a second one beside it. Where there are no brokers yet nothing is missed.
            if self._epoch >= 0 or there.brokers:
                self._nodes, self._asked, self._assigned, self._coordinators = {}, {}, {}, {}
                self._look_again_s = 0.0
            self._epoch = there.epoch
        addresses = alive_nodes()
        self._look_at_new_nodes(addresses, there.cluster_id)
        views = [NodeView(node_id, frozenset(report.brokers)) for node_id, report in self._nodes.items()]
        wanted, running = self._wanted, there.brokers_running
        self._assigned = plan_brokers(views, {**self._assigned, **running}, running, there.brokers, wanted)
        self._reconcile_coordinators(there, addresses)
        if not self._asked:
            self._looked = self._wanted == wanted
        load = Counter(self._assigned.values())
        for broker_id, node_id in sorted(self._assigned.items()):
            if broker_id in running or self._stopping.is_set():
                continue
            self._start_broker(self._options(there, broker_id, self._nodes[node_id], load[node_id]))

    def _bring_back_voters(self) -> None:
        """Starts missing voters while no coordinator is active: a majority may be missing, and a voter's node may just
        have come back. Every coordinator that is left does this."""
        quorum = self._coordinator.quorum
        if quorum.leader is not None:
            return
        addresses = alive_nodes()
        self._look_at_new_nodes(addresses, self._coordinator.cluster_id)
        missing = set(quorum.membership.voters) - {quorum.me}
        for node in self._nodes.values():
            for voter in missing.intersection(Voter(*one) for one in node.directories.items()):
                options = self._coordinator_options(self._coordinator.cluster_id, voter.coordinator_id, node)
                self._start_coordinator(options, [])

    def _reconcile_coordinators(self, there: _There, addresses: dict[str, str]) -> None:
        """As many coordinators as should vote."""
        copies = {node_id: report.directories for node_id, report in self._nodes.items()}
        self._coordinators = plan_coordinators(
            there.coordinators, copies, addresses, self._coordinators, len(self._assigned)
        )
        running = there.coordinators.running
        for coordinator_id, node_id in sorted(self._coordinators.items()):
            if coordinator_id not in running and not self._stopping.is_set():
                options = self._coordinator_options(there.cluster_id, coordinator_id, self._nodes[node_id])
                self._start_coordinator(options, [])

    def _look_at_new_nodes(self, addresses: dict[str, str], cluster_id: str) -> None:
        """Looks at new nodes. Waits for slow ones only while no node is known, as what lies on their disks would be
        missed; later, a node that hangs must not keep the others from being looked after."""
        self._nodes = {node_id: report for node_id, report in self._nodes.items() if node_id in addresses}
        self._asked = {node_id: asked for node_id, asked in self._asked.items() if node_id in addresses}
        self.problems = {node_id: problem for node_id, problem in self.problems.items() if node_id in addresses}
        options = self._coordinator.options
        known = {*self._nodes, *self._asked, *self.problems}
        if time.monotonic() >= self._look_again_s:
            self._look_again_s = time.monotonic() + LOOK_AGAIN_S
            known = {*self._nodes, *self._asked}
        new = {node_id: address for node_id, address in addresses.items() if node_id not in known}
        self._asked |= ask(new, options.asked_data_dir, options.python_path)
        for node_id in answered(self._asked, 0 if self._nodes else PROBE_TIMEOUT_S):
            try:
                report = report_of(self._asked.pop(node_id), node_id, addresses[node_id], options.asked_data_dir)
                self._check(report, cluster_id, addresses.get(options.node_id))
                self._nodes[node_id] = report
                self.problems.pop(node_id, None)
            except RayQueueError as error:
                if self.problems.get(node_id) != str(error):
                    log.error("%s", error)
                self.problems[node_id] = str(error)
                if error.retriable:  # it did not answer, and may the next time
                    self._look_again_s = 0.0

    def _check(self, report: NodeReport, cluster_id: str, here: str | None) -> None:
        """Raises a RayQueueError when no broker of ours can run on the node. here: our own node's address; None: it
        counts as gone."""
        check_versions([report])
        strangers = {other for other in report.brokers.values() if other != cluster_id}
        if strangers:
            raise ConfigError(
                f"{report.data_dir} on node {report.address} belongs to cluster {', '.join(strangers)}, "
                f"not {cluster_id}"
            )
        if self._coordinator.options.loopback and here not in (None, report.address):
            raise ConfigError(
                f"Node {report.address} cannot join, because the cluster was started on one machine and listens only "
                "on the loopback interface. Shut the cluster down and start it again, or set listen.host."
            )

    def _coordinator_options(self, cluster_id: str, coordinator_id: int, node: NodeReport) -> CoordinatorOptions:
        """What a standby is started with."""
        mine = self._coordinator.options
        config = mine.config
        listen, advertised = addresses(mine.loopback, config.listen_host, config.advertised_host, node.address)
        return msgspec.structs.replace(
            mine,
            coordinator_id=coordinator_id,
            cluster_id=cluster_id,
            data_dir=node.data_dir,
            listen_host=listen,
            advertised_host=advertised,
            node_id=node.node_id,
            logging=Logging.of(node.data_dir, f"coordinator-{coordinator_id}", mine.logging.level),
            peers=tuple(sorted(self._coordinator.known.items())),
            token=self._coordinator.token,
        )

    def _options(self, there: _There, broker_id: int, node: NodeReport, on_node: int) -> BrokerOptions:
        """What a broker is started with; on_node: brokers that share the node's cores."""
        cluster = self._coordinator.options
        config = cluster.config
        listen, advertised = addresses(cluster.loopback, config.listen_host, config.advertised_host, node.address)
        return BrokerOptions(
            name=cluster.name,
            cluster_id=there.cluster_id,
            broker_id=broker_id,
            data_dir=node.data_dir,
            listen_host=listen,
            advertised_host=advertised,
            coordinators=tuple(address for _, address in sorted(self._coordinator.known.items())),
            token=self._coordinator.token,
            config=config,
            node_id=node.node_id,
            pool_size=config.num_replica_actors or max(1, min(DEFAULT_POOL_SIZE_MAX, node.cpus // on_node)),
            standbys=config.num_standby_replica_actors,
            logging=Logging.of(node.data_dir, f"broker-{broker_id}", cluster.logging.level),
            python_path=cluster.python_path,
        )


def addresses(loopback: bool, listen_host: str | None, advertised_host: str | None, address: str) -> tuple[str, str]:
    """(host to listen on, host to tell others) of a process on a node with this address.

    Args:
        loopback: whether the cluster is this machine alone. listen_host, advertised_host: as set, or None.
    """
    listen = listen_host or ("127.0.0.1" if loopback else address)
    if advertised_host:
        return listen, advertised_host
    if listen in ANY_ADDRESS:
        return listen, "127.0.0.1" if loopback else address
    return listen, listen


def is_loopback(listen_host: str | None, node_addresses: set[str]) -> bool:
    """Whether nobody outside this machine can reach the cluster: one machine, and no other host was set."""
    if listen_host is not None:
        return listen_host in LOOPBACK
    return len(node_addresses) <= 1


class _There(NamedTuple):
    """What the cluster has, and what of it is there.

    Attributes:
        brokers: all ids. brokers_running: id → node of those whose process is there.
    """

    epoch: int
    cluster_id: str
    brokers: list[int]
    brokers_running: dict[int, str]
    coordinators: CoordinatorView


def _there(state: ClusterState, machine: Controller, quorum: QuorumStatus) -> _There:
    running = {i: b.node_id for i, b in state.brokers.items() if machine.has_session(b.incarnation)}
    return _There(machine.epoch, state.cluster_id, list(state.brokers), running, CoordinatorView.of(state, quorum))
