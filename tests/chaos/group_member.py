"""A member of a consumer group, which runs in its own process: `python -m tests.chaos.group_member`.

The member records what it receives. It commits at random intervals and before it gives up partitions. When its standard
input closes, it continues until the group has committed the end of the topic, and then leaves.
"""

from __future__ import annotations

import argparse
import random
import sys
import threading
import time

import rayqueue
from rayqueue.errors import RayQueueError
from rayqueue.types import TopicPartition
from tests.chaos.features import connection
from tests.chaos.history import Recorder
from tests.chaos.kafka_clients import KafkaConsumer
from tests.chaos.log_clients import (
    ERROR_BACKOFF_S,
    POLL_TIMEOUT_S,
    client_parser,
    describe_error,
    stop_on_stdin_close,
    value_of,
)

SESSION_TIMEOUT_MS = 6_000
MEAN_COMMIT_INTERVAL_S = 0.5
MAX_POLL_RECORDS = 200

_CLASSIC_SETTINGS = {
    "group.protocol": "classic",
    "session.timeout.ms": SESSION_TIMEOUT_MS,
    "heartbeat.interval.ms": SESSION_TIMEOUT_MS // 6,
}
# The settings of the groups that use confluent-kafka. With KIP-848, the cluster sets the session timeout.
KAFKA_GROUPS = {
    "eager": {**_CLASSIC_SETTINGS, "partition.assignment.strategy": "range"},
    "cooperative": {**_CLASSIC_SETTINGS, "partition.assignment.strategy": "cooperative-sticky"},
    "kip848": {"group.protocol": "consumer"},
}


class Member:
    """Consumes the topic in a group, and records its assignments, records and commits."""

    def __init__(self, args: argparse.Namespace, history: Recorder) -> None:
        self._topic = args.topic
        self._partitions = args.partitions
        self._end_timeout_s = args.end_timeout
        self._history = history
        self._random = random.Random(args.seed)
        self._uncommitted: dict[int, int] = {}  # The next offset of each owned partition with uncommitted records.
        settings = {
            **connection(args, kafka=args.group in KAFKA_GROUPS),
            "group.id": args.group,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "client.id": args.name,
        }
        if args.group in KAFKA_GROUPS:
            self._consumer = KafkaConsumer({**settings, **KAFKA_GROUPS[args.group]})
        else:
            self._consumer = rayqueue.Consumer({**settings, "session.timeout.ms": SESSION_TIMEOUT_MS})

    def run(self, stop: threading.Event) -> int:
        """Consumes until `stop` is set and the group has reached the end of the topic. Returns the exit status."""
        with self._consumer:
            self._subscribe()
            commit_at = 0.0
            deadline: float | None = None
            while True:
                self._poll()
                if time.monotonic() >= commit_at:
                    self._commit()
                    commit_at = time.monotonic() + self._random.uniform(0, 2 * MEAN_COMMIT_INTERVAL_S)
                if not stop.is_set():
                    continue
                deadline = deadline or time.monotonic() + self._end_timeout_s
                if self._group_is_at_end():
                    self._history.add("done")
                    return 0
                if time.monotonic() > deadline:
                    message = f"The group did not reach the end of the topic within {self._end_timeout_s:g} s."
                    self._history.add("error", error=message)
                    return 1

    def _subscribe(self) -> None:
        """Subscribes to the topic, and retries while no broker responds."""
        deadline = time.monotonic() + self._end_timeout_s
        while True:
            try:
                self._consumer.subscribe(
                    [self._topic], on_assign=self._on_assign, on_revoke=self._on_revoke, on_lost=self._on_lost
                )
                return
            except RayQueueError as error:
                if not error.retriable or time.monotonic() > deadline:
                    raise

    def _poll(self) -> None:
        try:
            messages = self._consumer.consume(MAX_POLL_RECORDS, timeout=POLL_TIMEOUT_S)
        except RayQueueError as error:
            self._history.add("error", error=describe_error(error))
            time.sleep(ERROR_BACKOFF_S)
            return
        if messages:
            self._history.add("processed", records=[(m.partition, m.offset, value_of(m.value)) for m in messages])
            self._uncommitted.update((m.partition, m.offset + 1) for m in messages)

    def _commit(self) -> None:
        if not self._uncommitted:
            return
        offsets = {str(partition): offset for partition, offset in self._uncommitted.items()}
        positions = [TopicPartition(self._topic, partition, offset) for partition, offset in self._uncommitted.items()]
        self._uncommitted = {}
        self._history.add("commit", offsets=offsets)
        try:
            self._consumer.commit(offsets=positions)
        except RayQueueError as error:  # The commit may or may not have taken effect.
            self._history.add("commit-unknown", error=describe_error(error))
        else:
            self._history.add("committed", offsets=offsets)

    def _on_assign(self, _: object, partitions: list[TopicPartition]) -> None:
        self._history.add("partitions-assigned", partitions=[tp.partition for tp in partitions])

    def _on_revoke(self, _: object, partitions: list[TopicPartition]) -> None:
        self._commit()
        self._release("partitions-revoked", partitions)

    def _on_lost(self, _: object, partitions: list[TopicPartition]) -> None:
        self._release("partitions-lost", partitions)

    def _release(self, event: str, partitions: list[TopicPartition]) -> None:
        self._history.add(event, partitions=[tp.partition for tp in partitions])
        for tp in partitions:
            self._uncommitted.pop(tp.partition, None)

    def _group_is_at_end(self) -> bool:
        """Returns whether the group has committed the end offset of every partition."""
        partitions = [TopicPartition(self._topic, partition) for partition in range(self._partitions)]
        try:
            committed = self._consumer.committed(partitions)
            ends = [self._consumer.get_watermark_offsets(tp).high for tp in partitions]
        except RayQueueError as error:
            print(
                f"Cannot compare the committed offsets with the end offsets yet: {describe_error(error)}",
                file=sys.stderr,
                flush=True,
            )
            return False
        return all((tp.offset or 0) >= end for tp, end in zip(committed, ends, strict=True))


def main() -> int:
    """Returns 1 if the group did not reach the end of the topic in time."""
    args = client_parser("tests.chaos.group_member", __doc__).parse_args()
    return Member(args, Recorder(args.history, args.name, args.group)).run(stop_on_stdin_close())


if __name__ == "__main__":
    sys.exit(main())
