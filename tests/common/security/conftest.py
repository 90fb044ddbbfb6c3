"""A cluster that requires a token, and users for its tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from rayqueue.testing import InProcessCluster
from tests.common.security.support import TOKEN, SecureEnv

CONFIG = {"token": TOKEN, "num.replica.actors": 1, "group.initial.rebalance.delay.ms": 0}


@pytest.fixture(scope="package")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=CONFIG) as running:
        yield running


@pytest.fixture
def env(cluster: InProcessCluster) -> Iterator[SecureEnv]:
    with closing(SecureEnv(cluster)) as opened:
        yield opened
