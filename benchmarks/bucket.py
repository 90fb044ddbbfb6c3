"""A read-only S3 bucket in memory, which can delay each request as a distant one does."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.sax.saxutils import escape


class Bucket(ThreadingHTTPServer):
    """Serves listings of one page, and ranges of objects.

    Attributes:
        objects: The content of each key. An object must not change.
        requests: The key or the listed prefix of each request so far.
        environment: The variables that lead a client to this server.
    """

    uri = "s3://bucket"
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.objects: dict[str, bytes] = {}
        self.requests: list[str] = []
        self.delay_s = 0.0
        self.environment = {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.server_port}", "AWS_SKIP_SIGNATURE": "true"}


class _Handler(BaseHTTPRequestHandler):
    server: Bucket
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        time.sleep(self.server.delay_s)
        url = urlsplit(self.path)
        body = self._list(dict(parse_qsl(url.query))) if url.query else self._read(unquote(url.path).split("/", 2)[2])
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_HEAD(self) -> None:
        time.sleep(self.server.delay_s)
        content = self.server.objects.get(unquote(self.path).removeprefix("/bucket/"))
        self.send_response(404 if content is None else 200)
        self.send_header("Content-Length", str(len(content or b"")))
        self.end_headers()

    def _list(self, query: dict[str, str]) -> bytes:
        prefix = query.get("prefix", "")
        self.server.requests.append(prefix)
        items = set()
        for key, content in self.server.objects.items():
            if not key.startswith(prefix):
                continue
            name, slash, _ = key.removeprefix(prefix).partition("/")
            if slash and "delimiter" in query:
                items.add(f"<CommonPrefixes><Prefix>{escape(prefix + name)}/</Prefix></CommonPrefixes>")
            else:
                details = f"<Size>{len(content)}</Size><ETag>1</ETag><LastModified>2026-01-01T00:00:00Z</LastModified>"
                items.add(f"<Contents><Key>{escape(key)}</Key>{details}</Contents>")
        self.send_response(200)
        return f"<ListBucketResult>{''.join(sorted(items))}</ListBucketResult>".encode()

    def _read(self, key: str) -> memoryview:
        self.server.requests.append(key)
        content = self.server.objects[key]
        first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
        self.send_response(206)
        self.send_header("Content-Range", f"bytes {first}-{last}/{len(content)}")
        self.send_header("ETag", "1")
        self.send_header("Last-Modified", "Thu, 01 Jan 2026 00:00:00 GMT")
        return memoryview(content)[first : last + 1]

    def log_message(self, format: str, *arguments: object) -> None:
        """Logs nothing."""


@contextmanager
def serve_bucket() -> Iterator[Bucket]:
    """Yields an empty bucket that threads of this process serve."""
    with Bucket() as bucket:
        threading.Thread(target=bucket.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield bucket
        finally:
            bucket.shutdown()
