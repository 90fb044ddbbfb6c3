"""The backup, tiered storage, Iceberg and a file source against Azurite, Microsoft's emulator of Blob Storage."""

from __future__ import annotations

import base64
import os
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest

from rayqueue import errors
from rayqueue.common.format.tiered.store import WRITE_ID, CloudStore, ObjectExists, open_cloud_store
from rayqueue.pipelines.sources.files.stores import open_file_store
from rayqueue.server.tiering import iceberg_catalog, iceberg_table
from rayqueue.testing import InProcessCluster
from tests.compat import install
from tests.compat.harness import free_port
from tests.support.env import TIMEOUT, Env
from tests.support.iceberg_support import WITH_TABLE, offsets_in, wait_for_table
from tests.support.tiering_support import SETTINGS, wait_until_only_remote

pytestmark = pytest.mark.compat

ACCOUNT = "rayqueue"
KEY = base64.b64encode(b"not-a-real-secret").decode()


@pytest.fixture(scope="module", autouse=True)
def properties(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Starts a server with the container `events`, and returns pyiceberg's properties for it."""
    from azure.storage.blob import BlobServiceClient, LinearRetry  # Only the extra `compat` has it.

    port = free_port()
    endpoint = f"http://127.0.0.1:{port}/{ACCOUNT}"
    connection = f"DefaultEndpointsProtocol=http;AccountName={ACCOUNT};AccountKey={KEY};BlobEndpoint={endpoint}"
    variables = {
        "AZURITE_ACCOUNTS": f"{ACCOUNT}:{KEY}",
        "AZURE_STORAGE_ACCOUNT_NAME": ACCOUNT,
        "AZURE_STORAGE_ACCOUNT_KEY": KEY,
        "AZURE_STORAGE_ENDPOINT": endpoint,
    }
    command = [install.azurite(), "--blobPort", str(port), "--silent", "--disableTelemetry", "--skipApiVersionCheck"]
    with patch.dict(os.environ, variables), subprocess.Popen(command, cwd=tmp_path_factory.mktemp("azurite")) as server:
        try:
            until_started = LinearRetry(backoff=1, random_jitter_range=0, retry_total=120, retry_connect=120)
            with BlobServiceClient.from_connection_string(connection, retry_policy=until_started) as client:
                client.create_container("events")
            yield {"adls.connection-string": connection}
        finally:
            server.kill()


def settings(directory: Path) -> dict[str, object]:
    catalog = f"sqlite:///{directory}/catalog.db"
    return SETTINGS | {"remote.storage.uri": f"az://events/{directory.name}", "iceberg.catalog.uri": catalog}


def test_pyiceberg_reads_a_table_before_and_after_a_restore(properties: dict[str, str], tmp_path: Path):
    config = settings(tmp_path) | {"backup.uri": "az://events/backup"}
    with InProcessCluster(tmp_path / "old", config=config) as cluster, closing(Env(cluster)) as old:
        tiered, plain = old.topic(config=WITH_TABLE), old.topic()
        old.fill(tiered, 10)
        old.fill(plain, 5)
        assert offsets_in(wait_for_table(old, tiered, 10, **properties)) == list(range(10))
        wait_until_only_remote(old, tiered)
    with InProcessCluster(tmp_path / "new", config=config) as cluster, closing(Env(cluster)) as new:
        assert new.read_numbers(plain) == list(range(5))
        new.fill(tiered, 10, start=10)
        assert new.read_numbers(tiered) == list(range(20))
        assert offsets_in(wait_for_table(new, tiered, 20, **properties)) == list(range(20))


def test_table_with_the_locations_of_release_0_4_is_replaced(properties: dict[str, str], tmp_path: Path):
    own_reader = {"py-io-impl": f"{iceberg_catalog.__name__}.StoreFileIO"}
    with (
        patch.object(iceberg_catalog, "to_location", str),
        patch.object(iceberg_table, "to_location", str),
        InProcessCluster(tmp_path / "data", config=settings(tmp_path)) as cluster,
        closing(Env(cluster)) as env,
    ):
        topic = env.topic(config=WITH_TABLE)
        env.fill(topic, 10)
        assert wait_for_table(env, topic, 10, **own_reader).location().startswith("az://")
    with InProcessCluster(tmp_path / "data") as cluster, closing(Env(cluster)) as env:
        env.fill(topic, 10, start=10)
        wait_for_table(env, topic, 20, **own_reader)
        assert offsets_in(wait_for_table(env, topic, 20, **properties)) == list(range(20))


def test_object_is_written_once_read_by_a_source_and_deleted():
    store = CloudStore("az://events/landing")
    store.create("rows.csv", b"a\n1\n")
    with pytest.raises(ObjectExists):
        store.create("rows.csv", b"")
    assert WRITE_ID in open_cloud_store(store.uri, TIMEOUT).get("rows.csv").attributes
    with closing(open_file_store(store.uri)) as files:
        (file,) = files.list_files(bool)
        assert files.open(file).read() == b"a\n1\n"
    store.delete("rows.csv")
    store.delete("rows.csv")
    assert store.list_objects("") == []


def test_error_has_the_code_of_azure():
    with pytest.raises(errors.RemoteStorageError, match="ContainerNotFound"):
        CloudStore("az://missing").list_objects("")
