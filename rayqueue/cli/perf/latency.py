"""An open-loop load for measuring latency.

The sender follows a fixed schedule, and each record carries its scheduled send time. A stall therefore counts against
every record that it delays, which avoids coordinated omission. Times come from the monotonic clock, so the sender and
the receiver must run on the same machine.
"""

from __future__ import annotations

import ctypes
import random
import sys
import time
from array import array
from collections.abc import Mapping, Sequence

import numpy as np

from rayqueue.cli.perf.clients import PerfConsumer, PerfProducer
from rayqueue.cli.perf.throughput import READ_TIMEOUT_S, Progress, Transfer

_TIME_BYTES = 8
MIN_VALUE_SIZE = 2 * _TIME_BYTES
_DISTINCT_RECORDS = 1000
_PR_SET_TIMERSLACK = 29


def use_precise_timers() -> None:
    """Removes the 50 µs that Linux adds to the sleeps of this thread and of the threads that it starts later."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_TIMERSLACK, 1, 0, 0, 0)


def send_at_rate(
    writer: PerfProducer, records: int, rate: float, size: int, progress: Progress | None = None
) -> Transfer:
    """Sends keyed records at a fixed rate and waits for all acknowledgements.

    Args:
        writer: The producer.
        records: Number of records to send.
        rate: Records per second.
        size: Mean size of a value in bytes, at least `MIN_VALUE_SIZE`. Sizes vary by up to 50% in either direction.
        progress: Called after every record.
    """
    generator = random.Random(0)
    distinct = min(records, _DISTINCT_RECORDS)
    sizes = [size + generator.randint(-(size // 2), size // 2) for _ in range(distinct)]
    paddings = [generator.randbytes(value_size - _TIME_BYTES) for value_size in sizes]
    keys = [b"key-%d" % index for index in range(distinct)]

    total_size = 0
    started_ns = time.monotonic_ns()
    for number in range(records):
        due_ns = started_ns + int(number * 1e9 / rate)
        index = number % distinct
        value = due_ns.to_bytes(_TIME_BYTES, "little") + paddings[index]
        wait_ns = due_ns - time.monotonic_ns()
        if wait_ns > 0:
            time.sleep(wait_ns / 1e9)
        writer.send(value, keys[index], due_ns)
        total_size += len(value)
        if progress is not None:
            progress(number + 1)
    writer.flush()
    return Transfer(records, total_size, (time.monotonic_ns() - started_ns) / 1e9)


def receive_latencies(reader: PerfConsumer, records: int, timeout: float = READ_TIMEOUT_S) -> Sequence[int]:
    """Receives records from `send_at_rate` and returns their latencies in nanoseconds, in order of arrival.

    Raises:
        TimeoutError: No record arrived for `timeout` seconds.
    """
    latencies = array("q")
    while len(latencies) < records:
        value = reader.read(timeout)
        now_ns = time.monotonic_ns()
        if value is None:
            raise TimeoutError(f"Received {len(latencies)} of {records} records, then nothing for {timeout:g} s.")
        latencies.append(now_ns - int.from_bytes(value[:_TIME_BYTES], "little"))
    return latencies


def percentiles_ms(latencies_ns: Sequence[int]) -> dict[str, float]:
    """Returns `p50`, `p95`, `p99`, `p99.9` and `max` of the latencies, in milliseconds."""
    ranks = {"p50": 50, "p95": 95, "p99": 99, "p99.9": 99.9, "max": 100}
    values = np.percentile(latencies_ns, list(ranks.values()))
    return {name: round(float(value) / 1e6, 3) for name, value in zip(ranks, values, strict=True)}


def format_percentiles(latency_ms: Mapping[str, float]) -> str:
    """Returns the result of `percentiles_ms` as text."""
    return ", ".join(f"{name} {value:.2f} ms" for name, value in latency_ms.items())
