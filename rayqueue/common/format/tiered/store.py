"""The object stores: a directory, and the cloud stores that the package `obstore` supports.

Tiering needs few operations. An object is written once and never changed, and of two writers with the same key exactly
one succeeds. A listing includes every object whose write has finished.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import re
import secrets
import stat
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import quote, unquote

from rayqueue.common.format.ipc import Bytes
from rayqueue.common.format.tiered.google_identity import google_token_provider
from rayqueue.common.format.tiered.retries import is_denied, is_unavailable, reason_of, repeat
from rayqueue.common.text.passwords import without_secrets
from rayqueue.common.util.file_modes import DIRECTORY_MODE, FILE_MODE, group_access, make_private, share_with_group
from rayqueue.common.util.files import OsFiles, sync_descriptor
from rayqueue.common.util.forks import has_inherited_store_client
from rayqueue.errors import CorruptRemoteObject, RemoteStorageError

log = logging.getLogger(__name__)


CONNECT_TIMEOUT = timedelta(seconds=5)
REQUEST_TIMEOUT_S = 300.0
CLEANUP_WARNING_INTERVAL_S = 600
# The name of the metadata by which a writer recognizes its object after a lost response.
WRITE_ID = "rayqueuewrite"

# The options of obstore's HTTP client. In the environment, each has the prefix of a provider, as in AZURE_PROXY_URL.
_CLIENT_OPTION = re.compile(
    "allow_(http|invalid_certificates)|(connect_|read_|pool_idle_)?timeout|default_content_type|http[12]_only"
    "|http2_keep_alive_(interval|timeout|while_idle)|pool_max_idle_per_host|proxy_(url|ca_certificate|excludes)"
    "|randomize_addresses|user_agent"
)
_ENDPOINT_OPTIONS = ("endpoint", "endpoint_url", "endpoint_url_s3", "storage_endpoint", "base_url")
_UNREADABLE_GOOGLE_IDENTITY = re.compile("unknown variant `(external_account|impersonated_service_account)")
_TEMPORARY_NAME = re.compile(r"\.(?P<name>.+)\.[0-9a-f]{16}\.tmp")

_next_cleanup_warning_s = 0.0


class ObjectExists(RemoteStorageError):
    """Another writer has created the object first. Other processes receive `RemoteStorageError`."""


class ObjectMissing(CorruptRemoteObject):
    """The object does not exist. Other processes receive `CorruptRemoteObject`."""


class DeletionDenied(RemoteStorageError):
    """The store does not allow this process to delete an object. Other processes receive `RemoteStorageError`."""


class ObjectStore(Protocol):
    """A store of immutable objects. It is thread-safe. Every method raises `RemoteStorageError` if the store fails.

    Attributes:
        uri: The root of the store. A key is a path relative to it.
    """

    uri: str

    def create(self, key: str, data: Bytes) -> None:
        """Writes an object atomically and durably. Raises `ObjectExists` if the key is in use."""

    def read(self, key: str, start: int = 0, end: int | None = None) -> Bytes:
        """Returns an object, or a range of its bytes. Raises `ObjectMissing` if it does not exist."""

    def list_objects(self, directory: str) -> list[str]:
        """Returns the names of the objects in a directory, including those that a failed write has left."""

    def list_directories(self, directory: str) -> list[str]:
        """Returns the names of the directories in a directory."""

    def delete(self, key: str) -> None:
        """Deletes an object if it exists. Raises `DeletionDenied` if the store does not allow that."""

    def delete_directory(self, directory: str) -> None:
        """Deletes a directory if it exists and is empty."""


def intended_name(name: str) -> str:
    """Returns the name that an object from `list_objects` has, or would have had if its write had finished."""
    match = _TEMPORARY_NAME.fullmatch(name)
    return match["name"] if match else name


@contextlib.contextmanager
def optional_cleanup() -> Iterator[None]:
    """Turns a denied deletion into a warning. The block must only delete objects whose presence does no harm."""
    try:
        yield
    except DeletionDenied as error:
        global _next_cleanup_warning_s
        if time.monotonic() >= _next_cleanup_warning_s:
            _next_cleanup_warning_s = time.monotonic() + CLEANUP_WARNING_INTERVAL_S
            log.warning("%s The store keeps growing until you allow deletions.", error)


@lru_cache(maxsize=32)
def open_store(uri: str, may_share: bool = True) -> ObjectStore:
    """Returns the store for a value of `remote.storage.uri`, without accessing it.

    `may_share` is that of `DirectoryStore`.

    Raises:
        RemoteStorageError: The URI or the credentials in the environment are invalid.
    """
    return CloudStore(uri) if "://" in uri else DirectoryStore(uri, may_share)


class DirectoryStore:
    """Implements `ObjectStore` with a directory. `obstore` is not used for this, because it does not call fsync.

    An existing root keeps its mode, because the user has chosen it. A subdirectory that other users can read becomes
    private with the first write to it, which also protects the objects that it already has.

    Args:
        uri: The directory.
        may_share: Whether the objects get the `group_access` of their directory.
        is_nested: Whether the directory is a part of another store, and therefore shared as that store is.
    """

    def __init__(self, uri: str, may_share: bool = True, is_nested: bool = False) -> None:
        self.uri = uri
        self._may_share = may_share
        self._is_nested = is_nested
        self._files = OsFiles()
        self._protected: set[str] = set()

    def create(self, key: str, data: Bytes) -> None:
        path = os.path.join(self.uri, key)
        directory, name = os.path.split(path)
        temporary = os.path.join(directory, f".{name}.{secrets.token_hex(8)}.tmp")
        with self._errors("write", key):
            self._make_directory(directory)
            self._protect_subdirectory(key)
            access = self._group_access(directory) & ~stat.S_IXGRP
            try:
                with open(temporary, "xb", opener=partial(os.open, mode=FILE_MODE | access)) as file:
                    share_with_group(temporary, access)
                    file.write(data)
                    file.flush()
                    sync_descriptor(file.fileno())
                os.link(temporary, path)  # Unlike a rename, a link never replaces a file.
            except FileExistsError:
                raise ObjectExists(f"{path} already exists.") from None
            finally:
                self._files.remove(temporary)
            self._files.sync_directory(directory)

    def _make_directory(self, path: str) -> None:
        if not os.path.isdir(path):
            parent = os.path.dirname(path)
            self._make_directory(parent)
            # A new store is private even in a shared directory, such as that of a project.
            is_in_store = self._is_nested or Path(parent).is_relative_to(self.uri)
            access = self._group_access(parent) if is_in_store else 0
            with contextlib.suppress(FileExistsError):
                os.mkdir(path, DIRECTORY_MODE | access)
                share_with_group(path, access)
            self._files.sync_directory(parent)

    def _protect_subdirectory(self, key: str) -> None:
        name, is_in_subdirectory, _ = key.partition("/")
        if is_in_subdirectory and name not in self._protected:
            make_private(os.path.join(self.uri, name), kept=self._group_access(self.uri))
            self._protected.add(name)

    def _group_access(self, directory: str) -> int:
        return group_access(directory) if self._may_share else 0

    def read(self, key: str, start: int = 0, end: int | None = None) -> Bytes:
        with self._errors("read", key):
            try:
                with open(os.path.join(self.uri, key), "rb") as file:
                    file.seek(start)
                    return file.read(-1 if end is None else end - start)
            except FileNotFoundError:
                raise _missing(self.uri, key) from None

    def list_objects(self, directory: str) -> list[str]:
        return self._list(directory, wants_directories=False)

    def list_directories(self, directory: str) -> list[str]:
        return self._list(directory, wants_directories=True)

    def _list(self, directory: str, wants_directories: bool) -> list[str]:
        with self._errors("list", directory):
            try:
                with os.scandir(os.path.join(self.uri, directory)) as entries:
                    return sorted(entry.name for entry in entries if entry.is_dir() == wants_directories)
            except FileNotFoundError:
                return []

    def delete(self, key: str) -> None:
        with self._errors("delete", key):
            self._files.remove(os.path.join(self.uri, key))

    def delete_directory(self, directory: str) -> None:
        with self._errors("delete", directory):
            try:
                os.rmdir(os.path.join(self.uri, directory))
            except OSError as error:
                if error.errno not in (errno.ENOENT, errno.ENOTEMPTY, errno.EEXIST):
                    raise

    @contextlib.contextmanager
    def _errors(self, action: str, key: str) -> Iterator[None]:
        if os.path.isabs(key) or ".." in key.split("/") or "\0" in key:
            raise CorruptRemoteObject(f"{key!r} is not the name of an object in {self.uri}.")
        try:
            yield
        except OSError as error:
            kind = DeletionDenied if action == "delete" and isinstance(error, PermissionError) else RemoteStorageError
            raise kind(f"Failed to {action} {self.uri}/{key}: {error.strerror or error}.") from error


class CloudStore:
    """Implements `ObjectStore` for S3, Google Cloud Storage and Azure. The credentials come from the environment.

    The URI is a URL, whose escapes are decoded. See `literal_uri`.
    """

    def __init__(self, uri: str) -> None:
        self.uri = uri
        self._store = self._request("open", "", lambda: _open_url(uri, REQUEST_TIMEOUT_S, max_retries=0))

    def create(self, key: str, data: Bytes) -> None:
        write_id = secrets.token_hex(16)
        attempts = 0

        def put() -> None:
            nonlocal attempts
            attempts += 1
            self._store.put(key, bytes(data), mode="create", use_multipart=False, attributes={WRITE_ID: write_id})

        try:
            self._request("write", key, put)
        except ObjectExists:
            # An attempt can take effect although its response is lost. The content would not prove that, because two
            # restores can write the same bytes.
            if attempts == 1 or self._write_id(key) != write_id:
                raise

    def _write_id(self, key: str) -> str | None:
        with contextlib.suppress(ObjectMissing):
            return self._request("read", key, lambda: self._store.get(key).attributes.get(WRITE_ID))
        return None

    def read(self, key: str, start: int = 0, end: int | None = None) -> Bytes:
        def get() -> Any:
            return self._store.get(key).bytes() if end is None else self._store.get_range(key, start=start, end=end)

        return memoryview(self._request("read", key, get))

    def list_objects(self, directory: str) -> list[str]:
        return sorted(one["path"].rpartition("/")[2] for one in self._list(directory)["objects"])

    def list_directories(self, directory: str) -> list[str]:
        return sorted(prefix.rstrip("/").rpartition("/")[2] for prefix in self._list(directory)["common_prefixes"])

    def _list(self, directory: str) -> Any:
        return self._request("list", directory, lambda: self._store.list_with_delimiter(directory or None))

    def delete(self, key: str) -> None:
        with contextlib.suppress(ObjectMissing):
            self._request("delete", key, lambda: self._store.delete(key))

    def delete_directory(self, directory: str) -> None:
        """Does nothing, because a directory of a cloud store exists only while it has objects."""

    def _request[T](self, action: str, key: str, send: Callable[[], T]) -> T:
        """Sends a request, repeats it as `retries` describes, and translates its error."""
        from obstore.exceptions import AlreadyExistsError, BaseError

        _check_is_reachable(self.uri)

        def attempt() -> T:
            try:
                return send()
            except (BaseError, OSError, ValueError) as error:
                reason = reason_of(error)
                if isinstance(error, AlreadyExistsError) and action == "write" and not is_unavailable(reason):
                    raise ObjectExists(f"{self.uri}/{key} already exists.") from None
                if isinstance(error, FileNotFoundError) and action in ("read", "delete"):
                    raise _missing(self.uri, key) from None
                kind = DeletionDenied if action == "delete" and is_denied(reason) else RemoteStorageError
                raise kind(f"Failed to {action} {without_secrets(self.uri)}/{key}: {reason}.") from None

        return repeat(attempt)


def literal_uri(store_uri: str) -> str:
    """Returns the root of a store as `aws s3` and query engines write it, with the prefix of the keys unescaped.

    For `s3://events/hour=10%3A00`, that is `s3://events/hour=10:00`.
    """
    return unquote(store_uri.partition("#")[0]) if "://" in store_uri else store_uri


def is_lost_by_fork(uri: str) -> bool:
    """Returns whether a store is a bucket that this process cannot access, because of the way it was forked."""
    return "://" in uri and has_inherited_store_client()


def _check_is_reachable(uri: str) -> None:
    """Raises `RemoteStorageError` instead of a request that would hang in a forked child."""
    if is_lost_by_fork(uri):
        raise RemoteStorageError(
            f"This process cannot access {without_secrets(uri)}, because it was forked from a process that had loaded "
            "obstore, the client for buckets. Start it with the method 'spawn', or fork before the first access."
        )


def open_cloud_store(uri: str, timeout_s: float, max_retries: int = 2, headers: dict[str, str] | None = None) -> Any:
    """Returns obstore's client for the files that another program has written. It raises obstore's errors.

    The text after the bucket is the prefix of the keys as it stands, so Spark's `hour=10%3A00` is not decoded. The
    client sends `headers` with each request, including those for tokens.
    """
    scheme, _, location = uri.partition("://")
    bucket, slash, prefix = location.partition("/")
    return _open_url(f"{scheme}://{bucket}{slash}{quote(prefix)}", timeout_s, max_retries, headers)


def _open_url(url: str, timeout_s: float, max_retries: int, headers: dict[str, str] | None = None) -> Any:
    """Returns obstore's client for a URL, with the options and the credentials in the environment."""
    _check_is_reachable(url)
    import obstore.store  # Most processes never need it.
    from obstore.exceptions import GenericError

    options = _client_options(url.partition(":")[0], timeout_s) | ({"default_headers": headers} if headers else {})
    keywords: dict[str, Any] = {"client_options": options, "retry_config": {"max_retries": max_retries}}
    try:
        return obstore.store.from_url(url, **keywords)
    except GenericError as error:  # obstore decides which of several variables and files provides the credentials.
        if not _UNREADABLE_GOOGLE_IDENTITY.search(str(error)):
            raise
    return obstore.store.from_url(url, credential_provider=google_token_provider(), **keywords)


def _client_options(scheme: str, timeout_s: float) -> dict[str, Any]:
    # obstore ignores the environment's options for its HTTP client as soon as it receives any as an argument.
    options: dict[str, Any] = {"connect_timeout": CONNECT_TIMEOUT, "timeout": timedelta(seconds=timeout_s)}
    prefix = {"s3": "AWS", "gs": "GOOGLE"}.get(scheme, "AZURE")
    for variable, value in os.environ.items():
        provider, _, name = variable.partition("_")
        if provider == prefix and _CLIENT_OPTION.fullmatch(name.lower()):
            options[name.lower()] = value
        elif provider == prefix and name.lower() in _ENDPOINT_OPTIONS and value.startswith("http://"):
            options.setdefault("allow_http", True)  # The user has chosen this endpoint.
    if scheme == "s3" and (bundle := os.environ.get("AWS_CA_BUNDLE")):
        try:
            options["root_certificate"] = Path(bundle).read_bytes()
        except OSError as error:
            raise ValueError(f"AWS_CA_BUNDLE={bundle} cannot be read ({error.strerror}). Correct or unset it") from None
    return options


def _missing(uri: str, key: str) -> ObjectMissing:
    return ObjectMissing(f"The object {uri}/{key} is missing. Restore it from a backup of the store.")
