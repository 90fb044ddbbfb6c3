"""Selects which parameters of a simulation test run in `make test`."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Any

import pytest


def slow_but(quick: Container[Any], values: Iterable[Any]) -> list[Any]:
    """Returns the values as test parameters. Those not in `quick` run in `make test-slow`."""
    return [pytest.param(value, marks=[] if value in quick else pytest.mark.slow) for value in values]


def soak_but(quick: Container[Any], values: Iterable[Any]) -> list[Any]:
    """Returns the values as test parameters. Those not in `quick` run only in `make soak`."""
    return [pytest.param(value, marks=[] if value in quick else pytest.mark.soak) for value in values]
