"""The rules for the servers that Ray has restarted."""

from __future__ import annotations

from collections import Counter, defaultdict
from operator import attrgetter

from rayqueue.common.health.status import Finding, RestartStatus
from rayqueue.common.protocol.health import OUT_OF_MEMORY, ClusterReport, Restart

RECENT_MINUTES = 15
# This many recent kills for lack of memory on one node are a problem.
REPEATED_KILLS = 3


def recent_restarts(report: ClusterReport, now_ms: int) -> list[RestartStatus]:
    """Counts the recent restarts by process and cause. The latest comes first."""
    kinds: defaultdict[tuple[str, str, str], list[Restart]] = defaultdict(list)
    for process, process_report in report.processes:
        for restart in process_report.restarts if process_report else ():
            if now_ms - restart.time_ms <= RECENT_MINUTES * 60_000:
                kinds[restart.process, process.node_id, restart.cause].append(restart)
    recent = []
    for (name, node_id, cause), restarts in kinds.items():
        latest = max(restarts, key=attrgetter("time_ms"))
        recent.append(RestartStatus(name, node_id, cause, len(restarts), latest.time_ms, latest.detail))
    return sorted(recent, key=attrgetter("time_ms"), reverse=True)


def memory_findings(restarts: list[RestartStatus]) -> list[Finding]:
    """Describes each node on which Ray keeps killing servers. A restart does not remove that cause."""
    kills: Counter[str] = Counter()
    for restart in restarts:
        if restart.cause == OUT_OF_MEMORY:
            kills[restart.node_id] += restart.count
    findings = []
    for node_id, count in sorted(kills.items()):
        if count >= REPEATED_KILLS:
            description = (
                f"Ray has killed servers on node {node_id[:8]} {count} times in the last {RECENT_MINUTES} minutes, "
                "because the node was out of memory."
            )
            advice = "Its raylet.out lists the largest processes. Move other work off the node, or add memory."
            findings.append(Finding("brokers", description, advice))
    return findings
