"""The handshake of the native protocol, in which both ends prove a token without sending it.

::

    without a token   caller -> request                  server -> identity
    with a token      caller -> request with a nonce     server -> challenge
                      caller -> the same with a proof    server -> identity and its own proof

The server proves the token last, so that a peer without it receives nothing from which to guess it. A program that has
taken over a port could still relay the exchange to another process of the cluster. Two rules limit that: the proofs
cover the process that the caller names, and a caller that knows a local cluster's owner checks the server's socket.
"""

from __future__ import annotations

import hmac
import os
import secrets
from collections.abc import Callable

from msgspec.structs import replace

from rayqueue.common.protocol.api import HandshakeRequest, HandshakeResponse, encode
from rayqueue.common.security.token_proof import Purpose, prove
from rayqueue.errors import AuthenticationError, BrokerNotAvailable

NONCE_BYTES = 16
_ROOT_UID = 0


def handshake_proof(token: str, purpose: Purpose, request: HandshakeRequest, challenge: bytes) -> bytes:
    """Returns the proof of the caller or of the server."""
    return prove(token, purpose, encode(replace(request, proof=b"")) + challenge)


class Handshake:
    """The caller's state in one handshake. It does no I/O.

    Args:
        token: The token to prove, or "".
        expected: The request with the server that the caller expects.
        server_uid: Returns the Unix user of the server's socket, or None if that is unknown.
        owner_uid: The Unix user of a cluster that admits its owner, or None.

    Attributes:
        first_request: The request that starts the handshake.
    """

    def __init__(
        self, token: str, expected: HandshakeRequest, server_uid: Callable[[], int | None], owner_uid: int | None = None
    ) -> None:
        self.first_request = replace(expected, nonce=secrets.token_bytes(NONCE_BYTES)) if token else expected
        self._token = token
        self._server_uid = server_uid
        self._owner_uid = owner_uid
        self._challenge = b""

    def step(self, response: HandshakeResponse) -> HandshakeRequest | None:
        """Handles a response, and returns the next request, or None if the handshake is complete.

        Raises:
            AuthenticationError: The server has accepted the connection without knowing the token.
            BrokerNotAvailable: Another Unix user has the server's port.
        """
        if self._owner_uid is not None and self._server_uid() not in (None, _ROOT_UID, self._owner_uid):
            raise BrokerNotAvailable("A program of another Unix user has taken over the port of the cluster.")
        if not self._token:
            return None
        if response.challenge and not self._challenge:
            self._challenge = response.challenge
            return replace(self.first_request, proof=self._proof(Purpose.CALLER))
        # A cluster admits its owner also with the token of another cluster, which RAYQUEUE_TOKEN may contain.
        if hmac.compare_digest(response.proof, self._proof(Purpose.SERVER)) or self._server_uid() == os.geteuid():
            return None
        raise AuthenticationError(
            "The server has not proved that it knows the token. Check the address, and the token in the setting token "
            "or in RAYQUEUE_TOKEN."
        )

    def _proof(self, purpose: Purpose) -> bytes:
        return handshake_proof(self._token, purpose, self.first_request, self._challenge)
