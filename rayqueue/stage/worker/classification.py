"""Finds the cause that an exception of the user's code suggests. It imports none of the libraries that raise them."""

from __future__ import annotations

import errno
import re
import time
import traceback
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from email.utils import mktime_tz, parsedate_tz
from typing import Any, NamedTuple

from rayqueue.errors import ClusterRolledBack, RayQueueError
from rayqueue.stage.calls import CallFailed, Cause

# These errors are not derived from the built-in ones, and often have no such cause. Each is a package and a class.
_EQUIVALENT_ERRORS: dict[type, set[tuple[str, str]]] = {
    ConnectionError: {
        ("socket", "gaierror"),
        ("http", "IncompleteRead"),
        ("requests", "ConnectionError"),
        ("urllib3", "ProtocolError"),
        ("httpx", "NetworkError"),
        ("httpx", "RemoteProtocolError"),
        ("aiohttp", "ClientConnectionError"),
        ("aiohttp", "ClientPayloadError"),
    },
    TimeoutError: {("requests", "Timeout"), ("httpx", "TimeoutException")},
}
# Every database driver has its own classes with these names (PEP 249). The second one reports a closed connection.
_DATABASE_ERRORS = ("OperationalError", "InterfaceError")
_UNREACHABLE_ERRNOS = (errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EHOSTUNREACH)
# The SQLSTATE of a write to a server that is a standby, as during a failover.
_READ_ONLY_STATE = "25006"
_TOO_MANY_REQUESTS = 429
_ENVIRONMENT_STATUSES = (408, _TOO_MANY_REQUESTS, 502, 503, 504)
# When urllib3 has used up its own retries, only the text of its error has the status.
_EXHAUSTED_RETRIES = re.compile(r"too many (\d{3}) error responses")


class _Response(NamedTuple):
    status: int | None = None
    headers: Any = None


def classify(error: BaseException, retry_exceptions: Sequence[type[BaseException]]) -> CallFailed:
    """Describes the exception of a call. Its cause is the record unless it is a known error of the environment."""
    # After a rollback, the next read ends the worker.
    is_environment = isinstance(error, ClusterRolledBack) or is_environment_error(error, retry_exceptions)
    response = _http_response(error)
    origin = ""
    for frame, line in traceback.walk_tb(error.__traceback__):
        origin = f"{frame.f_code.co_name}:{line}"
    return replace(
        CallFailed.of(Cause.ENVIRONMENT if is_environment else Cause.RECORD, error),
        signature=f"{type(error).__name__} {origin} {response.status}",
        retry_after_s=_retry_after_s(response.headers) if response.status == _TOO_MANY_REQUESTS else None,
    )


def is_environment_error(error: BaseException, retry_exceptions: Sequence[type[BaseException]]) -> bool:
    """Returns whether an exception, or one that has led to it, is in `retry_exceptions` or shows an outage.

    HTTP libraries raise their own classes, and some suppress the context. The chain still contains the socket's error.
    """
    for current in _with_causes(error):
        if _matches(current, retry_exceptions) or (isinstance(current, RayQueueError) and current.retriable):
            return True
    return _http_response(error).status in _ENVIRONMENT_STATUSES


def is_database_error(error: BaseException) -> bool:
    """Returns whether an exception, or one that has led to it, shows that a database connection does not work."""
    return any(map(_is_from_database, _with_causes(error)))


def _with_causes(error: BaseException) -> Iterator[BaseException]:
    pending = [error]
    seen = set()
    while pending:
        current = pending.pop()
        if id(current) in seen:
            continue
        seen.add(id(current))
        yield current
        pending += [cause for cause in (current.__cause__, current.__context__) if cause is not None]
        if isinstance(current, BaseExceptionGroup):
            pending += current.exceptions


def _is_from_database(error: BaseException) -> bool:
    if str(_field(error, "sqlstate") or _field(error, "pgcode")) == _READ_ONLY_STATE:
        return True
    return any(kind.__name__ in _DATABASE_ERRORS for kind in type(error).__mro__)


def _matches(error: BaseException, retry_exceptions: Sequence[type[BaseException]]) -> bool:
    if isinstance(error, tuple(retry_exceptions)):
        return True
    is_unreachable = isinstance(error, OSError) and error.errno in _UNREACHABLE_ERRNOS
    if ConnectionError in retry_exceptions and (is_unreachable or _is_from_database(error)):
        return True
    names = {(kind.__module__.partition(".")[0], kind.__name__) for kind in type(error).__mro__}
    return any(names & _EQUIVALENT_ERRORS.get(kind, set()) for kind in retry_exceptions)


def _http_response(error: BaseException) -> _Response:
    """Returns the latest response that has led to an exception.

    HTTP clients put the status and the headers either on the exception, or on its attribute `response`.
    """
    for current in _with_causes(error):
        response = _field(current, "response")
        # botocore has a dict with these names in place of a response.
        for holder in (response, _field(response, "ResponseMetadata"), current):
            for name in ("status_code", "status", "code", "HTTPStatusCode"):
                status = _field(holder, name)
                if isinstance(status, int) and 400 <= status < 600:
                    return _Response(int(status), _field(holder, "headers") or _field(holder, "HTTPHeaders"))
        if type(current).__name__ == "MaxRetryError" and (match := _EXHAUSTED_RETRIES.search(str(current))):
            return _Response(int(match[1]))
    return _Response()


def _field(holder: Any, name: str) -> Any:
    try:
        return holder.get(name) if isinstance(holder, Mapping) else getattr(holder, name, None)
    except Exception:  # A property can raise any error if the request had no response.
        return None


def _retry_after_s(headers: Any) -> float:
    """Returns the header `Retry-After` in seconds (RFC 9110), or 0 if it is missing or invalid."""
    try:
        text = str(headers.get("Retry-After") or headers.get("retry-after"))
        date = parsedate_tz(text)
        return max(0.0, float(text) if date is None else mktime_tz(date) - time.time())
    except (AttributeError, ValueError, OverflowError):
        return 0.0
