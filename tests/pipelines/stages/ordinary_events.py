"""The stages of `map_topic`. Their supervisor and their workers are real actors on Ray."""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any, ClassVar

import pytest

import rayqueue
from rayqueue import Acl, errors
from rayqueue.testing import InProcessCluster, wait_until
from tests.ordinary_events.feature import Feature, Reported, Worker
from tests.ordinary_events.world import GROUP, SCHEMA, SOURCE, TARGET, TIERED, TIMEOUT, World, reset_connections
from tests.pipelines.stages import models

DEAD_LETTERS = "failed-orders"
AUDIT = "audit"
# Some faults of a stage appear only with several workers.
MIN_WORKERS = 2


class Stage(Feature):
    """A named stage that passes all columns on to the target. A record that is blamed once becomes a dead letter."""

    permissions = (
        *Feature.permissions,
        f"write topic {TARGET}",
        f"read topic {DEAD_LETTERS}",
        f"write topic {DEAD_LETTERS}",
        f"write transactional_id stage.{GROUP}. prefixed",
    )
    isolates_failures = True
    model: ClassVar[type] = models.Copy
    target: ClassVar[str | list[str] | None] = TARGET
    options: ClassVar[dict[str, Any]] = {}
    # The methods of `AdminClient` that must be denied to a user who may only see the stage.
    guarded_methods: ClassVar[tuple[str, ...]] = (
        "stop_stage",
        "delete_stage",
        "list_dead_letters",
        "resend_dead_letters",
    )

    def __init__(self, world: World, report: Reported | None) -> None:
        super().__init__(world, report)
        self._stage: rayqueue.Stage | None = None
        self._concurrency = MIN_WORKERS
        world.admin.create_topic(DEAD_LETTERS)

    def model_arguments(self) -> list[Any]:
        """Returns the arguments of the model's constructor that follow the dependency."""
        return []

    def work(self, worker: Worker) -> None:
        """Does nothing, because the stage manages its workers."""

    def results(self) -> list[int]:
        return self.world.read(TARGET)

    def producer_settings(self) -> dict[str, Any]:
        """Ignores the longer transaction timeout of an event, because a stage must not need it."""
        self.producer_overrides.clear()
        return super().producer_settings()

    def scale(self, count: int) -> None:
        self._concurrency = max(count, MIN_WORKERS)
        if count and self._stage is None:
            self.redeploy()
        elif count:
            self.world.admin.scale_stage(GROUP, self._concurrency)
        elif self._stage is not None:
            stage, self._stage = self._stage, None
            stage.stop()

    def redeploy(self) -> None:
        self.redeploy_as(self.model, *self.model_arguments())

    def redeploy_as(self, model: type, *arguments: Any) -> None:
        """Replaces the stage with one that runs this class."""
        settings = self.options | self.member_settings() | self.producer_settings()
        self._stage = self._deploy(settings, SOURCE, self.target, model, *arguments)

    @contextmanager
    def failed_deployment(self) -> Iterator[None]:
        """Deploys a version that cannot start. The cause lasts for the duration of a block."""
        with self.world.dependency.being("missing its model"):
            with pytest.raises(errors.StageFailed, match="FileNotFoundError"):
                self.redeploy()
            yield

    def deploy_wrong_version(self) -> None:
        self.redeploy_as(models.WrongResults)

    def reset_connections(self) -> None:
        reset_connections(self.world.admin)

    def _deploy(
        self,
        settings: dict[str, Any],
        source: str,
        target: str | list[str] | None,
        model: type = models.Copy,
        *arguments: Any,
    ) -> rayqueue.Stage:
        options = {"concurrency": self._concurrency, "dead_letter_topic": DEAD_LETTERS, "name": GROUP} | settings
        options["fn_constructor_args"] = [self.world.dependency, *arguments]
        return rayqueue.map_topic(model, source, target, num_cpus=0, max_retries=0, **options)

    def wait_for(self, condition: Callable[[], object], description: str) -> None:
        """Waits for a condition, and fails if the stage fails or gives up a record in the meantime."""

        def is_done() -> object:
            if result := condition():
                return result
            stage = self.world.admin.describe_stage(GROUP)
            assert stage.state != "failed" and not stage.dead_letters, stage
            return False

        wait_until(is_done, TIMEOUT, description)

    def wait_for_members(self) -> None:
        def is_stable() -> bool:
            group = self.world.admin.describe_group(GROUP)
            return (group.state, len(group.members)) == ("Stable", self._concurrency)

        self.wait_for(is_stable, "all workers to join")

    def follow_advice(self) -> None:
        if self.report is not None and self.report.ends_workers:
            self.redeploy()

    def check(self) -> None:
        super().check()
        stage = self.world.admin.describe_stage(GROUP)
        assert (stage.state, stage.dead_letters, stage.restarts) == ("stopped", 0, 0), stage
        assert stage.lag == (0 if stage.kind == "topic" else None), stage  # Only a running source knows its lag.

    def intrusions(self, guest: dict[str, Any]) -> list[Callable[[], object]]:
        """The stage is hidden from the guest. Even a guest who may see it cannot change it or read its letters."""
        with rayqueue.AdminClient(**guest) as admin:
            assert admin.list_stages() == []
        may_describe = [Acl("guest", "describe", "group", GROUP), Acl("guest", "describe", "topic", self.source)]

        def call(method: str, *arguments: Any) -> Callable[[], object]:
            def attempt() -> None:
                self.world.admin.create_acls(may_describe)
                with rayqueue.AdminClient(**guest) as admin:
                    wait_until(admin.list_stages, TIMEOUT, "the guest to see the stage")
                    getattr(admin, method)(GROUP, *arguments)

            return attempt

        return [*self.foreign_deployments(guest), call("scale_stage", 1), *map(call, self.guarded_methods)]

    def foreign_deployments(self, guest: dict[str, Any]) -> list[Callable[[], object]]:
        """Returns the calls with which a guest tries to replace the stage."""
        own_topics = {**guest, "dead_letter_topic": None}
        return [
            lambda: self._deploy(guest, SOURCE, self.target),
            lambda: self._deploy(own_topics, "guest-notes", "guest-copies"),
        ]

    def start_after_restore(self) -> None:
        with pytest.raises(errors.ConfigError, match=r"backup\.uri"):
            self.scale(1)
        super().start_after_restore()

    def rehearse(self, trial: InProcessCluster) -> None:
        """Runs the deployment script against the trial, on the same Ray cluster. Production must keep its workers."""
        self.wait_for_members()
        members = self.member_ids()
        connection = {"bootstrap_servers": trial.bootstrap_servers}
        with rayqueue.AdminClient(**connection) as admin:
            admin.create_topic("trial-results", schema=SCHEMA)
            admin.reset_group_offsets(GROUP, topics=[SOURCE])
        with pytest.raises(errors.ConfigError):
            self._deploy(connection, SOURCE, "trial-results")
        stage = self._deploy(connection | {"name": "trial", "group_id": GROUP}, SOURCE, "trial-results")
        try:
            stage.wait(TIMEOUT, until_caught_up=True)
            assert sorted(self.world.read("trial-results", **connection)) == sorted(self.world.expected)
            self.keep_working()
        finally:
            stage.delete()
        self.keep_working()
        assert self.member_ids() == members

    def member_ids(self) -> set[str]:
        return {member.member_id for member in self.world.admin.describe_group(GROUP).members}


class AsyncStage(Stage):
    """A stage of which each worker runs several `async` calls at a time. It keeps keys, so it forwards tombstones."""

    model = models.AsyncCopy
    options: ClassVar = {"batch_size": 2, "max_batches_in_flight": 3, "keep_key_and_headers": True}

    def check(self) -> None:
        super().check()
        latest_ids = {}
        for message in self.world.read_messages(TARGET):
            if message.value is None:
                latest_ids.pop(message.key, None)
            elif message.key is not None:
                latest_ids[message.key] = message.value["id"]
        assert latest_ids == self.world.latest_ids


class UnorderedStage(Stage):
    """A stage with two targets, whose workers run each other's batches. The second target shows the order."""

    permissions = (*Stage.permissions, f"write topic {AUDIT}")
    model = models.CopyAndAudit
    target: ClassVar = [TARGET, AUDIT]
    options: ClassVar = {"batch_size": 2, "ordered_calls": False}

    def __init__(self, world: World, report: Reported | None) -> None:
        super().__init__(world, report)
        config = TIERED if world.setup.is_tiered else {}
        world.admin.create_topic(AUDIT, 1, schema={"id": int, "origin": int}, config=config)

    def model_arguments(self) -> list[Any]:
        return [TARGET, AUDIT]

    def check(self) -> None:
        super().check()
        audited = self.world.read(AUDIT)
        assert set(audited) == set(self.results())
        if self.may_repeat:
            return
        assert len(audited) == len(set(audited))
        ids_by_origin = defaultdict(list)
        for message in self.world.read_messages(AUDIT):
            ids_by_origin[message.value["origin"]].append(message.value["id"])
        for ids in ids_by_origin.values():
            assert ids == sorted(ids)


class Sink(Stage):
    """A stage without a target, which upserts into SQLite and handles tombstones. An upsert absorbs a repeated call."""

    permissions = tuple(permission for permission in Stage.permissions if permission != f"write topic {TARGET}")
    model = models.Upsert
    target = None
    options: ClassVar = {"columns": ["id", "key", "tombstone"]}

    def __init__(self, world: World, report: Reported | None) -> None:
        super().__init__(world, report)
        self._path = world.directory / "orders.db"
        self._execute("CREATE TABLE orders (id INTEGER UNIQUE)")
        self._execute("CREATE TABLE latest (key BLOB PRIMARY KEY, id INTEGER)")

    def model_arguments(self) -> list[Any]:
        return [self._path]

    def results(self) -> list[int]:
        return [number for (number,) in self._execute("SELECT id FROM orders")]

    def catch_up(self) -> None:
        """Also waits for the commit, which follows the upsert."""
        super().catch_up()
        self.wait_for(lambda: self.world.admin.describe_stage(GROUP).lag == 0, "the commit of every record")

    def check(self) -> None:
        super().check()
        assert dict(self._execute("SELECT key, id FROM latest")) == self.world.latest_ids

    def _execute(self, statement: str) -> list[Any]:
        with closing(sqlite3.connect(self._path, timeout=TIMEOUT)) as database:
            return database.execute(statement).fetchall()
