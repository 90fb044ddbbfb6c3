"""The admin client's descriptions, and its handling of lost responses and frozen servers."""

from __future__ import annotations

import json

import pytest

from rayqueue.admin import AdminClient
from rayqueue.client.admin.descriptions import (
    GroupDescription,
    GroupMember,
    GroupOffset,
    OffsetReset,
    number_spans,
)
from rayqueue.client.network.client import NetworkClient
from rayqueue.errors import (
    BrokerNotAvailable,
    InvalidPartitions,
    NoReassignmentInProgress,
    RequestTimeout,
    TopicAlreadyExists,
)
from rayqueue.testing import InProcessCluster
from rayqueue.types import TopicPartition
from tests.actors.servers import blocked_loop


def offset(committed: int | None, start: int | None, end: int | None) -> GroupOffset:
    return GroupOffset("clicks", 0, committed, start, end, "m1")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("committed", "start", "end", "lag"),
    [(3, 0, 10, 7), (10, 0, 10, 0), (3, 5, 10, 5), (None, 2, 10, 8), (3, None, None, None), (12, 0, 10, 0)],
)
def test_lag_counts_only_available_records(
    committed: int | None, start: int | None, end: int | None, lag: int | None
) -> None:
    assert offset(committed, start, end).lag == lag


def group(*offsets: GroupOffset) -> GroupDescription:
    partitions = [TopicPartition("clicks", n) for n in (0, 1, 2, 7)]
    member = GroupMember("m1", "", "rayqueue", "host", 3, ["clicks"], partitions, [], partitions, 0.2, 0.0)
    return GroupDescription("stats", "Stable", 3, "uniform", 1, [member], list(offsets))


def test_group_lag_is_the_sum_over_all_partitions() -> None:
    assert group(offset(3, 0, 10), offset(None, 0, 10), offset(9, 0, 10)).lag == 18
    assert group(offset(3, 0, 10), offset(3, None, None)).lag is None
    assert group(offset(None, 4, 4)).lag == 0 == group().lag


def test_group_description_as_text_and_json() -> None:
    one = group(offset(3, 0, 10))
    assert repr(one).splitlines() == [
        "GroupDescription('stats', Stable, epoch=3, lag=7)",
        "  m1 on host: clicks 0-2,7",
        "  clicks-0: committed 3 of 10, lag 7",
    ]
    loaded = json.loads(json.dumps(one.to_dict()))
    assert loaded["lag"] == 7 and loaded["offsets"][0]["lag"] == 7
    assert loaded["members"][0]["assignment"] == ["clicks-0", "clicks-1", "clicks-2", "clicks-7"]
    assert OffsetReset("clicks", 0, None, 4).to_dict() == {
        "topic": "clicks",
        "partition": 0,
        "before": None,
        "after": 4,
    }


@pytest.mark.parametrize(("numbers", "text"), [([], ""), ([4], "4"), ([0, 1, 2], "0-2"), ([0, 2, 3, 9], "0,2-3,9")])
def test_numbers_are_formatted_as_ranges(numbers: list[int], text: str) -> None:
    assert number_spans(numbers) == text


@pytest.mark.slow
def test_change_succeeds_if_its_first_response_is_lost(tmp_path, monkeypatch):
    to_lose, call = {"CreateTopics", "CreatePartitions", "DeleteTopics"}, NetworkClient.call

    async def lose_first_response(network, endpoint, api, *arguments):
        response = await call(network, endpoint, api, *arguments)
        if api.name in to_lose:
            to_lose.remove(api.name)
            raise BrokerNotAvailable("The test dropped the response.")
        return response

    monkeypatch.setattr(NetworkClient, "call", lose_first_response)
    with InProcessCluster(tmp_path) as cluster, AdminClient(cluster.bootstrap_servers) as admin:
        admin.create_topic("a")
        admin.create_partitions("a", 2)
        with pytest.raises(TopicAlreadyExists):
            admin.create_topic("a")
        with pytest.raises(InvalidPartitions):
            admin.create_partitions("a", 2)
        admin.delete_topic("a")
        assert not to_lose


@pytest.mark.slow
def test_cancelling_a_reassignment_keeps_the_throttle_unless_one_is_given(tmp_path, monkeypatch):
    throttles, call = [], NetworkClient.call

    async def record_throttle(network, endpoint, api, request, *arguments):
        if api.name == "ReassignPartitions":
            throttles.append(request.throttle)
        return await call(network, endpoint, api, request, *arguments)

    monkeypatch.setattr(NetworkClient, "call", record_throttle)
    with InProcessCluster(tmp_path) as cluster, AdminClient(cluster.bootstrap_servers) as admin:
        admin.create_topic("a")
        for throttle in (None, 5):
            with pytest.raises(NoReassignmentInProgress):
                admin.reassign_partitions({("a", 0): None}, throttle)
        admin.reassign_partitions({("a", 0): [0]})
    assert throttles == [-1, 5, 0]


@pytest.mark.slow
def test_servers_that_freeze_after_the_client_has_connected(tmp_path):
    config = {"broker.session.timeout.ms": "60s", "process.hang.timeout.ms": "60s"}
    with InProcessCluster(tmp_path, config=config) as cluster, AdminClient(cluster.bootstrap_servers) as patient:
        patient.create_topic("a")
        patient.reset_group_offsets("g", topics=["a"])
        with AdminClient(cluster.bootstrap_servers, request_timeout_ms="1s") as admin:
            assert admin.describe_group("g").lag == 0
            with blocked_loop(cluster._replicas[0, 0]):
                (partition,) = admin.describe_topic("a").partitions
                assert partition.error and partition.end_offset is None
                with pytest.raises((RequestTimeout, BrokerNotAvailable)):
                    admin.delete_records({("a", 0): 0})
            with blocked_loop(cluster._groups[0]), pytest.raises((RequestTimeout, BrokerNotAvailable)):
                admin.list_groups()
            with blocked_loop(cluster._brokers[0]), pytest.raises((RequestTimeout, BrokerNotAvailable)):
                admin.create_topic("b")
            assert admin.list_topics() == ["a"]
