"""A bucket on loopback that a source can read as S3, as Google Cloud Storage and as Azure Blob Storage."""

from __future__ import annotations

import gzip
import hashlib
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

_SERVICE_ACCOUNT = '{"private_key": "fake", "private_key_id": "fake", "client_email": "fake", "disable_oauth": true}'


@dataclass
class StoredObject:
    """An object.

    Attributes:
        is_gzip_encoded: Whether a request that does not accept gzip receives all of it, decompressed. See
            cloud.google.com/storage/docs/transcoding.
        ignores_range: Whether every request receives all of it.
    """

    data: bytes
    modified_s: float = field(default_factory=time.time)
    is_gzip_encoded: bool = False
    ignores_range: bool = False

    @property
    def etag(self) -> str:
        return f'"{hashlib.md5(self.data).hexdigest()}"'


class CloudBucket(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.objects: dict[str, StoredObject] = {}


class _Handler(BaseHTTPRequestHandler):
    server: CloudBucket
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        if query:
            self._list(query.get("prefix", ""), is_azure="comp" in query)
        elif (stored := self.server.objects.get(unquote(url.path).split("/", 2)[2])) is None:
            self._respond(404)
        elif self.headers.get("If-Match", stored.etag).strip('"') != stored.etag.strip('"'):
            self._respond(412)
        else:
            self._read(stored)

    do_HEAD = do_GET

    def _list(self, prefix: str, is_azure: bool) -> None:
        items = ""
        for key, one in sorted(self.server.objects.items()):
            if key.startswith(prefix) and is_azure:  # Its listings have ETags without quotes.
                items += (
                    f"<Blob><Name>{key}</Name><Properties><Last-Modified>{formatdate(one.modified_s, usegmt=True)}"
                    f"</Last-Modified><Etag>{one.etag[1:-1]}</Etag><Content-Length>{len(one.data)}</Content-Length>"
                    "<Content-Type>text/plain</Content-Type></Properties></Blob>"
                )
            elif key.startswith(prefix):
                modified = datetime.fromtimestamp(int(one.modified_s), UTC).isoformat()
                items += f"<Contents><Key>{key}</Key><Size>{len(one.data)}</Size><ETag>{one.etag}</ETag>"
                items += f"<LastModified>{modified}</LastModified></Contents>"
        form = "<EnumerationResults><Blobs>{}</Blobs></EnumerationResults>" if is_azure else "<Result>{}</Result>"
        self._respond(200, form.format(items).encode())

    def _read(self, stored: StoredObject) -> None:
        headers = {"ETag": stored.etag, "Last-Modified": formatdate(stored.modified_s, usegmt=True)}
        if stored.is_gzip_encoded and "gzip" not in self.headers.get("Accept-Encoding", ""):
            self._respond(200, gzip.decompress(stored.data), headers)
            return
        if stored.is_gzip_encoded:
            headers["Content-Encoding"] = "gzip"
        if stored.ignores_range or "Range" not in self.headers:
            self._respond(200, stored.data, headers)
            return
        first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
        headers["Content-Range"] = f"bytes {first}-{last}/{len(stored.data)}"
        self._respond(206, stored.data[first : last + 1], headers)

    def _respond(self, status: int, body: bytes = b"", headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, format: str, *arguments: object) -> None:
        """Logs nothing."""


@contextmanager
def serve_cloud_bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[CloudBucket]:
    """Yields an empty bucket, and leads the clients of all three services to it with fake credentials."""
    with CloudBucket() as bucket:
        url = f"http://127.0.0.1:{bucket.server_port}"
        environment = {
            **{"AWS_ENDPOINT_URL": url, "AWS_SKIP_SIGNATURE": "true"},
            **{"GOOGLE_BASE_URL": url, "GOOGLE_SERVICE_ACCOUNT_KEY": _SERVICE_ACCOUNT},
            **{"AZURE_STORAGE_ENDPOINT": url, "AZURE_STORAGE_ACCOUNT_NAME": "fake"},
            "AZURE_STORAGE_ACCOUNT_KEY": "ZmFrZQ==",
        }
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        threading.Thread(target=bucket.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield bucket
        finally:
            bucket.shutdown()
