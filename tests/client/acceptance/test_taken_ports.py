"""Real clients continue while another server has the port of a stopped process."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import trustme

import rayqueue
from rayqueue import aio, errors
from rayqueue.testing import InProcessCluster, wait_until
from tests.common.security.support import TOKEN, SecureEnv
from tests.support.certificates import node_files
from tests.support.env import TIMEOUT, take
from tests.support.foreign_server import foreign_server, ports_of_broker

SMALL = {"offsets.topic.num.partitions": 3, "group.initial.rebalance.delay.ms": 0}


def only_port(cluster: InProcessCluster) -> int:
    return int(cluster.bootstrap_servers.rpartition(":")[2])


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", ["open cluster", "cluster with a token", "cluster with another CA", "replica actor of this cluster"]
)
def test_clients_continue_while_a_rayqueue_process_has_the_ports_of_a_broker(tmp_path: Path, kind: str):
    def tls(name: str) -> dict[str, str]:
        (tmp_path / name).mkdir()
        return node_files(tmp_path / name, trustme.CA()) if kind == "cluster with another CA" else {}

    def exchange(value: bytes) -> None:
        for partition in range(3):
            producer.produce("events", value, partition=partition).result(TIMEOUT)
        assert [message.value for message in take(consumer, 3)] == [value] * 3
        consumer.commit()
        assert admin.describe_group("billing").members

    async def list_topics_in_new_client() -> list[str]:
        async with aio.AdminClient(settings) as new:
            return await new.list_topics()

    own_tls = tls("own files")
    other_config = tls("other files") | ({"token": TOKEN} if kind == "cluster with a token" else {})
    with ExitStack() as stack:
        cluster = stack.enter_context(InProcessCluster(tmp_path / "own", 3, SMALL | own_tls))
        settings = {"bootstrap.servers": cluster.bootstrap_servers, "metadata.max.age.ms": 100, **own_tls}
        admin = stack.enter_context(rayqueue.AdminClient(settings))
        admin.create_topic("events", partitions=3)
        producer = stack.enter_context(rayqueue.Producer(settings))
        consumer = rayqueue.Consumer(settings | {"group.id": "billing", "auto.offset.reset": "earliest"})
        stack.enter_context(consumer).subscribe(["events"])
        exchange(b"before")

        if kind == "replica actor of this cluster":
            target = ports_of_broker(admin, 1)[1]
        else:
            target = only_port(stack.enter_context(InProcessCluster(tmp_path / "other", config=other_config)))
        ports = ports_of_broker(admin, 0)
        cluster.kill_broker(0)
        with foreign_server(ports, target) as connections:
            exchange(b"after")
            for _ in range(10):
                assert asyncio.run(list_topics_in_new_client()) == ["events"]
            assert admin.describe_health().problems
            wait_until(lambda: admin.list_topics() == ["events"] and connections, TIMEOUT)


@pytest.mark.slow
def test_producer_gets_the_error_of_a_changed_password_when_it_needs_a_new_connection(tmp_path: Path):
    with InProcessCluster(tmp_path, config={"token": TOKEN}) as cluster, closing(SecureEnv(cluster)) as env:
        topic = env.topic()
        user = env.user(f"write topic {topic}")
        producer = env.open(rayqueue.Producer(**env.login(user)))
        producer.produce(topic, b"first").result(TIMEOUT)
        env.admin.alter_user(user, "another password")
        cluster.stop_replica(0)
        cluster.start_replica(0)
        with pytest.raises(errors.AuthenticationError):
            producer.produce(topic, b"denied").result(TIMEOUT)
