"""A stage without workers, as the cluster and release 0.4 see it."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from unittest.mock import Mock

import pytest

from rayqueue.errors import ConfigError
from rayqueue.protocol.stages import StageActivity, StageReport, UpdateStageRequest
from rayqueue.protocol.versions import in_version
from rayqueue.server.backlog.holds import HoldManager
from rayqueue.stage.api import check_arguments
from rayqueue.stage.control.cluster_client import StageClient, deployment_of
from rayqueue.stage.messages import fields_of_spec, spec_from_fields
from rayqueue.stage.spec import StageSpec
from tests.stage.unit.support import new_spec, with_entry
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


def test_release_0_4_receives_nothing_that_it_rejects() -> None:
    assert in_version(deployment_of(SPEC), 3) == in_version(deployment_of(replace(SPEC, min_workers=1)), 3)
    assert "downscale_delay" not in fields_of_spec(SPEC)
    assert spec_from_fields(fields_of_spec(replace(SPEC, downscale_delay=5))).downscale_delay == 5


def test_minimum_of_zero_is_not_stored_before_the_upgrade_is_finalized() -> None:
    manager = Mock(_metadata=lambda: Mock(feature_level=3))
    for request in (UpdateStageRequest("g", deployment_of(SPEC)), UpdateStageRequest("g", concurrency=(0, 1))):
        with pytest.raises(ConfigError):
            HoldManager.update_stage(manager, request)
