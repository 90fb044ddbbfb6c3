"""A typed topic can have columns with the names of metadata columns, such as `timestamp`, `offset` and `key`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pyarrow as pa
import pytest

import rayqueue
from rayqueue import TopicPartition
from rayqueue.errors import SchemaMismatch
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, Env, unique_name

TABLE = pa.table(
    {
        "timestamp": ["noon", None, "midnight"],
        "offset": [0.5, -1.0, None],
        "_offset": [7, 8, 9],
        "key": [3, 2, 1],
        "value": ["x", "y", None],
        "partition": ["train", "test", "test"],
        "topic": [True, False, None],
        "headers": [["a"], [], None],
        "timestamp_type": ["local", "utc", "utc"],
    }
)
METADATA = ["_topic", "_partition", "__offset", "_timestamp"]
TIME_MS = 1_700_000_000_000


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    config = {"retention.ms": -1, "log.retention.check.interval.ms": 50}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config) as cluster:
        yield cluster


@pytest.fixture
def topic(env: Env) -> str:
    """A topic with the rows of `TABLE`, whose records have consecutive timestamps from `TIME_MS` on."""
    name = env.topic(schema=TABLE.schema, key_column="key")
    env.write_table(name, TABLE.append_column("_timestamp", pa.array(range(TIME_MS, TIME_MS + 3))))
    return name


def read_table(env: Env, topic: str, columns: list[str] | None = None) -> pa.Table:
    with env.consumer(topic) as consumer:
        return pa.concat_tables(consumer.iter_batches(columns=columns, stop_at="latest"))


def without_topic(table: pa.Table) -> pa.Table:
    return table.remove_column(0)


def test_metadata_columns_are_renamed(env: Env, topic: str) -> None:
    assert env.admin.describe_topic(topic).schema == TABLE.schema
    table = read_table(env, topic)
    assert table.column_names == METADATA + TABLE.column_names
    assert table.select(TABLE.column_names) == TABLE == read_table(env, topic, TABLE.column_names)
    assert read_table(env, topic, [*METADATA, "_timestamp_type"]).to_pylist()[2] == {
        "_topic": topic,
        "_partition": 0,
        "__offset": 2,
        "_timestamp": datetime.fromtimestamp((TIME_MS + 2) / 1000, UTC),
        "_timestamp_type": 0,
    }


@pytest.mark.slow
@pytest.mark.parametrize("name", TABLE.column_names)
@pytest.mark.parametrize("source", ["table", "frame", "dicts", "row"])
def test_single_column_round_trips(env: Env, name: str, source: str) -> None:
    table = TABLE.select([name]).slice(0, 1)
    topic = env.topic(schema=table.schema)
    if source == "row":
        env.default_producer.produce(topic, table.to_pylist()[0]).result(TIMEOUT)
    else:
        env.write_table(topic, {"table": table, "frame": table.to_pandas(), "dicts": table.to_pylist()}[source])
    assert read_table(env, topic, [name]) == table
    assert [message.value for message in env.read(topic)] == table.to_pylist()


def test_messages_have_the_record_metadata(env: Env, topic: str) -> None:
    assert [(m.offset, m.timestamp, m.key, m.value) for m in env.read(topic)] == [
        (offset, TIME_MS + offset, row["key"], row) for offset, row in enumerate(TABLE.to_pylist())
    ]
    partition = TopicPartition(topic, 0)
    assert env.consumer().offsets_for_times({partition: TIME_MS + 1})[partition].offset == 1


@pytest.mark.slow
def test_consumed_table_can_be_produced_again(env: Env, topic: str) -> None:
    copy = env.topic(schema=TABLE.schema)
    env.write_table(copy, read_table(env, topic))
    assert without_topic(read_table(env, copy)) == without_topic(read_table(env, topic))


def test_log_append_time_does_not_replace_a_column(env: Env) -> None:
    table = pa.table({"timestamp": pa.array([1], pa.timestamp("ms", "UTC"))})
    topic = env.topic(schema=table.schema, config={"message.timestamp.type": "LogAppendTime"})
    env.write_table(topic, table.append_column("_timestamp", pa.array([2])))
    result = read_table(env, topic)
    assert result.select(["timestamp"]) == table and result["_timestamp"][0].value > TIME_MS


@pytest.mark.slow
def test_compaction_keeps_the_columns_and_the_offsets(env: Env) -> None:
    config = {"cleanup.policy": "compact", "segment.bytes": 4096, "min.cleanable.dirty.ratio": 0}
    topic = env.topic(schema=TABLE.schema, key_column="key", config=config)
    for _ in range(20):
        env.write_table(topic, TABLE)
    wait_until(lambda: len(env.read(topic)) < 30, TIMEOUT)
    rows = read_table(env, topic, ["__offset", *TABLE.column_names]).to_pylist()
    offsets = [row.pop("__offset") for row in rows]
    assert offsets[-3:] == [57, 58, 59] and rows == [TABLE.to_pylist()[offset % 3] for offset in offsets]


def test_log_dump(env: Env, topic: str) -> None:
    (segment,) = env.cluster.segment_files(0, topic, 0)
    records = map(json.loads, Cli(env.servers).lines("log", "dump", segment, "--json"))
    assert [(record["offset"], record["timestamp"], record["value"]) for record in records] == [
        (offset, TIME_MS + offset, row) for offset, row in enumerate(TABLE.to_pylist())
    ]


@pytest.mark.parametrize("name", ["timestamp", "offset", "partition", "topic", "key", "headers"])
def test_column_that_the_topic_lacks_is_not_dropped(env: Env, name: str) -> None:
    topic = env.topic(schema=pa.schema({"id": pa.int64()}))
    with pytest.raises(SchemaMismatch):
        env.write_table(topic, pa.table({"id": [1], name: [0.5]}))


@pytest.mark.slow
@pytest.mark.parametrize("shuffle", [False, True])
def test_train_iterator(env: Env, topic: str, shuffle: bool) -> None:
    options = {"columns": TABLE.column_names, "shuffle": shuffle, "bootstrap_servers": env.servers}
    with rayqueue.train_iterator(topic, 3, **options) as batches:
        assert pa.concat_tables(batches).sort_by("_offset") == TABLE


@pytest.mark.slow
def test_command_line_round_trip(env: Env, topic: str, tmp_path: Path) -> None:
    cli, copy = Cli(env.servers), unique_name("copy")
    cli("topic", "consume", topic, "-e", "--output-file", tmp_path / "export.parquet")
    cli("topic", "create", copy, "--schema-file", tmp_path / "export.parquet", "--key-column", "key")
    cli("topic", "produce", copy, input=cli("topic", "consume", topic, "-e", "--json").stdout)
    assert read_table(env, copy).to_pylist() == [{**row, "_topic": copy} for row in read_table(env, topic).to_pylist()]
    # This line has only fields that a record also has.
    row = {"key": 5, "value": "z", "timestamp": "dawn", "headers": ["b"]}
    cli("topic", "produce", copy, "--partition", 0, input=json.dumps(row))
    assert env.read(copy)[-1].value == dict.fromkeys(TABLE.column_names) | row
