"""Ranges, datasets and training checkpoints of typed topics with keys, tombstones and new schemas."""

from __future__ import annotations

import json
import pickle
from pathlib import Path

import confluent_kafka
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import ray.data

import rayqueue
from rayqueue import TopicRange, errors
from tests.support import debezium
from tests.support.env import TIMEOUT, Env

pytestmark = pytest.mark.timeout(240)

RIDES = pa.schema([pa.field("km", pa.int8(), nullable=False), ("note", pa.string())])
CHANGES = {"rename": {"km": "distance"}, "widen": {"km": pa.int64()}, "drop": ["note"], "add": {"tip": pa.int8()}}


def filled_topic(env: Env) -> str:
    topic = env.topic(schema=RIDES)
    env.write_table(topic, pa.table({"km": range(4), "note": ["n"] * 4}))
    return topic


def contents(env: Env, topic: str) -> list[tuple]:
    return [(one.key, one.value, one.headers, one.rescued_value, one.timestamp) for one in env.read(topic)]


def test_range_and_checkpoint_keep_their_schema(env: Env, tmp_path: Path) -> None:
    topic, settings = filled_topic(env), {"bootstrap_servers": env.servers}
    before = rayqueue.topic_range(topic, **settings)
    before.save(tmp_path / "range.json")
    with rayqueue.train_iterator(topic, 2, columns=["km", "note"], **settings) as iterator:
        next(iter(iterator))
        state = json.loads(json.dumps(iterator.state_dict()))
    env.admin.alter_topic_schema(topic, **CHANGES)

    for kept in (
        TopicRange.load(tmp_path / "range.json"),
        pickle.loads(pickle.dumps(before)),
        before - before.part([]),
    ):
        (table,) = rayqueue.train_iterator(kept, 4, **settings)
        assert table.select(RIDES.names).schema == RIDES and table["note"].to_pylist() == ["n"] * 4
    after = rayqueue.topic_range(topic, **settings)
    assert (after.schema_version, after == before, after.digest == before.digest) == (2, True, False)
    with rayqueue.train_iterator(topic, 2, columns=["km", "note"], **settings) as resumed:
        with pytest.raises(errors.SchemaMismatch):
            next(iter(resumed))
        resumed.load_state_dict(state)
        assert [table.to_pydict() for table in resumed] == [{"km": [2, 3], "note": ["n", "n"]}]


def test_range_reads_newer_records_in_its_older_schema(env: Env) -> None:
    topic, settings = filled_topic(env), {"bootstrap_servers": env.servers}
    env.admin.alter_topic_schema(topic, **CHANGES)
    env.write_table(topic, pa.table({"distance": [100], "tip": [1]}))
    env.admin.alter_topic_schema(topic, drop=["tip"])
    env.write_table(topic, pa.table({"distance": [1000]}))
    (table,) = rayqueue.train_iterator(TopicRange(topic, {0: [(3, 5)]}, schema_version=1), 2, **settings)
    assert table.select(RIDES.names).to_pydict() == {"km": [3, 100], "note": ["n", None]}
    with pytest.raises(errors.SchemaMismatch):
        list(rayqueue.train_iterator(TopicRange(topic, {0: [(5, 6)]}, schema_version=1), **settings))
    with pytest.raises(errors.ConfigError):
        rayqueue.train_iterator(TopicRange(topic, {0: [(0, 1)]}, schema_version=4), **settings)


@pytest.mark.slow
def test_dataset_keeps_its_schema_and_can_be_written_after_a_change(env: Env, ray_connection: None) -> None:
    topic, settings = filled_topic(env), {"bootstrap_servers": env.servers}
    dataset = rayqueue.read_topic(topic, columns=RIDES.names, **settings)
    env.admin.alter_topic_schema(topic, **CHANGES)
    assert dataset.take_all() == [{"km": km, "note": "n"} for km in range(4)]
    rayqueue.write_topic(dataset, topic, **settings)
    rows = rayqueue.read_topic(topic, columns=["distance", "tip"], **settings).take_all()
    assert sorted(rows, key=str) == sorted([{"distance": km, "tip": None} for km in range(4)] * 2, key=str)


@pytest.mark.slow
def test_dataset_reads_and_copies_debezium_events(env: Env, ray_connection: None, tmp_path: Path) -> None:
    source, target, settings = (
        *(env.topic(schema=debezium.SCHEMA) for _ in range(2)),
        {"bootstrap_servers": env.servers},
    )
    producer = confluent_kafka.Producer({"bootstrap.servers": env.servers})
    for record in debezium.records():
        producer.produce(source, headers={"ce_id": "1"}, **record)
    assert producer.flush(TIMEOUT) == 0
    columns = ["timestamp", "key", "headers", "tombstone", *debezium.SCHEMA.names]
    dataset = rayqueue.read_topic(source, columns=columns, override_num_blocks=1, **settings).materialize()
    table = pa.concat_tables(ray.get(dataset.to_arrow_refs()))
    assert table["after"].to_pylist() == [envelope and envelope["after"] for envelope in debezium.ENVELOPES]
    assert table["key"].to_pylist() == [debezium.KEY] * 4 and table["tombstone"].to_pylist() == [False] * 3 + [True]
    pq.write_table(table, tmp_path / "events.parquet")  # Parquet rejects nulls in a required column.
    rayqueue.write_topic(dataset, target, **settings)
    assert contents(env, target) == contents(env, source)


@pytest.mark.slow
@pytest.mark.usefixtures("ray_connection")
def test_stream_writes_a_new_column_once_its_target_has_it(env: Env) -> None:
    source, target = (env.topic(schema=pa.schema({"id": pa.int64()})) for _ in range(2))
    stream = rayqueue.stream_topic(source, source, "available_now", bootstrap_servers=env.servers)
    for number, changed in enumerate((source, target)):
        env.admin.alter_topic_schema(changed, add={"note": pa.string()})
        env.write_table(source, pa.table({"id": [number], "note": ["new"]}))
        for dataset in stream:
            assert "note" in dataset.columns()
            stream.write(dataset, target)
    assert [message.value for message in env.read(target)] == [{"id": 0, "note": None}, {"id": 1, "note": "new"}]


@pytest.mark.slow
@pytest.mark.usefixtures("ray_connection")
def test_reader_with_an_older_schema_does_not_round_a_widened_float(env: Env) -> None:
    topic = env.topic(schema=pa.schema({"km": pa.float32()}))
    env.admin.alter_topic_schema(topic, widen={"km": pa.float64()})
    env.write_table(topic, pa.table({"km": [0.1]}))
    current = rayqueue.topic_range(topic, bootstrap_servers=env.servers)
    older = rayqueue.TopicRange(topic, current.intervals, current.topic_id, schema_version=1)
    with pytest.raises(errors.SchemaMismatch):
        rayqueue.read_topic(older, bootstrap_servers=env.servers).take_all()
