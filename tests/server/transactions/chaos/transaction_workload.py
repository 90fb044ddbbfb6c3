"""The workload for the guarantees of transactions: producers, a consume-transform-produce stage, and readers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

import rayqueue
from rayqueue.common.config.names import GROUPS_TOPIC, TRANSACTION_STATE_TOPIC
from tests.chaos.history import Anomaly, Event
from tests.chaos.planted import PlantedBug
from tests.chaos.workload import TOPIC_CONFIG, Role, Workload
from tests.server.transactions.chaos import transaction_checker
from tests.server.transactions.chaos.transaction_checker import COMPACTED_TOPIC, EXPIRING_TOPIC, PLAIN_TOPIC, TOPICS

# The segments are so small that many transactions span two of them.
CLEANUP_CONFIGS = {
    COMPACTED_TOPIC: {"segment.bytes": 8192, "cleanup.policy": "compact", "min.cleanable.dirty.ratio": 0.01},
    EXPIRING_TOPIC: {"segment.bytes": 8192, "retention.bytes": 16384},
}
# The options of the readers for each client library. A Kafka run keeps a native reader.
READERS = {
    "native": {"streamed": [], "mapped": ["--mapped"]},
    "kafka": {"kafka": ["--kafka"], "mapped": ["--mapped"]},
}


class TransactionWorkload(Workload):
    """Writes unique values to several topics in transactions, and copies one of the topics exactly once."""

    anomaly_kinds = transaction_checker.KINDS
    planted_bugs: ClassVar = {
        "open-transactions-readable": PlantedBug("dirty-read", "open transactions are readable"),
        "aborted-offsets-committed": PlantedBug("torn-transaction", "aborted offsets are committed"),
        "commit-with-old-epoch": PlantedBug("zombie-write", "a commit with an old epoch succeeds"),
    }
    client_libraries = tuple(READERS)
    coordinator_topic = TRANSACTION_STATE_TOPIC
    topic = PLAIN_TOPIC

    @property
    def topics(self) -> list[str]:
        return [*TOPICS, GROUPS_TOPIC, self.coordinator_topic]

    def create_topics(self, admin: rayqueue.AdminClient) -> None:
        for topic in TOPICS:
            config = {**TOPIC_CONFIG, **CLEANUP_CONFIGS.get(topic, {})}
            admin.create_topic(topic, self.settings.partitions, replication_factor=3, config=config)

    def define_roles(self) -> dict[str, Role]:
        """Each writer's name is its transactional id. The faults treat that id as a group, to find its coordinator."""
        program, library = "tests.server.transactions.chaos.transaction_clients", self.settings.clients
        options = [f"--rate={self.settings.rate}", *(["--kafka"] if library == "kafka" else [])]
        roles = {}
        for kind in ("producer", "stage"):
            for name in (f"{kind}-a", f"{kind}-b"):
                roles[name] = Role(program, [kind, f"--transactional-id={name}", *options], name)
        for kind in ("reader", "final"):
            for name, reader_options in READERS[library].items():
                roles[f"{kind}-{name}"] = Role(program, ["reader", *reader_options])
        return roles

    def has_started(self, admin: rayqueue.AdminClient) -> bool:
        working = {event.process.partition(".")[0] for event in self.events() if event.event in ("committed", "read")}
        return working >= set(self.roles)

    def check(self, events: Sequence[Event]) -> list[Anomaly]:
        return transaction_checker.check(events, timeouts_are_fatal=self.settings.clients == "kafka")
