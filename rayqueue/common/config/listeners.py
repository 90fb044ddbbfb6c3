"""The values of the settings that describe a listener: its TLS files, and addresses that differ between the nodes.

An address belongs to a node and not to a broker, because a node's coordinator needs one too. A setting for such an
address is a list of entries with commas. An entry `NODE=VALUE` applies to the node with that IP address, and an entry
without a node applies to all others. In a value, `{LABEL}` stands for the node's Ray label with that name.
"""

# Decision: `advertised.host` and `advertised.port` select their value by a node's IP address or by its Ray labels, and
#   not by a broker id.
# Reason: Native admin clients call the coordinator, which has no broker id. The cluster also assigns the broker ids
#   itself, so an operator cannot know them when writing the rules of a gateway.
# Cost: A Kubernetes service must list the ports of all brokers, because any pod can get any id.

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from rayqueue.common.config.settings import Validator, text

# The largest first port of a listener. The processes use the ports above it.
PORT_MAX = 60_000
CLIENT_AUTH_MODES = ("none", "requested", "required")
WILDCARD_HOSTS = frozenset({"0.0.0.0", "::"})

_PLACEHOLDER = re.compile(r"\{([^{}]+)\}")
_HOST = re.compile(r"[\w.-]+|[0-9A-Fa-f.]*:[0-9A-Fa-f.]*:[0-9A-Fa-f:.]*")


class TlsSettings(NamedTuple):
    """The TLS settings that are in effect for one listener.

    Attributes:
        client_auth: One of `CLIENT_AUTH_MODES`.
        prefix: The start of the names of the listener's settings, for error messages.
    """

    certificate_location: str
    key_location: str | None
    ca_location: str | None
    client_auth: str
    prefix: str = ""


def is_host(value: str) -> bool:
    """Returns whether a client can connect to a host with this name or IP address."""
    return bool(_HOST.fullmatch(value)) and value not in WILDCARD_HOSTS


def is_first_port(value: str) -> bool:
    """Returns whether a listener's ports can start at this number."""
    return value.isascii() and value.isdigit() and 0 < int(value) <= PORT_MAX


def _per_node(is_valid: Validator, description: str, example: str) -> Validator:
    def check(value: Any) -> str:
        given = str(value) if type(value) is int else text(value)
        entries = _entries(given)
        if (
            len(entries) != given.count(",") + 1
            or any(node and (node.isdigit() or not is_host(node)) for node in entries)
            or not all(is_valid(_PLACEHOLDER.sub("1", one)) for one in entries.values())
        ):
            raise ValueError(f"{description}, or a list by the nodes' IP addresses such as 10.0.0.5={example},...")
        return given

    return check


host_per_node = _per_node(is_host, "a host name or an IP address without a port", "a.example.com")
port_per_node = _per_node(is_first_port, f"a port from 1 to {PORT_MAX}", "30000")


def value_for_node(setting: str | None, address: str, labels: Mapping[str, str]) -> str:
    """Returns a setting's value for one node. It is "" if no entry applies, or if the node lacks a label."""
    entries = _entries(setting or "")
    value = entries.get(address, entries.get("", ""))
    if not all(labels.get(name) for name in _PLACEHOLDER.findall(value)):
        return ""
    return _PLACEHOLDER.sub(lambda match: labels[match[1]], value)


def _entries(setting: str) -> dict[str, str]:
    parts = (entry.rpartition("=") for entry in setting.split(","))
    return {node.strip(): value.strip() for node, _, value in parts}
