"""Runs a Ray Data pipeline over a topic, kills it, restarts it, and verifies that it processed each record once.

    python examples/ingest.py

Flights keep arriving in a topic. The pipeline reads them as datasets and computes how many minutes of its delay each
flight made up in the air. It writes the result to another topic and to Parquet files. The function `pipeline` is the
part to copy. The example deletes its data when it ends.
"""

from __future__ import annotations

import argparse
import logging
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import ray.data

import rayqueue
from rayqueue.cli.demo.data import FLIGHTS_SCHEMA, read_flights

CLUSTER, GROUP = "ingest", "delays"
SOURCE = ["source_partition", "source_offset"]  # These columns identify duplicate output rows.
DELAYS_SCHEMA = pa.schema(
    {"carrier": pa.string(), "dest": pa.string(), "made_up": pa.int16(), SOURCE[0]: pa.int32(), SOURCE[1]: pa.int64()}
)


def made_up(flights: pa.Table) -> pa.Table:
    """Returns one row for each flight. The minutes are null for flights that did not depart or did not arrive."""
    minutes = pc.subtract(flights["dep_delay"], flights["arr_delay"])
    columns = [flights["carrier"], flights["dest"], minutes, flights["partition"], flights["offset"]]
    return pa.table(columns, schema=DELAYS_SCHEMA)


def pipeline(parquet: str) -> None:
    """Processes flights until it receives SIGTERM. It finishes the current dataset before it exits."""
    stream = rayqueue.stream_topic("flights", GROUP, trigger=1.0, max_records=20_000, cluster=CLUSTER)
    signal.signal(signal.SIGTERM, lambda *_: stream.stop())
    for flights in stream:
        delays = flights.map_batches(made_up, batch_format="pyarrow").materialize()
        # An interrupted dataset is repeated with the same range, so the second attempt replaces the first one's files.
        delays.write_parquet(f"{parquet}/{stream.range.digest}", mode="overwrite")
        # This comes last, because it commits the dataset together with the rows.
        stream.write(delays, "delays")
        print(f"  {delays.count():7,} flights done", flush=True)


# The rest of this file sends the flights, kills the pipeline and checks the output.


def send(flights: pa.Table, seconds: float) -> None:
    """Sends the flights at an even rate over the given number of seconds."""
    with rayqueue.Producer(cluster=CLUSTER) as producer:
        for batch in flights.to_batches(max_chunksize=1 + int(len(flights) / seconds / 20)):
            producer.produce_batch("flights", batch)
            time.sleep(0.05)


def start_pipeline(parquet: str) -> subprocess.Popen[bytes]:
    """Starts the pipeline in a new process on the same Ray cluster."""
    address = ray.get_runtime_context().gcs_address
    command = [sys.executable, __file__, "--pipeline", parquet]
    return subprocess.Popen(command, env={**os.environ, "RAY_ADDRESS": address})


def wait_until(condition: Callable[[], bool], process: subprocess.Popen[bytes]) -> None:
    """Polls a condition, and exits if the pipeline ends first."""
    while not condition():
        if process.poll() is not None:
            raise SystemExit(f"The pipeline exited unexpectedly with status {process.returncode}.")
        time.sleep(0.05)


def run(parquet: str, flights: pa.Table, seconds: float) -> bool:
    """Runs, kills and restarts the pipeline. Returns whether its output contains every flight once."""
    with rayqueue.AdminClient(cluster=CLUSTER) as admin:
        admin.create_topic("flights", partitions=4, schema=FLIGHTS_SCHEMA, key_column="tailnum")
        admin.create_topic("delays", partitions=4, schema=DELAYS_SCHEMA, key_column="carrier")

        def in_the_middle() -> bool:
            """Returns whether a third of the flights are done, and some output is written but not committed."""
            written = rayqueue.topic_range("delays", isolation_level="read_uncommitted", cluster=CLUSTER)
            if written.offsets < len(flights) / 3:
                return False
            if written - rayqueue.topic_range("delays", cluster=CLUSTER):
                return True
            return not source.is_alive() and admin.describe_group(GROUP).lag == 0  # A short run can finish first.

        source = threading.Thread(target=send, args=(flights, seconds), daemon=True)
        source.start()
        print(f"Sending {len(flights):,} flights and starting the pipeline.")
        process = start_pipeline(parquet)
        try:
            wait_until(in_the_middle, process)
            process.kill()
            process.wait()
            print("Killed the pipeline in the middle of a dataset. Restarting it.")
            process = start_pipeline(parquet)
            wait_until(lambda: not source.is_alive() and admin.describe_group(GROUP).lag == 0, process)
            process.terminate()
            process.wait()
        finally:
            process.kill()
    in_topic = rayqueue.read_topic("delays", columns=SOURCE, cluster=CLUSTER).to_pandas()
    in_parquet = pd.read_parquet(parquet, columns=SOURCE)
    for name, rows in (("topic", in_topic), ("Parquet files", in_parquet)):
        once, twice = len(rows.drop_duplicates()), rows.duplicated().sum()
        print(f"Output {name}: {once:,} of {len(flights):,} flights, {twice:,} duplicates")
    return all(len(rows) == len(rows.drop_duplicates()) == len(flights) for rows in (in_topic, in_parquet))


def main() -> None:
    arguments = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    arguments.add_argument("--flights", type=int, help="The number of flights. The default is all 336,776.")
    arguments.add_argument("--seconds", type=float, default=20, help="The time over which to send them.")
    arguments.add_argument("--pipeline", metavar="DIRECTORY", help="Run only the pipeline, with this output directory.")
    options = arguments.parse_args()
    ray.data.DataContext.get_current().enable_progress_bars = False
    logging.getLogger("ray.data").setLevel(logging.ERROR)
    if options.pipeline:
        ray.init(log_to_driver=False, logging_level="ERROR")
        return pipeline(options.pipeline)
    flights = read_flights().slice(0, options.flights)
    with tempfile.TemporaryDirectory() as directory, rayqueue.start(CLUSTER, brokers=1, data_dir=directory):
        raise SystemExit(0 if run(str(Path(directory, "parquet")), flights, options.seconds) else 1)


if __name__ == "__main__":
    main()
