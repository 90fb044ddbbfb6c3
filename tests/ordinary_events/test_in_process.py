"""The features that need no Ray."""

from __future__ import annotations

import pytest

from tests.ordinary_events.features import ConsumerGroup, TieredTopic, TransactionalLoop
from tests.ordinary_events.queue_features import ServeAdapter, WorkQueue
from tests.ordinary_events.table import pairs, run_pair


@pytest.mark.timeout(180)
@pytest.mark.parametrize(
    ("feature", "event"), pairs(ConsumerGroup, TransactionalLoop, TieredTopic, WorkQueue, ServeAdapter)
)
def test_feature_is_correct_through_event(feature, event, tmp_path):
    run_pair(feature, event, tmp_path)
