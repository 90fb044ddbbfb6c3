"""The password with which the console acts for a person who has logged in to it.

The password is signed with the member token and does not reveal it. It is valid only for one user and one address, so
the console can pass it to the process that runs the user's SQL. A broker accepts it through SASL/PLAIN. It then applies
the ACLs and writes the audit log as if the user had connected from the browser's address.
"""

from __future__ import annotations

import hmac
import re
from typing import NamedTuple

_PREFIX = "rayqueue-delegation"
# `int` raises an error for a very long number.
_EXPIRY = re.compile(r"[0-9]{1,20}")


class Delegation(NamedTuple):
    """The right to act as a user.

    Attributes:
        user: The name of the user, or None for the superuser.
        host: The IP address of the browser.
        expiry_s: The time until which a connection can log in, in seconds since the epoch.
    """

    user: str | None
    host: str
    expiry_s: int

    def password(self, member_token: str) -> str:
        """Returns the password. It omits the user's name, which the login has anyway."""
        text = f"{_PREFIX} {'superuser' if self.user is None else 'user'} {self.host} {self.expiry_s}"
        signature = hmac.digest(member_token.encode(), f"{text} {self.user or ''}".encode(), "sha256")
        return f"{text} {signature.hex()}"


def find_delegation(user: str, password: str, member_token: str, now_s: float) -> Delegation | None:
    """Returns the delegation that a name and a password prove, or None if it is forged or has expired."""
    match password.split(" "):
        case [prefix, kind, host, expiry, _] if prefix == _PREFIX and _EXPIRY.fullmatch(expiry):
            claimed = Delegation(None if kind == "superuser" else user, host, int(expiry))
            is_signed = hmac.compare_digest(password.encode(), claimed.password(member_token).encode())
            return claimed if is_signed and now_s < claimed.expiry_s else None
    return None
