"""The command line of the benchmarks."""

from __future__ import annotations

import contextlib
import fnmatch
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from types import FrameType

import click

from benchmarks.metrics import Metric
from benchmarks.report import format_number, format_report
from benchmarks.results import UNOPTIMIZED_BUILD, Results, describe_environment
from benchmarks.session import Options, Session
from benchmarks.summary import format_summary, format_worst_variants
from benchmarks.systems import kafka_install
from benchmarks.workloads import DEFAULT_WORKLOADS, WORKLOADS
from benchmarks.workloads.base import Workload

_EXIT_INTERRUPTED = 130
_PACKAGE = Path(__file__).parent
_PERFORMANCE_PAGE = _PACKAGE.parent / "docs" / "performance.md"
_README = _PACKAGE.parent / "README.md"
_PUBLISHED_RESULTS = _PACKAGE / "results" / "published.json"
_SUMMARY = re.compile(r"(<!-- benchmark summary -->\n).*?(<!-- end of summary -->)", re.DOTALL)
_RESULTS_FILE = click.Path(exists=True, dir_okay=False, resolve_path=True, path_type=Path)
_baseline_option = click.option("--baseline", type=_RESULTS_FILE, help="Add a column that compares with these results.")


@click.group(context_settings={"help_option_names": ["-h", "--help"], "show_default": True})
def main() -> None:
    """Measure rayqueue against Kafka, Redis, ray.util.queue and ray.data.read_kafka."""


@main.command("list")
def list_workloads() -> None:
    """List the workloads and what they measure. A star marks those that run by default."""
    for workload in WORKLOADS:
        label = f"{workload.name} *" if workload in DEFAULT_WORKLOADS else workload.name
        for index, metric in enumerate(workload.metrics):
            click.echo(f"{'' if index else label:22} {metric.title}")


@main.command()
@click.argument("names", nargs=-1)
@click.option(
    "-o",
    "--output",
    type=click.Path(dir_okay=False, resolve_path=True, path_type=Path),
    default="build/benchmarks.json",
    help="The results file. It is saved after each workload.",
)
@click.option("--update", is_flag=True, help="Keep the other workloads' results in an existing results file.")
@_baseline_option
@click.option("--quick", is_flag=True, help="Run one small round to check that everything works.")
@click.option("--rounds", type=click.IntRange(min=1), help="Number of measured rounds.  [default: 5, or 1 if quick]")
@click.option("--kafka/--no-kafka", default=True, help="Compare with Kafka, which requires Java 25 and Maven.")
@click.option(
    "--address",
    metavar="HOST:PORT",
    help="Run on this Ray cluster instead of a local one. Run the command on one of its nodes. Every node needs "
    "`pip install '.[bench]'`, and Ray should be started with RAY_worker_niceness=0.",
)
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    default=tempfile.gettempdir(),
    help="Directory on each node for the brokers' temporary data. It should be on a disk of 20 GiB, with 8 GB free.",
)
@click.option(
    "--cache-dir",
    type=click.Path(file_okay=False, path_type=Path),
    default=kafka_install.DEFAULT_CACHE_DIR,
    help="Directory on each node that keeps the downloaded Kafka.",
)
@click.option(
    "--checkout",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    help="Measure the rayqueue of this checkout with the present workloads. Its .venv must have the extra `bench`.",
)
def run(
    names: Sequence[str],
    output: Path,
    update: bool,
    baseline: Path | None,
    quick: bool,
    rounds: int | None,
    kafka: bool,
    address: str | None,
    data_dir: Path,
    cache_dir: Path,
    checkout: Path | None,
) -> None:
    """Run the workloads with the given NAMES, or the default ones, and print the report.

    The default ones take less than 45 minutes. A name may be a pattern, such as 'latency-*'. The pattern '*' selects
    all workloads, which take about three hours. If a workload fails, the run continues and exits with status 1. A
    missed target does not affect the exit status.
    """
    selected = _select(names) if names else DEFAULT_WORKLOADS
    workloads = [workload for workload in WORKLOADS if workload in selected]
    if not str(cache_dir).startswith("~"):  # Each node expands "~" to its own home directory.
        cache_dir = cache_dir.resolve()
    if checkout is not None:
        values = {"output": output, "baseline": baseline, "rounds": rounds, "address": address}
        values |= {"data-dir": data_dir, "cache-dir": cache_dir}
        arguments = [f"--{name}={value}" for name, value in values.items() if value is not None]
        arguments += ["--update"] * update + ["--quick"] * quick + ["--no-kafka"] * (not kafka)
        sys.exit(_run_in_checkout(checkout, [*names, *arguments]))
    options = Options(address, rounds or (1 if quick else 5), quick, kafka, data_dir, cache_dir)
    earlier = Results.load(baseline) if baseline else None
    results = Results.load(output) if update and output.exists() else Results()
    if results.environment.get("quick", quick) != quick:
        raise click.UsageError(f"Cannot mix quick and full results in {output}.")
    results.environment |= {**describe_environment(), "rounds": options.rounds, "quick": quick}
    if results.environment["python_build"] == UNOPTIMIZED_BUILD and not quick:
        click.echo(
            "This Python lacks profile-guided optimization, which makes small requests about a quarter slower. For "
            "figures that you publish, run: make bench PYTHON=OPTIMIZED_PYTHON VENV=build/optimized",
            err=True,
        )

    delays_syncs = any(workload.delays_syncs for workload in workloads)
    signal.signal(signal.SIGINT, _interrupt)
    try:
        # Ray prints warnings on standard output, which is reserved for the report.
        with contextlib.redirect_stdout(sys.stderr), contextlib.closing(Session(options, delays_syncs)) as session:
            for number, workload in enumerate(workloads, 1):
                session.log(f"Workload {number} of {len(workloads)}: {workload.name}")
                _run_workload(session, workload, results)
                results.save(output)
    except KeyboardInterrupt:
        click.echo(f"Interrupted. The results of any completed workloads are in {output}.", err=True)
        sys.exit(_EXIT_INTERRUPTED)

    click.echo(format_report(Results.load(output), _metrics(), earlier))
    session.log(f"Saved the results to {output}")
    failed = [workload.name for workload in workloads if workload.name in results.failures]
    if failed:
        raise click.ClickException(
            f"Some workloads failed. To retry them, run: {' '.join(failed)} --update -o {output}"
        )


@main.command()
@click.argument("file", type=_RESULTS_FILE)
@click.argument("names", nargs=-1)
@_baseline_option
def report(file: Path, names: Sequence[str], baseline: Path | None) -> None:
    """Print the results in FILE as a Markdown table, optionally only for the workloads with the given NAMES."""
    click.echo(format_report(Results.load(file), _metrics(names), Results.load(baseline) if baseline else None))


@main.command()
@click.argument("kind", type=click.Choice(["growth", "scale-out"]))
@click.argument("file", type=_RESULTS_FILE)
@click.argument("image", type=click.Path(dir_okay=False, path_type=Path))
def plot(kind: str, file: Path, image: Path) -> None:
    """Draw the results of the workloads 'growth-*' or 'scale-out-*' in FILE to the PNG file IMAGE."""
    from benchmarks import chart  # Importing Matplotlib is slow.

    draw = chart.draw_growth_chart if kind == "growth" else chart.draw_scale_out_chart
    try:
        draw(Results.load(file), image)
    except ValueError as error:
        raise click.ClickException(str(error)) from None


@main.command()
def publish() -> None:
    """Update the tables in the README and on the performance page from benchmarks/results/published.json."""
    published = Results.load(_PUBLISHED_RESULTS)
    _replace_summary(_README, format_summary(published, _metrics()))
    _replace_summary(_PERFORMANCE_PAGE, format_worst_variants(published, _metrics()))
    click.echo(f"Updated {_README.name} and {_PERFORMANCE_PAGE.name}. Check the text that describes the results.")


def _replace_summary(page: Path, table: str) -> None:
    page.write_text(_SUMMARY.sub(lambda match: f"{match[1]}\n{table}\n\n{match[2]}", page.read_text()))


def _select(patterns: Sequence[str]) -> list[Workload]:
    """Returns the matching workloads in the order of the patterns, or all workloads if there is no pattern."""
    by_name = {workload.name: workload for workload in WORKLOADS}
    selected: dict[str, Workload] = {}
    for pattern in patterns:
        matches = fnmatch.filter(by_name, pattern)
        if not matches:
            raise click.UsageError(f"No workload matches {pattern!r}. The workloads are: {', '.join(by_name)}.")
        selected |= {name: by_name[name] for name in matches}
    return list((selected or by_name).values())


def _metrics(patterns: Sequence[str] = ()) -> list[Metric]:
    return [metric for workload in _select(patterns) for metric in workload.metrics]


def _run_in_checkout(checkout: Path, arguments: Sequence[str]) -> int:
    """Runs these benchmarks with the interpreter of another checkout, and returns the exit status."""
    python = checkout / ".venv" / "bin" / "python"
    if not python.exists():
        raise click.UsageError(f"{python} does not exist. To create it, run `make bench ARGS=--help` in {checkout}.")
    # Python and Ray import from the working directory, which must therefore hold the benchmarks but not this rayqueue.
    with tempfile.TemporaryDirectory(prefix="rayqueue-benchmarks-") as directory:
        shutil.copytree(_PACKAGE, Path(directory, _PACKAGE.name))
        signal.signal(signal.SIGINT, lambda *_: None)  # Ctrl-C also reaches the child, which needs time to clean up.
        return subprocess.run([python, "-m", "benchmarks", "run", *arguments], cwd=directory, check=False).returncode


def _run_workload(session: Session, workload: Workload, results: Results) -> None:
    """Runs one workload and replaces its entries in the results. A failure is logged and recorded."""
    for metric in workload.metrics:
        results.figures.pop(metric.key, None)
    results.failures.pop(workload.name, None)
    started = time.monotonic()
    try:
        figures = workload.run(session)
    except Exception as error:
        traceback.print_exc()
        session.log(f"Workload {workload.name} failed")
        results.failures[workload.name] = type(error).__name__
    else:
        for metric, figure in figures.items():
            results.figures[metric.key] = figure
            ratio = f", ratio {format_number(figure.ratio)} to {figure.peer}" if figure.peer_values else ""
            session.log(f"  {metric.title}: {format_number(figure.median)} {metric.unit}{ratio}")
    session.stop_workers()
    results.seconds[workload.name] = round(time.monotonic() - started)
    results.environment |= session.environment


def _interrupt(number: int, frame: FrameType | None) -> None:
    """Raises `KeyboardInterrupt` once, so that a second Ctrl-C cannot abort the cleanup."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    raise KeyboardInterrupt


if __name__ == "__main__":
    main(prog_name="python -m benchmarks")
