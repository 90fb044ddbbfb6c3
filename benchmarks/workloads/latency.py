"""End-to-end latency: the time from a record's scheduled send time until `poll()` returns it in another process.

The load is open loop, with keys and values of varying size. Each system runs with several values of `linger.ms`, and
the report shows its best p50 and its best p99.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence

from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import KAFKA, RAYQUEUE, Clients, Settings, System
from benchmarks.workloads.base import VALUE_SIZE, Workload, in_both_modes
from rayqueue.cli.perf.latency import percentiles_ms, receive_latencies, send_at_rate
from rayqueue.cli.perf.throughput import Transfer

MEASURED_S = 1.5
LEAD_IN_S = 0.2  # The records at the start of a round are not measured.


@contextlib.contextmanager
def sender(clients: Clients, topic: str, settings: Settings) -> Iterator[Callable[..., Transfer]]:
    with clients.writer(topic, settings) as writer:
        for number in range(100):  # These records open the connections to all leaders.
            writer.send(b"", b"key-%d" % number)
        writer.flush()
        yield functools.partial(send_at_rate, writer)


@contextlib.contextmanager
def receiver(clients: Clients, topic: str) -> Iterator[Callable[[int], Sequence[int]]]:
    with clients.reader(topic, {}) as reader:
        reader.read(0.05)  # Opens the connections.
        yield functools.partial(receive_latencies, reader)


def _workload(
    name: str,
    title: str,
    *,
    brokers: int,
    rate: int,
    lingers_ms: dict[str, tuple[float, ...]],
) -> Workload:
    metrics = {
        percentile: Metric(f"{name.replace('-', '_')}_{percentile}", f"Latency {percentile}, {title}", "ms")
        for percentile in ("p50", "p99")
    }
    tunings = {system: [{"linger.ms": linger} for linger in lingers] for system, lingers in lingers_ms.items()}

    def run(session: Session) -> dict[Metric, Figure]:
        systems = session.systems_for_writes(brokers)
        skipped = int(rate * LEAD_IN_S)
        records = skipped + int(rate * session.scaled(MEASURED_S))

        def measure(system: System, settings: Settings) -> dict[Metric, float]:
            topic, node = topics[system], client_nodes[system]
            # The sender and the receiver run on the same node, because they must share a clock.
            with (
                session.worker(node, 0).prepare(sender, system.clients, topic, settings) as send,
                session.worker(node, 1).prepare(receiver, system.clients, topic) as receive,
            ):
                # A batch with a single record takes up to 1 KB in the log.
                session.prepare_page_cache(records * 1000, brokers)
                wait_for_latencies = receive.start(records)
                send(records, rate, VALUE_SIZE)
                percentiles = percentiles_ms(wait_for_latencies()[skipped:])
            return {metric: percentiles[percentile] for percentile, metric in metrics.items()}

        with contextlib.ExitStack() as stack:
            topics = {system: stack.enter_context(system.topic()) for system in systems}
            client_nodes = {system: session.node_apart_from(system.leader_node(topics[system])) for system in systems}
            return session.compare(systems, tunings, measure)

    return Workload(name, in_both_modes(*metrics.values()), run)


RF1_1K = _workload(
    "latency-rf1-1k",
    "RF 1, 1,000/s",
    brokers=1,
    rate=1000,
    lingers_ms={RAYQUEUE: (0,), KAFKA: (0, 0.5)},
)
RF1_10K = _workload(
    "latency-rf1-10k",
    "RF 1, 10,000/s",
    brokers=1,
    rate=10_000,
    lingers_ms={RAYQUEUE: (0, 0.5), KAFKA: (0.2, 0.5)},
)
RF3 = _workload(
    "latency-rf3",
    "RF 3, 1,000/s",
    brokers=3,
    rate=1000,
    lingers_ms={RAYQUEUE: (0, 1), KAFKA: (0, 1)},
)
