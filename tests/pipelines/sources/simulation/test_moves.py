"""Files that move in a real directory or in a bucket on loopback, with one worker and a virtual clock."""

from __future__ import annotations

import gzip
import os
import shutil
import time
from dataclasses import replace
from random import Random

import msgspec
import pytest

from rayqueue.common.protocol.ledger import (
    FILE_PREFIX,
    LISTED_KEY,
    RETRY_PREFIX,
    RetryRequest,
    decode_file_entry,
    path_in,
    path_key,
    shard_of,
)
from rayqueue.pipelines.sources.files import source as file_source, stores
from rayqueue.pipelines.sources.files.birth_times import birth_time_ns
from rayqueue.pipelines.sources.files.source import FileOptions, FileSource
from rayqueue.pipelines.sources.files.stores import open_file_store
from rayqueue.pipelines.sources.source import Step
from tests.pipelines.sources.cloud_bucket import StoredObject, serve_cloud_bucket
from tests.pipelines.sources.integration.support import write
from tests.pipelines.sources.simulation.simulation import random_spec
from tests.pipelines.sources.simulation.world import Target, World

SHARDS = 8


class Reader:
    """A source with the ledger that it has written."""

    def __init__(self, world, origin, **options):
        self.world = world
        self.options = replace(FileOptions(str(origin), None, "**", {}, False, False, 0.0, SHARDS), **options)
        self.ledger = {}
        self.rows = []
        self.letters = 0
        self.restart()

    def restart(self, **options):
        self.options = replace(self.options, **options)
        store = open_file_store(self.options.origin)
        self.source = FileSource(self.world.spec, self.options, store, Target(self.world, "record"))
        for shard in range(SHARDS):
            self.source.state.acquire(shard, {key: value for (one, key), value in self.ledger.items() if one == shard})

    def run(self, polls=4, interval_s=4, after_listing=lambda: None):
        """Returns the sorted new rows."""
        self.rows = []
        for _ in range(polls):
            self.source.begin_poll(self.source.state.poll + 1)
            self.world.scheduler.sleep(interval_s * 1_000_000)
            after_listing()
            step = Step()
            self.source.read(step, 0.0)
            work = step.to_checkpoint("target", 0)
            self.ledger |= work.ledger_entries
            self.letters += len(work.letters)
            self.rows += [row.decode("latin-1") for one in work.results for row in one.rows.column(0).to_pylist()]
        return sorted(self.rows)

    def entries(self):
        values = {key: value for (_, key), value in self.ledger.items() if key.startswith(FILE_PREFIX)}
        return {path_in(FILE_PREFIX, key): decode_file_entry(value) for key, value in values.items()}

    def reported(self):
        states = {path: entry.reported_state for path, entry in self.entries().items()}
        return {path: state for path, state in states.items() if state != "done"}

    def retry(self, path, rows):
        request = msgspec.json.encode(RetryRequest(self.entries()[path].retries + 1, rows))
        self.source.state.on_request(shard_of(path, SHARDS), path_key(RETRY_PREFIX, path), request)

    def forget_inodes(self):
        """Leaves only the fields that an entry without an inode has."""
        for place, value in self.ledger.items():
            entry = msgspec.structs.replace(decode_file_entry(value), inode=0, born_ns=0)
            self.ledger[place] = msgspec.json.encode(entry)
        self.restart()


@pytest.fixture
def world():
    world = World(Random(0), replace(random_spec(Random(0)), dead_letter_topic="letters"), trace=False)
    with world.virtual_time(file_source):
        yield world


@pytest.fixture(params=["birth times", "no birth times"])
def root(request, tmp_path, monkeypatch):
    if request.param == "no birth times":
        monkeypatch.setattr(stores, "birth_time_ns", lambda *_: 0)
    return tmp_path


@pytest.fixture
def reader(world, root):
    write(root / "app.log", "1\n2\n")
    reader = Reader(world, root)
    assert reader.run() == ["1", "2"]
    return reader


@pytest.fixture
def bucket(monkeypatch):
    with serve_cloud_bucket(monkeypatch) as bucket:
        yield bucket.objects


def append(path, text):
    with open(path, "a") as file:
        file.write(text)


# Directories


@pytest.mark.parametrize("name", ["processed/app.log", "app.log.done", "caf\udce9/app.log"], ids=ascii)
def test_moved_file_continues_there_and_back(reader, root, name):
    os.renames(root / "app.log", root / name)
    assert reader.run() == []
    append(root / name, "3\n")
    reader.restart()
    assert reader.run() == ["3"]
    (root / name).rename(root / "app.log")
    if not stores.birth_time_ns(str(root), os.stat(root)):  # A move and a write between two listings need a decision.
        assert reader.run() == []
    append(root / "app.log", "4\n")
    assert (reader.run(), reader.reported()) == (["4"], {})


@pytest.mark.parametrize("polls_between", [0, 4])
def test_rotated_log_keeps_its_last_lines(reader, root, polls_between):
    rows = []
    for number in (3, 5, 7):
        append(root / "app.log", f"{number}\n")
        for old, new in [("app.log.2", "app.log.3"), ("app.log.1", "app.log.2"), ("app.log", "app.log.1")]:
            if (root / old).exists():
                (root / old).rename(root / new)
        write(root / "app.log", f"{number + 1}\n")
        rows += reader.run(polls_between)
    assert (sorted(rows + reader.run()), reader.reported(), reader.letters) == (list("345678"), {}, 0)


def rotate(root, name, content, suffix=".1"):
    (root / name).rename(root / (name + suffix))
    write(root / name, content)


def test_finished_log_that_is_rotated_to_an_excluded_name_makes_room_for_a_new_one(reader, root):
    reader.restart(pattern="*.log")
    rotate(root, "app.log", "3\n")
    assert (reader.run(), reader.reported()) == (["3"], {})


@pytest.mark.parametrize("written", ["", "1\n"])
@pytest.mark.parametrize(("pattern", "rows"), [("*.log", ["4"]), ("**/*.log*", ["2", "3", "4"])])
def test_unread_rows_at_an_excluded_name_are_reported(world, root, written, pattern, rows):
    write(root / "app.log", written)
    reader = Reader(world, root, pattern="*.log")
    reader.run()
    append(root / "app.log", "2\n")
    for suffix, content in [("-20260130", "3\n"), ("-20260131", "4\n")]:
        rotate(root, "app.log", content, suffix)
        assert (reader.run(), reader.reported()) == ([], {"app.log": "held"})
    reader.restart(pattern=pattern)
    new_rows = reader.run()
    for path in reader.reported():
        reader.retry(path, "all")
    assert (sorted(new_rows + reader.run()), reader.reported()) == (rows, {})


@pytest.mark.parametrize(
    ("pattern", "backup", "state"),
    [("*.log", "app.log.bak", "changed"), ("*.log", "old/app.log", "changed"), ("**", "app.log.bak", "held")],
)
def test_corrected_file_with_a_backup_is_reported(reader, root, pattern, backup, state):
    reader.restart(pattern=pattern)
    os.renames(root / "app.log", root / backup)
    write(root / "app.log", "7\n2\n")
    assert (reader.run(), reader.reported()) == ([], {"app.log": state})


@pytest.mark.parametrize("allow_overwrites", [False, True])
@pytest.mark.parametrize("polls_between", [0, 4])
def test_copy_of_a_truncated_log_is_held(reader, root, allow_overwrites, polls_between):
    reader.restart(allow_overwrites=allow_overwrites)
    write(root / "app.log", "4\n")
    rows = reader.run(polls_between)
    write(root / "app.log.1", "1\n2\n3\n")
    rows += reader.run()
    assert reader.reported() == {"app.log.1": "held"} | ({} if allow_overwrites else {"app.log": "changed"})
    for path, state in reader.reported().items():
        reader.retry(path, "missing" if state == "held" else "all")
    assert (sorted(rows + reader.run()), reader.reported()) == (["3", "4"], {})


@pytest.mark.parametrize("format", [None, "text"])
@pytest.mark.parametrize(
    ("original", "copy"),
    [
        ("app.log", "app.log.gz"),
        ("app.log", "app.log.1.gz"),
        ("app.log.1", "app.log.2.gz"),
        ("app.log-20260131", "app.log-20260131.gz"),
    ],
)
def test_compressed_rotation_is_held(reader, root, original, copy, format):
    reader.restart(format=format)
    (root / "app.log").rename(root / original)
    assert reader.run() == []
    (root / copy).write_bytes(gzip.compress(b"1\n2\n3\n"))
    (root / original).unlink()
    assert (reader.run(), reader.reported()) == ([], {copy: "held"})
    reader.retry(copy, "missing")
    assert (reader.run(), reader.reported()) == (["3"], {})


def test_rotations_with_other_rows_are_new(reader, root):
    write(root / "app.log.1", "3\n")
    (root / "app.log.2.gz").write_bytes(gzip.compress(b"4\n5\n6\n"))
    assert (reader.run(), reader.reported()) == (["3", "4", "5", "6"], {})


def test_moved_file_keeps_its_format_when_it_is_read_from_its_start(reader, root):
    (root / "app.log").rename(root / "app.done")
    reader.run()
    reader.retry("app.done", "all")
    assert reader.run() == ["1", "2"]
    write(root / "app.done", "3\n")
    assert (reader.run(), reader.reported()) == ([], {"app.done": "changed"})
    reader.retry("app.done", "all")
    assert (reader.run(), reader.reported()) == (["3"], {})


def test_renamed_directory_takes_its_failed_rows_along(world, root):
    world.unfit.add(b"bad")
    write(root / "a/x.txt", "1\nbad\n")
    write(root / "a/y.txt", "1\n")
    reader = Reader(world, root)
    reader.run()
    (root / "a").rename(root / "b")
    assert (reader.run(), reader.reported(), reader.letters) == ([], {"b/x.txt": "failed"}, 1)
    write(root / "b/x.txt", "1\n2\n")
    assert (reader.run(), reader.reported()) == (["2"], {})


def test_files_with_one_version_swap_their_names(world, root):
    for name in ("a.txt", "b.txt"):
        write(root / name, f"{name}\n")
        os.utime(root / name, (1, 1))
    reader = Reader(world, root)
    reader.run()
    for old, new in [("a.txt", "c"), ("b.txt", "a.txt"), ("c", "b.txt")]:
        (root / old).rename(root / new)
    assert reader.run() == []
    append(root / "a.txt", "3\n")
    assert (reader.run(), reader.reported()) == (["3"], {})


@pytest.mark.parametrize("duplicate", [os.link, shutil.copy2])
def test_link_or_copy_is_a_new_file(reader, root, duplicate):
    duplicate(root / "app.log", root / "other.log")
    assert (reader.run(), reader.reported()) == (["1", "2"], {})


def test_links_to_an_unread_file_keep_separate_positions(world, root):
    write(root / "a.txt", "")
    reader = Reader(world, root)
    reader.run()
    append(root / "a.txt", "1\n")
    for name in ("b.txt", "c.txt"):
        os.link(root / "a.txt", root / name)
    (root / "a.txt").unlink()
    assert reader.run() == ["1", "1"]
    (root / "c.txt").rename(root / "d.txt")
    assert (reader.run(), reader.reported()) == ([], {})


def test_link_whose_original_is_deleted_before_the_read_has_moved(reader, root):
    os.link(root / "app.log", root / "other.log")
    reader.run(1)
    assert reader.run(1, after_listing=(root / "app.log").unlink) + reader.run() == []


def test_link_to_a_file_that_the_pattern_has_excluded_is_a_new_file(reader, root):
    reader.restart(pattern="other*")
    os.link(root / "app.log", root / "other.log")
    assert reader.run(10) == ["1", "2"]


def test_reused_inode_with_other_rows_is_a_new_file(reader, root, monkeypatch):
    monkeypatch.setattr(stores, "birth_time_ns", lambda *_: 0)
    (root / "app.log").rename(root / "other.log")
    write(root / "other.log", "7\n8\n9\n")
    assert reader.run() == ["7", "8", "9"]


def test_birth_time_reveals_a_reused_inode_with_the_same_rows(world, tmp_path, monkeypatch):
    monkeypatch.setattr(stores, "birth_time_ns", lambda path, _: len(path))
    write(tmp_path / "a.txt", "1\n")
    reader = Reader(world, tmp_path)
    reader.run()
    (tmp_path / "a.txt").rename(tmp_path / "other.txt")
    write(tmp_path / "other.txt", "1\n")
    assert reader.run() == ["1"]


@pytest.mark.parametrize(("decision", "rows"), [("all", ["1", "2", "3"]), ("missing", ["3"])])
def test_without_birth_times_a_changed_file_with_a_known_inode_is_held(reader, root, monkeypatch, decision, rows):
    """It has either moved and grown, or is a new file with a reused inode and the same first rows."""
    monkeypatch.setattr(stores, "birth_time_ns", lambda *_: 0)
    os.renames(root / "app.log", root / "tuesday/app.log")
    append(root / "tuesday/app.log", "3\n")
    assert (reader.run(), reader.reported()) == ([], {"tuesday/app.log": "held"})
    reader.retry("tuesday/app.log", decision)
    assert (reader.run(), reader.reported()) == (rows, {})


def test_birth_time_survives_a_move_and_a_write(tmp_path):
    write(tmp_path / "a", "1")
    born_ns = birth_time_ns(str(tmp_path / "a"), os.stat(tmp_path / "a"))
    assert born_ns == 0 or abs(born_ns - time.time_ns()) < 600e9
    (tmp_path / "a").rename(tmp_path / "b")
    write(tmp_path / "b", "2")
    assert birth_time_ns(str(tmp_path / "b"), os.stat(tmp_path / "b")) == born_ns
    assert birth_time_ns(str(tmp_path), os.stat(tmp_path / "b")) == 0


@pytest.mark.parametrize("backup", [None, "app.log~"])
@pytest.mark.parametrize(
    ("content", "rows", "reported"), [("1\n2\n3\n", ["3"], {}), ("2\n", [], {"app.log": "changed"})]
)
def test_file_that_an_editor_replaces_keeps_its_position(reader, root, backup, content, rows, reported):
    write(root / "new.tmp", content)
    if backup:
        (root / "app.log").rename(root / backup)
    (root / "new.tmp").rename(root / "app.log")
    assert (reader.run(), reader.reported()) == (rows, reported)


def test_reused_inode_of_a_replaced_file_is_no_rotation(reader, root, monkeypatch):
    monkeypatch.setattr(stores, "birth_time_ns", lambda *_: 0)
    (root / "app.log").rename(root / "other.log")
    write(root / "other.log", "7\n8\n9\n")
    write(root / "app.log", "2\n")
    assert (reader.run(), reader.reported()) == (["7", "8", "9"], {"app.log": "changed"})


def test_rewritten_file_may_return_to_its_first_inode(reader, root):
    (root / "app.log").rename(root / "first.tmp")
    write(root / "app.log", "1\n2\n3\n")
    assert reader.run() == ["3"]
    write(root / "first.tmp", "1\n2\n3\n4\n")
    (root / "first.tmp").rename(root / "app.log")
    assert reader.run() == ["4"]


@pytest.mark.parametrize(("decision", "rows"), [("all", ["1", "2", "3"]), ("missing", ["3"]), ("none", [])])
def test_new_log_with_the_rows_of_the_rotated_one_is_held(reader, root, decision, rows):
    (root / "app.log").rename(root / "app.log.1")
    write(root / "app.log", "1\n2\n")
    assert (reader.run(), reader.reported()) == ([], {"app.log": "held"})
    append(root / "app.log", "3\n")
    assert (reader.run(), reader.reported()) == ([], {"app.log": "held"})
    reader.retry("app.log", decision)
    assert (reader.run(), reader.reported()) == (rows, {})


def test_same_rows_at_a_path_that_was_empty_are_new(reader, root):
    os.renames(root / "app.log", root / "processed/app.log")
    reader.run()
    write(root / "app.log", "1\n2\n")
    assert (reader.run(), reader.reported()) == (["1", "2"], {})


def test_waiting_file_that_moves_gets_no_dead_letter(reader, root):
    append(root / "app.log", "3\n")
    reader.run(1)
    (root / "app.log").rename(root / "other.log")
    assert (reader.run(), reader.reported(), reader.letters) == (["3"], {}, 0)


def test_file_that_moves_during_its_read_continues_after_the_committed_rows(world, root, monkeypatch):
    monkeypatch.setattr("rayqueue.pipelines.sources.source.MAX_STEP_BYTES", 1)
    world.unfit.add(b"bad")  # A failed row ends a chunk, and each step takes one chunk.
    write(root / "a.txt", "1\nbad\n2\nbad\n3\n")
    reader = Reader(world, root)
    assert reader.run(2) == ["1"]
    (root / "a.txt").rename(root / "b.txt")
    assert (reader.run(12), reader.reported(), reader.letters) == (["2", "3"], {"b.txt": "failed"}, 2)


def test_waiting_file_that_another_one_overwrites_gets_a_dead_letter(reader, root):
    write(root / "other.log", "5\n")
    reader.run()
    append(root / "app.log", "3\n")
    reader.run(1)
    (root / "other.log").rename(root / "app.log")
    assert (reader.run(), reader.letters) == ([], 1)


def test_restored_directory_is_not_read_again(world, tmp_path, monkeypatch):
    write(tmp_path / "in/a.txt", "1\n")
    reader = Reader(world, tmp_path / "in")
    reader.run()
    (tmp_path / "in").rename(tmp_path / "old")
    shutil.copytree(tmp_path / "old", tmp_path / "in")
    monkeypatch.delattr(stores.DirectoryFiles, "open")
    assert (reader.run(), reader.reported()) == ([], {})


@pytest.mark.parametrize("polls_before", [0, 1])
def test_entry_without_an_inode_follows_its_file(reader, root, polls_before):
    reader.forget_inodes()
    reader.run(polls_before)
    append(root / "app.log", "3\n") if polls_before else None
    (root / "app.log").rename(root / "app.log.1")
    write(root / "app.log", "4\n")
    assert (reader.run(), reader.reported()) == (["3", "4"][1 - polls_before :], {})


# Buckets


@pytest.fixture
def objects(world, bucket):
    bucket["in/a.txt"] = StoredObject(b"1\n", 0)
    reader = Reader(world, "s3://bucket")
    assert reader.run(1) == ["1"]
    return reader


def test_object_that_is_deleted_after_its_copy_has_moved(objects, bucket):
    bucket["processed/a.txt"] = bucket["in/a.txt"]
    assert objects.run(3) == []
    bucket["in/a.txt"] = StoredObject(b"2\n", 0)
    assert (objects.run(8), objects.reported()) == (["2"], {})


def test_object_that_moves_back_during_the_wait_is_no_copy(objects, bucket, world):
    bucket["other/a.txt"] = bucket["in/a.txt"]
    objects.run(3)
    bucket["in/a.txt"] = StoredObject(b"1\n", world.now_s)
    assert objects.run(3) == []
    del bucket["other/a.txt"]
    assert objects.run(8) == []


def test_copy_of_an_object_that_stays_is_new(objects, bucket):
    bucket["other/a.txt"] = bucket["in/a.txt"]
    assert (objects.run(6), objects.reported()) == (["1"], {})


@pytest.mark.parametrize(("decision", "rows"), [("all", ["1"]), ("missing", []), ("none", [])])
@pytest.mark.parametrize(("key", "modified_s"), [("in/b.txt", 0), ("later/a.txt", 1000)])
def test_object_with_another_name_or_a_later_time_is_held(objects, bucket, key, modified_s, decision, rows):
    del bucket["in/a.txt"]
    objects.run(1)
    bucket[key] = StoredObject(b"1\n", modified_s)
    assert (objects.run(2), objects.reported()) == ([], {key: "held"})
    objects.retry(key, decision)
    assert (objects.run(2), objects.reported()) == (rows, {})


@pytest.mark.parametrize(("key", "reported"), [("day=3/a.txt", {"day=3/a.txt": "held"}), ("old/day=1/a.txt", {})])
def test_object_in_another_partition_is_held(world, bucket, key, reported):
    bucket["day=1/a.txt"] = StoredObject(b"1\n", 0)
    reader = Reader(world, "s3://bucket")
    reader.run(1)
    bucket[key] = bucket.pop("day=1/a.txt")
    assert (reader.run(2), reader.reported()) == ([], reported)
    reader.retry(key, "all")
    assert (reader.run(1), reader.entries()[key].read_as) == (["1"], "" if reported else "day%3D1/a.txt")


@pytest.mark.parametrize("is_overwritten", [False, True])
@pytest.mark.parametrize(
    ("stopped_s", "has_listing_time", "is_held"), [(60, True, False), (86_400, True, True), (60, False, True)]
)
def test_object_has_moved_only_if_its_original_was_seen_shortly_before(
    objects, bucket, world, stopped_s, has_listing_time, is_held, is_overwritten
):
    objects.run(2, 86_400)
    if not has_listing_time:
        objects.ledger = {place: value for place, value in objects.ledger.items() if place[1] != LISTED_KEY}
    world.scheduler.sleep(stopped_s * 1_000_000)
    del bucket["in/a.txt"]
    bucket["processed/a.txt"] = StoredObject(b"1\n", world.now_s)
    if is_overwritten:
        bucket["in/a.txt"] = StoredObject(b"2\n", world.now_s)
    objects.restart()
    assert "1" not in objects.run()
    assert objects.reported() == ({"processed/a.txt": "held"} if is_held else {})


def test_overwritten_objects_may_return_to_an_earlier_content(world, bucket):
    reader = Reader(world, "s3://bucket", allow_overwrites=True)
    for time_s, (key, row) in enumerate([("a", "1"), ("a", "2"), ("a", "1"), ("a", "3"), ("b", "1")]):
        bucket[f"{key}/state.txt"] = StoredObject(f"{row}\n".encode(), time_s)
        assert reader.run(2) == [row]


def test_only_azure_waits_for_the_end_of_a_line(world, bucket):
    bucket["a.txt"] = StoredObject(b"1\n12")
    assert Reader(world, "s3://bucket").run(1) == Reader(world, "gs://bucket").run(1) == ["1", "12"]
    reader = Reader(world, "az://bucket")
    assert reader.run() == []
    bucket["a.txt"] = StoredObject(b"1\n125000\n")
    assert reader.run() == ["1", "125000"]
    bucket["a.txt"] = StoredObject(b"1\n125000\n3")
    assert (reader.run(), reader.run(4, 30)) == ([], ["3"])


def test_append_blob_that_never_pauses_is_read_up_to_its_last_line_break(world, bucket):
    def flush():
        bucket["a.log"] = StoredObject(bucket["a.log"].data + b"00\n25")

    bucket["a.log"] = StoredObject(b"25")
    reader = Reader(world, "az://bucket")
    for _ in range(2):
        assert set(reader.run(6, 20, flush)) == {"2500"}


@pytest.mark.parametrize("small_file_bytes", [0, 1 << 20])
@pytest.mark.parametrize(("key", "rows"), [("a.txt", ["1", "2"]), ("a.png", ["1\n2\n"])])
def test_gzip_encoded_object_is_decompressed(world, bucket, monkeypatch, key, rows, small_file_bytes):
    monkeypatch.setattr(stores, "SMALL_FILE_BYTES", small_file_bytes)
    bucket[key] = StoredObject(gzip.compress(b"1\n2\n"), is_gzip_encoded=True)
    assert Reader(world, "gs://bucket").run(1) == rows


def test_gzip_encoded_object_without_ranges_is_reported_with_its_cause(world, bucket):
    bucket["a.txt"] = StoredObject(gzip.compress(b"1\n"), is_gzip_encoded=True, ignores_range=True)
    reader = Reader(world, "gs://bucket")
    assert reader.run(1) == [] and "Content-Encoding" in reader.source.problem
