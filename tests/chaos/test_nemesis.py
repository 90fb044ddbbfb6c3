"""Tests the nemesis's schedule, retries and rules for overlapping faults, without a cluster."""

from __future__ import annotations

from random import Random
from typing import cast
from unittest.mock import Mock

import pytest

from tests.chaos import nemesis
from tests.chaos.context import FaultContext, Leader
from tests.chaos.faults.outcome import Outcome, TargetUnavailable
from tests.chaos.nemesis import EXCLUSIVE_FAULTS, FAULTS, MAX_ATTEMPTS, Round, Schedule, may_overlap


def scheduled_faults(seed: int, round_count: int) -> list[str]:
    schedule = Schedule(Random(seed), list(FAULTS))
    return [schedule.next_fault() for _ in range(round_count)]


def test_schedule_chooses_every_fault_before_it_repeats_any() -> None:
    faults = [name for name in scheduled_faults(1, 4000) if name]
    for start in range(0, len(faults) - len(FAULTS), len(FAULTS)):
        assert set(faults[start : start + len(FAULTS)]) == set(FAULTS)


def test_a_quarter_of_the_rounds_have_no_fault() -> None:
    faults = scheduled_faults(1, 4000)
    assert 0.2 < faults.count("") / len(faults) < 0.3


def test_seed_determines_the_schedule() -> None:
    assert scheduled_faults(5, 40) == scheduled_faults(5, 40)
    assert scheduled_faults(5, 40) != scheduled_faults(6, 40)


@pytest.mark.parametrize(
    ("failures", "evidence", "skip_reason"),
    [(MAX_ATTEMPTS - 1, "stopped 8", ""), (MAX_ATTEMPTS, "", "process 7 has exited")],
)
def test_fault_is_retried_while_its_target_is_unavailable(
    failures: int, evidence: str, skip_reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [TargetUnavailable("process 7 has exited")] * failures

    def stop_leader(_: FaultContext) -> Outcome:
        if errors:
            raise errors.pop()
        return Outcome("replica 0", "stopped 8")

    monkeypatch.setitem(FAULTS, "stop-leader", stop_leader)
    monkeypatch.setattr(nemesis, "MAX_PAUSE_S", 0.0)
    current = Round("stop-leader", start_s=0.0, start_ns=0)
    nemesis.inject(cast(FaultContext, None), current)
    assert (current.evidence, current.skip_reason, current.error) == (evidence, skip_reason, "")


def test_fault_waits_for_the_processes_that_another_fault_has_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    """After `kill-everything`, the brokers respond before the partitions have leaders and the leaders respond."""
    other, target = (Mock(role="replica", broker_id=number, pid=7 + number) for number in range(2))
    context = FaultContext(Mock(), Mock(), Mock(), Random(0))
    monkeypatch.setattr(context, "leaders", Mock(side_effect=[{0: Leader(number, 1)} for number in (-1, 1, 1)]))
    monkeypatch.setattr(context, "processes", Mock(side_effect=[[other], [other, target]]))

    def stop_leader(context: FaultContext) -> Outcome:
        _, leader = context.choose_leader()
        (actor,) = context.replica_actors({leader})
        return Outcome(f"replica {leader}", f"stopped {actor.pid}")

    monkeypatch.setitem(FAULTS, "stop-leader", stop_leader)
    monkeypatch.setattr(nemesis, "MAX_PAUSE_S", 0.0)
    current = Round("stop-leader", start_s=0.0, start_ns=0)
    nemesis.inject(context, current)
    assert (current.evidence, current.skip_reason, current.error) == ("stopped 8", "", "")


def test_at_most_two_faults_overlap() -> None:
    assert may_overlap("kill-leader", ["stop-leader"])
    assert may_overlap("kill-leader", ["", ""])
    assert not may_overlap("kill-leader", ["stop-leader", "stop-follower"])


def test_exclusive_fault_overlaps_with_no_other_fault() -> None:
    assert set(FAULTS) > EXCLUSIVE_FAULTS
    assert not may_overlap("lose-ray", ["stop-leader"])
    assert not may_overlap("stop-leader", ["lose-ray"])
    assert may_overlap("lose-ray", [])
    assert may_overlap("lose-ray", [""])
