"""The API behind the Overview page."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator
from dataclasses import asdict

from aiohttp import web

from rayqueue.common.health.stages import (
    PAUSED_STATES,
)
from rayqueue.common.health.status import PartitionStatus
from rayqueue.common.security.acls import Operation
from rayqueue.console.http import json_response, send_events
from rayqueue.console.listing import Json
from rayqueue.console.sample import BrokerSample, Sample, TopicSample
from rayqueue.console.sampler import SAMPLER
from rayqueue.console.timeline import limit_events
from rayqueue.console.visibility import Visibility, visible_sample
from rayqueue.console.visitor import VISITOR, on_cluster, requires

routes = web.RouteTableDef()


MAX_EVENTS = 100
# The map shows this many topics for each broker, and this many replicas of each. Those with problems come first.
MAP_TOPICS = 8
MAP_REPLICAS = 32


@routes.get("/api/changes")
@requires()
async def stream_changes(request: web.Request) -> web.StreamResponse:
    """Sends an event after every sample, at which the open page reloads its data."""

    async def changes() -> AsyncGenerator[tuple[str, int]]:
        version = -1
        while True:
            version = await request.app[SAMPLER].wait(version)
            yield "change", version

    return await send_events(request, changes())


@routes.get("/api/overview")
@requires(on_cluster(Operation.DESCRIBE))
async def describe_overview(request: web.Request) -> web.Response:
    """Returns the health, the history, the map and the timeline."""
    sampler = request.app[SAMPLER]
    sample = await visible_sample(request)
    topics = [topic for topic in sample.topics.values() if not topic.internal]
    replicas = _replicas_by_broker(topics)
    nodes = defaultdict(list)
    for broker in sample.brokers:
        nodes[broker.description.node_id].append(
            _describe_broker(sample, broker, replicas[broker.description.broker_id])
        )
    coordinators = [process for process in sample.status.processes if process.role == "coordinator"]
    return json_response(
        {
            "healthy": sample.status.healthy,
            "health": sample.health,
            "problems": sample.status.problems,
            "releases": sample.status.releases,
            "feature_level": sample.status.feature_level,
            "upgrade_advice": sample.status.upgrade_advice,
            "rejections": sample.status.rejections,
            "backup": sample.status.backup,
            "waiting_stages": [
                {"group_id": one.group_id, "label": one.label, "state": one.state, "letters": one.waiting_dead_letters}
                for one in sample.stages
                if one.waiting_dead_letters or one.state in PAUSED_STATES
            ],
            "queue_letters": {name: queue.dead_letters for name, queue in sample.queues.items() if queue.dead_letters},
            "restarts": sample.status.restarts,
            "rates": sample.rates and sample.rates._asdict(),
            "lag": sample.lag,
            "lag_s": sample.lag_s,
            "topics": len(topics),
            "partitions": sum(len(topic.status.partitions) for topic in topics),
            "groups": len(sample.groups),
            "nodes": [
                {
                    "node_id": node_id,
                    "brokers": nodes[node_id],
                    "coordinators": [
                        {"id": one.coordinator_id, "role": one.quorum_role, "state": one.state, "release": one.release}
                        for one in coordinators
                        if one.node_id == node_id
                    ],
                }
                for node_id in dict.fromkeys([*nodes, *(one.node_id for one in coordinators)])
            ],
            "history": sampler.history.cluster(),
            "events": limit_events(Visibility(VISITOR.get()).events(sampler.timeline.events()), MAX_EVENTS)[::-1],
        }
    )


def _replica_role(partition: PartitionStatus, broker_id: int) -> str:
    if partition.offline:
        return "offline"
    return "leader" if broker_id == partition.leader else "follower" if broker_id in partition.isr else "lagging"


def _replicas_by_broker(topics: list[TopicSample]) -> dict[int, dict[str, list[tuple[int, str]]]]:
    """Returns the partition and the role of each replica, by broker id and topic."""
    replicas: dict[int, dict[str, list[tuple[int, str]]]] = defaultdict(lambda: defaultdict(list))
    for topic in topics:
        for partition in topic.status.partitions:
            for broker_id in partition.replicas:
                replicas[broker_id][topic.info.name].append((partition.partition, _replica_role(partition, broker_id)))
    return replicas


def _describe_broker(sample: Sample, broker: BrokerSample, replicas: dict[str, list[tuple[int, str]]]) -> Json:
    def is_healthy(replica: tuple[int, str]) -> bool:
        return replica[1] in ("leader", "follower")

    shown = sorted(replicas, key=lambda name: all(map(is_healthy, replicas[name])))[:MAP_TOPICS]
    processes = [process for process in sample.status.processes if process.broker_id == broker.description.broker_id]
    return {
        **asdict(broker.description),
        "log_bytes": broker.log_bytes,
        "disk_free_bytes": broker.disk_free_bytes,
        "disk_total_bytes": broker.disk_total_bytes,
        "scrubber": broker.scrubber and asdict(broker.scrubber),
        "releases": sorted({process.release for process in processes if process.release}),
        "has_problem": any(process.state != "running" or process.disk_problem for process in processes),
        "topics": [
            {
                "name": name,
                "replicas": sorted(sorted(replicas[name], key=is_healthy)[:MAP_REPLICAS]),
                "more_replicas": max(0, len(replicas[name]) - MAP_REPLICAS),
            }
            for name in sorted(shown)
        ],
        "more_topics": len(replicas) - len(shown),
    }
