"""Which offsets a consumer commits, and where its group resumes."""

from __future__ import annotations

import time
from contextlib import ExitStack, suppress
from random import Random

import pytest

from rayqueue import Consumer, TopicPartition, errors
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, numbers, take, unique_name
from tests.support.members import Member, wait_for_balance
from tests.support.seeds import seeded_random


class ProcessingFailed(Exception):
    """An error in the application's code."""


@pytest.fixture
def topic(env: Env) -> str:
    """A topic with ten records in one partition."""
    name = env.topic()
    env.fill(name, 10)
    return name


def committed(env: Env, group: str, topic: str, partition: int = 0) -> int | None:
    with env.consumer(group_id=group) as consumer:
        return consumer.committed((topic, partition))


@pytest.mark.slow
def test_committing_a_message_resumes_after_it(env: Env, topic, group):
    with env.consumer(topic, group_id=group, enable_auto_commit=False) as consumer:
        messages = take(consumer, 8)
        assert consumer.committed((topic, 0)) is None
        assert [tp.offset for tp in consumer.commit(messages[4])] == [5]
        assert consumer.committed([TopicPartition(topic, 0)])[0].leader_epoch == messages[4].leader_epoch
    assert env.read_numbers(topic, group_id=group) == [5, 6, 7, 8, 9]


def test_commit_without_arguments_commits_all_positions(env: Env, group):
    topic = env.topic(2)
    env.fill(topic, 5, partition=0)
    env.fill(topic, 3, partition=1)
    consumer = env.consumer(topic, group_id=group, enable_auto_commit=False)
    take(consumer, 8)
    consumer.commit()
    assert [tp.offset for tp in consumer.committed()] == [5, 3]


def test_commit_stores_metadata_up_to_the_size_limit(env: Env, topic, group):
    consumer = env.consumer(group_id=group)
    consumer.commit(offsets=[TopicPartition(topic, 0, 3, metadata="halfway", leader_epoch=0)])
    with pytest.raises(errors.RecordTooLarge):
        consumer.commit(offsets=[TopicPartition(topic, 0, 4, metadata="x" * 5000)])
    (found,) = consumer.committed([(topic, 0)])
    assert (found.offset, found.metadata, found.leader_epoch) == (3, "halfway", 0)


def test_asynchronous_commits_are_applied_in_order_and_complete_on_close(env: Env, topic, group):
    with env.consumer(topic, group_id=group, enable_auto_commit=False) as consumer:
        futures = [consumer.commit(message, asynchronous=True) for message in take(consumer, 10)]
    assert [future.exception(0) for future in futures] == [None] * 10
    assert committed(env, group, topic) == 10


def test_invalid_commits_are_rejected(env: Env, topic, group):
    consumer = env.consumer(topic, group_id=group)
    (message,) = take(consumer, 1)
    for error, arguments in [
        (errors.ConfigError, {"message": message, "offsets": [TopicPartition(topic, 0, 1)]}),
        (errors.ConfigError, {"message": 1}),
        (errors.ConfigError, {"offsets": [TopicPartition(topic, 0)]}),
        (errors.ConfigError, {"offsets": [TopicPartition(topic, 0, 1, metadata=b"bytes")]}),
        (errors.ConfigError, {"offsets": [TopicPartition(topic, 0, 1, metadata="\udcff")]}),
        (errors.ConfigError, {"offsets": [TopicPartition(topic, 0, 1, leader_epoch="3")]}),
        (errors.OffsetOutOfRange, {"offsets": [TopicPartition(topic, 0, -7)]}),
    ]:
        with pytest.raises(error):
            consumer.commit(**arguments)


def test_auto_commit_excludes_the_records_of_the_latest_poll(env: Env, topic, group):
    consumer = env.consumer(topic, group_id=group, auto_commit_interval_ms=20)
    assert len(consumer.consume(3, TIMEOUT)) == 3
    time.sleep(0.2)  # Several commit intervals pass while the application processes these records.
    assert not committed(env, group, topic)
    assert consumer.poll(TIMEOUT).offset == 3
    assert wait_until(lambda: committed(env, group, topic)) == 3


def test_member_cannot_commit_another_members_partition(env: Env, group):
    topic = env.topic(2)
    first, second = (Member(env, group, topic, enable_auto_commit=False) for _ in range(2))
    wait_for_balance(first, second, partitions=2)
    (own,), (foreign,) = first.partitions, second.partitions
    with pytest.raises(errors.PartitionNotOwned):
        first.consumer.commit(offsets={(topic, own): 1, (topic, foreign): 1})
    assert (committed(env, group, topic, own), committed(env, group, topic, foreign)) == (1, None)


def test_manually_assigned_consumer_uses_the_groups_offsets_while_the_group_is_empty(env: Env, topic, group):
    with env.consumer(group_id=group) as consumer:
        consumer.assign((topic, 0))
        assert numbers(take(consumer, 4)) == [0, 1, 2, 3]
    consumer = env.consumer(group_id=group)
    consumer.assign((topic, 0))
    assert numbers(take(consumer, 1)) == [4]
    wait_for_balance(Member(env, group, topic), partitions=1)
    with pytest.raises(errors.GroupNotEmpty):
        consumer.commit()


def test_auto_offset_reset_none_raises_without_a_commit(env: Env, topic, group):
    with pytest.raises(errors.OffsetOutOfRange):
        env.consumer(topic, group_id=group, auto_offset_reset="none").poll(TIMEOUT)


def test_group_that_starts_at_the_end_skips_nothing_after_a_restart(env: Env, topic, group):
    member = Member(env, group, topic, auto_offset_reset="latest")
    wait_for_balance(member, partitions=1)
    assert member.consumer.position((topic, 0)) == 10
    member.consumer.close()
    env.fill(topic, 2, start=10)
    assert env.read_numbers(topic, group_id=group, auto_offset_reset="latest") == [10, 11]


def test_breaking_out_of_a_loop_commits_the_last_record(env: Env, topic, group):
    with env.consumer(topic, group_id=group) as consumer:
        for message in consumer:
            if message.offset == 3:
                break
    assert committed(env, group, topic) == 4


@pytest.mark.parametrize("stop_at", [None, "latest"])
@pytest.mark.parametrize("failing_offset", [3, 9])
def test_record_whose_processing_failed_is_not_committed(env: Env, topic, group, stop_at, failing_offset):
    with pytest.raises(ProcessingFailed), env.consumer(topic, group_id=group, stop_at=stop_at) as consumer:
        for message in consumer:
            if message.offset == failing_offset:
                raise ProcessingFailed
    assert committed(env, group, topic) == failing_offset


def test_failure_in_the_cleanup_of_an_exit_stack_does_not_commit_the_last_record(env: Env, topic, group):
    def fail_to_flush() -> None:
        raise ProcessingFailed

    with pytest.raises(ProcessingFailed), ExitStack() as stack:
        consumer = stack.enter_context(env.consumer(topic, group_id=group))
        stack.callback(fail_to_flush)
        assert [consumer.poll(TIMEOUT).offset for _ in range(2)] == [0, 1]
    assert committed(env, group, topic) == 1


def test_failure_after_a_finished_loop_commits_all_records(env: Env, topic, group):
    with pytest.raises(ProcessingFailed), env.consumer(topic, group_id=group, stop_at="latest") as consumer:
        list(consumer)
        raise ProcessingFailed
    assert committed(env, group, topic) == 10


@pytest.mark.parametrize("asynchronous", [False, True])
def test_failure_does_not_undo_an_explicit_commit(env: Env, topic, group, asynchronous):
    with pytest.raises(ProcessingFailed), env.consumer(topic, group_id=group) as consumer:
        take(consumer, 6)
        consumer.commit(asynchronous=asynchronous)
        raise ProcessingFailed
    assert committed(env, group, topic) == 6


def test_only_a_seek_moves_a_commit_backwards(env: Env, topic, group):
    with env.consumer(topic, group_id=group) as consumer:
        take(consumer, 3)
        consumer.commit(offsets={(topic, 0): 7})
    assert committed(env, group, topic) == 7
    with env.consumer(topic, group_id=group) as consumer:
        take(consumer, 3)
        consumer.commit()
        consumer.seek((topic, 0), 2)
    assert committed(env, group, topic) == 2


class CommitModel:
    """Makes random calls on a consumer of two partitions and predicts what it commits when it closes.

    Attributes:
        positions: The next offset of each partition.
        in_progress: The first offset of each partition in the latest result. These records may be unprocessed.
        explicit: The offsets that were committed explicitly since the latest result.
    """

    def __init__(self, consumer: Consumer, topic: str, rng: Random) -> None:
        consumer.assign([TopicPartition(topic, partition, 0) for partition in (0, 1)])
        self.consumer, self.topic, self.rng = consumer, topic, rng
        self.iterator = iter(consumer)
        self.positions = {0: 0, 1: 0}
        self.in_progress: dict[int, int] = {}
        self.explicit: dict[int, int] = {}
        self.paused: set[int] = set()

    def step(self) -> None:
        consumer, rng = self.consumer, self.rng
        number, count, asynchronous = rng.randrange(2), rng.randint(1, 6), rng.random() < 0.5
        partition, timeout = (self.topic, number), 0 if len(self.paused) == 2 else TIMEOUT
        match rng.choice(["poll", "consume", "arrow", "iterate", "break", "pause", "seek", "commit", "commit some"]):
            case "poll":
                self.received([consumer.poll(timeout)])
            case "consume":
                self.received(consumer.consume(count, timeout))
            case "arrow":
                rows = consumer.consume_arrow(count, timeout).to_pylist()
                self.received([TopicPartition(self.topic, row["partition"], row["offset"]) for row in rows])
            case "iterate" if timeout:
                for _ in range(count):
                    self.received([next(self.iterator)])
            case "break":
                self.iterator = iter(consumer)
            case "pause":
                (consumer.resume if number in self.paused else consumer.pause)(partition)
                self.paused ^= {number}
            case "seek":
                self.positions[number] = rng.randrange(15)
                consumer.seek(partition, self.positions[number])
            case "commit":
                self.explicit = dict(self.positions)
                consumer.commit(asynchronous=asynchronous)
            case "commit some":
                self.explicit[number] = max(0, self.positions[number] - count)
                consumer.commit(offsets={partition: self.explicit[number]}, asynchronous=asynchronous)

    def received(self, records: list) -> None:
        self.in_progress, self.explicit = {}, {}
        for record in records:
            if record is not None:
                assert record.offset == self.positions[record.partition]
                assert record.partition not in self.paused
                self.in_progress.setdefault(record.partition, record.offset)
                self.positions[record.partition] += 1

    def fail(self) -> None:
        for number, first in self.in_progress.items():
            self.positions[number] = min(self.positions[number], max(first, self.explicit.get(number, 0)))
        raise ProcessingFailed


@pytest.mark.slow
def test_any_sequence_of_calls_commits_what_the_model_predicts(env: Env, soak):
    topic = env.topic(2)
    for partition in (0, 1):
        for start in range(0, 100, 10):
            env.fill(topic, 10, partition, start)
    for seed in range(60 * soak):
        rng, group = seeded_random(seed), unique_name("g")
        settings = {"stop_at": rng.choice([None, "latest"]), "auto_commit_interval_ms": rng.choice([1, 60_000])}
        with suppress(ProcessingFailed), env.consumer(group_id=group, **settings) as consumer:
            model = CommitModel(consumer, topic, rng)
            for _ in range(rng.randint(2, 12)):
                model.step()
            if rng.random() < 0.9:
                model.fail()
        actual = {offset.partition: offset.committed for offset in env.admin.describe_group(group).offsets}
        assert actual == model.positions, f"seed {seed}"


@pytest.mark.blocking_only
@pytest.mark.parametrize("method", ["close", "unsubscribe"])
def test_leaving_in_a_finally_block_does_not_commit_the_failed_record(env: Env, group, method):
    topic = env.topic()
    env.fill(topic, 3)
    consumer = env.consumer(topic, group_id=group)
    with pytest.raises(ValueError):
        try:
            assert [consumer.poll(TIMEOUT).offset for _ in range(2)] == [0, 1]
            raise ValueError("The database is down.")
        finally:
            getattr(consumer, method)()
    assert env.admin.describe_group(group).offsets[0].committed == 1
