"""Bootstrap addresses: "grpc://host:port,..." or "host:port,..."."""

from __future__ import annotations

from rayqueue.errors import ConfigError


def parse_addresses(servers: str) -> list[tuple[str, int]]:
    """Hosts and ports of a bootstrap list; IPv6 hosts stand in brackets.

    Raises:
        ConfigError: an entry is not host:port.
    """
    found = []
    for entry in servers.split(","):
        text = entry.strip().removeprefix("grpc://").rstrip("/")
        if not text:
            continue
        host, _, port = text.rpartition(":")
        if not host or "/" in host or not port.isdigit() or not 0 < int(port) < 65536:
            raise ConfigError(
                f"The bootstrap.servers entry {entry.strip()!r} must have the form host:port. Run `rayqueue status` "
                "to see the cluster's address."
            )
        found.append((host.strip("[]"), int(port)))
    if not found:
        raise ConfigError(
            "bootstrap.servers is empty. Set it to 'auto', or to the address that `rayqueue status` prints."
        )
    return found


def format_address(host: str, port: int) -> str:
    """host:port; an IPv6 host stands in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def format_addresses(addresses: list[tuple[str, int]]) -> str:
    """The bootstrap list of some addresses."""
    return ",".join(f"grpc://{format_address(*address)}" for address in addresses)
