"""Reads an Iceberg table with Polars."""

from __future__ import annotations

import json
import subprocess
from typing import Any

from tests.compat import install

PROGRAM = """
import sys
import polars as pl

columns, *files = sys.argv[1:]
frame = pl.concat([pl.scan_parquet(file) for file in files], how="diagonal_relaxed").collect()
print(frame.sort("__offset").select(columns.split()).write_json())
"""


def read_with_polars(files: list[str], columns: str) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = json.loads(subprocess.check_output([install.polars(), "-c", PROGRAM, columns, *files]))
    return rows
