"""`Turns`, which holds back the work of one connection until it may run.

A frame waits for three things in this order: the quotas of its client, the memory for its decoded form, and a turn at
the `FairScheduler`. The connection does not read meanwhile, so at most one of its frames waits.

A quota can make a frame wait for hours, so a throttled connection must not use the memory that all clients share. A
large frame therefore waits for the quotas before its body is read, and not again afterwards. The bytes that a throttled
connection has already received fit into its allowance, and are not charged until the wait has ended.
"""

from __future__ import annotations

import asyncio
import inspect
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator
from functools import partial
from typing import Any, Protocol

from rayqueue.common.network.framing import SMALL_FRAME_BYTES
from rayqueue.server.network.memory import Charges
from rayqueue.server.network.scheduler import CpuShare, FairScheduler
from rayqueue.server.network.throttle import QUOTA_CHECK_INTERVAL_S, Throttle

# The objects of a decoded message take about this many times its size.
DECODED_SIZE_FACTOR = 16
# The task, the coroutines, the futures and the timer of a waiting handler take about this many bytes.
HANDLER_BYTES = 8192
# The event loop reads from a socket outside any step, so the time of a read is estimated.
READ_S = 20e-6
READ_S_PER_BYTE = 0.5e-9
# This many bytes at the start of a large frame show its API, and whether it gets a response.
HEAD_BYTES = 4096


@types.coroutine
def run_steps[T](steps: Generator[Any, None, T]) -> Generator[Any, None, T]:
    """Makes a generator awaitable. Each bare `yield` has the effect of `asyncio.sleep(0)`."""
    return (yield from steps)


class WaitingConnection(Protocol):
    """The part of a `ServerConnection` that `Turns` needs."""

    closed: bool
    transport: asyncio.Transport
    scheduler: FairScheduler
    share: CpuShare
    charges: Charges
    throttle: Throttle

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...

    def frame_received(self, frame: memoryview, copy: bool, is_admitted: bool = False) -> None: ...

    def resume_after(self, action: Callable[[], None]) -> None: ...


class Turns:
    """Runs the handlers, the postponed frames and the reads of one connection in its turns.

    Args:
        connection: The connection.
        track: Runs a coroutine until it finishes or the server closes.
    """

    def __init__(
        self, connection: WaitingConnection, track: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
    ) -> None:
        self._connection = connection
        self._track = track
        self._scheduler = connection.scheduler
        self._share = connection.share
        self._charges = connection.charges
        self._throttle = connection.throttle
        self._buffered_bytes = 0  # The received bytes that have not been parsed.
        self._postponed_bytes = 0  # The size of the frame that waits.
        self._is_throttled = False
        self._large_frame_has_waited = False  # Whether the quotas have allowed the large frame that is parsed next.

    def start_handler(self, handler: Awaitable[None], size: int, awaited: Awaitable[Any] | None = None) -> None:
        """Runs a handler in the turns of the connection.

        Args:
            handler: The coroutine that responds to a request.
            size: The memory that is charged until the handler has finished, in bytes.
            awaited: What the handler is going to await. It is discarded if the server closes before the first turn.
        """

        def release(_: asyncio.Task[None]) -> None:
            self._charges.release(size + HANDLER_BYTES)
            self._throttle.record_request_time()
            for coroutine in filter(inspect.iscoroutine, (handler, awaited)):
                coroutine.close()

        self._charges.hold(size + HANDLER_BYTES)
        self._track(self._scheduler.in_turns(self._share, handler)).add_done_callback(release)

    def postpone(self, size: int, action: Callable[[], None]) -> None:
        """Stops reading until the connection may use `size` bytes and has its turn, and then calls `action`.

        A `RayQueueError` that the action raises closes the connection.
        """
        self._connection.pause_reading()
        self._scheduler.submit(self._share, partial(self._take_turn, size, action))

    def _take_turn(self, size: int, action: Callable[[], None]) -> None:
        # A closure that repeats itself would be a reference cycle. It would keep the frame until a garbage collection.
        if self._connection.closed:
            return
        if size and not self._charges.may_use(size):
            retry = partial(self._take_turn, size, action)
            self._charges.wait_to_read(size, partial(self._scheduler.submit, self._share, retry))
            return
        self._connection.resume_after(action)

    # Frames

    def admit_large_frame(self, start: memoryview, size: int, is_one_way: Callable[[memoryview], bool]) -> bool:
        """Returns whether the quotas allow reading a frame of `size` bytes. If not, reading pauses until they do."""
        if self._large_frame_has_waited or not self._throttle.frame_delay_s(start):
            self._large_frame_has_waited = False
            self._throttle.prepay(start, size)
            return True

        def admit() -> None:
            self._large_frame_has_waited = True

        # An abandoned frame is read too, because one-way requests can follow it. `postpone_frame` then discards it.
        proceed = partial(self.postpone, 0, admit)
        self._connection.pause_reading()
        self._wait_for_quotas(memoryview(start[:HEAD_BYTES].tobytes()), is_one_way, proceed, proceed)
        return False

    def postpone_frame(self, frame: memoryview, copy: bool, is_one_way: Callable[[memoryview], bool]) -> None:
        """Handles a frame when the connection's quotas allow it, its memory is available, and it has its turn.

        A client that disconnects has abandoned the requests that have a response, so they are discarded if they are
        throttled. It regards its one-way requests as complete, so they keep waiting.

        Args:
            frame: The frame.
            copy: Whether the frame is in the shared buffer. Otherwise it has passed `admit_large_frame`.
            is_one_way: Returns whether a request gets no response.
        """
        if copy:
            frame = memoryview(frame.tobytes())
        else:
            self._buffered_bytes = 0
        self._postponed_bytes = len(frame)
        self._update_charge()
        handle = partial(self.postpone, len(frame) * DECODED_SIZE_FACTOR, partial(self._handle_postponed_frame, frame))
        discard = partial(self.postpone, 0, self._discard_postponed_frame)
        if copy:
            self._connection.pause_reading()
            self._wait_for_quotas(frame, is_one_way, handle, discard)
        elif self._throttle.frame_delay_s(frame) and self._is_abandoned(frame[:HEAD_BYTES], is_one_way):
            discard()
        else:
            handle()

    def _wait_for_quotas(
        self,
        frame: memoryview,
        is_one_way: Callable[[memoryview], bool],
        on_allowed: Callable[[], None],
        on_abandoned: Callable[[], None],
    ) -> None:
        """Calls one of the two functions when the wait of a frame has ended, and then undoes the caller's pause."""
        if self._connection.closed:
            return
        delay_s = self._throttle.frame_delay_s(frame)
        self._is_throttled = delay_s > 0 and not self._is_abandoned(frame, is_one_way)
        self._update_charge()
        if self._is_throttled:
            retry = partial(self._wait_for_quotas, frame, is_one_way, on_allowed, on_abandoned)
            asyncio.get_running_loop().call_later(min(delay_s, QUOTA_CHECK_INTERVAL_S), retry)
            return
        proceed = on_abandoned if delay_s else on_allowed
        proceed()
        self._connection.resume_reading()

    def _is_abandoned(self, frame: memoryview, is_one_way: Callable[[memoryview], bool]) -> bool:
        return self._share.has_disconnected() and not is_one_way(frame)

    def _handle_postponed_frame(self, frame: memoryview) -> None:
        self._postponed_bytes = 0
        self._connection.frame_received(frame, False, is_admitted=True)
        self._release_postponed_frame()

    def _discard_postponed_frame(self) -> None:
        self._throttle.refund()
        self._charges.request_dispatched()
        self._release_postponed_frame()

    def _release_postponed_frame(self) -> None:
        self._postponed_bytes = 0
        if not self._connection.closed:
            self._update_charge()

    def _update_charge(self) -> None:
        self._charges.set_arriving(0 if self._is_throttled else self._buffered_bytes + self._postponed_bytes)

    # Reads

    def set_buffered(self, size: int) -> None:
        """Charges the received bytes that have not been parsed, in addition to the frame that waits."""
        self._buffered_bytes = size
        self._update_charge()

    def pay_for_read(self, nbytes: int) -> None:
        """Subtracts the estimated time of a read from the scheduler's round."""
        self._scheduler.remaining_s -= READ_S + nbytes * READ_S_PER_BYTE

    def limit_reading(self, nbytes: int, frame_bytes: int) -> None:
        """Makes the read after one of `nbytes` wait if there is no time, or no memory for the arriving large frame."""
        if self._scheduler.remaining_s <= 0 or not self._charges.may_use(frame_bytes):
            self.postpone(frame_bytes, partial(self.pay_for_read, nbytes))

    def limit_discarding(self) -> None:
        """Makes a rejected peer wait for a turn before more of its input is discarded."""
        transport = self._connection.transport

        def resume() -> None:
            self.pay_for_read(SMALL_FRAME_BYTES)
            if not transport.is_closing():
                transport.resume_reading()

        if self._scheduler.remaining_s <= 0 and not transport.is_closing():
            transport.pause_reading()
            self._scheduler.submit(self._share, resume)
