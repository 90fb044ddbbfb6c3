"""The sources on Ray, through each ordinary event. The cluster runs in this process."""

from __future__ import annotations

import pytest

from tests.ordinary_events.table import SOURCES, pairs, run_pair

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ray_connection", "dependency_in_workers")]


@pytest.mark.timeout(180)
@pytest.mark.parametrize(("feature", "event"), pairs(*SOURCES))
def test_feature_is_correct_through_event(feature, event, tmp_path):
    run_pair(feature, event, tmp_path)
