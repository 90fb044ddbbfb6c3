"""The queue of the disk reads of clients."""

from __future__ import annotations

import asyncio
from functools import partial

from rayqueue.server.network.scheduler import CpuShare, FairScheduler, Principal
from rayqueue.server.replication.client_reads import ClientReadQueue

TIMEOUT_S = 30.0


def test_connections_take_turns() -> None:
    async def run() -> list[str]:
        queue, scheduler, started = ClientReadQueue(1), FairScheduler(lambda: 0.0), []

        def start(name: str) -> asyncio.Future[None]:
            started.append(name)
            return asyncio.ensure_future(asyncio.sleep(0))

        async def read(name: str, count: int) -> None:
            await asyncio.gather(*(queue.submit(partial(start, name), TIMEOUT_S) for _ in range(count)))

        reads = read("many", 10), read("one", 1)
        await asyncio.gather(*(scheduler.in_turns(CpuShare(Principal.CLIENT), one) for one in reads))
        return started

    assert asyncio.run(run()).index("one") == 2


def test_hanging_read_makes_room_and_a_cancelled_one_never_starts() -> None:
    async def run() -> list[str]:
        queue, started = ClientReadQueue(1), []

        def start(name: str) -> asyncio.Future[None]:
            started.append(name)
            return asyncio.ensure_future(asyncio.sleep(0))

        queue.submit(asyncio.get_running_loop().create_future, 0.01)
        queue.submit(partial(start, "cancelled"), TIMEOUT_S).cancel()
        await queue.submit(partial(start, "last"), TIMEOUT_S)
        return started

    assert asyncio.run(run()) == ["last"]
