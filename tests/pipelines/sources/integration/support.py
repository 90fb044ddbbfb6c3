"""Runs the workers of a source on threads of this process."""

from __future__ import annotations

import io
import os
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from rayqueue.admin import DeadLetter, SourceFile, StageStatus
from rayqueue.errors import StageFailed
from rayqueue.pipelines.sources import files, files_api, kafka_api
from rayqueue.pipelines.sources.deployment import new_spec
from rayqueue.pipelines.sources.files.source import FileOptions
from rayqueue.pipelines.sources.kafka.deployment import prepare_source
from rayqueue.pipelines.stages.api import worker_fields
from rayqueue.pipelines.stages.control.cluster_client import SourcePoll
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.worker.threads import StageWorker
from rayqueue.testing import wait_until
from tests.pipelines.stages.integration.support import NUMBERS, Links, running_worker, with_entry
from tests.support.env import TIMEOUT, Env, unique_name


class LocalSource:
    """A deployed source without a supervisor. `running` starts a worker."""

    def __init__(self, env: Env, spec: StageSpec) -> None:
        self.env = env
        self.spec = with_entry(spec)
        self.name = spec.group_id
        self.target = spec.targets[0]
        self.workers: dict[StageWorker, Future[None]] = {}

    @contextmanager
    def running(self, slot: int = 0) -> Iterator[StageWorker]:
        worker = StageWorker(self.spec, slot, Links())
        try:
            with running_worker(worker) as run:
                self.workers[worker] = run
                yield worker
        finally:
            del self.workers[worker]
        run.result()

    def catch_up(self) -> StageStatus:
        """Waits like `Stage.wait(until_caught_up=True)`, and raises the error of a worker."""
        with closing(SourcePoll(self.spec.connection)) as poll:
            poll.request(self.describe())
            self.wait_until(poll.is_served, "the source to catch up")
        return self.describe()

    def wait_until(self, condition: Any, subject: str) -> None:
        wait_until(lambda: any(run.done() for run in self.workers.values()) or condition(), TIMEOUT, subject)
        for run in self.workers.values():
            if run.done():
                run.result()

    def run_once(self) -> StageStatus:
        with self.running():
            return self.catch_up()

    def run_until_failure(self) -> str:
        """Returns the message with which the source fails."""
        try:
            self.run_once()
        except StageFailed as error:
            return str(error)
        raise AssertionError("The source has caught up.")

    def describe(self) -> StageStatus:
        return self.env.admin.describe_stage(self.name)

    def rows(self) -> list[dict[str, Any]]:
        return [message.value for message in self.env.read(self.target)]

    def column(self, name: str = "n") -> list[Any]:
        return [row[name] for row in self.rows()]

    def letters(self) -> list[DeadLetter]:
        return self.env.admin.list_dead_letters(self.name, None)

    def files(self) -> dict[str, SourceFile]:
        """Returns the files that are not done."""
        return {file.path: file for file in self.env.admin.list_files(self.name)}

    def states(self) -> dict[str, str]:
        return {path: file.state for path, file in self.files().items()}

    def with_options(self, **options: Any) -> LocalSource:
        """Returns another deployment with other `source_options`."""
        return LocalSource(self.env, replace(self.spec, source_options={**self.spec.source_options, **options}))


def source_spec(
    env: Env, open_source: Any, target: str | None, has_letters: bool, name: str = "", **settings: Any
) -> StageSpec:
    """Returns a spec without `source_options`. A target of None is a topic that does not exist."""
    fields = worker_fields(1, 0, 0, None, {"bootstrap_servers": env.servers, **settings})
    letters = env.topic(prefix="letters") if has_letters else None
    target = target or unique_name("target")
    name = name or unique_name("source")
    return new_spec(open_source, target, None, name, letters, {**fields, "commit_interval": 0.01})


def file_source(
    env: Env, directory: Path, target: str | None = None, has_letters: bool = True, name: str = "", **given: Any
) -> LocalSource:
    """Deploys a source that lists its files only on request, unless the options have a `poll_interval`."""
    spec = source_spec(env, files.open_source, target, has_letters, name)
    options = replace(
        FileOptions(str(directory), None, "**", {}, False, False, 3600.0, unfinished_timeout=0.0), **given
    )
    return LocalSource(env, files_api.prepare_source(spec, options))


def kafka_source(
    env: Env,
    topic: str,
    target: str | None = None,
    has_letters: bool = True,
    config: Mapping[str, Any] | None = None,
    add_columns: bool = False,
    columns: tuple[str, ...] | None = None,
    **settings: Any,
) -> LocalSource:
    """Deploys a source that reads a topic through the Kafka port of the same cluster, unless `config` names another."""
    spec = source_spec(env, kafka_api.open_source, target, has_letters, **settings)
    config = {"bootstrap.servers": env.servers, "fetch.wait.max.ms": 10, **(config or {})}
    return LocalSource(env, prepare_source(spec, topic, config, add_columns, "error", columns))


def write(path: Path, content: str | bytes) -> None:
    """Writes a file in place. Its version changes even if the clock of the file system is coarse."""
    path.parent.mkdir(parents=True, exist_ok=True)
    previous_ns = path.stat().st_mtime_ns if path.exists() else 0
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    if path.stat().st_mtime_ns == previous_ns:
        os.utime(path, ns=(previous_ns + 1, previous_ns + 1))


def padded_csv(numbers: Iterable[int]) -> str:
    return "n,pad\n" + "".join(f"{number},{'x' * 1000}\n" for number in numbers)


def parquet(**columns: Any) -> bytes:
    buffer = io.BytesIO()
    pq.write_table(pa.table(columns), buffer)
    return buffer.getvalue()


def numbers_source(env: Env, directory: Path, **options: Any) -> LocalSource:
    return file_source(env, directory, env.topic(schema=NUMBERS), **options)
