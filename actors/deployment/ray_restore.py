"""Runs `actors.deployment.restore` on the nodes of a Ray cluster. `survey` decides when a start may do that.

* A start looks for a backup only if all of `min_nodes` have joined, and no node has a used directory. Otherwise the
  disks decide.
* `cluster.json` and the node monitor prevent a new cluster, but not a restore. The monitor itself never forces one.
* The name of an actor is the lock for the staging directories. Its holder probes the disks again, and cancels its tasks
  before it releases it.
* All generations share the cluster id. The newest metadata has the highest Raft epoch, and the tokens come from its
  nodes. The planner starts no broker on a directory that this metadata does not name. A fenced cluster leaves nodes
  with only such directories alone.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import ray

from rayqueue.actors.deployment import node_tasks, nodes
from rayqueue.actors.deployment.restore import (
    ClusterRestore,
    NewBroker,
    discard_unused,
    find_backup,
    report_new_cluster,
)
from rayqueue.actors.deployment.survey import Survey
from rayqueue.common.format.tiered.retries import retrying
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.common.ray import named_actors
from rayqueue.common.ray.plain_data import from_plain
from rayqueue.errors import ClusterMismatch, RayQueueError
from rayqueue.server.backup.restore import ChosenBackup, restored_settings
from rayqueue.server.cluster.options import ClusterOverview
from rayqueue.server.controller.settings import COPY_MODES, RestoreMode, StartSettings, is_loopback
from rayqueue.server.storage.data_files import check_backup_location

POLL_INTERVAL_S = 1.0
FINISH_TIMEOUT_S = 5.0
CANCEL_TIMEOUT_S = 10.0


class RayRestore:
    """Fills the disks of a survey that has found no data. The caller must hold `ray_actors.restore_lock`.

    Args:
        survey: A survey without an obstacle, which was taken under that lock.
        report: Receives the progress. During a long step, it receives the same message repeatedly.
    """

    def __init__(self, survey: Survey, report: Callable[[str], None]) -> None:
        self._survey = survey
        self._report = report
        self._progress = "Preparing the data directories..."

    def restore(self, request: StartSettings, mode: RestoreMode | None, brokers: int | None, at_ms: int | None) -> bool:
        """Restores the backup if there is one, and returns whether it has. See `ClusterRestore.restore`."""
        survey = self._survey
        chosen = self._find_backup(mode, at_ms) if survey.backup_uri else None
        for node in survey.reports:
            # An earlier restore was interrupted before these brokers could start.
            if node.unused_brokers:
                self._run([(node.node_id, partial(discard_unused, node.data_dir))])
        if chosen is None:
            return False
        survey.check_locks()
        new_brokers = self._plan_brokers(chosen, request, mode, brokers)
        ClusterRestore(request, mode, new_brokers, self._run, self._show, at_ms).restore(chosen)
        return True

    def _find_backup(self, mode: RestoreMode | None, at_ms: int | None) -> ChosenBackup | None:
        survey = self._survey
        uri = survey.backup_uri
        broker_nodes = survey.broker_nodes()
        nodes.check_usable(node.at_feature_level(THIS_RELEASE.max_level) for node in broker_nodes)
        if "://" not in uri:
            self._run([(node.node_id, partial(check_backup_location, uri, node.data_dir)) for node in broker_nodes])
        self._show(f"Looking for a backup in {uri}...")
        (chosen,) = self._run([(broker_nodes[0].node_id, partial(find_backup, uri, mode, at_ms))])
        if chosen is None and not survey.cluster_id:
            report_new_cluster(uri)
        # The node monitor remembers a cluster, whose disks can still return.
        if chosen and survey.cluster_id and (mode in COPY_MODES or chosen.entry.cluster_id != survey.cluster_id):
            raise ClusterMismatch(
                f"Cluster {survey.cluster_id} is waiting for its nodes, and the restore of {uri} would put another "
                "cluster in its place. Choose another cluster name, or run 'rayqueue shutdown' first."
            )
        if chosen and mode not in COPY_MODES:
            _check_original_is_elsewhere(chosen)
        return chosen

    def _plan_brokers(
        self, chosen: ChosenBackup, request: StartSettings, mode: RestoreMode | None, count: int | None
    ) -> list[NewBroker]:
        settings = restored_settings(chosen, request, mode in COPY_MODES)
        config = settings.config()
        # The original cluster had an explicit number of brokers, and the caller has chosen no other one.
        if count is None and settings.has_broker_count:
            count = chosen.state().size
        placed = self._survey.place_brokers(count, is_loopback(config, request.on_network))
        brokers = []
        for broker_id, node in enumerate(placed):
            pool_size = nodes.pool_size(config, node, not request.on_network, placed.count(node))
            brokers.append(NewBroker(broker_id, node.data_dir, node.node_id, pool_size, node.zone))
        return brokers

    def _show(self, message: str) -> None:
        self._progress = message
        self._report(message)

    def _run[T](self, calls: Sequence[tuple[str, Callable[[], T]]]) -> list[T]:
        """Implements `RunOnNodes` without a time limit. Ray fails a task whose node is lost."""

        def restore_step(function: Callable[[], T]) -> T:
            with retrying():
                return function()

        tasks = []
        try:
            for node_id, function in calls:
                tasks.append(node_tasks.run_on_node(node_id, self._survey.python_path, restore_step, function))
            while ray.wait(tasks, num_returns=len(tasks), timeout=POLL_INTERVAL_S)[1]:
                self._report(self._progress)
        except BaseException:  # No task may write to a staging directory after the lock has been released.
            # Ray can abort this process if a task ends while it is being cancelled, so a short step may finish.
            _, running = ray.wait(tasks, num_returns=len(tasks), timeout=FINISH_TIMEOUT_S)
            for task in running:
                ray.cancel(task, force=True)
            ray.wait(tasks, num_returns=len(tasks), timeout=CANCEL_TIMEOUT_S)
            raise
        return [named_actors.result(task, "restore_step", node_tasks.TIMEOUT_S) for task in tasks]


def _check_original_is_elsewhere(chosen: ChosenBackup) -> None:
    """Raises `ClusterMismatch` if the cluster from which a bucket was copied runs on this Ray.

    Both would have one cluster id, by which a deployment finds the supervisors that it replaces.
    """
    for name in named_actors.cluster_names():
        try:
            running = from_plain(named_actors.overview(name, named_actors.OVERVIEW_ATTEMPT_S), ClusterOverview)
        except RayQueueError:  # That cluster is not running, like the one that this start restores.
            continue
        if running.metadata.cluster_id == chosen.entry.cluster_id and running.options.config.backup_uri != chosen.uri:
            raise ClusterMismatch(
                f"The backup in {chosen.uri} is from cluster {name!r}, which runs on this Ray cluster. The stages of "
                "both would replace each other. Use another Ray cluster, or pass restore='copy' (--restore copy)."
            )
