"""The rules by which the deployments of a stage replace each other. They change nothing themselves.

The coordinator keeps the previous deployment, whose supervisor stands by without workers. It never switches to that
deployment. It only stores the request, and that supervisor deploys itself again. A supervisor that has died can
therefore not take the place of a running one. During a trial, it also keeps the deployment before that.

For example, with the deployments 1 to 4::

    event                           current     previous    is_on_trial    wants_previous
    1 is deployed                   1           -           no             no
    2 replaces it, and succeeds     2           1           no             no
    3 replaces it                   3           2           yes            no
    4 replaces it                   4           2           yes            no
    4 fails                         4           2           yes            yes
    2 returns                       2           1           no             no
"""

from __future__ import annotations

from msgspec.structs import replace

from rayqueue.common.protocol.stages import FailedDeployment, Release, StageEntry, UpdateStageRequest


def may_deploy(release: Release, entry: StageEntry | None, request: UpdateStageRequest) -> bool:
    """Returns whether to apply the deployment of a request. A late copy of a request must not undo a later change."""
    if request.deployment is None:
        return False
    is_replaced = request.replaced_ms not in (None, 0 if entry is None else entry.deployed_ms)
    is_stopped = entry is not None and (entry.stop_timeout_ms is not None or entry.report.state == "stopped")
    # The supervisor has not seen the user's last command. It decides again when it receives the entry.
    if is_replaced or (is_stopped and (request.replaces_running or request.is_return)):
        return False
    deployment_id = request.deployment.deployment_id
    if request.is_return:
        return release.wants_previous and deployment_id == release.previous_id
    return deployment_id not in filter(None, (*release.standby_ids, release.withdrawn_id))


def updated_release(
    release: Release, replaced: StageEntry | None, entry: StageEntry, request: UpdateStageRequest
) -> Release:
    """Returns the release after a request that has changed the entry from `replaced` to `entry`."""
    current_id = entry.deployment.deployment_id
    if replaced is not None and replaced.deployment.deployment_id != current_id:
        release = _after_replacement(release, replaced, request)
    if request.has_passed_trial and request.deployment_id == current_id:
        release = replace(release, is_on_trial=False, before_previous=None)
    if request.failure is not None:
        release = _after_failure(release, request.failure, current_id)
    if (change := request.change) is not None:
        if change.rolls_back == current_id and release.previous is not None:
            release = replace(release, wants_previous=True, failure=release.failure_of(current_id))
        if change.forgets_failure and release.failure_of(change.forgets_failure):
            release = replace(release, failure=None)
    return release


def _after_replacement(release: Release, replaced: StageEntry, request: UpdateStageRequest) -> Release:
    # A version on trial may be broken too, so the one before it stays the way back.
    has_worked = request.replaces_running and not release.is_on_trial
    if request.is_return:
        previous = replaced.deployment if has_worked else release.before_previous
        return Release(previous, withdrawn_id=replaced.deployment.deployment_id, failure=release.failure)
    kept = Release(release.previous, withdrawn_id=release.withdrawn_id)
    if has_worked:
        return replace(kept, previous=replaced.deployment, is_on_trial=True, before_previous=release.previous)
    return (
        replace(kept, is_on_trial=True, before_previous=release.before_previous) if request.replaces_running else kept
    )


def _after_failure(release: Release, failure: FailedDeployment, current_id: str) -> Release:
    if failure.deployment_id == current_id:
        return replace(release, failure=failure, wants_previous=True) if release.is_on_trial else release
    if failure.deployment_id == release.previous_id:  # It cannot return, so the current deployment continues.
        return replace(release, failure=failure, wants_previous=False)
    # The error of the trial is what the user needs to see during a fallback.
    return release if release.wants_previous else replace(release, failure=failure)
