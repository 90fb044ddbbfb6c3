"""The small files in a data directory that identify it and carry state from one start to the next.

    <data_dir>/
      token                     the client token, if the cluster needs one
      member-token              the credential of the cluster's own processes
      logs/                     one file for each process
      coordinator-<id>/         see `coordinator_directory`
      <broker id>/
        identity.json           the cluster and the broker that the directory belongs to
        coordinators.json       the last known addresses of the coordinators
        lock, locks/            the locks of the broker and of its other processes
        ports/                  the port of each process
        partitions/, markers/   the logs, see `storage.log`

Only the process that holds the corresponding lock writes a file. Only the owner can read files and directories.
"""

from __future__ import annotations

import json
import os
import secrets
from pathlib import Path
from typing import TypeVar

import msgspec

from rayqueue.errors import StorageError, UnsupportedVersion

T = TypeVar("T")

FORMAT_VERSION = 1

CLIENT_TOKEN_FILE = "token"
MEMBER_TOKEN_FILE = "member-token"


def make_private_directory(path: Path) -> None:
    """Creates a directory and its missing parents with mode 0700. Existing directories keep their mode."""
    if not path.parent.exists():
        make_private_directory(path.parent)
    path.mkdir(mode=0o700, exist_ok=True)


def open_private(path: str | Path, flags: int) -> int:
    """Opens a file descriptor. A new file gets mode 0600."""
    return os.open(path, flags, 0o600)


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
            os.fsync(file.fileno())
        os.replace(temporary, path)
        directory = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)
    except OSError as error:
        raise StorageError(
            f"Failed to write {path}: {error.strerror}. Free some space or choose another data directory."
        ) from error


def read_json(path: Path, value_type: type[T]) -> T | None:
    """Returns the value that `write_json` stored, or None if the file does not exist.

    Raises:
        StorageError: The file cannot be read or is corrupt.
        UnsupportedVersion: A newer release wrote the file.
    """
    data = read_file(path)
    if data is None:
        return None
    try:
        fields = msgspec.json.decode(data)
        if isinstance(fields, dict) and fields.get("version", FORMAT_VERSION) != FORMAT_VERSION:
            raise UnsupportedVersion(
                f"{path} has format version {fields['version']}, but this release supports only version "
                f"{FORMAT_VERSION}. Install the rayqueue release that wrote it."
            )
        return msgspec.json.decode(data, type=value_type)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise StorageError(f"{path} is corrupt ({error}). Restore it from a backup.") from error


def write_json(path: Path, value: msgspec.Struct) -> None:
    """Stores a struct and the format version, like `write_file`."""
    fields = {"version": FORMAT_VERSION, **msgspec.to_builtins(value)}
    write_file(path, json.dumps(fields, indent=2).encode() + b"\n")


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
