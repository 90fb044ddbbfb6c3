"""Unit tests run without Ray. A test fails if it imports Ray, even indirectly."""

from __future__ import annotations

import sys

import pytest


@pytest.fixture(autouse=True)
def no_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes `import ray` raise `ModuleNotFoundError`, even if another test has already imported it."""
    monkeypatch.setitem(sys.modules, "ray", None)
