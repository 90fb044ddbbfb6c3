"""`NodeMonitor`, which shuts a cluster down before Ray removes its nodes, and starts it again when they return.

SIGTERM makes Ray *drain* a node. Ray ends a draining node as soon as it has no actor left, or at a deadline. The
monitor is an actor on the head for two reasons. It keeps the head alive during the shutdown, and it outlives the
brokers' nodes.

The placer starts the monitor, and `rayqueue shutdown` kills it. Its existence therefore means that the cluster should
be running. It stores nothing that the cluster needs. If all nodes return with empty disks, it restores a backup
that has the clean mark. It never forces a restore.
"""

from __future__ import annotations

import enum
import logging
import threading
import time
from dataclasses import replace
from pathlib import Path

from rayqueue.actors.deployment import lifecycle, nodes, ray_actors
from rayqueue.actors.deployment.ray_actors import REPORT_TIMEOUT_S
from rayqueue.actors.deployment.survey import WaitLog
from rayqueue.errors import RayQueueError, StorageError
from rayqueue.ray_api import named_actors, private
from rayqueue.server.data_files import CLUSTER_FILE, KnownCluster, write_json
from rayqueue.server.options import CoordinatorOptions, PlacementReport

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.5
# The interval for checking the cluster while no node is draining.
CHECK_INTERVAL_S = 3.0
RETRY_BACKOFF_S = 5.0
# The nodes of a Ray cluster get their signals at slightly different times. A draining head waits this long for them.
SIGNAL_SKEW_S = 10.0
# The parts of the grace period for the uploads and for their last round. The rest is for stopping the processes.
UPLOAD_SHARE = 0.6
LAST_ROUND_SHARE = 0.15
DEFAULT_GRACE_S = 100.0  # For a drain without a deadline.


class State(enum.Enum):
    """What the monitor expects of the cluster."""

    WATCHING = enum.auto()  # The cluster is running.
    RESTARTING = enum.auto()  # The cluster has lost its nodes, and the monitor must start it again.


class NodeMonitor:
    """Watches Ray's nodes on its own thread.

    Attributes:
        options: The options with which the cluster was last started.
        problem: The reason why the cluster is not running, or "".
    """

    def __init__(self, options: CoordinatorOptions) -> None:
        self.options = options
        self.problem = ""
        self._name = options.name
        self._cluster_id = options.cluster_id
        self._node_id = options.node_id
        self._placement = PlacementReport()  # The last report of an active coordinator.
        self._state = State.WATCHING
        self._draining_since_s: float | None = None  # Set when Ray drains the monitor's own node.
        self._upload_problem = ""
        try:
            write_json(Path(options.data_dir, CLUSTER_FILE), KnownCluster(options.cluster_id))
        except StorageError as error:
            log.warning("A start without min_nodes cannot recognize this cluster before its nodes join. %s", error)
        threading.Thread(target=self._run, name="node-monitor", daemon=True).start()

    def _run(self) -> None:
        next_check_s = 0.0
        while True:
            try:
                deadlines_ms = private.draining_nodes()
                if deadlines_ms or not self._placement.is_complete or time.monotonic() >= next_check_s:
                    next_check_s = time.monotonic() + CHECK_INTERVAL_S
                    self._check(deadlines_ms)
            except Exception as error:  # Ray raises many types. The next check starts over.
                self.problem = f"{type(error).__name__}: {error}"
                log.warning("The node monitor retries after an error: %s", self.problem)
                time.sleep(RETRY_BACKOFF_S)
            time.sleep(POLL_INTERVAL_S)

    def _check(self, deadlines_ms: dict[str, int]) -> None:
        coordinators = named_actors.find_all(self._name, "coordinator")
        if not coordinators:
            if self._node_id in deadlines_ms or self._was_stopped_by_operator():
                self._exit()
            else:
                self._restart()
            return
        reports = ray_actors.call_all(coordinators, "placement", timeout_s=REPORT_TIMEOUT_S, level=logging.DEBUG)
        is_ending = False
        for report in reports.values():
            if report.is_complete:
                self._placement = report
                is_ending = report.is_ending
        if self._node_id in deadlines_ms:
            self._draining_since_s = self._draining_since_s or time.monotonic()
            is_ending = is_ending or self._ray_ends_with_this_node()
        if is_ending:
            self._shut_down()
        elif self._draining_since_s and time.monotonic() - self._draining_since_s >= SIGNAL_SKEW_S:
            self._exit()  # The placer starts a monitor on the next head.

    def _ray_ends_with_this_node(self) -> bool:
        is_head = any(node.is_head and node.node_id == self._node_id for node in nodes.list_nodes())
        return is_head and not private.has_persistent_gcs()

    def _was_stopped_by_operator(self) -> bool:
        """Returns whether the coordinators have ended without their nodes. Release 0.3 does not kill the monitor."""
        staying = {node.node_id for node in nodes.list_nodes() if not node.is_draining}
        last_nodes = self._placement.coordinator_nodes
        return self._state is State.WATCHING and bool(last_nodes) and last_nodes <= staying

    def _exit(self) -> None:
        log.info("The node monitor is exiting")
        ray_actors.stop_node_monitor(self._name)

    def _shut_down(self) -> None:
        log.warning("Shutting down cluster %r, because Ray is removing its nodes", self._name)
        self.problem = "Ray has drained its nodes."
        self._state = State.RESTARTING
        try:
            lifecycle.call_active(self._name, "prepare_shutdown", timeout_s=REPORT_TIMEOUT_S)
        except RayQueueError as error:
            log.warning("Some replicas may move after the next start, because their brokers remain drained: %s", error)
        grace_s = self._grace_s()
        outcome = lifecycle.finish_uploads(self._name, grace_s * UPLOAD_SHARE, grace_s * LAST_ROUND_SHARE)
        self._upload_problem = outcome.problem
        lifecycle.shut_down_cluster(self._name, keeps_monitor=True)
        log.info("Cluster %r has shut down", self._name)

    def _grace_s(self) -> float:
        """Returns the time until Ray ends the first of the cluster's nodes."""
        needed = {self._node_id, *self._placement.broker_nodes, *self._placement.coordinator_nodes}
        timeouts_s = []
        for node_id, deadline_ms in private.draining_nodes().items():
            remaining_s = deadline_ms / 1000 - time.time()
            if node_id in needed and remaining_s > 0:
                timeouts_s.append(remaining_s)
        return min(timeouts_s, default=DEFAULT_GRACE_S)

    def _restart(self) -> None:
        wait_log = WaitLog()

        def report(message: str) -> None:
            self.problem = f"{self._upload_problem} {message}".lstrip()
            wait_log.report(message)
            if self._node_id in private.draining_nodes():
                self._exit()

        self._state = State.RESTARTING
        min_nodes = max(1, len(self._placement.broker_nodes))
        request = lifecycle.StartRequest.repeating(self.options, min_nodes, self._placement.backup_uri)
        request = request.continuing(replace(self.options, cluster_id=self._cluster_id))
        cluster = lifecycle.start_coordinators(request, self.options.requested_data_dir, report)
        log.warning("Cluster %r is running again", self._name)
        self.options = cluster.options
        self.problem = ""
        self._upload_problem = ""
        self._placement = cluster.placement
        self._state = State.WATCHING
