"""Finds out what the nodes store before a start, and waits until enough of them have joined Ray.

The nodes of a Ray cluster boot in any order, so empty disks do not prove that there is no cluster. The rules are:

1. A new cluster is created only if there is no sign of an existing one, and if `min_nodes` nodes have joined. The signs
   are the directory of a broker or a coordinator, `cluster.json` on the head, and a running node monitor.
2. An existing cluster needs a majority of its voters and at least half of `min_nodes`. It then waits `LATE_NODES_S` for
   the other nodes, and starts without them.
3. If no node has a used directory and `min_nodes` nodes have joined, a start with `backup.uri` looks for a backup. The
   signs on the head do not prevent its restore. Without a backup, rule 1 applies.
4. Without `min_nodes`, the start raises an error instead of waiting.
"""

# Decision: A start trusts every sign of an existing cluster, and that cluster starts only with a majority of its
#   voters.
# Reason: A second, empty cluster accepts writes that can never be merged with the first one. A wait does no damage.
# Cost: If the head has no persistent disk either, only the node selector and `min_nodes` protect an early start.

from __future__ import annotations

import logging
import math
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from rayqueue.actors.deployment import nodes
from rayqueue.actors.deployment.node_tasks import call_on_node
from rayqueue.actors.deployment.nodes import NodeReport
from rayqueue.common.format.tiered.retries import repeat, retrying
from rayqueue.common.metadata.records import SettingsRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.util.commands import quote
from rayqueue.errors import ConfigError, RayQueueError, StorageError
from rayqueue.server.cluster.options import MetadataReplica
from rayqueue.server.controller.planner import coordinator_nodes, eligible_nodes, first_broker_nodes, least_loaded
from rayqueue.server.controller.settings import StartSettings, plan_start
from rayqueue.server.storage.data_files import CLUSTER_FILE

log = logging.getLogger("rayqueue.cluster")

POLL_INTERVAL_S = 0.5
LATE_NODES_S = 20.0
# The nodes are probed again after this time if a probe has failed, or if an operator may have changed their disks.
REPROBE_INTERVAL_S = 30.0
# A start assumes for this long that missing nodes are still booting. Until then it gives no advice for lost disks.
NODE_BOOT_S = 600.0
FIRST_WARNING_S = 10.0
WARNING_INTERVAL_S = 60.0

EMPTY_DISK_CAUSES = (
    "A volume may not be mounted, or the machines may be new. Ray's launcher replaces the stopped machines after any "
    "change of their node_config, such as the image or the instance profile, or of the SSH key, the subnets or the "
    "security group. To get the old machines back, revert the change, and run 'ray down' and 'ray up'."
)
# A waiting start rejects other starts in another directory, and a boot would wait for the old disks again.
_NEW_DIRECTORY = "run 'rayqueue shutdown', end any waiting start, and use another data directory from now on"
_RESTORE_ADVICE = (
    f" To continue from the backup instead, {_NEW_DIRECTORY}. A start with backup.uri then also restores the "
    "partitions that the remaining disks lack."
)


class WaitLog:
    """Logs what a start waits for. A long wait logs warnings, which Python prints without any configuration."""

    def __init__(self) -> None:
        self._message = ""
        self._next_warning_s = time.monotonic() + FIRST_WARNING_S

    def report(self, message: str) -> None:
        """Logs a message if it is new, or if a warning is due."""
        if time.monotonic() >= self._next_warning_s:
            self._next_warning_s = time.monotonic() + WARNING_INTERVAL_S
            log.warning("%s", message)
        elif message != self._message:
            log.info("%s", message)
        self._message = message


@dataclass(frozen=True)
class Survey:
    """What the nodes store at one moment.

    Attributes:
        reports: The nodes that are not draining.
        python_path: See `nodes.probe_all`.
        cluster_id: The id of the existing cluster, or "" if neither a directory nor a node monitor has one.
        replicas: The current replicas of the metadata log on the usable nodes, with the most advanced one first.
        settings: The settings with which the cluster would start.
        backup_uri: The location in which the start must look for a backup, or "" if the disks decide.
    """

    reports: list[NodeReport]
    python_path: str
    cluster_id: str
    replicas: list[MetadataReplica]
    settings: SettingsRecord
    backup_uri: str = ""

    @property
    def needs_restore(self) -> bool:
        """Whether the start must first look for a backup, or discard what an interrupted restore has left."""
        return bool(self.backup_uri) or (not self.replicas and any(node.unused_brokers for node in self.reports))

    def broker_nodes(self) -> list[NodeReport]:
        """Returns the nodes that are eligible for brokers, and the workers that have a broker on their own disk."""
        eligible = eligible_nodes(self.reports, self.settings.node_selector)
        holders = Counter(directory for node in self.reports for directory in node.brokers.values())
        found = []
        for node in self.reports:
            # The head joins first, so it can be the only node that sees a shared file system.
            has_own_broker = not node.is_head and any(holders[directory] == 1 for directory in node.brokers.values())
            if node in eligible or has_own_broker:
                found.append(node)
        return found

    def obstacle(self, min_nodes: int, is_overdue: bool, expects_nodes: bool = False) -> RayQueueError | None:
        """Returns the reason why the cluster cannot start with these nodes, or None if it can.

        Args:
            min_nodes: The expected number of nodes for brokers.
            is_overdue: Whether an existing cluster has waited long enough for a minority of them.
            expects_nodes: Whether the missing nodes are probably still booting.
        """
        if not self.reports:
            return ConfigError("All Ray nodes are shutting down. Wait until Ray has stopped, or add a node.")
        count = len(self.broker_nodes())
        joined = f"{count} of {min_nodes} nodes for brokers have joined Ray."
        if problem := self._missing_metadata():
            errors = [str(node.error) for node in self.broker_nodes() if node.error]
            is_booting = expects_nodes and count < min_nodes
            return StorageError(" ".join([problem, joined if is_booting else self._advice_for_metadata(), *errors]))
        # One broken node must not keep an existing cluster down. A new or a restored cluster needs all nodes.
        needed = math.ceil(min_nodes / 2) if self.cluster_id and self.replicas and is_overdue else min_nodes
        if count >= needed:
            return None
        if selector := self.settings.node_selector:
            condition = f"They must match the node selector {selector}, with the labels of 'ray start --labels'."
        else:
            condition = "Without a node selector, spot instances and GPU nodes count only if there is no stable node."
        return ConfigError(f"{joined} {condition}")

    def _missing_metadata(self) -> str:
        if self.replicas:
            membership = self.replicas[0].membership
            present = sum(replica.voter in membership.voters for replica in self.replicas)
            # A log without voters is empty or unreadable. Its coordinator reports that more precisely when it starts.
            if not membership.voters or present >= membership.majority:
                return ""
            return (
                f"The nodes have the metadata of {present} of the {len(membership.voters)} coordinators, and the "
                f"cluster needs {membership.majority}."
            )
        signs = []
        for node in self.reports:
            if node.cluster_ids:
                signs.append(f"{node.data_dir} on node {node}")
            elif node.has_cluster_file:
                signs.append(f"{node.data_dir}/{CLUSTER_FILE} on node {node}")
        # The start will either restore the metadata, or create the first cluster in this directory.
        if self.backup_uri or not (signs or self.cluster_id):
            return ""
        return (
            f"A cluster exists according to {', '.join(signs) or 'its node monitor'}, but the nodes with its metadata "
            "(coordinator-*/) have not joined Ray."
        )

    def _advice_for_metadata(self) -> str:
        """Returns the ways out of `_missing_metadata`."""
        if self.replicas:
            restore = _RESTORE_ADVICE if self.settings.config().backup_uri else ""
            return (
                f"Start the other nodes. If their disks are lost permanently, run 'rayqueue quorum recover'.{restore}"
            )
        workers = [node for node in self.broker_nodes() if not node.is_head]
        if workers and all(node.is_usable and not node.has_data for node in workers):
            first_step = f"The data directory is empty on all nodes for brokers. {EMPTY_DISK_CAUSES}"
        else:
            first_step = "Start them with their disks."
        return (
            f"{first_step} If the old disks are lost permanently, {_NEW_DIRECTORY}. The next start then creates a new "
            "cluster, or with backup.uri restores the backup."
        )

    def place_coordinators(self) -> dict[int, NodeReport]:
        """Returns a node for each replica of the metadata, or for the single first coordinator of a new cluster.

        Raises:
            RayQueueError: A node that a new cluster needs is not usable.
        """
        broker_nodes = self.broker_nodes()
        if not self.replicas:
            first = least_loaded(coordinator_nodes(broker_nodes, self.reports))
            nodes.check_usable([*broker_nodes, first])
            # The cluster gets the highest feature level of its first coordinator.
            nodes.check_usable(node.at_feature_level(first.release.max_level) for node in broker_nodes)
            return {0: first}
        placement: dict[int, NodeReport] = {}
        for replica in self.replicas:
            holders = nodes.holders_of(replica.voter, self.reports)
            preferred = [node for node in holders if node in broker_nodes]
            placement[replica.voter.coordinator_id] = least_loaded(preferred or holders, placement.values())
        return placement

    def place_brokers(self, count: int | None, loopback: bool) -> list[NodeReport]:
        """Returns the node of each broker of a new or a restored cluster."""
        reports = self.reports
        # A broker on another machine could not reach the coordinator.
        if loopback:
            address = self.place_coordinators()[0].address
            reports = [node if node.address == address else replace(node, is_usable=False) for node in reports]
        return first_broker_nodes(reports, self.settings.node_selector, count)

    def check_protocol_is_chosen(self) -> None:
        """Raises `ConfigError` if Ray encrypts its traffic, and the settings of a new cluster name no protocol."""
        encrypted = [node for node in (*self.broker_nodes(), *self.reports) if node.ray_tls]
        if not encrypted or "security.protocol" in self.settings.values:
            return
        settings = {"security.protocol": "SSL", **encrypted[0].ray_tls}
        options = " ".join("-c " + quote(f"{name}={value}") for name, value in settings.items())
        raise ConfigError(
            f"Ray uses TLS on node {encrypted[0]}, but that does not encrypt rayqueue's connections, so a new cluster "
            f"needs the setting security.protocol. To use Ray's certificates, pass config={settings} or {options}. "
            "Each node needs these paths, and a certificate for its IP address, or for 127.0.0.1 if the cluster "
            "listens only there. To send records unencrypted, set security.protocol=PLAINTEXT."
        )

    def check_locks(self) -> None:
        """Raises `StorageError` if the nodes for brokers share a file system whose locks do not exclude each other."""
        # Nodes that share a file system have the same directories. For a new cluster, all nodes are in one group.
        groups: dict[frozenset[str], list[NodeReport]] = {}
        for node in self.broker_nodes():
            if node.is_usable and (node.brokers or self.backup_uri or not self.cluster_id):
                groups.setdefault(frozenset(node.brokers.values()), []).append(node)
        for holder, *others in groups.values():
            if others:
                nodes.check_lock_excludes(holder, others, self.python_path)


def take_survey(data_dir: str, request: StartSettings, cluster_id: str, is_unattended: bool, backup_uri: str) -> Survey:
    """Probes all nodes, and reads the metadata on them.

    Args:
        data_dir: The data directory, which may start with `~`.
        request: The arguments of the start.
        cluster_id: The id of the cluster if the caller knows that one exists, or "".
        is_unattended: See `StartRequest`. An unusable node then counts as absent if another node with data is usable.
        backup_uri: The location of the backup that empty disks should get, or "".
    """
    from rayqueue.actors.runtime.coordinator_directory import settings_for_start  # See `nodes.find_metadata`.

    reports, python_path = nodes.probe_all(data_dir)
    is_empty = all(not node.coordinators and node.brokers.keys() <= node.unused_brokers for node in reports)
    # An interrupted restore can have left directories that no broker has used. They are not a cluster.
    if is_empty:
        reports = [replace(node, brokers={}, cluster_ids=frozenset()) for node in reports]
    # A head that knows a cluster and is still alone shows nothing about the disks of the workers.
    if not is_empty or (not is_unattended and all(node.is_head and node.has_cluster_file for node in reports)):
        backup_uri = ""
    cluster_id = nodes.find_cluster_id(reports) or cluster_id
    # A node that gets no process does not need rayqueue or the data directory.
    with_data = [node for node in reports if node.has_data]
    if not is_unattended or not any(node.is_usable for node in with_data):
        nodes.check_usable(with_data)
    replicas = nodes.find_metadata(reports, python_path)
    if replicas:
        newest = replicas[0].voter
        node = nodes.holders_of(newest, reports)[0]
        read = partial(call_on_node, node, python_path, settings_for_start, node.data_dir, newest.coordinator_id)
        try:
            with retrying():  # The node reads the store if the start changes backup.uri.
                settings = repeat(partial(read, request))
        except ConfigError as error:
            # A boot script passes the same settings at every boot. It runs unattended, so no operator corrects them.
            if not is_unattended:
                raise
            settings = read(replace(request, changes={}))
            log.warning("The cluster keeps all of its stored settings. %s", error)
    else:
        settings = plan_start(ClusterState(), request)
    return Survey(reports, python_path, cluster_id, replicas, settings, backup_uri)


def wait_for_nodes(
    take: Callable[[], Survey], min_nodes: int | None, is_running: Callable[[], bool], report: Callable[[str], None]
) -> Survey | None:
    """Returns a survey with which the cluster can start, or None if another caller has started it meanwhile.

    Args:
        take: Takes a survey.
        min_nodes: The argument of `rayqueue.start`.
        is_running: Returns whether the cluster has an active coordinator.
        report: Receives the reason for the wait after each poll.

    Raises:
        RayQueueError: Nodes are missing, and `min_nodes` is None.
    """
    survey = take()
    taken_s = time.monotonic()
    late_nodes_deadline_s = taken_s + LATE_NODES_S
    boot_deadline_s = taken_s + (0 if min_nodes is None else NODE_BOOT_S)
    is_overdue = False
    while obstacle := survey.obstacle(min_nodes or 1, is_overdue, time.monotonic() < boot_deadline_s):
        if is_running():
            return None
        if min_nodes is None:
            raise type(obstacle)(f"{obstacle} To wait for the nodes, pass min_nodes or --min-nodes.")
        lacks_required_nodes = survey.obstacle(min_nodes, is_overdue=True) is not None
        if lacks_required_nodes:
            report(f"Waiting for nodes. {obstacle}")
        else:
            report(f"Waiting up to {LATE_NODES_S:g} s for the remaining nodes. {obstacle}")
        time.sleep(POLL_INTERVAL_S)
        # A probe keeps the autoscaler from removing an idle node, so it is not repeated without a reason.
        current = {node.node_id for node in nodes.list_nodes() if not node.is_draining}
        has_changed = current != {node.node_id for node in survey.reports}
        has_errors = any(node.error for node in survey.broker_nodes())
        is_booting = len(survey.broker_nodes()) < min_nodes and time.monotonic() < boot_deadline_s
        needs_operator = has_errors or (isinstance(obstacle, StorageError) and not is_booting)
        if has_changed or (needs_operator and time.monotonic() - taken_s > REPROBE_INTERVAL_S):
            survey = take()
            taken_s = time.monotonic()
        if lacks_required_nodes:  # The time for the late nodes counts only while the cluster could start without them.
            late_nodes_deadline_s = time.monotonic() + LATE_NODES_S
        is_overdue = time.monotonic() >= late_nodes_deadline_s
    if min_nodes and (count := len(survey.broker_nodes())) < min_nodes:
        log.warning("Starting with %d of %d nodes. The others get their brokers when they join.", count, min_nodes)
    return survey
