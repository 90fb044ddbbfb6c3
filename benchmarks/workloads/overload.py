"""The latency of a light client while another client overloads the process that leads its partition.

The light client sends 100 records per second, and a consumer receives them. The other client has 300 connections to the
leader. Each repeats an expensive Kafka request as soon as it has the response: the metadata of 1,000 partitions, the
metadata of 25,000 missing topics, or the offsets of 25,000 partitions. The workload fails if the leader changes.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import rayqueue
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import wait_until
from benchmarks.workloads.base import VALUE_SIZE, Workload
from benchmarks.workloads.latency import receiver, sender
from rayqueue.cli.perf.latency import percentiles_ms
from rayqueue.common.network.framing import NO_CLIENT_ID, REQUEST_HEADER, SIZE
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.codec import MAX_ELEMENTS, Message, load_schemas

LATENCY = Metric("overload_p99", "Latency p99 of a light client while another one overloads the node", "ms")

CONNECTIONS = 300
PARTITIONS = 1000
RATE = 100
MEASURED_S = 5.0
STOP_CHECK_INTERVAL_S = 0.1


def _frame(api: apis.KafkaApi, version: int, body: Message) -> bytes:
    """Encodes a request in a version without tagged fields."""
    header = bytearray(REQUEST_HEADER.pack(api.key, version, 1, NO_CLIENT_ID))
    payload = load_schemas(api.key, version)[0].encode(body, header)
    return SIZE.pack(len(payload)) + payload


@contextlib.contextmanager
def _flood(endpoint: str, token: str | None, topic: str) -> Iterator[Callable[[], int]]:
    """Overloads a process until the block ends. It yields a function that returns the number of responses so far."""
    host, _, port = endpoint.rpartition(":")
    # The server closes a new connection whose first request waits too long, so a small one precedes the flood.
    greeting = [_frame(apis.API_VERSIONS, 0, {})]
    if token is not None:
        greeting += [
            _frame(apis.SASL_HANDSHAKE, 1, {"mechanism": "PLAIN"}),
            _frame(apis.SASL_AUTHENTICATE, 0, {"auth_bytes": f"\0flood\0{token}".encode()}),
        ]
    partitions = [{"partition_index": number % PARTITIONS, "timestamp": -1} for number in range(MAX_ELEMENTS - 1)]
    requests = [
        _frame(apis.METADATA, 1, {"topics": None}),
        _frame(apis.METADATA, 1, {"topics": [{"name": f"missing-{number}"} for number in range(MAX_ELEMENTS)]}),
        _frame(apis.LIST_OFFSETS, 1, {"topics": [{"name": topic, "partitions": partitions}]}),
    ]
    must_stop, responses = threading.Event(), 0

    async def repeat(request: bytes, all_connected: asyncio.Barrier) -> None:
        nonlocal responses
        reader, writer = await asyncio.open_connection(host.strip("[]"), int(port))

        async def call(frame: bytes) -> None:
            writer.write(frame)
            await reader.readexactly(SIZE.unpack(await reader.readexactly(SIZE.size))[0])

        with contextlib.closing(writer):
            for frame in greeting:
                await call(frame)
            await all_connected.wait()
            while True:
                await call(request)
                responses += 1

    async def run_all() -> None:
        all_connected = asyncio.Barrier(CONNECTIONS)
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(repeat(requests[at % len(requests)], all_connected)) for at in range(CONNECTIONS)
            ]
            while not must_stop.is_set():
                await asyncio.sleep(STOP_CHECK_INTERVAL_S)
            for task in tasks:
                task.cancel()

    def count_responses() -> int:
        if flood.done():
            flood.result()  # Raises the error that has ended the flood.
        return responses

    with ThreadPoolExecutor(1) as executor:
        flood = executor.submit(asyncio.run, run_all())
        try:
            wait_until(lambda: count_responses() > 0, "a response to the overloading client")
            yield count_responses
        finally:
            must_stop.set()


def run(session: Session) -> dict[Metric, Figure]:
    system = session.rayqueue(brokers=1)
    records = max(RATE, int(RATE * session.scaled(MEASURED_S)))

    with (
        rayqueue.AdminClient(**system.connection) as admin,
        system.topic(PARTITIONS) as wide_topic,
        system.topic() as topic,
    ):
        node, before = session.node_apart_from(system.leader_node(topic)), admin.describe_topic(topic).partitions[0]

        def measure() -> dict[Metric, float]:
            with (
                session.worker(node, 0).prepare(sender, system.clients, topic, {"linger.ms": 0}) as send,
                session.worker(node, 1).prepare(receiver, system.clients, topic) as receive,
            ):
                wait_for_latencies = receive.start(records)
                send(records, RATE, VALUE_SIZE)
                return {LATENCY: percentiles_ms(wait_for_latencies())["p99"]}

        flooding = session.worker(node, 2).prepare(_flood, before.endpoint, system.connection["token"], wide_topic)
        with flooding as count_responses:
            figures = session.repeat(measure)
            count_responses()
        if admin.describe_topic(topic).partitions[0].leader_epoch != before.leader_epoch:
            raise AssertionError("The leader failed over while it was overloaded.")
    # The leader stays slow for many seconds after the flood, which would distort the next workload.
    session.stop_clusters()
    return figures


WORKLOAD = Workload("overload", [LATENCY], run)
