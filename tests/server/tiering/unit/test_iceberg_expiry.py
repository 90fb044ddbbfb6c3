"""The expiry of an Iceberg table's snapshots, without a cluster."""

from __future__ import annotations

from pathlib import Path

import pytest
from pyiceberg.catalog import load_catalog

from rayqueue.common.config.iceberg import CatalogLocation
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA
from rayqueue.common.format.tiered.manifests import Manifest, RemoteTopic, mark_store
from rayqueue.server.tiering.iceberg_table import IcebergTable, TableContent

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000


def test_snapshots_expire_only_by_their_age(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    topic = RemoteTopic.open(f"{tmp_path}/rides-{'0' * 32}")
    mark_store(topic.store)
    catalog, table = CatalogLocation(f"sqlite:///{tmp_path}/catalog.db", "", "rayqueue"), IcebergTable(topic)
    for sequence in range(1, 111):
        content = TableContent([Manifest(sequence=sequence)], UNTYPED_SCHEMA, HOUR_MS)
        outcome = table.update(catalog, ("rayqueue", "rides"), content)
    assert (outcome.snapshots, outcome.oldest_manifests) == (110, (1,))

    snapshots = load_catalog("rayqueue", uri=catalog.uri).load_table("rayqueue.rides").snapshots()
    monkeypatch.setattr("rayqueue.server.tiering.iceberg_table.wall_ms", lambda: snapshots[100].timestamp_ms + HOUR_MS)
    outcome = IcebergTable(topic).update(catalog, ("rayqueue", "rides"), content)
    assert (outcome.snapshots, outcome.oldest_manifests) == (10, (101,))
    assert {f"file://{path}" for path in tmp_path.rglob("*.avro")} == {one.manifest_list for one in snapshots[100:]}
