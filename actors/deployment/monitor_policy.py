"""The decisions of the node monitor. They use no clock and no I/O, and `node_monitor` carries them out."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Literal, NamedTuple

from rayqueue.server.cluster.options import PlacementReport

# The nodes of a Ray cluster get their signals at slightly different times. A draining head waits this long for them.
SIGNAL_SKEW_S = 10.0
DEFAULT_GRACE_S = 100.0  # For a drain without a deadline.


class Decision(NamedTuple):
    """What the monitor does next. The reason is a clause for the log."""

    action: Literal["wait", "shut down", "restart", "exit"]
    reason: str = ""


class MonitorPolicy:
    """Decides when the monitor shuts the cluster down, starts it again, or exits.

    Args:
        node_id: The monitor's own node.

    Attributes:
        placement: The last complete report of an active coordinator.
    """

    def __init__(self, node_id: str) -> None:
        self.placement = PlacementReport()
        self._node_id = node_id
        self._is_restart_pending = False  # It stays true through failed attempts, until the cluster runs again.
        self._draining_since_s: float | None = None

    def with_coordinators(
        self, reports: Iterable[PlacementReport], *, is_draining: bool, is_ray_ending: bool, now_s: float
    ) -> Decision:
        """Returns the decision for a cluster that has at least one coordinator.

        Args:
            reports: The reports of the coordinators that have responded.
            is_draining: Whether Ray drains the monitor's own node.
            is_ray_ending: Whether that drain ends all of Ray, because the node is a head without fault tolerance.
            now_s: The time of a monotonic clock.
        """
        # A standby sends an empty report, and so does a new leader until it has probed the nodes.
        current = next((report for report in reports if report.is_complete), None)
        self.placement = current or self.placement
        if is_ray_ending or (current is not None and current.is_ending):
            self._is_restart_pending = True
            return Decision("shut down", f"Ray is removing {'its head' if is_ray_ending else 'all nodes of brokers'}")
        if is_draining:
            if self._draining_since_s is None:
                self._draining_since_s = now_s
            # The other nodes got no signal, so only this node is replaced. The placer starts the next monitor.
            if now_s - self._draining_since_s >= SIGNAL_SKEW_S:
                return Decision("exit", "Ray is removing the monitor's node, and the cluster keeps running")
        return Decision("wait")

    def without_coordinators(self, staying_nodes: set[str]) -> Decision:
        """Returns the decision for a cluster without coordinators, given the live nodes that are not draining."""
        # The shutdown is complete, and Ray waits for the last actor of this node.
        if self._node_id not in staying_nodes:
            return Decision("exit", "the cluster is down, and Ray is removing the monitor's node")
        # Ray restarts a coordinator that crashes, so these were killed on purpose. For example, `rayqueue upgrade` is
        # replacing the only one. A start would compete with that command.
        last_nodes = self.placement.coordinator_nodes
        if not self._is_restart_pending and last_nodes and last_nodes <= staying_nodes:
            return Decision("exit", "the coordinators were stopped although their nodes are alive")
        self._is_restart_pending = True
        return Decision("restart", "the cluster has lost the nodes of its coordinators")

    def on_restarted(self, placement: PlacementReport) -> None:
        """Records that the cluster is running again."""
        self.placement = placement
        self._is_restart_pending = False

    def grace_s(self, deadlines_ms: Mapping[str, int], wall_ms: int) -> float:
        """Returns the time until Ray ends the first of the cluster's nodes, given the deadlines of Ray's drains."""
        needed = {self._node_id, *self.placement.broker_nodes, *self.placement.coordinator_nodes}
        timeouts_s = []
        for node_id, deadline_ms in deadlines_ms.items():
            # Ray reports 0 for a drain without a deadline. A node that has outlived its deadline sets no limit either.
            if node_id in needed and deadline_ms > wall_ms:
                timeouts_s.append((deadline_ms - wall_ms) / 1000)
        return min(timeouts_s, default=DEFAULT_GRACE_S)
