"""The writer behind `write_topic` stores each row once and in order, across failed attempts."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from random import Random
from threading import Event

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, strategies as st

from rayqueue.client.producer.idempotence import FixedIdentity
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.config.clients import ProducerConfig
from rayqueue.common.config.topic import PARTITIONERS
from rayqueue.common.format.codec import partition_of
from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.protocol.controller import PartitionInfo, TopicInfo
from rayqueue.common.protocol.replica import GROUP_PRODUCER_BASE, WRITER_PRODUCER_BASE
from rayqueue.errors import (
    ConfigError,
    RayQueueError,
    RecordTooLarge,
    SchemaMismatch,
    UnknownTopicOrPartition,
    WriteFailed,
)
from rayqueue.pipelines.datasets.connection import connect
from rayqueue.pipelines.datasets.writer import (
    TASK_BITS,
    WRITE_ID_BITS,
    RowRouter,
    Rows,
    RowWriter,
    WriteTarget,
    find_written,
    producer_id_range,
    task_producer_id,
    written_by,
)
from rayqueue.testing import InProcessCluster, wait_until
from tests.pipelines.datasets.integration.support import target_of
from tests.support.env import TIMEOUT, Env
from tests.support.generated_values import table_of_all_types
from tests.support.seeds import seeded_random

# Producer ids

LAST_WRITE, LAST_TASK = (1 << WRITE_ID_BITS) - 1, (1 << TASK_BITS) - 1


def test_writes_have_disjoint_producer_ids() -> None:
    ends = [producer_id_range(write) for write in (0, 1, 2, LAST_WRITE)]
    flat = [producer for end in ends for producer in end]
    assert flat == sorted(set(flat))
    assert flat[0] >= WRITER_PRODUCER_BASE
    assert producer_id_range(LAST_WRITE)[1] < GROUP_PRODUCER_BASE
    assert task_producer_id(2, 0) == ends[2][0]
    assert task_producer_id(2, LAST_TASK) == ends[2][1]


@pytest.mark.parametrize("write_id", [-1, LAST_WRITE + 1, "5", True, None])
def test_invalid_write_id_is_rejected(write_id: object) -> None:
    with pytest.raises(ConfigError):
        producer_id_range(write_id)  # type: ignore[arg-type]


def test_too_many_tasks_are_rejected() -> None:
    with pytest.raises(ConfigError):
        task_producer_id(1, LAST_TASK + 1)


# Routing

PARTITIONS = 4
STRIPE = 7


@pytest.fixture(autouse=True)
def short_stripes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayqueue.pipelines.datasets.writer.STRIPE_ROWS", STRIPE)


def producer_topic(partitioner: str = "default") -> ProducerTopic:
    partitions = [PartitionInfo(n, 0, 0, [0], [0], "h", 1, "i") for n in range(PARTITIONS)]
    info = TopicInfo("t", b"t" * 16, UNTYPED, {"partitioner": partitioner}, partitions)
    return ProducerTopic(info, ProducerConfig.parse({}))


def keyed_rows(keys: list[bytes | None]) -> pa.Table:
    values = [b"%d" % number for number in range(len(keys))]
    return pa.table({"key": pa.array(keys, pa.binary()), "value": pa.array(values, pa.binary())})


def routed(router: RowRouter, table: pa.Table, cuts: list[int], topic: ProducerTopic) -> dict[int, list[int]]:
    """Splits the table at `cuts`, routes the parts, and returns the row numbers for each partition."""
    found: dict[int, list[int]] = {number: [] for number in range(PARTITIONS)}
    ends = [0, *sorted(cuts), table.num_rows]
    for start, end in zip(ends, ends[1:], strict=False):
        for batch, destination in router.route(topic.convert_table(table.slice(start, end - start))):
            targets = np.broadcast_to(destination, batch.num_rows)
            assert len(targets) == batch.num_rows > 0
            for target, value in zip(targets.tolist(), batch.column("value").to_pylist(), strict=True):
                found[target].append(int(value))
    return found


KEYS = st.lists(st.one_of(st.none(), st.binary(max_size=3)), min_size=1, max_size=60)


@pytest.mark.slow
@given(keys=KEYS, producer_id=st.integers(0, 9), data=st.data())
def test_resumed_task_routes_exactly_the_remaining_rows(
    keys: list[bytes | None], producer_id: int, data: st.DataObject
) -> None:
    cuts = st.lists(st.integers(0, len(keys)), max_size=5)
    topic, table = producer_topic(), keyed_rows(keys)
    whole = routed(RowRouter(topic, PARTITIONS, FixedIdentity(producer_id, {})), table, data.draw(cuts), topic)
    assert sorted(number for part in whole.values() for number in part) == list(range(len(keys)))
    assert all(part == sorted(part) for part in whole.values())
    starts = {number: data.draw(st.integers(0, len(part))) for number, part in whole.items()}
    left = routed(RowRouter(topic, PARTITIONS, FixedIdentity(producer_id, starts)), table, data.draw(cuts), topic)
    assert left == {number: part[starts[number] :] for number, part in whole.items()}


@pytest.mark.parametrize("partitioner", [one for one in PARTITIONERS if one != "round_robin"])
def test_keys_are_partitioned_as_by_a_producer(partitioner: str) -> None:
    keys: list[bytes | None] = [b"k%d" % number for number in range(40)]
    topic = producer_topic(partitioner)
    found = routed(RowRouter(topic, PARTITIONS, FixedIdentity(2, {})), keyed_rows(keys), [11], topic)
    sent = topic.partitioner.assign_few(keys, [None] * len(keys))
    assert {partition: numbers for partition, numbers in found.items() if numbers} == dict(sent)


def test_records_without_a_key_go_in_stripes() -> None:
    keys = [b"k%d" % (number % 5) if number % 3 else None for number in range(40)]
    topic = producer_topic()
    found = routed(RowRouter(topic, PARTITIONS, FixedIdentity(2, {})), keyed_rows(keys), [11], topic)
    for partition, numbers in found.items():
        for number in numbers:
            key = keys[number]
            assert partition == ((2 + number // STRIPE) % PARTITIONS if key is None else partition_of(key, PARTITIONS))


@pytest.mark.parametrize(
    ("partitioner", "expected"),
    [("round_robin", [0, 1, 2, 3]), ("sticky", [0, 1, 2, 3]), ("hash", [partition_of(b"", PARTITIONS)])],
)
def test_rows_without_a_key_follow_the_partitioner(partitioner: str, expected: list[int]) -> None:
    topic = producer_topic(partitioner)
    found = routed(
        RowRouter(topic, PARTITIONS, FixedIdentity(0, {})), keyed_rows([None] * STRIPE * PARTITIONS), [], topic
    )
    assert [partition for partition, numbers in found.items() if numbers] == expected


def test_round_robin_ignores_keys() -> None:
    topic = producer_topic("round_robin")
    found = routed(
        RowRouter(topic, PARTITIONS, FixedIdentity(0, {})), keyed_rows([b"same"] * STRIPE * PARTITIONS), [3, 9], topic
    )
    assert [len(numbers) for numbers in found.values()] == [STRIPE] * PARTITIONS


# Writing

ROWS = 3000
TYPED = pa.schema([pa.field("number", pa.int64()), pa.field("name", pa.string())])


class TaskDied(Exception):
    """Simulates the death of a task."""


def write_rows(target: WriteTarget, producer_id: int, rows: Rows) -> int:
    with RowWriter(target) as writer:
        return writer.write(producer_id, rows)


def table(random: Random, keyed: str, typed: bool, count: int = ROWS) -> pa.Table:
    """Returns numbered rows, of which all, some or none have a key."""
    share = {"all": 1.0, "some": 0.5, "none": 0.0}[keyed]
    keys = [f"k{random.randrange(20)}" if random.random() < share else None for _ in range(count)]
    if typed:
        return pa.table({"number": range(count), "name": pa.array(keys, pa.string())})
    return pa.table({"value": [str(number) for number in range(count)], "key": pa.array(keys, pa.string())})


def blocks(
    rows: pa.Table, seed: int, die_at: int | None = None, before_dying: Callable[[], object] = lambda: None
) -> Callable[[], Iterator[pa.Table]]:
    """Returns a source of randomly sized blocks. With `die_at`, it raises `TaskDied` after that row."""

    def generate() -> Iterator[pa.Table]:
        random, at = Random(seed), 0
        while at < rows.num_rows:
            size = random.randrange(1, 400)
            yield rows.slice(at, size)
            at += size
            if die_at is not None and at > die_at:
                before_dying()
                raise TaskDied

    return generate


def numbers(env: Env, topic: str) -> list[list[int]]:
    """Returns the row numbers in each partition, in order."""
    found: dict[int, list[int]] = {}
    with env.consumer(topic, stop_at="latest") as consumer:
        for batch in consumer.iter_batches():
            values = batch.column("number" if "number" in batch.column_names else "value").to_pylist()
            for partition, value in zip(batch.column("partition").to_pylist(), values, strict=True):
                found.setdefault(partition, []).append(int(value))
    return list(found.values())


def check_once_in_order(env: Env, topic: str, count: int = ROWS) -> None:
    partitions = numbers(env, topic)
    assert sorted(number for part in partitions for number in part) == list(range(count))
    assert all(part == sorted(part) for part in partitions)


@pytest.mark.slow
@pytest.mark.parametrize("keyed", ["all", "some", "none"])
@pytest.mark.parametrize("typed", [False, True], ids=["records", "typed"])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in (1, 2))])
def test_interrupted_and_concurrent_attempts_write_each_row_once(env: Env, keyed: str, typed: bool, seed: int) -> None:
    random = Random(seed)
    options = {"schema": TYPED, "key_column": "name"} if typed else {}
    topic = env.topic(random.choice([1, 3, 5]), **options)
    target, rows, producer = target_of(env, topic), table(random, keyed, typed), task_producer_id(seed, 3)
    for attempt in range(3):
        with pytest.raises(TaskDied):
            die_at = random.randrange(ROWS - 400)

            def wait_for_half(enough: int = die_at // 2) -> None:
                wait_until(lambda: written_by(topic, seed, bootstrap_servers=env.servers).offsets >= enough, TIMEOUT)

            write_rows(target, producer, blocks(rows, attempt, die_at, wait_for_half))
    with ThreadPoolExecutor() as pool:
        both = [pool.submit(write_rows, target, producer, blocks(rows, seed)) for seed in (11, 12)]
        assert [one.result(TIMEOUT) for one in both] == [ROWS] * 2
    check_once_in_order(env, topic)


@pytest.fixture(scope="module")
def two_brokers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Env]:
    config = {"default.replication.factor": 2, "min.insync.replicas": 1}
    with InProcessCluster(tmp_path_factory.mktemp("replicated"), brokers=2, config=config) as cluster:
        made = Env(cluster)
        yield made
        made.close()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_leader_changes_during_concurrent_attempts(two_brokers: Env, seed: int) -> None:
    env, random = two_brokers, Random(seed)
    topic = env.topic(4)
    target, rows, producer = target_of(env, topic), table(random, "some", False), task_producer_id(seed, 0)
    moments = {random.randrange(1, ROWS // 2): 0, random.randrange(ROWS // 2, ROWS): 1}

    def blocks_with_restarts() -> Iterator[pa.Table]:
        at = 0
        for block in blocks(rows, 5)():
            for moment in [one for one in moments if at <= one < at + block.num_rows]:
                broker = moments.pop(moment)
                env.cluster.stop_replica(broker)
                env.cluster.start_replica(broker)
            yield block
            at += block.num_rows

    with ThreadPoolExecutor() as pool:
        first = pool.submit(write_rows, target, producer, blocks_with_restarts)
        second = pool.submit(write_rows, target, producer, blocks(rows, 6))
        assert [first.result(3 * TIMEOUT), second.result(3 * TIMEOUT)] == [ROWS] * 2
    assert not moments
    check_once_in_order(env, topic)


def test_writer_waiting_for_a_leader_can_be_stopped(two_brokers: Env) -> None:
    env, sent = two_brokers, Event()
    topic = env.topic(1, replication_factor=1)
    (leader,) = {one.leader for one in env.admin.describe_topic(topic).partitions}

    def endless() -> Iterator[pa.Table]:
        yield pa.table({"value": ["0"] * 100})
        wait_until(lambda: written_by(topic, 5, bootstrap_servers=env.servers).offsets == 100, TIMEOUT)
        env.cluster.stop_replica(leader)
        sent.set()
        while True:
            yield pa.table({"value": ["0"] * 10_000})

    with RowWriter(target_of(env, topic, **{"buffer.memory": 1 << 20})) as writer, ThreadPoolExecutor() as pool:
        try:
            written = pool.submit(writer.write, task_producer_id(5, 0), endless)
            assert sent.wait(TIMEOUT)
            writer.stop()
            with pytest.raises(RayQueueError):
                written.result(TIMEOUT / 2)
            with pytest.raises(RayQueueError):
                writer.write(task_producer_id(5, 1), endless)
        finally:
            env.cluster.start_replica(leader)


@pytest.mark.slow
def test_added_partitions_do_not_change_the_routing(env: Env) -> None:
    topic = env.topic(2)
    target, rows = target_of(env, topic), table(Random(1), "some", False)
    with pytest.raises(TaskDied):
        write_rows(target, 1 << 61, blocks(rows, 1, die_at=ROWS // 2))
    env.admin.create_partitions(topic, 5)
    assert write_rows(target, 1 << 61, blocks(rows, 2)) == ROWS
    check_once_in_order(env, topic)
    assert len(numbers(env, topic)) == 2


@pytest.mark.slow
def test_written_by_separates_interleaved_writes(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    topic = env.topic(2)
    target, rows = target_of(env, topic), table(Random(2), "none", False, 600)
    for task in range(2):
        env.fill(topic, 10, partition=task)
        write_rows(target, task_producer_id(7, task), blocks(rows, task))
        write_rows(target, task_producer_id(8, task), blocks(rows.slice(0, 50), task))
    found = written_by(topic, 7, bootstrap_servers=env.servers)
    assert found.offsets == 1200
    assert written_by(topic, 8, bootstrap_servers=env.servers).offsets == 100
    assert not written_by(topic, 9, bootstrap_servers=env.servers)
    others = sorted(number for part in numbers(env, topic) for number in part)
    assert len(others) == 1200 + 100 + 20
    assert (written_by(topic, 8, bootstrap_servers=env.servers) - found).offsets == 100

    monkeypatch.setattr("rayqueue.server.replication.apis.MAX_INTERVALS", 1)
    with connect({"bootstrap_servers": env.servers}) as (client, _):
        info = client.topic(topic)
        assert find_written(client, info, 7, {}) == found
        later = find_written(client, info, 7, {0: 15})
        assert later.offsets == 1200 - sum(min(end, 15) - min(start, 15) for start, end in found.intervals[0])


@pytest.mark.slow
def test_repeated_task_writes_once(env: Env) -> None:
    topic = env.topic()
    target, rows = target_of(env, topic), table(Random(3), "all", False, 500)
    for _ in range(2):
        assert write_rows(target, task_producer_id(1, 0), lambda: [rows]) == 500
    assert numbers(env, topic) == [list(range(500))]


# A retry with other rows

LETTERS = pa.table(
    {
        "key": [*"abcd"],
        "value": [*"1234"],
        "headers": pa.nulls(4, pa.map_(pa.string(), pa.binary())),
        "timestamp": [5, 6, None, 8],
    }
)
OTHER_LETTERS = {
    "order": LETTERS.take([1, 0, 2, 3]),
    "fewer": LETTERS.slice(0, 2),
    "key": LETTERS.set_column(0, "key", [[*"abxd"]]),
    "value": LETTERS.set_column(1, "value", [["1", "2", None, "4"]]),
    "headers": LETTERS.set_column(2, "headers", [[{"h": b"1"}] * 4]),
    "timestamp": LETTERS.set_column(3, "timestamp", [[6, 5, None, 8]]),
}


@pytest.mark.parametrize("other", OTHER_LETTERS.values(), ids=OTHER_LETTERS)
def test_retry_with_other_rows_fails_before_it_writes(env: Env, other: pa.Table) -> None:
    topic = env.topic()
    target = target_of(env, topic)
    write_rows(target, 1 << 61, lambda: [LETTERS.slice(0, 3)])
    with pytest.raises(WriteFailed):
        write_rows(target, 1 << 61, lambda: [other])
    assert len(env.read(topic)) == 3
    assert write_rows(target, 1 << 61, lambda: [LETTERS]) == 4


def test_run_that_overtakes_a_retry_with_other_rows_is_noticed(env: Env) -> None:
    target = target_of(env, env.topic())
    write_rows(target, 1 << 61, lambda: [LETTERS.slice(0, 2)])
    other_runs = [LETTERS.take([0, 1, 3, 2])]

    def overtaken() -> Iterator[pa.Table]:
        yield LETTERS.slice(0, 2)
        if other_runs:  # The leader then takes the next batch for a duplicate.
            rows = other_runs.pop()
            write_rows(target, 1 << 61, lambda: [rows])
        yield LETTERS.slice(2)

    with pytest.raises(WriteFailed):
        write_rows(target, 1 << 61, overtaken)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_retry_compares_the_values_of_every_type(env: Env, seed: int) -> None:
    rows, others = (table_of_all_types(seeded_random(seed + shift), rows=12) for shift in (0, 100))
    target = target_of(env, env.topic(2, schema=rows.schema))
    write_rows(target, 1 << 61, lambda: [rows.slice(0, 3), rows.slice(3, 7)])
    assert write_rows(target, 1 << 61, lambda: [rows.slice(0, 5), rows.slice(5)]) == 12
    for position in seeded_random(seed).sample(range(rows.num_columns), 8):
        changed = rows.set_column(position, rows.field(position), others.column(position))
        if str(changed.column(position)) != str(rows.column(position)):
            with pytest.raises(WriteFailed):
                write_rows(target, 1 << 61, lambda changed=changed: [changed])


def test_retry_succeeds_after_changes_of_the_topic(env: Env) -> None:
    topic = env.topic(schema={"n": int, "x": pa.float32()}, config={"message.timestamp.type": "LogAppendTime"})
    target, rows = target_of(env, topic), pa.table({"n": range(6), "x": [0.1] * 6, "timestamp": [5] * 6})
    write_rows(target, 1 << 61, lambda: [rows.slice(0, 4)])
    env.admin.delete_records({(topic, 0): 2})
    env.admin.alter_topic_schema(topic, widen={"x": pa.float64()}, add={"note": str})
    with RowWriter(target, schema_version=1) as writer:
        with pytest.raises(WriteFailed):
            writer.write(1 << 61, lambda: [rows.take([0, 1, 3, 2, 4, 5])])
        assert writer.write(1 << 61, lambda: [rows]) == 6
    assert [message.value["n"] for message in env.read(topic)] == [2, 3, 4, 5]


def test_kept_partitions_drop_no_other_column(env: Env) -> None:
    target = target_of(env, env.topic())._replace(keeps_partitions=True)
    with pytest.raises(SchemaMismatch):
        write_rows(target, 1 << 61, lambda: [pa.table({"value": ["a"], "partition": [0], "topic": ["sports"]})])


def test_error_of_the_source_is_not_retried(env: Env) -> None:
    target = target_of(env, env.topic())
    calls = []

    def broken() -> Iterator[pa.Table]:
        calls.append(1)
        yield pa.table({"value": ["0"]})
        raise RecordTooLarge("of another topic")

    with pytest.raises(RecordTooLarge):
        write_rows(target, 1 << 61, broken)
    assert calls == [1]


def test_mismatched_rows_are_rejected(env: Env) -> None:
    target = target_of(env, env.topic(schema=TYPED))
    with pytest.raises(SchemaMismatch):
        write_rows(target, 1 << 61, lambda: [pa.table({"number": ["x"], "name": ["y"]})])


def test_recreated_topic_is_rejected(env: Env) -> None:
    topic = env.topic()
    target = target_of(env, topic)
    env.admin.delete_topic(topic)
    env.admin.create_topic(topic)
    with pytest.raises(UnknownTopicOrPartition):
        write_rows(target, 1 << 61, lambda: [pa.table({"value": ["0"]})])


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings", [{"acks": 1}, {"enable.idempotence": False}, {"partitioner": max}, {"value.serializer": str}]
)
def test_settings_that_break_idempotence_are_rejected(env: Env, settings: dict[str, object]) -> None:
    with pytest.raises(ConfigError):
        target_of(env, env.topic(), **settings)
