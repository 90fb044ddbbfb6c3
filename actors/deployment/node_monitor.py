"""`NodeMonitor`, which shuts a cluster down before Ray removes its nodes, and starts it again when they return.

SIGTERM makes Ray *drain* a node. Ray ends a draining node as soon as it has no actor left, or at a deadline. The
monitor is an actor on the head for two reasons. It keeps the head alive during the shutdown, and it outlives the
brokers' nodes.

The placer starts the monitor, and `rayqueue shutdown` kills it. Its existence therefore means that the cluster should
be running. It stores nothing that the cluster needs. If all nodes return with empty disks, it restores a backup
that has the clean mark. It never forces a restore.
"""

# Decision: The monitor calls the same functions as `rayqueue shutdown` and `rayqueue start`. A single-node Ray that
#   belongs to a program has no monitor, and the program's exit handler shuts the cluster down instead.
# Reason: No server can restart the cluster, because all of them end with their nodes. After the head has ended, the
#   other nodes cannot even report their own drains.
# Cost: A cluster has one more process. The drains and the storage of the GCS are only visible through Ray's private
#   API. A cluster whose nodes all drain does not wait for a replacement that might join within the grace period.

from __future__ import annotations

import logging
import threading
import time
from dataclasses import replace
from pathlib import Path

from rayqueue.actors.deployment import lifecycle, nodes, ray_actors
from rayqueue.actors.deployment.monitor_policy import MonitorPolicy
from rayqueue.actors.deployment.ray_actors import REPORT_TIMEOUT_S
from rayqueue.actors.deployment.survey import WaitLog
from rayqueue.common.ray import named_actors, private
from rayqueue.common.util.clock import wall_ms
from rayqueue.errors import RayQueueError, StorageError
from rayqueue.server.cluster.options import CoordinatorOptions
from rayqueue.server.storage.data_files import CLUSTER_FILE, KnownCluster, write_json

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.5
# The interval for checking the cluster while no node is draining.
CHECK_INTERVAL_S = 3.0
RETRY_BACKOFF_S = 5.0
# The parts of the grace period for the uploads and for their last round. The rest is for stopping the processes.
UPLOAD_SHARE = 0.6
LAST_ROUND_SHARE = 0.15


class NodeMonitor:
    """Watches Ray's nodes on its own thread, and carries out the decisions of a `MonitorPolicy`.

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
        self._policy = MonitorPolicy(options.node_id)
        self._upload_problem = ""
        try:
            write_json(Path(options.data_dir, CLUSTER_FILE), KnownCluster(options.cluster_id))
        except StorageError as error:
            log.warning("A start without min_nodes cannot recognize this cluster before its nodes join. %s", error)
        threading.Thread(target=self._run, name="node-monitor", daemon=True).start()

    def _run(self) -> None:
        next_check_s = time.monotonic()
        while True:
            try:
                deadlines_ms = private.draining_nodes()
                # A drain has a deadline, and a new monitor must learn the placement before the nodes can be lost.
                # Neither waits for the next regular check.
                if deadlines_ms or not self._policy.placement.is_complete or time.monotonic() >= next_check_s:
                    next_check_s = time.monotonic() + CHECK_INTERVAL_S
                    self._check(is_draining=self._node_id in deadlines_ms)
            except Exception as error:  # Ray raises many types. The next check starts over.
                self.problem = f"{type(error).__name__}: {error}"
                log.warning("The node monitor retries after an error: %s", self.problem)
                time.sleep(RETRY_BACKOFF_S)
            time.sleep(POLL_INTERVAL_S)

    def _check(self, is_draining: bool) -> None:
        if coordinators := named_actors.find_all(self._name, "coordinator"):
            reports = ray_actors.call_all(coordinators, "placement", timeout_s=REPORT_TIMEOUT_S, level=logging.DEBUG)
            action, reason = self._policy.with_coordinators(
                reports.values(),
                is_draining=is_draining,
                is_ray_ending=is_draining and self._ray_ends_with_this_node(),
                now_s=time.monotonic(),
            )
        else:
            staying = {node.node_id for node in nodes.list_nodes() if not node.is_draining}
            action, reason = self._policy.without_coordinators(staying)
        if action == "shut down":
            self._shut_down(reason)
        elif action == "restart":
            self._restart(reason)
        elif action == "exit":
            self._exit(reason)

    def _ray_ends_with_this_node(self) -> bool:
        is_head = any(node.is_head and node.node_id == self._node_id for node in nodes.list_nodes())
        return is_head and not private.has_persistent_gcs()

    def _exit(self, reason: str) -> None:
        log.info("The node monitor is exiting, because %s", reason)
        ray_actors.stop_node_monitor(self._name)

    def _shut_down(self, reason: str) -> None:
        log.warning("Shutting down cluster %r, because %s", self._name, reason)
        self.problem = "Ray has drained its nodes."
        try:
            lifecycle.call_active(self._name, "prepare_shutdown", timeout_s=REPORT_TIMEOUT_S)
        except RayQueueError as error:
            log.warning("Some replicas may move after the next start, because their brokers remain drained: %s", error)
        grace_s = self._policy.grace_s(private.draining_nodes(), wall_ms())
        outcome = lifecycle.finish_uploads(self._name, grace_s * UPLOAD_SHARE, grace_s * LAST_ROUND_SHARE)
        self._upload_problem = outcome.problem
        lifecycle.shut_down_cluster(self._name, keeps_monitor=True)
        log.info("Cluster %r has shut down", self._name)

    def _restart(self, reason: str) -> None:
        log.info("Starting cluster %r again, because %s", self._name, reason)
        wait_log = WaitLog()

        def report(message: str) -> None:
            self.problem = f"{self._upload_problem} {message}".lstrip()
            wait_log.report(message)
            # The wait for the nodes has no limit, and would keep a draining head alive until its deadline.
            if self._node_id in private.draining_nodes():
                self._exit("Ray is removing the monitor's node during the restart")

        min_nodes = max(1, len(self._policy.placement.broker_nodes))
        request = lifecycle.StartRequest.repeating(self.options, min_nodes, self._policy.placement.backup_uri)
        request = request.continuing(replace(self.options, cluster_id=self._cluster_id))
        cluster = lifecycle.start_coordinators(request, self.options.requested_data_dir, report)
        log.warning("Cluster %r is running again", self._name)
        self.options = cluster.options
        self.problem = ""
        self._upload_problem = ""
        self._policy.on_restarted(cluster.placement)
