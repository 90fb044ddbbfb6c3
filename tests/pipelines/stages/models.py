"""The classes that the stages run. Ray's workers cannot import the tests, so they receive this module by value."""

from __future__ import annotations

import asyncio
import sqlite3
from pathlib import Path

import pyarrow as pa

from tests.ordinary_events.dependency import Dependency


class Model:
    """Loads a model, and calls the dependency for each batch."""

    def __init__(self, dependency: Dependency) -> None:
        dependency.load_model()
        self._dependency = dependency

    def _call_dependency(self, batch: pa.Table) -> None:
        self._dependency.hold_gil()
        self._dependency.call(batch["id"].to_pylist())

    def _copy(self, batch: pa.Table) -> pa.Table:
        self._call_dependency(batch)
        return batch.drop_columns(["topic", "partition", "offset", "timestamp"])


class Copy(Model):
    """Returns the records without their position, whichever columns they have."""

    def __call__(self, batch: pa.Table) -> pa.Table:
        return self._copy(batch)


class AsyncCopy(Model):
    async def __call__(self, batch: pa.Table) -> pa.Table:
        return await asyncio.to_thread(self._copy, batch)


class CopyAndAudit(Model):
    """Also writes the id and the source partition of each record to a second topic."""

    def __init__(self, dependency: Dependency, target: str, audit: str) -> None:
        super().__init__(dependency)
        self._target = target
        self._audit = audit

    def __call__(self, batch: pa.Table) -> dict[str, pa.Table]:
        entries = pa.table({"id": batch["id"], "origin": batch["partition"]})
        return {self._target: self._copy(batch), self._audit: entries}


class Upsert(Model):
    """Stores each id in the table `orders`, and the latest id of each key in the table `latest`."""

    def __init__(self, dependency: Dependency, path: Path) -> None:
        super().__init__(dependency)
        self._database = sqlite3.connect(path)

    def __call__(self, batch: pa.Table) -> None:
        self._call_dependency(batch)
        with self._database:
            for row in batch.to_pylist():
                if row["tombstone"]:
                    self._database.execute("DELETE FROM latest WHERE key = :key", row)
                    continue
                self._database.execute("INSERT OR REPLACE INTO orders VALUES (:id)", row)
                if row["key"] is not None:
                    self._database.execute("INSERT OR REPLACE INTO latest VALUES (:key, :id)", row)


class WrongResults(Model):
    """Returns a table that fits no target, and that a sink must not return. It is `async` to suit every stage."""

    async def __call__(self, batch: pa.Table) -> pa.Table:
        return pa.table({"misspelled": batch["id"]})
