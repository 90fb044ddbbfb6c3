"""Asking a replica to repair a batch that came from it damaged."""

from __future__ import annotations

from rayqueue.channels.data_channel import DataChannel
from rayqueue.protocol.messages.hello import Empty
from rayqueue.protocol.messages.logs import RepairRequest

REPAIR_TIMEOUT_S = 15.0  # the replica asks the others in turn, of which some may hang


def request_repair(
    channel: DataChannel, topic_id: bytes, partition: int, offset: int, timeout_s: float = REPAIR_TIMEOUT_S
) -> None:
    """Returns once the batch that holds `offset` is sound at that replica actor; it may have been all along.

    Raises:
        CorruptRecord: no replica has a sound copy.
        RayQueueError: as `DataChannel.call`; a retriable one also where it gives way, or others are away.
    """
    channel.call("repair", RepairRequest(topic_id, partition, offset), Empty, timeout_s)
