"""The races between two processes that deploy one stage, which a test on Ray meets only by chance."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from rayqueue.common.health.stages import StageStatus
from rayqueue.pipelines.stages import deployment
from rayqueue.pipelines.stages.spec import StageSpec


def test_stage_that_appears_between_two_lookups_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deployment, "_running_group", lambda *_: "")
    rival = StageStatus("embed", "embed", "texts", "vectors", "starting")
    client = Mock(**{"find.return_value": None, "find_named.return_value": rival})
    spec, previous = deployment._find_previous(StageSpec(len, "texts", ("vectors",), group_id="", name="embed"), client)
    assert (spec.group_id, previous) == ("embed", rival)
