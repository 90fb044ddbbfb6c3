"""The workload for the lifecycle of a stage. It is the transaction workload with `map_topic` as its stage."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

import ray

import rayqueue
from rayqueue.common.config.names import GROUPS_TOPIC, TRANSACTION_STATE_TOPIC
from tests.chaos.history import Anomaly, Event
from tests.chaos.planted import PlantedBug
from tests.chaos.workload import EXIT_TIMEOUT_S, TOPIC_CONFIG, Client, Role, Workload
from tests.pipelines.stages.chaos import stage_checker
from tests.pipelines.stages.chaos.stage_checker import AUDIT_TOPIC
from tests.pipelines.stages.chaos.stage_operator import DEAD_LETTER_TOPIC
from tests.server.transactions.chaos.transaction_checker import TOPICS
from tests.server.transactions.chaos.transaction_clients import STAGE_GROUP
from tests.server.transactions.chaos.transaction_workload import TransactionWorkload

OPERATORS = ("operator-a", "operator-b")
CATCH_UP_TIMEOUT_S = 180.0


class OperatedWorkload(Workload):
    """A workload in which the roles `OPERATORS` deploy and operate a named stage."""

    client_libraries = ("native",)
    has_stage = True
    coordinator_topic = GROUPS_TOPIC

    @property
    def groups(self) -> list[str]:
        return [STAGE_GROUP]

    def start_client(self, role: str, *options: str) -> Client:
        if role in OPERATORS:
            options = (*options, f"--ray-address={ray.get_runtime_context().gcs_address}")
        return super().start_client(role, *options)

    def on_ray_restart(self) -> None:
        """Starts new operators. They deploy the stage again, because its deployment was lost with Ray."""
        for role in OPERATORS:
            self.restart(role)

    def has_started(self, admin: rayqueue.AdminClient) -> bool:
        return admin.describe_stage(STAGE_GROUP).records_out > 0

    def final_read(self, timeout_s: float) -> list[str]:
        """Lets an operator finish the stage's work before the final readers start."""
        operator = self.start_client(OPERATORS[0], "--final", f"--end-timeout={CATCH_UP_TIMEOUT_S}")
        problem = operator.wait(2 * CATCH_UP_TIMEOUT_S + EXIT_TIMEOUT_S)
        return [*filter(None, [problem]), *super().final_read(timeout_s)]


class StageWorkload(OperatedWorkload, TransactionWorkload):
    """Runs a named stage over the plain topic, while two operators replace and scale it and resend its dead letters."""

    anomaly_kinds = stage_checker.KINDS
    planted_bugs: ClassVar = {
        "letters-resent-again": PlantedBug("repeated-result", "finished letters are resent again"),
        "results-in-reverse": PlantedBug("reordered-result", "a transaction starts with its last result"),
    }

    @property
    def topics(self) -> list[str]:
        return [*TOPICS, AUDIT_TOPIC, DEAD_LETTER_TOPIC, GROUPS_TOPIC, TRANSACTION_STATE_TOPIC]

    def create_topics(self, admin: rayqueue.AdminClient) -> None:
        super().create_topics(admin)
        admin.create_topic(AUDIT_TOPIC, self.settings.partitions, replication_factor=3, config=TOPIC_CONFIG)
        admin.create_topic(DEAD_LETTER_TOPIC, 2, replication_factor=3, config=TOPIC_CONFIG)

    def define_roles(self) -> dict[str, Role]:
        inherited = super().define_roles()
        roles = {"producer-a": inherited["producer-a"]}
        for name in ("reader-streamed", "final-streamed"):
            reader = inherited[name]
            roles[name] = reader._replace(arguments=[*reader.arguments, f"--also-read={AUDIT_TOPIC}"])
        return roles | {name: Role("tests.pipelines.stages.chaos.stage_clients", []) for name in OPERATORS}

    def check(self, events: Sequence[Event]) -> list[Anomaly]:
        return stage_checker.check(events)
