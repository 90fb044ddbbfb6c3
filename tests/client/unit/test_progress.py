"""When a group member counts as stuck, and how it adapts its session to pauses of its process."""

from __future__ import annotations

import pytest

from rayqueue.client.consumer.progress import MemberProgress
from rayqueue.common.config.clients import ConsumerConfig


@pytest.fixture
def progress() -> MemberProgress:
    settings = {"group.id": "g", "session.timeout.ms": 10_000, "max.poll.interval.ms": 100_000}
    return MemberProgress(ConsumerConfig.parse(settings))


def test_failures_are_a_problem_until_the_positions_advance(progress):
    progress.on_success((5,))
    progress.on_failure("first", now=0)
    progress.on_success((5,))  # A transaction without records.
    progress.on_failure("second", now=99)
    assert progress.problem(99) == ""
    assert "second" in progress.problem(100)
    progress.on_success((6,))
    progress.on_failure("third", now=101)
    assert progress.problem(200) == ""


def test_session_covers_a_recent_pause_and_then_returns_to_its_setting(progress):
    progress.on_tick(pause=1, now=10)
    assert progress.session_timeout_ms == 10_000
    progress.on_tick(pause=20, now=40)
    progress.on_tick(pause=0, now=140)
    assert progress.session_timeout_ms == 50_000
    progress.on_tick(pause=0, now=141)
    assert progress.session_timeout_ms == 10_000


def test_only_repeated_pauses_beyond_the_poll_interval_are_a_problem(progress):
    progress.on_tick(pause=3600, now=3600)
    assert (progress.session_timeout_ms, progress.problem(3600)) == (100_000, "")
    progress.on_tick(pause=200, now=3801)
    assert progress.problem(3801)
    progress.on_tick(pause=0, now=3902)
    assert progress.problem(3902) == ""
