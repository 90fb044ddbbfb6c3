"""The supervisor's decisions."""

from __future__ import annotations

import pytest

from rayqueue.protocol.stages import StageActivity
from rayqueue.stage.control.policies import (
    ACTIVITY_WINDOW_S,
    LEASE_S,
    LOAN_PAUSE_S,
    LOAN_RETURN_S,
    PATIENCE_S,
    SCALE_DOWN_DELAY_S,
    SUSPICION_S,
    ActivityWindow,
    Autoscaler,
    Blockage,
    Candidacy,
    CrashTracker,
    Decision,
    FailureStreak,
    Loan,
    LoanState,
    Successors,
    choose_slots,
)
from rayqueue.stage.messages import LoanResponse


def observe(autoscaler: Autoscaler, seconds: range, utilization: float, lag: int, ready: int | None = None) -> int:
    for now_s in seconds:
        autoscaler.observe(
            now_s, [utilization] * (autoscaler.target if ready is None else ready), lag, useful_workers=6
        )
    return autoscaler.target


def test_busy_stage_grows_up_to_its_partitions_and_shrinks_when_idle() -> None:
    autoscaler = Autoscaler(1, 8, batch_size=10)
    assert observe(autoscaler, range(2), 1.0, lag=1000) == 1
    assert observe(autoscaler, range(2, 60), 1.0, lag=1000) == 6
    assert observe(autoscaler, range(60, 200), 0.6, lag=5) == 6
    assert observe(autoscaler, range(200, 200 + int(SCALE_DOWN_DELAY_S)), 0.0, lag=0) == 6
    assert observe(autoscaler, range(240, 300), 0.0, lag=0) == 1


def test_stage_does_not_grow_while_workers_are_pending_or_idle() -> None:
    assert observe(Autoscaler(2, 8, batch_size=10), range(60), 1.0, lag=1000, ready=1) == 2
    assert observe(Autoscaler(2, 8, batch_size=10), range(60), 0.1, lag=1000) == 2


def test_deaths_are_counted_for_the_announced_records() -> None:
    tracker = CrashTracker()
    assert not tracker.is_suspicious(0)
    tracker.worker_died(0, slot=0)
    assert tracker.is_suspicious(1) and not tracker.is_suspicious(SUSPICION_S)
    assert tracker.announce(0, [10, 11]) == 0
    tracker.worker_died(1, slot=0)
    assert [tracker.announce(1, record_ids) for record_ids in ([11, 12], [12])] == [1, 0]


def test_new_limits_move_the_target_only_as_far_as_necessary() -> None:
    autoscaler, targets = Autoscaler(4, 4, 10), []
    for limits in [(2, 8), (6, 8), (1, 3)]:
        autoscaler.set_limits(*limits)
        targets.append(autoscaler.target)
    assert targets == [4, 6, 3]


def test_scaling_keeps_the_workers_that_are_ready() -> None:
    assert choose_slots({0: False, 1: True, 2: True}, 2) == {1, 2}
    assert choose_slots({1: True, 2: True}, 4) == {0, 1, 2, 3}


def test_streak_counts_each_record_once_and_ends_with_a_success_of_any_worker() -> None:
    streak = FailureStreak()
    assert [streak.add(worker, 5, record) for worker, record in [("a", 1), ("a", 2), ("a", 2)]] == [1, 2, 2]
    streak.observe("a", 4)
    assert streak.add("b", 0, 3) == 3
    streak.observe("b", 1)
    assert streak.add("a", 5, 4) == 1


def test_activity_covers_all_workers_and_only_the_window() -> None:
    window = ActivityWindow()
    assert window.summarize(0) is None
    window.add(1, ready_s=1, busy_s=1, calls=3, records=30)
    window.add(2, ready_s=3, busy_s=0, calls=1, records=2)
    assert window.summarize(2) == StageActivity(0.25, 8)
    window.add(ACTIVITY_WINDOW_S, ready_s=1, busy_s=0, calls=0, records=0)
    assert window.summarize(ACTIVITY_WINDOW_S + 2) == StageActivity(0, 0)


# Replacing a deployment

AWAITED, RETURNED = 0, LEASE_S  # The times before and after the end of the call of `map_topic`.


@pytest.mark.parametrize(
    ("now_s", "current_state", "own_state", "expected"),
    [
        (AWAITED, "running", "starting", Decision.WAIT),
        (AWAITED, "running", "ready", Decision.STORE),
        (RETURNED, "retrying", "ready", Decision.STORE),
        (AWAITED, "running", "failed", Decision.WAIT),
        (RETURNED, "running", "failed", Decision.WAIT),
        # There is no working version to protect.
        (RETURNED, "not running", "starting", Decision.STORE),
        (RETURNED, "failed", "failed", Decision.STORE),
        # A user has stopped or deleted the stage.
        (AWAITED, "stopped", "starting", Decision.STORE),
        (RETURNED, "stopping", "ready", Decision.WITHDRAW),
        (RETURNED, None, "ready", Decision.WITHDRAW),
    ],
)
def test_candidate_replaces_a_working_version_only_when_it_is_ready(now_s, current_state, own_state, expected) -> None:
    candidacy = Candidacy(0, "old", is_restarted=False)
    current_id = "old" if current_state else ""
    assert (
        candidacy.decide(now_s, current_id, current_state, own_state != "starting", own_state == "failed") is expected
    )


def test_first_deployment_is_stored_although_its_call_has_returned() -> None:
    assert Candidacy(0, "", is_restarted=False).decide(RETURNED, "", None, False, False) is Decision.STORE


def test_candidate_never_replaces_a_later_deployment() -> None:
    candidacy = Candidacy(0, "old", is_restarted=False)
    candidacy.supersede("later")
    assert candidacy.decide(AWAITED, "later", "running", True, False) is Decision.WITHDRAW
    # The later one can still fail, and this call would then have deployed nothing.
    assert candidacy.decide(AWAITED, "old", "running", True, False) is Decision.STORE
    candidacy.end_wait()
    assert candidacy.decide(AWAITED, "old", "running", True, False) is Decision.WITHDRAW


@pytest.mark.parametrize(
    ("current_id", "current_state"), [("later", "failed"), ("", None)], ids=["replaced", "deleted"]
)
@pytest.mark.parametrize("predecessor_id", ["old", ""])
def test_restarted_supervisor_does_not_take_its_stage_back(predecessor_id, current_id, current_state) -> None:
    candidacy = Candidacy(0, predecessor_id, is_restarted=True)
    assert candidacy.decide(AWAITED, current_id, current_state, True, False) is Decision.WAIT
    assert candidacy.decide(RETURNED, current_id, current_state, True, False) is Decision.WITHDRAW


def test_restarted_candidate_continues() -> None:
    assert Candidacy(0, "old", is_restarted=True).decide(RETURNED, "old", "running", True, False) is Decision.STORE
    first = Candidacy(0, "", is_restarted=True)
    first.renew_wait(1)
    assert first.decide(1, "", None, False, False) is Decision.STORE


def test_blockage_lasts_across_reasons_and_ends_with_progress() -> None:
    blockage = Blockage()
    blockage.observe(0, "waiting", "No GPU.")
    blockage.observe(1, "retrying", "No database.")
    assert not blockage.has_lasted(1) and blockage.has_lasted(PATIENCE_S)
    blockage.observe(PATIENCE_S, "starting", "")
    assert not blockage.has_lasted(2 * PATIENCE_S)


def test_loan_that_does_not_help_is_returned_and_tried_again_later() -> None:
    loan = Loan()
    loan.request(0, ["GPU"])
    steps = [
        (50, LoanResponse.PENDING, False, LoanState.REQUESTED),
        (51, LoanResponse.GRANTED, False, LoanState.GRANTED),
        (200, LoanResponse.GRANTED, False, LoanState.GRANTED),  # The model is loading.
        (201, LoanResponse.GRANTED, True, LoanState.RETURNING),
        (201 + LOAN_RETURN_S, LoanResponse.REFUSED, True, LoanState.PAUSED),
        (200 + LOAN_RETURN_S + LOAN_PAUSE_S, LoanResponse.REFUSED, True, LoanState.PAUSED),
        (201 + LOAN_RETURN_S + LOAN_PAUSE_S, LoanResponse.REFUSED, True, LoanState.AVAILABLE),
    ]
    for now_s, response, is_blocked, expected in steps:
        loan.advance(now_s, response, is_blocked)
        assert loan.state is expected, now_s


@pytest.mark.parametrize("response", [LoanResponse.REFUSED, None])
def test_candidate_does_not_wait_for_a_loan_that_it_cannot_get(response) -> None:
    loan = Loan()
    loan.request(0, ["GPU"])
    loan.advance(LEASE_S, response, is_blocked=False)
    assert not loan.is_open


def test_candidates_share_one_lent_worker_which_returns_when_they_die() -> None:
    successors = Successors()
    successors.update(0, "a", "", wants_worker=True, workers=3, failure="")
    successors.update(1, "a", "", wants_worker=True, workers=2, failure="")
    successors.update(2, "b", "", wants_worker=True, workers=2, failure="")
    successors.update(3, "a", "", wants_worker=False, workers=2, failure="")
    assert successors.worker_limit(3) == 2 and successors.note(3)
    assert (successors.worker_limit(2 + LEASE_S), successors.note(2 + LEASE_S)) == (None, "")


def test_failure_of_a_candidate_is_reported_until_the_next_deployment() -> None:
    successors = Successors()
    successors.update(0, "a", "", wants_worker=False, workers=1, failure="No model.\nTraceback")
    assert successors.failed_id == "a" and successors.note(10 * LEASE_S).endswith("No model.")
    successors.update(10 * LEASE_S, "b", "", wants_worker=False, workers=1, failure="")
    assert (successors.failed_id, successors.note(10 * LEASE_S)) == ("", "")
