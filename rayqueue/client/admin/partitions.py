"""What an AdminClient asks about partitions as such: who leads them, and which brokers hold them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from rayqueue.client.arguments import PartitionLike, partition_key, topic_partitions
from rayqueue.client.descriptions import PartitionReassignment
from rayqueue.errors import (
    ConfigError,
    InvalidReplicaAssignment,
    RayQueueError,
    UnknownTopicOrPartition,
    from_code,
)
from rayqueue.protocol.controller import (
    ElectLeadersRequest,
    ElectLeadersResponse,
    MetadataResponse,
    NamedError,
    PartitionInfo,
    Reassignment,
    ReassignPartitionsRequest,
    TopicInfo,
)
from rayqueue.types import TopicPartition

Find = Callable[[str], TopicInfo]
UNLIMITED = 0
AS_IT_IS = -1


class Election(NamedTuple):
    """Leaders to be elected. named: the partitions that were named, None: all."""

    request: ElectLeadersRequest
    named: list[tuple[str, int]] | None

    @classmethod
    def of(cls, partitions: Iterable[PartitionLike] | None, unclean: bool, find: Find) -> Election:
        """Raises UnknownTopicOrPartition; ConfigError: unclean, but no partition is named."""
        if partitions is None:
            if unclean:
                raise ConfigError("An unclean election can lose acknowledged records, so you must name the partitions.")
            return cls(ElectLeadersRequest(None), None)
        named = [(tp.topic, tp.partition) for tp in topic_partitions(partitions)]
        topics = {name: find(name) for name in dict.fromkeys(name for name, _ in named)}
        keys = [(topics[name].topic_id, partition_of(topics[name], number).partition) for name, number in named]
        return cls(ElectLeadersRequest(keys, unclean=unclean), named)

    def check(self, response: ElectLeadersResponse) -> None:
        """Raises what went wrong with the first partition that was named and has not the leader asked for."""
        if self.named is None or not any(response.errors):
            return
        error, (topic, number) = next((e, tp) for e, tp in zip(response.errors, self.named, strict=True) if e)
        if self.request.unclean:
            raise from_code(error, f"No replica of {topic}-{number} is online. Start one of its brokers.")
        raise from_code(error, f"The preferred leader of {topic}-{number} is offline or out of sync. Retry later.")


def partition_of(topic: TopicInfo, partition: int) -> PartitionInfo:
    """The partition of that number.

    Raises:
        UnknownTopicOrPartition: the topic has no such partition.
    """
    for info in topic.partitions:
        if info.partition == partition:
            return info
    raise UnknownTopicOrPartition(
        f"Topic {topic.name!r} has partitions 0 to {len(topic.partitions) - 1}, not {partition!r}. To add partitions, "
        f"run `rayqueue topic add-partitions {topic.name} TOTAL`."
    )


def reassign_request(
    assignment: Mapping[Any, Sequence[int] | None], throttle: int | None, find: Find
) -> ReassignPartitionsRequest:
    """What the coordinator is asked.

    Raises:
        UnknownTopicOrPartition. InvalidReplicaAssignment, ConfigError: it is not written as it should be.
    """
    if not isinstance(assignment, Mapping):
        raise ConfigError(
            f"assignment must be a dict from (topic, partition) to a list of broker ids or None, not {assignment!r}."
        )
    if throttle is not None and (isinstance(throttle, bool) or not isinstance(throttle, int) or throttle < 1):
        raise ConfigError(f"throttle must be an integer in bytes per second, or None for no limit, not {throttle!r}.")
    wanted = {partition_key(key): replicas for key, replicas in assignment.items()}
    topics = {name: find(name) for name, _ in wanted}
    changes = []
    for (name, number), replicas in wanted.items():
        partition = partition_of(topics[name], number).partition
        brokers = None if replicas is None else _broker_ids(replicas, name, number)
        changes.append(Reassignment(topics[name].topic_id, partition, brokers))
    only_cancels = all(change.replicas is None for change in changes)
    return ReassignPartitionsRequest(changes, throttle or (AS_IT_IS if only_cancels else UNLIMITED))


def _broker_ids(replicas: Any, topic: str, number: int) -> list[int]:
    ids = list(replicas) if isinstance(replicas, (list, tuple)) else []
    if not ids or not all(isinstance(one, int) and not isinstance(one, bool) for one in ids):
        raise InvalidReplicaAssignment(
            f"The replicas of {topic}-{number} must be a list of broker ids, or None to cancel, not {replicas!r}."
        )
    return ids


def reassignments(metadata: MetadataResponse) -> dict[TopicPartition, PartitionReassignment]:
    """Those that are under way."""
    return {
        TopicPartition(topic.name, info.partition): PartitionReassignment(
            list(info.replicas), list(info.adding), list(info.removing), list(info.isr)
        )
        for topic in metadata.topics
        for info in topic.partitions
        if info.adding or info.removing
    }


def first_error(failed: list[NamedError], done: list[str], verb: str) -> RayQueueError:
    """The first failure; with more than one name, the message says what became of each."""
    first = failed[0]
    if len(failed) + len(done) == 1:
        return from_code(first.error, first.message)
    failures = "; ".join(f"{result.name!r}: {result.message}" for result in failed)
    succeeded = f"{verb} {', '.join(map(repr, done))}" if done else f"{verb} none"
    return from_code(first.error, f"{succeeded}; not {verb} {failures}")
