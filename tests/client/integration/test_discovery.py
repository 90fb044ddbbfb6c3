"""The reuse of an earlier lookup, and the failures of the subprocess that asks Ray."""

from __future__ import annotations

import pytest

from rayqueue import AdminClient, errors
from rayqueue.client.network import discovery
from rayqueue.common.config.broker import BrokerConfig
from tests.support.fixtures import env, shared_cluster

__all__ = ["env", "shared_cluster"]


@pytest.fixture(autouse=True)
def process_without_ray(monkeypatch):
    monkeypatch.setattr(discovery, "_locations", {})
    monkeypatch.setattr(discovery, "is_ray_initialized", lambda: False)


def test_earlier_lookup_is_reused_only_while_its_cluster_responds(env, monkeypatch):
    cluster_id = env.admin.describe_cluster().cluster_id
    config = BrokerConfig.parse({})
    lookups = []

    def locate(name):
        lookups.append(name)
        return cluster_id, env.servers, env.cluster.token, None, config

    def asks_ray():
        lookups.clear()
        with AdminClient(cluster="found") as admin:
            assert admin.describe_cluster().cluster_id == cluster_id
        return bool(lookups)

    monkeypatch.setattr(discovery, "_locate", locate)
    monkeypatch.setattr("rayqueue.client.network.metadata.SLOW_RESPONSE_S", 30)
    assert asks_ray()
    assert not asks_ray()
    discovery.remember("found", "another cluster", env.servers, env.cluster.token, None, config)
    assert asks_ray()
    discovery.remember("found", cluster_id, "127.0.0.1:1", env.cluster.token, None, config)
    assert asks_ray()
    monkeypatch.setenv("RAY_ADDRESS", "elsewhere:6379")
    assert asks_ray()


def test_failure_of_the_subprocess_is_raised_with_its_output(monkeypatch):
    monkeypatch.setattr(discovery, "_LOOKUP_PROGRAM", "raise RuntimeError('Version mismatch')")
    with pytest.raises(errors.RayQueueError, match="Version mismatch") as raised:
        discovery.ask_in_subprocess("found")
    assert not raised.value.retriable
