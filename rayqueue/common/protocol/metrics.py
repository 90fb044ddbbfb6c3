"""The RPC that returns the metrics of one process, and the counters that it reports.

A process counts in these structs directly. Every counter starts at zero with each incarnation.

The fields of these structs are frozen. A new metric goes into `ProcessMetrics.named`, which needs no new version. Its
family in `console/prometheus.py` reads it from there.
"""

from __future__ import annotations

from bisect import bisect_left

import msgspec

from rayqueue.common.protocol.api import Api, Empty
from rayqueue.common.protocol.groups import DescribeGroupResponse
from rayqueue.common.protocol.health import ProcessHealth
from rayqueue.common.protocol.replica import LogDescription
from rayqueue.common.protocol.share import ShareGroupState
from rayqueue.common.protocol.transactions import DescribeTransactionResponse
from rayqueue.common.protocol.versions import ApiMessage

# The inclusive upper bounds of the buckets of every histogram, in seconds.
BUCKETS_S = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


class Histogram(ApiMessage):
    """A distribution of durations.

    Attributes:
        counts: The number of durations in each bucket. The last element counts those above all `BUCKETS_S`.
        sum_s: The sum of all durations.
    """

    counts: list[int] = msgspec.field(default_factory=lambda: [0] * (len(BUCKETS_S) + 1))
    sum_s: float = 0.0

    def observe(self, duration_s: float) -> None:
        """Counts one duration."""
        self.counts[bisect_left(BUCKETS_S, duration_s)] += 1
        self.sum_s += duration_s


class Traffic(ApiMessage, gc=False):
    """The records and bytes that a replica actor has received from producers and served to consumers for one topic."""

    records_in: int = 0
    bytes_in: int = 0
    records_out: int = 0
    bytes_out: int = 0
    records_rescued: int = 0


class ReplicationCounters(ApiMessage):
    """The counters of a replica actor that do not belong to a topic.

    Attributes:
        elections: The number of times that it took over the leadership of a partition.
        isr_shrinks: The number of replicas that left the ISR of a partition that it leads.
        isr_expands: The number of replicas that joined such an ISR.
        flushes: The durations of the fsyncs of its segments and of its journal.
        fetch_sessions: The number of fetch sessions that Kafka consumers have at present.
    """

    elections: int = 0
    isr_shrinks: int = 0
    isr_expands: int = 0
    flushes: Histogram = msgspec.field(default_factory=Histogram)
    fetch_sessions: int = 0


class ReplicaMetrics(ApiMessage):
    """The metrics of a replica actor.

    Attributes:
        traffic: The traffic by topic id. A topic is missing if the actor leads none of it and has had no traffic.
        logs: The logs that it leads, without their paths.
        log_bytes: The disk space of all its logs, including those that it follows.
    """

    counters: ReplicationCounters
    traffic: dict[bytes, Traffic]
    logs: list[LogDescription]
    log_bytes: int


class DiskMetrics(ApiMessage):
    """The file system of a broker's directory, and the number of quarantined logs in that directory."""

    total_bytes: int
    free_bytes: int
    quarantined: int


class ProcessMetrics(ApiMessage):
    """The metrics of one process.

    Attributes:
        loop_delay: The delays of a periodic timer on the event loop.
        connections: The number of open connections by kind: "native", "kafka" or "member". A broker also counts its
            "http" connections, and each "tunnel" of a proxy, which is one of its native connections.
        requests: The durations of the requests by protocol ("native", "kafka" or "http") and by the name of the API.
        client_bytes: The memory that clients are charged for, by direction: "requests" or "responses".
        evictions: The number of clients that were disconnected because they had stalled while that memory was short.
        audit_events: The number of events for the audit log, by their kind.
        throttled_s: The time by which clients have exceeded their quotas, by the type of the quota.
        replica: Only for a replica actor.
        disk: Only for a broker whose disk has responded.
        shards: For a group coordinator, the groups of each shard that it has loaded.
        share_shards: For a group coordinator, the progress of the share groups in each loaded shard of the share state.
        transaction_shards: For a group coordinator, the unfinished transactions of each shard that it has loaded.
        named: Further metrics by name. Each maps the values of its labels to a figure. A receiver ignores the names
            that it does not know, and must expect a process of another release to lack any name.
    """

    health: ProcessHealth
    loop_delay: Histogram
    connections: dict[str, int]
    requests: dict[str, dict[str, Histogram]]
    replica: ReplicaMetrics | None = None
    disk: DiskMetrics | None = None
    shards: dict[int, list[DescribeGroupResponse]] = {}
    client_bytes: dict[str, int] = {}
    evictions: int = 0
    share_shards: dict[int, list[ShareGroupState]] = {}
    transaction_shards: dict[int, list[DescribeTransactionResponse]] = {}
    audit_events: dict[str, int] = {}
    throttled_s: dict[str, float] = {}
    named: dict[str, dict[tuple[str, ...], float | Histogram]] = {}

    def figure(self, name: str) -> float | None:
        """Returns the metric in `named` that has no labels, or None if the process does not report it."""
        value = self.named.get(name, {}).get(())
        return None if isinstance(value, Histogram) else value


# The names in `ProcessMetrics.named`. A replica actor reports each of these as one figure without labels.
JOURNAL_FILL = "journal_fill"  # From 0 to 1.
KEPT_QUARANTINES = "kept_quarantines"
SCRUBBER_PROGRESS = "scrubber_progress"  # From 0 to 1. It is missing while the scrubber is turned off.
SCRUBBER_FINISHED_S = "scrubber_finished_s"  # In seconds since the epoch. It is missing before the first pass ends.
SCRUBBER_BYTES = "scrubber_bytes"
SCRUBBER_FINDINGS = "scrubber_findings"
SCRUBBER_FAILURES = "scrubber_failures"

METRICS = Api(10_500, "Metrics", Empty, ProcessMetrics, members_only=True)
