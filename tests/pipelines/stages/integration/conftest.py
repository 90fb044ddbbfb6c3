"""The cluster that the tests of a stage's worker share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from rayqueue.testing import InProcessCluster
from tests.support.env import Env


@pytest.fixture(scope="package")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Env]:
    with InProcessCluster(tmp_path_factory.mktemp("cluster")) as cluster, closing(Env(cluster)) as env:
        yield env
