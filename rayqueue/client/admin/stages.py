"""The progress of a `map_topic` stage, which its workers store in the metadata of its group's offsets.

The figures are committed in the same transaction as the records, so they are exact. They outlive the stage's actors,
and every client that can describe the group can read them.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any, Literal

import msgspec

from rayqueue.client.admin.descriptions import GroupDescription


class StageProgress(msgspec.Struct, tag_field="type", tag="rayqueue.stage", omit_defaults=True):
    """What a stage has done in one partition of its source.

    Attributes:
        target: The topic that the stage writes.
        name: The name of a detached stage, or "".
        records_in: The number of records that it has processed.
        records_out: The number of records that it has written to the target.
        dead_letters: The number of records that it has sent to its dead-letter topic.
        error: The reason why the stage has stopped at the committed offset, or "".
    """

    target: str
    name: str = ""
    records_in: int = 0
    records_out: int = 0
    dead_letters: int = 0
    error: str = ""

    def encode(self) -> str:
        """Returns the metadata string."""
        return msgspec.json.encode(self).decode()

    @staticmethod
    def decode(metadata: str | None) -> StageProgress | None:
        """Returns the progress in the metadata of an offset, or None if a stage has not committed that offset."""
        if not metadata or not metadata.startswith('{"type":"rayqueue.stage"'):
            return None
        try:
            return msgspec.json.decode(metadata, type=StageProgress)
        except msgspec.DecodeError:
            return None


@dataclass(frozen=True)
class StageDescription:
    """A stage of `map_topic`, according to its consumer group. The numbers of records count what it has ever committed.

    Attributes:
        group_id: The consumer group that stores its progress.
        name: The name of a detached stage, or `""`.
        source: The topic that it reads.
        target: The topic that it writes.
        state: `"running"` while the group has members. Otherwise `"failed"` if an error has ended the stage, such as a
            record that it could not process, or `"stopped"`.
        workers: The number of members of the group.
        lag: The number of records that wait in the source, or `None` if a leader did not respond.
        records_in: The number of records that it has processed, including the dead letters.
        records_out: The number of records that it has written to the target.
        dead_letters: The number of records that it has sent to the dead-letter topic.
        error: The reason why a failed stage has stopped. Otherwise `""`.
    """

    group_id: str
    name: str
    source: str
    target: str
    state: Literal["running", "stopped", "failed"]
    workers: int
    lag: int | None
    records_in: int
    records_out: int
    dead_letters: int
    error: str

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return asdict(self)


def describe_stage(group: GroupDescription) -> StageDescription | None:
    """Returns the stage that has committed the offsets of a group, or None if there is none."""
    commits = [(offset, progress) for offset in group.offsets if (progress := StageProgress.decode(offset.metadata))]
    if not commits:
        return None
    # An earlier stage with the same group may have had another name or other topics.
    last_offset, last_progress = max(commits, key=lambda commit: commit[0].committed_ms)
    commits = [(offset, progress) for offset, progress in commits if offset.topic == last_offset.topic]
    lags = [offset.lag for offset in group.offsets if offset.topic == last_offset.topic]
    errors = dict.fromkeys(progress.error for _, progress in commits if progress.error and not group.members)
    return StageDescription(
        group_id=group.group,
        name=last_progress.name,
        source=last_offset.topic,
        target=last_progress.target,
        state="running" if group.members else "failed" if errors else "stopped",
        workers=len(group.members),
        lag=None if None in lags else sum(filter(None, lags)),
        records_in=sum(progress.records_in for _, progress in commits),
        records_out=sum(progress.records_out for _, progress in commits),
        dead_letters=sum(progress.dead_letters for _, progress in commits),
        error="\n".join(errors),
    )
