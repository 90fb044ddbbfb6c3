"""The checks of `rayqueue doctor` that need a cluster of another release."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

import rayqueue
from rayqueue.cli import doctor


@pytest.mark.parametrize(
    ("release", "through_ray", "warns"),
    [("0.4.0", True, True), ("0.4.0", False, False), (rayqueue.__version__, True, False)],
)
def test_release_that_is_installed_but_not_running_is_reported(release, through_ray, warns):
    status = SimpleNamespace(releases=[release], release_summary=release, upgrade_advice="", for_cluster=str)
    check = doctor._check_release(status, through_ray)
    assert check.result == (doctor.WARN if warns else doctor.OK)
