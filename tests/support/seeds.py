"""The seeds of the randomized tests. They are fixed unless `RAYQUEUE_SEED` is set, as it is in `make soak`."""

from __future__ import annotations

import os
from random import Random

RUN_SEED = int(os.environ.get("RAYQUEUE_SEED") or 0)


def seeded_random(seed: int | str) -> Random:
    """Returns a generator that depends only on `seed` and on the seed of the run."""
    return Random(f"{RUN_SEED} {seed}" if RUN_SEED else seed)
