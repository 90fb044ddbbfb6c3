"""Serves the few requests of Confluent's REST API that a reader sends."""

from __future__ import annotations

import json
import ssl
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import unquote


class ExternalRegistry:
    """A registry that checks nothing.

    Each context has separate ids. A subject such as `:.eu:orders-value` is in the context `.eu`. A request for an id
    finds that context only with the parameter `subject`, as in `getSchemaKeyUsingContexts` of Confluent's registry.
    If that subject lacks the id, the request fails, as Confluent's does under a URL with `/contexts/`.

    Attributes:
        failure: The status of every response, or None.
        authorization: The header that a request must have, or None.
        may_respond: A request waits until this event is set.
        has_request: It is set when a request arrives.
    """

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        self.failure: int | None = None
        self.authorization: str | None = None
        self.may_respond, self.has_request = threading.Event(), threading.Event()
        self.may_respond.set()
        self._responses: dict[str, Any] = {}
        self._last_ids: Counter[str] = Counter()
        respond = self._respond

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                status, body = respond(unquote(self.path).removesuffix("?deleted=true"), self.headers["Authorization"])
                self.send_response(status)
                self.end_headers()
                self.wfile.write(json.dumps(body).encode())

            def log_message(self, *arguments: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        if tls is not None:
            self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)
        self.url = f"http{'s' if tls else ''}://127.0.0.1:{self._server.server_port}"
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()

    def close(self) -> None:
        self.may_respond.set()
        self._server.shutdown()
        self._server.server_close()

    def register(self, subject: str, schema: Any, **fields: Any) -> int:
        """Adds a version. With a `schemaType` among the other fields of its responses, the schema is a text."""
        text = schema if "schemaType" in fields else json.dumps(schema)
        context, _, name = subject.rpartition(":")
        self._last_ids[context] += 1
        schema_id = self._last_ids[context]
        versions = self._responses.setdefault(f"/subjects/{subject}/versions", [])
        versions.append(len(versions) + 1)
        body = {"schema": text, **fields}
        if not context:
            self._responses[f"/schemas/ids/{schema_id}"] = body
        self._responses[f"/schemas/ids/{schema_id}?subject={name}"] = body = body | {"subject": subject}
        self._responses[f"/subjects/{subject}/versions/{len(versions)}"] = body | {"id": schema_id}
        return schema_id

    def _respond(self, path: str, authorization: str | None) -> tuple[int, Any]:
        self.has_request.set()
        self.may_respond.wait()
        if self.failure is not None or self.authorization not in (None, authorization):
            return self.failure or 401, {"error_code": self.failure or 401}
        if path in self._responses:
            return 200, self._responses[path]
        return 404, {"error_code": 40403 if path.startswith("/schemas/") else 40401}
