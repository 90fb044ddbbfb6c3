"""Fixtures of the multi-host tests."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.multihost.hosts import Network, missing_requirement


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    """An empty network. The test is skipped if this machine cannot build one."""
    if (problem := missing_requirement()) is not None:
        pytest.skip(problem)
    print(f"The disks and the logs of the hosts are in {tmp_path}")
    with contextlib.closing(Network(tmp_path)) as network:
        yield network
