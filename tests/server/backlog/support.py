"""Stages without workers, whose offsets a test moves itself, and disks of a chosen size."""

from __future__ import annotations

import os
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any

import pytest

from rayqueue.common.protocol.backlog import Room
from rayqueue.common.protocol.stages import UpdateStageRequest
from rayqueue.common.util.files import Space
from rayqueue.pipelines.stages.control.cluster_client import StageClient, deployment_of
from rayqueue.pipelines.stages.control.first_offsets import find_first_offsets
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.worker.output import OutputProducer
from rayqueue.testing import wait_until
from rayqueue.testing.faulty_disk import FaultyDisk
from tests.support.env import TIMEOUT, Env, unique_name

CONFIG = {"log.retention.check.interval.ms": 50, "offsets.topic.num.partitions": 1}
# With this size, each record has a segment of its own.
RECORD_BYTES = 1100
BUFFER = {"segment.bytes": 1024, "retention.records": 3}


class IdleStage:
    """A stage that is deployed with the requests of a supervisor. The keyword arguments are those of `StageSpec`."""

    def __init__(self, env: Any, source: str, *targets: str, **fields: Any) -> None:
        self.env = env
        self.name = unique_name("stage")
        defaults = {"name": self.name, "connection": {"bootstrap_servers": env.cluster.bootstrap_servers}}
        self.spec = StageSpec(lambda batch: batch if targets else None, source, targets, self.name, **defaults | fields)
        self.deploy()

    def deploy(self, **fields: Any) -> None:
        spec = self.spec = replace(self.spec, deployment_id=unique_name("deployment"), **fields)
        self.update(deployment=deployment_of(spec), holds_source=spec.wants_hold)
        topic_id = bytes.fromhex(self.env.admin.describe_topic(spec.source).topic_id)
        self.update(first_offsets=[(topic_id, *first) for first in find_first_offsets(spec).offsets.items()])

    def update(self, **changes: Any) -> None:
        with closing(StageClient(self.spec.connection)) as client:
            client.update(UpdateStageRequest(self.name, deployment_id=self.spec.deployment_id, **changes))

    def commit(self, offset: int, partition: int = 0) -> None:
        self.env.admin.reset_group_offsets(self.name, {(self.spec.source, partition): offset})

    def offsets(self) -> list[int | None]:
        return [offset.committed for offset in self.env.admin.describe_group(self.name).offsets]

    def described(self) -> Any:
        """Returns its `DescribedStage`."""
        return self.env.admin.describe_group(self.name).stored_stage

    def room(self) -> Room:
        with OutputProducer(self.spec, self.spec.connection) as producer:
            return producer.check_room()


def write(env: Env, topic: str, count: int, partition: int = 0) -> None:
    env.fill_batches(topic, count, size=RECORD_BYTES, partition=partition)


def expect_start(env: Env, topic: str, offset: int, partition: int = 0) -> None:
    """Asserts that retention deletes the records below an offset, and no others."""
    wait_until(lambda: (env.partition(topic, partition).start_offset or 0) >= offset, TIMEOUT, "retention")
    assert env.partition(topic, partition).start_offset == offset


def limit_disks(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    """Makes each broker of an `InProcessCluster` see a disk of this size that has only its own directory."""

    def space(_: FaultyDisk, path: str) -> Space:
        used = 0
        for directory, _directories, names in os.walk(path):
            for name in names:
                with suppress(FileNotFoundError):  # Retention runs at the same time.
                    used += os.path.getsize(os.path.join(directory, name))
        return Space(max(0, size - used), size)

    monkeypatch.setattr(FaultyDisk, "space", space)
