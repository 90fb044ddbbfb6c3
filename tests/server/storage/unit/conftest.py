from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.server.storage.unit.harness import log_directory, scratch


@pytest.fixture
def broker() -> Iterator[Path]:
    """A broker's directory."""
    with scratch() as path:
        yield path


@pytest.fixture
def directory(broker: Path) -> Path:
    """The directory of a log that does not exist yet."""
    return log_directory(broker)
