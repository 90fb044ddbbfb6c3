"""The admin client's operations on brokers, leaders and the placement of replicas."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from rayqueue.client.admin import descriptions
from rayqueue.client.admin.core import AdminCore, check_results
from rayqueue.client.admin.descriptions import ClusterDescription, PartitionReassignment
from rayqueue.client.admin.group_findings import add_group_findings
from rayqueue.client.arguments import PartitionLike, PartitionMap, limited_list, partition_key, topic_partitions
from rayqueue.common.health.cluster_status import ClusterStatus
from rayqueue.common.health.model import HealthModel
from rayqueue.common.network.addresses import format_urls
from rayqueue.common.protocol.api import MAX_CHANGED_PARTITIONS, Empty
from rayqueue.common.protocol.controller import (
    ELECT_LEADERS,
    REASSIGN_PARTITIONS,
    ElectLeadersRequest,
    Reassignment,
    ReassignPartitionsRequest,
)
from rayqueue.common.protocol.health import DESCRIBE_HEALTH, REPORT_TIMEOUT_S
from rayqueue.common.text.excerpts import quoted
from rayqueue.common.util.clock import wall_ms
from rayqueue.errors import ConfigError, InvalidReplicaAssignment, from_code
from rayqueue.types import TopicPartition

_KEEP_THROTTLE = -1
_NO_THROTTLE = 0


async def describe_cluster(core: AdminCore) -> ClusterDescription:
    return descriptions.describe_cluster(await core.refresh())


async def describe_health(core: AdminCore) -> ClusterStatus:
    return await add_group_findings(core, await describe_servers(core))


async def describe_servers(core: AdminCore) -> ClusterStatus:
    """Returns the status without the groups and the stages, which need many more requests."""
    # A broker may have to finish an earlier poll first, and each poll can wait for a process that hangs.
    report = await core.bounded(core.metadata.call_broker(DESCRIBE_HEALTH, Empty(), wait_s=2 * REPORT_TIMEOUT_S))
    index = max(core.change_index, report.controller.metadata_index if report.controller else -1)
    metadata = await core.bounded(core.metadata.refresh(None, index))
    status = HealthModel(metadata).status(report, wall_ms())
    url = format_urls(status.bootstrap_servers, uses_tls=core.network.security.tls)
    config = core.network.config
    if config.bootstrap_servers == "auto":
        return dataclasses.replace(status, schema_registry_url=url, name=config.cluster)
    return dataclasses.replace(status, schema_registry_url=url, queried_address=config.bootstrap_servers)


async def elect_leaders(core: AdminCore, partitions: Iterable[PartitionLike] | None, unclean: bool) -> int:
    if partitions is None:
        if unclean:
            raise ConfigError("An unclean election can lose acknowledged records, so you must name the partitions.")
        return (await core.change(ELECT_LEADERS, ElectLeadersRequest(None))).moved
    keys = [partition_key(tp) for tp in topic_partitions(partitions)]
    topics = await core.topics_of(keys)
    request = ElectLeadersRequest([(topics[name].topic_id, number) for name, number in keys], unclean)
    response = await core.change(ELECT_LEADERS, request)
    for (name, number), code in zip(keys, response.errors, strict=False):
        if code and unclean:
            raise from_code(code, f"No replica of {name}-{number} is online. Start one of its brokers.")
        if code:
            raise from_code(code, f"The preferred leader of {name}-{number} is offline or out of sync. Retry later.")
    return response.moved


async def reassign_partitions(
    core: AdminCore, assignment: PartitionMap[Sequence[int] | None], throttle: int | None
) -> None:
    if not isinstance(assignment, Mapping):
        raise ConfigError(
            f"assignment must be a dict from (topic, partition) to broker ids or None, not {quoted(assignment)}."
        )
    if throttle is not None and (type(throttle) is not int or throttle < 1):
        raise ConfigError(
            f"throttle must be an integer in bytes per second, or None for no limit, not {quoted(throttle)}."
        )
    targets = {partition_key(key): replicas for key, replicas in limited_list(assignment.items(), "partitions")}
    topics = await core.topics_of(targets)
    changes = [
        Reassignment(topics[name].topic_id, number, _broker_ids(replicas, f"{name}-{number}"))
        for (name, number), replicas in targets.items()
    ]
    if throttle is None:
        # The throttle applies to the whole cluster, so a cancellation must not lift it for other reassignments.
        throttle = _KEEP_THROTTLE if all(change.replicas is None for change in changes) else _NO_THROTTLE
    results = []
    # A request without changes still sets the throttle.
    for start in range(0, max(1, len(changes)), MAX_CHANGED_PARTITIONS):
        request = ReassignPartitionsRequest(changes[start : start + MAX_CHANGED_PARTITIONS], throttle)
        results += (await core.change(REASSIGN_PARTITIONS, request)).results
    check_results(results, "reassign")


async def list_partition_reassignments(core: AdminCore) -> dict[TopicPartition, PartitionReassignment]:
    return {
        TopicPartition(topic.name, p.partition): PartitionReassignment(
            list(p.replicas), list(p.adding), list(p.removing), list(p.isr)
        )
        for topic in (await core.refresh()).topics
        for p in topic.partitions
        if p.adding or p.removing
    }


def _broker_ids(replicas: Any, partition: str) -> list[int] | None:
    if replicas is None:
        return None
    if not isinstance(replicas, (list, tuple)) or not replicas or not all(type(item) is int for item in replicas):
        raise InvalidReplicaAssignment(
            f"The replicas of {partition} must be a list of broker ids, or None to cancel, not {quoted(replicas)}."
        )
    return limited_list(replicas, "replicas")
