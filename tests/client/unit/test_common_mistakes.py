"""Mistakes that users of Kafka or Ray often make, and the errors that they get."""

from __future__ import annotations

import asyncio
import concurrent.futures
import pickle
from collections.abc import Callable
from typing import Any

import pytest

import rayqueue
from rayqueue.client.conversion.serialization import header_pairs, timestamp_ms
from rayqueue.client.network import client as network
from rayqueue.client.producer.futures import BatchFuture, RecordFuture
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.topic import TopicConfig
from rayqueue.errors import BrokerNotAvailable, ConfigError, InvalidTopic, RayQueueError, SerializationError

ADDRESS = "127.0.0.1:1"  # No server listens on this port.


@pytest.mark.parametrize(
    ("make", "setting", "expected"),
    [
        (rayqueue.Producer, {"bootstrap.server": ADDRESS}, "bootstrap.servers"),
        (rayqueue.Producer, {"sasl.mechanism": "PLAIN"}, "sasl.mechanism"),
        (rayqueue.Producer, {"group.id": "g"}, "group.id"),
        (rayqueue.Producer, {"nonsense": 5}, "nonsense"),
        (rayqueue.Consumer, {"topics": ["clicks"]}, "topics"),
        (rayqueue.Producer, {"retries": "many"}, "retries"),
        (rayqueue.Producer, {"bootstrap.servers": "localhost"}, "bootstrap.servers"),
        (rayqueue.Producer, {"bootstrap.servers": "ray://head:10001"}, "bootstrap.servers"),
        (rayqueue.Producer, {"cluster": object()}, "cluster"),
        (rayqueue.Consumer, {"groupid": "g"}, "group.id"),
        (rayqueue.Consumer, {"linger.ms": 5}, "linger.ms"),
        (rayqueue.Consumer, {"enable.partition.eof": True}, "enable.partition.eof"),
        (rayqueue.Consumer, {"session.timeout.ms": 6000}, "session.timeout.ms"),
        (rayqueue.AdminClient, {"retention.ms": 5}, "retention.ms"),
        (BrokerConfig.parse, {"retention": "7d"}, "retention.ms"),
        (TopicConfig.parse, {"partitions": 6}, "partitions"),
        (TopicConfig.parse, {"replication.factor": 3}, "replication.factor"),
    ],
)
def test_config_error_names_the_relevant_setting(
    make: Callable[..., Any], setting: dict[str, Any], expected: str
) -> None:
    with pytest.raises(ConfigError) as caught:
        make(setting)
    assert expected in str(caught.value)


@pytest.mark.parametrize(
    "read",
    [
        lambda consumer: consumer.poll(0),
        lambda consumer: consumer.consume(5),
        lambda consumer: consumer.consume_arrow(),
        lambda consumer: next(iter(consumer)),
        lambda consumer: next(consumer.iter_batches()),
    ],
    ids=["poll", "consume", "consume_arrow", "for", "iter_batches"],
)
def test_reading_before_subscribing_raises(read: Callable[[Any], Any]) -> None:
    with (
        rayqueue.Consumer(bootstrap_servers=ADDRESS) as consumer,
        pytest.raises(RayQueueError),
    ):
        read(consumer)


def test_blocking_clients_cannot_be_awaited() -> None:
    async def read() -> None:
        with rayqueue.Consumer(bootstrap_servers=ADDRESS) as consumer:
            async for _ in consumer:  # type: ignore[attr-defined]
                pass

    async def wait(future: Any) -> None:
        await future

    with pytest.raises(TypeError):
        asyncio.run(read())
    for future in futures():
        with pytest.raises(TypeError):
            asyncio.run(wait(future))


def futures() -> tuple[RecordFuture, BatchFuture]:
    return RecordFuture(None, 0), BatchFuture("clicks", [])  # type: ignore[arg-type]


def test_future_get_points_to_result() -> None:
    for future in futures():
        with pytest.raises(AttributeError, match="result"):
            future.get(timeout=10)  # type: ignore[union-attr]


def test_concurrent_futures_wait_points_to_flush() -> None:
    for future in futures():
        with pytest.raises(AttributeError, match="flush"):
            concurrent.futures.wait([future])  # type: ignore[list-item]


def test_producer_rejects_a_positional_address() -> None:
    with pytest.raises(ConfigError):
        rayqueue.Producer(ADDRESS)  # type: ignore[arg-type]


def test_consumers_and_futures_cannot_be_pickled() -> None:
    with rayqueue.Consumer(bootstrap_servers=ADDRESS) as consumer, pytest.raises(TypeError):
        pickle.dumps(consumer)
    for future in futures():
        with pytest.raises(TypeError):
            pickle.dumps(future)


def test_timestamp_in_seconds_is_rejected() -> None:
    with pytest.raises(rayqueue.errors.SerializationError):
        timestamp_ms(1_767_225_600)
    assert [timestamp_ms(5), timestamp_ms(1_767_225_600_000)] == [5, 1_767_225_600_000]


def test_string_is_rejected_where_a_list_is_expected() -> None:
    with rayqueue.Consumer(bootstrap_servers=ADDRESS) as consumer, pytest.raises(ConfigError):
        consumer.assign("clicks")  # type: ignore[arg-type]
    with rayqueue.AdminClient(ADDRESS) as admin, pytest.raises(ConfigError):
        admin.describe_topics("clicks")


@pytest.mark.parametrize("name", [["clicks"], {"clicks": 0}, rayqueue.TopicPartition("clicks", 0), b"clicks", None, 5])
def test_invalid_topic_name_is_rejected_without_a_request(name: Any) -> None:
    with rayqueue.AdminClient(ADDRESS) as admin:
        for call in (
            admin.describe_topic,
            admin.describe_topic_config,
            lambda topic: admin.create_partitions(topic, 5),
        ):
            with pytest.raises(InvalidTopic):
                call(name)


def test_pattern_is_not_a_valid_topic_name() -> None:
    with rayqueue.AdminClient(ADDRESS) as admin, pytest.raises(InvalidTopic):
        admin.describe_topic("clicks-.*")


def test_headers_must_be_pairs() -> None:
    for headers in (5, "a=1", [("a", 1, 2)]):
        with pytest.raises(SerializationError):
            header_pairs(headers)  # type: ignore[arg-type]


@pytest.mark.slow
def test_long_retries_are_logged_once(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(network, "RETRY_WARNING_S", 0.0)
    with rayqueue.AdminClient(ADDRESS, request_timeout_ms="1s") as admin, pytest.raises(BrokerNotAvailable):
        admin.list_topics()
    assert sum(ADDRESS in record.getMessage() for record in caplog.records if record.levelname == "WARNING") == 1
