"""Counts where the existing partitions are, so that placing a new one does not visit all of them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from rayqueue.common.metadata.records import ActorKey, BrokerRecord


def topic_kind(settings: Mapping[str, str]) -> frozenset[str]:
    """Returns a key that is equal for topics with a similar purpose, given the settings that were set on a topic.

    Queues are one kind, and their dead-letter queues are another. Other topics are alike if they set the same settings.
    """
    if settings.get("queue.enable") == "true":
        return frozenset(settings.keys() & {"queue.enable", "errors.deadletterqueue.group.enable"})
    return frozenset(settings)


class Role(NamedTuple):
    """A replica actor as a replica of a partition, or as its preferred leader.

    Attributes:
        kind: The `topic_kind` if the topic has a single partition, and otherwise None.
    """

    actor: ActorKey
    is_leader: bool
    kind: frozenset[str] | None = None


class Succession(NamedTuple):
    """The brokers of the first and the second replica of a partition."""

    first: int
    second: int


def placement_of(
    replicas: Sequence[int],
    target: Sequence[int],
    slot: int,
    brokers: Mapping[int, BrokerRecord],
    kind: frozenset[str] | None = None,
) -> Iterator[Role | Succession]:
    """Yields what a partition counts as. During a reassignment, its target has the leader and the successor."""
    preferred = target or replicas
    yield Role((preferred[0], slot % brokers[preferred[0]].pool_size), True, kind)
    for broker_id in replicas:
        yield Role((broker_id, slot % brokers[broker_id].pool_size), False, kind)
    if len(preferred) > 1:
        yield Succession(preferred[0], preferred[1])


class PlacementCounts:
    """The sums of `placement_of` over all partitions. `ClusterState.placement_counts` keeps them current.

    Attributes:
        totals: The number of partitions for each role and succession.
        outdated: The ids of the topics that have changed since they were counted.
    """

    def __init__(self, topic_ids: Iterable[bytes]) -> None:
        self.totals: Counter[Role | Succession] = Counter()
        self.outdated = dict.fromkeys(topic_ids)
        self._by_topic: dict[bytes, Counter[Role | Succession]] = {}

    def replace(self, topic_id: bytes, counts: Counter[Role | Succession]) -> None:
        """Replaces the counts of a topic. A deleted topic has none."""
        self.outdated.pop(topic_id, None)
        self.totals.subtract(self._by_topic.pop(topic_id, ()))
        if counts:
            self.totals.update(counts)
            self._by_topic[topic_id] = counts
