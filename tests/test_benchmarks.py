"""Smoke tests of the benchmarks. They need neither Kafka nor Java."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from benchmarks import sync_delay
from benchmarks.metrics import Figure, Metric
from benchmarks.report import format_report
from benchmarks.results import Results
from benchmarks.session import Options, Session
from benchmarks.summary import format_summary, format_worst_variants, name_winner
from benchmarks.systems.base import KAFKA, OPTED_OUT, RAYQUEUE, SYNCED, UNSYNCED, System
from benchmarks.workloads import DEFAULT_WORKLOADS
from benchmarks.workloads.base import in_both_modes
from benchmarks.workloads.profiles import Changelog

ROOT = Path(__file__).parents[1]
PUBLISHED = ROOT / "benchmarks" / "results" / "published.json"
DEFAULT_METRICS = [metric for workload in DEFAULT_WORKLOADS for metric in workload.metrics]
RATE = Metric("rate", "A rate", "records/s", higher_is_better=True)
SIZE = Metric("size", "A size", "bytes")


def benchmarks(*arguments: object) -> str:
    command = [sys.executable, "-m", "benchmarks", *map(str, arguments)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.mark.parametrize(
    ("metric", "ours", "theirs", "verdict"),
    [
        (RATE, [20, 40, 90], [10, 10, 80], "rayqueue by 4"),  # The median of the rounds' ratios would be 2.
        (SIZE, [12, 12, 12], [10], "Kafka by 1.2"),
        (RATE, [105, 105, 105], [100, 100, 100], "about equal"),
        (RATE, [13, 13, 13, 9, 9], [10] * 5, "about equal"),
        (RATE, [8, 8, 8, 8, 11], [10] * 5, "Kafka by 1.2"),
    ],
)
def test_verdict_follows_from_the_two_figures_of_its_row(metric, ours, theirs, verdict) -> None:
    assert name_winner(metric, Figure(ours, "Kafka", theirs), "Kafka") == verdict


def test_readme_shows_one_whole_run_of_the_default_workloads() -> None:
    published, metrics = Results.load(PUBLISHED), DEFAULT_METRICS

    assert set(published.figures) == {metric.key for metric in metrics}
    assert format_summary(published, metrics) in (ROOT / "README.md").read_text()
    assert format_worst_variants(published, metrics) in (ROOT / "docs" / "performance.md").read_text()


class FakeSystem(System):
    """A system whose rate is set by its tuning and by the `flush.messages` of its latest topic."""

    create_topic = delete_topic = is_in_sync = message_count = disk_bytes = mock.Mock()
    leader_process = leader_broker_processes = processes = read_dataset = mock.Mock()

    def __init__(self, name: str) -> None:
        super().__init__(name, 1, mock.Mock(), mock.Mock())
        self.create_topic = mock.Mock()

    def measure(self, settings) -> dict[Metric, float]:
        with self.topic():
            flush_messages = self.create_topic.call_args.args[2].get("flush.messages")
        return {RATE: settings["speed"] * {None: 10, 1: 1, 2**63 - 1: 100}[flush_messages]}


def test_each_mode_of_a_peer_gets_a_labelled_row_with_its_best_tuning(tmp_path: Path) -> None:
    ours, kafka = FakeSystem(RAYQUEUE), FakeSystem(KAFKA)
    systems = [ours, kafka.in_mode(UNSYNCED), kafka.in_mode(SYNCED), ours.in_mode(OPTED_OUT)]
    tunings = {RAYQUEUE: [{"speed": 1}], KAFKA: [{"speed": 2}, {"speed": 4}]}
    session = Session(Options(None, 1, True, False, tmp_path, tmp_path))

    figures = session.compare(systems, tunings, FakeSystem.measure)

    results = Results(Results.load(PUBLISHED).environment, {metric.key: one for metric, one in figures.items()})
    report = format_report(results, [*in_both_modes(RATE), RATE.variant(OPTED_OUT.suffix)])
    assert [line.split(" | ")[1:4] for line in report.splitlines()[2:5]] == [
        ["10.0 records/s", "40.0 (Kafka's default, no sync)", "0.250"],
        ["10.0 records/s", "4.00 (Kafka with `flush.messages=1`)", "2.50"],
        ["10.0 records/s", "100 (rayqueue without the sync, not its default)", "0.100"],
    ]


def test_summary_shows_a_write_against_both_modes_of_kafka() -> None:
    results = Results.load(PUBLISHED)
    results.figures["rows_rate"] = Figure([10], UNSYNCED.label, [20])
    results.figures["rows_rate_synced"] = Figure([10], SYNCED.label, [2])

    assert format_summary(results, DEFAULT_METRICS).splitlines()[2] == (
        "| Write events in a loop | 10.0 rows/s | 20.0 (Kafka by 2) | 2.00 (rayqueue by 5) |"
    )


def test_changelog_rejects_a_table_with_an_outdated_row() -> None:
    changelog = Changelog(keys=100)
    rows = [row for table in changelog.tables(0, 150) for row in table.to_pylist()]
    latest = {row["user"]: row for row in rows}

    changelog.check(150, len(latest), list(latest.values()))
    with pytest.raises(AssertionError):
        changelog.check(150, 100, rows[:100])


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux" or not sync_delay.has_compiler(), reason="It needs Linux and cc.")
def test_syncs_of_child_processes_are_delayed_only_on_request(tmp_path: Path) -> None:
    def sync_twice() -> None:
        program = "import os; file = open('file', 'w'); os.fsync(file); os.fdatasync(file)"
        subprocess.run([sys.executable, "-S", "-c", program], cwd=tmp_path, check=True)

    earlier_preload = os.environ.get("LD_PRELOAD")
    with sync_delay.preloaded() as delay:
        sync_twice()
        with delay.of(0.001):
            sync_twice()
        sync_twice()

        assert delay.delayed_calls == 2
    assert os.environ.get("LD_PRELOAD") == earlier_preload


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_quick_run_is_saved_and_reported(tmp_path: Path) -> None:
    results, data_dir = tmp_path / "results.json", tmp_path / "data"
    data_dir.mkdir()
    workloads = ["produce", "latency-rf1-1k", "kafka-typed"]  # `test_every_workload_runs` covers the others.

    benchmarks("run", *workloads, "--quick", "--no-kafka", "--data-dir", data_dir, "--output", results)

    saved = json.loads(results.read_text())
    assert set(saved["seconds"]) == set(workloads)
    assert all(figure["values"][0] > 0 for figure in saved["figures"].values())
    assert list(data_dir.iterdir()) == []

    report = benchmarks("report", results, "--baseline", results)

    header_rows = 2
    assert sum(line.startswith("|") for line in report.splitlines()) == header_rows + len(saved["figures"])


@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_every_workload_runs(tmp_path: Path) -> None:
    results, data_dir = tmp_path / "results.json", tmp_path / "data"
    data_dir.mkdir()

    benchmarks("run", "*", "--quick", "--no-kafka", "--data-dir", data_dir, "--output", results)

    workloads = {line.split()[0] for line in benchmarks("list").splitlines() if not line.startswith(" ")}
    assert set(json.loads(results.read_text())["seconds"]) == workloads
