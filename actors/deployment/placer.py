"""Keeps the requested brokers and coordinators running on the nodes of the Ray cluster.

Every coordinator has a placer. The placer of the active coordinator compares the running actors with the plan from
`coordination.placement` once per second, and starts the missing ones.
"""

from __future__ import annotations

import dataclasses
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from rayqueue.actors.coordinator import Coordinator
from rayqueue.actors.deployment import nodes as probes
from rayqueue.actors.deployment.nodes import NodeReport, check_version, node_options
from rayqueue.actors.options import Address, BrokerOptions, CoordinatorOptions
from rayqueue.coordination.placement import (
    DEFAULT_POOL_SIZE_MAX,
    BrokerCount,
    CoordinatorView,
    NodeView,
    plan_brokers,
    plan_coordinators,
)
from rayqueue.errors import ConfigError, RayQueueError
from rayqueue.raft.messages import Voter
from rayqueue.raft.raft import QuorumStatus

log = logging.getLogger(__name__)

INTERVAL_S = 1.0
# An unusable node is probed again after this time, because rayqueue may have been installed in the meantime.
REPROBE_INTERVAL_S = 60.0


class _ControllerView(NamedTuple):
    """What the active coordinator knows. `running_brokers` maps the brokers that have a session to their nodes."""

    epoch: int
    brokers: list[int]
    running_brokers: dict[int, str]
    coordinators: CoordinatorView


class _ClusterView(NamedTuple):
    """A copy of the coordinator's state, taken on its event loop. `controller` is None on a standby."""

    cluster_id: str
    addresses: dict[int, Address]
    quorum: QuorumStatus
    controller: _ControllerView | None


class RayPlacer:
    """Implements `coordinator.Placer`. It has its own thread, because calls to Ray can block.

    Args:
        coordinator: The coordinator of this process.
        start_broker: Starts a broker unless it exists.
        start_coordinator: Starts a coordinator unless it exists.
        nodes: The nodes that have already been probed.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        start_broker: Callable[[BrokerOptions], None],
        start_coordinator: Callable[[CoordinatorOptions, list[NodeReport]], Any],
        nodes: Sequence[NodeReport] = (),
    ) -> None:
        self._coordinator = coordinator
        self._options = coordinator.options
        self._start_broker = start_broker
        self._start_coordinator = start_coordinator
        self._requested = BrokerCount.of(self._options.brokers)
        self._planned_for: BrokerCount | None = None
        self._epoch = -1
        # These dictionaries are keyed by node id.
        self._nodes = {node.node_id: node for node in nodes}
        self._probes: dict[str, Any] = {}
        self._problems: dict[str, str] = {}
        self._next_reprobe_s = 0.0
        # The planned node of each broker and of each coordinator.
        self._broker_nodes: dict[int, str] = {}
        self._coordinator_nodes: dict[int, str] = {}
        self._wakeup = threading.Event()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="placer", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        self._wakeup.set()
        if self._thread.is_alive():
            self._thread.join(2 * INTERVAL_S)

    def request_brokers(self, brokers: int | None) -> None:
        self._requested = self._requested.merge(brokers)
        self._wakeup.set()

    def missing_brokers(self, running: set[int]) -> dict[int, str]:
        if self._planned_for != self._requested:
            return {-1: "has not been assigned to a node yet"}
        nodes = self._nodes.copy()
        return {
            broker_id: f"on node {nodes[node_id].address if node_id in nodes else node_id} has not registered"
            for broker_id, node_id in self._broker_nodes.items()
            if broker_id not in running
        }

    def missing_coordinators(self, voters: set[int]) -> dict[int, str]:
        return {
            coordinator_id: f"on node {node_id[:8]} is not a voter yet"
            for coordinator_id, node_id in self._coordinator_nodes.items()
            if coordinator_id not in voters
        }

    def problems(self) -> list[str]:
        return sorted(self._problems.copy().values())

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                view = self._coordinator.call_on_loop(self._view)
                if view is not None and view.controller is not None:
                    self._reconcile(view, view.controller)
                elif view is not None and view.quorum.leader is None:
                    self._restart_voters(view)
            except Exception as error:  # Ray can be unavailable for a while. The next round starts over.
                log.warning("Failed to place the brokers: %s: %s", type(error).__name__, error)
            self._wakeup.wait(INTERVAL_S)
            self._wakeup.clear()

    def _view(self) -> _ClusterView | None:
        coordinator = self._coordinator
        if coordinator.node is None or not coordinator.cluster_id:
            return None
        quorum, controller = coordinator.node.raft.status(), coordinator.node.controller
        controller_view = None
        if controller is not None:
            brokers = controller.state.brokers
            running = {key: one.node_id for key, one in brokers.items() if controller.has_session(one.incarnation)}
            coordinators = CoordinatorView.of(controller.state, quorum)
            controller_view = _ControllerView(controller.epoch, list(brokers), running, coordinators)
        return _ClusterView(coordinator.cluster_id, dict(coordinator.addresses), quorum, controller_view)

    def _reconcile(self, view: _ClusterView, controller: _ControllerView) -> None:
        if controller.epoch != self._epoch:
            # Another coordinator may have created directories since the nodes were probed. With outdated reports, a
            # broker that is restarting would be started a second time on another node.
            if self._epoch >= 0 or controller.brokers:
                self._nodes, self._probes, self._broker_nodes, self._coordinator_nodes = {}, {}, {}, {}
                self._next_reprobe_s = 0.0
            self._epoch = controller.epoch
        alive = self._refresh_nodes(view.cluster_id)
        requested, running = self._requested, controller.running_brokers
        nodes = [NodeView(node_id, frozenset(node.brokers)) for node_id, node in self._nodes.items()]
        self._broker_nodes = plan_brokers(nodes, self._broker_nodes | running, running, controller.brokers, requested)
        directories = {node_id: node.coordinators for node_id, node in self._nodes.items()}
        self._coordinator_nodes = plan_coordinators(
            controller.coordinators, directories, alive, self._coordinator_nodes, len(self._broker_nodes)
        )
        if not self._probes:
            self._planned_for = requested

        for coordinator_id, node_id in sorted(self._coordinator_nodes.items()):
            if coordinator_id not in controller.coordinators.running:
                self._place_coordinator(view, coordinator_id, self._nodes[node_id])
        brokers_on_node = Counter(self._broker_nodes.values())
        for broker_id, node_id in sorted(self._broker_nodes.items()):
            if broker_id not in running:
                self._place_broker(view, broker_id, self._nodes[node_id], brokers_on_node[node_id])

    def _restart_voters(self, view: _ClusterView) -> None:
        """Starts the voters whose nodes have come back. Every coordinator does this while there is no leader."""
        self._refresh_nodes(view.cluster_id)
        others = set(view.quorum.membership.voters) - {view.quorum.me}
        for node in self._nodes.values():
            for coordinator_id, directory_id in node.coordinators.items():
                if Voter(coordinator_id, directory_id) in others:
                    self._place_coordinator(view, coordinator_id, node)

    def _refresh_nodes(self, cluster_id: str) -> dict[str, str]:
        """Forgets lost nodes and probes new ones. Returns the addresses of the live nodes."""
        alive = probes.alive_nodes()
        self._nodes = {node_id: node for node_id, node in self._nodes.items() if node_id in alive}
        self._probes = {node_id: task for node_id, task in self._probes.items() if node_id in alive}
        self._problems = {node_id: problem for node_id, problem in self._problems.items() if node_id in alive}
        skipped = {*self._nodes, *self._probes}
        if time.monotonic() < self._next_reprobe_s:
            skipped.update(self._problems)
        else:
            self._next_reprobe_s = time.monotonic() + REPROBE_INTERVAL_S
        data_dir = self._options.requested_data_dir
        for node_id in alive.keys() - skipped:
            self._probes[node_id] = probes.start_probe(node_id, data_dir, self._options.python_path)
        # The first plan must see all existing directories. Later, one hung node must not delay the others.
        for node_id in probes.finished(self._probes, 0 if self._nodes else probes.PROBE_TIMEOUT_S):
            try:
                node = probes.probe_result(self._probes.pop(node_id), node_id, alive[node_id], data_dir)
                self._check_node(node, cluster_id, alive.get(self._options.node_id))
            except RayQueueError as error:
                if self._problems.get(node_id) != str(error):
                    log.error("%s", error)
                self._problems[node_id] = str(error)
                if error.retriable:
                    self._next_reprobe_s = 0.0
            else:
                self._nodes[node_id] = node
                self._problems.pop(node_id, None)
        return alive

    def _check_node(self, node: NodeReport, cluster_id: str, own_address: str | None) -> None:
        """Raises `ConfigError` if the node cannot run a broker of this cluster."""
        check_version(node)
        if others := ", ".join(sorted(set(node.brokers.values()) - {cluster_id})):
            raise ConfigError(f"{node.data_dir} on node {node.address} belongs to cluster {others}, not {cluster_id}.")
        if self._options.loopback and own_address not in (None, node.address):
            raise ConfigError(
                f"Node {node.address} cannot join, because the cluster was started on one machine and listens only "
                "on the loopback interface. Shut the cluster down and start it again, or set listen.host."
            )

    def _place_coordinator(self, view: _ClusterView, coordinator_id: int, node: NodeReport) -> None:
        own = self._options
        options = dataclasses.replace(
            own,
            cluster_id=view.cluster_id,
            coordinator_id=coordinator_id,
            peers=view.addresses,
            **node_options(node, own.config, own.loopback),
        )
        if not self._stopping.is_set():
            self._start_coordinator(options, [])

    def _place_broker(self, view: _ClusterView, broker_id: int, node: NodeReport, brokers_on_node: int) -> None:
        own, config = self._options, self._options.config
        options = BrokerOptions(
            name=own.name,
            cluster_id=view.cluster_id,
            config=config,
            token=own.token,
            member_token=own.member_token,
            log_level=own.log_level,
            python_path=own.python_path,
            broker_id=broker_id,
            coordinators=tuple(address for _, address in sorted(view.addresses.items())),
            pool_size=config.num_replica_actors or max(1, min(DEFAULT_POOL_SIZE_MAX, node.cpus // brokers_on_node)),
            standbys=config.num_standby_replica_actors,
            **node_options(node, config, own.loopback),
        )
        if not self._stopping.is_set():
            self._start_broker(options)
