"""A reverse proxy that serves a console under a sub-path, as nginx does with `proxy_pass`."""

from __future__ import annotations

import http.client
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PREFIX = "/tools/queue"


@contextmanager
def reverse_proxy(console_url: str) -> Iterator[str]:
    """Yields the proxy's URL without the prefix. The proxy rewrites no responses, and serves nothing else."""

    class Handler(BaseHTTPRequestHandler):
        def forward(self) -> None:
            if not self.path.startswith(f"{PREFIX}/"):
                self.send_error(404)
                return
            headers = {name: value for name, value in self.headers.items() if name != "X-Forwarded-For"}
            headers["X-Forwarded-For"] = ", ".join(
                [*self.headers.get_all("X-Forwarded-For", []), self.client_address[0]]
            )
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            upstream = http.client.HTTPConnection(console_url.removeprefix("http://"))
            with closing(upstream), suppress(ConnectionError, http.client.IncompleteRead):  # Either side can leave.
                upstream.request(self.command, self.path.removeprefix(PREFIX), body, headers)
                response = upstream.getresponse()
                self.send_response_only(response.status)
                for name, value in response.getheaders():
                    if name not in ("Transfer-Encoding", "Connection"):
                        self.send_header(name, value)
                self.end_headers()
                while chunk := response.read1():
                    self.wfile.write(chunk)

        do_GET = do_POST = do_PATCH = do_DELETE = forward

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()
