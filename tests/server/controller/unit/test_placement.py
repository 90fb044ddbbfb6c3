"""Placement and rebalancing of replicas."""

from __future__ import annotations

from collections import Counter
from itertools import accumulate

import pytest
from hypothesis import given, strategies as st

from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.metadata.records import (
    BrokerFencingRecord,
    BrokerRecord,
    ConfigRecord,
    PartitionRecord,
    TopicRecord,
    decode_record,
)
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.controller import (
    AllocateProducerIds,
    AlterConfigRequest,
    CreatePartitionsRequest,
    DeleteTopicsRequest,
)
from rayqueue.errors import (
    InvalidReplicationFactor,
)
from rayqueue.server.controller.placement import Location, ReplicaPlacer, default_pool_size, plan_rebalance
from tests.server.controller.unit.harness import Harness, create, dump, spec

# --- Replicas ---


brokers = st.lists(st.tuples(st.integers(0, 4), st.integers(1, 4)), min_size=1, max_size=8)


def cluster_of(shape: list[tuple[int, int]]) -> ClusterState:
    """Returns a state with one broker for each pair of node and pool size."""
    state = ClusterState()
    for broker_id, (node, pool) in enumerate(shape):
        state.replay(BrokerRecord(broker_id, f"d{broker_id}", f"i{broker_id}", "h", 1, f"n{node}", pool))
    return state


@given(brokers, st.integers(1, 8), st.integers(1, 40))
def test_replicas_are_spread_and_balanced(shape: list[tuple[int, int]], factor: int, partitions: int) -> None:
    factor = min(factor, len(shape))
    state = cluster_of(shape)
    placement = ReplicaPlacer(state)
    placed = [placement.place(factor) for _ in range(partitions)]
    again = ReplicaPlacer(state)
    assert placed == [again.place(factor) for _ in range(partitions)]
    nodes = {node for node, _ in shape}
    for replicas, _ in placed:
        assert len(set(replicas)) == len(replicas) == factor
        used = Counter(shape[b][0] for b in replicas)
        assert len(used) == min(factor, len(nodes))
    leaders = Counter(replicas[0] for replicas, _ in placed)
    counts = [leaders[b] for b in range(len(shape))]
    assert max(counts) - min(counts) <= 1


@given(st.integers(1, 6), st.integers(1, 6), st.integers(1, 4), st.integers(1, 80))
def test_replica_actors_are_balanced(broker_count: int, pool: int, factor: int, partitions: int) -> None:
    placer = ReplicaPlacer(cluster_of([(broker_id, pool) for broker_id in range(broker_count)]))
    placed = [placer.place(min(factor, broker_count)) for _ in range(partitions)]
    leaders = Counter((replicas[0], slot % pool) for replicas, slot in placed)
    hosted = Counter((broker_id, slot % pool) for replicas, slot in placed for broker_id in replicas)
    for broker_id in range(broker_count):
        for load, tolerance in ((leaders, 1), (hosted, 2 * factor + 1)):  # Followers have the lower priority.
            counts = [load[broker_id, slot] for slot in range(pool)]
            assert max(counts) - min(counts) <= tolerance


def add_topic(
    state: ClusterState, name: str, count: int, factor: int, settings: dict[str, str] | None = None
) -> list[PartitionRecord]:
    """Creates a topic, or adds partitions until it has `count`. Returns all of its partitions."""
    topic_id = name.encode().ljust(16)
    placer = ReplicaPlacer(state)
    if name not in state.topics:
        state.replay(TopicRecord(name, topic_id, UNTYPED))
        state.replay_all(ConfigRecord(topic_id, *setting) for setting in (settings or {}).items())
    topic = state.topics[name]
    placer.begin_topic(topic.overrides, count, topic.partitions)
    for number in range(len(topic.partitions), count):
        replicas, slot = placer.place(min(factor, len(state.brokers)))
        state.replay(PartitionRecord(topic_id, number, replicas, slot, replicas, [], replicas[0], 0, 0))
    return topic.partitions


def resize(state: ClusterState, broker_count: int, pool: int) -> None:
    for number in range(broker_count):
        state.replay(BrokerRecord(number, f"d{number}", f"i{number}", "h", 1, f"n{number}", pool))


def assert_leaders_are_even(state: ClusterState, partitions: list[PartitionRecord], tolerance: int = 1) -> None:
    assert spread(Counter(partition.leader for partition in partitions), len(state.brokers)) <= tolerance
    for number, broker in state.brokers.items():
        slots = Counter(partition.slot % broker.pool_size for partition in partitions if partition.leader == number)
        assert spread(slots, broker.pool_size) <= tolerance


sizes = st.integers(1, 4)


@given(sizes, sizes, sizes, st.lists(st.integers(2, 12), min_size=1, max_size=3))
def test_topic_is_spread_after_growth_and_with_added_partitions(
    broker_count: int, pool: int, factor: int, steps: list[int]
) -> None:
    state = cluster_of([(0, 1)])
    state.replay(TopicRecord("old", b"o" * 16, UNTYPED))
    state.replay_all(PartitionRecord(b"o" * 16, number, [0], 0, [0], [], 0, 0, 0) for number in range(40))
    resize(state, broker_count, pool)
    for count in accumulate(steps):
        assert_leaders_are_even(state, add_topic(state, "new", count, factor))
        add_topic(state, f"other{count}", 3, factor)


@pytest.mark.slow
@given(sizes, st.integers(1, 2), st.integers(2, 3), sizes, st.integers(2, 24))
def test_larger_pool_divides_the_existing_partitions(
    broker_count: int, pool: int, growth: int, factor: int, count: int
) -> None:
    state = cluster_of([(number, pool) for number in range(broker_count)])
    queues = []
    for number in range(count):
        queues += add_topic(state, f"q{number}", 1, factor, {"queue.enable": "true"})
        add_topic(state, f"other{number}", 1, factor)
    partitions = add_topic(state, "t", count, factor)
    resize(state, broker_count, pool * growth)
    assert_leaders_are_even(state, partitions)
    assert_leaders_are_even(state, queues)


@pytest.mark.slow
@given(sizes, sizes, sizes, st.lists(st.tuples(st.booleans(), st.integers(0, 3)), max_size=20))
def test_queues_are_spread_whatever_is_created_between_them(
    broker_count: int, pool: int, factor: int, steps: list[tuple[bool, int]]
) -> None:
    state = cluster_of([(number, pool) for number in range(broker_count)])
    queues = []
    for number, (has_dead_letters, other_partitions) in enumerate(steps):
        limit = {"retention.ms": "1"} if number % 3 else {}
        queues += add_topic(state, f"q{number}", 1, factor, {"queue.enable": "true", **limit})
        if has_dead_letters:
            settings = {"queue.enable": "true", "errors.deadletterqueue.group.enable": "true"}
            add_topic(state, f"dlq.q{number}", 1, factor, settings)
        if other_partitions:
            add_topic(state, f"t{number}", other_partitions, factor)
    assert_leaders_are_even(state, queues)


@pytest.mark.parametrize("settings", [{}, {"retention.ms": "-1"}])
@pytest.mark.parametrize(("broker_count", "pool"), [(1, 2), (1, 3), (1, 4), (2, 1), (2, 2), (3, 2), (4, 4)])
def test_topics_with_companions_are_spread(broker_count: int, pool: int, settings: dict[str, str]) -> None:
    state = cluster_of([(number, pool) for number in range(broker_count)])
    add_topic(state, "uneven", 3, 1)
    busy = []
    for number in range(2 * broker_count * pool):
        busy += add_topic(state, f"t{number}", 1, 1)
        add_topic(state, f"errors{number}", 1, 1, settings)
    assert_leaders_are_even(state, busy, tolerance=0)


@pytest.mark.parametrize(("broker_count", "pool", "count"), [(3, 2, 3), (4, 2, 6), (6, 2, 6)])
def test_many_replicated_topics_keep_the_actors_even(broker_count: int, pool: int, count: int) -> None:
    state = cluster_of([(number, pool) for number in range(broker_count)])
    partitions = []
    for number in range(24):
        added = add_topic(state, f"t{number}", count, 3)
        assert spread(Counter(partition.slot % pool for partition in added), pool) <= 1
        partitions += added
    assert_leaders_are_even(state, partitions, tolerance=3)


def test_load_of_other_topics_breaks_ties() -> None:
    state = cluster_of([(0, 1)])
    add_topic(state, "old", 4, 1)
    resize(state, 2, 1)
    assert [partition.leader for partition in add_topic(state, "new", 3, 1)] == [1, 0, 1]
    assert add_topic(state, "single", 1, 1)[0].leader == 1


@pytest.mark.parametrize(
    ("usable", "cores", "broker_count", "previous", "expected"),
    [
        (2, 64, 1, 0, 2),
        (64, 64, 1, 0, 16),
        (8, 64, 3, 0, 2),
        (1, 64, 3, 0, 1),
        (2, 64, 1, 16, 16),  # Release 0.2 ignored the limit.
        (4, 64, 1, 2, 4),  # The limit was raised.
        (2, 4, 1, 16, 4),  # The disk has moved to a smaller machine.
    ],
)
def test_default_pool_size(usable: int, cores: int, broker_count: int, previous: int, expected: int) -> None:
    assert default_pool_size(usable, cores, broker_count, previous) == expected


@given(st.integers(2, 6), st.integers(1, 2), st.integers(2, 5), st.integers(1, 60))
def test_replicas_are_even_on_identical_nodes(nodes: int, on_each: int, factor: int, partitions: int) -> None:
    count = nodes * on_each
    placement = ReplicaPlacer(cluster_of([(broker_id // on_each, 2) for broker_id in range(count)]))
    placed = [placement.place(min(factor, count)).replicas for _ in range(partitions)]
    held = Counter(broker_id for replicas in placed for broker_id in replicas)
    counts = [held[broker_id] for broker_id in range(count)]
    assert max(counts) - min(counts) <= 2


@given(st.integers(3, 6), st.integers(2, 5), st.integers(1, 60), st.data())
def test_leaders_of_failed_broker_are_spread(nodes: int, factor: int, partitions: int, data: st.DataObject) -> None:
    placement = ReplicaPlacer(cluster_of([(broker_id, 2) for broker_id in range(nodes)]))
    placed = [placement.place(min(factor, nodes)).replicas for _ in range(partitions)]
    dead = data.draw(st.integers(0, nodes - 1))
    leaders = Counter(next(replica for replica in replicas if replica != dead) for replicas in placed)
    counts = [leaders[replica] for replica in range(nodes) if replica != dead]
    assert max(counts) - min(counts) <= 4


def test_placement_counts_preferred_leaders() -> None:
    state = cluster_of([(0, 1), (1, 1)])
    state.replay(TopicRecord("t", b"t" * 16, UNTYPED))
    for number in range(4):
        replicas = [number % 2, 1 - number % 2]
        state.replay(PartitionRecord(b"t" * 16, number, replicas, 0, [1], [], 1, 1, 1))
    placement = ReplicaPlacer(state)
    assert sorted(placement.place(2).replicas[0] for _ in range(2)) == [0, 1]


@given(brokers, st.sets(st.integers(0, 7)))
def test_fenced_brokers_get_no_replicas(shape: list[tuple[int, int]], down: set[int]) -> None:
    state = cluster_of(shape)
    for broker_id in down & set(range(len(shape))):
        state.replay(BrokerFencingRecord(broker_id, True))
    alive = set(range(len(shape))) - down
    if alive:
        assert set(ReplicaPlacer(state).place(len(alive)).replicas) == alive
    with pytest.raises(InvalidReplicationFactor):
        ReplicaPlacer(state).place(len(alive) + 1)


commands = st.one_of(
    st.builds(lambda n, p: create(spec(n, p)), st.sampled_from("abcd"), st.integers(-1, 6)),
    st.builds(lambda n: DeleteTopicsRequest([n]), st.sampled_from("abcd")),
    st.builds(CreatePartitionsRequest, st.sampled_from("abcd"), st.integers(0, 9)),
    st.builds(
        lambda n, v: AlterConfigRequest(n, {"retention.ms": v}),
        st.sampled_from("abcd"),
        st.sampled_from([None, "1", "-1", "x"]),
    ),
    st.builds(AllocateProducerIds, st.integers(0, 2)),
    st.tuples(st.just("actor"), st.integers(0, 2), st.integers(0, 1), st.integers(1, 3)),
    st.tuples(st.just("stop"), st.integers(0, 2), st.integers(0, 1), st.integers(0, 0)),
    st.just("restart"),
    st.integers(1, 10_000),
)


@pytest.mark.slow
@given(st.lists(commands, max_size=30))
def test_random_requests_keep_invariants_and_replay_identically(sequence: list[object]) -> None:
    cluster = Harness()
    for broker_id in range(3):
        cluster.broker(broker_id)
    generation = Counter[tuple[int, int]]()
    epochs: dict[tuple[bytes, int], int] = {}
    for command in sequence:
        match command:
            case "restart":
                cluster.fail_over()
            case int():
                cluster.advance(command)
            case ("actor", broker_id, slot, _):
                generation[broker_id, slot] += 1
                cluster.actor(broker_id, slot, generation[broker_id, slot])
            case ("stop", broker_id, slot, _):
                incarnation = f"a{broker_id}/{slot}.{generation[broker_id, slot]}"
                if cluster.controller.has_session(incarnation):
                    cluster.disconnect(incarnation)
            case _:
                cluster.send(command)
                cluster.apply_all()
        for _, p in cluster.state.partitions():
            assert p.leader_epoch >= epochs.get((p.topic_id, p.partition), 0)
            epochs[p.topic_id, p.partition] = p.leader_epoch
    replayed = ClusterState()
    replayed.replay_all(decode_record(data) for data in cluster.log)
    replayed.validate()
    assert dump(replayed) == dump(cluster.state)
    cluster.advance(60_000)
    assert cluster.pending == set()


@pytest.mark.slow
@given(st.lists(st.sampled_from("abcd"), min_size=1, max_size=8), st.integers(1, 5), st.integers(1, 20))
def test_replicas_are_spread_over_zones(zones: list[str], factor: int, partitions: int) -> None:
    state = ClusterState()
    for number, zone in enumerate(zones):
        state.replay(BrokerRecord(number, f"d{number}", f"i{number}", "h", 1, f"n{number}", 1, zone))
    placer, factor = ReplicaPlacer(state), min(factor, len(zones))
    for _ in range(partitions):
        assert len({zones[number] for number in placer.place(factor).replicas}) == min(factor, len(set(zones)))


# --- Rebalancing ---


@st.composite
def assignments(draw: st.DrawFn, broker_count: int) -> dict[tuple[str, int], list[int]]:
    """Returns topics whose replicas are on some of the brokers."""
    used = draw(st.lists(st.integers(0, broker_count - 1), min_size=1, unique=True))
    assignment = {}
    for topic in draw(st.sets(st.sampled_from("abc"), min_size=1)):
        factor = draw(st.integers(1, min(3, len(used))))
        for number in range(draw(st.integers(1, 12))):
            assignment[topic, number] = draw(st.permutations(used))[:factor]
    return assignment


def spread(counts: Counter[int], broker_count: int) -> int:
    return max(counts[number] for number in range(broker_count)) - min(counts[number] for number in range(broker_count))


@pytest.mark.slow
@given(st.integers(1, 6), st.data())
def test_rebalance_evens_out_every_topic_and_the_cluster(broker_count: int, data: st.DataObject) -> None:
    before = data.draw(assignments(broker_count))
    locations = {number: Location("", f"n{number}") for number in range(broker_count)}
    after = before | plan_rebalance(before, locations)
    assert all(len(set(after[key])) == len(replicas) for key, replicas in before.items())
    assert spread(Counter(number for replicas in after.values() for number in replicas), broker_count) <= 1
    for topic in {topic for topic, _ in after}:
        partitions = [replicas for (name, _), replicas in after.items() if name == topic]
        assert spread(Counter(number for replicas in partitions for number in replicas), broker_count) <= 1
    assert plan_rebalance(after, locations) == {}


@given(st.lists(st.sampled_from("abc"), min_size=1, max_size=6), st.data())
def test_rebalance_spreads_partitions_over_zones(zones: list[str], data: st.DataObject) -> None:
    before = data.draw(assignments(len(zones)))
    after = before | plan_rebalance(before, {number: Location(zone, f"n{number}") for number, zone in enumerate(zones)})
    for replicas in after.values():
        assert len({zones[number] for number in replicas}) == min(len(replicas), len(set(zones)))


@pytest.mark.parametrize("partitions", [5, 10, 12, 30, 100])
def test_rebalance_moves_only_what_the_new_brokers_need(partitions: int) -> None:
    placer = ReplicaPlacer(cluster_of([(number, 1) for number in range(3)]))
    before = {("t", number): placer.place(3).replicas for number in range(partitions)}
    after = before | plan_rebalance(before, {number: Location("", f"n{number}") for number in range(5)})
    assert all(set(after[key]) - set(before[key]) <= {3, 4} for key in before)
    assert spread(Counter(replicas[0] for replicas in after.values()), 5) <= 1


def test_rebalance_raises_a_replication_factor_as_far_as_there_are_brokers() -> None:
    locations = {number: Location("", f"n{number}") for number in range(2)}
    assert plan_rebalance({("offsets", 0): [0], ("t", 0): [1]}, locations, {"offsets": 3}) == {("offsets", 0): [0, 1]}


def test_rebalance_spreads_the_single_partitions_of_each_kind() -> None:
    kinds = {f"{kind}{number}": kind for kind in ("dlq", "queue") for number in range(4)}
    locations = {number: Location("", f"n{number}") for number in range(2)}
    moves = plan_rebalance({(name, 0): [0] for name in kinds}, locations, kinds=kinds)
    assert Counter(kinds[name] for name, _ in moves) == {"dlq": 2, "queue": 2}
