"""The features that run on the Ray instance that the tests share. Their cluster still runs in this process."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.ordinary_events import dependency
from tests.ordinary_events.features import Stream
from tests.ordinary_events.stage_features import AsyncStage, Stage
from tests.ordinary_events.table import pairs, run_pair


@pytest.fixture(scope="module", autouse=True)
def dependency_in_workers(ray_connection: None) -> Iterator[None]:
    """Sends the code of the dependency to Ray's workers, which cannot import the tests."""
    from ray import cloudpickle

    cloudpickle.register_pickle_by_value(dependency)
    yield
    cloudpickle.unregister_pickle_by_value(dependency)


@pytest.mark.timeout(180)
@pytest.mark.parametrize(("feature", "event"), pairs(Stream, Stage, AsyncStage))
def test_feature_is_correct_through_event(feature, event, tmp_path):
    run_pair(feature, event, tmp_path)
