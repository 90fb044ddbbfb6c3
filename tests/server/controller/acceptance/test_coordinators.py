"""Three coordinators tolerate the loss of one. Records flow even without a majority."""

from __future__ import annotations

import shutil

import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.env import TIMEOUT, Env, continuous_traffic


@pytest.fixture
def env(start_cluster) -> Env:
    return start_cluster(brokers=3, coordinators=3)


def stop_active_coordinator(cluster: InProcessCluster) -> int:
    """Stops the active coordinator, waits for its successor, and returns the id of the stopped one."""
    (stopped,) = wait_until(lambda: {cluster.active_coordinator_id} - {None})
    cluster.stop_coordinator(stopped)
    wait_until(lambda: cluster.active_coordinator_id not in (None, stopped), TIMEOUT, "a new active coordinator")
    return stopped


@pytest.mark.slow
def test_coordinator_failovers_keep_all_topics_and_do_not_disturb_clients(env: Env):
    topics = [env.topic()]
    epochs = [env.admin.describe_cluster().coordinator_epoch]
    with continuous_traffic(env, topics[0]):
        for _ in range(3):
            stopped = stop_active_coordinator(env.cluster)
            topics.append(env.topic())
            epochs.append(env.admin.describe_cluster().coordinator_epoch)
            env.cluster.start_coordinator(stopped)
    assert env.admin.list_topics() == sorted(topics)
    assert epochs == sorted(set(epochs))
    env.wait_for_isr(topics[0])


@pytest.mark.slow
def test_producers_get_distinct_ids_across_coordinator_failovers(env: Env):
    """If two producers shared an id, the leader would drop the second one's first record as a duplicate."""
    topic = env.topic()
    for number in range(3):
        env.producer().produce(topic, b"%d" % number).result(TIMEOUT)
        env.cluster.start_coordinator(stop_active_coordinator(env.cluster))
    assert env.read_numbers(topic) == [0, 1, 2]


@pytest.mark.slow
def test_records_flow_without_a_majority_of_coordinators(env: Env):
    topic = env.topic()
    active = env.cluster.active_coordinator_id
    standbys = sorted({0, 1, 2} - {active})
    with continuous_traffic(env, topic):
        for standby in standbys:
            env.cluster.stop_coordinator(standby)
        wait_until(lambda: env.cluster.active_coordinator_id is None, TIMEOUT, "the last coordinator to step down")
    env.cluster.start_coordinator(standbys[0])
    created = env.topic()
    assert env.admin.list_topics() == sorted([topic, created])


@pytest.mark.slow
def test_coordinator_that_lost_its_disk_rejoins_and_the_metadata_survives(env: Env):
    before = env.topic()
    lost = stop_active_coordinator(env.cluster)
    shutil.rmtree(env.cluster.data_dir / f"coordinator-{lost}")
    env.cluster.start_coordinator(lost)
    after = env.topic()
    assert env.admin.list_topics() == sorted([before, after])


@pytest.mark.slow
def test_restarted_cluster_keeps_its_topics_and_still_tolerates_a_lost_coordinator(env: Env):
    before = env.topic()
    env.cluster.stop()
    env.cluster.start()
    stop_active_coordinator(env.cluster)
    after = env.topic()
    assert env.admin.list_topics() == sorted([before, after])


@pytest.mark.slow
def test_oversized_schema_is_rejected_and_later_changes_succeed(env: Env):
    with pytest.raises(errors.SchemaMismatch):
        env.topic(schema=pa.schema([pa.field("x" * (13 << 20), pa.int64())]))
    created = env.topic()
    assert env.admin.list_topics() == [created]
