"""The scheduler through which a process does all work for its clients.

Heartbeats and replication are ordinary callbacks of the event loop. Work for a client is a series of *steps*. A step is
the handling of one frame, a part of a TLS handshake, or the code of a handler between two `await` expressions. A
handler whose work grows with its input ends a step with `await asyncio.sleep(0)`, or it iterates with `in_steps`.

Steps run immediately until they have used `ROUND_S`. After that they wait in one of four lanes, and each iteration of
the loop serves one lane for `ROUND_S`. The lanes get equal shares of the time:

* Connections whose recent turns were short take turns in the *light* lane, so they never queue behind expensive work.
* The other connections take turns in the *heavy* lane.
* Handlers that have computed for `LONG_HANDLER_S` leave their connections, and move to the *long* lane.
* Peers that have not authenticated share one lane. The newest is first, so that a backlog does not block a real client.

The handlers of one connection compute one after the other, and so do those of the long lane. Taking turns would keep
more partial results in memory. A handler that waits in the long lane keeps the result of `LONG_HANDLER_S` of work.

All methods must be called on the process's event loop.
"""

# Decision: One scheduler limits the time that clients get in each iteration of the loop. The server implements its end
#   of TLS with `ssl.MemoryBIO`, so that handshakes are steps of that scheduler too.
# Reason: A heartbeat from the loop proves that the process can serve. The event loop's own TLS signs every handshake as
#   soon as its bytes arrive, and it hides a connection until the handshake is complete.
# Cost: The scheduler cannot interrupt a step, so handlers must keep their steps short. Fairness is by connection, so a
#   client with many connections gets more time. Each TLS record passes through Python.
# Rejected: Heartbeats from another thread, which would hide a stuck loop. A longer session timeout, which would delay
#   every failover. A limit for each API, which the next API would lack.

from __future__ import annotations

import asyncio
import enum
import time
import types
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable
from contextvars import Context, ContextVar
from functools import partial
from typing import Any

from rayqueue.errors import BrokerNotAvailable

Step = Callable[[], None]

ROUND_S = 0.005
TURN_S = 0.002
# A connection is light while the moving average of the CPU time of its turns is below this value.
LIGHT_TURN_S = 0.001
LONG_HANDLER_S = 0.02
# A heartbeat needs several iterations of the loop. After a round that took this long, the scheduler therefore rests for
# a fraction of the round's time.
OVERRUN_S = 0.05
REST_FRACTION = 0.1

ITEMS_PER_STEP = 100
CONCURRENT_CALLS = 32

_LATEST_TURN_WEIGHT = 0.25


class Principal(enum.Enum):
    """What a connection has authenticated as."""

    NONE = "unauthenticated"
    CLIENT = "client"
    MEMBER = "cluster member"


class CpuShare:
    """The claim of one connection to the time of the event loop.

    Attributes:
        principal: What the peer has authenticated as.
        has_disconnected: Returns whether the peer is gone, so that it cannot receive a response.
        steps: The steps that wait for a turn, in the order in which they run.
        turn_s: The moving average of the CPU time of its turns.
        calls: The number of calls that `map_in_steps` is running for the connection.
        used_s: The time that its requests have taken, as far as it has not been charged to a quota.
    """

    __slots__ = ("calls", "has_disconnected", "principal", "steps", "turn_s", "used_s")

    def __init__(
        self, principal: Principal = Principal.NONE, has_disconnected: Callable[[], bool] = lambda: False
    ) -> None:
        self.principal = principal
        self.has_disconnected = has_disconnected
        self.steps: deque[Step] = deque()
        self.turn_s = 0.0
        self.calls = 0
        self.used_s = 0.0


class _Lane:
    """The shares that wait for a turn, and the time that the lane has used."""

    def __init__(self) -> None:
        self.shares: deque[CpuShare] = deque()
        self.used_s = 0.0


class _Turn(asyncio.Future[None]):
    """Resumes the task that awaits it inside a step. An ordinary future would resume it in the next iteration."""

    def __init__(self, submit: Callable[[Step], None]) -> None:
        super().__init__()
        self._submit = submit

    def add_done_callback(self, resume: Callable[[Any], object], /, *, context: Context | None = None) -> None:
        def step() -> None:
            self.set_result(None)
            (context or Context()).run(resume, self)

        self._submit(step)

    def cancel(self, msg: Any = None) -> bool:
        return False  # The task then raises `CancelledError` when it is resumed.


_current_handler: ContextVar[tuple[FairScheduler, CpuShare] | None] = ContextVar("current_handler", default=None)


class FairScheduler:
    """Divides the time of one event loop among the clients.

    Args:
        clock: Returns the elapsed time in seconds, which limits the rounds and the turns.
        cpu_clock: Returns the thread's CPU time in seconds, which decides whether a connection is light.

    Attributes:
        remaining_s: The time for which steps may still run without waiting. The record path saves the call of `run`
            by checking that this value is positive, and by subtracting its own time.
    """

    def __init__(
        self, clock: Callable[[], float] = time.perf_counter, cpu_clock: Callable[[], float] = time.thread_time
    ) -> None:
        self.clock = clock
        self.remaining_s = ROUND_S
        self._cpu_clock = cpu_clock
        self._lanes = self._light, self._heavy, self._long, self._unauthenticated = _Lane(), _Lane(), _Lane(), _Lane()
        self._long_handlers = CpuShare(Principal.CLIENT)
        self._running: CpuShare | None = None
        self._round_is_scheduled = False
        self._least_used_s = 0.0

    def run(self, share: CpuShare, step: Step) -> None:
        """Runs a step now if there is time left, and otherwise in the share's next turn."""
        if self.remaining_s > 0:
            self._run_step(step)
        else:
            self.submit(share, step)

    def submit(self, share: CpuShare, step: Step) -> None:
        """Runs a step in a turn of the share, after the share's earlier steps. The step must not raise an exception."""
        share.steps.append(step)
        if len(share.steps) == 1 and share is not self._running:
            self._enqueue(share)
        if not self._round_is_scheduled:
            self._round_is_scheduled = True
            self.remaining_s = 0.0
            asyncio.get_running_loop().call_soon(self._run_round)

    async def in_turns[T](self, share: CpuShare, handler: Awaitable[T]) -> T:
        """Awaits a handler, and runs each part of it between two suspensions as a step of the share."""
        _current_handler.set((self, share))
        return await self._drive(share, handler.__await__())

    @types.coroutine
    def _drive[T](self, share: CpuShare, handler: Generator[Any, None, T]) -> Generator[Any, None, T]:
        error: BaseException | None = None
        computed_s = 0.0
        has_yielded = False
        while True:
            if self.remaining_s <= 0:
                owner = self._long_handlers if has_yielded and computed_s >= LONG_HANDLER_S else share
                try:
                    yield from _Turn(partial(self._submit_continuation if has_yielded else self.submit, owner))
                except asyncio.CancelledError as cancellation:
                    error = cancellation
            started_s = self.clock()
            try:
                awaited = handler.send(None) if error is None else handler.throw(error)
            except StopIteration as stop:
                result: T = stop.value
                return result
            finally:
                error = None
                elapsed_s = self.clock() - started_s
                self.remaining_s -= elapsed_s
                computed_s += elapsed_s
                share.used_s += elapsed_s
            has_yielded = awaited is None
            if not has_yielded:
                try:
                    yield awaited
                except (Exception, asyncio.CancelledError) as failure:
                    # The failed future refers to this frame, and that cycle would keep the handler's request.
                    error = failure
                    awaited = None

    def _submit_continuation(self, share: CpuShare, step: Step) -> None:
        """Submits the next step of a handler that is computing. It keeps its place until it finishes or waits."""
        if self._running is share:
            share.steps.appendleft(step)
        else:
            self.submit(share, step)

    def _enqueue(self, share: CpuShare) -> None:
        if share is self._long_handlers:
            lane = self._long
        elif share.principal is Principal.NONE:
            lane = self._unauthenticated
        else:
            lane = self._light if share.turn_s < LIGHT_TURN_S else self._heavy
        lane.used_s = max(lane.used_s, self._least_used_s)  # A lane cannot save up time while it is empty.
        if lane is self._unauthenticated:
            lane.shares.appendleft(share)
        else:
            lane.shares.append(share)

    def _run_round(self) -> None:
        started_s = self.clock()
        used_s = 0.0
        lane = min((lane for lane in self._lanes if lane.shares), key=lambda lane: lane.used_s, default=None)
        if lane is not None:
            self._least_used_s = lane.used_s
            while lane.shares and used_s < ROUND_S:
                used_s += self._run_turn(lane.shares.popleft())
            lane.used_s += used_s
        loop = asyncio.get_running_loop()
        elapsed_s = self.clock() - started_s
        self.remaining_s = 0.0
        if elapsed_s > OVERRUN_S:
            loop.call_later(elapsed_s * REST_FRACTION, self._run_round)
        elif any(lane.shares for lane in self._lanes):
            loop.call_soon(self._run_round)
        else:
            self._round_is_scheduled = False
            self.remaining_s = ROUND_S

    def _run_turn(self, share: CpuShare) -> float:
        """Runs steps of a share for `TURN_S`, and returns the time that they used."""
        started_s = self._cpu_clock()
        self._running = share
        self.remaining_s = TURN_S
        while share.steps and self.remaining_s > 0:
            self._run_step(share.steps.popleft())
        self._running = None
        share.turn_s += (self._cpu_clock() - started_s - share.turn_s) * _LATEST_TURN_WEIGHT
        if share.steps:
            self._enqueue(share)
        return TURN_S - self.remaining_s

    def _run_step(self, step: Step) -> None:
        started_s = self.clock()
        remaining_s = self.remaining_s
        step()
        # The step may have subtracted a part of its time already, or the estimated time of work that it has started.
        self.remaining_s = min(self.remaining_s, remaining_s - (self.clock() - started_s))


def current_share() -> CpuShare | None:
    """Returns the share of the connection whose handler is running, or None outside a handler."""
    handler = _current_handler.get()
    return None if handler is None else handler[1]


async def in_steps[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Iterates over a copy of the items. A step ends after every `ITEMS_PER_STEP` of them, and after the last one."""
    copy = list(items)
    for number, item in enumerate(copy, 1):
        yield item
        if not number % ITEMS_PER_STEP or number == len(copy):
            await asyncio.sleep(0)


async def map_in_steps[T, Result](function: Callable[[T], Awaitable[Result]], items: Iterable[T]) -> list[Result]:
    """Returns the result of `function` for each item, in the order of the items.

    About `CONCURRENT_CALLS` calls overlap their waiting. In a handler, that number applies to the whole connection, and
    the calls run in its turns.

    Raises:
        BrokerNotAvailable: The handler's connection has closed, so the remaining items were skipped.
    """
    scheduler, share = _current_handler.get() or (None, CpuShare())
    remaining = deque(enumerate(items))
    results: list[Any] = [None] * len(remaining)

    async def work() -> None:
        try:
            while remaining:
                index, item = remaining.popleft()
                if index and not index % CONCURRENT_CALLS and share.has_disconnected():
                    raise BrokerNotAvailable("The client has disconnected.")
                results[index] = await function(item)
                await asyncio.sleep(0)
        finally:
            remaining.clear()  # After an error, the other workers stop too.

    async def work_in_turns() -> None:
        await (work() if scheduler is None else scheduler.in_turns(share, work()))

    workers = min(len(remaining), max(1, CONCURRENT_CALLS - share.calls))
    share.calls += workers
    try:
        await asyncio.gather(*(work_in_turns() for _ in range(workers)))
    finally:
        share.calls -= workers
    return results
