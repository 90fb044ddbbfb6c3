"""Decides which batch a worker passes to the function next, and whom a failure is blamed on. It does no I/O.

Calls can finish in any order, but each lane releases its batches in order. A batch that keeps failing is divided until
the records that fail are alone.

An error such as `ConnectionError` can mean that a service is down, or that one record contains a bad address. Only
other records can show which is true, so the worker reads ahead and tries them. A batch gets a *strike* when it fails
again although a call that started after an earlier failure has succeeded. An outage gives no strikes, so it uses up
no attempts. If records succeed after they have failed, the environment was at fault then. That voids the
strikes of the batches that have not failed since.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise

import pyarrow as pa

from rayqueue._internal.backoff import doubled
from rayqueue.stage.batch import Batch

MAX_RETRY_DELAY_S = 10.0
# A batch is divided after this many workers have died on it. A single record fails after twice as many.
DEATHS_TO_ISOLATE = 2
# A worker holds at most this many batches and bytes in addition to those of the calls that it may run at once.
READ_AHEAD_BATCHES = 256
READ_AHEAD_BYTES = 64 << 20
# If more batches than this have failed since the last success, a new outage is more likely than that all are bad.
PLAUSIBLE_BAD_BATCHES = 10
# A record is given up with this many strikes, or with one if no other record is left to try.
STRIKES_TO_BLAME = 4
# A service that has just recovered often fails again, so a record needs twice as many strikes for this time.
RECOVERY_S = 30.0


@dataclass(eq=False)
class Call:
    """A batch with the history of its attempts. It is finished when it has `results` or an `error`.

    Attributes:
        retries: How often it is still tried again after an error that is not the environment's.
        is_part: Whether it is a part of a batch that has failed.
        attempts: The number of attempts with exactly these records.
        due_s: The earliest time of its next attempt.
        started_s: The time at which its last attempt started.
        has_returned: Whether that attempt has ended. The thread of the call sets it, before the loop learns of that.
        sequence: The number of that attempt among all attempts of the worker, or 0.
        failed_sequence: The number of attempts that had started when it first failed with an error of the environment,
            or when it got its last strike. It is None if it has had no such error.
        has_failed_alone: Whether an attempt with exactly these records has had such an error.
        failed_period: The number of calls that had succeeded at its last such error.
        strikes: The number of strikes, including those of the batches that it was a part of.
        deaths: The number of workers that have died on one of its records, as far as the worker knows.
        error: The error for which its only record was given up.
    """

    batch: Batch
    retries: int
    is_part: bool = False
    attempts: int = 0
    due_s: float = -math.inf
    started_s: float = math.inf
    has_returned: bool = False
    sequence: int = 0
    failed_sequence: int | None = None
    has_failed_alone: bool = False
    failed_period: int = 0
    strikes: int = 0
    deaths: int = 0
    results: list[pa.RecordBatch] | None = field(default=None, repr=False)
    error: BaseException | None = None

    @property
    def is_finished(self) -> bool:
        return self.results is not None or self.error is not None

    @property
    def size(self) -> int:
        """The memory of its records and its results, in bytes."""
        return self.batch.table.nbytes + sum(result.nbytes for result in self.results or ())


class CallSchedule:
    """The batches that a worker has read and has not released. All times are monotonic and in seconds.

    Args:
        max_in_flight: The number of calls that may run at once.
        max_retries: How often a batch is tried again before it is divided, or before its only record is given up.
        retry_delay_s: The time before the first retry.

    Attributes:
        running: The calls that have started and not ended, oldest first. Other threads may read the tuple.
    """

    def __init__(self, max_in_flight: int, max_retries: int, retry_delay_s: float) -> None:
        self.running: tuple[Call, ...] = ()
        self._max_in_flight = max_in_flight
        self._max_retries = max_retries
        self._retry_delay_s = retry_delay_s
        self._lanes: dict[int, list[Call]] = {}  # No list is empty.
        self._sequence = 0
        self._successes = 0
        self._success_sequence = 0  # The highest number among the attempts that have succeeded.
        self._recovered_s = -math.inf  # The time at which records that had failed were last processed.
        # The remaining attributes describe the errors of the environment since the last success.
        self._failing: set[Call] = set()
        self._failed_rounds = 0  # Calls that run at the same time count as one round.
        self._round_sequence = 0
        self._next_probe_s = -math.inf
        self._awaits_read = False

    # Adding and removing batches

    def add(self, batch: Batch, error: BaseException | None = None) -> None:
        """Appends a batch to its lane. With an error, its only record is given up without a call."""
        self._lanes.setdefault(batch.lane, []).append(Call(batch, self._max_retries, error=error))

    def next_finished(self) -> Call | None:
        """Returns a finished call that is the first of its lane, or None."""
        return next((calls[0] for calls in self._lanes.values() if calls[0].is_finished), None)

    def remove(self, call: Call) -> None:
        """Releases a result of `next_finished`."""
        calls = self._lanes[call.batch.lane]
        calls.remove(call)
        if not calls:
            del self._lanes[call.batch.lane]

    def drop(self, lane: int) -> None:
        """Forgets the batches of a lane. The outcomes of its running calls will be ignored."""
        self._failing.difference_update(self._lanes.pop(lane, ()))
        if not self._failing:
            self._failed_rounds = 0

    def positions(self) -> dict[int, int]:
        """Returns the offset of the first record that has not been released, for each lane that has one."""
        return {lane: calls[0].batch.position for lane, calls in self._lanes.items()}

    # Choosing the next call

    @property
    def is_outage(self) -> bool:
        """Whether the calls keep failing, and the records cannot be blamed. One call at a time then probes."""
        return self._failed_rounds >= 2 and self._may_be_environment()

    def _may_be_environment(self) -> bool:
        return len(self._failing) > PLAUSIBLE_BAD_BATCHES or any(call.strikes == 0 for call in self._failing)

    def next_call(self, now_s: float) -> Call | None:
        """Returns the call that should start now, or None."""
        if not self._has_capacity():
            return None
        due = (call for call in self._candidates() if call.due_s <= now_s)
        if self.is_outage:
            if self.running or self._awaits_read or now_s < self._next_probe_s:
                return None
            # Repeating the first batch detects a recovery, and trying another one detects a bad record.
            if self._failed_rounds % 2 == 0:
                return min(due, key=lambda call: call.sequence, default=None)
            return next(due, None)
        # However short the delay is, the retries of a batch must not keep the other records from being tried.
        retry = None
        for call in due:
            if call not in self._failing or not call.has_failed_alone:
                return None if call.deaths and self.running else call
            retry = retry or call
        is_held_back = self._awaits_read or (retry is not None and retry.deaths and self.running)
        return None if is_held_back else retry

    def next_due_s(self) -> float:
        """Returns the time at which a retry becomes due. It is infinite if the end of a call must come first."""
        if not self._has_capacity() or (self.running and self.is_outage):
            return math.inf
        if self.running and any(call.deaths for call in self._candidates()):
            return math.inf
        due_s = min((call.due_s for call in self._candidates()), default=math.inf)
        return max(due_s, self._next_probe_s) if self.is_outage else due_s

    def offer_records(self) -> bool:
        """Returns whether the worker should read further records, when `next_call` has returned None.

        A batch that has failed with an error of the environment is retried only after the next call of this method.
        """
        self._awaits_read = False
        if not self._has_capacity():
            return False
        held = [call for calls in self._lanes.values() for call in calls]
        if len(held) <= self._max_in_flight:
            return True
        if self.is_outage:
            if any(call.sequence == 0 for call in self._candidates()):
                return False  # That batch is the next probe.
            # No results are added during an outage, and those that are held must not prevent the next probe.
            held = [call for call in held if not call.is_finished]
        extra = held[self._max_in_flight :]
        return len(extra) < READ_AHEAD_BATCHES and sum(call.size for call in extra) < READ_AHEAD_BYTES

    def _has_capacity(self) -> bool:
        """A batch on which a worker has died runs alone, so that another death blames the right records."""
        return len(self.running) < self._max_in_flight and not any(call.deaths for call in self.running)

    def _candidates(self) -> Iterator[Call]:
        """Yields the waiting calls. With one call at a time, only an error of the environment lets later ones pass."""
        for calls in self._lanes.values():
            for call in calls:
                if call.is_finished or call in self.running:
                    continue
                yield call
                if self._max_in_flight == 1 and call.failed_sequence is None:
                    break

    def admit(self, call: Call, deaths: int) -> bool:
        """Records how many workers have died on the records of the next call, and returns whether it can start."""
        call.deaths = deaths
        count = len(call.batch)
        if count == 1 and deaths >= 2 * DEATHS_TO_ISOLATE:
            message = f"{deaths} workers have died or exceeded batch_timeout while they processed the record."
            call.attempts = deaths
            self._give_up(call, RuntimeError(message))
            return False
        if count > 1 and deaths >= DEATHS_TO_ISOLATE:
            self._divide(call, list(range(count + 1)), call.retries)
            return False
        return not (deaths and self.running)

    def start(self, call: Call, now_s: float) -> None:
        self._sequence += 1
        call.sequence = self._sequence
        call.started_s = now_s
        call.has_returned = False
        call.attempts += 1
        self.running = (*self.running, call)

    # The outcomes of calls

    def end(self, call: Call) -> None:
        """Records that a call no longer runs. If the schedule `holds` it, the caller then passes its outcome."""
        self.running = tuple(other for other in self.running if other is not call)

    def holds(self, call: Call) -> bool:
        """Returns False if the lane of a call has been dropped since the call started."""
        return call in self._lanes.get(call.batch.lane, ())

    def succeed(self, call: Call, results: list[pa.RecordBatch]) -> None:
        call.results = results
        self._successes += 1
        self._success_sequence = max(self._success_sequence, call.sequence)
        if call.has_failed_alone:
            self._recovered_s = call.started_s
            for waiting in self._unfinished():
                if waiting.failed_sequence is not None and waiting.failed_period <= call.failed_period:
                    waiting.failed_sequence = None
                    waiting.strikes = 0
                    waiting.attempts = 0
                    waiting.due_s = -math.inf
        elif self.is_outage:
            for waiting in self._failing:  # Their next attempts show whether the environment has recovered.
                waiting.due_s = -math.inf
        self._failing.clear()
        self._failed_rounds = 0

    def fail(self, call: Call, error: BaseException, now_s: float) -> None:
        """Handles an error that a record has caused. The halves of a batch get no retries, so the search is quick."""
        self._failing.discard(call)
        if call.retries > 0:
            call.due_s = now_s + self.delay_s(self._max_retries - call.retries)
            call.retries -= 1
        elif len(call.batch) > 1:
            self._halve(call, retries=0)
        else:
            call.attempts = max(call.attempts, self._max_retries + 1)
            self._give_up(call, error)

    def fail_in_environment(self, call: Call, error: BaseException, now_s: float) -> None:
        """Handles an error that is the environment's, unless other records succeed in the meantime."""
        if call.failed_sequence is None:
            call.failed_sequence = self._sequence
        elif self._success_sequence > call.failed_sequence:
            call.strikes += 1
            call.failed_sequence = self._sequence
        call.has_failed_alone = True
        call.failed_period = self._successes
        call.due_s = now_s + self.delay_s(max(0, call.attempts - 1))
        self._failing.add(call)
        self._awaits_read = True
        if call.sequence > self._round_sequence:
            self._next_probe_s = now_s + self.delay_s(self._failed_rounds)
            self._failed_rounds += 1
            self._round_sequence = self._sequence
        is_exhausted = call.attempts > self._max_retries
        if len(call.batch) > 1:
            if is_exhausted or call.is_part:
                self._halve(call, call.retries)
        elif is_exhausted and self._is_to_blame(call, now_s):
            self._give_up(call, error)

    def _is_to_blame(self, call: Call, now_s: float) -> bool:
        if now_s - self._recovered_s < RECOVERY_S:
            return call.strikes >= 2 * STRIKES_TO_BLAME
        return call.strikes >= STRIKES_TO_BLAME or self._are_only_suspects_left()

    def _are_only_suspects_left(self) -> bool:
        """Returns whether all unfinished records have a strike, and no record is left that could give them more."""
        if self._may_be_environment():
            return False
        return all(call in self._failing and call.attempts and len(call.batch) == 1 for call in self._unfinished())

    def _unfinished(self) -> Iterator[Call]:
        return (call for calls in self._lanes.values() for call in calls if not call.is_finished)

    def delay_s(self, failures: int) -> float:
        """Returns the time before a retry of the user's code that follows a number of earlier retries."""
        return doubled(self._retry_delay_s, failures, max(self._retry_delay_s, MAX_RETRY_DELAY_S))

    def _give_up(self, call: Call, error: BaseException) -> None:
        call.error = error
        self._failing.discard(call)

    def _halve(self, call: Call, retries: int) -> None:
        count = len(call.batch)
        self._divide(call, [0, count // 2, count], retries)

    def _divide(self, call: Call, bounds: list[int], retries: int) -> None:
        parts = []
        for start, end in pairwise(bounds):
            part = Call(call.batch.slice(start, end), retries, is_part=True, sequence=call.sequence, deaths=call.deaths)
            part.failed_sequence = call.failed_sequence
            part.failed_period = call.failed_period
            part.strikes = call.strikes
            parts.append(part)
        calls = self._lanes[call.batch.lane]
        index = calls.index(call)
        calls[index : index + 1] = parts
        if call in self._failing:
            self._failing.remove(call)
            self._failing.update(parts)
