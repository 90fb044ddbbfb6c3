"""The requests with which a stage's handle and its supervisor reach the rayqueue cluster."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from rayqueue.admin import ledgers
from rayqueue.client.admin import stages
from rayqueue.client.admin.core import AdminCore
from rayqueue.client.admin.rollbacks import roll_back_described_stage
from rayqueue.client.network.blocking_driver import BlockingDriver
from rayqueue.common.config.clients import AdminConfig
from rayqueue.common.format.schema.log_schema import field_tree
from rayqueue.common.health.stages import StageStatus
from rayqueue.common.protocol.api import MAX_NAME_CHARACTERS
from rayqueue.common.protocol.backlog import CHECK_ROOM, CheckRoomRequest
from rayqueue.common.protocol.stages import (
    MAX_TRACEBACK_CHARACTERS,
    ControlChange,
    Deployment,
    FailedDeployment,
    StageReport,
    UpdateStageRequest,
    UpdateStageResponse,
    join_targets,
)
from rayqueue.common.util.forks import is_ray_initialized
from rayqueue.errors import GroupNotFound, RayQueueError, StageNotFound
from rayqueue.pipelines.stages.control.supervisor_handle import find_supervisors
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.waiting import is_outage

log = logging.getLogger("rayqueue.stage")

POLL_TIMEOUT_S = 5.0


class StageClient:
    """Works like the stage methods of `AdminClient`, but identifies a stage only by its group.

    Any thread may use it. Each `timeout` is in seconds, and `None` means `request.timeout.ms`.
    """

    def __init__(self, connection: Mapping[str, Any]) -> None:
        self._driver = BlockingDriver(AdminConfig.parse(connection), "rayqueue-stage")
        self._driver.manage(self)
        self._admin = AdminCore(self._driver.metadata)

    def close(self) -> None:
        self._driver.close()

    def find(self, group_id: str, timeout: float | None = None) -> StageStatus | None:
        """Returns the stage of a group, or None.

        Just after its start, the cluster cannot distinguish a failover from the end of Ray. A deployment must not wait
        for a dead version or fall back to it, so this method then looks for the supervisor in Ray.
        """
        group = self._driver.run(
            self._driver.metadata.with_default_timeout(stages.group_with_stage(self._admin, group_id), timeout)
        )
        if group is None or group.stored_stage is None:
            return None
        if not stages.is_confirmed(group) and is_ray_initialized():
            deployment_id = group.stored_stage.entry.deployment.deployment_id
            if not find_supervisors(lambda name: name.deployment_id == deployment_id):
                group = stages.without_supervisor(group)
        return stages.stage_from_group(group)

    def partition_count(self, topic: str) -> int:
        """Returns the number of partitions that a topic had in the last response, or 0."""
        info = self._driver.metadata.topics.get(topic)
        return 0 if info is None else len(info.partitions)

    def unread_columns(self, spec: StageSpec) -> list[str]:
        """Returns the fields that a typed input has gained since a deployment, according to the last response."""
        info = self._driver.metadata.topics.get(spec.source)
        if spec.columns is not None or spec.schema_version is None:
            return []
        if info is None or info.topic_id != spec.source_id or info.schema.version <= spec.schema_version:
            return []
        first_new_id = len(field_tree(info.schema.at_version(spec.schema_version)).fields)
        old_fields = [field for field in field_tree(info.schema).root.walk() if field.id < first_new_id]
        return [child.short_path for field in old_fields for child in field.children if child.id >= first_new_id]

    def committed_offsets(self, group_id: str, timeout: float) -> dict[int, int]:
        """Returns the offsets of a source's group, by the partitions of its ledger."""
        group = self._driver.run(self._driver.metadata.with_default_timeout(self._admin.group(group_id), timeout))
        return {offset.partition: offset.offset for offset in group.offsets}

    def holds_source(self, group_id: str) -> bool:
        """Returns whether retention waits for the stage of a group."""
        stage = self._driver.run(self._admin.group(group_id)).stage
        return stage is not None and stage.holds_source

    def describe(self, group_id: str) -> StageStatus:
        """Returns the stage of a group, or raises `StageNotFound`."""
        if (stage := self.find(group_id)) is None:
            raise StageNotFound(f"The stage of group {group_id!r} has been deleted.")
        return stage

    def find_named(self, name: str) -> StageStatus | None:
        """Returns the stage with a name, or None."""
        try:
            stage = self._driver.run(stages.describe_stage(self._admin, name))
        except StageNotFound:
            return None
        return stage if stage.name == name else None

    def update(self, request: UpdateStageRequest, timeout: float | None = None) -> UpdateStageResponse:
        """Changes the entry of a stage, and returns it."""
        return self._driver.run(
            self._driver.metadata.with_default_timeout(stages.update_stage(self._admin, request), timeout)
        )

    def check_room(self, spec: StageSpec, timeout: float) -> None:
        """Asks for room as a worker does. If there is none, the stage's descriptions show that for a few seconds."""
        request = CheckRoomRequest(spec.group_id, spec.source, list(spec.targets))
        call = self._admin.call_group(spec.group_id, CHECK_ROOM, request)
        self._driver.run(self._driver.metadata.with_default_timeout(call, timeout))

    def current_deployment_id(self, group_id: str) -> str:
        """Returns the id of the deployment in the entry of a stage, or "" if the group has no entry."""
        entry = self.update(UpdateStageRequest(group_id)).entry
        return "" if entry is None else entry.deployment.deployment_id

    def take_failure(self, spec: StageSpec) -> str:
        """Returns the stored error of a deployment, or "". The status stops showing it."""
        failure = self.update(UpdateStageRequest(spec.group_id)).control.release.failure_of(spec.deployment_id)
        if failure is None:
            return ""
        change = ControlChange(spec.source, forgets_failure=spec.deployment_id)
        self.update(UpdateStageRequest(spec.group_id, change=change))
        return failure.error

    def rollback(self, group_id: str, timeout_s: float | None) -> StageStatus:
        return self._driver.run(roll_back_described_stage(self._admin, self.describe(group_id), timeout_s))

    def scale(self, group_id: str, concurrency: Any) -> None:
        self._driver.run(stages.scale_described_stage(self._admin, self.describe(group_id), concurrency))

    def list_stages(self) -> list[StageStatus]:
        return self._driver.run(stages.list_stages(self._admin))

    def pause(self, group_id: str) -> StageStatus:
        return self._driver.run(stages.pause_described_stage(self._admin, self.describe(group_id)))

    def resume(self, group_id: str) -> None:
        self._driver.run(stages.resume_described_stage(self._admin, self.describe(group_id)))

    def stop(self, group_id: str, timeout_ms: int) -> StageStatus:
        return self._driver.run(stages.stop_described_stage(self._admin, self.describe(group_id), timeout_ms))

    def delete(self, group_id: str) -> None:
        """Deletes the stage of a group, if there is one."""
        if (stage := self.find(group_id)) is not None:
            self._driver.run(stages.delete_described_stage(self._admin, stage))


class SourcePoll:
    """Makes a source look for new input, and finds out when it has committed all of that. It outlasts an outage."""

    def __init__(self, connection: Mapping[str, Any]) -> None:
        self._connection = connection
        self._client: StageClient | None = None
        self._group_id = ""
        self._requests: dict[int, int] = {}  # The offset of the request in each partition of the ledger.

    def close(self) -> None:
        if self._client is not None:
            self._client.close()

    def request(self, source: StageStatus) -> None:
        """Writes the requests, unless an earlier call has done so."""
        if self._requests:
            return
        self._group_id = source.group_id
        with _ignoring_outage():
            self._client = self._client or StageClient(self._connection)
            if self._client.find(source.group_id, POLL_TIMEOUT_S) is not None:
                partitions = self._client.partition_count(source.ledger)
                self._requests = ledgers.request_poll(self._connection, source.ledger, partitions, POLL_TIMEOUT_S)

    def is_served(self) -> bool:
        """Returns whether the source has committed all input that existed when the requests were written."""
        if self._client is not None and self._requests:
            with _ignoring_outage(), suppress(GroupNotFound):  # The status shows that the source has been deleted.
                committed = self._client.committed_offsets(self._group_id, POLL_TIMEOUT_S)
                return all(committed.get(partition, -1) > offset for partition, offset in self._requests.items())
        return False


@contextmanager
def _ignoring_outage() -> Iterator[None]:
    try:
        yield
    except RayQueueError as error:
        if not is_outage(error):
            raise
        log.debug("The wait for a source continues after this error: %s", error)


def deployment_of(spec: StageSpec) -> Deployment:
    """Returns the part of a spec that the cluster stores."""
    topics = spec.source, join_targets(spec.targets), spec.dead_letter_topic or ""
    return Deployment(spec.deployment_id, spec.name, *topics, spec.min_workers, spec.max_workers, spec.version)


def stage_report(state: str, reason: str, error: str, pending_workers: int = 0, restarts: int = 0) -> StageReport:
    """Returns a report whose texts fit into a request."""
    return StageReport(state, reason[:MAX_NAME_CHARACTERS], _shortened(error), pending_workers, restarts)


def failed_deployment(spec: StageSpec, error: str) -> FailedDeployment:
    """Returns a failure whose text fits into a request."""
    return FailedDeployment(spec.deployment_id, spec.version, _shortened(error))


def _shortened(error: str) -> str:
    """Keeps the start of a long error, and the end of its traceback."""
    kept = MAX_TRACEBACK_CHARACTERS // 2 - 8
    return error if len(error) <= MAX_TRACEBACK_CHARACTERS else f"{error[:kept]}\n...\n{error[-kept:]}"
