"""The continuous backup, and the restore as a part of a start."""

from __future__ import annotations

import itertools
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import rayqueue
from rayqueue import errors
from rayqueue.testing import InProcessCluster, wait_until
from tests.server.backup.acceptance.sites import Site, admin_of, back_up, messages, read, write
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT
from tests.support.stored_stage import StoredStage


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


def assert_rejects_writes(cluster: InProcessCluster) -> None:
    with pytest.raises(errors.RayQueueError, match="rejects writes"):
        write(cluster, b"rejected", delivery_timeout_ms=700, request_timeout_ms=500)


# Clean ends and sudden losses


def add_replicas_as_advised(cluster: InProcessCluster, brokers: str) -> None:
    cli = Cli(cluster.bootstrap_servers)
    with admin_of(cluster) as admin:
        (advice,) = (text for text in admin.describe_health().problems if "lack replicas" in text)
        for topic in admin.list_topics(internal=True):
            for one in admin.describe_topic(topic).partitions:
                cli.follow(advice, "reassign", TOPIC=topic, PARTITION=one.partition, BROKERS=brokers)
        wait_until(lambda: admin.describe_health().healthy, TIMEOUT)


@pytest.mark.parametrize(("before", "after"), [(3, 3), (3, 1), (1, 2)])
@pytest.mark.slow
def test_cluster_continues_on_empty_disks_after_a_clean_end(site: Site, before: int, after: int) -> None:
    with site.cluster(brokers=before, coordinators=before) as old, admin_of(old) as admin:
        admin.create_topic("events", partitions=6, config={"min.insync.replicas": min(before, 2)})
        write(old, *(b"%d" % number for number in range(30)))
        queue = rayqueue.Queue(name="jobs", bootstrap_servers=old.bootstrap_servers)
        queue.put("done")
        queue.put("waiting")
        queue.put("delayed", delay=3600)
        assert queue.get(timeout=10) == "done"
        cluster_id = admin.describe_cluster().cluster_id
        expected = sorted((one.partition, one.offset, one.value) for one in messages(old))

    with site.cluster(brokers=after, coordinators=before, replicas=2) as new, admin_of(new) as admin:
        assert admin.describe_cluster().cluster_id == cluster_id
        assert sorted((one.partition, one.offset, one.value) for one in messages(new)) == expected
        assert len({partition.leader for partition in admin.describe_topic("events").partitions}) == after
        queue = rayqueue.Queue(name="jobs", bootstrap_servers=new.bootstrap_servers)
        assert queue.get(timeout=10) == "waiting"
        assert admin.describe_queue("jobs").delayed == 1
        write(new, b"next day")
        if after < before:
            for broker_id in range(after, before):
                new.start_broker(broker_id)
            add_replicas_as_advised(new, "0,1,2")

    with site.cluster() as third:
        assert len(read(third)) == 31


@pytest.mark.parametrize("acks", ["all", 1])
@pytest.mark.slow
def test_clean_end_has_every_write_that_a_running_producer_saw_acknowledged(site: Site, acks: Any) -> None:
    acknowledged = []

    def produce(servers: str) -> None:
        timeouts = {"delivery_timeout_ms": 1500, "request_timeout_ms": 1000}
        with rayqueue.Producer(bootstrap_servers=servers, acks=acks, linger_ms=0, **timeouts) as producer:
            for number in itertools.count():
                producer.produce("events", b"%d" % number).result()
                acknowledged.append(b"%d" % number)

    with ThreadPoolExecutor(1) as pool:
        with site.cluster(brokers=3) as old:
            write(old)
            producing = pool.submit(produce, old.bootstrap_servers)
            wait_until(lambda: len(acknowledged) > 50)
        assert isinstance(producing.exception(), errors.RayQueueError)

    with site.cluster() as new:
        assert read(new) == acknowledged


def test_sudden_loss_needs_force_and_returns_to_the_last_backup(site: Site) -> None:
    with site.cluster(restore="force") as old:
        write(old, b"saved")
        back_up(old)
        write(old, b"lost")
        old.stop(timeout_s=0)
    before = site.objects()

    with pytest.raises(errors.ConfigError, match="force"), site.cluster():
        pass

    assert site.objects() == before
    with site.cluster(restore="force") as new:
        write(new, b"new")
        assert read(new) == [b"saved", b"new"]


def test_disks_win_over_the_backup_even_with_force(site: Site) -> None:
    with site.cluster() as old:
        write(old, b"only on the disks")
        old.stop(timeout_s=0)

    with site.cluster(old.data_dir, restore="force") as restarted:
        assert read(restarted) == [b"only on the disks"]


def test_backup_can_be_enabled_on_a_running_cluster(site: Site) -> None:
    with site.cluster(config={"backup.uri": None}) as old, admin_of(old) as admin:
        write(old, b"before")
        with pytest.raises(errors.ConfigError):
            admin.create_backup()
        admin.alter_cluster_config({"backup.uri": str(site.store)})
        assert admin.create_backup().size > 0

    with site.cluster() as new:
        assert read(new) == [b"before"]


# Owners


@pytest.mark.slow
def test_replaced_owner_stops_accepting_writes(site: Site) -> None:
    with site.cluster() as old:
        write(old, b"saved")
        back_up(old)
        with site.cluster(restore="force") as new:
            with pytest.raises(errors.RemoteLogFenced):
                back_up(old)
            assert_rejects_writes(old)
            write(new, b"new")
            with admin_of(old) as admin:
                advice = " ".join(wait_until(lambda: admin.describe_health().problems))
                Cli(old.bootstrap_servers).follow(advice, "set", URI=site.root / "other-store")
                wait_until(lambda: admin.describe_health().healthy)
            write(old, b"continued")

    with site.cluster() as third:
        assert read(third) == [b"saved", b"new"]


def test_cluster_on_disks_that_are_older_than_its_backup_rejects_writes(site: Site) -> None:
    with site.cluster() as cluster:
        write(cluster, b"first")
    snapshot = shutil.copytree(cluster.data_dir, site.root / "snapshot")
    with site.cluster(cluster.data_dir) as cluster:
        write(cluster, b"second")
    before = site.objects()

    outdated = site.cluster(snapshot)
    try:
        with pytest.raises(errors.RemoteLogFenced):
            outdated.start()
        with admin_of(outdated) as admin:
            with pytest.raises(errors.RemoteLogFenced):
                admin.delete_topic("events")
            admin.alter_cluster_config({"backup.uri": None})
            with pytest.raises(errors.ConfigError):
                admin.alter_cluster_config({"backup.uri": str(site.store)})
    finally:
        outdated.stop()

    assert site.objects() == before


def test_former_location_keeps_no_clean_mark_and_can_be_used_again(site: Site) -> None:
    elsewhere = {"backup.uri": str(site.root / "elsewhere")}
    with site.cluster() as cluster:
        write(cluster, b"first")
    with pytest.raises(errors.ConfigError), site.cluster(cluster.data_dir, elsewhere):
        pass

    with site.cluster(cluster.data_dir) as cluster, admin_of(cluster) as admin:
        admin.alter_cluster_config(elsewhere)
        write(cluster, b"second")
        with pytest.raises(errors.ConfigError), site.cluster():
            pass
        admin.alter_cluster_config({"backup.uri": str(site.store)})

    with site.cluster() as new:
        assert read(new) == [b"first", b"second"]


def test_one_of_two_concurrent_restores_becomes_the_owner(site: Site) -> None:
    with site.cluster() as old:
        write(old, b"saved")
    clusters = [site.cluster(), site.cluster()]

    with ThreadPoolExecutor(2) as pool:
        failures = [start.exception() for start in [pool.submit(cluster.start) for cluster in clusters]]

    try:
        (failure,) = filter(None, failures)
        assert isinstance(failure, errors.RemoteLogFenced | errors.ConfigError)
        write(clusters[failures.index(None)], b"new")
    finally:
        for cluster in clusters:
            cluster.stop()
    with site.cluster() as third:
        assert read(third) == [b"saved", b"new"]


@pytest.mark.slow
def test_restarted_cluster_removes_its_mark_before_it_accepts_writes(site: Site) -> None:
    with site.cluster() as cluster:
        write(cluster, b"first")
    try:
        with site.unmounted():
            with pytest.raises(errors.RemoteStorageError):
                cluster.start(timeout_s=3)
            assert_rejects_writes(cluster)
        write(cluster, b"second")
    finally:
        cluster.stop(timeout_s=0)

    with pytest.raises(errors.ConfigError, match="force"), site.cluster():
        pass


@pytest.mark.slow
def test_operator_can_continue_without_the_store(site: Site) -> None:
    with site.cluster() as cluster:
        write(cluster, b"first")
    shutil.rmtree(site.store.parent)
    try:
        with pytest.raises(errors.RemoteStorageError):
            cluster.start(timeout_s=3)
        with admin_of(cluster) as admin:
            admin.alter_cluster_config({"backup.uri": None})
        write(cluster, b"second")
    finally:
        cluster.stop()


def test_copy_has_another_id_and_never_changes_the_store(site: Site) -> None:
    with site.cluster() as original, admin_of(original) as admin:
        write(original, b"saved")
        cluster_id = admin.describe_cluster().cluster_id
    before = site.objects()

    with site.cluster(restore="copy") as copy, admin_of(copy) as admin:
        assert admin.describe_cluster().cluster_id != cluster_id
        write(copy, b"trial")
        with pytest.raises(errors.ConfigError):
            admin.alter_cluster_config({"backup.uri": str(site.store)})
    with site.cluster(copy.data_dir, restore="copy") as copy:
        assert read(copy) == [b"saved", b"trial"]

    assert site.objects() == before


def test_cluster_cannot_use_the_store_of_another_one(site: Site) -> None:
    with site.cluster():
        pass
    before = site.objects()

    with site.cluster(config={"backup.uri": None}) as other, admin_of(other) as admin:
        with pytest.raises(errors.ConfigError):
            admin.alter_cluster_config({"backup.uri": str(site.store)})
        write(other, b"still writable")
    with pytest.raises(errors.ConfigError), site.cluster(other.data_dir):
        pass

    assert site.objects() == before


# Faults of the store


def test_missing_store_stops_no_producer_and_starts_no_empty_cluster(site: Site) -> None:
    with site.cluster() as cluster:
        with site.unmounted():
            write(cluster, b"during the outage")
            with pytest.raises(errors.RemoteStorageError, match="does not exist"):
                back_up(cluster, timeout=0.2)
            with pytest.raises(errors.RemoteStorageError), site.cluster(restore="force"):
                pass
        back_up(cluster)

    with site.cluster() as new:
        assert read(new) == [b"during the outage"]


@pytest.mark.parametrize("pattern", ["objects/*.data", "objects/*.index", "backups/*.json"])
@pytest.mark.slow
def test_damaged_backup_changes_nothing_and_leaves_the_previous_one(site: Site, pattern: str) -> None:
    with site.cluster() as old:
        write(old, b"first")
        back_up(old)
        write(old, b"second")
    newest = max(site.store.glob(pattern))
    newest.write_bytes(newest.read_bytes()[:-3] + b"bad")
    before = site.objects()
    disks = site.root / "new"

    with pytest.raises(errors.CorruptRemoteObject, match=newest.name), site.cluster(disks):
        pass

    assert site.objects() == before
    with site.cluster(disks, restore="previous") as new:
        write(new, b"third")
    with site.cluster() as new:
        assert read(new) == [b"first", b"third"]


def test_owner_uploads_the_records_of_a_lost_object_again(site: Site) -> None:
    with site.cluster() as old:
        for value in (b"first", b"second", b"third"):
            write(old, value)
            back_up(old)
        sorted(site.store.glob("objects/*.data"))[1].unlink()

    with site.cluster() as new:
        assert read(new) == [b"first", b"second", b"third"]


# Cost


def test_idle_cluster_writes_nothing(site: Site) -> None:
    with site.cluster() as cluster:
        write(cluster, b"value")
        first = back_up(cluster)

        assert back_up(cluster).number == first.number


@pytest.mark.slow
def test_objects_do_not_grow_with_the_partitions_or_the_backups(site: Site) -> None:
    with site.cluster() as old, admin_of(old) as admin:
        admin.create_topic("events", partitions=20)
        with rayqueue.Producer(bootstrap_servers=old.bootstrap_servers) as producer:
            for _ in range(40):
                for partition in range(20):
                    producer.produce("events", b"value", partition=partition)
                producer.flush()
                admin.create_backup()

    assert len(list(site.store.glob("objects/*.data"))) < 20
    with site.cluster() as new:
        assert len(read(new)) == 800


@pytest.mark.slow
def test_store_shrinks_with_a_compacted_topic_and_after_a_deletion(site: Site) -> None:
    config = {"log.retention.check.interval.ms": 50, "backup.retention.ms": 0}
    latest = {}
    with site.cluster(config=config) as old, admin_of(old) as admin:
        compaction = {"cleanup.policy": "compact", "segment.ms": 50, "delete.retention.ms": 0}
        admin.create_topic("state", partitions=1, config=compaction)
        with rayqueue.Producer(bootstrap_servers=old.bootstrap_servers) as producer:
            producer.produce("state", b"value", key=b"deleted")
            for _ in range(20):
                write(old, os.urandom(100_000), topic="temporary")
                for key in (b"a", b"b", b"c"):
                    latest[key] = os.urandom(30_000)
                    producer.produce("state", latest[key], key=key).result()
                admin.create_backup()
            producer.produce("state", None, key=b"deleted").result()
            producer.produce("state", latest[b"a"], key=b"a").result()
        admin.delete_topic("temporary")

        def has_shrunk() -> bool:
            write(old, b"tick")
            admin.create_backup()
            return site.size() < 8 * 90_000

        wait_until(has_shrunk)

    with site.cluster() as new:
        restored = {message.key: message.value for message in messages(new, "state")}
        assert restored.pop(b"deleted", None) is None
        assert restored == latest


# Visibility


def test_status_shows_the_backup_and_why_it_cannot_continue(site: Site) -> None:
    with site.cluster() as old:
        cli = Cli(old.bootstrap_servers)
        number = cli.json("backup", "create")["number"]
        assert cli.json("status")["backup"]["number"] == number
        assert cli.json("backup", "describe")["backups"][0]["number"] == number

        with site.cluster(restore="force") as new:
            cli("backup", "create", status=1)

            status = cli.json("status", status=1)
            assert [finding["subject"] for finding in status["findings"]] == ["backup"]
            assert status["backup"]["rejects_writes"]
            assert Cli(new.bootstrap_servers).json("status")["healthy"]


@pytest.mark.slow
def test_offline_partition_is_named_as_the_cause(site: Site) -> None:
    with site.cluster(brokers=2) as cluster, admin_of(cluster) as admin:
        admin.create_topic("single", partitions=2, replication_factor=1)
        cluster.stop_replica(1)

        with pytest.raises(errors.RemoteStorageError):
            admin.create_backup(timeout=0.1)

        wait_until(lambda: "Partition single-" in admin.describe_health().backup.cause)
        cluster.start_replica(1)
        admin.create_backup()


@pytest.mark.parametrize("pattern", ["objects/*.data", "objects/*.index", "backups/*.json"])
@pytest.mark.slow
def test_verify_finds_a_damaged_object_without_a_cluster(site: Site, pattern: str) -> None:
    with site.cluster() as cluster:
        cli = Cli(cluster.bootstrap_servers)
        back_up(cluster)  # The cluster's own first backup could otherwise come before or after the first write.
        write(cluster, b"first")
        back_up(cluster)
        write(cluster, b"second")
    retained = {backup["number"] for backup in cli.json("backup", "verify", site.store)}
    assert cli.json("backup", "describe", site.store)["has_shut_down"]
    damaged = max(site.store.glob(pattern))
    damaged.write_bytes(damaged.read_bytes()[:-5])

    newest, *older = cli.json("backup", "verify", site.store, status=1)

    assert damaged.name in newest["problems"][0]
    # The entry before a damaged one also lists a backup that has been retired since, and whose objects may be gone.
    older = [backup for backup in older if backup["number"] in retained]
    assert older
    assert not any(backup["problems"] for backup in older)


@pytest.mark.slow
def test_status_advises_to_deploy_a_restored_stage(site: Site) -> None:
    with site.cluster() as cluster:
        write(cluster, b"a")
        stage = StoredStage({"bootstrap_servers": cluster.bootstrap_servers}, "index", "events", "", name="index")
        stage.report("running")

    with site.cluster() as cluster, admin_of(cluster) as admin:
        assert "deploy it again" in " ".join(Cli(cluster.bootstrap_servers)("status").stdout.lower().split())
        stage.settings = {"bootstrap_servers": cluster.bootstrap_servers}
        stage.deploy()
        assert admin.describe_stage("index").reason == ""
