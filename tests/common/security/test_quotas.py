"""Quotas with real clients. The tests assert only lower bounds on durations, which load cannot break."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

import confluent_kafka
import pytest

import rayqueue
from rayqueue import errors
from rayqueue.common.protocol.controller import METADATA, MetadataRequest
from rayqueue.common.protocol.kafka import apis
from rayqueue.server.network.quotas import BURST_S
from rayqueue.server.replication.fetch_session import ConsumerSubscription
from rayqueue.testing import wait_until
from tests.common.security.support import PASSWORD, TOKEN, SecureEnv, connect
from tests.server.kafka.support import PRODUCE_VERSION, build_batch, produce_request, request_frame
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, take, unique_name
from tests.support.raw_connection import RawConnection

RATE = 100_000
# The burst and the last request are not paid for when a client finishes, and a request has at most a second's worth.
SECONDS = BURST_S + 1.7
RECORDS, VALUE = int(SECONDS * 20), bytes(RATE // 20)


@contextmanager
def throttled() -> Iterator[None]:
    started = time.monotonic()
    yield
    assert time.monotonic() - started > 0.5


def limited_user(env: SecureEnv, **limits: float) -> str:
    user = env.user("all topic *", "all group *")
    env.admin.set_quota(limits, user=user)
    return user


def test_small_kafka_request_counts_toward_the_quota(env: SecureEnv):
    """The first request takes the general path, and the second one takes the fast path."""
    topic, user = env.topic(), limited_user(env, producer_byte_rate=2000)
    connection, throttle_times = connect(env, user), []
    for value in (b"", bytes(100_000)):
        body = produce_request(topic, build_batch([value], timestamp=-1))
        throttle_times.append(connection.call(apis.PRODUCE, body, PRODUCE_VERSION)["throttle_time"])
    assert throttle_times[0] == 0 < throttle_times[1]


@pytest.mark.slow
def test_native_producer_is_throttled(env: SecureEnv):
    topic, user = env.topic(), limited_user(env, producer_byte_rate=RATE)
    settings = env.login(user, batch_size=len(VALUE), max_request_size=2 * len(VALUE))
    with throttled(), rayqueue.Producer(**settings) as producer:
        for _ in range(RECORDS):
            producer.produce(topic, VALUE)
    assert env.admin.describe_topic(topic).records == RECORDS


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["native", "kafka"])
def test_records_without_acks_are_appended_after_the_producer_has_closed(env: SecureEnv, kind: str):
    topic, user = env.topic(), limited_user(env, producer_byte_rate=2000)
    if kind == "native":
        producer = rayqueue.Producer(**env.login(user, acks=0))
    else:
        producer = confluent_kafka.Producer(env.kafka_login(user, acks=0))
    for _ in range(3):  # The first record causes a debt of more than a second.
        producer.produce(topic, bytes(4500))
        producer.flush()
    producer.close()
    del producer  # confluent-kafka disconnects when the object is freed.
    wait_until(lambda: env.admin.describe_topic(topic).records >= 2, TIMEOUT)
    env.admin.delete_quota(user=user)
    wait_until(lambda: env.admin.describe_topic(topic).records == 3, TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize(("version", "size"), [(3, 10), (9, 10), (9, 140_000)])
def test_abandoned_request_is_discarded_and_the_next_one_is_kept(env: SecureEnv, version: int, size: int):
    topic, user = env.topic(), limited_user(env, producer_byte_rate=2000)
    requests = [
        produce_request(topic, build_batch([value], timestamp=-1), acks=acks)
        for value, acks in ((bytes(4500), 0), (bytes(size), -1), (b"kept", 0))
    ]
    connection = connect(env, user)
    connection.socket.sendall(b"".join(request_frame(apis.PRODUCE, version, one, 1) for one in requests))
    connection.close()
    consumer = env.open(rayqueue.Consumer(topic, **env.superuser, auto_offset_reset="earliest"))
    assert take(consumer, 2)[1].value == b"kept"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["native", "share", "kafka"])
def test_consumer_is_throttled(env: SecureEnv, kind: str):
    topic, user, group = env.topic(), limited_user(env, consumer_byte_rate=RATE), unique_name("g")
    with rayqueue.Producer(**env.superuser) as producer:
        for _ in range(RECORDS):
            producer.produce(topic, VALUE).result(TIMEOUT)
    env.admin.alter_group_config(f"{group}-share", {"share.auto.offset.reset": "earliest"})
    with throttled():
        if kind == "native":
            take(env.open(rayqueue.Consumer(topic, **env.login(user, auto_offset_reset="earliest"))), RECORDS)
        elif kind == "share":
            take(env.open(rayqueue.ShareConsumer(topic, **env.login(user, group_id=f"{group}-share"))), RECORDS)
        else:
            consumer = env.open(closing(confluent_kafka.Consumer(env.kafka_login(user, group_id=group))))
            consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
            assert len(consumer.consume(RECORDS, TIMEOUT)) == RECORDS


@pytest.mark.slow
def test_reads_that_wait_for_the_quota_do_not_share_their_credit(env: SecureEnv, monkeypatch):
    partitions, read, held = 20, ConsumerSubscription.read, []

    async def count_held_reads(subscription, *arguments):
        held.append(sum(one.from_disk is not None for one in subscription.session.subscriptions.values()))
        return await read(subscription, *arguments)

    monkeypatch.setattr(ConsumerSubscription, "read", count_held_reads)
    topic = unique_name("t")
    env.admin.create_topic(topic, partitions=partitions)
    with rayqueue.Producer(**env.superuser) as producer:
        for partition in range(partitions):
            producer.produce(topic, bytes(int(SECONDS * RATE) // partitions), partition=partition).result(TIMEOUT)
    settings = env.login(limited_user(env, consumer_byte_rate=RATE), auto_offset_reset="earliest")
    take(env.open(rayqueue.Consumer(topic, **settings)), partitions)
    assert held and not any(held)


@pytest.mark.slow
def test_fetch_quota_counts_the_columns_that_are_not_sent(env: SecureEnv):
    topic = env.topic()
    settings = env.login(limited_user(env, consumer_byte_rate=RATE), auto_offset_reset="earliest")
    with rayqueue.Producer(**env.superuser) as producer:
        for _ in range(RECORDS // 4):
            producer.produce(topic, VALUE * 4).result(TIMEOUT)
    with rayqueue.Consumer(topic, columns=["key"], **settings) as consumer, throttled():
        assert sum(map(len, consumer.iter_batches(stop_at="latest"))) == RECORDS // 4
    assert consumer.metrics()["bytes-consumed-total"] < RATE / 2


@pytest.mark.slow
def test_throttled_worker_can_acknowledge(env: SecureEnv):
    name, user = unique_name("queue"), limited_user(env, consumer_byte_rate=1)
    # A timeout would replace the connection, and thus hide an acknowledgement that waits behind a fetch.
    queue = rayqueue.Queue(name=name, **env.login(user, request_timeout_ms=100_000))
    try:
        queue.put(VALUE)
        queue.put(VALUE)
        with queue.receive(timeout=TIMEOUT), pytest.raises(rayqueue.Empty):
            queue.get(timeout=0.1)
        assert (queue.qsize(), queue.in_flight()) == (1, 0)
        env.admin.delete_quota(user=user)
        assert queue.get_nowait() == VALUE
    finally:
        queue.shutdown()


@pytest.mark.slow
def test_debt_outlasts_the_connection_and_ends_with_the_quota(env: SecureEnv):
    topic, user = env.topic(), limited_user(env, producer_byte_rate=1)
    request = produce_request(topic, build_batch([bytes(10_000)], timestamp=-1))
    assert connect(env, user).call(apis.PRODUCE, request, PRODUCE_VERSION)["throttle_time"] > 9_000_000

    second = connect(env, user)
    assert second.call(apis.METADATA, {"topics": []})["throttle_time"] == 0
    waiting = second.send(apis.PRODUCE, request, PRODUCE_VERSION)
    assert connect(env, env.user("all topic *")).produce(topic, build_batch([b"v"], timestamp=-1))["base_offset"] == 1
    env.admin.delete_quota(user=user)
    assert second.receive(apis.PRODUCE, PRODUCE_VERSION, waiting)["throttle_time"] == 0


@pytest.mark.slow
def test_request_time_is_limited(env: SecureEnv):
    connection = connect(env, limited_user(env, request_percentage=0.01))
    names = [{"name": f"missing-{number}"} for number in range(2000)]
    assert connection.call(apis.METADATA, {"topics": names})["throttle_time"] > 0


@pytest.mark.slow
def test_only_request_of_a_connection_is_charged(env: SecureEnv):
    user, (host, port) = limited_user(env, request_percentage=0.2), env.cluster.bootstrap_servers.split(":")
    first, second = (env.open(closing(RawConnection(host, int(port), PASSWORD, user))) for _ in range(2))
    first.call(METADATA, MetadataRequest([f"missing-{number}" for number in range(20_000)]))
    with pytest.raises(errors.RequestTimeout):
        second.call(METADATA, MetadataRequest([]), timeout_s=0.2)


def test_quotas_are_managed_with_kafkas_apis_and_the_command_line(env: SecureEnv):
    connection, client_id = connect(env, env.user("alter_configs cluster")), unique_name("client")
    entity = [{"entity_type": "user", "entity_name": None}, {"entity_type": "client-id", "entity_name": client_id}]

    def alter(key: str, value: float) -> int:
        entries = [{"entity": entity, "ops": [{"key": key, "value": value, "remove": False}]}]
        return connection.call(apis.ALTER_CLIENT_QUOTAS, {"entries": entries})["entries"][0]["error_code"]

    def describe(strict: bool) -> list:
        components = [{"entity_type": "client-id", "match_type": 0, "match": client_id}]
        return connection.call(apis.DESCRIBE_CLIENT_QUOTAS, {"components": components, "strict": strict})["entries"]

    assert [alter("producer_byte_rate", 0.5), alter("unknown", 1), alter("producer_byte_rate", 1024)] == [42, 42, 0]
    assert describe(strict=False) == [{"entity": entity, "values": [{"key": "producer_byte_rate", "value": 1024}]}]
    assert not describe(strict=True)

    cli, names = Cli(env.cluster.bootstrap_servers), ("--user", "*", "--client-id", client_id)
    cli.environment["RAYQUEUE_TOKEN"] = TOKEN
    cli("quota", "set", *names, "--fetch", "1MiB")
    (quota,) = (one for one in cli.json("quota", "list") if one["client_id"] == client_id)
    assert (quota["user"], quota["producer_byte_rate"], quota["consumer_byte_rate"]) == ("*", 1024, 1 << 20)
    assert client_id in cli("quota", "list").stdout
    cli("quota", "delete", "--yes", *names)
    cli("quota", "delete", "--yes", *names, status=1)


@pytest.mark.parametrize("limits", [{"producer_byte_rate": 0}, {"request_percentage": "all"}, {"speed": 1}])
def test_invalid_quota_is_rejected(env: SecureEnv, limits: dict):
    with pytest.raises(errors.ConfigError):
        env.admin.set_quota(limits, user="ana")
