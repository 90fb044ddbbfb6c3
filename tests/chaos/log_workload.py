"""The workload for the guarantees of the log: producers, consumers and consumer groups on one topic."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

import rayqueue
from rayqueue.common.config.names import GROUPS_TOPIC
from tests.chaos import checker
from tests.chaos.history import Anomaly, Event
from tests.chaos.planted import PlantedBug
from tests.chaos.workload import TOPIC_CONFIG, Role, Workload

# With this bug, the producers and the topic have weak settings, while the checker still expects every guarantee.
ACKS_1 = "acks-1"

# The options of the producers and consumers for each client library. A Kafka run keeps some native clients, so that
# each kind of client reads what the other kind wrote.
PRODUCERS = {
    "native": {"producer-rows": [], "producer-tables": ["--tables"]},
    "kafka": {"producer-kafka-a": ["--kafka"], "producer-kafka-b": ["--kafka"], "producer-tables": ["--tables"]},
}
CONSUMERS = {
    "native": {"consumer-streamed": [], "consumer-mapped": ["--mapped"]},
    "kafka": {"consumer-kafka": ["--kafka"]},
}
FINAL_CONSUMERS = {
    "native": {"final-streamed": [], "final-mapped": ["--mapped"]},
    "kafka": {"final-kafka": ["--kafka"], "final-mapped": ["--mapped"]},
}
# The consumer groups for each client library. Each group has three members, and is named after its protocol.
GROUPS = {"native": ["native"], "kafka": ["eager", "cooperative", "kip848"]}


class LogWorkload(Workload):
    """Writes unique values to a topic, and reads them with and without groups."""

    anomaly_kinds = checker.KINDS
    planted_bugs: ClassVar = {ACKS_1: PlantedBug("lost-write")}
    client_libraries = tuple(PRODUCERS)
    coordinator_topic = GROUPS_TOPIC
    coordinator_segment_bytes = 6 << 10  # A segment of up to 4 KiB would not be compressed.

    def create_topics(self, admin: rayqueue.AdminClient) -> None:
        config = dict(TOPIC_CONFIG)
        if self.settings.planted == ACKS_1:
            config |= {"min.insync.replicas": 1, "flush.messages": -1}
        elif self.settings.seed % 4 == 3:  # No fault cuts the power, so a topic that opts out has the same guarantees.
            config["flush.messages"] = -1
        admin.create_topic(self.topic, self.settings.partitions, replication_factor=3, config=config)

    def define_roles(self) -> dict[str, Role]:
        library, program = self.settings.clients, "tests.chaos.log_clients"
        producer = ["producer", f"--rate={self.settings.rate}"]
        producer.append("--acks=1" if self.settings.planted == ACKS_1 else "--acks=all")
        roles = {name: Role(program, [*producer, *options]) for name, options in PRODUCERS[library].items()}
        for name, options in CONSUMERS[library].items():
            roles[name] = Role(program, ["consumer", *options])
        for group in GROUPS[library]:
            for letter in "abc":
                roles[f"member-{group}-{letter}"] = Role("tests.chaos.group_member", [f"--group={group}"], group)
        for name, options in FINAL_CONSUMERS[library].items():
            roles[name] = Role(program, ["consumer", *options])
        return roles

    def has_started(self, admin: rayqueue.AdminClient) -> bool:
        groups = [admin.describe_group(group) for group in self.groups]
        return all(any(offset.committed for offset in group.offsets) for group in groups)

    def check(self, events: Sequence[Event]) -> list[Anomaly]:
        return checker.check(events)
