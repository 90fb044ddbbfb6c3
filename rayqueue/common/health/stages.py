"""The description of a stage, the names by which commands find it, and the notes of the status about it.

`client.admin.stages` builds the description, and `client.admin.group_findings` decides whether it is a problem.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Literal

from rayqueue.common.protocol.ledger import KAFKA_SCHEME, FileState
from rayqueue.common.protocol.stages import FINAL_STATES, split_targets
from rayqueue.common.util.commands import advised

StageState = Literal[
    "starting",
    "waiting",
    "running",
    "retrying",
    "stalled",
    "pausing",
    "paused",
    "stopping",
    "stopped",
    "failed",
    "not running",
]
# In these states, a stage has no workers and will start none.
INACTIVE_STATES = (*FINAL_STATES, "not running")
PAUSED_STATES = ("pausing", "paused")
# The start of the reason of a waiting stage, until it has waited for longer than the turn of another stage may take.
AWAITS_TURN = "Ray has not started a worker yet"

StageKind = Literal["topic", "files", "kafka"]
_DEPLOYING_FUNCTIONS = {"topic": "map_topic", "files": "ingest_files", "kafka": "ingest_kafka"}


@dataclass(frozen=True)
class StageStatus:
    """The state of a stage or a source at one moment. The numbers of records count what it has ever committed.

    Attributes:
        group_id: The consumer group that stores its progress.
        name: The name of the stage, or `""`.
        source: The topic that it reads. For a source, it is the directory, the URI or `kafka://servers/topic`.
        target: The names in `targets`, separated by commas.
        state: One of these values:

            * `"starting"`: No worker is ready yet.
            * `"waiting"`: No worker is ready, because Ray lacks the resources.
            * `"running"`: The workers process the records, or wait for some. An idle stage can have no workers.
            * `"retrying"`: A service or the cluster is unavailable, or workers keep dying. The stage keeps trying.
            * `"stalled"`: A call or the start of the workers has taken `max_poll_interval_ms`, five minutes by default.
            * `"pausing"` or `"paused"`: A user has paused the stage. It stays paused when you deploy it again.
            * `"stopping"` or `"stopped"`: A user has stopped the stage.
            * `"failed"`: An error has ended the stage. It continues when you deploy it again.
            * `"not running"`: Its actors have ended with Ray or with the process that started them.
        workers: The number of workers that are processing records.
        lag: The number of records that wait in the input, or `None` if it is unknown. For `ingest_files`, it is the
            number of files.
        records_in: The number of the input topic's records that it has processed, including the dead letters.
        records_out: The number of records that it has written to its targets.
        dead_letters: The number of letters that it has written to the dead-letter topic.
        error: The reason why it has failed, with the traceback. Otherwise the last error of a call or a worker, or "".
        reason: Why the stage is in its state, or why some of its workers do not run. Otherwise `""`.
        pending_workers: The number of workers that wait for Ray's resources or are constructing the class.
        restarts: The number of workers that have died and were replaced.
        concurrency: The lowest and the highest number of workers, or `None` if they are unknown.
        dead_letter_topic: The topic for its failed records, or `""`.
        resent: The number of dead letters that it has processed again.
        is_resending: Whether dead letters were resent and still wait for the stage.
        is_blocked: Whether an open transaction in the input topic holds back further records, which `lag` does not
            count.
        deployed_ms: The time of its latest deployment in milliseconds since the epoch, or 0 if it is unknown.
        is_sink: Whether the stage is known to have no target.
        busy_fraction: The part of about the last minute that a ready worker spent in your function, from 0 to 1. It is
            the mean over the workers, or `None` if it is unknown or the stage is not active.
        mean_batch_size: The mean number of records in a call during that time. It is also `None` if there was no call.
        ledger: The topic in which a source stores its position. It is `""` for a stage of `map_topic`.
        failed_files: The number of a source's files that have failed, have changed, are missing or are held.
            A directory that cannot be read counts as one.
        ignored_files: The number of files that look like data, but that a source ignores because they have hidden names
            or are links that lead out of its directory.
        lag_seconds: The age of the oldest waiting record by its timestamp, or 0 without lag. It is `None` if it is
            unknown, as for a source that lags.
        catch_up_seconds: The time that the stage needs for its present lag at its recent rate, or `None` if that is
            unknown. Input that arrives meanwhile does not count.
        holds_source: Whether retention keeps the records that the stage has not processed.
        held_bytes: An estimate of the bytes that only this hold keeps from being deleted, or `None` if it is unknown.
        missed_records: The number of records that were deleted before the stage could process them. It includes those
            that it has skipped with `on_missing="earliest"`, and any markers of transactions among them.
        waiting_for: The name of the stage that must make room before this one writes again, or `""`.
        wait_reason: Why it has paused for room in a target or on a disk, or `""`. `reason` includes this text.
        retired_dead_letters: The number of dead letters that were discarded, or whose records a replay has repeated.
        deployments: Its last ten deployments, the oldest first. Each has the keys `number`, `deployed_ms`, `function`,
            `version` and `offsets`, which lists the first offset in each partition. If it has started during a replay
            with an end, `replayed` has the partition, the start and the end of each earlier range that remained.
            `has_failed_trial` marks one after which the previous version has returned.
        version: The label of the current deployment, or `""`.
        is_on_trial: Whether that deployment has replaced a running one, and has not committed a result yet.
        previous_version: The label of the version to which a rollback returns. It is `""` if that version has no label,
            and `None` if there is none.
    """

    name: str
    group_id: str
    source: str
    target: str
    state: StageState
    workers: int = 0
    pending_workers: int = 0
    restarts: int = 0
    lag: int | None = None
    is_blocked: bool = False
    records_in: int = 0
    records_out: int = 0
    dead_letters: int = 0
    error: str = ""
    reason: str = ""
    resent: int = 0
    is_resending: bool = False
    busy_fraction: float | None = None
    mean_batch_size: float | None = None
    ledger: str = ""
    failed_files: int = 0
    concurrency: tuple[int, int] | None = None
    dead_letter_topic: str = ""
    deployed_ms: int = 0
    is_sink: bool = False
    lag_seconds: float | None = None
    catch_up_seconds: float | None = None
    holds_source: bool = False
    held_bytes: int | None = None
    missed_records: int = 0
    waiting_for: str = ""
    wait_reason: str = ""
    retired_dead_letters: int = 0
    ignored_files: int = 0
    deployments: tuple[dict[str, Any], ...] = field(default=(), hash=False, repr=False)
    version: str = ""
    is_on_trial: bool = False
    previous_version: str | None = None

    @property
    def kind(self) -> StageKind:
        """What it reads: `"topic"`, `"files"` or `"kafka"`."""
        if not self.ledger:
            return "topic"
        return "kafka" if self.source.startswith(KAFKA_SCHEME) else "files"

    @property
    def deploying_function(self) -> str:
        """The name of the function that deploys such a stage."""
        return _DEPLOYING_FUNCTIONS[self.kind]

    @property
    def subscription(self) -> str:
        """The topic to which its group subscribes."""
        return self.ledger or self.source

    @property
    def lag_unit(self) -> str:
        """What `lag` counts: `"file"` or `"record"`."""
        return "file" if self.kind == "files" else "record"

    @property
    def targets(self) -> tuple[str, ...]:
        """The topics that it writes. A sink has none. Those of a restored stage are unknown until it is deployed."""
        return split_targets(self.target)

    @property
    def label(self) -> str:
        """The name of the stage, or else its group id. Commands accept either."""
        return self.name or self.group_id

    @property
    def waiting_dead_letters(self) -> int:
        """The number of its dead letters that wait for a resend, or for the stage after a resend.

        Letters that their topic has deleted count until the next resend, discard or replay.
        """
        return max(0, self.dead_letters - self.resent - self.retired_dead_letters)

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        derived = {"kind": self.kind, "targets": list(self.targets), "waiting_dead_letters": self.waiting_dead_letters}
        return {**asdict(self), **derived, "deployments": list(self.deployments)}


# The reference has the results of the admin client under this name too.
StageDescription = StageStatus


@dataclass(frozen=True)
class SourceFile:
    """A file that a source of `ingest_files` has found.

    Attributes:
        path: Its path, relative to the directory or the URI of the source.
        state: One of these values:

            * `"waiting"`: The source has not finished it yet.
            * `"done"`: The target has all of its rows, or a user has chosen to omit the others.
            * `"failed"`: Some of its rows do not fit the target, or the rest of the file cannot be read.
            * `"changed"`: The file no longer begins with the rows that the target has of it.
            * `"missing"`: The file has vanished before the source had finished it. With `track_changes`, the source
              cannot confirm that the file was deleted, so the target keeps its record.
            * `"held"`: The source cannot decide whether the file is new or has moved. `rows` counts the rows of the
              known file. Retry it by its path with `rows="all"` if it is new, or with `rows="missing"` if it has moved.
        size: Its size, in bytes.
        rows: The number of its rows that are in the target.
        failed_rows: The number of its rows that are dead letters.
        error: Why it is in its state, or `""`.
    """

    path: str
    state: FileState
    size: int
    rows: int
    failed_rows: int
    error: str

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return asdict(self)


def find_stage(stages: Sequence[StageStatus], name: str) -> StageStatus | None:
    """Returns the stage that a name or a group id refers to.

    A name can pass from one group to another, so an active stage has precedence, and then the latest one.
    """
    # Without a deployment, the name comes from the metadata of offsets, where any consumer can write any name.
    stages = [stage for stage in stages if stage.deployed_ms and name in (stage.name, stage.group_id)] or stages
    if named := [stage for stage in stages if name and stage.name == name]:
        return max(named, key=lambda stage: (stage.state not in INACTIVE_STATES, stage.deployed_ms))
    return next((stage for stage in stages if stage.group_id == name), None)


def command_argument(stage: StageStatus, stages: Sequence[StageStatus]) -> str:
    """Returns the argument with which `rayqueue stage` finds one of `stages`.

    The result is "" if both its name and its group id refer to other stages.
    """
    for name in (stage.name, stage.group_id):
        if find_stage(stages, name) is stage:
            return name
    return ""


def activity_cells(stage: StageStatus) -> tuple[str, str]:
    """Returns the texts for the columns `BUSY` and `BATCH` of a table. An unknown figure is a dash."""
    busy = "-" if stage.busy_fraction is None else f"{stage.busy_fraction:.0%}"
    batch = "-" if stage.mean_batch_size is None else f"{stage.mean_batch_size:,.1f}"
    return busy, batch


def backlog_cells(stage: StageStatus) -> tuple[str, ...]:
    """Returns the texts for the columns `BEHIND` and `CATCH-UP` of a table. An unknown time is a dash."""
    return tuple("-" if time_s is None else f"{time_s:,.0f}s" for time_s in (stage.lag_seconds, stage.catch_up_seconds))


def topic_uses(stages: Sequence[StageStatus], topic: str) -> list[str]:
    """Returns a sentence for each way in which one of the stages uses a topic."""
    uses = []
    for stage in stages:
        if topic == stage.source:
            hold = " It holds its unprocessed records, so retention keeps them." if stage.holds_source else ""
            uses.append(f"Stage {stage.label!r} reads {topic}.{hold}")
        if topic == stage.ledger:
            uses.append(f"Stage {stage.label!r} stores its position in {topic}.")
        if topic in stage.targets:
            uses.append(f"Stage {stage.label!r} writes its results to {topic}.")
        if topic == stage.dead_letter_topic:
            uses.append(f"Stage {stage.label!r} writes its dead letters to {topic}.")
    return uses


def release_warning(stage: StageStatus) -> str:
    """Returns what the deletion of a stage with a hold means for the records of its input topic."""
    count = "the" if stage.lag is None else f"the {stage.lag:,}"
    return (
        f"Retention may then delete {count} records of {stage.source} that stage {stage.label!r} has not processed, "
        "and the topic's writers no longer wait for it."
    )


def replay_advice(group_id: str) -> str:
    """Returns how to repair a sink without resending its dead letters."""
    return (
        "A resent record can undo a newer write of a sink with its key. To repeat the records in their order instead, "
        f"deploy the corrected version and run {advised('stage replay', group_id, since='start')}."
    )


def resume_advice(name: str) -> str:
    """Returns how to continue a paused stage."""
    return f"Run {advised('stage resume', name)} to continue."


def stages_before(stage: StageStatus, stages: Sequence[StageStatus], topics: Container[str]) -> list[StageStatus]:
    """Returns the stages whose results reach a stage only through some topics, directly or through other stages."""
    chain = [stage]
    for reader in chain:
        if reader.source in topics:
            chain += [writer for writer in stages if reader.source in writer.targets and writer not in chain]
    return chain[1:]


def stages_behind(first: StageStatus, stages: Sequence[StageStatus]) -> list[StageStatus]:
    """Returns the stages that the results of `first` reach. Each follows its writers, unless they form a cycle."""
    visited = {first.group_id}
    ordered: list[StageStatus] = []

    def visit(writer: StageStatus) -> None:
        for stage in stages:
            has_ended = not stage.name and stage.state in ("stopped", "not running")
            if stage.subscription in writer.targets and stage.group_id not in visited and not has_ended:
                visited.add(stage.group_id)
                visit(stage)
                ordered.insert(0, stage)

    visit(first)
    return ordered


def _letter_advice(stage: StageStatus, argument: str, stages: Sequence[StageStatus], keys: Mapping[str, str]) -> str:
    """Returns how to repair the records of a stage's dead letters. See `stage_notes`."""
    # A resent document would undo a newer version, and a replay would miss a tombstone that has expired.
    document_topics = {topic for topic, key_column in keys.items() if key_column == "path"}
    if sources := [writer for writer in stages_before(stage, stages, document_topics) if writer.kind == "files"]:
        retry = advised("ingest retry", command_argument(sources[0], stages), rows="all", failed_in=argument)
        return f"Run {retry} to write the current versions of those documents again, or their deletions."
    if keys.keys().isdisjoint(stage.targets):
        resend = f"Run {advised('stage resend', argument)} to retry them"
        return f"{resend} if they have no keys. {replay_advice(stage.group_id)}" if stage.is_sink else f"{resend}."
    discard = advised("stage discard", argument)
    if stage.ledger:
        return f"Write the current values of their keys to the Kafka topic again, and run {discard}."
    replay = advised("stage replay", argument, since="start")
    return f"Run {replay} to repeat the records in their order, or {discard} to give up those that remain."


def stage_notes(
    stage: StageStatus, argument: str, stages: Sequence[StageStatus] = (), keys: Mapping[str, str] = {}
) -> list[str]:
    """Returns what may need a person, although it can also be intended.

    Args:
        stage: The stage.
        argument: Its result of `command_argument`.
        stages: All stages.
        keys: The key column of each compacted topic, or "" if it has none.
    """
    notes = []
    if stage.reason and stage.state in ("starting", "running"):
        notes.append(f"Stage {stage.label!r} is {stage.state}. {stage.reason}")
    if stage.state == "paused" and argument:
        notes.append(f"Stage {stage.label!r} is paused. {stage.reason or resume_advice(argument)}")
    if stage.missed_records:
        notes.append(f"Up to {stage.missed_records:,} records were deleted before stage {stage.label!r} read them.")
    if stage.held_bytes and stage.lag and stage.state in ("starting", "running"):  # Otherwise its finding has this.
        notes.append(f"Stage {stage.label!r} holds {stage.held_bytes:,} bytes beyond the retention of {stage.source}.")
    if stage.name and stage.kind == "topic" and stage.lag and not stage.holds_source:
        notes.append(
            f"The retention of {stage.source} does not wait for stage {stage.label!r}. That needs "
            "retention.wait.for.stages, and a successful deployment by a user who may write or alter the topic."
        )
    if stage.kind == "files":
        if stage.ignored_files and argument:
            notes.append(
                f"Stage {stage.label!r} ignores {stage.ignored_files:,} of its files, which have hidden names or are "
                f"links that lead out of its directory. Run {advised('stage logs', argument)} to see the first ones."
            )
        if stage.failed_files and argument:
            notes.append(
                f"Stage {stage.label!r} has files that have failed, have changed, are missing or are held. Run "
                f"{advised('ingest list', argument)} to see them, and {advised('ingest retry', argument)} after you "
                "have repaired them."
            )
    elif stage.is_resending:
        if stage.state in INACTIVE_STATES:
            notes.append(
                f"Dead letters of stage {stage.label!r} were resent, and wait until you deploy it again with "
                f"{stage.deploying_function}."
            )
    elif stage.waiting_dead_letters and stage.dead_letter_topic and argument:
        notes.append(
            f"Stage {stage.label!r} has dead letters. Run {advised('stage dead-letters', argument)} to see their "
            f"errors, and remove the cause. {_letter_advice(stage, argument, stages, keys)}"
        )
    return notes
