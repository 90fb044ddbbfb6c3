"""What happens in real directories and buckets, with one worker and a virtual clock."""

from __future__ import annotations

import errno
import gzip
import io
import os
from contextlib import closing
from dataclasses import replace
from random import Random

import pytest

from benchmarks.bucket import serve_bucket
from rayqueue.errors import ConfigError
from rayqueue.pipelines.sources import files_api
from rayqueue.pipelines.sources.files import source as file_source, stores
from rayqueue.pipelines.sources.files.read import looks_unfinished
from rayqueue.pipelines.sources.files.selection import FileSelection
from rayqueue.pipelines.sources.files.source import FileOptions, FileSource
from rayqueue.pipelines.sources.files.stores import BucketFiles, DirectoryFiles, FileChanged, ListedFile, StoreError
from rayqueue.pipelines.sources.source import Step
from tests.pipelines.sources.integration.support import parquet, write
from tests.pipelines.sources.simulation.simulation import random_spec
from tests.pipelines.sources.simulation.world import Target, World


def options_for(directory, pattern="**"):
    return FileOptions(str(directory), None, pattern, {}, False, False, 0.0, 1)


class Landing:
    def __init__(self, world, directory):
        self.world = world
        store = DirectoryFiles(str(directory))
        self.source = FileSource(world.spec, options_for(directory), store, Target(world, "record"))
        self.source.state.acquire(0, {})
        self.rows = []

    def run(self, seconds, after_listing=lambda: None):
        """Polls once in each second. Returns the numbers of the waiting and the failed files."""
        for _ in range(seconds):
            self.source.begin_poll(self.source.state.poll + 1)
            self.world.scheduler.sleep(1_000_000)
            after_listing()
            step = Step()
            self.source.read(step, 0.0)
            for result in step.to_checkpoint("target", 0).results:
                self.rows += result.rows.column(0).to_pylist()
        return self.source.state.backlog(0)[:2]


@pytest.fixture
def landing(tmp_path):
    world = World(Random(0), replace(random_spec(Random(0)), dead_letter_topic=None), trace=False)
    with world.virtual_time(file_source):
        yield Landing(world, tmp_path)


@pytest.fixture
def bucket(monkeypatch):
    with serve_bucket() as bucket:
        for name, value in bucket.environment.items():
            monkeypatch.setenv(name, value)
        yield bucket


def select(directory, pattern="**"):
    return FileSelection(pattern, None).list_files(DirectoryFiles(str(directory)))


def paths(listing):
    return sorted(file.path for file in listing.files)


# Writers


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.csv", b"n\n2500\n"),
        ("a.csv", "n\n2500\n".encode("utf-16")),
        ("a.jsonl", b'{"a": {"b": 1}  }'),
        ("a.parquet", parquet(n=[1])),
        ("a.pdf", b"%PDF-1.7 %%EOF\n"),
        ("a.jpg", b"\xff\xd8\xff123\xff\xd9"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_only_a_cut_file_looks_unfinished(name, content):
    for data in (content, content[:-2], content[:-3]):
        assert looks_unfinished(io.BytesIO(data), ListedFile(name, "1", len(data)), None) == (data != content)


@pytest.mark.parametrize(
    ("first", "final"),
    [("a.txt", "a.txt"), ("b.txt", "a.txt"), ("a.txt.x7", "a.txt"), ("a.txt.gz", "a.txt.gz"), ("b.txt.gz", "a.txt.gz")],
)
def test_stalled_upload_arrives_once(landing, tmp_path, first, final):
    content = gzip.compress(b"1\n2500\n") if final.endswith(".gz") else b"1\n2500\n"
    write(tmp_path / first, content[:-3])
    assert landing.run(20) == (1, 0)
    write(tmp_path / first, content)
    (tmp_path / first).rename(tmp_path / final)
    assert (landing.run(6), landing.rows) == ((0, 0), [b"1", b"2500"])


def test_file_without_a_last_line_break_is_read_after_the_timeout(landing, tmp_path):
    write(tmp_path / "a.txt", "1")
    assert (landing.run(65), landing.rows) == ((0, 0), [b"1"])


def test_stalled_array_is_not_read_before_its_rename(landing, tmp_path):
    write(tmp_path / "b.json", '[\n{"n":1},\n')
    assert (landing.run(20), landing.rows) == ((1, 0), [])


def test_writer_that_pauses_only_within_lines_is_read(landing, tmp_path):
    with open(tmp_path / "a.log", "wb", buffering=0) as file:
        file.write(b"25")
        for _ in range(6):
            landing.run(20)
            file.write(b"00\n25")
    assert set(landing.rows) == {b"2500"}


def test_file_that_never_pauses_is_read_up_to_its_last_line_break(landing, tmp_path):
    with open(tmp_path / "a.log", "wb", buffering=0) as file:
        file.write(b"25")
        landing.run(70, lambda: file.write(b"00\n25"))
        assert set(landing.rows) == {b"2500"}
        file.write(b"00")
    assert (landing.run(130), landing.rows) == ((0, 0), [b"2500"] * 71)


def test_poll_waits_only_for_the_lines_that_a_growing_file_had(landing, tmp_path):
    with open(tmp_path / "a.log", "wb", buffering=0) as file:
        file.write(b"1\n")  # The file has n lines at poll n.
        for _ in range(2):
            before = len(landing.rows)
            landing.run(70, lambda: file.write(b"1\n"))
            assert len(landing.rows) > before
            assert landing.source.state.is_caught_up(0, len(landing.rows))
            assert not landing.source.state.is_caught_up(0, len(landing.rows) + 1)


def test_poll_waits_for_the_last_line_of_a_file_that_has_stopped_growing(landing, tmp_path):
    with open(tmp_path / "a.log", "wb", buffering=0) as file:
        for _ in range(70):
            if not landing.rows:
                file.write(b"\n1")
            landing.run(1)
    assert landing.rows and not landing.source.state.is_caught_up(0, 1)
    assert landing.run(60) == (0, 0)


def test_read_of_a_growing_file_ends_if_a_longer_version_overwrites_it(tmp_path, monkeypatch):
    monkeypatch.setattr(stores, "SMALL_FILE_BYTES", 0)
    write(tmp_path / "a.log", "1\n2\n3\n")
    with DirectoryFiles(str(tmp_path)).open(ListedFile("a.log", "earlier", 4, is_growing=True)) as content:
        assert content.read(2) == b"1\n"
        write(tmp_path / "a.log", "7\n8\n9\n")
        with pytest.raises(FileChanged):
            content.read(2)


# Listings


@pytest.mark.parametrize("number", [errno.EACCES, errno.ESTALE])
def test_unreadable_directory_is_reported_and_delays_no_other(landing, tmp_path, monkeypatch, number):
    def deny(path, scandir=os.scandir):
        if path.endswith("/private/"):
            raise OSError(number, os.strerror(number))
        return scandir(path)

    write(tmp_path / "private/a.txt", "1\n")
    write(tmp_path / "public/a.txt", "2\n")
    landing.run(1)
    write(tmp_path / "private/b.txt", "3\n")
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", deny)
        assert landing.run(1) == (2, 1)  # The known file in it has not vanished.
        assert landing.run(5) == (0, 1)
        assert not select(tmp_path, "pu*/*").unlisted
    assert (landing.run(6), sorted(landing.rows)) == ((0, 0), [b"1", b"2", b"3"])


@pytest.mark.parametrize(
    ("pattern", "selected", "ignored"),
    [
        ("**", ["_1.JPG", "_d=1/a.csv", "_raw/a.png"], [".a.csv", "_a.csv", "_raw/a.csv"]),
        ("_*", ["_1.JPG", "_a.csv"], []),
        ("[_a]*.csv", ["_a.csv"], []),
        ("_raw/*.csv", ["_raw/a.csv"], []),
        ("absent/**", [], []),
    ],
)
def test_hidden_files_that_look_like_data_are_counted(tmp_path, bucket, pattern, selected, ignored):
    data = ["_1.JPG", "_d=1/a.csv", "_raw/a.png", ".a.csv", "_a.csv", "_raw/a.csv"]
    for name in [*data, "_SUCCESS", "._1.JPG", "_temporary/a.png", ".git/a.csv", "_a.csv.tmp"]:
        write(tmp_path / name, "1")
        bucket.objects[name] = b"1"
    for listing in (select(tmp_path, pattern), FileSelection(pattern, None).list_files(BucketFiles(bucket.uri))):
        assert (paths(listing), sorted(listing.ignored)) == (selected, ignored)


@pytest.mark.slow
@pytest.mark.parametrize("log", ["_delta_log/0.json", ".hoodie/hoodie.properties", "metadata/00001-af.metadata.json"])
def test_table_is_refused(landing, tmp_path, bucket, log):
    for name in (f"t/{log}", "t/data/day=1/a.txt", "t2/a.txt"):
        write(tmp_path / name, "1\n")
        bucket.objects[name] = b"1\n"
    assert (landing.run(6), landing.rows) == ((0, 1), [b"1"])
    for root in (tmp_path, bucket.uri):
        for directory, pattern in [("/t", "**"), ("/t/data/day=1", "**"), ("", "t/data/**")]:
            assert isinstance(files_api._inspect(options_for(f"{root}{directory}", pattern), False), ConfigError)
        assert list(files_api._inspect(options_for(root, "*/data/**"), False)[2]) == ["t/"]


def test_link_out_of_the_directory_is_never_followed(tmp_path):
    root = tmp_path / "in"
    write(tmp_path / "in2/secret", "1")
    write(root / "a", "2")
    for name, destination in {"file": "in2/secret", "directory": "in2", "inside": "in/a"}.items():
        (root / name).symlink_to(tmp_path / destination)
    listing = select(root)
    assert (paths(listing), sorted(listing.ignored)) == (["a", "inside"], ["directory/", "file"])
    assert not select(root, "directory/*").files
    (root / "a").rename(tmp_path / "moved")
    (root / "a").symlink_to(tmp_path / "moved")
    with pytest.raises(FileChanged):
        DirectoryFiles(str(root)).open(min(listing.files))


@pytest.mark.parametrize("key", ["d/bad//a", "d/bad/../a"])
def test_invalid_key_fails_only_its_directory(bucket, key):
    bucket.objects.update(dict.fromkeys(["in/a", "in/d/a", "in/z/a", f"in/{key}"], b"1"))
    listing = FileSelection("**", None).list_files(BucketFiles(f"{bucket.uri}/in"))
    assert (paths(listing), list(listing.unlisted)) == (["a", "d/a", "z/a"], ["d/bad/"])
    with pytest.raises(StoreError, match="Rename"):
        FileSelection("d/bad/*", None).list_files(BucketFiles(f"{bucket.uri}/in"))


def test_only_the_fixed_prefix_is_listed(bucket):
    FileSelection("a/b/c*/d", None).list_files(BucketFiles(bucket.uri))
    assert bucket.requests == ["a/b/"]


def test_read_ahead_is_bounded_and_downloads_each_block_once(bucket, monkeypatch):
    monkeypatch.setattr(stores, "SMALL_FILE_BYTES", 0)
    monkeypatch.setattr(stores, "BLOCK_BYTES", 10)
    monkeypatch.setattr(stores, "PREFETCHED_BYTES", 40)
    bucket.objects.update(a=os.urandom(15), b=os.urandom(95), c=os.urandom(3))
    with closing(BucketFiles(bucket.uri)) as store:
        files = list(store.list_files(bool))
        store.open(files[0], files[1:])
        assert [(file.path, start) for file, start in store._downloads] == [("a", 0), ("a", 10), ("b", 0), ("b", 10)]
        for index, file in enumerate(files):
            content = store.open(file, files[index + 1 :])
            assert b"".join(content.read(7) for _ in range(20)) == bucket.objects[file.path]
    assert [bucket.requests.count(name) for name in "abc"] == [2, 10, 1]
