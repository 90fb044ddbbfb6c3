"""A queue, through each ordinary event."""

from __future__ import annotations

import pytest

from tests.client.queue.ordinary_events import WorkQueue
from tests.ordinary_events.table import pairs, run_pair


@pytest.mark.timeout(180)
@pytest.mark.parametrize(("feature", "event"), pairs(WorkQueue))
def test_feature_is_correct_through_event(feature, event, tmp_path):
    run_pair(feature, event, tmp_path)
