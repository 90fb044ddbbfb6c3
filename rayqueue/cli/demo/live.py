"""The demo for the web console: endless traffic, with a failure every few seconds."""

from __future__ import annotations

import itertools
import math
import threading
import time
from collections.abc import Iterator

from rich.console import Console

import rayqueue
from rayqueue.cli.demo import data, processes, services
from rayqueue.cli.demo.services import Json, Settings
from rayqueue.cluster import Cluster

# Each replica keeps about five minutes of records, and at most 24 MB.
RETENTION = {"retention.ms": "5m", "retention.bytes": "16MiB", "segment.bytes": "8MiB", "segment.ms": "1m"}

MEMBERS = ["worker-1", "worker-2"]
REPORTERS = ["reporter-1", "reporter-2"]
EVENT_INTERVAL_S = 15.0
SEND_INTERVAL_S = 0.1
# The number of flights per second rises and falls around this value.
MEAN_RATE = 2_000
RATE_PERIOD_S = 120.0
# The queue's workers are busy most of the time, and tasks wait while one of them is dead.
BATCHES_PER_TASK = 5
TASK_DURATION_S = 0.7


class LivePipeline:
    """Sends the flights again and again, and repeats a cycle of failures. The services run in Ray actors."""

    def __init__(self, cluster: Cluster, client: Settings, admin: rayqueue.AdminClient, console: Console) -> None:
        self._cluster = cluster
        self._client = client
        self._admin = admin
        self._console = console
        self._services = processes.Services(client)

    def run(self) -> None:
        """Runs until it is interrupted. Raises the exception of any service that fails."""
        console = self._console
        url = self._cluster.console_url
        self._services.start("source", send_forever)
        for name in MEMBERS:
            self._services.start(name, services.process_flights, name)
        for name in REPORTERS:
            self._services.start(name, services.write_reports, name, summarize_slowly)
        services.deploy_stage(self._client)
        console.print(f"\nThe console is at [bold]{url}[/]")
        console.print(f"A process fails or returns every {EVENT_INTERVAL_S:.0f} seconds. Press Ctrl-C to stop.\n")
        events = self._events()
        while True:
            self._services.watch(EVENT_INTERVAL_S)
            event = next(events)
            console.print(f"{time.strftime('%H:%M:%S')}  {event}")

    def _events(self) -> Iterator[str]:
        """Causes one event for each step, and yields its description."""
        for number, (member, reporter) in enumerate(itertools.cycle(zip(MEMBERS, REPORTERS, strict=True))):
            if self._admin.describe_cluster().under_replicated:
                yield "No leader is killed, because the cluster has not recovered yet"
            else:
                pid, partitions = processes.kill_leader(self._cluster, number)
                yield f"kill -9 {pid}: {processes.describe_leader(partitions)}"
            yield f"kill -9 {processes.kill_stage_worker(self._client, 'latest')}: a worker of the stage"
            yield f"kill -9 {self._services.kill(member)}: {member}, a member of the consumer group"
            yield f"kill -9 {self._services.kill(reporter)}: {reporter}, a worker of the queue"
            self._services.start(member, services.process_flights, member)
            self._services.start(reporter, services.write_reports, reporter, summarize_slowly)
            yield f"{member} and {reporter} return"
            yield f"{self._admin.elect_leaders()} partitions return to their preferred leaders"


def send_forever(client: Settings, stop: threading.Event) -> None:
    """Sends the flights in a loop, at a rate that rises and falls, and puts tasks into the queue."""
    flights = data.read_flights()
    queue = services.open_queue(client)
    position = batches = 0
    with rayqueue.Producer(**client) as producer:
        while not stop.wait(SEND_INTERVAL_S):
            rate = MEAN_RATE * (1 + 0.5 * math.sin(2 * math.pi * time.monotonic() / RATE_PERIOD_S))
            batch = flights.slice(position, round(rate * SEND_INTERVAL_S))
            position = (position + batch.num_rows) % flights.num_rows
            services.send_flights(producer, batch, as_batch=True)
            batches += 1
            if batches % BATCHES_PER_TASK == 0:
                queue.put(services.daily_task(batch))


def summarize_slowly(task: Json) -> Json:
    """Does the work of one task, and takes long enough for the console to show it."""
    time.sleep(TASK_DURATION_S)
    return services.summarize_day(task)
