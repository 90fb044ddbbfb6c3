"""Consumer groups of real Kafka clients, alone and together with native consumers."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import confluent_kafka
import kafka
import pytest
from confluent_kafka import ConsumerGroupState, ConsumerGroupTopicPartitions, ConsumerGroupType, KafkaError
from confluent_kafka.admin import AdminClient

from rayqueue.common.config.names import GROUPS_TOPIC
from rayqueue.errors import GroupNotEmpty, InconsistentGroupProtocol
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, unique_name

CLASSIC = {"heartbeat_interval_ms": 100, "session_timeout_ms": 10_000}
EAGER = {**CLASSIC, "partition_assignment_strategy": "range"}
COOPERATIVE = {**CLASSIC, "partition_assignment_strategy": "cooperative-sticky"}
KIP_848 = {"group_protocol": "consumer"}
PROTOCOLS = [
    pytest.param(EAGER, id="eager"),
    pytest.param(COOPERATIVE, id="cooperative", marks=pytest.mark.slow),
    pytest.param(KIP_848, id="kip848", marks=pytest.mark.slow),
]


class Member:
    """A confluent-kafka consumer that commits only when the test does.

    Attributes:
        revoked: The numbers of all partitions that it has had to give up.
    """

    def __init__(self, env, group, topic, **settings):
        self.consumer = env.kafka_consumer(group_id=group, enable_auto_commit=False, **settings)
        self.values, self.revoked, self.errors = [], [], []
        self.consumer.subscribe([topic], on_revoke=lambda _, lost: self.revoked.extend(one.partition for one in lost))

    def poll(self):
        """Processes the pending events, and returns the assigned partitions."""
        for message in self.consumer.consume(100, 0.01):
            if message.error() is None:
                self.values.append(message.value())
            else:
                self.errors.append(message.error())
        return {(one.topic, one.partition) for one in self.consumer.assignment()}

    def read(self, count):
        wait_until(lambda: self.poll() and len(self.values) >= count, TIMEOUT, f"{count} records")
        return self.values

    def commit(self):
        assert all(one.error is None for one in self.consumer.commit(asynchronous=False))


class NativeMember:
    def __init__(self, env, group, topic):
        self.consumer = env.consumer(group_id=group)
        self.consumer.subscribe([topic])

    def poll(self):
        self.consumer.poll(0.01)
        return {(one.topic, one.partition) for one in self.consumer.assignment()}


def wait_for_shares(members, sizes):
    """Polls the members until they own these numbers of partitions, and checks that no partition has two owners."""

    def has_shares():
        owned = [member.poll() for member in members]
        assert len(set().union(*owned)) == sum(map(len, owned))
        return sorted(map(len, owned)) == sorted(sizes)

    wait_until(has_shares, TIMEOUT, f"assignments of the sizes {sizes}")


def write(env, topic, *values, partition=0):
    env.kafka_produce(topic, [{"value": value, "partition": partition} for value in values])


def committed(env, group):
    return {
        one.partition: one.committed for one in env.admin.describe_group(group).offsets if one.committed is not None
    }


@pytest.mark.parametrize("settings", PROTOCOLS)
def test_members_share_the_partitions_and_take_over_when_one_leaves(env, settings):
    group, topic = unique_name("g"), env.topic(4)
    first = Member(env, group, topic, **settings)
    wait_for_shares([first], [4])
    second = Member(env, group, topic, **settings)
    wait_for_shares([first, second], [2, 2])
    assert len(first.revoked) == (4 if settings is EAGER else 2)

    description = env.admin.describe_group(group)
    assert (description.type, description.protocol) == ("consumer" if settings is KIP_848 else "classic", "consumer")
    assignments = [{(one.topic, one.partition) for one in member.assignment} for member in description.members]
    assert sorted(assignments, key=sorted) == sorted([first.poll(), second.poll()], key=sorted)

    first.consumer.close()
    wait_for_shares([second], [4])
    assert not first.errors and not second.errors


@pytest.mark.slow
@pytest.mark.parametrize("settings", PROTOCOLS)
def test_native_and_kafka_consumers_resume_from_each_others_commits(env, settings):
    group, topic = unique_name("g"), env.topic()
    write(env, topic, b"a", b"b")
    member = Member(env, group, topic, **settings)
    assert member.read(2) == [b"a", b"b"]
    member.commit()
    member.consumer.close()

    write(env, topic, b"c")
    with NativeMember(env, group, topic).consumer as native:
        assert native.poll(TIMEOUT).value == b"c"
        native.commit()

    write(env, topic, b"d")
    assert Member(env, group, topic, **settings).read(1) == [b"d"]


@pytest.mark.slow
@pytest.mark.parametrize("settings", PROTOCOLS)
def test_static_member_restarts_without_a_rebalance(env, settings):
    group, topic = unique_name("g"), env.topic(4)
    members = [Member(env, group, topic, group_instance_id=name, **settings) for name in "ab"]
    wait_for_shares(members, [2, 2])
    for index, name in enumerate("ab"):  # One of them is the leader of a classic group.
        owned, revoked = members[index].poll(), list(members[1 - index].revoked)
        members[index].consumer.close()
        members[index] = Member(env, group, topic, group_instance_id=name, **settings)
        wait_for_shares(members, [2, 2])
        assert members[index].poll() == owned and members[1 - index].revoked == revoked


@pytest.mark.slow
def test_native_and_kafka_members_share_a_group(env):
    group, topic = unique_name("g"), env.topic(4)
    member = Member(env, group, topic, **KIP_848)
    wait_for_shares([member], [4])
    native = NativeMember(env, group, topic)
    wait_for_shares([member, native], [2, 2])
    member.consumer.close()
    wait_for_shares([native], [4])


@pytest.mark.slow
def test_regular_expression_follows_the_topics(env):
    prefix = unique_name("re")
    env.admin.create_topic(f"{prefix}-a")
    env.admin.create_topic(f"other-{prefix}-a")
    member = Member(env, unique_name("g"), f"^{prefix}-.*", **KIP_848)
    wait_for_shares([member], [1])
    env.admin.create_topic(f"{prefix}-b")
    wait_until(lambda: member.poll() == {(f"{prefix}-a", 0), (f"{prefix}-b", 0)}, TIMEOUT, "the new topic")
    env.admin.delete_topic(f"{prefix}-a")
    wait_until(lambda: member.poll() == {(f"{prefix}-b", 0)}, TIMEOUT, "the revocation of the deleted topic")


@pytest.mark.slow
def test_active_classic_group_rejects_native_members_resets_and_deletion(env):
    group, topic = unique_name("g"), env.topic()
    write(env, topic, b"a", b"b")
    member = Member(env, group, topic, **EAGER)
    member.read(2)
    member.commit()
    with pytest.raises(InconsistentGroupProtocol):
        NativeMember(env, group, topic).consumer.poll(TIMEOUT)
    with pytest.raises(GroupNotEmpty):
        env.admin.reset_group_offsets(group, "earliest")
    with pytest.raises(GroupNotEmpty):
        env.admin.delete_group_offsets(group, [(topic, 0)])
    with pytest.raises(GroupNotEmpty):
        env.admin.delete_group(group)

    member.consumer.close()
    wait_until(lambda: env.admin.describe_group(group).state == "Empty", TIMEOUT, "an empty group")
    env.admin.reset_group_offsets(group, "earliest")
    assert env.admin.describe_group(group).lag == 2
    env.admin.delete_group(group)
    assert group not in [summary.group for summary in env.admin.list_groups()]


@pytest.mark.slow
@pytest.mark.parametrize(("active", "joining"), [(EAGER, KIP_848), (KIP_848, EAGER)])
def test_kafka_consumer_reports_that_the_group_uses_the_other_protocol(env, active, joining):
    group, topic = unique_name("g"), env.topic()
    wait_for_shares([first := Member(env, group, topic, **active)], [1])
    second = Member(env, group, topic, **joining)
    wait_until(lambda: not second.poll() and second.errors, TIMEOUT, "an error")
    assert second.errors[0].code() in (KafkaError.INCONSISTENT_GROUP_PROTOCOL, KafkaError._FATAL)
    assert first.poll() and not first.revoked


@pytest.mark.slow
def test_kafka_python_consumers_share_a_group(env):
    group, topic = unique_name("g"), env.topic(2)
    for partition in range(2):
        write(env, topic, b"%d" % partition, partition=partition)

    def consume():
        """Polls on its own thread, because this client blocks while it waits for the other member."""
        settings = {"group_id": group, "auto_offset_reset": "earliest", "heartbeat_interval_ms": 100}
        with closing(kafka.KafkaConsumer(topic, bootstrap_servers=env.servers, **settings)) as consumer:

            def has_read_its_share():
                consumer.poll(500)
                return [consumer.position(partition) for partition in consumer.assignment()] == [1]

            wait_until(has_read_its_share, TIMEOUT, "one partition for each member")
            consumer.commit()
            shares[threading.get_ident()] = consumer.assignment()

            def both_have_committed():
                consumer.poll(500)  # The other member cannot finish a rebalance unless this one takes part.
                return len(shares) == 2

            wait_until(both_have_committed, TIMEOUT, "the commit of the other member")
            return shares[threading.get_ident()]

    shares = {}
    with ThreadPoolExecutor(2) as pool:
        first, second = [future.result() for future in [pool.submit(consume) for _ in range(2)]]
    assert first != second and committed(env, group) == {0: 1, 1: 1}


@pytest.mark.slow
@pytest.mark.parametrize("settings", [EAGER, KIP_848], ids=["classic", "kip848"])
def test_kafka_admin_client_manages_groups(env, settings):
    group, topic, unused = unique_name("g"), env.topic(), env.topic()
    admin = AdminClient(env.kafka_settings())
    group_type = ConsumerGroupType.CLASSIC if settings is EAGER else ConsumerGroupType.CONSUMER
    offsets = [confluent_kafka.TopicPartition(name, 0, 7, "note") for name in (topic, unused)]
    admin.alter_consumer_group_offsets([ConsumerGroupTopicPartitions(group, offsets)])[group].result(TIMEOUT)
    member = Member(env, group, topic, client_id="reader", **settings)
    wait_for_shares([member], [1])

    def listed(**filters):
        result = admin.list_consumer_groups(**filters).result(TIMEOUT)
        assert not result.errors
        return group in [listing.group_id for listing in result.valid]

    assert listed() and listed(states={ConsumerGroupState.STABLE}, types={group_type})
    assert not listed(states={ConsumerGroupState.EMPTY})
    assert not listed(types={ConsumerGroupType.CLASSIC, ConsumerGroupType.CONSUMER} - {group_type})

    description = admin.describe_consumer_groups([group])[group].result(TIMEOUT)
    (described,) = description.members
    assert (description.state, description.type) == (ConsumerGroupState.STABLE, group_type)
    assert (described.client_id, [one.topic for one in described.assignment.topic_partitions]) == ("reader", [topic])
    fetched = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)])[group].result(TIMEOUT)
    assert {(one.topic, one.offset, one.metadata) for one in fetched.topic_partitions} == {
        (topic, 7, "note"),
        (unused, 7, "note"),
    }

    assert admin.delete_consumer_groups([group])[group].exception(TIMEOUT).args[0].code() == KafkaError.NON_EMPTY_GROUP
    member.consumer.close()
    wait_until(lambda: listed(states={ConsumerGroupState.EMPTY}), TIMEOUT, "an empty group")
    admin.delete_consumer_groups([group])[group].result(TIMEOUT)
    assert not listed()


@pytest.mark.slow
@pytest.mark.parametrize("settings", [EAGER, KIP_848], ids=["classic", "kip848"])
def test_group_survives_the_loss_of_its_coordinator_without_a_rebalance(start_cluster, settings):
    env = start_cluster(brokers=3, config={"offsets.topic.num.partitions": 1})
    group, topic = "g", env.topic(2, replication_factor=3)
    members = [Member(env, group, topic, **settings) for _ in range(2)]
    wait_for_shares(members, [1, 1])

    def write_and_commit(count):
        for partition in range(2):
            write(env, topic, b"x", partition=partition)
        for member in members:
            member.read(count)
            member.commit()

    write_and_commit(1)
    before, revoked = env.admin.describe_group(group), [list(member.revoked) for member in members]
    assert env.admin.describe_topic(GROUPS_TOPIC).partitions[0].leader == before.coordinator
    env.cluster.stop_broker(before.coordinator)
    wait_until(lambda: env.admin.describe_group(group).coordinator != before.coordinator, TIMEOUT, "a new coordinator")
    assert committed(env, group) == {0: 1, 1: 1}

    write_and_commit(2)
    assert committed(env, group) == {0: 2, 1: 2}
    assert env.admin.describe_group(group).epoch == before.epoch
    assert [member.revoked for member in members] == revoked


@pytest.mark.slow
def test_rebalance_continues_after_a_restart_of_the_group_coordinator(start_cluster):
    env = start_cluster(config={"offsets.topic.num.partitions": 1})
    group, topic = "g", env.topic(2)
    first = Member(env, group, topic, **EAGER)
    wait_for_shares([first], [2])
    second = Member(env, group, topic, **EAGER)  # It waits, because the first member rejoins only when it polls.
    wait_until(lambda: len(env.admin.describe_group(group).members) == 2, TIMEOUT, "the second member")
    env.cluster.stop_group_coordinator(0)
    env.cluster.start_group_coordinator(0)
    wait_for_shares([first, second], [1, 1])
