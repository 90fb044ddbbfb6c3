"""A client for the registry's REST API, and small schemas."""

from __future__ import annotations

import base64
import http.client
import json
import ssl
from contextlib import closing
from typing import Any, NamedTuple
from urllib.parse import quote, urlsplit

TIMEOUT_S = 50


class Reply(NamedTuple):
    status: int
    body: Any

    @property
    def error_code(self) -> int | None:
        return None if self.status == 200 else self.body["error_code"]


def basic(user: str, password: str) -> dict[str, str]:
    return {"Authorization": f"Basic {base64.b64encode(f'{user}:{password}'.encode()).decode()}"}


class Rest:
    """Sends each request on a new connection to the first of some URLs."""

    def __init__(self, urls: str, headers: dict[str, str] | None = None, tls: ssl.SSLContext | None = None) -> None:
        self._url, self._headers, self._tls = urlsplit(urls.split(",")[0]), headers or {}, tls
        self.address = self._url.hostname, self._url.port

    def connect(self) -> http.client.HTTPConnection:
        if self._url.scheme == "https":
            return http.client.HTTPSConnection(self._url.netloc, timeout=TIMEOUT_S, context=self._tls)
        return http.client.HTTPConnection(self._url.netloc, timeout=TIMEOUT_S)

    def call(self, method: str, path: str, body: Any = None) -> Reply:
        with closing(self.connect()) as connection:
            return exchange(connection, method, path, body, self._headers)

    def ok(self, method: str, path: str, body: Any = None) -> Any:
        reply = self.call(method, path, body)
        assert reply.status == 200, reply
        return reply.body

    def get(self, path: str) -> Any:
        return self.ok("GET", path)

    def try_register(self, subject: str, schema: str, **fields: Any) -> Reply:
        return self.call("POST", f"/subjects/{quote(subject, safe='')}/versions", {"schema": schema, **fields})

    def register(self, subject: str, schema: str, **fields: Any) -> int:
        reply = self.try_register(subject, schema, **fields)
        assert reply.status == 200, reply
        return reply.body["id"]


def exchange(
    connection: http.client.HTTPConnection, method: str, path: str, body: Any = None, headers: Any = None
) -> Reply:
    connection.request(method, path, None if body is None else json.dumps(body), headers or {})
    response = connection.getresponse()
    return Reply(response.status, json.loads(response.read()))


def record(name: str, *optional: str, **required: Any) -> str:
    """Returns an Avro record with optional strings and with required fields of the given types."""
    fields = [{"name": field, "type": kind} for field, kind in required.items()]
    fields += [{"name": field, "type": ["null", "string"], "default": None} for field in optional]
    return json.dumps({"type": "record", "name": name, "fields": fields})


def reference(name: str, subject: str, version: int = 1) -> dict[str, Any]:
    """Returns the fields of a request for a schema with one reference."""
    return {"references": [{"name": name, "subject": subject, "version": version}]}
