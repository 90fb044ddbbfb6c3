"""The range reader behind `read_topic`, `train_iterator` and `to_parquet`."""

from __future__ import annotations

from typing import Any

import pyarrow as pa
import pytest

import rayqueue
from rayqueue import TopicPartition
from rayqueue.client.metadata import ClusterMetadata
from rayqueue.data.connection import connected
from rayqueue.data.measuring import measure
from rayqueue.data.reading import OnMissing, read_range
from rayqueue.data.splitting import split
from rayqueue.data.topic_range import Slice, TopicRange
from rayqueue.errors import OffsetOutOfRange, UnknownTopicOrPartition
from rayqueue.protocol.schemas import DEFAULT_SCHEMA
from tests.acceptance.support import TIMEOUT, Env


def read(env: Env, wanted: TopicRange, **options: Any) -> pa.Table:
    return pa.concat_tables(read_range(wanted, {"bootstrap_servers": env.servers}, **options))


def resolved(env: Env, topic: str, *positions: Any, **options: Any) -> TopicRange:
    return rayqueue.topic_range(topic, *positions, bootstrap_servers=env.servers, **options)


def test_split_covers_a_range_with_gaps(env: Env) -> None:
    topic = env.topic(partitions=2)
    for partition in range(2):
        for start in range(0, 100, 10):
            env.fill(topic, 10, partition, start)
    wanted = TopicRange(topic, {0: [(0, 10), (25, 50), (60, 61)], 1: [(3, 40), (90, 100)]})
    with connected({"bootstrap_servers": env.servers}) as (client, _):
        contents = measure(client, wanted, DEFAULT_SCHEMA, "error")
    assert [int(one.records[-1]) for one in contents.measured] == [10, 25, 1, 37, 10]
    parts = split(wanted, contents.measured, 4)
    assert len(parts) > 1 and sum(part.records for part in parts) == wanted.offsets
    assert wanted.part([one for part in parts for one in part.wanted]) == wanted


def test_deleted_records_raise_or_are_skipped(env: Env) -> None:
    topic = env.topic()
    env.fill(topic, 20)
    wanted = resolved(env, topic)
    env.admin.delete_records({TopicPartition(topic, 0): 5})
    with pytest.raises(OffsetOutOfRange):
        resolved(env, topic, 0)
    assert list(resolved(env, topic, 0, on_missing="earliest")) == [(0, 5, 20)]
    with pytest.raises(OffsetOutOfRange):
        read(env, wanted)
    assert read(env, wanted, on_missing="earliest")["offset"].to_pylist() == list(range(5, 20))


def test_recreated_topic_is_rejected(env: Env) -> None:
    topic = env.topic()
    env.fill(topic, 5)
    wanted = resolved(env, topic)
    env.admin.delete_topic(topic)
    env.admin.create_topic(topic)
    with pytest.raises(UnknownTopicOrPartition):
        read(env, wanted)


@pytest.mark.parametrize("on_missing", ["error", "earliest"])
@pytest.mark.parametrize("mapped", [True, False], ids=["mapped", "streamed"])
def test_topic_recreated_during_a_read(env: Env, mapped: bool, on_missing: OnMissing) -> None:
    topic = env.topic()
    env.fill(topic, 10_000, size=1000)
    wanted = resolved(env, topic)
    connection = {"bootstrap_servers": env.servers, "mapped_reads": mapped}
    tables = read_range(wanted, connection, max_records=10, on_missing=on_missing)
    next(tables)
    env.admin.delete_topic(topic)
    env.admin.create_topic(topic)
    with rayqueue.Producer(bootstrap_servers=env.servers) as producer:
        producer.produce(topic, b"-1")
    with pytest.raises(UnknownTopicOrPartition):
        for table in tables:
            assert b"-1" not in table["value"].to_pylist()


def test_metadata_is_not_fetched_for_each_partition(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    topic = env.topic(partitions=20)
    for partition in range(20):
        env.fill(topic, 2, partition)
    wanted, asked = resolved(env, topic), []
    refresh = ClusterMetadata.refresh

    def counted(*arguments: Any, **options: Any) -> Any:
        asked.append(arguments)
        return refresh(*arguments, **options)

    monkeypatch.setattr(ClusterMetadata, "refresh", counted)
    assert read(env, wanted)["partition"].to_pylist() == [number for number in range(20) for _ in range(2)]
    assert len(asked) < 5


@pytest.mark.parametrize("on_missing", ["error", "earliest"])
def test_topic_recreated_between_partitions(env: Env, on_missing: OnMissing) -> None:
    topic = env.topic(partitions=2)
    for partition in range(2):
        env.fill(topic, 5, partition)
    tables = read_range(resolved(env, topic), {"bootstrap_servers": env.servers}, on_missing=on_missing)
    assert next(tables).num_rows == 5
    env.admin.delete_topic(topic)
    env.admin.create_topic(topic, partitions=2)
    with pytest.raises(UnknownTopicOrPartition):
        list(tables)


@pytest.mark.parametrize("on_missing", ["error", "earliest"])
def test_range_beyond_the_log_end_raises(env: Env, monkeypatch: pytest.MonkeyPatch, on_missing: OnMissing) -> None:
    watermarks = rayqueue.Consumer.get_watermark_offsets
    monkeypatch.setattr("rayqueue.data.reading._WAIT_S", 0.0)
    monkeypatch.setattr(rayqueue.Consumer, "get_watermark_offsets", lambda one, of, _: watermarks(one, of, TIMEOUT))
    topic = env.topic()
    env.fill(topic, 20)
    for start in (10, 20, 25):
        behind, found = resolved(env, topic).part([Slice(0, start, 30)]), []
        with pytest.raises(OffsetOutOfRange):
            for table in read_range(behind, {"bootstrap_servers": env.servers}, on_missing=on_missing):
                found += table["offset"].to_pylist()
        assert found == list(range(start, 20))
