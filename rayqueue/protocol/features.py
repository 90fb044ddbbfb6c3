"""Feature levels, which decide what the processes of a cluster write (KIP-584).

A release supports a range of levels. The cluster's level is in its metadata log. A process writes nothing that needs a
higher level, so every release that supports the cluster's level can read everything. A new cluster starts at the
highest level of its release, and an operator raises the level after an upgrade. The level never falls.

This release needs level 4, which release 0.5 has added. A metadata log can still begin at a lower level, and everything
that was written at that level stays readable. This release adds level 5, at which replicas compress their closed
segments and the backup compresses its slices.
"""

# Decision: A start and a recovery of the quorum check the level in the most advanced metadata log before they change
#   anything. A coordinator checks it again when it is elected, and every other process when it registers.
#   `feature-level.json` only keeps an older release out.
# Reason: The directory of one member can be behind the cluster. A member that was down while the level rose must be
#   able to catch up.
# Cost: `rayqueue doctor` and `rayqueue log` do not report a level that is too low. This release reads the logs of
#   every lower level.

from __future__ import annotations

from rayqueue._internal.version import __version__
from rayqueue.errors import UnsupportedVersion
from rayqueue.protocol.versions import FrozenApiMessage

FIRST_LEVEL = 1
# The release that raises a cluster from each level that is too low to the next level.
_RAISED_BY = {1: "release 0.3", 2: "release 0.4", 3: "release 0.5"}
# The oldest release whose processes can exchange messages with those of this release.
_OLDEST_PEER = (0, 7)


class Release(FrozenApiMessage, frozen=True):
    """A release of rayqueue, and the lowest and the highest feature level that it supports."""

    version: str
    min_level: int
    max_level: int

    @property
    def is_outdated(self) -> bool:
        """Whether the release is older than the previous one. It can still have a level in common with this one."""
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
            releases = [_RAISED_BY.get(lower, "the previous release") for lower in range(level, self.min_level)]
            raise UnsupportedVersion(
                f"The cluster has feature level {level}, but rayqueue {self.version} needs at least level "
                f"{self.min_level}. Its data was not changed. Follow these steps with "
                f"{', and then again with '.join(releases)}. Install that release on all nodes. Run 'rayqueue start' "
                "with the same --name and --data-dir if the cluster is stopped, or 'rayqueue upgrade' if it is "
                "running. Run 'rayqueue upgrade --finalize', and deploy your applications and stages again. Finally, "
                f"run 'rayqueue shutdown', install rayqueue {self.version}, and run 'rayqueue start'. See "
                "docs/upgrades.md."
            )


THIS_RELEASE = Release(__version__, min_level=4, max_level=5)
