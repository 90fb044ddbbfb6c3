"""Reads the demo's topics again, compares them with the source data, and prints the result."""

from __future__ import annotations

import json
import math
from dataclasses import dataclass, field
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
from rich.console import Console

import rayqueue
from rayqueue.cli.demo.services import Json, Settings

Check = tuple[bool, str]  # Whether the check passed, and its description.

BAD_WEATHER = {"wind above 25 mph": pc.field("wind_speed") > 25, "visibility below 1 mile": pc.field("visib") < 1}


@dataclass
class Observations:
    """What the demo recorded while the pipeline was running.

    Attributes:
        flights_acknowledged: The number of flights that the cluster acknowledged.
        killed_leader_epochs: The leader epoch, before the kill, of each `flights` partition whose leader was killed.
        failover_s: The time that the producer waited for the first batch after the kill, in seconds.
        killed_member: The name of the group member that was killed.
        killed_member_partitions: The `flights` partitions that were assigned to that member.
        member_killed_at: The time of that kill, in seconds since the epoch.
        stage_restarts: The number of workers that the stage has replaced.
        killed_reporter_pid: The process id of the queue's worker that was killed.
        interrupted_date: The date of the task that this worker held.
    """

    flights_acknowledged: int = 0
    killed_leader_epochs: dict[int, int] = field(default_factory=dict)
    failover_s: float = 0.0
    killed_member: str = ""
    killed_member_partitions: list[int] = field(default_factory=list)
    member_killed_at: float = 0.0
    stage_restarts: int = 0
    killed_reporter_pid: int = 0
    interrupted_date: str = ""


@dataclass
class Outcome:
    """The result of the demo.

    Attributes:
        findings: What the services have computed about the flights.
        checks: The checks of each part of the pipeline.
        total: The check that compares the numbers of records.
    """

    findings: list[str]
    checks: dict[str, list[Check]]
    total: Check

    @property
    def passed(self) -> bool:
        """Whether all checks passed."""
        results = [self.total[0]]
        for checks in self.checks.values():
            results += [passed for passed, _ in checks]
        return all(results)


def check(
    client: Settings, admin: rayqueue.AdminClient, flights: pa.Table, weather: pa.Table, observed: Observations
) -> Outcome:
    """Reads all topics, and runs all checks."""
    log = _read_topic(client, "flights")
    enriched = _read_topic(client, "enriched")
    reports = [json.loads(value) for value in _read_topic(client, "reports")["value"].to_pylist()]
    total, *flight_checks = check_flights(flights, observed.flights_acknowledged, log)
    checks = {
        "Log": [*flight_checks, _check_failover(admin, observed)],
        "Consumer group": check_group(log, _read_topic(client, "processed"), observed),
        "Stage": check_stage(log, weather, enriched, observed),
        "Queue": check_queue(flights, reports, observed),
    }
    return Outcome(_findings(enriched, reports), checks, total)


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


def _check_failover(admin: rayqueue.AdminClient, observed: Observations) -> Check:
    partitions = admin.describe_topic("flights").partitions
    elected = all(partitions[number].leader_epoch > epoch for number, epoch in observed.killed_leader_epochs.items())
    in_sync = all(len(partition.isr) == 3 for partition in partitions)
    text = f"The producer waited {observed.failover_s:.2f} s for a new leader. All replicas are in sync again."
    return elected and in_sync, text


def check_group(log: pa.Table, processed: pa.Table, observed: Observations) -> list[Check]:
    """Checks that another member took over from the killed member, and that the group processed every flight once."""
    taken_over = processed.filter(
        pc.field("flights_partition").isin(observed.killed_member_partitions)
        & (pc.field("worker") != observed.killed_member)
        & (pc.field("timestamp").cast(pa.int64()) >= int(observed.member_killed_at * 1000))
    )
    resumed_at = taken_over.group_by("flights_partition").aggregate([("timestamp", "min")])["timestamp_min"].to_pylist()
    rebalance_s = max(resumed_at).timestamp() - observed.member_killed_at if resumed_at else math.inf
    return [
        (
            len(resumed_at) == len(observed.killed_member_partitions) > 0,
            f"The other member took over the partitions after {rebalance_s:.1f} s.",
        ),
        _check_exactly_once(log, processed),
    ]


def check_stage(log: pa.Table, weather: pa.Table, enriched: pa.Table, observed: Observations) -> list[Check]:
    """Checks that the stage replaced its worker, and compares its results with a join of flights and weather."""
    values = ["dep_delay", "wind_speed", "visib"]
    joined = log.select(["partition", "offset", "origin", "time_hour", "dep_delay"]).join(
        weather, ["origin", "time_hour"], join_type="left outer"
    )
    expected = joined.sort_by([("partition", "ascending"), ("offset", "ascending")])
    actual = enriched.sort_by([("flights_partition", "ascending"), ("flights_offset", "ascending")])
    return [
        (observed.stage_restarts > 0, "A new worker replaced the killed one."),
        _check_exactly_once(log, enriched),
        (actual.select(values).equals(expected.select(values)), "Every result equals a join of the source files."),
    ]


def _check_exactly_once(log: pa.Table, results: pa.Table) -> Check:
    distinct = results.group_by(["flights_partition", "flights_offset"]).aggregate([]).num_rows
    text = f"Exactly once: {distinct:,} flights have a result, with {results.num_rows - distinct:,} duplicates."
    return distinct == results.num_rows == log.num_rows, text


def check_queue(flights: pa.Table, reports: list[Json], observed: Observations) -> list[Check]:
    """Checks that the interrupted task was delivered again, and that each day has the right report.

    A queue delivers a task at least once, so a day may have more than one report.
    """
    expected = {}
    for day in flights.group_by(["year", "month", "day"]).aggregate([("dep_delay", "mean")]).to_pylist():
        expected[f"{day['year']}-{day['month']:02}-{day['day']:02}"] = day["dep_delay_mean"]
    finished = {report["date"] for report in reports}
    are_right = all(math.isclose(report["mean_delay"], expected.get(report["date"], math.nan)) for report in reports)
    deliveries = [report["delivery"] for report in reports if report["date"] == observed.interrupted_date]
    return [
        (min(deliveries, default=0) > 1, "The interrupted task was delivered again, to a new worker."),
        (
            finished == expected.keys() and are_right,
            f"{len(finished)} of {len(expected)} tasks were finished, and their reports match the source.",
        ),
    ]


def _findings(enriched: pa.Table, reports: list[Json]) -> list[str]:
    findings = []
    for label, is_bad in BAD_WEATHER.items():
        bad, good = (pc.mean(enriched.filter(rows)["dep_delay"]).as_py() or 0.0 for rows in (is_bad, ~is_bad))
        findings.append(f"{bad:.1f} minutes with {label}, otherwise {good:.1f}")
    if reports:
        worst = max(reports, key=lambda report: report["mean_delay"])
        findings.append(f"{worst['mean_delay']:.1f} minutes on the worst day, {worst['date']}")
    return findings


def _read_topic(client: Settings, topic: str) -> pa.Table:
    with rayqueue.Consumer(topic, auto_offset_reset="earliest", stop_at="latest", **client) as consumer:
        return pa.concat_tables(consumer.iter_batches())


def show(console: Console, outcome: Outcome, data_dir: Path | None) -> None:
    """Prints the results of the services and of the checks."""
    console.print("\n[bold]Mean departure delay[/]")
    for finding in outcome.findings:
        console.print(f"  {finding}")
    for part, checks in outcome.checks.items():
        console.print(f"[bold]{part}[/]")
        for passed, text in checks:
            console.print(f"  {'[green]ok[/]' if passed else '[bold red]FAILED[/]'}  {text}")
    if data_dir is not None:
        console.print(f"To browse the topics, run: rayqueue start --brokers 3 --data-dir {data_dir}", soft_wrap=True)
    console.print(f"\n{outcome.total[1]}", style="bold green" if outcome.passed else "bold red")
    if not outcome.passed:
        console.print("At least one check failed.", style="bold red")
