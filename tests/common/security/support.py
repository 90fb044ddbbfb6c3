"""Clients that log in as users."""

from __future__ import annotations

from contextlib import AbstractContextManager, ExitStack, closing
from typing import Any

import rayqueue
from rayqueue import Acl
from rayqueue.common.protocol.kafka import apis
from tests.server.kafka.support import RawKafkaConnection
from tests.support.env import unique_name

TOKEN = "secret-token-0123456789"
PASSWORD = "pässword, with=signs"


class SecureEnv:
    """A cluster with a token. `admin` is the superuser, and `close` closes all clients."""

    def __init__(self, cluster: Any, **connection: Any) -> None:
        self.cluster = cluster
        self.connection = {"bootstrap_servers": cluster.bootstrap_servers, **connection}
        self.superuser = {**self.connection, "token": TOKEN}
        self._clients = ExitStack()
        self.admin = self.open(rayqueue.AdminClient(**self.superuser))

    def close(self) -> None:
        self._clients.close()

    def open[T](self, client: AbstractContextManager[T]) -> T:
        return self._clients.enter_context(client)

    def topic(self, records: int = 0, **options: Any) -> str:
        name = unique_name("t")
        self.admin.create_topic(name, partitions=1, **options)
        self.fill(name, records)
        return name

    def fill(self, topic: str, records: int) -> None:
        with rayqueue.Producer(**self.superuser) as producer:
            for number in range(records):
                producer.produce(topic, b"%d" % number)

    def user(self, *permissions: str) -> str:
        """Creates a user. Each permission has the form "read topic NAME" or "describe cluster"."""
        name = unique_name("user")
        self.admin.create_user(name, PASSWORD)
        self.allow(name, *permissions)
        return name

    def allow(self, user: str, *permissions: str) -> None:
        self.admin.create_acls([Acl(user, *permission.split()) for permission in permissions])

    def revoke(self, user: str, *permissions: str) -> None:
        self.admin.delete_acls([Acl(user, *permission.split()) for permission in permissions])

    def login(self, user: str, **settings: Any) -> dict[str, Any]:
        """Returns the settings of a native client."""
        return {**self.connection, "sasl_username": user, "sasl_password": PASSWORD, **settings}

    def kafka_login(self, user: str, **settings: Any) -> dict[str, Any]:
        """Returns the settings of a client of confluent-kafka."""
        defaults = {"security_protocol": "SASL_PLAINTEXT", "sasl_mechanism": "SCRAM-SHA-512"}
        given = self.login(user, **defaults | settings)
        return {"log_level": 0} | {name.replace("_", "."): value for name, value in given.items()}


def connect(env: SecureEnv, user: str) -> RawKafkaConnection:
    """Returns a Kafka connection of a user to the only replica actor."""
    (replica,) = (one.endpoint for one in env.admin.describe_health().processes if one.role == "replica")
    host, port = replica.split(":")
    connection = env.open(closing(RawKafkaConnection(host, int(port))))
    connection.call(apis.SASL_HANDSHAKE, {"mechanism": "PLAIN"})
    connection.call(apis.SASL_AUTHENTICATE, {"auth_bytes": f"\0{user}\0{PASSWORD}".encode()})
    return connection
