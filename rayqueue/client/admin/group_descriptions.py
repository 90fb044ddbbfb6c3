"""The results of `AdminClient`'s consumer group methods."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from rayqueue.types import TopicPartition


@dataclass(frozen=True)
class GroupSummary:
    """An entry in the list of consumer groups.

    Attributes:
        group: The group id.
        state: `"Stable"`, `"Empty"` if the group has no members, or `"Assigning"` or `"Reconciling"` during a
            rebalance.
        members: The number of members.
    """

    group: str
    state: str
    members: int

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return asdict(self)


@dataclass(frozen=True)
class GroupMember:
    """A member of a consumer group.

    Attributes:
        member_id: The member's unique id.
        instance_id: The `group.instance.id` of a static member, or `""`.
        client_id: The member's `client.id`.
        host: The host that the member runs on.
        epoch: The member epoch. It is behind the group epoch while the member has partitions to give up (KIP-848).
        topics: The topics that the member is subscribed to.
        assignment: The partitions that the member may read now.
        revoking: The partitions that the member has been asked to give up.
        target: The partitions that the member will have after the rebalance.
        heard_s: The time since the member's last heartbeat, in seconds.
        behind_s: The time since the member was asked to give up partitions, in seconds, or 0.
    """

    member_id: str
    instance_id: str
    client_id: str
    host: str
    epoch: int
    topics: list[str]
    assignment: list[TopicPartition]
    revoking: list[TopicPartition]
    target: list[TopicPartition]
    heard_s: float
    behind_s: float


@dataclass(frozen=True)
class GroupOffset:
    """A consumer group's progress in one partition.

    Attributes:
        topic: The name of the topic.
        partition: The partition number.
        committed: The offset at which the group resumes, or `None` if it has not committed one.
        start: The log start offset, or `None` if the leader did not respond.
        end: The high watermark, or `None` if the leader did not respond.
        member_id: The member that owns the partition, or `""`.
        metadata: The string that was committed with the offset.
        committed_ms: The time of the commit in milliseconds since the epoch, or 0.
        error: The reason why the leader did not respond, or `""`.
    """

    topic: str
    partition: int
    committed: int | None
    start: int | None
    end: int | None
    member_id: str
    metadata: str = ""
    committed_ms: int = 0
    error: str = ""

    @property
    def lag(self) -> int | None:
        """The number of records from the committed offset to the end, or `None` if the leader is unavailable.

        Without a committed offset, all records in the partition count. Records that retention deleted never count.
        """
        if self.start is None or self.end is None:
            return None
        return max(0, self.end - max(self.committed or 0, self.start))

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return {**asdict(self), "lag": self.lag}


@dataclass(frozen=True)
class GroupDescription:
    """The state of a consumer group.

    Attributes:
        group: The group id.
        state: The same as `GroupSummary.state`.
        epoch: The group epoch, which increases when the members or the partitions change.
        assignor: `"uniform"` or `"range"`.
        coordinator: The id of the broker whose group coordinator manages the group.
        members: The current members.
        offsets: One entry for every partition of the topics that the group subscribes to or has committed offsets in.
    """

    group: str
    state: str
    epoch: int
    assignor: str
    coordinator: int
    members: list[GroupMember]
    offsets: list[GroupOffset]

    @property
    def lag(self) -> int | None:
        """The total lag of all partitions, or `None` if the lag of any partition is unknown."""
        lags = [offset.lag for offset in self.offsets if offset.lag is not None]
        return sum(lags) if len(lags) == len(self.offsets) else None

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        members = [
            {
                **asdict(member),
                "assignment": _names(member.assignment),
                "revoking": _names(member.revoking),
                "target": _names(member.target),
            }
            for member in self.members
        ]
        offsets = [offset.to_dict() for offset in self.offsets]
        head = {name: getattr(self, name) for name in ("group", "state", "epoch", "assignor", "coordinator", "lag")}
        return {**head, "members": members, "offsets": offsets}

    def __repr__(self) -> str:
        head = f"GroupDescription({self.group!r}, {self.state}, epoch={self.epoch}, lag={self.lag})"
        members = [f"  {m.member_id} on {m.host}: {_spans(m.assignment) or 'nothing'}" for m in self.members]
        return "\n".join([head, *members, *(f"  {_offset_line(offset)}" for offset in self.offsets)])


@dataclass(frozen=True)
class OffsetReset:
    """One change in the result of `AdminClient.reset_group_offsets`.

    Attributes:
        topic: The name of the topic.
        partition: The partition number.
        before: The previous committed offset, or `None`.
        after: The new committed offset.
    """

    topic: str
    partition: int
    before: int | None
    after: int

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return asdict(self)


def _names(partitions: list[TopicPartition]) -> list[str]:
    return [f"{tp.topic}-{tp.partition}" for tp in partitions]


def _spans(partitions: list[TopicPartition]) -> str:
    """clicks 0-3,7; flights 1."""
    topics: dict[str, list[int]] = {}
    for tp in sorted(partitions):
        topics.setdefault(tp.topic, []).append(tp.partition)
    return "; ".join(f"{topic} {number_spans(numbers)}" for topic, numbers in topics.items())


def number_spans(numbers: list[int]) -> str:
    """Sorted numbers as people write them: 0-3,7."""
    spans: list[list[int]] = []
    for number in numbers:
        if spans and number == spans[-1][1] + 1:
            spans[-1][1] = number
        else:
            spans.append([number, number])
    return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in spans)


def _offset_line(offset: GroupOffset) -> str:
    if offset.error:
        return f"{offset.topic}-{offset.partition}: committed {offset.committed}; {offset.error}"
    return f"{offset.topic}-{offset.partition}: committed {offset.committed} of {offset.end}, lag {offset.lag}"
