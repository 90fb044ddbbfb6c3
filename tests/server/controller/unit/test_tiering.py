"""The metadata of tiered topics."""

from __future__ import annotations

import pytest

from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.metadata.records import (
    PartitionRecord,
    ProducerIdsRecord,
    ReadOnlyRemoteLogRecord,
    RemoteDeletionRecord,
    RemoteLogRecord,
    TopicRecord,
    decode_record,
    encode_record,
)
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.controller import RemotePointer
from rayqueue.common.protocol.tiering import CommitRemoteLogRequest, FinishRemoteDeletionRequest, RefreshTopicRequest
from rayqueue.errors import FencedLeaderEpoch
from rayqueue.server.controller.tiering import (
    commit_remote_log,
    finish_remote_deletion,
    refresh_topic,
)

TOPIC_ID = bytes(16)
URI = "s3://events/t"
EPOCH = 3


@pytest.fixture
def state() -> ClusterState:
    state = ClusterState()
    partition = PartitionRecord(TOPIC_ID, 0, [0], 0, [0], [], 0, EPOCH, 0)
    state.replay_all([TopicRecord("t", TOPIC_ID, UNTYPED), partition, RemoteLogRecord(TOPIC_ID, URI, 1)])
    return state


def commit(state: ClusterState, pointer: RemotePointer, epoch: int = EPOCH, uri: str = URI) -> RemotePointer:
    state.replay_all(commit_remote_log(state, CommitRemoteLogRequest(TOPIC_ID, 0, epoch, uri, pointer)).records)
    return state.topics["t"].remote_pointer(0)


def test_delayed_commit_changes_nothing(state):
    newest = RemotePointer(2, 5, 20, 300)
    assert commit(state, newest) == newest
    assert commit(state, RemotePointer(1, 0, 10, 100)) == newest


def test_upload_does_not_undo_a_deletion_of_records(state):
    commit(state, RemotePointer(1, 0, 10, 100))
    assert commit(state, RemotePointer(start_offset=15)) == RemotePointer(1, 15, 15, 100)
    assert commit(state, RemotePointer(2, 0, 12, 120)) == RemotePointer(2, 15, 15, 120)


@pytest.mark.parametrize("outdated", [{"epoch": EPOCH - 1}, {"uri": "s3://events/earlier"}])
def test_replaced_uploader_cannot_commit(state, outdated):
    with pytest.raises(FencedLeaderEpoch):
        commit(state, RemotePointer(1, 0, 10), **outdated)


def test_snapshot_keeps_the_pointers_and_the_unfinished_deletions(state):
    pointer = commit(state, RemotePointer(1, 0, 10, 100, 7, 1234))
    state.replay_all([RemoteDeletionRecord("/finished", 1), RemoteDeletionRecord("/unfinished", 4)])
    state.replay_all(finish_remote_deletion(state, FinishRemoteDeletionRequest("/finished")).records)

    loaded = ClusterState()
    loaded.replay_all(decode_record(encode_record(record)) for record in state.snapshot_records())
    assert loaded.remote_logs == {TOPIC_ID: RemoteLogRecord(TOPIC_ID, URI, 1)}
    assert loaded.topics["t"].remote_pointer(0) == pointer
    assert loaded.remote_deletions == {"/unfinished": RemoteDeletionRecord("/unfinished", 4)}


def test_read_only_partition_never_moves_back(state: ClusterState) -> None:
    state.replay_all([ReadOnlyRemoteLogRecord(TOPIC_ID, URI, 0, has_schemas=True)])
    topic = state.topics["t"]

    def refresh(pointer: RemotePointer) -> tuple[int, int]:
        state.replay_all(refresh_topic(state, RefreshTopicRequest(TOPIC_ID, UNTYPED, [pointer])).records)
        return topic.remote_pointer(0).sequence, topic.partitions[0].leader_epoch

    assert refresh(RemotePointer(2, 0, 10)) == (2, EPOCH + 1)
    assert refresh(RemotePointer(1, 0, 10)) == refresh(RemotePointer(3, 0, 8)) == (2, EPOCH + 1)
    assert refresh(RemotePointer(4, 5, 10)) == (4, EPOCH + 1)


def test_snapshot_keeps_a_read_only_topic_and_the_reserved_producer_ids(state: ClusterState) -> None:
    record = ReadOnlyRemoteLogRecord(TOPIC_ID, URI, 0, has_schemas=False)
    state.replay_all([ProducerIdsRecord(5000), record])
    loaded = ClusterState()
    loaded.replay_all(decode_record(encode_record(record)) for record in state.snapshot_records())
    assert loaded.remote_logs == {TOPIC_ID: record} and loaded.is_read_only(TOPIC_ID)
    assert loaded.min_new_producer_id == state.min_new_producer_id == 5000
