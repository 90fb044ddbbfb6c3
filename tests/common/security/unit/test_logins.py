"""The SASL exchange, the delay after a wrong password, and the rate of the audit log."""

from __future__ import annotations

import asyncio
import base64
import gc
import logging
import threading
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from functools import cache

import pytest
from hypothesis import given, strategies as st

from rayqueue.common.metadata.records import UserRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.security.delegation import Delegation, find_delegation
from rayqueue.common.security.sasl import MECHANISMS, Claim, SaslClient, SaslCredentials, SaslServer
from rayqueue.common.security.scram import ScramCredential, ScramMechanism
from rayqueue.errors import AuthenticationError, BrokerNotAvailable
from rayqueue.server.network import audit
from rayqueue.server.network.access import AccessControl, Login
from rayqueue.server.network.listener import Listener, ListenerName
from rayqueue.server.network.scheduler import CpuShare, Principal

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
    host: str = "a"
    address: str = "address"
    listener: Listener = field(default_factory=lambda: Listener(ListenerName.INTERNAL))
    share: CpuShare = field(default_factory=CpuShare)
    callbacks: list = field(default_factory=list)

    def on_close(self, callback) -> None:
        self.callbacks.append(callback)

    def close(self) -> None:
        for callback in self.callbacks:
            callback()


class LoopWithManualClock(asyncio.SelectorEventLoop):
    """Its executors take one iteration and no time."""

    now_s = 0.0

    def time(self) -> float:
        return self.now_s

    def run_in_executor(self, executor, func, *args):
        async def run():
            return func(*args)

        return self.create_task(run())


class Logins:
    """The logins of a process that has the users `shop` and `other`, whose password is "right"."""

    def __init__(self, loop: LoopWithManualClock) -> None:
        state = ClusterState()
        for user in ("shop", "other"):
            credentials = [ScramCredential.from_password(mechanism, "right", SALT) for mechanism in ScramMechanism]
            state.replay(UserRecord(user, tuple(credentials)))
        self.control = AccessControl("token", "member", False, lambda: state)
        self.loop = loop

    def start(self, user: str | None, password: str, mechanism: str = "PLAIN", peer: FakePeer | None = None):
        """Returns the task of a login. Without a user, it is the native handshake with a token."""
        peer = peer or FakePeer()

        async def exchange_messages() -> Login:
            client = SaslClient(SaslCredentials(mechanism, user, password), CLIENT_NONCE)
            exchange, message = self.control.start_sasl(mechanism), client.start()
            while True:
                response, login = await self.control.continue_sasl(peer, exchange, message)
                if login is not None:
                    return login
                message = client.step(response)

        async def present_token() -> Login:
            await self.control.log_in_with_token(peer, (lambda token: token == password) if password else None)
            return Login(Principal.CLIENT)

        task = self.loop.create_task(exchange_messages() if user else present_token())
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        return task

    def run(self, milliseconds: int = 0, iterations: int = 20) -> None:
        for step in range(milliseconds // 5 + 1):
            self.loop.now_s += 0.005 if step else 0
            for _ in range(iterations):
                self.loop.call_soon(self.loop.stop)
                self.loop.run_forever()


@pytest.fixture
def logins(monkeypatch: pytest.MonkeyPatch) -> Iterator[Logins]:
    monkeypatch.setattr(ScramMechanism, "salt_password", cache(ScramMechanism.salt_password))
    with asyncio.Runner(loop_factory=LoopWithManualClock) as runner:
        logins = Logins(runner.get_loop())
        yield logins
        logins.control.close()


@pytest.mark.slow
@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_sixty_old_passwords_delay_the_right_one_briefly_and_other_logins_not_at_all(logins: Logins, mechanism: str):
    for _ in range(60):
        logins.start("shop", "old", mechanism)
    right = logins.start("shop", "right", mechanism)
    others = [logins.start("other", "right", mechanism), logins.start("shop", "right", mechanism, FakePeer("b"))]
    logins.run()
    assert [login.result().user for login in others] == ["other", "shop"]
    assert not right.done()
    logins.run(2000)
    assert right.result().user == "shop"


@pytest.mark.slow
def test_flood_of_waiting_guesses_does_not_lock_out_a_new_login(logins: Logins):
    for _ in range(500):
        logins.start("shop", "wrong", "SCRAM-SHA-256")
    logins.run()
    right = logins.start("shop", "right", "SCRAM-SHA-256")
    logins.run()
    assert not right.done()
    logins.run(50)
    assert right.result().user == "shop"


@pytest.mark.parametrize("iterations", range(5))
def test_peer_that_disconnects_as_its_turn_starts_passes_the_turn_on(logins: Logins, iterations: int):
    logins.start("shop", "wrong", "SCRAM-SHA-256")
    logins.start("shop", "right", "SCRAM-SHA-256", peer := FakePeer())
    right = logins.start("shop", "right", "SCRAM-SHA-256")
    logins.run()
    peer.close()
    logins.run(iterations=iterations)
    logins.loop.now_s += 1
    logins.run()
    assert right.result().user == "shop"


def test_connections_and_mechanisms_share_the_guesses_of_a_user(logins: Logins):
    attempts = [logins.start("shop", "wrong", mechanism) for mechanism in MECHANISMS * 30]
    right = logins.start("shop", "right", "SCRAM-SHA-256")
    logins.run(1000)
    assert 30 <= sum(attempt.done() for attempt in attempts) <= 50
    assert not right.done()


@pytest.mark.slow
def test_names_share_the_guesses_of_the_token_but_do_not_delay_a_user(logins: Logins):
    attempts = [logins.start(f"name {number}" if number % 2 else None, "wrong") for number in range(60)]
    superusers, user = [logins.start("new name", "token"), logins.start(None, "token")], logins.start("shop", "right")
    logins.run()
    assert user.result().user == "shop"
    logins.run(1000)
    assert 30 <= sum(attempt.done() for attempt in attempts) <= 50
    assert not any(login.done() for login in superusers)
    logins.run(1000)
    assert [login.result() for login in superusers] == [Login(Principal.CLIENT)] * 2


def test_right_logins_do_not_delay_each_other(logins: Logins):
    attempts = [logins.start(*login) for login in [("shop", "right"), ("other", "right")] * 5]
    attempts += [logins.start(*login, peer=FakePeer("b")) for login in [("shop", "token"), (None, "token")] * 5]
    logins.run(iterations=200)
    assert all(attempt.result() for attempt in attempts)


@pytest.mark.slow
@pytest.mark.parametrize("iterations", range(1, 8))
def test_peer_that_disconnects_after_the_hashing_has_started_has_used_its_turn(logins, monkeypatch, iterations: int):
    hashed, matches = [], ScramCredential.matches_password
    monkeypatch.setattr(ScramCredential, "matches_password", lambda *given: hashed.append(given) or matches(*given))
    for _ in range(5):
        attempt = logins.start("shop", "wrong", peer=(peer := FakePeer()))
        logins.run(iterations=iterations)
        peer.close()
        logins.run()
        assert isinstance(attempt.exception(), BrokerNotAvailable | AuthenticationError)
    assert len(hashed) <= 1


@pytest.mark.slow
def test_peers_that_have_given_up_take_no_turn_and_no_memory(logins: Logins):
    logins.start("shop", "wrong")
    for _ in range(100):
        logins.start("shop", "wrong", peer=FakePeer(share=CpuShare(has_disconnected=lambda: True)))
    right = logins.start("shop", "right")
    logins.run(100, iterations=100)
    assert right.result().user == "shop"
    gc.collect()
    assert not logins.control.guesses._queues


def test_password_is_not_hashed_on_the_event_loop(monkeypatch: pytest.MonkeyPatch):
    threads = set()
    monkeypatch.setattr(ScramCredential, "matches_password", lambda *_: threads.add(threading.get_ident()))
    control = AccessControl("token", "member", False, None)
    with closing(control), pytest.raises(AuthenticationError):
        asyncio.run(control.continue_sasl(FakePeer(), control.start_sasl("PLAIN"), b"\0user\0wrong"))
    assert threads and threading.get_ident() not in threads


def test_delegation_is_valid_only_as_it_was_signed():
    delegation = Delegation("ana", "10.0.0.1", expiry_s=100)
    password = delegation.password("member")
    assert find_delegation("ana", password, "member", 99) == delegation
    assert find_delegation("ana", password, "member", 100) is None
    assert find_delegation("bob", password, "member", 99) is None
    assert find_delegation("ana", password, "another cluster", 99) is None
    for signed, forged in ((" user ", " superuser "), ("10.0.0.1", "10.0.0.2"), (" 100 ", " 999 "), (" 100 ", " ² ")):
        assert find_delegation("ana", password.replace(signed, forged), "member", 99) is None


@pytest.mark.slow
def test_flood_of_denials_does_not_hide_a_change(caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.INFO)

    async def main() -> None:
        entries = audit.AuditLog(clock=lambda: 100.0)
        for _ in range(3 * audit.MAX_BURST):
            entries.record(audit.AuditEvent.DENIED, "ana", "address", "text")
        entries.record(audit.AuditEvent.CHANGE, "ana", "address", "two\nlines")

    asyncio.run(main())
    assert len(caplog.records) <= audit.MAX_BURST + 1
    assert caplog.records[-1].getMessage() == r"event=change address=address user='ana' two\nlines"


def test_flood_of_changes_does_not_hide_the_change_of_another_user(caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.INFO)

    async def main() -> None:
        entries = audit.AuditLog(clock=lambda: 100.0)
        for user in ["ana"] * 3 * audit.MAX_BURST + ["bob"]:
            entries.record(audit.AuditEvent.CHANGE, user, "address", "text")

    asyncio.run(main())
    assert len(caplog.records) <= audit.MAX_BURST + 1
    assert "user='bob'" in caplog.records[-1].getMessage()
