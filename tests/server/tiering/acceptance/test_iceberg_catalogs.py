"""Iceberg tables in a REST catalog that is built on Iceberg 1.8, and the driver of a PostgreSQL catalog."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.testing import InProcessCluster, wait_until
from tests.server.tiering.rest_catalog import TABLE, OldRestCatalog
from tests.support.env import TIMEOUT, Env
from tests.support.iceberg_support import WITH_TABLE, scan, wait_for_table
from tests.support.tiering_support import SETTINGS

pytestmark = pytest.mark.slow

TOPIC = TABLE[1]


@pytest.fixture
def env(tmp_path: Path) -> Iterator[Env]:
    with closing(OldRestCatalog(tmp_path)) as catalog:
        config = SETTINGS | {"remote.storage.uri": tmp_path / "store", "iceberg.catalog.uri": catalog.uri}
        with InProcessCluster(tmp_path / "disks", config=config) as cluster, closing(Env(cluster)) as env:
            yield env


def test_several_snapshots_expire_together(env: Env):
    env.admin.create_topic(TOPIC, partitions=1, config=WITH_TABLE)
    for count in range(1, 4):
        env.fill(TOPIC, 1)
        wait_for_table(env, TOPIC, count)
    env.admin.alter_topic_config(TOPIC, {"iceberg.snapshot.retention.ms": 0})
    env.fill(TOPIC, 1)
    table = wait_for_table(env, TOPIC, 4)
    wait_until(lambda: len(table.refresh().snapshots()) == 1, TIMEOUT)


def test_column_with_the_highest_field_id_can_be_dropped(env: Env):
    schema = pa.schema({"id": pa.int64(), "image": pa.fixed_shape_tensor(pa.float32(), [2])})
    env.admin.create_topic(TOPIC, partitions=1, schema=schema, config=WITH_TABLE)
    before = wait_for_table(env, TOPIC, 0).schema().highest_field_id
    env.admin.alter_topic_schema(TOPIC, drop=["image"])
    env.write_table(TOPIC, pa.table({"id": [7]}))
    table = wait_for_table(env, TOPIC, 1)
    assert table.schema().highest_field_id < before
    assert scan(table)["id"].to_pylist() == [7]


@pytest.mark.parametrize("scheme", ["postgresql", "postgresql+psycopg", "postgresql+psycopg2"])
def test_missing_driver_of_postgresql_is_named(env: Env, monkeypatch: pytest.MonkeyPatch, scheme: str):
    for driver in ("psycopg", "psycopg2"):
        monkeypatch.setitem(sys.modules, driver, None)
    with pytest.raises(errors.ConfigError, match=r"psycopg\[binary\]"):
        env.admin.alter_cluster_config({"iceberg.catalog.uri": f"{scheme}://127.0.0.1/events"})
