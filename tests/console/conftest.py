"""A cluster with a token and a console, for the tests of users."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator
from contextlib import closing

import pytest

from rayqueue.testing import InProcessCluster
from tests.security.support import TOKEN, SecureEnv

# `make test` does not install Playwright, and these tests are slow ones. `make test-slow` installs it.
collect_ignore = [] if importlib.util.find_spec("playwright") else ["test_browser.py"]

CONFIG = {
    "token": TOKEN,
    "num.replica.actors": 1,
    "offsets.topic.num.partitions": 1,
    "group.initial.rebalance.delay.ms": 0,
}


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecureEnv]:
    with (
        InProcessCluster(tmp_path_factory.mktemp("cluster"), config=CONFIG, console=True) as cluster,
        closing(SecureEnv(cluster)) as env,
    ):
        yield env
