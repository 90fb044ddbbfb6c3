"""What a producer reports without being asked: failures that went unnoticed, and records that have already expired."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pyarrow as pa
import pytest

import rayqueue
from rayqueue import errors
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env

pytestmark = pytest.mark.usefixtures("wrong_producer_clock")

DAY_MS = 86_400_000
# The leader rejects a record with this timestamp, after the producer has accepted it.
FAR_FUTURE_MS = int(time.time() * 1000) + 365 * DAY_MS
REJECTED_TABLE = pa.table({"value": [b"a", b"b"], "timestamp": pa.array([FAR_FUTURE_MS] * 2, pa.timestamp("ms"))})


def logged(caplog: pytest.LogCaptureFixture, level: int) -> list[str]:
    records = [record for record in caplog.records if record.name == "rayqueue.producer"]
    return [record.getMessage() for record in records if record.levelno == level]


def test_block_raises_the_error_of_records_that_failed_unnoticed(env: Env, caplog):
    good, bad = env.topic(), env.topic(3)
    with pytest.raises(errors.InvalidTimestamp, match=f"7 records to '{bad}'"), env.producer() as producer:
        for _ in range(5):
            producer.produce(bad, b"x", timestamp=FAR_FUTURE_MS)
        producer.produce_batch(bad, REJECTED_TABLE)
        producer.produce(good, b"1")
    assert env.read_numbers(good) == [1]
    assert logged(caplog, logging.ERROR) == []


def test_each_record_of_a_batch_is_noticed_separately(env: Env):
    topic = env.topic(2)
    with pytest.raises(errors.InvalidTimestamp, match=" 1 record "), env.producer(linger_ms=100) as producer:
        futures = [producer.produce(topic, b"x", timestamp=FAR_FUTURE_MS) for _ in range(3)]
        futures.append(producer.produce(topic, b"x", timestamp=FAR_FUTURE_MS, on_delivery=lambda *_: None))
        wait_until(lambda: not len(producer), TIMEOUT)
        assert futures[0].done() and repr(futures[0])  # Neither gives the application the error.
        for future in futures[1:] * 2:
            assert isinstance(future.exception(TIMEOUT), errors.InvalidTimestamp)


def catch_result(future: Any) -> None:
    with suppress(errors.InvalidTimestamp):
        future.result(TIMEOUT)


@pytest.mark.parametrize("inspect", [catch_result, lambda future: future.exception(TIMEOUT)], ids=["result", "error"])
@pytest.mark.parametrize("is_done", [False, True])
def test_block_ends_normally_if_the_futures_were_inspected(env: Env, inspect: Callable[[Any], object], is_done: bool):
    topic = env.topic()
    with env.producer(linger_ms=20) as producer:
        futures = [
            producer.produce(topic, b"x", timestamp=FAR_FUTURE_MS),
            producer.produce_batch(topic, REJECTED_TABLE),
        ]
        if is_done:
            wait_until(lambda: not len(producer), TIMEOUT)
        for future in futures:
            inspect(future)
    assert producer.metrics()["record-error-total"] == 3


@pytest.mark.blocking_only
def test_done_callback_notices_a_failure_but_a_wait_that_timed_out_does_not(env: Env):
    topic, done = env.topic(), []
    with pytest.raises(errors.InvalidTimestamp, match=" 1 record "), env.producer(linger_ms=10_000) as producer:
        producer.produce(topic, b"x", timestamp=FAR_FUTURE_MS).add_done_callback(done.append)
        with pytest.raises(errors.RequestTimeout):
            producer.produce(topic, b"x", timestamp=FAR_FUTURE_MS).result(0)
    assert len(done) == 1


def test_block_ends_normally_after_an_aborted_transaction(env: Env, group, caplog):
    topic = env.topic()
    producer = env.producer(transactional_id=group)
    with producer, pytest.raises(errors.TransactionAbortable), producer.transaction():
        producer.produce(topic, b"x", timestamp=FAR_FUTURE_MS)
    assert logged(caplog, logging.ERROR) == []


def test_exception_of_the_block_is_kept_and_the_failure_is_logged(env: Env, caplog):
    topic = env.topic()
    with pytest.raises(ZeroDivisionError), env.producer() as producer:
        producer.produce(topic, b"x", timestamp=FAR_FUTURE_MS)
        raise ZeroDivisionError
    (message,) = logged(caplog, logging.ERROR)
    assert "InvalidTimestamp" in message


@pytest.mark.parametrize("timeout", [None, TIMEOUT])
def test_flush_and_close_raise_each_failure_once(env: Env, caplog, timeout: float | None):
    topic, producer = env.topic(), env.producer()
    first = producer.produce_batch(topic, REJECTED_TABLE)
    with pytest.raises(errors.InvalidTimestamp, match=" 2 records "):
        producer.flush(timeout)
    assert producer.flush(timeout) == 0

    producer.produce(topic, b"x", timestamp=FAR_FUTURE_MS)
    producer.produce(topic, b"1")
    assert isinstance(first.exception(TIMEOUT), errors.InvalidTimestamp)  # This must not hide the second failure.
    with pytest.raises(errors.InvalidTimestamp, match=" 1 record "):
        producer.close(timeout)
    assert (producer.close(), env.read_numbers(topic)) == (0, [1])
    assert logged(caplog, logging.ERROR) == []


@pytest.mark.blocking_only
def test_flush_in_a_callback_leaves_the_failure_to_the_application(env: Env):
    topic, producer, results = env.topic(), env.producer(), []
    producer.produce(topic, b"x", timestamp=FAR_FUTURE_MS)
    producer.produce(topic, b"1", on_delivery=lambda *_: results.append(producer.flush()))
    wait_until(lambda: results == [0], TIMEOUT)
    with pytest.raises(errors.InvalidTimestamp):
        producer.flush()


@pytest.mark.blocking_only
def test_abandoned_producer_logs_the_failure(env: Env, caplog):
    topic, producer = env.topic(), rayqueue.Producer(bootstrap_servers=env.servers)
    producer.produce(topic, b"x", timestamp=FAR_FUTURE_MS)
    producer.produce(topic, b"1").result(TIMEOUT)
    del producer
    wait_until(lambda: any(topic in message for message in logged(caplog, logging.ERROR)), TIMEOUT)


@pytest.mark.slow
def test_block_does_not_raise_for_records_that_close_has_counted(single: Env):
    topic = single.topic()
    with single.producer() as producer:
        producer.produce(topic, b"1").result(TIMEOUT)
        single.cluster.stop_replica(0)
        producer.produce(topic, b"2")
        assert producer.close(0) == 1


@pytest.mark.slow
def test_block_raises_delivery_timeout_if_any_record_may_have_been_written(single: Env):
    topic = single.topic()
    with (
        pytest.raises(errors.DeliveryTimeout, match="2 records"),
        single.producer(delivery_timeout_ms=1500) as producer,
    ):
        producer.produce(topic, b"x", timestamp=FAR_FUTURE_MS)
        wait_until(lambda: not len(producer), TIMEOUT)
        single.cluster.stop_replica(0)
        producer.produce(topic, b"x")


def test_expired_records_cause_one_warning_for_each_topic(env: Env, caplog):
    first, second = (env.topic(config={"retention.ms": "7d"}) for _ in range(2))
    now_ms = int(time.time() * 1000)
    env.fill(first, 1, timestamp=now_ms - 6 * DAY_MS)
    assert logged(caplog, logging.WARNING) == []
    env.fill_batches(first, 3, timestamp=now_ms - 8 * DAY_MS)
    times = pa.array([now_ms, now_ms - 8 * DAY_MS], pa.timestamp("ms"))
    env.write_table(second, pa.table({"value": [b"1", b"2"], "timestamp": times}))
    # The I/O thread leaves its log records to another thread, so a warning can follow the acknowledgement.
    wait_until(lambda: len(logged(caplog, logging.WARNING)) >= 2, TIMEOUT)
    for topic, message in zip((first, second), logged(caplog, logging.WARNING), strict=True):
        assert topic in message and "retention.ms" in message


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "timestamp"),
    [
        ({"retention.ms": -1}, 1000),
        ({"message.timestamp.type": "LogAppendTime"}, 1000),
        ({"cleanup.policy": "compact"}, 1000),
        ({}, -1000),
    ],
)
def test_old_records_that_retention_keeps_cause_no_warning(env: Env, caplog, config: dict[str, Any], timestamp: int):
    env.fill(env.topic(config={"retention.ms": "7d"} | config), 1, key=b"k", timestamp=timestamp)
    assert logged(caplog, logging.WARNING) == []
