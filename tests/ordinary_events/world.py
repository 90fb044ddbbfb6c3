"""The cluster, the topics and the input that a feature and an event share."""

from __future__ import annotations

import itertools
import socket
from collections.abc import Collection, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import pyarrow as pa
import pytest

import rayqueue
from rayqueue.server.backup.restore import RestoreMode
from rayqueue.testing import InProcessCluster, wait_until
from tests.ordinary_events.dependency import Dependency
from tests.server.network.listener_support import free_first_port

SOURCE, TARGET, GROUP = "orders", "results", "application"
SCHEMA = pa.schema({"id": pa.int64()})
PARTITIONS = 2
# The limit for anything that is expected to happen. It is generous because tests share the machine with other work.
# On a loaded machine, a stage whose calls hold the GIL can need about a minute for its results.
TIMEOUT = 120.0
HOUR_MS = 3_600_000
TOKEN = "secret-token-0123456789"
PASSWORD = "a password"
TIERED = {"remote.storage.enable": True, "remote.upload.interval.ms": 100}

_CLUSTER = {
    "log.retention.check.interval.ms": 100,
    "group.initial.rebalance.delay.ms": 0,
    "offsets.topic.num.partitions": 1,
}


@dataclass(frozen=True)
class Setup:
    """What an event needs from the world.

    Attributes:
        cluster: Further settings of the cluster.
        is_tiered: Whether the source and the target are tiered topics.
        is_impatient: Whether the application's timeouts are so short that a few seconds stand for ten minutes. On a
            loaded machine they can expire at any time, so a feature without transactions may repeat results.
        has_users: Whether the cluster has a token, and the application is a user with only the documented permissions.
        has_backup: Whether the cluster takes backups on request. A restored cluster has the same address.
    """

    brokers: int = 1
    cluster: Mapping[str, Any] = field(default_factory=dict)
    is_tiered: bool = False
    is_impatient: bool = False
    has_users: bool = False
    has_backup: bool = False


class Origin(NamedTuple):
    """The cluster that has the source, and the clients with which an event changes the source and writes to it."""

    cluster: InProcessCluster
    admin: rayqueue.AdminClient
    producer: rayqueue.Producer


class World:
    """A cluster with a source and a target. The records of the source have the ids 0, 1, 2 and so on.

    Attributes:
        expected: The ids for which there must be a result.
        latest_ids: The id of the last record with each key, unless a tombstone has followed it.
        connection: The settings with which the application connects.
        patch: Its changes last until the clusters have stopped.
    """

    def __init__(self, directory: Path, setup: Setup) -> None:
        self.setup = setup
        self.store = directory / "store"
        self.dependency = Dependency(directory / "dependency")
        self.expected: set[int] = set()
        self.latest_ids: dict[bytes, int] = {}
        self.directory = directory
        self._ids = itertools.count()
        self._cluster_numbers = itertools.count()
        self._other_origin: Origin | None = None
        self._port = free_first_port() if setup.has_backup else 0
        self._stack = ExitStack()
        self.patch = self._stack.enter_context(pytest.MonkeyPatch.context())
        self.use(self.start_cluster())
        for topic in (SOURCE, TARGET):
            self.admin.create_topic(topic, PARTITIONS, schema=SCHEMA, config=TIERED if setup.is_tiered else {})

    @property
    def origin(self) -> Origin:
        return self._other_origin or Origin(self.cluster, self.admin, self.producer)

    def move_source(self) -> InProcessCluster:
        """Starts a cluster that has the source from now on. The topic with that name in `cluster` stays empty."""
        cluster = self._stack.enter_context(InProcessCluster(self.directory / "origin", 1, _CLUSTER))
        admin = self._stack.enter_context(rayqueue.AdminClient(cluster.bootstrap_servers))
        self._other_origin = Origin(cluster, admin, rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers))
        self._stack.callback(self._other_origin.producer.close, 0)
        admin.create_topic(SOURCE, PARTITIONS, schema=SCHEMA)
        return cluster

    def close(self) -> None:
        self._stack.close()

    def start_cluster(self, restore: RestoreMode | None = None) -> InProcessCluster:
        """Starts a cluster with an empty data directory. All clusters have the same object store."""
        config = {**_CLUSTER, "remote.storage.uri": self.store, **self.setup.cluster}
        if self.setup.has_users:
            config["token"] = TOKEN
        if self.setup.has_backup:
            config["backup.uri"] = str(self.directory / "backup")
            config["backup.interval.ms"] = HOUR_MS
            config["port"] = 0 if restore == "copy" else self._port
        directory = self.directory / f"cluster-{next(self._cluster_numbers)}"
        return self._stack.enter_context(InProcessCluster(directory, self.setup.brokers, config, restore=restore))

    def use(self, cluster: InProcessCluster) -> None:
        """Makes the operator, and the workers that start from now on, connect to a cluster."""
        self.cluster = cluster
        self.superuser = {"bootstrap_servers": cluster.bootstrap_servers, "token": cluster.token}
        self.connection = self.login("application") if self.setup.has_users else self.superuser
        self.admin = self._stack.enter_context(rayqueue.AdminClient(**self.superuser))
        self.producer = rayqueue.Producer(**self.superuser)
        self._stack.callback(self.producer.close, 0)

    def login(self, user: str) -> dict[str, Any]:
        return {"bootstrap_servers": self.cluster.bootstrap_servers, "sasl_username": user, "sasl_password": PASSWORD}

    def new_ids(self, count: int) -> list[int]:
        """Returns the next ids, for which there must be results."""
        ids = [next(self._ids) for _ in range(count)]
        self.expected.update(ids)
        return ids

    def feed(self, **columns: Any) -> set[int]:
        """Writes three records to each partition of the source, and returns their ids. `columns` has other values."""
        written = set()
        for partition in range(len(self.origin.admin.describe_topic(SOURCE).partitions)):
            ids = self.new_ids(3)
            table = pa.table({"id": ids} | {name: [value] * len(ids) for name, value in columns.items()})
            self.origin.producer.produce_batch(SOURCE, table, partition=partition).result(TIMEOUT)
            written.update(ids)
        return written

    def feed_key(self, key: bytes, count: int) -> None:
        """Writes records with one key to the source."""
        ids = self.new_ids(count)
        self.origin.producer.produce_batch(SOURCE, pa.table({"id": ids, "key": [key] * count})).result(TIMEOUT)
        self.latest_ids[key] = ids[-1]

    def delete_key(self, key: bytes) -> None:
        """Writes a tombstone to the source."""
        self.origin.producer.produce(SOURCE, None, key=key).result(TIMEOUT)
        self.latest_ids.pop(key, None)

    def read(self, topic: str, **connection: Any) -> list[int]:
        """Returns the ids of the committed records of a topic. A tombstone has none."""
        messages = self.read_messages(topic, **connection)
        return [message.value["id"] for message in messages if message.value is not None]

    def read_messages(self, topic: str, **connection: Any) -> list[rayqueue.Message]:
        settings = connection or self.superuser
        with rayqueue.Consumer(topic, auto_offset_reset="earliest", stop_at="latest", **settings) as consumer:
            return list(consumer)

    def problems(self) -> list[str]:
        """Returns what `rayqueue status` lists as problems."""
        status = self.admin.describe_health()
        return status.problems + ([status.groups_error] if status.groups_error else [])


def expire(admin: rayqueue.AdminClient, topics: Collection[str]) -> None:
    """Shortens the retention of topics until it has emptied the source, which must be one of them."""
    for topic in topics:
        admin.alter_topic_config(topic, {"retention.ms": 1})
    wait_until(lambda: all(p.start_offset == p.end_offset for p in admin.describe_topic(SOURCE).partitions))
    for topic in topics:
        admin.alter_topic_config(topic, {"retention.ms": -1})


def reset_connections(admin: rayqueue.AdminClient) -> None:
    """Ends every connection to the servers of a cluster in this process, even if another process has opened it."""
    ports = {int(process.endpoint.rpartition(":")[2]) for process in admin.describe_health().processes}
    count = 0
    for connection in psutil.Process().net_connections("tcp"):
        if connection.status == psutil.CONN_ESTABLISHED and connection.laddr.port in ports:
            # The server may have closed the connection meanwhile.
            with suppress(OSError), socket.fromfd(connection.fd, connection.family, connection.type) as accepted:
                accepted.shutdown(socket.SHUT_RDWR)
                count += 1
    assert count
