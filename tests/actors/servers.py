"""Starts single coordinators and brokers for the tests of the actor runtime."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Event
from typing import Any

import trustme

from rayqueue.actors.broker import Broker
from rayqueue.actors.coordinator import Coordinator
from rayqueue.actors.partition_replica import PartitionReplica
from rayqueue.actors.runtime.actor import Actor
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.protocol.health import ProcessReport
from rayqueue.server.cluster.options import BrokerOptions, CoordinatorOptions
from rayqueue.testing import wait_until
from tests.server.controller.unit.harness import stored_settings
from tests.support import raw_connection

HOST = "127.0.0.1"
MEMBER_TOKEN = "the-member-token"
TIMEOUT_S = 20.0


class Servers:
    """The actors of one test. `failures` collects their fatal errors."""

    def __init__(self, data_dir: Path) -> None:
        self.data_dir = data_dir
        self.failures: list[BaseException] = []
        self._actors: list[Actor] = []

    def _options(self, config: dict[str, Any] | None, overrides: dict[str, Any]) -> dict[str, Any]:
        common = {"name": "test", "data_dir": str(self.data_dir), "listen_host": HOST, "advertised_host": HOST}
        credentials = {"token": "generated", "admits_owner": "token" not in overrides, "member_token": MEMBER_TOKEN}
        return {**common, **credentials, "config": BrokerConfig.parse(config), **overrides}

    def coordinator(self, config=None, files=None, create_placer=None, **options: Any) -> Coordinator:
        """Starts a coordinator without waiting for it."""
        parsed = CoordinatorOptions(**self._options(config, {"settings": stored_settings(config), **options}))
        self._actors.append(actor := Coordinator(parsed, create_placer, files, on_failure=self.failures.append))
        return actor

    def active_coordinator(self, config=None, **keywords: Any) -> Coordinator:
        """Starts a coordinator, creates a cluster if there is none, and waits until the coordinator has registered."""
        coordinator = self.coordinator(config, **keywords)
        wait_for_state(coordinator, "running")
        coordinator.format()
        wait_until(
            lambda: [one.incarnation for one in coordinator.overview().coordinators] == [coordinator.incarnation]
        )
        return coordinator

    def broker(self, coordinator: Coordinator, **options: Any) -> Broker:
        """Starts a broker without replica actors, and does not wait for it."""
        defaults = {
            "cluster_id": coordinator.cluster_id,
            "config": coordinator.options.config,
            "token": coordinator.options.token,
            "admits_owner": coordinator.options.admits_owner,
            "broker_id": 0,
            "coordinators": ((HOST, coordinator.port),),
        }
        parsed = BrokerOptions(**self._options(None, defaults | options))
        self._actors.append(actor := Broker(parsed, lambda _: None, lambda: None, on_failure=self.failures.append))
        return actor

    def running_broker(self, coordinator: Coordinator, **options: Any) -> Broker:
        broker = self.broker(coordinator, **options)
        wait_for_state(broker, "running")
        return broker

    def replica(self, broker: Broker, number: int = 0) -> PartitionReplica:
        """Starts a replica actor without waiting for it."""
        self._actors.append(actor := PartitionReplica(broker.options, number, on_failure=self.failures.append))
        return actor

    def close(self) -> None:
        for actor in reversed(self._actors):
            actor.stop()


def wait_for_state(actor: Actor, state: str) -> ProcessReport:
    """Returns the actor's first report with this state."""
    return wait_until(lambda: (report := actor.report()).state == state and report, TIMEOUT_S, f"{actor!r}: {state}")


def call(actor: Actor, api: Any, request: Any, token: str | None = MEMBER_TOKEN) -> Any:
    return raw_connection.call(HOST, actor.port, api, request, token)


@contextmanager
def blocked_loop(actor: Actor) -> Iterator[None]:
    """Blocks the actor's event loop for the duration of a block."""
    blocked, released = Event(), Event()
    actor.loop.call_soon_threadsafe(lambda: (blocked.set(), released.wait()))
    try:
        assert blocked.wait(TIMEOUT_S)
        yield
    finally:
        released.set()


def tls_config(directory: Path, ca: trustme.CA, host: str = HOST) -> dict[str, str]:
    certificate = ca.issue_cert(host)
    files = {"ca": ca.cert_pem, "certificate": certificate.cert_chain_pems[0], "key": certificate.private_key_pem}
    for name, pem in files.items():
        pem.write_to_path(str(directory / name))
    return {"security.protocol": "SSL", **{f"ssl.{name}.location": str(directory / name) for name in files}}
