"""Tiered storage against a real S3 server and a real Iceberg REST catalog. SeaweedFS provides both."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import obstore.store
import pandas as pd
import pytest

from rayqueue import errors
from rayqueue.common.format.tiered.store import open_store
from rayqueue.testing import InProcessCluster, wait_until
from tests.compat.polars_reader import read_with_polars
from tests.compat.s3_server import CREDENTIALS, START_TIMEOUT_S, S3Server
from tests.support.env import Env
from tests.support.iceberg_support import WITH_TABLE, IncrementalReader, catalog_of, offsets_in, wait_for_table
from tests.support.tiering_support import (
    SETTINGS,
    TIERED,
    read_with_kafka,
    upload_separately,
    wait_until_only_remote,
)

pytestmark = pytest.mark.compat


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with S3Server(tmp_path_factory.mktemp("seaweedfs")) as server:
        server.administer("s3tables.bucket -create -name tables -account admin")
        yield server


@pytest.fixture(scope="module")
def ports(server: S3Server) -> dict[str, int]:
    return server.ports


@pytest.fixture(scope="module")
def bucket(server: S3Server) -> str:
    """The URI of a bucket. The environment has the address and the credentials of its server."""
    return server.uri


def parquet_files(uri: str) -> list[str]:
    objects = obstore.store.from_url(uri, client_options={"allow_http": True}).list().collect()
    return [one["path"] for one in objects if one["path"].endswith(".parquet")]


def test_topic_is_tiered_merged_restored_and_deleted(bucket: str, tmp_path: Path):
    uri = f"{bucket}/history"
    config = SETTINGS | {"remote.storage.uri": uri}
    with InProcessCluster(tmp_path / "old", config=config) as cluster, closing(Env(cluster)) as old:
        topic = old.topic(config=TIERED)
        upload_separately(old, topic, files=9, records=1000, size=1000)
        wait_until(lambda: len(parquet_files(uri)) < 8, START_TIMEOUT_S)
        assert [message.offset() for message in read_with_kafka(old, topic, 9000)] == list(range(9000))
        files = old.admin.list_remote_files(topic)
        assert pd.concat(map(pd.read_parquet, files))["__offset"].tolist() == list(range(9000))
        assert [row["__offset"] for row in read_with_polars(files, "__offset")] == list(range(9000))

    with InProcessCluster(tmp_path / "new", config=config) as cluster, closing(Env(cluster)) as new:
        assert new.admin.restore_topic(topic).partitions[0].end_offset == 9000
        new.fill(topic, 10, start=9000)
        wait_until_only_remote(new, topic)
        assert new.read_numbers(topic) == list(range(9010))
        new.admin.delete_topic(topic)
        wait_until(lambda: not parquet_files(uri), START_TIMEOUT_S)


def test_wrong_credentials_fail_when_the_uri_is_set(bucket: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "the-wrong-secret")
    with InProcessCluster(tmp_path) as cluster, closing(Env(cluster)) as env:
        with pytest.raises(errors.ConfigError) as caught:
            env.admin.alter_cluster_config({"remote.storage.uri": f"{bucket}/denied"})
        assert "the-wrong-secret" not in str(caught.value)


@pytest.mark.parametrize("kind", ["rest", "sqlite"])
def test_table_is_updated_and_dropped(
    bucket: str, ports: dict[str, int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
):
    uri, properties = f"{bucket}/{kind}", {"s3.endpoint": f"http://127.0.0.1:{ports['s3.port']}"}
    properties |= {"s3.region": CREDENTIALS["AWS_REGION"]}
    catalog = {"iceberg.catalog.uri": f"sqlite:///{tmp_path}/catalog.db"}
    if kind == "rest":
        catalog = {"iceberg.catalog.uri": f"http://127.0.0.1:{ports['s3.port.iceberg']}"}
        catalog["iceberg.catalog.warehouse"] = properties["warehouse"] = "s3://tables/"
        properties["prefix"] = "tables"  # Most catalogs return their prefix, but SeaweedFS does not.
        monkeypatch.setenv("PYICEBERG_CATALOG__RAYQUEUE__PREFIX", properties["prefix"])
    config = SETTINGS | {"remote.storage.uri": uri}
    with InProcessCluster(tmp_path / "cluster", config=config) as cluster, closing(Env(cluster)) as env:
        with pytest.raises(errors.ConfigError, match="iceberg.catalog.uri"):  # A bucket has no default catalog.
            env.topic(config=WITH_TABLE)
        env.admin.alter_cluster_config(catalog)
        topic = env.topic(config=WITH_TABLE | {"iceberg.snapshot.retention.ms": 0})
        upload_separately(env, topic, files=9, records=10)
        wait_until(lambda: len(parquet_files(uri)) < 8, START_TIMEOUT_S)
        env.admin.alter_topic_config(topic, {"iceberg.snapshot.retention.ms": 60_000})
        env.fill(topic, 10, start=90)
        table = wait_for_table(env, topic, 100, **properties)
        assert offsets_in(table) == list(range(100))
        assert min(snapshot.sequence_number for snapshot in table.snapshots()) > 1

        incremental = IncrementalReader(table)
        env.admin.delete_records({(topic, 0): 5})  # One commit has several snapshots.
        env.fill(topic, 5, start=100)
        assert incremental.read(5) == list(range(100, 105))
        assert offsets_in(wait_for_table(env, topic, 100, **properties)) == list(range(5, 105))

        reader = catalog_of(env, topic, **properties)
        env.admin.alter_topic_config(topic, {"iceberg.enable": False})
        wait_until(lambda: not reader.table_exists(table.name()), START_TIMEOUT_S)
        assert env.read_numbers(topic) == list(range(5, 105))
        env.admin.alter_topic_config(topic, {"iceberg.enable": True})
        assert offsets_in(wait_for_table(env, topic, 100, **properties)) == list(range(5, 105))
        env.admin.delete_topic(topic)
        wait_until(lambda: not open_store(uri).list_directories(""), START_TIMEOUT_S)
        assert not reader.table_exists(table.name())
