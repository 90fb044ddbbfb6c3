"""Ray Data with a topic whose records have left the brokers' disks."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest
import ray.data

import rayqueue
from rayqueue import errors
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.env import TIMEOUT, Env
from tests.support.tiering_support import SETTINGS, TIERED, upload_separately, wait_until_only_remote
from tests.support.transaction_support import write_mixed_transactions

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240), pytest.mark.usefixtures("ray_connection")]


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    config = SETTINGS | {"remote.storage.uri": tmp_path_factory.mktemp("store")}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config) as cluster:
        yield cluster


@pytest.fixture
def remote_fetches(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The offsets at which the brokers have served a fetch from the store."""
    offsets: list[int] = []
    remote_log = sys.modules["rayqueue.server.replication.remote_log"].RemoteLog
    row_group = remote_log.row_group

    def record(self, offset, *arguments):
        offsets.append(offset)
        return row_group(self, offset, *arguments)

    monkeypatch.setattr(remote_log, "row_group", record)
    return offsets


def data_files(env: Env, topic: str) -> list[Path]:
    return sorted(Path(env.admin.describe_topic(topic).remote_uri).glob("data/*/*.parquet"))


def test_dataset_has_the_history_and_the_tail(env: Env, remote_fetches):
    topic = env.topic(2, schema=pa.schema({"id": pa.int64()}), config=TIERED)
    rayqueue.write_topic(ray.data.range(1000), topic, bootstrap_servers=env.servers)
    wait_until_only_remote(env, topic)
    env.admin.alter_topic_config(topic, {"local.retention.bytes": -1})
    env.write_table(topic, pa.table({"id": range(1000, 1100)}))

    dataset = rayqueue.read_topic(topic, bootstrap_servers=env.servers)
    assert dataset.count() == 1100
    assert sorted(row["id"] for row in dataset.take_all()) == list(range(1100))
    assert not remote_fetches


def test_dataset_leaves_out_markers_and_aborted_records(env: Env):
    topic = env.topic(config=TIERED)
    write_mixed_transactions(env, topic)
    wait_until_only_remote(env, topic)
    dataset = rayqueue.read_topic(topic, bootstrap_servers=env.servers)
    assert dataset.count() == 3
    assert sorted(row["value"] for row in dataset.take_all()) == [b"a", b"b", b"c"]


def test_dataset_survives_a_merge(env: Env, remote_fetches):
    topic = env.topic(config=TIERED)
    upload_separately(env, topic, files=7, records=5)
    dataset, files = rayqueue.read_topic(topic, bootstrap_servers=env.servers), data_files(env, topic)
    env.fill(topic, 5, start=35)
    wait_until(lambda: not any(map(Path.exists, files)), TIMEOUT)
    assert sorted(int(row["value"]) for row in dataset.take_all()) == list(range(35))
    assert not remote_fetches


@pytest.mark.skipif(sys.platform != "linux", reason="The test needs /proc.")
def test_worker_without_access_uses_the_brokers(start_cluster, tmp_path: Path, remote_fetches, request):
    descriptor = os.open(tmp_path, os.O_RDONLY)
    request.addfinalizer(lambda: os.close(descriptor))
    # Only this process, which runs the brokers, finds the store at this path.
    env = start_cluster(config=SETTINGS | {"remote.storage.uri": f"/proc/self/fd/{descriptor}/store"})
    topic = env.topic(config=TIERED)
    upload_separately(env, topic, files=2, records=5)
    rows = rayqueue.read_topic(topic, bootstrap_servers=env.servers).take_all()
    assert sorted(int(row["value"]) for row in rows) == list(range(10))
    assert remote_fetches


def test_missing_file_is_an_error_that_names_it(env: Env):
    topic = env.topic(config=TIERED)
    upload_separately(env, topic, files=2, records=5)
    dataset, path = rayqueue.read_topic(topic, bootstrap_servers=env.servers), data_files(env, topic)[1]
    path.unlink()
    with pytest.raises(errors.CorruptRemoteObject) as caught:
        dataset.materialize()
    assert path.name in str(caught.value)


@pytest.mark.parametrize("shuffle", [False, True])
def test_training_iterator_reads_the_store(env: Env, remote_fetches, shuffle):
    topic = env.topic(config=TIERED)
    upload_separately(env, topic, files=2, records=20)
    with rayqueue.train_iterator(topic, 8, shuffle=shuffle, bootstrap_servers=env.servers) as batches:
        assert sorted(map(int, pa.concat_tables(batches)["value"].to_pylist())) == list(range(40))
    assert not remote_fetches
