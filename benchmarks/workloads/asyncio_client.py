"""The throughput of the asyncio clients, compared with rayqueue's own blocking clients.

Both sides run the same loop with the same settings, and both consumers read over a socket. The asyncio side uses the
standard library's event loop. The round trip awaits the acknowledgement of each record and reads it back before it
sends the next one.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import time
from collections.abc import Callable
from typing import Any

import rayqueue
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import RAYQUEUE
from benchmarks.workloads.base import VALUE_SIZE, Workload
from benchmarks.workloads.records import PRODUCER_TUNINGS
from rayqueue import aio
from rayqueue.cli.perf.payload import checksum_values
from rayqueue.cli.perf.throughput import READ_TIMEOUT_S, RECORDS_PER_CALL, value_pool

PRODUCE_RATE = Metric("asyncio_produce", "asyncio `produce()`", "records/s", higher_is_better=True)
CONSUME_RATE = Metric("asyncio_consume", "asyncio `consume()`", "records/s", higher_is_better=True)
ROUND_TRIP_RATE = Metric("asyncio_round_trip", "asyncio round trip", "records/s", higher_is_better=True)
METRICS = [PRODUCE_RATE, CONSUME_RATE, ROUND_TRIP_RATE]

RECORDS = 500_000
ROUND_TRIPS = 3_000
_PEER = "blocking client"


def _values(count: int) -> list[bytes]:
    return list(itertools.islice(itertools.cycle(value_pool(VALUE_SIZE)), count))


def _check(received: list[Any], sent: list[bytes]) -> None:
    if checksum_values(received) != checksum_values(sent):
        raise AssertionError("The values that were read differ from the values that were written.")


def _blocking(connection: dict[str, Any], topic: str, records: int, round_trips: int) -> list[float]:
    """Returns the rate for each of `METRICS`."""
    values, echoes = _values(records), _values(round_trips)
    received: list[Any] = []
    with (
        rayqueue.Producer(PRODUCER_TUNINGS[RAYQUEUE][0], **connection) as bulk_producer,
        rayqueue.Producer(**connection) as producer,
        rayqueue.Consumer(topic, auto_offset_reset="earliest", mapped_reads=False, **connection) as consumer,
    ):
        for client in (bulk_producer, producer):  # These records open the connections.
            client.produce(topic, b"").result()
            consumer.poll(READ_TIMEOUT_S)
        consumer.pause(*consumer.assignment())

        started = time.perf_counter()
        for value in values:
            bulk_producer.produce(topic, value)
        bulk_producer.flush()
        produced = time.perf_counter()

        consumer.resume(*consumer.assignment())
        while len(received) < records and (messages := consumer.consume(RECORDS_PER_CALL, READ_TIMEOUT_S)):
            received += [message.value for message in messages]
        consumed = time.perf_counter()

        for value in echoes:
            producer.produce(topic, value).result()
            message = consumer.poll(READ_TIMEOUT_S)
            received.append(message.value if message else b"")
        ended = time.perf_counter()
    _check(received, values + echoes)
    return [records / (produced - started), records / (consumed - produced), round_trips / (ended - consumed)]


async def _with_asyncio(connection: dict[str, Any], topic: str, records: int, round_trips: int) -> list[float]:
    values, echoes = _values(records), _values(round_trips)
    received: list[Any] = []
    async with (
        aio.Producer(PRODUCER_TUNINGS[RAYQUEUE][0], **connection) as bulk_producer,
        aio.Producer(**connection) as producer,
        aio.Consumer(topic, auto_offset_reset="earliest", mapped_reads=False, **connection) as consumer,
    ):
        for client in (bulk_producer, producer):
            await client.send_and_wait(topic, b"")
            await consumer.poll(READ_TIMEOUT_S)
        consumer.pause(*consumer.assignment())

        started = time.perf_counter()
        for value in values:
            await bulk_producer.produce(topic, value)
        await bulk_producer.flush()
        produced = time.perf_counter()

        consumer.resume(*consumer.assignment())
        while len(received) < records and (messages := await consumer.consume(RECORDS_PER_CALL, READ_TIMEOUT_S)):
            received += [message.value for message in messages]
        consumed = time.perf_counter()

        for value in echoes:
            await producer.send_and_wait(topic, value)
            message = await consumer.poll(READ_TIMEOUT_S)
            received.append(message.value if message else b"")
        ended = time.perf_counter()
    _check(received, values + echoes)
    return [records / (produced - started), records / (consumed - produced), round_trips / (ended - consumed)]


def _asyncio(*arguments: Any) -> list[float]:
    # Ray workers make uvloop the default loop.
    with contextlib.closing(asyncio.SelectorEventLoop()) as loop:
        return loop.run_until_complete(_with_asyncio(*arguments))


def run(session: Session) -> dict[Metric, Figure]:
    system = session.rayqueue(brokers=1)
    records, round_trips = int(session.scaled(RECORDS)), int(session.scaled(ROUND_TRIPS))

    def measure(load: Callable[..., list[float]]) -> list[float]:
        with system.topic() as topic:
            worker = session.worker(session.node_apart_from(system.leader_node(topic)))
            session.prepare_page_cache(records * VALUE_SIZE)
            return worker.run(load, system.connection, topic, records, round_trips)

    rounds = session.alternate(
        {RAYQUEUE: functools.partial(measure, _asyncio), _PEER: functools.partial(measure, _blocking)}
    )
    return {
        metric: Figure([rates[index] for rates in rounds[RAYQUEUE]], _PEER, [rates[index] for rates in rounds[_PEER]])
        for index, metric in enumerate(METRICS)
    }


WORKLOAD = Workload("asyncio", METRICS, run)
