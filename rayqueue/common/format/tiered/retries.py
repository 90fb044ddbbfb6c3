"""Classifies the errors of cloud stores, and decides how long a failed request is repeated.

A background job gets a few attempts, because it reports its error and starts again. An operation for which a caller
waits runs in a `retrying` block, where each request outlasts an outage. The end of the block also ends the retries of
its threads, so a timeout or Ctrl-C leaves no thread waiting.
"""

# Decision: This module replaces obstore's retries for the backup and for tiering. Each object has a
#   random write id in its metadata. A repeated conditional write succeeds if the existing object has its id.
# Reason: obstore's retries cannot follow the timeout of an operation or Ctrl-C, and they report a lost response as a
#   conflict.
# Cost: The classification parses obstore's messages. `test_cloud_stores.py` and `test_cloud_credentials.py` in
#   `tests/server/backup` notice a change of them.

from __future__ import annotations

import contextvars
import logging
import random
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from rayqueue.common.text.passwords import without_secrets
from rayqueue.common.util.backoff import doubled
from rayqueue.common.util.error_text import first_line

log = logging.getLogger(__name__)


OUTAGE_TIMEOUT_S = 120.0
MIN_ATTEMPTS = 3
MIN_BACKOFF_S = 0.1
MAX_BACKOFF_S = 2.0
WARNING_DELAY_S = 5.0
# A new pod cannot reach its metadata service for some seconds. A machine outside a cloud never can.
METADATA_TIMEOUT_S = 15.0

# The kind of a failure is a part of its message, because only that survives the RPCs and the errors that wrap it.
UNAVAILABLE = "The store is unavailable"
_REJECTED = "The store has rejected the request"
_NO_CREDENTIALS = "has found no credentials"
_NO_METADATA_SERVICE = "no metadata service has responded"
_UNTRUSTED = "does not trust the server's TLS certificate"
_ARCHIVED = "The object is in an archive storage class"

# Azure's successful response to a batch has a status for each deletion, which obstore reports as a code.
_STATUS = re.compile(r"(?:status |\()code: (\d{3})\b")
_CODE = re.compile(r'(?:<Code>|\(code: |"(?:reason|error)": ?")([A-Za-z][\w.]{0,79})[<)"]')
_TEMPORARY_STATUS = re.compile("408|429|5(?!01)..")
# These codes can come with the status 400 or 409, or in the successful response to a deletion.
_TEMPORARY_CODE = re.compile(
    r"""ConditionalRequestConflict | InternalError | OperationAborted | RequestTimeout | ServiceUnavailable | SlowDown
      | .*Throttl.* | RequestLimitExceeded | TooManyRequestsException | IDPCommunicationError  # AWS's STS and KMS.
      | temporarily_unavailable  # OAuth 2.0.
    """,
    re.VERBOSE,
)
# Azure's metadata service responds with this status while it is being updated.
_IDENTITY_UPDATE_STATUS = "410"
_ARCHIVE_CODES = {"InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"}
# obstore and google-auth have received no response.
_NO_RESPONSE = re.compile("HTTP error|TransportError")
# The client refuses plain HTTP, or the server's side of TLS.
_MISCONFIGURED = re.compile("builder error|InvalidData")
_INVALID_CERTIFICATE = re.compile(r"InvalidCertificate\(\s*(\w+?)(?:Context)?\b")
# The requests to the metadata services of AWS, Google Cloud and Azure, which a host tries if it has no other identity.
_METADATA_REQUEST = re.compile(r"/latest/(api/token|meta-data/)|/computeMetadata/|\?api-version=[\d-]+&resource=")
# obstore has no type for a failure to get credentials. Its message begins with the cloud and the step that has failed.
_CREDENTIALS_FAILURE = re.compile(
    r"""(?P<source>Generic\ (?P<cloud>S3|GCS|MicrosoftAzure)\ error:\ (?=
        Error\ performing\ \w+\ \w+://[^/]+/(latest/(api/token|meta-data/)|v\d/credentials)  # EC2, ECS and EKS.
      | (?<=S3\ error:\ )Error\ performing\ POST\ REDACTED  # A web identity. Azure also hides the URLs of the store.
      | [\w ]*(token\ (request|response|file)|service\ account\ file|credential\ error) | 'az\ account
      | Missing\ \w*AccessKey | Account\ must\ be\ specified
    ) | .*External\ GCP\ credential\ provider)""",
    re.VERBOSE,
)
_CREDENTIALS_ADVICE = {
    "S3": "Give it an IAM role, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    "GCS": "Give it a service account, or set GOOGLE_APPLICATION_CREDENTIALS",
    "MicrosoftAzure": "Set AZURE_STORAGE_ACCOUNT_NAME, and without a managed identity also AZURE_STORAGE_ACCOUNT_KEY",
    # The message names no cloud if `google_identity` has failed.
    None: "Check the file in GOOGLE_APPLICATION_CREDENTIALS, and the permissions of the identity that it names",
}
_WRONG_REGION = re.compile(
    "Generic S3 error: .*(redirect without LOCATION|<Code>(AuthorizationHeaderMalformed|IllegalLocationConstraint))",
    re.DOTALL,
)
_WHERE_TO_SET = "Ray's processes need the variables in the environment of 'ray start'"
_TRUST_ADVICE = f"For a private CA, set SSL_CERT_FILE to a file with its certificate. {_WHERE_TO_SET}"
_CERTIFICATE_ADVICE = "Check that the certificate is valid at this time, and for the host name of the endpoint"
_ARCHIVE_ADVICE = "Remove the bucket's rule that archives objects, and move the archived ones to a readable class"


def reason_of(error: Exception) -> str:
    """Describes an error of obstore. Of a response it keeps the status and the code, as the rest can name a key.

    A failure to get credentials does not blame the store, which has received no request. Some examples::

        The store has rejected the request (403 AccessDenied)
        The store is unavailable (503 SlowDown)
        The host node-1 has found no credentials (its identity service has responded with 404). Give it ...
    """
    text = str(error)
    status = "".join(_STATUS.findall(text)[:1])
    code = "".join(_CODE.findall(text)[:1])
    identity = _CREDENTIALS_FAILURE.match(text)
    if response := " ".join(filter(None, [status, code])):
        detail = response
        is_temporary = bool(_TEMPORARY_STATUS.fullmatch(status) or _TEMPORARY_CODE.fullmatch(code))
    else:
        detail = without_secrets(first_line(error).partition("<")[0]).strip(" :.")
        is_temporary = bool(_NO_RESPONSE.search(detail)) and not _MISCONFIGURED.search(text)
    host = socket.gethostname()
    if certificate := _INVALID_CERTIFICATE.search(text):
        advice = _TRUST_ADVICE if certificate[1] == "UnknownIssuer" else _CERTIFICATE_ADVICE
        return f"The host {host} {_UNTRUSTED} ({certificate[1]}). {advice}"
    if identity:
        if response:
            detail = f"its identity service has responded with {response}"
        elif is_temporary and _METADATA_REQUEST.search(text):
            detail, is_temporary = _NO_METADATA_SERVICE, False
        else:
            detail = detail.removeprefix(identity["source"]).strip(" :")
        if is_temporary or status == _IDENTITY_UPDATE_STATUS:
            return f"{UNAVAILABLE}, because the host {host} has failed to get credentials ({detail})"
        advice = _CREDENTIALS_ADVICE[identity["cloud"]]
        return f"The host {host} {_NO_CREDENTIALS} ({detail}). {advice}. {_WHERE_TO_SET}"
    if is_temporary:
        return f"{UNAVAILABLE} ({detail})"
    reason = f"{_REJECTED} ({response})" if response else detail
    if code in _ARCHIVE_CODES:
        return f"{reason}. {_ARCHIVED}. {_ARCHIVE_ADVICE}"
    if _WRONG_REGION.match(text):
        return f"{reason}. Set AWS_REGION to the bucket's region on the host {host}. {_WHERE_TO_SET}"
    return reason


def is_unavailable(error: Exception | str) -> bool:
    """Returns whether the cause of an error is a cloud store that throttles, fails or cannot be reached."""
    return UNAVAILABLE in str(error)


def is_rejected(error: Exception | str) -> bool:
    """Returns whether the cause of an error is a lasting refusal, such as 403, a missing bucket or no credentials."""
    return _REJECTED in str(error) or lacks_credentials(error) or _UNTRUSTED in str(error)


def is_denied(error: Exception | str) -> bool:
    """Returns whether the cause of an error is a lasting refusal that the store itself has sent."""
    return _REJECTED in str(error)


def is_archived(error: Exception | str) -> bool:
    """Returns whether the cause of an error is an object in a storage class that cannot be read, such as Glacier."""
    return _ARCHIVED in str(error)


def lacks_credentials(error: Exception | str) -> bool:
    """Returns whether the cause of an error is a host that has no credentials for a cloud store."""
    return _NO_CREDENTIALS in str(error)


@dataclass
class _RetryScope:
    """The state of one `retrying` block."""

    timeout_s: float
    ended: threading.Event = field(default_factory=threading.Event)
    has_warned: bool = False


_scope: contextvars.ContextVar[_RetryScope] = contextvars.ContextVar("retry_scope")


@contextmanager
def retrying(timeout_s: float = OUTAGE_TIMEOUT_S) -> Iterator[None]:
    """Repeats each request of the block for up to `timeout_s`, also in a `StorePool` and in `asyncio.to_thread`."""
    scope = _RetryScope(timeout_s)
    token = _scope.set(scope)
    try:
        yield
    finally:
        scope.ended.set()
        _scope.reset(token)


def repeat[T](request: Callable[[], T]) -> T:
    """Calls a function again while the store or a metadata service is unavailable. It raises the last error."""
    scope = _scope.get(_RetryScope(0.0))
    started_s = time.monotonic()
    failures = 0
    while True:
        try:
            return request()
        except Exception as error:
            if is_unavailable(error):
                timeout_s = scope.timeout_s
            elif _NO_METADATA_SERVICE in str(error):
                timeout_s = min(scope.timeout_s, METADATA_TIMEOUT_S)
            else:
                raise
            delay_s = doubled(MIN_BACKOFF_S, failures, MAX_BACKOFF_S) * random.uniform(0.5, 1.0)
            failures += 1
            if failures >= MIN_ATTEMPTS:
                waited_s = time.monotonic() - started_s
                delay_s = min(delay_s, timeout_s - waited_s)
                if delay_s <= 0 or scope.ended.is_set():
                    raise
                if waited_s >= WARNING_DELAY_S and not scope.has_warned:
                    scope.has_warned = True
                    log.warning("Retrying for up to %g s. %s", timeout_s, error)
            scope.ended.wait(delay_s)


class StorePool(ThreadPoolExecutor):
    """A thread pool whose functions belong to the `retrying` block that has submitted them."""

    def submit[T](self, function: Callable[..., T], /, *args: Any, **keywords: Any) -> Future[T]:
        return super().submit(contextvars.copy_context().run, lambda: function(*args, **keywords))

    def __exit__(self, kind: Any, error: BaseException | None, traceback: Any) -> None:
        # The pool waits for its threads, which would otherwise keep retrying after Ctrl-C or after one has given up.
        if error is not None and (not isinstance(error, Exception) or is_unavailable(error)):
            _scope.get(_RetryScope(0.0)).ended.set()
        self.shutdown()
