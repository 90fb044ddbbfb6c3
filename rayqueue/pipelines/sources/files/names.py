"""What the path of a file shows about its origin and its format."""

from __future__ import annotations

import re
from functools import lru_cache

from rayqueue.common.protocol.ledger import escape_path, unescape_path
from rayqueue.pipelines.sources.formats.options import format_of, split_suffixes

# The number or the date of a rotated log, as in app.log.1 and app.log-20260131.
_ROTATION_SUFFIX = re.compile(r"(?<=[^/])[-._]\d[-_\d]*$")


def name_of(path: str) -> str:
    return path.rpartition("/")[2]


@lru_cache(maxsize=16)  # The steps of one read examine the same path.
def _split(path: str) -> tuple[str, str, str]:
    """Splits `app.log.2.gz` into `app.log`, `.2` and `.gz`. The last two parts can be empty."""
    plain = path.rpartition(".")[0] if split_suffixes(path)[1] else path
    log = _ROTATION_SUFFIX.sub("", plain)
    return log, plain[len(log) :], path[len(plain) :]


def is_rotation(path: str, earlier_path: str) -> bool:
    """Returns whether a file has a name such as `app.log.2`, and had one such as `app.log` or `app.log.1`."""
    log, rotation, _ = _split(name_of(path))
    return bool(rotation) and log in (name_of(earlier_path), _split(name_of(earlier_path))[0])


def is_backup(path: str, earlier_path: str) -> bool:
    """Returns whether a file has a name such as `a.csv.bak`, and was `a.csv` in the same directory."""
    has_suffix = path.startswith(earlier_path) and "/" not in path.removeprefix(earlier_path)
    return has_suffix and path != earlier_path and not is_rotation(path, earlier_path)


def originals_of(path: str) -> list[str]:
    """Returns the paths from which a rotation may have copied or compressed a file, with the log itself at the end.

    For `app.log.3.gz`, they are `app.log.3`, `app.log.1` and `app.log`. For `app.log.1`, there is only `app.log`.
    """
    log, rotation, compression = _split(path)
    # With `delaycompress`, logrotate renames app.log.1 just before it compresses that file.
    delayed = [f"{log}.1"] if compression and rotation else []
    return [one for one in dict.fromkeys([log + rotation, *delayed, log]) if one != path]


def adds_columns(path: str, earlier_path: str) -> bool:
    """Returns whether a path has a directory such as `day=3` that an earlier path lacks."""
    return any("=" in directory for directory in set(path.split("/")[:-1]).difference(earlier_path.split("/")))


def name_for_reader(path: str) -> str:
    """Returns a path without the rotation suffix that hides its format, such as `app.log.gz` for `app.log.2.gz`."""
    log, _, compression = _split(path)
    return log + compression if format_of(log) in ("csv", "json", "jsonl", "text") else path


def read_as_new(path: str, read_as: str) -> str:
    """Returns the `read_as` of a moved file that counts as new. Its earlier name matters only if `path` has no format.

    For the path `day=2/a.done` and `day=1/a.csv`, the result is `day=2/a.csv`, escaped.
    """
    name = name_of(unescape_path(read_as))
    if format_of(name_for_reader(path)) or not format_of(name_for_reader(name)):
        return ""
    return escape_path(path.removesuffix(name_of(path)) + name)
