"""A user whose requests wait does not keep `queued.max.bytes` from the other users."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import closing, suppress

import pytest

import rayqueue
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.security.quotas import QuotaType
from rayqueue.server.network.server import Server
from rayqueue.server.network.throttle import Throttle
from rayqueue.testing import InProcessCluster, wait_until
from tests.common.security.conftest import CONFIG
from tests.common.security.support import PASSWORD, SecureEnv, connect
from tests.server.kafka.support import PRODUCE_VERSION, build_batch, produce_request, request_frame
from tests.server.schema_registry.support import Rest, basic
from tests.support.env import TIMEOUT, unique_name

CONNECTIONS = 4
LARGE = bytes(900_000)  # One such request uses up the budget for requests.


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    config = CONFIG | {"queued.max.bytes": "1MiB", "offsets.topic.num.partitions": 1}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config) as running:
        yield running


@pytest.fixture
def server(cluster: InProcessCluster) -> Server:
    return cluster._replicas[0, 0].server


@pytest.fixture
def throttled(monkeypatch: pytest.MonkeyPatch) -> set[Throttle]:
    """The throttles that have returned a delay."""
    found: set[Throttle] = set()
    delay_s = Throttle.delay_s

    def record(throttle: Throttle, key: int) -> float:
        if result := delay_s(throttle, key):
            found.add(throttle)
        return result

    monkeypatch.setattr(Throttle, "delay_s", record)
    return found


def set_quota(env: SecureEnv, server: Server, user: str, kind: QuotaType, limit: float) -> None:
    env.admin.set_quota({kind.value: limit}, user=user)
    wait_until(lambda: server.quotas.quotas_of(user, ""), TIMEOUT)


def add_debt(env: SecureEnv, server: Server, user: str, kind: QuotaType) -> None:
    """Makes the requests of a user wait until its quota is deleted."""
    set_quota(env, server, user, kind, 1)
    server.quotas.quotas_of(user, "").record(kind, 1e6)


def send_in_background(link: socket.socket, data: bytes) -> None:
    def send() -> None:
        with suppress(OSError):  # A test that fails closes the socket.
            link.sendall(data)

    threading.Thread(target=send, daemon=True).start()


def produce_frame(topic: str, value: bytes) -> bytes:
    return request_frame(apis.PRODUCE, PRODUCE_VERSION, produce_request(topic, build_batch([value], timestamp=-1)))


def assert_other_user_can_write(env: SecureEnv) -> None:
    with rayqueue.Producer(**env.login(env.user("write topic *"))) as producer:
        producer.produce(env.topic(), LARGE).result(TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [QuotaType.PRODUCE, QuotaType.REQUEST])
@pytest.mark.parametrize("value", [LARGE, bytes(60_000)], ids=["large", "small"])
@pytest.mark.parametrize("protocol", ["native", "kafka"])
def test_throttled_requests_take_no_memory(env, server, throttled, protocol: str, value: bytes, kind: QuotaType):
    topic, user = env.topic(), env.user("write topic *")
    if protocol == "native":
        producers = [env.open(rayqueue.Producer(**env.login(user, acks=0))) for _ in range(CONNECTIONS)]
        for producer in producers:
            producer.produce(topic, b"").result(TIMEOUT)
        wait_until(lambda: env.admin.describe_topic(topic).records == CONNECTIONS, TIMEOUT)
    else:
        connections = [connect(env, user) for _ in range(CONNECTIONS)]
    before = env.admin.describe_topic(topic).records
    add_debt(env, server, user, kind)

    try:
        for number in range(CONNECTIONS):
            if protocol == "native":
                producers[number].produce(topic, value)
            else:
                send_in_background(connections[number].socket, produce_frame(topic, value))
        wait_until(lambda: len({one for one in throttled if one._manager is server.quotas}) == CONNECTIONS, TIMEOUT)
        assert_other_user_can_write(env)
        wait_until(lambda: not server.memory.request_bytes and not server.memory.reserved_bytes, TIMEOUT)
        assert env.admin.describe_topic(topic).records == before
    finally:
        env.admin.delete_quota(user=user)
    wait_until(lambda: env.admin.describe_topic(topic).records == before + CONNECTIONS, TIMEOUT)


def test_large_request_is_charged_once_and_before_it_is_read(env, server, throttled):
    topic, user = env.topic(), env.user("write topic *")
    set_quota(env, server, user, QuotaType.PRODUCE, 100)
    first, second, request = connect(env, user), connect(env, user), produce_frame(topic, bytes(300_000))

    first.socket.sendall(request[:-1])
    wait_until(lambda: server.memory.arriving_bytes == len(request) - 1, TIMEOUT)
    send_in_background(second.socket, request)
    wait_until(lambda: throttled, TIMEOUT)
    first.socket.sendall(request[-1:])

    assert 2_500_000 < first.receive(apis.PRODUCE, PRODUCE_VERSION, 1)["throttle_time"] < 3_500_000
    assert env.admin.describe_topic(topic).records == 1


def test_large_request_that_is_cut_off_is_refunded(env, server):
    topic, user = env.topic(), env.user("write topic *")
    set_quota(env, server, user, QuotaType.PRODUCE, 100)
    connection, quotas = connect(env, user), server.quotas.quotas_of(user, "")

    connection.socket.sendall(produce_frame(topic, bytes(300_000))[:-1])
    wait_until(lambda: quotas.delay_s(QuotaType.PRODUCE), TIMEOUT)
    connection.close()
    wait_until(lambda: not quotas.delay_s(QuotaType.PRODUCE), TIMEOUT)


def test_throttled_upload_to_the_schema_registry_takes_no_memory(env, cluster, throttled):
    user, server = env.user("write topic *"), cluster._brokers[0].server
    rest = Rest(cluster.schema_registry_url, basic(user, PASSWORD))
    add_debt(env, server, user, QuotaType.REQUEST)
    link = env.open(closing(socket.create_connection(rest.address, TIMEOUT)))
    head = f"POST /subjects/s-value/versions HTTP/1.1\r\nHost: h\r\nContent-Length: {len(LARGE)}\r\n"
    head += f"Authorization: {basic(user, PASSWORD)['Authorization']}\r\n\r\n"

    send_in_background(link, head.encode() + LARGE)
    wait_until(lambda: throttled and not server.memory.arriving_bytes, TIMEOUT)
    env.admin.delete_quota(user=user)
    assert link.recv(100).startswith(b"HTTP/1.1 4")  # The body is not JSON.


def test_join_that_waits_for_a_rebalance_does_not_block_other_users(env, server):
    group, user = unique_name("g"), env.user("read group *")

    def join(metadata: bytes) -> dict:
        timeouts = {"session_timeout": 300_000, "rebalance_timeout": 300_000}
        protocols = [{"name": "p", "metadata": metadata}]
        return {"group_id": group, "member_id": "", "protocol_type": "other", "protocols": protocols, **timeouts}

    first, second = connect(env, user), connect(env, user)
    first.call(apis.FIND_COORDINATOR, {"key": group}, 1)  # This creates the topic of the groups.
    wait_until(lambda: not first.call(apis.JOIN_GROUP, join(b""), 2)["error_code"], TIMEOUT)
    second.send(apis.JOIN_GROUP, join(LARGE), 2)  # It waits for the first member, which never joins again.
    wait_until(lambda: server.memory.held_bytes > len(LARGE), TIMEOUT)

    assert_other_user_can_write(env)
    assert server.memory.requests_are_full
