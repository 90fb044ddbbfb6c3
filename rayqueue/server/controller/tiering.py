"""The controller's handlers for tiered storage (KIP-405).

The metadata log has the location of each tiered topic, and one pointer for each of its partitions. The lists of files
are in the store. A replica deletes local records only below the pointer's end, so an upload counts when it is committed
here.
"""

from __future__ import annotations

from msgspec.structs import replace

from rayqueue.common.metadata.records import (
    NO_GENERATION,
    NO_LEADER,
    PartitionRecord,
    ProducerIdsRecord,
    ReadOnlyRemoteLogRecord,
    Record,
    RemoteLogRecord,
    RemotePointerRecord,
    SchemaRecord,
)
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.controller import ChangeResponse, NamedError, RemotePointer, TopicSpec, TopicsResponse
from rayqueue.common.protocol.tiering import (
    AttachTopicRequest,
    CommitRemoteLogRequest,
    FinishRemoteDeletionRequest,
    RefreshTopicRequest,
)
from rayqueue.errors import FencedLeaderEpoch, TopicAlreadyExists
from rayqueue.server.controller.partitions import with_next_leader_epoch
from rayqueue.server.controller.result import ControllerResult
from rayqueue.server.controller.topics import ControllerContext, TopicCreator, added_partitions, await_leaders


def commit_remote_log(state: ClusterState, request: CommitRemoteLogRequest) -> ControllerResult:
    """Advances the pointer of a partition. A repeated or delayed request changes nothing.

    Raises:
        FencedLeaderEpoch: The partition has another leader epoch, or the topic is no longer tiered at this location.
    """
    partition = state.partition(request.topic_id, request.partition)
    topic = state.topics_by_id[request.topic_id]
    remote = state.remote_logs.get(request.topic_id)
    if partition.leader_epoch != request.leader_epoch or remote is None or remote.uri != request.uri:
        raise FencedLeaderEpoch(f"The leader or the store of partition {topic.name}-{request.partition} has changed.")
    old = topic.remote_pointer(request.partition)
    new = request.pointer
    start = max(old.start_offset, new.start_offset)
    end = max(old.end_offset, new.end_offset, start)
    pointer = replace(new if new.sequence > old.sequence else old, start_offset=start, end_offset=end)
    records: list[Record] = [] if pointer == old else [pointer_record(request.topic_id, request.partition, pointer)]
    return ControllerResult(records, ChangeResponse(-1))


def finish_remote_deletion(state: ClusterState, request: FinishRemoteDeletionRequest) -> ControllerResult:
    """Forgets a location whose files have been deleted."""
    pending = state.remote_deletions.get(request.uri)
    return ControllerResult([] if pending is None else [replace(pending, is_finished=True)], ChangeResponse(-1))


def check_attachable(state: ClusterState, name: str, uri: str, is_read_only: bool) -> None:
    """Raises a `RayQueueError` if the cluster cannot restore a directory under a name, whatever it contains."""
    for owned in state.owned_remote_logs():
        if owned.uri == uri and not is_read_only:
            owner = state.topics_by_id[owned.topic_id].name
            raise TopicAlreadyExists(f"The files in {uri} already belong to the topic {owner!r}.")
    if uri in state.remote_deletions:
        raise TopicAlreadyExists(f"The files in {uri} belong to a topic that has been deleted.")
    if name in state.topics and state.is_read_only(state.topics[name].topic_id):
        raise TopicAlreadyExists(
            f"This cluster already has the read-only topic {name!r}. Delete it first, which leaves its files alone."
        )
    if name in state.topics:
        raise TopicAlreadyExists(
            f"Topic {name!r} already exists. To restore the topic under another name, pass that name and the URI {uri}."
        )


def attach_topic(state: ClusterState, request: AttachTopicRequest, context: ControllerContext) -> ControllerResult:
    """Creates a restored topic. The response waits until its leaders have applied the change.

    Raises:
        RayQueueError: The topic cannot be created.
    """
    check_attachable(state, request.name, request.uri, request.is_read_only)
    count = len(request.partitions)
    topic_id = request.topic_id
    spec = TopicSpec(request.name, count, request.replication_factor, request.overrides, b"", "", topic_id)
    creator = TopicCreator(state, context)
    remote = RemoteLogRecord(topic_id, request.uri, request.generation)
    if request.is_read_only:
        remote = ReadOnlyRemoteLogRecord(topic_id, request.uri, NO_GENERATION, request.has_schemas)
    creator.restore(spec, request.schema, remote)
    results = [NamedError(request.name)]
    if request.validate_only:
        return ControllerResult([], TopicsResponse(-1, results))
    records: list[Record] = []
    if request.next_producer_id > state.next_producer_id:
        records.append(ProducerIdsRecord(request.next_producer_id))
    records += [
        replace(record, leader_epoch=max(record.leader_epoch, request.partitions[record.partition].leader_epoch))
        if isinstance(record, PartitionRecord)
        else record
        for record in creator.records
    ]
    records += [pointer_record(topic_id, number, one.pointer) for number, one in enumerate(request.partitions)]
    return await_leaders(records, results, creator.waits, timeout_ms=30_000)


def refresh_topic(state: ClusterState, request: RefreshTopicRequest) -> ControllerResult:
    """Moves a read-only topic on to the owner's newer state. A topic that has been deleted is ignored."""
    if not state.follows_owner(request.topic_id):
        return ControllerResult([], ChangeResponse(-1))
    topic = state.topics_by_id[request.topic_id]
    new_updates = request.schema.updates[len(topic.schema.updates) :]
    records: list[Record] = [SchemaRecord(topic.topic_id, update) for update in new_updates]
    if len(request.pointers) > len(topic.partitions):
        records += added_partitions(state, topic, len(request.pointers))
    for number, pointer in enumerate(request.pointers):
        old = topic.remote_pointer(number)
        if not is_successor(pointer, old):
            continue
        start = max(old.start_offset, pointer.start_offset)
        records.append(pointer_record(topic.topic_id, number, replace(pointer, start_offset=start)))
        # A leader moves its empty log to the end of the files when its epoch starts.
        partition = topic.partitions[number] if number < len(topic.partitions) else None
        if partition is not None and partition.leader != NO_LEADER and pointer.end_offset > old.end_offset:
            records.append(with_next_leader_epoch(partition))
    return ControllerResult(records, ChangeResponse(-1))


def is_successor(pointer: RemotePointer, old: RemotePointer) -> bool:
    """Returns whether a read-only partition can move on to a manifest.

    A later manifest can end earlier than one that its owner has never committed. The partition then waits for the next.
    """
    return pointer.sequence > old.sequence and pointer.end_offset >= old.end_offset


def pointer_record(topic_id: bytes, partition: int, pointer: RemotePointer) -> RemotePointerRecord:
    """Returns the record that sets the pointer of a partition."""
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
