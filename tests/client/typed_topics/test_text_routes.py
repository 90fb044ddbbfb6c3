"""Every type that a topic accepts passes through the command line, the console and Kafka's protocol, and back."""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from rayqueue.console import query_worker
from rayqueue.console.reader import RecordSelection
from rayqueue.testing import InProcessCluster
from tests.console.support import Api
from tests.server.kafka.support import KafkaEnv, build_batch, parse_records
from tests.support.cli_support import Cli
from tests.support.column_samples import SUPPORTED, UNUSUAL, nested
from tests.support.env import unique_name

pytestmark = pytest.mark.slow

SAMPLES = SUPPORTED | UNUSUAL
# A table cannot be cast back from the types that these have in Parquet.
WITHOUT_CAST = {name for name in SAMPLES if name.endswith("_interval") or name == "decimal128(38, -60)"}
CATEGORIES = 300


def all_types(names: set[str]) -> pa.Table:
    columns = {}
    for name in sorted(names):
        for place, column in nested(SAMPLES[name]).items():
            columns[f"{name} {place}"] = column
    return pa.table(columns)


def many_categories() -> pa.Table:
    """Each batch has a null and a different dictionary. Together they have too many values for the indices."""
    batches = []
    for start in range(0, CATEGORIES, 100):
        numbers = pa.array([*range(start, start + 100), None])
        words = numbers.cast(pa.string()).dictionary_encode()
        columns = {
            "word": words.cast(pa.dictionary(pa.int8(), pa.string())),
            "number": numbers.dictionary_encode().cast(pa.dictionary(pa.int8(), pa.int64())),
            "nested": pa.StructArray.from_arrays([words], ["word"]),
        }
        batches.append(pa.record_batch(columns))
    return pa.Table.from_batches(batches)


TABLES = {
    "types": all_types(SAMPLES.keys() - WITHOUT_CAST),
    "types without a cast": all_types(WITHOUT_CAST),
    "categories": many_categories(),
}


class Source(NamedTuple):
    """A topic, the table that was written to it, and its rows as `topic consume` prints them."""

    name: str
    topic: str
    table: pa.Table
    lines: list[str]


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KafkaEnv]:
    # The records of `build_batch` are from 1970, so the default retention would delete them at its next check.
    with (
        InProcessCluster(tmp_path_factory.mktemp("cluster"), config={"retention.ms": -1}, console=True) as cluster,
        closing(KafkaEnv(cluster)) as env,
    ):
        yield env


@pytest.fixture(scope="module", params=TABLES)
def source(env: KafkaEnv, request: pytest.FixtureRequest) -> Source:
    table = TABLES[request.param]
    topic = env.topic(schema=table.schema)
    for batch in table.to_batches():
        env.write_table(topic, batch)
    return Source(request.param, topic, table, Cli(env.servers).lines("topic", "consume", topic, "-e"))


def export(env: KafkaEnv, topic: str, kind: str) -> bytes:
    response = Api(env.cluster.console_url).get(f"/api/topics/{topic}/export", format=kind)
    assert response.status == 200, response.body
    return response.body


def assert_has_rows(env: KafkaEnv, topic: str, table: pa.Table) -> None:
    with env.consumer(topic, stop_at="latest", allow_pickle=True) as consumer:
        actual = pa.concat_tables(consumer.iter_batches(columns=table.column_names))
    assert actual.schema == table.schema
    for name in table.column_names:  # Two dictionaries can encode the same values differently.
        assert actual[name].equals(table[name]) or actual[name].to_pylist() == table[name].to_pylist(), name


def test_printed_rows_can_be_produced_again(env: KafkaEnv, source: Source) -> None:
    copy = env.topic(schema=source.table.schema)
    Cli(env.servers)("topic", "produce", copy, input="\n".join(source.lines))
    assert_has_rows(env, copy, source.table)


def test_printed_and_exported_records_can_be_produced_again(env: KafkaEnv, source: Source) -> None:
    cli = Cli(env.servers)
    copy = env.topic(schema=source.table.schema)
    exported = export(env, source.topic, "jsonl")
    assert exported == cli("topic", "consume", source.topic, "-e", "--json").stdout_bytes
    cli("topic", "produce", copy, "--input-format", "json", input=exported)
    assert_has_rows(env, copy, source.table)
    divided = env.topic(2, schema=source.table.schema)
    lines = exported.splitlines()
    lines[0] = lines[0].replace(b'"partition":0', b'"partition":1', 1)
    summary = json.loads(
        cli("topic", "produce", divided, "--input-format", "json", "--json", input=b"\n".join(lines)).stdout
    )
    assert summary["partitions"] == {"0": len(lines) - 1, "1": 1}


def test_kafka_clients_can_fetch_the_rows_and_produce_them_again(env: KafkaEnv, source: Source) -> None:
    connection = env.connect_to_leader(source.topic)
    values: list[bytes] = []
    while len(values) < source.table.num_rows:
        response = connection.fetch(source.topic, len(values))
        assert not response["error_code"] and response["records"]
        values += [record.value for record in parse_records(response["records"])]
    assert list(map(json.loads, values)) == list(map(json.loads, source.lines))
    copy = env.topic(schema=source.table.schema)
    assert not env.connect_to_leader(copy).produce(copy, build_batch(values))["error_code"]
    assert_has_rows(env, copy, source.table)


@pytest.mark.parametrize("tool", ["command line", "console"])
def test_parquet_export_restores_the_schema_and_the_rows(
    env: KafkaEnv, source: Source, tmp_path: Path, tool: str
) -> None:
    cli = Cli(env.servers)
    path = tmp_path / "export.parquet"
    if tool == "console":
        path.write_bytes(export(env, source.topic, "parquet"))
    else:
        cli("topic", "consume", source.topic, "-e", "--output-file", path)
    copy = unique_name("copy")
    cli("topic", "create", copy, "--schema-file", path)
    exported = pq.read_table(path)
    if source.name == "types without a cast":
        lines = map(json.dumps, exported.select(source.table.column_names).to_pylist())
        cli("topic", "produce", copy, input="\n".join(lines))
    else:
        env.write_table(copy, exported)
    assert_has_rows(env, copy, source.table)


def test_csv_export_has_the_printed_values(env: KafkaEnv, source: Source) -> None:
    rows = csv.DictReader(io.StringIO(export(env, source.topic, "csv").decode(), newline=""))
    for row, line in zip(rows, source.lines, strict=True):
        for name, value in json.loads(line).items():
            assert row[name] == ("" if value is None else value) or json.loads(row[name]) == value, name


def test_sql_reads_every_column(env: KafkaEnv, source: Source) -> None:
    settings: Any = {"bootstrap.servers": env.servers}
    request = query_worker.QueryRequest(settings, source.topic, RecordSelection(), "SELECT * FROM records", 30)
    result = query_worker.run(request)
    names = [column["name"] for column in result["columns"]]
    for cells, line in zip(result["rows"], source.lines, strict=True):
        row = dict(zip(names, cells, strict=True))
        for name, value in json.loads(line).items():
            assert (row[name] is None) == (value is None), name
            if source.name == "categories" or name.startswith(("decimal", "string", "double")):
                assert row[name] == value, name
