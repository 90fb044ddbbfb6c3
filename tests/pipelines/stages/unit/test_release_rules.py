"""The coordinator's rules for trials, fallbacks, rollbacks and late requests."""

from __future__ import annotations

from typing import Any

import pytest

from rayqueue.common.protocol.stages import (
    ControlChange,
    Deployment,
    FailedDeployment,
    Release,
    StageEntry,
    UpdateStageRequest,
)
from rayqueue.pipelines.stages.control.rollout import LEASE_S, Rollout, Step
from rayqueue.server.groups.releases import may_deploy, updated_release
from rayqueue.server.groups.stages import updated_entry


class Stage:
    """Applies requests as `StageManager` does. The version "1" runs at first, and each request takes 1 ms."""

    def __init__(self) -> None:
        self.entry: StageEntry | None = None
        self.release = Release()
        self._now_ms = 0
        self.deploy("1", replaces_running=False)

    def send(self, sender: str = "", **fields: Any) -> None:
        self._now_ms += 1
        request = UpdateStageRequest("group", deployment_id=sender, **fields)
        if not may_deploy(self.release, self.entry, request):
            request.deployment = None
        entry = updated_entry(self.entry, request, self._now_ms)
        self.release = updated_release(self.release, self.entry, entry, request)
        self.entry = entry

    def deploy(self, version: str, replaces_running: bool = True, **fields: Any) -> None:
        deployment = Deployment(version, "stage", "source", "target", "", 1, 1)
        self.send(version, deployment=deployment, replaces_running=replaces_running, **fields)

    def release_good(self, version: str) -> None:
        self.deploy(version)
        self.send(version, has_passed_trial=True)

    def fail(self, version: str) -> None:
        self.send(version, failure=FailedDeployment(version, "", "It has failed."))

    def roll_back(self, version: str) -> None:
        self.send(change=ControlChange("source", rolls_back=version))

    @property
    def state(self) -> tuple[str, str, bool, bool]:
        """The columns of the table in the documentation of `releases`."""
        release = self.release
        return self.entry.deployment.deployment_id, release.previous_id, release.is_on_trial, release.wants_previous


def test_failed_trial_returns_to_the_last_version_that_has_passed_one() -> None:
    stage = Stage()
    assert stage.state == ("1", "", False, False)
    stage.release_good("2")
    assert stage.state == ("2", "1", False, False)
    stage.deploy("3")
    stage.deploy("4")
    stage.send("3", has_passed_trial=True)
    assert stage.state == ("4", "2", True, False)
    stage.fail("4")
    assert stage.state == ("4", "2", True, True)
    stage.deploy("2", replaces_running=False, is_return=True)
    assert stage.state == ("2", "1", False, False) and stage.release.failure_of("4")
    stage.send(change=ControlChange("source", forgets_failure="4"))
    assert stage.release.failure is None


@pytest.mark.parametrize("version", ["2", "candidate"])
def test_failure_outside_a_trial_causes_no_fallback(version: str) -> None:
    stage = Stage()
    stage.release_good("2")
    stage.fail(version)
    stage.deploy("1", is_return=True)
    assert stage.state == ("2", "1", False, False)


def test_rollback_exchanges_the_versions_and_its_late_copy_changes_nothing() -> None:
    stage = Stage()
    stage.release_good("2")
    stage.roll_back("2")
    stage.deploy("1", is_return=True)
    stage.roll_back("2")
    stage.deploy("2")
    assert stage.state == ("1", "2", False, False)


def test_failed_return_ends_the_rollback() -> None:
    stage = Stage()
    stage.release_good("2")
    stage.roll_back("2")
    stage.fail("1")
    assert stage.state == ("2", "1", False, False) and stage.release.failure_of("1")


def test_late_deployment_does_not_replace_a_later_one() -> None:
    stage = Stage()
    replaced_ms = stage.entry.deployed_ms
    stage.deploy("3", replaced_ms=replaced_ms)
    stage.deploy("2", replaced_ms=replaced_ms)
    assert stage.state == ("3", "1", True, False)
    stage.fail("3")
    stage.deploy("1", replaces_running=False, is_return=True)
    stage.deploy("2", replaced_ms=replaced_ms)
    assert stage.state == ("1", "", False, False)


def test_only_a_deployment_that_has_seen_a_stop_replaces_the_stopped_one() -> None:
    stage = Stage()
    stage.deploy("2")
    stage.fail("2")
    stage.send("2", stop_timeout_ms=0)
    stage.deploy("1", replaces_running=False, is_return=True)
    stage.deploy("3")
    assert stage.entry.stop_timeout_ms == 0
    stage.deploy("3", replaces_running=False)
    assert stage.state[0] == "3" and not stage.release.is_on_trial


def test_restarted_candidate_replaces_a_stopped_stage_only_for_a_waiting_caller() -> None:
    rollout = Rollout(0, "1", is_restarted=True)
    assert rollout.decide(1, "1", "stopped", is_ready=True, has_failed=False).step is Step.WAIT
    assert rollout.decide(LEASE_S, "1", "stopped", is_ready=True, has_failed=False).step is Step.WITHDRAW
    rollout.on_caller_poll(LEASE_S, will_return=False)
    assert rollout.decide(LEASE_S, "1", "stopped", is_ready=True, has_failed=False).step is Step.STORE
