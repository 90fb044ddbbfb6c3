"""Placement of replicas on brokers. Every decision is deterministic. `planner` places the brokers on nodes."""

# Decision: A partition goes where its topic has the fewest leaders. Topics with one partition are compared with those
#   of their kind, such as queues or dead-letter queues. The total number of partitions only breaks ties.
# Reason: The controller does not know the traffic, and partitions differ in it far more between topics than within one.
#   Balancing the totals gave one actor all queues and the other all dead letters, and it put a new topic only on new
#   actors.
# Cost: A new broker does not catch up with the others until a rebalance.
#
# Decision: A new broker gets one replica actor for each CPU that its node may use. An existing broker keeps a larger
#   pool as far as the machine has cores for it. Ray's CPU resource is a limit unless it is 0.
# Reason: A smaller pool removes addresses and Kafka node ids, and makes the start unclean, which an upgrade or a
#   restart must not do. Dedicated broker nodes and head nodes use `num_cpus=0` to keep tasks away.
# Cost: The operator sets `num.replica.actors` to shrink such a pool.

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from rayqueue.common.metadata.placement_counts import Role, Succession, placement_of, topic_kind
from rayqueue.common.metadata.records import ActorKey, PartitionRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.controller import DrainReason
from rayqueue.errors import InvalidReplicaAssignment, InvalidReplicationFactor

# If a listener has a first port, broker i listens on that port + i. The other processes add these offsets.
GROUPS_PORT_OFFSET = 500
CONSOLE_PORT_OFFSET = 999
COORDINATOR_PORT_OFFSET = 1_000
REPLICA_PORT_OFFSET = 1_016
# The smallest distance between the first ports of the two listeners. It is enough for 61 brokers with 16 actors.
LISTENER_PORT_DISTANCE = 2_000
# The maximum number of replica actors per broker, if that number is derived from the number of cores.
DEFAULT_POOL_SIZE_MAX = 16


class Location(NamedTuple):
    """The availability zone of a broker, which can be "", and its node."""

    zone: str
    node_id: str

    def overlap(self, others: Iterable[Location]) -> tuple[int, int]:
        """Returns how many of `others` are in the same zone, and how many are on the same node."""
        zones = nodes = 0
        for zone, node_id in others:
            zones += zone == self.zone
            nodes += node_id == self.node_id
        return zones, nodes


def default_pool_size(usable_cpus: int, cores: int, brokers_on_node: int, previous: int = 0) -> int:
    """Returns the number of replica actors of a broker for which `num.replica.actors` is not set.

    A smaller pool would remove addresses that clients use. A broker therefore keeps its previous pool as far as the
    machine has cores for it, even if the node may use fewer of them.

    Args:
        usable_cpus: The number of CPUs that the node may use.
        cores: The number of cores of its machine.
        brokers_on_node: The number of brokers that share the node.
        previous: The size with which the broker last registered, or 0.
    """
    kept = min(previous, cores // brokers_on_node)
    return min(DEFAULT_POOL_SIZE_MAX, max(1, usable_cpus // brokers_on_node, kept))


# --- New replicas ---


class PartitionPlacement(NamedTuple):
    """The brokers of a new partition, with the preferred leader first, and its `PartitionRecord.slot`."""

    replicas: list[int]
    slot: int


class _Load:
    """Counts the preferred leaders and the replicas of a set of partitions, by broker id and by replica actor.

    It also counts the partitions by the slot of their leaders.
    """

    def __init__(self) -> None:
        self.leaders: defaultdict[int | ActorKey, int] = defaultdict(int)
        self.replicas: defaultdict[int | ActorKey, int] = defaultdict(int)
        self.slots: defaultdict[int, int] = defaultdict(int)

    def add(self, role: Role, count: int = 1) -> None:
        broker_id, slot = role.actor
        counts = self.leaders if role.is_leader else self.replicas
        counts[role.actor] += count
        counts[broker_id] += count
        if role.is_leader:
            self.slots[slot] += count


class ReplicaPlacer:
    """Assigns new partitions to unfenced brokers, taking the existing and the previously placed ones into account.

    A partition goes to the brokers, and then to the replica actors, that have the fewest of its *peers*, because peers
    are likely to be equally busy. The load of all partitions only breaks ties. The peers are the other partitions of
    its topic. If the topic has a single partition, they are first the other such topics with the same `topic_kind`, and
    then all such topics.

    Leaders count before replicas. The followers go to zones and nodes without a replica of the partition. The second
    replica rotates, so that the partitions of a failed broker do not all move to the same one.

    A broker that is being removed gets no replicas. One on a draining node gets them only if there is no other.

    Args:
        state: The metadata.
        fill_up_to: A replication factor for which fenced brokers may provide up to half of the replicas, if there are
            too few unfenced ones.
    """

    def __init__(self, state: ClusterState, fill_up_to: int = 0) -> None:
        self._state = state
        staying = [number for number in sorted(state.brokers) if state.drain_reason(number) is not DrainReason.REMOVAL]
        usable = [number for number in staying if number not in state.fenced_brokers]
        if len(usable) < fill_up_to <= min(2 * len(usable), len(staying)):
            fenced = [number for number in staying if number in state.fenced_brokers]
            usable += fenced[: fill_up_to - len(usable)]
        self._brokers = {number: state.brokers[number] for number in sorted(usable)}
        self._zones = {broker_id: broker.zone for broker_id, broker in state.brokers.items()}
        self._nodes = {broker_id: broker.node_id for broker_id, broker in state.brokers.items()}
        # A broker is fenced later than its replica actors.
        self._without_actors = {
            broker_id
            for broker_id, broker in self._brokers.items()
            if not any(self.is_unfenced(broker_id, slot) for slot in range(broker.pool_size))
        }
        pool_sizes = {broker.pool_size for broker in self._brokers.values()}
        self._slots = range(max(pool_sizes, default=1))
        # Slots that differ by a multiple of this number select the same replica actor on every broker.
        self._slot_period = math.lcm(*pool_sizes)
        self._all = _Load()
        self._single = _Load()  # The topics with a single partition.
        self._single_by_kind: defaultdict[frozenset[str], _Load] = defaultdict(_Load)
        self._peers = [_Load()]  # The peers of the next partition, with the closest ones first.
        self._is_single_partition = False  # Whether the next partition is the only one of its topic.
        # The number of partitions by first and second replica.
        self._successors: defaultdict[int, defaultdict[int, int]] = defaultdict(lambda: defaultdict(int))
        for counted, count in state.placement_counts().items():
            if isinstance(counted, Succession):
                self._successors[counted.first][counted.second] += count
                continue
            peers = [] if counted.kind is None else self._peers_of_single(counted.kind)
            for load in (self._all, *peers):
                load.add(counted, count)

    def begin_topic(self, settings: Mapping[str, str], count: int, existing: Sequence[PartitionRecord] = ()) -> None:
        """Selects the topic whose partitions the following calls place.

        Args:
            settings: The settings that were set on the topic.
            count: Its number of partitions, including the new ones.
            existing: The partitions that it already has.
        """
        self._is_single_partition = count == 1
        if self._is_single_partition:
            self._peers = self._peers_of_single(topic_kind(settings))
            return
        self._peers = [_Load()]
        for partition in existing:
            self._state.on_progress()
            for counted in placement_of(partition.replicas, partition.target, partition.slot, self._state.brokers):
                if isinstance(counted, Role):
                    self._peers[0].add(counted)

    def check(self, replication_factor: int) -> None:
        """Raises `InvalidReplicationFactor` unless the factor is between 1 and the number of unfenced brokers."""
        if replication_factor < 1:
            raise InvalidReplicationFactor(f"The replication factor must be at least 1, not {replication_factor}.")
        if replication_factor > len(self._brokers):
            raise InvalidReplicationFactor(
                f"Replication factor {replication_factor} requires {replication_factor} brokers, but the number of "
                f"online brokers is {len(self._brokers)}. Lower it, or start more brokers."
            )

    def place(self, replication_factor: int) -> PartitionPlacement:
        """Places one partition. Raises the same error as `check`."""
        self.check(replication_factor)
        chosen: list[int] = []
        unused = set(self._brokers)
        while len(chosen) < replication_factor:
            candidates = unused
            if len(chosen) + 1 == replication_factor and self._without_actors.issuperset(chosen):
                # None of the other replicas can lead the partition.
                candidates = candidates - self._without_actors or candidates
            candidates = candidates.difference(self._state.drains) or candidates
            if chosen:
                chosen.append(self._choose_follower(list(candidates), chosen, self._successors[chosen[0]]))
            else:
                chosen.append(self._choose_leader(list(candidates)))
            unused.remove(chosen[-1])
        chosen[1:] = sorted(chosen[1:], key=lambda follower: self._successors[chosen[0]][follower])
        slot = self._choose_slot(chosen)
        self._count_new(chosen, slot)
        return PartitionPlacement(chosen, slot)

    def assign(self, replicas: list[int], slot: int, replication_factor: int) -> PartitionPlacement:
        """Places one partition where the caller wants it.

        Raises:
            InvalidReplicaAssignment: The number of distinct brokers is wrong, or a broker cannot get replicas.
        """
        if not replicas or not len(set(replicas)) == len(replicas) == replication_factor:
            raise InvalidReplicaAssignment(
                f"Each partition needs {max(1, replication_factor)} distinct brokers, not {replicas}."
            )
        if unusable := sorted(set(replicas) - self._brokers.keys()):
            raise InvalidReplicaAssignment(
                f"Cannot place a replica on broker {unusable[0]}. The online brokers are {list(self._brokers)}."
            )
        if not 0 <= slot < self._brokers[replicas[0]].pool_size:
            raise InvalidReplicaAssignment(f"Broker {replicas[0]} has no replica actor in slot {slot}.")
        self._count_new(replicas, slot)
        return PartitionPlacement(replicas, slot)

    def replace(self, replicas: list[int], broker_id: int) -> list[int]:
        """Returns `replicas` with a broker that is in service in place of `broker_id`, if there is such a broker."""
        drains = self._state.drains
        staying = [replica for replica in replicas if replica not in drains]
        candidates = self._brokers.keys() - {*replicas, *drains, *self._without_actors}
        if not candidates:
            return replicas
        best = self._choose_follower(list(candidates), staying)
        for load in (*self._peers, self._all):
            load.replicas[best] += 1
        return [best if replica == broker_id else replica for replica in replicas]

    def _peers_of_single(self, kind: frozenset[str]) -> list[_Load]:
        return [self._single_by_kind[kind], self._single]

    # The next two methods compare all brokers for each replica. They build a column for each criterion with `map`,
    # which is several times as fast as a Python call for each broker.

    def _choose_leader(self, candidates: list[int]) -> int:
        criteria = [counts for load in (*self._peers, self._all) for counts in (load.leaders, load.replicas)]
        columns = [map(counts.__getitem__, candidates) for counts in criteria]
        costs: list[tuple[int, ...]] = list(zip(*columns, candidates, strict=True))
        best = min(costs)
        if self._reverses_ties(best[-1]):
            peer_columns = 2 * len(self._peers)
            best = max(cost for cost in costs if cost[:peer_columns] == best[:peer_columns])
        return best[-1]

    def _choose_follower(self, candidates: list[int], others: list[int], *tie_breakers: Mapping[int, int]) -> int:
        columns = []
        for locations in (self._zones, self._nodes):
            occupied = [locations[other] for other in others]
            columns.append(map(occupied.count, map(locations.__getitem__, candidates)))
        columns += [map(load.replicas.__getitem__, candidates) for load in (*self._peers, self._all)]
        columns += [map(counts.__getitem__, candidates) for counts in tie_breakers]
        best: tuple[int, ...] = min(zip(*columns, candidates, strict=True))
        return best[-1]

    def _slot_cost(self, replicas: list[int], slot: int) -> list[int]:
        actors = [self._actor(broker_id, slot) for broker_id in replicas]
        leader = actors[0]
        cost: list[int] = []
        for load in self._peers:
            cost.append(load.leaders[leader])
            if load.leaders[leader] or self._is_single_partition:
                cost.append(sum(load.replicas[actor] for actor in actors))
            else:  # Counting the replicas of a small topic would leave too few ties to balance many such topics.
                cost.append(load.slots[leader[1]])
        # The load of the leader's actor has as much weight as that of all replicas.
        total = sum(self._all.leaders[leader] + self._all.replicas[actor] for actor in actors)
        return cost + ([-total, -slot] if self._reverses_ties(leader) else [total, slot])

    def _reverses_ties(self, leader: int | ActorKey) -> bool:
        """Returns whether the last of the brokers or actors with equal numbers of peers is chosen, and not the first.

        Applications create topics in pairs, such as a busy one and an idle one for its errors. For single partitions,
        every second pass runs backwards, so that the first topics of the pairs do not always get the same leaders.
        """
        return self._is_single_partition and self._single.leaders[leader] % 2 == 1

    def _choose_slot(self, replicas: list[int]) -> int:
        slot = min(self._slots, key=partial(self._slot_cost, replicas))
        # The partitions of one actor get different slots, so that a larger pool divides them among its actors.
        neighbours = self._peers[0] if self._is_single_partition else self._all
        position = neighbours.leaders[self._actor(replicas[0], slot)] + replicas[0]
        return slot + position * self._slot_period

    def is_unfenced(self, broker_id: int, slot: int) -> bool:
        """Returns whether the replica actor for a partition's slot is registered and unfenced."""
        actor = self._actor(broker_id, slot)
        return actor in self._state.replica_actors and actor not in self._state.fenced_actors

    def _actor(self, broker_id: int, slot: int) -> ActorKey:
        return broker_id, slot % self._state.brokers[broker_id].pool_size

    def _count_new(self, replicas: list[int], slot: int) -> None:
        self._state.on_progress()
        for counted in placement_of(replicas, (), slot, self._state.brokers):
            if isinstance(counted, Succession):
                self._successors[counted.first][counted.second] += 1
                continue
            for load in (*self._peers, self._all):
                load.add(counted)


# --- Rebalancing ---

PartitionKey = tuple[str, int]


class _Balance:
    """Counts the replicas or the preferred leaders of each broker, in total and for each topic or kind of topic."""

    def __init__(self, kinds: Mapping[str, Hashable]) -> None:
        self._kinds = kinds
        self._total: Counter[int] = Counter()
        self._peers: Counter[tuple[Hashable, int]] = Counter()

    def add(self, topic: str, broker_id: int, count: int = 1) -> None:
        self._total[broker_id] += count
        self._peers[self._kinds.get(topic, topic), broker_id] += count

    def move(self, topic: str, source: int, target: int) -> None:
        self.add(topic, source, -1)
        self.add(topic, target)

    def cost(self, topic: str, source: int, target: int) -> tuple[int, int]:
        """Returns how a move would change the imbalance of the topic and of the cluster. Less than (0, 0) is better."""
        peers = self._kinds.get(topic, topic)
        return (
            self._peers[peers, target] + 1 - self._peers[peers, source],
            self._total[target] + 1 - self._total[source],
        )


def plan_rebalance(
    assignment: Mapping[PartitionKey, Sequence[int]],
    locations: Mapping[int, Location],
    min_factors: Mapping[str, int] | None = None,
    kinds: Mapping[str, Hashable] | None = None,
) -> dict[PartitionKey, list[int]]:
    """Returns the new replicas of the partitions that should move. Planning again from the result changes nothing.

    A replica moves only if that improves the first of these goals that it affects: each partition is spread over
    zones, each partition is spread over nodes, each topic is even among the brokers, and the brokers have equal numbers
    of replicas. The preferred leaders are then balanced in the same way, which copies no data.

    Args:
        assignment: The replicas of each partition, by topic name and partition number. All must be in `locations`.
        locations: The brokers to use.
        min_factors: The replication factors to which topics should be raised, as far as there are brokers.
        kinds: The `topic_kind` of each topic with a single partition. The topics of one kind count as one topic.
    """
    plan = {key: list(replicas) for key, replicas in assignment.items()}
    for (topic, _), replicas in plan.items():
        unused = [broker_id for broker_id in locations if broker_id not in replicas]
        replicas += unused[: max(0, (min_factors or {}).get(topic, 0) - len(replicas))]
    _balance_replicas(plan, locations, _Balance(kinds or {}))
    _balance_leaders(plan, _Balance(kinds or {}))
    return {key: replicas for key, replicas in plan.items() if replicas != list(assignment[key])}


def _balance_replicas(
    plan: Mapping[PartitionKey, list[int]], locations: Mapping[int, Location], balance: _Balance
) -> None:
    for (topic, _), replicas in plan.items():
        for broker_id in replicas:
            balance.add(topic, broker_id)

    def moves(topic: str, replicas: list[int]) -> Iterator[tuple[tuple[int, ...], int, int]]:
        for source in replicas:
            others = [locations[broker_id] for broker_id in replicas if broker_id != source]
            zones, nodes = locations[source].overlap(others)
            for target in locations.keys() - set(replicas):
                new_zones, new_nodes = locations[target].overlap(others)
                yield (new_zones - zones, new_nodes - nodes, *balance.cost(topic, source, target)), source, target

    is_balanced = False
    while not is_balanced:
        is_balanced = True
        for (topic, _), replicas in plan.items():
            best = min(moves(topic, replicas), default=None)
            if best is not None and best[0] < (0, 0, 0, 0):
                _, source, target = best
                replicas[replicas.index(source)] = target
                balance.move(topic, source, target)
                is_balanced = False


def _balance_leaders(plan: Mapping[PartitionKey, list[int]], balance: _Balance) -> None:
    for (topic, _), replicas in plan.items():
        balance.add(topic, replicas[0])
    is_balanced = False
    while not is_balanced:
        is_balanced = True
        for (topic, _), replicas in plan.items():
            cost, leader = min((balance.cost(topic, replicas[0], broker_id), broker_id) for broker_id in replicas)
            if cost < (0, 0):
                balance.move(topic, replicas[0], leader)
                replicas.insert(0, replicas.pop(replicas.index(leader)))
                is_balanced = False
