"""Single records and small tables share an open batch, but each call has its own outcome."""

from __future__ import annotations

import contextlib
from types import NoneType

import pytest

from rayqueue.common.format.codec import partition_of
from rayqueue.errors import InvalidRecord, InvalidTransactionState, SchemaMismatch, UnknownTopicOrPartition
from tests.client.simulation.producer import (
    VALUE_AS_KEY,
    Cluster,
    SimulatedProducer,
    connected,
    record_counts,
    signal_at,
)
from tests.client.simulation.producer_history import History, raising


def test_records_and_tables_form_one_batch_in_the_order_of_their_calls():
    cluster, producer = connected(linger_ms=500)
    delivered = []
    first = producer.produce_table([b"a", b"b"])
    second = producer.produce(b"c", on_delivery=lambda error, metadata: delivered.append(metadata.offset))
    third = producer.produce_table([b"d", b"e", b"f"])
    fourth = producer.produce(b"g")
    assert len(producer) == 7
    producer.flush()
    assert record_counts(cluster) == [7]
    assert cluster.partitions[0].values == [b"first", b"a", b"b", b"c", b"d", b"e", b"f", b"g"]
    assert (first.result(0), third.result(0)) == ([(0, 1, 2)], [(0, 4, 3)])
    assert (second.result(0).offset, fourth.result(0).offset, delivered) == (3, 7, [3])


def test_each_table_without_keys_goes_to_the_next_partition():
    _, producer = connected(3, linger_ms=500)
    futures = [producer.produce_table([b"v"] * 4) for _ in range(6)]
    producer.flush()
    runs = [run for future in futures for run in future.result(0)]
    assert [count for _, _, count in runs] == [4] * 6
    assert [partition for partition, _, _ in runs] == [(runs[0][0] + step) % 3 for step in range(6)]


def test_table_does_not_wait_for_a_stalled_partition_of_another_call():
    cluster, producer = connected(2, linger_ms=500)
    cluster.partitions[0].elect(None)
    producer.run(producer.core.refresh_topic("t"))
    stalled, healthy = (producer.produce_table([b"v"] * 3, partition=number) for number in range(2))
    producer.advance(1)
    assert healthy.result(0) == [(1, 1, 3)] and not stalled.done()
    assert "3 records pending" in repr(stalled)


@pytest.mark.parametrize("error", [InvalidRecord, SchemaMismatch])
@pytest.mark.parametrize("is_inspected", [False, True])
def test_rejected_table_fails_as_a_whole_and_alone(is_inspected, error):
    cluster, producer = connected(linger_ms=500)
    cluster.before_append = raising(error, lambda values: b"bad" in values)
    good = [producer.produce(b"a"), producer.produce_table([b"b", b"c"])]
    rejected = producer.produce_table([b"d", b"bad", b"e"])
    good += [producer.produce_table([b"f"]), producer.produce(b"g")]
    if is_inspected:
        rejected.add_done_callback(lambda future: None)
    producer.flush()
    assert cluster.partitions[0].values == [b"first", b"a", b"b", b"c", b"f", b"g"]
    assert [future.exception(0) for future in good] == [None] * 4
    unnoticed = producer.core.context.failures.as_error()
    assert unnoticed is None if is_inspected else "3 records" in str(unnoticed)
    assert isinstance(rejected.exception(0), error)
    assert producer.core.take_failure() is None


def test_large_records_share_a_request():
    cluster, producer = connected(max_in_flight=1)
    values = [bytes([number]) * 150_000 for number in range(9)]
    for value in values:
        producer.produce(value)
    producer.flush()
    assert len(cluster.requests) <= 2 and cluster.partitions[0].values[1:] == values


def test_paused_producer_adds_no_table():
    _, producer = connected(linger_ms=500)
    producer.produce_table([b"a"])
    producer.core.sender.pause_error = InvalidTransactionState("There is no open transaction.")
    with pytest.raises(InvalidTransactionState):
        producer.produce_table([b"b"])
    assert len(producer) == 1


def test_mixed_batch_is_partitioned_again_for_a_topic_that_was_created_again():
    cluster, producer = connected(4, linger_ms=500)
    history = History(producer)
    cluster.create_topic(3)
    cluster.now += 0.01
    for _ in range(3):
        history.produce(b"key")
        history.produce_table(5, VALUE_AS_KEY)
        history.produce_table(2)
    producer.flush()
    history.check()
    assert sum(len(partition.values) for partition in cluster.partitions) == 24


def test_partition_that_the_new_topic_lacks_fails_only_its_own_records():
    cluster, producer = connected(2, linger_ms=500)
    cluster.create_topic(1)
    cluster.now += 0.01
    tables = [producer.produce_table([b"table"], partition=number) for number in (0, 1, None)]
    records = [producer.produce(b"record", partition=number) for number in (0, 1, None)]
    producer.flush()
    errors = [type(future.exception(0)) for future in tables + records]
    assert errors == [NoneType, UnknownTopicOrPartition, NoneType] * 2
    assert cluster.partitions[0].values == [b"table"] * 2 + [b"record"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("action", ["interrupt", "produce", "table", "flush"])
def test_signal_at_any_point_of_a_table_adds_all_of_its_rows_or_none(action):
    signalled, moment = True, 0
    while signalled:
        moment, signalled = moment + 1, False
        producer = SimulatedProducer(Cluster(2), linger_ms=10)
        history = History(producer)
        history.produce_table(1, b"key")
        producer.flush()
        history.produce(b"key")

        def handler(producer=producer):
            nonlocal signalled
            signalled = True
            if action == "interrupt":
                raise KeyboardInterrupt
            if action == "produce":
                producer.produce(b"-1", b"key")
            elif action == "table":
                producer.produce_table([b"-1"], b"key")
            else:
                producer.core.sender.policy.flush()
                producer.core.sender.run()

        with signal_at(moment, handler), contextlib.suppress(KeyboardInterrupt):
            history.produce_table(3, b"key")
        history.produce(b"key")
        producer.advance(1)
        history.check()
        log = producer.cluster.partitions[partition_of(b"key", 2)].values
        assert (b"-1" in log) == (signalled and action in ("produce", "table"))
        others = [int(value) for value in log if value != b"-1"]
        assert others == [0, 1, 2, 3, 4, 5] or (action == "interrupt" and others == [0, 1, 5])
        producer.flush()
    assert moment > 30
