"""Where the cluster is, in settings that any process can use: what the driver finds out once, tasks are told."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from rayqueue.client.cluster_client import ClusterClient
from rayqueue.config.clients import AdminConfig
from rayqueue.net.addresses import format_addresses

Connection = dict[str, Any]  # settings that every client takes


@contextmanager
def connected(settings: Mapping[str, Any]) -> Iterator[tuple[ClusterClient, Connection]]:
    """A client for metadata, and the settings with which clients elsewhere reach the same cluster.

    Args:
        settings: `cluster`, `bootstrap_servers`, `token`, ... of the caller; "auto" is looked up here, through Ray.

    Raises:
        ConfigError: a setting is unknown or malformed. ClusterNotRunning: there is no such cluster.
    """
    given = {name: value for name, value in settings.items() if value is not None}
    client = ClusterClient(AdminConfig.parse(given))
    try:
        servers = format_addresses(client.bootstrap())
        found = {**{name: value for name, value in given.items() if name != "cluster"}, "bootstrap_servers": servers}
        if client.token is not None:
            found["token"] = client.token
        yield client, found
    finally:
        client.close()
