"""Formats results as a Markdown table."""

from __future__ import annotations

from collections.abc import Sequence

from benchmarks.metrics import Figure, Metric
from benchmarks.results import Results
from benchmarks.systems.base import KAFKA


def format_report(results: Results, metrics: Sequence[Metric], baseline: Results | None = None) -> str:
    """Returns a table with a row for each measured metric, and a description of the run.

    Args:
        results: The run to report.
        metrics: The metrics to include in this order, if the run measured them.
        baseline: An earlier run, which adds a column.
    """
    numbers = dict.fromkeys(("rayqueue", "Peer", "Ratio", "Spread", "Target"), "--:")
    columns = {"Workload": ":--", **numbers, "Met": ":-:"}
    if baseline is not None:
        columns["Baseline"] = "--:"
    rows = [list(columns), list(columns.values())]
    for metric in metrics:
        figure = results.figures.get(metric.key)
        if figure is None:
            continue
        row = _row(metric, figure)
        if baseline is not None:
            row.append(_baseline_cell(metric, figure, baseline.figures.get(metric.key)))
        rows.append(row)

    notes = [describe_run(results)]
    notes += [f"**Workload `{name}` failed with {error}.**" for name, error in results.failures.items()]
    table = "\n".join(f"| {' | '.join(row)} |" for row in rows)
    return f"{table}\n\n{' '.join(notes)}"


def describe_run(results: Results) -> str:
    environment = results.environment
    versions = dict(environment["versions"])
    if "kafka" in environment:
        versions |= {"Kafka": environment["kafka"], "Java": environment["java"]}
    if "redis" in environment:
        versions["Redis"] = environment["redis"]
    if "python_build" in environment:
        versions["Python"] += f" ({environment['python_build']})"
    machines = environment.get("machines", 1)
    sentences = [
        f"Measured on {'one machine' if machines == 1 else f'{machines} machines, driven from one'}",
        f"with {environment['cores']} cores ({environment['cpu']}), {environment['memory_gib']} GiB of memory",
        f"and {environment['os']}, in {environment['rounds']} round{'s' * (environment['rounds'] != 1)}.",
        f"Versions: {', '.join(f'{name} {version}' for name, version in versions.items())}.",
    ]
    if environment.get("hosts", machines) > machines:
        sentences.insert(-1, f"The Ray cluster had {environment['hosts']} hosts in separate network namespaces.")
    if "kafka" not in environment:
        sentences.append("Kafka was not part of this run.")
    if environment["quick"]:
        sentences.append("**This was a quick run. Its figures are not meaningful.**")
    return " ".join(sentences)


def format_number(value: float) -> str:
    """Formats a number with three significant digits and without an exponent."""
    rounded = float(f"{value:.3g}")
    if abs(rounded) >= 100:
        return f"{rounded:,.0f}"
    return f"{rounded:#.3g}" if abs(rounded) >= 0.1 else f"{rounded:.3f}"


def _row(metric: Metric, figure: Figure) -> list[str]:
    peer = ratio = ""
    if figure.ratios:
        peer = format_number(figure.peer_median)
        if figure.peer != KAFKA:
            peer += f" ({figure.peer})"
        ratio = format_number(figure.ratio)
    spread = figure.ratios or figure.values
    return [
        metric.title,
        f"{format_number(figure.median)} {metric.unit}",
        peer,
        ratio,
        f"{format_number(min(spread))} to {format_number(max(spread))}",
        _target_cell(metric),
        {True: "yes", False: "**no**", None: ""}[metric.is_met(figure)],
    ]


def _target_cell(metric: Metric) -> str:
    bound = "≥" if metric.higher_is_better else "≤"
    return "" if metric.target_ratio is None else f"ratio {bound} {metric.target_ratio:g}"


def _baseline_cell(metric: Metric, figure: Figure, earlier: Figure | None) -> str:
    """Compares ratios where both runs have them, because absolute figures do not carry over between machines."""
    if earlier is None:
        return ""
    if figure.ratios and earlier.ratios:
        now, then = figure.ratio, earlier.ratio
        text = f"ratio {format_number(then)}"
    else:
        now, then = figure.median, earlier.median
        text = f"{format_number(then)} {metric.unit}"
    return f"{text} (now {now / then - 1:+.0%})" if then > 0 else text
