"""How the members of a consumer group share partitions."""

from __future__ import annotations

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from rayqueue import Consumer, TopicPartition, errors
from rayqueue.testing import wait_until
from tests.support.env import Env, numbers, take, unique_name
from tests.support.members import Member, consumed, fill_partitions, poll_for, poll_until, wait_for_balance
from tests.support.seeds import seeded_random


@pytest.mark.slow
def test_each_record_goes_to_one_member(env: Env, group):
    topic = env.topic(6)
    members = [Member(env, group, topic) for _ in range(3)]
    wait_for_balance(*members, partitions=6)
    fill_partitions(env, topic, 6, each=50)
    poll_until(members, lambda: len(consumed(*members)) >= 300)
    assert consumed(*members) == list(range(300))
    assert [len(member.messages) for member in members] == [100, 100, 100]


@pytest.mark.slow
def test_rebalance_moves_only_the_necessary_partitions(env: Env, group):
    topic = env.topic(100)
    members = [Member(env, group, topic) for _ in range(4)]
    wait_for_balance(*members, partitions=100)
    for member in members:
        member.events.clear()
    newcomer = Member(env, group, topic)
    wait_for_balance(*members, newcomer, partitions=100)
    for member in members:
        assert [(event, len(partitions)) for event, partitions in member.events] == [("revoke", 5)]
    before = [set(member.partitions) for member in members]
    newcomer.consumer.close()
    wait_for_balance(*members, partitions=100)
    assert all(old < set(member.partitions) for old, member in zip(before, members, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("leave", ["close", "unsubscribe"])
def test_leaving_member_commits_and_the_others_continue_there(env: Env, group, leave):
    topic = env.topic(2)
    leaving, staying = Member(env, group, topic), Member(env, group, topic)
    wait_for_balance(leaving, staying, partitions=2)
    fill_partitions(env, topic, 2, each=20)
    poll_until([leaving, staying], lambda: len(consumed(leaving, staying)) >= 40)
    getattr(leaving.consumer, leave)()
    assert leaving.events[-1][0] == "revoke"
    wait_for_balance(staying, partitions=2)
    fill_partitions(env, topic, 2, each=5, start=40)
    poll_until([staying], lambda: len(consumed(leaving, staying)) >= 50)
    assert consumed(leaving, staying) == list(range(50))


@pytest.mark.slow
def test_moved_partition_continues_after_the_last_returned_record(env: Env, group):
    topic = env.topic(2)
    fill_partitions(env, topic, 2, each=100)
    first = Member(env, group, topic)
    first.messages += take(first.consumer, 70)
    first.consumer.pause()  # The rest stays prefetched but unreturned during the rebalance.
    second = Member(env, group, topic)
    wait_for_balance(first, second, partitions=2)
    first.consumer.resume()
    poll_until([first, second], lambda: len(consumed(first, second)) >= 200)
    assert consumed(first, second) == list(range(200))


@pytest.mark.slow
def test_concurrent_members_with_stop_at_latest_read_everything_once(env: Env, group):
    topic = env.topic(4)
    fill_partitions(env, topic, 4, each=25)
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(lambda _: env.read_numbers(topic, group_id=group), range(2))
    assert sorted(first + second) == list(range(100))


@pytest.mark.slow
def test_static_member_gets_its_partitions_back_without_a_rebalance(env: Env, group):
    topic = env.topic(4)
    other, static = Member(env, group, topic), Member(env, group, topic, group_instance_id="one")
    wait_for_balance(other, static, partitions=4)
    partitions, events = static.partitions, list(other.events)
    static.consumer.close()
    restarted = Member(env, group, topic, group_instance_id="one")
    poll_until([other, restarted], lambda: restarted.partitions == partitions)
    assert other.events == events


@pytest.mark.slow
def test_newer_member_with_the_same_instance_id_fences_the_older_one(env: Env, group):
    topic = env.topic(2)
    older = Member(env, group, topic, group_instance_id="one")
    wait_for_balance(older, partitions=2)
    wait_for_balance(Member(env, group, topic, group_instance_id="one"), partitions=2)
    for _ in range(2):
        with pytest.raises(errors.FencedInstance):
            poll_until([older], lambda: False)
    assert older.events[-1] == ("lost", [0, 1])
    older.consumer.unsubscribe()
    older.subscribe(topic)
    wait_for_balance(older, partitions=2)


@pytest.mark.slow
def test_slow_consumer_stays_in_the_group_by_default(env: Env, group):
    topic = env.topic(2)
    slow = Member(env, group, topic, session_timeout_ms=2000, heartbeat_interval_ms=100, max_poll_interval_ms=500)
    other = Member(env, group, topic)
    wait_for_balance(slow, other, partitions=2)
    events = list(slow.events)
    env.fill(topic, 3, slow.partitions[0])
    poll_for([other], 2.5)
    poll_until([slow], lambda: consumed(slow) == [0, 1, 2])
    assert slow.events == events
    slow.consumer.commit()


@pytest.mark.slow
def test_slow_consumer_leaves_and_rejoins_if_configured(env: Env, group):
    topic = env.topic(2)
    other = Member(env, group, topic)
    slow = Member(env, group, topic, max_poll_interval_ms=500, max_poll_interval_action="leave")
    wait_for_balance(slow, other, partitions=2)
    partitions = slow.partitions
    wait_for_balance(other, partitions=2)
    poll_until([slow], lambda: ("lost", partitions) in slow.events)
    wait_for_balance(slow, other, partitions=2)


@pytest.mark.slow
def test_new_topics_that_match_a_pattern_are_read_from_their_beginning(env: Env, group):
    prefix = unique_name("p")
    env.topic(prefix=prefix)
    member = Member(env, group, f"^{prefix}-", auto_offset_reset="latest", metadata_max_age_ms=100)
    wait_for_balance(member, partitions=1)
    env.fill(env.topic(prefix=prefix), 5)
    poll_until([member], lambda: consumed(member) == list(range(5)))
    env.fill(env.topic(prefix=prefix), 2, start=5)
    member.subscribe(f"^{prefix}-")
    poll_until([member], lambda: consumed(member) == list(range(7)))


@pytest.mark.slow
def test_added_partitions_are_read_from_their_beginning(env: Env, group):
    topic = env.topic()
    member = Member(env, group, topic, auto_offset_reset="latest")
    wait_for_balance(member, partitions=1)
    assert member.consumer.position((topic, 0)) == 0
    env.admin.create_partitions(topic, 3)
    env.fill(topic, 4, partition=2)
    poll_until([member], lambda: consumed(member) == [0, 1, 2, 3])
    assert member.partitions == [0, 1, 2]


def test_deleted_topic_is_unassigned_and_its_replacement_is_read_from_the_beginning(env: Env, group):
    deleted, kept = env.topic(), env.topic()
    member = Member(env, group, deleted, kept, auto_offset_reset="latest", metadata_max_age_ms=100)
    poll_until([member], lambda: len(member.partitions) == 2)
    env.admin.delete_topic(deleted)
    poll_until([member], lambda: member.consumer.assignment() == [TopicPartition(kept, 0)])
    env.admin.create_topic(deleted)
    env.fill(deleted, 3)
    poll_until([member], lambda: consumed(member) == [0, 1, 2])


@pytest.mark.slow
def test_changed_subscription_keeps_the_common_topics(env: Env, group):
    old, common, new = (env.topic() for _ in range(3))
    member = Member(env, group, old, common)
    poll_until([member], lambda: len(member.partitions) == 2)
    member.subscribe(common, new)
    poll_until([member], lambda: {tp.topic for tp in member.consumer.assignment()} == {common, new})
    assert member.events == [("assign", [0, 0]), ("revoke", [0]), ("assign", [0])]


@pytest.mark.slow
def test_group_uses_the_assignor_that_most_members_request(env: Env, group):
    topics = env.topic(3), env.topic(3)
    members = [Member(env, group, *topics, partition_assignment="range") for _ in range(2)]
    poll_until(members, lambda: sorted(sorted(member.partitions) for member in members) == [[0, 0, 1, 1], [2, 2]])
    members += [Member(env, group, *topics) for _ in range(3)]
    poll_until(members, lambda: sorted(len(member.partitions) for member in members) == [1, 1, 1, 1, 2])
    assert env.admin.describe_group(group).assignor == "uniform"


@pytest.mark.parametrize("in_group", [True, False])
def test_on_assign_can_choose_the_start_offset(env: Env, group, in_group):
    topic = env.topic()
    env.fill(topic, 10)
    consumer = env.consumer(group_id=group if in_group else None)
    consumer.subscribe(topic, on_assign=lambda *_: consumer.assign([TopicPartition(topic, 0, 6)]))
    assert numbers(take(consumer, 4)) == [6, 7, 8, 9]
    assert consumer.subscription() == [topic]


@pytest.mark.slow
def test_exception_in_on_revoke_propagates_and_the_rebalance_completes(env: Env, group):
    topic, failures = env.topic(2), [ZeroDivisionError()]

    def fail_once(*_) -> None:
        if failures:
            raise failures.pop()

    first = Member(env, group)
    first.consumer.subscribe(topic, on_revoke=fail_once)
    wait_for_balance(first, partitions=2)
    second = Member(env, group, topic)
    with pytest.raises(ZeroDivisionError):
        poll_until([first, second], lambda: False)
    wait_for_balance(first, second, partitions=2)


@pytest.mark.slow
@pytest.mark.parametrize("leave", ["close", "unsubscribe"])
@pytest.mark.parametrize("callback", ["on_assign", "on_revoke"])
def test_rebalance_callback_can_leave_the_group(env: Env, group, callback, leave):
    topic, reported = env.topic(4), []

    def leave_group(consumer: Consumer, partitions: list[TopicPartition]) -> None:
        reported.extend(tp.partition for tp in partitions)
        getattr(consumer, leave)()

    first = Member(env, group)
    first.consumer.subscribe(topic, **{callback: leave_group})
    poll_until([first], lambda: reported or first.partitions)
    second = Member(env, group, topic)
    poll_until([first], lambda: reported)
    assert sorted(reported) == [0, 1, 2, 3]
    wait_for_balance(second, partitions=4)


class Ledger:
    """Tracks the owner of each partition and how often each record was consumed, across threads."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.owners: dict[TopicPartition, Consumer] = {}
        self.consumed: Counter[tuple[str, int, int]] = Counter()

    def on_assign(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        with self.lock:
            assert not self.owners.keys() & set(partitions), "A partition has two owners."
            self.owners.update(dict.fromkeys(partitions, consumer))

    def on_revoke(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        with self.lock:
            assert [self.owners.pop(partition) for partition in partitions] == [consumer] * len(partitions)

    def on_lost(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        raise AssertionError(f"{partitions} were lost without a fault.")

    def add(self, messages) -> None:
        with self.lock:
            self.consumed.update((message.topic, message.partition, message.offset) for message in messages)


@pytest.mark.slow
def test_membership_churn_never_gives_a_partition_two_owners_or_repeats_a_record(env: Env, group, soak):
    prefix, ledger = unique_name("p"), Ledger()
    topics = [env.topic(3, prefix=prefix) for _ in range(2)]
    subscriptions = [topics[:1], topics[1:], topics, [f"^{prefix}"]]
    callbacks = {"on_assign": ledger.on_assign, "on_revoke": ledger.on_revoke, "on_lost": ledger.on_lost}
    settings = {"group_id": group, "heartbeat_interval_ms": 300, "session_timeout_ms": 90_000}

    def join_and_leave(seed: int) -> None:
        rng = seeded_random(seed)
        for _ in range(3 * soak):
            auto_commit = rng.random() < 0.5
            with env.consumer(enable_auto_commit=auto_commit, **settings) as consumer:
                for step in range(rng.randrange(1, 40)):
                    if step == 0 or rng.random() < 0.05:
                        consumer.subscribe(rng.choice(subscriptions), **callbacks)
                    messages = consumer.consume(rng.choice([1, 10, 100]), timeout=0.02)
                    ledger.add(messages)
                    if messages and not auto_commit:
                        consumer.commit(asynchronous=rng.random() < 0.5)

    produced, partitions = 0, 3
    with ThreadPoolExecutor(4) as pool:
        members = [pool.submit(join_and_leave, seed) for seed in range(4)]
        while wait(members, timeout=0.02).not_done:
            for topic in topics:
                fill_partitions(env, topic, partitions, each=5)
                produced += 5 * partitions
            if partitions < 5 and produced > 100 * partitions:
                partitions += 1
                for topic in topics:
                    env.admin.create_partitions(topic, partitions)
    for member in members:
        member.result()
    assert not ledger.owners
    wait_until(lambda: env.admin.describe_group(group).state == "Empty")
    ledger.add(list(env.consumer(*topics, stop_at="latest", **settings)))
    assert len(ledger.consumed) == ledger.consumed.total() == produced
