"""The number of CPUs that a node may use."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from rayqueue.actors.runtime.cpus import usable_cpus

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has affinities and cgroups.")


@pytest.fixture(autouse=True)
def large_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(32)))


@pytest.mark.parametrize(("ray_cpus", "expected"), [(0, 32), (0.5, 1), (4, 4), (100, 32)])
def test_affinity_and_ray_resource(tmp_path: Path, ray_cpus: float, expected: int) -> None:
    assert usable_cpus(ray_cpus, tmp_path) == expected


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize(
    ("root", "cgroup", "quotas", "expected"),
    [
        ("/", "/", {"": None}, 32),
        ("/", "/", {"": 0.2}, 1),
        ("/", "/pod/ray", {"pod": 8, "pod/ray": 2.5, "other": 1}, 3),
        ("/", "/pod/ray/worker", {"pod": 2, "pod/ray": None}, 2),
        ("/docker/a", "/docker/a", {"": 4}, 4),
        ("/docker/a", "/docker/a/ray", {"": 4, "ray": 3}, 3),
        ("/docker/a", "/", {"": 4}, 4),
    ],
)
def test_lowest_quota_of_the_cgroup_and_its_ancestors(
    tmp_path: Path, version: int, root: str, cgroup: str, quotas: dict[str, float | None], expected: int
) -> None:
    mount = tmp_path / "mount"
    for name, cpus in quotas.items():
        (mount / name).mkdir(parents=True, exist_ok=True)
        if version == 2:
            (mount / name / "cpu.max").write_text(f"{int(cpus * 50_000) if cpus else 'max'} 50000\n")
        else:
            (mount / name / "cpu.cfs_quota_us").write_text(f"{int(cpus * 50_000) if cpus else -1}\n")
            (mount / name / "cpu.cfs_period_us").write_text("50000\n")
    membership = f"0::{cgroup}" if version == 2 else f"2:cpu,cpuacct:{cgroup}\n1:cpuset:/other\n0::/"
    file_system = "cgroup2 cgroup2 rw" if version == 2 else "cgroup cgroup rw,cpu,cpuacct"
    (tmp_path / "cgroup").write_text(f"{membership}\n")
    (tmp_path / "mountinfo").write_text(
        f"1 0 0:1 / / rw - ext4 /dev/vda rw\n2 1 0:2 {root} {mount} rw shared:1 - {file_system}\n"
    )
    assert usable_cpus(0, tmp_path) == expected
