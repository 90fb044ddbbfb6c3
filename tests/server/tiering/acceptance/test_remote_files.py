"""`list_remote_files`, and the queries of the guide on its result. `tests/compat` has those for Polars."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import duckdb
import pandas as pd
import pyarrow as pa
import pytest

from rayqueue import aio, errors
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, Env
from tests.support.tiering_support import SETTINGS, TIERED, data_files, upload_separately, wait_until_only_remote

pytestmark = pytest.mark.slow

KEEPS_FILES = TIERED | {"file.delete.delay.ms": 600_000}


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    config = SETTINGS | {"remote.storage.uri": tmp_path_factory.mktemp("store")}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config) as cluster:
        yield cluster


def offsets_in(files: list[str]) -> list[int]:
    return pd.read_parquet(files)["__offset"].tolist()


def test_files_have_each_record_once_after_a_merge_and_a_deletion(env: Env):
    topic = env.topic(config=KEEPS_FILES)
    assert env.admin.list_remote_files(topic) == []
    upload_separately(env, topic, files=3, records=10)
    early = env.admin.list_remote_files(topic)
    upload_separately(env, topic, files=6, records=10)
    wait_until(lambda: len(env.admin.list_remote_files(topic)) < 8, TIMEOUT)
    assert len(data_files(env, topic)) > 9
    assert offsets_in(env.admin.list_remote_files(topic)) == list(range(90))
    env.admin.delete_records({(topic, 0): 25})
    assert offsets_in(env.admin.list_remote_files(topic)) == list(range(25, 90))
    assert offsets_in(early) == list(range(30))
    env.admin.delete_records({(topic, 0): 90})
    assert env.admin.list_remote_files(topic) == []


def test_file_that_is_not_rewritten_is_listed_with_a_warning(env: Env, monkeypatch, caplog):
    async def keep_files(self, manifest, state):
        return manifest

    monkeypatch.setattr("rayqueue.server.tiering.uploader.PartitionUploader._merge", keep_files)
    monkeypatch.setattr("rayqueue.client.admin.restores.REWRITE_TIMEOUT_S", 0)
    topic = env.topic(config=TIERED)
    upload_separately(env, topic, files=2, records=5)
    env.admin.delete_records({(topic, 0): 7})
    assert offsets_in(env.admin.list_remote_files(topic)) == list(range(5, 10))
    wait_until(lambda: any(log.levelname == "WARNING" and topic in log.getMessage() for log in caplog.records), TIMEOUT)


def test_pandas_and_duckdb_read_the_files_of_several_schema_versions(env: Env):
    schema = pa.schema({"id": pa.int32(), "gone": pa.string()})
    topic = env.topic(partitions=2, schema=schema, config=TIERED)
    env.write_table(topic, pa.table({"id": [1], "gone": ["a"]}, schema), partition=0)
    env.admin.alter_topic_schema(topic, widen={"id": pa.int64()}, drop=["gone"], add={"tip": pa.int64()})
    env.write_table(topic, pa.table({"id": [2**40], "tip": [3]}), partition=1)
    wait_until_only_remote(env, topic)
    files = env.admin.list_remote_files(topic)

    for frame in (pd.read_parquet(files), pd.concat(map(pd.read_parquet, files), ignore_index=True)):
        assert frame.sort_values("id")[["id", "tip"]].fillna(0).values.tolist() == [[1, 0], [2**40, 3]]
    rows = duckdb.read_parquet(files, union_by_name=True).select("id, tip").order("id").fetchall()
    assert rows == [(1, None), (2**40, 3)]


def test_command_and_asyncio_client_list_the_same_files(env: Env):
    async def list_files() -> list[str]:
        async with aio.AdminClient(env.servers) as admin:
            return await admin.list_remote_files(topic)

    topic, cli = env.topic(config=TIERED), Cli(env.servers)
    upload_separately(env, topic, files=2, records=1)
    expected = list(map(str, data_files(env, topic)))
    assert asyncio.run(list_files()) == expected
    assert cli.lines("topic", "list-remote-files", topic) == cli.json("topic", "list-remote-files", topic) == expected


def test_read_only_topic_lists_the_files_of_its_owner(start_tiered):
    owner, other = start_tiered(), start_tiered()
    topic = owner.topic(config=TIERED)
    upload_separately(owner, topic, files=2, records=5)
    other.admin.restore_topic(topic, read_only=True)
    other.admin.alter_topic_config(topic, {"remote.upload.interval.ms": 600_000})  # It no longer refreshes by itself.
    assert offsets_in(other.admin.list_remote_files(topic)) == list(range(10))
    upload_separately(owner, topic, files=10, records=1)  # The owner deletes the first files and manifests.
    assert offsets_in(other.admin.list_remote_files(topic)) == list(range(20))


def test_topic_must_exist_and_be_tiered(env: Env):
    with pytest.raises(errors.UnknownTopicOrPartition):
        env.admin.list_remote_files("missing")
    with pytest.raises(errors.ConfigError):
        env.admin.list_remote_files(env.topic())
