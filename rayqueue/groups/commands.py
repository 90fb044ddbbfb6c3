"""What is asked of a shard besides heartbeats, and who answers."""

from __future__ import annotations

from typing import Any

from rayqueue.errors import ProtocolError
from rayqueue.groups import offsets, views
from rayqueue.groups.result import Result, Surroundings
from rayqueue.protocol.groups import (
    DeleteGroupRequest,
    DescribeGroupRequest,
    ListGroupsRequest,
    OffsetCommitRequest,
    OffsetFetchRequest,
)

# What is asked about one group, by the name of its action. `list_groups` goes to each shard.
OF_A_GROUP: dict[str, type[Any]] = {
    "offset_commit": OffsetCommitRequest,
    "offset_fetch": OffsetFetchRequest,
    "describe_group": DescribeGroupRequest,
    "delete_group": DeleteGroupRequest,
}


def answer(around: Surroundings, request: object, times: views.Times, wall_ms: int) -> Result:
    """Has a request handled.

    Args:
        times: of a member, for who describes its group.

    Raises:
        RayQueueError: it is refused.
    """
    match request:
        case OffsetCommitRequest():
            return offsets.commit(around, request, wall_ms)
        case OffsetFetchRequest():
            return Result([], offsets.fetch(around, request))
        case DescribeGroupRequest():
            return Result([], views.describe(around, request, times))
        case ListGroupsRequest():
            return Result([], views.list_groups(around))
        case DeleteGroupRequest():
            return views.delete(around, request)
        case _:
            raise ProtocolError(f"a group coordinator takes no {type(request).__name__}")
