"""The assignors are complete, and `uniform` is balanced, sticky and local."""

from __future__ import annotations

from collections import Counter
from itertools import product

import pytest
from hypothesis import given, strategies as st

from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.server.groups.assignors import (
    Assignment,
    Members,
    MemberSubscription,
    SubscribedTopic,
    Topics,
    assign_range,
    assign_uniform,
)
from tests.server.groups.unit.harness import topic, topic_id

NAMES = st.sampled_from(("t0", "t1", "t2", "t3"))
BROKERS = st.sampled_from((1, 2, 3))


@st.composite
def random_topics(draw: st.DrawFn) -> Topics:
    replicas = st.lists(BROKERS, min_size=1, max_size=2, unique=True).map(tuple)
    topics = draw(st.dictionaries(NAMES, st.lists(replicas, max_size=12), min_size=1))
    return {name: SubscribedTopic(topic_id(name), tuple(partitions)) for name, partitions in topics.items()}


@st.composite
def random_members(draw: st.DrawFn, same_topics: bool = False) -> Members:
    subscriptions = st.lists(NAMES, unique=True)
    if same_topics:
        subscriptions = st.just(draw(subscriptions))
    local_brokers = st.frozensets(BROKERS, max_size=2)
    return {
        f"m{number}": MemberSubscription((number, ""), draw(subscriptions), draw(local_brokers))
        for number in range(draw(st.integers(1, 8)))
    }


def members_on(**local_brokers: set[int]) -> Members:
    """Returns subscribers of the topic "t", given the brokers on each one's host."""
    return {name: MemberSubscription((0, name), ["t"], frozenset(brokers)) for name, brokers in local_brokers.items()}


def partitions_of(topics: Topics, names: set[str]) -> set[GroupPartition]:
    existing = [topics[name] for name in names if name in topics]
    return {GroupPartition(t.topic_id, number) for t in existing for number in range(len(t.replicas))}


def numbers(partitions: set[GroupPartition]) -> list[int]:
    return sorted(partition.partition for partition in partitions)


def assert_complete(members: Members, topics: Topics, assignment: Assignment) -> None:
    """Asserts that each subscribed partition is assigned once, to a subscriber."""
    assert assignment.keys() == members.keys()
    subscribed = partitions_of(topics, {name for member in members.values() for name in member.topics})
    assert sorted(partition for partitions in assignment.values() for partition in partitions) == sorted(subscribed)
    for member_id, partitions in assignment.items():
        assert partitions <= partitions_of(topics, set(members[member_id].topics))


def assert_balanced(members: Members, topics: Topics, assignment: Assignment) -> None:
    """Asserts that no chain of transfers leads to a member with two partitions fewer."""
    eligible = {member_id: partitions_of(topics, set(member.topics)) for member_id, member in members.items()}
    reachable = {a: {b for b in members if assignment[a] & eligible[b]} for a in members}
    for _ in members:
        reachable = {a: direct.union(*(reachable[b] for b in direct)) for a, direct in reachable.items()}
    assert all(len(assignment[a]) < len(assignment[b]) + 2 for a in members for b in reachable[a])


def moved(before: Assignment, after: Assignment) -> int:
    """Returns the number of partitions that the remaining members have lost."""
    return sum(len(before[member_id] - after[member_id]) for member_id in before.keys() & after.keys())


@pytest.mark.slow
@given(random_topics(), random_members(), random_members())
def test_uniform_is_complete_and_balanced(topics, previous_members, members):
    for previous in ({}, assign_uniform(previous_members, topics, {})):
        assignment = assign_uniform(members, topics, previous)
        assert_complete(members, topics, assignment)
        assert_balanced(members, topics, assignment)


@pytest.mark.slow
@given(random_topics(), random_members())
def test_uniform_is_stable_and_independent_of_the_input_order(topics, members):
    assignment = assign_uniform(members, topics, {})
    assert assign_uniform(members, topics, assignment) == assignment
    assert assign_uniform(dict(reversed(members.items())), dict(reversed(topics.items())), {}) == assignment


@pytest.mark.slow
@given(random_topics(), random_members(same_topics=True), st.integers(0, 3), st.integers(0, 3))
def test_uniform_moves_the_minimum_for_identical_subscriptions(topics, members, leaving, joining):
    before = assign_uniform(members, topics, {})
    remaining = dict(list(members.items())[leaving:])
    group = remaining | {f"new{number}": members["m0"]._replace(order=(100 + number, "")) for number in range(joining)}
    if not group:
        return
    share, remainder = divmod(sum(map(len, before.values())), len(group))
    # Each member gives up its surplus, except that `remainder` members may keep one more partition.
    surpluses = [len(before[member_id]) - share for member_id in remaining if len(before[member_id]) > share]
    assert moved(before, assign_uniform(group, topics, before)) == sum(surpluses) - min(remainder, len(surpluses))


def test_uniform_only_takes_partitions_from_existing_members_when_one_joins():
    topics = {"t": topic("t", [1] * 900)}
    members = members_on(**{f"m{number}": set() for number in range(10)})
    before = assign_uniform(members, topics, {})
    after = assign_uniform({**members, **members_on(new=set())}, topics, before)
    assert Counter(map(len, after.values())) == {82: 9, 81: 2}
    assert all(after[member_id] < before[member_id] for member_id in members)


def test_uniform_moves_a_newly_assigned_partition_before_a_kept_one():
    """Partition 3 first goes to the local member b. Then both a and b have two partitions, and the new member none."""
    partitions = [GroupPartition(topic_id("t"), number) for number in range(4)]
    before = {"a": partitions[:2], "b": partitions[2:3], "removed": partitions[3:]}
    after = assign_uniform(members_on(a=set(), b={1}, new=set()), {"t": topic("t", [2, 2, 2, 1])}, before)
    assert [numbers(after[member_id]) for member_id in ("a", "b", "new")] == [[0, 1], [2], [3]]


def test_uniform_transfers_along_a_chain_of_subscriptions():
    topics = {"t0": topic("t0", [1] * 4), "t1": topic("t1", [1] * 5)}
    subscriptions = {"a": ["t0"], "b": ["t0", "t1"], "c": ["t1"]}
    members = {name: MemberSubscription((0, name), names) for name, names in subscriptions.items()}
    t1 = sorted(partitions_of(topics, {"t1"}))
    before = {"a": partitions_of(topics, {"t0"}), "b": set(t1[:3]), "c": set(t1[3:])}
    after = assign_uniform(members, topics, before)
    assert [len(after[member_id]) for member_id in "abc"] == [3, 3, 3] and moved(before, after) == 2


def test_uniform_prefers_local_members():
    after = assign_uniform(members_on(a={1}, b={2}, c={3}), {"t": topic("t", [1, 2, 3] * 2)}, {})
    assert [numbers(after[member_id]) for member_id in "abc"] == [[0, 3], [1, 4], [2, 5]]


def test_uniform_gives_a_new_member_its_local_partitions():
    topics = {"t": topic("t", [1, 2] * 5)}
    after = assign_uniform(members_on(a={1}, b={2}), topics, assign_uniform(members_on(a={1}), topics, {}))
    assert numbers(after["b"]) == [1, 3, 5, 7, 9]


def test_uniform_puts_balance_and_stickiness_before_locality():
    topics = {"t": topic("t", [1, 1, 1, 1, 1, 2])}
    before = assign_uniform(members_on(a={1}, b={2}), topics, {})
    assert [len(before[member_id]) for member_id in "ab"] == [3, 3]
    assert assign_uniform(members_on(a={2}, b={1}), topics, before) == before


@pytest.mark.slow
@given(random_topics(), random_members(same_topics=True))
def test_no_swap_improves_the_locality_of_uniform(topics, members):
    assignment = assign_uniform(members, topics, {})
    replicas = {GroupPartition(t.topic_id, n): brokers for t in topics.values() for n, brokers in enumerate(t.replicas)}

    def is_local(member_id: str, partition: GroupPartition) -> bool:
        return not members[member_id].local_brokers.isdisjoint(replicas[partition])

    for a, b in product(members, members):
        for of_a, of_b in product(assignment[a], assignment[b]):
            assert is_local(b, of_a) + is_local(a, of_b) <= is_local(a, of_a) + is_local(b, of_b)


@pytest.mark.slow
@given(random_topics(), random_members())
def test_range_is_complete_and_contiguous(topics, members):
    assignment = assign_range(members, topics, {})
    assert_complete(members, topics, assignment)
    for partitions, name in product(assignment.values(), topics):
        assigned = numbers(partitions & partitions_of(topics, {name}))
        assert not assigned or assigned == list(range(assigned[0], assigned[-1] + 1))


def test_range_splits_topics_of_the_same_size_identically():
    topics = {name: topic(name, [1] * 5) for name in ("t0", "t1")}
    assignment = assign_range({name: MemberSubscription((0, name), list(topics)) for name in "ab"}, topics, {})
    assert [numbers(assignment[member_id]) for member_id in "ab"] == [[0, 0, 1, 1, 2, 2], [3, 3, 4, 4]]
