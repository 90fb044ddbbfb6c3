"""Archives: topics into Parquet files and back, each record once, whoever is killed and however often it is run."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from datetime import date
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyarrow import fs

import rayqueue
import rayqueue.data.from_parquet as from_parquet
from rayqueue.data.topic_range import TopicRange
from rayqueue.errors import ArchiveMismatch, ConfigError, OffsetOutOfRange, SchemaMismatch, UnknownTopicOrPartition
from rayqueue.types import TopicPartition
from tests.integration.consumer_cluster import WAIT_S, World
from tests.integration.waiting import eventually

TIME = 1_700_000_000_000


def archive(world: World, topic: Any, path: Any, **options: Any) -> rayqueue.TopicArchive:
    return rayqueue.to_parquet(topic, path, bootstrap_servers=world.servers, **options)


def load(world: World, path: Any, topic: str, **options: Any) -> rayqueue.TopicLoad:
    return rayqueue.from_parquet(path, topic, bootstrap_servers=world.servers, **options)


def rows(table: pa.Table) -> list[tuple[int, int]]:
    return sorted(zip(table["partition"].to_pylist(), table["offset"].to_pylist(), strict=True))


def every(*counts: int) -> list[tuple[int, int]]:
    return [(partition, offset) for partition, count in enumerate(counts) for offset in range(count)]


def records(world: World, topic: str) -> pa.Table:
    """All of it, by partition and offset, but for its name."""
    with world.consumer(topic) as consumer:
        tables = list(consumer.iter_batches(stop_at="latest"))
    return pa.concat_tables(tables).sort_by([("partition", "ascending"), ("offset", "ascending")]).drop(["topic"])


def killed(world: World, code: str, *arguments: str, progress: Callable[[], int], least: int) -> None:
    """Runs code in a process of its own, which is killed when it has come so far. The code does not come to its end
    before that, however late the kill: it waits somewhere behind."""
    script = f"import sys, rayqueue\nservers, *given = sys.argv[1:]\n{code}"
    process = subprocess.Popen([sys.executable, "-c", script, world.servers, *arguments])
    try:
        eventually(lambda: progress() >= least or process.poll() is not None, WAIT_S)
        assert process.poll() is None, "it has failed"
    finally:
        process.kill()
        process.wait()


def test_a_topic_goes_round(world: World, tmp_path: Path) -> None:
    """Keys, headers, timestamps, empty and absent values; partitions and order as they were."""
    topic, copy = world.topic(partitions=3), world.topic(partitions=3)
    for n in range(200):
        key, value = (None, b"k%d" % (n % 7))[n % 2], (None, b"", b"%d" % n)[n % 3]
        headers = [("h", b"1"), ("h", None)] if n % 5 == 0 else None
        world.producer.produce(topic, value, key, partition=n % 2, headers=headers, timestamp=TIME + n)
    world.producer.flush()
    done = archive(world, topic, tmp_path, max_records=30)
    assert (done.records, len(done.files), done.archived.offsets) == (200, 8, 200)
    assert done.files[0] == f"{topic}-0-{0:020}-{30:020}.parquet"
    assert load(world, tmp_path, copy).records == 200
    assert records(world, copy).equals(records(world, topic))
    assert load(world, tmp_path, copy).records == 200  # it is there already
    assert records(world, copy).num_rows == 200


def test_it_goes_on_after_what_is_there(world: World, tmp_path: Path) -> None:
    topic = world.topic(partitions=2)
    world.fill(topic, 100, 0)
    assert archive(world, topic, tmp_path).records == 100
    assert archive(world, topic, tmp_path) == ([], 0, rayqueue.topic_range(topic, bootstrap_servers=world.servers))
    world.fill(topic, 50, 0)
    world.fill(topic, 70, 1)
    done = archive(world, topic, tmp_path, max_bytes=1)
    assert done.records == 120 and len(done.files) == 2
    assert rows(pq.read_table(tmp_path)) == every(150, 70)
    (tmp_path / done.files[0]).unlink()  # whatever is missing is written again
    assert archive(world, topic, tmp_path).records == 50
    metadata = pq.read_metadata(tmp_path / done.files[1]).metadata[b"rayqueue"]
    assert b'"start": 0, "end": 70' in metadata and topic.encode() in metadata


@pytest.mark.slow
def test_killed_while_it_writes(world: World, tmp_path: Path) -> None:
    topic = world.topic(partitions=2)
    for partition in range(2):
        world.fill(topic, 20_000, partition)
    code = """
import threading
from rayqueue.data.archive_directory import ArchiveDirectory
publish, left = ArchiveDirectory.publish, threading.Semaphore(35)
ArchiveDirectory.publish = lambda *what: left.acquire() and publish(*what)
rayqueue.to_parquet(given[0], given[1], max_records=500, bootstrap_servers=servers)
"""
    for files in (3, 30):
        killed(world, code, topic, str(tmp_path), progress=lambda: len(list(tmp_path.glob("*.parquet"))), least=files)
    archive(world, topic, tmp_path)
    assert rows(pq.read_table(tmp_path)) == every(20_000, 20_000)


def test_two_at_once(world: World, tmp_path: Path) -> None:
    """Their files begin and end elsewhere, and still no record is there twice."""
    topic = world.topic(partitions=2)
    for partition in range(2):
        world.fill(topic, 1000, partition)
    done: list[rayqueue.TopicArchive] = []
    threads = [
        threading.Thread(target=lambda size=size: done.append(archive(world, topic, tmp_path, max_records=size)))
        for size in (30, 70)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(WAIT_S)
    assert sum(one.records for one in done) == 2000
    assert rows(pq.read_table(tmp_path)) == every(1000, 1000)
    assert not list(tmp_path.glob(".*.draft"))


def test_ctrl_c(world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It ends at once, also while it waits, and leaves whole files only."""
    monkeypatch.setattr("rayqueue.data.reading._WAIT_S", WAIT_S)
    topic = world.topic(partitions=2)
    world.fill(topic, 100, 0)
    beyond = TopicRange(topic, {0: [(0, 200)], 1: [(0, 10)]})  # these records have yet to come

    def interrupt() -> None:
        eventually(lambda: len(list(tmp_path.glob("*.parquet"))) == 3, WAIT_S)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        threading.Thread(target=interrupt).start()
        archive(world, beyond, tmp_path, max_records=30)
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        ".lock",
        *(f"{topic}-0-{start:020}-{start + 30:020}.parquet" for start in (0, 30, 60)),
    ]


def test_drafts_of_who_crashed_are_removed_after_a_day(world: World, tmp_path: Path) -> None:
    topic = world.topic()
    old, new = tmp_path / ".old.draft", tmp_path / ".new.draft"
    for path in (old, new):
        path.touch()
    os.utime(old, (0, 0))
    archive(world, topic, tmp_path)
    assert not old.exists() and new.exists()


def test_a_file_system_without_locks(world: World, tmp_path: Path) -> None:
    topic, copy = world.topic(), world.topic()
    world.fill(topic, 100)
    elsewhere = fs.SubTreeFileSystem(str(tmp_path), fs.LocalFileSystem())
    assert archive(world, topic, "a/b", filesystem=elsewhere, max_records=40).records == 100
    assert load(world, (tmp_path / "a").as_uri(), copy).records == 100
    assert records(world, copy).equals(records(world, topic))


def test_a_compacted_topic(world: World, tmp_path: Path) -> None:
    config = {"cleanup.policy": "compact", "segment.bytes": 1024, "min.cleanable.dirty.ratio": 0.01}
    topic = world.topic(config=config)
    for n in range(300):
        world.producer.produce(topic, b"%d" % n, b"k%d" % (n % 3))
        if n % 20 == 0:
            world.producer.flush()
    world.producer.flush()

    def left() -> int:
        return records(world, topic).num_rows

    eventually(lambda: left() < 200, WAIT_S)
    done = archive(world, topic, tmp_path, max_records=10)
    assert done.archived.offsets == 300 and done.records < 300
    assert archive(world, topic, tmp_path).records == 0
    newest = {row["key"]: row["value"] for row in pq.read_table(tmp_path).sort_by("offset").to_pylist()}
    assert newest == {b"k0": b"297", b"k1": b"298", b"k2": b"299"}


def test_directories_that_are_taken(world: World, tmp_path: Path) -> None:
    topic, other = world.topic(), world.topic()
    world.fill(topic, 10)
    world.fill(other, 10)
    archive(world, topic, tmp_path)
    with pytest.raises(ArchiveMismatch, match="directory of its own"):
        archive(world, other, tmp_path)
    world.admin.delete_topic(topic)
    world.admin.create_topic(topic)
    with pytest.raises(ArchiveMismatch, match="created again"):
        archive(world, topic, tmp_path)


def test_records_that_were_deleted_before(world: World, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    topic = world.topic()
    world.fill(topic, 10)
    whole = rayqueue.topic_range(topic, bootstrap_servers=world.servers)
    archive(world, topic, tmp_path)
    world.fill(topic, 10)
    world.admin.delete_records({TopicPartition(topic, 0): 15})
    assert archive(world, topic, tmp_path).records == 5
    assert "offsets 10 to 14 are not archived" in caplog.text
    with pytest.raises(OffsetOutOfRange, match="on_missing='earliest'"):
        archive(world, whole, tmp_path / "elsewhere")
    assert list((tmp_path / "elsewhere").iterdir()) == []


def test_records_that_are_deleted_meanwhile_may_be_left_out(world: World, tmp_path: Path) -> None:
    topic = world.topic()
    world.fill(topic, 30)
    whole = rayqueue.topic_range(topic, bootstrap_servers=world.servers)
    world.admin.delete_records({TopicPartition(topic, 0): 18})
    done = archive(world, whole, tmp_path, on_missing="earliest")
    assert done.records == 12 and done.archived == whole
    assert pq.read_table(tmp_path)["offset"].to_pylist() == list(range(18, 30))
    assert archive(world, whole, tmp_path, on_missing="earliest").files == []


def test_arguments_that_are_none_leave_nothing_behind(world: World, tmp_path: Path) -> None:
    topic = world.topic()
    world.fill(topic, 10)
    for wrong in ({"compression": "zst"}, {"on_missing": "latest"}, {"threads": 0}):
        with pytest.raises(ConfigError, match=next(iter(wrong))):
            archive(world, topic, tmp_path, **wrong)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_loading_is_killed(world: World, tmp_path: Path) -> None:
    """Of ordinary files, with keys: the rows that were acked are not sent again."""
    schema = pa.schema([("k", pa.string()), ("n", pa.int64())])
    topic = world.topic(partitions=3, schema=schema, key_column="k")
    for part in range(4):
        numbers = range(part * 50_000, (part + 1) * 50_000)
        table = pa.table({"k": [f"k{n % 1000}" for n in numbers], "n": numbers}, schema)
        pq.write_table(table, tmp_path / f"{part}.parquet")

    def count() -> int:
        return rayqueue.topic_range(topic, bootstrap_servers=world.servers).offsets

    code = """
import threading
import rayqueue.data.from_parquet as module

def some(*file):
    for number, table in enumerate(rows(*file)):
        yield table
        if (number + 1) * len(table) > 40_000:
            threading.Event().wait()

module._TABLE_BYTES, module._rows, rows = 1000, some, module._rows
rayqueue.from_parquet(given[0], given[1], bootstrap_servers=servers)
"""
    for least in (1, 20_000):
        killed(world, code, str(tmp_path), topic, progress=count, least=least)
        assert count() < 200_000
    assert load(world, tmp_path, topic).records == 200_000
    found = records(world, topic)
    assert sorted(found["n"].to_pylist()) == list(range(200_000))
    last: dict[str, int] = {}
    for key, number in zip(found["k"].to_pylist(), found["n"].to_pylist(), strict=True):
        assert last.get(key, -1) < number
        last[key] = number


def test_files_that_come_later_and_files_of_the_same_name(world: World, tmp_path: Path) -> None:
    """Each is written once, in whichever company it is found."""
    topic, hours = world.topic(partitions=3), [tmp_path / "hour=1", tmp_path / "hour=2"]

    def write(path: Path, letter: str) -> None:
        path.parent.mkdir(exist_ok=True)
        pq.write_table(pa.table({"value": [f"{letter}{number:03}" for number in range(100)]}), path)
        os.utime(path, (TIME // 1000, TIME // 1000))  # as a copy has it, or an object store, which knows seconds only

    write(hours[0] / "part-1.parquet", "b")
    assert load(world, hours[0], topic).records == 100
    write(hours[0] / "part-0.parquet", "a")
    assert load(world, hours[0], topic).records == 200
    load(world, hours[0] / "part-0.parquet", topic)
    write(hours[1] / "part-1.parquet", "c")
    load(world, hours[1], topic)
    values = sorted(records(world, topic)["value"].to_pylist())
    assert values == [b"%s%03d" % (letter, number) for letter in (b"a", b"b", b"c") for number in range(100)]


def test_columns_that_stand_in_the_path(world: World, tmp_path: Path) -> None:
    """As Hive, Spark and Ray Data partition what they write."""
    schema = pa.schema([("n", pa.int64()), ("day", pa.date32()), ("shop", pa.string())])
    topic, rows = world.topic(schema=schema), pa.table({"n": [1, 2]})
    for day, shop in (("2026-01-31", "a%20b"), ("2026-02-01", "__HIVE_DEFAULT_PARTITION__")):
        directory = tmp_path / f"day={day}" / f"shop={shop}" / "year=2026"  # the topic has no year
        directory.mkdir(parents=True)
        pq.write_table(rows, directory / "part-0.parquet")
    assert load(world, tmp_path, topic).records == 4
    found = records(world, topic).select(schema.names).to_pylist()
    days = (date(2026, 1, 31), "a b"), (date(2026, 2, 1), None)
    assert found == [{"n": n, "day": day, "shop": shop} for day, shop in days for n in (1, 2)]
    wrong = tmp_path / "day=monday"
    wrong.mkdir()
    pq.write_table(rows, wrong / "part-0.parquet")
    with pytest.raises(SchemaMismatch, match="day=monday"):
        load(world, wrong, topic)


def test_a_file_that_was_begun_by_another_rule_loses_no_row(world: World, tmp_path: Path) -> None:
    """What a partition had taken of the rows that belonged there is not left out of others that belong there now."""
    topic, keys = world.topic(partitions=3), [f"k{number}" for number in range(100)]
    pq.write_table(pa.table({"value": keys, "key": keys}), tmp_path / "a.parquet")
    for settings in ({}, {"partitioner": "round_robin"}, {"partitioner": "round_robin"}):
        load(world, tmp_path, topic, producer_config=settings)
    assert sorted(records(world, topic)["value"].to_pylist()) == sorted(2 * [key.encode() for key in keys])


def test_a_small_file_of_much_the_same_is_not_read_at_once(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pq.write_table(pa.table({"value": ["x" * 100] * 300_000}), tmp_path / "a.parquet")
    sizes, rows_of = [], from_parquet._rows

    def measured(*arguments: Any) -> Iterator[pa.Table]:
        for table in rows_of(*arguments):
            sizes.append(table.nbytes)
            yield table

    monkeypatch.setattr(from_parquet, "_rows", measured)
    assert load(world, tmp_path, world.topic()).records == 300_000
    assert sum(sizes) > 30_000_000 and max(sizes) < 8_000_000


def test_what_was_loaded_and_deleted_is_told_and_can_be_loaded_again(
    world: World, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    topic, copy = world.topic(), world.topic()
    world.fill(topic, 100)
    archive(world, topic, tmp_path)
    assert load(world, tmp_path, copy)[1:] == (100, 0) == load(world, tmp_path, copy)[1:]
    world.admin.delete_records({TopicPartition(copy, 0): -1})
    assert load(world, tmp_path, copy)[1:] == (100, 100)
    assert "another load_id writes them again" in caplog.text
    for _ in range(2):
        assert load(world, tmp_path, copy, load_id="again")[1:] == (100, 0)
    assert records(world, copy)["value"].equals(records(world, topic)["value"])


def test_files_that_do_not_fit(world: World, tmp_path: Path) -> None:
    topic = world.topic(partitions=2)
    world.fill(topic, 10, 1)
    archive(world, topic, tmp_path)
    with pytest.raises(UnknownTopicOrPartition, match="add-partitions"):
        load(world, tmp_path, world.topic())
    typed = world.topic(schema=pa.schema([("n", pa.int64())]))
    with pytest.raises(SchemaMismatch, match=r"parquet: .*no column 'headers'"):
        load(world, tmp_path, typed)
    (file,) = tmp_path.glob("*.parquet")
    (tmp_path / "same.parquet").write_bytes(file.read_bytes())
    with pytest.raises(ArchiveMismatch, match="same records"):
        load(world, tmp_path, topic)
    (tmp_path / "same.parquet").write_bytes(b"no, not at all")
    with pytest.raises(ArchiveMismatch, match="no Parquet file"):
        load(world, tmp_path, topic)
    with pytest.raises(FileNotFoundError):
        load(world, tmp_path / "nowhere", topic)
    assert records(world, topic).num_rows == 10


@pytest.mark.parametrize("key", [None, b"k"])
def test_keys_and_more_partitions(world: World, tmp_path: Path, caplog: pytest.LogCaptureFixture, key: Any) -> None:
    topic = world.topic(partitions=2)
    world.fill(topic, 3, key=key)
    archive(world, topic, tmp_path)
    assert load(world, tmp_path, world.topic(partitions=3)).records == 3
    assert ("had 2 partitions" in caplog.text) == bool(key)
    if key:
        compact = {"cleanup.policy": "compact"}
        assert load(world, tmp_path, world.topic(partitions=2, config=compact)).records == 3
        with pytest.raises(ArchiveMismatch, match="had 2 partitions"):
            load(world, tmp_path, world.topic(partitions=3, config=compact))
