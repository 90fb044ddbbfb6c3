"""Fixtures of the launcher tests."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.launcher import image
from tests.launcher.machines import Network
from tests.launcher.operations import guide_block
from tests.multihost.hosts import missing_requirement


@pytest.fixture(scope="session")
def built_image() -> None:
    """Builds the image. These tests run only on request, so a missing requirement fails them."""
    if (problem := missing_requirement()) is not None:
        pytest.fail(problem, pytrace=False)
    if shutil.which("debootstrap") is None:
        pytest.fail("Building the machines' image requires debootstrap.", pytrace=False)
    commands = guide_block("ray up cluster.yaml").splitlines()
    image.build("\n".join(command for command in commands if command.startswith("pip ")))


@pytest.fixture
def network(built_image: None, tmp_path: Path) -> Iterator[Network]:
    print(f"\nThe disks and the logs of the machines are in {tmp_path}")
    with contextlib.closing(Network(tmp_path)) as network:
        yield network
