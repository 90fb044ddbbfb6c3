"""Fixtures for the tests of the actors."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.actors.servers import Servers


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[Servers]:
    """Starts actors on one data directory. A test that expects a fatal error must remove it from `failures`."""
    with closing(Servers(tmp_path / "data")) as started:
        yield started
    assert started.failures == []
