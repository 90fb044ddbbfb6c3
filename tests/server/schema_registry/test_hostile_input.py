"""Malformed HTTP, and schemas that are expensive to check."""

import os
import re
import socket
from contextlib import closing

import psutil
import pytest

from rayqueue.server.network.http import MAX_BODY_BYTES
from rayqueue.server.schema_registry import checker
from rayqueue.testing import InProcessCluster, wait_until
from tests.common.security.support import TOKEN
from tests.server.schema_registry.hostile_schemas import (
    OVERSIZED,
    doubling_avro,
    doubling_json_schema,
    doubling_protobuf,
)
from tests.server.schema_registry.support import TIMEOUT_S, Rest, record

HEADERS = f"HTTP/1.1\r\nHost: registry\r\nAuthorization: Bearer {TOKEN}\r\n"
POST = f"POST /subjects/raw-value/versions {HEADERS}"
LAST = f"GET / {HEADERS}Connection: close\r\n\r\n"
BODY = '{"schema": "\\"int\\""}'
CHUNKS = "".join(f"1\r\n{character}\r\n" for character in BODY)


def statuses(rest: Rest, *pieces: str) -> list[int]:
    """Sends bytes, and returns the statuses up to that of the response which ends the connection."""
    with socket.create_connection(rest.address, TIMEOUT_S) as connection:
        for piece in pieces:
            connection.sendall(piece.encode())
        received = b""
        while b"Connection: close" not in received:
            received += (data := connection.recv(65536))
            assert data, received
    return [int(status) for status in re.findall(rb"HTTP/1.1 (\d+) ", received)]


@pytest.mark.parametrize(
    ("request_text", "expected"),
    [
        pytest.param(f"GET / {HEADERS}\r\n" * 200 + LAST, [200] * 201, id="pipelined"),
        pytest.param(f"HEAD / {HEADERS}\r\n{LAST}", [405, 200], id="head"),
        pytest.param(f"{POST}Transfer-Encoding: chunked\r\n\r\n{CHUNKS}0\r\n\r\n{LAST}", [200, 200], id="chunked"),
        pytest.param("GET nonsense\r\n\r\n", [400], id="malformed"),
        pytest.param(f"GET / {HEADERS}Padding: {'x' * 200_000}", [431], id="long header"),
        pytest.param(f"{POST}Content-Length: {MAX_BODY_BYTES + 1}\r\n\r\n", [413], id="declared body"),
        pytest.param(f"{POST}Transfer-Encoding: chunked\r\n\r\nffffff\r\n{'x' * (5 << 20)}", [413], id="long chunk"),
        pytest.param(f"{POST}Transfer-Encoding: chunked\r\n\r\n{CHUNKS * 300}", [413], id="many chunks"),
        pytest.param(f"{POST}Origin: https://example.com\r\nContent-Length: 1\r\n\r\n", [403], id="web page"),
        pytest.param("POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 1000000\r\n\r\n", [401], id="body before login"),
        pytest.param("PUT / HTTP/1.1\r\nHost: h\r\nAuthorization: Basic a\r\n\r\n", [401], id="malformed login"),
    ],
)
def test_raw_request(rest, request_text, expected):
    assert statuses(rest, request_text) == expected


def test_request_can_arrive_byte_by_byte_and_wait_for_permission_to_continue(rest):
    with socket.create_connection(rest.address, TIMEOUT_S) as connection, connection.makefile("rb") as responses:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for byte in f"{POST}Expect: 100-continue\r\nContent-Length: {len(BODY)}\r\n\r\n".encode():
            connection.sendall(bytes([byte]))
        assert responses.readline().startswith(b"HTTP/1.1 100") and responses.readline() == b"\r\n"
        connection.sendall(BODY.encode())
        assert responses.readline().startswith(b"HTTP/1.1 200")


def test_abandoned_requests_release_their_memory(rest, cluster):
    server = cluster._brokers[0].server
    with closing(socket.create_connection(rest.address)) as connection:
        connection.sendall(f"{POST}Content-Length: 1000000\r\n\r\n{'x' * 500_000}".encode())
        wait_until(lambda: server.memory.request_bytes >= 500_000)
    wait_until(lambda: server.memory.request_bytes == 0)


def workers() -> set[psutil.Process]:
    return {
        one
        for one in psutil.process_iter(["ppid", "cmdline"], ad_value=())  # It skips a process that ends meanwhile.
        if one.info["ppid"] == os.getpid() and "rayqueue.server.schema_registry.worker" in one.info["cmdline"]
    }


@pytest.mark.slow
@pytest.mark.parametrize("case", OVERSIZED)
def test_schema_beyond_a_limit_is_rejected(rest, subject, case):
    schema_type, text = OVERSIZED[case]
    assert rest.try_register(subject, text, schemaType=schema_type).error_code == 42201


@pytest.mark.slow
@pytest.mark.parametrize(("schema_type", "doubling"), [("AVRO", doubling_avro), ("PROTOBUF", doubling_protobuf)])
def test_type_that_is_used_exponentially_often_is_compared_once(rest, subject, schema_type, doubling):
    rest.register(subject, doubling(60, "string"), schemaType=schema_type)
    assert rest.try_register(subject, doubling(60, "double"), schemaType=schema_type).status == 409
    rest.register(subject, doubling(60, "bytes"), schemaType=schema_type)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param(doubling_json_schema(60), '{"type": "string"}', id="references"),
        pytest.param(
            '{"patternProperties": {"(a+)+$": false}}', f'{{"properties": {{"{"a" * 60}b": {{}}}}}}', id="regex"
        ),
    ],
)
def test_endless_check_is_rejected_and_its_process_is_replaced(tmp_path, monkeypatch, first, second):
    monkeypatch.setattr(checker, "MAX_CPU_S", 1.0)
    others = workers()
    with InProcessCluster(tmp_path) as cluster:
        rest = Rest(cluster.schema_registry_url)
        rest.register("orders-value", first, schemaType="JSON")

        reply = rest.try_register("orders-value", second, schemaType="JSON")

        assert reply.error_code == 42201
        rest.register("others-value", record("Other"))
        assert len(workers() - others) == 1
    wait_until(lambda: not workers() - others)


@pytest.mark.slow
def test_circular_definition_cannot_be_checked(rest, subject):
    rest.register(subject, '{"allOf": [{"$ref": "#"}]}', schemaType="JSON")
    assert rest.try_register(subject, '{"type": "string"}', schemaType="JSON").status == 409
