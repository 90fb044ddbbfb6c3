"""Decides whether a broker may be stopped now. `rayqueue ready`, a rolling restart and an upgrade use these rules.

The rules for the voters need the state of the quorum, so the active coordinator applies them and reports the result.

The problems of queues and share groups never delay a rolling restart or an upgrade.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from rayqueue.common.health.status import ProcessStatus
from rayqueue.common.protocol.controller import MetadataResponse
from rayqueue.common.protocol.health import ControllerReport


def lagging_brokers(metadata: MetadataResponse) -> Iterator[tuple[int, str, bool]]:
    """Yields a broker's id, a description and whether it is down, for each fenced broker and each lagging replica."""
    for broker in metadata.brokers:
        if not broker.alive:
            yield broker.broker_id, f"broker {broker.broker_id} is down", True
    for topic in metadata.topics:
        for partition in topic.partitions:
            for number in sorted(set(partition.replicas) - {*partition.adding, *partition.isr}):
                yield number, f"{topic.name}-{partition.partition} is not in sync on broker {number}", False


def process_obstacles(required: Iterable[ProcessStatus], controller: ControllerReport | None) -> Iterator[str]:
    """Yields the reasons not to stop a broker that follow from the reports of the required processes."""
    if controller is None:
        yield "no active coordinator is responding"
    else:
        yield from controller.obstacles
    for process in required:
        if process.drain:
            yield f"{process.name} is out of service ({process.drain})"
        elif process.state != "running":
            yield f"{process.name} is not running ({process.state})"
