"""Reading records and tables without a consumer group."""

from __future__ import annotations

import pickle
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import pytest

from rayqueue import OFFSET_BEGINNING, OFFSET_END, Consumer, TopicPartition, Watermarks, errors
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, numbers, take

FLIGHTS = pa.schema([("tail", pa.string()), ("delay", pa.int64())])
TIME = 1_700_000_000_000


def test_poll_returns_records_with_all_fields(env: Env, mapped_reads):
    topic, producer = env.topic(), env.producer()
    producer.produce(topic, b"v0", b"k0", headers=[("h", b"1"), ("h", b"2")], timestamp=TIME)
    producer.produce(topic, None, "k1")
    consumer = env.consumer(topic, mapped_reads=mapped_reads)
    first, second = consumer.poll(TIMEOUT), consumer.poll(TIMEOUT)
    assert (first.topic, first.partition, first.offset) == (topic, 0, 0)
    assert (first.timestamp, first.timestamp_type) == (TIME, 0)
    assert (first.key, first.value, first.headers) == (b"k0", b"v0", [("h", b"1"), ("h", b"2")])
    assert (second.offset, second.key, second.value, second.headers) == (1, b"k1", None, [])
    assert consumer.poll(0) is None
    assert pickle.loads(pickle.dumps(first)) == first != second


def test_waiting_poll_returns_when_a_record_arrives(env: Env, mapped_reads):
    topic = env.topic()
    consumer = env.consumer(topic, mapped_reads=mapped_reads)
    assert consumer.poll(0) is None
    with ThreadPoolExecutor(1) as pool:
        polling = pool.submit(consumer.poll, TIMEOUT)
        env.fill(topic, 1)
        assert polling.result().offset == 0


@pytest.mark.slow
def test_consume_keeps_the_order_of_each_partition(env: Env, mapped_reads):
    topic = env.topic(3)
    for partition in range(3):
        env.fill(topic, 40, partition)
    consumer = env.consumer(topic, mapped_reads=mapped_reads)
    messages = consumer.consume(7, timeout=TIMEOUT)
    assert len(messages) == 7
    messages += take(consumer, 113)
    assert consumer.consume(10, timeout=0) == []
    for partition in range(3):
        assert numbers([m for m in messages if m.partition == partition]) == list(range(40))


def test_consume_returns_at_most_max_poll_records(env: Env):
    topic = env.topic()
    env.write_table(topic, pa.table({"value": [b"v"] * 20}))
    consumer = env.consumer(topic, max_poll_records=6)
    assert [len(consumer.consume(timeout=TIMEOUT)) for _ in range(4)] == [6, 6, 6, 2]


def test_consume_arrow_has_the_same_schema_with_and_without_rows(env: Env, mapped_reads):
    topic = env.topic(2)
    consumer = env.consumer(topic, mapped_reads=mapped_reads)
    empty = consumer.consume_arrow(timeout=0)
    assert empty.num_rows == 0
    assert [(field.name, str(field.type)) for field in empty.schema] == [
        ("topic", "string"),
        ("partition", "int32"),
        ("offset", "int64"),
        ("timestamp", "timestamp[ms, tz=UTC]"),
        ("key", "binary"),
        ("headers", "map<string, binary>"),
        ("value", "binary"),
    ]
    env.fill(topic, 1, partition=1, timestamp=TIME, key=b"k")
    table = consumer.consume_arrow(timeout=TIMEOUT)
    table.validate(full=True)
    assert table.schema == empty.schema
    assert table.drop_columns(["timestamp", "headers"]).to_pylist() == [
        {"topic": topic, "partition": 1, "offset": 0, "key": b"k", "value": b"0"}
    ]
    assert table["timestamp"].cast(pa.int64()).to_pylist() == [TIME]


@pytest.mark.slow
def test_consume_arrow_and_poll_can_be_mixed(env: Env, mapped_reads):
    topic = env.topic()
    env.fill(topic, 100)
    consumer, values = env.consumer(topic, mapped_reads=mapped_reads), []
    while len(values) < 100:
        table = consumer.consume_arrow(max_records=7, timeout=TIMEOUT)
        assert 0 < table.num_rows <= 7
        values += table["value"].to_pylist()
        if len(values) < 100:
            values.append(consumer.poll(TIMEOUT).value)
    assert [int(value) for value in values] == list(range(100))


def test_empty_table_has_the_columns_of_the_topic_without_an_assignment(env: Env):
    topic = env.topic(schema=pa.schema({"id": pa.int64()}))
    member, unassigned = env.consumer(topic, group_id=topic), env.consumer()
    unassigned.assign([(topic, 0)])
    unassigned.unassign([(topic, 0)])
    for consumer in (member, unassigned):
        assert consumer.assignment() == []
        assert consumer.consume_arrow(timeout=0, columns=["id"]).schema == pa.schema({"id": pa.int64()})
        assert consumer.consume_arrow(timeout=0).column_names[-1] == "id"


def test_consume_arrow_selects_columns(env: Env):
    topic = env.topic()
    env.write_table(topic, pa.table({"value": [b"a", b"b"]}))
    consumer = env.consumer(topic)
    with pytest.raises(errors.SchemaMismatch, match="delay"):
        consumer.consume_arrow(timeout=TIMEOUT, columns=["delay"])
    with pytest.raises(errors.ConfigError):
        consumer.consume_arrow(columns=[])
    table = consumer.consume_arrow(timeout=TIMEOUT, columns=["value", "offset"])
    assert list(table.to_pydict().items()) == [("value", [b"a", b"b"]), ("offset", [0, 1])]


def test_typed_records_are_dicts(env: Env, mapped_reads):
    topic = env.topic(schema=FLIGHTS, key_column="tail")
    env.write_table(topic, pa.table({"tail": ["N1", "N2"], "delay": [5, None]}, schema=FLIGHTS))
    assert [(m.key, m.value, m.headers) for m in env.read(topic, mapped_reads=mapped_reads)] == [
        ("N1", {"tail": "N1", "delay": 5}, []),
        ("N2", {"tail": "N2", "delay": None}, []),
    ]


def test_topics_with_different_schemas_are_returned_in_separate_tables(env: Env):
    plain, typed = env.topic(), env.topic(schema=FLIGHTS)
    env.write_table(plain, pa.table({"value": [b"a", b"b"]}))
    env.write_table(typed, pa.table({"tail": ["N1"], "delay": [5]}))
    tables = env.consumer(plain, typed).iter_batches(stop_at="latest")
    found = {table["topic"][0].as_py(): (table.num_rows, "tail" in table.schema.names) for table in tables}
    assert found == {plain: (2, False), typed: (1, True)}


@pytest.mark.slow
def test_stop_at_latest_uses_the_end_at_the_start_of_each_iteration(env: Env, mapped_reads):
    topic = env.topic(2)
    env.fill(topic, 30)
    consumer = env.consumer(topic, stop_at="latest", mapped_reads=mapped_reads)
    iterator = iter(consumer)
    first = next(iterator)
    env.fill(topic, 10, partition=0, start=30)
    env.fill(topic, 10, partition=1, start=40)
    assert numbers([first, *iterator]) == list(range(30))
    assert sorted(numbers(list(consumer))) == list(range(30, 50))
    assert list(consumer) == []
    env.fill(topic, 1, start=50)
    assert numbers(take(consumer, 1)) == [50]


def test_iteration_follows_a_seek_inside_the_loop(env: Env):
    topic = env.topic()
    env.fill(topic, 20)
    consumer, offsets = env.consumer(topic, stop_at="latest"), []
    for message in consumer:
        offsets.append(message.offset)
        assert consumer.position((topic, 0)) == message.offset + 1
        if message.offset == 2:
            consumer.seek((topic, 0), 15)
        elif message.offset == 16:
            assert consumer.poll(TIMEOUT).offset == 17
    assert offsets == [0, 1, 2, 15, 16, 18, 19]


def test_iter_batches_returns_arrow_or_pandas(env: Env):
    topic = env.topic(schema=FLIGHTS)
    env.write_table(topic, pa.table({"tail": ["N1", "N2", "N3"], "delay": [1, 2, 3]}))
    consumer = env.consumer(topic)
    tables = consumer.iter_batches(columns=["delay"], stop_at="latest", max_records=2)
    assert [table["delay"].to_pylist() for table in tables] == [[1, 2], [3]]
    consumer.seek_to_beginning()
    (frame,) = consumer.iter_batches(batch_format="pandas", stop_at="latest")
    assert (list(frame["tail"]), list(frame["offset"])) == (["N1", "N2", "N3"], [0, 1, 2])
    with pytest.raises(errors.ConfigError):
        consumer.iter_batches(batch_format="spreadsheet")


def test_batch_that_pandas_cannot_convert_is_not_skipped(env: Env, monkeypatch: pytest.MonkeyPatch):
    def run_out_of_memory(*_: object, **__: object) -> None:
        raise MemoryError

    table = pa.table({"n": pa.array([None], pa.int64())})
    topic = env.topic(schema=table.schema)
    env.write_table(topic, table)
    consumer = env.consumer(topic)
    monkeypatch.setattr("pandas.DataFrame.isetitem", run_out_of_memory)
    with pytest.raises(MemoryError):
        next(consumer.iter_batches(batch_format="pandas"))
    assert consumer.consume_arrow(timeout=TIMEOUT).num_rows == 1


def test_numpy_integers_are_accepted_as_partitions_and_offsets(env: Env, group):
    topic = env.topic()
    env.write_table(topic, pa.table({"value": [b"v"] * 10}))
    consumer = env.consumer(topic, group_id=group)
    row = next(consumer.iter_batches(batch_format="pandas")).iloc[4]
    partition = (row.topic, row.partition)
    consumer.seek(partition, row.offset)
    consumer.commit(offsets={partition: row.offset})
    assert consumer.position(partition) == consumer.committed(partition) == 4
    assert sum(table.num_rows for table in consumer.iter_batches(stop_at={partition: row.offset + 3})) == 3
    assert env.admin.delete_records({partition: row.offset}) == {TopicPartition(topic, 0): 4}


def test_seek(env: Env, mapped_reads):
    topic = env.topic()
    env.fill(topic, 10)
    partition, consumer = TopicPartition(topic, 0), env.consumer(mapped_reads=mapped_reads)
    consumer.assign([TopicPartition(topic, 0, 4)])
    assert consumer.position(partition) == 4
    assert numbers(take(consumer, 2)) == [4, 5]
    consumer.seek(partition, 8)
    assert numbers(take(consumer, 2)) == [8, 9]
    consumer.seek(TopicPartition(topic, 0, OFFSET_BEGINNING))
    assert numbers(take(consumer, 1)) == [0]
    consumer.seek_to_end(partition)
    env.fill(topic, 1, start=10)
    assert numbers(take(consumer, 1)) == [10]
    consumer.seek_to_beginning([partition])
    assert consumer.position(partition) == 0
    consumer.seek(partition, OFFSET_END)
    assert consumer.lag() == {partition: 0}
    consumer.assign([partition])
    assert consumer.position(partition) == 11
    with pytest.raises(errors.UnknownTopicOrPartition):
        consumer.seek(TopicPartition(topic, 1), 0)


def test_paused_partition_loses_nothing_and_does_not_block_others(env: Env, mapped_reads):
    topic = env.topic(2)
    env.fill(topic, 20)
    consumer = env.consumer(topic, mapped_reads=mapped_reads, fetch_max_bytes=20_000, max_partition_fetch_bytes=10_000)
    assert numbers(take(consumer, 5)) == list(range(5))
    consumer.pause(TopicPartition(topic, 0))
    assert consumer.paused() == [TopicPartition(topic, 0)]
    env.fill_batches(topic, 20, start=20, size=5000)
    env.fill(topic, 3, partition=1, start=100)
    assert numbers(take(consumer, 3)) == [100, 101, 102]
    assert consumer.poll(0) is None
    consumer.resume(TopicPartition(topic, 0))
    assert consumer.paused() == []
    assert numbers(take(consumer, 35)) == list(range(5, 40))


def test_partition_that_is_not_assigned_keeps_no_other_paused(env: Env):
    topic = env.topic(2)
    env.fill(topic, 1)
    consumer = env.consumer(topic)
    take(consumer, 1)
    consumer.pause()
    with pytest.raises(errors.UnknownTopicOrPartition):
        consumer.resume(TopicPartition(topic, 2), TopicPartition(topic, 1))
    assert consumer.paused() == [TopicPartition(topic, 0)]


def test_watermarks_timestamp_lookup_and_lag(env: Env):
    topic = env.topic(2)
    for second in range(5):
        env.fill(topic, 1, timestamp=TIME + 1000 * second)
    filled, empty, consumer = TopicPartition(topic, 0), TopicPartition(topic, 1), env.consumer()
    assert consumer.get_watermark_offsets(filled) == Watermarks(0, 5)
    assert consumer.get_watermark_offsets(empty) == (0, 0)
    found = consumer.offsets_for_times({filled: datetime.fromtimestamp(TIME / 1000 + 1.5, UTC), empty: TIME})
    assert (found[filled].offset, found[filled].timestamp, found[empty]) == (2, TIME + 2000, None)
    assert consumer.offsets_for_times([TopicPartition(topic, 0, TIME + 9000)])[0].offset == OFFSET_END
    consumer.subscribe(topic)
    consumer.seek(*consumer.offsets_for_times([TopicPartition(topic, 0, TIME + 3000)]))
    assert consumer.lag() == {filled: 2, empty: 0}
    for unknown in (TopicPartition(topic, 9), TopicPartition("no-such-topic", 0)):
        with pytest.raises(errors.UnknownTopicOrPartition):
            consumer.get_watermark_offsets(unknown)


@pytest.mark.slow
def test_log_append_time_and_topic_compression(env: Env, mapped_reads):
    topic = env.topic(config={"message.timestamp.type": "LogAppendTime", "compression.type": "zstd"})
    env.fill(topic, 50, size=500, timestamp=TIME)
    messages = env.read(topic, mapped_reads=mapped_reads)
    assert numbers(messages) == list(range(50))
    assert all(message.timestamp > TIME and message.timestamp_type == 1 for message in messages)
    table = env.consumer(topic, mapped_reads=mapped_reads).consume_arrow(timeout=TIMEOUT)
    assert table["timestamp"].cast(pa.int64())[0].as_py() == messages[0].timestamp


@pytest.mark.slow
@pytest.mark.parametrize(
    ("deserializer", "raw", "expected"),
    [("json", b'{"a": 1}', {"a": 1}), ("utf-8", "ä".encode(), "ä"), (len, b"four", 4)],
)
def test_deserializers(env: Env, deserializer, raw, expected):
    topic, producer = env.topic(), env.producer()
    producer.produce(topic, raw, raw)
    producer.produce(topic, None, None)
    first, second = take(env.consumer(topic, value_deserializer=deserializer, key_deserializer=deserializer), 2)
    assert (first.key, first.value, second.key, second.value) == (expected, expected, None, None)


def test_deserialization_error_affects_only_its_record(env: Env):
    topic = env.topic()
    env.write_table(topic, pa.table({"value": [b"1", b"{", b"3"]}))
    first, invalid, last = env.read(topic, value_deserializer="json")
    with pytest.raises(errors.SerializationError, match=topic):
        _ = invalid.value
    assert (first.value, last.value) == (1, 3)


def test_value_outside_pythons_range_affects_only_its_record(env: Env):
    table = pa.table({"at": pa.array([0, 1_700_000_000_000, 1], pa.timestamp("s"))})
    topic = env.topic(schema=table.schema)
    env.write_table(topic, table)
    first, out_of_range, last = env.read(topic)
    with pytest.raises(errors.SerializationError):
        _ = out_of_range.value
    assert (first.value["at"].second, last.value["at"].second) == (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize(("settings", "position"), [({}, 6), ({"auto_offset_reset": "latest"}, 10)])
@pytest.mark.parametrize("resumes", [False, True], ids=["seek", "group"])
def test_overtaken_consumer_continues_at_the_oldest_record_by_default(
    env: Env, group, mapped_reads, caplog, settings, position, resumes
):
    topic = env.topic()
    env.fill(topic, 10)
    if resumes:
        env.admin.reset_group_offsets(group, {(topic, 0): 2})
        settings = settings | {"group_id": group}
    env.admin.delete_records({(topic, 0): 6})
    with Consumer(topic, bootstrap_servers=env.servers, mapped_reads=mapped_reads, **settings) as consumer:
        if not resumes:
            consumer.seek(TopicPartition(topic, 0, 2))
        received = []

        def has_reached_the_end() -> bool:
            received.extend(consumer.consume(timeout=0.01))
            return bool(consumer.assignment()) and consumer.position(TopicPartition(topic, 0)) == 10

        wait_until(has_reached_the_end, TIMEOUT)
    assert numbers(received) == list(range(position, 10))
    assert any(record.levelname == "WARNING" and topic in record.getMessage() for record in caplog.records)


def test_position_beyond_the_log_moves_to_its_end_by_default(env: Env):
    topic = env.topic()
    env.fill(topic, 3)
    with Consumer(topic, bootstrap_servers=env.servers) as consumer:
        consumer.seek(TopicPartition(topic, 0, 50))

        def has_moved() -> bool:
            assert consumer.consume(timeout=0.01) == []
            return consumer.position(TopicPartition(topic, 0)) == 3

        wait_until(has_moved, TIMEOUT)


def test_topic_with_an_unknown_time_zone_is_rejected(env: Env):
    env.topic(schema=pa.schema([(zone, pa.timestamp("s", zone)) for zone in ("Europe/Berlin", "+02:00")]))
    with pytest.raises(errors.SchemaMismatch, match="Europe/Berln"):
        env.topic(schema=pa.schema([("at", pa.list_(pa.timestamp("s", "Europe/Berln")))]))


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="The test reads /proc/self/maps.")
def test_mapped_reads_return_values_without_copying_them(env: Env, mapped_reads):
    topic = env.topic()
    env.write_table(topic, pa.table({"value": [b"." * 1000] * 1000}))
    table = env.consumer(topic, mapped_reads=mapped_reads).consume_arrow(timeout=TIMEOUT)
    (segment,) = env.cluster.segment_files(0, topic)
    mappings = [line.split()[0] for line in Path("/proc/self/maps").read_text().splitlines() if str(segment) in line]
    ranges = [range(*(int(bound, 16) for bound in mapping.split("-"))) for mapping in mappings]
    address = table["value"].chunk(0).buffers()[2].address
    assert any(address in addresses for addresses in ranges) == mapped_reads


def test_topics_and_settings_can_be_passed_in_several_forms(env: Env):
    topics = [env.topic(), env.topic()]
    settings = {"bootstrap.servers": env.servers}
    for arguments in ((settings, *topics), (topics, settings), (*topics, settings)):
        with Consumer(*arguments, client_id="test") as consumer:
            assert consumer.subscription() == topics
            assert consumer.assignment() == sorted(TopicPartition(topic, 0) for topic in topics)


def test_subscribe_and_assign_replace_each_other(env: Env):
    first, second, consumer = env.topic(), env.topic(), env.consumer()
    with pytest.raises(errors.RayQueueError):
        consumer.poll(0)
    consumer.subscribe(first)
    consumer.subscribe([second])
    assert consumer.assignment() == [TopicPartition(second, 0)]
    consumer.assign((first, 0))
    assert (consumer.subscription(), consumer.assignment()) == ([], [TopicPartition(first, 0)])
    consumer.unassign([TopicPartition(first, 0)])
    assert consumer.assignment() == []


def test_pattern_subscription_follows_new_and_deleted_topics(env: Env):
    topic, events = env.topic(), []
    consumer = env.consumer(metadata_max_age_ms=30, auto_offset_reset="latest")
    consumer.subscribe(
        f"^{topic}",
        on_assign=lambda _, partitions: events.append(("assign", partitions)),
        on_revoke=lambda _, partitions: events.append(("revoke", partitions)),
        on_lost=lambda _, partitions: events.append(("lost", partitions)),
    )
    assert events == []
    assert consumer.poll(0) is None
    assert events == [("assign", [TopicPartition(topic, 0)])]

    env.admin.create_partitions(topic, 2)
    env.fill(topic, 1, partition=1)
    matching = env.topic(prefix=topic)
    env.fill(matching, 2, start=1)
    assert sorted(numbers(take(consumer, 3))) == [0, 1, 2]

    env.admin.delete_topic(matching)
    wait_until(lambda: consumer.poll(0.01) or events[-1] == ("lost", [TopicPartition(matching, 0)]))
    consumer.unsubscribe()
    assert events[-1] == ("revoke", [TopicPartition(topic, 0), TopicPartition(topic, 1)])


def test_auto_offset_reset_latest_starts_at_the_end_as_of_the_subscription(env: Env):
    topic = env.topic()
    env.fill(topic, 5)
    consumer = env.consumer(topic, auto_offset_reset="latest")
    env.fill(topic, 2, start=5)
    assert numbers(take(consumer, 2)) == [5, 6]


def test_auto_offset_reset_none_raises_until_a_valid_seek(env: Env):
    topic = env.topic()
    env.fill(topic, 5)
    consumer = env.consumer(topic, auto_offset_reset="none")
    for _ in range(2):
        with pytest.raises(errors.OffsetOutOfRange):
            consumer.poll(TIMEOUT)
    consumer.seek((topic, 0), 3)
    assert numbers(take(consumer, 2)) == [3, 4]
    consumer.seek((topic, 0), 99)
    with pytest.raises(errors.OffsetOutOfRange):
        consumer.poll(TIMEOUT)


@pytest.mark.slow
def test_auto_offset_reset_by_duration_skips_older_records(env: Env, group):
    topic, now_ms = env.topic(), int(time.time() * 1000)
    for age_s in (7200, 5400, 1800, 60):
        env.fill(topic, 1, start=age_s, timestamp=now_ms - age_s * 1000)
    assert env.read_numbers(topic, auto_offset_reset="by_duration:PT1H") == [1800, 60]
    assert env.read_numbers(topic, auto_offset_reset=timedelta(hours=1), group_id=group) == [1800, 60]
    assert env.consumer(topic, auto_offset_reset="by_duration:PT1S").position((topic, 0)) == 4


def test_fetch_waits_for_min_bytes_or_max_wait(env: Env, mapped_reads):
    topic = env.topic()
    env.fill(topic, 1)
    waiting = env.consumer(topic, fetch_min_bytes=4000, fetch_max_wait_ms=3_600_000, mapped_reads=mapped_reads)
    impatient = env.consumer(topic, fetch_min_bytes=1 << 20, fetch_max_wait_ms=1, mapped_reads=mapped_reads)
    assert numbers(take(impatient, 1)) == [0]
    assert waiting.poll(0.3) is None
    env.fill(topic, 1, start=1, size=10_000)
    assert numbers(take(waiting, 2)) == [0, 1]


def test_batch_larger_than_the_fetch_limits_is_delivered(env: Env, mapped_reads):
    topic = env.topic()
    env.fill_batches(topic, 3, size=100_000)
    limits = {"fetch_max_bytes": 2048, "max_partition_fetch_bytes": 1024}
    assert env.read_numbers(topic, mapped_reads=mapped_reads, **limits) == [0, 1, 2]


@pytest.mark.parametrize(
    "settings",
    [
        {"auto_offset_rest": "earliest"},
        {"auto_offset_reset": "first"},
        {"auto_offset_reset": "by_duration:yesterday"},
        {"value_deserializer": "yaml"},
        {"stop_at": "noon"},
        {"enable_auto_commit": True},
        {"group_instance_id": "one"},
        {"group_id": ""},
        {"group_id": "g", "partition_assignment": "no-such-assignor"},
        {"group_id": "g", "session_timeout_ms": 1000, "heartbeat_interval_ms": 900},
    ],
    ids=str,
)
def test_invalid_settings_are_rejected(env: Env, settings):
    with pytest.raises(errors.ConfigError):
        env.consumer(**settings)


def test_invalid_arguments_are_rejected(env: Env):
    topic, consumer = env.topic(), env.consumer()
    for error, call in [
        (errors.ConfigError, lambda: consumer.consume(timeout="1")),
        (errors.ConfigError, lambda: consumer.consume(timeout=float("nan"))),
        (errors.ConfigError, lambda: consumer.consume(num_messages=0)),
        (errors.ConfigError, consumer.commit),
        (errors.ConfigError, consumer.committed),
        (errors.ConfigError, lambda: consumer.subscribe("^(")),
        (errors.UnknownTopicOrPartition, lambda: consumer.subscribe("no-such-topic")),
        (errors.UnknownTopicOrPartition, lambda: env.consumer("no-such-topic", group_id="g", stop_at="latest")),
        (errors.UnknownTopicOrPartition, lambda: consumer.assign([TopicPartition(topic, 5)])),
        (errors.OffsetOutOfRange, lambda: consumer.assign([TopicPartition(topic, 0, -7)])),
    ]:
        with pytest.raises(error):
            call()
