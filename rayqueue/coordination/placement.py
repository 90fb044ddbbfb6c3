"""Placement of replicas on brokers, and of brokers and coordinators on nodes. Every decision is deterministic."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import NamedTuple

from rayqueue.coordination.metadata import ActorKey, BrokerRecord, ClusterState
from rayqueue.errors import InvalidReplicationFactor
from rayqueue.raft.raft import QuorumStatus, RaftConfig

# If `port` is set, broker i listens on port + i. The other processes add these offsets.
GROUPS_PORT_OFFSET = 500
COORDINATOR_PORT_OFFSET = 1_000
REPLICA_PORT_OFFSET = 1_016
PORT_MAX = 60_000
# The maximum number of replica actors per broker, if that number is derived from the number of cores.
DEFAULT_POOL_SIZE_MAX = 16

VOTERS_MAX = RaftConfig.voters_max
# A coordinator that has not responded to the leader for this long is not considered to be running.
UNRESPONSIVE_MS = 3_000
# A coordinator whose node is dead is replaced after this time. Until then, the node may return with its log.
REPLACE_MS = 30_000

# --- Replicas ---


class Assignment(NamedTuple):
    """The brokers of a new partition, with the preferred leader first, and its `PartitionRecord.slot`."""

    replicas: list[int]
    slot: int


class ReplicaPlacer:
    """Assigns new partitions to unfenced brokers, taking the existing and the previously placed ones into account.

    The preferred leader is the broker that is preferred for the fewest partitions. The followers go to nodes without a
    replica of the partition, and then to the brokers with the fewest replicas. The second replica rotates, so that the
    partitions of a failed broker do not all move to the same one. The broker id breaks ties. The slot then
    balances the leaders, and secondly the replicas, among the replica actors of those brokers.
    """

    def __init__(self, state: ClusterState) -> None:
        self._state = state
        self._brokers = {broker.broker_id: broker for broker in state.unfenced_brokers()}
        # A broker is fenced later than its replica actors.
        self._without_actors = {
            broker_id
            for broker_id, broker in self._brokers.items()
            if not any(self.is_unfenced(broker_id, slot) for slot in range(broker.pool_size))
        }
        self._leaders: Counter[int] = Counter()
        self._replicas: Counter[int] = Counter()
        self._actor_leaders: Counter[ActorKey] = Counter()
        self._actor_replicas: Counter[ActorKey] = Counter()
        self._successors: Counter[tuple[int, int]] = Counter()  # By first and second replica.
        for _, partition in state.partitions():
            self._count(partition.target or partition.replicas, partition.replicas, partition.slot)

    def check(self, replication_factor: int) -> None:
        """Raises `InvalidReplicationFactor` unless the factor is between 1 and the number of unfenced brokers."""
        if replication_factor < 1:
            raise InvalidReplicationFactor(f"The replication factor must be at least 1, not {replication_factor}.")
        if replication_factor > len(self._brokers):
            raise InvalidReplicationFactor(
                f"Replication factor {replication_factor} requires {replication_factor} brokers, but the number of "
                f"online brokers is {len(self._brokers)}. Lower it, or start more brokers."
            )

    def place(self, replication_factor: int) -> Assignment:
        """Places one partition. Raises the same error as `check`."""
        self.check(replication_factor)
        chosen: list[int] = []
        per_node: Counter[str] = Counter()

        def cost(broker: BrokerRecord) -> tuple[int, ...]:
            number = broker.broker_id
            is_last = len(chosen) + 1 == replication_factor
            leaves_no_leader = is_last and self._without_actors.issuperset([*chosen, number])
            if not chosen:
                return leaves_no_leader, self._leaders[number], self._replicas[number], number
            successions = self._successors[chosen[0], number]
            return leaves_no_leader, per_node[broker.node_id], self._replicas[number], successions, number

        while len(chosen) < replication_factor:
            best = min((broker for broker in self._brokers.values() if broker.broker_id not in chosen), key=cost)
            chosen.append(best.broker_id)
            per_node[best.node_id] += 1
        chosen[1:] = sorted(chosen[1:], key=lambda follower: self._successors[chosen[0], follower])
        slot = self._choose_slot(chosen)
        self._count(chosen, chosen, slot)
        return Assignment(chosen, slot)

    def _choose_slot(self, replicas: list[int]) -> int:
        def cost(slot: int) -> tuple[int, int]:
            actors = [self._actor(broker_id, slot) for broker_id in replicas]
            return self._actor_leaders[actors[0]], sum(self._actor_replicas[actor] for actor in actors)

        return min(range(max(broker.pool_size for broker in self._brokers.values())), key=cost)

    def is_unfenced(self, broker_id: int, slot: int) -> bool:
        """Returns whether the replica actor for a partition's slot is registered and unfenced."""
        actor = self._actor(broker_id, slot)
        return actor in self._state.replica_actors and actor not in self._state.fenced_actors

    def _actor(self, broker_id: int, slot: int) -> ActorKey:
        return broker_id, slot % self._state.brokers[broker_id].pool_size

    def _count(self, order: list[int], replicas: list[int], slot: int) -> None:
        """Adds a partition to the load. `order` differs from `replicas` during a reassignment."""
        self._leaders[order[0]] += 1
        self._actor_leaders[self._actor(order[0], slot)] += 1
        if len(order) > 1:
            self._successors[order[0], order[1]] += 1
        for broker_id in replicas:
            self._replicas[broker_id] += 1
            self._actor_replicas[self._actor(broker_id, slot)] += 1


# --- Brokers ---


class BrokerCount(NamedTuple):
    """The desired number of brokers."""

    at_least: int
    on_every_node: bool

    @classmethod
    def of(cls, brokers: int | None) -> BrokerCount:
        """Converts the `brokers` argument of `rayqueue.start`, where `None` means one broker on every node."""
        return cls(1, True) if brokers is None else cls(brokers, False)

    def merge(self, brokers: int | None) -> BrokerCount:
        """Returns a count that satisfies both this one and another `brokers` argument."""
        other = BrokerCount.of(brokers)
        return BrokerCount(max(self.at_least, other.at_least), self.on_every_node or other.on_every_node)


class NodeView(NamedTuple):
    """A live node that can run brokers, with the ids of the brokers whose directories are on its disk."""

    node_id: str
    on_disk: frozenset[int]


def plan_brokers(
    nodes: Collection[NodeView],
    assigned: Mapping[int, str],
    running: Collection[int],
    known: Collection[int],
    wanted: BrokerCount,
) -> dict[int, str]:
    """Returns the node id for every broker that should be running. Planning again from the result changes nothing.

    A broker stays on its node, or goes to the least loaded node that has its directory. New brokers are added on the
    least loaded nodes until `wanted` is satisfied.

    Args:
        nodes: The usable nodes.
        assigned: The node of each broker that has been started. Assignments to other nodes are ignored.
        running: The brokers whose processes are running.
        known: Every broker id that the cluster has had. These ids are not reused. They count towards `wanted`, because
            their nodes may return, unless the cluster would have no broker at all.
        wanted: The desired number of brokers.
    """
    node_ids = sorted(node.node_id for node in nodes)
    plan = {broker_id: node_id for broker_id, node_id in assigned.items() if node_id in node_ids}
    load = Counter(plan.values())

    def assign(broker_id: int, choices: list[str]) -> None:
        plan[broker_id] = min(choices, key=lambda node_id: (load[node_id], node_id))
        load[plan[broker_id]] += 1

    for broker_id in sorted({broker_id for node in nodes for broker_id in node.on_disk} - plan.keys()):
        assign(broker_id, [node.node_id for node in nodes if broker_id in node.on_disk])
    used_ids = {*known, *plan}

    def add_broker(choices: list[str]) -> None:
        broker_id = min(set(range(len(used_ids) + 1)) - used_ids)
        used_ids.add(broker_id)
        assign(broker_id, choices)

    if wanted.on_every_node:
        for node in sorted(nodes):
            # A node that restarts before Ray notices its death gets a new node id, while its brokers are still assigned
            # to the old one. So a node gets no new broker while a broker on its disk is not running.
            if not load[node.node_id] and node.on_disk <= set(running):
                add_broker([node.node_id])
    while node_ids and (len(used_ids) < wanted.at_least or not plan):
        add_broker(node_ids)
    return plan


# --- Coordinators ---


def voters_wanted(coordinators: int, voters_max: int = VOTERS_MAX) -> int:
    """Returns the largest possible odd number of voters. One more voter would not tolerate more failures."""
    size = min(coordinators, voters_max)
    return max(1, size if size % 2 else size - 1)


class CoordinatorView(NamedTuple):
    """The registered coordinators, as seen by the active one. All attributes are keyed by coordinator id.

    Attributes:
        nodes: The node ids.
        directories: The directory ids.
        idle_ms: The time since the last Raft response. Coordinators outside the quorum are missing.
    """

    nodes: dict[int, str]
    directories: dict[int, str]
    idle_ms: dict[int, int]

    @classmethod
    def of(cls, state: ClusterState, quorum: QuorumStatus) -> CoordinatorView:
        """Builds the view from the active coordinator's state."""
        return cls(
            {number: record.node_id for number, record in state.coordinators.items()},
            {number: record.directory_id for number, record in state.coordinators.items()},
            {quorum.me.coordinator_id: 0, **{peer.voter.coordinator_id: peer.idle_ms for peer in quorum.peers}},
        )

    @property
    def running(self) -> dict[int, str]:
        """The node ids of the responsive coordinators."""
        return {n: node for n, node in self.nodes.items() if self.idle_ms.get(n, UNRESPONSIVE_MS) < UNRESPONSIVE_MS}


def plan_coordinators(
    view: CoordinatorView,
    directories: Mapping[str, Mapping[int, str]],
    alive: Collection[str],
    assigned: Mapping[int, str],
    brokers: int,
) -> dict[int, str]:
    """Returns the node id for every coordinator that should be running, by the same rules as `plan_brokers`.

    Args:
        view: The registered coordinators.
        directories: For each usable node, the directory ids on its disk by coordinator id. A directory is ignored if
            its coordinator has registered with another one since.
        alive: The ids of all live nodes, including unusable ones.
        assigned: The node of each coordinator that has been started.
        brokers: The desired number of brokers, which determines the number of voters.
    """
    nodes = [
        NodeView(node_id, frozenset(n for n, found in on_disk.items() if view.directories.get(n, found) == found))
        for node_id, on_disk in directories.items()
    ]
    known = [n for n, node in view.nodes.items() if node in alive or view.idle_ms.get(n, REPLACE_MS) < REPLACE_MS]
    wanted = BrokerCount(voters_wanted(brokers), on_every_node=False)
    return plan_brokers(nodes, {**assigned, **view.running}, view.running, known, wanted)
