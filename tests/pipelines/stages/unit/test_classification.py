"""Which exceptions of a stage's function count as the environment's."""

from __future__ import annotations

import asyncio
import enum
import errno
import http.client
import http.server
import socket
import sqlite3
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from email.utils import formatdate
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest
import requests
import urllib3

from rayqueue import errors
from rayqueue.pipelines.stages.calls import CallFailed, Cause
from rayqueue.pipelines.stages.worker import classification
from rayqueue.pipelines.stages.worker.classification import classify, is_environment_error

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
    assert [failure.retry_after_s for failure in failures.values()] == [None, 7, 7, None, 7, 7, 7]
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


@pytest.mark.parametrize("is_async", [False, True])
def test_grpc_code_decides_the_cause(is_async: bool) -> None:
    grpc = pytest.importorskip("grpc")

    def reject(request: bytes, context: Any) -> None:
        code, _, delay_ms = request.decode().partition(" ")
        context.set_trailing_metadata([("grpc-retry-pushback-ms", delay_ms)] if delay_ms else [])
        context.abort(grpc.StatusCode[code], "The model rejects the call.")

    handler = grpc.method_handlers_generic_handler("Model", {"Infer": grpc.unary_unary_rpc_method_handler(reject)})
    server = grpc.server(ThreadPoolExecutor(1), [handler], options=[("grpc.max_receive_message_length", 100)])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}", [("grpc.enable_http_proxy", 0)]

    async def call(request: str) -> None:
        if is_async:
            async with grpc.aio.insecure_channel(*address) as channel:
                await channel.unary_unary("/Model/Infer")(request.encode())
        else:
            with grpc.insecure_channel(*address) as channel:
                channel.unary_unary("/Model/Infer")(request.encode())

    def outcome(request: str) -> tuple[Cause, float | None]:
        failure = failure_of(lambda text: asyncio.run(call(text)), request)
        return failure.cause, failure.retry_after_s

    server.start()
    try:
        assert outcome("DEADLINE_EXCEEDED") == (Cause.ENVIRONMENT, None)
        assert outcome("UNAVAILABLE 1500") == (Cause.ENVIRONMENT, 1.5)
        assert outcome("RESOURCE_EXHAUSTED") == (Cause.ENVIRONMENT, 0)
        assert outcome("INVALID_ARGUMENT 1500") == outcome("too large" * 100) == (Cause.RECORD, None)
    finally:
        server.stop(0).wait()
    assert outcome("OK") == (Cause.ENVIRONMENT, None)


def aws_error(code: str, status: int = 400, **fields: object) -> dict[str, object]:
    return {"response": {"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status}, **fields}}


AzureCode = enum.Enum("AzureCode", {"OPERATION_TIMED_OUT": "OperationTimedOut"}, type=str)


@pytest.mark.parametrize(
    ("attributes", "cause", "retry_after_s"),
    [
        (aws_error("ThrottlingException"), Cause.ENVIRONMENT, 0),
        (aws_error("ValidationException"), Cause.RECORD, None),
        (aws_error("ModelError", 424, OriginalStatusCode=503), Cause.ENVIRONMENT, None),
        ({"code": http.HTTPStatus.FORBIDDEN, "errors": [{"reason": "rateLimitExceeded"}]}, Cause.ENVIRONMENT, 0),
        ({"code": http.HTTPStatus.FORBIDDEN, "errors": [{"reason": "accessDenied"}]}, Cause.RECORD, None),
        ({"code": http.HTTPStatus.TOO_MANY_REQUESTS, "details": [{"retryDelay": "34s"}]}, Cause.ENVIRONMENT, 34),
        ({"status_code": 500, "error_code": AzureCode.OPERATION_TIMED_OUT}, Cause.ENVIRONMENT, None),
        ({"status_code": 529, "headers": {"Retry-After-Ms": "250"}}, Cause.ENVIRONMENT, 0.25),
        ({"status": lambda: "StatusCode.UNAVAILABLE"}, Cause.ENVIRONMENT, None),  # Triton's client has this form.
    ],
)
def test_code_of_an_sdk_decides_the_cause(attributes: dict[str, object], cause: Cause, retry_after_s: float) -> None:
    error = RuntimeError()
    vars(error).update(attributes)
    failure = classify(error, DEFAULT)
    assert (failure.cause, failure.retry_after_s) == (cause, retry_after_s)


@pytest.mark.parametrize(("base", "cause"), [(OSError, Cause.RECORD), (ConnectionError, Cause.ENVIRONMENT)])
def test_error_whose_attributes_raise_is_an_ordinary_error(base: type[Exception], cause: Cause) -> None:
    def refuse(*_: object) -> None:
        raise KeyError

    members = {"__getattr__": refuse, "__str__": refuse, "code": refuse, "errno": property(refuse)}

    def fail(text: str) -> None:
        raise type("Awkward", (base,), members)(text)

    failure = failure_of(fail, "no response")
    assert failure.cause is cause and "Awkward" in failure.reason and "in fail" in failure.traceback
