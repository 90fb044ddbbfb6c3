"""Formats the short comparison with Kafka that the README shows."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

from benchmarks.metrics import Figure, Metric
from benchmarks.report import format_number
from benchmarks.results import Results

# The key of each metric in the table, with a label that needs no knowledge of the benchmarks.
ROWS = {
    "produce_records": "Produce single records from Python",
    "consume_records": "Consume single records in Python",
    "batches_in_rf1": "Write Arrow batches",
    "ray_data_read": "Read a topic with Ray Data",
    "latency_rf1_1k_p50": "Median latency from producer to consumer",
    "failover_killed": "Pause of writes after a leader is killed",
    "kafka_events_in": "Produce JSON with a Kafka client",
    "kafka_events_out": "Consume JSON with a Kafka client",
    "share_kafka_client": "Consume in a share group with a Kafka client",
}
# The rounds of a run differ by more than this factor, so a smaller difference has no winner.
SMALLEST_DIFFERENCE = 1.1


def format_summary(results: Results, metrics: Sequence[Metric]) -> str:
    """Returns a Markdown table with the `ROWS`. The results must contain all of them, with Kafka's figures."""
    by_key = {metric.key: metric for metric in metrics}
    lines = ["| Workload | rayqueue | Kafka | Faster |", "| :-- | --: | --: | :-- |"]
    for key, label in ROWS.items():
        metric, figure = by_key[key], results.figures[key]
        ours = f"{format_number(figure.median)} {metric.unit}"
        theirs = f"{format_number(statistics.median(figure.peer_values))} {metric.unit}"
        lines.append(f"| {label} | {ours} | {theirs} | {_name_winner(metric, figure)} |")
    return "\n".join(lines)


def _name_winner(metric: Metric, figure: Figure) -> str:
    ratio = statistics.median(figure.ratios)
    factor = max(ratio, 1 / ratio)
    if factor < SMALLEST_DIFFERENCE:
        return "About equal"
    if min(figure.ratios) < 1 < max(figure.ratios):
        return "Differs between rounds"
    winner = "rayqueue" if (ratio > 1) == metric.higher_is_better else "Kafka"
    return f"{winner}, {float(f'{factor:.2g}'):g} times"
