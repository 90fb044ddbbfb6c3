"""The small files in a data directory that identify it and carry state from one start to the next.

    <data_dir>/
      token                     the client token, unless the user supplies it
      member-token              the credential of the cluster's own processes
      cluster.json              on Ray's head, a sign that the cluster exists
      logs/                     one file for each process
      coordinator-<id>/         see `coordinator_directory`
      <broker id>/
        identity.json           the cluster and the broker that the directory belongs to
        feature-level.json      the last known feature level of the cluster
        coordinators.json       the last known addresses of the coordinators
        restored-and-unused     exists from a restore until the first start, see `actors.deployment.restore`
        lock, locks/            the locks of the broker and of its other processes
        ports/                  the port of each process
        partitions/, markers/   the logs, see `storage.log`
        journals/               copies of the latest small appends, see `storage.journal_file`

Only the process that holds the corresponding lock writes a file. Only the owner can read files and directories.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
from pathlib import Path

import msgspec

from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.common.util.file_modes import DIRECTORY_MODE, open_private
from rayqueue.common.util.files import OsFiles, storage_errors, sync_descriptor, sync_path
from rayqueue.errors import ConfigError, StorageError, UnsupportedVersion

FORMAT_VERSION = 2

CLUSTER_FILE = "cluster.json"
IDENTITY_FILE = "identity.json"
UNUSED_FILE = "restored-and-unused"
COORDINATORS_FILE = "coordinators.json"
FEATURE_LEVEL_FILE = "feature-level.json"
CLIENT_TOKEN_FILE = "token"
MEMBER_TOKEN_FILE = "member-token"

_MEMBER_DIRECTORY = re.compile(r"(coordinator-)?[0-9]+")


class StoredFeatureLevel(msgspec.Struct):
    """The content of `feature-level.json`. It lets a process refuse to start before it has touched any file."""

    level: int


class KnownCluster(msgspec.Struct):
    """The content of `cluster.json`. It keeps a start from creating a cluster before the brokers' nodes have joined."""

    cluster_id: str


class BrokerIdentity(msgspec.Struct):
    """The content of a broker's `identity.json`, which never changes."""

    cluster_id: str
    broker_id: int
    directory_id: str


class KnownCoordinators(msgspec.Struct):
    """The content of a broker's `coordinators.json`. The addresses in a restarted actor's options may be outdated."""

    addresses: list[tuple[str, int]]


def make_private_directory(path: Path) -> None:
    """Durably creates a directory and its missing parents with mode 0700. Existing directories keep their mode."""
    if path.is_dir():
        return
    if not path.parent.exists():
        make_private_directory(path.parent)
    path.mkdir(mode=DIRECTORY_MODE, exist_ok=True)
    if os.access(path.parent, os.R_OK):  # A shared scratch directory can forbid reading, which an fsync needs.
        sync_path(path.parent)


def check_backup_location(uri: str | None, data_dir: str) -> None:
    """Raises `ConfigError` if a new value of `backup.uri` is inside this node's data directory."""
    if problems := misplaced_stores(uri, None, data_dir):
        raise ConfigError(problems[0])


def misplaced_stores(backup_uri: str | None, tiered_uri: str | None, data_dir: str) -> list[str]:
    """Describes each store that a restore needs, and that would be lost together with the data directory."""
    problems = []
    for name, uri in (("backup.uri", backup_uri), ("remote.storage.uri", tiered_uri)):
        if not backup_uri or not uri or "://" in uri:
            continue
        # A link in the data directory is lost too, even if it leads to another disk.
        paths = [Path(os.path.realpath(path)) for path in (Path(uri), *Path(uri).parents)]
        if any(path.is_relative_to(os.path.realpath(data_dir)) for path in paths):
            problems.append(
                f"{name}={uri} is inside the data directory {data_dir}, so the backup would not survive the loss of "
                f"that directory. Set {name} to a location outside it."
            )
    return problems


def read_file(path: Path) -> bytes | None:
    """Returns the content of a file, or None if it does not exist.

    Raises:
        StorageError: The file cannot be read.
    """
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StorageError(f"Failed to read {path}: {error.strerror}.") from error


def write_file(path: Path, data: bytes) -> None:
    """Replaces a file atomically and durably.

    Raises:
        StorageError: The disk failed or is full.
    """
    temporary = path.with_name(path.name + ".new")
    try:
        make_private_directory(path.parent)
        with open(temporary, "wb", opener=open_private) as file:
            file.write(data)
            file.flush()
            sync_descriptor(file.fileno())
        os.replace(temporary, path)
        sync_path(path.parent)
    except OSError as error:
        raise StorageError(
            f"Failed to write {path}: {error.strerror}. Free some space or choose another data directory."
        ) from error


def remove_file(path: Path) -> None:
    """Durably removes a file if it exists. Raises `StorageError` if the disk fails."""
    with storage_errors(f"Failed to remove {path}"):
        if path.exists():
            path.unlink()
            OsFiles().sync_directory(str(path.parent))


def read_json[T](path: Path, value_type: type[T]) -> T | None:
    """Returns the value that `write_json` stored, or None if the file does not exist.

    Raises:
        StorageError: The file cannot be read or is corrupt.
        UnsupportedVersion: The file has another format version.
    """
    data = read_file(path)
    if data is None:
        return None
    try:
        fields = msgspec.json.decode(data)
        if isinstance(fields, dict) and fields.get("version", FORMAT_VERSION) != FORMAT_VERSION:
            raise UnsupportedVersion(
                f"{path} has format version {fields['version']}, but rayqueue {THIS_RELEASE.version} needs version "
                f"{FORMAT_VERSION}. Nothing was changed. Install the rayqueue release that wrote it."
            )
        return msgspec.json.decode(data, type=value_type)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise StorageError(f"{path} is corrupt ({error}). Restore it from a backup.") from error


def write_json(path: Path, value: msgspec.Struct) -> None:
    """Stores a struct and the format version, like `write_file`."""
    fields = {"version": FORMAT_VERSION, **msgspec.to_builtins(value)}
    write_file(path, json.dumps(fields, indent=2).encode() + b"\n")


def check_member_directory(directory: Path) -> None:
    """Checks that this release can use the directory of a broker or a coordinator. It changes nothing.

    A file that is missing or unreadable passes the check. The process that owns the file repairs or reports it.

    Raises:
        UnsupportedVersion: The directory has another format version, or a feature level that is too high.
    """
    with contextlib.suppress(StorageError):
        read_json(directory / IDENTITY_FILE, dict)
    with contextlib.suppress(StorageError):
        stored = read_json(directory / FEATURE_LEVEL_FILE, StoredFeatureLevel)
        # A lower level proves nothing, because the cluster's level may have risen since the file was written.
        if stored is not None and stored.level > THIS_RELEASE.max_level:
            THIS_RELEASE.check_level(stored.level)


def has_feature_level(directory: Path, level: int) -> bool:
    """Returns whether a member's directory keeps out the releases that lack a level. Raises like `read_json`."""
    stored = read_json(directory / FEATURE_LEVEL_FILE, StoredFeatureLevel)
    return stored is not None and stored.level >= level


def check_data_dir(path: Path) -> None:
    """Applies `check_member_directory` to a data directory, or to the one member that a path inside it belongs to."""
    path = path.resolve()
    owner = next((one for one in (path, *path.parents) if os.path.exists(one / IDENTITY_FILE)), None)
    if owner is not None and _MEMBER_DIRECTORY.fullmatch(owner.name):
        check_member_directory(owner)
    for identity in sorted(path.glob(f"*/{IDENTITY_FILE}")):
        if _MEMBER_DIRECTORY.fullmatch(identity.parent.name):
            check_member_directory(identity.parent)


def read_port(path: Path) -> int:
    """Returns the port that is stored in a file, or 0 if the file is missing or does not contain a port."""
    text = (read_file(path) or b"").strip()
    return int(text) if text.isdigit() and int(text) < 65_536 else 0


def new_token() -> str:
    """Returns a token with 256 random bits."""
    return secrets.token_urlsafe(32)


def read_token(path: Path) -> str:
    """Returns the token that is stored in a file, or "" if there is none."""
    return (read_file(path) or b"").decode(errors="replace").strip()


def save_token(path: Path, token: str) -> None:
    """Stores a token, unless the file already contains it."""
    if read_token(path) != token:
        write_file(path, token.encode() + b"\n")
