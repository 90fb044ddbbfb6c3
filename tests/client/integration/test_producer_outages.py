"""The waits of both producers and of the command during an outage. The limit of two minutes is shortened."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pyarrow as pa
import pytest
from click.testing import CliRunner

from rayqueue import aio, errors
from rayqueue.cli.produce import produce
from tests.support.env import TIMEOUT, Env

LARGE_TABLE = pa.table({"value": [(b"%d" % number).ljust(1000, b".") for number in range(300)]})
SMALL_BUFFER = {"buffer_memory": 100_000}


@pytest.fixture(autouse=True)
def short_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayqueue.common.config.clients.OUTAGE_TIMEOUT_MS", 50)
    for module in ("sender", "core"):
        monkeypatch.setattr(f"rayqueue.client.producer.{module}.LEADER_CHECK_S", 0.02)


@pytest.fixture
def topic(single: Env) -> str:
    name = single.topic()
    single.fill(name, 1, start=1000)
    return name


@pytest.fixture
def outage(single: Env, topic: str) -> Iterator[ExitStack]:
    """Stops the only replica until the test closes the result."""
    with ExitStack() as stack:
        single.cluster.stop_replica(0)
        stack.callback(single.cluster.start_replica, 0)
        yield stack


def check_pending(error: errors.DeliveryTimeout) -> None:
    assert error.is_pending and error.__cause__.retriable


def test_blocking_waits_raise_and_the_records_arrive_later(single: Env, topic: str, outage: ExitStack) -> None:
    producer = single.producer()
    record, table = producer.produce(topic, b"1"), producer.produce_batch(topic, [{"value": b"2"}])
    for wait in (record.result, record.exception, table.result, producer.flush):
        with pytest.raises(errors.DeliveryTimeout) as raised:
            wait()
        check_pending(raised.value)
    outage.close()
    assert producer.close(TIMEOUT) == 0
    assert single.read_numbers(topic) == [1000, 1, 2]


def test_asyncio_waits_raise_and_the_records_arrive_later(single: Env, topic: str, outage: ExitStack) -> None:
    async def main() -> None:
        producer = aio.Producer(bootstrap_servers=single.servers)
        record, table = await producer.produce(topic, b"1"), await producer.produce_batch(topic, [{"value": b"2"}])
        for wait in (record, table, producer.flush()):
            with pytest.raises(errors.DeliveryTimeout) as raised:
                await wait
            check_pending(raised.value)
        outage.close()
        assert await producer.close(TIMEOUT) == 0

    asyncio.run(main())
    assert single.read_numbers(topic) == [1000, 1, 2]


def leave_block(env: Env, topic: str) -> None:
    with env.producer() as producer:
        producer.produce(topic, b"1")


def leave_async_block(env: Env, topic: str) -> None:
    async def main() -> None:
        async with aio.Producer(bootstrap_servers=env.servers) as producer:
            await producer.produce(topic, b"1")

    asyncio.run(main())


@pytest.mark.usefixtures("outage")
@pytest.mark.parametrize("leave", [leave_block, leave_async_block])
def test_end_of_a_block_gives_up_the_records(single: Env, topic: str, leave: Callable[[Env, str], None]) -> None:
    with pytest.raises(errors.DeliveryTimeout) as raised:
        leave(single, topic)
    assert not raised.value.is_pending and raised.value.__cause__.retriable


@pytest.mark.usefixtures("outage")
def test_outage_does_not_replace_the_exception_of_a_block(single: Env, topic: str) -> None:
    with pytest.raises(ZeroDivisionError), single.producer() as producer:
        producer.produce(topic, b"1")
        raise ZeroDivisionError


def failing_stream() -> pa.RecordBatchReader:
    def batches() -> Iterator[pa.RecordBatch]:
        yield from LARGE_TABLE.slice(0, 5).to_batches()
        raise OSError("The source has failed.")

    return pa.RecordBatchReader.from_batches(LARGE_TABLE.schema, batches())


@pytest.mark.parametrize(
    "data", [lambda: LARGE_TABLE, lambda: LARGE_TABLE.to_reader(20), failing_stream], ids=["table", "stream", "failing"]
)
@pytest.mark.parametrize("is_async", [False, True])
def test_large_input_continues_at_the_accepted_rows(
    single: Env, topic: str, outage: ExitStack, data: Callable[[], Any], is_async: bool
) -> None:
    def stall() -> errors.DeliveryTimeout:
        producer = single.producer(**SMALL_BUFFER)
        with pytest.raises(errors.DeliveryTimeout) as raised:
            producer.produce_batch(topic, data())
        outage.close()
        assert producer.close(TIMEOUT) == 0
        return raised.value

    async def stall_on_loop() -> errors.DeliveryTimeout:
        producer = aio.Producer(bootstrap_servers=single.servers, **SMALL_BUFFER)
        with pytest.raises(errors.DeliveryTimeout) as raised:
            await producer.produce_batch(topic, data())
        outage.close()
        assert await producer.close(TIMEOUT) == 0
        return raised.value

    error = asyncio.run(stall_on_loop()) if is_async else stall()
    assert error.is_pending and 0 < error.accepted_rows < len(LARGE_TABLE)
    assert single.read_numbers(topic) == [1000, *range(error.accepted_rows)]


@pytest.mark.usefixtures("outage")
def test_command_gives_up_and_counts_the_lines(single: Env, topic: str) -> None:
    result = CliRunner().invoke(produce, [topic, "--json", "--bootstrap-servers", single.servers], input="1\n2\n")
    assert isinstance(result.exception, errors.DeliveryTimeout) and not result.exception.is_pending
    assert '"failed":2' in result.stdout.replace(" ", "")
