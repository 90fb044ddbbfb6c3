"""A stage without workers, as the cluster sees it."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pytest

from rayqueue.common.protocol.stages import StageActivity, StageReport, UpdateStageRequest
from rayqueue.errors import ConfigError
from rayqueue.pipelines.stages.api import check_arguments
from rayqueue.pipelines.stages.control.cluster_client import StageClient
from rayqueue.pipelines.stages.spec import StageSpec
from tests.pipelines.stages.integration.support import new_spec, with_entry
from tests.support.env import Env

SPEC = StageSpec(len, "source", ("target",), "group", min_workers=0)


def test_only_a_stage_that_may_scale_to_zero_is_running_without_workers(env: Env) -> None:
    spec = with_entry(new_spec(env, len, count=0))
    with closing(StageClient(spec.connection)) as client:
        client.update(UpdateStageRequest(spec.group_id, report=StageReport("running"), activity=StageActivity(0, 0)))
    assert env.admin.describe_stage(spec.group_id).state == "starting"
    env.admin.scale_stage(spec.group_id, (0, 2))
    stage = env.admin.describe_stage(spec.group_id)
    assert (stage.state, stage.reason, stage.concurrency) == ("running", "", (0, 2))


def test_source_keeps_a_worker() -> None:
    check_arguments(SPEC)
    with pytest.raises(ConfigError):
        check_arguments(replace(SPEC, fn=None, open_source=len))
