"""Draws the charts of growth and scale-out."""

from __future__ import annotations

import statistics
from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure as Canvas

from benchmarks.results import Results
from benchmarks.workloads import growth, scale_out

_RAYQUEUE, _PEER, _TEXT, _MUTED = "#1f6fb2", "#d9730d", "#1f2328", "#59636e"


def draw_growth_chart(results: Results, path: Path) -> None:
    """Draws a column of plots for each dimension of growth that was measured, with a row for each measure.

    Raises:
        ValueError: The results contain no workload of growth.
    """
    dimensions = [one for one in growth.DIMENSIONS if one.metrics()[0].key in results.figures]
    if not dimensions:
        raise ValueError("The results contain none of the workloads 'growth-*', so there is nothing to draw.")
    canvas = Canvas(figsize=(1 + 2.2 * len(dimensions), 6.2), dpi=160, facecolor="white", layout="constrained")
    grid = canvas.subplots(len(growth.MEASURES), len(dimensions), sharex="col", squeeze=False)
    labels = {"cpu": "CPU, µs for a row", "packets": "Packets for 1,000 rows", "rate": "Million rows/s"}
    for row, measure in zip(grid, growth.MEASURES, strict=True):
        row[0].set_ylabel(labels[measure])
        scale = 1e-6 if measure == "rate" else 1.0
        for axes, dimension in zip(row, dimensions, strict=True):
            figures = [results.figures[dimension.metric(measure, size).key] for size in dimension.sizes]
            _plot_rounds(axes, [figure.values for figure in figures], scale, "rayqueue", _RAYQUEUE)
            if figures[0].peer_values:
                _plot_rounds(axes, [figure.peer_values for figure in figures], scale, str(figures[0].peer), _PEER)
            axes.set_xticks(range(len(figures)), [str(size) for size in dimension.sizes])
            axes.set_ylim(0, 1.05 * axes.get_ylim()[1])
            axes.spines[["top", "right"]].set_visible(False)
    for axes, dimension in zip(grid[-1], dimensions, strict=True):
        axes.set_xlabel(dimension.name.capitalize())
    grid[0][0].legend(frameon=False)
    canvas.supxlabel(f"Measured with rayqueue {results.environment['versions']['rayqueue']}.", fontsize=9, color=_MUTED)
    path.parent.mkdir(parents=True, exist_ok=True)
    canvas.savefig(path)


def draw_scale_out_chart(results: Results, path: Path) -> None:
    """Draws each rate of the workloads 'scale-out-*' next to its limit.

    Raises:
        ValueError: The results lack a number of hosts.
    """
    sizes = scale_out.SIZES
    if missing := [str(size) for size in sizes if scale_out.WRITES.against_limit(size).key not in results.figures]:
        raise ValueError(f'The results lack some sizes. Run: make bench-multihost ARGS="{" ".join(missing)} --update"')
    all_series = (*scale_out.TRANSFERS, scale_out.PIPELINE)
    canvas = Canvas(figsize=(9, 3.7), dpi=180, facecolor="white", layout="constrained")
    plots = canvas.subplots(1, len(all_series))
    for axes, series in zip(plots, all_series, strict=True):
        limits = [size * series.limit_per_host for size in sizes]
        axes.plot(limits, "--", label="Limit of the links, or of the pipeline's model", color=_MUTED)
        if series.against_kafka(sizes[0]).key in results.figures:
            kafka_rounds = [results.figures[series.against_kafka(size).key].peer_values for size in sizes]
            _plot_rounds(axes, kafka_rounds, 1, "Kafka", _PEER)
        rounds = [results.figures[series.against_limit(size).key].values for size in sizes]
        _plot_rounds(axes, rounds, 1, "rayqueue", _RAYQUEUE)
        axes.set_title(f"{series.title}, {series.unit}", fontsize=11, weight="bold", color=_TEXT)
        axes.set_xticks(range(len(sizes)), [f"{size} hosts" for size in sizes])
        axes.set_ylim(0, 1.05 * limits[-1])
        axes.spines[["top", "right"]].set_visible(False)
    canvas.legend(*plots[0].get_legend_handles_labels(), loc="outside upper center", ncols=3, frameon=False)
    footnote = (
        f"The hosts are network namespaces on one machine, with links of {scale_out.LINK_MB_PER_S} MB/s.\n"
        f"Three replicas. Median and range of {results.environment['rounds']} rounds, "
        f"with rayqueue {results.environment['versions']['rayqueue']}.\n"
        "rayqueue syncs each write. Kafka has its default, no sync."
    )
    canvas.supxlabel(footnote, fontsize=9, color=_MUTED)
    path.parent.mkdir(parents=True, exist_ok=True)
    canvas.savefig(path)


def _plot_rounds(axes: Axes, rounds: list[list[float]], scale: float, label: str, color: str) -> None:
    """Plots the median of each size, and shades the range of its rounds."""
    positions = range(len(rounds))
    axes.plot(positions, [scale * statistics.median(values) for values in rounds], "o-", label=label, color=color)
    lowest = [scale * min(values) for values in rounds]
    highest = [scale * max(values) for values in rounds]
    axes.fill_between(positions, lowest, highest, color=color, alpha=0.15, linewidth=0)
