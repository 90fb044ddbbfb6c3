"""A user's program that must pass strict type checking. `make types` checks it, and it is never run."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import Future
from datetime import datetime
from typing import assert_type

import rayqueue
from rayqueue import AdminClient, Consumer, OffsetAndTimestamp, TopicPartition


def offsets(consumer: Consumer, admin: AdminClient, times: dict[tuple[str, int], datetime]) -> None:
    """The offsets that one call returns are valid arguments of another. A key is a `TopicPartition` or a pair."""
    lag = consumer.lag()
    admin.reset_group_offsets("stats", lag)
    admin.delete_records(lag)
    next(consumer.iter_batches(stop_at=lag))
    replicas = {("clicks", 0): [1, 2]}
    admin.reassign_partitions(replicas)
    found = consumer.offsets_for_times(times)
    assert_type(found, dict[TopicPartition, OffsetAndTimestamp | None])
    assert_type(consumer.offsets_for_times([TopicPartition("clicks", 0, 5)]), list[TopicPartition])


def commits(consumer: Consumer) -> None:
    """The return types depend on the arguments."""
    assert_type(consumer.commit(), list[TopicPartition])
    assert_type(consumer.commit(asynchronous=True), Future[None])
    assert_type(consumer.committed(("clicks", 0)), int | None)
    assert_type(consumer.committed(), list[TopicPartition])


def delivered(error: rayqueue.RayQueueError | None, metadata: rayqueue.RecordMetadata) -> None:
    """A delivery callback."""


def produces(producer: rayqueue.Producer, headers: Mapping[str, bytes]) -> None:
    """The producer accepts single records, and tables as lists of dicts."""
    sent = producer.produce("clicks", {"carrier": "UA"}, key="u1", headers=headers, on_delivery=delivered)
    assert_type(sent.result(timeout=10).offset, int)
    for partition, base_offset, count in producer.produce_batch("clicks", [{"value": b"a"}]).result():
        assert_type(partition + base_offset + count, int)
