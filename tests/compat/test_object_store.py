"""Tiered storage against a real S3 server and a real Iceberg REST catalog. SeaweedFS provides both."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import obstore.store
import pandas as pd
import pytest

from rayqueue import errors
from rayqueue.format.tiered.store import open_store
from rayqueue.testing import InProcessCluster, wait_until
from tests.acceptance.iceberg_support import WITH_TABLE, IncrementalReader, catalog_of, offsets_in, wait_for_table
from tests.acceptance.support import Env
from tests.acceptance.tiering_support import (
    SETTINGS,
    TIERED,
    read_with_kafka,
    upload_separately,
    wait_until_only_remote,
)
from tests.compat import install
from tests.compat.harness import free_port
from tests.compat.test_polars import read_with_polars

pytestmark = pytest.mark.compat

CREDENTIALS = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "not-a-real-secret", "AWS_REGION": "us-east-1"}
START_TIMEOUT_S = 120


@pytest.fixture(scope="module")
def ports() -> dict[str, int]:
    return {name: free_port() for name in ("s3.port", "s3.port.iceberg", "master.port")}


@pytest.fixture(scope="module")
def bucket(ports: dict[str, int], tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URI of a bucket. The environment has the address and the credentials of its server."""
    program, directory = install.seaweedfs(), tmp_path_factory.mktemp("seaweedfs")
    options = [f"-{name}={port}" for name, port in ports.items()]
    options += [f"-dir={directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
    with pytest.MonkeyPatch.context() as patch, open(directory / "server.log", "w") as log:
        for name, value in (CREDENTIALS | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{ports['s3.port']}"}).items():
            patch.setenv(name, value)
        patch.setenv("WEED_MASTER_VOLUME_GROWTH_COPY_1", "1")  # Each further volume would stall writes for seconds.
        server = subprocess.Popen([program, "mini", *options], stdout=log, stderr=log)

        def administer(command: str) -> None:
            shell = [program, "shell", f"-master=127.0.0.1:{ports['master.port']}"]
            subprocess.run(shell, input=f"{command}\n", text=True, stdout=log, stderr=log)

        def has_bucket() -> bool:
            administer("s3.bucket.create -name events")  # The command fails until the server has started.
            try:
                # The first large write makes it allocate a volume.
                open_store("s3://events").create("ready", bytes(1 << 20))
            except errors.RemoteStorageError:
                return False
            return True

        try:
            wait_until(has_bucket, START_TIMEOUT_S)
            administer("s3tables.bucket -create -name tables -account admin")
            yield "s3://events"
        finally:
            server.kill()
            server.wait()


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
