"""Spark, pyiceberg and `read_topic` return the same rows of a topic."""

from __future__ import annotations

import datetime
import decimal
import subprocess
from contextlib import closing
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import rayqueue
from rayqueue.testing import InProcessCluster
from tests.acceptance.iceberg_support import WITH_TABLE, scan, wait_for_table
from tests.acceptance.support import Env
from tests.acceptance.tiering_support import SETTINGS, wait_until_only_remote
from tests.compat import install

pytestmark = pytest.mark.compat

SCHEMA = pa.schema(
    {
        "id": pa.int32(),
        "city": pa.dictionary(pa.int32(), pa.string()),
        "seats": pa.uint8(),
        "fare": pa.decimal64(9, 2),
        "at": pa.timestamp("ms", "UTC"),
        "day": pa.date32(),
        "stops": pa.list_(pa.struct({"name": pa.large_string()})),
        "tags": pa.map_(pa.string(), pa.float32()),
        "dropped": pa.bool_(),
    }
)


def ride(number: int) -> dict[str, object]:
    return {
        "id": number,
        "city": ("Oslo", "Lima", None)[number % 3],
        "seats": 200 + number % 50,
        "fare": decimal.Decimal(number) / 4,
        "at": datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC) + datetime.timedelta(hours=number),
        "day": datetime.date(2026, 1, 1 + number % 28),
        "stops": [{"name": "a"}] * (number % 3),
        "tags": [("tip", 0.5)],
        "dropped": True,
    }


def test_engines_return_the_rows_of_read_topic(tmp_path: Path):
    python, jar = install.spark()
    config = SETTINGS | {"remote.storage.uri": tmp_path / "store"}
    with InProcessCluster(tmp_path / "cluster", config=config) as cluster, closing(Env(cluster)) as env:
        topic = env.topic(2, schema=SCHEMA, config=WITH_TABLE)
        for first in range(0, 100, 10):  # Some of these files are merged.
            env.write_table(topic, pa.Table.from_pylist(list(map(ride, range(first, first + 10))), SCHEMA), partition=0)
            wait_until_only_remote(env, topic)
        env.admin.alter_topic_schema(
            topic, rename={"city": "town"}, widen={"id": pa.int64()}, drop=["dropped"], add={"note": pa.string()}
        )
        env.write_table(topic, pa.table({"id": [2**40], "town": ["Rome"], "note": ["new"]}), partition=1)
        table, columns = wait_for_table(env, topic, 101), env.admin.describe_topic(topic).schema.names
        blocks = rayqueue.read_topic(topic, bootstrap_servers=env.servers).iter_batches(batch_format="pyarrow")
        expected = sorted((row for one in blocks for row in one.select(columns).to_pylist()), key=lambda row: row["id"])

        assert len(expected) == 101
        # pyiceberg returns an empty list for a null list of structs.
        assert scan(table).select(columns).to_pylist() == [row | {"stops": row["stops"] or []} for row in expected]
        # The condition makes Spark evaluate the bounds of the files.
        condition = "__offset >= 0 AND __partition < 2 AND __timestamp > timestamp '2020-01-01'"
        program = Path(__file__).with_name("spark_table.py")
        subprocess.run([python, program, jar, table.metadata_location, condition, tmp_path / "spark"], check=True)
        assert pq.read_table(tmp_path / "spark").sort_by("id").select(columns).to_pylist() == expected
