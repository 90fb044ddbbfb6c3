"""Explains why a client cannot use an address, and logs the reason if that lasts."""

from __future__ import annotations

from collections.abc import Callable

from rayqueue.common.config.environment import BOOTSTRAP_VARIABLE, is_from_environment
from rayqueue.common.network.addresses import format_address, parse_addresses
from rayqueue.common.protocol.controller import Endpoint
from rayqueue.errors import BrokerNotAvailable, RayQueueError

# A process that has crashed is replaced sooner than this. A consumer raises no error, so the client logs the reason.
WARNING_S = 3.0


class Reachability:
    """Distinguishes an address that has stopped working from an advertised one that has never worked for this client.

    Args:
        bootstrap_servers: The client's setting.
        clock: Returns monotonic time in seconds.
        warn: Logs the error of an address that has rejected the client, or has never worked, for `WARNING_S`.

    Raises:
        ConfigError: `bootstrap_servers` is malformed.
    """

    def __init__(
        self, bootstrap_servers: str, clock: Callable[[], float], warn: Callable[[BrokerNotAvailable], None]
    ) -> None:
        self._warn = warn
        self._clock = clock
        self._known = set() if bootstrap_servers == "auto" else set(parse_addresses(bootstrap_servers))
        self._from_environment = frozenset(self._known if is_from_environment(bootstrap_servers) else ())
        self._first_failures: dict[tuple[str, int], float] = {}

    def reached(self, endpoint: Endpoint) -> None:
        """Records that a server has accepted a connection."""
        self._known.add((endpoint.host, endpoint.port))
        self._first_failures.pop((endpoint.host, endpoint.port), None)

    def rejected(self, endpoint: Endpoint, rejection: RayQueueError) -> BrokerNotAvailable:
        """Records that the server at an address is not usable, and returns the error for its requests."""
        address = endpoint.host, endpoint.port
        error = BrokerNotAvailable(
            f"Cannot use the server at {format_address(*address)}. Another process may have that port. {rejection}"
        )
        error.__cause__ = rejection
        self._warn_if_lasting(address, error, 0.0)
        return error

    def failed(self, endpoint: Endpoint, reason: str, waited_s: float = 0.0) -> BrokerNotAvailable:
        """Records that a connection could not be established within `waited_s` seconds, and returns the error."""
        address = endpoint.host, endpoint.port
        failure = f"Failed to connect to {format_address(*address)}: {reason}."
        if address in self._from_environment:
            failure += f" The address is from {BOOTSTRAP_VARIABLE}."
        if address in self._known:
            return BrokerNotAvailable(failure)
        error = BrokerNotAvailable(
            f"{failure} The cluster advertises this address, and a client must reach it in addition to the bootstrap "
            "servers. If the process is running, open the ports that `rayqueue status -v` lists. From another network, "
            "use the external listener (the setting advertised.host), or run `rayqueue proxy` on a forwarded port."
        )
        self._warn_if_lasting(address, error, waited_s)
        return error

    def _warn_if_lasting(self, address: tuple[str, int], error: BrokerNotAvailable, waited_s: float) -> None:
        now = self._clock()
        if now - self._first_failures.setdefault(address, now - waited_s) > WARNING_S:
            self._warn(error)
