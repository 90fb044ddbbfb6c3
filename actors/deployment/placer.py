"""Starts and stops the brokers and coordinators on the nodes of the Ray cluster.

Every coordinator has a placer. The placer of the active coordinator passes the state of the cluster and of Ray's nodes
to `controller.planner` once per second, and carries out the resulting plan.
"""

from __future__ import annotations

import dataclasses
import logging
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import cached_property
from typing import Any, NamedTuple, Protocol

from rayqueue.actors.coordinator import Coordinator
from rayqueue.actors.deployment import local_ray, node_tasks, nodes as probes, rolling
from rayqueue.actors.deployment.nodes import NodeReport, broker_options, node_options
from rayqueue.common.metadata.voter import Voter
from rayqueue.common.util.clock import boot_ms
from rayqueue.errors import ConfigError, NotController, RayQueueError
from rayqueue.server.cluster.options import Address, BrokerOptions, CoordinatorOptions, PlacementReport
from rayqueue.server.controller.brokers import RetireCoordinators
from rayqueue.server.controller.drains import RemoveBroker
from rayqueue.server.controller.planner import ClusterView, Plan, Planner, RayNode, coordinator_nodes, eligible_nodes
from rayqueue.server.raft.raft import QuorumStatus

log = logging.getLogger(__name__)


INTERVAL_S = 1.0
# An unusable node is probed again after this time, because rayqueue may have been installed in the meantime.
REPROBE_INTERVAL_S = 60.0
MONITOR_INTERVAL_S = 5.0


class Actors(Protocol):
    """The operations on Ray actors that the placer needs. `ray_actors` implements them."""

    def start_broker(self, options: BrokerOptions) -> None: ...

    def start_coordinator(self, options: CoordinatorOptions, nodes: list[NodeReport]) -> Any | None: ...

    def start_node_monitor(self, options: CoordinatorOptions) -> None: ...

    def maintenance_lock(self, cluster: str) -> AbstractContextManager[None]: ...

    def stop_broker(self, cluster: str, broker_id: int) -> None: ...

    def delete_coordinator(self, cluster: str, voter: Voter) -> None: ...


class _CoordinatorView(NamedTuple):
    """A copy of the coordinator's state, taken on its event loop. `cluster` is None unless it is active."""

    cluster_id: str
    feature_level: int
    addresses: dict[int, Address]
    quorum: QuorumStatus
    cluster: ClusterView | None


class RayPlacer:
    """Implements `coordinator.Placer`. It has its own thread, because calls to Ray can block.

    Args:
        coordinator: The coordinator of this process.
        actors: Starts and stops the other actors.
        nodes: The nodes that have already been probed.

    Attributes:
        report: The result of the last round.
    """

    def __init__(self, coordinator: Coordinator, actors: Actors, nodes: Sequence[NodeReport] = ()) -> None:
        self.report = PlacementReport()
        self._coordinator = coordinator
        self._options = coordinator.options
        self._actors = actors
        self._epoch: int | None = None  # The last epoch in which this coordinator was active.
        self._planner = self._new_planner()
        self._stopped_brokers: set[int] = set()
        # The last coordinator that has retired with each id. Its directory can be newer than its node's report.
        self._retired: dict[int, Voter] = {}
        # These dictionaries are keyed by node id. The reports include those of unusable nodes.
        self._reports = {node.node_id: node for node in nodes}
        self._probes: dict[str, Any] = {}
        # Until the nodes that exist at the start of an epoch are probed, a missing directory may only be unseen.
        self._unprobed_nodes: set[str] = set()
        self._probe_deadline_s = time.monotonic() + node_tasks.TIMEOUT_S
        self._next_reprobe_s = time.monotonic() + REPROBE_INTERVAL_S
        self._next_monitor_check_s = time.monotonic()
        self._round_lock = threading.Lock()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="placer", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join(2 * INTERVAL_S)

    # Requests from the operator. They raise `NotController` if they have had no effect and should be repeated.

    def ensure_brokers(self, minimum: int | None) -> None:
        """Starts brokers until there are `minimum`. See `Planner.ensure_brokers`."""
        self._request(lambda planner, _: planner.ensure_brokers(minimum), self._eligible)

    def add_broker(self, node: str | None) -> int:
        """Starts another broker and returns its id. See `Planner.add_broker`."""
        return self._request(lambda planner, _: planner.add_broker(node), self._eligible if node is None else list)

    def remove_broker(self, request: RemoveBroker) -> None:
        """Starts or cancels the removal of a broker. One that has failed to register is stopped immediately."""
        broker_id = request.broker_id

        def remove(planner: Planner, cluster: ClusterView) -> None:
            if request.cancel or (node := planner.discard_broker(broker_id)) is None:
                self._submit(request)
                if request.cancel and broker_id in self._stopped_brokers:
                    # The next round probes the node again, because its report may be older than the directory.
                    self._reports.pop(cluster.brokers[broker_id].node_id, None)
            else:
                # The broker has never registered, so the controller has nothing to remove.
                self._actors.stop_broker(self._options.name, broker_id)
                if report := self._reports.pop(node.node_id, None):
                    probes.delete_broker_identity(report, broker_id)

        self._request(remove)
        with self._round_lock:
            self._run_round()  # The caller expects `report` to include the removal.

    def prepare_shutdown(self) -> None:
        """Stops placing, and keeps the brokers on the draining nodes in service. See `Planner.cancel_drains`."""
        with self._round_lock:
            view = self._coordinator.call_on_loop(self._view)
            if view is None or view.cluster is None:
                raise NotController(f"Coordinator {self._options.coordinator_id} is not active.")
            self._update_planner(view, view.cluster, 0)
            self._stopping.set()
            for request in self._planner.cancel_drains():
                self._submit(request)

    def _request[T](
        self,
        action: Callable[[Planner, ClusterView], T],
        candidates: Callable[[list[NodeReport]], list[NodeReport]] | None = None,
    ) -> T:
        """Runs an action. If it starts a broker, `candidates` selects the nodes that must have been probed."""
        with self._round_lock:
            view = self._coordinator.call_on_loop(self._view)
            if view is None or view.cluster is None or self._stopping.is_set():
                raise NotController(f"Coordinator {self._options.coordinator_id} is not active.")
            nodes = self._update_planner(view, view.cluster, INTERVAL_S if candidates else 0)
            # A node whose probe is still running may be the best choice, or may already have a broker's directory.
            if candidates and (
                self._unprobed_nodes
                or any(not (one.is_usable or one.error or one.is_draining) for one in candidates(nodes))
            ):
                raise NotController("The coordinator is still inspecting the nodes.")
            result = action(self._planner, view.cluster)
            self._execute(view, view.cluster, nodes)
            return result

    def _eligible(self, nodes: list[NodeReport]) -> list[NodeReport]:
        return eligible_nodes(nodes, self._options.settings.node_selector)

    # The rounds

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                with self._round_lock:
                    self._run_round()
            except Exception as error:  # Ray can be unavailable for a while. The next round starts over.
                log.warning("Failed to place the brokers: %s: %s", type(error).__name__, error)
            self._stopping.wait(INTERVAL_S)

    def _run_round(self) -> None:
        if self._stopping.is_set():
            return
        view = self._coordinator.call_on_loop(self._view)
        if view is not None and view.cluster is not None:
            nodes = self._update_planner(view, view.cluster, 0 if self.report.is_complete else INTERVAL_S)
            self._execute(view, view.cluster, nodes)
        elif view is not None and view.quorum.leader is None:
            # No coordinator is active, and none can be elected until a majority of the voters runs again.
            self._restart_voters(view)

    def _view(self) -> _CoordinatorView | None:
        coordinator = self._coordinator
        node = self._coordinator.node
        if node is None or not coordinator.cluster_id:
            return None
        # The committed state is used, because stopping an actor cannot be undone if a change is lost.
        quorum = node.raft.status()
        state = node.image.state
        cluster = None
        own = state.coordinators.get(quorum.me.coordinator_id)
        # A new leader waits for its own registration. Until then, the state describes its previous process.
        if node.controller is not None and own is not None and own.incarnation == coordinator.incarnation:
            cluster = ClusterView.of(state, node.controller.state.sessions, quorum)
        return _CoordinatorView(
            coordinator.cluster_id, state.feature_level, dict(coordinator.addresses), quorum, cluster
        )

    def _new_planner(self) -> Planner:
        settings = self._options.settings
        timeout_ms = self._options.config.broker_replacement_timeout_ms
        return Planner(settings.node_selector, settings.has_broker_count, timeout_ms)

    def _update_planner(self, view: _CoordinatorView, cluster: ClusterView, wait_s: float) -> list[NodeReport]:
        if view.quorum.epoch != self._epoch:
            # Another coordinator may have created directories since the nodes were probed. With outdated reports, a
            # broker that is restarting would be started a second time on another node.
            if self._epoch is not None or cluster.brokers:
                self._reports = {}
                self._probes = {}
            self._unprobed_nodes = {node.node_id for node in probes.list_nodes()}
            self._probe_deadline_s = time.monotonic() + node_tasks.TIMEOUT_S
            self._epoch = view.quorum.epoch
            self._planner = self._new_planner()
            self.report = PlacementReport()
            self._stopped_brokers = set()
        nodes = self._refresh_nodes(view, wait_s)
        self._unprobed_nodes &= self._probes.keys()
        # A node that hangs must not block the placement on the others forever.
        if self._unprobed_nodes and time.monotonic() >= self._probe_deadline_s:
            log.warning(
                "Placing without the nodes %s, because their probes have timed out", sorted(self._unprobed_nodes)
            )
            self._unprobed_nodes.clear()
        self._planner.replacement_timeout_ms = self._options.config.broker_replacement_timeout_ms
        self._planner.update(cluster, nodes, boot_ms(), knows_disks=not self._unprobed_nodes)
        return nodes

    def _execute(self, view: _CoordinatorView, cluster: ClusterView, nodes: list[NodeReport]) -> None:
        name = self._options.name
        plan = self._planner.plan()
        reports = {node.node_id: node for node in nodes}
        for request in plan.drains:
            reason = request.drain.reason
            if reason is not None and request.drain.broker_id not in cluster.drains:
                log.warning(
                    "Took broker %d out of service, because its node is %s", request.drain.broker_id, reason.value
                )
            self._submit(request)
        for coordinator_id, node in sorted(plan.start_coordinators.items()):
            report = reports[node.node_id]
            # A registered coordinator returns to its directory. A new one must start with an empty log.
            if coordinator_id in cluster.coordinators or self._clear_directory(coordinator_id, report):
                self._start_coordinator(view, coordinator_id, report)
        for broker_id, node in sorted(plan.start_brokers.items()):
            self._start_broker(view, cluster, broker_id, reports[node.node_id])
        if plan.retire:
            log.info("Retiring the coordinators %s", ", ".join(str(voter.coordinator_id) for voter in plan.retire))
            self._submit(RetireCoordinators(plan.retire))
        for voter in plan.stop_coordinators:
            log.info("Deleting coordinator %d, because it has left the quorum", voter.coordinator_id)
            self._retired[voter.coordinator_id] = voter
            self._actors.delete_coordinator(name, voter)
            self._submit(RetireCoordinators([voter], have_left=True))
        for broker_id in plan.stop_brokers:
            # The plan repeats a stopped broker in every round. It is stopped again only if it still has a session.
            if broker_id not in self._stopped_brokers or broker_id in cluster.running:
                log.info("Stopping broker %d, because it is out of service and no longer needed", broker_id)
                self._actors.stop_broker(name, broker_id)
        self._stopped_brokers = set(plan.stop_brokers)
        # A move takes a broker offline, so each round moves at most one.
        if plan.move_brokers:
            broker_id = min(plan.move_brokers)
            self._move_broker(broker_id, plan.move_brokers[broker_id])
        # A start and the node monitor act on the report, so it must not describe only a part of the nodes.
        if not self._unprobed_nodes:
            self._start_node_monitor(view, nodes)
            self._publish(cluster, nodes, plan)

    def _submit(self, request: Any) -> None:
        self._coordinator.call_coroutine(lambda: self._coordinator.submit(request))

    def _publish(self, cluster: ClusterView, nodes: list[NodeReport], plan: Plan) -> None:
        # A node that the cluster has no use for does not need rayqueue, so its error is not a problem.
        wanted = self._eligible(nodes) if plan.lacks_brokers else []
        problems = sorted(str(node.error) for node in nodes if node.error and (node.has_data or node in wanted))
        for problem in set(problems) - set(self.report.problems):
            log.error("%s", problem)
        brokers = {number: node for number, node in self._planner.brokers.items() if number not in plan.stop_brokers}
        staying = [node for number, node in brokers.items() if number not in cluster.removed]
        in_use = (cluster.brokers.keys() - cluster.drains.keys()) | cluster.with_replicas
        # A node that has just joined has no report yet, and may still take over from the draining nodes.
        may_get_replacement = any(node.node_id not in self._reports for node in self._eligible(nodes))
        self.report = PlacementReport(
            is_complete=True,
            nodes=len(nodes),
            brokers={number: str(node) for number, node in brokers.items() if node.is_usable},
            coordinators={number: str(node) for number, node in self._planner.coordinators.items()},
            removing=cluster.removed - self._stopped_brokers,
            problems=problems,
            voter_nodes={node.node_id for node in coordinator_nodes(staying, nodes) if node.is_usable},
            moving={number: str(node) for number, node in plan.move_brokers.items()},
            broker_nodes={cluster.brokers[number].node_id for number in in_use},
            coordinator_nodes={record.node_id for record in cluster.coordinators.values()},
            is_ending=plan.is_ending and not may_get_replacement,
            backup_uri=self._options.config.backup_uri or "",
        )

    def _restart_voters(self, view: _CoordinatorView) -> None:
        """Starts the voters whose nodes have come back. Every coordinator does this while there is no leader."""
        others = set(view.quorum.membership.voters) - {view.quorum.me}
        for node in self._refresh_nodes(view, 0):
            for coordinator_id, directory_id in node.coordinators.items():
                if node.is_usable and Voter(coordinator_id, directory_id) in others:
                    self._start_coordinator(view, coordinator_id, node)

    # Nodes

    def _refresh_nodes(self, view: _CoordinatorView, wait_s: float) -> list[NodeReport]:
        """Forgets lost nodes, probes new ones, and returns all live nodes. Ray runs no task on a draining node."""
        alive = probes.list_nodes()
        staying = {node.node_id: node for node in alive if not node.is_draining}
        self._reports = {node_id: report for node_id, report in self._reports.items() if node_id in staying}
        self._probes = {node_id: task for node_id, task in self._probes.items() if node_id in staying}
        is_due = time.monotonic() >= self._next_reprobe_s
        if is_due:
            self._next_reprobe_s = time.monotonic() + REPROBE_INTERVAL_S
        # Ray counts a node as busy while it runs a probe, so a node that the cluster does not need is probed once.
        wanted = {node.node_id for node in self._eligible(alive)}
        data_dir = self._options.requested_data_dir
        for node_id in staying.keys() - self._probes.keys():
            report = self._reports.get(node_id)
            # The node is new, or it did not respond, or an operator may have repaired it since its last probe.
            if report is None or (
                report.error and (report.error.retriable or (is_due and (report.has_data or node_id in wanted)))
            ):
                python_path = self._options.python_path
                self._probes[node_id] = probes.start_probe(staying[node_id], data_dir, python_path, view.quorum.me)
        own_address = next((node.address for node in alive if node.node_id == self._options.node_id), None)
        for node_id in probes.finished(self._probes, wait_s):
            self._reports[node_id] = probes.probe_result(self._probes.pop(node_id), staying[node_id], data_dir)
        return [self._check_node(node, view, own_address) for node in alive]

    def _check_node(self, node: NodeReport, view: _CoordinatorView, own_address: str | None) -> NodeReport:
        """Returns the node's report, with an error if the node cannot run the actors of this particular cluster."""
        report = self._reports.get(node.node_id, node)
        cluster_id = view.cluster_id
        error: RayQueueError | None = None
        if others := ", ".join(sorted(report.cluster_ids - {cluster_id})):
            error = ConfigError(f"{report.data_dir} on node {node} belongs to cluster {others}, not {cluster_id}.")
        elif self._options.loopback and own_address not in (None, node.address):
            error = ConfigError(
                f"Node {node} cannot run a broker, because the cluster listens only on the loopback interface. Shut "
                "the cluster down and start it again, or set listen.host."
            )
        elif view.cluster is not None and view.cluster.may_belong_to_successor(report):
            error = ConfigError(
                f"{report.data_dir} on node {node} may belong to the restored cluster that has replaced this one. To "
                "continue with that cluster, run 'rayqueue shutdown', and start again when its nodes have joined."
            )
        elif view.cluster is not None:  # Only the active coordinator knows the current level.
            error = report.at_feature_level(view.feature_level).error
        if error is not None and report.is_usable:
            report = self._reports[node.node_id] = dataclasses.replace(report, is_usable=False, error=error)
        return report

    # Actors

    def _options_on(self, node: NodeReport, view: _CoordinatorView) -> CoordinatorOptions:
        own = self._options
        return dataclasses.replace(
            own, cluster_id=view.cluster_id, peers=view.addresses, **node_options(node, own.config, own.loopback)
        )

    def _start_coordinator(self, view: _CoordinatorView, coordinator_id: int, node: NodeReport) -> None:
        options = dataclasses.replace(self._options_on(node, view), coordinator_id=coordinator_id)
        if not self._stopping.is_set():
            self._actors.start_coordinator(options, [])

    def _clear_directory(self, coordinator_id: int, node: NodeReport) -> bool:
        """Makes room for a new coordinator, and returns whether it can start.

        It must not use the directory of a former coordinator, whose log may contradict the current log.
        """
        former = set()
        if coordinator_id in node.coordinators:
            former.add(Voter(coordinator_id, node.coordinators[coordinator_id]))
        if coordinator_id in self._retired:
            former.add(self._retired[coordinator_id])
        return all(probes.set_aside_coordinator(node, self._options.python_path, voter) for voter in former)

    def _move_broker(self, broker_id: int, node: RayNode) -> None:
        """Stops a broker if the cluster can spare it. A later round starts it on the other node."""
        if self._stopping.is_set() or list(rolling.problems(self._coordinator.overview())):
            return
        try:
            with self._actors.maintenance_lock(self._options.name):
                log.info("Moving broker %d to node %s, which shares its file system", broker_id, node)
                rolling.shut_down_broker(self._options.name, broker_id)
                self._planner.move_broker(broker_id, node)
        except ConfigError as error:
            log.info("Broker %d moves later. %s", broker_id, error)

    def _start_node_monitor(self, view: _CoordinatorView, nodes: list[NodeReport]) -> None:
        """Starts the monitor on the head, or on this node if the head cannot run it."""
        if time.monotonic() < self._next_monitor_check_s or self._stopping.is_set():
            return
        if len(nodes) == 1 and self._ray_belongs_to_program:  # The program shuts the cluster down when it exits.
            return
        head = next((node for node in nodes if node.is_head), None)
        # The head is being replaced, or its probe has no result yet. A monitor on this node would be lost together with
        # the brokers, so the placer waits.
        if head is None or head.node_id in self._probes or head.is_draining or (head.error and head.error.retriable):
            return
        self._next_monitor_check_s = time.monotonic() + MONITOR_INTERVAL_S
        node = head if head.has_node_monitor else self._reports.get(self._options.node_id)
        if node is not None:
            self._actors.start_node_monitor(self._options_on(node, view))

    @cached_property
    def _ray_belongs_to_program(self) -> bool:
        return local_ray.belongs_to_program()

    def _start_broker(self, view: _CoordinatorView, cluster: ClusterView, broker_id: int, node: NodeReport) -> None:
        brokers_on_node = sum(other.node_id == node.node_id for other in self._planner.brokers.values())
        previous_size = cluster.brokers[broker_id].pool_size if broker_id in cluster.brokers else 0
        options = dataclasses.replace(
            broker_options(self._options, broker_id, node, brokers_on_node, previous_size),
            cluster_id=view.cluster_id,
            coordinators=tuple(address for _, address in sorted(view.addresses.items())),
        )
        if not self._stopping.is_set():
            self._actors.start_broker(options)
