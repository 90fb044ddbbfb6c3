"""Asks Ray for the location of a cluster. A client whose process has no connection to Ray runs `main` as a program."""

from __future__ import annotations

import contextlib
import pickle
from collections.abc import Callable
from typing import Any

from rayqueue.config.broker import BrokerConfig
from rayqueue.errors import ClusterNotRunning, RayQueueError
from rayqueue.net.addresses import format_addresses
from rayqueue.ray_api import named_actors, ray_session


def locate(name: str) -> tuple[str, str, str | None, BrokerConfig]:
    """Returns the id, the bootstrap servers, the token and the settings of a cluster."""
    named_actors.check_cluster_name(name)
    found = overview(name)
    # A connection to a lost node fails only after a timeout. The client finds a returning broker in the metadata.
    brokers = [broker for broker in found.brokers if broker.incarnation in found.sessions]
    if 2 * len(brokers) <= len(found.brokers):
        brokers = found.brokers
    servers = format_addresses([(broker.host, broker.port) for broker in brokers])
    return found.metadata.cluster_id, servers, found.options.token, found.options.config


def locate_on_this_machine(name: str) -> tuple[str, str, str | None, BrokerConfig]:
    """Works like `locate`, but also asks the Ray instances of programs. This process must have no connection."""
    try:
        return locate(name)
    except ClusterNotRunning:
        for address in ray_session.other_programs():
            ray_session.prefer_instance(address)
            with contextlib.suppress(ClusterNotRunning):
                return locate(name)
        raise


def overview(name: str) -> Any:
    """Returns the `ClusterOverview` of a cluster."""
    with ray_session.attached():
        return named_actors.overview(name)


def main(name: str, descriptor: int, function: Callable[[str], object] = locate_on_this_machine) -> None:
    """Writes the pickled result of a function, or its pickled `RayQueueError`, to a file descriptor.

    A running client of the previous release calls this function after an upgrade has replaced its installation.
    """
    with open(descriptor, "wb") as output:
        try:
            pickle.dump(function(name), output)
        except RayQueueError as error:
            pickle.dump(error, output)


def main_for_overview(name: str, descriptor: int) -> None:
    """Works like `main` for `overview`."""
    main(name, descriptor, overview)
