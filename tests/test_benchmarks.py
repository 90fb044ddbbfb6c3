"""Smoke tests of the benchmarks. They need neither Kafka nor Java."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.metrics import Figure, Metric
from benchmarks.results import Results
from benchmarks.summary import format_summary, format_worst_variants, name_winner
from benchmarks.workloads import DEFAULT_WORKLOADS

ROOT = Path(__file__).parents[1]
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
        (RATE, [20, 40, 90], [10, 10, 80], "rayqueue, 4 times"),  # The median of the rounds' ratios would be 2.
        (SIZE, [12, 12, 12], [10], "Kafka, 1.2 times"),
        (RATE, [105, 105, 105], [100, 100, 100], "About equal"),
        (RATE, [13, 13, 13, 9, 9], [10] * 5, "About equal"),
        (RATE, [8, 8, 8, 8, 11], [10] * 5, "Kafka, 1.2 times"),
    ],
)
def test_verdict_follows_from_the_two_figures_of_its_row(metric, ours, theirs, verdict) -> None:
    assert name_winner(metric, Figure(ours, "Kafka", theirs), "Kafka") == verdict


def test_readme_shows_one_whole_run_of_the_default_workloads() -> None:
    published = Results.load(ROOT / "benchmarks" / "results" / "published.json")
    metrics = [metric for workload in DEFAULT_WORKLOADS for metric in workload.metrics]

    assert set(published.figures) == {metric.key for metric in metrics}
    assert format_summary(published, metrics) in (ROOT / "README.md").read_text()
    assert format_worst_variants(published, metrics) in (ROOT / "docs" / "performance.md").read_text()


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

    # The chart needs a peer, so one figure gets made-up values for Kafka.
    saved["environment"] |= {"kafka": "4.3.0", "java": 17}
    saved["figures"]["produce_records"] |= {"peer": "Kafka", "peer_values": [1.0]}
    results.write_text(json.dumps(saved))
    report = benchmarks("report", results, "--baseline", results, "--chart", tmp_path / "chart.png")

    header_rows = 2
    assert sum(line.startswith("|") for line in report.splitlines()) == header_rows + len(saved["figures"])
    assert (tmp_path / "chart.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_every_workload_runs(tmp_path: Path) -> None:
    results, data_dir = tmp_path / "results.json", tmp_path / "data"
    data_dir.mkdir()

    benchmarks("run", "*", "--quick", "--no-kafka", "--data-dir", data_dir, "--output", results)

    workloads = {line.split()[0] for line in benchmarks("list").splitlines() if not line.startswith(" ")}
    assert set(json.loads(results.read_text())["seconds"]) == workloads
