"""The backup with a hanging store, a full disk, an interrupted restore, a newer format and long workloads."""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
import tracemalloc
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

import rayqueue
from rayqueue import errors
from rayqueue.actors.deployment import restore
from rayqueue.common.format.backup import BackupStore
from rayqueue.server.backup import manager, participant
from rayqueue.testing import InProcessCluster, wait_until
from tests.server.backup.acceptance.sites import Site, admin_of, back_up, read, write

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


@contextlib.contextmanager
def hanging_upload(
    cluster: InProcessCluster, start: Callable[[InProcessCluster], Any] = back_up
) -> Iterator[Future[Any]]:
    """Starts a backup whose store hangs between the cut and the first read of a log, until the block ends."""
    has_started = threading.Event()
    may_continue = threading.Event()

    def hang(store: object) -> None:
        has_started.set()
        may_continue.wait()

    with patch.object(participant, "check_marker", hang), ThreadPoolExecutor(1) as pool:
        try:
            backup = pool.submit(start, cluster)
            wait_until(has_started.is_set)
            yield backup
        finally:
            may_continue.set()


def deleted_open_files(cluster: InProcessCluster) -> list[str]:
    paths = []
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            paths.append(os.readlink(descriptor))
    suffixes = ".arrow (deleted)", ".arrow.zst (deleted)"
    return [path for path in paths if path.startswith(str(cluster.data_dir)) and path.endswith(suffixes)]


def test_hanging_store_delays_no_write_or_deletion_and_the_backup_keeps_its_instant(site: Site) -> None:
    with site.cluster() as old, admin_of(old) as admin:
        write(old, b"first")
        write(old, b"other", topic="deleted")
        with hanging_upload(old) as backup:
            write(old, b"after the cut")
            admin.delete_records({("events", 0): 2})
            admin.delete_topic("deleted")
            wait_until(lambda: not old.segment_files(0, "deleted"))
        backup.result()
        old.stop(timeout_s=0)

    with site.cluster(restore="force") as new:
        assert (read(new), read(new, "deleted")) == ([b"first"], [b"other"])


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="It needs /proc.")
def test_full_disk_gets_the_space_of_pinned_segments_back(site: Site) -> None:
    with site.cluster() as old, admin_of(old) as admin:
        write(old, b"deleted")
        with hanging_upload(old) as backup:
            admin.delete_records({("events", 0): 1})
            assert deleted_open_files(old)
            with old.full_disk(0):
                wait_until(lambda: not deleted_open_files(old))
        backup.result()
        old.stop(timeout_s=0)

    with site.cluster(restore="force") as new:
        assert read(new) == []


def test_cancelled_shutdown_does_not_wait_for_its_upload(site: Site) -> None:
    with site.cluster() as cluster:
        write(cluster, b"first")
        coordinator = cluster._active_coordinator()
        with hanging_upload(cluster, lambda _: coordinator.finish_backup(0.1)):
            coordinator.cancel_shutdown()
            write(cluster, b"second")


def test_store_does_not_grow_while_one_broker_cannot_upload(site: Site) -> None:
    checked_store = participant.BackupParticipant._checked_store

    def fail_on_one_broker(self: Any, uri: str) -> BackupStore:
        if self._context.broker_id == 1:
            raise errors.RemoteStorageError("Access denied.")
        return checked_store(self, uri)

    with site.cluster(brokers=2) as cluster, admin_of(cluster) as admin:
        admin.create_topic("events", partitions=2, config={"partitioner": "round_robin"})
        with (
            patch.object(participant.BackupParticipant, "_checked_store", fail_on_one_broker),
            patch.object(manager, "UPLOAD_RETRY_DELAYS_S", ()),
        ):
            for _ in range(4):
                write(cluster, *[b"value"] * 10)
                with pytest.raises(errors.RemoteStorageError):
                    admin.create_backup(timeout=0.1)
            assert len(list(site.store.glob("objects/*.data"))) <= 1
        admin.create_backup()


def test_overdue_backup_makes_the_cluster_unhealthy_until_the_store_returns(site: Site) -> None:
    config = {"backup.interval.ms": 100}
    with (
        patch.object(manager, "OVERDUE_GRACE_S", 0),
        site.cluster(config=config) as cluster,
        admin_of(cluster) as admin,
    ):
        with site.unmounted():
            wait_until(lambda: any(str(site.store.parent) in text for text in admin.describe_health().problems))
        wait_until(lambda: admin.describe_health().healthy)


def test_cuts_succeed_while_topics_are_created_and_deleted(site: Site) -> None:
    is_done = threading.Event()
    with site.cluster(brokers=2) as cluster, admin_of(cluster) as admin, ThreadPoolExecutor(2) as pool:

        def churn(prefix: str) -> None:
            for number in itertools.takewhile(lambda _: not is_done.is_set(), itertools.count()):
                write(cluster, b"value", topic=f"{prefix}-{number}")
                admin.delete_topic(f"{prefix}-{number}")

        workers = [pool.submit(churn, prefix) for prefix in "ab"]
        try:
            wait_until(lambda: admin.create_backup(timeout=30).number > 10, 60)
        finally:
            is_done.set()
        for worker in workers:
            worker.result()


@pytest.mark.parametrize("step", ["_write_logs", "_install_broker", "_install_coordinator"])
def test_interrupted_restore_can_be_repeated_without_force(site: Site, step: str) -> None:
    with site.cluster() as old:
        write(old, b"saved")
    disks = site.root / "new"
    with patch.object(restore, step, side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        site.cluster(disks, brokers=2).start()

    with site.cluster(disks) as new:
        assert read(new) == [b"saved"]


def test_restore_replaces_no_foreign_files(site: Site) -> None:
    with site.cluster():
        pass
    notes = site.root / "new" / "0" / "notes.txt"
    notes.parent.mkdir(parents=True)
    notes.write_text("important")
    before = site.objects()

    with pytest.raises(errors.StorageError), site.cluster(site.root / "new"):
        pass

    assert notes.read_text() == "important" and site.objects() == before


def test_backup_of_a_newer_release_is_left_alone(site: Site) -> None:
    with site.cluster():
        pass
    journal = BackupStore.open(str(site.store)).journal
    entry = journal.newest()
    journal.append(replace(entry, sequence=entry.sequence + 1, version=entry.version + 1))
    before = site.objects()

    for mode in (None, "force", "previous"):
        with pytest.raises(errors.UnsupportedVersion), site.cluster(restore=mode):
            pass

    assert site.objects() == before


def test_copy_moves_on_when_the_owner_deletes_the_backup_that_it_is_reading(site: Site) -> None:
    download = restore._download_objects
    with site.cluster(config={"backup.retention.ms": 0}) as original, admin_of(original) as admin:
        write(original, b"old")
        admin.create_backup()
        (old_object,) = site.store.glob("objects/*.data")

        def download_late(*args: Any) -> Any:
            if old_object.exists():
                admin.delete_records({("events", 0): 1})
                for value in (b"second", b"third"):
                    write(original, value)
                    admin.create_backup()
                wait_until(lambda: not old_object.exists())
            return download(*args)

        with patch.object(restore, "_download_objects", download_late), site.cluster(restore="copy") as copy:
            assert read(copy) == [b"second", b"third"]


@pytest.mark.soak
def test_memory_does_not_grow_with_the_backlog(site: Site) -> None:
    with site.cluster() as cluster:
        write(cluster, *[os.urandom(500_000)] * 2_000)
        tracemalloc.start()
        try:
            size = back_up(cluster, timeout=120).size
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    print(f"A backlog of {size / 1e6:.0f} MB needed {peak / 1e6:.0f} MB.")
    assert size > 1e9 and peak < 150e6


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_store_stays_small_after_a_million_queue_items(site: Site) -> None:
    config = {"backup.interval.ms": 500, "log.retention.check.interval.ms": 500}
    with site.cluster(config=config) as old:
        queue = rayqueue.Queue(name="jobs", bootstrap_servers=old.bootstrap_servers)
        queue.put("keeps the start of the log", delay=3600)
        items = [os.urandom(200)] * 1_000
        largest = 0
        for _ in range(1_000):
            queue.put_nowait_batch(items)
            queue.get_nowait_batch(len(items))
            largest = max(largest, site.size())
    on_disk = sum(path.stat().st_size for path in old.data_dir.glob("0/partitions/*/*"))

    print(f"The store has {site.size():,} bytes and had up to {largest:,}. The logs have {on_disk:,}.")
    assert largest < 150e6  # The items have over 200 MB, and the queue frees them by whole segments.
    with site.cluster() as new, admin_of(new) as admin:
        assert admin.describe_queue("jobs").waiting == 1
