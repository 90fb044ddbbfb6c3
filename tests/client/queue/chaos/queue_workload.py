"""The workload for the guarantees of work queues: a `Queue`, and a share group on a topic with several partitions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

import rayqueue
from rayqueue.common.config.names import SHARE_STATE_TOPIC, dead_letter_queue_name
from tests.chaos.history import Anomaly, Event
from tests.chaos.planted import PlantedBug
from tests.chaos.workload import TOPIC_CONFIG, Role, Workload
from tests.client.queue.chaos import queue_checker
from tests.client.queue.chaos.queue_checker import LOCK_DURATION_S, MAX_DELIVERIES, QUEUE
from tests.client.queue.chaos.queue_clients import DEAD_LETTER_TOPIC, SHARE_GROUP

RETRY_DELAY_S = 0.05
MAX_QUEUE_SIZE = 200


class QueueWorkload(Workload):
    """Hands unique values to workers, which accept, release and reject them."""

    anomaly_kinds = queue_checker.KINDS
    planted_bugs: ClassVar = {
        "locks-stored-as-finished": PlantedBug("lost-task", "locked records are stored as finished"),
        "early-lock-expiry": PlantedBug("double-lock", "a lock expires early"),
        "confirmation-before-write": PlantedBug("repeat-after-ack", "response before the write"),
        "early-dead-letter": PlantedBug("premature-dead-letter", "a record is given up one delivery early"),
    }
    coordinator_topic = SHARE_STATE_TOPIC

    @property
    def topics(self) -> list[str]:
        return [self.topic, DEAD_LETTER_TOPIC, QUEUE, dead_letter_queue_name(QUEUE), self.coordinator_topic]

    def create_topics(self, admin: rayqueue.AdminClient) -> None:
        admin.create_topic(self.topic, self.settings.partitions, replication_factor=3, config=TOPIC_CONFIG)
        dead_letter_config = {"min.insync.replicas": 2, "errors.deadletterqueue.group.enable": True}
        admin.create_topic(DEAD_LETTER_TOPIC, 1, replication_factor=3, config=dead_letter_config)
        group_config = {
            "share.record.lock.duration.ms": round(LOCK_DURATION_S * 1000),
            "share.delivery.count.limit": MAX_DELIVERIES,
            "share.retry.backoff.ms": round(RETRY_DELAY_S * 1000),
            "errors.deadletterqueue.topic.name": DEAD_LETTER_TOPIC,
        }
        admin.alter_group_config(SHARE_GROUP, group_config)
        rayqueue.Queue(
            MAX_QUEUE_SIZE,
            name=QUEUE,
            max_deliveries=MAX_DELIVERIES,
            retry_delay=RETRY_DELAY_S,
            lock_timeout=LOCK_DURATION_S,
            bootstrap_servers=self.bootstrap_servers,
        )

    def define_roles(self) -> dict[str, Role]:
        program, rate = "tests.client.queue.chaos.queue_clients", f"--rate={self.settings.rate}"
        queue, share = f"--group={QUEUE}", f"--group={SHARE_GROUP}"
        return {
            "producer-queue": Role(program, ["producer", queue, rate]),
            "producer-share": Role("tests.chaos.log_clients", ["producer", share, rate]),
            **{f"worker-queue-{letter}": Role(program, ["worker", queue], QUEUE) for letter in "abc"},
            **{f"worker-share-{letter}": Role(program, ["worker", share], SHARE_GROUP) for letter in "abc"},
            "final-queue": Role(program, ["worker", queue]),
            "final-share": Role(program, ["worker", share]),
        }

    def has_started(self, admin: rayqueue.AdminClient) -> bool:
        working = {event.process.partition(".")[0] for event in self.events() if event.event == "confirmed"}
        return working >= set(self.members)

    def check(self, events: Sequence[Event]) -> list[Anomaly]:
        return queue_checker.check(events)
