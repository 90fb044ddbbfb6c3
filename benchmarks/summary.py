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
    "rows_rate": "Produce typed rows, as JSON for Kafka",
    "consume_records": "Consume single records in Python",
    "batches_in_rf1": "Write Arrow batches",
    "ray_data_read": "Read a topic with Ray Data",
    "latency_rf1_1k_p50": "Median latency from producer to consumer",
    "failover_killed": "Pause of writes after a leader is killed",
    "kafka_events_in": "Produce JSON with a Kafka client",
    "kafka_events_out": "Consume JSON with a Kafka client",
}
# The keys of the metrics that use a Kafka client with both systems have these prefixes.
KAFKA_CLIENT_PREFIXES = ("kafka_", "share_kafka_client")
# The rounds of a run differ by more than this factor, so a smaller difference has no winner.
SMALLEST_DIFFERENCE = 1.1


def format_summary(results: Results, metrics: Sequence[Metric]) -> str:
    """Returns a Markdown table with the `ROWS` and the worst rate of a Kafka client.

    The results must come from a full run with Kafka.
    """
    by_key = {metric.key: metric for metric in metrics}
    worst = _worst_kafka_client_rate(results, metrics)
    rows = {**ROWS, worst.key: f"The worst rate of a Kafka client ({worst.title})"}
    lines = ["| Workload | rayqueue | Kafka | Faster |", "| :-- | --: | --: | :-- |"]
    for key, label in rows.items():
        metric = by_key[key]
        figure = results.figures[key]
        ours = f"{format_number(figure.median)} {metric.unit}"
        theirs = f"{format_number(statistics.median(figure.peer_values))} {metric.unit}"
        lines.append(f"| {label} | {ours} | {theirs} | {_name_winner(metric, figure)} |")
    return "\n".join(lines)


def _worst_kafka_client_rate(results: Results, metrics: Sequence[Metric]) -> Metric:
    rates = [metric for metric in metrics if metric.higher_is_better and metric.key.startswith(KAFKA_CLIENT_PREFIXES)]
    return min(rates, key=lambda metric: statistics.median(results.figures[metric.key].ratios))


def _name_winner(metric: Metric, figure: Figure) -> str:
    ratio = statistics.median(figure.ratios)
    factor = max(ratio, 1 / ratio)
    if factor < SMALLEST_DIFFERENCE:
        return "About equal"
    winner = "rayqueue" if (ratio > 1) == metric.higher_is_better else "Kafka"
    verdict = f"{winner}, {float(f'{factor:.2g}'):g} times"
    if min(figure.ratios) < 1 < max(figure.ratios):
        return f"{verdict}, but not in every round"
    return verdict
