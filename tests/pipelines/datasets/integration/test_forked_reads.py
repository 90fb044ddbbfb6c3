"""A forked child of a process that has read from a bucket."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pyarrow as pa
import pytest

import rayqueue
from rayqueue.common.format.tiered.store import CloudStore, open_cloud_store, open_store
from rayqueue.errors import RemoteStorageError
from rayqueue.pipelines.datasets import history
from tests.chaos.s3_server import S3Server
from tests.pipelines.datasets.acceptance.support import in_child
from tests.support.tiering_support import SETTINGS, TIERED, upload_separately


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    with closing(S3Server(seed=1)) as server:
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        yield server
    open_store.cache_clear()


@pytest.mark.parametrize("in_bucket", [True, False])
def test_child_reads_the_history_of_a_tiered_topic(s3: S3Server, start_cluster, tmp_path, in_bucket: bool):
    env = start_cluster(config=SETTINGS | {"remote.storage.uri": s3.uri if in_bucket else str(tmp_path / "store")})
    topic = env.topic(config=TIERED)
    upload_separately(env, topic, files=1, records=20)
    batches = rayqueue.train_iterator(topic, 8, bootstrap_servers=env.servers)

    def read() -> list[int]:
        return list(map(int, pa.concat_tables(batches)["value"].to_pylist()))

    assert read() == list(range(20))
    # A prefetch thread can hold this lock during a fork.
    with history._cache._lock:
        assert in_child(read) == list(range(20))


def test_request_of_a_child_raises_instead_of_hanging(s3: S3Server):
    inherited = CloudStore(s3.uri)
    inherited.create("key", b"value")

    def access() -> bool:
        for request in (lambda: inherited.read("key"), lambda: CloudStore(s3.uri), lambda: open_cloud_store(s3.uri, 1)):
            with pytest.raises(RemoteStorageError):
                request()
        return True

    assert in_child(access)
    assert bytes(inherited.read("key")) == b"value"
