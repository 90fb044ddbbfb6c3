"""The `rayqueue demo` command. The demo itself is in `rayqueue.demo`."""

from __future__ import annotations

from pathlib import Path

import click

from rayqueue.cli import output
from rayqueue.cli.options import examples


@click.command(epilog=examples("rayqueue demo", "rayqueue demo --data-dir flights"))
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    help="Keep the demo's data in this directory, which must be new or empty. By default the data is deleted.",
)
def demo(data_dir: Path | None) -> None:
    """Run a pipeline on real flight data and verify the result.

    The demo starts its own Ray instance with three brokers and sends 336,776 flights through several services. It
    kills a partition leader and a consumer along the way. It then reads the records back and compares them with the
    source. The exit status is 1 if a check fails.
    """
    if data_dir is not None and data_dir.exists() and any(data_dir.iterdir()):
        raise click.BadParameter(f"{data_dir} is not empty. Choose a new directory.", param_hint="--data-dir")
    output.reserve_stdout()
    from rich.console import Console

    from rayqueue.demo.main import run

    if not run(Console(file=output.stdout(), highlight=False, soft_wrap=True), data_dir):
        raise click.exceptions.Exit(1)
