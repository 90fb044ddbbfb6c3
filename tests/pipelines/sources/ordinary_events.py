"""The sources. They are stages on Ray whose input is outside the cluster, and their dependency is that input."""

from __future__ import annotations

import json
import re
import shlex
from abc import abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from click.testing import CliRunner

import rayqueue
from rayqueue import errors
from rayqueue.cli.main import cli
from rayqueue.common.config.settings import INT64_MAX
from rayqueue.common.protocol.ledger import LEDGER_SUFFIX
from rayqueue.pipelines.sources.deployment import MIN_SHARDS
from rayqueue.testing import InProcessCluster
from tests.ordinary_events.feature import Reported
from tests.ordinary_events.world import GROUP, PARTITIONS, SOURCE, TARGET, TIMEOUT, World, expire, reset_connections
from tests.pipelines.stages.ordinary_events import DEAD_LETTERS, Stage

LEDGER = GROUP + LEDGER_SUFFIX


class Source(Stage):
    """A named source. It may add columns to the target, except in the events that must stop it."""

    source = LEDGER
    stored_topic = TARGET
    runs_user_code = False
    permissions = (
        f"read group {GROUP}",
        f"create topic {LEDGER}",
        f"read topic {LEDGER}",
        f"write topic {LEDGER}",
        f"write topic {TARGET}",
        f"write topic {DEAD_LETTERS}",
        f"write transactional_id stage.{GROUP}. prefixed",
    )

    def __init__(self, world: World, report: Reported | None) -> None:
        super().__init__(world, report)
        self._notes: dict[int, str | None] = {}

    @abstractmethod
    def ingest(self, target: str, **options: Any) -> rayqueue.Stage:
        """Calls the function that deploys the source."""

    @abstractmethod
    def write_input(self, **columns: Any) -> set[int]:
        """Adds records to the input, and returns their ids."""

    @abstractmethod
    def remove_overlap(self) -> None:
        """Makes sure that the target has nothing of the current input."""

    def feed(self, **columns: Any) -> set[int]:
        ids = self.write_input(**columns)
        self._notes |= dict.fromkeys(ids, columns.get("note"))
        return ids

    def deploy(self, target: str = TARGET, **changes: Any) -> rayqueue.Stage:
        options = {"name": GROUP, "concurrency": self._concurrency, "num_cpus": 0, "dead_letter_topic": DEAD_LETTERS}
        options |= {"add_columns": self.report is None, **self.member_settings(), **self.producer_settings()}
        # An unknown field stops only a source without dead letters. `test_unknown_fields.py` covers the other kind.
        if self.report is not None and self.report.text == "'note'":
            options["dead_letter_topic"] = None
        return self.ingest(target, **options | changes)

    def redeploy(self) -> None:
        self._stage = self.deploy()

    def catch_up(self) -> None:
        """Also checks that `Stage.wait` returns."""
        super().catch_up()
        assert self._stage is not None
        self._stage.wait(TIMEOUT, until_caught_up=True)

    def check(self) -> None:
        super().check()
        for message in self.world.read_messages(TARGET):
            if message.value is not None:
                assert message.value.get("note") == self._notes.get(message.value["id"])
        if not self.world.setup.is_tiered:  # After a restore, the figures start at zero.
            assert self.world.admin.describe_stage(GROUP).records_out == len(self.world.read_messages(TARGET))

    def start_after_restore(self) -> None:
        """The deployment is rejected until the user has run the command in its error."""
        assert self.report is not None
        with pytest.raises(errors.ConfigError, match=self.report.text) as rejection:
            self.scale(1)
        self.was_reported = True
        self.remove_overlap()
        (command,) = re.findall("'rayqueue (.*)'", str(rejection.value))
        result = CliRunner().invoke(
            cli, [*shlex.split(command), "--bootstrap-servers", self.world.cluster.bootstrap_servers]
        )
        assert result.exit_code == 0, result.output
        self.scale(1)

    def continue_after_rollback(self, lost_ids: set[int]) -> None:
        """Does nothing, because the input is outside the cluster. The source must write the lost rows again."""

    def rehearse(self, trial: InProcessCluster) -> None:
        """Runs the deployment script against the trial, whose target is read-only. Production must keep its workers."""
        self.wait_for_members()
        members = self.member_ids()
        with pytest.raises(errors.ConfigError, match="read-only"):
            self.deploy(bootstrap_servers=trial.bootstrap_servers)
        self.keep_working()
        assert self.member_ids() == members

    def foreign_deployments(self, guest: dict[str, Any]) -> list[Callable[[], object]]:
        return [lambda: self.deploy(**guest), lambda: self.deploy("guest-copies", dead_letter_topic=None, **guest)]


class FileSource(Source):
    """Reads a directory through a link, which stands for a mount. Each file has three rows of JSON."""

    guarded_methods = ("stop_stage", "delete_stage", "list_dead_letters", "list_files", "retry_files")

    def __init__(self, world: World, report: Reported | None) -> None:
        super().__init__(world, report)
        self._volume = world.directory / "volume"
        self._volume.mkdir()
        self._mount = world.directory / "landing"
        self._mount.symlink_to(self._volume)

    def ingest(self, target: str, **options: Any) -> rayqueue.Stage:
        return rayqueue.ingest_files(self._mount, target, poll_interval=0.2, **options)

    def write_input(self, **columns: Any) -> set[int]:
        written = set()
        for _ in range(PARTITIONS):
            ids = self.world.new_ids(3)
            temporary = self._volume / "next.tmp"
            temporary.write_text("".join(json.dumps({"id": number, **columns}) + "\n" for number in ids))
            temporary.rename(self._volume / f"{ids[0]}.jsonl")
            written.update(ids)
        return written

    def remove_overlap(self) -> None:
        """Deletes the files whose rows the target has. One transaction writes all rows of a small file."""
        for number in self.results():
            (self._volume / f"{number}.jsonl").unlink(missing_ok=True)

    def add_source_column(self) -> None:
        """Does nothing, because each file has its own columns."""

    def add_source_partition(self) -> None:
        """Adds one to the ledger, because a directory has none."""
        self.world.admin.create_partitions(LEDGER, MIN_SHARDS + 1, force=True)

    def expire_source(self) -> None:
        for path in self._volume.iterdir():
            path.unlink()

    @contextmanager
    def dependency_down(self) -> Iterator[None]:
        self._mount.unlink()
        yield
        self._mount.symlink_to(self._volume)

    @contextmanager
    def failed_deployment(self) -> Iterator[None]:
        with pytest.raises(errors.ConfigError):
            self.deploy(reader_options={"encoding": "misspelled"})
        yield

    def deploy_wrong_version(self) -> None:
        self._stage = self.deploy(format="text")


class KafkaSource(Source):
    """Copies the source from another cluster through that cluster's Kafka port, which sends the rows as JSON."""

    def __init__(self, world: World, report: Reported | None) -> None:
        super().__init__(world, report)
        self._kafka = world.move_source()
        self._is_kafka_down = False
        # A target that the source creates has this setting. The clock of Ray's workers does not advance by a month.
        world.admin.alter_topic_config(TARGET, {"message.timestamp.after.max.ms": INT64_MAX})

    def ingest(self, target: str, **options: Any) -> rayqueue.Stage:
        # The source rejects this setting of a consumer. librdkafka has its own.
        reset = options.pop("auto_offset_reset", "earliest")
        config = {"bootstrap.servers": self._kafka.bootstrap_servers, "auto.offset.reset": reset}
        return rayqueue.ingest_kafka(SOURCE, target, **{"kafka_config": config, "value_format": "json", **options})

    def write_input(self, **columns: Any) -> set[int]:
        return set() if self._is_kafka_down else self.world.feed(**columns)

    def remove_overlap(self) -> None:
        """Deletes the records of the target, because the other cluster still has all of them."""
        partitions = self.world.admin.describe_topic(TARGET).partitions
        self.world.admin.delete_records({(TARGET, one.partition): one.end_offset for one in partitions})

    def check(self) -> None:
        """Also compares each partition with the records that the other cluster still has."""
        super().check()
        originals = _by_partition(self.world.read_messages(SOURCE, bootstrap_servers=self._kafka.bootstrap_servers))
        copies = _by_partition(self.world.read_messages(TARGET))
        for partition, records in originals.items():
            assert copies[partition][-len(records) :] == records

    def expire_source(self) -> None:
        expire(self.world.origin.admin, [SOURCE])

    def reset_connections(self) -> None:
        super().reset_connections()
        reset_connections(self.world.origin.admin)

    @contextmanager
    def dependency_down(self) -> Iterator[None]:
        self.feed()
        self._kafka.stop()
        self._is_kafka_down = True
        yield
        self._is_kafka_down = False
        self._kafka.start()

    @contextmanager
    def failed_deployment(self) -> Iterator[None]:
        with pytest.raises(errors.ConfigError):
            self.deploy(kafka_config={"bootstrap.servers": self._kafka.bootstrap_servers, "misspelled": True})
        yield

    def deploy_wrong_version(self) -> None:
        """With a dead-letter topic, every record would become a letter that can be resent."""
        registry = self._kafka.schema_registry_url
        self._stage = self.deploy(value_format="registry", schema_registry_url=registry, dead_letter_topic=None)


def _by_partition(messages: list[rayqueue.Message]) -> dict[int, list[tuple[bytes | None, int | None]]]:
    """Returns the key and the id of each record. A tombstone has no id."""
    records = defaultdict(list)
    for message in messages:
        records[message.partition].append((message.key, None if message.value is None else message.value["id"]))
    return records
