"""Takes a client's cluster from the environment variables that the command line also reads.

The public constructors and functions call `with_environment` once. Its result always names a cluster, so a client that
is created from it, in this process or in another one, ignores the variables. `Config.parse` never reads them.
"""

# Decision: The public constructors and functions call `with_environment`, whose result always names a cluster. Handles
#   and stages store that result. `Config.parse` reads no variable. The variables for a user's login and for TLS apply
#   only together with `RAYQUEUE_BOOTSTRAP`. `rayqueue.start` does not override the variable, and warns if it names
#   another cluster.
# Reason: Ray's workers inherit the environment of `ray start`. If each process read the variable, a pickled queue or a
#   restarted stage could move to another cluster, and a password could go to a cluster for which it was not meant. An
#   override by `start` would apply only to the driver, so the driver and its tasks would write to different clusters.
# Cost: A change of the variable does not move an existing handle or stage to another cluster.

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from rayqueue.common.config.clients import CommonConfig
from rayqueue.errors import ConfigError

BOOTSTRAP_VARIABLE = "RAYQUEUE_BOOTSTRAP"


def with_environment(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings with `RAYQUEUE_BOOTSTRAP`, unless they contain `bootstrap.servers` or `cluster`.

    The variables for the login and for TLS belong to that address, so they apply only together with it. An explicit
    setting takes precedence over its variable. `RAYQUEUE_TOKEN` applies to any address, because a client in this
    process would read it too.

    Raises:
        ConfigError: The environment has a user name without a password.
    """
    servers = os.environ.get(BOOTSTRAP_VARIABLE)
    given = _attributes(settings)
    if not servers or _names_cluster(given):
        has_address = given.get("bootstrap_servers") not in (None, "auto")
        lacks_login = "token" not in given and "sasl_username" not in given
        return (_variables("token") if has_address and lacks_login else {}) | without_environment(settings)
    found = {"bootstrap_servers": servers} | _login(given) | _encryption(given)
    return {name: value for name, value in found.items() if name not in given} | dict(settings)


def without_environment(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns settings that find the cluster through Ray unless they name one, whatever the environment contains."""
    return dict(settings) if _names_cluster(_attributes(settings)) else {"bootstrap_servers": "auto", **settings}


def is_from_environment(bootstrap_servers: str) -> bool:
    """Returns whether `RAYQUEUE_BOOTSTRAP` contains these addresses."""
    return bootstrap_servers != "auto" and bootstrap_servers == os.environ.get(BOOTSTRAP_VARIABLE)


def _names_cluster(given: Mapping[str, Any]) -> bool:
    return "bootstrap_servers" in given or "cluster" in given


def _attributes(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the connection settings by their attribute names. The client validates them later."""
    given = {}
    for key, value in settings.items():
        if isinstance(key, str) and (declared := CommonConfig.find(key)):
            given[declared.attribute] = value
    return given


def _variables(*attributes: str) -> dict[str, str]:
    values = {attribute: os.environ.get(f"RAYQUEUE_{attribute.upper()}") for attribute in attributes}
    return {attribute: value for attribute, value in values.items() if value}


def _login(given: Mapping[str, Any]) -> dict[str, str]:
    if "token" in given or "sasl_username" in given:
        return {}
    username = os.environ.get("RAYQUEUE_USERNAME")
    password = os.environ.get("RAYQUEUE_PASSWORD", "")
    if not username:
        return _variables("token")
    if not password and "sasl_password" not in given:
        raise ConfigError(f"RAYQUEUE_USERNAME is {username!r}. Set RAYQUEUE_PASSWORD to the password of that user.")
    return {"sasl_username": username, "sasl_password": password} | _variables("sasl_mechanism")


def _encryption(given: Mapping[str, Any]) -> dict[str, str]:
    if str(given.get("security_protocol")).upper().endswith("PLAINTEXT"):
        return {}
    files = _variables("ssl_ca_location")
    if "ssl_certificate_location" not in given:
        files |= _variables("ssl_certificate_location", "ssl_key_location")
    return files | ({"security_protocol": "SSL"} if files else {}) | _variables("security_protocol")
