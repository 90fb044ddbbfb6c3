"""Settings and helpers for tests of Iceberg tables."""

from __future__ import annotations

from typing import Any

import pyarrow as pa
from pyiceberg.catalog import Catalog, load_catalog
from pyiceberg.table import Table

from rayqueue.testing import wait_until
from tests.acceptance.support import TIMEOUT, Env
from tests.acceptance.tiering_support import TIERED

WITH_TABLE = TIERED | {"iceberg.enable": True}


def catalog_of(env: Env, topic: str, **properties: str) -> Catalog:
    return load_catalog("rayqueue", uri=env.admin.describe_topic(topic).iceberg_catalog, **properties)


def wait_for_table(env: Env, topic: str, rows: int, **properties: str) -> Table:
    """Returns the topic's table when its current snapshot has this many rows."""
    catalog, name = catalog_of(env, topic, **properties), env.admin.describe_topic(topic).iceberg_table
    tables: list[Table] = []

    def has_rows() -> bool:
        tables[:] = [catalog.load_table(name)] if catalog.table_exists(name) else []
        return any((one := table.current_snapshot()) and one.summary["total-records"] == str(rows) for table in tables)

    wait_until(has_rows, TIMEOUT)
    return tables[0]


def scan(table: Table, **options: Any) -> pa.Table:
    return table.scan(**options).to_arrow().sort_by([("__partition", "ascending"), ("__offset", "ascending")])


def offsets_in(table: Table, **options: Any) -> list[int]:
    return scan(table, **options)["__offset"].to_pylist()
