"""The status of stages that share their resources."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from rayqueue.client.admin.group_findings import stage_problem
from rayqueue.common.health.stages import StageStatus
from rayqueue.common.protocol.backlog import RoomWait
from rayqueue.pipelines.stages.control import pool
from rayqueue.pipelines.stages.spec import StageSpec

WRITER = StageStatus("first", "first", "in", "between", "running", workers=1, concurrency=(0, 1), wait_reason="Full.")


@pytest.mark.parametrize(
    ("writer", "waiting_s", "fits_a_node", "is_problem"),
    [
        (WRITER, 60, True, False),
        (WRITER, pool.MAX_TURN_S, True, True),
        (WRITER, 60, False, True),
        (replace(WRITER, concurrency=(1, 1)), 60, True, True),
        (replace(WRITER, workers=0), 60, True, True),
    ],
)
def test_wait_for_resources_is_a_problem_unless_another_stage_has_its_turn(
    writer: StageStatus, waiting_s: float, fits_a_node: bool, is_problem: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool.resources, "fits_a_node", lambda _: fits_a_node)
    monkeypatch.setattr(pool.resources, "in_use", lambda _: ["GPU"])
    reason = pool._explain_wait(StageSpec(len, "between", (), "second"), waiting_s)
    reader = StageStatus("second", "second", "between", "", "waiting", reason=reason, concurrency=(0, 1))
    wait = RoomWait("between", "retention.records=1", group_id="second", name="second")
    group: Any = SimpleNamespace(offsets=[], stored_stage=SimpleNamespace(wait=wait, excess=None))
    problems = [stage_problem(stage, group, [writer, reader]) for stage in (writer, reader)]
    assert problems == (["blocked", "waiting"] if is_problem else ["", ""])
