"""The planner, together with the real controller and the rules for voters, on simulated Ray nodes."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace
from itertools import count

import pytest

from rayqueue.common.metadata.voter import Voter
from rayqueue.common.protocol.controller import (
    AlterPartition,
    AlterPartitionsRequest,
    RegisterBroker,
    RegisterCoordinator,
)
from rayqueue.errors import ConfigError, InvalidReplicationFactor
from rayqueue.server.controller.brokers import RetireCoordinators
from rayqueue.server.controller.controller import SessionOpened
from rayqueue.server.controller.drains import RemoveBroker
from rayqueue.server.controller.node import VoterManager
from rayqueue.server.controller.planner import (
    BROKER_START_MS,
    ZONE_LABEL,
    ClusterView,
    Plan,
    Planner,
    RayNode,
    check_selector,
    coordinator_nodes,
    eligible_nodes,
    least_loaded,
)
from rayqueue.server.raft.messages import Membership
from rayqueue.server.raft.raft import PeerStatus, QuorumStatus, RaftConfig, apply_membership_change
from tests.server.controller.unit.harness import OK, Harness, create, spec
from tests.support.seeds import seeded_random

TIMEOUT_S = 30
SPOT = {"ray.io/market-type": "spot"}
SELECTED = {"rayqueue": "broker"}


@dataclass
class Machine:
    """A machine with its disk. `node` is None while it is down. A broken machine fails to start processes."""

    template: RayNode
    node: RayNode | None = None
    is_broken: bool = False
    broker_directories: dict[int, str] = field(default_factory=dict)
    coordinator_directories: dict[int, str] = field(default_factory=dict)
    brokers: set[int] = field(default_factory=set)
    coordinators: set[Voter] = field(default_factory=set)


class World:
    """A cluster whose processes start and catch up within one round. The first machine is Ray's head."""

    def __init__(self, names: str = "") -> None:
        self.machines: dict[str, Machine] = {}
        self.harness = Harness()
        self.coordinator_ids: set[int] = set()
        self._ids = count(1)
        for name in names:
            self.add(name)

    def add(self, name: str, labels: dict[str, str] | None = None, gpu: bool = False) -> None:
        self.machines[name] = Machine(RayNode("", name, labels or {}, is_head=not self.machines, has_gpu=gpu))
        self.boot(name)

    def share_disks(self) -> None:
        first, *others = self.machines.values()
        for machine in others:
            machine.broker_directories = first.broker_directories
            machine.coordinator_directories = first.coordinator_directories

    def boot(self, name: str) -> None:
        machine = self.machines[name]
        machine.node = replace(machine.template, node_id=f"{name}-{next(self._ids)}", is_usable=True)

    def drain(self, name: str) -> None:
        machine = self.machines[name]
        machine.node = replace(machine.node, is_draining=True, is_usable=False)

    def power_off(self, name: str) -> None:
        machine = self.machines[name]
        for broker_id in list(machine.brokers):
            self._stop_broker(broker_id)
        machine.node, machine.coordinators = None, set()

    def start(self, brokers: int | None = None, selector: dict[str, str] | None = None, timeout_s: int = TIMEOUT_S):
        """Starts a cluster in the same steps as `rayqueue.start`."""
        self._arguments = selector or {}, brokers is not None, timeout_s * 1000
        first = least_loaded(coordinator_nodes(eligible_nodes(self._nodes(), selector or {}), self._nodes()))
        self.active = self._start_coordinator(0, first)
        self.membership, self._voters = Membership((self.active,)), VoterManager()
        self.planner = Planner(*self._arguments)
        self.updated().ensure_brokers(brokers)
        self.run()
        return self

    def create_topic(self, replication_factor: int = 3) -> None:
        assert self.harness.change(create(spec("t", 6, replication_factor))).results[0].error == OK

    def updated(self) -> Planner:
        state = self.harness.state
        self.planner.update(ClusterView.of(state, state.sessions, self._quorum()), self._nodes(), self.harness.now_ms)
        return self.planner

    def run(self, seconds: int = 15) -> None:
        for _ in range(seconds):
            self._elect()
            self.plan = self.updated().plan()
            self._execute(self.plan)
            for _ in range(4):
                self._elect()
                if change := self._voters.poll(self._quorum(), self.harness.state, self.harness.now_ms):
                    self._change_membership(apply_membership_change(self.membership, *change, RaftConfig()))
                self.harness.advance(250)
            self._catch_up()

    @property
    def brokers(self) -> str:
        """The machine of each running broker."""
        return "".join(name * len(machine.brokers) for name, machine in sorted(self.machines.items()))

    @property
    def voters(self) -> str:
        """The machine of each voter, or "?" if it is not running. No other coordinator may be running."""
        running = self._running_coordinators()
        assert running.keys() <= set(self.membership.voters) and not self.membership.learners
        return "".join(sorted(running.get(voter, "?") for voter in self.membership.voters))

    def replicas(self) -> Counter[str]:
        names = {broker_id: name for name, machine in self.machines.items() for broker_id in machine.brokers}
        return Counter(
            names.get(replica, "?") for _, one in self.harness.state.partitions() for replica in one.replicas
        )

    def remove(self, name: str) -> None:
        self.harness.call(RemoveBroker(max(self.machines[name].broker_directories)))

    def _nodes(self) -> list[RayNode]:
        return [
            replace(m.node, brokers=dict(m.broker_directories), coordinators=dict(m.coordinator_directories))
            for m in self.machines.values()
            if m.node
        ]

    def _running_coordinators(self) -> dict[Voter, str]:
        return {voter: name for name, machine in self.machines.items() for voter in machine.coordinators}

    def _quorum(self) -> QuorumStatus:
        running, members = self._running_coordinators(), (*self.membership.voters, *self.membership.learners)
        peers = [PeerStatus(v, 9, 0 if v in running else 10**6, v in running) for v in members if v != self.active]
        return QuorumStatus(self.active, "leader", self.harness.epoch, self.active, self.membership, 9, 9, peers)

    def _change_membership(self, membership: Membership | str) -> None:
        assert isinstance(membership, Membership), membership
        if sum(voter in self._running_coordinators() for voter in membership.voters) >= membership.majority:
            self.membership = membership

    def _elect(self) -> None:
        running = [voter for voter in self.membership.voters if voter in self._running_coordinators()]
        assert len(running) >= self.membership.majority, "The quorum is lost."
        if self.active not in running:
            sessions = list(self.harness.state.sessions)
            self.harness.fail_over()
            for incarnation in sessions:
                self.harness.step(SessionOpened(incarnation))
            self.active, self.planner, self._voters = running[0], Planner(*self._arguments), VoterManager()

    def _execute(self, plan: Plan) -> None:
        for request in plan.drains:
            self.harness.call(request)
        for number, node in plan.start_coordinators.items():
            is_running = any(voter.coordinator_id == number for voter in self._running_coordinators())
            if not is_running and not self.machines[node.address].is_broken:
                self._start_coordinator(number, node)
        for number, node in plan.start_brokers.items():
            if not self.machines[node.address].is_broken:
                self._start_broker(number, node)
        self.harness.call(RetireCoordinators(plan.retire))
        for voter in plan.stop_coordinators:
            assert voter not in self.membership.voters
            for machine in self.machines.values():
                if voter in machine.coordinators:
                    machine.coordinators.remove(voter)
                    del machine.coordinator_directories[voter.coordinator_id]
            self.harness.call(RetireCoordinators([voter], have_left=True))
        for number, node in sorted(plan.move_brokers.items())[:1]:
            self._stop_broker(number)
            self.planner.move_broker(number, node)
        for number in plan.stop_brokers:
            assert not self.harness.state.replica_counts[number]
            self._stop_broker(number)

    def _start_coordinator(self, number: int, node: RayNode) -> Voter:
        machine = self.machines[node.address]
        if number not in self.harness.state.coordinators:  # The placer sets the directory of a former one aside.
            machine.coordinator_directories.pop(number, None)
        self.coordinator_ids.add(number)
        if number in machine.coordinator_directories:
            assert self.harness.state.coordinators[number].directory_id == machine.coordinator_directories[number]
        voter = Voter(number, machine.coordinator_directories.setdefault(number, f"d{next(self._ids)}"))
        machine.coordinators.add(voter)
        self.harness.call(RegisterCoordinator(*voter, f"c{next(self._ids)}", "h", 1, node.node_id))
        return voter

    def _start_broker(self, number: int, node: RayNode) -> None:
        machine, incarnation = self.machines[node.address], f"b{next(self._ids)}"
        directory_id = machine.broker_directories.setdefault(number, f"d{next(self._ids)}")
        machine.brokers.add(number)
        self.harness.call(RegisterBroker(number, directory_id, incarnation, "h", 1, node.node_id, 1, node.zone))
        self.harness.step(SessionOpened(incarnation))
        self.harness.restart_actor(number)

    def _stop_broker(self, number: int) -> None:
        for machine in self.machines.values():
            if number in machine.brokers:
                machine.brokers.remove(number)
                self.harness.disconnect(self.harness.state.brokers[number].incarnation)
                self.harness.disconnect(self.harness.incarnation(number))

    def _catch_up(self) -> None:
        harness, state = self.harness, self.harness.state
        for _, p in list(state.partitions()):
            isr = sorted(replica for replica in p.replicas if state.is_connected(p, replica))
            if p.leader in isr and isr != sorted(p.isr):
                members = [(replica, harness.incarnation(replica)) for replica in isr]
                change = AlterPartition(p.topic_id, p.partition, p.leader_epoch, p.partition_epoch, members)
                harness.call(AlterPartitionsRequest(p.leader, 0, harness.incarnation(p.leader), [change]))


# --- Placement at the start ---


def test_default_uses_the_stable_nodes_that_exist_at_the_start() -> None:
    world = World("abc")
    world.add("g", gpu=True)
    world.add("s", SPOT)
    world.start()
    world.add("d")
    world.updated().ensure_brokers(None)
    world.run()
    assert (world.brokers, world.voters) == ("abc", "abc")


def test_gpu_nodes_are_used_without_stable_nodes_and_spot_nodes_without_either() -> None:
    world = World()
    for name in "abc":
        world.add(name, gpu=True)
    world.add("s", SPOT)
    assert (world.start().brokers, world.voters) == ("abc", "abc")
    world = World()
    world.add("s", SPOT)
    assert (world.start().brokers, world.voters) == ("s", "s")


def test_fixed_number_of_brokers_shares_stable_nodes_and_prefers_the_head() -> None:
    world = World("ba")
    world.add("s", SPOT)
    assert (world.start(brokers=3).brokers, world.voters) == ("abb", "abb")
    assert World("cab").start(brokers=1).brokers == "c"


def test_brokers_and_voters_are_spread_over_zones() -> None:
    world = World()
    for name, zone in zip("abcde", "11123", strict=True):
        world.add(name, {ZONE_LABEL: zone})
    assert (world.start(brokers=4).brokers, world.voters) == ("abde", "ade")


def test_selector_includes_later_nodes_unless_the_number_is_fixed() -> None:
    for brokers, expected in ((None, "bcd"), (1, "b")):
        world = World("a")
        world.add("b", SELECTED)
        world.start(brokers, SELECTED)
        for name in "cde":
            world.add(name, SELECTED if name != "e" else {})
        world.run()
        assert world.brokers == world.voters == expected


@pytest.mark.parametrize(("head_labels", "brokers"), [(SELECTED, "ast"), ({}, "st")])
def test_voters_stay_off_selected_spot_nodes(head_labels: dict[str, str], brokers: str) -> None:
    world = World()
    world.add("a", head_labels)
    for name in "st":
        world.add(name, SELECTED | SPOT)
    assert (world.start(selector=SELECTED).brokers, world.voters) == (brokers, "a")


@pytest.mark.parametrize(
    ("condition", "matching"), [("x", "x"), ("!x", "y-"), ("in(x, y)", "xy"), ("!in(x,y)", "-"), ("z", "")]
)
def test_selector_conditions(condition: str, matching: str) -> None:
    nodes = [RayNode("x", labels={"k": "x"}), RayNode("y", labels={"k": "y"}), RayNode("-")]
    check_selector({"k": condition})
    assert "".join(node.node_id for node in eligible_nodes(nodes, {"k": condition})) == matching


@pytest.mark.parametrize("selector", [{}, "a=b", {"a": 1}, {"a": ""}, {"a": "in(b"}, {"": "b"}])
def test_invalid_selector_is_rejected(selector: object) -> None:
    with pytest.raises(ConfigError):
        check_selector(selector)


# --- Growing and shrinking ---


def test_added_brokers_go_to_free_nodes_and_enlarge_the_quorum() -> None:
    world = World("abc").start()
    world.add("s", SPOT)
    for name in "de":
        world.add(name)
    assert [world.updated().add_broker() for _ in range(2)] == [3, 4]
    world.updated().add_broker("s")
    world.run()
    assert (world.brokers, world.voters) == ("abcdes", "abcde")
    with pytest.raises(ConfigError):
        world.updated().add_broker("unknown")


def test_colocated_voters_move_to_new_broker_nodes() -> None:
    world = World("a").start(brokers=3)
    world.add("b")
    world.updated().add_broker()
    world.run()
    assert world.voters == "aab"


@pytest.mark.parametrize("names", ["ab", "abc", "abcd", "abcde", "abcdef"])
def test_removal_moves_the_replicas_and_the_vote_and_frees_the_node(names: str) -> None:
    world = World()
    for name in names:
        world.add(name, SELECTED)
    world.start(selector=SELECTED).create_topic(1)
    world.remove("a")
    world.run()
    assert world.brokers == names[1:] and set(world.replicas()) <= set(names[1:])
    assert "a" not in world.voters and len(world.voters) == {2: 1, 6: 5}.get(len(names), 3)
    world.power_off("a")
    world.boot("a")
    world.run()
    assert world.brokers == names[1:]


def test_removal_of_an_offline_broker_does_not_wait_for_the_timeout() -> None:
    world = World("abcd").start(timeout_s=-1)
    world.create_topic()
    world.power_off("b")
    world.run(2 * TIMEOUT_S)
    assert world.voters == "?ac"
    world.remove("b")
    world.run()
    assert (world.voters, set(world.replicas())) == ("acd", set("acd"))


# --- Draining and lost nodes ---


def test_draining_node_is_emptied_and_replaced() -> None:
    world = World("abc").start()
    world.create_topic()
    world.add("d")
    world.drain("b")
    world.run()
    assert (world.brokers, world.voters, set(world.replicas())) == ("acd", "acd", set("acd"))
    world.power_off("b")
    world.boot("b")
    world.run()
    assert world.brokers == "abcd" and not world.harness.state.drains


def test_rebooted_node_gets_its_processes_back() -> None:
    world = World("abc").start()
    world.create_topic()
    world.add("d")
    voters = world.membership
    world.power_off("b")
    world.run(TIMEOUT_S - 1)
    world.boot("b")
    world.run(2 * TIMEOUT_S)
    assert (world.brokers, world.voters, world.membership) == ("abc", "abc", voters)


def test_lost_node_is_replaced_by_a_stable_node_that_joins_later() -> None:
    world = World("abc").start()
    world.create_topic()
    world.add("s", SPOT)
    world.power_off("c")
    world.run(2 * TIMEOUT_S)
    assert (world.brokers, len(world.voters), set(world.voters)) == ("ab", 3, set("ab")) and world.plan.lacks_brokers
    for name in "de":
        world.add(name)
    world.run()
    assert (world.brokers, world.voters, set(world.replicas())) == ("abd", "abd", set("abd"))


def test_replacement_takes_the_replicas_of_the_lost_broker() -> None:
    world = World("abcde").start()
    world.create_topic()
    before = world.replicas()["e"]
    world.add("f")
    world.power_off("e")
    world.run(2 * TIMEOUT_S)
    assert (world.voters, world.replicas()["f"]) == ("abcdf", pytest.approx(before, abs=1))


def test_replacement_that_fails_to_start_neither_blocks_healing_nor_spreads() -> None:
    world = World("abcd").start()
    world.create_topic()
    for name in "ef":
        world.add(name)
        world.machines[name].is_broken = True
    world.power_off("b")
    world.run(2 * TIMEOUT_S + BROKER_START_MS // 1000)
    assert (world.voters, set(world.replicas())) == ("acd", set("acd"))
    assert [node.address for node in world.plan.start_brokers.values()] == ["e"]
    assert world.updated().discard_broker(4) and not world.planner.discard_broker(0)


def test_start_with_a_fixed_number_counts_a_lost_broker_that_is_back() -> None:
    world = World("abc").start(brokers=3)
    world.power_off("c")
    world.run(2 * TIMEOUT_S)
    world.boot("c")
    world.updated().ensure_brokers(3)
    world.run()
    assert world.brokers == "abc"


def test_directory_of_a_broker_that_never_registered_does_not_take_over_the_id() -> None:
    world = World("abcd").start()
    world.add("e")
    world.machines["e"].broker_directories[3] = "never registered"
    world.power_off("d")
    world.run()
    world.boot("d")
    world.run()
    assert world.brokers == "abcd"


def test_node_that_restarts_before_ray_notices_gets_no_second_broker() -> None:
    world = World()
    for name in "abc":
        world.add(name, SELECTED)
    world.start(selector=SELECTED)
    old = world.machines["b"].node
    world.power_off("b")
    world.boot("b")
    world.machines["z"] = Machine(old, replace(old, address="z"), is_broken=True)
    world.run()
    del world.machines["z"]
    world.run()
    assert (world.brokers, world.voters, len(world.harness.state.brokers)) == ("abc", "abc", 3)


def selected_nodes(names: str) -> World:
    """Returns a world whose head "h" does not match the selector."""
    world = World("h")
    for name in names:
        world.add(name, SELECTED)
    return world


def test_node_that_returns_after_its_replacement_needs_no_further_coordinator_id() -> None:
    world = selected_nodes("abc").start(selector=SELECTED)
    for name in "cbac":
        world.power_off(name)
        world.run(2 * TIMEOUT_S)
        world.boot(name)
        world.run()
        assert world.voters == "abc"
    assert world.coordinator_ids == {0, 1, 2, 3}


def test_two_drained_nodes_share_one_spare_coordinator_id() -> None:
    world = selected_nodes("abc").start(selector=SELECTED)
    for name in "ab":
        world.drain(name)
    world.run()
    assert world.voters == "ccc" and not world.plan.is_ending
    for name in "ab":
        world.power_off(name)
        world.boot(name)
    world.run()
    assert (world.voters, world.coordinator_ids) == ("abc", {0, 1, 2, 3})


def test_drained_node_keeps_its_vote_unless_another_node_is_free() -> None:
    world = selected_nodes("abc").start(selector=SELECTED)
    world.create_topic()
    voters = world.membership
    world.drain("a")
    world.run()
    world.power_off("a")
    world.run(5)
    world.boot("a")
    world.run()
    assert (world.voters, world.membership) == ("abc", voters)
    for name in "ab":
        world.drain(name)
    world.run()
    assert world.voters.count("c") == 2


def test_spot_nodes_do_not_replace_stable_nodes_that_all_drain() -> None:
    world = World("abc").start()
    world.add("s", SPOT)
    for name in "abc":
        world.drain(name)
    world.run()
    assert world.plan.is_ending and (world.brokers, world.voters) == ("abc", "abc")


def test_replaced_broker_on_a_shared_file_system_does_not_crowd_a_node() -> None:
    world = selected_nodes("abcd")
    world.share_disks()
    world.start(3, SELECTED).create_topic()
    world.drain("a")
    world.run()
    world.power_off("a")
    world.run()
    assert world.brokers == "bcd"


def test_cluster_ends_when_all_its_nodes_drain_and_keeps_its_brokers_in_service() -> None:
    world = selected_nodes("abc").start(selector=SELECTED)
    world.create_topic()
    for name in "abc":
        world.drain(name)
    world.run()
    assert world.plan.is_ending and (world.brokers, world.voters) == ("abc", "abc")
    for request in world.updated().cancel_drains():
        world.harness.call(request)
    assert not world.harness.state.drains


def test_cluster_does_not_end_if_another_node_can_take_over() -> None:
    world = selected_nodes("ab").start(1, SELECTED)
    world.create_topic(1)
    world.drain("a")
    for _ in range(15):
        world.run(1)
        assert not world.plan.is_ending
    assert (world.brokers, world.voters) == ("b", "b")


def test_start_with_a_fixed_number_counts_a_drained_broker_that_is_late() -> None:
    world = World("abc").start(brokers=3)
    world.create_topic()
    world.drain("c")
    world.run()
    world.power_off("c")
    world.updated().ensure_brokers(3)
    world.run()
    assert world.brokers == "ab"


@pytest.mark.parametrize(("brokers", "selector"), [(None, SELECTED), (None, None), (3, None)])
def test_broker_on_a_shared_file_system_moves_to_a_node_that_returns(brokers, selector) -> None:
    world = selected_nodes("abc") if selector else World("abc")
    world.share_disks()
    world.start(brokers, selector).create_topic()
    world.power_off("c")
    world.run()
    assert world.brokers == "aab"
    world.boot("c")
    world.run()
    assert (world.brokers, world.voters, len(world.harness.state.brokers)) == ("abc", "abc", 3)


def test_brokers_that_share_a_node_by_choice_stay_off_later_nodes() -> None:
    world = World("a").start(brokers=3)
    world.add("b")
    world.share_disks()
    world.run()
    assert world.brokers == "aaa"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_random_changes_converge_to_a_healthy_cluster(seed: int, soak: int) -> None:
    rng = seeded_random(seed)
    world = World("abc").start()
    world.create_topic()
    names = map(chr, count(ord("d")))
    for _ in range(6 * soak):
        world.add(next(names), rng.choice([{}, SPOT]))
        victim = rng.choice(world.brokers[1:])
        match rng.choice(["add", "remove", "drain", "lose", "reboot"]):
            case "add":
                world.add(next(names))
                world.updated().add_broker()
            case "remove" if len(world.brokers) == 3:
                with pytest.raises(InvalidReplicationFactor):
                    world.remove(victim)
            case "remove":
                world.remove(victim)
            case fault:
                if fault == "drain":
                    world.drain(victim)
                    world.run(rng.randrange(6))
                world.power_off(victim)
                world.run(rng.randrange(2 * TIMEOUT_S))
                world.boot(victim) if fault == "reboot" else world.add(next(names))
        world.run(2 * TIMEOUT_S)
        assert len(world.brokers) >= world.harness.state.size >= 3 and "?" not in world.replicas()
        assert len(set(world.voters)) == (5 if len(world.brokers) >= 5 else 3) == len(world.voters)
        assert set(world.voters) <= set(world.brokers)
        assert not any(world.machines[name].template.labels for name in world.brokers)
