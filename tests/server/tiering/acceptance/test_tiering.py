"""Tiered storage with a directory as the object store."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import duckdb
import pyarrow as pa
import pytest

import rayqueue
from rayqueue import errors
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.cli_support import Cli, advised
from tests.support.column_samples import SUPPORTED, UNUSUAL, nested
from tests.support.env import INDEX_BYTES_PER_BATCH, TIMEOUT, Env, numbers, take
from tests.support.tiering_support import (
    SETTINGS,
    TIERED,
    data_files,
    directory_of,
    newest_object,
    outage,
    problems,
    read_with_kafka,
    upload_separately,
    wait_until_only_remote,
)
from tests.support.transaction_support import open_transaction, write_mixed_transactions


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    config = SETTINGS | {"remote.storage.uri": tmp_path_factory.mktemp("store")}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config) as cluster:
        yield cluster


def everything_about(messages: list[rayqueue.Message]) -> list[tuple[Any, ...]]:
    return [(m.offset, m.key, m.value, m.headers, m.timestamp) for m in messages]


def everything_from_kafka(env: Env, topic: str, count: int) -> list[tuple[Any, ...]]:
    return [(m.offset(), m.key(), m.value(), m.headers(), m.timestamp()) for m in read_with_kafka(env, topic, count)]


# Reading


@pytest.mark.slow
def test_consumer_reads_across_the_boundary(env: Env, mapped_reads):
    topic = env.topic(config=TIERED)
    env.fill(topic, 6000, size=1000)
    wait_until_only_remote(env, topic)
    env.admin.alter_topic_config(topic, {"local.retention.bytes": -1})
    assert env.disk_averages(topic) == (None, None)
    env.fill_batches(topic, 10, start=6000)

    partition = env.partition(topic)
    assert (partition.start_offset, partition.local_start_offset, partition.records) == (0, 6000, 6010)
    assert partition.remote_size > 0
    assert env.disk_averages(topic) == (1, (partition.size + 10 * INDEX_BYTES_PER_BATCH) / 10)
    assert env.read_numbers(topic, mapped_reads=mapped_reads) == list(range(6010))
    assert [message.offset() for message in read_with_kafka(env, topic, 6010)] == list(range(6010))


@pytest.mark.slow
@pytest.mark.parametrize("timestamp_type", ["CreateTime", "LogAppendTime"])
@pytest.mark.parametrize("is_typed", [False, True])
def test_keys_headers_tombstones_and_timestamps_come_back(env: Env, is_typed, timestamp_type):
    schema = pa.schema([pa.field("n", pa.int64(), nullable=False)]) if is_typed else None
    topic = env.topic(schema=schema, config={"message.timestamp.type": timestamp_type})
    value = {"n": 1} if is_typed else b""
    records = [
        {"value": value},
        {"value": value, "key": b"", "timestamp": -5},
        {"value": value, "headers": [("a", b"1"), ("a", None), ("", b"")], "timestamp": 7},
        {"value": None, "key": b"deleted"},
    ]
    for record in records:
        env.default_producer.produce(topic, **record).result(TIMEOUT)
    native, kafka = everything_about(env.read(topic)), everything_from_kafka(env, topic, 4)

    env.admin.alter_topic_config(topic, TIERED)
    wait_until_only_remote(env, topic)
    assert everything_about(env.read(topic)) == native
    assert everything_from_kafka(env, topic, 4) == kafka


def read_table(env: Env, topic: str, columns: list[str]) -> pa.Table:
    with env.consumer(topic, stop_at="latest", allow_pickle=True) as consumer:
        table = pa.concat_tables(consumer.iter_batches(columns=columns))
    table.validate(full=True)
    return table


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_every_column_type_comes_back(env: Env):
    extremes = {
        "largest second": pa.array([2**63 - 1, None, -(2**63)], pa.timestamp("s")),
        "required field": pa.array([{"a": 1}, None, {"a": 2}], pa.struct([pa.field("a", pa.int8(), False)])),
    }
    expected = {}
    for name, column in (SUPPORTED | UNUSUAL | extremes).items():
        table = pa.table(nested(column))
        topic = env.topic(schema=table.schema)
        env.write_table(topic, table)
        env.write_table(topic, table.slice(1))
        expected[name] = topic, read_table(env, topic, table.column_names)
        env.admin.alter_topic_config(topic, TIERED)
    for name, (topic, local) in expected.items():
        wait_until_only_remote(env, topic)
        remote = read_table(env, topic, local.column_names)
        assert remote.schema == local.schema, name
        assert remote.equals(local) or remote.to_pylist() == local.to_pylist(), name
        env.admin.delete_topic(topic)


def test_records_keep_their_values_across_schema_changes(env: Env):
    topic = env.topic(schema=pa.schema({"id": pa.int32(), "old": pa.string(), "__offset": pa.string()}), config=TIERED)
    env.write_table(topic, pa.table({"id": pa.array([1], pa.int32()), "old": ["a"], "__offset": ["mine"]}))
    env.admin.alter_topic_schema(topic, rename={"old": "new"}, widen={"id": pa.int64()}, add={"more": pa.float64()})
    env.write_table(topic, pa.table({"id": [2**40], "new": ["b"], "more": [0.5]}))
    wait_until_only_remote(env, topic)
    assert [message.value for message in env.read(topic)] == [
        {"id": 1, "new": "a", "__offset": "mine", "more": None},
        {"id": 2**40, "new": "b", "__offset": None, "more": 0.5},
    ]


@pytest.mark.slow
def test_store_has_only_committed_records(env: Env):
    topic = env.topic(config=TIERED)
    write_mixed_transactions(env, topic)
    wait_until(lambda: env.partition(topic).local_start_offset == 10, TIMEOUT)
    producer = open_transaction(env, topic, f"{topic}-open")
    env.fill(topic, 1)
    assert env.partition(topic).upload_lag == 0
    producer.abort_transaction()
    wait_until(lambda: env.partition(topic).local_start_offset == 13, TIMEOUT)

    assert [message.offset for message in env.read(topic)] == [0, 1, 6, 11]
    assert [message.offset() for message in read_with_kafka(env, topic, 4)] == [0, 1, 6, 11]
    assert env.partition(topic).records == 4


@pytest.mark.slow
def test_search_by_time_includes_the_store(env: Env):
    topic = env.topic(config=TIERED)
    for number, timestamp in enumerate([1000, 3000, 2000]):
        env.fill(topic, 1, start=number, timestamp=timestamp)
    wait_until_only_remote(env, topic)
    env.admin.alter_topic_config(topic, {"local.retention.bytes": -1})
    env.fill(topic, 1, start=3, timestamp=4000)
    consumer, partition = env.consumer(), rayqueue.TopicPartition(topic, 0)
    found = [consumer.offsets_for_times({partition: at})[partition].offset for at in (0, 1500, 3001)]
    assert found == [0, 1, 3]


@pytest.mark.slow
def test_share_group_reads_from_the_store(env: Env, group):
    topic = env.topic(config=TIERED)
    env.fill(topic, 20)
    wait_until_only_remote(env, topic)
    env.admin.alter_group_config(group, {"share.auto.offset.reset": "earliest"})
    received: list[rayqueue.Message] = []
    with rayqueue.ShareConsumer(topic, group_id=group, bootstrap_servers=env.servers) as consumer:
        wait_until(lambda: received.extend(consumer.consume(timeout=0.1)) or len(received) >= 20, TIMEOUT)
    assert numbers(received) == list(range(20))


def test_duckdb_reads_the_files(env: Env):
    topic = env.topic(2, schema=pa.schema({"fare": pa.int64()}), config=TIERED)
    for partition in range(2):
        env.write_table(topic, pa.table({"fare": range(partition, 100, 2)}), partition=partition)
    wait_until_only_remote(env, topic)
    query = f"SELECT count(*), sum(fare), max(__partition) FROM '{directory_of(env, topic)}/data/*/*.parquet'"
    assert duckdb.sql(query).fetchall() == [(100, 4950, 1)]


# Merges and deletions


@pytest.mark.slow
def test_small_files_are_merged(env: Env):
    topic = env.topic(config=TIERED)
    upload_separately(env, topic, files=8, records=5)
    wait_until(lambda: len(data_files(env, topic)) < 8, TIMEOUT)
    assert env.read_numbers(topic) == list(range(40))


@pytest.mark.slow
def test_corrupt_input_of_a_merge_does_not_stop_the_uploads(start_tiered):
    env = start_tiered()
    topic = env.topic(config=TIERED)
    upload_separately(env, topic, files=1, records=5)
    (first,) = data_files(env, topic)
    first.write_bytes(bytes(first.stat().st_size))
    # The local limit would make every record start an upload, regardless of the interval.
    env.admin.alter_topic_config(topic, {"local.retention.bytes": None})
    for end in range(10, 55, 5):
        env.fill(topic, 5, start=end - 5)
        wait_until(lambda end=end: env.admin.describe_topic(topic).partitions[0].tiered_offset == end, TIMEOUT)
    wait_until(lambda: first.name in problems(env), TIMEOUT)


@pytest.mark.slow
def test_retention_deletes_files(env: Env):
    topic = env.topic(config=TIERED)
    env.fill(topic, 5, timestamp=1000)
    wait_until_only_remote(env, topic)
    expired = data_files(env, topic)
    env.fill(topic, 5, start=5)
    wait_until_only_remote(env, topic)
    env.admin.alter_topic_config(topic, {"retention.ms": 3_600_000})
    wait_until(lambda: not any(path.exists() for path in expired), TIMEOUT)
    assert env.read_numbers(topic) == list(range(5, 10))


@pytest.mark.slow
def test_delete_records_also_removes_them_from_the_files(env: Env):
    topic = env.topic(config=TIERED)
    env.fill(topic, 10)
    wait_until_only_remote(env, topic)
    before = data_files(env, topic)
    env.admin.delete_records({(topic, 0): 4})
    assert env.read_numbers(topic) == list(range(4, 10))
    wait_until(lambda: not before[0].exists(), TIMEOUT)
    paths = [str(path) for path in data_files(env, topic)]
    assert duckdb.read_parquet(paths).min("__offset").fetchall() == [(4,)]


def test_deleting_a_topic_deletes_only_its_own_files(env: Env):
    topic = env.topic(config=TIERED)
    env.fill(topic, 5)
    wait_until_only_remote(env, topic)
    directory = directory_of(env, topic)
    foreign = directory / "data" / "0" / "mine.parquet"
    foreign.write_text("")
    env.admin.delete_topic(topic)
    wait_until(lambda: not (directory / "topic").exists(), TIMEOUT)
    assert [path for path in directory.rglob("*") if path.is_file()] == [foreign]


@pytest.mark.slow
def test_turning_tiering_off_needs_a_choice(env: Env):
    topic = env.topic(config=TIERED)
    env.fill(topic, 5)
    wait_until_only_remote(env, topic)
    directory = directory_of(env, topic)
    with pytest.raises(errors.ConfigError):
        env.admin.alter_topic_config(topic, {"remote.storage.enable": False})

    env.admin.alter_topic_config(topic, {"remote.log.copy.disable": True})
    env.fill(topic, 5, start=5)
    assert env.read_numbers(topic) == list(range(10))

    env.admin.alter_topic_config(topic, {"remote.storage.enable": False, "remote.log.delete.on.disable": True})
    assert env.read_numbers(topic) == list(range(5, 10))
    wait_until(lambda: not directory.exists(), TIMEOUT)


def wait_for_retention(env: Env) -> None:
    """Waits until retention has checked every partition, by waiting for two of its deletions in another topic."""
    probe = env.topic(config={"retention.ms": 1})
    for end in (1, 2):
        env.fill(probe, 1)
        wait_until(lambda end=end: env.partition(probe).start_offset == end, TIMEOUT)


@pytest.mark.slow
def test_pausing_the_uploads_deletes_nothing(env: Env):
    topic = env.topic(config=TIERED | {"retention.bytes": 20_000, "segment.bytes": 5_000})
    env.fill(topic, 5, size=1000)
    wait_until_only_remote(env, topic)
    env.admin.alter_topic_config(topic, {"remote.log.copy.disable": True})
    env.fill_batches(topic, 40, start=5, size=1000)  # They exceed the limit on the disk, but not as Parquet.
    wait_for_retention(env)
    assert env.read_numbers(topic) == list(range(45))

    env.admin.alter_topic_config(topic, {"remote.log.copy.disable": False})
    wait_until_only_remote(env, topic)
    assert env.read_numbers(topic) == list(range(45))


@pytest.mark.slow
def test_paused_topic_expires_its_records_in_their_order(env: Env):
    topic = env.topic(config=TIERED)
    env.fill(topic, 5)
    wait_until_only_remote(env, topic)
    env.admin.alter_topic_config(topic, {"remote.log.copy.disable": True, "retention.ms": 3_600_000})
    env.fill(topic, 5, start=5, timestamp=1000)  # They have expired, but the history before them has not.
    wait_for_retention(env)
    assert env.read_numbers(topic) == list(range(10))

    env.admin.alter_topic_config(topic, {"retention.ms": 1})
    wait_until(lambda: env.partition(topic).start_offset == 10, TIMEOUT)


@pytest.mark.slow
def test_future_timestamp_does_not_keep_an_uploaded_segment_on_the_disk(env: Env):
    settings = {"local.retention.bytes": -1, "local.retention.ms": 1, "message.timestamp.after.max.ms": 2**62}
    topic = env.topic(config=TIERED | settings)
    env.fill(topic, 5, timestamp=2**42)
    wait_until_only_remote(env, topic)
    assert env.read_numbers(topic) == list(range(5))


# Settings


@pytest.mark.parametrize("uri", ["relative", "ftp://host/a", "s3://key:secret@bucket", "/dev/null/store"])
def test_unusable_uri_is_rejected_when_it_is_set(env: Env, uri):
    with pytest.raises(errors.ConfigError) as caught:
        env.admin.alter_cluster_config({"remote.storage.uri": uri})
    assert "secret" not in str(caught.value)


@pytest.mark.slow
def test_tiering_needs_a_store_and_excludes_compaction(env: Env, single: Env):
    with pytest.raises(errors.ConfigError):
        single.topic(config=TIERED)
    with pytest.raises(errors.ConfigError):
        env.topic(config=TIERED | {"cleanup.policy": "compact"})


# Faults


@pytest.mark.slow
def test_outage_of_the_store_deletes_nothing_and_is_reported(start_tiered, store):
    env = start_tiered(brokers=3)
    topic = env.topic(config=TIERED)
    env.fill(topic, 5)
    wait_until_only_remote(env, topic)
    tail = env.consumer()
    with outage(store):
        env.fill(topic, 5, start=5)
        wait_until(lambda: f"{topic}-0" in problems(env), TIMEOUT)
        tail.assign([(topic, 0, 5)])
        assert numbers(take(tail, 5)) == list(range(5, 10))
        partition = env.partition(topic)
        assert (partition.local_start_offset, partition.upload_lag, len(partition.isr)) == (5, 5, 3)
        history = env.consumer(topic)
        assert history.poll(0.3) is None
    assert numbers(take(history, 10)) == list(range(10))
    wait_until_only_remote(env, topic)
    wait_until(lambda: not problems(env), TIMEOUT)


@pytest.mark.slow
def test_upload_to_an_unmounted_directory_is_not_committed(start_tiered, store):
    env = start_tiered()
    topic = env.topic(config=TIERED)
    env.fill(topic, 5)
    wait_until_only_remote(env, topic)
    store.rename(store.with_name("unmounted"))
    env.fill(topic, 5, start=5)
    wait_until(lambda: f"{topic}-0" in problems(env), TIMEOUT)
    assert env.partition(topic).tiered_offset == 5
    env.cluster.stop(timeout_s=0)


@pytest.mark.parametrize("damage", ["missing", "page", "footer"])
def test_damaged_file_is_an_error_that_names_it(env: Env, damage):
    topic = env.topic(config=TIERED)
    env.write_table(topic, pa.table({"value": [b"%d" % number for number in range(1000)]}))
    wait_until_only_remote(env, topic)
    (path,) = data_files(env, topic)
    content = bytearray(path.read_bytes())
    path.unlink()
    if damage != "missing":
        content[400 if damage == "page" else -20] ^= 1
        path.write_bytes(content)
    with pytest.raises(errors.CorruptRemoteObject) as caught:
        env.consumer(topic).poll(TIMEOUT)
    assert path.name in str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["newest manifest", "corrupt manifest", "all manifests", "last upload"])
def test_lost_manifest_is_reported_and_can_be_rebuilt(start_tiered, loss):
    env = start_tiered()
    topic = env.topic(2, schema=pa.schema({"n": pa.int32()}), config=TIERED)
    for number in range(3):
        if number == 2:
            env.admin.alter_topic_schema(topic, add={"note": pa.string()})
            if loss == "last upload":  # The leader keeps the records, as it does after the store's backup was restored.
                env.admin.alter_topic_config(topic, {"local.retention.bytes": -1})
        env.write_table(topic, pa.table({"n": pa.array([number], pa.int32())}), partition=0)
        wait_until(lambda end=number + 1: env.partition(topic).tiered_offset == end, TIMEOUT)
    assert env.admin.rebuild_manifests(topic) == []

    manifests = directory_of(env, topic) / "manifests" / "0"
    if loss == "corrupt manifest":
        newest_object(manifests).write_bytes(b"{}")
    else:
        for path in list(manifests.iterdir()) if loss == "all manifests" else [newest_object(manifests)]:
            path.unlink()
    if loss == "last upload":
        data_files(env, topic)[-1].unlink()
    if loss != "newest manifest":  # The uploader of an idle partition notices the loss a few seconds later.
        env.restart_replica(0)
    command = wait_until(lambda: advised(problems(env)).get("rebuild-manifests"), TIMEOUT)
    env.write_table(topic, pa.table({"n": pa.array([3], pa.int32())}), partition=0)

    assert Cli(env.servers).json(*command)["rebuilt_partitions"] == [0]
    env.admin.alter_topic_config(topic, {"local.retention.bytes": 0})
    wait_until_only_remote(env, topic)
    assert [message.value["n"] for message in env.read(topic)] == [0, 1, 2, 3]
    wait_until(lambda: not problems(env), TIMEOUT)


@pytest.mark.slow
def test_rebuild_gives_up_lost_records_only_after_delete_records(start_tiered):
    env = start_tiered()
    topic = env.topic(config=TIERED)
    upload_separately(env, topic, files=3, records=5)
    newest_object(directory_of(env, topic) / "manifests" / "0").unlink()
    data_files(env, topic)[1].unlink()
    with pytest.raises(errors.CorruptRemoteObject, match="offsets 5 to 9"):
        env.admin.rebuild_manifests(topic)
    assert len(data_files(env, topic)) == 2

    env.admin.delete_records({(topic, 0): 10})
    assert env.admin.rebuild_manifests(topic) == [0]
    env.fill(topic, 5, start=15)
    wait_until_only_remote(env, topic)
    assert env.read_numbers(topic) == list(range(10, 20))


@pytest.mark.slow
def test_new_leader_continues_the_uploads(start_tiered):
    env = start_tiered(brokers=3)
    topic = env.topic(config=TIERED)
    env.fill(topic, 50)
    env.cluster.kill_broker(env.leader(topic))
    env.fill(topic, 50, start=50)
    wait_until_only_remote(env, topic)
    assert env.read_numbers(topic) == list(range(100))


@pytest.mark.slow
def test_new_replica_copies_only_the_local_records(start_tiered):
    env = start_tiered(brokers=2)
    topic = env.topic(replication_factor=1, config=TIERED)
    env.fill(topic, 100, size=1000)
    wait_until_only_remote(env, topic)
    other = 1 - env.leader(topic)
    env.admin.reassign_partitions({(topic, 0): [other]})
    wait_until(lambda: env.partition(topic).replicas == [other], TIMEOUT)
    assert not env.cluster.segment_files(other, topic)
    assert env.read_numbers(topic) == list(range(100))


@pytest.mark.slow
def test_restart_keeps_the_history(start_tiered):
    env = start_tiered()
    topic = env.topic(config=TIERED)
    env.fill(topic, 10)
    wait_until_only_remote(env, topic)
    env.cluster.stop()
    env.cluster.start()
    env.fill(topic, 10, start=10)
    wait_until_only_remote(env, topic)
    assert env.read_numbers(topic) == list(range(20))
