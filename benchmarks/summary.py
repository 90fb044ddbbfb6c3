"""Formats the short comparison in the README, and the table of the worst variants on the performance page."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from benchmarks.metrics import Figure, Metric
from benchmarks.report import describe_run, format_number
from benchmarks.results import Results
from benchmarks.systems.base import KAFKA, RAYQUEUE, SYNCED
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


def _row(label: str, key: str, peer: str = KAFKA) -> Row:
    return Row(label, {key: ""}, peer)


def _by_columns(key: str) -> dict[str, str]:
    return {key.format(columns): f"{columns} columns" for columns in (10, 100)}


def _by_items(suffix: str) -> dict[str, str]:
    return {f"queue_items{suffix}": "One item", f"queue_batches{suffix}": "100 items"}


_FLUSH_RATES = {f"disk_rf1_flush_{partitions}": f"{partitions} partitions" for partitions in (12, 100)}
_FAULTS = {
    "failover_killed": "killed",
    "failover_killed_kafka_client": "killed",
    "failover_frozen": "frozen",
}

# The README shows what people do most.
COMMON_ROWS = [
    _row("Write events in a loop", "rows_rate"),
    _row("Write 100 keyed records and wait, 12 partitions", "disk_rf1_flush_12"),
    _row("Write one record and wait", "disk_rf1_record"),
    _row("Write tables of 250 KB", "batches_in_rf1"),
    _row("Read single events as dicts", "events_10_dicts"),
    _row("Read single events with Ray Data", "events_10_ray_data"),
    _row("Load a table with a million keys", "view_million_view_open_to_json"),
    _row("Disk space for two million events", "history_disk"),
]

SECTIONS = {
    "Records": [
        Row("Write one and wait, {}", {"disk_rf1_record": "1 replica", "disk_rf3_record": "3 replicas"}),
        Row("Write 100 by key and wait, {}", _FLUSH_RATES),
        _row("The same, 100 partitions, each sync 2 ms slower", "disk_delayed_flush_100"),
    ],
    "Events": [
        Row("Latency, {}", {metric.key: f"{columns} columns" for columns, metric in ROW_LATENCIES.items()}),
        _row("Write in a loop", "rows_rate"),
        _row("Write, if Kafka uses msgspec", "rows_rate_to_msgspec"),
        Row("Read dicts, {}", _by_columns("events_{}_dicts")),
        Row("Read, if Kafka uses msgspec, {}", _by_columns("events_{}_dicts_to_msgspec")),
        _row("Read with Ray Data", "events_10_ray_data"),
        Row("Disk, 2 million events{}", {"history_disk": "", "history_random_disk": " with UUIDs"}),
        _row("Consumer's memory, 100 partitions", "backlog_memory_100"),
    ],
    "Batches": [
        _row("Write 100 rows", "tables_100_rate"),
        Row("Write 250 KB, {}", {"batches_in_rf1": "1 replica", "batches_in_rf3": "3 replicas"}),
        *(_row(f"Write by key, {size} partitions", BY_PARTITIONS.metric("rate", size).key) for size in (12, 768)),
        _row("Read", "batches_out_streamed"),
        _row("Read with Ray Data", "ray_data_read"),
        _row("Disk", "batches_disk"),
    ],
    "A million keys": [
        _row("Load a `TableView`, against a dict", "view_million_view_open_to_json"),
        _row("Its memory", "view_million_view_held_to_json"),
        _row("Look up one key, against Redis", "view_million_view_get_to_redis", "Redis"),
        Row(
            "Look up {} keys, against Redis",
            {f"view_million_view_take_{keys}_to_redis": f"{keys:,}" for keys in (8, 1000)},
            "Redis",
        ),
    ],
    "Failover": [Row("Pause for a {} leader, 3 replicas", _FAULTS)],
    "Kafka's client": [
        Row("Write JSON{}", {"kafka_events_in": "", "kafka_zstd_in": " with zstd"}),
        Row("Read JSON{}", {"kafka_events_out": "", "kafka_zstd_out": " with zstd"}),
        Row("Server CPU to read{}", {"kafka_events_out_cpu": "", "kafka_zstd_out_cpu": " with zstd"}),
        _row("Read in a share group", "share_kafka_client"),
    ],
    "Queue": [
        _row("Read with a `ShareConsumer`", "share_native"),
        _row("Put and get one item, against a share group", "disk_queue"),
        Row("{}, against `ray.util.queue` in memory", _by_items(""), "`ray.util.queue`"),
        Row("{}, against Redis without a sync", _by_items("_redis"), "Redis"),
    ],
}

# Two runs differ by more than this factor, so a smaller difference has no winner.
SMALLEST_DIFFERENCE = 1.1
# A winner may lose this share of the rounds, which is one of five.
MAX_LOST_SHARE = 0.2


def format_summary(results: Results, metrics: Sequence[Metric]) -> str:
    """Returns the Markdown table of the README. The results must come from a default run with Kafka and Redis."""
    lines = ["| Workload | rayqueue | Kafka's default | Kafka with a sync |", "| :-- | --: | :-- | :-- |"]
    return "\n".join(lines + [_format_row(row, results, metrics) for row in COMMON_ROWS])


def format_worst_variants(results: Results, metrics: Sequence[Metric]) -> str:
    """Works like `format_summary` for the `SECTIONS`, and adds the cost of an idle cluster and the run's machine."""
    lines = [
        "| | Workload | rayqueue | Kafka's default, or other | Kafka with a sync |",
        "| :-- | :-- | --: | :-- | :-- |",
    ]
    for section, rows in SECTIONS.items():
        for index, row in enumerate(rows):
            heading = "" if index else f" **{section}**"
            lines.append(f"|{heading} {_format_row(row, results, metrics)}")
    memory, cpu = (format_number(results.figures[metric.key].median) for metric in (idle.MEMORY, idle.CPU))
    lines.append(f"| **Idle** | One broker, without Ray itself | {memory} MB, {cpu}% of a core | | |")
    return "\n".join([*lines, "", describe_run(results)])


def _format_row(row: Row, results: Results, metrics: Sequence[Metric]) -> str:
    """Returns a row with one cell for each of the peer's modes. Only a write has a figure for a Kafka that syncs."""

    def rank(key: str) -> tuple[float, float]:
        """Judges by the peer with our guarantee, and puts a clear loss before a larger one that is within the noise."""
        metric, figure = by_key[key], results.figures.get(key + SYNCED.suffix, results.figures[key])
        return _clear_advantage(metric, figure), metric.advantage(figure.ratio)

    by_key = {metric.key: metric for metric in metrics}
    key = min(row.variants, key=rank)
    metric, figure = by_key[key], results.figures[key]
    cells = (
        row.label.format(row.variants[key]),
        f"{format_number(figure.median)} {metric.unit}",
        _peer_cell(metric, figure, row.peer),
        _peer_cell(metric, results.figures.get(key + SYNCED.suffix), row.peer),
    )
    return f"| {' | '.join(cells)} |"


def _peer_cell(metric: Metric, figure: Figure | None, peer: str) -> str:
    return "" if figure is None else f"{format_number(figure.peer_median)} ({name_winner(metric, figure, peer)})"


def name_winner(metric: Metric, figure: Figure, peer: str) -> str:
    """Returns the better system with the ratio of the two figures, such as "Kafka by 1.6", or "about equal"."""
    advantage = _clear_advantage(metric, figure)
    if advantage == 1:
        return "about equal"
    factor = max(advantage, 1 / advantage)
    return f"{RAYQUEUE if advantage > 1 else peer} by {float(f'{factor:.2g}'):g}"


def _clear_advantage(metric: Metric, figure: Figure) -> float:
    """Returns rayqueue's advantage, or 1 if the difference is within the noise."""
    contrary_rounds = sum((ratio > 1) != (figure.ratio > 1) for ratio in figure.ratios)
    is_small = max(figure.ratio, 1 / figure.ratio) < SMALLEST_DIFFERENCE
    is_inconsistent = contrary_rounds > MAX_LOST_SHARE * len(figure.ratios)
    return 1.0 if is_small or is_inconsistent else metric.advantage(figure.ratio)
