"""The workload for `ingest_files`. Files keep arriving while the operators of a stage work on the source."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import ClassVar

import rayqueue
from rayqueue.common.config.names import GROUPS_TOPIC, TRANSACTION_STATE_TOPIC
from rayqueue.common.protocol.ledger import LEDGER_SUFFIX
from rayqueue.errors import RayQueueError
from tests.chaos.history import Anomaly, Event, Recorder
from tests.chaos.planted import PlantedBug
from tests.chaos.s3_server import S3Server
from tests.chaos.settings import Settings
from tests.chaos.workload import TOPIC_CONFIG, Role
from tests.pipelines.sources.chaos import files_checker
from tests.pipelines.sources.chaos.files_writer import SCHEMA, FileWriter
from tests.pipelines.stages.chaos.stage_operator import DEAD_LETTER_TOPIC
from tests.pipelines.stages.chaos.stage_workload import OPERATORS, OperatedWorkload
from tests.server.transactions.chaos.transaction_clients import REQUEST_TIMEOUT_MS, STAGE_GROUP

LEDGER = STAGE_GROUP + LEDGER_SUFFIX
# With these settings, compaction runs on the ledger while new owners read it.
LEDGER_CONFIG = {"segment.bytes": 8192, "min.cleanable.dirty.ratio": 0.01}
TARGET_CONFIG = {"segment.bytes": 4 << 20, "min.insync.replicas": 2}


class FilesWorkload(OperatedWorkload):
    """Runs a named source over a directory. The run itself writes the files, so no fault leaves one incomplete."""

    anomaly_kinds = files_checker.KINDS
    planted_bugs: ClassVar = {
        "forgotten-position": PlantedBug("repeated-row", "a new owner forgets the position in a file"),
    }
    has_files = True

    def __init__(self, settings: Settings, directory: Path, bootstrap_servers: str, store: S3Server | None) -> None:
        self._landing = directory.with_name("landing")
        super().__init__(settings, directory, bootstrap_servers, store)
        self._landing.mkdir()
        self._history = Recorder(directory / "files.jsonl", "files")
        self._writer = FileWriter(self._landing, self._history, settings.seed, self._rows_read)

    @property
    def topics(self) -> list[str]:
        return [self.topic, LEDGER, DEAD_LETTER_TOPIC, GROUPS_TOPIC, TRANSACTION_STATE_TOPIC]

    def create_topics(self, admin: rayqueue.AdminClient) -> None:
        partitions = self.settings.partitions
        admin.create_topic(self.topic, partitions, replication_factor=3, schema=SCHEMA, config=TARGET_CONFIG)
        admin.create_topic(DEAD_LETTER_TOPIC, 2, replication_factor=3, config=TOPIC_CONFIG)

    def define_roles(self) -> dict[str, Role]:
        operator = Role("tests.pipelines.sources.chaos.files_clients", [f"--directory={self._landing}"], STAGE_GROUP)
        return dict.fromkeys(OPERATORS, operator)

    def has_started(self, admin: rayqueue.AdminClient) -> bool:
        admin.alter_topic_config(LEDGER, LEDGER_CONFIG)  # The first deployment creates the topic.
        return super().has_started(admin)

    def _rows_read(self) -> int:
        try:
            with rayqueue.AdminClient(self.bootstrap_servers, request_timeout_ms=REQUEST_TIMEOUT_MS) as admin:
                return admin.describe_stage(STAGE_GROUP).records_in
        except RayQueueError:  # A fault is active, or the source has not been deployed yet.
            return 0

    def landed_among(self, paths: Iterable[Path]) -> list[str]:
        """Returns the names of those files that belong to the input of the source."""
        return [path.name for path in paths if path.parent == self._landing]

    def record_interruption(self, name: str) -> None:
        """Records that a fault has killed a process in the middle of a file."""
        self._history.add("interrupted", value=name)

    def stop_clients(self) -> list[str]:
        self._writer.stop()
        problems = super().stop_clients()
        if not any(event.event == "interrupted" for event in self.events()):
            problems.append(
                "No fault has killed a process in the middle of a large file. Run for a longer time, and with the "
                "fault kill-worker-in-file or kill-leader-in-file."
            )
        return problems

    def check(self, events: Sequence[Event]) -> list[Anomaly]:
        return files_checker.check(events)

    def close(self) -> None:
        super().close()
        self._writer.stop()
