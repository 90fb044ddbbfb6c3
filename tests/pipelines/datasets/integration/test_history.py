"""The range reader returns the same tables from the object store as from the brokers."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import rayqueue
from rayqueue.client.conversion.decoding import column_to_storage
from rayqueue.client.conversion.tables import concat_tables
from rayqueue.common.format.schema.column_types import ColumnType, normalize
from rayqueue.errors import OffsetOutOfRange, UnselectedTombstone
from rayqueue.pipelines.datasets.reader import RangeReader
from rayqueue.server.replication.remote_log import RemoteLog
from rayqueue.testing import InProcessCluster, wait_until
from tests.pipelines.datasets.integration.support import read, read_tables, resolved
from tests.support.column_samples import SUPPORTED, nested
from tests.support.env import TIMEOUT, Env
from tests.support.tiering_support import SETTINGS, TIERED, upload_separately, wait_until_only_remote
from tests.support.transaction_support import write_mixed_transactions


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    config = SETTINGS | {"remote.storage.uri": tmp_path_factory.mktemp("store")}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def forbid_remote_fetches(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    offsets, row_group = [], RemoteLog.row_group

    def record(self: RemoteLog, offset: int, local_start_offset: int) -> Any:
        offsets.append(offset)
        return row_group(self, offset, local_start_offset)

    monkeypatch.setattr(RemoteLog, "row_group", record)
    yield
    assert not offsets


def read_columns(env: Env, offsets: rayqueue.TopicRange, columns: list[str] | None) -> pa.Table:
    with RangeReader({"bootstrap_servers": env.servers}) as reader:
        return concat_tables(list(reader.read(offsets, columns)))


def move_to_store(env: Env, topic: str) -> None:
    env.admin.alter_topic_config(topic, TIERED)
    wait_until_only_remote(env, topic)


@pytest.mark.slow
def test_records_are_the_same_in_every_schema_version(env: Env) -> None:
    topic = env.topic(schema=pa.schema({"id": pa.string(), "n": pa.int8(), "old": pa.string()}), key_column="id")
    env.default_producer.produce(topic, {"id": "a", "n": 1, "old": "x"}, headers={"h": b"1"}).result(TIMEOUT)
    env.default_producer.produce(topic, None, "a").result(TIMEOUT)
    first = resolved(env, topic)
    env.admin.alter_topic_schema(topic, rename={"old": "new"}, widen={"n": pa.int64()}, add={"more": pa.float64()})
    env.write_table(topic, pa.table({"id": ["b"], "n": [2], "new": ["y"], "more": [0.5]}))
    second = resolved(env, topic)
    selections = [["id", "old", "tombstone"], ["offset"], ["key", "tombstone", "headers", "timestamp_type"]]
    cases = [(offsets, columns) for offsets in (first.part(second), second - first, second) for columns in selections]
    local = [read_columns(env, *case) for case in cases]
    move_to_store(env, topic)
    assert [read_columns(env, *case) for case in cases] == local
    assert read_columns(env, second - first, None)["new"].to_pylist() == ["y"]
    with pytest.raises(UnselectedTombstone) as raised:
        read_columns(env, second, ["old"])
    assert raised.value.offset == 1


@pytest.mark.slow
def test_every_type_has_the_same_values_and_size(env: Env) -> None:
    samples = {f"{name} {place}": one for name, column in SUPPORTED.items() for place, one in nested(column).items()}
    table = pa.table(samples)
    topic = env.topic(schema=table.schema)
    env.write_table(topic, table)
    env.write_table(topic, table.slice(1))
    local = read_columns(env, resolved(env, topic), list(samples))
    move_to_store(env, topic)
    remote = read_columns(env, resolved(env, topic), list(samples))
    assert remote.schema == local.schema
    for field in local.schema:
        expected, found = (column_to_storage(one[field.name], ColumnType(field)) for one in (local, remote))
        for rows in (slice(0, 1), slice(1, 5)):
            normalize(found[rows]).validate(full=True)
            assert normalize(found[rows]).equals(expected[rows]), field.name
            assert normalize(found[rows]).nbytes == normalize(expected[rows]).nbytes, field.name


def test_aborted_records_are_uncommitted_until_they_leave_the_disks(env: Env) -> None:
    topic = env.topic(config=TIERED | {"local.retention.bytes": -1})
    write_mixed_transactions(env, topic)
    offsets = resolved(env, topic)
    wait_until(lambda: env.partition(topic).tiered_offset == offsets.offsets, TIMEOUT)
    committed = read(env, offsets)
    assert read(env, offsets, isolation_level="read_uncommitted").num_rows > committed.num_rows
    move_to_store(env, topic)
    assert read(env, offsets) == read(env, offsets, isolation_level="read_uncommitted") == committed


@pytest.mark.slow
def test_read_continues_after_a_merge_and_skips_deleted_records(env: Env) -> None:
    topic = env.topic(config=TIERED)
    upload_separately(env, topic, files=7, records=5)
    offsets, files = resolved(env, topic), list(Path(env.admin.describe_topic(topic).remote_uri).glob("data/0/*"))
    tables = read_tables(env, offsets, max_records=2)
    first = next(tables)
    env.fill(topic, 5, start=35)
    wait_until(lambda: not any(map(Path.exists, files)), TIMEOUT)
    assert pa.concat_tables([first, *tables])["offset"].to_pylist() == list(range(35))

    env.admin.delete_records({rayqueue.TopicPartition(topic, 0): 3})
    with pytest.raises(OffsetOutOfRange):
        read(env, offsets)
    assert read(env, offsets, on_missing="earliest")["offset"].to_pylist() == list(range(3, 35))
