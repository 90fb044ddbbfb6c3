"""Tiered topics and their Iceberg tables in the backup of a cluster."""

from __future__ import annotations

import ast
import contextlib
import re
from pathlib import Path
from typing import Any

import pytest

from rayqueue import errors
from rayqueue.testing import InProcessCluster, wait_until
from tests.server.backup.acceptance.tiered_sites import TOPIC, TieredSite, create, in_table, upload
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, Env, numbers, take
from tests.support.iceberg_support import WITH_TABLE, IncrementalReader, scan, wait_for_table
from tests.support.tiering_support import (
    SETTINGS,
    TIERED,
    contents,
    directory_of,
    problems,
)

pytestmark = pytest.mark.timeout(120)


@pytest.fixture
def site(tmp_path: Path) -> TieredSite:
    return TieredSite(tmp_path)


# Lost objects


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["data", "manifests", "topic"])
def test_lost_object_is_reported_until_its_advice_is_followed(site: TieredSite, lost: str) -> None:
    def reported() -> list[str]:
        return [text for text in old.admin.describe_health().problems if "rayqueue backup create" in text]

    with site.run(is_lost=True) as old:
        cli = Cli(old.servers)
        create(old, TIERED, 0, 1)
        directory = directory_of(old, TOPIC) / lost
        if lost == "topic":  # The leader checks the descriptor at this interval, and writes a missing one again.
            old.admin.alter_topic_config(TOPIC, {"remote.upload.interval.ms": 3_600_000})
            wait_until(lambda: "3600000" in max(directory.glob("*.json")).read_text(), TIMEOUT, "the next descriptor")
        old.admin.create_backup()
        away = directory.rename(site.root / "away")
        with pytest.raises(errors.CorruptRemoteObject, match=TOPIC):
            old.admin.create_backup()
        (problem,) = wait_until(reported, TIMEOUT)

        if lost == "data":
            old.admin.delete_records(ast.literal_eval(re.search(r"delete_records\(({.*})\)", problem)[1]))
        elif lost == "manifests":
            cli(*re.search(r"'rayqueue (topic .*?)'", problem)[1].split())
        else:
            away.rename(directory)
            old.admin.alter_topic_config(TOPIC, TIERED)
        upload(old, 2)
        cli("backup", "create")
        wait_until(lambda: not reported(), TIMEOUT)
    with site.run(restore="force") as new:
        assert new.read_numbers(TOPIC) == ([2] if lost == "data" else [0, 1, 2])


# Retention


@pytest.mark.slow
def test_stalled_backup_keeps_its_files_and_lets_the_uploads_continue(site: TieredSite) -> None:
    with site.run(is_lost=True) as old:
        create(old, TIERED, 0, 1)
        old.admin.create_backup()
        with site.unmounted():
            old.admin.delete_records({(TOPIC, 0): 2})
            for value in range(9):  # Without a backup, only eight older manifests stay.
                upload(old, 100 + value)
    with site.run(restore="force") as new:
        upload(new, 2)
        assert new.read_numbers(TOPIC) == [0, 1, 2]


@pytest.mark.slow
def test_previous_backup_keeps_its_files_too(site: TieredSite) -> None:
    with site.run(is_lost=True) as old:
        create(old, TIERED, 0)
        old.admin.create_backup()
        old.admin.delete_records({(TOPIC, 0): 1})
        upload(old, 1)
        old.admin.create_backup()
        upload(old, 2)
        upload(old, 3)
    with site.run(restore="previous") as new:
        assert new.read_numbers(TOPIC) == [0]


@pytest.mark.slow
def test_deleted_topic_frees_its_names_at_once_and_returns_with_a_restore(site: TieredSite) -> None:
    with site.run(is_lost=True) as old:
        create(old, WITH_TABLE, 0, 1)
        assert in_table(old, 2) == [0, 1]
        old.admin.create_backup()
        old.admin.delete_topic(TOPIC)
        create(old, WITH_TABLE, 100)
        assert in_table(old, 1) == [100]
    with site.run(restore="force") as new:
        assert new.read_numbers(TOPIC) == in_table(new, 2) == [0, 1]


def test_files_outlive_the_tiering_until_the_backup_is_turned_off(site: TieredSite) -> None:
    without_tiering = {"remote.storage.enable": False, "remote.log.delete.on.disable": True}
    with site.run(is_lost=True) as old:
        create(old, TIERED, 0)
        directory = directory_of(old, TOPIC)
        old.admin.create_backup()
        old.admin.alter_topic_config(TOPIC, without_tiering)
        wait_until(lambda: not old.admin.list_stored_topics(), TIMEOUT)
    with site.run(restore="force") as new:
        assert new.read_numbers(TOPIC) == [0]
        new.admin.alter_topic_config(TOPIC, without_tiering)
        wait_until(lambda: not new.admin.list_stored_topics(), TIMEOUT)
        new.admin.alter_cluster_config({"backup.uri": None})
        wait_until(lambda: not directory.exists(), TIMEOUT)


# Owning restores


@pytest.mark.slow
def test_table_continues_after_a_clean_end(site: TieredSite) -> None:
    with site.run(brokers=3) as old:
        create(old, WITH_TABLE, 0)
        reader = IncrementalReader(wait_for_table(old, TOPIC, 1))
        old.fill(TOPIC, 1, start=1)
    with site.run(brokers=2) as new:
        upload(new, 2)
        assert new.read_numbers(TOPIC) == in_table(new, 3) == [0, 1, 2]
        assert reader.read(2) == [1, 2]


@pytest.mark.slow
def test_rollback_returns_the_topic_its_table_and_its_groups_to_the_cut(site: TieredSite) -> None:
    def consume(env: Env, count: int) -> list[int]:
        with env.consumer(TOPIC, group_id="readers") as consumer:
            messages = take(consumer, count)
            consumer.commit()
        return numbers(messages)

    with site.run(is_lost=True) as old:
        create(old, WITH_TABLE, 0, 1)
        assert consume(old, 1) == [0]
        old.admin.alter_topic_config(TOPIC, {"remote.log.copy.disable": True})
        old.fill(TOPIC, 1, start=2)
        old.admin.create_backup()
        old.admin.alter_topic_config(TOPIC, {"remote.log.copy.disable": False})
        upload(old, 100, 101)
        assert consume(old, 4) == [1, 2, 100, 101]
        before = wait_for_table(old, TOPIC, 5)
        with site.run(restore="force") as new:
            reader = IncrementalReader(wait_for_table(new, TOPIC, 2))
            old.fill(TOPIC, 1, start=102)
            wait_until(lambda: "Another cluster has restored" in problems(old), TIMEOUT)
            new.admin.alter_topic_config(TOPIC, {"remote.log.copy.disable": False})
            upload(new, 3)
            assert new.read_numbers(TOPIC) == in_table(new, 4) == [0, 1, 2, 3]
            assert reader.read(2, "value") == [b"2", b"3"]
            assert consume(new, 3) == [1, 2, 3]
            assert scan(before).num_rows == 5


@pytest.mark.slow
def test_partitions_that_were_added_after_the_cut_can_be_added_again(site: TieredSite) -> None:
    with site.run(is_lost=True) as old:
        create(old, WITH_TABLE, 0)
        old.admin.create_backup()
        old.admin.create_partitions(TOPIC, 3)
        upload(old, 100, partition=1)
        upload(old, 101, partition=2)
        before = wait_for_table(old, TOPIC, 3)
    with site.run(restore="force") as new:
        assert in_table(new, 1) == [0]
        assert [stored.partitions for stored in new.admin.list_stored_topics()] == [1]
        new.admin.create_partitions(TOPIC, 2)
        upload(new, 1, partition=1)
        assert sorted(new.read_numbers(TOPIC)) == in_table(new, 2) == [0, 1]
        assert scan(before).num_rows == 3


@pytest.mark.slow
def test_topic_that_was_created_after_the_cut_frees_its_name_and_keeps_its_files(
    site: TieredSite, caplog: pytest.LogCaptureFixture
) -> None:
    with site.run(is_lost=True) as old:
        old.admin.create_backup()
        create(old, WITH_TABLE, 100, 101)
        wait_for_table(old, TOPIC, 2)
        uri = str(directory_of(old, TOPIC))
    with site.run(restore="force") as new:
        assert any(uri in record.getMessage() for record in caplog.records if record.levelname == "WARNING")
        create(new, WITH_TABLE, 0)
        assert in_table(new, 1) == [0]
        new.admin.restore_topic("later", uri, force=True)
        assert new.read_numbers("later") == [100, 101]


@pytest.mark.slow
def test_topic_that_another_cluster_has_taken_stays_with_that_cluster(site: TieredSite) -> None:
    with site.run() as old:
        create(old, TIERED, 0)
    with InProcessCluster(site.root / "other", config=SETTINGS) as cluster, contextlib.closing(Env(cluster)) as other:
        other.admin.restore_topic(TOPIC, str(site.history))
        for value in (1, 2):  # The second backup has a read-only topic.
            with site.run() as new:
                upload(other, value)
                wait_until(lambda last=value: new.read_numbers(TOPIC) == list(range(last + 1)), TIMEOUT)


@pytest.mark.slow
def test_one_backup_can_be_restored_twice(site: TieredSite) -> None:
    with site.run() as old:
        create(old, WITH_TABLE, 0)
    with site.run(is_lost=True) as first:
        first.admin.create_backup()
        upload(first, 100, 101)
        wait_for_table(first, TOPIC, 3)
    with site.run(restore="previous") as second:
        upload(second, 1)
        assert second.read_numbers(TOPIC) == in_table(second, 2) == [0, 1]


@pytest.mark.slow
def test_topic_that_was_created_and_deleted_after_the_cut_leaves_no_files(site: TieredSite) -> None:
    with site.run(is_lost=True, config={"backup.retention.ms": 0}) as old:
        old.admin.create_backup()
        create(old, TIERED, 100)
        directory = directory_of(old, TOPIC)
        old.admin.delete_topic(TOPIC)
        wait_until(lambda: not old.admin.list_stored_topics(), TIMEOUT)
    assert directory.exists()
    with site.run(restore="force"):
        wait_until(lambda: not directory.exists(), TIMEOUT)


def test_fenced_cluster_does_not_upload(site: TieredSite) -> None:
    """The restore does not know the topic, so only the state of the backup stops its jobs."""
    with site.run() as old:
        old.admin.create_backup()
        create(old, TIERED | {"remote.upload.interval.ms": 3_600_000})
        wait_until(old.admin.list_stored_topics, TIMEOUT)
        old.fill(TOPIC, 1)
        with site.run(restore="force"), pytest.raises(errors.RemoteLogFenced):
            old.admin.create_backup()
        before = contents(site.history)
    assert contents(site.history) == before


# Copies


def test_copy_has_the_committed_records_that_were_not_uploaded(site: TieredSite) -> None:
    with site.run(is_lost=True) as original, original.producer(transactional_id="open") as producer:
        create(original, TIERED, 0)
        producer.init_transactions()
        producer.begin_transaction()
        producer.produce(TOPIC, b"100").result()
        original.fill(TOPIC, 1, start=1)  # The open transaction keeps it from being uploaded.
        original.admin.create_backup()
        producer.commit_transaction()
        upload(original, 101)
    own_backup = {"backup.uri": str(site.root / "own")}
    with site.run(restore="copy") as copy:
        wait_until(lambda: copy.read_numbers(TOPIC) == [0, 1], TIMEOUT)
        with pytest.raises(errors.InvalidTopic):
            copy.fill(TOPIC, 1)
        copy.admin.alter_cluster_config(own_backup)
    with site.run(config=own_backup) as restored:
        assert restored.read_numbers(TOPIC) == [0, 1]


@pytest.mark.slow
def test_copy_shows_its_instant_until_the_original_releases_the_files(site: TieredSite) -> None:
    options: dict[str, Any] = {"restore": "copy", "data_dir": site.root / "copy"}

    def check_copy() -> None:
        with site.run(**options) as copy:  # A new process has cached nothing.
            assert copy.admin.list_remote_files(TOPIC) == files
            assert copy.read_numbers(TOPIC) == [0, 1]

    with site.run(is_lost=True) as original:
        create(original, TIERED, 0, 1)
        files = original.admin.list_remote_files(TOPIC)
        directory = directory_of(original, TOPIC)
        original.admin.create_backup()
        for value in range(10):  # The original merges these files with the first one.
            upload(original, 100 + value)
        original.admin.delete_records({(TOPIC, 0): 5})
        upload(original, 200)
        check_copy()
    with site.run(restore="force") as original:
        upload(original, 300)
        original.admin.delete_topic(TOPIC)
        wait_until(lambda: not original.admin.list_stored_topics(), TIMEOUT)
        check_copy()
        original.admin.alter_cluster_config({"backup.uri": None})
        wait_until(lambda: not directory.exists(), TIMEOUT)
    with site.run(**options) as copy:
        wait_until(lambda: "start a new copy" in problems(copy), TIMEOUT)
        with pytest.raises(errors.CorruptRemoteObject, match="start a new copy"):
            copy.read_numbers(TOPIC)
        copy.admin.delete_topic(TOPIC)
        wait_until(lambda: not problems(copy), TIMEOUT)


@pytest.mark.slow
def test_copy_changes_neither_the_objects_nor_the_tables_of_the_original(site: TieredSite) -> None:
    config = {"remote.storage.uri": str(site.history), "iceberg.catalog.uri": f"sqlite:///{site.history}/catalog.db"}
    with site.run(config=config) as original:
        deleted = original.topic(config=TIERED)
        original.fill(deleted, 1)
        create(original, WITH_TABLE, 0)
        wait_for_table(original, TOPIC, 1)
        original.admin.create_backup()
        original.admin.delete_topic(deleted)
    before = contents(site.history)
    options: dict[str, Any] = {"config": config, "restore": "copy", "data_dir": site.root / "copy"}
    with site.run(**options) as copy:
        assert copy.read_numbers(TOPIC) == [0]
        with pytest.raises(errors.TopicAlreadyExists):
            create(copy, WITH_TABLE)
        with pytest.raises(errors.ConfigError, match="is a copy"):
            copy.topic(config=TIERED)
    with site.run(**options) as copy:
        copy.admin.alter_cluster_config(config)  # A start on Ray makes the same checks.
        copy.admin.delete_topic(TOPIC)
        with pytest.raises(errors.ConfigError, match="is a copy"):
            copy.admin.restore_topic(TOPIC)
        copy.admin.alter_cluster_config({"remote.storage.uri": str(site.root / "own")})
        with pytest.raises(errors.ConfigError, match="is a copy"):
            copy.topic(config=WITH_TABLE)
        copy.admin.alter_cluster_config({"iceberg.catalog.uri": None})
        create(copy, WITH_TABLE, 100)
        assert in_table(copy, 1) == [100]
    assert contents(site.history) == before
