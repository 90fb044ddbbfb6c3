"""A simulated process that hosts one real `CoordinatorRuntime` for each internal topic."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from rayqueue.common.metadata.state import ClusterState
from rayqueue.errors import RayQueueError
from rayqueue.server.coordinator_runtime.runtime import CoordinatorRuntime, Sources
from tests.server.replication.simulation.event_loop import EventLoop
from tests.simulation.framework import Clock
from tests.simulation.runtime.leaders import LeaderConnection, Leaders


class CoordinatorProcess:
    """One run of a coordinator's process, from its start to its end. It is the `Host` of its runtimes.

    Attributes:
        waited: The number of events that arrived while the process was paused.
        runtimes: The runtimes from `add_runtime`, by topic.
    """

    def __init__(self, broker_id: int, clock: Clock, leaders: Leaders) -> None:
        self.broker_id = broker_id
        self.loop = EventLoop(leaders.scheduler, leaders.random)
        self.connector = self
        self.waited = 0
        self._leaders = leaders
        self.sources = Sources(clock.now_ms, clock.wall_ms, lambda: f"{leaders.random.getrandbits(64):x}")
        self.runtimes: dict[str, CoordinatorRuntime[Any]] = {}
        self.metadata_listeners: list[Callable[[ClusterState], None]] = []

    def add_runtime[Machine](
        self, topic: str, new_machine: Callable[[], Machine], on_effect: Callable[[Any], None] | None = None
    ) -> CoordinatorRuntime[Machine]:
        """Adds the runtime of an internal topic. The arguments are those of `CoordinatorRuntime`."""
        runtime = CoordinatorRuntime(self, topic, new_machine, on_effect, self.sources)
        self.runtimes[topic] = runtime
        self.metadata_listeners.append(runtime.on_metadata)
        return runtime

    def on_metadata(self, state: ClusterState) -> None:
        """Passes the result of `Leaders.metadata` to all runtimes and other listeners."""
        for listener in self.metadata_listeners:
            listener(state)

    def post(self, function: Callable[..., None], *args: Any) -> None:
        """Calls a function on the process's loop, unless the process ends first."""
        if self.loop.alive:
            self.waited += self.loop.paused
            self.loop.call_soon(function, *args)

    # Faults

    @property
    def alive(self) -> bool:
        return self.loop.alive

    @property
    def paused(self) -> bool:
        return self.loop.paused

    def pause(self) -> None:
        self.loop.pause()

    def resume(self) -> None:
        self.loop.resume()

    def end(self) -> None:
        """Ends the process, like SIGKILL."""
        self.loop.close()

    # The services for the runtimes

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return self.loop.spawn(coroutine)

    def on_failure(self, error: Exception) -> None:
        """Ends the simulation. The runtime raises the error next, but would handle a `RayQueueError` itself."""
        assert not isinstance(error, RayQueueError), f"the state machine raised {error!r}"

    async def connect(self, host: str, port: int, timeout_s: float, broker_id: int, incarnation: str) -> Any:
        await asyncio.sleep(self._leaders.random.random() * 0.02)
        return LeaderConnection(self._leaders, broker_id, self.loop)
