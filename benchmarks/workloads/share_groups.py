"""The throughput of one share consumer (KIP-932) that reads a backlog of 1 KB values and accepts every record.

confluent-kafka reads from both systems. It acknowledges implicitly, so each fetch carries the acknowledgements for the
previous one. rayqueue's own consumer waits until each acknowledgement is stored. All consumers take up to 500 records
at a time, which is Kafka's default.
"""

from __future__ import annotations

import contextlib
import time
import uuid
from collections.abc import Callable, Sequence
from typing import Any

import confluent_kafka
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

import rayqueue
from benchmarks.metrics import Figure, Metric
from benchmarks.session import DEFAULT_TUNINGS, Session
from benchmarks.systems.base import CpuMeter, Settings, System
from benchmarks.systems.kafka_clients import KafkaClients
from benchmarks.systems.rayqueue_cluster import RayqueueSystem
from benchmarks.workloads.base import Workload, client_metrics, in_both_modes
from rayqueue.cli.perf.payload import checksum_values
from rayqueue.cli.perf.throughput import produce_records, value_pool

KAFKA_CLIENT_RATE, KAFKA_CLIENT_CPU = client_metrics("share_kafka_client", "Share consumer, 1 KB")
NATIVE_RATE = Metric("share_native", "`ShareConsumer`, 1 KB", "records/s", higher_is_better=True)

RECORD_BYTES = 1024
RECORDS = 200_000
MAX_POLL_RECORDS = 500
_TIMEOUT_S = 60.0


def _write(clients: KafkaClients, topic: str, records: int) -> None:
    with clients.writer(topic, {"linger.ms": 20}) as writer:
        produce_records(writer, value_pool(RECORD_BYTES), records)


def new_group(clients: KafkaClients) -> str:
    """Returns a share group that starts at the beginning of its topics, which is not Kafka's default."""
    group_id, admin = f"share-{uuid.uuid4().hex}", AdminClient(clients.config({}))
    entry = ConfigEntry("share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource(ConfigResource.Type.GROUP, group_id, incremental_configs=[entry])
    admin.incremental_alter_configs([resource])[resource].result(_TIMEOUT_S)
    return group_id


def commit(consumer: confluent_kafka.ShareConsumer) -> None:
    """Acknowledges the records of the last poll, and waits until the broker has stored that."""
    if errors := [error for error in consumer.commit_sync(_TIMEOUT_S).values() if error]:
        raise confluent_kafka.KafkaException(errors[0])


def _records_per_second(take: Callable[[], Sequence[bytes]], finish: Callable[[], object], records: int) -> float:
    """Reads all records. The time starts after the first of them, so it does not include joining the group."""
    count, first_count, started, deadline = 0, 0, 0.0, time.monotonic() + _TIMEOUT_S
    while count < records:
        count += checksum_values(take())[0] // RECORD_BYTES
        if count and not first_count:
            first_count, started = count, time.perf_counter()
        if time.monotonic() > deadline:
            raise TimeoutError(f"The share consumer received {count} of {records} records in {_TIMEOUT_S:g} s.")
    finish()
    if count != records:
        raise AssertionError(f"The share consumer received {count} records instead of {records}.")
    return (records - first_count) / (time.perf_counter() - started)


def _read_with_confluent(clients: KafkaClients, topic: str, group_id: str, records: int) -> float:
    settings = clients.config({"group.id": group_id, "max.poll.records": MAX_POLL_RECORDS})
    with contextlib.closing(confluent_kafka.ShareConsumer(settings)) as consumer:
        consumer.subscribe([topic])
        return _records_per_second(
            lambda: [message.value() for message in consumer.poll(1.0)], lambda: commit(consumer), records
        )


def _read_with_rayqueue(connection: dict[str, Any], topic: str, group_id: str, records: int) -> float:
    def take() -> list[bytes]:
        messages = consumer.consume(MAX_POLL_RECORDS)
        consumer.acknowledge(messages)
        return [message.value for message in messages]

    with rayqueue.ShareConsumer(topic, group_id=group_id, **connection) as consumer:
        return _records_per_second(take, lambda: None, records)


def run(session: Session) -> dict[Metric, Figure]:
    systems, records = session.systems_for_writes(brokers=1), int(session.scaled(RECORDS))

    def measure(system: System, settings: Settings) -> dict[Metric, float]:
        topic, clients = topics[system], system.kafka_clients
        worker = session.worker(session.node_apart_from(system.leader_node(topic)))
        with system.internal_topics_in_mode():
            group_id, meter = new_group(clients), CpuMeter(system.processes())
            rate = worker.run(_read_with_confluent, clients, topic, group_id, records)
            values = {KAFKA_CLIENT_RATE: rate, KAFKA_CLIENT_CPU: meter.microseconds_per(records), NATIVE_RATE: rate}
        if isinstance(system, RayqueueSystem):
            group_id = new_group(clients)
            values[NATIVE_RATE] = worker.run(_read_with_rayqueue, system.connection, topic, group_id, records)
        return values

    with contextlib.ExitStack() as stack:
        topics = {system: stack.enter_context(system.topic()) for system in systems}
        for system, topic in topics.items():
            session.prepare_page_cache(records * RECORD_BYTES)
            session.worker(system.leader_node(topic)).run(_write, system.kafka_clients, topic, records)
            system.check_message_count(topic, records)
        return session.compare(systems, DEFAULT_TUNINGS, measure)


WORKLOAD = Workload("share-groups", in_both_modes(KAFKA_CLIENT_RATE, KAFKA_CLIENT_CPU, NATIVE_RATE), run)
