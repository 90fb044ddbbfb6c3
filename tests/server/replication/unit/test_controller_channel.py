"""The requests that a replica actor sends to the controller."""

from __future__ import annotations

import asyncio
from contextlib import closing
from typing import Any

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.protocol.controller import AlterPartition, AlterPartitionsRequest, AlterPartitionsResponse
from rayqueue.common.util.files import OsFiles
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.controller_channel import PROPOSAL_INTERVAL_S, ControllerChannel


class LoopWithManualClock(asyncio.SelectorEventLoop):
    now_s = 0.0

    def time(self) -> float:
        return self.now_s


async def run_ready_callbacks() -> None:
    for _ in range(10):
        await asyncio.sleep(0)


def test_first_proposal_is_sent_at_once_and_the_following_ones_share_a_request() -> None:
    loop = LoopWithManualClock()
    requests: list[list[int]] = []

    async def call(api: Any, request: AlterPartitionsRequest, timeout_s: float) -> AlterPartitionsResponse:
        requests.append([change.partition for change in request.partitions])
        return AlterPartitionsResponse(0, errors=[0] * len(request.partitions))

    async def run() -> None:
        with closing(ReplicaContext(0, "process", BrokerConfig.parse({}), OsFiles(), "/")) as context:
            channel = ControllerChannel(context, 0, call)
            for partition in range(4):
                channel.alter_partition(AlterPartition(b"topic", partition, 0, 0, [(0, "process")]), lambda: None)
                await run_ready_callbacks()
            assert requests == [[0]]

            loop.now_s += PROPOSAL_INTERVAL_S
            await run_ready_callbacks()
            assert requests == [[0], [1, 2, 3]]

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(run())
