"""The work that a replica actor defers to the end of a loop iteration."""

from __future__ import annotations

import asyncio
from contextlib import closing
from functools import partial

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.util.files import OsFiles
from rayqueue.server.replication.context import WRITE_SLICE_S, ReplicaContext


def test_slow_writes_leave_room_for_responses_and_for_other_callbacks() -> None:
    events: list[str] = []

    def clock() -> float:
        return 0.6 * WRITE_SLICE_S * sum(event.startswith("write") for event in events)

    async def run() -> None:
        with closing(ReplicaContext(0, "process", BrokerConfig.parse({}), OsFiles(), "/", clock=clock)) as context:
            done = asyncio.Event()
            for number in range(5):
                context.defer(context.writes, partial(events.append, f"write {number}"))
            context.defer(context.writes, done.set)
            context.defer(context.responses, partial(events.append, "response"))
            context.loop.call_soon(events.append, "heartbeat")
            await done.wait()

    asyncio.run(run())
    assert events == ["write 0", "write 1", "response", "heartbeat", "write 2", "write 3", "write 4"]
