"""The rule that decides which offsets of its groups a tiered topic publishes."""

from __future__ import annotations

import pytest

from rayqueue.format.schema.schema_changes import UNTYPED
from rayqueue.format.tiered.manifests import GroupOffsets
from rayqueue.metadata.records import RemoteLogRecord, RemotePointerRecord, RemoveTopicRecord, TopicRecord
from rayqueue.metadata.state import ClusterState
from rayqueue.server.tiering.checkpoints import UNKNOWN_END, Checkpoint, Groups, OffsetPublication
from tests.support.seeds import seeded_random

RESULTS = bytes(16)


class Pipeline:
    """A group that writes one result for each record, and the descriptors of its source."""

    def __init__(self) -> None:
        self.state = ClusterState()
        self.state.replay_all([TopicRecord("results", RESULTS, UNTYPED), RemoteLogRecord(RESULTS, "/store/results", 1)])
        self.publication = OffsetPublication()
        self.published: Groups = ()

    def upload(self, end: int) -> None:
        self.state.replay(RemotePointerRecord(RESULTS, 0, 1, 0, end, 0, -1, 0))

    def publish(self, offset: int, results_end: float) -> int | None:
        """Returns the offset that a restore would find, or None if the group would start at the oldest record."""
        groups = (GroupOffsets(group_id="g", is_share_group=False, offsets={0: offset}),)
        current = Checkpoint(groups, {(RESULTS, 0): results_end}, 0.0)
        self.published = self.publication.choose(self.published, current, self.state)
        (group,) = self.published
        return group.offsets.get(0)


def test_offsets_advance_although_the_uploads_never_catch_up() -> None:
    pipeline = Pipeline()
    assert pipeline.publish(10, 10) is None
    for offset in (20, 30, 40):
        pipeline.upload(offset - 5)
        assert pipeline.publish(offset, offset) == offset - 10


def test_group_that_moves_back_is_published_immediately() -> None:
    pipeline = Pipeline()
    pipeline.upload(10)
    assert pipeline.publish(10, 10) == 10
    assert pipeline.publish(3, 20) == 3


@pytest.mark.parametrize("end", [UNKNOWN_END, 100])
def test_checkpoint_does_not_wait_for_an_end_that_the_partition_does_not_have(end: float) -> None:
    pipeline = Pipeline()
    assert pipeline.publish(10, end) is None
    assert pipeline.publish(20, 20) is None
    pipeline.upload(20)
    assert pipeline.publish(30, 30) == 10


def test_checkpoint_does_not_wait_for_a_deleted_topic() -> None:
    pipeline = Pipeline()
    assert pipeline.publish(10, 10) is None
    pipeline.state.replay(RemoveTopicRecord(RESULTS))
    assert pipeline.publish(10, 10) == 10


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_published_offset_is_never_ahead_of_the_uploaded_results(seed: int) -> None:
    random, pipeline = seeded_random(seed), Pipeline()
    processed = uploaded = 0
    for _ in range(200):
        processed += random.randrange(3)
        if random.random() < 0.2:
            uploaded = random.randint(uploaded, processed)
            pipeline.upload(uploaded)
        if random.random() < 0.05:  # Another broker leads the source now.
            pipeline.publication = OffsetPublication()
        assert (pipeline.publish(processed, UNKNOWN_END if random.random() < 0.1 else processed) or 0) <= uploaded
    pipeline.upload(processed)
    assert pipeline.publish(processed, processed) == processed
