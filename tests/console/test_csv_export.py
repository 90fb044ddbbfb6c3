"""A spreadsheet finds no formula in an exported CSV file, and the file loses no value."""

import csv
import io
import json
import random
import re
from datetime import timedelta
from decimal import Decimal

import pyarrow as pa
import pytest

import rayqueue
from rayqueue.client.conversion.record_layout import record_schema
from rayqueue.client.record_text.csv_records import csv_header, csv_lines
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA
from rayqueue.testing import InProcessCluster
from tests.console.support import Api

SIGNS = "=+-@\uff1d\uff0b\uff0d\uff20"
INVISIBLE = " \t\r\n\0\x1b\xa0\u200b\u3000\ufeff"


def cell_of(text):
    is_formula = text.startswith(tuple("\t\r\n\0")) or text.lstrip(INVISIBLE).startswith(tuple(SIGNS))
    text = re.sub(f'([;\t\r\n][{INVISIBLE}"]*)([{re.escape(SIGNS)}])', r"\1'\2", text)
    return f"'{text}" if is_formula else text


def parse(data):
    return list(csv.DictReader(io.StringIO(data.decode(), newline="")))


def parse_with_nulls(data):
    return list(csv.DictReader(io.StringIO(data.decode(), newline=""), quoting=csv.QUOTE_NOTNULL))


def export(column, name="x"):
    """Returns the file for a typed topic with one column."""
    kind = ColumnType(pa.field(name, column.type))
    schema = record_schema([kind.storage_field], UNTYPED_SCHEMA.names, "")
    columns = [pa.nulls(len(column), field.type) for field in schema]
    columns[1:4] = [pa.repeat(0, len(column)).cast(field.type) for field in list(schema)[1:4]]
    columns[4] = column.cast(kind.storage)
    return csv_header(schema) + csv_lines(pa.record_batch(columns, schema=schema), {name: kind})


@pytest.mark.parametrize("kind", [pa.string(), pa.large_string(), pa.binary(), pa.dictionary(pa.int32(), pa.string())])
def test_random_text_changes_only_by_an_apostrophe_before_a_formula(kind):
    rng = random.Random(1)
    texts = ["".join(rng.choices(SIGNS + INVISIBLE + "\"',;\\a1é" * 2, k=rng.randrange(6))) for _ in range(2000)]
    assert [row["x"] for row in parse(export(pa.array(texts, kind)))] == list(map(cell_of, texts))


@pytest.mark.parametrize("delimiter", ",;\t")
def test_no_separator_of_a_spreadsheet_lets_a_text_start_a_formula(delimiter):
    rng = random.Random(2)
    texts = ["".join(rng.choices('=+-@ \t\r\n",;a', k=rng.randrange(8))) for _ in range(2000)]
    for column in (pa.array(texts), pa.array([[text] for text in texts])):
        for row in csv.reader(io.StringIO(export(column).decode(), newline=""), delimiter=delimiter):
            assert not any(cell.lstrip().startswith(tuple(SIGNS)) for cell in row), row


@pytest.mark.parametrize(
    ("column", "cells"),
    [
        (pa.array([-3, None]), ["-3", ""]),
        (pa.array([-0.5, float("-inf")]), ["-0.5", "-Infinity"]),
        (pa.array([Decimal("-1.50")]), ["-1.50"]),
        (pa.array([timedelta(seconds=-1)], pa.duration("s")), ["-PT1S"]),
        (pa.array(["-3"]), ["'-3"]),
        (pa.array([b"=1", b"=\xff"]), ["'=1", '{"base64":"Pf8="}']),
        (pa.array([["=1"]]), ['["=1"]']),
        (pa.array([{"=a": "=1"}]), ['{"=a":"=1"}']),
        (pa.array(["-3", "=1", '"=1"'], pa.json_()), ["-3", "'=1", '"=1"']),
    ],
)
def test_only_text_gets_an_apostrophe(column, cells):
    assert [row["x"] for row in parse(export(column))] == cells


@pytest.mark.parametrize("kind", [pa.string(), pa.large_string(), pa.binary(), pa.dictionary(pa.int32(), pa.string())])
def test_empty_text_differs_from_null(kind):
    assert [row["x"] for row in parse_with_nulls(export(pa.array(["", None, "a"], kind)))] == ["", None, "a"]


def test_name_of_a_column_is_text():
    assert parse(export(pa.array([1]), "=1+1"))[0]["'=1+1"] == "1"


def test_text_with_another_separator_is_quoted():
    data = export(pa.array(["a;1", "a\t1"]))
    assert b',"a;1",' in data and b',"a\t1",' in data


@pytest.mark.slow
def test_keys_headers_and_decoded_values(tmp_path):
    with InProcessCluster(tmp_path, console=True) as cluster:
        client = {"bootstrap_servers": cluster.bootstrap_servers}
        with rayqueue.AdminClient(**client) as admin, rayqueue.Producer(**client) as producer:
            admin.create_topic("raw")
            admin.create_topic("names", schema={"id": str}, key_column="id")
            admin.create_topic("numbers", schema={"id": int}, key_column="id")
            for value in (b'{"=a":"@b","n":-1}', b"=1"):
                producer.produce("raw", value, key=b"+k", headers=[("=h", b"=v")], timestamp=1500)
            admin.create_topic("empties")
            producer.produce("empties", b"")
            producer.produce("empties", None, key=b"")
            producer.produce("names", {"id": "-3"})
            producer.produce("numbers", {"id": -3})
        api = Api(cluster.console_url)

        def rows(topic, **options):
            return parse(api.get(f"/api/topics/{topic}/export", format="csv", **options).body)

        assert rows("raw")[1] == {
            **{"partition": "0", "offset": "1", "timestamp": "1970-01-01T00:00:01.500Z"},
            **{"key": "'+k", "value": "'=1", "headers": '[["=h","=v"]]'},
        }
        decoded, rescued = rows("raw", value_format="json")
        assert (decoded["'=a"], decoded["n"], decoded["key"], rescued["rescued_value"]) == ("'@b", "-1", "'+k", "'=1")
        assert [rows(topic)[0]["key"] for topic in ("names", "numbers")] == ["'-3", "-3"]
        empties = parse_with_nulls(api.get("/api/topics/empties/export", format="csv").body)
        assert [(row["key"], row["value"]) for row in empties] == [(None, ""), ("", None)]
        assert json.loads(api.get("/api/topics/raw/export", format="jsonl").body.splitlines()[1])["value"] == "=1"
