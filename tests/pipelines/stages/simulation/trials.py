"""The simulation of a stage's workers, with new versions on trial, fallbacks and rollbacks.

The checker sees the commits of all versions, so a change of the version must lose and repeat no result. The package
`control` simulates how the supervisors agree on that change.
"""

from __future__ import annotations

import enum
import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from rayqueue.pipelines.stages.calls import CallFailed, Cause
from rayqueue.pipelines.stages.control.pool import CHECK_INTERVAL_S
from rayqueue.pipelines.stages.control.supervisor import MAX_FAILED_STARTS
from rayqueue.pipelines.stages.failures import CrashTracker, FailurePolicy
from rayqueue.pipelines.stages.records import RESENT_LANE
from tests.pipelines.stages.simulation import simulation
from tests.pipelines.stages.simulation.function import INVALID_RESULT
from tests.pipelines.stages.simulation.source import SHARDS, Kind, Record
from tests.pipelines.stages.simulation.worker import Supervisor, Worker
from tests.pipelines.stages.simulation.world import World
from tests.simulation.framework import Injected

KEY_ERROR = CallFailed(Cause.RECORD, "KeyError", "", "", signature="key")
# The other faults make a good version fail all its calls with unknown errors, which must fail its trial.
FAULTS = (
    *("rebalance", "lost session", "crash", "held GIL", "aborted commits", "unknown commits", "slow commits"),
    *("slow call", "bad record", "unreadable record", "killer record", "resend", "outage", "outage of a shard"),
)
# A trial with input and without faults has its result within this time.
MAX_TRIAL_S = 60.0
MAX_ATTEMPTS = 3


class Code(enum.Enum):
    GOOD = "good"
    RAISING = "raising"
    REJECTED = "rejected"  # The target rejects its results.
    CRASHING = "crashing"
    MISREADING = "misreading"  # Its deserializer fails.


class ReleasingSupervisor(Supervisor):
    """Stands for the supervisors of all versions. The workers of one version end before those of the next one start.

    Attributes:
        code: The version whose workers run.
        is_switching: Whether those workers are ending.
        failed_trials: The number of fallbacks.
    """

    checks_memory = False  # A version that can read no record searches for one until its trial fails.

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.code = Code.GOOD
        self.is_switching = False
        self.failed_trials = 0
        self._has_trial = False
        self._has_succeeded = False
        self._deaths = 0
        self._excused: Collection[int] = ()  # The records that the last working version has failed.
        self._checked_letters = 0
        self._poll()

    @property
    def is_on_trial(self) -> bool:
        return self._has_trial and not self._has_succeeded

    def switch(self, code: Code, has_trial: bool) -> None:
        """Begins a release, or without a trial the return of a working version."""
        self.world.trace.add("stage", f"{'releases' if has_trial else 'returns to'} a {code.value} version")
        self.is_switching = True
        for worker in list(self.workers.values()):
            worker.stop()
        self._start_version(code, has_trial)

    def _start_version(self, code: Code, has_trial: bool) -> None:
        if self.workers:
            self.world.after(0.05, self._start_version, code, has_trial)
            return
        self._check_letters()
        if not self.is_on_trial:
            self._excused = list(self.policy.failing_records)
        self.code = code
        self.is_switching = False
        self._has_trial = has_trial
        self._has_succeeded = False
        self._deaths = 0
        self.crashes = CrashTracker()
        self.policy = FailurePolicy(self.world.spec, has_worked=not has_trial)
        if has_trial:
            self.policy.begin_trial(self._excused)
        error = {Code.RAISING: KEY_ERROR, Code.REJECTED: INVALID_RESULT}.get(code)
        outages = self.function.outages  # A call fails in the service before it reaches the broken code.
        self.function.service = lambda records: None if any(outages[one.shard] for one in records) else error
        self.group.can_read = code is not Code.MISREADING
        self.function.crashes = code is Code.CRASHING
        for slot in range(self.world.spec.max_workers):
            self.world.after(self.world.random.uniform(0, 0.2), self.start_worker, slot)

    def start_worker(self, slot: int) -> None:
        if not self.is_switching and all(worker.slot != slot for worker in self.workers.values()):
            super().start_worker(slot)

    def _poll(self) -> None:
        self._check_letters()
        for worker in list(self.workers.values()):
            self._has_succeeded |= worker.successful_calls > 0
            worker.report_health()
            worker.configure()
        self.world.after(CHECK_INTERVAL_S, self._poll)

    def on_ended(self, worker: Worker, has_died: bool) -> None:
        super().on_ended(worker, has_died)
        if self.is_switching and self.world.spec.keeps_key_order:
            worker.allow_repeats()  # Later records can have passed one that waits for its key.
        failure, self.failure = self.failure, None
        self._has_succeeded |= any(each.successful_calls for each in [worker, *self.workers.values()])
        self._deaths += has_died
        if self.is_on_trial and not self.is_switching and (failure or self._deaths >= MAX_FAILED_STARTS):
            # A new version cannot be distinguished from a broken one if it meets only new bad records.
            is_plausible = self.code is not Code.GOOD or failure is None or self._has_faulty_input()
            assert is_plausible, f"failed trial: a good version has failed with {failure}"
            self.failed_trials += 1
            self.checker.counts["fallbacks"] += 1
            self.switch(Code.GOOD, has_trial=False)

    def _has_faulty_input(self) -> bool:
        records = (record for log in self.world.source.logs.values() for record in log.records)
        return any(record.is_faulty and not self.checker.is_committed(record) for record in records)

    def _check_letters(self) -> None:
        letters = list(self.checker.letters)
        for record in letters[self._checked_letters :]:
            is_harmless = self.code is Code.GOOD or record.is_faulty or record.lane == RESENT_LANE
            assert is_harmless, f"wrong letter: a {self.code.value} version has given up {record}"
        self._checked_letters = len(letters)


class Simulation(simulation.Simulation):
    """One run. It ends with a release on a quiet stage, whose only input may be records that every version fails."""

    NAME = "stage-trials"
    SUPERVISOR = ReleasingSupervisor
    _supervisor: ReleasingSupervisor

    def __init__(
        self, seed: int, trace: bool = False, kinds: Sequence[str] = (), settings: Mapping[str, Any] | None = None
    ) -> None:
        super().__init__(seed, trace, kinds, settings)
        self._checker.max_delay_s = math.inf

    def _faults(self) -> dict[str, Callable[[], Injected | None]]:
        faults = super()._faults()
        return {kind: faults[kind] for kind in FAULTS}

    def _append(self, lane: int, kind: Kind) -> Record:
        record = super()._append(lane, kind)
        if lane == RESENT_LANE:  # It loses nothing by becoming a letter again, so a version on trial may give it up.
            self._checker.unproven.add(record)
        return record

    def _inject_faults(self) -> None:
        self._world.after(self._random.uniform(0, 1), self._give_command)
        super()._inject_faults()

    def _give_command(self) -> None:
        if self._world.now_s >= simulation.FAULTS_S:
            return
        if not self._supervisor.is_switching:
            code = self._random.choice([*Code, None])
            self._checker.counts[f"{code.value} releases" if code else "rollbacks"] += 1
            self._supervisor.switch(code or Code.GOOD, has_trial=code is not None)
        self._world.after(self._random.uniform(0, 3), self._give_command)

    def _recover(self) -> None:
        super()._recover()
        self._end_trial()
        self._random.choice((self._release_broken_version, self._release_in_outage, self._release_on_bad_records))()
        super()._recover()

    def _run(self, seconds: float, until: Callable[[], bool] = lambda: False) -> bool:
        return self._world.scheduler.run(int((self._world.now_s + seconds) * 1e6), until)

    def _add(self, count: int, kind: Kind = Kind.GOOD) -> list[Record]:
        records = [self._append(self._random.randrange(self._partitions), kind) for _ in range(count)]
        self._notify()
        return records

    def _release(self, code: Code) -> None:
        supervisor = self._supervisor
        self._run(MAX_TRIAL_S, lambda: not supervisor.is_switching)
        supervisor.switch(code, has_trial=True)
        assert self._run(MAX_TRIAL_S, lambda: not supervisor.is_switching), "stall: the old workers do not end"

    def _end_trial(self) -> None:
        """Adds good records, after which a good version must run."""
        supervisor = self._supervisor
        records = self._add(self._random.choice((1, 5, 30)))
        has_ended = self._run(MAX_TRIAL_S, lambda: not supervisor.is_on_trial and not supervisor.is_switching)
        assert has_ended and supervisor.code is Code.GOOD, f"stall: the trial continues after {records}"

    def _release_broken_version(self) -> None:
        self._release(self._random.choice([code for code in Code if code is not Code.GOOD]))
        self._end_trial()

    def _release_in_outage(self) -> None:
        outage = self._outage(range(SHARDS))
        self._add(self._random.choice((1, 30, 200, 1000)))
        self._release(self._random.choice((Code.GOOD, Code.RAISING)))
        self._run(self._random.uniform(1, 2 * simulation.RETRY_TIMEOUT_S))
        outage.heal()
        self._end_trial()

    def _release_on_bad_records(self) -> None:
        """The user repeats the release. An attempt may fail on records that the previous version has not tried yet."""
        supervisor = self._supervisor
        self._add(self._random.choice((1, 30, 60)), Kind.BAD)
        attempts: Counter[int] = Counter()  # By the number of letters before them.
        while max(attempts.values(), default=0) < MAX_ATTEMPTS:
            attempts[len(self._checker.letters)] += 1
            failed_trials = supervisor.failed_trials
            self._release(Code.GOOD)
            self._run(MAX_TRIAL_S / 2)
            if supervisor.failed_trials == failed_trials:
                for partition in range(self._partitions):
                    self._world.source.append(partition, Kind.GOOD, None, 0, self._world.now_s)
                self._end_trial()
                return
        raise AssertionError("blocked release: bad records fail each attempt, and the stage makes no progress")
