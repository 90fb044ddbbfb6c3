"""What a group coordinator stores about the stage of a group, and the RPC that changes it.

The entry exists from the first deployment of a stage until its group is deleted. Users write what the stage should do.
The supervisor reads that every second, and writes what the stage does. Neither side needs to reach the other through
Ray. The progress of the stage is in its offsets.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

import msgspec

from rayqueue.common.protocol.api import Api, LongList, Name, ShortList, TopicId
from rayqueue.common.protocol.backlog import HeldExcess, RoomWait
from rayqueue.common.protocol.versions import ApiMessage, FrozenApiMessage

MAX_TRACEBACK_CHARACTERS = 16_384
# A stage is not running if its supervisor has sent no report for this time.
SUPERVISOR_TIMEOUT_MS = 20_000
# Scaling needs no access to Ray, so it must not make the supervisor create any number of actors. The autoscaler stays
# within the number of partitions, or within this limit if the calls are not ordered.
MAX_SCALED_WORKERS = 1_000
# A deployment never leaves these states, even if Ray restarts its supervisor.
FINAL_STATES = ("stopped", "failed")
MAX_RECORDED_DEPLOYMENTS = 10
# A replay repeats its request to end the workers. The stage continues this long after an interrupted replay.
DRAIN_LEASE_MS = 10_000

WorkerCount = Annotated[int, msgspec.Meta(ge=1)]
MinWorkerCount = Annotated[int, msgspec.Meta(ge=0)]


def join_targets(targets: Iterable[str]) -> str:
    """Returns the stored form of a stage's targets. It is "" for a sink. A topic's name cannot contain a comma."""
    return ",".join(targets)


def split_targets(stored: str) -> tuple[str, ...]:
    """Reverses `join_targets`."""
    return tuple(stored.split(",")) if stored else ()


class Deployment(FrozenApiMessage, frozen=True):
    """The arguments of one call of `map_topic`, as far as other clients need them.

    Attributes:
        deployment_id: A random string that identifies the call.
        name: The name of the stage, or "".
        target: The result of `join_targets`.
        dead_letter_topic: The topic for the failed records, or "".
        version: The user's label of the code, or "".
    """

    deployment_id: Name
    name: Name
    source: Name
    target: Name
    dead_letter_topic: Name
    min_workers: MinWorkerCount
    max_workers: WorkerCount
    version: Name = ""

    @property
    def targets(self) -> tuple[str, ...]:
        """The topics that the stage writes. A sink has none."""
        return split_targets(self.target)


class StageReport(FrozenApiMessage, frozen=True):
    """What the supervisor of a deployment has observed. The fields are those of `rayqueue.StageStatus`."""

    state: Name = "starting"
    reason: Name = ""
    error: Annotated[str, msgspec.Meta(max_length=MAX_TRACEBACK_CHARACTERS)] = ""
    pending_workers: int = 0
    restarts: int = 0


class StageActivity(FrozenApiMessage, frozen=True):
    """How busy the workers were in about the last minute. It changes with every report, so it is never stored.

    Attributes:
        busy_fraction: The part of the time that a ready worker spent in calls, from 0 to 1. It is the mean over the
            ready workers.
        mean_batch_size: The mean number of records in a call, or 0 if there was no call.
        backlog_rate: How many records or files of its lag it finishes per second, or 0 if that is unknown.
    """

    busy_fraction: float
    mean_batch_size: float
    backlog_rate: float = 0.0


class LetterRange(FrozenApiMessage, frozen=True):
    """The progress of resending in one partition of a dead-letter topic. Both offsets only increase.

    Attributes:
        start: The stage has finished the letters before this offset.
        end: A user has asked the stage to process the letters before this offset.
    """

    topic_id: TopicId
    partition: int
    start: int
    end: int


class StageEntry(FrozenApiMessage, frozen=True):
    """The stored state of a stage.

    Attributes:
        deployment: The latest deployment. Its limits for the workers are those of the latest scaling.
        deployed_ms: The wall-clock time of that deployment.
        report: The last report of its supervisor.
        stop_timeout_ms: The time that the workers have to finish their batches if a user has stopped the deployment.
            Otherwise None.
        letters: The ranges of all dead-letter topics that the stage has had.
    """

    deployment: Deployment
    deployed_ms: int
    report: StageReport
    stop_timeout_ms: int | None
    letters: list[LetterRange]


class RecordedDeployment(FrozenApiMessage, frozen=True):
    """A deployment that has replaced its predecessor.

    Attributes:
        offsets: The group's offsets at that time, by partition. During a replay with an end, they are those at which
            the stage continues afterwards.
        replayed: The partition, the start and the end of each range that remained of that replay.
        has_failed_trial: Whether it has failed before it had committed a result.
    """

    number: int
    deployment_id: Name
    deployed_ms: int
    function: Name
    offsets: list[int]
    version: Name = ""
    replayed: list[tuple[int, int, int]] = []
    has_failed_trial: bool = False


class RetiredLetters(FrozenApiMessage, frozen=True):
    """The letters in one partition of a dead-letter topic whose records the stage repeats after a seek.

    Attributes:
        end: The end of that partition at the time of the seek.
        offsets: The group's offsets after the seek, by partition of the source. A further partition starts at 0.
        finished: The partition, the start and the end of each later range that the stage does not repeat.
    """

    topic_id: TopicId
    partition: int
    end: int
    offsets: LongList[int]
    finished: LongList[tuple[int, int, int]] = []


class LetterAccount(FrozenApiMessage, frozen=True):
    """The letters that no longer wait, although the stage has not processed them again.

    Attributes:
        revision: Increases with each change of the account or of `StageEntry.letters`, and with each seek.
        is_stale: Whether the letters must be counted again, after a seek or a change of the dead-letter topic.
        count: What to subtract from the counters in the offsets. It is negative if a Kafka client has erased those.
        retired: The letters that a resend skips.
    """

    revision: int = 0
    is_stale: bool = False
    count: int = 0
    retired: ShortList[RetiredLetters] = []


class FailedDeployment(FrozenApiMessage, frozen=True):
    """A deployment that has failed while another one could continue. `error` has the reason and the traceback."""

    deployment_id: Name
    version: Name
    error: Annotated[str, msgspec.Meta(max_length=MAX_TRACEBACK_CHARACTERS)]


class Release(FrozenApiMessage, frozen=True):
    """The way back from the current deployment. `rayqueue.server.groups.releases` has the rules.

    Attributes:
        previous: The last replaced deployment that was running and was not on trial, or None.
        is_on_trial: Whether the current deployment has replaced a running one, and has not committed a result yet.
        wants_previous: Whether `previous` must return, because of a failed trial or a rollback.
        withdrawn_id: The last deployment that has given way to the one before it, or "".
        failure: The last failure since the latest deployment, unless the caller of `map_topic` has received it.
        before_previous: During a trial, the deployment that is the previous one again after a fallback, or None.
    """

    previous: Deployment | None = None
    is_on_trial: bool = False
    wants_previous: bool = False
    withdrawn_id: Name = ""
    failure: FailedDeployment | None = None
    before_previous: Deployment | None = None

    @property
    def standby_ids(self) -> list[str]:
        """The deployments whose supervisors stay without workers."""
        return [one.deployment_id for one in (self.previous, self.before_previous) if one is not None]

    @property
    def previous_id(self) -> str:
        return "" if self.previous is None else self.previous.deployment_id

    def failure_of(self, deployment_id: str) -> FailedDeployment | None:
        """Returns `failure` if it is that of a deployment."""
        return self.failure if self.failure is not None and self.failure.deployment_id == deployment_id else None


class StageControl(FrozenApiMessage, frozen=True):
    """The state of a stage that outlasts its deployments.

    Attributes:
        is_followed: Unused. Stored entries have a value at this position.
        deployments: The last deployments, the oldest first.
        working_version: The digest of the last version of the code that has had a successful call. It is "" after the
            stage has failed.
    """

    is_followed: bool = False
    is_paused: bool = False
    account: LetterAccount = LetterAccount()
    deployments: list[RecordedDeployment] = []
    working_version: Name = ""
    release: Release = Release()

    @property
    def excludes_workers(self) -> bool:
        """Whether the supervisor must end its workers. The coordinator then lets no member join."""
        return self.is_paused or self.account.is_stale


class ControlChange(FrozenApiMessage, frozen=True):
    """A user's change of the `StageControl`.

    Attributes:
        source: The topic to which the stage subscribes. The sender must be allowed to read it.
        is_paused: Pauses or resumes the stage.
        drains: Whether the supervisor must end its workers until the next seek, but at most for `DRAIN_LEASE_MS`.
        account: Replaces the account with the same revision. Otherwise the request fails with `StaleMemberEpoch`.
        rolls_back: The deployment that must give way to the previous one, if it is still the current one.
        forgets_failure: The deployment whose failure the user has received.
    """

    source: Name
    is_paused: bool | None = None
    drains: bool = False
    account: LetterAccount | None = None
    rolls_back: Name = ""
    forgets_failure: Name = ""


class DescribedStage(FrozenApiMessage, frozen=True):
    """A stage in the description of its group.

    Attributes:
        since_report_ms: The time since the last report or deployment, or since the coordinator has loaded the group.
        activity: The activity in the last report, or None if that report had none or went to another coordinator.
        holds_source: Whether retention keeps the records that the stage has not committed.
        wait: Why its workers have paused within the last seconds, or None.
        excess: What its hold kept beyond the retention a few seconds ago, or None if that is unknown.
        control: The state that outlasts its deployments.
        has_standby: Whether the supervisor of the previous deployment has recently sent a request.
        since_load_ms: The time since the coordinator has loaded the group. A report or a heartbeat of that age was only
            loaded, and its sender may have ended long before.
    """

    entry: StageEntry
    since_report_ms: int
    activity: StageActivity | None = None
    holds_source: bool = False
    wait: RoomWait | None = None
    excess: HeldExcess | None = None
    control: StageControl = StageControl()
    has_standby: bool = False
    since_load_ms: int = 0


class UpdateStageRequest(ApiMessage):
    """Applies the changes that are present, in the order of the fields. Repeating a request has no further effect.

    Attributes:
        deployment: Creates the stage, or replaces its deployment. The error is `ConfigError` for another source.
        deployment_id: The deployment that `report`, `busy_actors` and `stop_timeout_ms` are meant for. They are ignored
            if another deployment has replaced it.
        report: The supervisor's periodic report.
        busy_actors: The Ray actors of the workers that are alive but cannot send heartbeats, because a call holds the
            GIL. The coordinator renews their sessions.
        stop_timeout_ms: Stops the deployment.
        concurrency: The lowest and the highest number of workers.
        letters: Offsets to which the stored ranges advance.
        activity: Accompanies `report`, and is ignored without it.
        holds_source: Whether `deployment` asks for a hold on its source. Any other deployment releases the hold.
        first_offsets: The topic id, the partition and the offset at which `deployment_id` starts. A partition that
            already has an offset keeps it.
        has_failed_to_start: Whether `deployment_id` has failed before a worker could join the group. Its first offsets
            are then deleted.
        function: The name of the function of `deployment_id`. It records the deployment with the group's offsets.
        change: A change of the `StageControl`.
        working_version: The digest of the code of `deployment_id`, if one of its calls has succeeded.
        replaces_running: Whether `deployment` replaces a version that could continue. It is then on trial.
        is_return: Whether `deployment` is the previous one. It is ignored unless the `Release` wants that.
        has_passed_trial: Whether `deployment_id` has committed the result of a call.
        failure: Reports a deployment that has failed before or during its trial, or while it returned.
        replaced_ms: The `deployed_ms` of the entry that `deployment` is meant to replace, or 0 for no entry. The
            deployment is ignored if the entry is another one. None replaces any entry.
    """

    group_id: Name
    deployment: Deployment | None = None
    deployment_id: Name = ""
    report: StageReport | None = None
    busy_actors: ShortList[Name] = []
    stop_timeout_ms: int | None = None
    concurrency: tuple[MinWorkerCount, WorkerCount] | None = None
    letters: ShortList[LetterRange] = []
    activity: StageActivity | None = None
    holds_source: bool = False
    first_offsets: LongList[tuple[TopicId, int, int]] = []
    has_failed_to_start: bool = False
    function: Name = ""
    change: ControlChange | None = None
    working_version: Name = ""
    replaces_running: bool = False
    is_return: bool = False
    has_passed_trial: bool = False
    failure: FailedDeployment | None = None
    replaced_ms: int | None = None


class UpdateStageResponse(ApiMessage):
    """Contains the entry after the changes, or None if the group has no stage. See `DescribedStage`."""

    entry: StageEntry | None
    control: StageControl = StageControl()
    is_draining: bool = False
    has_standby: bool = False


UPDATE_STAGE = Api(10_307, "UpdateStage", UpdateStageRequest, UpdateStageResponse)
