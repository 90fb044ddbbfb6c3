"""Fixtures for the tests of Kafka's protocol."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

from rayqueue.testing import InProcessCluster
from tests.server.kafka.support import KafkaEnv


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    """One broker with two replica actors, which are the nodes 0 and 10000. Tests must not stop or damage it."""
    config = {"retention.ms": -1, "offsets.topic.num.partitions": 2, "group.consumer.heartbeat.interval.ms": 200}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), replicas=2, config=config) as cluster:
        yield cluster


@pytest.fixture
def env(shared_cluster: InProcessCluster) -> Iterator[KafkaEnv]:
    """Clients for the shared cluster. Each test creates its own topics with `env.topic()`."""
    with closing(KafkaEnv(shared_cluster)) as env:
        yield env


@pytest.fixture
def start_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., KafkaEnv]]:
    """A function that starts a cluster for this test only. It takes the keyword arguments of `InProcessCluster`."""
    with ExitStack() as stack:

        def start(**options: Any) -> KafkaEnv:
            cluster = stack.enter_context(InProcessCluster(tmp_path_factory.mktemp("cluster"), **options))
            return stack.enter_context(closing(KafkaEnv(cluster)))

        yield start
