"""Feature levels, which decide what the processes of a cluster write (KIP-584).

A release supports a range of levels. The cluster's level is in its metadata log. A process writes nothing that needs a
higher level, so every release that supports the cluster's level can read everything. A new cluster starts at the
highest level of its release, and an operator raises the level after an upgrade. The level never falls.

A start of a stopped cluster raises a level below the release's lowest one to that level. No level has changed the
meaning of what was stored before it, so that start converts nothing.
"""

# Decision: Only a start of a stopped cluster raises the level without an operator. It passes the level to the
#   coordinators in their options, and the first controller commits it before any other change.
# Reason: No process of another release runs then, whatever releases are registered. An election cannot know that,
#   because Ray may have restarted just one coordinator with a newer installation.
# Cost: The release that wrote the data may be unable to open it afterwards.

from __future__ import annotations

from rayqueue.common.protocol.versions import FrozenApiMessage
from rayqueue.common.util.version import __version__
from rayqueue.errors import UnsupportedVersion

FIRST_LEVEL = 1
JOURNAL_LEVEL = 6  # An earlier release would ignore the journals, and cut acknowledged records off its logs.
# The oldest release whose processes and native clients can exchange messages with those of this release.
_OLDEST_PEER = (0, 9)


class Release(FrozenApiMessage, frozen=True):
    """A release of rayqueue, and the lowest and the highest feature level that it supports."""

    version: str
    min_level: int
    max_level: int

    @property
    def is_outdated(self) -> bool:
        """Whether the release is too old to run together with this one. It can still have a level in common with it."""
        major, minor = self.version.split(".")[:2]
        return (int(major), int(minor)) < _OLDEST_PEER

    def supports(self, level: int) -> bool:
        """Returns whether the release can be a part of a cluster with this feature level."""
        return self.min_level <= level <= self.max_level

    def check_level(self, level: int) -> None:
        """Raises `UnsupportedVersion` unless the release can be a part of a cluster with this feature level."""
        if level > self.max_level:
            raise UnsupportedVersion(
                f"The cluster has feature level {level}, but rayqueue {self.version} supports only levels up to "
                f"{self.max_level}. A cluster cannot go back after 'rayqueue upgrade --finalize'. Install the newer "
                "release."
            )
        if level < self.min_level:
            raise UnsupportedVersion(
                f"The running cluster has feature level {level}, but rayqueue {self.version} needs at least level "
                f"{self.min_level}. Run 'rayqueue upgrade --finalize' with the cluster's release. You can instead shut "
                "the cluster down and start it with this release, which raises the level."
            )


def outdated_cluster_error(version: str) -> UnsupportedVersion:
    """Returns the error for a running cluster whose release is too old for this process."""
    return UnsupportedVersion(
        f"The cluster runs rayqueue {version}, which does not work with the rayqueue {__version__} of this process. "
        "Nothing was changed. To upgrade the cluster, end it with 'rayqueue shutdown' of its own release, or stop Ray "
        "with SIGTERM to each 'ray start --block'. Then run 'rayqueue start' with this release on the same data "
        "directory. To keep using the cluster as it is, install its release here. See docs/upgrades.md."
    )


def outdated_client_error(version: str) -> UnsupportedVersion:
    """Returns the error for a client whose release is too old for the cluster of this process."""
    return UnsupportedVersion(
        f"The cluster runs rayqueue {__version__}, which does not work with the rayqueue {version} of this process. "
        f"Install rayqueue=={__version__} here, and restart the program or deploy the stage again."
    )


THIS_RELEASE = Release(__version__, min_level=6, max_level=6)
