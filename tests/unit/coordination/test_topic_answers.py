"""What commands about topics answer when they come twice, or when replica actors are late."""

from __future__ import annotations

import msgspec
import pytest

from rayqueue.protocol.controller import (
    AlterConfigRequest,
    CreatePartitionsRequest,
    DeleteTopicsRequest,
    TopicSpec,
    TopicsResponse,
)
from tests.unit.coordination.harness import Harness, create, spec

ID = b"sixteen bytes id"


@pytest.fixture
def cluster() -> Harness:
    harness = Harness()
    for broker_id in range(3):
        harness.broker(broker_id, pool=1)
    return harness


def with_id(name: str, topic_id: bytes = ID) -> TopicSpec:
    return msgspec.structs.replace(spec(name), topic_id=topic_id)


def errors(response: TopicsResponse) -> list[str]:
    return [result.error for result in response.results]


def test_a_creation_that_is_asked_again_succeeds_and_that_of_another_client_does_not(cluster: Harness) -> None:
    for _ in range(2):
        assert errors(cluster.change(create(with_id("a")))) == [""]
    assert errors(cluster.change(create(with_id("a", ID.upper())))) == ["TopicAlreadyExists"]
    assert list(cluster.state.topics_by_id) == [ID]


def test_a_creation_that_is_asked_again_does_not_bring_back_a_deleted_topic(cluster: Harness) -> None:
    cluster.change(create(with_id("a")))
    cluster.change(DeleteTopicsRequest(["a"]))
    assert errors(cluster.change(create(with_id("a")))) == [""]
    assert not cluster.state.topics


@pytest.mark.parametrize("topic_id", [b"../short", ID + b"!", ID])
def test_an_id_that_is_malformed_or_taken_is_refused(cluster: Harness, topic_id: bytes) -> None:
    assert errors(cluster.change(create(with_id("a"), with_id("b", topic_id)))) == ["", "InvalidTopic"]
    assert errors(cluster.change(create(with_id("b", topic_id)))) == ["InvalidTopic"]


def test_more_partitions_that_are_asked_again_succeed_once_they_are_served(cluster: Harness) -> None:
    cluster.create("a")
    calls = [cluster.send(CreatePartitionsRequest("a", 3)) for _ in range(2)]
    assert cluster.unanswered == set(calls)
    cluster.apply_all()
    assert [errors(cluster.answers[call]) for call in calls] == [[""], [""]]


def test_who_loses_the_race_for_a_name_waits_for_the_leaders_too(cluster: Harness) -> None:
    calls = [cluster.send(create(spec("a"))) for _ in range(2)]
    assert cluster.unanswered == set(calls)
    cluster.apply_all()
    assert [errors(cluster.answers[call]) for call in calls] == [[""], ["TopicAlreadyExists"]]


def test_only_topics_whose_leader_is_late_time_out(cluster: Harness) -> None:
    cluster.send(create(with_id("a"), spec("b")))
    cluster.stop(cluster.incarnation(cluster.state.topics["a"].partitions[0].leader))
    call = cluster.send(create(with_id("a"), spec("b"), spec("bad name"), timeout_ms=1))
    cluster.apply_all()
    cluster.advance(1)
    assert errors(cluster.answers[call]) == ["RequestTimeout", "TopicAlreadyExists", "InvalidTopic"]


def test_a_leader_of_an_existing_topic_is_not_waited_for_once_it_is_replaced(cluster: Harness) -> None:
    cluster.send(create(spec("a")))
    call = cluster.send(create(spec("a")))
    cluster.lose(cluster.state.topics["a"].partitions[0].leader)
    cluster.apply_all()
    assert errors(cluster.answers[call]) == ["TopicAlreadyExists"]


def test_a_setting_that_a_living_replica_has_not_applied_in_time_is_no_success(cluster: Harness) -> None:
    cluster.create("a")
    call = cluster.send(AlterConfigRequest("a", {"retention.ms": "5"}, 100))
    cluster.advance(100)
    (result,) = cluster.answers[call].results
    assert result.error == "RequestTimeout"


def test_a_lost_leader_is_waited_for_only_by_who_made_the_topic(cluster: Harness) -> None:
    mine = create(msgspec.structs.replace(with_id("a"), replication_factor=1))
    first = cluster.send(mine)
    cluster.lose(cluster.state.topics["a"].partitions[0].leader)
    again = cluster.send(mine)
    assert errors(cluster.call(create(spec("a")))) == ["TopicAlreadyExists"]
    assert errors(cluster.call(CreatePartitionsRequest("a", 1))) == [""]
    assert errors(cluster.change(CreatePartitionsRequest("a", 2))) == [""]
    cluster.advance(mine.timeout_ms)
    assert errors(cluster.answers[first]) == errors(cluster.answers[again]) == ["RequestTimeout"]


def test_a_timeout_does_not_hide_that_the_topic_exists(cluster: Harness) -> None:
    calls = [cluster.send(create(spec("a"), timeout_ms=1)) for _ in range(2)]
    cluster.advance(1)
    assert [errors(cluster.answers[call]) for call in calls] == [["RequestTimeout"], ["TopicAlreadyExists"]]


@pytest.mark.parametrize(("name", "command"), [("b", create(spec("b"))), ("a", CreatePartitionsRequest("a", 2))])
def test_a_new_partition_may_be_served_by_its_second_leader(cluster: Harness, name: str, command: object) -> None:
    cluster.create("a")
    call = cluster.send(command)
    cluster.lose(cluster.state.topics[name].partitions[-1].leader)
    assert call in cluster.unanswered
    cluster.apply_all()
    assert errors(cluster.answers[call]) == [""]
