"""Takes the pipeline through the days of a calendar, and reports what it has made of the files."""

from __future__ import annotations

import contextlib
import json
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from rayqueue.common.health.cluster_status import ClusterStatus
from tests.chaos.month.audit import Audit
from tests.chaos.month.checker import Letter, Outcome, Sample, check_backup, check_growth, check_outcome, measure_growth
from tests.chaos.month.events import EVENTS, NODE_EVENTS, Day, Night, Occurrence, draw_calendar
from tests.chaos.month.landing import Expectation
from tests.chaos.month.site import Site
from tests.chaos.ray_cluster import CLUSTER_NAME
from tests.chaos.waiting import pause, wait_for
from tests.support.cli_support import Cli

DAYS = 30
MIN_DAYS = 6  # The checker compares two days at the least.
DAY_S = 30.0
DELIVERIES_PER_DAY = 15
# The timeouts of rayqueue and Ray are not shortened, so the recovery from an event can take several of these days.
MAX_DAYS_WITHOUT_PROGRESS = 5
CATCH_UP_TIMEOUT_S = 240.0
MODELS_AND_SINK = ("price", "embed", "save")


class Month:
    """One run. A stage that needs a person raises `AssertionError` at once, because the next boot would hide it."""

    def __init__(self, site: Site, log: Callable[[str], None]) -> None:
        self.samples: list[Sample] = []
        self._site = site
        self._log = log
        self._progress: dict[str, tuple[int, int]] = {}  # The records of each stage, and the day of their last change.
        self._letters: dict[tuple[str, int, int], Letter] = {}  # By stage, partition and offset. They outlast a repair.

    def spend_day(self, day: Day) -> None:
        self._log(f"Day {day.number}: {', '.join(occurrence.name for occurrence in day.events)}.")
        # Ray starts a node only from the main thread, and a day has at most one event of a node.
        *others, last = sorted(day.events, key=lambda occurrence: occurrence.name in NODE_EVENTS)
        with ThreadPoolExecutor() as pool:
            tasks = [pool.submit(self._deliver_and_measure, day.number)]
            tasks += [pool.submit(self._play, occurrence) for occurrence in others]
            self._play(last)
        for task in tasks:
            task.result()
        self._check_stages(day.number)

    def spend_night(self, day: int, night: Night) -> None:
        site = self._site
        end = "drained" if night.is_clean else "killed"
        self._log(f"Night {day}: all nodes are {end}, and {'lose' if night.loses_disks else 'keep'} their disks.")
        if night.is_clean:
            site.drain()
        site.cluster.kill_ray()
        site.collect_logs(f"night-{day}")
        if night.loses_disks:
            for node in site.cluster.nodes:
                node.erase_disk()
        site.landing.deliver()
        if night.has_outage:
            self._log("  The server responds with 500 during the boot.")
            with site.server.failing(day + 0.5):
                site.boot()
                pause(DAY_S)
            self._check_stages(day)
            # A release of the next day would otherwise replace the workers before they can show their recovery.
            self._await_progress("price")
        else:
            site.boot()

    def finish(self) -> dict[str, str]:
        """Waits until the results are right or the time is over, and returns their anomalies."""
        expected = self._site.landing.compute_expectation()
        deadline = time.monotonic() + CATCH_UP_TIMEOUT_S
        while True:
            status = self._site.status()
            outcome = wait_for(partial(self._read_outcome, status), CATCH_UP_TIMEOUT_S, "the dead letters")
            anomalies = check_outcome(expected, outcome) | _check_final_status(status)
            if not anomalies or time.monotonic() > deadline:
                self._log(f"{status}\n{_summarize(expected, outcome)}")
                return anomalies
            if _has_failed_documents(status):
                self._repair_documents()
            pause(2)

    def _repair_documents(self) -> None:
        cli = Cli("auto")
        advice = cli("stage", "describe", "embed", "--name", CLUSTER_NAME).stdout
        self._log(cli.follow(advice, "retry", "--name", CLUSTER_NAME).stdout)

    def _deliver_and_measure(self, day: int) -> None:
        for _ in range(DELIVERIES_PER_DAY):
            self._site.landing.deliver()
            self.samples.append(self._site.measure(day))
            pause(DAY_S / DELIVERIES_PER_DAY)

    def _play(self, occurrence: Occurrence) -> None:
        pause(occurrence.start * DAY_S)
        EVENTS[occurrence.name](self._site, occurrence)

    def _await_progress(self, name: str) -> None:
        def has_progressed() -> bool:
            stages = self._site.status().stages
            return any(stage.name == name and stage.records_in > self._progress[name][0] for stage in stages)

        wait_for(has_progressed, CATCH_UP_TIMEOUT_S, f"the stage {name} to continue")

    def _check_stages(self, day: int) -> None:
        status = self._site.status()
        _, sizes, backup = self.samples[-1]
        stages = ", ".join(f"{stage.name} {stage.state} with lag {stage.lag}" for stage in status.stages)
        self._log(f"  Disk 0 has {sizes['disk 0'] >> 20} MiB, and the backup {backup.total_bytes >> 20} MiB. {stages}")
        for stage in status.stages:
            assert stage.state != "failed", f"The stage {stage.name} needs a person.\n{stage.error}\n{status}"
            assert not stage.missed_records, f"The input of the stage {stage.name} has expired.\n{status}"
            if stage.name not in self._progress or self._progress[stage.name][0] != stage.records_in:
                self._progress[stage.name] = (stage.records_in, day)
        for name, (_, last_day) in self._progress.items():
            assert day - last_day < MAX_DAYS_WITHOUT_PROGRESS, f"The stage {name} is stuck.\n{status}"

    def _read_outcome(self, status: ClusterStatus) -> Outcome:
        stages = status.stages
        read = Counter({stage.name: stage.records_in for stage in stages})
        written = Counter({stage.name: stage.records_out for stage in stages})
        for name in MODELS_AND_SINK:
            for one in self._site.dead_letters(name):
                self._letters[name, one.partition, one.offset] = Letter.of(name, one.key, one.value, one.error)
        with self._site.database() as database:
            return Outcome(
                database=dict(database.execute("SELECT name, digest FROM results")),
                priced=read["price"],
                surplus_results=read["save"] - written["price"] - written["embed"],
                source_letters=sum(stage.dead_letters for stage in stages if stage.name not in MODELS_AND_SINK),
                letters=list(self._letters.values()),
            )


def _has_failed_documents(status: ClusterStatus) -> bool:
    return any(stage.name == "embed" and stage.waiting_dead_letters for stage in status.stages)


def _check_final_status(status: ClusterStatus) -> dict[str, str]:
    anomalies = {}
    if busy := [stage.name for stage in status.stages if stage.state != "running" or stage.lag != 0]:
        anomalies["unfinished stages"] = f"These stages have not caught up: {busy}."
    if _has_failed_documents(status):
        anomalies["failed documents"] = "The advice has not ended the dead letters of the stage embed."
    if status.problems:
        anomalies["unhealthy cluster"] = " ".join(status.problems)
    return anomalies


def _summarize(expected: Expectation, outcome: Outcome) -> str:
    return (
        f"The database has {len(outcome.database)} of {len(expected.database)} rows. The files have "
        f"{expected.malformed + len(expected.rejected)} bad rows. {len(outcome.good_letters(expected))} good records "
        "have become dead letters."
    )


def run_month(
    seed: int, days: int, directory: Path, log: Callable[[str], None], on_ray_start: Callable[[], None]
) -> bool:
    """Performs a run in a directory, and returns whether it has passed."""

    def log_with_time(text: str) -> None:
        log(f"{time.strftime('%H:%M:%S')} {text}")

    with contextlib.closing(Site(directory, seed, DAY_S, on_ray_start)) as site:
        month = Month(site, log_with_time)
        audit = Audit(days)
        site.boot()
        for day in draw_calendar(seed, days):
            audit.spend_morning(day.number)
            month.spend_day(day)
            (directory / "samples.json").write_text(json.dumps(month.samples))
            if day.night is not None:
                month.spend_night(day.number, day.night)
                if day.night.loses_disks and not day.night.is_clean:
                    audit.uncertain_days.add(day.number)
        audit.read()
        anomalies = month.finish() | audit.check()
    growth = measure_growth(month.samples, days)
    for name, (earlier, later) in growth.items():
        log(f"The lowest size of {name} went from {earlier / 1e6:.1f} MB to {later / 1e6:.1f} MB.")
    if days >= DAYS:  # A shorter run ends before the buffers and the caches are full.
        anomalies |= check_growth(growth) | check_backup(month.samples, days)
        if states := site.server.states_without_effect():
            anomalies["event without effect"] = f"No worker has met these states of the server: {states}."
    if site.failed_assertions:
        anomalies["failed assertion"] = " ".join(site.failed_assertions)
    for kind, description in anomalies.items():
        log(f"{kind}: {description}")
    log_with_time(f"The run of {days} days with the seed {seed} has {'FAILED' if anomalies else 'passed'}.")
    return not anomalies
