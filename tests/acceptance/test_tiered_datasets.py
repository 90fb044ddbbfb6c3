"""Ray Data with a topic whose records have left the brokers' disks."""

from __future__ import annotations

from collections.abc import Iterator

import pyarrow as pa
import pytest
import ray.data

import rayqueue
from rayqueue.testing import InProcessCluster
from tests.acceptance.support import Env
from tests.acceptance.tiering_support import SETTINGS, TIERED, wait_until_only_remote
from tests.acceptance.transaction_support import write_mixed_transactions

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240), pytest.mark.usefixtures("ray_connection")]


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    config = SETTINGS | {"remote.storage.uri": tmp_path_factory.mktemp("store")}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config) as cluster:
        yield cluster


def test_dataset_has_the_history_and_the_tail(env: Env):
    topic = env.topic(2, schema=pa.schema({"id": pa.int64()}), config=TIERED)
    rayqueue.write_topic(ray.data.range(1000), topic, bootstrap_servers=env.servers)
    wait_until_only_remote(env, topic)
    env.admin.alter_topic_config(topic, {"local.retention.bytes": -1})
    env.write_table(topic, pa.table({"id": range(1000, 1100)}))

    dataset = rayqueue.read_topic(topic, bootstrap_servers=env.servers)
    assert dataset.count() == 1100
    assert sorted(row["id"] for row in dataset.take_all()) == list(range(1100))


def test_dataset_leaves_out_markers_and_aborted_records(env: Env):
    topic = env.topic(config=TIERED)
    write_mixed_transactions(env, topic)
    wait_until_only_remote(env, topic)
    dataset = rayqueue.read_topic(topic, bootstrap_servers=env.servers)
    assert dataset.count() == 3
    assert sorted(row["value"] for row in dataset.take_all()) == [b"a", b"b", b"c"]
