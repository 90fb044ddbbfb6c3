"""The producer's arguments, callbacks, timeouts and life cycle within one process."""

from __future__ import annotations

import gc
import pickle
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from rayqueue import Producer, errors
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, numbers

pytestmark = pytest.mark.blocking_only

# Records with this setting are sent only by a flush.
LINGER = {"linger_ms": 100_000}
# Calls that ignore their own timeout exceed the time limit of the test with these settings.
PATIENT = {"request_timeout_ms": 600_000, "delivery_timeout_ms": 600_000, "socket_connection_setup_timeout_ms": 600_000}


@pytest.mark.slow
def test_records_and_tables_keep_their_order(env: Env):
    topic, producer = env.topic(), env.producer()
    for start in range(0, 600, 6):
        producer.produce(topic, b"%d" % start)
        producer.produce(topic, str(start + 1), "key")
        producer.send(topic, bytearray(b"%d" % (start + 2)), headers={"h": "1"})
        producer.produce(topic, b"%d" % (start + 3), partition=np.int8(0))
        producer.produce_batch(topic, [{"value": b"%d" % (start + 4)}])
        producer.produce_batch(topic, {"value": np.array([str(start + 5)])})
    assert producer.flush(TIMEOUT) == 0
    assert env.read_numbers(topic) == list(range(600))


@pytest.mark.parametrize("count", [3, 1000])
def test_every_field_arrives_from_small_and_large_batches(env: Env, count):
    topic, producer, expected = env.topic(3), env.producer(**LINGER), {}
    for number in range(count):
        key, headers = (None, b"k")[number % 2], [[], [("a", b"\xff"), ("a", None)], []][number % 3]
        value = None if number % 5 == 1 else bytearray(b"%d" % number)
        partition = 2 if number % 7 == 2 else None
        future = producer.produce(topic, value, key, partition, headers or None, timestamp=number)
        expected[number] = (key, value and bytes(value), headers, future)
        if value:
            value[0] = 0
    producer.flush(TIMEOUT)
    messages = env.read(topic)
    assert len(messages) == count
    for message in messages:
        *fields, future = expected[message.timestamp]
        assert [message.key, message.value, list(message.headers or [])] == fields
        assert future.result(0) == (topic, message.partition, message.offset, message.timestamp)
        assert message.timestamp % 7 != 2 or message.partition == 2


def test_invalid_arguments_are_rejected_and_nothing_is_sent(env: Env):
    def failing_headers():
        yield "a", b"1"
        raise MemoryError

    topic, producer = env.topic(), env.producer(**LINGER)
    producer.produce(topic, b"first")
    for error, arguments in [
        (errors.SerializationError, {"key": 1.5}),
        (errors.SerializationError, {"key": "\ud800"}),
        (errors.SerializationError, {"headers": {"a": b"1", "\ud800": b"2"}}),
        (errors.RecordTooLarge, {"headers": {"a": bytes(1 << 20)}}),
        (MemoryError, {"headers": failing_headers()}),
        (errors.SerializationError, {"headers": [("a",)]}),
        (errors.SerializationError, {"headers": {"a": 5}}),
        (errors.SerializationError, {"timestamp": "now"}),
        (errors.SerializationError, {"timestamp": -(10**13)}),
        (errors.UnknownTopicOrPartition, {"partition": -1}),
        (errors.UnknownTopicOrPartition, {"partition": False}),
        (TypeError, {"on_delivery": 5}),
        (TypeError, {"topic": [topic]}),
    ]:
        with pytest.raises(error):
            producer.produce(**{"topic": topic, "value": b"v", **arguments})
    for timestamp in (-(10**13), 10**13):
        with pytest.raises(errors.SerializationError):
            producer.produce_batch(topic, pa.table({"value": [b"v", b"w"], "timestamp": [None, timestamp]}))
    for method in (producer.flush, producer.close):
        with pytest.raises(errors.ConfigError):
            method("1")
    producer.produce(topic, b"last")
    assert len(producer) == 2
    producer.flush(TIMEOUT)
    assert [(message.value, message.key) for message in env.read(topic)] == [(b"first", None), (b"last", None)]


def test_arguments_can_be_subclasses_and_can_produce_while_they_are_converted(env: Env):
    class Text(str):
        def encode(self, *_):
            return 5

    class Data(bytes):
        def __bytes__(self):
            return self

    def headers():
        producer.produce(topic, b"inner")
        yield [Text("name"), memoryview(array)]

    topic, producer, array = env.topic(), env.producer(**LINGER), np.array([1, 2], np.uint8)
    for _ in range(2):
        array[0] = 1
        producer.produce(topic, Data(b"outer"), Text("key"), headers=headers(), timestamp=np.int64(7))
        array[0] = 0
    producer.flush(TIMEOUT)
    expected = [(b"inner", None, []), (b"outer", b"key", [("name", b"\1\2")])] * 2
    assert [(message.value, message.key, list(message.headers or [])) for message in env.read(topic)] == expected


def test_typed_topic_rejects_other_keys(env: Env):
    topic, producer = env.topic(schema=pa.schema({"id": pa.string(), "n": pa.int8()}), key_column="id"), env.producer()
    with pytest.raises(errors.SchemaMismatch):
        producer.produce(topic, {"id": "a"}, key="other")
    with pytest.raises(errors.SchemaMismatch):
        producer.produce_batch(topic, [{"id": "a", "n": 1}], key_column="n")
    assert producer.produce(topic, {"id": "a"}, key="a").result(TIMEOUT).offset == 0
    assert producer.produce_batch(topic, [{}] * 3).result(TIMEOUT) == [(0, 1, 3)]
    assert producer.produce_batch(topic, []).result(0) == []


def test_naive_datetime_is_local_time_in_records_and_dicts(env: Env, monkeypatch):
    topic, producer = env.topic(schema=pa.schema({"at": pa.timestamp("ms", "UTC")})), env.producer()
    naive, expected = datetime(2013, 7, 1, 12), datetime(2013, 7, 1, 16, tzinfo=UTC)
    try:
        with monkeypatch.context() as patch:
            patch.setenv("TZ", "EAST+4")
            time.tzset()
            producer.produce(topic, {"at": naive}, timestamp=naive).result(TIMEOUT)
            producer.produce_batch(topic, [{"at": naive, "timestamp": naive}]).result(TIMEOUT)
    finally:
        time.tzset()
    assert [(m.value["at"], m.timestamp) for m in env.read(topic)] == [(expected, expected.timestamp() * 1000)] * 2


def test_unnamed_index_is_written_if_the_topic_has_its_column(env: Env):
    frame = pd.DataFrame({"x": [1.0, 2.0]}, index=pd.date_range("2020-01-01", periods=2))
    topic = env.topic(schema=pa.Schema.from_pandas(frame))
    env.write_table(topic, frame)
    assert [message.value["__index_level_0__"] for message in env.read(topic)] == list(frame.index)


def test_serializers_apply_to_records_and_dicts_but_not_to_tables(env: Env):
    topic, producer = env.topic(), env.producer(value_serializer="json", key_serializer=lambda n: b"k%d" % n)
    producer.produce(topic, {"a": 1}, 5)
    producer.produce_batch(topic, [{"value": {"a": 1}, "n": 5}], key_column="n")
    producer.produce_batch(topic, pa.table({"value": ['{"a":1}'], "key": [b"k5"]}))
    with pytest.raises(errors.SerializationError):
        producer.produce_batch(topic, pa.table({"value": [1]}))
    assert producer.flush(TIMEOUT) == 0
    assert [(message.key, message.value) for message in env.read(topic)] == [(b"k5", b'{"a":1}')] * 3


def test_partitions_of_tables(env: Env):
    topic, producer = env.topic(3), env.producer()
    unkeyed = [producer.produce_batch(topic, [{"value": b"v"}] * 2).result(TIMEOUT) for _ in range(3)]
    assert sorted(unkeyed) == [[(partition, 0, 2)] for partition in range(3)]
    keyed = [{"key": b"%d" % number, "value": b"v"} for number in range(30)]
    assert producer.produce_batch(topic, keyed, partition=1).result(TIMEOUT) == [(1, 2, 30)]
    assert len(producer.produce_batch(topic, keyed).result(TIMEOUT)) == 3
    with pytest.raises(errors.UnknownTopicOrPartition):
        producer.produce_batch(topic, keyed, partition=3)
    env.admin.create_partitions(topic, 4)
    assert producer.produce_batch(topic, keyed, partition=3).result(TIMEOUT) == [(3, 0, 30)]


def test_partitioner_function(env: Env):
    topic, producer = env.topic(4), env.producer(partitioner=lambda key, count: 3 if key is None else key[0])
    rows = [{"value": b"v", "key": bytes([number % 2])} for number in range(6)]
    assert producer.produce_batch(topic, rows).result(TIMEOUT) == [(0, 0, 3), (1, 0, 3)]
    assert producer.produce_batch(topic, [{"value": b"v"}]).result(TIMEOUT) == [(3, 0, 1)]
    assert producer.produce(topic, b"v", b"\2").result(TIMEOUT).partition == 2
    for invalid_key in (b"\4", b""):
        with pytest.raises(errors.RayQueueError):
            producer.produce(topic, b"v", invalid_key)


def test_table_larger_than_the_buffer_has_one_outcome(env: Env):
    topic, producer, done = env.topic(), env.producer(max_request_size=2000, buffer_memory=20_000), []
    future = producer.produce_batch(topic, pa.table({"value": [(b"%d" % n).ljust(100, b".") for n in range(1000)]}))
    future.add_done_callback(lambda finished: done.append(finished.result(0)))
    assert producer.flush(TIMEOUT) == 0
    assert done == [[(0, 0, 1000)]]
    assert env.read_numbers(topic) == list(range(1000))


@pytest.mark.slow
def test_large_tables_survive_restarts_of_the_leader(single: Env):
    topic, producer, count = single.topic(2), single.producer(), 0
    for _ in range(3):
        for _ in range(20):
            values = [(b"%d" % number).ljust(50_000, b".") for number in range(count, count + 10)]
            producer.produce_batch(topic, pa.table({"value": values}), partition=0)
            producer.produce(topic, b"-1", partition=1)
            count += 10
        single.restart_replica(0)
    assert producer.flush(TIMEOUT) == 0
    stored = single.read_numbers(topic)
    assert [number for number in stored if number >= 0] == list(range(count))
    assert stored.count(-1) == 60


@pytest.mark.slow
def test_threads_wait_for_a_small_buffer(env: Env):
    topic, producer = env.topic(), env.producer(buffer_memory=4000, **LINGER)
    with ThreadPoolExecutor(4) as pool:
        futures = list(pool.map(lambda number: producer.produce(topic, b"%d" % number), range(2000)))
    assert producer.flush(TIMEOUT) == 0
    stored = env.read_numbers(topic)
    assert [stored[future.result(0).offset] for future in futures] == list(range(2000))
    assert len(stored) == 2000


def test_len_counts_undelivered_records(env: Env):
    topic, producer = env.topic(), env.producer(**LINGER)
    assert (len(producer), bool(producer)) == (0, True)
    for _ in range(3):
        producer.produce(topic, b"v")
    assert len(producer) == 3
    assert producer.flush(-1) == len(producer) == 0


def test_pickled_producer_has_the_settings_but_not_the_records(env: Env):
    topic, producer = env.topic(), env.producer(value_serializer="json", **LINGER)
    producer.produce(topic, 1)
    with pickle.loads(pickle.dumps(producer)) as copy:
        copy.produce(topic, 2)
    assert env.read_numbers(topic) == [2]


# Callbacks


def test_callback_can_produce_flush_and_close(env: Env):
    topic, producer, results = env.topic(), env.producer(), []

    def on_delivery(error, metadata):
        results.append(producer.produce(topic, b"1").result(TIMEOUT).offset)
        producer.produce(topic, b"2")
        results.extend([producer.flush(), producer.close(), threading.current_thread() is threading.main_thread()])

    producer.produce(topic, b"0", on_delivery=on_delivery)
    wait_until(lambda: len(results) == 4)
    assert results == [1, 0, 0, False]
    assert env.read_numbers(topic) == [0, 1, 2]


def test_blocked_or_failed_callback_does_not_affect_other_records(env: Env, caplog):
    topic, producer, release = env.topic(), env.producer(), threading.Event()
    producer.produce(topic, b"v", on_delivery=lambda *_: (release.wait(TIMEOUT), 1 / 0)).result(TIMEOUT)
    assert producer.produce(topic, b"v").result(TIMEOUT).offset == 1
    assert producer.flush(0.01) == 0
    release.set()
    producer.flush(TIMEOUT)
    assert [record.exc_info[0] for record in caplog.records if record.exc_info] == [ZeroDivisionError]


@pytest.mark.slow
@pytest.mark.parametrize("count", [7, 600])
def test_callbacks_of_a_batch_get_their_metadata_in_order_even_if_some_fail(env: Env, count):
    topic, producer, calls, futures = env.topic(2), env.producer(**LINGER), [], []

    def on_delivery(error, metadata):
        calls.append((error, metadata))
        if len(calls) <= 3:
            raise [SystemExit, StopIteration, ValueError][len(calls) - 1]

    for number in range(count):
        callback = None if number % 3 == 1 else on_delivery
        future = producer.produce(topic, b"v", b"%d" % number, timestamp=10**12 + number, on_delivery=callback)
        if callback:
            futures.append(future)
    producer.flush(TIMEOUT)
    assert sorted(calls, key=lambda call: call[1].partition) == sorted((None, future.result(0)) for future in futures)


def test_callback_receives_the_leaders_error(env: Env):
    topic, producer, calls = env.topic(), env.producer(linger_ms=20_000), []
    future = producer.produce(topic, b"no key", timestamp=77, on_delivery=lambda *arguments: calls.append(arguments))
    env.admin.alter_topic_config(topic, {"cleanup.policy": "compact"})
    assert producer.flush(TIMEOUT) == 0
    ((error, metadata),) = calls
    assert isinstance(error, errors.InvalidRecord)
    assert metadata == future.metadata(0) == (topic, 0, -1, 77)
    future = producer.produce(topic, b"v", b"k")
    assert producer.flush(TIMEOUT) == 0 and future.result(0).offset == 0


# Closing


def test_close_without_waiting_gives_tables_an_outcome(env: Env):
    topic, table = env.topic(), pa.table({"value": [b"x" * 100] * 1000})
    for _ in range(10):
        producer, callbacks = env.producer(), []
        future = producer.produce_batch(topic, table)
        future.add_done_callback(callbacks.append)
        undelivered = producer.close(0)
        assert undelivered == (0 if future.exception(0) is None else 1000)
        wait_until(callbacks.copy)
        assert producer.close() == producer.flush() == len(producer) == 0
        for call in (producer.produce, producer.produce_batch):
            with pytest.raises(errors.ClientClosed):
                call(topic, table)


def test_close_during_produce_accounts_for_every_record(env: Env):
    topic, producer, futures = env.topic(), env.producer(buffer_memory=50_000), []

    def produce() -> None:
        with pytest.raises(errors.ClientClosed):
            while True:
                futures.append(producer.produce(topic, b"v"))

    with ThreadPoolExecutor(3) as pool:
        tasks = [pool.submit(produce) for _ in range(3)]
        wait_until(lambda: len(futures) > 5000)
        assert producer.close() == 0
    assert [task.result() for task in tasks] == [None] * 3
    assert sorted(future.result(0).offset for future in futures) == list(range(env.partition(topic).end_offset))


@pytest.mark.slow
def test_garbage_collected_producer_warns_delivers_and_ends_its_threads(env: Env):
    topic, threads = env.topic(), set(threading.enumerate())
    producer = Producer(bootstrap_servers=env.servers, **LINGER)
    future = producer.produce(topic, b"v", on_delivery=lambda *_: None)
    own_threads = [thread for thread in set(threading.enumerate()) - threads if "producer" in thread.name]
    assert len(own_threads) == 2
    with pytest.warns(ResourceWarning):
        del producer
        gc.collect()
    assert future.result(TIMEOUT).offset == 0
    wait_until(lambda: not any(thread.is_alive() for thread in own_threads))


def test_new_records_reach_a_recreated_topic_with_other_partitions(env: Env):
    topic, producer = env.topic(3), env.producer()
    for partitions in (2, 5):
        producer.produce(topic, b"old").result(TIMEOUT)
        env.admin.delete_topic(topic)
        env.admin.create_topic(topic, partitions)
        futures = [producer.produce(topic, b"%d" % number, str(number)) for number in range(100)]
        assert [future.exception(TIMEOUT) for future in futures] == [None] * 100
        assert sorted(numbers(env.read(topic))) == list(range(100))


# Timeouts


@pytest.mark.slow
@pytest.mark.parametrize("listening", [False, True], ids=["dead", "frozen"])
def test_max_block_ms_limits_the_wait_for_metadata(listening):
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        if listening:
            server.listen()
        with Producer(bootstrap_servers=f"127.0.0.1:{server.getsockname()[1]}", max_block_ms=50, **PATIENT) as producer:
            for call in (producer.produce, producer.produce_batch):
                with pytest.raises(errors.BrokerNotAvailable):
                    call("t", [])


def test_metadata_arrives_in_the_background_if_max_block_ms_is_zero(env: Env):
    topic, producer = env.topic(), env.producer(max_block_ms=0)

    def try_produce():
        try:
            return producer.produce(topic, b"v")
        except errors.BrokerNotAvailable:
            return None

    assert wait_until(try_produce).result(TIMEOUT).offset == 0


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["dead", "frozen"])
def test_timeouts_are_honored_after_the_cluster_fails(single: Env, fault):
    topic, producer = single.topic(), single.producer(max_block_ms=50, buffer_memory=32 << 20, **PATIENT)
    producer.produce(topic, b"v").result(TIMEOUT)
    with single.cluster.cut_client_link(0):
        if fault == "dead":
            single.cluster.stop()
        table = pa.table({"value": [bytes(1_000_000)] * 30})
        futures = [producer.produce(topic, b"v"), producer.produce_batch(topic, table)]
        for future in futures:
            with pytest.raises(errors.RequestTimeout):
                future.result(0.05)
        with pytest.raises(errors.BufferFull):
            producer.produce_batch(topic, table)
        with pytest.raises(errors.BrokerNotAvailable):
            producer.produce(topic, b"v", partition=1)
        assert producer.flush(0.05) == len(producer) == 31
        assert producer.close(0.05) == 31
    assert all(isinstance(future.exception(0), errors.ClientClosed) for future in futures)


@pytest.mark.slow
def test_stalled_leader_does_not_block_other_partitions(start_cluster):
    env = start_cluster(brokers=2)
    topic, producer = env.topic(2, replication_factor=1), env.producer(**PATIENT)
    for partition in (0, 1):
        producer.produce(topic, b"v", partition=partition).result(TIMEOUT)
    with env.cluster.cut_client_link(env.partition(topic, 0).leader):
        stalled = producer.produce_batch(topic, pa.table({"value": [bytes(1_000_000)] * 30}), partition=0)
        for offset in range(1, 20):
            assert producer.produce(topic, b"v", partition=1).result(TIMEOUT).offset == offset
        assert not stalled.done()
