"""Selects the reports of the current partition leaders. A deposed leader can still report its outdated state."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.health import QueueReport, ShareProblem
from rayqueue.common.protocol.transactions import OpenTransaction


def from_current_leaders[Report: (OpenTransaction, QueueReport, ShareProblem)](
    reports: Iterable[Report], topics: Mapping[bytes, TopicInfo]
) -> list[Report]:
    """Leaves out the reports of deposed leaders and of unknown partitions. `topics` is by topic id."""
    current = []
    for report in reports:
        topic = topics.get(report.partition.topic_id)
        number = report.partition.partition
        if topic is None or number >= len(topic.partitions):
            continue
        if report.leader_epoch >= topic.partitions[number].leader_epoch:
            current.append(report)
    return current
