"""The controller's handlers for tiered storage (KIP-405).

The metadata log has the location of each tiered topic, and one pointer for each of its partitions. The lists of files
are in the store. A replica deletes local records only below the pointer's end, so an upload counts when it is committed
here.
"""

from __future__ import annotations

from msgspec.structs import replace

from rayqueue.errors import FencedLeaderEpoch, TopicAlreadyExists
from rayqueue.metadata.records import PartitionRecord, Record, RemoteLogRecord, RemotePointerRecord
from rayqueue.metadata.state import ClusterState
from rayqueue.protocol.controller import ChangeResponse, NamedError, RemotePointer, TopicSpec, TopicsResponse
from rayqueue.protocol.tiering import AttachTopicRequest, CommitRemoteLogRequest, FinishRemoteDeletionRequest
from rayqueue.server.controller.result import ControllerResult
from rayqueue.server.controller.topics import ControllerContext, TopicCreator, await_leaders


def commit_remote_log(state: ClusterState, request: CommitRemoteLogRequest) -> ControllerResult:
    """Advances the pointer of a partition. A repeated or delayed request changes nothing.

    Raises:
        FencedLeaderEpoch: The partition has another leader epoch, or the topic is no longer tiered at this location.
    """
    partition = state.partition(request.topic_id, request.partition)
    topic, remote = state.topics_by_id[request.topic_id], state.remote_logs.get(request.topic_id)
    if partition.leader_epoch != request.leader_epoch or remote is None or remote.uri != request.uri:
        raise FencedLeaderEpoch(f"The leader or the store of partition {topic.name}-{request.partition} has changed.")
    old, new = topic.remote_pointer(request.partition), request.pointer
    start = max(old.start_offset, new.start_offset)
    end = max(old.end_offset, new.end_offset, start)
    pointer = replace(new if new.sequence > old.sequence else old, start_offset=start, end_offset=end)
    records: list[Record] = [] if pointer == old else [_pointer_record(request.topic_id, request.partition, pointer)]
    return ControllerResult(records, ChangeResponse(-1))


def finish_remote_deletion(state: ClusterState, request: FinishRemoteDeletionRequest) -> ControllerResult:
    """Forgets a location whose files have been deleted."""
    pending = state.remote_deletions.get(request.uri)
    return ControllerResult([] if pending is None else [replace(pending, is_finished=True)], ChangeResponse(-1))


def attach_topic(state: ClusterState, request: AttachTopicRequest, context: ControllerContext) -> ControllerResult:
    """Creates a restored topic. The response waits until its leaders have applied the change.

    Raises:
        RayQueueError: The topic cannot be created.
    """
    for remote in state.remote_logs.values():
        if remote.uri == request.uri:
            name = state.topics_by_id[remote.topic_id].name
            raise TopicAlreadyExists(f"The files in {request.uri} already belong to the topic {name!r}.")
    if request.uri in state.remote_deletions:
        raise TopicAlreadyExists(f"The files in {request.uri} belong to a topic that has been deleted.")
    if request.name in state.topics:
        raise TopicAlreadyExists(
            f"Topic {request.name!r} already exists. To restore the topic under another name, pass that name and the "
            f"URI {request.uri}."
        )
    count, topic_id = len(request.partitions), request.topic_id
    spec = TopicSpec(request.name, count, request.replication_factor, request.overrides, b"", "", topic_id)
    creator = TopicCreator(state, context)
    creator.restore(spec, request.schema, RemoteLogRecord(topic_id, request.uri, request.generation))
    results = [NamedError(request.name)]
    if request.validate_only:
        return ControllerResult([], TopicsResponse(-1, results))
    records: list[Record] = [
        replace(record, leader_epoch=request.partitions[record.partition].leader_epoch)
        if isinstance(record, PartitionRecord)
        else record
        for record in creator.records
    ]
    records += [_pointer_record(topic_id, number, one.pointer) for number, one in enumerate(request.partitions)]
    return await_leaders(records, results, creator.waits, timeout_ms=30_000)


def _pointer_record(topic_id: bytes, partition: int, pointer: RemotePointer) -> RemotePointerRecord:
    return RemotePointerRecord(
        topic_id,
        partition,
        pointer.sequence,
        pointer.start_offset,
        pointer.end_offset,
        pointer.size,
        pointer.last_gap_offset,
        pointer.uploaded_ms,
    )
