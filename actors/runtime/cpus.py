"""Finds out how many CPUs the processes of this node may use."""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Iterator
from pathlib import Path, PurePosixPath


def usable_cpus(ray_cpus: float = 0.0, proc: Path = Path("/proc/self")) -> int:
    """Returns the lowest limit on the CPUs of this process, rounded up.

    Args:
        ray_cpus: The node's CPU resource in Ray. A value of 0 only keeps tasks away from a node, so it is no limit.
        proc: The directory of this process in /proc.
    """
    limits: list[float] = [os.cpu_count() or 1]
    if sys.platform == "linux":
        limits.append(len(os.sched_getaffinity(0)))
    if ray_cpus > 0:
        limits.append(ray_cpus)
    limits += map(_quota, _cgroup_directories(proc))
    return math.ceil(min(limits))


def _cgroup_directories(proc: Path) -> Iterator[Path]:
    """Yields the directories of the process's CPU cgroup and of its visible ancestors, whose quotas apply too."""
    try:
        memberships = (proc / "cgroup").read_text(errors="replace").splitlines()
        mounts = (proc / "mountinfo").read_text(errors="replace").splitlines()
    except OSError:
        return  # The system has no cgroups.
    cgroups = {}  # By the type of the file system.
    for line in memberships:
        _, controllers, path = line.split(":", 2)
        if not controllers:
            cgroups["cgroup2"] = PurePosixPath(path)
        elif "cpu" in controllers.split(","):
            cgroups["cgroup"] = PurePosixPath(path)
    for line in mounts:
        mount, _, file_system = line.partition(" - ")
        kind, *_, options = file_system.split(" ")
        if kind not in cgroups or (kind == "cgroup" and "cpu" not in options.split(",")):
            continue
        # A container can mount only its part of the hierarchy, which then begins at `root`.
        root, mount_point = mount.split(" ")[3:5]
        yield Path(mount_point)
        if cgroups[kind].is_relative_to(root):
            below = cgroups[kind].relative_to(root)
            for ancestor in (below, *below.parents):
                yield Path(mount_point, ancestor)


def _quota(directory: Path) -> float:
    """Returns the quota of a cgroup of version 1 or 2 in CPUs, which is infinite if it has none."""
    try:
        if (directory / "cpu.max").exists():
            quota, period = (directory / "cpu.max").read_text().split()
        else:
            quota = (directory / "cpu.cfs_quota_us").read_text()
            period = (directory / "cpu.cfs_period_us").read_text()
    except OSError:
        return math.inf  # The CPU controller is not enabled for this cgroup.
    if quota == "max" or int(quota) <= 0:
        return math.inf
    return int(quota) / int(period)
