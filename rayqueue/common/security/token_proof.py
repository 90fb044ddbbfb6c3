"""Proves the knowledge of a token without revealing it."""

from __future__ import annotations

import enum
import functools

from rayqueue.common.security.scram import MIN_ITERATIONS, ScramMechanism


class Purpose(enum.Enum):
    """The use of a proof. A proof is worthless for any other use."""

    CALLER = b"caller"
    SERVER = b"server"
    CONSOLE_TICKET = b"console ticket"


def prove(token: str, purpose: Purpose, challenge: bytes) -> bytes:
    """Returns the proof for a challenge, which must contain a random value that the verifier has chosen."""
    return ScramMechanism.SHA_256.sign(_key(token), purpose.value + b"\0" + challenge)


def ticket_for(token: str, challenge: str) -> str:
    """Returns the ticket that logs one browser in to the console that has sent the challenge."""
    return f"{challenge}.{prove(token, Purpose.CONSOLE_TICKET, challenge.encode()).hex()}"


@functools.lru_cache(maxsize=16)
def _key(token: str) -> bytes:
    # An observer of a proof can guess a supplied token offline. This makes that as slow as for a password.
    return ScramMechanism.SHA_256.salt_password(token, b"rayqueue token", MIN_ITERATIONS)
