"""The stage's function, and the service that it calls."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

from rayqueue.pipelines.stages.calls import CallFailed, CallSucceeded, Cause
from tests.pipelines.stages.simulation.checker import Checker
from tests.pipelines.stages.simulation.source import Kind, Record
from tests.pipelines.stages.simulation.world import World

CONNECTION_ERROR = CallFailed(Cause.ENVIRONMENT, "ConnectionError", "", "", signature="connection")
VALUE_ERROR = CallFailed(Cause.RECORD, "ValueError", "", "", signature="value")
POISON_ERROR = CallFailed(Cause.RECORD, "UniqueViolation", "", "", signature="poison")
BROKEN_ERROR = CallFailed(Cause.RECORD, "The process is broken", "", "", signature="broken")
SERVER_ERROR = CallFailed(Cause.RECORD, "HTTP 500", "", "", signature="500")
RATE_LIMIT = CallFailed(Cause.ENVIRONMENT, "HTTP 429", "", "", signature="429", retry_after_s=0.0)
INVALID_RESULT = CallFailed(Cause.DEPLOYMENT, "The result does not fit", "", "")


class Function:
    """Decides how long a call takes, and how it ends.

    Attributes:
        outages: The number of active outages of each shard.
        outage_failures: The number of calls that have failed in an outage.
        slow_calls: The number of further calls that take seconds.
        invalid_results: The number of further calls that fail the deployment.
        broken: The names of the workers in which every call fails.
        crashes: Whether every call ends its process.
        service: Returns the error with which the service rejects a call, or None.
        calls: The time at which each call has ended, its worker and its records.
    """

    def __init__(self, world: World, checker: Checker) -> None:
        self.outages: Counter[int] = Counter()
        self.outage_failures = 0
        self.slow_calls = 0
        self.invalid_results = 0
        self.broken: set[str] = set()
        self.crashes = False
        self.service: Callable[[Sequence[Record]], CallFailed | None] = lambda _: None
        self.calls: list[tuple[float, str, Sequence[Record]]] = []
        self._world = world
        self._checker = checker
        self._max_duration_s = world.random.choice((0.002, 0.02, 0.05))

    def duration_s(self) -> float:
        if self.slow_calls:
            self.slow_calls -= 1
            self._checker.on_disturbance()
            return self._world.random.uniform(1, 5)
        return self._world.random.uniform(0.0005, self._max_duration_s)

    def kills(self, records: Sequence[Record]) -> bool:
        """Returns whether a call ends its process."""
        kinds = {record.kind for record in records}
        return Kind.KILLER in kinds or (self.crashes and kinds != {Kind.TOMBSTONE})

    def outcome(self, worker: str, records: Sequence[Record]) -> CallSucceeded | CallFailed:
        """Returns the error of the first record that fails, or the results."""
        received = [record for record in records if record.kind is not Kind.TOMBSTONE]
        self.calls.append((self._world.now_s, worker, records))
        if received and (error := BROKEN_ERROR if worker in self.broken else self.service(received)):
            self._checker.on_disturbance()
            return error
        for record in received:
            if self.outages[record.shard]:
                self.outage_failures += 1
                self._checker.on_disturbance()
                return CONNECTION_ERROR
            if record.kind is Kind.UNREACHABLE:
                return CONNECTION_ERROR
            if record.kind is Kind.BAD:
                return VALUE_ERROR
            if record.kind is Kind.POISON:
                self.broken.add(worker)
                return POISON_ERROR
        if received and self.invalid_results:
            self.invalid_results -= 1
            return INVALID_RESULT
        return CallSucceeded(self._world.source.results_of(records), was_called=bool(received))
