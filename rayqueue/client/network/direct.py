"""Sends a request from the caller's thread and reads its response there, which saves two thread switches.

A *direct call* is the first attempt of an operation. It is made only on an idle connection, by one thread at a time,
and it handles only a prompt success. In every other case it is *handed over* to the scheduler, where the ordinary
operation continues with the same request.

As in the producer and the consumer, the caller's thread sets `TaskScheduler.busy`. After an interrupt, the recovery
hands the call over before the scheduler runs anything else.
"""

# Decision: The clients do not block signals while the record path runs on the caller's thread. After an interrupt
#   there, they reconnect and continue from their last consistent state.
# Reason: Swapping the signal handlers in every call was slow, and it made `close` in a handler unreliable.
# Cost: A handler that interrupts the record path cannot wait for that client. Its `close` or `commit` is queued and
#   runs when the handler has returned.

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from rayqueue.client.network.blocking_driver import WAIT_SLICE_S, BlockingDriver
from rayqueue.client.network.client import DirectCall, NodeConnection
from rayqueue.common.network.framing import Buffer
from rayqueue.errors import BrokerNotAvailable, RayQueueError

# After a direct call, the I/O thread leaves the socket to the callers for this time. It does not notice a disconnection
# in the meantime.
FOREGROUND_S = 0.1


class DirectCalls:
    """Makes the direct calls of one client. Create it under the driver's lock."""

    def __init__(self, driver: BlockingDriver) -> None:
        self._driver = driver
        self._scheduler = driver.scheduler
        self._call: DirectCall | None = None
        self._deadline = 0.0
        self._is_transferring = False  # Whether an interrupt could leave the connection in the middle of a frame.
        self._foreground: set[NodeConnection] = set()  # The connections whose `FOREGROUND_S` has not passed.
        driver.scheduler.on_recovery(self._recover)

    def run(self, prepare: Callable[[], DirectCall | None]) -> bool:
        """Makes a call if possible, and returns whether it has finished. Otherwise the caller runs the operation.

        Args:
            prepare: Returns the call, or None if the client's state does not allow one. It runs under the lock, and
                must change no state that an interrupt could leave inconsistent.
        """
        driver = self._driver
        scheduler = self._scheduler
        call = None
        if driver.forked or not driver.can_wait:
            return False
        try:
            with driver.lock:
                if self._call is not None and scheduler.now() > self._deadline:
                    self._hand_over_soon(self._call)  # A second interrupt has kept its caller from doing so.
                # Work that is ready comes first, because it may return the items of a cancelled call.
                if self._call is not None or scheduler.busy or scheduler.ready or scheduler.stopped:
                    return False
                if (call := prepare()) is None:
                    return False
                scheduler.busy = self._is_transferring = True
                self._deadline = scheduler.now() + WAIT_SLICE_S
                self._call = call
                call.begin()
                call.connection.send(
                    call.api, call.request, partial(self._on_response, call), call.timeout, call.buffers
                )
                scheduler.busy = self._is_transferring = False
            if self._finish(call):
                return True
            self._hand_over_soon(call)
            return False
        except BaseException:
            if call is not None:
                self._hand_over_soon(call)
            raise

    async def run_async(self, prepare: Callable[[], DirectCall | None]) -> bool:
        """Returns False, because a direct call would block the event loop."""
        return False

    def _finish(self, call: DirectCall) -> bool:
        """Waits for the response, and returns whether it has finished the call."""
        driver = self._driver
        scheduler = self._scheduler
        while (remaining := self._deadline - scheduler.now()) > 0:
            events = driver.wait_foreground(remaining)
            with driver.lock:
                if self._call is not call or scheduler.busy or scheduler.stopped:
                    return False
                scheduler.busy = self._is_transferring = True
                driver.read_foreground(events)
                self._is_transferring = False
                if call.response.done:
                    response, buffers = call.response.result()
                    has_failed = isinstance(response, RayQueueError) or call.connection.closed
                    if not has_failed and call.finish(response, buffers):
                        self._call = None
                scheduler.busy = False
                if call.response.done:
                    return self._call is None
        return False

    def _on_response(self, call: DirectCall, response: Any, buffers: Sequence[Buffer]) -> None:
        call.response.set_result((response, buffers))
        if call is not self._call or self._is_transferring:
            return
        self._driver.notify_foreground()  # The I/O thread has read the response.
        connection = call.connection
        if connection.ready and not connection.pending and connection not in self._foreground:
            self._foreground.add(connection)
            connection.transport.read_in_foreground()
            self._scheduler.call_later(FOREGROUND_S, partial(self._end_foreground, connection))

    def _end_foreground(self, connection: NodeConnection) -> None:
        self._foreground.remove(connection)
        connection.transport.read_in_background()

    def _hand_over_soon(self, call: DirectCall) -> None:
        self._scheduler.call_soon(partial(self._hand_over, call))

    def _hand_over(self, call: DirectCall) -> None:
        if call is self._call:
            self._call = None
            call.connection.transport.read_in_background()
            call.hand_over(call)

    def _recover(self) -> None:
        call = self._call
        was_transferring = self._is_transferring
        self._is_transferring = False
        if call is None:
            return
        if was_transferring:
            error = BrokerNotAvailable("An interrupt has closed the connection.")
            call.connection.close(error)
            call.response.set_result((error, ()))
            call.begin()  # It may have been interrupted.
        self._hand_over(call)
