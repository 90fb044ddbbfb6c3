"""The decisions with which one deployment replaces another."""

from __future__ import annotations

import pytest

from rayqueue.pipelines.stages.control.rollout import (
    LEASE_S,
    PREEMPTION_BACKOFF_S,
    PROGRESS_DEADLINE_S,
    ROLLBACK_S,
    Preemption,
    PreemptionState,
    Rollout,
    Step,
    Successors,
)
from rayqueue.pipelines.stages.messages import PreemptionResponse

AWAITED, RETURNED = 0, LEASE_S  # The times before and after the end of the call of `map_topic`.


@pytest.mark.parametrize(
    ("now_s", "current_state", "own_state", "expected"),
    [
        (AWAITED, "running", "starting", Step.WAIT),
        (AWAITED, "running", "ready", Step.STORE),
        (RETURNED, "retrying", "ready", Step.STORE),
        (AWAITED, "running", "failed", Step.WAIT),
        (RETURNED, "running", "failed", Step.WAIT),
        # There is no working version to protect.
        (RETURNED, "not running", "starting", Step.STORE),
        (RETURNED, "failed", "failed", Step.STORE),
        # A user has stopped or deleted the stage.
        (AWAITED, "stopped", "starting", Step.STORE),
        (RETURNED, "stopping", "ready", Step.WITHDRAW),
        (RETURNED, None, "ready", Step.WITHDRAW),
    ],
)
def test_candidate_replaces_a_working_version_only_when_it_is_ready(now_s, current_state, own_state, expected) -> None:
    rollout = Rollout(0, "old", is_restarted=False)
    current_id = "old" if current_state else ""
    assert (
        rollout.decide(now_s, current_id, current_state, own_state != "starting", own_state == "failed").step
        is expected
    )


def test_first_deployment_is_stored_although_its_call_has_returned() -> None:
    assert Rollout(0, "", is_restarted=False).decide(RETURNED, "", None, False, False).step is Step.STORE


def test_candidate_never_replaces_a_later_deployment() -> None:
    rollout = Rollout(0, "old", is_restarted=False)
    rollout.supersede("later")
    assert rollout.decide(AWAITED, "later", "running", True, False).step is Step.WITHDRAW
    # The later one can still fail, and this call would then have deployed nothing.
    assert rollout.decide(AWAITED, "old", "running", True, False).step is Step.STORE
    rollout.on_caller_poll(AWAITED, will_return=True)
    assert rollout.decide(AWAITED, "old", "running", True, False).step is Step.WITHDRAW


@pytest.mark.parametrize(
    ("current_id", "current_state"), [("later", "failed"), ("", None)], ids=["replaced", "deleted"]
)
@pytest.mark.parametrize("predecessor_id", ["old", ""])
def test_restarted_supervisor_does_not_take_its_stage_back(predecessor_id, current_id, current_state) -> None:
    rollout = Rollout(0, predecessor_id, is_restarted=True)
    assert rollout.decide(AWAITED, current_id, current_state, True, False).step is Step.WAIT
    assert rollout.decide(RETURNED, current_id, current_state, True, False).step is Step.WITHDRAW


def test_restarted_candidate_continues() -> None:
    assert Rollout(0, "old", is_restarted=True).decide(RETURNED, "old", "running", True, False).step is Step.STORE
    first = Rollout(0, "", is_restarted=True)
    first.on_caller_poll(1, will_return=False)
    assert first.decide(1, "", None, False, False).step is Step.STORE


def test_progress_deadline_runs_across_reasons_and_ends_with_progress() -> None:
    rollout = Rollout(0, "old", is_restarted=False)
    rollout.observe(0, "waiting", "No GPU.")
    rollout.observe(1, "retrying", "No database.")
    assert not rollout.is_blocked(1) and rollout.is_blocked(PROGRESS_DEADLINE_S)
    rollout.observe(PROGRESS_DEADLINE_S, "starting", "")
    assert not rollout.is_blocked(2 * PROGRESS_DEADLINE_S)


def test_preemption_that_does_not_help_is_rolled_back_and_tried_again_later() -> None:
    preemption = Preemption()
    preemption.request(0, ["GPU"])
    steps = [
        (50, PreemptionResponse.PENDING, False, PreemptionState.REQUESTED),
        (51, PreemptionResponse.GRANTED, False, PreemptionState.GRANTED),
        (200, PreemptionResponse.GRANTED, False, PreemptionState.GRANTED),  # The model is loading.
        (201, PreemptionResponse.GRANTED, True, PreemptionState.ROLLING_BACK),
        (201 + ROLLBACK_S, PreemptionResponse.REFUSED, True, PreemptionState.BACKING_OFF),
        (200 + ROLLBACK_S + PREEMPTION_BACKOFF_S, PreemptionResponse.REFUSED, True, PreemptionState.BACKING_OFF),
        (201 + ROLLBACK_S + PREEMPTION_BACKOFF_S, PreemptionResponse.REFUSED, True, PreemptionState.IDLE),
    ]
    for now_s, response, is_blocked, expected in steps:
        preemption.advance(now_s, response, is_blocked)
        assert preemption.state is expected, now_s


@pytest.mark.parametrize("response", [PreemptionResponse.REFUSED, None])
def test_candidate_does_not_wait_for_a_preemption_that_it_cannot_get(response) -> None:
    preemption = Preemption()
    preemption.request(0, ["GPU"])
    preemption.advance(LEASE_S, response, is_blocked=False)
    assert not preemption.is_active


def test_candidates_share_one_preempted_worker_which_returns_when_they_die() -> None:
    successors = Successors()
    successors.update(0, "a", "", wants_worker=True, workers=3)
    successors.update(1, "a", "", wants_worker=True, workers=2)
    successors.update(2, "b", "", wants_worker=True, workers=2)
    successors.update(3, "a", "", wants_worker=False, workers=2)
    assert successors.worker_limit(3) == 2 and successors.note(3)
    assert (successors.worker_limit(2 + LEASE_S), successors.note(2 + LEASE_S)) == (None, "")
