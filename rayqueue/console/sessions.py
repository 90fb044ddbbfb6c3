"""The sessions of users, and the verification of their passwords.

The console has no credentials, so it verifies a password by logging in to a broker with it. It then keeps only a random
key for the cookie. The sessions are in memory, because the console could not determine after a restart whether a user's
password has changed in the meantime.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import defaultdict
from dataclasses import dataclass

from rayqueue import aio
from rayqueue.common.metadata.records import Record, RemoveUserRecord, UserRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.security.acls import check_user_name
from rayqueue.common.security.delegation import find_delegation
from rayqueue.common.security.sasl import wrong_credentials
from rayqueue.console.context import ConsoleContext
from rayqueue.errors import BrokerNotAvailable, ConfigError

# A further login ends the user's oldest session.
MAX_SESSIONS_PER_USER = 32
MAX_CONCURRENT_LOGINS = 4
LOGIN_TIMEOUT_S = 5.0


@dataclass(frozen=True)
class LoginSession:
    """The login of a user. `key` is the value of the cookie, and `expiry_s` is a time of the monotonic clock."""

    key: str
    user: str
    expiry_s: float


class UserSessions:
    """Starts and ends sessions. The deletion of a user and a change of its password end all of its sessions."""

    def __init__(self, context: ConsoleContext) -> None:
        self._context = context
        self._by_key: dict[str, LoginSession] = {}
        self._by_user: defaultdict[str, list[LoginSession]] = defaultdict(list)  # The oldest is first.
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_LOGINS)
        self._user_changes = 0

    def find(self, key: str) -> LoginSession | None:
        """Returns the session that has a key, unless it has ended or expired."""
        session = self._by_key.get(key)
        return session if session is not None and time.monotonic() < session.expiry_s else None

    async def start(self, user: str, password: str, lifetime_s: float) -> LoginSession:
        """Verifies a password and returns a new session.

        Raises:
            AuthenticationError: The name or the password is wrong.
            BrokerNotAvailable: No broker has responded.
        """
        try:
            async with asyncio.timeout(LOGIN_TIMEOUT_S), self._slots:
                verified_at = None
                while verified_at != self._user_changes:  # The password may have changed during the verification.
                    verified_at = self._user_changes
                    await self._verify(user, password)
        except TimeoutError:
            raise BrokerNotAvailable("No broker has verified the password in time. Retry later.") from None
        session = LoginSession(secrets.token_urlsafe(32), user, time.monotonic() + lifetime_s)
        self._by_key[session.key] = session
        self._by_user[user].append(session)
        if len(self._by_user[user]) > MAX_SESSIONS_PER_USER:
            self.end(self._by_user[user][0])
        return session

    async def _verify(self, user: str, password: str) -> None:
        context = self._context
        if find_delegation(user, password, context.options.member_token, now_s=0) is not None:
            raise wrong_credentials()  # A broker would accept it, but it must not become a session.
        try:
            check_user_name(user)
            admin = aio.AdminClient(context.login_settings(user, password))
        except ConfigError:
            raise wrong_credentials() from None
        async with admin:
            await admin.list_topics()  # This needs no permission.
        # Only a stored user gets a session, because the records of that user are what ends it.
        if user not in context.state.users:
            raise wrong_credentials()

    def end(self, session: LoginSession) -> None:
        """Ends a session that `find` has just returned."""
        del self._by_key[session.key]
        self._by_user[session.user].remove(session)

    def on_metadata(self, state: ClusterState, records: list[Record], index: int, is_snapshot: bool) -> None:
        """Ends the sessions of the users that have changed. After a snapshot, that can be any user."""
        changed = [record.name for record in records if isinstance(record, UserRecord | RemoveUserRecord)]
        if is_snapshot or changed:
            self._user_changes += 1
        for user in list(self._by_user) if is_snapshot else changed:
            for session in self._by_user.pop(user, ()):
                del self._by_key[session.key]
