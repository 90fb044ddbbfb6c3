"""A power failure loses only the plain records of a topic that has opted out of flushing."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager

import pytest

from rayqueue import Queue, TopicPartition, aio, errors
from rayqueue.testing import wait_until
from tests.support.cli_support import FAILURE, USAGE_ERROR, Cli
from tests.support.env import TIMEOUT, take
from tests.support.queue_support import reject
from tests.support.transaction_support import restart as restart_cluster, write_transaction

SETTINGS = {"offsets.topic.num.partitions": 1}
UNFLUSHED = {"flush.messages": -1}
# Each pair of records reaches the disk, as if the kernel had written it back.
WRITTEN_BACK = {"flush.messages": 2}
TWO_DISKS = SETTINGS | {"default.replication.factor": 1}


@pytest.fixture
def restart():
    with ExitStack() as stack:
        yield lambda env: stack.enter_context(closing(restart_cluster(env)))


@contextmanager
def open_queue(**options):
    queue = Queue(**options)
    try:
        yield queue
    finally:
        queue.shutdown()


def values(env, topic):
    return [message.value for message in env.read(topic)]


def offsets(env, group):
    return [offset.committed for offset in env.admin.describe_group(group).offsets if offset.committed is not None]


def transaction_findings(env):
    return [finding for finding in env.admin.describe_health().findings if finding.subject == "transactions"]


def move_partitions(env, *topics):
    """Moves the only replicas of topics to broker 1, and the transaction coordinator to broker 0."""
    targets = dict.fromkeys(topics, 1) | {"__transaction_state": 0}
    partitions = {name: env.admin.describe_topic(name).partitions for name in targets}
    env.admin.reassign_partitions(
        {(name, one.partition): [targets[name]] for name in targets for one in partitions[name]}
    )
    for name, target in targets.items():
        wait_until(lambda n=name, t=target: all(one.replicas == [t] for one in env.admin.describe_topic(n).partitions))


def transaction_log_end(env):
    return env.partition("__transaction_state").end_offset


def lose_transaction_log(env, from_offset):
    """Makes the disk of broker 0 lose the end of the coordinator's log, although it has confirmed the flush."""
    env.cluster.power_off(0, lost_records=transaction_log_end(env) - from_offset)
    env.cluster.start_replica(0)


# What is flushed


def test_records_and_the_items_of_an_unnamed_queue_survive_by_default(start_cluster, restart):
    env = start_cluster(config=SETTINGS)
    plain, timed = env.topic(), env.topic(config={"flush.ms": "1h"})
    queue = Queue(bootstrap_servers=env.servers)
    queue.put("item")
    env.fill(plain, 1)
    env.producer(acks=1).produce(timed, b"0").result(TIMEOUT)

    env = restart(env)
    assert (env.read_numbers(plain), env.read_numbers(timed)) == ([0], [0])
    assert queue.get(timeout=TIMEOUT) == "item"
    queue.shutdown()


@pytest.mark.parametrize("brokers", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_transactions_and_offsets_survive_in_a_cluster_that_has_opted_out(start_cluster, restart, brokers):
    env = start_cluster(brokers=brokers, config=SETTINGS | UNFLUSHED)
    topic, other, plain = env.topic(2), env.topic(), env.topic()
    env.fill(plain, 1)
    env.admin.reset_group_offsets("earlier", {(topic, 0): 0})
    committed = write_transaction(env, "committed", topic, [b"a"], group="transactional")
    committed.produce(other, b"b")
    committed.commit_transaction()
    with env.consumer(topic, group_id="plain", enable_auto_commit=False) as consumer:
        consumer.commit(take(consumer, 1)[0])
    write_transaction(env, "open", topic, [b"open"], group="transactional")

    env = restart(env)
    assert [(one.transactional_id, one.state) for one in env.admin.list_transactions()] == [("open", "Ongoing")]
    write_transaction(env, "open", topic, [b"c"]).commit_transaction()
    assert [values(env, name) for name in (topic, other, plain)] == [[b"a", b"c"], [b"b"], []]
    assert [offsets(env, group) for group in ("earlier", "plain", "transactional")] == [[0], [1], [1, 1]]


@pytest.mark.slow
def test_followers_flush_the_state_before_it_is_acknowledged(start_cluster):
    env = start_cluster(brokers=3, config=SETTINGS | UNFLUSHED)
    topic = env.topic()
    env.admin.reset_group_offsets("group", {(topic, 0): 0})
    consumer = env.consumer(group_id="group", enable_auto_commit=False)
    consumer.assign([TopicPartition(topic, 0, 0)])
    follower = env.followers("__consumer_offsets")[0]
    with ThreadPoolExecutor(1) as pool:
        with env.cluster.hanging_disk(follower, only_fsync=True):
            commit = pool.submit(consumer.commit, offsets=[TopicPartition(topic, 0, 1)])
            assert not wait([commit], timeout=0.5).done
        commit.result(TIMEOUT)


def test_acknowledgements_and_dead_letters_survive_in_a_cluster_that_has_opted_out(start_cluster, restart):
    env = start_cluster(config=SETTINGS | UNFLUSHED)
    with open_queue(name="jobs", bootstrap_servers=env.servers) as queue:
        env.admin.alter_topic_config("jobs", {"flush.messages": 1})
        queue.put_nowait_batch(["done", "broken", "waiting"])
        queue.receive(timeout=TIMEOUT).acknowledge()
        reject(queue, 1)
        env = restart(env)
    for name, expected in (("jobs", "waiting"), ("dlq.jobs", "broken")):
        with open_queue(name=name, bootstrap_servers=env.servers) as queue:
            assert (queue.get(timeout=TIMEOUT), queue.qsize()) == (expected, 0)


@pytest.mark.slow
def test_unflushed_queue_delivers_the_items_that_reuse_lost_offsets(start_cluster, restart):
    env = start_cluster(config=SETTINGS | UNFLUSHED)
    with open_queue(name="jobs", bootstrap_servers=env.servers) as queue:
        queue.put_nowait_batch(["a", "b"])
        assert [queue.get(timeout=TIMEOUT) for _ in range(2)] == ["a", "b"]
        env = restart(env)
    with open_queue(name="jobs", bootstrap_servers=env.servers) as queue:
        queue.put_nowait_batch(["c", "d", "e"])
        assert [queue.get(timeout=TIMEOUT) for _ in range(3)] == ["c", "d", "e"]


@pytest.mark.parametrize("brokers", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_group_of_an_unflushed_topic_reads_the_records_that_reuse_lost_offsets(start_cluster, restart, brokers):
    env = start_cluster(brokers=brokers, config=SETTINGS)
    topic = env.topic(config=WRITTEN_BACK)
    env.fill_batches(topic, 3)
    with env.consumer(topic, group_id="group") as consumer:
        consumer.commit(take(consumer, 3)[-1])
    env = restart(env)
    env.admin.alter_topic_config(topic, {"flush.messages": 1})  # It does not bring the lost record back.
    env.fill(topic, 3, start=10)
    with env.consumer(topic, group_id="group", auto_offset_reset="none") as strict, pytest.raises(errors.LogTruncated):
        strict.poll(TIMEOUT)
    assert env.read_numbers(topic, group_id="group") == [10, 11, 12]


@pytest.mark.slow
def test_plain_write_to_an_unflushed_topic_does_not_wait_for_the_disk(start_cluster):
    env = start_cluster(config=SETTINGS)
    topic = env.topic(config=UNFLUSHED)
    write_transaction(env, "billing", topic, [b"a"]).commit_transaction()
    assert values(env, topic) == [b"a"]
    with env.cluster.hanging_disk(0, only_fsync=True):
        env.fill(topic, 1)


# Hanging transactions


@pytest.mark.slow
def test_hanging_transaction_is_reported_and_aborted_by_its_id(start_cluster):
    env = start_cluster(brokers=2, config=TWO_DISKS)
    topic = env.topic(2)
    write_transaction(env, "billing", topic, [b"a"]).commit_transaction()
    move_partitions(env, topic)
    end = transaction_log_end(env)
    write_transaction(env, "billing", topic, [b"b"]).commit_transaction()
    write_transaction(env, "billing", topic, [b"x", b"y"])

    lose_transaction_log(env, end)
    # The partition has seen later epochs and numbers than the coordinator.
    write_transaction(env, "billing", topic, [b"c"]).commit_transaction()
    (listed,) = env.admin.list_transactions()
    assert (listed.transactional_id, listed.state, listed.is_abortable) == ("billing", "Hanging", True)
    assert listed.partitions == env.admin.describe_transaction("billing").partitions == [TopicPartition(topic, 0)]
    assert values(env, topic) == [b"a", b"b"]
    (finding,) = transaction_findings(env)
    assert f"{topic}-0" in finding.description

    Cli(env.servers).follow(finding, "abort")
    assert values(env, topic) == [b"a", b"b", b"c"]
    assert env.admin.list_transactions() == [] and env.admin.describe_health().healthy


@pytest.mark.slow
@pytest.mark.parametrize("uses_asyncio", [False, True])
def test_hanging_transaction_without_an_id_is_found_and_aborted_where_it_blocks(start_cluster, restart, uses_asyncio):
    env = start_cluster(brokers=2, config=TWO_DISKS)
    topic = env.topic(2)
    env.admin.reset_group_offsets("group", {(topic, 0): 0})
    env.producer(transactional_id="other").init_transactions()
    move_partitions(env, topic, "__consumer_offsets")
    write_transaction(env, "lost", topic, [b"x", b"y"], group="group")

    lose_transaction_log(env, 0)
    env = restart(env)  # The participants keep the transactional id only in memory.
    cli, running = Cli(env.servers), write_transaction(env, "running", topic, [b"a"])
    wait_until(lambda: [f for f in transaction_findings(env) if "group group" in str(f) and f"{topic}-0" in str(f)])
    hanging, ongoing = sorted(cli.json("transaction", "list"), key=lambda listed: listed["state"])
    assert (hanging["transactional_id"], hanging["groups"], ongoing["state"]) == ("", ["group"], "Ongoing")
    assert any("Hanging" in line and topic in line for line in cli.lines("transaction", "list"))

    cli("transaction", "abort", "--yes", status=USAGE_ERROR)
    cli("transaction", "abort", "lost", "--yes", status=FAILURE)
    cli("transaction", "abort", "--topic", topic, "--partition", 1, "--yes", status=FAILURE)
    cli.follow(transaction_findings(env)[0], "abort")

    async def abort_offsets():
        async with aio.AdminClient(env.servers) as admin:
            await admin.abort_transaction(group="group")

    if uses_asyncio:
        asyncio.run(abort_offsets())
    else:
        cli.follow(transaction_findings(env)[0], "abort")
    running.commit_transaction()
    assert [message.value for message in take(env.consumer(topic, group_id="group"), 1)] == [b"a"]
    assert env.admin.describe_health().healthy


def test_later_transaction_does_not_decide_one_whose_marker_was_lost(start_cluster):
    env = start_cluster(brokers=2, config=TWO_DISKS)
    topic = env.topic()
    producer = write_transaction(env, "billing", topic, [b"x"])
    move_partitions(env, topic)
    producer.commit_transaction()
    env.cluster.power_off(1, lost_records=1)
    env.cluster.start_replica(1)

    producer.begin_transaction()
    assert isinstance(producer.produce(topic, b"y").exception(TIMEOUT), errors.RayQueueError)
    producer.abort_transaction()
    assert [(one.transactional_id, one.state) for one in env.admin.list_transactions()] == [("billing", "Hanging")]
    env.admin.abort_transaction(partition=(topic, 0))
    with producer.transaction():
        producer.produce(topic, b"z")
    assert values(env, topic) == [b"z"]


@pytest.mark.slow
def test_leader_names_a_transaction_whose_id_the_coordinator_has_lost(start_cluster):
    env = start_cluster(brokers=2, config=TWO_DISKS)
    topic = env.topic()
    env.producer(transactional_id="other").init_transactions()
    move_partitions(env, topic)
    write_transaction(env, "billing", topic, [b"x"])
    lose_transaction_log(env, 0)

    assert env.admin.describe_transaction("billing").state == "Hanging"
    env.admin.abort_transaction("billing")
    env.fill(topic, 1)
    assert env.read_numbers(topic) == [0]
