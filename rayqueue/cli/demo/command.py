"""The `rayqueue demo` command."""

from __future__ import annotations

from pathlib import Path

import click

from rayqueue.cli import output
from rayqueue.cli.options import examples
from rayqueue.common.util.dependencies import DEMO


@click.command(epilog=examples("rayqueue demo", "rayqueue demo --console", "rayqueue demo --data-dir flights"))
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    help="Keep the demo's data in this directory, which must be new or empty. By default the data is deleted.",
)
@click.option(
    "--console",
    "with_console",
    is_flag=True,
    help="Keep the traffic and the failures running until Ctrl-C, so that you can watch them in the web console.",
)
def demo(data_dir: Path | None, with_console: bool) -> None:
    """Run a pipeline on real flight data and verify the result.

    The demo starts its own Ray instance with three brokers. It ingests 336,776 flights from CSV files, runs a model
    over them, and writes the results to SQLite. It kills a partition leader and a worker along the way. It then deletes
    the cluster with its disks, and a new cluster continues from the backup. The exit status is 1 if a result differs
    from an independent computation.
    """
    if data_dir is not None and data_dir.exists() and any(data_dir.iterdir()):
        raise click.BadParameter(f"{data_dir} is not empty. Choose a new directory.", param_hint="--data-dir")
    DEMO.require()
    output.reserve_stdout()
    from rich.console import Console

    from rayqueue.cli.demo.main import run

    terminal = Console(file=output.stdout(), highlight=False, soft_wrap=True)
    if not run(terminal, data_dir, with_console):
        raise click.exceptions.Exit(1)
