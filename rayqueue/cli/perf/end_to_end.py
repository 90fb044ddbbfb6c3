"""End-to-end latency between a producer in this process and a consumer in a child process."""

from __future__ import annotations

import multiprocessing
import signal
from collections.abc import Mapping, Sequence
from multiprocessing.connection import Connection
from typing import Any

from rayqueue.cli.perf.clients import RayqueueReader, RayqueueWriter
from rayqueue.cli.perf.latency import receive_latencies, send_at_rate, use_precise_timers
from rayqueue.cli.perf.throughput import READ_TIMEOUT_S, Progress, Transfer
from rayqueue.errors import RayQueueError


def measure_end_to_end(
    topic: str,
    producer_settings: Mapping[str, Any],
    consumer_settings: Mapping[str, Any],
    records: int,
    rate: float,
    size: int,
    progress: Progress | None = None,
) -> tuple[Transfer, Sequence[int]]:
    """Sends records at a fixed rate and returns what was sent and the latencies in nanoseconds.

    The consumer runs in its own process so that it does not compete with the producer for the interpreter lock. No
    other producer may write to the topic. See `latency.send_at_rate` for the arguments.

    Raises:
        RayQueueError: A record could not be written, or the consumer process failed.
    """
    use_precise_timers()
    context = multiprocessing.get_context("spawn")
    results, child_end = context.Pipe(duplex=False)
    timeout = READ_TIMEOUT_S + 1 / rate
    consumer = context.Process(target=_consume, args=(child_end, topic, consumer_settings, records, timeout))
    with results, child_end, RayqueueWriter(topic, producer_settings) as writer:
        # This record opens the producer's connection. The consumer starts after it.
        writer.send(b"")
        writer.flush()
        consumer.start()
        try:
            child_end.close()
            _receive(results)
            sent = send_at_rate(writer, records, rate, size, progress)
            latencies: Sequence[int] = _receive(results)
        finally:
            consumer.kill()
            consumer.join()
    return sent, latencies


def _receive(results: Connection) -> Any:
    try:
        error, value = results.recv()
    except EOFError:
        raise RayQueueError("The consumer process exited unexpectedly.") from None
    if error is not None:
        raise RayQueueError(f"The consumer process failed: {error}")
    return value


def _consume(results: Connection, topic: str, settings: Mapping[str, Any], records: int, timeout: float) -> None:
    """Runs in the child. Sends `(error, value)` once when the consumer is connected and once with the latencies."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C and stops this process.
    try:
        with RayqueueReader(topic, settings) as reader:
            reader.read(0.2)  # Opens the connections before the first record is due.
            results.send((None, None))
            latencies = receive_latencies(reader, records, timeout)
    except (RayQueueError, TimeoutError) as error:
        results.send((str(error), None))
    else:
        results.send((None, latencies))
