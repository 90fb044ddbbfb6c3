"""Both ends of a SASL exchange, for PLAIN (RFC 4616) and for SCRAM (RFC 5802) without channel binding.

::

    PLAIN   client -> user and password
    SCRAM   client -> user and nonce,   server -> salt and nonce,   client -> proof,   server -> signature

The server's messages and errors are the same whether or not the user exists.
"""

# Decision: `common/security/sasl.py` implements SCRAM on `hashlib` and `hmac`, instead of using a library.
# Reason: Kafka's clients do not apply SASLprep, and old versions of librdkafka repeat their nonce. The server must
#   accept both, and it must answer for an unknown user as it does for a known one.
# Cost: About 200 lines, which are tested with the example of RFC 7677 and with real clients.

from __future__ import annotations

import base64
import hmac
import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from rayqueue.common.security.scram import MAX_ITERATIONS, MIN_ITERATIONS, SALT_BYTES, ScramCredential, ScramMechanism
from rayqueue.errors import AuthenticationError

PLAIN = "PLAIN"
MECHANISMS = (PLAIN, *(mechanism.value for mechanism in ScramMechanism))

_GS2_HEADER = "n,,"
_CLIENT_FIRST = re.compile(r"(?P<header>[ny],(a=(?P<acts_as>[^,]*))?,)(?P<bare>n=(?P<user>[^,]+),r=(?P<nonce>[^,]+).*)")
_SERVER_FIRST = re.compile(r"r=(?P<nonce>[^,]+),s=(?P<salt>[^,]+),i=(?P<iterations>[0-9]{1,9})(,.*)?")
_CLIENT_FINAL = re.compile(r"(?P<bare>c=(?P<header>[^,]+),r=(?P<nonce>[^,]+)(,.*)?),p=(?P<proof>[^,]+)")


def wrong_credentials() -> AuthenticationError:
    """Returns the error for every failed login, so that it does not show which part was wrong."""
    return AuthenticationError(
        "The user name or the password is wrong. To log in as the superuser, use the mechanism PLAIN with any user "
        "name, and the cluster's token as the password. The Unix user of a local cluster needs no login."
    )


class Claim(NamedTuple):
    """The last message of a client, which the caller must verify.

    Attributes:
        user: The name that the client gave.
        password: The password if the mechanism is PLAIN, or None. It can be a token instead of the user's password.
        verify: Returns the server's last message, or raises `AuthenticationError`. With a password, it takes a few
            milliseconds, and any thread may call it.
    """

    user: str
    password: str | None
    verify: Callable[[], bytes]

    def __repr__(self) -> str:
        return f"Claim({self.user!r})"


class SaslServer:
    """The server's state in one exchange.

    Args:
        mechanism: One of `MECHANISMS`.
        credentials_of: Returns the credentials of a user. An unknown user has none.
        secret: The key from which an unknown user's salt is derived. All processes of a cluster must have the same one.
        nonce: Random letters and digits.
    """

    def __init__(
        self, mechanism: str, credentials_of: Callable[[str], Sequence[ScramCredential]], secret: bytes, nonce: str
    ) -> None:
        self._mechanism = mechanism
        self._credentials_of = credentials_of
        self._secret = secret
        self._nonce = nonce
        self._next_step: Callable[[str], bytes | Claim] | None = self._plain if mechanism == PLAIN else self._first

    def step(self, message: bytes) -> bytes | Claim:
        """Handles a message of the client, and returns the response or the claim that ends the exchange.

        Raises:
            AuthenticationError: The message is malformed or unexpected.
        """
        next_step, self._next_step = self._next_step, None
        if next_step is None:
            raise AuthenticationError("The SASL exchange has ended.")
        return next_step(_decode(message))

    def _plain(self, message: str) -> Claim:
        fields = message.split("\0", 2)
        if len(fields) != 3:
            raise _malformed()
        _, user, password = fields
        credential = next(iter(self._credentials_of(user)), None) or self._decoy(ScramMechanism.SHA_256, user)

        def verify() -> bytes:
            if not credential.matches_password(password):
                raise wrong_credentials()
            return b""

        return Claim(user, password, verify)

    def _first(self, message: str) -> bytes:
        first = _CLIENT_FIRST.fullmatch(message)
        if first is None or first["acts_as"] not in (None, "", first["user"]):
            raise _malformed()
        mechanism = ScramMechanism(self._mechanism)
        user = first["user"].replace("=2C", ",").replace("=3D", "=")
        decoy = self._decoy(mechanism, user)
        credential = next((one for one in self._credentials_of(user) if one.mechanism is mechanism), decoy)
        response = f"r={first['nonce']}{self._nonce},s={_to_base64(credential.salt)},i={credential.iterations}"
        self._next_step = partial(self._final, user, credential, first, response)
        return response.encode()

    def _final(
        self, user: str, credential: ScramCredential, first: re.Match[str], response: str, message: str
    ) -> Claim:
        final = _CLIENT_FINAL.fullmatch(message)
        # librdkafka before 2.6.1 repeats its own nonce at the start, and Kafka accepts that.
        if final is None or not final["nonce"].endswith(first["nonce"] + self._nonce):
            raise _malformed()
        if _from_base64(final["header"]) != first["header"].encode():
            raise _malformed()
        mechanism = credential.mechanism
        proof = _from_base64(final["proof"])
        transcript = f"{first['bare']},{response},{final['bare']}".encode()

        def verify() -> bytes:
            if not credential.matches_client_key(_xor(proof, mechanism.sign(credential.stored_key, transcript))):
                raise wrong_credentials()
            return f"v={_to_base64(mechanism.sign(credential.server_key, transcript))}".encode()

        return Claim(user, None, verify)

    def _decoy(self, mechanism: ScramMechanism, user: str) -> ScramCredential:
        """Returns a credential that no password matches. Its salt is the same in every exchange, like a real one."""
        salt = mechanism.sign(self._secret, b"salt:" + user.encode())[:SALT_BYTES]
        return ScramCredential(mechanism, salt, MIN_ITERATIONS, b"", b"")


class SaslCredentials:
    """A client's name and password. All connections of the client share the object, so it hashes the password once."""

    def __init__(self, mechanism: str, user: str, password: str) -> None:
        self.mechanism = mechanism
        self.user = user
        self.password = password
        self._salted: dict[tuple[bytes, int], bytes] = {}

    def __repr__(self) -> str:
        return f"SaslCredentials({self.mechanism}, {self.user!r})"

    def salted_password(self, salt: bytes, iterations: int) -> bytes:
        """Returns the salted password for SCRAM."""
        if (salted := self._salted.get((salt, iterations))) is None:
            salted = ScramMechanism(self.mechanism).salt_password(self.password, salt, iterations)
            self._salted = {(salt, iterations): salted}
        return salted


class SaslClient:
    """The client's state in one exchange. `nonce` consists of random letters and digits."""

    def __init__(self, credentials: SaslCredentials, nonce: str) -> None:
        self._credentials = credentials
        self._nonce = nonce
        self._first = f"n={credentials.user.replace('=', '=3D').replace(',', '=2C')},r={nonce}"
        self._server_signature: bytes | None = None

    def start(self) -> bytes:
        """Returns the first message."""
        if self._credentials.mechanism == PLAIN:
            return f"\0{self._credentials.user}\0{self._credentials.password}".encode()
        return f"{_GS2_HEADER}{self._first}".encode()

    def step(self, message: bytes) -> bytes | None:
        """Handles a message of the server, and returns the next message, or None if the exchange has succeeded.

        Raises:
            AuthenticationError: The message is malformed, or the server does not know the user's credential.
        """
        if self._credentials.mechanism == PLAIN:
            return None
        if self._server_signature is None:
            return self._prove(_decode(message))
        if not hmac.compare_digest(message, f"v={_to_base64(self._server_signature)}".encode()):
            raise AuthenticationError("The server has not proved that it knows the user. Check the address.")
        return None

    def _prove(self, message: str) -> bytes:
        challenge = _SERVER_FIRST.fullmatch(message)
        if challenge is None or not challenge["nonce"].startswith(self._nonce):
            raise _malformed()
        salt = _from_base64(challenge["salt"])
        iterations = int(challenge["iterations"])
        if not MIN_ITERATIONS <= iterations <= MAX_ITERATIONS:
            raise _malformed()
        mechanism = ScramMechanism(self._credentials.mechanism)
        salted = self._credentials.salted_password(salt, iterations)
        credential = ScramCredential.from_salted_password(mechanism, salt, iterations, salted)
        bare = f"c={_to_base64(_GS2_HEADER.encode())},r={challenge['nonce']}"
        transcript = f"{self._first},{message},{bare}".encode()
        self._server_signature = mechanism.sign(credential.server_key, transcript)
        proof = _xor(mechanism.client_key(salted), mechanism.sign(credential.stored_key, transcript))
        return f"{bare},p={_to_base64(proof)}".encode()


def _malformed() -> AuthenticationError:
    return AuthenticationError("A SASL message is malformed. Check sasl.mechanism.")


def _decode(message: bytes) -> str:
    try:
        return message.decode()
    except UnicodeDecodeError:
        raise _malformed() from None


def _to_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _from_base64(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        raise _malformed() from None


def _xor(left: bytes, right: bytes) -> bytes:
    return bytes(one ^ other for one, other in zip(left, right, strict=False))
