"""The partition assignors `uniform` and `range`, which compute a group's target assignment.

An assignor gives each partition of each subscribed topic to exactly one of the topic's subscribers. The result does
not depend on the iteration order of the members or the topics.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from heapq import heapify, heappop, heappush, heapreplace
from typing import NamedTuple

from rayqueue.common.protocol.groups import GroupPartition

Replicas = tuple[int, ...]  # Broker ids.


class SubscribedTopic(NamedTuple):
    """The id of a topic, the replicas of each of its partitions, and whether it is a queue."""

    topic_id: bytes
    replicas: tuple[Replicas, ...]
    is_queue: bool = False


class MemberSubscription(NamedTuple):
    """An assignor's view of a member.

    Attributes:
        order: The sort key of the member. Members that joined later sort later.
        topics: The subscribed topic names. Names of topics that do not exist are ignored.
        local_brokers: The brokers on the member's host.
    """

    order: tuple[int, str]
    topics: Collection[str]
    local_brokers: frozenset[int] = frozenset()


Members = Mapping[str, MemberSubscription]  # By member id.
Topics = Mapping[str, SubscribedTopic]  # By name.
Assignment = dict[str, set[GroupPartition]]  # By member id.
PreviousAssignment = Mapping[str, Collection[GroupPartition]]


def assign_range(members: Members, topics: Topics, previous: PreviousAssignment) -> Assignment:
    """Gives each subscriber a contiguous range of each topic. The first subscribers receive the remainder.

    Topics with the same number of partitions and the same subscribers are split identically, so one member receives
    all records with the same key. The previous assignment is ignored.
    """
    assignment: Assignment = {member_id: set() for member_id in members}
    for name, subscribers in _subscribers_by_topic(members, topics).items():
        topic = topics[name]
        share, remainder = divmod(len(topic.replicas), len(subscribers))
        end = 0
        for index, member_id in enumerate(subscribers):
            start, end = end, end + share + (index < remainder)
            assignment[member_id].update(GroupPartition(topic.topic_id, number) for number in range(start, end))
    return assignment


def assign_uniform(members: Members, topics: Topics, previous: PreviousAssignment) -> Assignment:
    """Computes an assignment that is balanced, sticky and local, in this order of priority.

    * Balanced: no chain of transfers between subscribers leads from a member to one that has at least two partitions
      fewer. With identical subscriptions, the partition counts differ by at most one.
    * Sticky: a member keeps its previous partitions unless the balance requires a transfer.
    * Local: the other partitions go to members that share a host with one of their replicas, if the balance allows it.

    This is the search for an optimal semi-matching (Harvey, Ladner, Lovasz and Tamir, 2006). It assigns every
    partition, and then repeatedly transfers partitions along the shortest path from the most loaded member to one with
    two fewer.

    Args:
        members: The members of the group.
        topics: All topics.
        previous: The previous target assignment. It may contain members and partitions that no longer exist.
    """
    builder = _UniformAssignmentBuilder(members, topics)
    builder.assign_remaining(builder.keep_previous(previous))
    builder.balance()
    builder.improve_locality()
    return builder.build()


ASSIGNORS: dict[str, Callable[[Members, Topics, PreviousAssignment], Assignment]] = {
    "uniform": assign_uniform,
    "range": assign_range,
}
DEFAULT_ASSIGNOR = "uniform"


def _sorted_member_ids(members: Members) -> list[str]:
    return sorted(members, key=lambda member_id: members[member_id].order)


def _subscribers_by_topic(members: Members, topics: Topics) -> dict[str, list[str]]:
    """Returns the sorted subscribers of each existing topic that has any, sorted by topic name."""
    subscribers: dict[str, list[str]] = {}
    for member_id in _sorted_member_ids(members):
        for name in members[member_id].topics:
            if name in topics:
                subscribers.setdefault(name, []).append(member_id)
    return dict(sorted(subscribers.items()))


_Buckets = dict[Replicas, list[GroupPartition]]  # Partitions with the same replicas are interchangeable.
_Unassigned = tuple[GroupPartition, int, Replicas]  # A partition, its pool and its replicas.
_Transfer = tuple[int, int, int]  # The source member, the pool and the target member.


class _UniformAssignmentBuilder:
    """The working state of `assign_uniform`.

    A pool consists of the topics that have the same subscribers. Transfer paths are searched over pools, so with
    identical subscriptions every path has one step. Members and pools are identified by their indexes.
    """

    def __init__(self, members: Members, topics: Topics) -> None:
        self._member_ids = _sorted_member_ids(members)
        self._local_brokers = [members[member_id].local_brokers for member_id in self._member_ids]
        self._load = [0] * len(members)
        # Each member's partitions by pool. They are split into those that it had before and those that are new to it.
        self._kept: list[dict[int, _Buckets]] = [{} for _ in members]
        self._moved: list[dict[int, _Buckets]] = [{} for _ in members]
        self._locality_cache: dict[tuple[int, Replicas], bool] = {}
        self._partitions: list[_Unassigned] = []
        indexes = {member_id: index for index, member_id in enumerate(self._member_ids)}
        pools: dict[tuple[int, ...], int] = {}
        for name, subscribers in _subscribers_by_topic(members, topics).items():
            pool = pools.setdefault(tuple(indexes[member_id] for member_id in subscribers), len(pools))
            topic = topics[name]
            for number, replicas in enumerate(topic.replicas):
                self._partitions.append((GroupPartition(topic.topic_id, number), pool, tuple(sorted(replicas))))
        self._subscribers = list(pools)  # By pool.

    def build(self) -> Assignment:
        """Returns the result."""
        return {
            member_id: {
                partition
                for buckets in (*self._kept[member].values(), *self._moved[member].values())
                for bucket in buckets.values()
                for partition in bucket
            }
            for member, member_id in enumerate(self._member_ids)
        }

    # The initial assignment

    def keep_previous(self, previous: PreviousAssignment) -> list[_Unassigned]:
        """Leaves each partition with its previous owner if that is still a subscriber. Returns the other partitions."""
        owners = {
            partition: member
            for member, member_id in enumerate(self._member_ids)
            for partition in previous.get(member_id, ())
        }
        eligible = [frozenset(subscribers) for subscribers in self._subscribers]
        unassigned = []
        for partition, pool, replicas in self._partitions:
            member = owners.get(partition)
            if member is not None and member in eligible[pool]:
                self._kept[member].setdefault(pool, {}).setdefault(replicas, []).append(partition)
                self._load[member] += 1
            else:
                unassigned.append((partition, pool, replicas))
        return unassigned

    def assign_remaining(self, unassigned: list[_Unassigned]) -> None:
        """Gives each partition to the least loaded local subscriber, or to the least loaded one if none is local."""
        local_heaps: dict[tuple[int, Replicas], list[tuple[int, int]]] = {}
        with_preference = []
        without_preference = []
        for entry in unassigned:
            _, pool, replicas = entry
            subscribers = self._subscribers[pool]
            if (pool, replicas) not in local_heaps:
                local = [member for member in subscribers if self._is_local(member, replicas)]
                local_heaps[pool, replicas] = self._load_heap(local)
            if 0 < len(local_heaps[pool, replicas]) < len(subscribers):
                with_preference.append(entry)
            else:
                without_preference.append(entry)
        # The partitions with the fewest local subscribers choose first.
        for partition, pool, replicas in sorted(with_preference, key=lambda entry: len(local_heaps[entry[1:]])):
            self._assign_to_least_loaded(partition, pool, replicas, local_heaps[pool, replicas])
        heaps: dict[int, list[tuple[int, int]]] = {}
        for partition, pool, replicas in without_preference:
            if pool not in heaps:
                heaps[pool] = self._load_heap(self._subscribers[pool])
            self._assign_to_least_loaded(partition, pool, replicas, heaps[pool])

    def _load_heap(self, members: Collection[int]) -> list[tuple[int, int]]:
        heap = [(self._load[member], member) for member in members]
        heapify(heap)
        return heap

    def _assign_to_least_loaded(
        self, partition: GroupPartition, pool: int, replicas: Replicas, heap: list[tuple[int, int]]
    ) -> None:
        load, member = heap[0]
        while load != self._load[member]:  # The heaps are updated lazily.
            heapreplace(heap, (self._load[member], member))
            load, member = heap[0]
        self._moved[member].setdefault(pool, {}).setdefault(replicas, []).append(partition)
        self._load[member] += 1

    # Balance

    def balance(self) -> None:
        """Transfers partitions until no member has a path to one with at least two partitions fewer."""
        heap = [self._donor_priority(member) for member in range(len(self._load))]
        heapify(heap)
        while heap:
            negative_load, _, member = heappop(heap)
            if -negative_load != self._load[member]:
                continue
            # A member without a path never gets one. Every member that it reaches has at most one partition fewer.
            # Later donors have no more partitions than this one, so their paths cannot end at those members either.
            if path := self._find_path(member):
                for source, pool, target in path:
                    self._transfer(source, pool, target)
                heappush(heap, self._donor_priority(member))
                heappush(heap, self._donor_priority(path[-1][2]))

    def _donor_priority(self, member: int) -> tuple[int, bool, int]:
        """Sorts the most loaded member first. Ties go to a member that can donate a partition that is new to it."""
        return -self._load[member], not any(self._moved[member].values()), member

    def _find_path(self, start: int) -> list[_Transfer]:
        """Returns the transfers to the least loaded of the nearest members that have at least two partitions fewer."""
        max_load = self._load[start] - 2
        reached_from: dict[int, tuple[int, int]] = {start: (start, -1)}
        visited_pools: set[int] = set()
        frontier = [start]
        while frontier:
            reached = []
            for member in frontier:
                for pool in self._pools_of(member):
                    if pool in visited_pools:
                        continue
                    visited_pools.add(pool)
                    for other in self._subscribers[pool]:
                        if other not in reached_from:
                            reached_from[other] = member, pool
                            reached.append(other)
            min_load = min((self._load[member] for member in reached), default=max_load + 1)
            if min_load <= max_load:
                candidates = [member for member in reached if self._load[member] == min_load]
                end = max(candidates, key=lambda member: (self._best_gain(*reached_from[member], member), -member))
                path = []
                while end != start:
                    source, pool = reached_from[end]
                    path.append((source, pool, end))
                    end = source
                return path[::-1]
            frontier = reached
        return []

    def _pools_of(self, member: int) -> Iterator[int]:
        """Yields the pools in which a member has partitions, starting with those in which it has new ones."""
        moved = self._moved[member]
        yield from (pool for pool, buckets in moved.items() if buckets)
        yield from (pool for pool, buckets in self._kept[member].items() if buckets and not moved.get(pool))

    def _transferable(self, source: int, pool: int) -> _Buckets:
        return self._moved[source].get(pool) or self._kept[source][pool]

    def _best_gain(self, source: int, pool: int, target: int) -> int:
        return max(self._locality_gain(source, replicas, target) for replicas in self._transferable(source, pool))

    def _transfer(self, source: int, pool: int, target: int) -> None:
        """Transfers the partition whose move is best for locality."""
        buckets = self._transferable(source, pool)
        best = max(buckets, key=lambda replicas: (self._locality_gain(source, replicas, target), replicas))
        self._move(buckets, best, pool, target)
        self._load[source] -= 1
        self._load[target] += 1

    def _move(self, buckets: _Buckets, replicas: Replicas, pool: int, target: int) -> None:
        partition = buckets[replicas].pop()
        if not buckets[replicas]:
            del buckets[replicas]
        self._moved[target].setdefault(pool, {}).setdefault(replicas, []).append(partition)

    # Locality

    def improve_locality(self) -> None:
        """Swaps partitions that are new to their members for as long as this makes more partitions local."""
        if any(self._local_brokers):
            for pool in range(len(self._subscribers)):
                while self._swap_within_pool(pool):
                    pass

    def _swap_within_pool(self, pool: int) -> bool:
        """Makes one pass over the subscribers, and returns whether it swapped anything."""
        swapped = False
        subscribers = self._subscribers[pool]
        for member in subscribers:
            buckets = self._moved[member].get(pool, {})
            for replicas in [replicas for replicas in sorted(buckets) if not self._is_local(member, replicas)]:
                for other in subscribers:
                    if self._is_local(other, replicas):
                        while replicas in buckets and self._swap(pool, member, replicas, other):
                            swapped = True
        return swapped

    def _swap(self, pool: int, member: int, replicas: Replicas, other: int) -> bool:
        """Gives `other` a partition with these replicas, if it can return one without a loss of locality."""
        buckets = self._moved[other].get(pool)
        if not buckets:
            return False
        returned = max(buckets, key=lambda candidate: (self._locality_gain(other, candidate, member), candidate))
        if self._locality_gain(other, returned, member) < 0:
            return False
        self._move(self._moved[member][pool], replicas, pool, other)
        self._move(buckets, returned, pool, member)
        return True

    def _locality_gain(self, source: int, replicas: Replicas, target: int) -> int:
        return self._is_local(target, replicas) - self._is_local(source, replicas)

    def _is_local(self, member: int, replicas: Replicas) -> bool:
        is_local = self._locality_cache.get((member, replicas))
        if is_local is None:
            is_local = self._locality_cache[member, replicas] = not self._local_brokers[member].isdisjoint(replicas)
        return is_local
