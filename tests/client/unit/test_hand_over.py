"""A member that does not poll, against a scripted coordinator and a scripted application."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from rayqueue.client.consumer.interactive import InteractiveSession, current_session
from rayqueue.client.consumer.membership import MemberState
from rayqueue.client.network.scheduler import Future
from rayqueue.common.protocol.groups import AssignedTopic, DescribeGroupResponse, MemberDescription
from tests.client.unit.scripted_group import TOPIC_ID, ScriptedClient, partitions

MAIN_THREAD, OTHER_THREAD = 1, 2


class Application(ScriptedClient):
    """A member whose application has finished all of its partitions, or none."""

    def __init__(
        self, *numbers: int, is_finished: bool = False, session: InteractiveSession | None = None, **settings: Any
    ) -> None:
        self.is_finished = is_finished
        self.has_running_task = False
        self.returned = 0
        self.commit: Future[None] = Future()
        self.commit.set_result(None)
        super().__init__(self, session, **settings)
        self.join(*numbers)

    def count_returned(self) -> int:
        return self.returned

    def is_task_running(self) -> bool:
        return self.has_running_task

    async def hand_over(self) -> bool:
        if self.is_finished:
            self.membership.release(self.membership.to_release())
        return self.is_finished

    def is_blocking(self) -> bool:
        return bool(self.membership.to_release())

    async def commit_processed(self) -> None:
        await self.commit

    def describe_group(self, awaited: list[int]) -> None:
        """Responds that this member is revoking partition 1, and that another member waits for some partitions."""

        def member(member_id: str, *numbers: list[int]) -> MemberDescription:
            lists = [[AssignedTopic(TOPIC_ID, "t", part)] for part in numbers]
            return MemberDescription(member_id, "", "host", "app", 2, ["t"], *lists, 0, 0, 0)

        members = [member(self.membership.member_id, [0], [1], [0]), member("other", [], [], awaited)]
        self.answer(DescribeGroupResponse("g", "Reconciling", 2, "uniform", 1, 1, members, []))

    @property
    def has_left(self) -> bool:
        return self.membership.state is not MemberState.STABLE


@pytest.mark.parametrize("obstacle", [None, "records", "poll"])
def test_idle_member_hands_over_a_finished_partition(obstacle):
    client = Application(0, 1, is_finished=obstacle != "records")
    client.membership.polling = obstacle == "poll"
    client.respond(2, [0])
    client.advance(2, respond=True)
    assert client.membership.owned == (partitions(0, 1) if obstacle else partitions(0))


@pytest.mark.parametrize("awaited", [[], [1]])
def test_overdue_member_leaves_only_if_another_member_waits(awaited):
    client = Application(0, 1, max_poll_interval_ms=10_000)
    client.respond(2, [0])
    client.advance(9, respond=True)
    assert not client.requests
    client.advance(2, respond=True)
    client.describe_group(awaited)
    assert client.membership.lost == (partitions(0, 1) if awaited else {})


def test_loop_that_takes_prepared_messages_is_not_overdue():
    client = Application(0, 1, max_poll_interval_ms=10_000)
    for _ in range(30):
        client.returned += 1
        client.advance(1, respond=True)
    client.respond(2, [0])
    client.advance(5, respond=True)
    assert not client.requests and not client.has_left


@pytest.mark.parametrize("polls", [False, True])
def test_member_commits_before_it_leaves_and_stays_if_it_polls_meanwhile(polls):
    client = Application(0, 1, max_poll_interval_ms=10_000)
    client.commit = Future()
    client.advance(60, respond=True)
    client.respond(2, [0])
    client.advance(1.5, respond=True)
    client.describe_group([1])
    assert not client.has_left
    client.membership.polled = polls
    client.commit.set_result(None)
    client.run_due()
    assert client.has_left != polls


def poll_only(successor: Application, older: Application, seconds: int) -> None:
    for _ in range(seconds):
        successor.membership.polled = True
        successor.advance(1, respond=True)
        older.advance(1, respond=not older.has_left)


@pytest.mark.parametrize("assignment", [[0], [0, 1], [0, 1, 2]], ids=["revoked", "standby", "never acquired"])
def test_member_leaves_with_all_partitions_for_its_successor(assignment):
    session = InteractiveSession(MAIN_THREAD)
    older = Application(0, 1, is_finished=True, session=session)
    successor = Application(*([3] if 2 in assignment else []), session=session)
    older.respond(2, assignment)
    poll_only(successor, older, 2)
    assert older.membership.owned == partitions(0, 1)
    poll_only(successor, older, 2)
    assert older.membership.lost == partitions(0, 1)


@pytest.mark.parametrize(
    "difference",
    ["script", "older", "newer", "pool", "group", "cluster", "topic", "task", "turns", "order", "not waiting"],
)
def test_member_stays_unless_a_successor_waits(difference):
    session = None if difference == "script" else InteractiveSession(MAIN_THREAD)
    older = Application(0, session=session)
    newer = Application(
        *([1] if difference == "not waiting" else []),
        session=session,
        group_id="other" if difference == "group" else "g",
    )
    older.has_running_task = difference == "task"
    for member in {"older": [older], "newer": [newer], "pool": [older, newer]}.get(difference, []):
        member.membership.thread = OTHER_THREAD
    if difference == "cluster":
        newer.metadata.network.use_cluster("other")
    elif difference == "topic":
        newer.membership.subscribe(["other"])
    elif difference == "turns":
        older.membership.newer_members = ()
    elif difference == "order":
        newer.respond(2, [1])
        older, newer = newer, older
    poll_only(newer, older, 10)
    assert not older.has_left


def test_member_stays_while_its_thread_polls_neither_member():
    session = InteractiveSession(MAIN_THREAD)
    older = Application(0, 1, session=session)
    successor = Application(session=session)
    older.respond(2, [0])
    poll_only(successor, older, 1)
    successor.advance(2, respond=True)
    older.advance(30, respond=True)
    assert not older.has_left


def test_only_the_main_thread_of_an_interactive_interpreter_has_a_session(monkeypatch):
    assert current_session() is None
    monkeypatch.setattr(sys, "ps1", ">>> ", raising=False)
    assert current_session() is current_session() is not None
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(current_session).result() is None
