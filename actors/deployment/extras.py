"""Finds the nodes that lack an extra which the schemas or the topics of a cluster need."""

from __future__ import annotations

import logging
from collections.abc import Iterable

from rayqueue.actors.deployment.nodes import NodeReport
from rayqueue.common.util.dependencies import ICEBERG
from rayqueue.errors import RayQueueError
from rayqueue.server.cluster.options import ClusterOverview

log = logging.getLogger("rayqueue.cluster")

REQUEST_TIMEOUT_MS = 10_000


def find_missing(cluster: ClusterOverview, reports: Iterable[NodeReport]) -> list[tuple[NodeReport, str]]:
    """Returns each node that lacks a package which the cluster needs, with the reason and the command to run."""
    incomplete = [report for report in reports if report.missing_dependencies]
    if not incomplete:
        return []
    # The imports would delay the start of every cluster.
    from rayqueue.admin import AdminClient
    from rayqueue.client.admin.subjects import needed_decoders

    needs = {}
    for topic in cluster.metadata.topics:
        if str(topic.configs.get("iceberg.enable")).lower() == "true":
            needs[ICEBERG] = f"The topic {topic.name!r} has iceberg.enable."
    try:
        with AdminClient(cluster=cluster.options.name, request_timeout_ms=REQUEST_TIMEOUT_MS) as admin:
            needs |= needed_decoders(admin.list_subjects())
    except RayQueueError as error:  # An upgrade must be able to replace the only broker after it has failed to start.
        log.warning("Cannot check whether the cluster's schemas need the extra 'registry': %s", error)
    missing = []
    for report in incomplete:
        for dependency, reason in needs.items():
            if problem := report.missing_dependencies.get(dependency.feature):
                missing.append((report, f"{reason} {problem}"))
    return missing


def broker_node_ids(cluster: ClusterOverview) -> set[str]:
    """Returns the nodes of the brokers, which check the schemas, write the tables and run the console."""
    return {broker.node_id for broker in cluster.brokers}
