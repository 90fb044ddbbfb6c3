"""The entry of a stage at its group coordinator."""

from __future__ import annotations

from typing import Any

import pytest

from rayqueue.common.protocol.groups import DeleteGroupRequest, RayProcess
from rayqueue.common.protocol.share import ShareHeartbeatRequest
from rayqueue.common.protocol.stages import (
    DRAIN_LEASE_MS,
    FINAL_STATES,
    ControlChange,
    Deployment,
    LetterAccount,
    LetterRange,
    StageControl,
    StageEntry,
    StageReport,
    UpdateStageRequest,
)
from rayqueue.errors import (
    ConfigError,
    GroupNotEmpty,
    GroupNotFound,
    NotGroupCoordinator,
    StaleMemberEpoch,
)
from rayqueue.server.groups.share_group_manager import ShareHeartbeat
from tests.server.groups.unit.harness import Member, Shard, join_all, topic_id

TOPICS = {"t": 2}
RUNNING = StageReport("running")


@pytest.fixture
def shard() -> Shard:
    """A shard whose group "g" has the deployment "first"."""
    shard = Shard(TOPICS, offsets_retention_ms=10_000, retention_check_interval_ms=5_000)
    deploy(shard, "first")
    return shard


def update(shard: Shard, deployment_id: str = "", **fields: Any) -> StageEntry:
    return shard.call(UpdateStageRequest("g", deployment_id=deployment_id, **fields)).entry


def deploy(shard: Shard, deployment_id: str, source: str = "t", **fields: Any) -> StageEntry:
    return update(shard, deployment=Deployment(deployment_id, "embed", source, "out", "dlq", 1, 2), **fields)


def stored_records(shard: Shard) -> int:
    return len(shard.log) - shard.barriers()


def letters(start: int, end: int, partition: int = 0) -> LetterRange:
    return LetterRange(topic_id("dlq"), partition, start, end)


def test_only_a_deployment_creates_an_entry():
    shard = Shard(TOPICS)
    assert (
        update(shard, "first", report=RUNNING, stop_timeout_ms=0, concurrency=(1, 1), letters=[letters(0, 1)]) is None
    )
    with pytest.raises(GroupNotFound):
        shard.describe()
    entry = deploy(shard, "first")
    assert (entry.report.state, entry.deployed_ms) == ("starting", shard.wall_ms)
    assert shard.describe().stage.entry == entry


def test_new_deployment_keeps_only_the_resent_letters(shard: Shard):
    failure = StageReport("failed", "A reason.", "A traceback")
    update(shard, "first", report=failure, stop_timeout_ms=5, concurrency=(3, 4), letters=[letters(1, 7)])
    shard.advance(1_000)
    entry = deploy(shard, "second")
    assert entry == StageEntry(entry.deployment, shard.wall_ms, StageReport(), None, [letters(1, 7)])
    assert (entry.deployment.deployment_id, entry.deployment.max_workers) == ("second", 2)
    assert shard.describe().stage.since_report_ms == 0


def test_repeated_requests_store_nothing(shard: Shard):
    entry = update(shard, "first", report=RUNNING, concurrency=(3, 4))
    records = stored_records(shard)
    assert deploy(shard, "first") == entry
    assert update(shard, "first", report=RUNNING) == entry
    assert stored_records(shard) == records


def test_invalid_change_has_no_effect(shard: Shard):
    before = shard.describe().stage.entry
    with pytest.raises(ConfigError):
        deploy(shard, "second", source="other")
    with pytest.raises(ConfigError):
        update(shard, "first", report=RUNNING, concurrency=(2, 1))
    assert shard.describe().stage.entry == before


def test_replaced_deployment_can_neither_report_nor_stop(shard: Shard):
    entry = deploy(shard, "second")
    shard.advance(3_000)
    assert update(shard, "first", report=StageReport("stopped"), stop_timeout_ms=0) == entry
    assert shard.describe().stage.since_report_ms == 3_000
    assert update(shard, "second", report=RUNNING).report == RUNNING
    assert shard.describe().stage.since_report_ms == 0


def test_request_of_a_user_is_no_sign_of_the_supervisor(shard: Shard):
    shard.advance(3_000)
    update(shard, "first", stop_timeout_ms=0, concurrency=(1, 1), letters=[letters(0, 1)])
    assert shard.describe().stage.since_report_ms == 3_000


@pytest.mark.parametrize("state", FINAL_STATES)
def test_restarted_supervisor_cannot_leave_a_final_state(shard: Shard, state: str):
    update(shard, "first", report=StageReport(state))
    assert update(shard, "first", report=RUNNING).report.state == state


def test_ranges_of_letters_only_advance(shard: Shard):
    update(shard, letters=[letters(0, 5), letters(0, 2, partition=1)])
    update(shard, letters=[letters(3, 3)])
    assert update(shard, letters=[letters(0, 4)]).letters == [letters(3, 5), letters(0, 2, partition=1)]
    assert update(shard, letters=[letters(8, 0)]).letters[0] == letters(8, 8)


@pytest.mark.parametrize(("deployment_id", "survivors"), [("first", ["busy"]), ("replaced", [])])
def test_current_supervisor_renews_the_sessions_of_busy_workers(shard: Shard, deployment_id: str, survivors: list[str]):
    join_all(
        *(
            Member(shard, name, "t", session_timeout_ms=6_000, ray_process=RayProcess("", name))
            for name in ("busy", "b")
        )
    )
    for _ in range(10):
        shard.advance(1_000)
        update(shard, deployment_id, report=RUNNING, busy_actors=["busy"])
    assert [member.member_id for member in shard.describe().members] == survivors


def test_next_coordinator_loads_the_entry_and_waits_anew_for_a_report(shard: Shard):
    entry = update(shard, "first", report=StageReport("retrying", "A reason."), letters=[letters(0, 3)])
    shard.advance(60_000)
    successor = shard.successor(TOPICS)
    successor.advance(2_000)
    stage = successor.describe().stage
    assert (stage.entry, stage.since_report_ms) == (entry, 2_000)


def test_group_of_a_stage_never_expires(shard: Shard):
    shard.set_offsets({"t": 5})
    shard.set_offsets({"t": 5}, group_id="plain")
    shard.advance(60_000)
    assert shard.machine.state.groups.keys() == {"g"}
    assert shard.offsets() == {("t", 0): 5}


def test_deleting_the_group_deletes_the_stage_and_frees_its_source(shard: Shard):
    (member,) = join_all(Member(shard, "a", "t"))
    with pytest.raises(GroupNotEmpty):
        shard.call(DeleteGroupRequest("g"))
    member.leave()
    shard.call(DeleteGroupRequest("g"))
    assert update(shard, "first", report=RUNNING) is None
    assert shard.successor(TOPICS).machine.state.groups == {}
    assert deploy(shard, "second", source="other").deployment.source == "other"


def test_stage_and_share_group_exclude_each_other(shard: Shard):
    heartbeat = ShareHeartbeat(ShareHeartbeatRequest("g", "a", 0, ["t"]), 45_000, 5_000)
    with pytest.raises(GroupNotFound):
        shard.call(heartbeat)
    other = Shard(TOPICS)
    other.call(heartbeat)
    with pytest.raises(GroupNotFound):
        deploy(other, "first")


# The state that outlasts a deployment


def change(shard: Shard, **fields: Any) -> None:
    update(shard, change=ControlChange("t", **fields))


def control(shard: Shard) -> StageControl:
    return shard.describe().stage.control


def test_pause_outlasts_a_deployment_and_a_failover_and_keeps_workers_out(shard: Shard):
    deploy(shard, "first")
    change(shard, is_paused=True)
    deploy(shard, "second")
    successor = shard.successor(TOPICS)
    worker = Member(successor, "worker", "t")
    assert worker.join().error == NotGroupCoordinator.code
    change(successor, is_paused=False)
    assert not worker.join().error


def test_working_version_outlasts_a_deployment_and_a_failover_but_not_a_failure(shard: Shard):
    update(shard, "first", working_version="good")
    deploy(shard, "second")
    update(shard, "first", working_version="replaced")
    successor = shard.successor(TOPICS)
    assert control(successor).working_version == "good"
    update(successor, "second", report=StageReport("failed"), working_version="good")
    assert control(successor).working_version == ""


def test_workers_wait_for_a_count_that_began_after_the_last_seek(shard: Shard):
    deploy(shard, "first")
    shard.set_offsets({"t": 5})
    outdated = LetterAccount(control(shard).account.revision)
    shard.set_offsets({"t": 0})
    with pytest.raises(StaleMemberEpoch):
        change(shard, account=outdated)
    worker = Member(shard, "worker", "t")
    assert worker.join().error == NotGroupCoordinator.code
    change(shard, account=LetterAccount(control(shard).account.revision))
    assert not worker.join().error
    worker.commit_owned(3)
    assert not control(shard).account.is_stale


def test_resend_invalidates_a_concurrent_discard(shard: Shard):
    discard = ControlChange("t", account=LetterAccount(control(shard).account.revision, count=3))
    update(shard, letters=[letters(0, 3)])
    with pytest.raises(StaleMemberEpoch):
        update(shard, letters=[letters(3, 3)], change=discard)
    assert update(shard).letters == [letters(0, 3)]


@pytest.mark.parametrize("is_interrupted", [True, False])
def test_drain_ends_with_its_seek_or_its_lease(shard: Shard, is_interrupted: bool):
    deploy(shard, "first")
    change(shard, drains=True)
    assert shard.call(UpdateStageRequest("g")).is_draining
    if is_interrupted:
        shard.advance(DRAIN_LEASE_MS)
    else:
        shard.set_offsets({"t": 0})
    assert not shard.call(UpdateStageRequest("g")).is_draining


def test_last_ten_deployments_are_recorded_once_with_their_offsets(shard: Shard):
    for number in range(1, 13):
        deploy(shard, str(number))
        update(shard, str(number), function="Embedder", first_offsets=[(topic_id("t"), 1, 7)])
        shard.set_offsets({"t": number})
        update(shard, str(number), function="Embedder")  # Ray has restarted the supervisor.
    recorded = [(one.number, one.offsets) for one in control(shard).deployments]
    assert recorded == [(number, [number - 1, 7]) for number in range(3, 13)]
