"""The demo for the web console: endless traffic, with a failure every few seconds."""

from __future__ import annotations

import itertools
import json
import math
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import ray
from rich.console import Console

import rayqueue
from rayqueue.cli.demo import data, services
from rayqueue.cli.demo.services import Settings
from rayqueue.cluster import Cluster

# Each replica keeps about five minutes of records, and at most 24 MB.
RETENTION = {"retention.ms": "5m", "retention.bytes": "16MiB", "segment.bytes": "8MiB", "segment.ms": "1m"}

WORKERS = ["worker-1", "worker-2", "worker-3"]
EVENT_INTERVAL_S = 15.0
SEND_INTERVAL_S = 0.1
# The number of flights per second rises and falls around this value.
MEAN_RATE = 2_000
RATE_PERIOD_S = 120.0
FLIGHTS_PER_WEATHER_READING = 100
TIMEOUT_S = 120.0


class LivePipeline:
    """Sends the flights again and again, and repeats a cycle of failures. The services run in Ray actors."""

    def __init__(self, cluster: Cluster, client: Settings, admin: rayqueue.AdminClient, console: Console) -> None:
        self._cluster = cluster
        self._client = client
        self._admin = admin
        self._console = console
        self._actor_class: Any = ray.remote(services.Service).options(num_cpus=0, max_concurrency=2)
        self._services: dict[str, tuple[Any, Any]] = {}  # The actor and the result of each running service.

    def run(self) -> None:
        """Runs until it is interrupted. Raises the exception of any service that fails."""
        console, url = self._console, self._cluster.console_url
        try:
            self._start("source", send_forever)
            self._start("delays", write_delays_forever)
            for name in WORKERS:
                self._start(name, services.process_flights, name)
            console.print(f"\nThe console is at [bold]{url}[/]")
            console.print(f"A process fails or returns every {EVENT_INTERVAL_S:.0f} seconds. Press Ctrl-C to stop.\n")
            events = self._events()
            while True:
                finished, _ = ray.wait([result for _, result in self._services.values()], timeout=EVENT_INTERVAL_S)
                ray.get(finished)
                console.print(f"{time.strftime('%H:%M:%S')}  {next(events)}")
        finally:
            for actor, _ in self._services.values():
                ray.kill(actor)

    def _events(self) -> Iterator[str]:
        """Causes one event for each step, and yields its description."""
        for number, worker in enumerate(itertools.cycle(WORKERS)):
            yield self._kill_leader(number)
            pid = ray.get(self._services[worker][0].pid.remote(), timeout=TIMEOUT_S)
            actor, _ = self._services.pop(worker)
            os.kill(pid, signal.SIGKILL)
            ray.kill(actor)
            yield f"kill -9 {pid}: {worker}, a member of the consumer group"
            self._start(worker, services.process_flights, worker)
            yield f"{worker} joins the consumer group again"
            yield f"{self._admin.elect_leaders()} partitions return to their preferred leaders"

    def _kill_leader(self, number: int) -> str:
        status = self._cluster.status()
        if not status.healthy:
            return "No leader is killed, because the cluster has not recovered yet"
        (partitions,) = [topic.partitions for topic in status.topics if topic.name == "flights"]
        broker_id = partitions[number % len(partitions)].leader
        (pid,) = [p.pid for p in status.processes if (p.role, p.broker_id) == ("replica", broker_id)]
        os.kill(pid, signal.SIGKILL)
        led = ", ".join(f"flights-{partition.partition}" for partition in partitions if partition.leader == broker_id)
        return f"kill -9 {pid}: the leader of {led} on broker {broker_id}"

    def _start(self, name: str, function: Callable[..., None], *arguments: Any) -> None:
        actor = self._actor_class.remote()
        self._services[name] = actor, actor.run_until_stopped.remote(function, self._client, *arguments)


def send_forever(client: Settings, stop: threading.Event) -> None:
    """Sends the flights and the weather readings in a loop, at a rate that rises and falls."""
    flights, readings = data.read_flights(), itertools.cycle(data.read_weather().to_pylist())
    position = 0
    with rayqueue.Producer(client) as producer:
        while not stop.wait(SEND_INTERVAL_S):
            rate = MEAN_RATE * (1 + 0.5 * math.sin(2 * math.pi * time.monotonic() / RATE_PERIOD_S))
            batch = flights.slice(position, round(rate * SEND_INTERVAL_S))
            position = (position + batch.num_rows) % flights.num_rows
            for reading in itertools.islice(readings, batch.num_rows // FLIGHTS_PER_WEATHER_READING):
                value = json.dumps(reading, default=str)
                producer.produce("weather", value, key=reading["origin"], headers={"source": b"noaa"})
            producer.produce_batch("flights", batch).result()


def write_delays_forever(client: Settings, stop: threading.Event) -> None:
    """Reads `flights` in a second consumer group, and writes the departures to `delays`."""
    settings = {**client, "client.id": "delays", "group.id": "delay-writer"}
    with (
        rayqueue.Producer(client) as producer,
        rayqueue.Consumer("flights", settings, auto_offset_reset="earliest") as consumer,
    ):
        while not stop.is_set():
            if (flights := consumer.consume_arrow(timeout=0.2)).num_rows:
                producer.produce_batch("delays", services.departures(flights)).result()
