"""The layouts that releases have published, and the rules that the layouts of the code must follow.

`published/<version>.json` has all layouts of one release, and never changes. `unpublished.json` has the layouts that
the code has added since, so that a review shows each of them.

The file of a release whose processes cannot run together with those of the code has only the layouts of stored data.
"""

from __future__ import annotations

import enum
import hashlib
import json
import pkgutil
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from rayqueue.client.stored_paths import current_module
from rayqueue.common.protocol.api import AUTHENTICATE, HANDSHAKE, Api
from rayqueue.common.protocol.features import FIRST_LEVEL, THIS_RELEASE, Release
from tests.formats.describe import FIELD, OPTIONAL

DIRECTORY = Path(__file__).parent
# The SHA-256 of the file of each release. Add a line at a release, and never change one.
DIGESTS = {
    "0.8.0": "a0d03018693088dcffe7f890115d08ac315bf94091022d73dfc0b98ae329afc1",
    "0.9.0": "ab8414a22f80e4142ae896d0027b3a3f3d169a61e483cff96d6b7a3673f3efda",
}
# No process serves both of these RPCs, and their key is published.
SHARED_KEYS = {10_400: ["InitTransactions", "Raft"]}
# A frozen default may change only to a value that keeps every record and offset that the published one has kept.
SAFER_DEFAULTS = {
    "broker setting offsets.retention.minutes": "level 1: text, default -1",
    "group setting share.auto.offset.reset": "level 1: text, default 'earliest'",
    "topic setting flush.messages": "level 1: text, default 1",
    "topic setting retention.ms": "level 1: text, default -1",
}

_RPC_MESSAGE = re.compile(r"(?:request|response) (\d+) \w+, version (\d+)")
_LEVEL = re.compile(r"level (\d+):")
# A default is compact JSON, so it ends before the next field or at the end of its struct.
_DEFAULT = re.compile(r" = .+?(?=, |\))")
# The path of a class or a function, as `pkgutil.resolve_name` accepts it.
_PATH = re.compile(r"\b(?:rayqueue|tests)[\w.]*:[\w.]+")


class PublishedRelease(msgspec.Struct):
    """The content of a file in `published/`. It has the release's highest feature level and RPC version."""

    version: str
    feature_level: int
    rpc_version: int
    layouts: dict[str, str]

    @property
    def is_peer(self) -> bool:
        """Whether its processes can run together with those of the code."""
        return not Release(self.version, FIRST_LEVEL, self.feature_level).is_outdated


class Rule(enum.Enum):
    """The ways to break compatibility. Each value is the advice for the developer."""

    CHANGED = "is published and has changed. Restore it, and give the change a new version"
    REMOVED = "is published and was removed, renamed or moved. Restore it"
    OLD_LEVEL = "is new, so it needs a feature level that is not published"
    OLD_RPC_VERSION = "is new, so its min_version must be one that is not published"
    NO_DEFAULT = "is new, so it needs a default. In a plain pickle, that default must be a class attribute"
    UNKNOWN_CLASS = "has a class that the published releases cannot unpickle. Use built-in types"


class Violation(NamedTuple):
    layout: str
    rule: Rule

    def __str__(self) -> str:
        return f"The layout {self.layout!r} {self.rule.value}."


class AlteredRelease(Exception):
    """The files in `published/` are not those that were published."""


def read_releases(directory: Path = DIRECTORY, digests: Mapping[str, str] = DIGESTS) -> list[PublishedRelease]:
    """Returns the published releases, or raises `AlteredRelease` if the files differ from `digests`."""
    contents = {path.stem: path.read_bytes() for path in directory.glob("published/*.json")}
    for version in sorted({*contents, *digests}):
        if version not in contents or digest(contents[version]) != digests.get(version):
            raise AlteredRelease(
                f"published/{version}.json does not match DIGESTS in tests/formats/rules.py. Restore it from git. "
                "If you have just published it, add the line that the command has printed."
            )
    texts = [_PATH.sub(_current_path, content.decode()) for content in contents.values()]
    return [msgspec.json.decode(text, type=PublishedRelease) for text in texts]


def _current_path(path: re.Match[str]) -> str:
    """Returns the path under which a queue finds the class that a stored item names."""
    module, name = path[0].split(":")
    return f"{current_module(module, name)}:{name}"


def digest(content: bytes) -> str:
    """Returns the value in `DIGESTS` for the content of a file."""
    return hashlib.sha256(content).hexdigest()


def to_json(value: object) -> bytes:
    """Returns the content of a file with one layout on each line."""
    return json.dumps(msgspec.to_builtins(value), indent=2).encode() + b"\n"


def unpublished(releases: Sequence[PublishedRelease], layouts: Mapping[str, str]) -> dict[str, str]:
    """Returns the layouts whose names no release has."""
    return {name: text for name, text in layouts.items() if not any(name in release.layouts for release in releases)}


def violations(releases: Sequence[PublishedRelease], layouts: Mapping[str, str]) -> list[Violation]:
    """Returns the layouts that break a promise of a release."""
    previous_rpc_version = max((release.rpc_version for release in releases), default=0)
    found = []
    added = unpublished(releases, layouts)
    for release in releases:
        for name, text in release.layouts.items():
            if rule := _rule_broken_by_change(name, text, layouts.get(name), previous_rpc_version):
                found.append(Violation(name, rule))
        for name, text in added.items():
            if rule := _rule_broken_by_addition(release, name, text):
                found.append(Violation(name, rule))
    return list(dict.fromkeys(found))


def _rule_broken_by_change(name: str, published: str, current: str | None, previous_rpc_version: int) -> Rule | None:
    if current in (published, SAFER_DEFAULTS.get(name, published)):
        return None
    # Every cluster has reached the lowest level of this release, so the code no longer has to declare such a level.
    level = _LEVEL.match(published)
    if level and int(level[1]) <= THIS_RELEASE.min_level and current == _LEVEL.sub(f"level {FIRST_LEVEL}:", published):
        return None
    # Only neighbouring releases exchange messages, so the versions before that of the previous release can go.
    if message := _RPC_MESSAGE.fullmatch(name):
        version = int(message[2])
        is_setup = int(message[1]) in (HANDSHAKE.key, AUTHENTICATE.key)
        if current is None and not is_setup and version < previous_rpc_version:
            return None
        # Without those versions, every message has all fields, and their defaults are no longer a part of it.
        if current == _DEFAULT.sub("", published):
            return None
    return Rule.REMOVED if current is None else Rule.CHANGED


def _rule_broken_by_addition(release: PublishedRelease, name: str, text: str) -> Rule | None:
    level = _LEVEL.match(text)
    # A release that needs a shutdown neither reads what the code writes nor calls its RPCs.
    if level and release.is_peer and int(level[1]) <= release.feature_level:
        return Rule.OLD_LEVEL
    version = re.fullmatch(r"request \d+ \w+, version (\d+)", name)
    if version and release.is_peer and int(version[1]) <= release.rpc_version:
        return Rule.OLD_RPC_VERSION
    owner, is_field, _ = name.partition(FIELD)
    if is_field and owner in release.layouts:
        if not text.startswith(OPTIONAL):
            return Rule.NO_DEFAULT
        is_read_by_peer = release.is_peer and owner.startswith("pickle ")
        if is_read_by_peer and not set(_PATH.findall(text)) <= published_paths([release]):
            return Rule.UNKNOWN_CLASS
    return None


def has_peers(version: str, releases: Sequence[PublishedRelease]) -> bool:
    """Returns whether the layouts between running processes matter for the code with this version."""
    return is_final(version) or any(release.is_peer for release in releases)


def layouts_to_publish(version: str, releases: Sequence[PublishedRelease], layouts: Mapping[str, str]) -> list[str]:
    """Returns the names of the layouts that must be published before the code can have this version."""
    return list(unpublished(releases, layouts)) if is_final(version) else []


def is_final(version: str) -> bool:
    """Returns whether a version is that of a release, and not of a development build or a pre-release (PEP 440)."""
    return re.fullmatch(r"\d+(\.\d+)*(\.post\d+)?(\+.+)?", version) is not None


def published_paths(releases: Sequence[PublishedRelease]) -> set[str]:
    """Returns the paths of the classes and functions that the pickles or the reference of any release can name."""
    names = {name for release in releases for name in release.layouts}
    return {path for name in names for path in _PATH.findall(name)}


def broken_paths(paths: Iterable[str]) -> list[str]:
    """Returns the paths that cannot be imported."""
    broken = []
    for path in sorted(paths):
        try:
            pkgutil.resolve_name(path)
        except ImportError, AttributeError:
            broken.append(path)
    return broken


def shared_keys(apis: Iterable[Api[Any, Any]]) -> dict[int, list[str]]:
    """Returns the sorted names of the RPCs for each key that has more than one."""
    names = defaultdict(list)
    for api in apis:
        names[api.key].append(api.name)
    return {key: sorted(found) for key, found in names.items() if len(found) > 1}
