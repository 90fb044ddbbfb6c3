"""What a shuffled epoch of `train_iterator` downloads, and that its ranks agree on the plan."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import rayqueue
from rayqueue import TopicPartition
from rayqueue.client.consumer.fetch_sessions import FetchSessions
from rayqueue.client.consumer.fetcher import Fetcher
from rayqueue.pipelines.datasets import train_source
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.env import TIMEOUT, Env, logged_warnings


class Downloads:
    """Counts the bytes of batches that this process receives, and keeps its subscriptions."""

    def __init__(self) -> None:
        self.size = 0
        self.subscriptions: list[Any] = []


@pytest.fixture
def downloads(monkeypatch: pytest.MonkeyPatch) -> Downloads:
    downloads = Downloads()
    on_part, subscribe = Fetcher._on_part, FetchSessions.subscribe

    def count(self: Any, subscription: Any, part: Any, data: Any) -> None:
        downloads.size += len(data)
        on_part(self, subscription, part, data)

    def keep(self: Any, state: Any, replica: Any, request: Any) -> Any:
        subscribe(self, state, replica, request)
        if self.replica_of(state) is not None:  # Otherwise the session is still connecting.
            downloads.subscriptions.append(request)

    monkeypatch.setattr(Fetcher, "_on_part", count)
    monkeypatch.setattr(FetchSessions, "subscribe", keep)
    return downloads


def write(env: Env, tables: int, rows: int, **options: Any) -> str:
    topic = env.topic(schema={"id": int}, **options)
    for start in range(0, tables * rows, rows):
        env.write_table(topic, pa.table({"id": range(start, start + rows)}))
    return topic


def epoch(env: Env, source: Any, batch_size: int = 4096, **options: Any) -> Any:
    return rayqueue.train_iterator(source, batch_size, mapped_reads=False, bootstrap_servers=env.servers, **options)


def ids(batches: Any) -> list[int]:
    return [number for batch in batches for number in batch["id"].to_pylist()]


@pytest.mark.parametrize(
    ("tables", "rows", "cached_pages"),
    [(1, 2000, 128), (20, 5000, 128), pytest.param(400, 2500, 24, marks=pytest.mark.slow)],
    ids=["one stored batch", "range in the cache", "range beyond the cache"],
)
def test_shuffled_epoch_downloads_little_more_than_its_range(
    env: Env, downloads: Downloads, monkeypatch: pytest.MonkeyPatch, tables: int, rows: int, cached_pages: int
) -> None:
    monkeypatch.setattr(train_source, "_CACHE_PAGES", cached_pages)
    topic = write(env, tables, rows)
    in_order = ids(epoch(env, topic))
    size, downloads.size = downloads.size, 0
    assert len(downloads.subscriptions) == 1
    assert sorted(ids(epoch(env, topic, shuffle=True))) == in_order
    assert 0 < size <= downloads.size < 1.6 * size
    assert all(request.end > 0 for request in downloads.subscriptions)


def test_each_shard_keeps_its_page_in_a_full_cache(
    env: Env, downloads: Downloads, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(train_source, "_CACHE_BYTES", 0)
    topic = write(env, 64, 100)
    in_order = ids(epoch(env, topic))
    size, downloads.size = downloads.size, 0
    assert sorted(ids(epoch(env, topic, 64, shuffle=True))) == in_order
    assert downloads.size < 1.6 * size


def test_pages_of_large_records_are_smaller_than_a_region(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    topic = write(env, 20, 100)
    expected = ids(epoch(env, topic, 64, shuffle=True))
    read = train_source.RangeReader.read
    page_sizes = []

    def read_small_tables(reader: Any, offsets: Any, columns: Any) -> Any:
        page_sizes.append(offsets.offsets)
        return read(reader, offsets, columns, max_records=20)

    monkeypatch.setattr(train_source, "_PAGE_BYTES", 2000)
    monkeypatch.setattr(train_source.RangeReader, "read", read_small_tables)
    assert ids(epoch(env, topic, 64, shuffle=True, columns=["id"])) == expected
    assert max(page_sizes[1:]) <= 100 < page_sizes[0]  # A record takes 20 bytes with its partition and offset.


def test_resume_does_not_read_records_that_were_consumed_and_deleted(env: Env) -> None:
    topic = write(env, 1, 100)
    whole = rayqueue.topic_range(topic, bootstrap_servers=env.servers)
    batches = epoch(env, whole, 10)
    list(islice(batches, 3))
    env.admin.delete_records({TopicPartition(topic, 0): 30})
    resumed = epoch(env, whole, 10, shuffle=True)
    resumed.load_state_dict(batches.state_dict())
    assert sorted(ids(resumed)) == list(range(30, 100))


@pytest.fixture
def replicated(tmp_path: Path) -> Iterator[Env]:
    with InProcessCluster(tmp_path, brokers=3) as cluster, closing(Env(cluster)) as env:
        yield env


@pytest.mark.slow
def test_ranks_agree_across_a_failover(replicated: Env) -> None:
    env = replicated
    topic = write(env, 60, 100, replication_factor=3)
    whole = rayqueue.topic_range(topic, bootstrap_servers=env.servers)
    first = epoch(env, whole, 100, shuffle=True, rank=0, world_size=2)
    env.move_leader(topic, env.followers(topic)[0])
    env.write_table(topic, pa.table({"id": range(50_000)}))
    second = epoch(env, whole, 100, shuffle=True, rank=1, world_size=2)
    assert first.state_dict() == second.state_dict()
    assert sorted(ids(first) + ids(second)) == list(range(6000))


@pytest.mark.slow
def test_loop_that_starts_during_an_outage_waits(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with InProcessCluster(tmp_path) as cluster, closing(Env(cluster)) as env, ThreadPoolExecutor() as pool:
        batches = epoch(env, write(env, 1, 100), shuffle=True, request_timeout_ms=500)
        cluster.stop_broker(0)
        loop = pool.submit(ids, batches)
        wait_until(lambda: loop.done() or logged_warnings(caplog), TIMEOUT)
        cluster.start_broker(0)
        assert sorted(loop.result(TIMEOUT)) == list(range(100))
