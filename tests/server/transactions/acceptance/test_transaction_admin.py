"""Transactions and stages in the admin client and the command line, and the lag in topics with transactions."""

from __future__ import annotations

import asyncio
import json
from unittest.mock import ANY

import pytest

from rayqueue import ShareConsumer, TopicPartition, aio, errors
from rayqueue.testing import wait_until
from tests.support.cli_support import FAILURE, USAGE_ERROR, Cli
from tests.support.env import INDEX_BYTES_PER_BATCH, TIMEOUT, take, unique_name
from tests.support.queue_support import share_group
from tests.support.stored_stage import store_ended_stage
from tests.support.transaction_support import open_transaction, write_mixed_transactions

COMMITTED_OFFSETS = (0, 1, 6)


@pytest.fixture
def topic(env):
    topic = env.topic()
    write_mixed_transactions(env, topic)
    return topic


def test_open_transaction_is_described_and_aborted(env):
    topic, name, admin = env.topic(partitions=2), unique_name("txn"), env.admin
    producer = open_transaction(env, topic, name)
    (listed,) = [one for one in admin.list_transactions() if one.transactional_id == name]
    assert (listed.state, listed.partitions, listed.timeout_s) == ("Ongoing", [TopicPartition(topic, 0)], 60)
    assert admin.describe_transaction(name).age_s >= listed.age_s >= 0

    async def abort():
        async with aio.AdminClient(env.servers) as client:
            await client.abort_transaction(name)
            return await client.describe_transaction(name), await client.list_transactions()

    described, remaining = asyncio.run(abort())
    assert (described.state, described.age_s, described.partitions) == ("CompleteAbort", None, [])
    assert name not in [one.transactional_id for one in remaining]
    assert described in admin.list_transactions(include_idle=True)
    assert env.partition(topic).last_stable_offset == 2
    with pytest.raises(errors.TransactionAbortable):
        producer.commit_transaction()
    with pytest.raises(errors.InvalidTransactionState):
        admin.abort_transaction(name)
    with pytest.raises(errors.TransactionalIdNotFound):
        admin.describe_transaction("unknown")


@pytest.mark.slow
def test_lookups_do_not_create_the_state_topic(start_cluster):
    admin = start_cluster().admin
    assert admin.list_transactions() == admin.list_stages() == []
    with pytest.raises(errors.TransactionalIdNotFound):
        admin.abort_transaction("unknown")
    assert admin.list_topics(internal=True) == []


def test_commands_lead_from_a_blocked_topic_to_the_abort(env):
    topic, name, group, cli = env.topic(), unique_name("txn"), unique_name("group"), Cli(env.servers)
    open_transaction(env, topic, name)
    env.admin.reset_group_offsets(group, topics=[topic])
    assert "rayqueue transaction list" in cli("topic", "describe", topic).stdout
    assert "rayqueue transaction list" in cli("group", "describe", group).stdout
    assert any(name in line and topic in line for line in cli.lines("transaction", "list"))
    assert cli.json("transaction", "describe", name)["partitions"] == [{"topic": topic, "partition": 0}]
    assert name not in cli("status").stdout

    assert topic in cli("transaction", "abort", name, status=USAGE_ERROR).stderr
    assert env.admin.describe_transaction(name).state == "Ongoing"
    cli("transaction", "abort", name, input="y\n")
    assert "transaction" not in cli("topic", "describe", topic).stdout
    cli("transaction", "abort", name, "--yes", status=FAILURE)


@pytest.mark.slow
def test_counts_stay_exact_when_the_leader_remembers_parts_of_them(env):
    topic, group, plain = env.topic(), unique_name("group"), env.producer(linger_ms=0)
    producer = env.producer(transactional_id=unique_name("txn"), linger_ms=0)
    producer.init_transactions()
    producer.begin_transaction()
    for _ in range(550):  # The leader remembers the count for each 1,024 batches.
        plain.produce(topic, b"kept").result()
        producer.produce(topic, b"aborted").result()
    producer.abort_transaction()
    consumer = env.consumer(isolation_level="read_uncommitted")
    consumer.assign([TopicPartition(topic, 0, 0)])
    for _ in range(2):
        assert sum(consumer.lag().values()) == 1100
        assert env.disk_averages(topic) == (1, (len(env.stored_bytes(0, topic)) + 1101 * INDEX_BYTES_PER_BATCH) / 1100)
        for offset, lag in ((0, 550), (500, 300), (1024, 38)):
            env.admin.reset_group_offsets(group, {(topic, 0): offset})
            assert env.admin.describe_group(group).lag == lag


@pytest.mark.slow
def test_lag_counts_the_records_that_can_be_read(env, topic):
    group, consumer, uncommitted = (
        unique_name("group"),
        env.consumer(),
        env.consumer(isolation_level="read_uncommitted"),
    )
    producer = open_transaction(env, topic, unique_name("txn"))
    for offset in range(11):
        env.admin.reset_group_offsets(group, {(topic, 0): offset})
        (described,), expected = env.admin.describe_group(group).offsets, sum(at >= offset for at in COMMITTED_OFFSETS)
        assert (described.lag, described.lag_s > 0, described.blocked_offsets) == (expected, expected > 0, 1)
        for reader in (consumer, uncommitted):
            reader.assign([TopicPartition(topic, 0, offset)])
        assert sum(consumer.lag().values()) == expected
        assert sum(uncommitted.lag().values()) == sum(at >= offset for at in (0, 1, 3, 4, 6, 8, 10))
    assert env.admin.describe_topic(topic).records == 3
    producer.commit_transaction()
    assert (env.admin.describe_group(group).lag, env.admin.describe_topic(topic).records) == (1, 4)


@pytest.mark.slow
@pytest.mark.parametrize("is_transactional", [False, True])
def test_group_commits_a_position_after_trailing_markers(env, topic, is_transactional):
    group, producer = unique_name("group"), env.producer(transactional_id=unique_name("txn"))
    consumer = env.consumer(topic, group_id=group, enable_auto_commit=False)
    take(consumer, 3)

    def committed():
        if is_transactional:
            with producer.transaction(consumer):
                assert consumer.poll(0.01) is None
        else:
            assert consumer.poll(0.01) is None
            consumer.commit()
        return env.admin.describe_group(group).offsets[0].committed

    wait_until(lambda: committed() == 10)


@pytest.mark.slow
def test_backlog_of_a_share_group_has_only_records(env, topic):
    group = share_group(env)
    open_transaction(env, topic, unique_name("txn"))
    with ShareConsumer(topic, group_id=group, bootstrap_servers=env.servers, max_poll_records=1) as consumer:
        for remaining in (3, 2, 1):
            message = consumer.poll(TIMEOUT)
            wait_until(lambda remaining=remaining: env.admin.describe_group(group).lag == remaining)
            consumer.acknowledge(message)
        wait_until(lambda: env.admin.describe_group(group).lag == 0)
        assert env.admin.describe_group(group).lag_s == 0


@pytest.mark.slow
def test_consume_command_follows_the_isolation_level(env, topic):
    def consume(*options):
        return Cli(env.servers).lines("topic", "consume", topic, "-e", *options)

    open_transaction(env, topic, unique_name("txn"))
    assert consume() == consume("-g", unique_name("group")) == consume("-o", -9) == ["a", "b", "c"]
    assert [consume("-o", -count) for count in (1, 2)] == [["c"], ["b", "c"]]
    assert consume("--isolation-level", "read_uncommitted") == ["a", "b", "x", "y", "c", "z", "open"]
    assert consume("--isolation-level", "read_uncommitted", "-o", -2) == ["z", "open"]


def test_log_commands_show_markers(env, topic):
    cli, path = Cli(env.servers), env.partition(topic).path
    batches = list(map(json.loads, cli.lines("log", "dump", path, "--batches", "--json")))
    assert all(batch["transactional"] and batch["valid"] for batch in batches)
    markers = {batch["base_offset"]: batch["marker"] for batch in batches if batch["marker"]}
    assert markers == {2: "commit", 5: "abort", 7: "commit", 9: "abort"}
    assert cli.lines("log", "dump", path, "-f", r"%v\n") == ["a", "b", "x", "y", "c", "z"]
    assert cli.lines("log", "dump", path, "-f", r"%v\n", "--skip-aborted") == ["a", "b", "c"]
    assert cli.lines("log", "dump", path, "-f", r"%v\n", "--from-offset", 4) == ["y", "c", "z"]
    assert cli.json("log", "verify", path)["records"] == 6


@pytest.mark.slow
def test_stage_is_described_from_its_group(env, topic):
    group, name, cli = unique_name("group"), unique_name("stage"), Cli(env.servers)
    env.admin.reset_group_offsets(group, topics=[topic])
    with pytest.raises(errors.StageNotFound):
        env.admin.describe_stage(group)
    store_ended_stage({"bootstrap_servers": env.servers}, group, topic, 1, target="out", name=name, error="broken")
    stage = env.admin.describe_stage(name)
    assert (stage.group_id, stage.source, stage.target, stage.state, stage.lag) == (group, topic, "out", "failed", 2)
    described = json.loads(json.dumps(stage.to_dict()))
    assert described | {"lag_seconds": ANY} in cli.json("stage", "list")  # The records age in between.
    assert "broken" in cli("stage", "describe", group).stdout


def test_abort_needs_exactly_one_target(env):
    for arguments in ({}, {"transactional_id": "a", "group": "b"}):
        with pytest.raises(errors.ConfigError):
            env.admin.abort_transaction(**arguments)
