"""Finds anomalies in the histories of the queue workload. Values are unique, so a value identifies a task.

The checker reports only what the histories prove. A worker knows that it held a lock at some time in two cases:

* The leader confirmed an acknowledgement that the worker sent later. A lock that has ended never starts again.
* The lock had not expired, and none of the worker's connections closed until the leader refused its acknowledgement.

The second case also covers a change of leader, because the new leader takes over the stored locks. A worker that is
killed or frozen proves nothing beyond its last confirmation or the expiry of its lock. A queue accepts late results,
so its confirmations count only as the second case, and several workers can finish one of its tasks.

A delivery can also fail without reaching the application, if its worker is killed, frozen or cut off while it waits
for a task. Each such *silence* of a worker can explain one attempt of the tasks that were queued at that time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import combinations

from tests.chaos.history import NS_PER_S, Anomaly, Event

KINDS = {
    "lost-task": "A queued task was neither accepted, nor a dead letter, nor delivered again.",
    "double-lock": "Two workers held an unexpired lock on one task.",
    "repeat-after-ack": "A task was delivered again after its acknowledgement was confirmed.",
    "premature-dead-letter": "A task was given up before its last delivery, although no worker rejected it or died.",
    "client-error": "A client raised an error that no fault explains.",
}

QUEUE = "tasks"
MAX_DELIVERIES = 4
# A call for tasks ends well within this time if its leader responds.
SILENCE_NS = int(0.7 * NS_PER_S)
LOCK_DURATION_S = 4.0
# A leader rounds its clock down to milliseconds, so a lock can be that much shorter than its duration.
CERTAIN_LOCK_NS = round((LOCK_DURATION_S - 0.001) * NS_PER_S)


def check(events: Iterable[Event]) -> list[Anomaly]:
    """Returns all anomalies. The events of each process must be in order."""
    groups: dict[str | None, ShareGroupChecker] = defaultdict(ShareGroupChecker)
    for event in events:
        groups[event.group].add(event)
    return [
        Anomaly(anomaly.kind, f"group {name}: {anomaly.text}")
        for name, group in groups.items()
        for anomaly in group.anomalies()
    ]


@dataclass
class _Delivery:
    """A task that a worker has received.

    Attributes:
        requested_ns: The start of the call that returned the task. The leader locked the task after this time.
        received_ns: The end of that call.
        expires_ns: The time before which the lock cannot expire.
        held_until_ns: The last time at which the worker certainly held the lock, or 0 if there is no such time.
        is_exclusive: Whether no other delivery of the task may be finished as well.
        finished_ns: The time at which the worker learned that it had finished the task, or None.
    """

    worker: str
    requested_ns: int
    received_ns: int
    expires_ns: int
    held_until_ns: int = 0
    is_exclusive: bool = True
    finished_ns: int | None = None


@dataclass
class _Worker:
    """The state of a worker, which makes one call at a time.

    Attributes:
        call: The event that started the current call, or None between calls.
        deliveries: The latest delivery of each value.
        disconnected_ns: The last time at which one of the worker's connections closed.
        idle_since_ns: The time of the last event if the worker has no task, or else None.
        failed_gets: The number of `get` calls that raised an error. The worker's process puts their items back, unless
            it is killed first.
    """

    call: Event | None = None
    deliveries: dict[str, _Delivery] = field(default_factory=dict)
    disconnected_ns: int = -1
    idle_since_ns: int | None = None
    failed_gets: int = 0

    def end_call(self) -> Event:
        """Returns the event that started the call which has just ended."""
        call, self.call = self.call, None
        assert call is not None
        return call

    @property
    def unknown_removals(self) -> int:
        """The number of items that `get` may have removed for good without returning them."""
        return self.failed_gets + (self.call is not None and self.call.event == "get")


class ShareGroupChecker:
    """Collects the events of one queue or share group, including those of its producers."""

    def __init__(self) -> None:
        self._queued: set[str] = set()  # The values that were acknowledged to a producer, or were delivered.
        self._possible_accepts: dict[str, int] = defaultdict(int)  # Those that were sent, and were not refused.
        self._sent_ns: dict[str, int] = {}
        self._rejected: set[str] = set()
        self._dead_letters: dict[str, int] = {}  # With the time of the first one.
        self._silences: list[tuple[int, int]] = []
        self._deliveries: dict[str, list[_Delivery]] = defaultdict(list)
        self._workers: dict[str, _Worker] = defaultdict(_Worker)
        self._errors: list[Anomaly] = []

    def add(self, event: Event) -> None:
        worker = self._workers[event.process]
        self._note_silence(worker, event)
        match event.event:
            case "send":
                assert event.value is not None
                self._sent_ns[event.value] = event.time
            case "ack":
                assert event.value is not None
                self._queued.add(event.value)
            case "receive" | "get":
                worker.call = event
            case "received":
                self._add_deliveries(worker, event)
            case "removed":
                for delivery in self._add_deliveries(worker, event):
                    delivery.finished_ns = event.time
                self._count_accepts(event, 1)
            case "get-unknown":
                worker.end_call()
                worker.failed_gets += 1
            case "accept":
                worker.call = event
                self._count_accepts(event, 1)
            case "reject":
                worker.call = event
                self._rejected.update(event.values or ())
            case "release" | "renew":
                worker.call = event
            case "confirmed":
                self._add_confirmation(worker, event)
            case "refused":
                self._add_refusal(worker)
            case "disconnected":
                worker.disconnected_ns = event.time
            case "dead-letter":
                values = event.values or []
                for value, time_ns in zip(values, event.times or [event.time] * len(values), strict=True):
                    self._dead_letters.setdefault(value, time_ns)
            case "done":
                worker.failed_gets = 0
            case "error":
                self._errors.append(Anomaly("client-error", f"{event.process}: {event.error}"))

    def _note_silence(self, worker: _Worker, event: Event) -> None:
        if event.event == "disconnected":  # Another thread records it.
            return
        if worker.idle_since_ns is not None and event.time - worker.idle_since_ns >= SILENCE_NS:
            self._silences.append((worker.idle_since_ns, event.time))
        is_waiting = event.event in ("receive", "get", "receive-failed", "get-unknown")
        has_found_nothing = event.event in ("received", "removed") and not event.values
        worker.idle_since_ns = event.time if is_waiting or has_found_nothing else None

    def anomalies(self) -> list[Anomaly]:
        return [*self.lost_tasks(), *self._double_locks(), *self._repeats(), *self._premature_letters(), *self._errors]

    def lost_tasks(self) -> list[Anomaly]:
        """Returns the tasks that are unfinished, unless the `get` calls of killed workers can explain all of them."""
        missing = sorted(
            value for value in self._queued - self._dead_letters.keys() if not self._possible_accepts[value]
        )
        explained = sum(worker.unknown_removals for worker in self._workers.values())
        if len(missing) <= explained:
            return []
        note = f" (killed workers may have removed {explained} of the {len(missing)} missing)" if explained else ""
        return [
            Anomaly("lost-task", f"{value} is unfinished after {len(self._deliveries[value])} deliveries{note}")
            for value in missing
        ]

    def _add_deliveries(self, worker: _Worker, event: Event) -> list[_Delivery]:
        requested_ns, deliveries = worker.end_call().time, []
        for value in event.values or ():
            delivery = _Delivery(event.process, requested_ns, event.time, requested_ns + CERTAIN_LOCK_NS)
            delivery.is_exclusive = event.group != QUEUE or event.event == "removed"
            worker.deliveries[value] = delivery
            self._deliveries[value].append(delivery)
            self._queued.add(value)
            deliveries.append(delivery)
        return deliveries

    def _count_accepts(self, event: Event, change: int) -> None:
        for value in event.values or ():
            self._possible_accepts[value] += change

    def _add_confirmation(self, worker: _Worker, event: Event) -> None:
        call = worker.end_call()
        for value in call.values or ():
            delivery = worker.deliveries[value]
            if delivery.is_exclusive:
                delivery.held_until_ns = call.time
            elif worker.disconnected_ns < delivery.requested_ns:
                delivery.held_until_ns = min(call.time, delivery.expires_ns)
            if call.event == "renew":
                delivery.expires_ns = call.time + CERTAIN_LOCK_NS
            elif call.event in ("accept", "reject"):
                delivery.finished_ns = event.time

    def _add_refusal(self, worker: _Worker) -> None:
        call = worker.end_call()
        if call.event == "accept":
            self._count_accepts(call, -1)
        for value in call.values or ():
            delivery = worker.deliveries[value]
            if worker.disconnected_ns < delivery.requested_ns:
                delivery.held_until_ns = min(call.time, delivery.expires_ns)

    def _double_locks(self) -> Iterator[Anomaly]:
        for value, deliveries in self._deliveries.items():
            for one, other in combinations(deliveries, 2):
                overlap_ns = min(one.held_until_ns, other.held_until_ns) - max(one.received_ns, other.received_ns)
                if overlap_ns > 0:
                    text = f"{one.worker} and {other.worker} both held {value} for {overlap_ns / NS_PER_S:.3f} s"
                    yield Anomaly("double-lock", text)

    def _repeats(self) -> Iterator[Anomaly]:
        """Finds tasks that were finished twice, or were delivered by a call that started after they were finished.

        A call that started earlier proves nothing, because its response may have been delayed.
        """
        for value, deliveries in self._deliveries.items():
            finished = [(one.finished_ns, one) for one in deliveries if one.finished_ns is not None]
            if not finished:
                continue
            finished_ns, first = min(finished, key=lambda pair: pair[0])
            for other in deliveries:
                is_finished_twice = other.finished_ns is not None and first.is_exclusive and other.is_exclusive
                if other is not first and (other.requested_ns > finished_ns or is_finished_twice):
                    text = f"{first.worker} finished {value}, but {other.worker} received it again"
                    yield Anomaly("repeat-after-ack", text)

    def _premature_letters(self) -> Iterator[Anomaly]:
        # A worker that was killed while it had no task is silent from its last event until its lock would expire.
        last_events = [worker.idle_since_ns for worker in self._workers.values() if worker.idle_since_ns is not None]
        silences = self._silences + [(time_ns, time_ns + CERTAIN_LOCK_NS) for time_ns in last_events]
        for value, given_up_ns in self._dead_letters.items():
            if value in self._rejected:
                continue
            received, sent_ns = len(self._deliveries[value]), self._sent_ns.get(value, 0)
            unknown = sum(start_ns <= given_up_ns and sent_ns <= end_ns for start_ns, end_ns in silences)
            if received + unknown < MAX_DELIVERIES:
                yield Anomaly("premature-dead-letter", f"{value} was given up after {received} deliveries")
