"""Decides which partitions a group member can give up between two polls. It does no I/O and reads no clock."""

# Decision: A member that does not poll gives up a revoked partition only if the application cannot notice the loss.
#   Otherwise it leaves the group, after `max.poll.interval.ms` or when its thread has replaced it with a newer member.
# Reason: Only the consumer knows which records the application has, so the coordinator cannot decide. Kafka removes
#   every slow member, which repeats its work even if no other member needs the partitions.
# Cost: A member that leaves also loses the partitions that were not revoked, and the group repeats its unfinished work.

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple, Protocol

from rayqueue.config.clients import ConsumerConfig
from rayqueue.protocol.groups import GroupPartition


class PartitionProgress(NamedTuple):
    """How far the application has come in a partition. An offset is None while it is unknown.

    Attributes:
        position: The offset of the next record to return.
        processed: The position without the records that the application may still be processing.
        committed: The offset that is known to be committed. Of transactions, only a `transaction` block reports it.
        has_returned_records: Whether the consumer has returned any record since it has acquired the partition.
        is_held: Whether a job holds records of the partition, which then stays with the member however long it takes.
    """

    position: int | None
    processed: int | None
    committed: int | None
    has_returned_records: bool
    is_held: bool = False


class PartitionReader(Protocol):
    """The part of a consumer that its membership uses between two polls. It is called on the scheduler."""

    @property
    def has_callbacks(self) -> bool:
        """Whether the application has passed a rebalance callback, which can run only inside a poll."""

    def count_returned(self) -> int:
        """Returns the number of records that the application has received. A loop takes most of them without a poll."""

    def is_task_running(self) -> bool:
        """Returns whether the asyncio task that polls the consumer is still running. A blocking consumer has none."""

    def progress_of(self, partitions: Mapping[GroupPartition, str]) -> dict[GroupPartition, PartitionProgress]:
        """Returns the progress in those partitions that the consumer still reads. Only a poll can advance it."""

    def hand_over(self, partitions: Collection[GroupPartition]) -> None:
        """Stops reading partitions, and releases them after the final automatic commit."""

    async def commit_processed(self) -> None:
        """Makes an automatic commit without the latest result, and waits for all pending commits."""


def can_hand_over(progress: PartitionProgress, config: ConsumerConfig) -> bool:
    """Returns whether the application has none of a partition's records, and has nothing to commit itself."""
    if progress.processed != progress.position:
        return False
    commits_position = config.enable_auto_commit and config.enable_auto_offset_store
    is_committed = progress.position is not None and progress.position == progress.committed
    return commits_position or is_committed or not progress.has_returned_records
