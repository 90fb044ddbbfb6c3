"""Resending a stored record through the console's API."""

from __future__ import annotations

import json
from typing import Any

import pyarrow as pa
import pytest

import rayqueue
from tests.common.security.support import PASSWORD, TOKEN, SecureEnv
from tests.console.support import Api, Response
from tests.support.env import TIMEOUT, take, unique_name
from tests.support.queue_support import reject

HEADERS = [("trace", b"\xff"), ("trace", None), (" a=b ", b"")]
ORDERS = pa.schema([("id", pa.int64()), pa.field("total", pa.float64(), nullable=False)])
LENIENT = {"schema.validation": "lenient"}


@pytest.fixture(scope="module")
def producer(secure: SecureEnv) -> rayqueue.Producer:
    return secure.open(rayqueue.Producer(**secure.superuser))


@pytest.fixture
def api(secure: SecureEnv) -> Api:
    return Api(secure.cluster.console_url, TOKEN)


def resend(api: Api, source: str, target: str, position: str = "0/0", **options: Any) -> Response:
    return api.post(f"/api/topics/{source}/messages/{position}/resend", {"topic": target, **options})


def read(secure: SecureEnv, topic: str, count: int) -> list[rayqueue.Message]:
    with rayqueue.Consumer(**secure.superuser) as consumer:
        consumer.assign([rayqueue.TopicPartition(topic, 0, 0)])
        return take(consumer, count)


def content(api: Api, topic: str, offset: int) -> dict[str, Any]:
    """Returns everything of a record except its position and its time."""
    fields = json.loads(api.get(f"/api/topics/{topic}/messages/0/{offset}").json()["json"])
    return {name: value for name, value in fields.items() if name not in ("topic", "offset", "timestamp")}


@pytest.mark.slow
def test_bytes_are_resent_unchanged_with_a_new_time(secure: SecureEnv, api: Api, producer: rayqueue.Producer) -> None:
    source, target = secure.topic(), secure.topic()
    records = [(b"\x00\xfe", b"\xff" * 5000, HEADERS), (b"", b"", None), (None, b"{ }\r\n", None), (b"k", None, None)]
    for offset, (key, value, headers) in enumerate(records):
        producer.produce(source, value, key, headers=headers).result(TIMEOUT)
        assert resend(api, source, target, f"0/{offset}").json() == {"partition": 0, "offset": offset}
    resent = read(secure, target, len(records))
    assert [(one.key, one.value, one.headers or None) for one in resent] == records
    assert resent[0].timestamp > read(secure, source, 1)[0].timestamp


@pytest.mark.slow
def test_rows_tombstones_and_rescued_records_are_resent(
    secure: SecureEnv, api: Api, producer: rayqueue.Producer
) -> None:
    source, target = (secure.topic(schema=ORDERS, key_column="id", config=LENIENT) for _ in range(2))
    producer.produce(source, {"id": 2**63 - 1, "total": 0.1}, headers=HEADERS)
    producer.produce(source, None, 7)
    rescued = pa.table({"key": [b"odd"], "rescued_value": [b"\xff"], "rescued_error": ["It is not JSON."]})
    producer.produce_batch(source, rescued).result(TIMEOUT)
    for offset in range(3):
        assert resend(api, source, target, f"0/{offset}").status == 200
        assert content(api, target, offset) == content(api, source, offset)


def test_key_survives_in_a_topic_without_the_key_column(
    secure: SecureEnv, api: Api, producer: rayqueue.Producer
) -> None:
    source = secure.topic(schema=ORDERS, key_column="id")
    target = secure.topic(schema=ORDERS.append(pa.field("key", pa.string())))
    producer.produce(source, {"id": 7, "total": 1.5}).result(TIMEOUT)
    assert resend(api, source, target).status == 200
    (record,) = read(secure, target, 1)
    assert (record.key, record.value) == ((7).to_bytes(8), {"id": 7, "total": 1.5, "key": None})


def test_json_becomes_a_row_of_a_typed_topic(secure: SecureEnv, api: Api, producer: rayqueue.Producer) -> None:
    source, target = secure.topic(), secure.topic(schema=ORDERS)
    producer.produce(source, b'{"id": 1, "total": 2.5}', b"key", headers=HEADERS)
    producer.produce(source, b"\xff").result(TIMEOUT)
    assert resend(api, source, target).status == 200
    (record,) = read(secure, target, 1)
    assert (record.key, record.value, record.headers) == (b"key", {"id": 1, "total": 2.5}, HEADERS)
    assert resend(api, source, target, "0/1").error == (400, "SchemaMismatch")


@pytest.mark.slow
def test_row_is_rejected_if_it_would_lose_a_column(secure: SecureEnv, api: Api, producer: rayqueue.Producer) -> None:
    value = pa.field("value", pa.binary())
    source = secure.topic(schema=pa.schema([value, ("offset", pa.int64())]))
    producer.produce(source, {"value": b"x", "offset": 1}).result(TIMEOUT)
    for target in (secure.topic(), secure.topic(schema=pa.schema([value]))):
        assert resend(api, source, target).error == (400, "SchemaMismatch")


@pytest.mark.slow
def test_record_keeps_its_partition_in_its_own_topic(secure: SecureEnv, api: Api, producer: rayqueue.Producer) -> None:
    secure.admin.create_topic(topic := unique_name("t"), partitions=2)
    for partition in range(2):  # The key belongs to only one of them.
        producer.produce(topic, b"x", b"key", partition).result(TIMEOUT)
        assert resend(api, topic, topic, f"{partition}/0").json() == {"partition": partition, "offset": 1}
    assert resend(api, topic, topic, partition=1).json() == {"partition": 1, "offset": 2}


def test_missing_record_or_target_is_reported(secure: SecureEnv, api: Api) -> None:
    topic = secure.topic(records=2)
    secure.admin.delete_records([rayqueue.TopicPartition(topic, 0, 1)])
    for position in ("0/0", "0/2"):
        assert resend(api, topic, topic, position).error == (404, "OffsetOutOfRange")
    assert resend(api, topic, topic, "1/0").error == (404, "UnknownTopicOrPartition")
    assert resend(api, topic, topic, "0/1", partition=1).error == (404, "UnknownTopicOrPartition")


@pytest.mark.slow
def test_user_must_read_the_source_and_write_the_target(secure: SecureEnv) -> None:
    source, target = secure.topic(records=1), secure.topic(records=1)
    api = Api(secure.cluster.console_url).log_in(secure.user(f"read topic {source}", f"write topic {target}"), PASSWORD)
    assert resend(api, source, target).status == 200
    for forbidden in ((source, source), (target, target), (target, source)):
        assert resend(api, *forbidden).error == (403, "TopicAuthorizationFailed")


@pytest.mark.slow
def test_dead_letter_is_copied_only_to_an_unrelated_topic(secure: SecureEnv, api: Api) -> None:
    queue = rayqueue.Queue(name=unique_name("jobs"), **secure.superuser)
    queue.put("a")
    reject(queue, 1)
    queue.dead_letters.put("b")  # It has no headers.
    letters, other = f"dlq.{queue.name}", secure.topic()
    for position in ("0/0", "0/1"):
        assert api.get(f"/api/topics/{letters}/messages/{position}/dead-letter").json()["group"] == queue.name
        for target in (letters, queue.name):
            assert resend(api, letters, target, position).error == (400, "ConfigError")
    assert resend(api, letters, other).status == 200
    assert api.get(f"/api/topics/{other}/messages/0/0/dead-letter").json() is None
    queue.shutdown()
