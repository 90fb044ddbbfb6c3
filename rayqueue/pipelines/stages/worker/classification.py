"""Finds the cause that an exception of the user's code suggests. It imports none of the libraries that raise them."""

from __future__ import annotations

import errno
import re
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from email.utils import mktime_tz, parsedate_tz
from typing import Any, NamedTuple

from rayqueue.errors import ClusterRolledBack, RayQueueError
from rayqueue.pipelines.stages.calls import CallFailed, Cause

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
        ("botocore", "ConnectionError"),
        ("botocore", "ConnectionClosedError"),
        ("azure", "ServiceRequestError"),
        ("azure", "ServiceResponseError"),
        ("grpclib", "StreamTerminatedError"),
        ("pyarrow", "FlightUnavailableError"),
        ("ray", "BackPressureError"),
        ("ray", "DeploymentUnavailableError"),
    },
    TimeoutError: {
        ("requests", "Timeout"),
        ("httpx", "TimeoutException"),
        ("botocore", "ReadTimeoutError"),
        ("grpc", "FutureTimeoutError"),
        ("pyarrow", "FlightTimedOutError"),
    },
}
# Every database driver has its own classes with these names (PEP 249). The second one reports a closed connection.
_DATABASE_ERRORS = ("OperationalError", "InterfaceError")
_UNREACHABLE_ERRNOS = (errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EHOSTUNREACH)
_HELD_ERRNOS = (errno.EAGAIN, errno.EADDRINUSE, errno.EBUSY)
# The SQLSTATE of a write to a server that is a standby, as during a failover.
_READ_ONLY_STATE = "25006"

_UNAVAILABLE = "unavailable"
_RATE_LIMIT = "rate limit"
# The codes with which a service rejects a call whatever its records are.
_ENVIRONMENT_CODES = {
    # HTTP. APIs for language models report an overload with 529.
    "408": _UNAVAILABLE,
    "429": _RATE_LIMIT,
    "502": _UNAVAILABLE,
    "503": _UNAVAILABLE,
    "504": _UNAVAILABLE,
    "529": _UNAVAILABLE,
    # gRPC
    "DEADLINE_EXCEEDED": _UNAVAILABLE,
    "RESOURCE_EXHAUSTED": _RATE_LIMIT,
    "UNAVAILABLE": _UNAVAILABLE,
    # AWS sends most of these with the HTTP status 400. Those in lower case arrive within a streamed response.
    "ModelNotReadyException": _UNAVAILABLE,
    "ProvisionedThroughputExceededException": _RATE_LIMIT,
    "RequestLimitExceeded": _RATE_LIMIT,
    "RequestThrottled": _RATE_LIMIT,
    "RequestThrottledException": _RATE_LIMIT,
    "RequestTimeout": _UNAVAILABLE,
    "RequestTimeoutException": _UNAVAILABLE,
    "ServiceUnavailable": _UNAVAILABLE,
    "ServiceUnavailableException": _UNAVAILABLE,
    "serviceUnavailableException": _UNAVAILABLE,
    "SlowDown": _RATE_LIMIT,
    "ThrottledException": _RATE_LIMIT,
    "Throttling": _RATE_LIMIT,
    "ThrottlingException": _RATE_LIMIT,
    "throttlingException": _RATE_LIMIT,
    "TooManyRequestsException": _RATE_LIMIT,
    # Google Cloud sends these with the HTTP status 403 or 500.
    "backendError": _UNAVAILABLE,
    "rateLimitExceeded": _RATE_LIMIT,
    "userRateLimitExceeded": _RATE_LIMIT,
    # Azure
    "OperationTimedOut": _UNAVAILABLE,
    "ServerBusy": _RATE_LIMIT,
}
# The paths from an exception to the code of its response. A provider's own code precedes the HTTP status.
_CODE_PATHS = [
    ("response", "Error", "Code"),  # botocore
    ("response", "OriginalStatusCode"),  # The model's container behind a SageMaker endpoint
    ("errors", 0, "reason"),  # google-api-core
    ("error_code",),  # Azure
    ("response", "ResponseMetadata", "HTTPStatusCode"),
    *(("response", name) for name in ("status_code", "status", "code")),
    *((name,) for name in ("status_code", "status", "code")),
]
_HEADER_PATHS = [
    ("response", "headers"),
    ("response", "ResponseMetadata", "HTTPHeaders"),
    ("headers",),
    ("trailing_metadata",),  # gRPC
]
# gRPC's clients have methods in place of these attributes.
_GETTERS = ("code", "status", "details", "trailing_metadata")
_HTTP_OR_GRPC_CODE = re.compile(r"[45]\d\d|Status(Code)?\.[A-Z_]+")
_MILLISECOND_HEADERS = ("retry-after-ms", "x-ms-retry-after-ms", "grpc-retry-pushback-ms")
# Google's APIs put a `RetryInfo` into the details of an error, as a Protobuf message or as JSON.
_RETRY_INFO = re.compile(r"(?:retryDelay|retry_delay\W+seconds)\W+([\d.]+)")
# When urllib3 has used up its own retries, only the text of its error has the status.
_EXHAUSTED_RETRIES = re.compile(r"too many (\d{3}) error responses")


class _Response(NamedTuple):
    code: str = ""
    retry_after_s: float = 0.0


def classify(error: BaseException, retry_exceptions: Sequence[type[BaseException]]) -> CallFailed:
    """Describes the exception of a call. Its cause is the record unless it is a known error of the environment."""
    # After a rollback, the next read ends the worker.
    is_environment = isinstance(error, ClusterRolledBack) or is_environment_error(error, retry_exceptions)
    response = _find_response(error)
    must_pause = _ENVIRONMENT_CODES.get(response.code) == _RATE_LIMIT or (is_environment and response.retry_after_s)
    origin = ""
    for frame, line in traceback.walk_tb(error.__traceback__):
        origin = f"{frame.f_code.co_name}:{line}"
    failure = CallFailed.of(Cause.ENVIRONMENT if is_environment else Cause.RECORD, error)
    return replace(
        failure,
        # The first line of gRPC's errors lacks the code.
        reason=failure.reason if response.code in failure.reason else f"{failure.reason} ({response.code})",
        signature=f"{type(error).__name__} {origin} {response.code}",
        retry_after_s=response.retry_after_s if must_pause else None,
    )


def is_environment_error(error: BaseException, retry_exceptions: Sequence[type[BaseException]]) -> bool:
    """Returns whether an exception, or one that has led to it, is in `retry_exceptions` or shows an outage.

    HTTP libraries raise their own classes, and some suppress the context. The chain still contains the socket's error.
    """
    for current in _with_causes(error):
        if _matches(current, retry_exceptions) or (isinstance(current, RayQueueError) and current.retriable):
            return True
    return _find_response(error).code in _ENVIRONMENT_CODES


def is_held_error(error: BaseException) -> bool:
    """Returns whether an exception, or one that has led to it, shows that another process has a lock or a port."""
    return any(isinstance(one, OSError) and _field(one, "errno") in _HELD_ERRNOS for one in _with_causes(error))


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
    if _READ_ONLY_STATE in (_text(error, "sqlstate"), _text(error, "pgcode")):
        return True
    return any(kind.__name__ in _DATABASE_ERRORS for kind in type(error).__mro__)


def _matches(error: BaseException, retry_exceptions: Sequence[type[BaseException]]) -> bool:
    if isinstance(error, tuple(retry_exceptions)):
        return True
    is_unreachable = isinstance(error, OSError) and _field(error, "errno") in _UNREACHABLE_ERRNOS
    if ConnectionError in retry_exceptions and (is_unreachable or _is_from_database(error)):
        return True
    names = {(kind.__module__.partition(".")[0], kind.__name__) for kind in type(error).__mro__}
    return any(names & _EQUIVALENT_ERRORS.get(kind, set()) for kind in retry_exceptions)


def _find_response(error: BaseException) -> _Response:
    """Returns the latest response of a service that has led to an exception."""
    for current in _with_causes(error):
        for path in _CODE_PATHS:
            text = _text(current, *path)
            if text in _ENVIRONMENT_CODES or _HTTP_OR_GRPC_CODE.fullmatch(text):
                # gRPC also rejects a message that is too large with RESOURCE_EXHAUSTED. Waiting would not help that.
                if "message larger than max" in _text(current):
                    return _Response()
                return _Response(text.rpartition(".")[2], _retry_after_s(current))
        if type(current).__name__ == "MaxRetryError" and (match := _EXHAUSTED_RETRIES.search(_text(current))):
            return _Response(match[1])
    return _Response()


def _field(holder: Any, *path: object, convert: Callable[[Any], Any] = lambda value: value) -> Any:
    """Returns the converted value at a path of attributes, keys and indexes, or None if it cannot be read."""
    try:
        for name in path:
            is_attribute = isinstance(name, str) and not isinstance(holder, Mapping)
            holder = getattr(holder, str(name)) if is_attribute else holder[name]
            if name in _GETTERS and callable(holder):
                holder = holder()
        return convert(holder)
    except Exception:  # A property can raise any error, for example if the request had no response.
        return None


def _text(holder: Any, *path: object) -> str:
    # Azure's codes are members of an enum that are strings too. `str` would return their names.
    return _field(holder, *path, convert=lambda value: value[:] if isinstance(value, str) else str(value)) or ""


def _retry_after_s(error: BaseException) -> float:
    """Returns the longest delay that the response of an exception asks for, or 0 if it has no valid one."""
    delays = [_field(_RETRY_INFO.search(_text(error, "details")), 1, convert=float)]
    for path in _HEADER_PATHS:
        headers = _field(error, *path, convert=_by_lowercase_name)
        delays.append(_field(headers, "retry-after", convert=_parse_retry_after))
        delays += [_field(headers, name, convert=lambda text: float(text) / 1000) for name in _MILLISECOND_HEADERS]
    return max([0.0, *filter(None, delays)])


def _by_lowercase_name(headers: Any) -> dict[str, str]:
    # The metadata of gRPC consists of pairs, also in the versions that give it the methods of a mapping.
    has_pairs = all(not isinstance(item, str) for item in headers)
    return {name.lower(): str(value) for name, value in (headers if has_pairs else headers.items())}


def _parse_retry_after(text: str) -> float:
    """Returns the header `Retry-After` in seconds (RFC 9110)."""
    date = parsedate_tz(text)
    return float(text) if date is None else mktime_tz(date) - time.time()
