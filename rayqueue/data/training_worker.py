"""Which training worker this process is, of how many."""

from __future__ import annotations

import os
import sys
from typing import Any

from rayqueue.errors import ConfigError


def this_worker(rank: int | None, world_size: int | None) -> tuple[int, int]:
    """Rank and world size, looked up where both are None: in Ray Train's context, then in RANK and WORLD_SIZE, as
    `torchrun` sets them; else this is the only worker.

    Raises:
        ConfigError: only one of the two is known, or there is no such rank.
    """
    found: tuple[Any, Any] = (rank, world_size)
    if rank is None and world_size is None:
        found = _of_ray_train() or _of_environment()
    if not all(isinstance(one, int) for one in found) or not 0 <= found[0] < found[1]:
        raise ConfigError(
            f"rank must be between 0 and world_size - 1, but rank is {found[0]!r} and world_size is {found[1]!r}."
        )
    return found


def _of_ray_train() -> tuple[int, int] | None:
    train = sys.modules.get("ray.train")  # its workers have imported it
    if train is None:
        return None
    try:
        context = train.get_context()
        return context.get_world_rank(), context.get_world_size()
    except RuntimeError:  # this process is none of them
        return None


def _of_environment() -> tuple[Any, Any]:
    rank, world_size = os.environ.get("RANK"), os.environ.get("WORLD_SIZE")
    if rank is None and world_size is None:
        return 0, 1
    try:
        return int(rank or ""), int(world_size or "")
    except ValueError:
        return rank, world_size
