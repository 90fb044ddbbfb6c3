"""Feature levels, which decide what the processes of a cluster write (KIP-584).

A release supports a range of levels. The cluster's level is in its metadata log. A process writes nothing that needs a
higher level, so every release that supports the cluster's level can read everything. A new cluster starts at the
highest level of its release, and an operator raises the level after an upgrade. The level never falls.

    level   first release   what it adds
    1       0.2             everything in that release
    2       0.3             read-only topics; delays, time limits and formats of queues; sources of dead letters;
                            the entries of stages; the compatibility policies of subjects
"""

from __future__ import annotations

from rayqueue._internal.version import __version__
from rayqueue.errors import UnsupportedVersion
from rayqueue.protocol.versions import FrozenApiMessage

FIRST_LEVEL = 1
LEVEL_OF_0_3 = 2


class Release(FrozenApiMessage, frozen=True):
    """A release of rayqueue, and the lowest and the highest feature level that it supports."""

    version: str
    min_level: int
    max_level: int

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
                f"The cluster has feature level {level}, but rayqueue {self.version} needs at least level "
                f"{self.min_level}. Upgrade to each release in between, and run 'rayqueue upgrade --finalize' with it."
            )


THIS_RELEASE = Release(__version__, min_level=1, max_level=2)
