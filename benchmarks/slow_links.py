"""Measures how much of a slow link carries acknowledged records, on two hosts that it builds from namespaces.

Each producer has the default settings, and writes what its share of the link carries in a minute. The limit is on the
server's side of the bridge, so the producers meet it as they would meet a router on their way.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import click
import pyarrow as pa

import rayqueue
from rayqueue.testing import InProcessCluster
from tests.multihost.hosts import DISK, Network, missing_requirement

# The number of producers, and the rate of their link in Mbit/s.
CASES = [(1, 1), (24, 20)]
WRITTEN_S = 60
VALUE_BYTES = 1000
TARGET = 0.8


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--congestion-control", help="The algorithm of TCP, such as cubic or bbr. The default is the machine's.")
def main(congestion_control: str | None) -> None:
    """Print the acknowledged bytes as a share of each link's rate. A run takes five minutes, and requires root."""
    if (problem := missing_requirement()) is not None:
        raise click.ClickException(problem)
    with (
        tempfile.TemporaryDirectory(prefix="rayqueue-hosts-") as directory,
        contextlib.closing(Network(Path(directory))) as network,
    ):
        server, client = network.add_host(), network.add_host()
        if congestion_control is not None:
            client.run("ip", "route", "replace", server.address, "dev", "eth0", "congctl", congestion_control)
        settings = server.start_python().call(_start_cluster, server.address)
        for producers, megabits in CASES:
            bytes_per_s = megabits * 10**6 // 8
            server.limit_link(bytes_per_s)
            rows = bytes_per_s * WRITTEN_S // producers // VALUE_BYTES
            for as_table in (True, False):
                acknowledged_per_s, retried, failed = client.call(_write, settings, producers, rows, as_table)
                click.echo(
                    f"{producers} x {'one table' if as_table else 'single records'} at {megabits} Mbit/s: "
                    f"{acknowledged_per_s / bytes_per_s:.2f} of the link (target {TARGET}), "
                    f"{retried} records retried, {failed} undelivered"
                )


# The next two functions run on the hosts.


def _start_cluster(address: str) -> dict[str, Any]:
    config = {"advertised.host": address, "external.listen.host": address, "external.port": 9092}
    cluster = InProcessCluster(DISK / "data", config=config)
    cluster.start()
    settings = {"bootstrap.servers": cluster.bootstrap_servers, "token": cluster.token}
    with rayqueue.AdminClient(settings) as admin:
        admin.create_topic("uploads", partitions=4)
    return settings


def _write(settings: dict[str, Any], producers: int, rows: int, as_table: bool) -> tuple[float, int, int]:
    """Returns the acknowledged bytes of values per second, and the numbers of retried and of undelivered records."""
    values = [os.urandom(VALUE_BYTES) for _ in range(rows)]
    table = pa.table({"value": values})

    def write(_: int) -> tuple[int, int]:
        with contextlib.closing(rayqueue.Producer(settings)) as producer:
            if as_table:
                producer.produce_batch("uploads", table)
            else:
                for value in values:
                    producer.produce("uploads", value)
            unacknowledged = producer.flush(2 * WRITTEN_S)
            metrics = producer.metrics()
            return int(metrics["record-retry-total"]), unacknowledged + int(metrics["record-error-total"])

    started_s = time.monotonic()
    with ThreadPoolExecutor(producers) as pool:
        retried, failed = map(sum, zip(*pool.map(write, range(producers)), strict=True))
    return (producers * rows - failed) * VALUE_BYTES / (time.monotonic() - started_s), retried, failed


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.slow_links")
