"""The cluster for the tests of a source's worker."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from rayqueue.pipelines.stages.worker import threads
from tests.support.env import Env


@pytest.fixture
def env(start_cluster: Callable[..., Env], monkeypatch: pytest.MonkeyPatch) -> Env:
    """A cluster for one test. A shared one would get slower with each ledger and each source that a test leaves."""
    monkeypatch.setattr(threads, "MAX_WAIT_S", 0.03)  # An idle source notices a request or a stop after this time.
    return start_cluster(config={"offsets.topic.num.partitions": 1})
