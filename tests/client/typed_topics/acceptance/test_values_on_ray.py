"""Ray Data and stages follow the same rules for values as the other writers and readers."""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest
import ray.data

import rayqueue
from rayqueue.errors import SchemaMismatch, WriteFailed
from tests.client.typed_topics.acceptance.support import json_file_with_its_topic, read_table
from tests.support.env import TIMEOUT, Env
from tests.support.generated_values import LARGE_ID, assert_same_values, table_of_all_types
from tests.support.seeds import seeded_random
from tests.support.time_zones import NEW_YORK, local_time_zone

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


@pytest.fixture(scope="module", autouse=True)
def quiet(ray_connection: None) -> None:
    ray.data.DataContext.get_current().enable_progress_bars = False
    logging.getLogger("ray.data").setLevel(logging.CRITICAL)


def write(env: Env, dataset: ray.data.Dataset, topic: str) -> None:
    rayqueue.write_topic(dataset, topic, concurrency=1, bootstrap_servers=env.servers)


def read(env: Env, topic: str) -> ray.data.Dataset:
    return rayqueue.read_topic(topic, override_num_blocks=1, bootstrap_servers=env.servers)


def test_dataset_copies_every_type(env: Env) -> None:
    table = table_of_all_types(seeded_random(1), rows=4)
    source = env.topic(schema=table.schema)
    copy = env.topic(schema=table.schema)
    env.write_table(source, table)
    write(env, read(env, source), copy)
    assert_same_values(read_table(env, copy), table)


@pytest.mark.parametrize("batch_format", ["numpy", pytest.param("pandas", marks=pytest.mark.soak)])
def test_identity_stage_copies_every_type(env: Env, group: str, batch_format: str) -> None:
    table = table_of_all_types(seeded_random(2), rows=4)
    source = env.topic(schema=table.schema)
    copy = env.topic(schema=table.schema)
    env.write_table(source, table)
    options = {"group_id": group, "batch_format": batch_format, "num_cpus": 0, "bootstrap_servers": env.servers}
    with rayqueue.map_topic(lambda batch: batch, source, copy, **options) as stage:
        stage.wait(until_caught_up=True, timeout=4 * TIMEOUT)
    assert_same_values(read_table(env, copy), table, nan_is_null=True)


def test_categories_and_their_nulls_survive_numpy_batches(env: Env) -> None:
    shops = [None, *(f"shop-{number}" for number in range(299))]
    topic = env.topic(schema=pa.schema({"shop": pa.dictionary(pa.int8(), pa.string())}))
    env.write_table(topic, [{"shop": shop} for shop in shops])
    assert read(env, topic).take_batch(300)["shop"].tolist() == shops


def test_ids_that_ray_data_has_rounded_are_rejected(env: Env) -> None:
    topic = env.topic(schema={"reply": {"to": int}})
    table = pa.table({"reply": [{"to": LARGE_ID}, {"to": None}]})
    with pytest.raises(SchemaMismatch) as raised:
        write(env, ray.data.from_arrow(table).map_batches(lambda batch: batch), topic)
    assert raised.value.field == "reply.to"
    assert isinstance(raised.value, WriteFailed)
    assert env.read(topic) == []


def test_dataframe_keeps_its_index_and_its_empty_column(env: Env) -> None:
    topic = env.topic(schema={"city": str, "km": float, "comment": str}, key_column="city")
    rides = pd.DataFrame({"city": ["Oslo", "Rome", "Oslo"], "km": [1.0, 2.0, 3.0]})
    write(env, ray.data.from_pandas(rides.groupby("city").sum().assign(comment=float("nan"))), topic)
    assert [message.value for message in env.read(topic)] == [
        {"city": "Oslo", "km": 4.0, "comment": None},
        {"city": "Rome", "km": 2.0, "comment": None},
    ]


def test_index_of_a_time_series_sets_no_timestamps_that_retention_would_delete(env: Env) -> None:
    series = pd.DataFrame({"x": [1]}, index=pd.DatetimeIndex(["1970-01-01"], name="timestamp"))
    with pytest.raises(SchemaMismatch) as raised:
        write(env, ray.data.from_pandas(series), env.topic(schema={"x": int}))
    assert raised.value.field == "timestamp"

    topic = env.topic(schema={"x": int, "timestamp": pa.timestamp("s")})
    write(env, ray.data.from_pandas(series), topic)
    (message,) = env.read(topic)
    assert message.timestamp > 0
    assert None not in message.value.values()


def test_times_whose_zone_ray_data_removes_are_in_utc(env: Env, tmp_path: Path) -> None:
    noon = datetime(2026, 1, 31, 12, tzinfo=UTC)
    table = pa.table({"at": [noon], "timestamp": [noon]})
    source, copy = env.topic(schema={"at": datetime}), env.topic(schema={"at": datetime})
    env.write_table(source, table)
    pq.write_table(table, tmp_path / "times.parquet")
    with local_time_zone(NEW_YORK):
        datasets = [
            read(env, source).map(lambda row: row),
            read(env, source).flat_map(lambda row: [row]),
            read(env, source).map_batches(lambda batch: batch).materialize(),
            ray.data.read_parquet(str(tmp_path)).map(lambda row: row),
            ray.data.from_pandas(table.to_pandas()).map(lambda row: row),
        ]
        for dataset in datasets:
            write(env, dataset, copy)
        options: dict[str, Any] = {"trigger": "available_now", "bootstrap_servers": env.servers}
        stream = rayqueue.stream_topic(source, group_id=f"{source}-copy", **options)
        for dataset in stream:
            stream.write(dataset.map(lambda row: row), copy)
    assert [(one.value["at"], one.timestamp) for one in env.read(copy)] == [(noon, noon.timestamp() * 1000)] * 6


def test_new_column_of_a_dataset_needs_a_zone(env: Env) -> None:
    noon, topic = datetime(2026, 1, 31, 12, tzinfo=timezone(timedelta(hours=2))), env.topic(schema={"at": datetime})
    dataset = ray.data.range(1).map(lambda _: {"at": noon})

    def add_zone(table: pa.Table) -> pa.Table:
        return pa.table({"at": pc.assume_timezone(table["at"], "UTC")})

    with local_time_zone(NEW_YORK):
        with pytest.raises(SchemaMismatch) as raised:
            write(env, dataset, topic)
        write(env, dataset.map_batches(add_zone, batch_format="pyarrow"), topic)
    assert raised.value.field == "at"
    assert [one.value["at"] for one in env.read(topic)] == [noon]


def test_dicts_become_maps_and_json(env: Env) -> None:
    topic = env.topic(schema={"labels": dict[str, str], "details": pa.json_(), "mixed": pa.json_()})
    rows = [
        {"labels": {"app": "shop"}, "details": {"a": [1]}, "mixed": {"a": 1}},
        {"labels": {"zone": "a"}, "details": {"b": True}, "mixed": [1, "two"]},
    ]
    write(env, ray.data.from_items(rows, override_num_blocks=1), topic)
    stored = [message.value for message in env.read(topic)]
    for row in stored:
        row.update(labels=dict(row["labels"]), details=json.loads(row["details"]), mixed=json.loads(row["mixed"]))
    assert stored == rows


def test_json_file_fits_its_inferred_topic(env: Env, tmp_path: Path) -> None:
    path, rows, topic = json_file_with_its_topic(env, tmp_path)
    env.write_table(topic, rows, partition=0)
    write(env, ray.data.read_json(str(path)), topic)
    stored = sorted((message.value for message in env.read(topic)), key=lambda row: row["id"])
    assert stored[::2] == stored[1::2]
    assert len(stored) == 2 * len(rows)
