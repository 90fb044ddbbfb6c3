"""The demo's pipeline. This is the code to copy into your own application.

It uses only the public API, and contains no code to handle a failure or a restore.
"""

from __future__ import annotations

import os
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

import rayqueue
from rayqueue.cli.demo.data import FLIGHTS_SCHEMA

Settings = dict[str, Any]

FEATURES = ["dep_delay", "distance", "hour"]
# The demo finds the process to kill in the column `worker_pid`.
PREDICTIONS_SCHEMA = pa.schema({"id": pa.int64(), "delay": pa.float64(), "worker_pid": pa.int64()})


def train(flights: pa.Table) -> list[float]:
    """Fits a linear model of the arrival delay in minutes. Returns the intercept and the weights of `FEATURES`."""
    arrived = flights.select([*FEATURES, "arr_delay"]).drop_null()
    weights, *_ = np.linalg.lstsq(_feature_matrix(arrived), arrived["arr_delay"].to_numpy())
    return [float(weight) for weight in weights]


def _feature_matrix(flights: pa.Table) -> np.ndarray:
    columns = [flights[name].to_numpy() for name in FEATURES]
    return np.column_stack([np.ones(flights.num_rows), *columns])


class Predict:
    """Predicts the arrival delay of each flight at its departure. The delay of a cancelled flight is null."""

    def __init__(self, weights: list[float]) -> None:
        self._weights = np.array(weights)  # Each worker runs this once. You would load your model here.

    def __call__(self, flights: pa.Table) -> pa.Table:
        delays = _feature_matrix(flights) @ self._weights
        columns = [flights["id"], pa.array(delays, mask=np.isnan(delays)), pa.repeat(os.getpid(), flights.num_rows)]
        return pa.table(columns, schema=PREDICTIONS_SCHEMA)


class Save:
    """Writes predictions to SQLite. A sink can receive a record again after a failure, so it uses an upsert."""

    def __init__(self, path: Path) -> None:
        self._database = sqlite3.connect(path)
        self._database.execute("CREATE TABLE IF NOT EXISTS predictions (id INTEGER PRIMARY KEY, delay REAL)")

    def __call__(self, predictions: pa.Table) -> None:
        rows = zip(predictions["id"].to_pylist(), predictions["delay"].to_pylist(), strict=True)
        with self._database:
            self._database.executemany("INSERT OR REPLACE INTO predictions VALUES (?, ?)", rows)


class Stages(NamedTuple):
    """The running pipeline, in the order in which a flight passes through it."""

    source: rayqueue.Stage
    model: rayqueue.Stage
    sink: rayqueue.Stage


def deploy(client: Settings, landing: Path, weights: list[float], database: Path) -> Stages:
    """Starts the pipeline, or continues it. `client` has the connection settings."""
    with rayqueue.AdminClient(**client) as admin:
        admin.create_topic("flights", partitions=3, schema=FLIGHTS_SCHEMA, key_column="tailnum", exist_ok=True)
        admin.create_topic("predictions", schema=PREDICTIONS_SCHEMA, exist_ok=True)
    options: Settings = {"num_cpus": 0, **client}  # The workers reserve no CPU, so that they fit on any machine.
    map_topic = partial(rayqueue.map_topic, batch_size=8192, **options)
    with ThreadPoolExecutor() as pool:  # Each call waits until its worker has started.
        source = pool.submit(rayqueue.ingest_files, landing, "flights", name="load", poll_interval=0.5, **options)
        model = pool.submit(map_topic, Predict, "flights", "predictions", name="predict", fn_constructor_args=[weights])
        sink = pool.submit(map_topic, Save, "predictions", None, name="save", fn_constructor_args=[database])
    return Stages(source.result(), model.result(), sink.result())
