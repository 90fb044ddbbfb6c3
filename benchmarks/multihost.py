"""Runs the benchmarks on a Ray cluster of three hosts, which it builds from namespaces on this machine."""

from __future__ import annotations

import contextlib
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import click

from benchmarks.systems import kafka_install
from tests.multihost import hosts

HOSTS = 3

# The workloads with three replicas, and the two that measure a large transfer between a client and one broker.
DEFAULT_WORKLOADS = ("batches-in-rf1", "batches-out", "batches-in-rf3", "latency-rf3", "latency-rf3-12p", "failover")


@click.command(context_settings={"help_option_names": ["-h", "--help"], "show_default": True})
@click.argument("names", nargs=-1)
@click.option(
    "-o",
    "--output",
    type=click.Path(dir_okay=False, resolve_path=True, path_type=Path),
    default="build/benchmarks-multihost.json",
    help="The results file. It is saved after each workload.",
)
@click.option("--update", is_flag=True, help="Keep the other workloads' results in an existing results file.")
@click.option("--quick", is_flag=True, help="Run one small round to check that everything works.")
@click.option("--kafka/--no-kafka", default=True, help="Compare with Kafka, which requires Java 17 and Maven.")
def main(names: Sequence[str], output: Path, update: bool, quick: bool, kafka: bool) -> None:
    """Run the workloads with the given NAMES on three hosts, and print the report. This requires root.

    Without NAMES, it runs a selection that takes about 10 minutes.
    """
    if (problem := hosts.missing_requirement()) is not None:
        raise click.ClickException(problem)
    # The hosts cannot reach Maven Central, and they have their own home directories.
    cache_dir = kafka_install.DEFAULT_CACHE_DIR.expanduser()
    if kafka and kafka_install.missing_requirement(cache_dir) is None and not kafka_install.is_installed(cache_dir):
        click.echo(f"Downloading Kafka {kafka_install.VERSION} from Maven Central to {cache_dir}", err=True)
        kafka_install.install(cache_dir)

    with (
        tempfile.TemporaryDirectory(prefix="rayqueue-hosts-") as directory,
        contextlib.closing(hosts.Network(Path(directory))) as network,
    ):
        click.echo(f"Starting Ray on {HOSTS} hosts", err=True)
        head = network.add_host()
        head.start_ray(cpus=1)
        for _ in range(HOSTS - 1):
            network.add_host().start_ray(head=head, cpus=1)

        command = [sys.executable, "-m", "benchmarks", "run", *(names or DEFAULT_WORKLOADS)]
        command += [f"--address={head.address}:{hosts.RAY_PORT}", f"--data-dir={hosts.DISK}"]
        command += [f"--output={output}", f"--cache-dir={cache_dir}", "--kafka" if kafka else "--no-kafka"]
        command += ["--update"] * update + ["--quick"] * quick
        sys.exit(head.spawn(*command, directory=Path(__file__).parents[1]).wait())


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.multihost")
