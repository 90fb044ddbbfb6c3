"""The client side of group membership, against a scripted coordinator."""

from __future__ import annotations

import logging

import pytest

from rayqueue import errors
from rayqueue.client.consumer.membership import MemberState
from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.groups import (
    JOIN_EPOCH,
    LEAVE_EPOCH,
    LEAVE_STATIC_EPOCH,
    AssignedTopic,
    DescribeGroupResponse,
    GroupCoordinatorAddress,
    MemberDescription,
)
from tests.client.unit.scripted_group import TOPIC_ID, ScriptedClient, partitions


def member_of(*numbers: int, **settings: object) -> ScriptedClient:
    client = ScriptedClient(**settings)
    client.join(*numbers)
    return client


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]


# Joining and reconciling


def test_first_heartbeat_has_the_settings_and_later_ones_only_the_epoch():
    client = member_of(0, client_id="app", partition_assignment="range")
    join = client.heartbeats[0]
    assert (join.member_epoch, join.topics, join.owned) == (JOIN_EPOCH, ["t"], [])
    assert (join.client_id, join.assignor, join.session_timeout_ms) == ("app", "range", 45_000)
    client.heartbeats.clear()
    client.advance(10, respond=True)
    assert [(beat.member_epoch, beat.topics, beat.owned) for beat in client.heartbeats] == [(1, None, None)] * 3


def test_coordinator_can_shorten_the_heartbeat_interval():
    client = member_of()
    client.respond(1, heartbeat_interval_ms=100)
    client.heartbeats.clear()
    client.advance(0.15)
    assert len(client.heartbeats) == 1


def test_member_does_not_join_again_before_the_first_response():
    client = ScriptedClient()
    client.subscribe()
    client.membership.subscribe(["t", "u"])
    client.advance(4)
    assert len(client.heartbeats) == 1
    client.respond(1, [])
    assert (client.heartbeats[-1].member_epoch, client.heartbeats[-1].topics) == (1, ["t", "u"])


def test_revoked_partition_is_reported_as_owned_until_it_is_released():
    client = member_of(0, 1)
    member, changes = client.membership, client.changes
    client.respond(2, [1, 2])
    assert client.changes > changes
    assert (member.to_release(), member.to_acquire()) == (partitions(0), partitions(2))
    client.advance(4, respond=True)
    assert (client.heartbeats[-1].member_epoch, client.heartbeats[-1].owned) == (2, list(partitions(0, 1)))
    member.release(partitions(0))
    client.run_due()
    assert client.heartbeats[-1].owned == list(partitions(1))


def test_partition_that_was_revoked_before_it_was_acquired_cannot_be_acquired():
    client = member_of()
    client.respond(2, [0])
    offered = client.membership.to_acquire()
    client.respond(3, [])
    assert (offered, client.membership.acquire(offered)) == (partitions(0), {})


def test_partitions_of_an_unsubscribed_topic_must_be_released():
    client = member_of(0)
    client.membership.subscribe(["u"])
    client.run_due()
    assert (client.heartbeats[-1].topics, client.membership.to_release()) == (["u"], partitions(0))


def test_initial_partitions_are_those_of_the_first_subscription():
    client = member_of()

    def subscribe(pattern: str, **counts: int) -> dict[str, int]:
        for name, count in counts.items():
            client.metadata.topics[name] = TopicInfo(name, name.encode(), UNTYPED, {}, [None] * count)
        client.membership.subscribe([], {pattern: list(counts)})
        client.run_due()
        (subscription,) = client.heartbeats[-1].subscriptions
        return {topic.topic: topic.partitions for topic in subscription.initial_topics}

    assert subscribe("^a", a1=1) == {"a1": 1}
    assert subscribe("^a", a1=2, a2=3) == {"a1": 1}
    assert subscribe("^.", a1=2, a2=3, b=4) == {"a1": 1, "a2": 0, "b": 4}


# Failures


@pytest.mark.parametrize("error", [errors.UnknownMember, errors.StaleMemberEpoch])
def test_fenced_member_loses_its_partitions_and_rejoins_on_a_new_connection(error):
    client = member_of(0)
    member = client.membership
    client.reject(error)
    assert [connection.closed for connection in client.connections] == [True, False]
    assert (client.heartbeats[-1].member_epoch, client.heartbeats[-1].owned) == (JOIN_EPOCH, [])
    client.respond(5, [0])
    assert (member.commit_epoch, member.to_acquire()) == (JOIN_EPOCH, {})
    assert member.take_lost() == partitions(0)
    assert (member.commit_epoch, member.to_acquire()) == (5, partitions(0))


@pytest.mark.parametrize("error", [errors.UnknownMember, errors.NotGroupCoordinator])
def test_repeated_rejections_are_backed_off(error):
    client = member_of(0)
    client.reject(error)
    client.reject(error)
    assert len(client.connections) == 2
    client.advance(2)
    assert len(client.connections) == 3


def test_member_keeps_its_partitions_on_a_new_coordinator_and_ignores_the_old_one():
    client = member_of(0)
    old, client.address = client.address, GroupCoordinatorAddress(0, 2, "host", 2, "second", 2)
    client.connection.close()
    client.run_due()
    beat = client.heartbeats[-1]
    assert (client.lookups[-1], client.connection.broker_id) == (1, 2)
    assert (beat.member_epoch, beat.topics, beat.owned) == (1, ["t"], list(partitions(0)))
    client.respond(1, coordinator_epoch=2)
    client.address = old
    client.respond(7, [], coordinator_epoch=1)
    client.advance(10)
    assert (client.membership.epoch, client.membership.to_release(), len(client.connections)) == (1, {}, 2)


def test_session_counts_from_the_sending_of_the_last_answered_heartbeat(caplog):
    client = member_of(0)
    client.advance(10)  # The first unanswered heartbeat is sent after 3 s.
    client.respond(1)
    while client.now < 47:
        client.advance(1)
        client.reject(errors.NotGroupCoordinator)
    assert client.membership.owned == partitions(0)
    assert len(warnings(caplog)) == 1
    client.advance(1.1)
    assert (client.membership.owned, client.membership.lost) == ({}, partitions(0))


def test_frozen_coordinator_is_abandoned_before_the_session_expires():
    client = member_of(0)
    client.advance(20)
    assert (len(client.connections), client.membership.owned) == (2, partitions(0))


def test_fatal_error_lasts_until_the_member_leaves():
    client = member_of(0)
    member = client.membership
    client.reject(errors.FencedInstance)
    client.advance(60)
    assert isinstance(member.error, errors.FencedInstance)
    assert (member.take_lost(), len(client.connections)) == (partitions(0), 1)
    client.scheduler.start(member.leave())
    client.run_due()
    client.subscribe()
    assert (member.error, client.heartbeats[-1].member_epoch) == (None, JOIN_EPOCH)


def test_wrong_token_is_fatal():
    client = ScriptedClient()
    client.address = errors.AuthenticationError("The token is wrong.")
    client.subscribe()
    assert isinstance(client.membership.error, errors.AuthenticationError)


# Leaving


@pytest.mark.parametrize(("settings", "epoch"), [({}, LEAVE_EPOCH), ({"group_instance_id": "i"}, LEAVE_STATIC_EPOCH)])
def test_leave_waits_for_its_own_response(settings, epoch):
    client = member_of(0, **settings)
    leaving = client.scheduler.start(client.membership.leave())
    client.run_due()
    client.respond(2, [0, 1])
    assert (client.heartbeats[-1].member_epoch, leaving.done, client.membership.to_acquire()) == (epoch, False, {})
    client.respond(epoch)
    assert (leaving.done, client.connection.closed, client.membership.commit_epoch) == (True, True, None)


def test_leave_ends_without_a_response():
    client = member_of(0)
    leaving = client.scheduler.start(client.membership.leave())
    client.advance(3.1)
    assert leaving.done and client.connection.closed


def test_member_that_never_reached_a_coordinator_leaves_immediately():
    client = ScriptedClient()
    client.address = errors.GroupCoordinatorNotAvailable("There is no coordinator.")
    client.subscribe()
    leaving = client.scheduler.start(client.membership.leave())
    client.run_due()
    assert leaving.done


def test_subscribe_while_leaving_joins_afterwards():
    client = member_of()
    client.scheduler.start(client.membership.leave())
    client.run_due()
    client.subscribe()
    client.respond(LEAVE_EPOCH)
    assert (len(client.connections), client.heartbeats[-1].member_epoch) == (2, JOIN_EPOCH)


# max.poll.interval.ms


def test_slow_consumer_keeps_its_partitions_and_is_warned_once(caplog):
    client = member_of(0, max_poll_interval_ms=10_000)
    client.advance(600, respond=True)
    assert (client.membership.owned, len(warnings(caplog))) == (partitions(0), 1)


def test_waiting_poll_does_not_exceed_the_interval():
    client = member_of(0, max_poll_interval_ms=10_000, max_poll_interval_action="leave")
    client.membership.polling = True
    client.advance(60, respond=True)
    client.membership.polling = False
    for _ in range(5):
        client.advance(9, respond=True)
        client.membership.polled = True
    assert client.membership.owned == partitions(0)


@pytest.mark.parametrize("polls_while_leaving", [False, True])
def test_slow_consumer_can_leave_until_its_next_poll(polls_while_leaving):
    client = member_of(0, max_poll_interval_ms=10_000, max_poll_interval_action="leave")
    member = client.membership
    client.advance(9.5, respond=True)
    client.advance(2)
    assert (client.heartbeats[-1].member_epoch, member.commit_epoch) == (LEAVE_EPOCH, JOIN_EPOCH)
    if polls_while_leaving:
        assert member.take_lost() == partitions(0)
    client.respond(LEAVE_EPOCH)
    if not polls_while_leaving:
        client.subscribe()  # A change of the metadata is not a poll.
        assert member.state is MemberState.UNSUBSCRIBED
        assert member.take_lost() == partitions(0)
    client.run_due()
    assert (member.state, client.heartbeats[-1].member_epoch) == (MemberState.JOINING, JOIN_EPOCH)


# Waiting for partitions


def description(client: ScriptedClient, assigned: list[int], awaited: list[int]) -> DescribeGroupResponse:
    """Describes a group in which the member "slow" has not released the `awaited` partitions."""

    def member(member_id: str, *numbers: list[int]) -> MemberDescription:
        lists = [[AssignedTopic(TOPIC_ID, "t", part)] if part else [] for part in numbers]
        return MemberDescription(member_id, "", "host", "app", client.membership.epoch, ["t"], *lists, 0, 0, 0)

    members = [member(client.membership.member_id, assigned, [], assigned + awaited), member("slow", [], awaited, [])]
    return DescribeGroupResponse("g", "Reconciling", 9, "uniform", 1, 1, members, [])


def test_member_is_settled_once_it_owns_its_whole_target():
    client = member_of(0)
    member = client.membership
    assert not member.is_settled()
    client.answer(description(client, [0], [1]))
    changes = client.changes
    client.advance(1)
    assert client.changes > changes
    client.respond(2, [0, 1])
    assert not member.is_settled()
    client.answer(description(client, [0, 1], []))
    assert not member.is_settled()
    member.acquire(member.to_acquire())
    client.run_due()
    assert member.is_settled()


def test_member_without_partitions_logs_which_member_it_waits_for(caplog):
    client = member_of()
    client.advance(6, respond=True)
    client.answer(description(client, [], [3]))
    (warning,) = warnings(caplog)
    assert "t-3" in warning and "slow" in warning
    assert "slow" in client.membership.describe()
