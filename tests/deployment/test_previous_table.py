"""An Iceberg table that the real previous release and the checkout continue in turns."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from pyiceberg.catalog import load_catalog

from tests.deployment.builds import previous_release
from tests.support.iceberg_support import IncrementalReader, operations_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

# Starts the cluster, uploads the records with the given numbers in one file each, and waits for the table.
PROGRAM = """
import datetime, sys
import pyarrow as pa
from pyiceberg.catalog import load_catalog
import rayqueue
from rayqueue.testing import InProcessCluster, wait_until

directory, *numbers = sys.argv[1:]
with (
    InProcessCluster(f"{directory}/cluster", config={"remote.storage.uri": f"{directory}/store"}) as cluster,
    rayqueue.AdminClient(cluster.bootstrap_servers) as admin,
    rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer,
):
    config = {"remote.storage.enable": True, "remote.upload.interval.ms": 100, "iceberg.enable": True}
    schema = pa.schema({"day": pa.date32(), "fare": pa.float64()})
    admin.create_topic("rides", partitions=1, schema=schema, config=config, exist_ok=True)
    catalog = load_catalog("rayqueue", uri=admin.describe_topic("rides").iceberg_catalog)

    def records():
        snapshot = catalog.table_exists("rayqueue.rides") and catalog.load_table("rayqueue.rides").current_snapshot()
        return snapshot and int(snapshot.summary["total-records"])

    for number in map(int, numbers):
        producer.produce("rides", {"day": datetime.date(2026, 1, 1 + number), "fare": float(number)}).result(60)
        wait_until(lambda: records() == number + 1, 60)
"""
# Makes the program write entries like those of release 0.2, which have statistics only for the system columns.
WITHOUT_STATISTICS = """
import dataclasses
from rayqueue.server.tiering import iceberg_table
from rayqueue.server.tiering.iceberg_statistics import file_statistics

iceberg_table._lacks_statistics = lambda entry: False
iceberg_table.file_statistics = lambda file, footer, field_ids: dataclasses.replace(
    file_statistics(file, None, field_ids), nan_value_counts=None
)
"""


def test_releases_continue_each_others_table(tmp_path: Path):
    old = previous_release(tmp_path / "old")
    old.python("-c", WITHOUT_STATISTICS + PROGRAM, tmp_path, 0, 1)
    catalog = load_catalog("rayqueue", uri=f"sqlite:///{tmp_path}/store/_iceberg.db")
    reader = IncrementalReader(catalog.load_table("rayqueue.rides"))

    def count_files(condition: str) -> int:
        return len(list(reader.table.refresh().scan(row_filter=condition).plan_files()))

    assert count_files("day = '2026-01-02'") == 2
    subprocess.run([sys.executable, "-c", PROGRAM, tmp_path, "2", "3"], check=True)
    # A reader cannot skip the two files without statistics.
    assert (count_files("day = '2026-01-03'"), count_files("fare < 1.0"), count_files("fare > 2.5")) == (3, 2, 3)
    old.python("-c", WITHOUT_STATISTICS + PROGRAM, tmp_path, 4)
    subprocess.run([sys.executable, "-c", PROGRAM, tmp_path, *map(str, range(5, 10))], check=True)
    assert reader.read(8) == list(range(2, 10))
    assert set(operations_of(reader.table)) == {"append", "replace"}
    assert reader.table.scan().to_arrow()["__offset"].sort().to_pylist() == list(range(10))
