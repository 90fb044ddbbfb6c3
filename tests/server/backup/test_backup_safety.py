"""The location of a backup, forged names in a store, secrets in URIs, and the rights of a second user."""

from __future__ import annotations

import logging
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest
from msgspec.structs import replace
from pyiceberg.schema import Schema

from rayqueue import errors
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.iceberg import CatalogLocation
from rayqueue.common.format.backup import BackupEntry, BackupIndex, Counters
from rayqueue.common.format.tiered.manifests import mark_store
from rayqueue.common.format.tiered.store import open_store
from rayqueue.common.health.stages import StageStatus, find_stage
from rayqueue.common.metadata.records import RemoteLogRecord, TopicRecord, encode_record
from rayqueue.server.backup.restore import ChosenBackup
from rayqueue.server.tiering.iceberg_catalog import LOCATION_PROPERTY, load_own_table, open_catalog
from rayqueue.testing import InProcessCluster, wait_until
from tests.common.security.support import TOKEN, SecureEnv
from tests.server.backup.acceptance.sites import admin_of
from tests.server.controller.unit.harness import Cluster
from tests.support.env import TIMEOUT
from tests.support.stored_stage import StoredStage


@pytest.mark.parametrize("location", ["data", "data/backup", "inward/backup", "data/outward/backup"])
def test_start_rejects_a_backup_in_the_data_directory(tmp_path: Path, location: str):
    (tmp_path / "data").mkdir()
    (tmp_path / "inward").symlink_to(tmp_path / "data")
    (tmp_path / "data/outward").symlink_to(tmp_path)
    cluster = InProcessCluster(tmp_path / "data", config={"backup.uri": tmp_path / location})
    with pytest.raises(errors.ConfigError), cluster:
        pass


def test_cluster_that_already_has_its_backup_inside_starts_and_reports_it(tmp_path: Path):
    data = tmp_path / "data"
    data.mkdir()
    config = {"backup.uri": data / "backup"}
    with (
        patch("rayqueue.server.storage.data_files.misplaced_stores", return_value=[]),
        InProcessCluster(data, config=config),
    ):
        pass
    with InProcessCluster(data, config=config) as cluster, admin_of(cluster) as admin:
        wait_until(lambda: str(data) in str(admin.describe_health().problems), TIMEOUT)
        with pytest.raises(errors.ConfigError):
            admin.alter_cluster_config({"backup.uri": data / "other"})
        admin.alter_cluster_config({"backup.uri": tmp_path / "data-backup"})
        wait_until(lambda: not admin.describe_health().problems, TIMEOUT)


@pytest.mark.parametrize(
    ("name", "cluster_id", "uri"),
    [("../t", "id", "/store/t"), ("t", "../id", "/store/t"), ("t", "id", "/store/../t"), ("t", "id", "relative/t")],
)
def test_backup_with_a_forged_name_is_damaged(name: str, cluster_id: str, uri: str):
    cluster = Cluster()
    records = [*cluster.state.snapshot_records(), RemoteLogRecord(cluster.partition.topic_id, uri, 1)]
    records = [replace(record, name=name) if isinstance(record, TopicRecord) else record for record in records]
    entry = BackupEntry(sequence=1, generation=1, cluster_id=cluster_id, owner="id", backups=(), counters=Counters())
    with pytest.raises(errors.CorruptRemoteObject):
        ChosenBackup("/backup", entry, BackupIndex(list(map(encode_record, records)), [])).state()


def test_key_cannot_leave_its_directory(tmp_path: Path):
    for key in ("../escaped", f"{tmp_path}/escaped"):
        with pytest.raises(errors.CorruptRemoteObject):
            open_store(f"{tmp_path}/store").create(key, b"")


def test_table_whose_metadata_would_be_written_elsewhere_is_rejected(tmp_path: Path):
    mark_store(open_store(str(tmp_path)))
    location = f"file://{tmp_path}/topic/iceberg"
    properties = {LOCATION_PROPERTY: location, "write.metadata.path": f"file://{tmp_path}/elsewhere"}
    with open_catalog(CatalogLocation(f"sqlite:///{tmp_path}/catalog.db", "", "space")) as catalog:
        catalog.create_namespace("space")
        catalog.create_table("space.table", Schema(), location, properties=properties)
        with pytest.raises(errors.CorruptRemoteObject):
            load_own_table(catalog, ("space", "table"), [f"{tmp_path}/topic"])


@pytest.mark.parametrize("name", ["backup.uri", "remote.storage.uri", "iceberg.catalog.uri"])
@pytest.mark.parametrize(
    "uri",
    [
        "s3://key:SECRET/rest@bucket/prefix",
        "s3://SECRET@bucket",
        "az://container#sig=SECRET",
        "https://SECRET@host/path",
        "https://host/path?sig=SECRET",
        "postgresql://user:SECRET/rest@host/db",
        "postgresql://host/db?sslpassword=SECRET",
        "AccountName=name;AccountKey=SECRET",
    ],
)
def test_uri_with_a_secret_is_rejected_and_not_repeated(name: str, uri: str):
    with pytest.raises(errors.ConfigError) as caught:
        BrokerConfig.parse_changes({name: uri})
    assert "SECRET" not in str(caught.value)


def test_container_and_database_user_are_not_secrets():
    settings = {
        "backup.uri": "abfss://container@account.dfs.core.windows.net/backup",
        "remote.storage.uri": "s3://bucket/ana@example.com",
        "iceberg.catalog.uri": "postgresql://ana@host:5432/db?sslmode=require",
    }
    assert BrokerConfig.parse_changes(settings) == settings


def test_backup_is_audited_and_its_restore_protects_the_names_of_stages(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
):
    caplog.set_level(logging.INFO, "rayqueue.audit")
    config = {"backup.uri": tmp_path / "backup", "token": TOKEN, "offsets.topic.num.partitions": 1}
    with InProcessCluster(tmp_path / "old", config=config) as cluster, closing(SecureEnv(cluster)) as env:
        source = env.topic()
        owner = env.user(f"read topic {source}", "read group first", "read group embed")
        other = env.user(f"read topic {source}", "read group second", "read group allowed")
        StoredStage(env.superuser, "first", source, "", "embed").report("stopped")
        env.admin.create_backup()
    assert any("CreateBackup" in record.message for record in caplog.records if record.name == "rayqueue.audit")
    with InProcessCluster(tmp_path / "new", config=config) as cluster, closing(SecureEnv(cluster)) as env:
        StoredStage(env.login(other), "second", source, "", "allowed")
        for name in ("embed", "first"):
            with pytest.raises(errors.GroupAuthorizationFailed):
                StoredStage(env.login(other), "second", source, "", name)
        StoredStage(env.login(owner), "first", source, "", "embed")
        assert env.admin.describe_stage("embed").group_id == "first"


@pytest.mark.parametrize("name", ["embed", "first"])
def test_name_in_the_metadata_of_offsets_does_not_hide_a_deployed_stage(name: str):
    deployed = StageStatus("embed", "first", "texts", "", "stopped", deployed_ms=1)
    assert find_stage([StageStatus(name, "second", "texts", "", "running"), deployed], name) is deployed
