"""Clusters that start from a copied or moved bucket."""

from __future__ import annotations

import contextlib
import shutil
import threading
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from rayqueue import errors
from rayqueue.testing import wait_until
from tests.server.backup.acceptance.tiered_sites import TOPIC, TieredSite, create, in_table, upload
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, Env
from tests.support.iceberg_support import WITH_TABLE, scan, wait_for_table
from tests.support.tiering_support import TIERED, contents, copy_stores, directory_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]


@pytest.fixture
def site(tmp_path: Path) -> TieredSite:
    return TieredSite(tmp_path)


@contextlib.contextmanager
def run_original(site: TieredSite, **options: Any) -> Iterator[Env]:
    """Runs a cluster, and then waits for its operations on the stores, which outlive a cluster in this process."""
    earlier = set(threading.enumerate())
    with site.run(**options) as env:
        yield env
    for thread in set(threading.enumerate()) - earlier:
        if thread.name.startswith(("iceberg", "tiering")):
            thread.join(TIMEOUT)


@pytest.mark.parametrize("transfer", [shutil.copytree, pytest.param(shutil.move, marks=pytest.mark.soak)])
def test_new_owner_changes_nothing_at_the_old_locations(site: TieredSite, transfer: Any) -> None:
    def snapshot() -> list[Any]:
        return [contents(store) for store in (site.store, site.history) if store.exists()]

    with run_original(site) as original:
        deleted = original.topic(config=WITH_TABLE)
        original.fill(deleted, 1)
        create(original, WITH_TABLE, 0)
        wait_for_table(original, TOPIC, 1)
        original.admin.create_backup()
        original.admin.delete_topic(deleted)
    history = transfer(site.history, site.root / "new-history")
    config = {"backup.uri": str(transfer(site.store, site.root / "new-backup")), "remote.storage.uri": str(history)}
    before = snapshot()
    for value in (1, 2):  # The second start uses the disks.
        with site.run(config=config, data_dir=site.root / "staging") as staging:
            upload(staging, value)
            assert staging.read_numbers(TOPIC) == in_table(staging, value + 1) == list(range(value + 1))
    with site.run(config=config) as staging:
        assert all(
            str(history) in task.file.file_path for task in wait_for_table(staging, TOPIC, 3).scan().plan_files()
        )
        staging.admin.delete_topic(TOPIC)
        staging.admin.alter_cluster_config({"backup.uri": None, "remote.storage.uri": str(site.history)})
        with pytest.raises(errors.ConfigError, match="is a copy"):
            staging.topic(config=TIERED)
        wait_until(lambda: not any(path.is_dir() for path in history.iterdir()), TIMEOUT)
    assert snapshot() == before


def test_new_table_in_a_shared_catalog_leaves_that_of_the_original(site: TieredSite) -> None:
    (site.root / "catalog").mkdir()
    with run_original(site, config={"iceberg.catalog.uri": f"sqlite:///{site.root}/catalog/shared.db"}) as original:
        create(original, WITH_TABLE, 0)
        table = wait_for_table(original, TOPIC, 1)
    config = copy_stores(site.store, site.history, site.root / "staging")
    before = contents(site.history)
    with site.run(config={**config, "iceberg.namespace": "staging"}) as staging:
        upload(staging, 1)
        assert in_table(staging, 2) == [0, 1]
    assert scan(table.refresh()).num_rows == 1
    assert contents(site.history) == before


def test_procedure_of_the_guide_copies_a_running_cluster(site: TieredSite) -> None:
    bucket = site.root / "staging"
    verify = "backup", "verify", bucket / "backup"
    values = [0]

    def work() -> None:
        values.append(len(values))
        upload(original, values[-1])

    def work_for_several_rounds() -> None:
        for _ in range(3):
            work()
            original.admin.create_backup()

    # Without retention, the original deletes the objects of requested backups too.
    with run_original(site, is_lost=True, config={"backup.retention.ms": 0}) as original:
        cli = Cli(original.cluster.bootstrap_servers)
        create(original, WITH_TABLE, 0)
        work_for_several_rounds()
        copy_stores(site.store, site.history, bucket, work_for_several_rounds)
        cli(*verify, "--remote-storage-uri", bucket / "history", status=1)
        copied = list(values)
        config = copy_stores(site.store, site.history, bucket, work)
    cli(*verify, "--remote-storage-uri", bucket / "history")
    cli(*verify, "--remote-storage-uri", bucket / "empty", status=1)
    cli(*verify, status=1)
    shutil.rmtree(site.history)
    with site.run(config=config, restore="force") as staging:
        upload(staging, 100)
        assert staging.read_numbers(TOPIC) == in_table(staging, len(copied) + 1) == [*copied, 100]
    cli(*verify)


def test_running_cluster_moves_its_backup_and_keeps_its_tiered_files(site: TieredSite) -> None:
    config = {"backup.uri": str(site.root / "new-backup")}
    with site.run() as old:
        create(old, TIERED, 0)
        old.admin.alter_cluster_config(config)
    with site.run(config=config) as new:
        upload(new, 1)
        assert new.read_numbers(TOPIC) == [0, 1]
        assert directory_of(new, TOPIC).parent == site.history


def test_instant_from_before_a_move_stays_readable(site: TieredSite) -> None:
    with run_original(site) as original:
        create(original, TIERED, 0, 1)
    before_the_move = datetime.now(UTC)
    config = copy_stores(site.store, site.history, site.root / "new")
    shutil.rmtree(site.history)
    with site.run(config=config) as new:
        new.admin.delete_records({(TOPIC, 0): 2})
        for value in range(10):  # An uploader keeps eight older manifests in any case.
            upload(new, 100 + value)
            new.admin.create_backup()
        new.admin.delete_topic(TOPIC)
        new.admin.create_backup()
    with site.run(config=config, restore="copy", restore_at=before_the_move) as copy:
        assert copy.read_numbers(TOPIC) == [0, 1]
        Cli(copy.cluster.bootstrap_servers)("backup", "verify", config["backup.uri"])
