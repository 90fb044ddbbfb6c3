"""The connections that a server opens to the other members of its cluster."""

from __future__ import annotations

import asyncio

import pytest

from rayqueue.common.network.connection import Connector


def test_cancellation_that_coincides_with_a_refused_connection_is_not_lost() -> None:
    """A server that stops would otherwise keep reconnecting."""

    async def scenario() -> None:
        is_connecting = asyncio.Event()
        outcome = asyncio.get_running_loop().create_future()

        class ScriptedConnector(Connector):
            async def open_transport(self, *_: object) -> None:
                is_connecting.set()
                await outcome

        connecting = asyncio.create_task(ScriptedConnector("token").connect("127.0.0.1", 1, timeout_s=30))
        await is_connecting.wait()
        outcome.set_exception(ConnectionRefusedError())
        connecting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await connecting

    asyncio.run(scenario())
