"""Runs the demo: starts a cluster and the services, sends the flights, and kills four processes along the way."""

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

import numpy as np
import pyarrow as pa
from rich.console import Console
from rich.progress import Progress

import rayqueue
from rayqueue.cli.demo import data, live, processes, report, services
from rayqueue.cli.demo.processes import TIMEOUT_S
from rayqueue.cli.demo.services import GROUP, Json, Settings
from rayqueue.cluster import Cluster
from rayqueue.errors import RayQueueError

# The producer sends seven days at a time. The processes are killed after this many weeks have been sent.
KILL_LEADER_WEEK = 6
KILL_STAGE_WORKER_WEEK = 12
KILL_MEMBER_WEEK = 18
KILL_REPORTER_WEEK = 24

MEMBER = "worker-1"
KILLED_MEMBER = "worker-2"
KILLED_REPORTER = "reporter-1"
NEXT_REPORTER = "reporter-2"

SECONDS_PER_WEEK = 0.15  # The producer is paced so that the failures happen under a steady load.

# Every process takes time to start. Without a standby, Ray restarts the killed leader's process.
FEW_PROCESSES = {"console.enable": False, "num.standby.replica.actors": 0}
# The demo's Ray instance has no dashboard, so its processes need not collect anything for one.
RAY_ENVIRONMENT = {
    "RAY_ADDRESS": "local",
    "RAY_enable_metrics_collection": "0",
    "RAY_event_stats": "0",
    "RAY_task_events_report_interval_ms": "0",
    "REPORTER_UPDATE_INTERVAL_MS": "600000",
}


def run(console: Console, data_dir: Path | None = None) -> bool:
    """Runs the demo and prints its report.

    Args:
        console: The console to print to.
        data_dir: An empty directory in which to keep the cluster's data. By default the data is deleted at the end.

    Returns:
        Whether all checks passed.
    """
    flights = data.read_flights()
    weather = data.read_weather()
    with _private_cluster(console, data_dir, FEW_PROCESSES) as (cluster, client, admin):
        observed = Pipeline(cluster, client, admin, console).run(flights)
        outcome = report.check(client, admin, flights, weather, observed)
    report.show(console, outcome, data_dir)
    return outcome.passed


def run_with_console(console: Console, data_dir: Path | None = None) -> None:
    """Runs the traffic and the failures of `live` until Ctrl-C. The arguments are those of `run`."""
    data.read_weather()  # Fails early if the data is not installed.
    with _private_cluster(console, data_dir, live.RETENTION) as (cluster, client, admin):
        try:
            live.LivePipeline(cluster, client, admin, console).run()
        except KeyboardInterrupt:
            console.print("\nShutting down...")


class Pipeline:
    """The services of the demo. The producer runs in this process, and the others run in Ray actors."""

    def __init__(self, cluster: Cluster, client: Settings, admin: rayqueue.AdminClient, console: Console) -> None:
        self._cluster = cluster
        self._client = client
        self._admin = admin
        self._console = console
        self._observed = report.Observations()
        self._services = processes.Services(client)

    def run(self, flights: pa.Table) -> report.Observations:
        """Runs all services until they have processed all flights."""
        days = _split_by_day(flights)
        self._console.print("Starting a consumer group, a stage and a queue...")
        self._observed.interrupted_date = services.daily_task(days[7 * KILL_REPORTER_WEEK - 1])["date"]
        queue = services.open_queue(self._client)
        for name in (MEMBER, KILLED_MEMBER):
            self._services.start(name, services.process_flights, name)
        dying_work = _summarize_or_die(self._observed.interrupted_date)
        self._services.start(KILLED_REPORTER, services.write_reports, KILLED_REPORTER, dying_work)
        self._services.prepare([NEXT_REPORTER])
        stage = services.deploy_stage(self._client)
        self._observed.killed_reporter_pid = self._services.pid(KILLED_REPORTER)
        self._wait_until("the consumer group has formed", lambda: self._group_members() == [MEMBER, KILLED_MEMBER])
        self._wait_until("the stage has started", lambda: stage.status().workers == services.STAGE_WORKERS)

        self._console.print(f"Sending {flights.num_rows:,} flights, and a task for each of the {len(days)} days...")
        self._send(days, queue)

        self._console.print("Waiting for the remaining workers to finish...")
        self._wait_until("the consumer group has rebalanced", lambda: self._group_members() == [MEMBER])
        self._wait_until("the consumer group has no lag", lambda: self._admin.describe_group(GROUP).lag == 0)
        with services.worker_producer(self._client, KILLED_MEMBER) as producer:
            producer.init_transactions()  # This ends the killed member's transaction, if its timeout has not.
        self._wait_until("the queue is empty", lambda: queue.qsize() + queue.in_flight() == 0)
        self._wait_until("the stage has replaced its worker", lambda: stage.status().workers == services.STAGE_WORKERS)
        self._observed.stage_restarts = stage.wait(TIMEOUT_S, until_caught_up=True).restarts
        self._wait_until("all replicas are in sync", lambda: not self._admin.describe_cluster().under_replicated)
        stage.stop()
        self._services.stop()
        return self._observed

    def _send(self, days: list[pa.Table], queue: rayqueue.Queue) -> None:
        """Sends the flights week by week. Most weeks are one batch each, and a few are sent as single records."""
        events = {
            KILL_LEADER_WEEK: self._kill_leader,
            KILL_STAGE_WORKER_WEEK: self._kill_stage_worker,
            KILL_MEMBER_WEEK: self._kill_member,
            KILL_REPORTER_WEEK: self._replace_reporter,
        }
        weeks = [days[first : first + 7] for first in range(0, len(days), 7)]
        with rayqueue.Producer(**self._client) as producer, _progress_bar(self._console) as progress:
            for number, week in enumerate(progress.track(weeks, description=""), start=1):
                flights = pa.concat_tables(week)
                started = time.monotonic()
                services.send_flights(producer, flights, as_batch=number % 20 != 0)
                if number == KILL_LEADER_WEEK + 1:
                    self._observed.failover_s = time.monotonic() - started
                self._observed.flights_acknowledged += flights.num_rows
                queue.put_nowait_batch(services.daily_task(day) for day in week)
                time.sleep(max(0.0, started + SECONDS_PER_WEEK - time.monotonic()))
                if number in events:
                    pid, description = events[number]()
                    self._console.print(f"  kill -9 {pid}: {description}")

    def _kill_leader(self) -> tuple[int, str]:
        pid, partitions = processes.kill_leader(self._cluster, 0)
        self._observed.killed_leader_epochs = {p.partition: p.leader_epoch for p in partitions}
        return pid, processes.describe_leader(partitions)

    def _kill_stage_worker(self) -> tuple[int, str]:
        return processes.kill_stage_worker(self._client, "earliest"), "a worker of the stage"

    def _kill_member(self) -> tuple[int, str]:
        member = next(m for m in self._admin.describe_group(GROUP).members if m.client_id == KILLED_MEMBER)
        self._observed.killed_member = KILLED_MEMBER
        self._observed.killed_member_partitions = [tp.partition for tp in member.assignment]
        self._observed.member_killed_at = time.time()
        return self._services.kill(KILLED_MEMBER), "a member of the consumer group"

    def _replace_reporter(self) -> tuple[int, str]:
        self._services.wait_for_death(KILLED_REPORTER)
        self._services.start(NEXT_REPORTER, services.write_reports, NEXT_REPORTER, services.summarize_day)
        description = f"a worker of the queue, in the middle of the task for {self._observed.interrupted_date}"
        return self._observed.killed_reporter_pid, description

    def _group_members(self) -> list[str]:
        """Returns the sorted names of the group's members, or an empty list while the group is rebalancing."""
        if not any(group.group == GROUP and group.state == "Stable" for group in self._admin.list_groups()):
            return []
        return sorted(member.client_id for member in self._admin.describe_group(GROUP).members)

    def _wait_until(self, description: str, condition: Callable[[], bool]) -> None:
        """Polls a condition. Raises the exception of any service that fails in the meantime."""
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            self._services.watch(0.2)
            if time.monotonic() > deadline:
                raise RayQueueError(f"The demo timed out after {TIMEOUT_S:.0f} s while waiting until {description}.")


def _summarize_or_die(date: str) -> Callable[[Json], Json]:
    """Returns work that kills its own process during the task for a date. A kill from outside could miss the task."""

    def work(task: Json) -> Json:
        if task["date"] == date:
            os.kill(os.getpid(), signal.SIGKILL)
        return services.summarize_day(task)

    return work


def _split_by_day(flights: pa.Table) -> list[pa.Table]:
    starts = [0, *(np.flatnonzero(np.diff(flights["day"].to_numpy())) + 1), flights.num_rows]
    return [flights[start:end] for start, end in zip(starts, starts[1:], strict=False)]


def _progress_bar(console: Console) -> Progress:
    # By default, the bar would take over both standard streams, and print the messages that the demo holds back.
    return Progress(
        console=console, transient=True, disable=not console.is_terminal, redirect_stdout=False, redirect_stderr=False
    )


@contextlib.contextmanager
def _private_cluster(
    console: Console, data_dir: Path | None, config: Settings
) -> Iterator[tuple[Cluster, Settings, rayqueue.AdminClient]]:
    """Runs three brokers with the demo's topics on a new Ray instance, so that the demo kills only its own processes.

    Yields:
        The cluster, the settings for its clients, and an admin client.
    """
    console.print("Starting Ray and three brokers...")
    os.environ.update(RAY_ENVIRONMENT)
    with (
        _warnings_only_on_failure(),
        tempfile.TemporaryDirectory(prefix="rayqueue-demo-") as temporary,
        rayqueue.start(
            brokers=3, data_dir=data_dir or temporary, config={"num.replica.actors": 1, **config}
        ) as cluster,
    ):
        client = {"bootstrap_servers": cluster.internal_bootstrap_servers, "token": cluster.token}
        with rayqueue.AdminClient(**client) as admin:
            admin.create_topics(services.TOPICS)
            yield cluster, client, admin


@contextlib.contextmanager
def _warnings_only_on_failure() -> Iterator[None]:
    """Holds back what Ray and the servers print. They warn about every killed process, but the kills are intended."""
    messages = io.StringIO()
    try:
        with contextlib.redirect_stdout(messages), contextlib.redirect_stderr(messages):
            yield
    except Exception:
        sys.stderr.write(messages.getvalue())
        raise
