"""Bounded concurrency for requests that name many partitions or groups."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from itertools import islice
from typing import TypeVar

Item = TypeVar("Item")
Result = TypeVar("Result")

STEP_SIZE = 32


async def map_in_steps(function: Callable[[Item], Awaitable[Result]], items: Iterable[Item]) -> list[Result]:
    """Returns the result of `function` for each item, in the order of the items.

    `STEP_SIZE` calls run concurrently. They overlap their waiting, but a long request does not occupy the event loop.
    """
    results: list[Result] = []
    remaining = iter(items)
    while step := list(islice(remaining, STEP_SIZE)):
        results += await asyncio.gather(*map(function, step))
    return results
