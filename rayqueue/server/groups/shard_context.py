"""The settings of a shard, and the interface through which its classic groups, share groups and stages use it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from rayqueue.errors import RayQueueError
from rayqueue.server.coordinator_runtime.timers import Timers
from rayqueue.server.groups.assignors import Topics
from rayqueue.server.groups.group import ShardState
from rayqueue.server.groups.records import Record

MAX_EXPIRED_RECORDS_PER_STEP = 1_000
RETENTION_CHECK_INTERVAL_MS = 600_000

GroupMember = tuple[str, str]  # A group id and a member id.


@dataclass(frozen=True)
class GroupCoordinatorConfig:
    """The timeouts and limits of a shard.

    Attributes:
        heartbeat_interval_ms: The interval that members are given, unless a third of their session is shorter.
        disconnect_grace_ms: The time that a dynamic member has to reconnect. With -1, only session timeouts apply.
        recovery_grace_ms: The time that members have to reach the coordinator after a failover or a pause.
        pause_threshold_ms: A deadline that is noticed this late shows that the coordinator was paused.
        assignment_interval_ms: The minimum time between two target assignments of a group, so that members that join
            together are assigned together.
        initial_rebalance_delay_ms: The time for which an empty classic group waits for another new member.
        kafka_session_timeout_ms: The session timeout of Kafka clients that use KIP-848.
        kafka_heartbeat_interval_ms: Their heartbeat interval, unless a third of their session is shorter.
        kafka_reconciling_interval_ms: Their heartbeat interval while they wait for partitions, if that is shorter.
        revocation_warning_ms: A member without a rebalance timeout causes a warning if a revocation takes this long.
        offsets_retention_ms: The time for which unused offsets are kept, or None for as long as their topic.
        retention_check_interval_ms: The interval between checks for expired offsets and empty groups.
        unknown_topic_grace_ms: The time for which a newly loaded shard keeps the offsets of unknown topics, because
            its metadata may be outdated.
        max_group_size: The maximum number of members in a group.
        max_metadata_bytes: The maximum size of the metadata of a committed offset.
        max_write_bytes: The maximum size of the records of one request. The log would reject a much larger append,
            and that would unload the shard for all of its groups.
    """

    heartbeat_interval_ms: int = 5_000
    disconnect_grace_ms: int = 3_000
    recovery_grace_ms: int = 10_000
    pause_threshold_ms: int = 1_000
    assignment_interval_ms: int = 200
    initial_rebalance_delay_ms: int = 100
    kafka_session_timeout_ms: int = 45_000
    kafka_heartbeat_interval_ms: int = 3_000
    kafka_reconciling_interval_ms: int = 500
    revocation_warning_ms: int = 60_000
    offsets_retention_ms: int | None = None
    retention_check_interval_ms: int = RETENTION_CHECK_INTERVAL_MS
    unknown_topic_grace_ms: int = 60_000
    max_group_size: int = 2**31 - 1
    max_metadata_bytes: int = 4096
    max_write_bytes: int = 5 << 20


@dataclass(frozen=True)
class ShardContext:
    """What `ClassicGroup`, `ShareGroupManager` and `StageManager` use of their shard, until the shard is unloaded.

    Attributes:
        timers: The shard's timers. The shard passes each expired key to the handler that has set it.
        write: Replays records and appends them.
        check_size: Raises the given error type if records are too large for one append.
        write_if_small: Checks the size of records, and then writes them.
        respond: Answers a call with a response or an error, after the next append has been committed.
        now_ms: Returns the monotonic time of the current step.
        wall_ms: Returns the wall-clock time of the current step.
        epoch: Returns the coordinator epoch.
        config: Returns the current settings.
        topics: Returns the current topics by name.
        topic_names: Returns their names by topic id.
    """

    broker_id: int
    state: ShardState
    timers: Timers
    write: Callable[[list[Record]], None]
    check_size: Callable[[list[Record], type[RayQueueError]], None]
    write_if_small: Callable[[list[Record], type[RayQueueError]], None]
    respond: Callable[[Any, Any], None]
    now_ms: Callable[[], int]
    wall_ms: Callable[[], int]
    epoch: Callable[[], int]
    config: Callable[[], GroupCoordinatorConfig]
    topics: Callable[[], Topics]
    topic_names: Callable[[], dict[bytes, str]]
