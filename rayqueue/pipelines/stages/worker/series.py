"""Lets the function's thread go from one successful call to the next one while the worker's loop waits. It does no I/O.

A hand-over between the two threads and a round of the state machine cost more than a call with a few rows. Before the
loop waits, it therefore takes a `Lookahead`, which has the calls that the state machine would start next anyway. When
the loop wakes up, it withdraws that permission and reports the finished calls, before it handles any other event. The
state machine thus never decides anything with an outdated view of the calls.

Only a success continues a series. Any other outcome reaches the state machine as that of a single call.
"""

from __future__ import annotations

import math
import threading

from rayqueue.common.protocol.backlog import NO_ROOM
from rayqueue.pipelines.stages.calls import CallRequest, CallSucceeded, Outcome
from rayqueue.pipelines.stages.records import Batch
from rayqueue.pipelines.stages.worker.flow_control import room_after
from rayqueue.pipelines.stages.worker.runs import Call
from rayqueue.pipelines.stages.worker.state_machine import Lookahead, WorkerStateMachine

# Only a short call gains. After a long one that holds the GIL, the threads of a commit need the pause for their turn.
MAX_CALL_S = 0.012


class CallSeries:
    """The calls that follow a `StartCall` without an action of their own. All times are monotonic and in seconds.

    The function's thread calls `next_request`, and the loop calls the other methods.

    Args:
        max_call_s: A longer call ends the series.
    """

    def __init__(self, max_call_s: float = MAX_CALL_S) -> None:
        self._max_call_s = max_call_s
        self._lock = threading.Lock()
        self._lookahead: Lookahead | None = None
        self._room = NO_ROOM  # What remains of its room.
        self._outcomes: list[CallSucceeded] = []  # Those that the state machine has not received.
        self._started_s = 0.0  # The start of the call after them.
        self._latest: Call | None = None  # That call, once the state machine knows it.

    def resume(self, machine: WorkerStateMachine, now_s: float) -> float:
        """Allows further calls if the state machine has some, and returns the latest time for `pause`."""
        if (lookahead := machine.lookahead(now_s)) is None:
            return math.inf
        with self._lock:
            self._lookahead = lookahead
            self._room = lookahead.room
            self._started_s = lookahead.call.started_s
        return lookahead.deadline_s

    def pause(self, machine: WorkerStateMachine, now_s: float) -> None:
        """Allows no further call, and passes the finished ones to the state machine."""
        with self._lock:
            lookahead, self._lookahead = self._lookahead, None
            outcomes, self._outcomes = self._outcomes, []
        if lookahead is not None and outcomes:
            # A call can have started since the loop has read its clock.
            self._latest = machine.on_calls_succeeded(lookahead, outcomes, min(self._started_s, now_s))

    def end(self, first: Call) -> Call:
        """Returns the call that has ended the series of a `StartCall`, which is the argument for `on_call_ended`."""
        latest, self._latest = self._latest, None
        return latest or first

    def next_request(self, outcome: Outcome | None, now_s: float) -> CallRequest | None:
        """Keeps the outcome of a call and returns the next call, or returns None if the outcome ends the series."""
        with self._lock:
            ahead = self._lookahead
            if ahead is None or not isinstance(outcome, CallSucceeded) or now_s - self._started_s > self._max_call_s:
                return None
            index = len(self._outcomes)
            self._room = room_after(self._room, outcome.results)
            if index == ahead.batches or self._room.is_exhausted or now_s >= ahead.deadline_s:
                return None
            self._outcomes.append(outcome)
            self._started_s = now_s
        start = index * ahead.batch_size
        return CallRequest(Batch.of([ahead.records.slice(start, start + ahead.batch_size)]))
