"""How a training worker finds out which one it is."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Any

import pytest

from rayqueue.data.training_worker import this_worker
from rayqueue.errors import ConfigError


@pytest.fixture(autouse=True)
def alone(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("RANK", "WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.delitem(sys.modules, "ray.train", raising=False)


def test_alone_unless_told_otherwise(monkeypatch: pytest.MonkeyPatch) -> None:
    assert this_worker(None, None) == (0, 1)
    monkeypatch.setenv("RANK", "2")
    monkeypatch.setenv("WORLD_SIZE", "4")
    assert this_worker(None, None) == (2, 4)
    assert this_worker(0, 3) == (0, 3)


def test_ray_train_knows_best(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "1")
    context = SimpleNamespace(get_world_rank=lambda: 5, get_world_size=lambda: 6)
    monkeypatch.setitem(sys.modules, "ray.train", SimpleNamespace(get_context=lambda: context))
    assert this_worker(None, None) == (5, 6)

    def elsewhere() -> Any:
        raise RuntimeError("only in a training function")

    monkeypatch.setitem(sys.modules, "ray.train", SimpleNamespace(get_context=elsewhere))
    assert this_worker(None, None) == (0, 1)


@pytest.mark.parametrize("given", [(1, 1), (-1, 2), (0, None), (None, 2), ("0", 2)])
def test_what_is_no_worker(given: tuple[Any, Any]) -> None:
    with pytest.raises(ConfigError, match="rank"):
        this_worker(*given)


def test_half_an_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(ConfigError):
        this_worker(None, None)
