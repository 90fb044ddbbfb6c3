"""What a supervisor knows of its stage from the responses of the cluster."""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Any

from rayqueue.common.health.stages import INACTIVE_STATES, StageStatus
from rayqueue.common.protocol.stages import (
    Release,
    StageControl,
    StageEntry,
    UpdateStageRequest,
)
from rayqueue.common.util.error_text import summary
from rayqueue.errors import (
    AuthenticationError,
    ConfigError,
    RayQueueError,
)
from rayqueue.pipelines.stages.control.activity import BacklogRate
from rayqueue.pipelines.stages.control.cluster_client import StageClient
from rayqueue.pipelines.stages.spec import StageSpec

log = logging.getLogger("rayqueue.stage")

CLUSTER_TIMEOUT_S = 5.0


class ClusterView:
    """Sends the supervisor's requests to the cluster, and keeps the last responses.

    Attributes:
        entry: The stage's entry. It is None before the first response, and if the group has no stage.
        control: The state of the stage that outlasts its deployments.
        is_draining: Whether a replay waits for the workers to end.
        has_standby: Whether the supervisor of the previous deployment is alive.
        problem: Why the cluster has not responded since the supervisor started, or "".
        stage: The description of the stage, or None if there is none or the cluster did not respond.
        partitions: The number of partitions in the source, or 0 if it is unknown.
        is_refused: Whether the `problem` is a login or a setting that no retry can repair.
        unread_columns: The columns that the source has gained, unless the user has selected the columns.
        backlog_rate: The speed that the descriptions show.
        described_s: The monotonic time of the last request for the description. The supervisor sends one at its start.
    """

    def __init__(self, spec: StageSpec) -> None:
        self.entry: StageEntry | None = None
        self.control = StageControl()
        self.is_draining = False
        self.has_standby = False
        self.problem = ""
        self.is_refused = False
        self.stage: StageStatus | None = None
        self.partitions = 0
        self.unread_columns: list[str] = []
        self.backlog_rate = BacklogRate()
        self.described_s = time.monotonic()
        self._spec = spec
        self._has_responded = False
        self._client: StageClient | None = None
        self._connecting = asyncio.Lock()

    @property
    def own_entry(self) -> StageEntry | None:
        """The entry, unless it belongs to another deployment."""
        if self.entry is None or self.entry.deployment.deployment_id != self._spec.deployment_id:
            return None
        return self.entry

    @property
    def release(self) -> Release:
        return self.control.release

    @property
    def has_active_workers(self) -> bool:
        """Whether the last description shows workers of any deployment that can still commit."""
        return self.stage is not None and self.stage.workers > 0 and self.stage.state not in INACTIVE_STATES

    async def update(self, **changes: Any) -> None:
        """Sends an `UpdateStageRequest` with some fields, and keeps the entry. Raises the request's error."""
        request = UpdateStageRequest(self._spec.group_id, deployment_id=self._spec.deployment_id, **changes)
        try:
            client = await self._connect()
            response = await asyncio.to_thread(client.update, request, CLUSTER_TIMEOUT_S)
        except RayQueueError as error:
            # The workers report a later outage themselves. These two cases keep the workers from starting.
            if not self._has_responded or request.deployment is not None:
                self.problem = f"It cannot register with the cluster: {summary(error)}."
                self.is_refused = isinstance(error, AuthenticationError | ConfigError) and not self._has_responded
            raise
        self.entry = response.entry
        self.control = response.control
        self.is_draining = response.is_draining
        self.has_standby = response.has_standby
        self._has_responded = True
        self.is_refused = False
        self.problem = ""

    async def try_update(self, **changes: Any) -> bool:
        """Calls `update`, and returns whether the cluster has responded."""
        try:
            await self.update(**changes)
        except RayQueueError as error:
            log.debug("Failed to update the stage %r: %s", self._spec.label, error)
            return False
        return True

    async def describe(self) -> StageStatus | None:
        """Updates `stage`, `partitions` and `unread_columns`, and returns the first."""
        self.described_s = time.monotonic()
        try:
            client = await self._connect()
            self.stage = await asyncio.to_thread(client.find, self._spec.group_id, CLUSTER_TIMEOUT_S)
        except RayQueueError as error:
            log.debug("Failed to describe the stage %r: %s", self._spec.label, error)
            self.stage = None
        else:
            self.partitions = client.partition_count(self._spec.source)
            self.unread_columns = client.unread_columns(self._spec)
        if self.stage is not None:
            self.backlog_rate.observe(time.monotonic(), self.stage)
        return self.stage

    async def check_room(self) -> None:
        """Updates the `wait_reason` of a stage that has input, but no worker that would ask for room."""
        has_input = self.stage is not None and (self.stage.lag != 0 or self.stage.is_resending)
        if not has_input or not self._spec.targets:
            return
        try:
            await asyncio.to_thread((await self._connect()).check_room, self._spec, CLUSTER_TIMEOUT_S)
        except RayQueueError as error:  # The wait expires, and the worker that then starts reports the error.
            log.debug("Failed to check the room of the stage %r: %s", self._spec.label, error)
        await self.describe()

    async def _connect(self) -> StageClient:
        async with self._connecting:
            if self._client is None:
                self._client = await asyncio.to_thread(StageClient, self._spec.connection)
        return self._client
