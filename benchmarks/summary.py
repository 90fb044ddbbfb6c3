"""Formats the short comparison with Kafka that the README shows."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

from benchmarks.metrics import Figure, Metric
from benchmarks.report import format_number
from benchmarks.results import Results

# The sections of the table. Each has the keys of its metrics, with labels that need no knowledge of the benchmarks.
SECTIONS = {
    "Single events": {
        "row_latency_10": "End-to-end latency",
        "rows_rate": "Write in a loop, batched",
        "events_10_dicts": "Read as dicts",
        "events_10_dicts_to_msgspec": "The same if Kafka uses msgspec",
        "events_10_ray_data": "Read with Ray Data",
        "history_disk": "Size on disk, 2 million",
    },
    "Tables": {
        "batches_in_rf1": "Write",
        "growth_partitions_12_rate": "Write by key",
        "batches_out_streamed": "Read",
        "ray_data_read": "Ray Data, from large batches",
        "batches_disk": "Size on disk",
    },
    "Kafka's client": {
        "kafka_events_in": "Write JSON",
        "kafka_events_out": "Read JSON",
        "kafka_zstd_out_cpu": "Server CPU to read with zstd",
        "failover_killed_kafka_client": "Pause after a leader is killed",
    },
}
# The keys of the metrics that use a Kafka client with both systems have these prefixes.
KAFKA_CLIENT_PREFIXES = ("kafka_", "share_kafka_client")
# The rounds of a run differ by more than this factor, so a smaller difference has no winner.
SMALLEST_DIFFERENCE = 1.1


def format_summary(results: Results, metrics: Sequence[Metric]) -> str:
    """Returns a Markdown table with the `SECTIONS`, and with the worst rate of a Kafka client as its last row.

    The results must come from a default run with Kafka.
    """
    by_key = {metric.key: metric for metric in metrics if metric.key in results.figures}
    worst = _worst_kafka_client_rate(results, list(by_key.values()))
    rows = []
    for section, labels in SECTIONS.items():
        for index, (key, label) in enumerate(labels.items()):
            rows.append(("" if index else f"**{section}**", label, key))
    rows.append(("", f"Worst rate ({worst.title})", worst.key))

    lines = ["| | Workload | Unit | rayqueue | Kafka | Better |", "| :-- | :-- | :-- | --: | --: | :-- |"]
    for section, label, key in rows:
        metric = by_key[key]
        figure = results.figures[key]
        ours = format_number(figure.median)
        theirs = format_number(statistics.median(figure.peer_values))
        lines.append(f"| {section} | {label} | {metric.unit} | {ours} | {theirs} | {_name_winner(metric, figure)} |")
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
        return f"{verdict}, not always"
    return verdict
