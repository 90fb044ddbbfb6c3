"""Runs the demo: starts a cluster and the services, sends the flights, and kills two processes along the way."""

from __future__ import annotations

import contextlib
import io
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import ray
from rich.console import Console
from rich.progress import track

import rayqueue
from rayqueue.cli.demo import data, live, report, services
from rayqueue.cli.demo.services import GROUP, Settings
from rayqueue.cluster import Cluster
from rayqueue.errors import RayQueueError

# The days of the year on which the events happen.
KILL_LEADER_DAY = 101
KILL_WORKER_DAY = 151
ADD_WORKER_DAY = 251

WORKERS = ["worker-1", "worker-2", "worker-3"]
KILLED_WORKER = "worker-2"
ADDED_WORKER = "worker-4"

SECONDS_PER_DAY = 0.02  # The producer is paced so that the failures happen under a steady load.
TIMEOUT_S = 120.0


def run(console: Console, data_dir: Path | None = None) -> bool:
    """Runs the demo and prints its report.

    Args:
        console: The console to print to.
        data_dir: An empty directory in which to keep the cluster's data. By default the data is deleted at the end.

    Returns:
        Whether all checks passed.
    """
    flights, weather = data.read_flights(), data.read_weather()
    console.print("Starting Ray and three brokers...")
    with _ray_messages_only_on_failure(), _private_cluster(data_dir, {"console.enable": False}) as cluster:
        client = {"bootstrap.servers": cluster.internal_bootstrap_servers, "token": cluster.token}
        with rayqueue.AdminClient(client) as admin:
            admin.create_topics(services.TOPICS)
            observed = Pipeline(cluster, client, admin, console).run(flights, weather)
            checks = report.check(client, admin, flights, weather, observed)
    report.show(console, checks, observed, data_dir)
    return all(passed for passed, _ in checks)


def run_with_console(console: Console, data_dir: Path | None = None) -> None:
    """Runs the traffic and the failures of `live` until Ctrl-C. The arguments are those of `run`."""
    data.read_weather()  # Fails early if the data is not installed.
    console.print("Starting Ray and three brokers...")
    with _ray_messages_only_on_failure(), _private_cluster(data_dir, live.RETENTION) as cluster:
        client = {"bootstrap.servers": cluster.internal_bootstrap_servers, "token": cluster.token}
        with rayqueue.AdminClient(client) as admin:
            admin.create_topics(services.TOPICS)
            try:
                live.LivePipeline(cluster, client, admin, console).run()
            except KeyboardInterrupt:
                console.print("\nShutting down...")


class Pipeline:
    """The services of the demo, each in a Ray actor. The flights producer runs in this process."""

    def __init__(self, cluster: Cluster, client: Settings, admin: rayqueue.AdminClient, console: Console) -> None:
        self._cluster = cluster
        self._client = client
        self._admin = admin
        self._console = console
        self._observed = report.Observations()
        self._results: dict[str, Any] = {}  # The ObjectRef of each service that was started and not killed.

        console.print("Starting the services...")
        actor_class: Any = ray.remote(services.Service).options(num_cpus=0, max_concurrency=2)
        names = ["weather", "delays", "wind", "visibility", *WORKERS, ADDED_WORKER]
        self._actors = {name: actor_class.remote() for name in names}
        self._pids = {name: ray.get(actor.pid.remote(), timeout=TIMEOUT_S) for name, actor in self._actors.items()}

    def run(self, flights: pa.Table, weather: pa.Table) -> report.Observations:
        """Runs all services until they have processed all records."""
        for name in WORKERS:
            self._start_worker(name)
        self._wait_until("the consumer group has formed", lambda: self._group_members() == WORKERS)

        departure_count = services.departures(flights).num_rows
        self._start("weather", services.send_weather)
        self._start("delays", services.write_delays, flights.num_rows)
        self._start("wind", services.join_with_weather, "delays", departure_count, weather.num_rows, "wind_speed")
        self._start("visibility", services.join_with_weather, "flights", flights.num_rows, weather.num_rows, "visib")
        self._send_flights(flights)

        self._console.print("Waiting for the services to finish...")
        survivors = sorted({*WORKERS, ADDED_WORKER} - {KILLED_WORKER})
        self._wait_until("the consumer group has rebalanced", lambda: self._group_members() == survivors)
        self._wait_until("the consumer group has no lag", lambda: self._admin.describe_group(GROUP).lag == 0)
        with services.worker_producer(self._client, KILLED_WORKER) as producer:
            producer.init_transactions()  # This ends the killed member's transaction, if its timeout has not.
        self._wait_until("all replicas are in sync", lambda: not self._admin.describe_cluster().under_replicated)
        for name in survivors:
            self._actors[name].stop.remote()
        results = {name: ray.get(result, timeout=TIMEOUT_S) for name, result in self._results.items()}
        self._observed.mean_delays = {"wind_speed": results["wind"], "visib": results["visibility"]}
        return self._observed

    def _send_flights(self, flights: pa.Table) -> None:
        """Sends the flights day by day. Every tenth day is sent as single records, and the others as Arrow batches."""
        events = {
            KILL_LEADER_DAY: self._kill_leader,
            KILL_WORKER_DAY: self._kill_worker,
            ADD_WORKER_DAY: self._add_worker,
        }
        console = self._console
        console.print(f"Sending {flights.num_rows:,} flights...")
        days = track(_split_by_day(flights), "", console=console, transient=True, disable=not console.is_terminal)
        with rayqueue.Producer(self._client) as producer:
            for number, day in enumerate(days, start=1):
                if number in events:
                    events[number]()
                sent = time.monotonic()
                for future in services.send_flights(producer, day, as_batch=number % 10 != 0):
                    future.result()
                waited = time.monotonic() - sent
                if number == KILL_LEADER_DAY:
                    self._observed.failover_s = waited
                self._observed.flights_acknowledged += day.num_rows
                time.sleep(max(0.0, SECONDS_PER_DAY - waited))

    def _kill_leader(self) -> None:
        partitions = self._admin.describe_topic("flights").partitions
        broker_id = partitions[0].leader
        pid = next(p.pid for p in self._cluster.status().processes if (p.role, p.broker_id) == ("replica", broker_id))
        led = {p.partition: p.leader_epoch for p in partitions if p.leader == broker_id}
        self._observed.killed_leader_epochs = led
        self._console.print(f"  kill -9 {pid}: the leader of {', '.join(f'flights-{p}' for p in led)}")
        os.kill(pid, signal.SIGKILL)

    def _kill_worker(self) -> None:
        member = next(m for m in self._admin.describe_group(GROUP).members if m.client_id == KILLED_WORKER)
        self._observed.killed_worker = KILLED_WORKER
        self._observed.killed_worker_partitions = [tp.partition for tp in member.assignment]
        self._observed.worker_killed_at = time.time()
        self._console.print(f"  kill -9 {self._pids[KILLED_WORKER]}: {KILLED_WORKER}, a member of the consumer group")
        del self._results[KILLED_WORKER]
        os.kill(self._pids[KILLED_WORKER], signal.SIGKILL)

    def _add_worker(self) -> None:
        self._console.print(f"  {ADDED_WORKER} joins the consumer group")
        self._start_worker(ADDED_WORKER)

    def _start(self, name: str, function: Callable[..., Any], *arguments: Any) -> None:
        self._results[name] = self._actors[name].run.remote(function, self._client, *arguments)

    def _start_worker(self, name: str) -> None:
        self._results[name] = self._actors[name].run_until_stopped.remote(services.process_flights, self._client, name)

    def _group_members(self) -> list[str]:
        """Returns the sorted names of the group's members, or an empty list while the group is rebalancing."""
        if not any(group.group == GROUP and group.state == "Stable" for group in self._admin.list_groups()):
            return []
        return sorted(member.client_id for member in self._admin.describe_group(GROUP).members)

    def _wait_until(self, description: str, condition: Callable[[], bool]) -> None:
        """Polls a condition. Raises the exception of any service that fails in the meantime."""
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            results = list(self._results.values())
            finished, _ = ray.wait(results, num_returns=len(results), timeout=0.1)
            ray.get(finished)
            if time.monotonic() > deadline:
                raise RayQueueError(f"The demo timed out after {TIMEOUT_S:.0f} s while waiting until {description}.")


def _split_by_day(flights: pa.Table) -> list[pa.Table]:
    starts = [0, *(np.flatnonzero(np.diff(flights["day"].to_numpy())) + 1), flights.num_rows]
    return [flights[start:end] for start, end in zip(starts, starts[1:], strict=False)]


@contextlib.contextmanager
def _private_cluster(data_dir: Path | None, config: Settings) -> Iterator[Cluster]:
    """Runs three brokers on a new local Ray instance, so that the demo kills only its own processes."""
    os.environ["RAY_ADDRESS"] = "local"
    sigterm_handler = signal.getsignal(signal.SIGTERM)
    with (
        tempfile.TemporaryDirectory(prefix="rayqueue-demo-") as temporary,
        rayqueue.start(
            brokers=3, data_dir=data_dir or temporary, config={"num.replica.actors": 1, **config}
        ) as cluster,
    ):
        signal.signal(signal.SIGTERM, sigterm_handler)  # Ray replaces the handler when it starts.
        yield cluster


@contextlib.contextmanager
def _ray_messages_only_on_failure() -> Iterator[None]:
    """Holds back what Ray prints. Ray warns about every killed worker, but these kills are intentional."""
    messages = io.StringIO()
    try:
        with contextlib.redirect_stdout(messages):
            yield
    except Exception:
        sys.stderr.write(messages.getvalue())
        raise
