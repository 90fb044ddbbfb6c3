"""Collects the evidence on whether a worker's process can still run the function. It does no I/O.

An unknown error can come from a bad record, a broken process or a service. Only a successful call in the same process
rules out the last two. All times are monotonic and in seconds.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from rayqueue.pipelines.stages.calls import CallFailed, CallSucceeded, Cause, Outcome
from rayqueue.pipelines.stages.failures import LaneRanges
from rayqueue.pipelines.stages.records import Lane, Positions, record_id


@dataclass(eq=False)
class LocalCall:
    """A call in this process, with the worker's own records or with those of a peer.

    Attributes:
        healthy_at_s: The value of `ProcessHealth.healthy_at_s` at its start.
        follows_failure: Whether a call had failed since the last success when it started.
    """

    positions: dict[Lane, Positions]
    started_s: float
    healthy_at_s: float | None
    follows_failure: bool


@dataclass
class ErrorStreak:
    """The calls that have failed with unknown errors since the process last proved healthy.

    Attributes:
        calls: Their number.
        strikes: The number of records that have failed alone for the first time, plus the failed calls for peers.
        signatures: The `CallFailed.signature` of their errors, in the order of their first appearance.
        changed_s: The time at which the last of those appeared.
        has_follow_up_error: Whether one error has given way to another one, as "duplicate key" does to "the transaction
            is aborted". That suggests that a call has broken the process.
        trigger: The call that has most likely broken the process, if one has.
        involved: That call, and the others that ran at about the same time.
        latest: The last call.
    """

    calls: int = 0
    strikes: int = 0
    signatures: list[str] = field(default_factory=list)
    changed_s: float = 0.0
    has_follow_up_error: bool = False
    trigger: LocalCall | None = None
    involved: list[LocalCall] = field(default_factory=list)
    latest: LocalCall | None = None

    def add(self, call: LocalCall, signature: str, running: list[LocalCall], now_s: float) -> None:
        if signature not in self.signatures:
            self.has_follow_up_error = bool(self.signatures)
            self.signatures.append(signature)
            self.changed_s = now_s
            self.trigger = self.latest or call
            self.involved = [self.trigger, call, *running]
        elif signature != self.signatures[-1]:
            # The errors alternate, as they do for several kinds of bad records.
            self.has_follow_up_error = False
        self.calls += 1
        self.latest = call

    def trigger_id(self) -> int | None:
        """Returns the id of the record in `trigger`, or None unless that call had exactly one."""
        if self.trigger is None or sum(map(len, self.trigger.positions.values())) != 1:
            return None
        ((lane, positions),) = self.trigger.positions.items()
        return record_id(lane, int(positions[0]))

    def involved_ranges(self) -> LaneRanges:
        ranges: LaneRanges = {}
        for call in self.involved:
            for lane, positions in call.positions.items():
                bounds = [int(positions[0]), int(positions[-1]), *ranges.get(lane, ())]
                ranges[lane] = (min(bounds), max(bounds))
        return ranges


class ProcessHealth:
    """Follows the outcomes of all calls in one process.

    Attributes:
        running: The calls that have not ended.
        successes: The number of calls that have succeeded.
        healthy_at_s: The latest time at which one of them has started, or None.
        survived: The signatures of the errors after which the process has proved healthy.
        streak: The failures since then.
        error: The last error of any cause, or None.
    """

    def __init__(self) -> None:
        self.running: list[LocalCall] = []
        self.successes = 0
        self.healthy_at_s: float | None = None
        self.survived: set[str] = set()
        self.streak = ErrorStreak()
        self.error: CallFailed | None = None

    def start(self, positions: dict[Lane, Positions], now_s: float) -> LocalCall:
        self.running.append(LocalCall(positions, now_s, self.healthy_at_s, self.streak.calls > 0))
        return self.running[-1]

    def end(self, call: LocalCall, outcome: Outcome | None, now_s: float) -> None:
        self.running.remove(call)
        if isinstance(outcome, CallFailed):
            self.error = outcome
            if outcome.cause is Cause.RECORD:
                self.streak.add(call, outcome.signature, self.running, now_s)
        elif isinstance(outcome, CallSucceeded) and outcome.was_called:
            self.successes += 1
            self.healthy_at_s = max(call.started_s, self.healthy_at_s or 0.0)
            # An `async` call that started earlier may have finished its work before the process broke.
            if self.streak.calls and call.started_s >= self.streak.changed_s:
                self.survived.update(self.streak.signatures)
                self.streak = ErrorStreak()
