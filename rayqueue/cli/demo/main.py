"""Runs the demo: delivers files to the pipeline, kills processes, and replaces the cluster."""

from __future__ import annotations

import contextlib
import io
import itertools
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import pyarrow.compute as pc
from rich.console import Console

import rayqueue
from rayqueue.cli.demo import data, pipeline, report
from rayqueue.cli.demo.pipeline import Settings, Stages
from rayqueue.cli.demo.report import Check
from rayqueue.cluster import Cluster
from rayqueue.common.util.commands import command_line
from rayqueue.errors import RayQueueError, RequestTimeout

# The demo gives up after this time without progress.
TIMEOUT_S = 120.0

# With the console, a file arrives every second, and each replica keeps about five minutes of records.
FILES_PER_EVENT = 15
KEPT_FILES = 300
RETENTION = {"retention.ms": "5m", "retention.bytes": "16MiB", "segment.bytes": "8MiB", "segment.ms": "1m"}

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


def run(console: Console, data_dir: Path | None, with_console: bool) -> bool:
    """Runs the demo, and returns whether all checks have passed. The other arguments are the command's options."""
    os.environ.update(RAY_ENVIRONMENT)
    with _warnings_only_on_failure(), tempfile.TemporaryDirectory(prefix="rayqueue-demo-") as temporary:
        demo = Demo(console, data_dir or Path(temporary))
        if with_console:
            demo.run_until_interrupted()
            return True
        passed = demo.run()
    if data_dir is not None:
        console.print(f"To browse the topics, run: {command_line('rayqueue start', data_dir=demo.disks)}")
    if passed:
        console.print("Next, run the pipeline in README.md with your own files, or follow docs/quickstart.md.")
    return passed


class Demo:
    """The files, the model and the database, which outlive each cluster."""

    def __init__(self, console: Console, directory: Path) -> None:
        self.disks = directory / "disks"
        self._console = console
        self._upcoming = directory / "upcoming"
        self._landing = directory / "landing"
        self._backup = directory / "backup"
        self._database = directory / "predictions.db"
        console.print("[bold]CSV files -> topic -> model -> topic -> SQLite[/]")
        console.print("Writing a file of flights for each day of 2013, and training a model of delays on January...")
        self._flights = data.read_flights()
        self._weights = pipeline.train(self._flights.filter(pc.field("month") == 1))
        data.write_days(self._flights, self._upcoming)
        self._landing.mkdir()

    def run(self) -> bool:
        """Processes the year on two clusters, one after the other. Returns whether all checks have passed."""
        console = self._console
        # The default interval is 10 seconds. The demo takes its backup itself, so that it always loses the same work.
        config = {**FEW_PROCESSES, "backup.uri": str(self._backup), "backup.interval.ms": "1h"}
        with self._cluster(3, config) as (cluster, client, admin):
            stages = self._deploy(client)
            checks = [self._survive_kills(cluster, client, admin, stages)]
            backed_up = self._catch_up(stages)
            console.print("Taking a backup, and deleting the files that are done...")
            admin.create_backup()
            for month in list(self._landing.iterdir()):
                shutil.rmtree(month)
            self._deliver("July and August", range(7, 9))
            lost = self._catch_up(stages) - backed_up
            console.print("[bold]Ending Ray without another backup, and deleting the disks of all brokers...[/]")
        shutil.rmtree(self.disks)

        # A restored cluster can have any size, and one broker starts sooner than three.
        with self._cluster(1, config) as (cluster, client, admin):
            restored = rayqueue.read_table("predictions", **client).num_rows
            text = f"Restore: The new cluster began with {restored:,} results, and had to repeat {lost:,}."
            checks.append(Check(restored == backed_up, text))
            stages = self._deploy(client)
            self._deliver("September to December", range(9, 13))
            self._catch_up(stages)
            console.print("Verifying every result...")
            log = rayqueue.read_table("flights", **client)
            predictions = rayqueue.read_table("predictions", **client)
        saved = report.read_database(self._database)
        checks += report.check_results(self._flights, self._weights, log, predictions, saved)
        return report.show(console, checks, self._flights, saved)

    def _survive_kills(self, cluster: Cluster, client: Settings, admin: rayqueue.AdminClient, stages: Stages) -> Check:
        """Kills two processes while files arrive, and checks that both are replaced."""
        epoch = admin.describe_topic("flights").partitions[0].leader_epoch
        self._deliver("January to March", range(1, 4))
        self._kill_worker(client, "earliest")
        self._deliver("April", range(4, 5))  # Only a new worker can process these.
        self._catch_up(stages)
        restarts = stages.model.status().restarts
        self._deliver("May and June", range(5, 7))
        self._kill_leader(cluster)
        wait_while_progressing(stages.source)
        is_elected = admin.describe_topic("flights").partitions[0].leader_epoch > epoch
        return Check(is_elected and restarts > 0, "Failover: A new leader and a new worker replaced the killed ones.")

    def run_until_interrupted(self) -> None:
        """Delivers the files again and again under new names, and repeats a cycle of failures."""
        console = self._console
        with self._cluster(3, RETENTION) as (cluster, client, admin):
            self._deploy(client)
            events = itertools.cycle(["leader", "worker", "election"])
            try:
                console.print(f"\nThe console is at [bold]{cluster.console_url}[/]")
                console.print(f"A process fails or returns every {FILES_PER_EVENT} seconds. Press Ctrl-C to stop.\n")
                for number, day in enumerate(itertools.cycle(sorted(self._upcoming.glob("*/*.csv"))), start=1):
                    shutil.copy(day, self._landing / f"{number}.csv")
                    (self._landing / f"{number - KEPT_FILES}.csv").unlink(missing_ok=True)
                    if number % FILES_PER_EVENT == 0 and not admin.describe_cluster().under_replicated:
                        event = next(events)
                        if event == "leader":
                            self._kill_leader(cluster)
                        elif event == "worker":
                            self._kill_worker(client, "latest")
                        else:
                            console.print(f"  {admin.elect_leaders()} partitions return to their preferred leaders")
                    time.sleep(1)
            except KeyboardInterrupt:
                console.print("\nShutting down...")

    @contextlib.contextmanager
    def _cluster(self, brokers: int, config: Settings) -> Iterator[tuple[Cluster, Settings, rayqueue.AdminClient]]:
        """Runs a cluster on a new Ray instance, so that the demo kills only its own processes.

        Yields:
            The cluster, the settings for its clients, and an admin client.
        """
        size = "one broker" if brokers == 1 else f"{brokers} brokers"
        self._console.print(f"Starting a new Ray instance and {size} on empty disks...")
        cluster = rayqueue.start(
            brokers=brokers,
            data_dir=self.disks,
            config={"num.replica.actors": 1, **config},
            restore="force" if "backup.uri" in config else None,
        )
        try:
            client = {"bootstrap_servers": cluster.internal_bootstrap_servers, "token": cluster.token}
            with rayqueue.AdminClient(**client) as admin:
                yield cluster, client, admin
        finally:
            with _postponed_signals():
                cluster.shutdown(timeout_s=0)  # This skips the last backup.

    def _deploy(self, client: Settings) -> Stages:
        self._console.print("Deploying the source, the model and the sink...")
        return pipeline.deploy(client, self._landing, self._weights, self._database)

    def _deliver(self, description: str, months: range) -> None:
        self._console.print(f"  The files of {description} arrive.")
        for month in months:
            (self._upcoming / f"{month:02}").rename(self._landing / f"{month:02}")

    def _catch_up(self, stages: Stages) -> int:
        """Waits until the delivered files have reached the database. Returns the number of results so far."""
        for stage in stages:
            status = wait_while_progressing(stage)
        self._console.print(f"  The sink has saved {status.records_in:,} results.")
        return status.records_in

    def _kill_leader(self, cluster: Cluster) -> None:
        status = cluster.status()
        (leader,) = [topic.partitions[0].leader for topic in status.topics if topic.name == "flights"]
        (pid,) = [each.pid for each in status.processes if (each.role, each.broker_id) == ("replica", leader)]
        self._kill(pid, "the leader of partition flights-0")

    def _kill_worker(self, client: Settings, result: Literal["earliest", "latest"]) -> None:
        """Kills the worker that has written the model's first result, or that writes its next one."""
        with rayqueue.Consumer("predictions", auto_offset_reset=result, **client) as consumer:
            message = consumer.poll(TIMEOUT_S)
        if message is None:
            raise RayQueueError(f"The demo's model wrote no result within {TIMEOUT_S:.0f} s.")
        self._kill(message.value["worker_pid"], "the worker that runs the model")

    def _kill(self, pid: int, description: str) -> None:
        os.kill(pid, signal.SIGKILL)
        self._console.print(f"  kill -9 {pid}: {description}")


def wait_while_progressing(stage: rayqueue.Stage) -> rayqueue.StageStatus:
    """Waits until a stage has caught up, however slow the machine is. Raises `RequestTimeout` if it stands still."""
    processed = None
    while True:
        try:
            return stage.wait(TIMEOUT_S, until_caught_up=True)
        except RequestTimeout:
            before, processed = processed, stage.status().records_in
            if processed == before:
                raise


@contextlib.contextmanager
def _postponed_signals() -> Iterator[None]:
    """Delays Ctrl-C and SIGTERM until the block has ended, so that the demo deletes no files of a running cluster."""
    received: list[int] = []
    with contextlib.ExitStack() as stack:
        for number in (signal.SIGINT, signal.SIGTERM):
            handler = signal.signal(number, lambda caught, _: received.append(caught))
            stack.callback(signal.signal, number, handler)
        yield
    if received:
        signal.raise_signal(received[0])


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
