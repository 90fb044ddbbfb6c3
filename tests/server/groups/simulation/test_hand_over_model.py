"""Random calls between two polls while members join and leave, compared with a consumer that has a callback.

That consumer hands over only inside a poll. Every call must have the same outcome for both, unless it asks the group
for another offset in a partition that has moved. Such a call must be reported, and must not affect the new owner.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from random import Random
from typing import Any

import pytest

from rayqueue import TopicPartition
from rayqueue.client.consumer import commits
from rayqueue.client.consumer.commits import CommitManager
from rayqueue.client.consumer.core import ConsumerCore
from rayqueue.client.consumer.hand_over import can_hand_over
from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.errors import PartitionNotOwned, RayQueueError, TransactionAbortable
from tests.server.groups.simulation.one_consumer import PARTITIONS, RECORDS, World
from tests.simulation.framework import Mutants, planted
from tests.simulation.pinned_seeds import FindSeed

MODES = {
    "automatic": {"auto_commit_interval_ms": 500},
    "stored": {"auto_commit_interval_ms": 500, "enable_auto_offset_store": False},
    "manual": {"enable_auto_commit": False},
    "transactional": {"enable_auto_commit": False},
}
CALLS = 30
SETTLE_S = 2.0  # Automatic commits and lookups take less than this.


class Diverged(Exception):
    """The application has changed the offset of a partition that has moved, so the two groups differ from now on."""


class Model:
    """One run.

    Attributes:
        moved: The position at which the consumer has released each partition since its last poll.
        unfinished: The end of the latest result in each of its partitions, until the application commits it.
        seen: How often the run has reached each situation of interest.
    """

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.mode = self.random.choice(list(MODES))
        self.is_automatic = self.mode in ("automatic", "stored")
        self.subject, self.reference = self.worlds = [World(seed, **MODES[self.mode]) for _ in range(2)]
        self.partitions = [TopicPartition("t", number) for number in range(PARTITIONS)]
        self.moved: dict[int, int] = {}
        self.unfinished: dict[int, int] = {}
        self.problems: list[str] = []
        self.metadata: dict[World, Any] = {}
        self.seen: Counter[str] = Counter()

    def run(self) -> Counter[str]:
        try:
            self.start()
            self.work()
            self.finish()
        finally:
            for world in self.worlds:
                world.network.scheduler.cancel_all()
        return self.seen

    def start(self) -> None:
        """Lets both consumers read the same records."""
        self.subject.consumer.subscribe("t")
        self.reference.consumer.subscribe("t", on_revoke=lambda *_: None)
        self.poll_without_records()
        for _ in range(self.random.randint(0, 4)):
            (start,), count = self.positions([self.random.choice(self.partitions)]), self.random.randint(1, 3)
            self.read(start, count)
            if self.random.random() < 0.6:
                self.save(self.positions(self.partitions))
            if (
                self.random.random() < 0.2
            ):  # The position can then be the committed offset while the records are in use.
                self.same(lambda world, start=start: world.consumer.seek(start))
                self.read(start, count)
        if self.random.random() < 0.5:
            self.seek()
        self.sleep(SETTLE_S)
        for world in self.worlds:
            membership = world.core.membership
            membership.release = partial(self.check_and_release, world, membership.release)
            world.join()

    def work(self) -> None:
        calls = [self.wait, self.wait, self.wait, self.change_members, self.look, self.pause_or_resume]
        calls += [self.seek, self.seek_to_committed, self.committed, self.save_positions, self.save_positions]
        calls += [self.save_other_offset, self.commit_all, self.take_metadata]
        try:
            for _ in range(CALLS):
                self.random.choice(calls)()
                self.check_new_owners()
        except Diverged:
            self.seen["changed offset"] += 1
        for world in self.worlds:
            del world.core.membership.release

    def finish(self) -> None:
        """After the next polls, both consumers have the same partitions, and continue where the others have stopped."""
        if self.random.random() < 0.2:
            self.same(lambda world: world.consumer.unsubscribe())
        else:
            self.poll_without_records()
        self.check_new_owners()
        for partition in self.same(lambda world: world.consumer.assignment()):
            if partition.partition in self.moved:
                self.seen["returned"] += 1
                assert self.subject.consumer.position(partition) == self.subject.coordinator.offset(partition.partition)

    # Checks

    def check_and_release(self, world: World, release: Any, partitions: Iterable[GroupPartition]) -> None:
        """Runs in a background operation, which would only log a failed assertion."""
        partitions = list(partitions)
        for number in [key.partition for key in partitions]:
            if (state := world.core.subscriptions.assignment.get(("t", number))) is None:
                continue  # A poll has revoked the partition.
            if world is self.reference or number in self.unfinished:
                self.problems.append(f"The application is still working on partition {number}.")
            if state.position != world.coordinator.offset(number):
                self.problems.append(f"The next owner of partition {number} skips or repeats records.")
            self.moved[number] = state.position
            self.seen[f"hand-over, {self.mode}"] += 1
        release(partitions)

    def check_new_owners(self) -> None:
        assert not self.problems
        for number, offset in self.subject.progress.items():
            assert self.subject.coordinator.offset(number) == offset, "The offset of the new owner has changed."

    def same(self, call: Callable[[World], Any]) -> Any:
        actual, expected = (outcome(call, world) for world in self.worlds)
        assert repr(actual) == repr(expected)
        assert not isinstance(expected, type), expected
        return expected

    def changed(self, offsets: list[TopicPartition]) -> list[TopicPartition]:
        return [one for one in offsets if self.moved.get(one.partition, one.offset) != one.offset]

    def after_automatic_commit(self, offset: TopicPartition) -> None:
        """The group cannot follow an offset any more. If it would have read records again, the next poll raises."""
        if self.changed([offset]):
            self.sleep(SETTLE_S)
            is_rewound = offset.offset < self.moved[offset.partition]
            error = outcome(lambda world: world.consumer._read(lambda: None, 0.0), self.subject)
            assert (error is PartitionNotOwned) == is_rewound
            self.seen["reported rewind"] += is_rewound
            raise Diverged

    # Parts of the calls

    def sleep(self, seconds: float) -> None:
        for world in self.worlds:
            world.sleep(seconds)

    def poll_without_records(self) -> None:
        for _ in range(4):
            for world in self.worlds:
                world.consumer._read(lambda: None, 0.0)
                world.sleep(0.5)

    def read(self, partition: TopicPartition, count: int) -> None:
        for world in self.worlds:
            world.consumer.pause()
            world.consumer.resume(partition)
            world.sleep(0.2)
        offsets = self.same(lambda world: [message.offset for message in world.consumer.consume(count, 0)])
        self.unfinished = {partition.partition: offsets[-1] + 1}

    def some_partitions(self) -> list[TopicPartition]:
        return self.random.sample(self.partitions, self.random.randint(1, PARTITIONS))

    def positions(self, partitions: list[TopicPartition]) -> list[TopicPartition]:
        offsets = self.same(lambda world: [world.consumer.position(partition) for partition in partitions])
        return [TopicPartition("t", one.partition, offset) for one, offset in zip(partitions, offsets, strict=True)]

    def save(self, offsets: list[TopicPartition]) -> None:
        """Stores or commits offsets in the way of this run's application."""
        if self.mode == "stored":
            for one in offsets:
                self.unfinished.pop(one.partition, None)
                self.same(lambda world, one=one: world.consumer.store_offsets(offsets=[one]))
                self.after_automatic_commit(one)
        elif self.mode == "transactional":
            self.commit(
                offsets,
                lambda world: world.transact(
                    offsets, self.metadata.get(world) or world.consumer.consumer_group_metadata()
                ),
            )
        elif self.random.random() < 0.3:
            self.commit(offsets, lambda world: commit_asynchronously(world, offsets))
        else:
            self.commit(offsets, lambda world: world.consumer.commit(offsets=offsets))

    def commit(self, offsets: list[TopicPartition], call: Callable[[World], Any]) -> None:
        for one in offsets:
            self.unfinished.pop(one.partition, None)
        has_moved = any(one.partition in self.moved for one in offsets)
        must_fail = bool(self.changed(offsets))
        actual, expected = (outcome(call, world) for world in self.worlds)
        if actual in (PartitionNotOwned, TransactionAbortable) and self.changed(offsets):
            raise Diverged
        assert not must_fail and not isinstance(expected, type) and repr(actual) == repr(expected)
        self.seen[f"unchanged offset, {self.mode}"] += has_moved

    # The calls

    def wait(self) -> None:
        self.sleep(self.random.random() * 1.5)

    def change_members(self) -> None:
        change = self.random.choice([World.join, World.leave])
        for world in self.worlds:
            change(world)

    def look(self) -> None:
        self.same(lambda world: (world.consumer.assignment(), world.consumer.paused(), world.consumer.lag()))
        self.same(lambda world: world.consumer.metrics()["assigned-partitions"])
        self.positions(self.partitions)

    def pause_or_resume(self) -> None:
        partitions, method = self.some_partitions(), self.random.choice(["pause", "resume"])
        self.same(lambda world: getattr(world.consumer, method)(partitions))

    def seek(self) -> None:
        (target,) = self.positions([self.random.choice(self.partitions)])
        if self.random.random() < 0.5:
            target = TopicPartition("t", target.partition, self.random.randrange(RECORDS))
        self.unfinished.pop(target.partition, None)
        self.same(lambda world: world.consumer.seek(target))
        stored = self.reference.core.subscriptions.get(target).stored  # A seek also moves this offset back.
        if self.mode == "automatic" or (stored is not None and stored.offset == target.offset):
            self.after_automatic_commit(target)

    def seek_to_committed(self) -> None:
        self.sleep(SETTLE_S * self.is_automatic)
        self.unfinished = {}
        self.same(lambda world: world.consumer.seek_to_committed())
        self.positions(self.partitions)

    def committed(self) -> None:
        self.sleep(SETTLE_S * self.is_automatic)
        self.same(lambda world: [one.offset or 0 for one in world.consumer.committed()])

    def save_positions(self) -> None:
        self.save(self.positions(self.some_partitions()))

    def save_other_offset(self) -> None:
        number = self.random.randrange(PARTITIONS)
        # The consumer cannot see a transaction, so it misses one that overtakes the lookup for a hand-over.
        if self.mode != "transactional" or number in self.moved:
            self.save([TopicPartition("t", number, self.random.randrange(RECORDS))])

    def commit_all(self) -> None:
        if self.mode != "stored":
            self.commit(self.positions(self.partitions), lambda world: world.consumer.commit() and None)

    def take_metadata(self) -> None:
        """Later transactions use this metadata, which can be older than a hand-over."""
        if self.mode == "transactional":
            self.positions(self.partitions)
            self.metadata = {world: world.consumer.consumer_group_metadata() for world in self.worlds}
            self.same(lambda world: [one.offset for one in self.metadata[world].positions])
            self.same(lambda world: self.metadata[world].has_lost_records)


def outcome(call: Callable[[World], Any], world: World) -> Any:
    """Returns the result of a call, or the type of its error."""
    try:
        return call(world)
    except RayQueueError as error:
        return type(error)


def commit_asynchronously(world: World, offsets: list[TopicPartition]) -> None:
    future = world.consumer.commit(offsets=offsets, asynchronous=True)
    world.network.advance(SETTLE_S, until=future.done)
    future.result(0)


def problem_of(seed: int) -> str:
    try:
        Model(seed).run()
    except (AssertionError, RayQueueError) as error:
        return f"seed {seed}: {error!r}"
    return ""


@pytest.mark.parametrize("seed", [0, 2, 7, 12, 23, 43, 53, 93, 108])  # Together, these reach the rare situations.
def test_application_cannot_observe_a_hand_over_before_its_next_poll(seed):
    assert not problem_of(seed)


@pytest.mark.slow
def test_many_runs_pass_and_reach_all_situations():
    seen = sum((Model(seed).run() for seed in range(150)), Counter())
    assert {"returned", "changed offset", "reported rewind", *(f"hand-over, {mode}" for mode in MODES)} <= set(seen)
    assert {f"unchanged offset, {mode}" for mode in MODES if mode != "stored"} <= set(seen)


def test_partition_with_a_stored_offset_stays_until_it_is_committed():
    world = World(0, enable_auto_commit=False, enable_auto_offset_store=False)
    world.consumer.subscribe("t")
    world.sleep(1)
    world.consumer.poll(0)
    world.consumer.store_offsets(offsets={("t", number): 5 for number in range(PARTITIONS)})
    world.join()
    world.sleep(5)
    assert [one.offset for one in world.consumer.commit()] == [5] * PARTITIONS
    world.network.scheduler.cancel_all()


def test_runs_are_deterministic():
    first, second = Model(3), Model(3)
    assert first.run() == second.run()
    assert (first.subject.network.now, first.subject.progress) == (second.subject.network.now, second.subject.progress)


_hand_over = ConsumerCore.hand_over
_group_metadata = ConsumerCore.group_metadata
_prepare = CommitManager.prepare


async def remove_at_once(core: ConsumerCore) -> bool:
    has_released = await _hand_over(core)
    core._remove([core.subscriptions.assignment[key] for key in core.commits.handed_over])
    return has_released


async def ignore_callbacks(core: ConsumerCore) -> bool:
    core.has_callbacks = False
    return await _hand_over(core)


def ignore_seek(state: Any, committed: int | None) -> bool:
    return state.first_read is None if committed is None else can_hand_over(state, committed)


async def show_new_owner(manager: CommitManager, *arguments: Any, **keywords: Any) -> Any:
    return await manager._sender.fetch_committed(*arguments, **keywords)


def copy_hand_overs(core: ConsumerCore) -> Any:
    return _group_metadata(core)._replace(handed_over=dict(core.commits.handed_over))


MUTANTS: Mutants = {
    "the partition disappears at once": (ConsumerCore, "hand_over", remove_at_once),
    "hand-over without the callback": (ConsumerCore, "hand_over", ignore_callbacks),
    "hand-over of uncommitted records": (commits, "can_hand_over", lambda *_: True),
    "hand-over after a seek": (commits, "can_hand_over", ignore_seek),
    "a commit is sent": (CommitManager, "prepare", lambda *args: _prepare(*args)._replace(handed_over={})),
    "the metadata misses later hand-overs": (ConsumerCore, "group_metadata", copy_hand_overs),
    "the new owner's offset shows": (CommitManager, "fetch_committed", show_new_owner),
    "a seek is dropped silently": (CommitManager, "is_rewound", lambda *_: False),
    "the hand-over never ends": (CommitManager, "forget", lambda *_: None),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTANTS)
def test_planted_bug_is_detected(name: str, find_seed: FindSeed) -> None:
    with planted(MUTANTS, name):
        failing = find_seed(problem_of, range(200))
    assert not problem_of(failing)
