"""The proofs of the token in the native handshake."""

import asyncio

import pytest

from rayqueue import errors
from rayqueue.common.network import connection
from rayqueue.common.network.connection import Connector
from rayqueue.common.network.handshake import Handshake
from rayqueue.common.protocol.api import HANDSHAKE, Empty, HandshakeRequest, HandshakeResponse, Identity
from rayqueue.server.network.native import NativeSession
from tests.server.network.echo_server import (
    CLIENT_TOKEN,
    HOST,
    MEMBER_TOKEN,
    SECRET,
    frame,
    on_both_loops,
    raw_client,
    serving,
)

TIMEOUT_S = 30.0


@pytest.mark.parametrize("token", [CLIENT_TOKEN, MEMBER_TOKEN])
@on_both_loops
async def test_proof_does_not_contain_the_token_and_cannot_be_repeated(run, token):
    async with serving() as server, raw_client(server, None) as client:
        request = await client.handshake_frame(token)
        assert token.encode() not in request
        assert (await client.call(request))[0] == 0
        async with raw_client(server, None) as observer:
            await observer.call(request)  # The server responds with a new challenge.
            assert (await observer.call(request))[0] == errors.AuthenticationError.code


@on_both_loops
async def test_peer_without_the_token_receives_only_a_challenge(run):
    async with serving() as server, raw_client(server, None) as client:
        _, response, _ = await client.call(frame(HANDSHAKE.key, HandshakeRequest(nonce=b"nonce")))
        identity, versions, _, release, challenge, proof = response
        assert (identity, versions, release, proof) == (["", "", -1, ""], {}, "", b"") and challenge
        assert (await client.call(frame(SECRET.key, Empty())))[0] == errors.AuthenticationError.code


@pytest.mark.parametrize("expected", [["another"], ["", 2], ["", -1, "another"]])
@on_both_loops
async def test_server_rejects_a_caller_that_expects_another_process(run, expected):
    async with serving() as server, raw_client(server, None) as client:
        code, _, _ = await client.call(await client.handshake_frame(CLIENT_TOKEN, *expected))
        assert code == errors.ClusterMismatch.code


@on_both_loops
async def test_proof_for_one_process_does_not_open_another(run):
    async with serving() as server, raw_client(server, None) as relay:
        victim = Handshake(MEMBER_TOKEN, HandshakeRequest(incarnation="ended"), lambda: None)
        nonce = victim.first_request.nonce
        _, response, _ = await relay.call(frame(HANDSHAKE.key, HandshakeRequest(nonce=nonce)))
        proof = victim.step(HandshakeResponse(Identity("", "", -1, ""), {}, 0, challenge=response[4])).proof
        code, _, _ = await relay.call(frame(HANDSHAKE.key, HandshakeRequest(proof, nonce=nonce)))
        assert code == errors.AuthenticationError.code


@pytest.mark.parametrize("challenge", [b"", b"challenge"])
def test_caller_rejects_a_server_of_another_user_that_does_not_prove_the_token(monkeypatch, challenge):
    def accept_everyone(session: NativeSession, correlation_id, request, _):
        response = HandshakeResponse(Identity("broker", "cluster", 1, ""), {}, 1, proof=request.proof)
        response.challenge = b"" if request.proof else challenge
        session.respond(HANDSHAKE, correlation_id, response)

    async def connect():
        async with serving() as server:
            server.handlers[HANDSHAKE.key] = HANDSHAKE, accept_everyone
            await Connector(CLIENT_TOKEN).connect(HOST, server.port, TIMEOUT_S)

    monkeypatch.setattr(connection, "peer_uid", lambda sock: None)
    with pytest.raises(errors.AuthenticationError):
        asyncio.run(connect())


def test_member_of_a_local_cluster_sends_no_proof_to_the_port_of_another_user(monkeypatch):
    async def connect():
        async with serving() as server:
            connector = Connector(MEMBER_TOKEN)
            connector.owner_uid = 1000
            with pytest.raises(errors.BrokerNotAvailable):
                await connector.connect(HOST, server.port, TIMEOUT_S)
            assert server.count_connections()["member"] == 0

    monkeypatch.setattr(connection, "peer_uid", lambda sock: 1001)
    asyncio.run(connect())
