"""The facts from which `rayqueue.common.health` decides whether a cluster is healthy, and the RPCs that return them."""

from __future__ import annotations

from collections.abc import Sequence

from rayqueue.common.protocol.api import Api, Empty
from rayqueue.common.protocol.features import FIRST_LEVEL, Release
from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.common.protocol.transactions import OpenTransaction, OverdueTransaction
from rayqueue.common.protocol.versions import ApiMessage, FrozenApiMessage


class Process(FrozenApiMessage, frozen=True):
    """A process that should be running according to the metadata.

    Attributes:
        name: The name of its actor within the cluster, such as "broker-0/replica-1".
        role: "coordinator", "broker", "replica" or "groups". Ray also knows of "standby" and "console".
        member_id: The id of the coordinator or the broker.
        slot: The slot of a replica actor, or -1.
        incarnation: The registered incarnation, or "" if the process has never registered.
    """

    name: str
    role: str
    member_id: int
    slot: int
    node_id: str
    incarnation: str
    host: str
    port: int


class Rejection(FrozenApiMessage, frozen=True):
    """The requests that were rejected with one error for one topic.

    Attributes:
        topic: The topic, or "" for requests without a valid topic name and for topics beyond the limit of the counter.
        error: The name of the error, such as "RecordTooLarge".
        count: The number of rejections. Each rejected batch of a produce request counts.
        time_ms: The time of the latest rejection, in milliseconds since the epoch.
        client: The id and the address of the client that received it.
        message: Its error message.
        is_missing_topic: Whether it was a request for the metadata of a topic that did not exist.
    """

    topic: str
    error: str
    count: int
    time_ms: int
    client: str
    message: str
    is_missing_topic: bool = False


# The kinds of `ShareProblem`. They are strings, so that a later release can add one.
STATE_UNAVAILABLE = "state_unavailable"
DEAD_LETTERS_FAIL = "dead_letters_fail"
LOCK_LIMIT = "lock_limit"
STATE_LIMIT = "state_limit"
DELAY_LIMIT = "delay_limit"
QUEUE_FULL = "queue_full"
BROKEN_WORKER = "broken_worker"
RESERVED_ITEM = "reserved_item"


class ShareProblem(FrozenApiMessage, frozen=True):
    """A reason why the records of a queue or a share group cannot move in one partition, or keep failing there.

    Attributes:
        leader_epoch: The epoch of the leader that reports it.
        detail: The last error, or "".
    """

    group_id: str
    partition: GroupPartition
    leader_epoch: int
    kind: str
    detail: str


class QueueReport(FrozenApiMessage, frozen=True):
    """The items of a queue according to its leader. `QueueSizeResponse` describes the counts.

    Attributes:
        longest_task_ms: The time for which the oldest running task has been running under this leader, or 0.
        idle_ms: The time since this leader has last delivered an item, or since it has loaded the queue.
    """

    partition: GroupPartition
    leader_epoch: int
    waiting: int
    delayed: int
    in_flight: int
    longest_task_ms: int
    idle_ms: int


# The errors of a full disk end with this advice.
FULL_DISK_ADVICE = (
    "Add disk space, or run 'rayqueue status' for the largest topics and the command that frees space. New writes "
    "then succeed"
)


class TopicUsage(FrozenApiMessage, frozen=True):
    """The space that the replicas of one topic take in a replica actor.

    Attributes:
        kept_bytes: Their size on the disk, without the part that the replicas delete when the disk is almost full.
        partition_bytes: The size of a partition as `retention.bytes` counts it. It is the mean that is weighted by
            `kept_bytes`, so half of it is a limit that deletes about half of the topic, even if one key dominates.
        holding_stage: A stage that keeps retention from deleting half of a partition, or "".
    """

    topic_id: bytes
    kept_bytes: int
    partition_bytes: int
    holding_stage: str

    @staticmethod
    def total(parts: Sequence[TopicUsage]) -> TopicUsage:
        """Adds up the usages of one topic. Each must have some `kept_bytes`."""
        kept_bytes = sum(part.kept_bytes for part in parts)
        partition_bytes = sum(part.partition_bytes * part.kept_bytes for part in parts) // kept_bytes
        return TopicUsage(parts[0].topic_id, kept_bytes, partition_bytes, max(part.holding_stage for part in parts))


class DiskUsage(FrozenApiMessage, frozen=True):
    """The space that the logs of a replica actor take.

    Attributes:
        reserved_bytes: The free space that the topics may not use.
        kept_bytes: The size of all logs on the disk, without `freeable_bytes`.
        freeable_bytes: The size of the records that are uploaded, deleted or beyond `retention.bytes`. The replicas
            free that space when the disk is almost full.
        largest_topics: The topics with the most `kept_bytes`, without the internal ones.
    """

    reserved_bytes: int
    kept_bytes: int
    freeable_bytes: int
    largest_topics: tuple[TopicUsage, ...]


# The causes of a `Restart`.
OUT_OF_MEMORY = "out of memory"
CRASH = "crash"


class Restart(FrozenApiMessage, frozen=True):
    """One unplanned exit of a server. `rayqueue.common.health.status.RestartStatus` describes the fields."""

    process: str
    time_ms: int
    cause: str
    detail: str


class ProcessReport(ApiMessage):
    """The state of one actor. The fields correspond to those of `rayqueue.cluster.ProcessStatus`.

    `rayqueue status`, `rayqueue doctor` and the console all receive this struct. To show another fact about a process,
    add a field, set it in `Actor.report`, and read it in `rayqueue.common.health.model`.

    Attributes:
        role: "coordinator", "broker", "replica", "groups" or "console".
        state: "starting", "waiting", "running" or "failed".
        problem: Why the actor is not running, or a problem that it has although it is running.
        error: The code of the error that corresponds to `problem`, or 0.
        quorum_role: For a coordinator, "active", "standby", or "empty" if it belongs to no cluster yet.
        slot: The slot that a replica actor serves, or -1.
        disk_problem: Why the process cannot write to its directory, or "".
        rejections: The requests of clients that the process has rejected.
        pending_settings: The changed settings that wait for a restart. For a coordinator, that is a restart of the
            whole cluster.
        release: The release that the process runs, or None if the process did not respond.
        codec: The implementation of `format.codec` that the process uses, "compiled" or "plain".
        external_port: The port that the external listener listens on, or 0.
        external: The advertised host and port of that listener, or None.
        hanging_transactions: The first of the open transactions in the process that no coordinator knows as open.
        overdue_transactions: The transactions that the process coordinates and that are older than the longest timeout.
        share_problems: The first problems of the queues and the share groups in the partitions that the process leads.
        queues: The largest queues that the process leads, without the empty ones.
        restarts: The latest restarts of a coordinator, or of all actors of a broker.
        cluster_name: The name by which Ray finds the cluster.
        compression_failures: By topic, why the process keeps failing to compress the segments of a partition.
        disk_free_bytes: The free space for the directory of a coordinator or a replica actor, or None if it is unknown.
        disk_usage: What takes the space of a replica actor's disk, or None for other processes.
        sync_s: The typical duration of a replica actor's recent small fsyncs, or None if it has had too few.
    """

    role: str
    pid: int
    incarnation: str
    state: str
    problem: str = ""
    error: int = 0
    host: str = ""
    port: int = 0
    node_id: str = ""
    directory: str = ""
    log_file: str = ""
    started_ms: int = 0
    quorum_role: str = ""
    slot: int = -1
    disk_problem: str = ""
    rejections: list[Rejection] = []
    pending_settings: list[str] = []
    release: Release | None = None
    codec: str = ""
    external_port: int = 0
    external: tuple[str, int] | None = None
    hanging_transactions: list[OpenTransaction] = []
    overdue_transactions: list[OverdueTransaction] = []
    share_problems: list[ShareProblem] = []
    queues: list[QueueReport] = []
    restarts: tuple[Restart, ...] = ()
    cluster_name: str = ""
    compression_failures: dict[str, str] = {}
    disk_free_bytes: int | None = None
    disk_usage: DiskUsage | None = None
    sync_s: float | None = None


class BackupReport(ApiMessage):
    """The state of the cluster's backup.

    Attributes:
        taken_ms: The last time at which the store is known to have had everything, or -1. It advances in an idle
            cluster too, although that writes no backup.
        age_ms: The time since then by the coordinator's clock, or -1.
        number: The number of the newest backup, or 0 if it is unknown.
        size: Its size in bytes.
        held_ms: The longest hold of the last cut.
        is_overdue: Whether the next backup should have finished long ago, or cannot succeed.
        cause: Why the last attempt has failed, or what the running one is waiting for, or "".
        rejects_writes: The reason why the cluster rejects all writes, or "".
        cleanup_error: Why the last cleanups of the store have failed, or "".
    """

    uri: str
    taken_ms: int
    age_ms: int = -1
    number: int = 0
    size: int = 0
    held_ms: float = 0.0
    is_overdue: bool = False
    cause: str = ""
    rejects_writes: str = ""
    cleanup_error: str = ""


class ControllerReport(ApiMessage):
    """What only the active coordinator knows.

    Attributes:
        metadata_index: The index of the next record in the metadata log.
        sessions: The incarnations that have a session.
        problems: The problems of the placement and of the quorum.
        voters: The ids of the coordinators that vote.
        feature_level: The feature level of the cluster.
        obstacles: The reasons not to stop a broker that the metadata does not show.
        backup: The state of the backup, or None if it is off.
        fenced_brokers: The fenced brokers that should be running. The metadata omits those without replicas.
    """

    epoch: int
    metadata_index: int
    sessions: set[str]
    problems: list[str]
    voters: list[int]
    feature_level: int = FIRST_LEVEL
    obstacles: tuple[str, ...] = ()
    backup: BackupReport | None = None
    fenced_brokers: tuple[Process, ...] = ()


class ProcessHealth(ApiMessage):
    """The response of one process. Only the active coordinator sets `controller`."""

    report: ProcessReport
    controller: ControllerReport | None = None


class ClusterReport(ApiMessage):
    """The reports of all processes at one moment.

    Attributes:
        processes: Each process that should be running, with its report or with None if it did not respond.
        controller: The report of the active coordinator, or None if none responded.
    """

    processes: list[tuple[Process, ProcessReport | None]]
    controller: ControllerReport | None


REPORT_HEALTH = Api(10_501, "ReportHealth", Empty, ProcessHealth, members_only=True)
# A client sends this request to a broker, which sends `REPORT_HEALTH` to every process.
DESCRIBE_HEALTH = Api(10_502, "DescribeHealth", Empty, ClusterReport)
# The time that a process has to respond to a request for its health or its metrics.
REPORT_TIMEOUT_S = 1.0
