"""The number of replica actors that a broker gets by default."""

from __future__ import annotations

import pytest

from rayqueue.actors.deployment import nodes
from rayqueue.common.config.broker import BrokerConfig


def pool_size(cpus: int, brokers: int = 1, *, is_private: bool = True, previous: int = 0, **settings: int) -> int:
    node = nodes.NodeReport("node", "127.0.0.1", cpus=cpus, usable_cpus=cpus)
    return nodes.pool_size(BrokerConfig.parse(settings), node, is_private, brokers, previous)


@pytest.mark.parametrize("brokers", [1, 3])
def test_private_cluster_starts_as_many_actors_with_16_cpus_as_with_two(brokers: int) -> None:
    assert pool_size(16, brokers) == pool_size(2, brokers) <= 2
    assert pool_size(16, brokers, is_private=False) > 2


def test_existing_broker_keeps_its_replica_actors() -> None:
    assert pool_size(10, previous=10) == 10


def test_setting_overrides_the_small_default() -> None:
    assert pool_size(16, num_replica_actors=6) == 6
