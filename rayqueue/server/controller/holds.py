"""The controller's handlers for the holds of stages. `server.backlog.holds` sends the requests, and has the rules."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from rayqueue.common.metadata.records import Record, ReleaseHoldRecord, RetentionHoldRecord
from rayqueue.common.metadata.state import ClusterState, MetadataImage
from rayqueue.common.protocol.backlog import AdvanceHoldRequest, ResetHoldRequest
from rayqueue.common.protocol.controller import ChangeResponse
from rayqueue.server.controller.result import ControllerResult
from rayqueue.server.controller.topics import hosting_actors, unfenced_actors


def reset_hold(image: MetadataImage, request: ResetHoldRequest) -> ControllerResult:
    """Holds the whole topic in a new epoch. The response waits for its replica actors, unless they are fenced.

    Raises:
        UnknownTopicOrPartition: The topic has been deleted.
    """
    state = image.state
    state.partition(request.topic_id, 0)
    hosting = hosting_actors(state, state.topics_by_id[request.topic_id])
    # After a restore, the indexes of the log can be lower than the stored epoch.
    previous = state.holds.get(request.group_id)
    epoch = image.end if previous is None else max(image.end, previous.epoch + 1)
    hold = RetentionHoldRecord(request.group_id, request.name, request.topic_id, request.targets, epoch)
    # A leader that has not reached a new coordinator yet has no session. It could report a first offset to the stage,
    # and then delete that record.
    return ControllerResult(
        [hold], ChangeResponse(-1), partial(unfenced_actors, state, hosting), await_disconnected=True
    )


def advance_hold(state: ClusterState, request: AdvanceHoldRequest) -> ControllerResult:
    """Moves or releases a hold, unless it has been reset since the sender read the stage's offsets."""
    hold = state.holds.get(request.group_id)
    records: list[Record]
    if hold is None or hold.epoch != request.epoch or hold.offsets == request.offsets:
        records = []
    elif request.offsets is None:
        records = [ReleaseHoldRecord(request.group_id)]
    else:
        records = [replace(hold, offsets=request.offsets)]
    return ControllerResult(records, ChangeResponse(-1))
