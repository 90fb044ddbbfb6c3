"""Ownership, retries, resets, deletion and replay in a `ShareCoordinatorShard`."""

from __future__ import annotations

import pytest

from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.common.protocol.share import (
    AlterShareOffsetsRequest,
    RecordState,
    ShareState,
    ShareStateRequest,
    StartOffset,
    StateBatch,
)
from rayqueue.errors import FencedLeaderEpoch, FencedStateEpoch, UnknownTopicOrPartition
from rayqueue.server.coordinator_runtime.records import RUNTIME_KEYS, EncodedRecord
from rayqueue.server.share import coordinator as share_coordinator
from rayqueue.server.share.coordinator import MIN_UPDATES, SMALL_STATE_ITEMS, TopicsDeleted
from tests.client.queue.unit.harness import KEY, Coordinator, canonical
from tests.support.seeds import seeded_random

OTHER_TOPIC = GroupPartition(b"other".ljust(16, b"."), 0)


def locked(offset: int) -> ShareState:
    """Returns the change that locks one new record."""
    return ShareState(offset + 1, 1, batches=[StateBatch(offset, offset + 1, RecordState.ACQUIRED, 1, "m")])


def with_locks(count: int) -> Coordinator:
    """Returns a coordinator in which the owner "a" has locked the first records, each with one write."""
    coordinator = Coordinator()
    coordinator.load("a")
    for offset in range(count):
        coordinator.write("a", offset + 1, locked(offset))
    return coordinator


def live_keys(log: list[EncodedRecord]) -> list[bytes]:
    return [key for key, value in dict(log).items() if value is not None and key not in RUNTIME_KEYS]


def compact(log: list[EncodedRecord], limit: int, drops_tombstones: bool) -> list[EncodedRecord]:
    """Keeps the last record of each key below a position, and all records from there on."""
    latest = {key: position for position, (key, _) in enumerate(log[:limit])}
    kept = [log[position] for position in sorted(latest.values())]
    return [record for record in kept if record[1] is not None or not drops_tombstones] + log[limit:]


def content(coordinator: Coordinator) -> dict:
    return {
        group_id: (
            group.initial_counts,
            {
                key: (stored.owner, stored.owner_epoch, stored.sequence, canonical(stored.state()))
                for key, stored in group.partitions.items()
            },
        )
        for group_id, group in coordinator.machine.groups.items()
    }


# Ownership


@pytest.mark.parametrize("change", [None, locked(1)])
@pytest.mark.parametrize("epoch", [1, 2])
def test_load_fences_the_previous_owner_across_a_failover(change, epoch):
    coordinator = with_locks(1)
    coordinator.load("b", epoch)
    coordinator = Coordinator(coordinator.log)
    with pytest.raises(FencedStateEpoch):
        coordinator.write("a", 1 + (change is not None), change)
    assert coordinator.load("c", epoch) == locked(0)


def test_deposed_leader_cannot_load():
    coordinator = Coordinator()
    coordinator.load("new", epoch=2)
    coordinator = Coordinator(coordinator.log)
    with pytest.raises(FencedLeaderEpoch):
        coordinator.load("old", epoch=1)
    coordinator.write("new", 1, locked(0))


@pytest.mark.parametrize("count", [2, SMALL_STATE_ITEMS + 3])
def test_repeated_write_is_applied_once(count):
    coordinator = Coordinator(with_locks(count).log)
    coordinator.write("a", count + 1, ShareState(count, 1, removed=[count - 1]))
    coordinator = Coordinator(coordinator.log)
    coordinator.write("a", count, locked(count - 1))
    assert [batch.first_offset for batch in coordinator.load("b").batches] == list(range(count - 1))


def test_write_after_a_missing_one_is_fenced():
    with pytest.raises(FencedStateEpoch):
        with_locks(1).write("a", 3, locked(2))


def test_start_offset_applies_only_to_the_initial_partitions():
    coordinator = Coordinator()
    assert coordinator.load("a", partition_count=2, start=5).next_offset == 5
    coordinator = Coordinator(coordinator.log)
    keys = [GroupPartition(KEY.topic_id, index) for index in range(3)]
    assert [coordinator.load("b", key=key, partition_count=3, start=9).next_offset for key in keys] == [5, 9, 0]


def test_summary_counts_the_unfinished_records():
    coordinator = with_locks(0)
    batches = [StateBatch(2 + 3 * number, 4 + 3 * number, state, 1) for number, state in enumerate(RecordState)]
    coordinator.write("a", 1, ShareState(20, 1, 3, batches))
    (summary,) = coordinator.call(ShareStateRequest("g")).partitions
    assert (summary.start_offset, summary.available, summary.in_flight, summary.dead_count) == (2, 2, 4, 3)
    assert summary.waiting(log_start=0, end=25) == 7


# Resets and deletions


def test_reset_discards_the_records_and_fences_the_owner():
    coordinator = with_locks(SMALL_STATE_ITEMS + 3)
    coordinator.call(AlterShareOffsetsRequest("g", [StartOffset(KEY, 4)]))
    coordinator = Coordinator(coordinator.log)
    with pytest.raises(FencedStateEpoch):
        coordinator.write("a", 0, None)
    with pytest.raises(FencedLeaderEpoch):
        coordinator.load("old", epoch=0)
    assert coordinator.load("b") == ShareState(4)


def test_deletion_leaves_no_record_of_the_group(monkeypatch):
    monkeypatch.setattr(share_coordinator, "MAX_TOMBSTONES_PER_STEP", 10)
    coordinator = Coordinator(with_locks(3 * MIN_UPDATES).log)
    assert len(live_keys(coordinator.log)) == MIN_UPDATES + 2
    coordinator.call(AlterShareOffsetsRequest("g", deleted_topics=None))
    assert not live_keys(coordinator.log) and not Coordinator(coordinator.log).machine.groups
    with pytest.raises(FencedStateEpoch):
        coordinator.write("a", 3 * MIN_UPDATES, None)


@pytest.mark.parametrize("is_loaded", [True, False])
def test_state_of_a_deleted_topic_is_removed_and_not_created_again(is_loaded):
    coordinator, deleted = with_locks(1), TopicsDeleted({KEY.topic_id})
    coordinator.load("a", key=OTHER_TOPIC)
    if is_loaded:
        coordinator.step(deleted)
    else:
        coordinator = Coordinator(coordinator.log, deleted)
    with pytest.raises(UnknownTopicOrPartition):
        coordinator.load("b")
    summaries = Coordinator(coordinator.log).call(ShareStateRequest("g")).partitions
    assert [summary.partition for summary in summaries] == [OTHER_TOPIC]


# Replay


@pytest.mark.slow
def test_replay_restores_the_state_after_any_compaction(monkeypatch, soak):
    monkeypatch.setattr(share_coordinator, "MIN_UPDATES", 4)
    monkeypatch.setattr(share_coordinator, "SMALL_STATE_ITEMS", 1)
    for seed in range(10 * soak):
        random, coordinator, writers = seeded_random(seed), Coordinator(), {}
        for step in range(100):
            key, draw = random.choice((KEY, OTHER_TOPIC)), random.random()
            if key not in writers or draw < 0.05:
                coordinator.load(f"owner {step}", key=key)
                writers[key] = f"owner {step}", 0
            elif draw < 0.08:
                coordinator.call(AlterShareOffsetsRequest("g", [StartOffset(key, step)]))
                del writers[key]
            elif draw < 0.11:
                coordinator.call(AlterShareOffsetsRequest("g", deleted_topics=[key.topic_id]))
                del writers[key]
            else:
                owner, sequence = writers[key] = writers[key][0], writers[key][1] + 1
                change = ShareState(step + 1, 1, step, locked(step).batches, [], [random.randint(-1, step - 1)])
                coordinator.write(owner, sequence, change, key)
            coordinator.log = compact(coordinator.log, random.randint(0, len(coordinator.log)), random.random() < 0.5)
            successor = Coordinator(coordinator.log)
            assert content(successor) == content(coordinator), seed
            coordinator = successor if random.random() < 0.2 else coordinator
        coordinator.call(AlterShareOffsetsRequest("g", deleted_topics=None))
        assert not live_keys(coordinator.log), seed
