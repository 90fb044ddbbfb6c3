"""Asks Ray for the location of a cluster. A client whose process has no connection to Ray runs `main` as a program."""

from __future__ import annotations

import contextlib
import logging
import pickle
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import ray

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.metadata.records import BrokerRecord
from rayqueue.common.network.addresses import format_addresses
from rayqueue.common.protocol.controller import MetadataResponse
from rayqueue.common.ray import named_actors, ray_session
from rayqueue.common.ray.plain_data import from_plain
from rayqueue.common.ray.ray_session import Needs
from rayqueue.errors import RayQueueError

log = logging.getLogger(__name__)


class _Options(msgspec.Struct):
    token: str
    owner_uid: int | None
    config: BrokerConfig


class _Overview(msgspec.Struct):
    """The fields of a `ClusterOverview` that a client needs."""

    options: _Options
    metadata: MetadataResponse
    brokers: list[BrokerRecord]
    sessions: set[str]


def locate(name: str) -> tuple[str, str, str, int | None, BrokerConfig]:
    """Returns the id, the bootstrap servers, the token, the admitted Unix user and the settings of a cluster."""
    named_actors.check_cluster_name(name)
    found = from_plain(overview(name), _Overview)
    # A connection to a lost node fails only after a timeout. The client finds a returning broker in the metadata.
    brokers = [broker for broker in found.brokers if broker.incarnation in found.sessions]
    if 2 * len(brokers) <= len(found.brokers):
        brokers = found.brokers
    servers = format_addresses([(broker.host, broker.port) for broker in brokers])
    return found.metadata.cluster_id, servers, found.options.token, found.options.owner_uid, found.options.config


def overview(name: str) -> Any:
    """Returns the `ClusterOverview` of a cluster as plain data."""
    with attached_to(name):
        return named_actors.overview(name)


@contextlib.contextmanager
def attached_to(name: str, needs: Needs = Needs.NOTHING) -> Iterator[None]:
    """Works like `ray_session.attached`. A new connection uses the Ray instance that has the cluster."""
    select_instance(name)
    with ray_session.attached(needs):
        yield


def select_instance(name: str) -> None:
    """Makes the next connection that is not lasting use the Ray instance on this machine that has a cluster.

    Each script or notebook can have a separate instance, and `ray.init("auto")` chooses any of them.
    """
    with ray_session.connect_lock:
        addresses = [] if ray.is_initialized() else ray_session.local_instances()
        if len(addresses) < 2:
            return
        for address in addresses:
            ray_session.prefer_instance(address)
            try:
                with ray_session.attached():
                    if name in named_actors.cluster_names():
                        return
            except RayQueueError as error:  # The instance may have another version of Ray, for example.
                log.debug("Failed to ask the Ray instance at %s for cluster %r: %s", address, name, error)
        ray_session.prefer_instance(addresses[0])


def main(name: str, descriptor: int, function: Callable[[str], object] = locate) -> None:
    """Writes the pickled result of a function, or its pickled `RayQueueError`, to a file descriptor."""
    with open(descriptor, "wb") as output:
        try:
            pickle.dump(function(name), output)
        except RayQueueError as error:
            pickle.dump(error, output)


def main_for_overview(name: str, descriptor: int) -> None:
    """Works like `main` for `overview`."""
    main(name, descriptor, overview)
