"""Placement of replicas, brokers and coordinators."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rayqueue.coordination.metadata import (
    BrokerFencingRecord,
    BrokerRecord,
    ClusterState,
    CoordinatorRecord,
    PartitionRecord,
    TopicRecord,
    decode_record,
)
from rayqueue.coordination.placement import (
    REPLACE_MS,
    UNRESPONSIVE_MS,
    BrokerCount,
    CoordinatorView,
    NodeView,
    ReplicaPlacer,
    plan_brokers,
    plan_coordinators,
)
from rayqueue.errors import (
    InvalidReplicationFactor,
)
from rayqueue.protocol.controller import (
    AllocateProducerIds,
    AlterConfigRequest,
    CreatePartitionsRequest,
    DeleteTopicsRequest,
)
from rayqueue.raft.messages import Membership, Voter
from rayqueue.raft.raft import PeerStatus, QuorumStatus
from tests.unit.coordination.harness import OK, Harness, create, dump, spec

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
    leaders = Counter((replicas[0], slot) for replicas, slot in placed)
    hosted = Counter((broker_id, slot) for replicas, slot in placed for broker_id in replicas)
    for broker_id in range(broker_count):
        for load, tolerance in ((leaders, 1), (hosted, 2 * factor)):  # Followers have the lower priority.
            counts = [load[broker_id, slot] for slot in range(pool)]
            assert max(counts) - min(counts) <= tolerance


@given(brokers, st.integers(0, 30), st.integers(1, 30))
def test_new_partitions_go_to_least_loaded_brokers(shape: list[tuple[int, int]], on_first: int, added: int) -> None:
    state = cluster_of(shape)
    state.replay(TopicRecord("t", b"t" * 16, b"", False, OK))
    for number in range(on_first):
        state.replay(PartitionRecord(b"t" * 16, number, [0], 0, [0], [], 0, 0, 0))
    placement = ReplicaPlacer(state)
    leaders = Counter(placement.place(1).replicas[0] for _ in range(added))
    others = [leaders[b] for b in range(1, len(shape))]
    if others and on_first >= added:
        assert leaders[0] == 0
    if others:
        assert max(others) - min(others) <= 1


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
    state.replay(TopicRecord("t", b"t" * 16, b"", False, OK))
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
    replayed = ClusterState(cluster.config.topic_defaults)
    replayed.replay_all(decode_record(data) for data in cluster.log)
    replayed.validate()
    assert dump(replayed) == dump(cluster.state)
    cluster.advance(60_000)
    assert cluster.pending == set()


# --- Brokers ---


NODES = ["n0", "n1", "n2", "n3"]


nodes = st.lists(st.sampled_from(NODES), unique=True).flatmap(
    lambda ids: st.tuples(*(st.builds(NodeView, st.just(i), st.frozensets(st.integers(0, 5))) for i in ids))
)


assigned = st.dictionaries(st.integers(0, 5), st.sampled_from(NODES), max_size=4)


known = st.sets(st.integers(0, 8), max_size=5)


wanted = st.builds(BrokerCount, st.integers(1, 7), st.booleans())


EVERY_NODE = BrokerCount.of(None)


def view(node_id: str, *on_disk: int) -> NodeView:
    return NodeView(node_id, frozenset(on_disk))


@given(nodes, assigned, known, st.sets(st.integers(0, 5)), wanted)
def test_broker_plan_is_stable_and_moves_no_broker(
    nodes: tuple[NodeView, ...], assigned: dict[int, str], known: set[int], down: set[int], wanted: BrokerCount
) -> None:
    running = set(assigned) - down
    result = plan_brokers(nodes, assigned, running, known, wanted)
    alive = {node.node_id for node in nodes}
    assert set(result.values()) <= alive
    assert all(result[b] == node for b, node in assigned.items() if node in alive)
    disks = {b: {n.node_id for n in nodes if b in n.on_disk} for n in nodes for b in n.on_disk}
    for broker, homes in disks.items():
        assert broker in result
        assert result[broker] in homes or result[broker] == assigned.get(broker)
    new = set(result) - set(disks) - {b for b, node in assigned.items() if node in alive}
    assert not new & known
    load = Counter(result.values())
    if wanted.on_every_node:
        waiting = {node.node_id for node in nodes if not node.on_disk <= running}
        assert set(load) >= alive - waiting
    if alive:
        assert result and len(set(result) | known) >= wanted.at_least
        enough = len(set(result) | known) == wanted.at_least or len(result) == 1
        assert not new or enough or wanted.on_every_node
    assert plan_brokers(nodes, result, running, known | set(result), wanted) == result


def test_new_cluster_gets_requested_brokers() -> None:
    fresh = [view("n0"), view("n1")]
    assert plan_brokers(fresh, {}, [], [], EVERY_NODE) == {0: "n0", 1: "n1"}
    assert plan_brokers(fresh, {}, [], [], BrokerCount.of(3)) == {0: "n0", 1: "n1", 2: "n0"}
    assert plan_brokers(fresh, {}, [], [], BrokerCount.of(1)) == {0: "n0"}
    assert plan_brokers([], {}, [], [], BrokerCount.of(3)) == {}


def test_new_node_gets_new_broker_id() -> None:
    assert plan_brokers([view("n0", 0), view("n1")], {0: "n0"}, [0], [0], EVERY_NODE) == {0: "n0", 1: "n1"}


def test_broker_of_lost_node_is_not_replaced() -> None:
    assert plan_brokers([view("n0", 0)], {0: "n0", 1: "n1"}, [0], [0, 1], BrokerCount.of(2)) == {0: "n0"}
    back = [view("n0", 0), view("n9", 1)]
    assert plan_brokers(back, {0: "n0"}, [0], [0, 1], BrokerCount.of(2)) == {0: "n0", 1: "n9"}


def test_cluster_without_any_broker_gets_new_one() -> None:
    assert plan_brokers([view("n0")], {}, [], [0], BrokerCount.of(1)) == {1: "n0"}


def test_broker_count_never_decreases() -> None:
    assert BrokerCount.of(3).merge(2) == BrokerCount.of(3) and BrokerCount.of(2).merge(3) == BrokerCount.of(3)
    assert BrokerCount.of(3).merge(None) == EVERY_NODE.merge(3) == BrokerCount(3, True)


def test_restarted_node_waits_for_its_own_brokers() -> None:
    """Node n9 is n1 after a restart that Ray has not noticed yet."""
    noticed_late = [view("n0", 0), view("n1", 1), view("n9", 1)]
    assigned = {0: "n0", 1: "n1"}
    assert plan_brokers(noticed_late, assigned, [0], [0, 1], EVERY_NODE) == assigned
    assert plan_brokers([view("n0", 0), view("n9", 1)], assigned, [0], [0, 1], EVERY_NODE) == {0: "n0", 1: "n9"}


def test_brokers_on_shared_file_system_are_spread() -> None:
    shared = [view(node, 0, 1, 2) for node in ("n0", "n1", "n2")]
    assert sorted(plan_brokers(shared, {}, [], [0, 1, 2], EVERY_NODE).values()) == ["n0", "n1", "n2"]


# --- Coordinators ---


HOMES = {0: "a", 1: "b", 2: "c"}
DIRECTORIES = {"a": {0: "directory 0"}, "b": {1: "directory 1"}}


def coordinators(idle_ms: int = 0, count: int = 3) -> CoordinatorView:
    """Returns a view with one coordinator per node. The first is active, and the last has been idle for `idle_ms`."""
    state = ClusterState()
    for number in range(count):
        state.replay(CoordinatorRecord(number, f"directory {number}", "a process", "host", 1, HOMES[number]))
    voters = [Voter(number, f"directory {number}") for number in range(count)]
    peers = [PeerStatus(voter, 9, idle_ms if voter == voters[-1] else 0, True) for voter in voters[1:]]
    status = QuorumStatus(voters[0], "leader", 2, voters[0], Membership(tuple(voters)), 9, 9, peers)
    return CoordinatorView.of(state, status)


def test_number_of_coordinators_is_odd() -> None:
    first, empty = coordinators(count=1), {"a": {0: "directory 0"}, "b": {}, "c": {}}
    assert plan_coordinators(first, empty, empty, {}, brokers=3) == HOMES
    assert plan_coordinators(first, empty, empty, {}, brokers=2) == {0: "a"}


def test_unresponsive_coordinator_is_not_running() -> None:
    assert set(coordinators(UNRESPONSIVE_MS - 1).running) == {0, 1, 2}
    assert set(coordinators(UNRESPONSIVE_MS).running) == {0, 1}


def test_coordinator_of_lost_node_is_replaced_after_delay() -> None:
    usable = {**DIRECTORIES, "d": {}}
    assert plan_coordinators(coordinators(REPLACE_MS - 1), usable, usable, HOMES, 3) == {0: "a", 1: "b"}
    assert plan_coordinators(coordinators(REPLACE_MS), usable, usable, HOMES, 3) == {0: "a", 1: "b", 2: "d"}


def test_coordinator_returns_to_its_directory() -> None:
    idle = coordinators(UNRESPONSIVE_MS)
    back = {**DIRECTORIES, "c again": {2: "directory 2"}}
    assert plan_coordinators(idle, back, back, HOMES, 3) == {0: "a", 1: "b", 2: "c again"}
    replaced = {**DIRECTORIES, "d": {2: "old directory"}}
    assert plan_coordinators(idle, replaced, replaced, HOMES, 3) == {0: "a", 1: "b"}


def test_coordinator_on_live_but_unusable_node_is_not_replaced() -> None:
    alive = {"a", "b", "c", "d"}
    assert plan_coordinators(coordinators(REPLACE_MS), {**DIRECTORIES, "d": {}}, alive, HOMES, 3) == {0: "a", 1: "b"}
