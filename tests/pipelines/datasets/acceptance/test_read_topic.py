"""Reading a topic as a Ray dataset."""

from __future__ import annotations

import logging
import os
import pickle
import signal
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
import ray
import ray.data

import rayqueue
from rayqueue import TopicPartition
from rayqueue.errors import ConfigError, OffsetOutOfRange, RangeChanged, SchemaMismatch, UnknownTopicOrPartition
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.env import TIMEOUT, Env

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

SCHEMA = pa.schema([("id", pa.int64()), ("name", pa.string())])


@pytest.fixture(scope="module", autouse=True)
def quiet(ray_connection: None) -> None:
    ray.data.DataContext.get_current().enable_progress_bars = False
    logging.getLogger("ray.data").setLevel(logging.CRITICAL)


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    with InProcessCluster(
        tmp_path_factory.mktemp("cluster"), config={"log.retention.check.interval.ms": 50}
    ) as cluster:
        yield cluster


def read(env: Env, topic: Any, *positions: Any, **options: Any) -> ray.data.Dataset:
    return rayqueue.read_topic(topic, *positions, bootstrap_servers=env.servers, **options)


def places(dataset: ray.data.Dataset) -> list[tuple[int, int]]:
    """Returns the sorted (partition, offset) of every row."""
    return sorted(
        (row["partition"], row["offset"]) for row in dataset.select_columns(["partition", "offset"]).take_all()
    )


@pytest.fixture(scope="module")
def filled(shared_cluster: InProcessCluster) -> str:
    """A topic whose partitions have 0, 400 and 800 records, in batches of 20."""
    with closing(Env(shared_cluster)) as env:
        topic = env.topic(partitions=3)
        for partition in range(3):
            for start in range(0, 400 * partition, 20):
                env.fill(topic, 20, partition, start, size=64)
    return topic


EVERYTHING = [(partition, offset) for partition in (1, 2) for offset in range(400 * partition)]


def test_count_schema_and_size_match_the_data(env: Env, filled: str) -> None:
    dataset = read(env, filled)
    assert dataset.count() == 1200 and dataset.schema() is not None and dataset.size_bytes() > 0
    kinds = {field.name: str(field.type) for field in dataset.schema().base_schema}
    assert kinds == {
        "offset": "int64",
        "key": "binary",
        "value": "binary",
        "topic": "string",
        "partition": "int32",
        "timestamp": "timestamp[ms, tz=UTC]",
        "timestamp_type": "int32",
        "headers": "map<string, binary>",
    }
    size = dataset.size_bytes()
    whole = dataset.materialize()
    assert abs(whole.size_bytes() - size) < size / 20
    assert whole.schema() == dataset.schema()


@pytest.mark.parametrize(("blocks", "mapped"), [(1, True), (7, False), pytest.param(60, True, marks=pytest.mark.soak)])
def test_each_record_is_read_once_with_any_number_of_tasks(env: Env, filled: str, blocks: int, mapped: bool) -> None:
    dataset = read(env, filled, override_num_blocks=blocks, mapped_reads=mapped)
    whole = dataset.materialize()
    assert places(whole) == EVERYTHING and whole.num_blocks() == blocks
    for row in whole.take(50):
        assert int(row["value"].rstrip(b".")) == row["offset"] and row["topic"] == filled


def test_range_with_gaps(env: Env, filled: str) -> None:
    offsets = rayqueue.TopicRange(filled, {1: [(0, 10), (25, 50), (60, 61)], 2: [(3, 40), (90, 100)]})
    dataset = read(env, offsets, override_num_blocks=4)
    assert dataset.count() == offsets.offsets
    assert places(dataset) == [(partition, offset) for partition, start, end in offsets for offset in range(start, end)]


def test_saved_range_ignores_later_records(env: Env, tmp_path: Path) -> None:
    topic = env.topic(partitions=2)
    env.fill(topic, 30, 0)
    env.fill(topic, 30, 1)
    wanted = rayqueue.topic_range(topic, {0: 5, 1: 10}, 20, bootstrap_servers=env.servers)
    before = read(env, wanted)
    env.fill(topic, 30, 0)
    wanted.save(tmp_path / "range")
    expected = [(0, offset) for offset in range(5, 20)] + [(1, offset) for offset in range(10, 20)]
    assert places(before) == places(read(env, rayqueue.TopicRange.load(tmp_path / "range"))) == expected
    with pytest.raises(ConfigError):
        read(env, wanted, 3)
    with pytest.raises(ConfigError):
        rayqueue.topic_range(topic, {0: 5}, {0: 7, 1: 9}, bootstrap_servers=env.servers)


def test_column_selection(env: Env) -> None:
    topic = env.topic(schema=SCHEMA)
    env.write_table(topic, pa.table({"id": range(100), "name": ["x" * 50] * 100}, schema=SCHEMA))
    dataset = read(env, topic)
    assert dataset.schema().names == ["topic", "partition", "offset", "timestamp", "id", "name"]
    narrow = read(env, topic, columns=["id"])
    assert narrow.schema().names == ["id"] and narrow.size_bytes() == 800
    assert read(env, topic, columns=["timestamp_type"]).take(1) == [{"timestamp_type": 0}]
    assert dataset.rename_columns({"id": "number"}).select_columns(["number"]).sum("number") == 4950
    assert dataset.select_columns([]).count() == dataset.select_columns([]).materialize().count() == 100
    assert dataset.limit(70).count() == 70


def test_timestamp_type_column(env: Env) -> None:
    topic = env.topic(config={"message.timestamp.type": "LogAppendTime"})
    env.fill(topic, 3)
    table = env.consumer(topic).consume_arrow(timeout=10, columns=["offset", "timestamp_type"])
    assert table.to_pylist()[0] == {"offset": 0, "timestamp_type": 1}


@pytest.mark.soak
def test_common_dataset_operations(env: Env, filled: str, tmp_path: Path) -> None:
    dataset = pickle.loads(pickle.dumps(read(env, filled)))
    assert len(dataset.to_pandas()) == 1200
    assert sum(len(batch["offset"]) for batch in dataset.iter_batches(batch_size=100)) == 1200
    doubled = dataset.map_batches(lambda batch: {"twice": batch["offset"] * 2})
    assert doubled.sum("twice") == 2 * sum(offset for _, offset in EVERYTHING)
    counts = {row["partition"]: row["count()"] for row in dataset.groupby("partition").count().take_all()}
    assert counts == {1: 400, 2: 800}
    dataset.write_parquet(str(tmp_path))
    assert places(ray.data.read_parquet(str(tmp_path))) == EVERYTHING
    assert sum(part.count() for part in dataset.split(3)) == 1200
    first, second = dataset.streaming_split(2)

    @ray.remote(num_cpus=0)
    def rows(part: Any) -> int:
        return sum(len(batch["offset"]) for batch in part.iter_batches(batch_format="numpy"))

    assert sum(ray.get([rows.remote(first), rows.remote(second)])) == 1200


def test_empty_range_has_the_schema(env: Env, filled: str) -> None:
    nothing = read(env, filled, "latest")
    assert nothing.count() == 0 == nothing.size_bytes()
    assert nothing.schema() == read(env, filled).schema()
    assert nothing.take_all() == [] and len(nothing.to_pandas()) == 0


def test_unknown_topic_column_and_setting_are_rejected(env: Env, filled: str) -> None:
    with pytest.raises(UnknownTopicOrPartition):
        read(env, filled + "x")
    with pytest.raises(SchemaMismatch):
        read(env, filled, columns=["ofset"])
    with pytest.raises(ConfigError):
        read(env, filled, maped_reads=False)


def test_deleted_records_raise_or_are_skipped(env: Env) -> None:
    topic = env.topic()
    env.fill(topic, 40)
    wanted = rayqueue.topic_range(topic, bootstrap_servers=env.servers)
    early, lenient = read(env, wanted), read(env, wanted, on_missing="earliest")
    env.admin.delete_records({TopicPartition(topic, 0): 10})
    with pytest.raises(OffsetOutOfRange):
        read(env, wanted)
    assert read(env, wanted, on_missing="earliest").count() == 30
    with pytest.raises(OffsetOutOfRange):
        early.materialize()
    assert places(lenient) == [(0, offset) for offset in range(10, 40)]


def test_deleted_topic_raises(env: Env) -> None:
    topic = env.topic()
    env.fill(topic, 40)
    dataset = read(env, topic)
    env.admin.delete_topic(topic)
    with pytest.raises(UnknownTopicOrPartition):
        dataset.materialize()


@pytest.mark.parametrize("mapped", [True, pytest.param(False, marks=pytest.mark.soak)], ids=["mapped", "streamed"])
def test_killed_workers_cause_no_loss_or_duplicates(
    env: Env, filled: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mapped: bool
) -> None:
    monkeypatch.setattr(ray.data.DataContext.get_current(), "target_max_block_size", 1000)

    def fragile(batch: dict[str, Any]) -> dict[str, Any]:
        """Kills its worker once in every 200 records, after the task has produced some blocks."""
        name = f"{batch['partition'][0]}-{batch['offset'][0] // 200}"
        if batch["offset"][0] % 200 >= 50 and not (tmp_path / name).exists():
            (tmp_path / name).touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return {"partition": batch["partition"], "offset": batch["offset"]}

    dataset = read(env, filled, override_num_blocks=3, mapped_reads=mapped).map_batches(fragile, batch_size=None)
    blocks = dataset.materialize()
    assert sorted((row["partition"], row["offset"]) for row in blocks.take_all()) == EVERYTHING
    assert blocks.num_blocks() > 10
    assert len(list(tmp_path.iterdir())) >= 3


# Records that are removed between two attempts of a task

COMPACTION_PAUSED = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": 0, "min.compaction.lag.ms": 10**9}


def create_updated_topic(env: Env, config: dict[str, Any]) -> str:
    """Returns a topic with 400 records. Compaction removes the first 50, and no others."""
    topic = env.topic(config={"segment.bytes": 4096, **config})
    for start in range(0, 400, 50):
        keys = [b"%d" % (number if start else number + 50) for number in range(start, start + 50)]
        env.write_table(topic, pa.table({"key": keys, "value": [bytes(100)] * 50}))
    return topic


def remove_first_records(servers: str, topic: str, how: str) -> None:
    with rayqueue.AdminClient(bootstrap_servers=servers) as admin:
        if how == "retention":
            admin.delete_records({(topic, 0): 50})
        else:
            admin.alter_topic_config(topic, {"cleanup.policy": "compact", "min.compaction.lag.ms": 0})

    def first_offset() -> int:
        with rayqueue.Consumer(topic, bootstrap_servers=servers, auto_offset_reset="earliest") as consumer:
            return consumer.poll(TIMEOUT).offset

    wait_until(lambda: first_offset() == 50, TIMEOUT)


def fail_once(dataset: ray.data.Dataset, marker: Path, before: Callable[[], None], kill: bool) -> ray.data.Dataset:
    """Makes the read task fail once, after it has produced some blocks."""

    def fail(batch: pa.Table) -> pa.Table:
        if batch["offset"][0].as_py() >= 200 and not marker.exists():
            marker.touch()
            before()
            if kill:
                os.kill(os.getpid(), signal.SIGKILL)
            raise ConnectionError("transient")
        return batch

    # Ray Data runs the function in the read task only if it has no batch size.
    dataset = dataset.map_batches(fail, batch_size=None, batch_format="pyarrow")
    dataset.context.target_max_block_size = 1000
    dataset.context.retried_map_errors = ["transient"]
    dataset.context.max_map_retries = 1
    return dataset


@pytest.mark.parametrize(
    ("how", "config", "kill"),
    [
        ("retention", {}, True),
        ("retention", {}, False),
        ("compaction", COMPACTION_PAUSED, True),
        pytest.param("compaction", {"min.cleanable.dirty.ratio": 0}, True, marks=pytest.mark.soak),
    ],
    ids=["retention", "retry in the same process", "compaction", "compaction enabled later"],
)
def test_retry_after_records_were_removed_raises(
    env: Env, tmp_path: Path, how: str, config: dict[str, Any], kill: bool
) -> None:
    topic, servers = create_updated_topic(env, config), env.servers
    on_missing = "earliest" if how == "retention" else "error"
    dataset = read(env, topic, override_num_blocks=1, on_missing=on_missing, latest_per_key=False)
    dataset = fail_once(dataset, tmp_path / "failed", partial(remove_first_records, servers, topic, how), kill)
    with pytest.raises(RangeChanged):
        dataset.materialize()


def test_error_at_the_start_of_a_retry_does_not_truncate_the_dataset(env: Env, tmp_path: Path) -> None:
    topic = create_updated_topic(env, {})
    remove = partial(remove_first_records, env.servers, topic, "retention")
    dataset = fail_once(read(env, topic, override_num_blocks=1), tmp_path / "failed", remove, kill=True)
    with pytest.raises(OffsetOutOfRange):
        dataset.materialize()


def test_retry_succeeds_if_records_were_removed_before_the_first_attempt(env: Env, tmp_path: Path) -> None:
    topic = create_updated_topic(env, COMPACTION_PAUSED)
    dataset = read(env, topic, override_num_blocks=1, latest_per_key=False)
    assert len(dataset.take_all()) == 400
    remove_first_records(env.servers, topic, "compaction")
    result = fail_once(dataset, tmp_path / "failed", lambda: None, kill=True).materialize()
    assert places(result) == [(0, offset) for offset in range(50, 400)]
    assert (tmp_path / "failed").exists()
