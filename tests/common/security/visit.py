"""A program that tries each port of a cluster as its own Unix user and then as another one, and prints the results."""

import http.client
import json
import os
import sys
from contextlib import closing

import rayqueue
from rayqueue.common.protocol.kafka import apis
from rayqueue.errors import AuthenticationError
from tests.server.kafka.support import RawKafkaConnection
from tests.support.raw_connection import RawConnection

OTHER_UID = 54321
HOST = "127.0.0.1"


def admits_native(port, token):
    try:
        RawConnection(HOST, port, token).close()
    except AuthenticationError:
        return False
    return True


def admits_client(servers, token):
    try:
        with rayqueue.AdminClient(servers, token=token) as admin:
            return "salaries" in admin.list_topics()
    except AuthenticationError:
        return False


def admits_kafka(port, token):
    with closing(RawKafkaConnection(HOST, port)) as connection:
        if token:
            connection.call(apis.SASL_HANDSHAKE, {"mechanism": "PLAIN"})
            connection.call(apis.SASL_AUTHENTICATE, {"auth_bytes": f"\0any\0{token}".encode()})
        try:
            return bool(connection.call(apis.METADATA, {"topics": None})["topics"])
        except ConnectionError, EOFError:
            return False


def admits_http(port, path, token):
    with closing(http.client.HTTPConnection(HOST, port, timeout=30)) as connection:
        connection.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
        return {200: True, 401: False}[connection.getresponse().status]


def visit(ports, token=None):
    results = {f"native {port}": admits_native(port, token) for port in ports["native"]}
    results |= {f"kafka {port}": admits_kafka(port, token) for port in ports["kafka"]}
    for port in ports["brokers"]:
        results[f"client {port}"] = admits_client(f"{HOST}:{port}", token)
        results[f"registry {port}"] = admits_http(port, "/subjects", token)
    return results | {path: admits_http(ports["console"], path, token) for path in ("/api/topics", "/metrics")}


if __name__ == "__main__":
    ports, token = json.load(sys.stdin)
    owner = visit(ports)
    visit(ports, token)  # This imports everything that the other user, who may not read the installation, needs.
    admits_native(ports["native"][0], "wrong")
    os.setuid(OTHER_UID)
    json.dump({"owner": owner, "other": visit(ports), "other with the token": visit(ports, token)}, sys.stdout)
