"""The Iceberg tables of tiered topics, in the default catalog."""

from __future__ import annotations

import datetime
import decimal
import math
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest
from pyiceberg.catalog import load_catalog
from pyiceberg.expressions import BooleanExpression, EqualTo, GreaterThan, IsNaN, IsNull, LessThan, NotNull
from pyiceberg.table import Table

from rayqueue import errors
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.cli_support import Cli
from tests.support.column_samples import SUPPORTED, UNUSUAL, nested
from tests.support.env import TIMEOUT, Env
from tests.support.iceberg_support import (
    WITH_TABLE,
    IncrementalReader,
    catalog_of,
    offsets_in,
    operations_of,
    scan,
    wait_for_table,
)
from tests.support.tiering_support import (
    SETTINGS,
    TIERED,
    contents,
    data_files,
    directory_of,
    problems,
    upload_separately,
    wait_until_only_remote,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    config = SETTINGS | {"remote.storage.uri": tmp_path_factory.mktemp("store")}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config) as cluster:
        yield cluster


def wait_for_merge(env: Env, topic: str, rows: int) -> None:
    wait_until(lambda: len(list(wait_for_table(env, topic, rows).scan().plan_files())) < 8, TIMEOUT)


# Contents


def test_table_has_the_records_of_all_partitions(env: Env):
    topic = env.topic(partitions=2, config=WITH_TABLE)
    assert offsets_in(wait_for_table(env, topic, 0)) == []
    env.fill(topic, 3)
    env.admin.create_partitions(topic, 3)
    env.fill(topic, 2, partition=2)
    table = wait_for_table(env, topic, 5)
    rows = scan(table).select(["__partition", "__offset", "value"]).to_pylist()
    expected = sorted((message.partition, message.offset, message.value) for message in env.read(topic))
    assert [tuple(row.values()) for row in rows] == expected
    assert len(list(table.scan(row_filter="__partition = 2").plan_files())) < len(list(table.scan().plan_files()))
    assert ".".join(table.name()) in Cli(env.servers)("topic", "describe", topic).stdout


def test_table_follows_schema_changes(env: Env):
    schema = pa.schema({"id": pa.int32(), "old": pa.string(), "gone": pa.int8(), "at": pa.struct({"x": pa.int8()})})
    topic = env.topic(schema=schema, config=WITH_TABLE)
    env.write_table(topic, pa.table({"id": [1], "old": ["a"], "gone": [5], "at": [{"x": 2}]}, schema))
    wait_for_table(env, topic, 1)
    env.admin.alter_topic_schema(topic, rename={"old": "new"}, widen={"id": pa.int64()}, drop=["gone"])
    env.admin.alter_topic_schema(topic, add={"old": pa.float64(), "at.y": pa.string()})
    at = pa.array([{"x": 3, "y": "c"}], pa.struct({"x": pa.int8(), "y": pa.string()}))
    env.write_table(topic, pa.table({"id": [2**40], "new": ["b"], "at": at, "old": [0.5]}))
    rows = scan(wait_for_table(env, topic, 2))
    assert "gone" not in rows.column_names
    assert rows.select(["id", "new", "at", "old"]).to_pylist() == [
        {"id": 1, "new": "a", "at": {"x": 2, "y": None}, "old": None},
        {"id": 2**40, "new": "b", "at": {"x": 3, "y": "c"}, "old": 0.5},
    ]


def test_every_column_type_is_shown_or_rejected(env: Env):
    accepted, rejected = {}, []
    for name, column in (SUPPORTED | UNUSUAL).items():
        try:
            env.admin.delete_topic(env.topic(schema=pa.schema({"a": column.type}), config=WITH_TABLE))
        except errors.ConfigError:
            rejected.append(name)
        else:
            accepted |= {f"{name} {place}".replace(".", ""): one for place, one in nested(column).items()}
    assert rejected and len(accepted) > len(rejected)
    written = pa.table({name: column.slice(0, 1) for name, column in accepted.items()})
    topic = env.topic(schema=written.schema, config=WITH_TABLE)
    env.write_table(topic, written)
    shown = scan(wait_for_table(env, topic, 1))
    for name in written.column_names:
        assert shown[name].null_count == written[name].null_count, name


def test_time_that_iceberg_cannot_represent_becomes_the_nearest_one(env: Env):
    written = pa.table(
        {"at": pa.array([5, 2**63 - 1, None], pa.timestamp("s")), "day": pa.array([0, 0, 0], pa.date64())}
    )
    topic = env.topic(schema=written.schema, config=WITH_TABLE)
    env.write_table(topic, written)
    rows = scan(wait_for_table(env, topic, 3))
    assert rows["at"].cast(pa.int64()).to_pylist() == [5_000_000, (2**63 - 1) // 10**6 * 10**6, None]
    assert rows["day"].to_pylist() == [datetime.date(1970, 1, 1)] * 3


@pytest.mark.parametrize("kind", [pa.timestamp("ns"), pa.uint64(), pa.list_(pa.float16()), pa.duration("s")], ids=str)
def test_type_that_iceberg_lacks_is_rejected(env: Env, kind: pa.DataType):
    with pytest.raises(errors.ConfigError, match="'bad'"):
        env.topic(schema=pa.schema({"bad": kind}), config=WITH_TABLE)
    topic = env.topic(schema=pa.schema({"id": pa.int8(), "bad": kind}), config=TIERED)
    env.write_table(topic, pa.table({"id": pa.array([1], pa.int8()), "bad": pa.nulls(1, kind)}))
    with pytest.raises(errors.ConfigError, match="'bad'"):
        env.admin.alter_topic_config(topic, {"iceberg.enable": True})
    env.admin.alter_topic_schema(topic, drop=["bad"])
    env.admin.alter_topic_config(topic, {"iceberg.enable": True})
    with pytest.raises(errors.IncompatibleSchema):
        env.admin.alter_topic_schema(topic, add={"worse": kind})
    assert scan(wait_for_table(env, topic, 1))["id"].to_pylist() == [1]


def test_dropped_null_column_leaves_the_old_files_readable(env: Env):
    written = pa.table({"id": [1], "nothing": pa.nulls(1)})
    topic = env.topic(schema=written.schema, config=TIERED)
    env.write_table(topic, written)
    env.admin.alter_topic_schema(topic, drop=["nothing"])
    env.admin.alter_topic_config(topic, {"iceberg.enable": True})
    assert scan(wait_for_table(env, topic, 1))["id"].to_pylist() == [1]


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        (pa.struct({"x": pa.int8()}), "at.x"),
        (pa.list_(pa.struct({"x": pa.int8()})), "at.element.x"),
        (pa.map_(pa.string(), pa.int8()), "at.key"),
    ],
    ids=str,
)
def test_column_with_the_path_of_a_nested_field_is_rejected(env: Env, kind: pa.DataType, name: str):
    with pytest.raises(errors.ConfigError):
        env.topic(schema=pa.schema({"at": kind, name: pa.int8()}), config=WITH_TABLE)
    topic = env.topic(schema=pa.schema({"at": kind, "at.other": pa.int8()}), config=WITH_TABLE)
    with pytest.raises(errors.IncompatibleSchema):
        env.admin.alter_topic_schema(topic, add={(name,): pa.int8()})


def test_widening_does_not_make_the_old_files_readable(env: Env):
    topic = env.topic(schema=pa.schema({"x": pa.float16()}), config=TIERED)
    env.admin.alter_topic_schema(topic, widen={"x": pa.float32()})
    with pytest.raises(errors.ConfigError):
        env.admin.alter_topic_config(topic, {"iceberg.enable": True})


# Statistics


def planned_offsets(table: Table, condition: str | BooleanExpression) -> list[int]:
    """Returns the first offset of each file that a scan with a filter must read."""
    names = [Path(task.file.file_path).name for task in table.scan(row_filter=condition).plan_files()]
    return sorted(int(name.partition("-")[0]) for name in names)


def test_filter_on_a_column_skips_files(env: Env, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("rayqueue.common.format.tiered.parquet_files.ROW_GROUP_BYTES", 1)
    days = [datetime.date(1969, 12, 30) + datetime.timedelta(number) for number in range(4)]
    times = [datetime.datetime(2026, 1, 1, hour, tzinfo=datetime.UTC) for hour in range(4)]
    ascending = {  # The first file gets two of the values, each in its own row group.
        "day": pa.array(days, pa.date32()),
        "day64": pa.array(days, pa.date64()),
        "zoned": pa.array(times, pa.timestamp("ms", "Asia/Kolkata")),
        "naive": pa.array([time.replace(tzinfo=None) for time in times], pa.timestamp("s")),
        "clock": pa.array([time.time() for time in times], pa.time32("s")),
        "small": pa.array([-128, -1, 0, 127], pa.int8()),
        "unsigned": pa.array([0, 2**31 - 1, 2**31, 2**32 - 1], pa.uint32()),
        "fare": pa.array(map(decimal.Decimal, ["-1.29", "-1.28", "1.27", "1.28"]), pa.decimal64(9, 2)),
        "ratio": pa.array([-2.5, -0.0, 0.5, 8.0], pa.float32()),
        "city": pa.array(["", "Oslo", "Ålesund", "😀"]).dictionary_encode(),
        "url": pa.array([letter + "é" * 15 + "/page" for letter in "aceg"], pa.large_string()),
        "digest": pa.array([b"\x00a", b"\x7fa", b"\x80a", b"\xffa"], pa.binary(2)),
    }
    nested_days = pa.StructArray.from_arrays([pa.array([[1]] * 4), ascending["day"]], ["tags", "day"])
    written = pa.table({"stops": [[{"a": 1, "b": 2}]] * 4, "start": nested_days, **ascending})
    topic = env.topic(schema=written.schema, config=TIERED)
    for first in (0, 2):
        env.write_table(topic, written.slice(first, 2))
        wait_until_only_remote(env, topic)
    env.admin.alter_topic_config(topic, {"iceberg.enable": True})
    table = wait_for_table(env, topic, 4)
    for name, column in (ascending | {"start.day": ascending["day"]}).items():
        values = column.to_pylist()
        for offset, value in enumerate(values):
            assert planned_offsets(table, EqualTo(name, value)) == [offset // 2 * 2], (name, value)
        assert planned_offsets(table, IsNull(name)) == [], name
    assert offsets_in(table, row_filter="day >= '1970-01-01'") == [2, 3]


def test_statistics_never_hide_a_row(env: Env):
    last = chr(0x10FFFF)
    texts = ["a" * 40, "b" * 15 + last * 5, "c" * 15 + "\ud7ff" * 5, last * 20, "z" * 5000, None]
    numbers = [1.0, math.nan, math.inf, -math.inf, None, None]
    topic = env.topic(schema=pa.schema({"text": pa.string(), "x": pa.float64()}), config=WITH_TABLE)
    for text, number in zip(texts, numbers, strict=True):
        rows = {"text": [text, text and "0"], "x": [number, number and 1.0]}
        env.write_table(topic, pa.table(rows, pa.schema({"text": pa.string(), "x": pa.float64()})))
        wait_until_only_remote(env, topic)
    table = wait_for_table(env, topic, 12)
    for number, text in enumerate(texts[:-1]):
        assert offsets_in(table, row_filter=EqualTo("text", text)) == [2 * number]
    assert planned_offsets(table, GreaterThan("text", "d")) == [6, 8]
    assert planned_offsets(table, IsNull("text")) == [10]
    assert planned_offsets(table, NotNull("x")) == [0, 2, 4, 6]
    assert planned_offsets(table, IsNaN("x")) == [2]
    assert planned_offsets(table, GreaterThan("x", 5.0)) == [2, 4]  # In Spark, NaN is larger than 5.
    assert planned_offsets(table, LessThan("x", 0.0)) == [6]


def test_statistics_follow_renamed_and_widened_columns(env: Env):
    schema = pa.schema({"a": pa.int32(), "b": pa.int32(), "x": pa.float32(), "fare": pa.decimal128(3, 1)})
    topic = env.topic(schema=schema, config=WITH_TABLE)
    env.write_table(topic, pa.table({"a": [-1], "b": [7], "x": [0.5], "fare": [decimal.Decimal("-0.5")]}, schema))
    wait_for_table(env, topic, 1)
    env.admin.alter_topic_schema(topic, widen={"a": pa.int64(), "x": pa.float64(), "fare": pa.decimal128(30, 1)})
    env.admin.alter_topic_schema(topic, drop=["b"])
    env.admin.alter_topic_schema(topic, rename={"a": "b"})
    env.write_table(topic, pa.table({"b": [2**40], "x": [1e300], "fare": [decimal.Decimal("1e20")]}))
    table = wait_for_table(env, topic, 2)
    assert planned_offsets(table, "b = 7") == []
    for old, new in (("b = -1", "b > 0"), ("x = 0.5", "x > 1.0"), ("fare = -0.5", "fare > 0.0")):
        assert (planned_offsets(table, old), planned_offsets(table, new)) == ([0], [1])


def test_damaged_file_does_not_stop_the_table(env: Env):
    topic = env.topic(config=TIERED)
    upload_separately(env, topic, files=2, records=5)
    data_files(env, topic)[0].write_bytes(b"damaged")
    env.admin.alter_topic_config(topic, {"iceberg.enable": True})
    assert offsets_in(wait_for_table(env, topic, 10), row_filter="__offset >= 5") == list(range(5, 10))


# Incremental readers


def test_incremental_reader_receives_each_record_once(env: Env):
    topic = env.topic(schema=pa.schema({"id": pa.int64()}), config=TIERED)

    def upload(first: int, count: int, partition: int = 0) -> None:
        env.write_table(topic, pa.table({"id": range(first, first + count)}), partition=partition)
        wait_until_only_remote(env, topic)

    upload(0, 10)
    env.admin.alter_topic_config(topic, {"iceberg.enable": True})
    reader = IncrementalReader(wait_for_table(env, topic, 10))
    for first in range(10, 90, 10):
        upload(first, 10)
    wait_for_merge(env, topic, 90)
    env.admin.delete_records({(topic, 0): 25})
    env.admin.create_partitions(topic, 2)
    env.admin.alter_topic_schema(topic, add={"note": pa.string()})
    upload(90, 10, partition=1)
    wait_for_table(env, topic, 75)
    assert reader.read(90, "id") == list(range(10, 100))

    env.admin.alter_topic_config(topic, {"retention.ms": 1})
    wait_for_table(env, topic, 0)
    env.admin.alter_topic_config(topic, {"retention.ms": -1})
    upload(100, 5)
    assert reader.read(5, "id") == list(range(100, 105))
    assert set(operations_of(reader.table)) == {"append", "replace", "delete"}
    assert reader.table.incremental_append_scan().to_arrow()["id"].sort().to_pylist() == list(range(105))


def test_interval_between_commits_grows_with_the_snapshots(env: Env, monkeypatch: pytest.MonkeyPatch):
    topic = env.topic(config=WITH_TABLE)
    table = wait_for_table(env, topic, 0)
    monkeypatch.setattr("rayqueue.server.tiering.committer.INTERVAL_PER_SNAPSHOT_MS", 600_000)
    upload_separately(env, topic, files=5, records=1)
    assert len(table.refresh().snapshots()) <= 2  # A commit may have been running.
    monkeypatch.undo()
    assert offsets_in(wait_for_table(env, topic, 5)) == list(range(5))


def test_appends_do_not_accumulate_avro_manifests(env: Env, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("rayqueue.server.tiering.iceberg_table.SMALL_AVRO_MANIFESTS", 2)
    topic = env.topic(config=WITH_TABLE)
    for offset in range(4):
        env.fill(topic, 1, start=offset)
        table = wait_for_table(env, topic, offset + 1)
    assert len(table.current_snapshot().manifests(table.io)) <= 2
    assert set(operations_of(table)) == {"append", "replace"}
    assert offsets_in(table) == list(range(4))


# Snapshots and files


def test_merged_files_stay_until_their_snapshots_expire(env: Env):
    topic = env.topic(config=WITH_TABLE)
    upload_separately(env, topic, files=3, records=10)
    early = wait_for_table(env, topic, 30).current_snapshot().snapshot_id
    for start in range(30, 90, 10):
        env.fill(topic, 10, start=start)
        assert offsets_in(wait_for_table(env, topic, start + 10)) == list(range(start + 10))
    wait_for_merge(env, topic, 90)
    table = wait_for_table(env, topic, 90)
    assert offsets_in(table) == list(range(90))
    assert offsets_in(table, snapshot_id=early) == list(range(30))

    env.admin.alter_topic_config(topic, {"iceberg.snapshot.retention.ms": 0})
    wait_until(lambda: len(data_files(env, topic)) < 8 and len(table.refresh().snapshots()) == 1, TIMEOUT)
    wait_until(lambda: len(list(directory_of(env, topic).glob("iceberg/*/metadata/*.avro"))) <= 3, TIMEOUT)
    assert len(list(directory_of(env, topic).glob("iceberg/*/metadata/*.json"))) <= 12
    env.admin.alter_topic_config(topic, {"iceberg.snapshot.retention.ms": 60_000})
    assert offsets_in(table.refresh()) == list(range(90))


def test_tagged_snapshot_keeps_its_files(env: Env):
    topic = env.topic(config=WITH_TABLE | {"iceberg.snapshot.retention.ms": 0})
    env.fill(topic, 5)
    table = wait_for_table(env, topic, 5)
    tagged = table.current_snapshot().snapshot_id
    table.manage_snapshots().create_tag(tagged, "audit").commit()
    env.admin.delete_records({(topic, 0): 5})
    env.fill(topic, 1, start=5)
    wait_for_table(env, topic, 1)
    wait_until(lambda: len(table.refresh().snapshots()) == 2, TIMEOUT)
    assert offsets_in(table) == [5]

    env.admin.delete_records({(topic, 0): 6})  # The tag does not keep a later file.
    wait_until(lambda: len(data_files(env, topic)) == 1, TIMEOUT)
    assert offsets_in(table, snapshot_id=tagged) == list(range(5))


def test_tag_keeps_only_the_files_of_its_snapshot(env: Env):
    topic = env.topic(config=WITH_TABLE | {"iceberg.snapshot.retention.ms": 0})
    env.fill(topic, 5)
    table = wait_for_table(env, topic, 5)
    tagged, needed = table.current_snapshot().snapshot_id, data_files(env, topic)
    table.manage_snapshots().create_tag(tagged, "audit").commit()
    for start in (5, 6):
        env.fill(topic, 1, start=start)
        wait_until_only_remote(env, topic)
        env.admin.delete_records({(topic, 0): start + 1})
        wait_until(lambda: data_files(env, topic) == needed, TIMEOUT)
    wait_until(lambda: len(table.refresh().snapshots()) == 2, TIMEOUT)
    assert offsets_in(table, snapshot_id=tagged) == list(range(5))

    table.manage_snapshots().remove_tag("audit").commit()
    env.fill(topic, 1, start=7)
    wait_until(lambda: not any(map(Path.exists, needed)), TIMEOUT)


def test_commit_reuses_full_avro_manifests(env: Env, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("rayqueue.server.tiering.iceberg_table.FILES_PER_AVRO_MANIFEST", 2)
    topic = env.topic(config=WITH_TABLE)
    upload_separately(env, topic, files=5, records=1)
    table = wait_for_table(env, topic, 5)
    assert len({one.added_snapshot_id for one in table.current_snapshot().manifests(table.io)}) > 1
    env.admin.delete_records({(topic, 0): 1})
    assert offsets_in(wait_for_table(env, topic, 4)) == [1, 2, 3, 4]


@pytest.mark.parametrize("change", ["delete rows", "drop table", "delete metadata", "delete manifests"])
def test_table_is_repaired_after_another_program_changes_it(env: Env, change: str):
    topic = env.topic(config=WITH_TABLE)
    env.fill(topic, 5)
    table = wait_for_table(env, topic, 5)
    metadata = Path(table.location().removeprefix("file://"), "metadata")
    reader = IncrementalReader(table)
    if change == "delete rows":
        table.delete("__offset >= 0")
    elif change == "drop table":
        catalog_of(env, topic).drop_table(table.name())
    elif change == "delete metadata":
        shutil.rmtree(metadata)
    else:
        for path in metadata.glob("*.avro"):
            path.unlink()
    env.fill(topic, 1, start=5)
    if change == "delete metadata":  # pyiceberg cannot even find out whether such a table exists.
        wait_until(lambda: list(directory_of(env, topic).glob("iceberg/*/metadata/*.avro")), TIMEOUT)
    assert offsets_in(wait_for_table(env, topic, 6)) == list(range(6))
    if change in ("delete rows", "delete manifests"):
        assert reader.read(1) == [5]


# The life of a table


def test_disabling_drops_the_table_and_keeps_the_records(env: Env):
    topic = env.topic(config=WITH_TABLE)
    env.fill(topic, 5)
    catalog, name = catalog_of(env, topic), wait_for_table(env, topic, 5).name()
    env.admin.alter_topic_config(topic, {"iceberg.enable": False})
    wait_until(lambda: not (directory_of(env, topic) / "iceberg").exists(), TIMEOUT)
    assert not catalog.table_exists(name)
    assert env.admin.describe_topic(topic).iceberg_table is None
    assert env.read_numbers(topic) == list(range(5))


def test_deleting_a_topic_drops_its_table_and_frees_the_name(env: Env):
    env.admin.create_topic("Reused.name-1", partitions=1, config=WITH_TABLE)
    env.fill("Reused.name-1", 5)
    assert wait_for_table(env, "Reused.name-1", 5).name() == ("rayqueue", "reused_name_1")
    with pytest.raises(errors.ConfigError):
        env.admin.create_topic("reused_name_1", config=WITH_TABLE)
    catalog, directory = catalog_of(env, "Reused.name-1"), directory_of(env, "Reused.name-1")
    env.admin.delete_topic("Reused.name-1")
    env.admin.create_topic("reused_name_1", partitions=1, config=WITH_TABLE)
    env.fill("reused_name_1", 2)
    wait_until(lambda: not directory.exists(), TIMEOUT)
    assert offsets_in(wait_for_table(env, "reused_name_1", 2)) == [0, 1]
    directory = directory_of(env, "reused_name_1")
    env.admin.delete_topic("reused_name_1")
    wait_until(lambda: not directory.exists(), TIMEOUT)
    assert not catalog.table_exists("rayqueue.reused_name_1")


def test_table_of_another_program_is_left_alone(env: Env, tmp_path: Path):
    catalog = catalog_of(env, env.topic(config=WITH_TABLE))
    catalog.create_table("rayqueue.taken", pa.schema({"a": pa.int64()}), location=str(tmp_path))
    with pytest.raises(errors.ConfigError, match="rayqueue.taken"):
        env.admin.create_topic("taken", config=WITH_TABLE)
    assert catalog.load_table("rayqueue.taken").schema().column_names == ["a"]


@pytest.mark.parametrize(
    "uri",
    ["http://127.0.0.1:1", "sqlite:////proc/missing/catalog.db", "postgresql://user:secret@host/db", "thrift://x"],
)
def test_unusable_catalog_is_rejected_when_it_is_set(env: Env, uri: str):
    with pytest.raises(errors.ConfigError) as caught:
        env.admin.alter_cluster_config({"iceberg.catalog.uri": uri})
    assert "secret" not in str(caught.value)


def test_store_whose_location_is_not_a_plain_uri_cannot_have_a_table(start_cluster, tmp_path: Path):
    env = start_cluster(config={"remote.storage.uri": tmp_path / "store#1"})
    with pytest.raises(errors.ConfigError):
        env.topic(config=WITH_TABLE | {"iceberg.snapshot.retention.ms": 0})


def test_table_needs_tiering_and_the_extra(env: Env, monkeypatch: pytest.MonkeyPatch):
    with pytest.raises(errors.ConfigError):
        env.topic(config={"iceberg.enable": True})
    monkeypatch.setitem(sys.modules, "pyiceberg", None)
    with pytest.raises(errors.ConfigError, match=r"\[iceberg\]"):
        env.topic(config=WITH_TABLE)


# Faults


def test_table_waits_for_an_extra_that_was_removed(start_tiered, monkeypatch: pytest.MonkeyPatch):
    env = start_tiered()
    topic = env.topic(config=WITH_TABLE)
    env.fill(topic, 2)
    wait_for_table(env, topic, 2)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "pyiceberg", None)
        env.fill(topic, 1, start=2)
        wait_until(lambda: ".[iceberg]" in problems(env), TIMEOUT)
    wait_for_table(env, topic, 3)


def test_outage_of_the_catalog_delays_only_the_table_and_deletions(start_tiered, tmp_path: Path):
    env, directory = start_tiered(), tmp_path / "catalog"
    env.admin.alter_cluster_config({"iceberg.catalog.uri": f"sqlite:///{directory}/tables.db"})
    topic = env.topic(config=WITH_TABLE | {"iceberg.snapshot.retention.ms": 0})
    env.fill(topic, 5)
    table = wait_for_table(env, topic, 5)
    moved = directory.rename(tmp_path / "moved")
    env.fill(topic, 1, start=5)
    wait_until(lambda: "Iceberg" in problems(env), TIMEOUT)
    env.admin.delete_records({(topic, 0): 6})
    env.fill(topic, 1, start=6)
    wait_until_only_remote(env, topic)
    assert offsets_in(table) == list(range(5))
    moved.rename(directory)
    wait_until(lambda: len(data_files(env, topic)) == 1 and not problems(env), TIMEOUT)
    env.admin.alter_topic_config(topic, {"iceberg.snapshot.retention.ms": 60_000})
    assert offsets_in(wait_for_table(env, topic, 1)) == [6]


def test_incremental_reader_receives_what_was_merged_or_deleted_during_an_outage(start_tiered, tmp_path: Path):
    env, directory = start_tiered(), tmp_path / "catalog"
    env.admin.alter_cluster_config({"iceberg.catalog.uri": f"sqlite:///{directory}/tables.db"})
    topic = env.topic(config=WITH_TABLE)
    env.fill(topic, 10)
    reader = IncrementalReader(wait_for_table(env, topic, 10))
    moved = directory.rename(tmp_path / "moved")
    upload_separately(env, topic, files=9, records=10)
    wait_until(lambda: len(env.admin.list_remote_files(topic)) < 8, TIMEOUT)
    env.admin.delete_records({(topic, 0): 85})
    cut = Path(env.admin.list_remote_files(topic)[0])
    moved.rename(directory)
    assert reader.read(90) == list(range(10, 100))
    assert offsets_in(reader.table) == list(range(85, 100))
    assert "overwrite" not in operations_of(reader.table)

    # This snapshot has files that neither the previous commit nor the end of its own commit has.
    largest = next(one for one in reader.table.snapshots() if one.summary["total-records"] == "100")
    reader.table.manage_snapshots().create_tag(largest.snapshot_id, "audit").commit()
    env.admin.alter_topic_config(topic, {"iceberg.snapshot.retention.ms": 0})
    env.admin.delete_records({(topic, 0): 100})
    wait_until(lambda: len(reader.table.refresh().snapshots()) == 2 and not cut.exists(), TIMEOUT)
    assert offsets_in(reader.table, snapshot_id=largest.snapshot_id) == list(range(100))


def test_incremental_reader_continues_after_a_lost_upload_is_rebuilt(start_tiered):
    env = start_tiered()
    topic = env.topic(config=WITH_TABLE | {"local.retention.bytes": -1})
    env.fill(topic, 5)
    reader = IncrementalReader(wait_for_table(env, topic, 5))
    for path in [*data_files(env, topic), *directory_of(env, topic).glob("manifests/0/*")]:
        path.unlink()
    env.fill(topic, 2, start=5)
    assert env.admin.rebuild_manifests(topic) == [0]
    assert reader.read(2) == [5, 6]
    assert offsets_in(reader.table) == list(range(7))


def test_table_keeps_its_files_until_it_has_been_dropped(start_tiered, tmp_path: Path):
    env, directory = start_tiered(), tmp_path / "catalog"
    env.admin.alter_cluster_config({"iceberg.catalog.uri": f"sqlite:///{directory}/tables.db"})
    topic = env.topic(config=WITH_TABLE)
    env.fill(topic, 5)
    early = wait_for_table(env, topic, 5).current_snapshot().snapshot_id
    env.admin.delete_records({(topic, 0): 5})
    table = wait_for_table(env, topic, 0)
    moved = directory.rename(tmp_path / "moved")
    env.admin.alter_topic_config(topic, {"iceberg.enable": False})
    upload_separately(env, topic, files=2, records=1)
    assert offsets_in(table, snapshot_id=early) == list(range(5))
    moved.rename(directory)
    wait_until(lambda: len(data_files(env, topic)) == 2, TIMEOUT)


def test_new_leaders_continue_the_table(start_tiered):
    env = start_tiered(brokers=3)
    topic = env.topic(replication_factor=3, config=WITH_TABLE)
    reader = IncrementalReader(wait_for_table(env, topic, 0))
    for start in range(0, 30, 10):
        env.fill(topic, 10, start=start)
        leader = env.admin.describe_topic(topic).partitions[0].leader
        env.cluster.kill_broker(leader)
        assert offsets_in(wait_for_table(env, topic, start + 10)) == list(range(start + 10))
        env.cluster.start_broker(leader)
    assert reader.read(30) == list(range(30))


def test_restore_continues_the_table_or_moves_it(start_tiered, tmp_path: Path):
    old = start_tiered()
    topic = old.topic(config=WITH_TABLE)
    old.fill(topic, 5)
    first = wait_for_table(old, topic, 5)
    new = start_tiered()
    new.admin.restore_topic(topic, force=True)
    new.fill(topic, 2, start=5)
    old.admin.delete_topic(topic)
    table = wait_for_table(new, topic, 7)
    assert (table.metadata.table_uuid, offsets_in(table)) == (first.metadata.table_uuid, list(range(7)))
    assert IncrementalReader(first).read(2) == [5, 6]

    new.admin.alter_cluster_config({"iceberg.namespace": "moved"})
    assert wait_for_table(new, topic, 7).name()[0] == "moved"
    assert not catalog_of(new, topic).table_exists(first.name())
    new.admin.alter_cluster_config({"iceberg.catalog.uri": f"sqlite:///{tmp_path}/other/tables.db"})
    assert offsets_in(wait_for_table(new, topic, 7)) == list(range(7))
    assert load_catalog("rayqueue", uri=f"sqlite:///{tmp_path}/other/tables.db").list_tables("moved")


@pytest.mark.parametrize("is_moved", [False, True])
def test_restore_from_a_copy_of_the_store_gets_its_own_table(start_tiered, start_cluster, store, tmp_path, is_moved):
    old, new = start_tiered(), start_cluster(config=SETTINGS)
    topic = old.topic(config=WITH_TABLE)
    old.fill(topic, 5)
    wait_for_table(old, topic, 5)
    old.cluster.stop()
    copy = shutil.copytree(store, tmp_path / "copy")
    if is_moved:
        store = store.rename(tmp_path / "gone")
    before = contents(store)

    new.admin.restore_topic(topic, copy)
    new.fill(topic, 2, start=5)
    wait_until(
        lambda: any(bytes(copy) in path.read_bytes() for path in copy.glob("*/iceberg/*/metadata/*.json")), TIMEOUT
    )
    assert offsets_in(wait_for_table(new, topic, 7)) == list(range(7))
    new.admin.delete_topic(topic)
    wait_until(lambda: not list(copy.glob("*/topic")), TIMEOUT)
    assert contents(store) == before
