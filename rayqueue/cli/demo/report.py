"""Reads the demo's topics again, compares them with the source data, and prints the result."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
from rich.console import Console

import rayqueue
from rayqueue.cli.demo import services
from rayqueue.cli.demo.services import Settings

Check = tuple[bool, str]  # Whether the check passed, and its description.


@dataclass
class Observations:
    """What the demo recorded while the pipeline was running.

    Attributes:
        flights_acknowledged: The number of flights that the cluster acknowledged.
        killed_leader_epochs: The leader epoch, before the kill, of each `flights` partition whose leader was killed.
        failover_s: The time that the producer waited for the first batch after the kill, in seconds.
        killed_worker: The name of the group member that was killed.
        killed_worker_partitions: The `flights` partitions that were assigned to that member.
        worker_killed_at: The time of that kill, in seconds since the epoch.
        mean_delays: The result of each joining service, by weather column.
    """

    flights_acknowledged: int = 0
    killed_leader_epochs: dict[int, int] = field(default_factory=dict)
    failover_s: float = 0.0
    killed_worker: str = ""
    killed_worker_partitions: list[int] = field(default_factory=list)
    worker_killed_at: float = 0.0
    mean_delays: dict[str, tuple[float, float]] = field(default_factory=dict)


def check(
    client: Settings, admin: rayqueue.AdminClient, flights: pa.Table, weather: pa.Table, observed: Observations
) -> list[Check]:
    """Runs all checks. The first check compares the record counts."""
    log = _read_topic(client, "flights")
    return [
        *check_flights(flights, observed.flights_acknowledged, log),
        _check_joins(flights, weather, observed),
        _check_failover(admin, observed),
        *check_group(log, _read_topic(client, "processed"), observed),
    ]


def check_flights(source: pa.Table, acknowledged: int, log: pa.Table) -> list[Check]:
    """Compares the `flights` topic with the source. The rows of each partition in `log` must be in offset order."""
    read = log.select(source.column_names)
    all_columns = [(name, "ascending") for name in source.column_names]

    def by_aircraft(table: pa.Table) -> pa.Table:
        # The sort is stable, so it preserves the order of each aircraft's flights.
        return table.filter(pc.is_valid(table["tailnum"])).sort_by("tailnum")

    return [
        (acknowledged == log.num_rows == source.num_rows, f"{acknowledged:,} flights in, {log.num_rows:,} read back"),
        (read.sort_by(all_columns).equals(source.sort_by(all_columns)), "Every value equals the source."),
        (by_aircraft(read).equals(by_aircraft(source)), "The flights of each aircraft are in their original order."),
    ]


def check_group(log: pa.Table, processed: pa.Table, observed: Observations) -> list[Check]:
    """Checks that the group processed every flight once, and that other members took over from the killed member."""
    distinct = processed.group_by(["flights_partition", "flights_offset"]).aggregate([]).num_rows
    taken_over = processed.filter(
        pc.field("flights_partition").isin(observed.killed_worker_partitions)
        & (pc.field("worker") != observed.killed_worker)
        & (pc.field("timestamp").cast(pa.int64()) >= int(observed.worker_killed_at * 1000))
    )
    resumed_at = taken_over.group_by("flights_partition").aggregate([("timestamp", "min")])["timestamp_min"].to_pylist()
    rebalance_s = max(resumed_at).timestamp() - observed.worker_killed_at if resumed_at else math.inf
    return [
        (
            len(resumed_at) == len(observed.killed_worker_partitions) > 0,
            f"Rebalance: other members took over from {observed.killed_worker} after {rebalance_s:.1f} s.",
        ),
        (
            distinct == processed.num_rows == log.num_rows,
            f"Exactly once: the group processed {distinct:,} flights, "
            f"with {processed.num_rows - distinct:,} duplicates.",
        ),
    ]


def _check_joins(flights: pa.Table, weather: pa.Table, observed: Observations) -> Check:
    departed = services.departures(flights)
    expected = {column: services.mean_delays(departed, weather, column) for column in services.BAD_WEATHER}
    return observed.mean_delays == expected, "Both joins match the same computation on the source files."


def _check_failover(admin: rayqueue.AdminClient, observed: Observations) -> Check:
    partitions = admin.describe_topic("flights").partitions
    elected = all(partitions[number].leader_epoch > epoch for number, epoch in observed.killed_leader_epochs.items())
    in_sync = all(len(partition.isr) == 3 for partition in partitions)
    text = f"Failover: the producer waited {observed.failover_s:.2f} s. All three replicas are in sync again."
    return elected and in_sync, text


def _read_topic(client: Settings, topic: str) -> pa.Table:
    with rayqueue.Consumer(topic, client, auto_offset_reset="earliest", stop_at="latest") as consumer:
        return pa.concat_tables(consumer.iter_batches())


def show(console: Console, checks: list[Check], observed: Observations, data_dir: Path | None) -> None:
    """Prints the results of the services and of the checks."""
    console.print("\n[bold]Mean departure delay[/]")
    for column, label in [("wind_speed", "wind above 25 mph"), ("visib", "visibility below 1 mile")]:
        good, bad = observed.mean_delays[column]
        console.print(f"  {bad:.1f} minutes with {label}, otherwise {good:.1f}")
    console.print("[bold]Checks[/]")
    for passed, text in checks[1:]:
        console.print(f"  {'[green]ok[/]' if passed else '[bold red]FAILED[/]'}  {text}")
    if data_dir is not None:
        console.print(f"To browse the topics, run: rayqueue start --brokers 3 --data-dir {data_dir}", soft_wrap=True)
    all_passed = all(passed for passed, _ in checks)
    console.print(f"\n{checks[0][1]}", style="bold green" if all_passed else "bold red")
    if not all_passed:
        console.print("At least one check failed.", style="bold red")
