"""Decides which nodes run brokers and coordinators. `actors.deployment.placer` carries the decisions out on Ray.

A node is *eligible* for new brokers if it matches the cluster's node selector. Without a selector, the stable nodes are
eligible, which are those that are neither spot instances nor GPU nodes.

Brokers follow these rules:

1. A broker runs on the node that has its directory, whether or not that node is eligible. On a shared file system,
   all nodes have the directory. A broker then runs on an eligible node, and moves to get a node of its own.
2. `rayqueue.start` and `Cluster.add_broker` add brokers on request, and share nodes if necessary.
3. An eligible node without a broker gets one if a drained or lost broker needs a replacement, or if the cluster has a
   selector and no fixed number of brokers. Every other node stays idle, so that the autoscaler can remove it.

Coordinators run next to the brokers on the most stable nodes. A coordinator in another place retires after its
successor has registered. The coordinators move one at a time, so that one spare id, and thus one spare port, is enough.
"""

# Decision: The default placement applies only to a new cluster. After that, the metadata records how many brokers
#   should be in service. Only `add`, `remove`, `brokers=N` and a node selector change that number. A replacement for a
#   lost broker needs a free node.
# Reason: Jobs call `rayqueue.start()` repeatedly, often while autoscaled workers are running. Applying the default
#   again would pin those workers. A replacement on a shared node would make `status` healthy although one more node
#   failure could stop a partition.
# Cost: A cluster that was started before its nodes had joined needs `rayqueue broker add`.

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import count

from rayqueue.common.config.broker import NodeKind
from rayqueue.common.metadata.records import BrokerDrainRecord, BrokerRecord, CoordinatorRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.metadata.voter import Voter
from rayqueue.common.protocol.controller import DrainReason
from rayqueue.errors import ConfigError
from rayqueue.server.controller.drains import DrainBroker
from rayqueue.server.raft.raft import QuorumStatus, RaftConfig

ZONE_LABEL = "ray.io/availability-zone"

VOTERS_MAX = RaftConfig.voters_max
# A quorum of this size tolerates a failure, so it does not shrink further when brokers leave.
VOTERS_KEPT = 3
# A coordinator that has not responded to the leader for this long is not considered to be running.
UNRESPONSIVE_MS = 3_000
# The maximum time for which replicas and votes wait for a new broker to start.
BROKER_START_MS = 60_000

_LABEL_VALUE = r"[a-zA-Z0-9](?:[a-zA-Z0-9_.-]*[a-zA-Z0-9])?"
_CONDITION = re.compile(rf"(?P<not>!?)(?:(?P<one>{_LABEL_VALUE})|in\((?P<any>{_LABEL_VALUE}(?:, ?{_LABEL_VALUE})*)\))")

# --- Nodes ---


@dataclass(frozen=True)
class RayNode:
    """A live Ray node.

    Attributes:
        node_id: The id of the node. It changes when Ray restarts on the machine.
        address: Its IP address.
        labels: Its Ray labels.
        is_head: Whether it is Ray's head node.
        has_gpu: Whether it has a GPU.
        is_draining: Whether Ray is about to remove it.
        is_usable: Whether it can start actors. It has been probed, its release fits, and it is not draining.
        brokers: The directory ids of the brokers on its disk, by broker id.
        coordinators: The directory ids of the coordinators on its disk, by coordinator id.
    """

    node_id: str
    address: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    is_head: bool = False
    has_gpu: bool = False
    is_draining: bool = False
    is_usable: bool = False
    brokers: Mapping[int, str] = field(default_factory=dict)
    coordinators: Mapping[int, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.address} ({self.node_id[:8]})"

    @property
    def has_data(self) -> bool:
        """Whether the directory of a broker or a coordinator is on its disk."""
        return bool(self.brokers or self.coordinators)

    @property
    def zone(self) -> str:
        """The availability zone, or ""."""
        return self.labels.get(ZONE_LABEL, "")

    @property
    def kind(self) -> NodeKind:
        """How suitable the node is for long-lived data."""
        return NodeKind.of(self.labels, self.has_gpu)

    def matches(self, selector: Mapping[str, str]) -> bool:
        """Returns whether the labels satisfy every condition of a selector that `check_selector` has accepted."""
        for label, condition in selector.items():
            match = _CONDITION.fullmatch(condition)
            assert match is not None, condition
            values = re.split(", ?", match["one"] or match["any"])
            if (self.labels.get(label) in values) == bool(match["not"]):
                return False
        return True


def check_selector(selector: object) -> None:
    """Raises `ConfigError` unless `selector` has the syntax of Ray's label selectors."""
    if not isinstance(selector, Mapping) or not selector or not all(isinstance(key, str) and key for key in selector):
        raise ConfigError(
            f"node_selector must be a dict of Ray node labels, such as {{'rayqueue': 'broker'}}, not {selector!r}."
        )
    for label, condition in selector.items():
        if not isinstance(condition, str) or not _CONDITION.fullmatch(condition):
            raise ConfigError(
                f"The node selector has the invalid condition {condition!r} for the label {label!r}. Use a string of "
                "the form 'value', '!value', 'in(a,b)' or '!in(a,b)'."
            )


def eligible_nodes[AnyNode: RayNode](nodes: Iterable[AnyNode], selector: Mapping[str, str]) -> list[AnyNode]:
    """Returns the nodes that new brokers should go to, whether or not they are usable."""
    staying = [node for node in nodes if not node.is_draining]
    if selector:
        return [node for node in staying if node.matches(selector)]
    best = min((node.kind for node in staying), default=None)
    return [node for node in staying if node.kind == best]


def coordinator_nodes[AnyNode: RayNode](
    broker_nodes: list[AnyNode], nodes: Iterable[AnyNode], occupied: Collection[str] = ()
) -> list[AnyNode]:
    """Returns the nodes that should hold the metadata: the most stable ones among `broker_nodes`.

    If all brokers are on spot instances, it is the head instead. A GPU node that is `occupied` by a coordinator remains
    suitable, so that the votes do not all move to the first stable node that gets a broker.
    """
    best = min((node.kind for node in broker_nodes), default=None)
    if best is NodeKind.SPOT:
        heads = [node for node in nodes if node.is_head and node.kind is not NodeKind.SPOT and not node.is_draining]
        return heads or broker_nodes
    return [one for one in broker_nodes if one.kind == best or (one.kind is NodeKind.GPU and one.node_id in occupied)]


def least_loaded[AnyNode: RayNode](choices: Iterable[AnyNode], loaded: Collection[RayNode] = ()) -> AnyNode:
    """Returns the best node for another process. `loaded` has the node of each existing process of that type."""
    per_node = Counter(node.node_id for node in loaded)
    per_zone = Counter(node.zone for node in loaded)
    return min(choices, key=lambda n: (per_node[n.node_id], n.kind, per_zone[n.zone], not n.is_head, n.node_id))


def first_broker_nodes[AnyNode: RayNode](
    nodes: Iterable[AnyNode], selector: Mapping[str, str], count: int | None
) -> list[AnyNode]:
    """Returns the node of each broker of a new cluster, as `Planner.ensure_brokers` would choose them."""
    choices = [node for node in eligible_nodes(nodes, selector) if node.is_usable]
    chosen: list[AnyNode] = []
    while choices and len(chosen) < (count or len(choices)):
        chosen.append(least_loaded(choices, chosen))
    return chosen


def voters_wanted(coordinators: int, voters_max: int = VOTERS_MAX) -> int:
    """Returns the largest possible odd number of voters. One more voter would not tolerate more failures."""
    size = min(coordinators, voters_max)
    return max(1, size if size % 2 else size - 1)


# --- Input and output ---


@dataclass(frozen=True)
class ClusterView:
    """A copy of what the planner needs from the active coordinator. See `ClusterState` for the first five attributes.

    Attributes:
        with_replicas: The brokers that have at least one replica.
        running: The brokers that have a session.
        serving: The brokers that have a replica actor with a session.
        offline: The fenced brokers that are not serving either.
        quorum: The leader's view of the quorum.
        has_generations: Whether a restore may have given the cluster's id to other directories.
        is_replaced: Whether the backup shows that a newer generation exists.
    """

    brokers: dict[int, BrokerRecord]
    drains: dict[int, BrokerDrainRecord]
    size: int
    coordinators: dict[int, CoordinatorRecord]
    retiring: set[int]
    with_replicas: set[int]
    running: set[int]
    serving: set[int]
    offline: set[int]
    quorum: QuorumStatus
    has_generations: bool = False
    is_replaced: bool = False

    @classmethod
    def of(cls, state: ClusterState, sessions: Collection[str], quorum: QuorumStatus) -> ClusterView:
        """Builds the view from the committed state and the incarnations that have a session."""
        serving = {actor.broker_id for actor in state.replica_actors.values() if actor.incarnation in sessions}
        return cls(
            brokers=dict(state.brokers),
            drains=dict(state.drains),
            size=state.size,
            coordinators=dict(state.coordinators),
            retiring=set(state.retiring),
            with_replicas=set(+state.replica_counts),
            running={number for number, broker in state.brokers.items() if broker.incarnation in sessions},
            serving=serving,
            offline=state.fenced_brokers - serving,
            quorum=quorum,
            has_generations=bool(state.backup.uri or state.restore.owner),
            is_replaced=bool(state.backup.fenced),
        )

    def may_belong_to_successor(self, node: RayNode) -> bool:
        """Returns whether a restore has replaced this cluster, and a node has only directories that are unknown."""
        known = {broker.directory_id for broker in self.brokers.values()}
        known.update(coordinator.directory_id for coordinator in self.coordinators.values())
        found = [*node.brokers.values(), *node.coordinators.values()]
        return self.is_replaced and node.has_data and known.isdisjoint(found)

    @property
    def removed(self) -> set[int]:
        """The brokers that the operator has removed or is removing."""
        return {number for number, drain in self.drains.items() if drain.reason is DrainReason.REMOVAL}

    @property
    def responsive(self) -> set[int]:
        """The coordinators that are members of the quorum and are running."""
        peers = [peer.voter for peer in self.quorum.peers if peer.idle_ms < UNRESPONSIVE_MS]
        return {voter.coordinator_id for voter in (self.quorum.me, *peers)}


@dataclass
class Plan:
    """The actions of one round. Each of them is idempotent, and the next round repeats those that had no effect.

    Attributes:
        drains: The requests for the controller.
        start_brokers: The node for each broker that should be running but is not.
        start_coordinators: The same for coordinators.
        move_brokers: The node for each running broker that should restart elsewhere. See `Planner.move_broker`.
        stop_brokers: The brokers that are no longer needed. They may have stopped already.
        retire: The coordinators that should leave the quorum.
        stop_coordinators: The coordinators that have left the quorum.
        lacks_brokers: Whether more brokers would start if more eligible nodes were usable.
        is_ending: Whether Ray drains the nodes of all brokers, and no other node can replace them.
    """

    drains: list[DrainBroker] = field(default_factory=list)
    start_brokers: dict[int, RayNode] = field(default_factory=dict)
    start_coordinators: dict[int, RayNode] = field(default_factory=dict)
    move_brokers: dict[int, RayNode] = field(default_factory=dict)
    stop_brokers: list[int] = field(default_factory=list)
    retire: list[Voter] = field(default_factory=list)
    stop_coordinators: list[Voter] = field(default_factory=list)
    lacks_brokers: bool = False
    is_ending: bool = False


# --- The planner ---


class Planner:
    """Compares the cluster with its nodes. It lives for one coordinator epoch, so its timers restart after a failover.

    Call `update` before each of the other methods.

    Args:
        selector: The node selector, which can be empty.
        has_broker_count: Whether the operator has chosen the number of brokers.
        replacement_timeout_ms: The value of `broker.replacement.timeout.ms`. The caller may change the attribute.

    Attributes:
        brokers: The node of each broker that should be running.
        coordinators: The node of each coordinator that should be a voter, unless that node is down.
    """

    _view: ClusterView

    def __init__(self, selector: Mapping[str, str], has_broker_count: bool, replacement_timeout_ms: int) -> None:
        self.brokers: dict[int, RayNode] = {}
        self.coordinators: dict[int, RayNode] = {}
        self._selector = selector
        self._on_every_node = bool(selector) and not has_broker_count
        self._has_broker_count = has_broker_count
        self._moved: set[str] = set()  # The incarnations that were stopped for a move. Their sessions may still exist.
        self.replacement_timeout_ms = replacement_timeout_ms
        self._nodes: dict[str, RayNode] = {}
        self._knows_disks = False
        self._now_ms = 0
        self._added_ms: dict[int, int] = {}  # The time at which each new broker was added, until it is serving.
        self._offline_since_ms: dict[int, int] = {}

    def update(self, view: ClusterView, nodes: Iterable[RayNode], now_ms: int, knows_disks: bool = True) -> None:
        """Takes in the current state, and finds the node of each existing broker.

        Until the caller `knows_disks` of all nodes, a stopped broker gets no node, and a plan has only drains. On a
        shared file system, the first node to be probed would otherwise get all brokers.
        """
        self._view = view
        self._nodes = {node.node_id: node for node in nodes}
        self._now_ms = now_ms
        self._offline_since_ms = {number: self._offline_since_ms.get(number, now_ms) for number in view.offline}
        self._added_ms = {number: at_ms for number, at_ms in self._added_ms.items() if number not in view.serving}
        node_ids = {number: node.node_id for number, node in self.brokers.items()}
        for number in view.running:
            if view.brokers[number].incarnation not in self._moved:
                node_ids[number] = view.brokers[number].node_id
        self.brokers = {number: self._nodes[node_id] for number, node_id in node_ids.items() if node_id in self._nodes}
        self._knows_disks = knows_disks
        if knows_disks:
            self._locate_stopped_brokers()
        finished = view.removed - view.with_replicas - view.running
        self.brokers = {number: node for number, node in self.brokers.items() if number not in finished}

    def _locate_stopped_brokers(self) -> None:
        view = self._view
        eligible = {node.node_id for node in self._eligible()}
        holders: dict[int, list[RayNode]] = {}  # Several nodes have a directory if they share a file system.
        for node in self._nodes.values():
            if node.is_usable:
                for number in self._brokers_on_disk(node) - self.brokers.keys():
                    holders.setdefault(number, []).append(node)
        replaced = view.drains.keys() - view.with_replicas
        for number in sorted(holders, key=lambda number: (number in replaced, number)):
            choices = [node for node in holders[number] if node.node_id in eligible]
            if not choices:
                choices = [node for node in holders[number] if not self._shares_disk(node)]
            if number in replaced and len(holders[number]) > 1:  # It is not needed, so it must not crowd a node.
                choices = [node for node in choices if node not in self.brokers.values()]
            if choices:
                self.brokers[number] = least_loaded(choices, self.brokers.values())

    def _brokers_on_disk(self, node: RayNode) -> set[int]:
        """Ignores an unregistered directory if its id is taken, or if it may belong to another generation."""
        view = self._view
        numbers = set()
        for number, directory_id in node.brokers.items():
            if number in view.brokers:
                if view.brokers[number].directory_id == directory_id:
                    numbers.add(number)
            elif not view.has_generations:  # The broker would delete all logs, because it has no replicas.
                numbers.add(number)
        return numbers

    def _shares_disk(self, node: RayNode) -> bool:
        """Returns whether a node has the directory of a broker that runs on an eligible node."""
        eligible = {one.node_id for one in self._eligible()}
        placed = self._brokers_on_disk(node) & self.brokers.keys()
        return any(self.brokers[number].node_id in eligible for number in placed)

    # Requests

    def ensure_brokers(self, minimum: int | None) -> None:
        """Adds brokers until there are `minimum`. With `None`, a new cluster gets one on every eligible node.

        Brokers that are offline but not yet lost count too, because their nodes may return. But at least one broker
        must be able to run.

        Raises:
            ConfigError: A broker is needed, and no node is eligible.
        """
        view = self._view
        if minimum is None:
            is_new = not view.brokers and not self.brokers
            minimum = max(1, sum(node.is_usable for node in self._eligible())) if is_new else 1

        def counted() -> set[int]:
            startable = {number for number, node in self.brokers.items() if not node.is_draining}
            drained = {number for number, drain in view.drains.items() if drain.reason is DrainReason.NODE_DRAIN}
            awaited = (drained & view.with_replicas) - view.running
            return (view.brokers.keys() - view.drains.keys()) | (startable - view.removed) | awaited

        while len(counted()) < minimum or not self.brokers:
            self.add_broker()

    def add_broker(self, node: str | None = None) -> int:
        """Adds a broker and returns its id.

        Args:
            node: The IP address of a node, or its id or a prefix of it. The default is the least loaded eligible node.

        Raises:
            ConfigError: There is no such node that can run a broker.
        """
        usable = [one for one in self._nodes.values() if one.is_usable]
        if node is None:
            choices = [one for one in self._eligible() if one.is_usable]
            description = f"matches the node selector {dict(self._selector)}" if self._selector else "is eligible"
        else:
            choices = [one for one in usable if one.address == node or (node and one.node_id.startswith(node))]
            description = f"has the address or id {node!r}"
        if not choices:
            others = ", ".join(map(str, usable)) or "none"
            raise ConfigError(f"Cannot add a broker: no usable node {description}. The usable nodes are {others}.")
        return self._add_broker(choices)

    def discard_broker(self, broker_id: int) -> RayNode | None:
        """Forgets a new broker that has failed to register, and returns its node. Returns `None` for any other id."""
        if broker_id in self._view.brokers:
            return None
        self._added_ms.pop(broker_id, None)
        return self.brokers.pop(broker_id, None)

    def move_broker(self, broker_id: int, node: RayNode) -> None:
        """Assigns a broker in `Plan.move_brokers` to its new node. The caller has stopped its processes."""
        self._moved.add(self._view.brokers[broker_id].incarnation)
        self.brokers[broker_id] = node

    def cancel_drains(self) -> list[DrainBroker]:
        """Returns the requests that keep the brokers on the draining nodes in service through a shutdown.

        Otherwise the first broker that returns would receive the replicas and the votes of the others.
        """
        view = self._view
        requests = []
        for number, drain in sorted(view.drains.items()):
            node_id = view.brokers[number].node_id
            is_in_use = number in view.running or number in view.with_replicas
            if drain.reason is DrainReason.NODE_DRAIN and self._is_draining(node_id) and is_in_use:
                requests.append(DrainBroker(BrokerDrainRecord(number, None), node_id))
        return requests

    def _add_broker(self, choices: list[RayNode]) -> int:
        on_disk = {number for node in self._nodes.values() for number in node.brokers}
        number = _lowest_unused({*self._view.brokers, *self.brokers, *on_disk})
        staying = [node for other, node in self.brokers.items() if other not in self._view.drains]
        self.brokers[number] = least_loaded(choices, staying)
        self._added_ms[number] = self._now_ms
        return number

    def _eligible(self) -> list[RayNode]:
        eligible = eligible_nodes(self._nodes.values(), self._selector)
        if self._selector or not self.brokers:
            return eligible
        # A spot instance does not become eligible because all stable nodes are draining. They may return.
        best = min(node.kind for node in self.brokers.values())
        return [node for node in eligible if node.kind <= best]

    # The periodic plan

    def plan(self) -> Plan:
        """Returns the next actions."""
        view = self._view
        plan = Plan()
        reasons = {number: reason for number in view.brokers if (reason := self._drain_reason(number))}
        if self._knows_disks:
            self._plan_moves(plan, reasons.keys())
            self._plan_new_brokers(plan, reasons.keys())
            plan.is_ending = bool(self.brokers) and all(node.is_draining for node in self.brokers.values())
        starting = {number for number, at_ms in self._added_ms.items() if self._now_ms - at_ms < BROKER_START_MS}
        for number, reason in sorted(reasons.items()):
            current = view.drains.get(number)
            # The replicas wait for a replacement, which is empty and may be in the same zone as the drained broker.
            drain = BrokerDrainRecord(number, reason, not starting or (current is not None and current.move_replicas))
            if drain != current:
                plan.drains.append(DrainBroker(drain, view.brokers[number].node_id))
        if not self._knows_disks:
            return plan
        in_service = view.brokers.keys() - reasons.keys()
        leaving_nodes = self._plan_coordinators(plan, in_service, starting)
        for number, reason in sorted(reasons.items()):
            node_id = view.brokers[number].node_id
            is_leaving = reason is DrainReason.REMOVAL or self._is_draining(node_id)
            is_empty = number in view.drains and number not in view.with_replicas and node_id not in leaving_nodes
            if is_leaving and is_empty and in_service:
                plan.stop_brokers.append(number)
        plan.start_brokers = {
            number: node for number, node in self.brokers.items() if number not in view.running and node.is_usable
        }
        return plan

    def _is_draining(self, node_id: str) -> bool:
        return node_id in self._nodes and self._nodes[node_id].is_draining

    def _drain_reason(self, number: int) -> DrainReason | None:
        """Returns the reason why a broker should be out of service. Only the controller returns it to service."""
        current = self._view.drains[number].reason if number in self._view.drains else None
        if current in (DrainReason.REMOVAL, DrainReason.NODE_LOSS):
            return current
        since_ms = self._offline_since_ms.get(number)
        if since_ms is not None and 0 <= self.replacement_timeout_ms <= self._now_ms - since_ms:
            return DrainReason.NODE_LOSS
        return DrainReason.NODE_DRAIN if self._is_draining(self._view.brokers[number].node_id) else current

    def _plan_moves(self, plan: Plan, drained: Collection[int]) -> None:
        """Finds a free node for each broker that shares its node or is on one that is not eligible."""
        is_on_one_node = len({node.node_id for node in self.brokers.values()}) == 1
        if is_on_one_node and self._has_broker_count and not self._selector:
            return  # The operator has asked for that, and the autoscaler must be able to remove the other nodes.
        eligible = self._eligible()
        free = [node for node in eligible if self._is_free(node)]
        unclaimed = {node.node_id for node in eligible}
        for number, current in sorted(self.brokers.items()):
            if number in drained:
                continue
            if current.node_id in unclaimed:
                unclaimed.remove(current.node_id)
            elif choices := [node for node in free if number in self._brokers_on_disk(node)]:
                plan.move_brokers[number] = least_loaded(choices, self.brokers.values())
                free.remove(plan.move_brokers[number])

    def _plan_new_brokers(self, plan: Plan, drained: Collection[int]) -> None:
        """Adds brokers on free nodes. Sharing a node would hide that the cluster tolerates fewer failures."""
        view = self._view
        while self._on_every_node or len((view.brokers.keys() | self.brokers.keys()) - set(drained)) < view.size:
            reserved = plan.move_brokers.values()
            free = [node for node in self._eligible() if self._is_free(node) and node not in reserved]
            if not free:
                plan.lacks_brokers = True
                return
            self._add_broker(free)

    def _is_free(self, node: RayNode) -> bool:
        view = self._view
        if not node.is_usable or any(other.node_id == node.node_id for other in self.brokers.values()):
            return False
        # The operator has freed this node. After a reboot, only the directory of the removed broker shows that.
        if any(view.brokers[number].node_id == node.node_id for number in view.removed):
            return False
        on_disk = self._brokers_on_disk(node)
        if on_disk and on_disk <= view.removed:
            return False
        # A node that restarts before Ray notices its death has a new id, while its brokers are assigned to the old one.
        return on_disk - view.removed <= view.running

    # Coordinators

    def _plan_coordinators(self, plan: Plan, in_service: set[int], starting: set[int]) -> set[str]:
        """Fills in the actions for coordinators, and returns the ids of the nodes that a vote has yet to leave."""
        view = self._view
        membership = self._view.quorum.membership
        located = self._locate_coordinators()
        staying = view.coordinators.keys() - view.retiring
        broker_nodes = [node for number, node in self.brokers.items() if number in in_service or number in starting]
        occupied = {node.node_id for node in located.values()}
        hosts = coordinator_nodes(broker_nodes, self._nodes.values(), occupied)
        host_ids = {node.node_id for node in hosts}
        # A coordinator whose node is down keeps its vote for as long as the node's broker stays in service.
        awaited_nodes = {view.brokers[number].node_id for number in in_service}
        absent = {number for number in staying - located.keys() if view.coordinators[number].node_id in awaited_nodes}
        self.coordinators = {
            number: node
            for number, node in located.items()
            if number not in view.retiring and (node.node_id in host_ids or not hosts)
        }
        if len(host_ids) < VOTERS_KEPT and host_ids <= occupied:
            # A vote that moved to an occupied node would make the quorum depend on that node. It moves only if the
            # quorum would otherwise be lost.
            drained = self._coordinators_of_drained_brokers(in_service) & (staying - self.coordinators.keys())
            if len(absent | drained) < voters_wanted(len(staying)) / 2:
                absent |= drained
        seats = sum(node.node_id in host_ids for node in broker_nodes) + len(absent)
        size = voters_wanted(max(seats, min(VOTERS_KEPT, len(staying))))
        if hosts:
            self._resize_quorum(size, hosts, absent)

        kept = self.coordinators.keys() | absent
        # The quorum's size follows the number of registered coordinators, so the successors must register first.
        if hosts and self.coordinators.keys() <= view.coordinators.keys():
            leaving = sorted(staying - kept, key=lambda number: (number in view.responsive, number))
            surplus = max(0, len(staying) - size)
            plan.retire = [view.coordinators[number].voter for number in leaving[:surplus]]
        if view.quorum.commit == view.quorum.end:  # An uncommitted change of the membership can still be reverted.
            retiring = [view.coordinators[number].voter for number in sorted(view.retiring)]
            plan.stop_coordinators = [one for one in retiring if one not in (*membership.voters, *membership.learners)]
        finished = {voter.coordinator_id for voter in plan.stop_coordinators}
        needed = {number: node for number, node in located.items() if number in view.coordinators} | self.coordinators
        plan.start_coordinators = {
            number: node
            for number, node in needed.items()
            if node.is_usable and number not in view.responsive and number not in finished
        }
        return {view.coordinators[number].node_id for number in view.coordinators.keys() - kept}

    def _coordinators_of_drained_brokers(self, in_service: set[int]) -> set[int]:
        """Returns the coordinators next to the brokers that still have replicas after a drain of their node."""
        view = self._view
        node_ids = set()
        for number in view.with_replicas - in_service:
            if self._drain_reason(number) is DrainReason.NODE_DRAIN:
                node_ids.add(view.brokers[number].node_id)
                if number in self.brokers:  # The node has returned with a new id.
                    node_ids.add(self.brokers[number].node_id)
        return {number for number, record in view.coordinators.items() if record.node_id in node_ids}

    def _locate_coordinators(self) -> dict[int, RayNode]:
        """Returns the live node of each registered or new coordinator that has one."""
        registered = self._view.coordinators
        located = {
            number: self._nodes[node.node_id]
            for number, node in self.coordinators.items()
            if node.node_id in self._nodes
        }
        usable = [node for node in self._nodes.values() if node.is_usable]
        for number, record in sorted(registered.items()):
            with_directory = [node for node in usable if node.coordinators.get(number) == record.directory_id]
            if record.node_id in self._nodes:
                located[number] = self._nodes[record.node_id]
            elif number not in located and with_directory:
                eligible = [node for node in self._eligible() if node in with_directory]
                located[number] = least_loaded(eligible or with_directory, located.values())
        return located

    def _resize_quorum(self, size: int, hosts: list[RayNode], absent: set[int]) -> None:
        """Changes `coordinators` and `absent` to `size` members that are spread over `hosts`."""
        view = self._view
        coordinators = self.coordinators
        usable = [node for node in hosts if node.is_usable]

        def load(node: RayNode) -> int:
            return sum(other.node_id == node.node_id for other in coordinators.values())

        def most_dispensable() -> int:
            active = view.quorum.me.coordinator_id
            return max(coordinators, key=lambda n: (load(coordinators[n]), n not in view.coordinators, n != active, n))

        while len(coordinators) + len(absent) > size:
            if absent:
                absent.remove(max(absent))
            else:
                del coordinators[most_dispensable()]
        if coordinators and usable and load(coordinators[most_dispensable()]) > min(map(load, usable)) + 1:
            del coordinators[most_dispensable()]
        while usable and len(coordinators) + len(absent) < size:
            number = _lowest_unused({*view.coordinators, *coordinators})
            if number > size:  # The spare id is free again when another coordinator has left.
                break
            coordinators[number] = least_loaded(usable, coordinators.values())


def _lowest_unused(used: Collection[int]) -> int:
    return next(number for number in count() if number not in used)
