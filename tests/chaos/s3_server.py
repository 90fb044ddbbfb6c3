"""A server for the few S3 requests that tiered storage sends. Its objects are in memory, and faults can disturb it.

The servers of the cluster reach it through their ordinary S3 client. It has one bucket and checks no signatures.
It also accepts the conditional writes of Google Cloud Storage, and the deletions of Azure.
"""

from __future__ import annotations

import contextlib
import re
import ssl
import threading
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from random import Random
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

from rayqueue.common.format.tiered.store import WRITE_ID, ObjectExists, ObjectMissing
from tests.simulation.memory_store import MemoryStore

# The disturbances.
ERRORS = "errors"  # Half of the requests fail, either before or after they have taken effect.
OUTAGE = "outage"  # The server closes the connection of every request.
STALL = "stall"  # The requests wait until the disturbance ends. They then take effect even if their client has exited.
STALLED_UPLOADS = "stalled uploads"  # Only the writes of Parquet files wait.
THROTTLING = "throttling"  # Every request fails with SlowDown.
LOST_RESPONSES = "lost responses"  # Every write that creates an object then fails.
DENIAL = "denial"  # Every request fails with AccessDenied.
DENIED_DELETIONS = "denied deletions"
WRITE_LIMIT = "write limit"  # As in Google Cloud Storage, a change fails if its object has had one in the last second.

_WRITE_ID_HEADER = f"x-amz-meta-{WRITE_ID}"
_LAST_MODIFIED = "2020-01-01T00:00:00Z"


class Response(NamedTuple):
    status: HTTPStatus
    body: bytes = b""
    content_range: str = ""
    write_id: str = ""
    content_type: str = ""


def _error(status: HTTPStatus, code: str) -> Response:
    body = f'<?xml version="1.0"?>\n<Error><Code>{code}</Code><AWSAccessKeyId>chaos</AWSAccessKeyId></Error>'
    return Response(status, body.encode())


class S3Server:
    """Listens on a free port of the loopback interface until it is closed.

    Attributes:
        uri: The value for `remote.storage.uri`.
        environment: The variables with which a process reaches this server.
        archived: The keys that stay in listings but cannot be read, with the status and the code of the error.
        batch_statuses: The statuses of the next deletions within Azure's batches. Later deletions succeed.
    """

    uri = MemoryStore.uri

    def __init__(self, seed: int, tls: ssl.SSLContext | None = None) -> None:
        self.archived: dict[str, tuple[HTTPStatus, str]] = {}
        self.batch_statuses: list[HTTPStatus] = []
        self._next_change_s: dict[str, float] = {}
        self._objects: dict[str, bytes] = {}
        self._store = MemoryStore(self._objects)
        self._write_ids: dict[str, str] = {}
        self._random = Random(seed)
        self._changed = threading.Condition()  # It also protects the objects.
        self._active: Counter[str] = Counter()
        self._affected: Counter[str] = Counter()
        self._http = _HttpServer(("127.0.0.1", 0), partial(_Handler, self))
        if tls is not None:
            self._http.socket = tls.wrap_socket(self._http.socket, server_side=True)
        self.environment = {
            "AWS_ENDPOINT_URL": f"{'https' if tls else 'http'}://127.0.0.1:{self._http.server_port}",
            "AWS_ACCESS_KEY_ID": "chaos",
            "AWS_SECRET_ACCESS_KEY": "not-a-real-secret",
            "AWS_REGION": "us-east-1",
        }
        threading.Thread(target=self._http.serve_forever, args=(0.05,), name="s3-server", daemon=True).start()

    def close(self) -> None:
        self._http.shutdown()
        self._http.server_close()

    def snapshot(self) -> dict[str, bytes]:
        """Returns all objects at one moment, by key."""
        with self._changed:
            return dict(self._objects)

    def affected_requests(self, disturbance: str) -> int:
        """Returns the number of requests that a disturbance has affected since the server started."""
        return self._affected[disturbance]

    @contextlib.contextmanager
    def disturbed(self, disturbance: str) -> Iterator[None]:
        """Applies a disturbance for the duration of the block. Several blocks may overlap."""
        with self._changed:
            self._active[disturbance] += 1
        try:
            yield
        finally:
            with self._changed:
                self._active[disturbance] -= 1
                self._changed.notify_all()

    def serve(self, method: str, path: str, headers: Any, body: bytes) -> Response | None:
        """Returns the response to a request, or None if its connection must be closed instead."""
        stalls = [STALL, STALLED_UPLOADS] if method == "PUT" and path.endswith(".parquet") else [STALL]
        with self._changed:
            self._affected.update(name for name in stalls if self._active[name])
            self._changed.wait_for(lambda: not any(self._active[name] for name in stalls))
            if self._active[OUTAGE]:
                self._affected[OUTAGE] += 1
                return None
            if self._active[THROTTLING]:
                self._affected[THROTTLING] += 1
                return _error(HTTPStatus.SERVICE_UNAVAILABLE, "SlowDown")
            if self._active[DENIAL] or (self._active[DENIED_DELETIONS] and method in ("DELETE", "POST")):
                self._affected[DENIAL] += 1
                return _error(HTTPStatus.FORBIDDEN, "AccessDenied")
            if self._active[ERRORS] and self._random.random() < 0.5:
                self._affected[ERRORS] += 1
                if self._random.random() < 0.5:
                    self._execute(method, path, headers, body)
                return Response(self._random.choice([HTTPStatus.INTERNAL_SERVER_ERROR, HTTPStatus.SERVICE_UNAVAILABLE]))
            return self._execute(method, path, headers, body)

    def _execute(self, method: str, path: str, headers: Any, body: bytes) -> Response:
        url = urlsplit(path)
        key = unquote(url.path).lstrip("/").partition("/")[2]
        if self._active[WRITE_LIMIT] and method in ("PUT", "DELETE"):
            if time.monotonic() < self._next_change_s.get(key, 0):
                self._affected[WRITE_LIMIT] += 1
                return _error(HTTPStatus.TOO_MANY_REQUESTS, "SlowDown")
            self._next_change_s[key] = time.monotonic() + 1
        if method == "GET" and key in self.archived:
            return _error(*self.archived[key])
        if method == "POST" and "comp=batch" in url.query:
            return self._delete_in_batch(body.decode())
        try:
            if method == "PUT" and (headers["If-None-Match"] == "*" or headers["x-goog-if-generation-match"] == "0"):
                self._store.create(key, body)
                self._write_ids[key] = headers.get(_WRITE_ID_HEADER, "")
                return Response(HTTPStatus.BAD_GATEWAY if self._active[LOST_RESPONSES] else HTTPStatus.OK)
            if method == "GET":
                return self._read(key, headers["Range"]) if key else self._list(dict(parse_qsl(url.query)))
        except ObjectExists:
            return Response(HTTPStatus.PRECONDITION_FAILED)
        except ObjectMissing:
            return Response(HTTPStatus.NOT_FOUND)
        if method == "DELETE":
            self._store.delete(key)
            return Response(HTTPStatus.NO_CONTENT)
        if method == "POST" and url.query.startswith("delete"):
            return self._delete_several(re.findall("<Key>(.*?)</Key>", body.decode()))
        return Response(HTTPStatus.NOT_IMPLEMENTED)

    def _read(self, key: str, wanted: str | None) -> Response:
        data = bytes(self._store.read(key))
        if wanted is None:
            return Response(HTTPStatus.OK, data, write_id=self._write_ids.get(key, ""))
        first, last = map(int, wanted.removeprefix("bytes=").split("-"))
        last = min(last, len(data) - 1)
        return Response(HTTPStatus.PARTIAL_CONTENT, data[first : last + 1], f"bytes {first}-{last}/{len(data)}")

    def _list(self, query: dict[str, str]) -> Response:
        prefix = query.get("prefix", "")
        elements = [
            f"<Contents><Key>{prefix}{name}</Key><Size>{len(self._objects[prefix + name])}</Size>"
            f"<LastModified>{_LAST_MODIFIED}</LastModified></Contents>"
            for name in self._store.list_objects(prefix.rstrip("/"))
        ]
        for name in self._store.list_directories(prefix.rstrip("/")):
            elements.append(f"<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>")
        return Response(HTTPStatus.OK, f"<ListBucketResult>{''.join(elements)}</ListBucketResult>".encode())

    def _delete_in_batch(self, request: str) -> Response:
        """Responds as Azure's Blob Batch does, which has the status of the deletion inside a successful response."""
        (key,) = re.findall(r"DELETE /[^/]+/([^\s?]+)", request)
        status = self.batch_statuses.pop(0) if self.batch_statuses else HTTPStatus.ACCEPTED
        if status.is_success:
            self._store.delete(unquote(key))
        part = f"Content-Type: application/http\r\nContent-ID: 0\r\n\r\nHTTP/1.1 {status} {status.phrase}\r\n"
        body = f"--batch\r\n{part}x-ms-version: 1\r\n\r\n\r\n--batch--\r\n".encode()
        return Response(HTTPStatus.ACCEPTED, body, content_type="multipart/mixed; boundary=batch")

    def _delete_several(self, keys: list[str]) -> Response:
        for key in keys:
            self._store.delete(key)
        deleted = "".join(f"<Deleted><Key>{key}</Key></Deleted>" for key in keys)
        return Response(HTTPStatus.OK, f"<DeleteResult>{deleted}</DeleteResult>".encode())


class _HttpServer(ThreadingHTTPServer):
    request_queue_size = 128


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def __init__(self, s3: S3Server, *args: Any) -> None:
        self._s3 = s3
        with contextlib.suppress(ConnectionError):  # A fault has killed the client.
            super().__init__(*args)

    def _respond(self) -> None:
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length)
        response = self._s3.serve(self.command, self.path, self.headers, body) if len(body) == length else None
        if response is None:
            self.close_connection = True
            return
        self.send_response(response.status)
        self.send_header("Content-Length", str(len(response.body)))
        self.send_header("ETag", '"unchanging"')
        self.send_header("Last-Modified", "Wed, 01 Jan 2020 00:00:00 GMT")
        if response.content_range:
            self.send_header("Content-Range", response.content_range)
        if response.content_type:
            self.send_header("Content-Type", response.content_type)
        if response.write_id:
            self.send_header(_WRITE_ID_HEADER, response.write_id)
        self.end_headers()
        self.wfile.write(response.body)

    do_GET = do_PUT = do_POST = do_DELETE = _respond

    def log_message(self, format: str, *args: Any) -> None:
        """Logs nothing, because the requests would hide the progress of the run."""
