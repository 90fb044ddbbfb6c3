"""The demo's topics and services. This is the code to copy into your own application.

Each service is a function that uses the public client API. Its `client` argument holds the connection settings.
None of the services contains code to handle a broker failure, because the clients retry automatically.
"""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json

import rayqueue
from rayqueue.cli.demo.data import FLIGHTS_SCHEMA, HOUR, WEATHER_SCHEMA, read_weather

Settings = dict[str, Any]

GROUP = "workers"
DELAYS_SCHEMA = pa.schema({"carrier": pa.string(), "origin": pa.string(), "time_hour": HOUR, "dep_delay": pa.int16()})
PROCESSED_SCHEMA = pa.schema({"worker": pa.string(), "flights_partition": pa.int32(), "flights_offset": pa.int64()})

TOPICS = [
    # Typed topics store columns. All flights of one aircraft go to the same partition and stay in order.
    rayqueue.NewTopic("flights", partitions=6, schema=FLIGHTS_SCHEMA, key_column="tailnum"),
    rayqueue.NewTopic("delays", partitions=3, schema=DELAYS_SCHEMA, key_column="carrier"),
    rayqueue.NewTopic("processed", partitions=1, schema=PROCESSED_SCHEMA),
    # An untyped topic stores bytes, as Kafka does.
    rayqueue.NewTopic("weather", partitions=2),
]

# Weather counts as bad above this wind speed (miles per hour) or below this visibility (miles).
BAD_WEATHER = {"wind_speed": pc.field("wind_speed") > 25, "visib": pc.field("visib") < 1}


def send_flights(producer: rayqueue.Producer, flights: pa.Table, as_batch: bool) -> list[Any]:
    """Sends flights as one Arrow batch or as single records, and returns the futures of the acknowledgements."""
    if as_batch:
        return [producer.produce_batch("flights", flights)]
    return [producer.produce("flights", flight) for flight in flights.to_pylist()]


def send_weather(client: Settings) -> None:
    """Sends every weather reading as a JSON record whose key is the airport."""
    with rayqueue.Producer(client) as producer:
        futures = [
            producer.produce("weather", json.dumps(reading, default=str), key=reading["origin"])
            for reading in read_weather().to_pylist()
        ]
    for future in futures:
        future.result()


def write_delays(client: Settings, flight_count: int) -> None:
    """Reads `flights` and writes one record to `delays` for each flight that departed."""
    with rayqueue.Producer(client) as producer:
        for flights in read_tables(client, "flights", flight_count):
            producer.produce_batch("delays", departures(flights)).result()


def join_with_weather(client: Settings, topic: str, count: int, weather_count: int, column: str) -> tuple[float, float]:
    """Reads departures from `topic` and readings from `weather`, and returns the result of `mean_delays`."""
    values = pa.concat_tables(read_tables(client, "weather", weather_count))["value"]
    options = pyarrow.json.ParseOptions(explicit_schema=WEATHER_SCHEMA)
    weather = pyarrow.json.read_json(pa.BufferReader(b"\n".join(values.to_pylist())), parse_options=options)
    return mean_delays(departures(pa.concat_tables(read_tables(client, topic, count))), weather, column)


def process_flights(client: Settings, name: str, stop: threading.Event) -> None:
    """Runs one member of the consumer group until `stop` is set.

    The group assigns each partition of `flights` to one member. As its work, the member writes the position of every
    flight to `processed`. It commits those records and its offsets in one transaction, so a crash repeats none of them.
    """
    settings = {**client, "client.id": name, "group.id": GROUP, "enable.auto.commit": False}
    with (
        worker_producer(client, name) as producer,
        rayqueue.Consumer("flights", settings, auto_offset_reset="earliest") as consumer,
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
    return rayqueue.Producer(client, transactional_id=name, transaction_timeout_ms=5000)


def read_tables(client: Settings, topic: str, count: int) -> Iterator[pa.Table]:
    """Yields the records of a topic as Arrow tables, as they arrive, until `count` records have been read."""
    with rayqueue.Consumer(topic, client, auto_offset_reset="earliest") as consumer:
        for table in consumer.iter_batches():
            yield table
            count -= table.num_rows
            if count <= 0:
                return


def departures(flights: pa.Table) -> pa.Table:
    """Returns the flights that were not cancelled, with `DELAYS_SCHEMA`."""
    return flights.filter(pc.is_valid(flights["dep_delay"])).select(DELAYS_SCHEMA.names)


def mean_delays(departed: pa.Table, weather: pa.Table, column: str) -> tuple[float, float]:
    """Returns the mean departure delay in minutes in good and in bad weather, as judged by one weather column."""
    joined = departed.join(weather, ["origin", "time_hour"], join_type="inner")
    good, bad = joined.filter(~BAD_WEATHER[column]), joined.filter(BAD_WEATHER[column])
    return pc.mean(good["dep_delay"]).as_py(), pc.mean(bad["dep_delay"]).as_py()


class Service:
    """The Ray actor that runs one of the functions above in its own process."""

    def __init__(self) -> None:
        self._stop = threading.Event()

    def pid(self) -> int:
        return os.getpid()

    def run(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return function(*arguments)

    def run_until_stopped(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return function(*arguments, self._stop)

    def stop(self) -> None:
        self._stop.set()
