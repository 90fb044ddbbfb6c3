"""Which exceptions of a stage's function count as the environment's."""

from __future__ import annotations

import asyncio
import errno
import http.client
import http.server
import socket
import sqlite3
import threading
import urllib.request
from collections.abc import Callable, Iterator
from email.utils import formatdate
from types import SimpleNamespace

import aiohttp
import pytest
import requests
import urllib3

from rayqueue import errors
from rayqueue.stage.calls import CallFailed, Cause
from rayqueue.stage.worker import classification
from rayqueue.stage.worker.classification import classify, is_environment_error

DEFAULT = (ConnectionError, TimeoutError)


@pytest.mark.parametrize(
    "error",
    [
        ConnectionResetError(),
        socket.gaierror(),
        OSError(errno.EHOSTUNREACH, "No route to host"),
        http.client.IncompleteRead(b""),
        requests.ConnectionError(),
        requests.ReadTimeout(),
        aiohttp.ServerDisconnectedError(),
        sqlite3.OperationalError("database is locked"),
        ExceptionGroup("tasks", [ValueError(), TimeoutError()]),
    ],
)
def test_default_covers_the_errors_of_the_network_and_their_consequences(error: Exception) -> None:
    consequence = RuntimeError()
    consequence.__context__ = error
    assert is_environment_error(error, DEFAULT) and is_environment_error(consequence, DEFAULT)
    assert not is_environment_error(consequence, ())


@pytest.mark.parametrize(
    "error",
    [ValueError(), sqlite3.IntegrityError(), FileNotFoundError(), requests.HTTPError(), errors.SchemaMismatch()],
)
def test_other_errors_are_the_records(error: Exception) -> None:
    assert not is_environment_error(error, DEFAULT)


def test_outage_of_the_cluster_is_never_the_records() -> None:
    assert is_environment_error(errors.NotEnoughReplicas(), ())


class StatusHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(int(self.path[1:]))
        self.send_header("retry-after", "7")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with http.server.HTTPServer(("127.0.0.1", 0), StatusHandler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


async def get_with_aiohttp(url: str) -> None:
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        await session.get(url)


def get_with_wrapper(url: str) -> None:
    try:
        requests.get(url).raise_for_status()
    except requests.HTTPError:
        raise RuntimeError("The SDK hides the cause.") from None


CLIENTS: dict[str, Callable[[str], object]] = {
    "requests": lambda url: requests.get(url).raise_for_status(),
    "httpx": lambda url: pytest.importorskip("httpx2").get(url).raise_for_status(),
    "aiohttp": lambda url: asyncio.run(get_with_aiohttp(url)),
    "urllib": urllib.request.urlopen,
    "wrapper": get_with_wrapper,
}


def failure_of(function: Callable[[str], object], argument: str) -> CallFailed:
    try:
        function(argument)
    except Exception as error:
        return classify(error, DEFAULT)
    raise AssertionError("The call has succeeded.")


@pytest.mark.parametrize("client", CLIENTS)
def test_http_status_decides_the_cause(url: str, client: str) -> None:
    failures = {
        status: failure_of(CLIENTS[client], f"{url}/{status}") for status in (400, 408, 429, 500, 502, 503, 504)
    }
    assert [status for status, failure in failures.items() if failure.cause is Cause.RECORD] == [400, 500]
    assert (failures[429].retry_after_s, failures[503].retry_after_s) == (7, None)
    assert failures[400].signature != failures[500].signature


def test_status_is_found_after_the_retries_of_urllib3(url: str) -> None:
    with requests.Session() as session:
        session.mount(url, requests.adapters.HTTPAdapter(max_retries=urllib3.Retry(0, status_forcelist=[429])))
        assert failure_of(session.get, f"{url}/429").retry_after_s == 0


@pytest.mark.parametrize(
    ("header", "seconds"), [(formatdate(1_060, usegmt=True), 60), ("soon", 0), ("-1", 0), ("nan", 0)]
)
def test_retry_after_can_be_a_date_or_invalid(header: str, seconds: int, monkeypatch: pytest.MonkeyPatch) -> None:
    error = RuntimeError()
    error.response = {"ResponseMetadata": {"HTTPStatusCode": 429, "HTTPHeaders": {"retry-after": header}}}
    monkeypatch.setattr(classification, "time", SimpleNamespace(time=lambda: 1_000.0))
    assert classify(error, DEFAULT).retry_after_s == seconds


def test_signature_has_the_origin_of_an_error_but_not_its_values() -> None:
    assert failure_of(int, "a").signature == failure_of(int, "b").signature
    assert failure_of(int, "a").signature != failure_of(lambda text: int(text) + 1, "a").signature
