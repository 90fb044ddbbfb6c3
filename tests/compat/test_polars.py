"""Polars reads the result of `list_remote_files` with the call that the guide shows."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pyarrow as pa
import pytest

from rayqueue.testing import InProcessCluster
from tests.compat.polars_reader import read_with_polars
from tests.support.env import Env
from tests.support.tiering_support import SETTINGS, TIERED, wait_until_only_remote

pytestmark = pytest.mark.compat


def test_polars_reads_a_cut_file_and_several_schema_versions(tmp_path: Path):
    config = SETTINGS | {"remote.storage.uri": tmp_path / "store"}
    schema = pa.schema({"id": pa.int32(), "at": pa.struct({"x": pa.float32()}), "gone": pa.string()})
    with InProcessCluster(tmp_path / "cluster", config=config) as cluster, closing(Env(cluster)) as env:
        topic = env.topic(schema=schema, config=TIERED)
        env.write_table(topic, pa.table({"id": [0, 1], "at": [None, {"x": 0.5}], "gone": ["a", "b"]}, schema))
        env.admin.alter_topic_schema(
            topic,
            widen={"id": pa.int64(), "at.x": pa.float64()},
            drop=["gone"],
            add={"tip": pa.int64(), "at.y": pa.int64()},
        )
        env.write_table(topic, pa.table({"id": [2**40], "at": [{"x": 1.5, "y": 2}], "tip": [3]}))
        wait_until_only_remote(env, topic)
        env.admin.delete_records({(topic, 0): 1})
        rows = read_with_polars(env.admin.list_remote_files(topic), "id at tip")
    assert rows == [
        {"id": 1, "at": {"x": 0.5, "y": None}, "tip": None},
        {"id": 2**40, "at": {"x": 1.5, "y": 2}, "tip": 3},
    ]
