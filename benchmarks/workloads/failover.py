"""The longest time without an acknowledgement when a partition's leader fails, with three replicas.

A producer sends one record at a time while one of two faults occurs:

* The leader's process is killed with SIGKILL. rayqueue is measured with its own producer and with confluent-kafka.
* All processes of the leader's broker are frozen with SIGSTOP. This simulates a black-holed node: connections stay
  open and requests get no response. Unlike on a black-holed node, the kernel still acknowledges TCP segments, and
  rayqueue's coordinator keeps running.

Both systems use their default failure detection. Kafka's result is set by `broker.session.timeout.ms` (9 s) and varies
little, so Kafka is measured once per fault.

A second workload measures rayqueue alone with many partitions. A producer writes one record to each partition before
and immediately after a process is killed. The figure is the difference between the two durations.
"""

from __future__ import annotations

import contextlib
import itertools
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import rayqueue
from benchmarks import host
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import KAFKA, RAYQUEUE, Clients, Settings, System, wait_until
from benchmarks.workloads.base import VALUE_SIZE, Workload

KILLED = Metric("failover_killed", "Longest time without an ack, leader killed", "s")
FROZEN = Metric("failover_frozen", "Longest time without an ack, broker frozen (SIGSTOP)", "s")
KILLED_KAFKA_CLIENT = Metric(
    "failover_killed_kafka_client", "Longest time without an ack for confluent-kafka, leader killed", "s"
)
MANY_PARTITIONS = Metric(
    "failover_many_partitions", "Extra time to write to each of 1,000 partitions, process killed", "s"
)

PARTITIONS = 1000
_ACKS_AROUND_FAULT = 50
_PRODUCER_SETTINGS: dict[str, Settings] = {
    RAYQUEUE: {},
    # With its defaults, librdkafka would wait for a frozen broker for a minute.
    KAFKA: {"linger.ms": 0, "socket.timeout.ms": 2000, "topic.metadata.refresh.interval.ms": 500},
}


@contextlib.contextmanager
def _steady_producer(clients: Clients, topic: str, settings: Settings) -> Iterator[Callable[[], float]]:
    """Produces in the background. The yielded function waits for further acks and returns the longest gap."""
    ack_times: list[float] = []
    stop = threading.Event()

    def produce() -> None:
        with clients.writer(topic, settings) as writer:
            while not stop.wait(0.002):
                writer.send(bytes(VALUE_SIZE))
                writer.flush()
                ack_times.append(time.monotonic())

    def wait_for_acks() -> None:
        wanted = len(ack_times) + _ACKS_AROUND_FAULT
        wait_until(lambda: len(ack_times) >= wanted or producer.done(), "acknowledgements")
        if producer.done():
            producer.result()  # Raises the producer's error.

    def longest_gap() -> float:
        wait_for_acks()
        return max(later - earlier for earlier, later in itertools.pairwise(list(ack_times)))

    with ThreadPoolExecutor(1) as executor:
        producer = executor.submit(produce)
        try:
            wait_for_acks()
            yield longest_gap
        finally:
            stop.set()


def _measure(session: Session, system: System, topic: str, fault: Metric) -> float:
    system.wait_until_in_sync(topic)
    if fault is not FROZEN:
        node, pid = system.leader_process(topic)
        pids, number = [pid], signal.SIGKILL
    else:
        node, pids = system.leader_broker_processes(topic)
        number = signal.SIGSTOP
    worker = session.worker(session.node_apart_from(node))
    clients, settings = system.clients, _PRODUCER_SETTINGS[system.name]
    if fault is KILLED_KAFKA_CLIENT:
        clients, settings = system.kafka_clients, _PRODUCER_SETTINGS[KAFKA]
    with worker.prepare(_steady_producer, clients, topic, settings) as longest_gap:
        try:
            node.run(host.send_signal, pids, number)
            return float(longest_gap())
        finally:
            if fault is FROZEN:
                node.run(host.send_signal, pids, signal.SIGCONT)


def run(session: Session) -> dict[Metric, Figure]:
    ours, *peers = session.systems(brokers=3)
    faults = (FROZEN, KILLED, KILLED_KAFKA_CLIENT)
    try:
        with ours.topic() as topic:
            figures = session.repeat(lambda: {fault: _measure(session, ours, topic, fault) for fault in faults})
            ours.wait_until_in_sync(topic)
        for kafka in peers:
            # The killed broker is not restarted, so that fault comes last and the topic is not deleted.
            kafka.create_topic("failover", 1, {"min.insync.replicas": 2})
            for fault in (FROZEN, KILLED):
                session.log(f"  Kafka: {fault.title}")
                gap = _measure(session, kafka, "failover", fault)
                figures[fault] = Figure(figures[fault].values, KAFKA, [gap])
            figures[KILLED_KAFKA_CLIENT] = Figure(
                figures[KILLED_KAFKA_CLIENT].values, KAFKA, figures[KILLED].peer_values
            )
        return figures
    finally:
        session.stop_clusters()


@contextlib.contextmanager
def _writer_to_all(connection: Settings, topic: str, partitions: int) -> Iterator[Callable[[], float]]:
    """Yields a function that writes one record to each partition and returns the seconds taken."""

    def write() -> float:
        started = time.perf_counter()
        futures = [producer.produce(topic, bytes(VALUE_SIZE), partition=number) for number in range(partitions)]
        producer.flush()
        for future in futures:
            future.result()
        return time.perf_counter() - started

    with rayqueue.Producer(connection) as producer:
        write()  # Opens the connections and creates the segment files.
        yield write


def run_many_partitions(session: Session) -> dict[Metric, Figure]:
    session.stop_clusters()
    system = session.rayqueue(brokers=3)
    partitions = int(session.scaled(PARTITIONS))

    def measure() -> dict[Metric, float]:
        # Each round has a new topic, because a failover leaves the leaders unevenly spread.
        with system.topic(partitions) as topic:
            node, pid = system.leader_process(topic)
            worker = session.worker(session.node_apart_from(node))
            with worker.prepare(_writer_to_all, system.connection, topic, partitions) as write:
                undisturbed = write()
                node.run(host.send_signal, [pid], signal.SIGKILL)
                disturbed = write()
            system.wait_until_in_sync(topic)
            system.check_message_count(topic, 3 * partitions)
        return {MANY_PARTITIONS: disturbed - undisturbed}

    return session.repeat(measure)


WORKLOAD = Workload("failover", [KILLED, FROZEN, KILLED_KAFKA_CLIENT], run)
WITH_MANY_PARTITIONS = Workload("failover-1000", [MANY_PARTITIONS], run_many_partitions)
