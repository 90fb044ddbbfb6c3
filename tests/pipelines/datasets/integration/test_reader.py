"""The range reader behind `read_topic` and `train_iterator`."""

from __future__ import annotations

from typing import Any

import pytest

import rayqueue
from rayqueue import TopicPartition
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.errors import OffsetOutOfRange, UnknownTopicOrPartition
from rayqueue.pipelines.datasets.topic_range import OnMissing, Slice
from tests.pipelines.datasets.integration.support import read, read_tables, resolved
from tests.support.env import TIMEOUT, Env


@pytest.mark.slow
def test_deleted_records_raise_or_are_skipped(env: Env) -> None:
    topic = env.topic()
    env.fill(topic, 20)
    offsets = resolved(env, topic)
    env.admin.delete_records({TopicPartition(topic, 0): 5})
    with pytest.raises(OffsetOutOfRange):
        resolved(env, topic, 0)
    assert list(resolved(env, topic, 0, on_missing="earliest")) == [(0, 5, 20)]
    with pytest.raises(OffsetOutOfRange):
        read(env, offsets)
    assert read(env, offsets, on_missing="earliest")["offset"].to_pylist() == list(range(5, 20))


def test_recreated_topic_is_rejected(env: Env) -> None:
    topic = env.topic()
    env.fill(topic, 5)
    offsets = resolved(env, topic)
    env.admin.delete_topic(topic)
    env.admin.create_topic(topic)
    with pytest.raises(UnknownTopicOrPartition):
        read(env, offsets)


@pytest.mark.slow
@pytest.mark.parametrize("on_missing", ["error", "earliest"])
@pytest.mark.parametrize("mapped", [True, False], ids=["mapped", "streamed"])
def test_topic_recreated_during_a_read(env: Env, mapped: bool, on_missing: OnMissing) -> None:
    topic = env.topic()
    env.fill(topic, 10_000, size=1000)
    offsets = resolved(env, topic)
    # A reader that has prefetched the whole range can return all of it before it notices the deletion.
    tables = read_tables(env, offsets, on_missing, max_records=10, mapped_reads=mapped, fetch_max_bytes=1 << 20)
    next(tables)
    env.admin.delete_topic(topic)
    env.admin.create_topic(topic)
    with rayqueue.Producer(bootstrap_servers=env.servers) as producer:
        producer.produce(topic, b"-1")
    with pytest.raises(UnknownTopicOrPartition):
        for table in tables:
            assert b"-1" not in table["value"].to_pylist()


@pytest.mark.slow
def test_metadata_is_not_fetched_for_each_partition(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    topic = env.topic(partitions=20)
    for partition in range(20):
        env.fill(topic, 2, partition)
    offsets, calls = resolved(env, topic), []
    refresh = ClusterMetadata.refresh

    def counted(*arguments: Any, **options: Any) -> Any:
        calls.append(arguments)
        return refresh(*arguments, **options)

    monkeypatch.setattr(ClusterMetadata, "refresh", counted)
    assert read(env, offsets)["partition"].to_pylist() == [number for number in range(20) for _ in range(2)]
    assert len(calls) < 5


@pytest.mark.slow
@pytest.mark.parametrize("on_missing", ["error", "earliest"])
def test_topic_recreated_between_partitions(env: Env, on_missing: OnMissing) -> None:
    topic = env.topic(partitions=2)
    for partition in range(2):
        env.fill(topic, 5, partition)
    tables = read_tables(env, resolved(env, topic), on_missing)
    assert next(tables).num_rows == 5
    env.admin.delete_topic(topic)
    env.admin.create_topic(topic, partitions=2)
    with pytest.raises(UnknownTopicOrPartition):
        list(tables)


@pytest.mark.slow
@pytest.mark.parametrize("on_missing", ["error", "earliest"])
def test_range_beyond_the_log_end_raises(env: Env, monkeypatch: pytest.MonkeyPatch, on_missing: OnMissing) -> None:
    watermarks = rayqueue.Consumer.get_watermark_offsets
    monkeypatch.setattr("rayqueue.pipelines.datasets.reader._IDLE_TIMEOUT_S", 0.0)
    monkeypatch.setattr(rayqueue.Consumer, "get_watermark_offsets", lambda one, of, _: watermarks(one, of, TIMEOUT))
    topic = env.topic()
    env.fill(topic, 20)
    for start in (10, 20, 25):
        beyond_the_end, found = resolved(env, topic).part([Slice(0, start, 30)]), []
        with pytest.raises(OffsetOutOfRange):
            for table in read_tables(env, beyond_the_end, on_missing):
                found += table["offset"].to_pylist()
        assert found == list(range(start, 20))
