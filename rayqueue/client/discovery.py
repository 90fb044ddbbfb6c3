"""Finds a cluster through Ray, for clients whose `bootstrap.servers` is `auto`."""

from __future__ import annotations

import os

from rayqueue.client.network import Security
from rayqueue.config import settings
from rayqueue.config.clients import CommonConfig

# The latest result for each cluster name. A forked child uses it, because its connection to Ray no longer works.
_known: dict[str, tuple[str, Security]] = {}
_inherited: dict[str, tuple[str, Security]] = {}
os.register_at_fork(after_in_child=lambda: _inherited.update(_known))


def configured_security(config: CommonConfig) -> Security:
    """Returns the credentials from a client's settings and from `RAYQUEUE_TOKEN`."""
    token = config.token or settings.token(os.environ.get("RAYQUEUE_TOKEN", "")) or None
    return Security(
        token,
        config.security_protocol == "SSL",
        config.ssl_ca_location,
        config.ssl_certificate_location,
        config.ssl_key_location,
    )


def remember(cluster: str, servers: str, security: Security) -> None:
    """Stores the address and the credentials of a cluster for child processes."""
    _known[cluster] = servers, security


def discover(config: CommonConfig) -> tuple[str, Security]:
    """Returns the bootstrap servers and the credentials. Settings override what the cluster reports. This call blocks.

    Raises:
        ClusterNotRunning: Ray is not running, or it has no cluster with the configured name.
    """
    if config.cluster in _inherited:
        servers, found = _inherited[config.cluster]
    else:
        from rayqueue.cluster import resolve_bootstrap  # Importing Ray takes a second.

        servers, token = resolve_bootstrap(config.cluster)
        found = Security(token)
        remember(config.cluster, servers, found)
    return servers, Security._make(own or other for own, other in zip(configured_security(config), found, strict=True))
