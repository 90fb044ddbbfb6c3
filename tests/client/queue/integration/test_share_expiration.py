"""The expiration of share groups in a cluster. `test_share_membership` covers the coordinator's decisions."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pytest

from rayqueue import Queue, ShareConsumer
from rayqueue.actors import group_coordinator
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.env import TIMEOUT, Env
from tests.support.queue_support import share_group

pytestmark = pytest.mark.slow


@pytest.fixture
def env(tmp_path, monkeypatch):
    coordinator_config = group_coordinator.coordinator_config

    def short_retention(*arguments):
        return replace(coordinator_config(*arguments), offsets_retention_ms=50, retention_check_interval_ms=20)

    monkeypatch.setattr(group_coordinator, "coordinator_config", short_retention)
    with InProcessCluster(tmp_path) as cluster, closing(Env(cluster)) as env:
        yield env


def test_abandoned_share_group_loses_its_progress_but_a_queue_does_not(env):
    topic, group = env.topic(), share_group(env)
    env.fill(topic, 1)
    queue = Queue(name="jobs", format="bytes", bootstrap_servers=env.servers)
    queue.put_nowait_batch([b"first", b"second"])
    for name, group_id in (("jobs", "jobs"), (topic, group)):
        with ShareConsumer(name, group_id=group_id, bootstrap_servers=env.servers) as consumer:
            consumer.acknowledge(consumer.poll(TIMEOUT))
    wait_until(lambda: [summary.group for summary in env.admin.list_groups()] == ["jobs"])
    assert queue.get(timeout=TIMEOUT) == b"second"
    with ShareConsumer(topic, group_id=group, bootstrap_servers=env.servers) as consumer:
        assert consumer.poll(TIMEOUT).offset == 0  # The group has kept its setting to start at the beginning.


def test_share_group_lasts_as_long_as_its_topic_by_default(start_cluster, monkeypatch):
    monkeypatch.setattr(group_coordinator, "RETENTION_CHECK_INTERVAL_MS", 20)
    env = start_cluster(config={"offsets.topic.num.partitions": 1})
    topics = {"kept": env.topic(), "witness": env.topic()}
    for group, topic in topics.items():
        env.fill(topic, 2)
        with ShareConsumer(topic, group_id=group, bootstrap_servers=env.servers) as consumer:
            consumer.acknowledge(consumer.poll(TIMEOUT))
    env.admin.delete_topic(topics["witness"])
    wait_until(lambda: [summary.group for summary in env.admin.list_groups()] == ["kept"])
    with ShareConsumer(topics["kept"], group_id="kept", bootstrap_servers=env.servers) as consumer:
        assert consumer.poll(TIMEOUT).offset == 1
