"""Settings and helpers for tests of Iceberg tables."""

from __future__ import annotations

from typing import Any

import pyarrow as pa
from pyiceberg.catalog import Catalog, load_catalog
from pyiceberg.exceptions import NoSuchTableError
from pyiceberg.table import Table

from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env
from tests.support.tiering_support import TIERED

WITH_TABLE = TIERED | {"iceberg.enable": True}


def catalog_of(env: Env, topic: str, **properties: str) -> Catalog:
    return load_catalog("rayqueue", uri=env.admin.describe_topic(topic).iceberg_catalog, **properties)


def wait_for_table(env: Env, topic: str, rows: int, **properties: str) -> Table:
    """Returns the topic's table when its current snapshot has this many rows."""
    catalog, name = catalog_of(env, topic, **properties), env.admin.describe_topic(topic).iceberg_table
    tables: list[Table] = []

    def has_rows() -> bool:
        try:
            tables[:] = [catalog.load_table(name)]
        except NoSuchTableError:
            return False
        return any((one := table.current_snapshot()) and one.summary["total-records"] == str(rows) for table in tables)

    wait_until(has_rows, TIMEOUT)
    return tables[0]


def scan(table: Table, **options: Any) -> pa.Table:
    return table.scan(**options).to_arrow().sort_by([("__partition", "ascending"), ("__offset", "ascending")])


def operations_of(table: Table) -> list[str]:
    """Returns the operation of each snapshot, after checking that each one does only what its operation means."""
    operations, files = [], {}
    for snapshot in sorted(table.snapshots(), key=lambda snapshot: snapshot.sequence_number):
        previous = files
        entries = [entry for one in snapshot.manifests(table.io) for entry in one.fetch_manifest_entry(table.io)]
        files = {entry.data_file.file_path: entry.data_file.record_count for entry in entries}
        operation, growth = snapshot.summary.operation.value, sum(files.values()) - sum(previous.values())
        assert snapshot.summary["total-records"] == str(sum(files.values()))
        if operations:
            is_correct = {"append": files.keys() >= previous.keys(), "replace": growth == 0, "delete": growth < 0}
            assert is_correct.get(operation, True), snapshot
        operations.append(operation)
    return operations


class IncrementalReader:
    """Reads what has been appended to a table since the previous read."""

    def __init__(self, table: Table) -> None:
        self.table = table
        self._position = table.current_snapshot().snapshot_id

    def read(self, count: int, column: str = "__offset") -> list[Any]:
        """Reads until it has received at least `count` rows, and returns the sorted values of a column."""
        values: list[Any] = []

        def poll() -> bool:
            current = self.table.refresh().current_snapshot().snapshot_id
            if current != self._position:
                added = self.table.incremental_append_scan(from_snapshot_id_exclusive=self._position)
                values.extend(added.to_arrow()[column].to_pylist())
                self._position = current
            return len(values) >= count

        wait_until(poll, TIMEOUT)
        return sorted(values)


def offsets_in(table: Table, **options: Any) -> list[int]:
    return scan(table, **options)["__offset"].to_pylist()
