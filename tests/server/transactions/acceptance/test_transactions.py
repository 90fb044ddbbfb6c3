"""Transactions of the native clients, and what readers see of them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pkgutil import resolve_name
from typing import Any

import pyarrow as pa
import pytest

import rayqueue
from rayqueue import Consumer, TopicPartition, aio, errors
from rayqueue.testing import wait_until
from tests.server.transactions.acceptance.support import Failure, transactional, values, write
from tests.support.env import TIMEOUT, Env, take, unique_name


def member(env: Env, topic: str, group_id: str, **settings: Any) -> Consumer:
    return env.consumer(topic, group_id=group_id, **{"enable_auto_commit": False, **settings})


@pytest.mark.slow
@pytest.mark.parametrize("mapped", [True, False])
@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_readers_see_only_committed_records(env: Env, mapped: bool, compression: str) -> None:
    topic = env.topic()
    first, second = (transactional(env, compression_type=compression) for _ in range(2))
    write(first, topic, [b"a", b"b"])
    write(first, topic, [b"aborted"], commit=False)
    with second.transaction():
        second.produce(topic, b"c").result(TIMEOUT)
        write(first, topic, [b"aborted"], commit=False)
        env.default_producer.produce(topic, b"d").result(TIMEOUT)
        assert values(env, topic, mapped_reads=mapped) == [b"a", b"b"]
    write(first, topic, [b"aborted"], commit=False)

    assert values(env, topic, mapped_reads=mapped) == [b"a", b"b", b"c", b"d"]
    assert len(values(env, topic, mapped_reads=mapped, isolation_level="read_uncommitted")) == 7


def test_consumer_at_the_tail_receives_tables_of_a_typed_topic(env: Env) -> None:
    topic, producer = env.topic(2, schema=pa.schema({"n": pa.int64()})), transactional(env)
    consumer, received = env.consumer(topic), []
    for number in range(6):
        rows = [{"n": number}] * (20_000 if number < 2 else 1)  # A consumer maps the large batches.
        with suppress(Failure), producer.transaction():
            producer.produce_batch(topic, pa.Table.from_pylist(rows)).result(TIMEOUT)
            if number % 2:
                raise Failure
        received += consumer.consume_arrow(timeout=0)["n"].to_pylist()

    def has_reached_the_end() -> bool:
        received.extend(consumer.consume_arrow(timeout=0.05)["n"].to_pylist())
        return not any(consumer.lag().values())

    wait_until(has_reached_the_end, TIMEOUT, "the end of the topic")
    assert sorted(received) == [0] * 20_000 + [2, 4]


def test_share_group_skips_aborted_records(env: Env) -> None:
    topic, producer = env.topic(), transactional(env)
    with rayqueue.ShareConsumer(topic, group_id=unique_name("g"), bootstrap_servers=env.servers) as consumer:
        write(producer, topic, [b"aborted"], commit=False)
        with producer.transaction():
            producer.produce(topic, b"committed").result(TIMEOUT)
            assert consumer.poll(0) is None
        assert [message.value for message in consumer.consume(10, TIMEOUT)] == [b"committed"]


def test_calls_out_of_order_are_rejected(env: Env) -> None:
    topic, producer = env.topic(), transactional(env)
    for call in (producer.begin_transaction, lambda: producer.produce(topic, b"x")):
        with pytest.raises(errors.InvalidTransactionState):
            call()
    producer.init_transactions()
    for call in (producer.commit_transaction, lambda: producer.produce(topic, b"x")):
        with pytest.raises(errors.InvalidTransactionState):
            call()
    producer.begin_transaction()
    with pytest.raises(errors.InvalidTransactionState):
        producer.begin_transaction()
    producer.commit_transaction()
    assert env.partition(topic).end_offset == 0

    with pytest.raises(errors.ConfigError):
        env.producer().init_transactions()
    with pytest.raises(errors.InvalidTransactionTimeout):
        transactional(env, transaction_timeout_ms="1h").init_transactions()
    with pytest.raises(errors.ConfigError):
        member(env, topic, unique_name("g"), enable_auto_commit=True).consumer_group_metadata()


def test_failed_record_fails_the_transaction(env: Env) -> None:
    topic, compacted = env.topic(), env.topic(config={"cleanup.policy": "compact"})
    producer = transactional(env)
    with pytest.raises(errors.TransactionAbortable) as raised, producer.transaction():
        producer.produce(topic, b"aborted").result(TIMEOUT)
        producer.produce(compacted, b"without a key")
    assert isinstance(raised.value.__cause__, errors.InvalidRecord)
    write(producer, topic, [b"next"])
    assert values(env, topic) == [b"next"]


def test_new_producer_fences_the_old_one(env: Env) -> None:
    topic, name = env.topic(), unique_name("txn")
    zombie = transactional(env, name)
    with pytest.raises(errors.ProducerFenced), zombie.transaction():
        zombie.produce(topic, b"zombie").result(TIMEOUT)
        write(transactional(env, name), topic, [b"successor"])
    with pytest.raises(errors.ProducerFenced):
        zombie.begin_transaction()
    assert values(env, topic) == [b"successor"]


@pytest.mark.slow
def test_timeout_frees_the_partition_and_the_producer_continues(env: Env) -> None:
    topic, producer = env.topic(), transactional(env, transaction_timeout_ms=1000)
    with pytest.raises(errors.TransactionAbortable), producer.transaction():
        producer.produce(topic, b"slow").exception(TIMEOUT)
        env.default_producer.produce(topic, b"other").result(TIMEOUT)
        assert take(env.consumer(topic), 1)[0].value == b"other"
    producer.begin_transaction()
    producer.commit_transaction()


def test_closing_aborts_the_open_transaction(env: Env) -> None:
    topic, producer = env.topic(), transactional(env)
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(topic, b"aborted").result(TIMEOUT)
    producer.close(TIMEOUT)
    env.default_producer.produce(topic, b"other").result(TIMEOUT)
    assert values(env, topic) == [b"other"]


def test_aborted_block_reads_its_records_again(env: Env) -> None:
    source, target, group_id = env.topic(), env.topic(), unique_name("g")
    consumer, producer = member(env, source, group_id, auto_offset_reset="latest"), transactional(env)
    wait_until(lambda: consumer.poll(0.05) or consumer.assignment(), TIMEOUT, "the assignment")
    consumer.position((source, 0))
    env.fill(source, 4)
    for fails in (True, False, True, False):
        with suppress(Failure), producer.transaction(consumer):
            for message in take(consumer, 2):
                producer.produce(target, message.value)
            if fails:
                raise Failure
    assert values(env, target) == values(env, source)
    assert consumer.committed((source, 0)) == 4

    end_offset = env.partition(target).end_offset
    with producer.transaction(consumer):
        assert consumer.poll(0) is None
    assert env.partition(target).end_offset == end_offset


@pytest.mark.slow
def test_block_that_cannot_begin_reads_its_records_again(start_cluster: Callable[..., Env]) -> None:
    env = start_cluster(brokers=1, config={"offsets.topic.num.partitions": 1})
    topic = env.topic()
    env.fill(topic, 4)
    consumer, producer = member(env, topic, unique_name("g")), transactional(env, max_block_ms=200)
    take(consumer, 2)
    env.cluster.stop_group_coordinator(0)
    with pytest.raises(errors.RequestTimeout), producer.transaction(consumer):
        pass
    env.cluster.start_group_coordinator(0)
    assert take(consumer, 1)[0].offset == 0


def test_failed_block_leaves_another_transaction_alone(env: Env) -> None:
    topic, producer = env.topic(), transactional(env)
    env.fill(topic, 4)
    consumer = member(env, topic, unique_name("g"))
    with producer.transaction(consumer):
        take(consumer, 2)
        with pytest.raises(errors.InvalidTransactionState), producer.transaction(consumer):
            pass
    assert consumer.committed((topic, 0)) == 2


def test_block_that_is_cancelled_while_it_begins_leaves_no_open_transaction(env: Env) -> None:
    async def run_block(producer: aio.Producer) -> None:
        async with producer.transaction():
            await asyncio.Event().wait()

    async def main() -> None:
        async with aio.Producer(bootstrap_servers=env.servers, transactional_id=unique_name("txn")) as producer:
            await producer.init_transactions()
            for steps in range(10):
                task = asyncio.create_task(run_block(producer))
                for _ in range(steps):
                    await asyncio.sleep(0)
                task.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await task

    asyncio.run(main())


@pytest.mark.slow
def test_next_member_waits_for_the_offsets_of_an_open_transaction(env: Env) -> None:
    topic, group_id, producer = env.topic(), unique_name("g"), transactional(env)
    env.fill(topic, 3)
    with producer.transaction():
        producer.send_offsets_to_transaction([TopicPartition(topic, 0, 2)], group_id)
        consumer = member(env, topic, group_id)
        wait_until(lambda: consumer.poll(0.05) or consumer.assignment(), TIMEOUT, "the assignment")
        assert consumer.poll(0.3) is None
    assert take(consumer, 1)[0].offset == 2


def test_transaction_fails_if_its_consumer_loses_a_partition(env: Env) -> None:
    source, target, group_id = env.topic(2), env.topic(), unique_name("g")
    for partition in range(2):
        env.fill(source, 1, partition)
    consumer, producer = member(env, source, group_id), transactional(env)
    with pytest.raises(errors.TransactionAbortable), producer.transaction(consumer):
        for message in take(consumer, 2):
            producer.produce(target, message.value)
        other = member(env, source, group_id)
        wait_until(lambda: consumer.poll(0.05) or other.poll(0.05), TIMEOUT, "the rebalance")
    with producer.transaction(consumer):
        producer.produce(target, take(consumer, 1)[0].value)
    assert len(values(env, target)) == 1


@pytest.mark.slow
def test_commit_survives_the_loss_of_its_coordinator_and_a_restart(start_cluster: Callable[..., Env]) -> None:
    env = start_cluster(config={"offsets.topic.num.partitions": 1})
    topic, producer = env.topic(), transactional(env)
    write(producer, topic, [b"aborted"], commit=False)
    producer.begin_transaction()
    producer.produce(topic, b"first").result(TIMEOUT)
    env.restart_replica(0)
    assert values(env, topic) == []

    env.cluster.stop_group_coordinator(0)
    with pytest.raises(errors.CommitTimeout):
        producer.commit_transaction(0.2)
    for call in (producer.abort_transaction, producer.begin_transaction):
        with pytest.raises(errors.InvalidTransactionState):
            call()
    env.cluster.start_group_coordinator(0)
    producer.commit_transaction(TIMEOUT)
    write(producer, topic, [b"second"])
    assert values(env, topic) == [b"first", b"second"]


@pytest.mark.slow
def test_loop_continues_after_a_commit_that_has_timed_out(start_cluster: Callable[..., Env], monkeypatch) -> None:
    env = start_cluster(config={"offsets.topic.num.partitions": 1})
    source, target = env.topic(), env.topic()
    env.fill(source, 2)
    consumer, producer = member(env, source, "loop"), transactional(env, max_block_ms=3000)
    name = "rayqueue.client.producer.transactions.TransactionManager.commit"
    commit = resolve_name(name)

    async def commit_without_a_coordinator(manager: Any, timeout: float | None) -> None:
        env.cluster.stop_group_coordinator(0)
        await commit(manager, 0.1)

    with monkeypatch.context() as patch, pytest.raises(errors.CommitTimeout), producer.transaction(consumer):
        producer.produce(target, take(consumer, 1)[0].value).result(TIMEOUT)
        patch.setattr(name, commit_without_a_coordinator)
    env.cluster.start_group_coordinator(0)
    with producer.transaction(consumer):
        producer.produce(target, take(consumer, 1)[0].value)
    assert values(env, target) == [b"0", b"1"]


@pytest.mark.slow
def test_compaction_ignores_aborted_keys_and_stops_at_an_open_transaction(start_cluster: Callable[..., Env]) -> None:
    env = start_cluster(config={"log.retention.check.interval.ms": 50})
    settings = {
        "cleanup.policy": "compact",
        "segment.ms": 1,
        "min.cleanable.dirty.ratio": 0.0,
        "delete.retention.ms": 0,
    }
    topic, producer = env.topic(config=settings), transactional(env)
    write(producer, topic, [b"old", b"new"], key=b"k")
    write(producer, topic, [b"aborted"], commit=False, key=b"k")
    with suppress(Failure), producer.transaction():
        producer.produce(topic, b"open", b"k").result(TIMEOUT)
        stored = [b"new", b"open"]
        wait_until(lambda: values(env, topic, isolation_level="read_uncommitted") == stored, TIMEOUT, "the compaction")
        raise Failure
    wait_until(lambda: values(env, topic, isolation_level="read_uncommitted") == [b"new"], TIMEOUT, "the compaction")
    env.restart_replica(0)
    write(producer, topic, [b"other"], key=b"other")
    assert values(env, topic) == [b"new", b"other"]
