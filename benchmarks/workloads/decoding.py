"""Reading Avro and Protobuf into columns: `read_topic` compared with `read_kafka` and confluent-kafka's deserializers.

Both sides read the same values from two partitions, and materialize one column for each of their 19 fields. Both use
the schema registry of the rayqueue cluster, which each task asks once.
"""

from __future__ import annotations

import contextlib
import functools
import json
import logging
import random
import time
from collections.abc import Callable
from typing import Any

import pyarrow as pa

import rayqueue
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import KAFKA, RAYQUEUE, Clients, Settings, System
from benchmarks.workloads.base import Workload

RECORDS = 200_000
DISTINCT_RECORDS = 10_000
PARTITIONS = 2  # `read_kafka` runs one task per partition.
# The fields resemble those of the demo's flights.
FIELDS = {
    **{f"count_{number}": "long" for number in range(9)},
    **{f"delay_{number}": "double" for number in range(5)},
    **{f"code_{number}": "string" for number in range(5)},
}
_AVRO_SCHEMA = {"type": "record", "name": "Flight", "fields": [{"name": n, "type": t} for n, t in FIELDS.items()]}


@functools.cache
def _message_class() -> Any:
    from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

    types = {"long": "TYPE_INT64", "double": "TYPE_DOUBLE", "string": "TYPE_STRING"}
    file = descriptor_pb2.FileDescriptorProto(name="flight.proto", syntax="proto3")
    message = file.message_type.add(name="Flight")
    for number, (name, kind) in enumerate(FIELDS.items(), 1):
        message.field.add(name=name, number=number, type=types[kind], label="LABEL_OPTIONAL")
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Flight"))


def _serialize(value_format: str, registry: Settings, topic: str) -> list[bytes]:
    """Registers the schema for a topic, and returns distinct values."""
    from confluent_kafka.schema_registry import SchemaRegistryClient
    from confluent_kafka.schema_registry.avro import AvroSerializer
    from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
    from confluent_kafka.serialization import MessageField, SerializationContext

    source = random.Random(0)
    draw: dict[str, Callable[[], Any]] = {
        "long": lambda: source.randrange(3000),
        "double": lambda: source.uniform(-30, 300),
        "string": lambda: source.randbytes(3).hex(),
    }
    rows: list[Any] = [{name: draw[kind]() for name, kind in FIELDS.items()} for _ in range(DISTINCT_RECORDS)]
    client, context = SchemaRegistryClient(dict(registry)), SerializationContext(topic, MessageField.VALUE)
    if value_format == "Avro":
        serializer = AvroSerializer(client, json.dumps(_AVRO_SCHEMA))
    else:
        serializer, rows = ProtobufSerializer(_message_class(), client), [_message_class()(**row) for row in rows]
    return [serializer(row, context) for row in rows]


def _write(clients: Clients, topic: str, values: list[bytes], records: int) -> None:
    with clients.writer(topic, {"linger.ms": 20}) as writer:
        for start in range(0, records, len(values)):
            writer.send_values(values[: records - start])
            writer.flush()


@functools.cache
def _deserializer(value_format: str, registry: tuple[tuple[str, Any], ...]) -> Any:
    """Returns the deserializer of this worker process, so that it looks up the schema only once."""
    from confluent_kafka.schema_registry import SchemaRegistryClient
    from confluent_kafka.schema_registry.avro import AvroDeserializer
    from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer

    if value_format == "Avro":
        return AvroDeserializer(SchemaRegistryClient(dict(registry)))
    return ProtobufDeserializer(_message_class())


def _deserialize(table: pa.Table, value_format: str, registry: Settings, topic: str) -> pa.Table:
    from confluent_kafka.serialization import MessageField, SerializationContext

    deserializer = _deserializer(value_format, tuple(registry.items()))
    context = SerializationContext(topic, MessageField.VALUE)
    rows = [deserializer(value, context) for value in table["value"].to_pylist()]
    if value_format == "Avro":
        return pa.Table.from_pylist(rows)
    # This is several times faster than `MessageToDict`.
    return pa.table({name: [getattr(row, name) for row in rows] for name in FIELDS})


def _run(value_format: str, metric: Metric, session: Session) -> dict[Metric, Figure]:
    import ray.data

    systems, ours = session.systems(brokers=1), session.rayqueue(brokers=1)
    records = int(session.scaled(RECORDS))
    ray.data.DataContext.get_current().enable_progress_bars = False
    logging.getLogger("ray.data").setLevel(logging.ERROR)

    def read(system: System, end_offset: int | None = None) -> ray.data.Dataset:
        if system is ours:
            options = {"columns": list(FIELDS), "value_format": "registry", **ours.connection}
            return rayqueue.read_topic(topics[ours], end_offset=end_offset or "latest", **options)
        arguments = value_format, ours.schema_registry, topics[ours]
        dataset = system.read_dataset(topics[system], end_offset)
        return dataset.map_batches(_deserialize, batch_format="pyarrow", batch_size=10_000, fn_args=arguments)

    def measure(system: System, settings: Settings) -> dict[Metric, float]:
        # Ray stops idle workers. This short read starts them again before the clock starts.
        read(system, end_offset=100).materialize()
        started = time.perf_counter()
        dataset = read(system).materialize()
        seconds = time.perf_counter() - started
        if (dataset.count(), dataset.columns()) != (records, list(FIELDS)):
            raise AssertionError(f"The dataset from {system.name} has other rows or columns than its topic: {dataset}")
        return {metric: records / seconds}

    with contextlib.ExitStack() as stack:
        topics = {system: stack.enter_context(system.topic(PARTITIONS)) for system in systems}
        values = _serialize(value_format, ours.schema_registry, topics[ours])
        for system, topic in topics.items():
            session.worker(system.leader_node(topic)).run(_write, system.kafka_clients, topic, values, records)
            system.check_message_count(topic, records)
        return session.compare(systems, {RAYQUEUE: [{}], KAFKA: [{}]}, measure, peer="read_kafka")


def _workload(value_format: str) -> Workload:
    name, title = value_format.lower(), f"Ray Data read of {value_format} as columns"
    metric = Metric(f"decoding_{name}", title, "records/s", higher_is_better=True)
    return Workload(f"decoding-{name}", [metric], functools.partial(_run, value_format, metric))


AVRO = _workload("Avro")
PROTOBUF = _workload("Protobuf")
