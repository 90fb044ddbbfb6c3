"""The order in which the scheduler runs steps. A fake clock advances only when a step works."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import uvloop

from rayqueue.errors import BrokerNotAvailable
from rayqueue.server.network.scheduler import (
    CONCURRENT_CALLS,
    LONG_HANDLER_S,
    ROUND_S,
    TURN_S,
    CpuShare,
    FairScheduler,
    Principal,
    map_in_steps,
)


class Process:
    """A scheduler, and the names of the steps that it has run."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.steps: list[Any] = []
        self.scheduler = FairScheduler(lambda: self.now_s, lambda: self.now_s)

    def work(self, name: Any, seconds: float) -> None:
        self.steps.append(name)
        self.now_s += seconds

    def start(self, name: Any, steps: int, seconds: float, share: CpuShare | None = None) -> asyncio.Task[None]:
        async def handler() -> None:
            for _ in range(steps):
                self.work(name, seconds)
                await asyncio.sleep(0)

        return asyncio.ensure_future(self.scheduler.in_turns(share or CpuShare(Principal.CLIENT), handler()))

    async def wait_for_steps(self, count: int) -> None:
        while len(self.steps) < count:
            await asyncio.sleep(0)


def on_both_loops(test: Callable[[Process], Any]) -> Callable[..., None]:
    @pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
    def wrapper(run: Callable[..., None]) -> None:
        run(test(Process()))

    return wrapper


@on_both_loops
async def test_loop_runs_between_rounds_however_many_handlers_are_ready(process: Process) -> None:
    handlers = asyncio.gather(*(process.start(number, 3, 0.001) for number in range(300)))
    longest_s = 0.0
    while not handlers.done():
        before_s = process.now_s
        await asyncio.sleep(0)
        longest_s = max(longest_s, process.now_s - before_s)
    assert len(process.steps) == 900
    assert longest_s <= 2 * (ROUND_S + TURN_S)


@on_both_loops
async def test_light_connection_does_not_queue_behind_heavy_ones(process: Process) -> None:
    handlers = asyncio.gather(*(process.start("heavy", 4, 0.005) for _ in range(100)))
    await process.wait_for_steps(210)  # By then, each connection has had a turn.
    started = len(process.steps)
    await process.start("light", 1, 0.0001)
    assert process.steps.index("light") < started + 5
    await handlers


@on_both_loops
async def test_long_handlers_finish_one_after_the_other(process: Process) -> None:
    await asyncio.gather(*(process.start(number, 50, LONG_HANDLER_S / 4) for number in range(10)))
    changes = sum(first != second for first, second in zip(process.steps, process.steps[1:], strict=False))
    assert changes < 100  # Taking turns to the end would give 499.


@on_both_loops
async def test_handlers_of_one_connection_compute_one_after_the_other(process: Process) -> None:
    share = CpuShare(Principal.CLIENT)
    await asyncio.gather(*(process.start(number, 10, LONG_HANDLER_S / 20, share) for number in range(64)))
    changes = sum(first != second for first, second in zip(process.steps, process.steps[1:], strict=False))
    assert changes < 70  # Taking turns would give more than 300.


@on_both_loops
async def test_unauthenticated_peers_share_one_lane_in_which_the_newest_is_first(process: Process) -> None:
    for number in range(1000):
        process.scheduler.submit(CpuShare(), partial(process.work, number, 0.002))
    await process.start("client", 10, 0.002)
    flood = [name for name in process.steps if name != "client"]
    assert flood[0] == 999 and len(flood) < 30


@on_both_loops
async def test_steps_of_one_connection_keep_their_order(process: Process) -> None:
    share = CpuShare(Principal.CLIENT)
    for number in range(100):
        process.scheduler.run(share, partial(process.work, number, 0.001))
    await process.wait_for_steps(100)
    assert process.steps == list(range(100))


@on_both_loops
async def test_handler_that_waits_for_its_turn_can_be_cancelled(process: Process) -> None:
    other, cancelled = process.start("other", 20, 0.004), process.start("cancelled", 1000, 0.004)
    await process.wait_for_steps(6)
    cancelled.cancel()
    await other
    assert cancelled.cancelled()


@on_both_loops
async def test_handler_receives_results_errors_and_timeouts(process: Process) -> None:
    async def fail() -> None:
        raise KeyError

    async def handler() -> int:
        process.work("first", 2 * ROUND_S)
        with pytest.raises(KeyError):
            await asyncio.ensure_future(fail())
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.Event().wait()
        return await asyncio.sleep(0.001, 7)

    assert await process.scheduler.in_turns(CpuShare(Principal.CLIENT), handler()) == 7


@on_both_loops
async def test_concurrent_calls_end_when_their_connection_closes(process: Process) -> None:
    share = CpuShare(Principal.CLIENT, has_disconnected=lambda: bool(process.steps))

    async def call(number: int) -> None:
        process.work(number, 0.001)

    with pytest.raises(BrokerNotAvailable):
        await process.scheduler.in_turns(share, map_in_steps(call, range(1000)))
    assert process.steps == list(range(CONCURRENT_CALLS))
