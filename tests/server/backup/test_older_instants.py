"""Copies of older instants, and copies of damaged backups."""

from __future__ import annotations

import os
import re
import shlex
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

import rayqueue
from rayqueue import errors
from rayqueue.cli.offsets import parse_datetime
from rayqueue.common.config.names import GROUPS_TOPIC, SHARE_STATE_TOPIC, TRANSACTION_STATE_TOPIC
from rayqueue.common.format.backup import BackupStore
from rayqueue.common.protocol.stages import Deployment, UpdateStageRequest
from rayqueue.common.util.clock import utc_text
from rayqueue.server.backup.restore import choose_backup, previous_entry
from rayqueue.testing import InProcessCluster, wait_until
from tests.server.backup.acceptance.sites import admin_of, back_up, read, write
from tests.server.backup.acceptance.tiered_sites import TOPIC, TieredSite, create, upload
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT
from tests.support.stored_stage import update_stage
from tests.support.tiering_support import TIERED

pytestmark = pytest.mark.timeout(120)


@pytest.fixture
def site(tmp_path: Path) -> TieredSite:
    return TieredSite(tmp_path)


@pytest.fixture
def as_periodic_backups(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets later backups replace the requested ones."""
    monkeypatch.setattr("rayqueue.server.backup.ownership.Ownership.keep_newest", AsyncMock())


def replace_newest_backups(cluster: InProcessCluster) -> None:
    for _ in range(3):
        write(cluster, b"later", topic="other")
        back_up(cluster)


def count_parquet_files(site: TieredSite) -> int:
    """Counts the tiered files. Unlike `Path.rglob`, `os.walk` skips a directory that the cluster has just deleted."""
    return sum(name.endswith(".parquet") for _, _, names in os.walk(site.history) for name in names)


def damage(site: TieredSite, topic: str) -> None:
    """Flips one bit of each partition of a topic. The objects have pieces of other topics too."""
    chosen = choose_backup(BackupStore.open(str(site.store)), "copy")
    logs = [log for log in chosen.index.logs if log.topic_id == chosen.state().topics[topic].topic_id]
    assert logs
    for log in logs:
        extent = log.extents()[0]
        path = site.store / "objects" / extent.name
        data = bytearray(path.read_bytes())
        data[extent.position] ^= 1
        path.write_bytes(data)


# Older instants


@pytest.mark.usefixtures("as_periodic_backups")
def test_deleted_topic_returns_in_a_copy_while_the_cluster_runs(site: TieredSite) -> None:
    with site.cluster() as cluster, admin_of(cluster) as admin:
        write(cluster, b"a", b"b")
        back_up(cluster)
        before = datetime.now(UTC)
        admin.delete_topic("events")
        replace_newest_backups(cluster)

        with site.cluster(restore="copy", restore_at=before) as copy:
            copy.stop()
            copy.start()
            assert read(copy) == [b"a", b"b"]
            with admin_of(copy) as rescuer:
                assert rescuer.describe_topic("events").configs["retention.ms"] == "-1"
        with pytest.raises(errors.ConfigError, match="restore_at"):
            site.cluster(copy.data_dir, restore="copy", restore_at=before).start()


def test_requested_backup_outlasts_a_restart_and_a_copy_names_it(
    site: TieredSite, caplog: pytest.LogCaptureFixture
) -> None:
    store = BackupStore.open(str(site.store))
    with site.cluster() as cluster:
        write(cluster, b"a")
        back_up(cluster)
        before = datetime.now(UTC)
        (number,) = store.requests().values()  # The first backup of a cluster has no mark.
        write(cluster, b"mistake")
        cluster.stop()
        cluster.start()
        replace_newest_backups(cluster)

    assert re.search(rf"^{number} .*requested", Cli("")("backup", "describe", site.store).stdout, re.MULTILINE)
    with site.cluster(restore="copy", restore_at=before) as copy:
        assert read(copy) == [b"a"]
    taken = next(
        utc_text(backup.taken_ms, "milliseconds") for backup in store.newest().instants if backup.number == number
    )
    assert any(taken in record.message for record in caplog.records if record.levelname == "WARNING")


@pytest.mark.slow
def test_each_listed_clean_end_can_be_copied_until_it_expires(site: TieredSite) -> None:
    nights = [b"monday", b"tuesday", b"wednesday"]
    for night in nights:
        with site.cluster() as cluster:
            write(cluster, night)
    listing = Cli("")("backup", "describe", site.store).stdout
    times = re.findall(r"(\S+Z) .*clean end", listing)[::-1]

    assert len(times) == len(nights)
    for count, time in enumerate(times, 1):
        with site.cluster(restore="copy", restore_at=parse_datetime(time)) as copy:
            assert read(copy) == nights[:count]
    with pytest.raises(errors.ConfigError, match=".*".join(times)):
        site.cluster(restore="copy", restore_at=datetime.now(UTC) - timedelta(days=1)).start()

    with pytest.raises(errors.ConfigError, match=r"backup\.retention\.ms"):
        site.cluster(config={"backup.retention.ms": 0}).start()
    with site.cluster() as cluster, admin_of(cluster) as admin:
        admin.alter_cluster_config({"backup.retention.ms": 0, "backup.interval.ms": 100})
        wait_until(lambda: len(list(site.store.glob("objects/*.index"))) == 2, TIMEOUT)


@pytest.mark.parametrize(
    ("mode", "instant"), [(None, datetime.now(UTC)), ("force", datetime.now(UTC)), ("copy", "yesterday")]
)
def test_restore_at_needs_a_datetime_and_a_copy(site: TieredSite, mode: str, instant: object) -> None:
    with pytest.raises(errors.ConfigError, match="restore_at"):
        site.cluster(restore=mode, restore_at=instant)


def test_damaged_newest_entry_hides_no_older_instant(site: TieredSite) -> None:
    with site.cluster() as cluster:
        replace_newest_backups(cluster)
    store = BackupStore.open(str(site.store))
    sequence = store.newest().sequence
    (site.store / store.journal.key(sequence)).write_bytes(b"")

    for backup in store.journal.read(sequence - 1).backups:
        assert backup in previous_entry(store).instants


def test_start_without_a_backup_names_the_location(site: TieredSite, caplog: pytest.LogCaptureFixture) -> None:
    with site.cluster():
        assert any("new cluster" in message and str(site.store) in message for message in caplog.messages)


@pytest.mark.slow
@pytest.mark.usefixtures("as_periodic_backups")
def test_copy_of_a_running_cluster_keeps_its_history_after_its_instant_is_replaced(site: TieredSite) -> None:
    with site.run() as original:
        create(original, TIERED, 0, 1)
        original.admin.create_backup()
        with site.run(restore="copy") as copy:
            for value in range(2, 7):
                original.admin.delete_records({(TOPIC, 0): value})
                upload(original, value)
                original.admin.create_backup()
            assert copy.read_numbers(TOPIC) == [0, 1]


@pytest.mark.slow
@pytest.mark.usefixtures("as_periodic_backups")
def test_older_instant_keeps_only_its_tiered_files(site: TieredSite, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayqueue.server.backup.ownership.count_recent", lambda *_: 2)  # As if hours were passing.
    with site.run() as monday:
        create(monday, TIERED, 0, 1)
    instant = datetime.now(UTC)
    with site.run() as tuesday:
        for value in range(2, 12):
            tuesday.admin.delete_records({(TOPIC, 0): value})
            upload(tuesday, value)
            tuesday.admin.create_backup()
        wait_until(lambda: count_parquet_files(site) <= 7, TIMEOUT)
        tuesday.admin.delete_topic(TOPIC)
        replace_newest_backups(tuesday.cluster)

        Cli("")("backup", "verify", str(site.store))
        with site.run(restore="copy", restore_at=instant) as copy:
            assert copy.read_numbers(TOPIC) == [0, 1]

        tuesday.admin.alter_cluster_config({"backup.retention.ms": 0, "backup.interval.ms": 100})
        wait_until(lambda: not count_parquet_files(site), TIMEOUT)


@pytest.mark.slow
def test_boot_script_finds_its_topic_while_the_tiered_store_is_broken(site: TieredSite) -> None:
    with site.run(is_lost=True) as env:
        create(env, TIERED, 0)
        site.history.rename(site.root / "away")
        site.history.touch()
        env.admin.create_topic(TOPIC, partitions=1, config=TIERED, exist_ok=True)


# Salvage


def test_salvage_leaves_out_only_the_damaged_topic(site: TieredSite, caplog: pytest.LogCaptureFixture) -> None:
    with site.cluster() as cluster:
        write(cluster, b"kept")
        write(cluster, b"lost", topic="scratch")
    damage(site, "scratch")
    before = site.objects()

    with pytest.raises(errors.CorruptRemoteObject, match="restore='salvage'"):
        site.cluster().start()
    with site.cluster(restore="salvage") as copy, admin_of(copy) as admin:
        assert list(admin.list_topics()) == ["events"]
        assert read(copy) == [b"kept"]

    assert "'scratch'" in caplog.text
    assert site.objects() == before


@pytest.mark.slow
def test_salvage_leaves_out_a_topic_that_lacks_a_tiered_file(site: TieredSite) -> None:
    with site.run() as old:
        create(old, TIERED, 0)
        write(old.cluster, b"kept", topic="other")
    next(site.history.rglob("*.parquet")).unlink()

    with site.run(restore="salvage") as copy:
        assert list(copy.admin.list_topics()) == ["other"]


@pytest.mark.slow
def test_salvage_refuses_damaged_transactions_and_metadata(site: TieredSite) -> None:
    with site.cluster() as cluster:
        write(cluster, b"a")
        with rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers, transactional_id="writer") as producer:
            producer.init_transactions()
    monday = datetime.now(UTC)
    with site.cluster() as cluster:
        write(cluster, b"b")
    damage(site, TRANSACTION_STATE_TOPIC)
    with pytest.raises(errors.CorruptRemoteObject, match=TRANSACTION_STATE_TOPIC):
        site.cluster(restore="salvage").start()

    with site.cluster(restore="salvage", restore_at=monday) as copy:  # The two runs share no state of transactions.
        assert read(copy) == [b"a"]

    max(site.store.glob("objects/*.index")).unlink()
    with pytest.raises(errors.CorruptRemoteObject, match="restore_at"):
        site.cluster(restore="salvage").start()


@pytest.mark.slow
def test_queue_keeps_its_items_after_the_loss_of_its_state(site: TieredSite) -> None:
    with site.cluster() as cluster:
        jobs = rayqueue.Queue(name="jobs", bootstrap_servers=cluster.bootstrap_servers)
        jobs.put("done")
        assert jobs.get(timeout=TIMEOUT) == "done"
        jobs.put("waiting")
    damage(site, SHARE_STATE_TOPIC)

    with site.cluster(restore="salvage") as copy:
        jobs = rayqueue.Queue(name="jobs", bootstrap_servers=copy.bootstrap_servers)
        assert any(jobs.get(timeout=TIMEOUT) == "waiting" for _ in range(2))


def deploy(cluster: InProcessCluster, name: str, source: str) -> None:
    request = UpdateStageRequest(name, Deployment("first", name, source, "", "", 1, 1), holds_source=True)
    update_stage({"bootstrap_servers": cluster.bootstrap_servers}, request)


def test_stage_without_its_offsets_or_its_ledger_does_not_start_over(site: TieredSite) -> None:
    def has_hold() -> bool:
        back_up(cluster)
        return choose_backup(BackupStore.open(str(site.store)), "copy").state().holds["embed"].offsets == [2]

    with site.cluster() as cluster:
        write(cluster, b"a", b"b", b"c")
        write(cluster, b"position", topic="load.ledger")
        Cli(cluster.bootstrap_servers)("group", "seek", "embed", "events:0=2", "--yes")
        deploy(cluster, "embed", "events")
        wait_until(has_hold, TIMEOUT)
    damage(site, GROUPS_TOPIC)
    damage(site, "load.ledger")

    with site.cluster(restore="salvage") as copy:
        write(copy, b"a", topic="new")
        deploy(copy, "reader", "new")
        # The coordinator has examined all holds when this one advances. That of the lost stage must remain.
        Cli(copy.bootstrap_servers)("group", "seek", "reader", "new:0=1", "--yes")
        wait_until(lambda: copy._active_coordinator().current_state().holds["reader"].offsets == [1], TIMEOUT)

        write(copy, b"header", topic="load.ledger")
        with pytest.raises(errors.ConfigError, match=r"load\.ledger"):
            deploy(copy, "load", "load.ledger")
        with pytest.raises(errors.ConfigError, match="events:0=2") as refused:
            deploy(copy, "embed", "events")

        for advice in re.findall(r"'rayqueue (group seek .*?)'", str(refused.value)):
            Cli(copy.bootstrap_servers)(*shlex.split(advice), "--yes")
        deploy(copy, "embed", "events")
