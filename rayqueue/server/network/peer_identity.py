"""`PeerIdentity`, which stores who is at the other end of a connection, whichever protocol the peer uses."""

from __future__ import annotations

import re

from rayqueue.common.security.caller import Caller
from rayqueue.server.network.access import AccessControl, Login, LoginConnection
from rayqueue.server.network.audit import AuditEvent
from rayqueue.server.network.scheduler import Principal

# A peer chooses its client id before it logs in. In the status, that id must not imitate advice or hide the address.
_UNUSUAL_CHARACTER = re.compile(r"[^\w.:@/-]")
MAX_SHOWN_CHARACTERS = 64


class PeerIdentity:
    """What the peer of one connection has proved or declared about itself.

    Attributes:
        principal: What the peer has authenticated as.
        caller: The user, or None if the peer is the superuser or a member, or has not authenticated.
        client_id: The name that the peer gave, or "".
    """

    def __init__(self, access: AccessControl, connection: LoginConnection) -> None:
        self.principal = Principal.NONE
        self.caller: Caller | None = None
        self.client_id = ""
        self._access = access
        self._connection = connection
        self._origin: str | None = None  # See `Login`.

    def __str__(self) -> str:
        shown = _UNUSUAL_CHARACTER.sub("?", self.client_id[:MAX_SHOWN_CHARACTERS])
        name = repr(shown) if shown else self.principal.value
        return name if self.caller is None else f"{name} of user {self.caller.user!r}"

    @property
    def user(self) -> str | None:
        """The name of the peer's user, or None if `caller` is None."""
        return None if self.caller is None else self.caller.user

    def log_in(self, login: Login) -> None:
        """Adopts the result of a login. `ServerConnection.authenticated` calls this method.

        Raises:
            AuthenticationError: The user no longer exists.
        """
        connection = self._connection
        origin = self._origin = login.origin
        if login.user is not None:
            host = origin or connection.host
            address = origin or connection.address
            self.caller = self._access.create_caller(login.user, host, address)
        self.principal = login.principal

    def audit_change(self, api_name: str, description: str) -> None:
        """Adds an administrative request that the peer is allowed to make to the audit log."""
        address = self._origin or self._connection.address
        self._access.audit.record(AuditEvent.CHANGE, self.user, address, f"{api_name}: {description}")
