"""The conventions of the console's HTTP API: JSON requests and responses, errors, and server-sent events.

Every error has the body `{"error": {"type": ..., "message": ..., "retriable": ...}}`. The type is the name of a class
in `rayqueue.errors`, or the name of the HTTP status.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any, TypeVar

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from rayqueue import errors
from rayqueue.errors import ConfigError, RayQueueError

log = logging.getLogger(__name__)

T = TypeVar("T")

WRITE_TIMEOUT_S = 60.0

# The first matching entry applies. Other errors are 503 if they are retriable, and 400 otherwise.
_STATUSES: tuple[tuple[tuple[type[RayQueueError], ...], int], ...] = (
    ((errors.UnknownTopicOrPartition, errors.GroupNotFound, errors.OffsetOutOfRange), 404),
    ((errors.TopicAlreadyExists, errors.GroupNotEmpty), 409),
    ((errors.StorageError, errors.CorruptRecord), 500),
    ((errors.DeliveryTimeout,), 503),
)


def json_response(value: Any, status: int = 200) -> web.Response:
    """Returns a response with anything that msgspec can encode, such as dicts, dataclasses and structs."""
    return web.Response(body=msgspec.json.encode(value), status=status, content_type="application/json")


async def read_body(request: web.Request, body_type: type[T]) -> T:
    """Decodes the JSON body of a request, usually into a `msgspec.Struct`.

    Raises:
        ConfigError: The body is not valid.
    """
    try:
        return msgspec.json.decode(await request.read(), type=body_type)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ConfigError(f"The request body is not valid: {error}") from error


def read_query(request: web.Request, query_type: type[T]) -> T:
    """Converts the query parameters of a request into a `msgspec.Struct`. Empty parameters count as missing.

    Raises:
        ConfigError: A parameter is not valid.
    """
    try:
        return msgspec.convert({k: v for k, v in request.query.items() if v}, query_type, strict=False)
    except msgspec.ValidationError as error:
        raise ConfigError(f"A query parameter is not valid: {error}") from error


async def write(request: web.Request, response: web.StreamResponse, data: bytes) -> None:
    """Writes a part of a streamed response. A client that has stopped reading is disconnected, to free its reader."""
    try:
        async with asyncio.timeout(WRITE_TIMEOUT_S):
            await response.write(data)
    except TimeoutError:
        if request.transport is not None:
            request.transport.abort()
        raise ConnectionError("The client has stopped reading.") from None


async def send_events(request: web.Request, events: AsyncGenerator[tuple[str, Any]]) -> web.StreamResponse:
    """Sends the names and the values that a generator yields as server-sent events with JSON data.

    A `RayQueueError` ends the stream with the event `failure`, which has the body of an error response. A browser
    cannot read the status of an event stream. The generator is closed when the client disconnects.
    """
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"})
    await response.prepare(request)

    async def send(name: str, value: Any) -> None:
        await write(request, response, b"event: %s\ndata: %s\n\n" % (name.encode(), msgspec.json.encode(value)))

    async with aclosing(events):
        try:
            async for name, value in events:
                await send(name, value)
        except RayQueueError as error:
            await send("failure", _error_body(type(error).__name__, str(error), error.retriable))
    return response


def _error_body(error_type: str, message: str, retriable: bool) -> dict[str, Any]:
    return {"error": {"type": error_type, "message": message, "retriable": retriable}}


@web.middleware
async def error_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Converts exceptions to error responses. If a response has already started, it closes the connection instead."""
    try:
        return await handler(request)
    except ConnectionError:
        log.debug("The client of %s disconnected", request.path)
        return web.Response(status=499)
    except web.HTTPError as error:
        name = type(error).__name__.removeprefix("HTTP")
        response = json_response(
            _error_body(name, error.text or error.reason, error.status in (429, 503)), error.status
        )
        response.headers.update(
            {key: error.headers[key] for key in ("Allow", "WWW-Authenticate") if key in error.headers}
        )
    except web.HTTPException:
        raise  # A redirect.
    except RayQueueError as error:
        default = 503 if error.retriable else 400
        status = next((status for types, status in _STATUSES if isinstance(error, types)), default)
        response = json_response(_error_body(type(error).__name__, str(error), error.retriable), status)
    except Exception as error:
        log.exception("Failed to handle %s %r", request.method, request.path)
        message = f"The console failed with {type(error).__name__}. See its log file for details."
        response = json_response(_error_body("InternalServerError", message, False), 500)
    if request.writer.output_size and request.transport is not None:
        # The client must not mistake an incomplete download for a complete one.
        log.warning("Aborted the response to %r: %s", request.path, response.text)
        request.transport.abort()
    return response
