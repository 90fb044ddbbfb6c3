"""Describing, resetting and deleting consumer groups with `AdminClient`."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient as KafkaAdminClient

from rayqueue import TopicPartition, errors
from tests.support.cli_support import FAILURE, Cli
from tests.support.env import TIMEOUT, Env, take
from tests.support.stored_stage import store_ended_stage

TIME = 1_600_000_000_000


@pytest.fixture
def topic(env: Env) -> str:
    """A topic with two partitions of ten records. Offset n has the timestamp TIME + n."""
    name = env.topic(2)
    for offset in range(10):
        for partition in (0, 1):
            env.fill(name, 1, partition, start=offset, timestamp=TIME + offset)
    return name


@pytest.mark.slow
def test_active_group_is_described_with_its_members_and_lag(env: Env, topic, group):
    consumer = env.consumer(topic, group_id=group, client_id="reader", enable_auto_commit=False)
    take(consumer, 20)
    consumer.commit(offsets={(topic, 0): 4, (topic, 1): 10})
    assert [(g.state, g.members) for g in env.admin.list_groups() if g.group == group] == [("Stable", 1)]
    described = env.admin.describe_group(group)
    (member,) = described.members
    assert (member.client_id, member.topics, member.revoking) == ("reader", [topic], [])
    assert member.assignment == member.target == consumer.assignment()
    assert [(o.committed, o.start, o.end, o.lag) for o in described.offsets] == [(4, 0, 10, 6), (10, 0, 10, 0)]
    assert {offset.member_id for offset in described.offsets} == {member.member_id}
    assert described.lag == 6


@pytest.mark.slow
def test_only_an_empty_group_can_be_reset_or_deleted(env: Env, topic, group):
    with env.consumer(topic, group_id=group) as consumer:
        take(consumer, 20)
        with pytest.raises(errors.GroupNotEmpty):
            env.admin.reset_group_offsets(group, "latest")
        with pytest.raises(errors.GroupNotEmpty):
            env.admin.delete_group(group)
    described = env.admin.describe_group(group)
    assert (described.state, described.members, described.lag) == ("Empty", [], 0)
    env.admin.delete_group(group)
    assert group not in {summary.group for summary in env.admin.list_groups()}
    with pytest.raises(errors.GroupNotFound):
        env.admin.describe_group(group)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "offset"),
    [
        ("earliest", 0),
        ("latest", 10),
        (TIME + 3, 3),
        (datetime.fromtimestamp((TIME + 7) / 1000, UTC), 7),
        (TIME + 10_000, 10),
    ],
)
def test_reset_group_offsets(env: Env, topic, group, target, offset):
    env.admin.reset_group_offsets(group, {(topic, 0): 5, TopicPartition(topic, 1): 6})
    plan = env.admin.reset_group_offsets(group, target, dry_run=True)
    assert [(r.topic, r.partition, r.before, r.after) for r in plan] == [(topic, 0, 5, offset), (topic, 1, 6, offset)]
    assert [o.committed for o in env.admin.describe_group(group).offsets] == [5, 6]
    assert env.admin.reset_group_offsets(group, target) == plan
    assert sorted(env.read_numbers(topic, group_id=group)) == sorted(2 * list(range(offset, 10)))


def test_reset_creates_a_group_if_the_topics_are_named(env: Env, topic, group):
    with pytest.raises(errors.GroupNotFound):
        env.admin.reset_group_offsets(group, "latest")
    resets = env.admin.reset_group_offsets(group, "latest", topics=[topic])
    assert [(reset.before, reset.after) for reset in resets] == [(None, 10), (None, 10)]


def test_reset_moves_all_partitions_of_the_topics_that_have_an_offset(env: Env, topic, group):
    env.topic()
    env.admin.reset_group_offsets(group, {(topic, 0): 5})
    resets = env.admin.reset_group_offsets(group, "latest")
    assert [(r.topic, r.partition, r.before, r.after) for r in resets] == [(topic, 0, 5, 10), (topic, 1, None, 10)]


def test_progress_of_a_stage_is_deleted_only_with_the_stage(env: Env, topic, group):
    store_ended_stage({"bootstrap_servers": env.servers}, group, topic, 5, target=topic, name=f"{group}-stage")
    with pytest.raises(errors.InvalidGroup, match=f"stage delete {group}-stage"):
        env.admin.delete_group(group)
    with pytest.raises(errors.InvalidGroup):
        env.admin.delete_group_offsets(group, [(topic, 0)])
    assert f"{group}-stage" in Cli(env.servers)("group", "delete", group, "--yes", status=FAILURE).stderr
    kafka = KafkaAdminClient({"bootstrap.servers": env.servers})
    with pytest.raises(KafkaException, match="NON_EMPTY_GROUP"):
        kafka.delete_consumer_groups([group])[group].result(TIMEOUT)
    assert env.admin.describe_group(group).offsets[0].committed == 5
    env.admin.delete_stage(f"{group}-stage")
    assert group not in {summary.group for summary in env.admin.list_groups()}


def test_delete_group_offsets_removes_only_the_named_partitions(env: Env, topic, group):
    env.admin.reset_group_offsets(group, {(topic, 0): 5, (topic, 1): 6})
    env.admin.delete_group_offsets(group, [(topic, 0)])
    consumer = env.consumer(group_id=group)
    assert (consumer.committed((topic, 0)), consumer.committed((topic, 1))) == (None, 6)


def test_invalid_arguments_are_rejected(env: Env, topic, group):
    admin = env.admin
    for error, call in [
        (errors.OffsetOutOfRange, lambda: admin.reset_group_offsets(group, {(topic, 0): 11})),
        (errors.UnknownTopicOrPartition, lambda: admin.reset_group_offsets(group, {(topic, 2): 1})),
        (errors.ConfigError, lambda: admin.reset_group_offsets(group, "first", topics=[topic])),
        (errors.ConfigError, lambda: admin.describe_group("")),
        (errors.ConfigError, lambda: admin.describe_group("\udcff")),
        (errors.GroupNotFound, lambda: admin.delete_group(group)),
    ]:
        with pytest.raises(error):
            call()
    assert group not in {summary.group for summary in admin.list_groups()}


@pytest.mark.slow
def test_offsets_topic_is_hidden_and_protected(env: Env, topic, group):
    env.admin.reset_group_offsets(group, {(topic, 0): 5})
    assert "__consumer_offsets" in set(env.admin.list_topics(internal=True)) - set(env.admin.list_topics())
    with pytest.raises(errors.InvalidTopic):
        env.admin.delete_topic("__consumer_offsets")
    with pytest.raises(errors.InvalidTopic):
        env.fill("__consumer_offsets", 1, key=b"k")
