"""Formats the short comparison in the README, and the table of the worst variants on the performance page."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from benchmarks.metrics import Figure, Metric
from benchmarks.report import format_number
from benchmarks.results import Results
from benchmarks.systems.base import KAFKA, RAYQUEUE, SYNCED, UNSYNCED
from benchmarks.workloads import idle
from benchmarks.workloads.growth import BY_PARTITIONS
from benchmarks.workloads.single_writes import ROW_LATENCIES


class Row(NamedTuple):
    """A row of a table. It shows the variant of its workload in which rayqueue does worst.

    Attributes:
        label: A description that needs no knowledge of the benchmarks. The variant's name replaces `{}`.
        variants: The name of each variant, by the key of its metric.
        peer: The system that the row compares with.
    """

    label: str
    variants: Mapping[str, str]
    peer: str = KAFKA


def _by_columns(key: str) -> dict[str, str]:
    return {key.format(columns): f"{columns} columns" for columns in (10, 100)}


def _by_items(suffix: str) -> dict[str, str]:
    return {f"queue_items{suffix}": "One item", f"queue_batches{suffix}": "100 items"}


_KEYED_RATES = {BY_PARTITIONS.metric("rate", size).key: f"{size} partitions" for size in BY_PARTITIONS.sizes}
_KAFKA_CLIENT_RATES = {
    "kafka_events_in": "write",
    "kafka_events_out": "read",
    "kafka_zstd_in": "write with zstd",
    "kafka_zstd_out": "read with zstd",
    "share_kafka_client": "share group",
}
_FAULTS = {
    "failover_killed": "killed",
    "failover_killed_kafka_client": "killed",
    "failover_frozen": "frozen",
}

# The README shows what people do most, and a further row with the cost of an idle cluster.
COMMON_ROWS = [
    Row("Write events in a loop", {"rows_rate": ""}),
    Row("Read single events as dicts", {"events_10_dicts": ""}),
    Row("Latency of one event", {ROW_LATENCIES[10].key: ""}),
    Row("Disk space for two million events", {"history_disk": ""}),
    Row("Write tables of 250 KB", {"batches_in_rf1": ""}),
    Row("Read events with Ray Data", {"events_10_ray_data": ""}),
    Row("{} JSON with Kafka's own client", {"kafka_events_in": "Write", "kafka_events_out": "Read"}),
    Row("Put and get one item, against `ray.util.queue`", {"queue_items": ""}, "`ray.util.queue`"),
]

SECTIONS = {
    "Single events": [
        Row("Latency, {}", {metric.key: f"{columns} columns" for columns, metric in ROW_LATENCIES.items()}),
        Row("Write in a loop, batched", {"rows_rate": ""}),
        Row("Write, if Kafka uses msgspec", {"rows_rate_to_msgspec": ""}),
        Row("Read dicts, {}", _by_columns("events_{}_dicts")),
        Row("Read, if Kafka uses msgspec, {}", _by_columns("events_{}_dicts_to_msgspec")),
        Row("Read with Ray Data", {"events_10_ray_data": ""}),
        Row("Disk, 2 million events{}", {"history_disk": "", "history_random_disk": " with UUIDs"}),
    ],
    "Tables": [
        Row("Write, {}", {"batches_in_rf1": "1 replica", "batches_in_rf3": "3 replicas"}),
        Row("Write by key, {}", _KEYED_RATES),
        Row("Read", {"batches_out_streamed": ""}),
        Row("Read with Ray Data", {"ray_data_read": ""}),
        Row("Disk", {"batches_disk": ""}),
    ],
    "Consumer": [Row("Memory, 100 partitions", {"backlog_memory_100": ""})],
    "Failover": [Row("Pause for a {} leader", _FAULTS)],
    "Kafka's client": [
        Row("Write JSON", {"kafka_events_in": ""}),
        Row("Read JSON", {"kafka_events_out": ""}),
        Row("Worst rate: {}", _KAFKA_CLIENT_RATES),
        Row("Server CPU to read with zstd", {"kafka_zstd_out_cpu": ""}),
    ],
    "Queue": [
        Row("{}, against `ray.util.queue`", _by_items(""), "`ray.util.queue`"),
        Row("{}, against Redis", _by_items("_redis"), "Redis"),
    ],
}

# Two runs differ by more than this factor, so a smaller difference has no winner.
SMALLEST_DIFFERENCE = 1.1
# A winner may lose this share of the rounds, which is one of five.
MAX_LOST_SHARE = 0.2


def format_summary(results: Results, metrics: Sequence[Metric]) -> str:
    """Returns the Markdown table of the README. The results must come from a default run with Kafka and Redis."""
    lines = ["| Workload | Unit | rayqueue | Kafka or other | Better |", "| :-- | :-- | --: | --: | :-- |"]
    lines += [_format_row(row, results, metrics) for row in _with_both_modes(COMMON_ROWS, results)]
    label = "Idle cluster with one broker, without Ray itself"
    memory, cpu = (format_number(results.figures[metric.key].median) for metric in (idle.MEMORY, idle.CPU))
    lines.append(f"| {label} | | {memory} MB, {cpu}% of a core | Not measured | |")
    return "\n".join(lines)


def format_worst_variants(results: Results, metrics: Sequence[Metric]) -> str:
    """Works like `format_summary` for the `SECTIONS`."""
    lines = ["| | Workload | Unit | rayqueue | Kafka or other | Better |", "| :-- | :-- | :-- | --: | --: | :-- |"]
    for section, rows in SECTIONS.items():
        for index, row in enumerate(_with_both_modes(rows, results)):
            heading = "" if index else f" **{section}**"
            lines.append(f"|{heading} {_format_row(row, results, metrics)}")
    return "\n".join(lines)


def _with_both_modes(rows: Sequence[Row], results: Results) -> Iterator[Row]:
    """Yields the rows, and splits each row of writes into one for each of Kafka's modes."""
    for row in rows:
        synced = {key + SYNCED.suffix: name for key, name in row.variants.items()}
        measured = {key: name for key, name in synced.items() if key in results.figures}
        if measured:
            yield Row(f"{row.label} ({UNSYNCED.label})", row.variants)
            yield Row(f"{row.label} ({SYNCED.label})", measured)
        else:
            yield row


def _format_row(row: Row, results: Results, metrics: Sequence[Metric]) -> str:
    def rank(key: str) -> tuple[float, float]:
        """Puts a clear loss before a larger one that is within the noise."""
        metric, figure = by_key[key], results.figures[key]
        return _clear_advantage(metric, figure), metric.advantage(figure.ratio)

    by_key = {metric.key: metric for metric in metrics}
    key = min(row.variants, key=rank)
    metric, figure = by_key[key], results.figures[key]
    cells = (
        row.label.format(row.variants[key]),
        metric.unit,
        format_number(figure.median),
        format_number(figure.peer_median),
        name_winner(metric, figure, row.peer),
    )
    return f"| {' | '.join(cells)} |"


def name_winner(metric: Metric, figure: Figure, peer: str) -> str:
    """Returns the better system with the ratio of the two figures, such as "Kafka, 1.6 times", or "About equal"."""
    advantage = _clear_advantage(metric, figure)
    if advantage == 1:
        return "About equal"
    factor = max(advantage, 1 / advantage)
    return f"{RAYQUEUE if advantage > 1 else peer}, {float(f'{factor:.2g}'):g} times"


def _clear_advantage(metric: Metric, figure: Figure) -> float:
    """Returns rayqueue's advantage, or 1 if the difference is within the noise."""
    contrary_rounds = sum((ratio > 1) != (figure.ratio > 1) for ratio in figure.ratios)
    is_small = max(figure.ratio, 1 / figure.ratio) < SMALLEST_DIFFERENCE
    is_inconsistent = contrary_rounds > MAX_LOST_SHARE * len(figure.ratios)
    return 1.0 if is_small or is_inconsistent else metric.advantage(figure.ratio)
