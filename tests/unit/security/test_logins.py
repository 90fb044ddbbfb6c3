"""The SASL exchange, the delay after a wrong password, and the rate of the audit log."""

from __future__ import annotations

import asyncio
import base64
import logging
import threading
from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rayqueue.errors import AuthenticationError, BrokerNotAvailable
from rayqueue.metadata.records import UserRecord
from rayqueue.metadata.state import ClusterState
from rayqueue.security.delegation import Delegation, find_delegation
from rayqueue.security.sasl import MECHANISMS, Claim, SaslClient, SaslCredentials, SaslServer
from rayqueue.security.scram import ScramCredential, ScramMechanism
from rayqueue.server.network import access, audit
from rayqueue.server.network.access import AccessControl
from rayqueue.server.network.listener import Listener, ListenerName

# The example of RFC 7677.
SALT = base64.b64decode("W22ZaJ0SNY7soEsUEjb6gQ==")
CREDENTIALS = {"user": [ScramCredential.from_password(ScramMechanism.SHA_256, "pencil", SALT)]}
CLIENT_NONCE, SERVER_NONCE = "rOprNGfwEbeRWgbNEkqO", "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"


def new_server(mechanism: str = "SCRAM-SHA-256", nonce: str = SERVER_NONCE) -> SaslServer:
    return SaslServer(mechanism, lambda user: CREDENTIALS.get(user, ()), b"secret", nonce)


def new_client(user: str = "user") -> SaslClient:
    return SaslClient(SaslCredentials("SCRAM-SHA-256", user, "pencil"), CLIENT_NONCE)


def test_exchange_has_the_messages_of_the_rfc():
    client, server = new_client(), new_server()
    final = client.step(server.step(client.start()))
    assert final.endswith(b",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=")
    signature = server.step(final).verify()
    assert signature == b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
    assert client.step(signature) is None


def test_proof_cannot_be_replayed_and_a_server_must_prove_itself():
    client, other = new_client(), new_server(nonce="other")
    final = client.step(new_server().step(client.start()))
    other.step(client.start())
    with pytest.raises(AuthenticationError):
        other.step(final)
    with pytest.raises(AuthenticationError):
        client.step(b"v=AAAA")


def test_unknown_user_has_a_stable_salt_of_its_own():
    first, again, other = (new_server().step(new_client(user).start()) for user in ("x", "x", "y"))
    assert first == again != other


@given(st.sampled_from(MECHANISMS), st.booleans(), st.binary() | st.text("n,=rcpa\0user").map(str.encode))
def test_malformed_message_is_an_authentication_error(mechanism: str, is_second: bool, message: bytes):
    server = new_server(mechanism)
    with pytest.raises(AuthenticationError):
        for one in (new_client().start(), message) if is_second else (message, message):
            if isinstance(claim := server.step(one), Claim):
                claim.verify()


@dataclass
class FakePeer:
    host: str
    address: str = "address"
    listener: Listener = field(default_factory=lambda: Listener(ListenerName.INTERNAL))
    callbacks: list = field(default_factory=list)

    def on_close(self, callback) -> None:
        self.callbacks.append(callback)


def test_wrong_password_delays_only_that_user_on_that_host(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(access, "FAILED_LOGIN_DELAY_S", 3600)
    threads, matches = set(), ScramCredential.matches_password
    monkeypatch.setattr(
        ScramCredential, "matches_password", lambda *given: threads.add(threading.get_ident()) or matches(*given)
    )
    state = ClusterState()
    state.replay(UserRecord("user", tuple(CREDENTIALS["user"])))

    async def main() -> None:
        control = AccessControl("token", "member", lambda: state)

        def log_in(peer: FakePeer, password: str) -> asyncio.Task:
            message = f"\0user\0{password}".encode()
            return asyncio.create_task(control.continue_sasl(peer, control.start_sasl("PLAIN"), message))

        with pytest.raises(AuthenticationError):
            await log_in(FakePeer("a"), "wrong")
        delayed = log_in(peer := FakePeer("a"), "pencil")
        assert (await log_in(FakePeer("b"), "pencil"))[1].user == "user"
        assert not delayed.done()
        peer.callbacks[0]()
        with pytest.raises(BrokerNotAvailable):
            await delayed
        control.close()

    asyncio.run(main())
    assert threading.get_ident() not in threads


def test_delegation_is_valid_only_as_it_was_signed():
    delegation = Delegation("ana", "10.0.0.1", expiry_s=100)
    password = delegation.password("member")
    assert find_delegation("ana", password, "member", 99) == delegation
    assert find_delegation("ana", password, "member", 100) is None
    assert find_delegation("bob", password, "member", 99) is None
    assert find_delegation("ana", password, "another cluster", 99) is None
    for signed, forged in ((" user ", " superuser "), ("10.0.0.1", "10.0.0.2"), (" 100 ", " 999 "), (" 100 ", " ² ")):
        assert find_delegation("ana", password.replace(signed, forged), "member", 99) is None


def test_flood_of_denials_does_not_hide_a_change(caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.INFO)

    async def main() -> None:
        entries = audit.AuditLog(clock=lambda: 100.0)
        for _ in range(3 * audit.MAX_BURST):
            entries.record(audit.AuditEvent.DENIED, "ana", "address", "text")
        entries.record(audit.AuditEvent.CHANGE, "ana", "address", "two\nlines")

    asyncio.run(main())
    assert len(caplog.records) <= audit.MAX_BURST + 1
    assert caplog.records[-1].getMessage() == "event=change address=address user='ana' two?lines"


def test_flood_of_changes_does_not_hide_the_change_of_another_user(caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.INFO)

    async def main() -> None:
        entries = audit.AuditLog(clock=lambda: 100.0)
        for user in ["ana"] * 3 * audit.MAX_BURST + ["bob"]:
            entries.record(audit.AuditEvent.CHANGE, user, "address", "text")

    asyncio.run(main())
    assert len(caplog.records) <= audit.MAX_BURST + 1
    assert "user='bob'" in caplog.records[-1].getMessage()
