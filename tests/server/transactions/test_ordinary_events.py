"""A transactional loop, through each ordinary event."""

from __future__ import annotations

import pytest

from tests.ordinary_events.features import TransactionalLoop
from tests.ordinary_events.table import pairs, run_pair


@pytest.mark.timeout(180)
@pytest.mark.parametrize(("feature", "event"), pairs(TransactionalLoop))
def test_feature_is_correct_through_event(feature, event, tmp_path):
    run_pair(feature, event, tmp_path)
