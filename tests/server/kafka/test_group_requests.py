"""The group APIs at the level of single requests: versions, error codes, limits and hostile input."""

from __future__ import annotations

from collections import Counter

import pytest

from rayqueue.common.protocol import kafka_groups
from rayqueue.common.protocol.api import Api
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import ErrorCode, InvalidRegularExpression
from rayqueue.errors import (
    GroupNotFound,
    InvalidGroup,
    NotGroupCoordinator,
    ProtocolError,
    StaleMemberEpoch,
    UnknownMember,
    UnknownTopicOrPartition,
)
from rayqueue.server.groups import consumer_protocol
from rayqueue.server.kafka import topic_matcher
from rayqueue.server.kafka.topic_matcher import match_topics
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, unique_name


class Group:
    """A new group id and a connection to its coordinator."""

    def __init__(self, env, group_id=None):
        self.id = unique_name("g") if group_id is None else group_id

        def connect():
            found = env.connect().call(apis.FIND_COORDINATOR, {"key": self.id}, 3)
            if found["error_code"]:
                return None
            self.coordinator, self.connection = found, env.connect(found)
            return not self.call(apis.OFFSET_FETCH, 7, topics=None)["error_code"]  # The shard is loaded.

        wait_until(connect, TIMEOUT, "a coordinator")

    def call(self, api, version=None, **body):
        return self.connection.call(api, {"group_id": self.id, **body}, version)

    def join(self, topic, version=None, **body):
        protocols = [{"name": "range", "metadata": consumer_protocol.encode_subscription([topic])}]
        defaults = {"session_timeout": 30_000, "protocol_type": "consumer", "protocols": protocols}
        return self.call(apis.JOIN_GROUP, version, **{**defaults, **body})

    def join_consumer_group(self, version=None, **body):
        body = {"rebalance_timeout": 30_000, "topic_partitions": [], **body}
        return self.call(apis.CONSUMER_GROUP_HEARTBEAT, version, **body)

    def commit(self, entries, version=None, **body):
        """Commits tuples of a topic, a partition and a metadata string, and returns their error codes."""
        topics = [
            {
                "name": name,
                "partitions": [{"partition_index": number, "committed_offset": 7, "committed_metadata": text}],
            }
            for name, number, text in entries
        ]
        return error_codes(self.call(apis.OFFSET_COMMIT, version, topics=topics, **body))


def error_codes(response):
    return [entry["error_code"] for topic in response["topics"] for entry in topic["partitions"]]


@pytest.fixture
def group(env):
    return Group(env)


@pytest.mark.slow
@pytest.mark.parametrize("version", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 9)), 9])
def test_classic_member_goes_through_its_life_cycle_in_every_version(env, group, version):
    def nearest(api):
        return api, max(api.min_version, min(version, api.max_version))

    topic = env.topic()
    joined = group.join(topic, version)
    if version >= 4:
        assert (joined["error_code"], joined["generation_id"]) == (ErrorCode.MEMBER_ID_REQUIRED, -1)
        joined = group.join(topic, version, member_id=joined["member_id"])
    member = {"member_id": joined["member_id"], "generation_id": 1, "generation_id_or_member_epoch": 1}
    assert (joined["error_code"], joined["leader"], joined["protocol_name"]) == (0, member["member_id"], "range")
    synced = group.call(*nearest(apis.SYNC_GROUP), assignments=[{**member, "assignment": b"mine"}], **member)
    assert (synced["error_code"], synced["assignment"]) == (0, b"mine")
    assert group.call(*nearest(apis.HEARTBEAT), **member)["error_code"] == 0
    assert group.commit([(topic, 0, None)], nearest(apis.OFFSET_COMMIT)[1], **member) == [0]

    wanted = {"group_id": group.id, "topics": [{"name": topic, "partition_indexes": [0, 1, 0]}]}
    fetched = group.call(*nearest(apis.OFFSET_FETCH), topics=wanted["topics"], groups=[wanted])
    partitions = fetched.get("groups", [fetched])[0]["topics"][0]["partitions"]
    assert [(entry["committed_offset"], entry["error_code"]) for entry in partitions] == [(7, 0), (-1, 0)]
    (described,) = group.call(*nearest(apis.DESCRIBE_GROUPS), groups=[group.id])["groups"]
    assert (described["group_state"], described["members"][0]["member_assignment"]) == ("Stable", b"mine")
    assert group.id in [entry["group_id"] for entry in group.call(*nearest(apis.LIST_GROUPS))["groups"]]

    assert group.call(*nearest(apis.LEAVE_GROUP), members=[member], **member)["error_code"] == 0
    assert group.call(*nearest(apis.DELETE_GROUPS), groups_names=[group.id])["results"][0]["error_code"] == 0
    (described,) = group.call(*nearest(apis.DESCRIBE_GROUPS), groups=[group.id])["groups"]
    expected = (GroupNotFound.code if version >= 6 else 0, "Dead")
    assert (described["error_code"], described["group_state"]) == expected


def test_only_one_node_coordinates_and_lists_a_group(env, group):
    topic = env.topic()
    assert group.commit([(topic, 0, "")]) == [0]
    fetch = {"group_id": group.id, "topics": [{"name": topic, "partition_indexes": [0]}]}
    outcomes = []
    for connection in [env.connect(), *map(env.connect, env.kafka_metadata()["brokers"])]:
        (entry,) = connection.call(apis.OFFSET_FETCH, fetch, 1)["topics"][0]["partitions"]
        listed = [one["group_id"] for one in connection.call(apis.LIST_GROUPS, {})["groups"]]
        outcomes.append((entry["error_code"], entry["committed_offset"], group.id in listed))
    assert sorted(outcomes) == [(0, 7, True), *[(NotGroupCoordinator.code, -1, False)] * 2]


def test_commit_and_deletion_have_an_error_code_for_each_partition(env, group):
    topic, unused = env.topic(2), env.topic()
    entries = [("missing", 0, ""), (topic, 0, "x" * 5000), (topic, 1, ""), (topic, 2, ""), (unused, 0, "")]
    unknown = UnknownTopicOrPartition.code
    assert group.commit(entries) == [unknown, ErrorCode.OFFSET_METADATA_TOO_LARGE, 0, unknown, 0]
    group.join(topic, 0)
    assert group.commit(entries[2:3]) == [UnknownMember.code]
    topics = [{"name": name, "partitions": [{"partition_index": 0}]} for name in (topic, unused, "missing")]
    assert error_codes(group.call(apis.OFFSET_DELETE, topics=topics)) == [
        ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC,
        0,
        unknown,
    ]
    (fetched,) = group.call(apis.OFFSET_FETCH, groups=[{"group_id": group.id, "topics": None}] * 2)["groups"]
    assert [entry["name"] for entry in fetched["topics"]] == [topic]


def test_consumer_group_has_kafkas_error_codes_and_is_visible_to_older_tools(env, group):
    topic = env.topic()
    joined = group.join_consumer_group(0, subscribed_topic_names=[topic])
    member_id, epoch = joined["member_id"], joined["member_epoch"]
    ahead = group.call(apis.CONSUMER_GROUP_HEARTBEAT, member_id=member_id, member_epoch=epoch + 1)
    assert ahead["error_code"] == ErrorCode.FENCED_MEMBER_EPOCH
    assert group.commit([(topic, 0, "")], member_id=member_id, generation_id_or_member_epoch=0) == [
        StaleMemberEpoch.code
    ]
    (described,) = group.call(apis.DESCRIBE_GROUPS, 0, groups=[group.id])["groups"]
    assert consumer_protocol.decode_assignment(described["members"][0]["member_assignment"]) == {topic: [0]}


@pytest.mark.slow
def test_request_above_a_limit_does_not_fail_the_waiting_request_of_another_client(env, group):
    topic, other = env.topic(), env.connect(group.coordinator)
    first = group.join(topic, 0)
    protocols = [{"name": "range", "metadata": b""}]
    join = {"group_id": group.id, "session_timeout": 30_000, "protocol_type": "consumer", "protocols": protocols}
    waiting = other.send(apis.JOIN_GROUP, join, 0)
    wait_until(lambda: env.admin.describe_group(group.id).state == "PreparingRebalance", TIMEOUT, "a rebalance")

    oversized = [{"name": "range", "metadata": bytes(2 << 20)}]
    assert group.join(topic, 0, protocols=oversized)["error_code"] == ProtocolError.code
    assert group.join(topic, 0, protocols=protocols * 1001)["error_code"] == ProtocolError.code
    for group_id in ("", "g" * 30_000):
        assert group.join(topic, 0, group_id=group_id)["error_code"] == InvalidGroup.code
    assert group.join(topic, 0, member_id=first["member_id"])["generation_id"] == 2
    assert other.receive(apis.JOIN_GROUP, 0, waiting)["generation_id"] == 2


def test_only_cluster_members_may_send_the_forwarded_requests():
    rpcs = [value for value in vars(kafka_groups).values() if isinstance(value, Api)]
    assert rpcs and all(rpc.members_only for rpc in rpcs)


# Regular expressions


@pytest.mark.parametrize("regex", ["(", "a)|(b", r"(a)\1", "a{1001}", "a" * 5000], ids=lambda regex: regex[:8])
def test_invalid_regular_expression_is_rejected(group, regex):
    response = group.join_consumer_group(member_id="m", subscribed_topic_regex=regex)
    assert response["error_code"] == InvalidRegularExpression.code


def test_regular_expression_matches_whole_names_without_backtracking():
    topics = ["b", "ab", "a" * 240 + "c", "aab", "bb", "abc"]
    assert match_topics("(a+)+b|b", topics) == ["aab", "ab", "b"]


def test_matching_stops_at_its_time_limit(monkeypatch):
    monkeypatch.setattr(topic_matcher, "MAX_CPU_TIME_S", 0.0)
    with pytest.raises(InvalidRegularExpression):
        match_topics(".*", ["a", "b"])


def commit_and_fetch(group, topic, offset, metadata=""):
    """Commits an offset for partition 0 from outside the group, and returns the offset that the group then has."""
    partition = {"partition_index": 0, "committed_offset": offset, "committed_metadata": metadata}
    response = group.call(apis.OFFSET_COMMIT, topics=[{"name": topic, "partitions": [partition]}])
    assert response["topics"][0]["partitions"][0]["error_code"] == 0
    return group.call(apis.OFFSET_FETCH, 7, topics=None)["topics"][0]["partitions"][0]["committed_offset"]


@pytest.mark.slow
@pytest.mark.parametrize("offset", [-1, -2])
def test_negative_offset_is_stored_and_counts_as_no_commit_for_native_clients(env, offset):
    group, topic = Group(env), env.topic()
    env.fill(topic, 3)
    assert commit_and_fetch(group, topic, 2) == 2
    assert commit_and_fetch(group, topic, offset) == offset

    (described,) = env.admin.describe_group(group.id).offsets
    assert (described.committed, described.lag) == (None, 3)
    (reset,) = env.admin.reset_group_offsets(group.id, "latest", dry_run=True)
    assert (reset.before, reset.after) == (None, 3)
    assert env.read_numbers(topic, group_id=group.id) == [0, 1, 2]


def test_limit_of_commit_metadata_counts_characters(env):
    assert commit_and_fetch(Group(env), env.topic(), 1, "é" * 4096) == 1


def test_empty_group_id_can_have_offsets_but_no_members(env):
    group, topic = Group(env, ""), env.topic()
    assert commit_and_fetch(group, topic, 1) == 1
    assert group.call(apis.HEARTBEAT)["error_code"] == InvalidGroup.code
    assert group.call(apis.DELETE_GROUPS, groups_names=[""])["results"][0]["error_code"] == 0


@pytest.mark.parametrize("invalid", [{"group_id": ""}, {"member_epoch": -3}, {"subscribed_topic_names": None}])
def test_invalid_consumer_heartbeat_is_rejected(env, invalid):
    body = {"member_id": "a", "subscribed_topic_names": ["t"], **invalid}
    assert Group(env).call(apis.CONSUMER_GROUP_HEARTBEAT, **body)["error_code"] == ProtocolError.code


@pytest.mark.slow
def test_rejected_joins_and_commits_are_counted_with_their_messages(env, group):
    def counts():
        return Counter({(one.topic, one.error): one.count for one in env.admin.describe_health().rejections})

    topic, before = env.topic(), counts()
    assert group.join(topic, session_timeout=0)["error_code"]
    assert group.commit([(topic, 0, "x" * 5000)]) == [ErrorCode.OFFSET_METADATA_TOO_LARGE]
    assert counts() - before == {("", "InvalidSessionTimeout"): 1, (topic, "RecordTooLarge"): 1}
