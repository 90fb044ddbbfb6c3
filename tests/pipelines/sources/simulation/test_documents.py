"""What `track_changes` deletes and keeps in real directories and buckets, with one worker and a virtual clock."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
from contextlib import contextmanager
from dataclasses import replace
from random import Random

import msgspec
import pytest
from obstore.store import MemoryStore

from rayqueue.common.protocol.ledger import RETRY_PREFIX, RetryRequest, decode_file_entry, path_key
from rayqueue.pipelines.sources.files import source as file_source, stores
from rayqueue.pipelines.sources.files.source import FileOptions, FileSource
from rayqueue.pipelines.sources.source import Step
from tests.pipelines.sources.integration.support import write
from tests.pipelines.sources.simulation.simulation import random_spec
from tests.pipelines.sources.simulation.world import Target, World


class Mirror:
    def __init__(self, world, root):
        self.world = world
        self.root = root
        self.ledger = {}

    def deploy(self, pattern="**"):
        options = FileOptions(str(self.root), "binary", pattern, {}, False, False, 0.0, 1, track_changes=True)
        self.store = stores.open_file_store(options.origin)
        self.source = FileSource(self.world.spec, options, self.store, Target(self.world, "record"))
        self.source.state.acquire(0, {key: value for key, value in self.ledger.items() if value})

    def run(self, seconds=6, polls=True):
        """Returns the new records. A tombstone is its path after a minus sign."""
        rows = []
        for _ in range(seconds):
            if polls:
                self.source.begin_poll(self.source.state.poll + 1)
            self.world.scheduler.sleep(1_000_000)
            step = Step()
            self.source.read(step, 0.0)
            work = step.to_checkpoint("target", 0)
            self.ledger |= {key: value for (_, key), value in work.ledger_entries.items()}
            for result in work.results:
                rows += result.rows.column(0).to_pylist()
        return sorted(row.decode().replace(f"{self.root}/", "-") for row in rows)

    def state(self, path):
        return decode_file_entry(self.ledger[b"file/" + path.encode()]).state

    def request(self, path, *fields):
        key = path_key(RETRY_PREFIX, path)
        self.ledger[key] = msgspec.json.encode(RetryRequest(*fields))
        self.source.state.on_request(0, key, self.ledger[key])


@pytest.fixture
def world():
    world = World(Random(0), replace(random_spec(Random(0)), dead_letter_topic="letters"), trace=False)
    with world.virtual_time(file_source):
        yield world


@pytest.fixture
def set_mounts(tmp_path, monkeypatch):
    """A function that replaces the system's table with one that has some directories as bind mounts."""

    def set_mounts(*directories, number=2, origin="/volume"):
        lines = [f"{number} 1 8:{number} {origin} {path} rw shared:1 - ext4 /dev/sda rw\n" for path in directories]
        stores.MOUNT_TABLE.write_text("".join(lines) + "1 0 8:1 / / rw - ext4 /dev/sda rw\n")

    monkeypatch.setattr(stores, "MOUNT_TABLE", tmp_path / "mountinfo")
    set_mounts()
    return set_mounts


@pytest.fixture
def mirror(world, tmp_path, set_mounts):
    mirror = Mirror(world, tmp_path / "docs")
    for path in ("a", "d/b", "d/c"):
        write(mirror.root / path, path[-1])
    mirror.deploy()
    assert mirror.run() == ["a", "b", "c"]
    return mirror


def test_deleted_file_leaves_the_ledger_and_can_return(mirror, tmp_path):
    (mirror.root / "a").rename(tmp_path / "a")
    assert mirror.run() == ["-a"]
    assert mirror.ledger[b"file/a"] is None
    mirror.deploy()
    (tmp_path / "a").rename(mirror.root / "a")
    assert mirror.run() == ["a"]


@pytest.mark.parametrize(("begin", "seconds"), [(os.unlink, 2), (lambda path: write(path, ""), 10)])
def test_saving_the_same_content_writes_nothing(mirror, begin, seconds):
    begin(mirror.root / "a")
    assert mirror.run(seconds) == []
    write(mirror.root / "a", "a")
    assert mirror.run() == []
    mirror.request("a", 1, "all")
    assert mirror.run() == ["a"]


def test_unfit_version_keeps_the_record_until_the_deletion(mirror):
    mirror.world.unfit.add(b"unfit")
    write(mirror.root / "a", "unfit")
    assert (mirror.run(), mirror.state("a")) == ([], "failed")
    mirror.request("a", 1, "all")
    (mirror.root / "a").unlink()
    assert mirror.run() == ["-a"]


@pytest.mark.parametrize("directory", ["", "d"])
@pytest.mark.parametrize("leaves_mount_point", [False, True])
def test_mount_that_is_away_for_a_minute_deletes_nothing(mirror, set_mounts, tmp_path, directory, leaves_mount_point):
    path = mirror.root / directory
    set_mounts(path)  # The files have moved to this mount since their read, and have kept their versions.
    assert mirror.run(1) == []
    set_mounts()
    path.rename(tmp_path / "away")
    if leaves_mount_point:
        write(path / "NOT_MOUNTED", "")
    assert mirror.run(65) == []
    assert mirror.source.problem or mirror.state("d/b") == "missing"
    shutil.copytree(tmp_path / "away", path, dirs_exist_ok=True)
    assert (mirror.run(), mirror.state("d/b")) == ([], "done")


def test_renamed_or_emptied_folder_needs_no_confirmation_even_after_a_remount(mirror, set_mounts):
    (mirror.root / "d").rename(mirror.root / "e")
    assert mirror.run() == ["-d/b", "-d/c", "b", "c"]
    set_mounts(mirror.root)
    assert mirror.run(1) == []
    set_mounts(mirror.root, number=3)
    (mirror.root / "e/b").unlink()
    (mirror.root / "e/c").unlink()
    assert mirror.run() == ["-e/b", "-e/c"]
    (mirror.root / "a").unlink()
    assert (mirror.run(), mirror.state("a")) == ([], "missing")


@contextmanager
def bind_mount(origin, point):
    if subprocess.run(["mount", "--bind", origin, point], check=False).returncode:
        pytest.skip("This system permits no bind mount.")
    try:
        yield
    finally:
        subprocess.run(["umount", point], check=True)


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("mount"), reason="A bind mount needs root.")
def test_missing_bind_mount_deletes_nothing(world, tmp_path):
    for path in ("docs/a", "volume/b", "volume/e/c"):
        write(tmp_path / path, path[-1])
    point = tmp_path / "docs/d/my share"
    point.mkdir(parents=True)
    mirror = Mirror(world, tmp_path / "docs")
    mirror.deploy()
    with bind_mount(tmp_path / "volume", point):
        assert mirror.run() == ["a", "b", "c"]
    write(point / "new", "new")
    assert (mirror.run(), mirror.source.state.backlog(0).failed_files) == (["new"], 2)
    with bind_mount(tmp_path / "volume", point):
        assert mirror.run() == []
        shutil.rmtree(point / "e")
        assert mirror.run() == ["-d/my share/e/c"]


def test_mount_that_vanishes_during_a_listing_deletes_nothing(mirror, set_mounts, monkeypatch):
    def list_and_unmount(*arguments, list_files=mirror.store.list_files):
        yield from list_files(*arguments)
        set_mounts()
        shutil.rmtree(mirror.root / "d")

    set_mounts(mirror.root / "d")
    assert mirror.run(1) == []
    with monkeypatch.context() as patch:
        patch.setattr(mirror.store, "list_files", list_and_unmount)
        assert mirror.run(1) == []
    assert (mirror.run(), mirror.state("d/b")) == ([], "missing")


@pytest.mark.parametrize("destination", ["nowhere", "d"])
def test_dangling_link_to_a_directory_deletes_nothing(mirror, destination):
    write(mirror.root / "d/e/f", "f")
    assert mirror.run() == ["f"]
    shutil.rmtree(mirror.root / "d")
    (mirror.root / "d").symlink_to(destination)
    assert (mirror.run(), mirror.state("d/b"), mirror.state("d/e/f")) == ([], "missing", "missing")


def test_entry_of_release_0_5_needs_a_witness_in_its_directory(mirror):
    for key, value in mirror.ledger.items():
        mirror.ledger[key] = msgspec.json.encode(msgspec.json.decode(value) | {"mount": mirror.store.mount_of("", {})})
    mirror.deploy()
    (mirror.root / "d/b").unlink()
    assert mirror.run() == ["-d/b"]
    (mirror.root / "d/c").unlink()
    assert (mirror.run(), mirror.state("d/c")) == ([], "missing")


def test_only_a_confirmation_deletes_a_missing_file(mirror):
    stores.MOUNT_TABLE.unlink()
    assert mirror.run(1) == []
    shutil.rmtree(mirror.root / "d")
    assert mirror.run() == []
    write(mirror.root / "d/new", "new")
    mirror.request("d/b", 1, "missing")
    mirror.request("d/c", 1, "none")
    assert mirror.run() == ["new"]
    assert (mirror.state("d/b"), mirror.state("d/c")) == ("missing", "done")
    mirror.request("d/b", 2, "missing", True)
    mirror.request("d/c", 2, "missing", True)
    assert mirror.run() == ["-d/b"]
    # A new owner receives the old confirmation again.
    write(mirror.root / "d/b", "b")
    assert mirror.run() == ["b"]
    shutil.rmtree(mirror.root / "d")
    assert mirror.run() == []
    mirror.deploy()
    assert mirror.run() == []


def test_file_of_another_volume_at_the_same_mount_point_is_no_witness(mirror, set_mounts):
    set_mounts(mirror.root / "d")
    assert mirror.run(1) == []
    set_mounts(mirror.root / "d", origin="/other")
    (mirror.root / "d/b").unlink()
    assert (mirror.run(), mirror.state("d/b")) == ([], "missing")


def test_new_file_in_an_empty_mount_point_is_no_witness(mirror, monkeypatch):
    stores.MOUNT_TABLE.unlink()
    with monkeypatch.context() as mounted:
        mounted.setattr(os.path, "ismount", lambda path: path.endswith("/d"))
        write(mirror.root / "d/b", "b2")
        assert mirror.run() == ["b2"]
    (mirror.root / "d/b").unlink()
    assert (mirror.run(), mirror.state("d/b")) == ([], "missing")


def test_unreadable_directory_deletes_nothing(mirror, monkeypatch):
    def scandir(path, real=os.scandir):
        if str(path).endswith("/d/"):
            raise OSError(errno.EACCES, "Permission denied")
        return real(path)

    with monkeypatch.context() as denied:
        denied.setattr(os, "scandir", scandir)
        assert (mirror.run(), mirror.state("d/b")) == ([], "done")
    assert (mirror.run(), mirror.source.state.backlog(0).failed_files) == ([], 0)


def test_file_that_is_listed_without_its_size_is_not_empty(mirror):
    mirror.store._describe = lambda path, _: stores.ListedFile(path, "unknown", 0)
    assert mirror.run() == []


@pytest.mark.parametrize("destination", ["../outside", "nowhere"])
def test_ignored_link_deletes_nothing(mirror, tmp_path, destination):
    (mirror.root / "a").rename(tmp_path / "outside")
    (mirror.root / "a").symlink_to(destination)
    assert (mirror.run(), mirror.state("a")) == ([], "missing")


def test_changed_pattern_deletes_nothing(mirror):
    mirror.deploy("d/b")
    (mirror.root / "d/c").unlink()
    assert (mirror.run(), mirror.state("a")) == ([], "done")
    mirror.deploy()
    assert mirror.run() == ["-d/c"]


@pytest.mark.parametrize("failed_lookups", [0, 1, 3])
def test_partial_listing_deletes_nothing(mirror, tmp_path, failed_lookups):
    (mirror.root / "a").rename(tmp_path / "a")
    assert mirror.run(1) == []
    (tmp_path / "a").rename(mirror.root / "a")
    outage = [None] * failed_lookups
    look_up = mirror.store.look_up
    mirror.store.look_up = lambda path: outage.pop() if outage else look_up(path)
    assert mirror.run(polls=False) == []
    assert (mirror.run(), mirror.state("a")) == ([], "done")


def test_bucket_needs_a_confirmation_only_if_it_is_empty(world, monkeypatch):
    bucket = MemoryStore()
    monkeypatch.setattr(stores, "open_cloud_store", lambda *_: bucket)
    for path in ("1/a", "2/b", "3/c"):
        bucket.put(path, b"old")
    mirror = Mirror(world, "s3://docs")
    mirror.deploy()
    assert mirror.run() == ["old"] * 3
    bucket.delete("1/a")
    bucket.put("2/b", b"")
    bucket.put("3/c", b"new")
    assert mirror.run() == ["-1/a", "-2/b", "new"]
    bucket.delete("3/c")
    assert (mirror.run(), mirror.state("3/c")) == ([], "missing")
    mirror.source.close()
