"""Archiving topics to Parquet files, and loading Parquet files into topics."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from datetime import date, datetime
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyarrow import fs

import rayqueue
from rayqueue import TopicPartition, TopicRange
from rayqueue.errors import ArchiveMismatch, ConfigError, OffsetOutOfRange, SchemaMismatch, UnknownTopicOrPartition
from rayqueue.testing import wait_until
from tests.acceptance.support import TIMEOUT, Env, logged_warnings

TIME = 1_700_000_000_000


def archive(env: Env, topic: Any, path: Any, **options: Any) -> rayqueue.TopicArchive:
    return rayqueue.to_parquet(topic, path, bootstrap_servers=env.servers, **options)


def load(env: Env, path: Any, topic: str, **options: Any) -> rayqueue.TopicLoad:
    return rayqueue.from_parquet(path, topic, bootstrap_servers=env.servers, **options)


def rows(table: pa.Table) -> list[tuple[int, int]]:
    return sorted(zip(table["partition"].to_pylist(), table["offset"].to_pylist(), strict=True))


def every(*counts: int) -> list[tuple[int, int]]:
    return [(partition, offset) for partition, count in enumerate(counts) for offset in range(count)]


def records(env: Env, topic: str) -> pa.Table:
    """Returns all records without the topic column, sorted by partition and offset."""
    with env.consumer(topic) as consumer:
        tables = list(consumer.iter_batches(stop_at="latest"))
    return pa.concat_tables(tables).sort_by([("partition", "ascending"), ("offset", "ascending")]).drop(["topic"])


def killed(env: Env, code: str, *arguments: str, progress: Callable[[], int], least: int) -> None:
    """Runs code in a new process, and kills it when `progress` returns at least `least`."""
    script = f"import sys, rayqueue\nservers, *given = sys.argv[1:]\n{code}"
    process = subprocess.Popen([sys.executable, "-c", script, env.servers, *arguments])
    try:
        wait_until(lambda: progress() >= least or process.poll() is not None, TIMEOUT)
        assert process.poll() is None
    finally:
        process.kill()
        process.wait()


def test_round_trip_preserves_records_partitions_and_order(env: Env, tmp_path: Path) -> None:
    topic, copy = env.topic(partitions=3), env.topic(partitions=3)
    for n in range(200):
        key, value = (None, b"k%d" % (n % 7))[n % 2], (None, b"", b"%d" % n)[n % 3]
        headers = [("h", b"1"), ("h", None)] if n % 5 == 0 else None
        env.default_producer.produce(topic, value, key, partition=n % 2, headers=headers, timestamp=TIME + n)
    env.default_producer.flush()
    done = archive(env, topic, tmp_path, max_records=30)
    assert (done.records, len(done.files), done.archived.offsets) == (200, 8, 200)
    assert done.files[0] == f"{topic}-0-{0:020}-{30:020}.parquet"
    assert load(env, tmp_path, copy).records == 200
    assert records(env, copy).equals(records(env, topic))
    assert load(env, tmp_path, copy).records == 200
    assert records(env, copy).num_rows == 200


def test_archive_writes_only_missing_records(env: Env, tmp_path: Path) -> None:
    topic = env.topic(partitions=2)
    env.fill(topic, 100, 0)
    assert archive(env, topic, tmp_path).records == 100
    assert archive(env, topic, tmp_path) == ([], 0, rayqueue.topic_range(topic, bootstrap_servers=env.servers))
    env.fill(topic, 50, 0)
    env.fill(topic, 70, 1)
    done = archive(env, topic, tmp_path, max_bytes=1)
    assert done.records == 120 and len(done.files) == 2
    assert rows(pq.read_table(tmp_path)) == every(150, 70)
    (tmp_path / done.files[0]).unlink()
    assert archive(env, topic, tmp_path).records == 50
    metadata = pq.read_metadata(tmp_path / done.files[1]).metadata[b"rayqueue"]
    assert b'"start": 0, "end": 70' in metadata and topic.encode() in metadata


@pytest.mark.slow
def test_killed_archive_job_resumes_without_duplicates(env: Env, tmp_path: Path) -> None:
    topic = env.topic(partitions=2)
    for partition in range(2):
        env.fill(topic, 20_000, partition)
    # The range extends beyond the log, so the job cannot finish before it is killed.
    code = """
unfinished = rayqueue.TopicRange(given[0], {0: [(0, 30_000)], 1: [(0, 30_000)]})
rayqueue.to_parquet(unfinished, given[1], max_records=500, bootstrap_servers=servers)
"""
    for files in (3, 30):
        killed(env, code, topic, str(tmp_path), progress=lambda: len(list(tmp_path.glob("*.parquet"))), least=files)
    archive(env, topic, tmp_path)
    assert rows(pq.read_table(tmp_path)) == every(20_000, 20_000)


def test_concurrent_archive_jobs_write_each_record_once(env: Env, tmp_path: Path) -> None:
    topic = env.topic(partitions=2)
    for partition in range(2):
        env.fill(topic, 1000, partition)
    done: list[rayqueue.TopicArchive] = []
    threads = [
        threading.Thread(target=lambda size=size: done.append(archive(env, topic, tmp_path, max_records=size)))
        for size in (30, 70)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT)
    assert sum(one.records for one in done) == 2000
    assert rows(pq.read_table(tmp_path)) == every(1000, 1000)
    assert not list(tmp_path.glob(".*.draft"))


def test_interrupt_leaves_only_complete_files(env: Env, tmp_path: Path) -> None:
    topic = env.topic(partitions=2)
    env.fill(topic, 100, 0)
    beyond = TopicRange(topic, {0: [(0, 200)], 1: [(0, 10)]})  # The job waits for the missing records.

    def interrupt() -> None:
        wait_until(lambda: len(list(tmp_path.glob("*.parquet"))) == 3, TIMEOUT)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        threading.Thread(target=interrupt).start()
        archive(env, beyond, tmp_path, max_records=30)
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        ".lock",
        *(f"{topic}-0-{start:020}-{start + 30:020}.parquet" for start in (0, 30, 60)),
    ]


def test_stale_temporary_files_are_removed(env: Env, tmp_path: Path) -> None:
    topic = env.topic()
    old, new = tmp_path / ".old.draft", tmp_path / ".new.draft"
    for path in (old, new):
        path.touch()
    os.utime(old, (0, 0))
    archive(env, topic, tmp_path)
    assert not old.exists() and new.exists()


def test_custom_file_system_and_uri(env: Env, tmp_path: Path) -> None:
    topic, copy = env.topic(), env.topic()
    env.fill(topic, 100)
    elsewhere = fs.SubTreeFileSystem(str(tmp_path), fs.LocalFileSystem())
    assert archive(env, topic, "a/b", filesystem=elsewhere, max_records=40).records == 100
    assert load(env, (tmp_path / "a").as_uri(), copy).records == 100
    assert records(env, copy).equals(records(env, topic))


def test_relative_and_home_paths(env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    topic = env.topic()
    env.fill(topic, 10)
    paths = ("~/a", "a", "./b/../a", tmp_path / "a", (tmp_path / "a").as_uri())
    assert [archive(env, topic, path).records for path in paths] == [10, 0, 0, 0, 0]


def test_compacted_topic(env: Env, tmp_path: Path) -> None:
    config = {"cleanup.policy": "compact", "segment.bytes": 1024, "min.cleanable.dirty.ratio": 0.01}
    topic = env.topic(config=config)
    for n in range(300):
        env.default_producer.produce(topic, b"%d" % n, b"k%d" % (n % 3))
        if n % 20 == 0:
            env.default_producer.flush()
    env.default_producer.flush()

    def left() -> int:
        return records(env, topic).num_rows

    wait_until(lambda: left() < 200, TIMEOUT)
    done = archive(env, topic, tmp_path, max_records=10)
    assert done.archived.offsets == 300 and done.records < 300
    assert archive(env, topic, tmp_path).records == 0
    newest = {row["key"]: row["value"] for row in pq.read_table(tmp_path).sort_by("offset").to_pylist()}
    assert newest == {b"k0": b"297", b"k1": b"298", b"k2": b"299"}


def test_directory_of_another_topic_is_rejected(env: Env, tmp_path: Path) -> None:
    topic, other = env.topic(), env.topic()
    env.fill(topic, 10)
    env.fill(other, 10)
    archive(env, topic, tmp_path)
    with pytest.raises(ArchiveMismatch):
        archive(env, other, tmp_path)
    env.admin.delete_topic(topic)
    env.admin.create_topic(topic)
    with pytest.raises(ArchiveMismatch):
        archive(env, topic, tmp_path)


@pytest.mark.parametrize("log_start", [15, 20])
def test_records_deleted_between_two_runs_raise_or_are_skipped(
    env: Env, tmp_path: Path, caplog: pytest.LogCaptureFixture, log_start: int
) -> None:
    topic = env.topic()
    env.fill(topic, 10)
    archive(env, topic, tmp_path)
    env.fill(topic, 10)
    env.admin.delete_records({TopicPartition(topic, 0): log_start})
    with pytest.raises(OffsetOutOfRange):
        archive(env, topic, tmp_path)
    assert archive(env, topic, tmp_path, on_missing="earliest").records == 20 - log_start
    assert logged_warnings(caplog)
    env.fill(topic, 3)
    assert archive(env, topic, tmp_path).records == 3
    assert load(env, tmp_path, env.topic()).records == 33 - log_start


def test_deleted_range_raises(env: Env, tmp_path: Path) -> None:
    topic = env.topic()
    env.fill(topic, 10)
    whole = rayqueue.topic_range(topic, bootstrap_servers=env.servers)
    env.admin.delete_records({TopicPartition(topic, 0): 5})
    with pytest.raises(OffsetOutOfRange):
        archive(env, whole, tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_archive_that_is_ahead_of_the_log_raises(env: Env, tmp_path: Path) -> None:
    topic = env.topic()
    env.fill(topic, 10)
    (name,) = archive(env, topic, tmp_path).files
    # An unclean election leaves the same state. The next records would get offsets that the archive already has.
    (tmp_path / name).rename(tmp_path / f"{topic}-0-{0:020}-{15:020}.parquet")
    with pytest.raises(OffsetOutOfRange):
        archive(env, topic, tmp_path)


@pytest.mark.timeout(20)
@pytest.mark.parametrize("prefix", ["_t", ".t"])
def test_topic_whose_name_makes_its_files_hidden(env: Env, tmp_path: Path, prefix: str) -> None:
    topic = env.topic(prefix=prefix)
    env.fill(topic, 10)
    assert [archive(env, topic, tmp_path).records for _ in range(2)] == [10, 0]
    assert load(env, tmp_path, env.topic()).records == 10


def test_on_missing_skips_deleted_records(env: Env, tmp_path: Path) -> None:
    topic = env.topic()
    env.fill(topic, 30)
    whole = rayqueue.topic_range(topic, bootstrap_servers=env.servers)
    env.admin.delete_records({TopicPartition(topic, 0): 18})
    done = archive(env, whole, tmp_path, on_missing="earliest")
    assert done.records == 12 and done.archived == whole
    assert pq.read_table(tmp_path)["offset"].to_pylist() == list(range(18, 30))
    assert archive(env, whole, tmp_path, on_missing="earliest").files == []


def test_invalid_arguments_write_nothing(env: Env, tmp_path: Path) -> None:
    topic = env.topic()
    env.fill(topic, 10)
    for wrong in ({"compression": "zst"}, {"on_missing": "latest"}, {"threads": 0}):
        with pytest.raises(ConfigError):
            archive(env, topic, tmp_path, **wrong)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_killed_load_resumes_without_duplicates(env: Env, tmp_path: Path) -> None:
    schema = pa.schema([("k", pa.string()), ("n", pa.int64())])
    topic = env.topic(partitions=3, schema=schema, key_column="k")
    for part in range(4):
        numbers = range(part * 50_000, (part + 1) * 50_000)
        table = pa.table({"k": [f"k{n % 1000}" for n in numbers], "n": numbers}, schema)
        pq.write_table(table, tmp_path / f"{part}.parquet")

    def count() -> int:
        return rayqueue.topic_range(topic, bootstrap_servers=env.servers).offsets

    # Small requests keep the job running for much longer than it takes to kill it.
    code = """
settings = {"max.request.size": 1024, "max.in.flight": 1}
rayqueue.from_parquet(given[0], given[1], producer_config=settings, bootstrap_servers=servers)
"""
    for least in (1, 20_000):
        killed(env, code, str(tmp_path), topic, progress=count, least=least)
        assert count() < 200_000
    assert load(env, tmp_path, topic).records == 200_000
    found = records(env, topic)
    assert sorted(found["n"].to_pylist()) == list(range(200_000))
    last: dict[str, int] = {}
    for key, number in zip(found["k"].to_pylist(), found["n"].to_pylist(), strict=True):
        assert last.get(key, -1) < number
        last[key] = number


def test_each_file_is_loaded_once(env: Env, tmp_path: Path) -> None:
    topic, hours = env.topic(partitions=3), [tmp_path / "hour=1", tmp_path / "hour=2"]

    def write(path: Path, letter: str) -> None:
        path.parent.mkdir(exist_ok=True)
        pq.write_table(pa.table({"value": [f"{letter}{number:03}" for number in range(100)]}), path)
        os.utime(path, (TIME // 1000, TIME // 1000))

    write(hours[0] / "part-1.parquet", "b")
    assert load(env, hours[0], topic).records == 100
    write(hours[0] / "part-0.parquet", "a")
    assert load(env, hours[0], topic).records == 200
    load(env, hours[0] / "part-0.parquet", topic)
    write(hours[1] / "part-1.parquet", "c")
    load(env, hours[1], topic)
    values = sorted(records(env, topic)["value"].to_pylist())
    assert values == [b"%s%03d" % (letter, number) for letter in (b"a", b"b", b"c") for number in range(100)]


def write_file(path: Path, *values: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.table({"value": values}), path)


def loaded_values(env: Env, topic: str) -> list[str]:
    return sorted(message.value.decode() for message in env.read(topic))


def test_parquet_files_are_loaded_whatever_their_names(env: Env, tmp_path: Path) -> None:
    names = sorted(["a.parquet", "b.parq", "c.PARQUET", "d.parquet.gzip", "e/000000_0", "_source=web/f.parquet"])
    for name in names:
        write_file(tmp_path / name, name)
    for marker in ("_SUCCESS", ".a.parquet.crc", "_committed_1", "_logs/job.txt"):
        (tmp_path / marker).parent.mkdir(exist_ok=True)
        (tmp_path / marker).write_text("not data")
    for summary in ("_metadata", "_common_metadata"):
        pq.read_metadata(tmp_path / "a.parquet").write_metadata_file(tmp_path / summary)
    write_file(tmp_path / ".unpublished.draft", "draft")
    topic = env.topic()
    assert len(load(env, tmp_path, topic).files) == len(names)
    assert loaded_values(env, topic) == names


@pytest.mark.parametrize("name", ["_b.parquet", ".b.parquet", "_temporary/0/b.parquet", "sub/b.csv", "empty", "link"])
def test_other_files_raise_unless_they_are_ignored(env: Env, tmp_path: Path, name: str) -> None:
    write_file(tmp_path / "a.parquet", "a")
    write_file(tmp_path / name, "b")
    if name == "link":
        (tmp_path / name).unlink()
        (tmp_path / name).symlink_to(tmp_path / "nowhere")
    elif not name.endswith(".parquet"):
        (tmp_path / name).write_text("" if name == "empty" else "value\nb\n")
    topic = env.topic()
    with pytest.raises(FileNotFoundError if name == "link" else ArchiveMismatch):
        load(env, tmp_path, topic)
    assert loaded_values(env, topic) == []
    load(env, tmp_path, topic, ignore=["_temporary", "*b.*", "empty", "link"])
    assert loaded_values(env, topic) == ["a"]


def test_replaced_file_with_the_same_size_and_time_is_loaded(env: Env, tmp_path: Path) -> None:
    topic = env.topic()
    for value in "ab":
        write_file(tmp_path / "part.parquet", value)
        os.utime(tmp_path / "part.parquet", (0, 0))
        load(env, tmp_path, topic)
    assert loaded_values(env, topic) == ["a", "b"]


def test_files_derived_from_one_archive_file_are_all_loaded(env: Env, tmp_path: Path) -> None:
    topic, copy = env.topic(), env.topic()
    env.fill(topic, 4)
    (name,) = archive(env, topic, tmp_path).files
    table = pq.read_table(tmp_path / name).replace_schema_metadata(pq.read_metadata(tmp_path / name).metadata)
    for start in (0, 2):
        pq.write_table(table.slice(start, 2), tmp_path / "half.parquet")
        load(env, tmp_path / "half.parquet", copy)
    assert env.read_numbers(copy) == [0, 1, 2, 3]


def test_missing_archive_file_is_logged(env: Env, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    topic = env.topic()
    env.fill(topic, 30)
    (tmp_path / archive(env, topic, tmp_path, max_records=10).files[1]).unlink()
    assert load(env, tmp_path, env.topic()).records == 20
    assert logged_warnings(caplog)


def test_hive_partition_columns(env: Env, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    schema = pa.schema([("n", pa.int64()), ("day", pa.date32()), ("shop", pa.string())])
    topic, rows = env.topic(schema=schema), pa.table({"n": [1, 2]})
    for day, shop in (("2026-01-31", "a%20b"), ("2026-02-01", "__HIVE_DEFAULT_PARTITION__")):
        directory = tmp_path / f"day={day}" / f"shop={shop}" / "year=2026"
        directory.mkdir(parents=True)
        pq.write_table(rows, directory / "part-0.parquet")
    (tmp_path / "day=2026-01-31_$folder$").touch()
    assert load(env, tmp_path, topic).records == 4
    assert [record.args[0] for record in caplog.records if record.levelname == "WARNING"] == [["year"]]
    found = records(env, topic).select(schema.names).to_pylist()
    days = (date(2026, 1, 31), "a b"), (date(2026, 2, 1), None)
    assert found == [{"n": n, "day": day, "shop": shop} for day, shop in days for n in (1, 2)]
    wrong = tmp_path / "day=monday"
    wrong.mkdir()
    pq.write_table(rows, wrong / "part-0.parquet")
    with pytest.raises(SchemaMismatch):
        load(env, wrong, topic)


@pytest.mark.parametrize(
    ("value", "column_type", "fits"),
    [
        (pa.scalar(datetime(9999, 12, 31), pa.timestamp("us")), pa.timestamp("us", "UTC"), True),
        (pa.scalar(datetime(9999, 12, 31), pa.timestamp("us")), pa.timestamp("ns"), False),
        (pa.scalar(1_001, pa.timestamp("ns")), pa.timestamp("ns"), True),
        (pa.scalar(1_001, pa.timestamp("ns")), pa.timestamp("us"), False),
    ],
)
def test_int96_timestamps_are_kept_or_rejected(
    env: Env, tmp_path: Path, value: pa.Scalar, column_type: pa.DataType, fits: bool
) -> None:
    topic, table = (
        env.topic(schema=pa.schema({"at": column_type})),
        pa.table({"at": pa.array([value, None], value.type)}),
    )
    pq.write_table(table, tmp_path / "part-0", use_deprecated_int96_timestamps=True, store_schema=False)
    if fits:
        load(env, tmp_path, topic)
        assert records(env, topic)["at"] == table["at"].cast(column_type)
    else:
        with pytest.raises(SchemaMismatch):
            load(env, tmp_path, topic)


def test_ignored_column_with_a_metadata_name_is_logged(
    env: Env, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    pq.write_table(pa.table({"n": [1], "offset": [77]}), tmp_path / "part-0")
    load(env, tmp_path, env.topic(schema=pa.schema({"n": pa.int64()})))
    assert {record.args[0] for record in caplog.records if record.levelname == "WARNING"} == {"offset"}


def test_changed_partitioner_reloads_a_file_completely(env: Env, tmp_path: Path) -> None:
    topic, keys = env.topic(partitions=3), [f"k{number}" for number in range(100)]
    pq.write_table(pa.table({"value": keys, "key": keys}), tmp_path / "a.parquet")
    for settings in ({}, {"partitioner": "round_robin"}, {"partitioner": "round_robin"}):
        load(env, tmp_path, topic, producer_config=settings)
    assert sorted(records(env, topic)["value"].to_pylist()) == sorted(2 * [key.encode() for key in keys])


def test_deleted_records_are_reloaded_only_with_a_new_load_id(
    env: Env, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    topic, copy = env.topic(), env.topic()
    env.fill(topic, 100)
    archive(env, topic, tmp_path)
    assert load(env, tmp_path, copy)[1:] == (100, 0) == load(env, tmp_path, copy)[1:]
    env.admin.delete_records({TopicPartition(copy, 0): -1})
    assert load(env, tmp_path, copy)[1:] == (100, 100)
    assert logged_warnings(caplog)
    for _ in range(2):
        assert load(env, tmp_path, copy, load_id="again")[1:] == (100, 0)
    assert records(env, copy)["value"].equals(records(env, topic)["value"])


def test_mismatched_files_are_rejected(env: Env, tmp_path: Path) -> None:
    topic = env.topic(partitions=2)
    env.fill(topic, 10, 1)
    archive(env, topic, tmp_path)
    with pytest.raises(UnknownTopicOrPartition):
        load(env, tmp_path, env.topic())
    typed = env.topic(schema=pa.schema([("n", pa.int64())]))
    with pytest.raises(SchemaMismatch):
        load(env, tmp_path, typed)
    (file,) = tmp_path.glob("*.parquet")
    (tmp_path / "same.parquet").write_bytes(file.read_bytes())
    with pytest.raises(ArchiveMismatch):
        load(env, tmp_path, topic)
    (tmp_path / "same.parquet").write_bytes(b"no, not at all")
    with pytest.raises(ArchiveMismatch):
        load(env, tmp_path, topic)
    with pytest.raises(FileNotFoundError):
        load(env, tmp_path / "nowhere", topic)
    assert records(env, topic).num_rows == 10


@pytest.mark.parametrize("key", [None, b"k"])
def test_restore_into_a_different_partition_count(
    env: Env, tmp_path: Path, caplog: pytest.LogCaptureFixture, key: Any
) -> None:
    topic = env.topic(partitions=2)
    env.fill(topic, 3, key=key)
    archive(env, topic, tmp_path)
    assert load(env, tmp_path, env.topic(partitions=3)).records == 3
    assert bool(logged_warnings(caplog)) == bool(key)
    if key:
        compact = {"cleanup.policy": "compact"}
        assert load(env, tmp_path, env.topic(partitions=2, config=compact)).records == 3
        with pytest.raises(ArchiveMismatch):
            load(env, tmp_path, env.topic(partitions=3, config=compact))
