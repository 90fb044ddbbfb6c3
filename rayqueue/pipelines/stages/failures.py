"""Follows the crashes and the failed records of all workers of a stage, and decides what they mean. It does no I/O.

All times are monotonic and in seconds.
"""

from __future__ import annotations

import enum
import math
from collections import Counter, deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from rayqueue.common.util.backoff import doubled
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.timer import Timer

# After the death of a worker, all workers announce their batches for this time.
SUSPICION_S = 300.0
MAX_SUSPECTS = 100_000
# A bad last record looks like the start of an outage. This many may be given up between two successes without proof.
MAX_UNPROVEN_LETTERS = 10
# If more records than this fail alone without a success between them, an outage is more likely than that all are bad.
PLAUSIBLE_BAD_RECORDS = 100
# A stage fails when all its calls have raised unknown errors for this time.
MAX_FAILING_S = 900.0
# If a new process has not helped, its slot gets the next one after this time. The time grows fourfold with each.
REPLACEMENT_DELAY_S = 30.0
# A process that a call seems to have broken is replaced at once, this often in a row, and then after the first delay.
MAX_PROMPT_REPLACEMENTS = 5
# Calls with single records are slow, so a longer range is isolated only when it has broken a second process.
MAX_EAGER_ISOLATION = 64
MAX_TRIGGERS = 1_000
# A version on trial fails when all its calls have raised unknown errors for this time, even if it has further records.
MAX_TRIAL_FAILING_S = 10.0
MAX_FAILING_RECORDS = 1_000

# The first and the last position of some records, by lane.
LaneRanges = dict[int, tuple[int, int]]


class CrashTracker:
    """Counts for each record how many workers have died while they were processing it.

    A dead worker cannot report its batch. For some time after a death, the workers therefore announce each batch before
    they process it. That costs a round trip, which a healthy stage does not pay.
    """

    def __init__(self) -> None:
        self._last_death_s: float | None = None
        self._announced: dict[int, Sequence[int]] = {}  # The ids of the records, by slot.
        self._deaths: Counter[int] = Counter()  # By the id of the record.

    def is_suspicious(self, now_s: float) -> bool:
        """Returns whether the workers must announce their batches."""
        return self._last_death_s is not None and now_s < self._last_death_s + SUSPICION_S

    def announce(self, slot: int, record_ids: Sequence[int]) -> int:
        """Records what a worker is processing, and returns the highest number of deaths among those records."""
        self._announced[slot] = record_ids
        return max((self._deaths[record_id] for record_id in record_ids), default=0) if self._deaths else 0

    def worker_died(self, now_s: float, slot: int) -> None:
        """Blames the records that a worker has announced last."""
        # Spot nodes can kill workers for months. Forgetting the counts only gives a fatal record further attempts.
        if len(self._deaths) > MAX_SUSPECTS:
            self._deaths.clear()
        self._deaths.update(self._announced.pop(slot, ()))
        self._last_death_s = now_s


class FailureStreak:
    """Counts the records that were unreadable or have killed their workers since any worker has last succeeded."""

    def __init__(self) -> None:
        self._records: set[int] = set()  # A worker gives up a record again after an aborted transaction.
        self._successes: dict[str, int] = {}  # By worker.

    def observe(self, worker: str, successes: int) -> None:
        """Records how many calls of a worker have succeeded so far. The numbers can arrive out of order."""
        if successes > self._successes.get(worker, 0):
            self._successes[worker] = successes
            self._records.clear()

    def add(self, worker: str, successes: int, record_id: int) -> int:
        """Records a failure, and returns the length of the streak."""
        self.observe(worker, successes)
        self._records.add(record_id)
        return len(self._records)

    def forget(self, worker: str) -> None:
        """Removes a worker that has ended. Its failures still count."""
        self._successes.pop(worker, None)


@dataclass(frozen=True)
class FailureReport:
    """A worker's evidence on records that keep failing while no call in its process succeeds.

    Attributes:
        successes: The number of calls that have ever succeeded in the process.
        strikes: See `ErrorStreak`.
        suspects: The ids of the records that have failed alone. Resent letters are left out, because they have failed
            before, and lose nothing by becoming letters again.
        has_other_records: Whether the worker can still try a record that is no suspect.
        is_unreachable: Whether the last error is one of the environment. Only `retry_timeout=0` reports such errors.
        signatures: See `ErrorStreak`.
        survived: See `ProcessHealth`.
        has_follow_up_error: See `ErrorStreak`.
        trigger_id: The record that may have broken the process, if it was alone in its call.
        is_trigger_repeated: Whether that record is a suspect, and was also the trigger in an earlier process.
        involved: All records that may have broken the process.
    """

    successes: int
    strikes: int
    suspects: list[int]
    has_other_records: bool
    is_unreachable: bool = False
    signatures: list[str] = field(default_factory=list)
    survived: list[str] = field(default_factory=list)
    has_follow_up_error: bool = False
    trigger_id: int | None = None
    is_trigger_repeated: bool = False
    involved: LaneRanges = field(default_factory=dict)


class Verdict(enum.StrEnum):
    """What a worker does after a `FailureReport`. It is sent as its value."""

    CONTINUE = "continue"  # It tries further records at full speed.
    BACK_OFF = "back off"  # It makes single calls with growing delays.
    GIVE_UP = "give up"  # It gives up the repeated trigger, or else all suspects, if they fail once more.
    REPLACE = "replace"  # It commits and ends, and its slot gets a new process.
    NEVER_WORKED = "never worked"  # It fails the stage because of `max_consecutive_failures`.
    TIMED_OUT = "timed out"  # It fails the stage because of `MAX_FAILING_S`.
    FAILED_TRIAL = "failed trial"  # It fails the version, so that the previous one returns.


@dataclass
class _Slot:
    """The history of one slot.

    Attributes:
        successes: The number of successful calls in its current process.
        replacements: The number of processes that were replaced since a call has last succeeded in the slot.
        backoff: While it runs, a further process is unlikely to help.
        replaced_s: The time of the last replacement.
    """

    successes: int = 0
    replacements: int = 0
    backoff: Timer = field(default_factory=Timer)
    replaced_s: float = 0.0

    def is_replacement_due(self, now_s: float, has_follow_up_error: bool) -> bool:
        # During an outage, the first call breaks every process of a sink that does not roll back.
        is_paced = self.replacements < MAX_PROMPT_REPLACEMENTS or now_s >= self.replaced_s + REPLACEMENT_DELAY_S
        return (has_follow_up_error and is_paced) or not self.backoff.is_running(now_s)


@dataclass
class _Trial:
    """A version that has replaced a running one, and has had no successful call.

    Attributes:
        excused: The records that have also failed in the previous version.
        deadline: It is set from the first unknown error of another record.
    """

    excused: frozenset[int]
    deadline: Timer = field(default_factory=Timer)


class FailurePolicy:
    """Decides between bad records, a broken process, an outage and a broken version when a worker cannot.

    It runs in the supervisor, so it outlives the processes, and its limits apply to the whole stage.

    Args:
        spec: The stage.
        has_worked: Whether to assume that a call of this version has succeeded before.

    Attributes:
        isolated: The records that the workers must call one at a time, because one of them may break its process.
        triggers: The ids of the records after whose own call a process has failed all others.
        failing_records: The ids of the last records that have kept failing. The next version's trial receives them.
    """

    def __init__(self, spec: StageSpec, has_worked: bool = False) -> None:
        self.isolated: LaneRanges = {}
        self.triggers: deque[int] = deque(maxlen=MAX_TRIGGERS)
        self.failing_records: dict[int, None] = {}
        self._trial: _Trial | None = None
        self._max_failures = spec.max_consecutive_failures or math.inf
        self._has_letter_topic = spec.dead_letter_topic is not None
        self._accepts_all_letters = False  # Whether the deadline has passed in a stage without `_max_failures`.
        self._has_worked = has_worked
        self._slots: dict[int, _Slot] = {}
        self._survived: set[str] = set()
        self._involved: LaneRanges = {}  # In the last replacement that concerned each lane.
        self._unproven: set[int] = set()  # The records that were given up since the last success.
        self._deadline = Timer()  # It is set while records keep failing, and no call succeeds in any worker.
        self._last_report_s = 0.0

    def assume_has_worked(self) -> None:
        self._has_worked = True

    def begin_trial(self, excused: Collection[int]) -> None:
        """Lets the version fail instead of giving up a record, until a call succeeds. See `_Trial`."""
        self._trial = _Trial(frozenset(excused))
        self._has_worked = True  # The excused records get the verdicts that they had in the previous version.

    def on_process_started(self, slot: int) -> None:
        self._slots.setdefault(slot, _Slot()).successes = 0

    def observe(self, slot: int, successes: int, survived: Sequence[str]) -> None:
        """Records the `ProcessHealth` of a slot's current process. The numbers can arrive out of order."""
        self._survived.update(survived)
        if successes > self._slots.setdefault(slot, _Slot()).successes:
            self._slots[slot] = _Slot(successes)
            self._has_worked = True
            self._trial = None
            self._accepts_all_letters = False
            self._unproven.clear()
            self._deadline.cancel()
            # There is no outage, so a process that still fails is broken, and must hand over its partitions.
            for other in self._slots.values():
                other.backoff.cancel()

    def tolerates_failed_start(self, now_s: float) -> bool:
        """Returns whether to retry a constructor. If the version has worked, a service or a device is at fault."""
        self._note_failure(now_s)
        return self._has_worked and not self._deadline.has_fired(now_s)

    def judge(self, now_s: float, slot: int, report: FailureReport, is_peer_calling: bool = False) -> Verdict:
        """Returns the verdict. With `is_peer_calling`, another worker that has had no error is running a call."""
        self.observe(slot, report.successes, report.survived)
        failing = list(self.failing_records | dict.fromkeys(report.suspects))
        self.failing_records = dict.fromkeys(failing[-MAX_FAILING_RECORDS:])
        if self._trial is not None and (verdict := self._judge_trial(now_s, self._trial, report, is_peer_calling)):
            return verdict
        return self._judge_by_error(report) or self._judge_process(now_s, self._slots[slot], report)

    def _judge_trial(self, now_s: float, trial: _Trial, report: FailureReport, is_peer_calling: bool) -> Verdict | None:
        """Returns a verdict that gives up no record, or None if the previous version has failed in the same way."""
        if trial.excused.issuperset(report.suspects):
            return None if report.suspects or not report.has_other_records else Verdict.CONTINUE
        if report.is_unreachable:
            return Verdict.CONTINUE
        trial.deadline.fire_by(now_s + MAX_TRIAL_FAILING_S)
        has_many = len(report.suspects) >= min(self._max_failures, PLAUSIBLE_BAD_RECORDS)
        may_still_succeed = report.has_other_records and not has_many and not trial.deadline.has_fired(now_s)
        return Verdict.CONTINUE if may_still_succeed or is_peer_calling else Verdict.FAILED_TRIAL

    def _judge_by_error(self, report: FailureReport) -> Verdict | None:
        """Returns a verdict if the process is unlikely to be at fault."""
        may_give_up = self._may_give_up(report)
        # The stage waits for a service for as long as it takes, and a new process would not reach it either.
        if report.is_unreachable:
            return self._give_up(report) if may_give_up and self._has_worked else Verdict.CONTINUE
        # Loading the model again is pointless if processes survive this error, or if it has been tried for this record.
        is_familiar = self._survived.issuperset(report.signatures) and report.successes > 0
        seems_healthy = is_familiar and not report.has_follow_up_error and report.strikes <= MAX_UNPROVEN_LETTERS
        if may_give_up and (seems_healthy or report.is_trigger_repeated):
            return self._give_up(report)
        if is_familiar and report.has_other_records and report.strikes < PLAUSIBLE_BAD_RECORDS:
            return Verdict.CONTINUE
        return None

    def _judge_process(self, now_s: float, slot: _Slot, report: FailureReport) -> Verdict:
        """Tries a new process first. If that has not helped, the records, a service or the version are at fault."""
        self._note_failure(now_s)
        if report.suspects and self._deadline.has_fired(now_s):
            if self._max_failures < math.inf:
                return Verdict.TIMED_OUT
            self._accepts_all_letters = True
        if slot.is_replacement_due(now_s, report.has_follow_up_error):
            return self._replace(now_s, slot, report)
        if self._has_worked and report.has_follow_up_error:  # It waits for its replacement.
            return Verdict.BACK_OFF
        if self._may_give_up(report):
            return self._give_up(report)
        if not self._expects_recovery and self._count_failed(report) >= self._max_failures:
            return Verdict.NEVER_WORKED
        seems_like_outage = self._expects_recovery and len(report.suspects) >= PLAUSIBLE_BAD_RECORDS
        return Verdict.CONTINUE if report.has_other_records and not seems_like_outage else Verdict.BACK_OFF

    @property
    def _expects_recovery(self) -> bool:
        return self._has_worked and not self._accepts_all_letters

    def _count_failed(self, report: FailureReport) -> int:
        return len(self._unproven.union(report.suspects))

    def _may_give_up(self, report: FailureReport) -> bool:
        """Returns whether the suspects may be given up without the proof of a success."""
        if report.has_other_records:
            return False
        failed = self._count_failed(report)
        if not self._expects_recovery:
            # A new version can meet an outage too. Without a dead-letter topic, it fails and keeps the records.
            limits_letters = self._has_letter_topic and self._max_failures < math.inf
            return failed < self._max_failures and (failed <= MAX_UNPROVEN_LETTERS or not limits_letters)
        # Without a dead-letter topic, the record would end the stage, and a short outage would then need a person.
        return failed <= (MAX_UNPROVEN_LETTERS if self._has_letter_topic else 0)

    def _note_failure(self, now_s: float) -> None:
        # The stage was paused or has waited for a service, so the earlier failures are another incident.
        if now_s - self._last_report_s > MAX_FAILING_S / 2:
            self._deadline.cancel()
        self._last_report_s = now_s
        self._deadline.fire_by(now_s + MAX_FAILING_S)

    def _give_up(self, report: FailureReport) -> Verdict:
        # Without any limit, a broken version would fill the set with its whole input.
        if self._expects_recovery or self._max_failures < math.inf:
            self._unproven.update(report.suspects)
        self._deadline.cancel()
        return Verdict.GIVE_UP

    def _replace(self, now_s: float, slot: _Slot, report: FailureReport) -> Verdict:
        """Remembers the records that may have broken the process, so that the next one can narrow them down."""
        slot.backoff = Timer(now_s + doubled(REPLACEMENT_DELAY_S, 2 * slot.replacements, MAX_FAILING_S))
        slot.replacements += 1
        slot.replaced_s = now_s
        if report.trigger_id is not None:
            self.triggers.append(report.trigger_id)
        is_small = sum(last + 1 - first for first, last in report.involved.values()) <= MAX_EAGER_ISOLATION
        for lane, involved in report.involved.items():
            known = self.isolated.get(lane)
            if known is not None and report.has_follow_up_error and _overlap(involved, known):
                # One record of that range has broken a process, and the others may do so too.
                self.isolated[lane] = (min(*known, *involved), max(*known, *involved))
            elif is_small or not self._has_worked or _overlap(involved, self._involved.get(lane)):
                self.isolated[lane] = involved
        self._involved.update(report.involved)
        return Verdict.REPLACE


def _overlap(one: tuple[int, int], other: tuple[int, int] | None) -> bool:
    return other is not None and one[0] <= other[1] and other[0] <= one[1]
