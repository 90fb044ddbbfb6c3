"""Parsing and formatting of addresses, and detecting a server on the same host."""

from __future__ import annotations

import ipaddress
import os
import re
import socket
from functools import lru_cache

from rayqueue.errors import ConfigError

_NONCE = re.compile(r"[0-9a-f]{32}")


def parse_addresses(servers: str) -> list[tuple[str, int]]:
    """Returns the hosts and ports of a list such as "host:port,[::1]:port".

    Raises:
        ConfigError: An entry does not have the form host:port, or the list is empty.
    """
    found = []
    for entry in servers.split(","):
        text = entry.strip()
        if not text:
            continue
        host, _, port = text.rpartition(":")
        if not host or "/" in host or not port.isdigit() or not 0 < int(port) < 65536:
            raise ConfigError(
                f"The bootstrap.servers entry {text!r} must have the form host:port. Run `rayqueue status` "
                "to see the cluster's address."
            )
        found.append((host.strip("[]"), int(port)))
    if not found:
        raise ConfigError(
            "bootstrap.servers is empty. Set it to 'auto', or to the address that `rayqueue status` prints."
        )
    return found


def format_address(host: str, port: int) -> str:
    """Returns "host:port", with brackets around an IPv6 host."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def format_addresses(addresses: list[tuple[str, int]]) -> str:
    """Returns a value for `bootstrap.servers`. It omits a restored broker that has no address yet."""
    return ",".join(format_address(host, port) for host, port in addresses if host)


def format_urls(servers: str, uses_tls: bool) -> str:
    """Returns the HTTP URLs of the addresses in a value for `bootstrap.servers`, separated by commas."""
    return ",".join(f"{'https' if uses_tls else 'http'}://{address}" for address in servers.split(",") if address)


def is_loopback_host(host: str) -> bool:
    """Returns whether `host` is "localhost" or a loopback address."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


@lru_cache(maxsize=1024)
def may_be_local_host(host: str) -> bool:
    """Returns whether `host` is an address or the name of this machine. Other names are not resolved."""
    try:
        family = socket.AF_INET6 if ipaddress.ip_address(host).version == 6 else socket.AF_INET
    except ValueError:
        return host in ("localhost", socket.gethostname())
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((host, 0))
        except OSError:
            return False
    return True


def nonce_path(directory: str, nonce: str) -> str:
    """Returns the path of the empty file with a random name by which clients recognize a broker's directory."""
    return os.path.join(directory, f"nonce-{nonce}")


def is_local_directory(directory: str, nonce: str) -> bool:
    """Returns whether this process can access the directory that a server named as its own.

    The check opens no file. It succeeds only for a directory in which a broker has created the nonce file, so a server
    cannot point a client to any other directory.
    """
    return bool(_NONCE.fullmatch(nonce)) and os.path.isabs(directory) and os.path.isfile(nonce_path(directory, nonce))
