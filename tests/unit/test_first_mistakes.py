"""What people who come from Kafka or Ray get wrong first, and what they are told: what is wrong, and what to do."""

from __future__ import annotations

import asyncio
import concurrent.futures
import pickle
import warnings
from collections.abc import Callable
from typing import Any

import pytest

import rayqueue
from rayqueue.client import cluster_client
from rayqueue.client.cluster_client import SILENCE_MAX_S, ClusterClient
from rayqueue.client.serialization import header_pairs, timestamp_ms
from rayqueue.client.futures import BatchFuture, RecordFuture
from rayqueue.config.broker import BrokerConfig
from rayqueue.config.clients import AdminConfig
from rayqueue.config.topic import TopicConfig
from rayqueue.errors import BrokerNotAvailable, ConfigError, InvalidTopic, RayQueueError, SerializationError
from tests.seen_by import seen_by

ADDRESS = "127.0.0.1:1"  # nobody listens there, and nothing here asks


@pytest.mark.parametrize(
    ("make", "setting", "told"),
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
def test_config_error_names_the_relevant_setting(make: Callable[..., Any], setting: dict[str, Any], told: str) -> None:
    with pytest.raises(ConfigError) as caught:
        make(setting)
    assert told in str(caught.value)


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
def test_reading_before_subscribing_does_not_wait_for_ever(read: Callable[[Any], Any]) -> None:
    with (
        rayqueue.Consumer(bootstrap_servers=ADDRESS) as consumer,
        pytest.raises(RayQueueError),
    ):
        read(consumer)


def test_what_asyncio_is_told() -> None:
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


def test_a_future_is_not_kafka_pythons() -> None:
    for future in futures():
        with pytest.raises(AttributeError, match="result"):
            future.get(timeout=10)  # type: ignore[union-attr]


def test_concurrent_futures_cannot_wait_for_ours() -> None:
    for future in futures():
        with pytest.raises(AttributeError, match="flush"):
            concurrent.futures.wait([future])  # type: ignore[list-item]


def test_an_address_is_a_setting_like_others() -> None:
    with pytest.raises(ConfigError):
        rayqueue.Producer(ADDRESS)  # type: ignore[arg-type]


def test_what_is_pickled_into_a_task_says_what_to_pass_instead() -> None:
    with rayqueue.Consumer(bootstrap_servers=ADDRESS) as consumer, pytest.raises(TypeError):
        pickle.dumps(consumer)
    for future in futures():
        with pytest.raises(TypeError):
            pickle.dumps(future)


def test_seconds_are_no_milliseconds() -> None:
    with pytest.warns(RuntimeWarning):
        assert timestamp_ms(1_767_225_600) == 1_767_225_600
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert timestamp_ms(1_767_225_600_000) == 1_767_225_600_000


def test_one_name_is_no_list_of_letters() -> None:
    with rayqueue.Consumer(bootstrap_servers=ADDRESS) as consumer, pytest.raises(ConfigError):
        consumer.assign("clicks")  # type: ignore[arg-type]
    with rayqueue.AdminClient(ADDRESS) as admin, pytest.raises(ConfigError):
        admin.describe_topics("clicks")


@pytest.mark.parametrize("name", [["clicks"], {"clicks": 0}, rayqueue.TopicPartition("clicks", 0), b"clicks", None, 5])
def test_what_is_no_name_of_a_topic(name: Any) -> None:
    """It is told so before anybody is asked."""
    with rayqueue.AdminClient(ADDRESS) as admin:
        for ask in (admin.describe_topic, admin.describe_topic_config, lambda it: admin.create_partitions(it, 5)):
            with pytest.raises(InvalidTopic):
                ask(name)


def test_a_pattern_is_told_from_a_name_by_its_beginning() -> None:
    with rayqueue.AdminClient(ADDRESS) as admin, pytest.raises(InvalidTopic):
        admin.describe_topic("clicks-.*")


def test_headers_are_pairs() -> None:
    for headers in (5, "a=1", [("a", 1, 2)]):
        with pytest.raises(SerializationError):
            header_pairs(headers)  # type: ignore[arg-type]


def test_a_wrong_address_is_not_waited_for_in_silence(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    now = [0.0]
    later = lambda _: now.__setitem__(0, now[0] + SILENCE_MAX_S / 2)  # noqa: E731
    seen_by(monkeypatch, cluster_client, "time", monotonic=lambda: now[0], sleep=later)

    def call(_: float) -> None:
        raise BrokerNotAvailable("nobody there")

    client = ClusterClient(AdminConfig.parse({"bootstrap.servers": ADDRESS}))
    with pytest.raises(BrokerNotAvailable):
        client.retry(call, 10 * SILENCE_MAX_S)
    said = [record.getMessage() for record in caplog.records if record.name == cluster_client.__name__]
    assert sum("nobody there" in text for text in said) == 1
