"""Puts a stage into any state without Ray, with the requests that its supervisor and its workers send."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import closing
from typing import Any

from rayqueue import Producer
from rayqueue.client.admin import groups, stages
from rayqueue.client.admin.core import AdminCore
from rayqueue.client.network.blocking_driver import BlockingDriver
from rayqueue.common.config.clients import AdminConfig
from rayqueue.common.protocol.dead_letters import Failure, RecordContent, build_dead_letter
from rayqueue.common.protocol.stages import Deployment, StageEntry, StageReport, UpdateStageRequest
from tests.support.env import TIMEOUT, unique_name
from tests.support.transaction_support import commit_stage_progress


def update_stage(settings: Mapping[str, Any], request: UpdateStageRequest) -> StageEntry | None:
    with closing(BlockingDriver(AdminConfig.parse(settings), "stored-stage")) as driver:
        return driver.run(stages.update_stage(AdminCore(driver.metadata), request)).entry


def delete_stage_group(env: Any, group: str, partitions: Iterable[tuple[str, int]] | None = None) -> None:
    """Deletes a group or some offsets of a stage. `delete_stage` would wait for the missing supervisor."""
    config = AdminConfig.parse({"bootstrap_servers": env.cluster.bootstrap_servers})
    with closing(BlockingDriver(config, "stored-stage")) as driver:
        core = AdminCore(driver.metadata)
        if partitions is None:
            driver.run(groups.delete_group(core, group))
        else:
            driver.run(groups.delete_group_offsets(core, group, partitions))


class StoredStage:
    """A deployment that exists only at the group coordinator. `target` is a result of `join_targets`."""

    def __init__(
        self,
        settings: Mapping[str, Any],
        group_id: str,
        source: str,
        target: str,
        name: str = "",
        dead_letter_topic: str = "",
        version: str = "",
    ) -> None:
        self.settings, self.group_id, self.name = settings, group_id, name
        self.source, self.target, self.dead_letter_topic = source, target, dead_letter_topic
        self.deploy(version)

    def deploy(self, version: str = "", replaces_running: bool = False) -> None:
        self.deployment_id = unique_name("deployment")
        self.deployment = Deployment(
            self.deployment_id, self.name, self.source, self.target, self.dead_letter_topic, 1, 1, version
        )
        self.update(deployment=self.deployment, replaces_running=replaces_running)

    def update(self, **fields: Any) -> StageEntry:
        entry = update_stage(
            self.settings, UpdateStageRequest(self.group_id, deployment_id=self.deployment_id, **fields)
        )
        assert entry is not None
        return entry

    def report(self, state: str, reason: str = "", error: str = "") -> None:
        self.update(report=StageReport(state, reason, error))

    def commit(self, offset: int, **progress: Any) -> None:
        """Commits partition 0. The group must have no members."""
        commit_stage_progress(self.settings, self.group_id, self.source, offset, target=self.target, **progress)

    def give_up(self, count: int, keys: Mapping[int, bytes] | None = None, omitted: str = "") -> None:
        """Turns the first records of partition 0 into dead letters.

        `keys` has the keys of some offsets. `omitted` is the reason why the letters lack their records, if they do.
        """
        with Producer(**self.settings) as producer:
            for offset in range(count):
                failure = Failure(self.group_id, self.source, 0, offset, 1, "ValueError: The text is empty.")
                key = keys.get(offset) if keys else None
                letter = build_dead_letter(failure, omitted or RecordContent(key, b"%d" % offset, []))
                producer.produce(self.dead_letter_topic, letter.value, key=key, headers=letter.headers).result(TIMEOUT)
        self.commit(count, dead_letters=count)


def store_ended_stage(
    settings: Mapping[str, Any], group: str, source: str, offset: int, target: str, name: str = "", **progress: Any
) -> None:
    """Leaves a stage that has committed an offset of partition 0. It has failed if `progress` has an error."""
    stage = StoredStage(settings, group, source, target, name)
    stage.commit(offset, name=name, **progress)
    error = progress.get("error", "")
    stage.report("failed" if error else "stopped", error, error)
