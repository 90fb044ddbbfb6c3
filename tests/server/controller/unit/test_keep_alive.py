"""A busy leader sends heartbeats and stays in office. A hung or isolated one does not."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from rayqueue.common.metadata.state import MetadataImage
from rayqueue.common.protocol import controller as rpc
from rayqueue.server.controller.node import KEEP_ALIVE_MAX_MS, KeepAlive
from rayqueue.server.raft.messages import RECORDS, AnyMessage, AppendResponse, Entry, Propose, Read, ReadReady
from tests.server.controller.unit.harness import Cluster, create, spec
from tests.server.raft.unit.harness import A, B, C, SingleNode

PARTITIONS = 50


def work(node: SingleNode, duration_ms: int) -> dict[int, list[AnyMessage]]:
    """Makes progress for one iteration of the loop, and returns the heartbeats by the time since its start."""
    keep_alive = KeepAlive(node.now_ms)
    sent = {}
    for elapsed_ms in range(0, duration_ms + 1, 10):
        if heartbeats := keep_alive.on_progress(node.raft, node.now_ms + elapsed_ms):
            sent[elapsed_ms] = heartbeats
    node.wait(duration_ms)
    return sent


def test_busy_leader_sends_heartbeats_and_stays_active() -> None:
    leader = SingleNode().elect()
    sent = work(leader, 5_000)
    assert list(sent) == list(range(100, 5_001, 100))
    assert [heartbeat.to for heartbeat in sent[100]] == [B, C]
    assert leader.raft.is_active


def test_busy_follower_responds_without_acknowledging_entries_and_does_not_campaign() -> None:
    follower = SingleNode()
    follower.append(B, 2, (1, 1))
    assert work(follower, 5_000)[100] == [AppendResponse(A, B, 2, 0, 0)]
    assert follower.raft.leader == B
    follower.wait(1_000)
    assert follower.raft.role.name == "pre-candidate"


def test_busy_follower_without_a_leader_sends_nothing() -> None:
    assert not work(SingleNode(), 500)


def test_endless_loop_ends_the_heartbeats() -> None:
    leader = SingleNode().elect()
    assert max(work(leader, 2 * KEEP_ALIVE_MAX_MS)) == KEEP_ALIVE_MAX_MS
    assert not leader.raft.is_active


def test_isolated_leader_steps_down_although_it_is_often_busy() -> None:
    leader = SingleNode().elect()
    for _ in range(5):
        work(leader, 500)
        leader.wait(200)
    assert not leader.raft.is_active


def test_heartbeat_commits_no_entry_and_confirms_no_read() -> None:
    leader = SingleNode().elect()
    leader.step(Propose(1, b"new"))
    leader.step(Read(2))
    commit = leader.raft.commit
    heartbeat = work(leader, 100)[100][0]
    follower = SingleNode()
    follower.append(C, 1, (1, 1), Entry(2, 1, RECORDS, b"stale"), Entry(3, 1, RECORDS, b"stale"))
    follower.raft.me = B
    follower.step(heartbeat)
    (response,) = follower.sent(AppendResponse)
    assert (follower.raft.leader, follower.raft.commit, response.rejected) == (A, 0, False)
    leader.step(response)
    assert leader.raft.commit == commit and not leader.emitted(ReadReady)


@pytest.mark.parametrize(
    ("command", "partitions"),
    [
        (rpc.CreateTopicsRequest([spec("u", PARTITIONS)], validate_only=True), 2 * PARTITIONS),
        (create(spec("u", PARTITIONS)), 3 * PARTITIONS),
        (rpc.MetadataRequest(None), PARTITIONS),
        (rpc.ElectLeadersRequest(None), 2 * PARTITIONS),
        (rpc.DeleteTopicsRequest(["t"]), PARTITIONS),
    ],
)
def test_each_pass_over_the_partitions_reports_progress(command: object, partitions: int) -> None:
    cluster = Cluster(partitions=PARTITIONS)
    cluster.controller.validate = lambda: None  # It makes further passes.
    cluster.state.on_progress = on_progress = Mock()
    cluster.send(command)
    assert on_progress.call_count >= partitions


def test_copy_of_the_image_for_a_new_controller_reports_progress() -> None:
    on_progress = Mock()
    MetadataImage.load(Cluster(partitions=PARTITIONS).controller.image.dump(), on_progress)
    assert on_progress.call_count >= PARTITIONS
