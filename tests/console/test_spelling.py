"""SQL and searches return what is stored, however the names and the values are spelled."""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pytest

import rayqueue
from rayqueue.console import query_worker
from rayqueue.console.reader import RecordSelection
from rayqueue.errors import ConfigError
from rayqueue.testing import InProcessCluster
from tests.console.support import Api, page

ID = uuid.UUID("0002af37-bc00-0000-0000-00000000abcd")
NAMES = pa.table(
    {
        "Timestamp": ["early", "noon"],
        "_timestamp": ["a", "b"],
        "OFFSET": [0.5, 0.25],
        "id": [0, 1],
        "ID": [0, 2],
        "id_1": [0, 3],
        "é": [0, 4],
        "É": [0, 5],
        'a"b': [0, 6],
        "": [0, 7],
        "id\0x": [0, 8],
        # The types are explicit, because pyarrow 21 sorts the fields that it infers.
        "s": pa.array([None, (9, 10, 11)], pa.struct({"x": pa.int64(), "X": pa.int64(), "c.d": pa.int64()})),
        "l": pa.array([[(0, 0)], [(12, 13)]], pa.list_(pa.struct({"y": pa.int64(), "Y": pa.int64()}))),
    }
)
# Each column has one value, with the text that a table of records shows for it.
VALUES = {
    "huge": (pa.array([1e21]), "1e+21"),
    "whole": (pa.array([123456789012345.0]), "123456789012345"),
    "nan": (pa.array([float("nan")]), "NaN"),
    "infinite": (pa.array([float("-inf")]), "-Infinity"),
    "half": (pa.array([1.5], pa.float32()).cast(pa.float16()), "1.5"),
    "tiny": (pa.array([Decimal("1e-8")], pa.decimal128(20, 10)), "0.0000000100"),
    "wide": (pa.array([Decimal("2e-9")], pa.decimal256(50, 10)), "0.0000000020"),
    "duration": (pa.array([1_500_000_001], pa.duration("ns")), "PT1.500000001S"),
    "day": (pa.array([86_400_000], pa.date64()), "1970-01-02"),
    "uuid": (pa.array([ID.bytes], pa.uuid()), str(ID)),
    "text": (pa.array(['a"b\\c ß']), 'a"b\\c ß'),
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    columns = {name: array for name, (array, _) in VALUES.items()}
    values = pa.table({**columns, "uuids": pa.ListArray.from_arrays([0, 1], columns["uuid"])})
    with (
        InProcessCluster(tmp_path_factory.mktemp("cluster"), console=True) as cluster,
        rayqueue.AdminClient(cluster.bootstrap_servers) as admin,
        rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer,
    ):
        for topic, table in (("Records", NAMES), ("values", values)):
            admin.create_topic(topic, schema=table.schema)
            producer.produce_batch(topic, table).result()
        admin.create_topic("raw")
        escaped = rb'{"text": "Jos\u00e9 \"x\" a\/b \u003Cp\u003E \ud83d\ude00"}'
        producer.produce("raw", escaped, headers=[("h", b"1"), ("h", b"2")])
        producer.produce("raw", 'José "x" a/b <p> 😀'.encode())
        producer.produce("raw", b"Jose x ab p").result()
        yield cluster


def run(cluster: InProcessCluster, topic: str, sql: str, **selection: Any) -> dict[str, Any]:
    settings = {"bootstrap.servers": cluster.bootstrap_servers}
    return query_worker.run(query_worker.QueryRequest(settings, topic, RecordSelection(**selection), sql, 30))


def matches(cluster: InProcessCluster, topic: str, **condition: str) -> list[int]:
    return sorted(record["offset"] for record in page(Api(cluster.console_url), topic, filter=[condition])[0])


@pytest.mark.slow
def test_every_column_has_a_name_of_its_own_in_sql(cluster: InProcessCluster) -> None:
    sql = """SELECT "Timestamp", _timestamp, "OFFSET", _offset, year(__timestamp) > 2000, id_2, ID_3, id_1, "é", "É",
        "a""b", _1, id_x_1, s.x_1, s.X_2, s."c.d", l[1].y_1, l[1].Y_2 FROM records"""
    result = run(cluster, "Records", sql, start_offset=1)
    assert result["rows"] == [("noon", "b", 0.25, 1, True, *range(1, 14))]
    assert any("'ID'" in note and "'ID_3'" in note for note in result["notes"])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["id", '"ID"', "s.x", "l[1].Y"])
def test_ambiguous_name_fails_instead_of_reading_another_column(cluster: InProcessCluster, name: str) -> None:
    with pytest.raises(ConfigError):
        run(cluster, "Records", f"SELECT {name} FROM records")


def test_sql_neither_omits_nor_rounds_a_column(cluster: InProcessCluster) -> None:
    sql = f"SELECT half, wide, duration, uuids FROM records WHERE uuid = '{ID}'"
    assert run(cluster, "values", sql)["rows"] == [(1.5, "0.0000000020", 1_500_000_001, [str(ID)])]


@pytest.mark.slow
def test_sql_reads_repeated_headers(cluster: InProcessCluster) -> None:
    sql = "SELECT list_transform(headers, lambda h: h.name || h.value) FROM records"
    assert run(cluster, "raw", sql, end_offset=1)["rows"] == [(["h1", "h2"],)]


@pytest.mark.slow
@pytest.mark.parametrize("name", VALUES)
def test_search_finds_a_value_as_it_is_shown(cluster: InProcessCluster, name: str) -> None:
    text = VALUES[name][1]
    for op in ("contains", "="):
        assert matches(cluster, "values", field="text", op=op, value=text) == [0]
        assert matches(cluster, "values", field="column", name=name, op=op, value=text) == [0]
    assert matches(cluster, "values", field="column", name=name, op="!=", value=text) == []
    assert matches(cluster, "values", field="column", name=name, value=f"7{text}") == []


@pytest.mark.parametrize("text", ["José", "JOSÉ", '"x"', "a/b", "<p>", "😀"])
def test_search_finds_text_that_json_has_escaped(cluster: InProcessCluster, text: str) -> None:
    assert matches(cluster, "raw", field="value", value=text) == [0, 1]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "value"), [("ID", "2"), ("", "7"), ("s.X", "10"), ("s.c.d", "11")])
def test_search_selects_a_column_by_its_exact_name(cluster: InProcessCluster, name: str, value: str) -> None:
    assert matches(cluster, "Records", field="column", name=name, op="=", value=value) == [1]


@pytest.mark.slow
def test_column_without_a_name_is_not_exported_as_the_key(cluster: InProcessCluster) -> None:
    lines = Api(cluster.console_url).get("/api/topics/Records/export", format="jsonl").body.splitlines()
    assert [json.loads(line)["key"] for line in lines] == [None, None]
