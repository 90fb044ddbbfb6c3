"""The demo's topics and services. This is the code to copy into your own application.

The services use only the public API. Their `client` argument holds the connection settings. None of them contains code
to handle the failure of a broker or of another worker.
"""

from __future__ import annotations

import json
import os
import statistics
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pyarrow as pa

import rayqueue
from rayqueue.cli.demo.data import FLIGHTS_SCHEMA, read_weather

Settings = dict[str, Any]
Json = dict[str, Any]

GROUP = "workers"
STAGE = "add-weather"
STAGE_WORKERS = 2
QUEUE = "daily-reports"

PROCESSED_SCHEMA = pa.schema({"worker": pa.string(), "flights_partition": pa.int32(), "flights_offset": pa.int64()})
ENRICHED_SCHEMA = pa.schema(
    {
        "flights_partition": pa.int32(),
        "flights_offset": pa.int64(),
        "dep_delay": pa.int16(),
        "wind_speed": pa.float64(),
        "visib": pa.float64(),
        "worker_pid": pa.int64(),
    }
)

TOPICS = [
    # Typed topics store columns. All flights of one aircraft go to the same partition and stay in order.
    rayqueue.NewTopic("flights", partitions=6, schema=FLIGHTS_SCHEMA, key_column="tailnum"),
    rayqueue.NewTopic("processed", partitions=1, schema=PROCESSED_SCHEMA),
    rayqueue.NewTopic("enriched", partitions=2, schema=ENRICHED_SCHEMA),
    # An untyped topic stores bytes, as Kafka does.
    rayqueue.NewTopic("reports", partitions=1),
]


# The log: a producer and a consumer group


def send_flights(producer: rayqueue.Producer, flights: pa.Table, as_batch: bool) -> None:
    """Sends flights as one Arrow batch or as single records, and waits until they are replicated."""
    if as_batch:
        producer.produce_batch("flights", flights).result()
        return
    futures = [producer.produce("flights", flight) for flight in flights.to_pylist()]
    for future in futures:
        future.result()


def process_flights(client: Settings, name: str, stop: threading.Event) -> None:
    """Runs one member of the consumer group until `stop` is set.

    The group assigns each partition of `flights` to one member. As its work, the member writes the position of every
    flight to `processed`. It commits those records and its offsets in one transaction, so a crash repeats none of them.
    """
    settings = {**client, "client_id": name, "group_id": GROUP, "enable_auto_commit": False}
    with (
        worker_producer(client, name) as producer,
        rayqueue.Consumer("flights", auto_offset_reset="earliest", **settings) as consumer,
    ):
        while not stop.is_set():
            # After this error, the block has aborted its transaction and the consumer reads the same flights again.
            with suppress(rayqueue.errors.TransactionAbortable), producer.transaction(consumer):
                flights = consumer.consume_arrow(timeout=0.2, columns=["partition", "offset"])
                if flights.num_rows:
                    columns = [pa.repeat(name, flights.num_rows), flights["partition"], flights["offset"]]
                    producer.produce_batch("processed", pa.table(columns, schema=PROCESSED_SCHEMA))


def worker_producer(client: Settings, name: str) -> rayqueue.Producer:
    """Returns the producer of a member. The cluster aborts the transaction of a dead member after five seconds."""
    return rayqueue.Producer(transactional_id=name, transaction_timeout_ms=5000, **client)


# The stage: a model that runs over the stream


class AddWeather:
    """Adds the weather at its airport and its hour to each flight."""

    def __init__(self) -> None:
        # Each worker runs this once. You would load your model here.
        self._weather = read_weather()
        self._rows = {key: row for row, key in enumerate(_airports_and_hours(self._weather))}

    def __call__(self, flights: pa.Table) -> pa.Table:
        rows = [self._rows.get(key) for key in _airports_and_hours(flights)]
        weather = self._weather.take(pa.array(rows, pa.int64()))
        return pa.table(
            {
                "flights_partition": flights["partition"],
                "flights_offset": flights["offset"],
                "dep_delay": flights["dep_delay"],
                "wind_speed": weather["wind_speed"],
                "visib": weather["visib"],
                "worker_pid": pa.repeat(os.getpid(), flights.num_rows),
            }
        )


def _airports_and_hours(table: pa.Table) -> list[tuple[str, int]]:
    return list(zip(table["origin"].to_pylist(), table["time_hour"].cast(pa.int64()).to_pylist(), strict=True))


def deploy_stage(client: Settings) -> rayqueue.Stage:
    """Starts the stage. It replaces a worker that dies, and writes the result of each flight exactly once."""
    return rayqueue.map_topic(
        AddWeather,
        "flights",
        "enriched",
        name=STAGE,
        columns=["partition", "offset", "origin", "time_hour", "dep_delay"],
        concurrency=STAGE_WORKERS,
        num_cpus=0,
        **client,
    )


# The queue: tasks for whichever worker is free


def open_queue(client: Settings) -> rayqueue.Queue:
    """Opens the queue, and creates it if necessary."""
    return rayqueue.Queue(name=QUEUE, format="json", **client)


def daily_task(flights: pa.Table) -> Json:
    """Returns the task that requests a report on the flights of one day."""
    year, month, day = (flights[column][0].as_py() for column in ("year", "month", "day"))
    return {"date": f"{year}-{month:02}-{day:02}", "delays": flights["dep_delay"].drop_null().to_pylist()}


def summarize_day(task: Json) -> Json:
    """Does the work of one task."""
    return {"date": task["date"], "mean_delay": statistics.fmean(task["delays"] or [0])}


def write_reports(client: Settings, name: str, work: Callable[[Json], Json], stop: threading.Event) -> None:
    """Runs one worker of the queue until `stop` is set.

    A task stays in the queue until its `with` block has ended. If the worker dies before, another one receives it.
    """
    queue = open_queue(client)
    with rayqueue.Producer(**client) as producer:
        while not stop.is_set():
            with suppress(rayqueue.Empty), queue.receive(timeout=0.2) as task:
                report = {**work(task.value), "worker": name, "delivery": task.delivery_count}
                producer.produce("reports", json.dumps(report), key=report["date"]).result()
