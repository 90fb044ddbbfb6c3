"""The data server rejects wrong tokens, wrong handshakes and hostile frame sizes."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator

import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.actors.servers.data_server import DataServer
from rayqueue.channels.data_channel import DataChannel
from rayqueue.channels.framed_socket import MESSAGE_BYTES_MAX, ROWS_MAX, FramedSocket
from rayqueue.protocol import codec
from rayqueue.protocol.frames import MAGIC, MESSAGE, pack_head
from rayqueue.protocol.messages.hello import PROTOCOL_VERSION, Empty, Hello, Identity
from tests.wire.client import TIMEOUT_S

HOST, TOKEN = "127.0.0.1", "secret"
IDENTITY = Identity(PROTOCOL_VERSION, "cluster", "replica", 3, "incarnation", os.getpid())


@pytest.fixture
def server() -> Iterator[DataServer]:
    running = DataServer(HOST, 0, identity=IDENTITY, token=TOKEN)
    yield running
    running.shutdown()


@pytest.mark.parametrize("token", [None, "wrong", TOKEN + "x"])
def test_connection_without_the_token_is_rejected(server: DataServer, token):
    with pytest.raises(errors.AuthenticationError):
        DataChannel(HOST, server.port, token).call("identify", Empty(), Identity, TIMEOUT_S)


@pytest.mark.parametrize(
    ("hello", "error"),
    [
        (Hello(PROTOCOL_VERSION + 1, "call"), errors.ProtocolError),
        (Hello(PROTOCOL_VERSION, "no-such-kind"), errors.ProtocolError),
        (Hello(PROTOCOL_VERSION, "call", cluster_id="another"), errors.ClusterMismatch),
    ],
)
def test_handshake_for_another_version_or_cluster_is_rejected(server: DataServer, hello, error):
    with pytest.raises(error):
        DataChannel(HOST, server.port, TOKEN).exchange(hello, TIMEOUT_S)


@pytest.mark.parametrize(
    "sizes", [(1, ROWS_MAX + 1, 1), (MESSAGE_BYTES_MAX + 1, 0, 0), (0, 0, 1), (0xFFFFFFFF, 0xFFFFFFFF, 0xFFFFFFFF)]
)
def test_hostile_frame_size_is_rejected_before_memory_is_allocated(server: DataServer, sizes):
    allocated = pa.total_allocated_bytes()
    with socket.create_connection((HOST, server.port)) as connection:
        framed = FramedSocket(connection, 1 << 20)
        framed.send(pack_head(codec.encode(Hello(PROTOCOL_VERSION, "call", token=TOKEN))))
        assert framed.receive_within(TIMEOUT_S) is not None
        connection.sendall(struct.pack("<HBxIII", MAGIC, MESSAGE, *sizes))
        with pytest.raises(errors.ProtocolError):
            codec.decode_reply(framed.receive_within(TIMEOUT_S)[1], object)
    assert pa.total_allocated_bytes() - allocated < 1 << 20
    assert DataChannel(HOST, server.port, TOKEN).call("identify", Empty(), Identity, TIMEOUT_S) == IDENTITY
