"""`AccessControl`, which finds out who the peer of a connection is, and `Permission`, which declares what an API needs.

A peer presents a token, a user's password through SASL, or a certificate with a user's name. The client token makes it
the superuser. A local cluster also admits its *owner* as the superuser, which is a loopback connection of its own Unix
user that gives no user's name. Only a user has a `Caller`, and only the requests of a `Caller` are checked against the
ACLs.
"""

# Decision: A connection remembers the permissions that it has used. A process closes it when one of them is revoked.
# Reason: Fetch subscriptions, fetch sessions, share sessions, heartbeat streams and waiting requests all end with their
#   connection. One rule covers them, and the remembered permissions make the check on the record path one lookup.
# Cost: The client's other requests on that connection are retried. A connection that has used more than about 900
#   permissions is closed by any revocation.

from __future__ import annotations

import asyncio
import hmac
import secrets
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, Protocol

from rayqueue.common.network.socket_owner import is_same_user
from rayqueue.common.security.acls import canonical_host
from rayqueue.common.security.authorizer import Authorizer
from rayqueue.common.security.caller import GRANT_ADVICE, Action, Caller, SecurityMetadata
from rayqueue.common.security.delegation import find_delegation
from rayqueue.common.security.sasl import MECHANISMS, Claim, SaslServer, wrong_credentials
from rayqueue.common.security.scram import ScramCredential
from rayqueue.errors import AuthenticationError, AuthorizationError, BrokerNotAvailable
from rayqueue.server.network.audit import AuditEvent, AuditLog
from rayqueue.server.network.guesses import Guess, GuessLimiter
from rayqueue.server.network.listener import Listener
from rayqueue.server.network.scheduler import CpuShare, Principal

MAX_SASL_BYTES = 4096

# Receives a token, and returns whether the peer has sent or proved it.
TokenCheck = Callable[[str], bool]


@dataclass(frozen=True)
class Permission:
    """What a user needs for a native API.

    Attributes:
        needs: Receives a request and the `ClusterState`, and returns actions. The user must be allowed all of them.
        prepare: Changes a request before its handler receives it.
        restrict: Receives the caller, the request and the response. Returns the response without the parts that the
            user may not see. It must not change the response, whose parts may be shared.
        audit: Describes an administrative change for the audit log, without secrets. It returns None for a request
            that is not such a change.
    """

    needs: Callable[[Any, Any], Iterable[Action]]
    prepare: Callable[[Caller, Any], None] | None = None
    restrict: Callable[[Caller, Any, Any], Any] | None = None
    audit: Callable[[Any], str | None] | None = None


class LoginConnection(Protocol):
    """The part of a `ServerConnection` that a login needs."""

    host: str
    listener: Listener
    share: CpuShare

    @property
    def address(self) -> str: ...

    def on_close(self, callback: Callable[[], None]) -> None: ...


class Login(NamedTuple):
    """The identity that a peer has proved.

    Attributes:
        user: The name of the user, or None for the superuser and for a member of the cluster.
        origin: The IP address of the browser for which the console acts, or None for any other peer.
    """

    principal: Principal
    user: str | None = None
    origin: str | None = None


SUPERUSER = Login(Principal.CLIENT)


@dataclass(frozen=True)
class _NoUsers:
    """The metadata of a server that accepts only tokens."""

    users: Mapping[str, Sequence[ScramCredential]] = field(default_factory=dict)
    authorizer: Authorizer = field(default_factory=Authorizer)

    def topic_name(self, topic_id: bytes) -> None:
        return None

    def is_deleted(self, topic_id: bytes) -> bool:
        return False


class AccessControl:
    """Authenticates the peers of one process. All methods must be called on its event loop.

    Args:
        client_token: The token of the superuser.
        member_token: The token of the cluster's processes.
        admits_owner: Whether the cluster's owner is the superuser without the token.
        metadata: Returns the current metadata. It raises a retriable error while the process does not have it. Without
            this function, there are no users.

    Attributes:
        audit: The audit log of the process.
        guesses: Limits the guesses of passwords and of the client token.
    """

    def __init__(
        self, client_token: str, member_token: str, admits_owner: bool, metadata: Callable[[], SecurityMetadata] | None
    ) -> None:
        self.metadata = metadata or _NoUsers
        self.audit = AuditLog()
        self.guesses = GuessLimiter()
        self._client_token = client_token
        self._member_token = member_token
        self._admits_owner = admits_owner
        self._hashing = ThreadPoolExecutor(1, "passwords")

    def close(self) -> None:
        """Ends the thread that hashes passwords."""
        self._hashing.shutdown(wait=False, cancel_futures=True)

    def is_owner(self, listener: Listener, transport: asyncio.BaseTransport) -> bool:
        """Returns whether the cluster admits a connection as its owner's.

        Raises:
            BrokerNotAvailable: The process lacks the resources to find out.
        """
        if not self._admits_owner:
            return False
        if listener.is_internal:
            return is_same_user(transport.get_extra_info("socket"))
        return listener.is_for_owner  # The socket of a tunnel is a broker's, whichever client it carries.

    def find_immediate_login(
        self, peer: LoginConnection, matches: TokenCheck, is_owner: bool
    ) -> tuple[Login, str] | None:
        """Returns the identity for a handshake that need not wait for `log_in_with_token`, and the token that matches.

        The member token is always random, so its guesses need no limit. Neither do the owner's. A wrong token of the
        owner is ignored, because it may be another cluster's.
        """
        if peer.listener.is_internal and matches(self._member_token):
            return Login(Principal.MEMBER), self._member_token
        if is_owner:
            return SUPERUSER, self._client_token if matches(self._client_token) else ""
        return None

    async def log_in_with_token(self, peer: LoginConnection, matches: TokenCheck | None) -> str:
        """Returns the client token if the peer has it. `matches` is None for a peer that has presented no token.

        Raises:
            AuthenticationError: The token is missing or wrong.
            BrokerNotAvailable: The peer has disconnected.
        """
        try:
            if matches is None:  # This is no guess, so it must not delay the clients that have the token.
                raise wrong_credentials()
            await self._verify(peer, [Guess(None, partial(self._verify_as_token, matches))])
        except AuthenticationError:
            self.record_failed_login(peer, None, "The token is missing or wrong.")
            raise AuthenticationError(
                "The cluster's token is missing or wrong. Set RAYQUEUE_TOKEN to it, or log in as a user with the "
                "settings sasl.username and sasl.password, or with the option --username. The cluster's owner can "
                "create a user, and can print the token with the command of that name."
            ) from None
        return self._client_token

    def log_in_with_certificate(self, certificate: Mapping[str, Any] | None) -> Login | None:
        """Returns the user whose name is the common name of a verified certificate, or None if there is none."""
        subject = (certificate or {}).get("subject", ())
        names = [value for part in subject for key, value in part if key == "commonName"]
        return Login(Principal.CLIENT, names[0]) if len(names) == 1 and names[0] in self.metadata().users else None

    def start_sasl(self, mechanism: str) -> SaslServer:
        """Starts an exchange. Raises `AuthenticationError` if the mechanism is not supported."""
        if mechanism not in MECHANISMS:
            raise AuthenticationError(f"The SASL mechanism must be one of {', '.join(MECHANISMS)}.")
        return SaslServer(mechanism, self._credentials_of, self._member_token.encode(), secrets.token_hex(16))

    def _credentials_of(self, user: str) -> Sequence[ScramCredential]:
        return self.metadata().users.get(user, ())

    async def continue_sasl(
        self, peer: LoginConnection, exchange: SaslServer, message: bytes
    ) -> tuple[bytes, Login | None]:
        """Handles a message. Returns the response, and the peer's identity if the exchange has ended.

        Raises:
            AuthenticationError: The login has failed, and the connection must be closed.
            BrokerNotAvailable: The process does not know the users at the moment, or the peer has disconnected.
        """
        user = ""
        try:
            if len(message) > MAX_SASL_BYTES:
                raise AuthenticationError(f"A SASL message can have at most {MAX_SASL_BYTES} bytes.")
            claim = exchange.step(message)
            if not isinstance(claim, Claim):
                return claim, None
            user = claim.user
            if claim.password is not None and peer.listener.is_internal:
                delegation = find_delegation(user, claim.password, self._member_token, time.time())
                if delegation is not None:
                    return b"", Login(Principal.CLIENT, delegation.user, delegation.host)
            guesses = [Guess(user, partial(self._verify_as_password, claim))]
            if claim.password is not None:
                guesses.insert(0, Guess(None, partial(self._verify_as_token, partial(is_same_secret, claim.password))))
            return await self._verify(peer, guesses)
        except AuthenticationError:
            self.record_failed_login(peer, user, "The SASL exchange has failed.")
            raise

    async def _verify_as_token(self, matches: TokenCheck) -> tuple[bytes, Login]:
        if not matches(self._client_token):
            raise wrong_credentials()
        return b"", SUPERUSER

    async def _verify_as_password(self, claim: Claim) -> tuple[bytes, Login]:
        if claim.password is None:
            response = claim.verify()
        else:
            response = await asyncio.get_running_loop().run_in_executor(self._hashing, claim.verify)
        return response, Login(Principal.CLIENT, claim.user)

    async def _verify[T](self, peer: LoginConnection, guesses: Sequence[Guess[T]]) -> T:
        """Runs `GuessLimiter.verify` until the connection closes."""
        attempt = asyncio.create_task(self.guesses.verify(peer.host, guesses, peer.share.has_disconnected))
        peer.on_close(partial(_cancel, attempt))
        await asyncio.wait([attempt])
        if attempt.cancelled():
            raise BrokerNotAvailable("The client has disconnected.")
        return attempt.result()

    def record_failed_login(self, peer: LoginConnection, user: str | None, reason: str) -> None:
        """Adds an entry to the audit log. `user` is the name that the peer gave, or None if it gave a token."""
        self.audit.record(AuditEvent.FAILED_LOGIN, user, peer.address, reason)

    def create_caller(self, user: str, host: str, address: str) -> Caller:
        """Returns the caller for a user who has logged in. `host` is for the ACLs, and `address` for the audit log.

        Raises:
            AuthenticationError: The user has been deleted in the meantime.
        """
        if user not in self.metadata().users:
            raise wrong_credentials()

        def record_denial(error: AuthorizationError) -> None:
            self.audit.record(AuditEvent.DENIED, user, address, str(error).removesuffix(f" {GRANT_ADVICE}"))

        return Caller(user, canonical_host(host), self.metadata, record_denial)


def is_same_secret(given: str, secret: str) -> bool:
    """Compares two texts in a time that does not depend on the secret's content."""
    return hmac.compare_digest(given.encode(errors="backslashreplace"), secret.encode())


def _cancel(task: asyncio.Task[Any]) -> None:
    task.cancel()
