"""Simulated consumer groups: three brokers, one shard, members under faults, then left in peace, when they must settle.

safety    faults, members that come and go, read and commit; every invariant after every event
liveness  all faults healed: one owner serves, every member holds what it is to have, every partition is read, and
          commits go on, in time; then nothing moves any more
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from rayqueue.groups.state import GroupState
from rayqueue.protocol.groups import GroupPartition
from rayqueue.testing.simulation.nemesis import Nemesis
from tests.simulation.groups.faults import Faults, come_back, restart
from tests.simulation.groups.member import SimulatedMember
from tests.simulation.groups.world import World
from tests.simulation.result import Result, problem_of

COMMITS = 60
FAULTS = 8
KINDS = 9
SAFETY_US_MAX = 300_000_000
LIVENESS_US_MAX = 40_000_000
CALM_US = 3_000_000


class Simulation:
    """One run.

    Args:
        kinds: of faults; by default some are drawn: a few kinds meet more often than all of them would.
    """

    def __init__(self, seed: int, trace: bool = False, kinds: Sequence[str] = ()) -> None:
        self.seed = seed
        world = self.world = World(seed, trace)
        faults = Faults(world).all()
        chosen = list(kinds) or world.random.sample(list(faults), KINDS)
        self.nemesis = Nemesis(
            world.scheduler, world.random, world.trace, {name: faults[name] for name in chosen}, 1_500_000, 5_000_000
        )

    def run(self) -> Result:
        """Both phases; never raises for what the simulated code does wrong."""
        world = self.world
        problem = problem_of(world.trace, self._safety, self._liveness)
        owner = world.checker.state.owner
        counts = {
            "commits": world.checker.commits,
            "partitions taken": world.checker.takes,
            "records": world.checker.records,
            "owners": owner.number if owner is not None else 0,
        }
        return Result(
            simulation="groups",
            seed=self.seed,
            problem=problem,
            counts=counts,
            faults=self.nemesis.in_effect,
            events=world.scheduler.steps,
            virtual_s=world.scheduler.now_us / 1e6,
            trace=world.trace.lines,
            seen=world.checker.seen,
        )

    def _safety(self) -> None:
        self.nemesis.start()
        enough = self.world.scheduler.run(SAFETY_US_MAX, self._enough)
        assert enough, f"{self.world.checker.commits} commits, {len(self.nemesis.in_effect)} faults in all that time"

    def _enough(self) -> bool:
        return len(self.nemesis.in_effect) >= FAULTS and self.world.checker.commits >= COMMITS

    def _liveness(self) -> None:
        world = self.world
        world.trace.add("peace", "all faults are healed")
        self.nemesis.heal()
        for owner in world.owners.values():
            restart(owner)
        for member in world.members.values():
            come_back(member)
        world.lead(world.log.leader)
        until_us = world.scheduler.now_us + LIVENESS_US_MAX
        epochs: dict[str, int] = {}
        while self._unsettled() or self._epochs() != epochs:  # what began before (a session that runs out) may show yet
            assert world.scheduler.run(until_us, self._is_settled), f"not settled: {self._unsettled()}"
            epochs = self._epochs()
            world.scheduler.run(world.scheduler.now_us + CALM_US)
        for group in world.checker.state.groups.values():
            self._check_assignor(group)
        if not any(member.machine.held for member in world.members.values()):
            return  # the topics that they want are deleted
        commits = world.checker.commits
        assert world.scheduler.run(until_us, lambda: world.checker.commits > commits + 10), "commits do not go on"

    def _is_settled(self) -> bool:
        return not self._unsettled()

    def _unsettled(self) -> str:
        """What is still missing."""
        world = self.world
        if not world.owners[world.log.leader].machine.is_serving:
            return "nobody serves"
        there: dict[str, set[str]] = {}
        for member in world.members.values():
            if member.machine.error is None:
                there.setdefault(member.group_id, set()).add(member.member_id)
        for group_id, members in there.items():
            group = world.checker.state.groups.get(group_id)
            if group is None or group.members.keys() != members:
                return f"members of {group_id} are {group and sorted(group.members)}, not {sorted(members)}"
            if group.is_assigning or group.name_of_state != "Stable":
                return f"{group_id} is {group.name_of_state}"
            if group.wanted.keys() != self._partitions(group):
                return f"partitions of {group_id} lie idle"
        return next((f"{m.name} is behind" for m in world.members.values() if not self._holds_its(m)), "")

    def _partitions(self, group: GroupState) -> set[GroupPartition]:
        topics = self.world.topics
        names = {name for member in group.members.values() for name in member.topics if name in topics}
        return {GroupPartition(topics[name].topic_id, n) for name in names for n in range(len(topics[name].replicas))}

    def _holds_its(self, member: SimulatedMember) -> bool:
        """Whether it reads just what the log says it holds, and knows where."""
        machine = member.machine
        if machine.error is not None:
            return True  # another has its instance id
        group = self.world.checker.state.groups[member.group_id]
        holding, held = group.current[member.member_id], machine.held.keys()
        return (
            machine.epoch == holding.member_epoch
            and machine.topics == set(group.members[member.member_id].topics)
            and held == holding.assigned.keys() == member.positions.keys()
            and None not in member.positions.values()
        )

    def _epochs(self) -> dict[str, int]:
        return {group_id: group.record.epoch for group_id, group in self.world.checker.state.groups.items()}

    def _check_assignor(self, group: GroupState) -> None:
        """It is one that most members want; with `uniform` and equal subscriptions, counts differ by one at most."""
        members = [one for one in self.world.members.values() if one.member_id in group.members]
        votes = Counter(one.assignor for one in members)
        assert not votes or votes[group.record.assignor] == max(votes.values()), f"{group.record} in spite of {votes}"
        if group.record.assignor == "uniform" and len({tuple(member.topics) for member in group.members.values()}) == 1:
            counts = [len(target) for target in group.target.values()]
            assert max(counts) - min(counts) <= 1, f"{group.group_id} is not balanced: {counts}"
