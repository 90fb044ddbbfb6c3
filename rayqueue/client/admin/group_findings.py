"""The part of the health model that finds groups whose work cannot proceed without a person. It does no I/O.

Lag alone is no problem, and neither is an application that was stopped on purpose.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from rayqueue.client.admin.descriptions import GroupDescription, GroupOffset
from rayqueue.client.admin.streams import StreamFailure
from rayqueue.health.status import MAX_LISTED, Finding
from rayqueue.protocol.groups import STREAM_MARK, DescribeGroupResponse, pipeline_mark


def may_have_findings(group: DescribeGroupResponse) -> bool:
    """Returns whether a group is worth the requests to the leaders that `group_findings` needs."""
    if any(member.problem for member in group.members):
        return True
    return not group.members and any(pipeline_mark(offset.metadata) == STREAM_MARK for offset in group.offsets)


def group_findings(groups: Iterable[GroupDescription]) -> list[Finding]:
    """Describes the members that are stuck, and the streams that an error has stopped."""
    findings: list[Finding] = []
    for group in groups:
        findings += _member_findings(group) if group.members else _stream_findings(group)
    return findings


def _member_findings(group: GroupDescription) -> Iterator[Finding]:
    """Yields a finding for each kind of problem that keeps records waiting."""
    reported = set()
    for member in group.members:
        if not member.problem or member.problem in reported:
            continue
        waiting = [offset for offset in group.offsets if offset.member_id == member.member_id and offset.lag]
        if waiting:
            reported.add(member.problem)
            description = (
                f"Member {member.client_id!r} of group {group.group!r} on {member.host} makes no progress, and records "
                f"are waiting in {_names(waiting)}. {member.problem}"
            )
            yield Finding("groups", description)


def _stream_findings(group: GroupDescription) -> Iterator[Finding]:
    """Yields the reason why a stream without members has stopped or cannot start, if there is one."""
    offsets = [offset for offset in group.offsets if pipeline_mark(offset.metadata) == STREAM_MARK]
    deletion = f"If you no longer need the stream, run 'rayqueue group delete {group.group}'."
    if overtaken := [offset for offset in offsets if _is_deleted(offset)]:
        yield Finding(
            "groups",
            f"The stream of group {group.group!r} cannot continue, because records that it has not processed were "
            f"deleted from {_names(overtaken)}, probably by retention.",
            f"Start it with on_missing='earliest' to read the remaining records. {deletion}",
        )
        return
    for offset in offsets:
        if (failure := StreamFailure.decode(offset.metadata)) is not None:
            yield Finding(
                "groups",
                f"The stream of group {group.group!r} has stopped with {failure.error}.",
                f"Remove the cause and start the stream again. It then repeats that dataset. {deletion}",
            )
            return


def _is_deleted(offset: GroupOffset) -> bool:
    return offset.committed is not None and offset.start is not None and offset.committed < offset.start


def _names(offsets: list[GroupOffset]) -> str:
    names = ", ".join(f"{offset.topic}-{offset.partition}" for offset in offsets[:MAX_LISTED])
    return f"{names} and {len(offsets) - MAX_LISTED} more" if len(offsets) > MAX_LISTED else names
