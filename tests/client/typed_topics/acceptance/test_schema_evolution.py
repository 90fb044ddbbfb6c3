"""Changing the schema of a topic while its producers and consumers run."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from typing import Any

import pandas as pd
import pyarrow as pa
import pytest

from rayqueue import AdminClient, errors
from tests.support.env import TIMEOUT, Env, take

PLACE = pa.struct({"city": pa.string(), "zip": pa.int16()})
RIDES = pa.schema(
    [
        pa.field("id", pa.int32(), nullable=False),
        pa.field("km", pa.float32(), nullable=False),
        ("note", pa.string()),
        ("start", PLACE),
        ("stops", pa.list_(PLACE)),
        ("places", pa.map_(pa.string(), PLACE)),
    ]
)
OSLO = {"city": "Oslo", "zip": 150}
RIDE = {"id": 1, "km": 1.5, "note": "n", "start": OSLO, "stops": [OSLO, None], "places": [("home", OSLO)]}
# One change of each kind, at each depth.
CHANGES: dict[str, Any] = {
    "add": {"tip": pa.float64(), "start.street": pa.string(), "stops.minutes": "int8"},
    "rename": {"km": "distance", "start.city": "town", ("stops", "zip"): "code", "places.city": "name"},
    "drop": ["note", "stops.city"],
    "widen": {"id": pa.int64(), "start.zip": pa.int32(), "places.zip": pa.int64()},
    "make_optional": ["km"],
}
CHANGED_RIDE = {
    "id": 1,
    "distance": 1.5,
    "start": {"town": "Oslo", "zip": 150, "street": None},
    "stops": [{"code": 150, "minutes": None}, None],
    "places": [("home", {"name": "Oslo", "zip": 150})],
    "tip": None,
}


def values(env: Env, topic: str, **settings: Any) -> list[Any]:
    return [message.value for message in env.read(topic, **settings)]


@pytest.mark.slow
def test_old_records_appear_in_the_current_schema(env: Env, mapped_reads: bool) -> None:
    topic = env.topic(schema=RIDES)
    env.write_table(topic, pa.Table.from_pylist([RIDE] * 1000, RIDES))
    assert env.admin.describe_topic(topic).schema_version == 1
    result = env.admin.alter_topic_schema(topic, **CHANGES)
    description = env.admin.describe_topic(topic)
    assert (result.version, result.schema) == (description.schema_version, description.schema) == (2, result.schema)
    assert description.schema.field("id").type == pa.int64() and description.schema.field("distance").nullable

    assert values(env, topic, mapped_reads=mapped_reads) == [CHANGED_RIDE] * 1000
    table = env.consumer(topic, mapped_reads=mapped_reads).consume_arrow(timeout=TIMEOUT)
    table.validate(full=True)
    assert table.select(description.schema.names).schema == description.schema
    only_new = env.consumer(topic).consume_arrow(timeout=TIMEOUT, columns=["tip"])
    assert only_new["tip"].null_count == len(only_new) == 1000


@pytest.mark.parametrize("restarted", [False, True], ids=["running", "restarted"])
@pytest.mark.parametrize("codec", ["none", "lz4"])
def test_old_producer_keeps_working_with_every_form_of_data(env: Env, restarted: bool, codec: str) -> None:
    topic, table = env.topic(schema=RIDES, key_column="id"), pa.Table.from_pylist([RIDE], RIDES)
    forms = [table, table.to_batches()[0], [RIDE], pd.DataFrame([RIDE])]
    producers = [env.producer(compression_type=codec) for _ in range(len(forms) + 1)]
    if not restarted:
        for producer in producers:
            producer.produce_batch(topic, table[:0])
    env.admin.alter_topic_schema(topic, **CHANGES)
    producers.pop().produce(topic, RIDE).result(TIMEOUT)
    for producer, data in zip(producers, forms, strict=True):
        producer.produce_batch(topic, data).result(TIMEOUT)
    assert values(env, topic) == [CHANGED_RIDE] * 5
    assert len(env.cluster.segment_files(0, topic)) == 1


def test_running_producer_can_use_a_new_field_immediately(env: Env) -> None:
    topic, producer = env.topic(schema=pa.schema({"a": pa.int8()})), env.producer(linger_ms=60_000)
    producer.produce(topic, {"a": 1})
    env.admin.alter_topic_schema(topic, add={"b": pa.string()}, rename={"a": "x"})
    producer.produce(topic, {"x": 2, "b": "row"})
    env.admin.alter_topic_schema(topic, widen={"x": pa.int64()})
    producer.produce_batch(topic, pa.table({"x": [2**40]}))
    with pytest.raises(errors.SchemaMismatch):
        producer.produce(topic, {"c": 1})
    assert producer.flush(TIMEOUT) == 0
    assert values(env, topic) == [{"x": 1, "b": None}, {"x": 2, "b": "row"}, {"x": 2**40, "b": None}]


def test_two_names_of_one_field_must_agree(env: Env) -> None:
    topic, producer = env.topic(schema=pa.schema({"km": pa.int64()})), env.producer()
    env.admin.alter_topic_schema(topic, rename={"km": "distance"})
    for row in ({"km": 1, "distance": 1}, {"km": 1, "distance": None}, {"km": None, "distance": 1}):
        producer.produce(topic, row)
        producer.produce_batch(topic, [row]).result(TIMEOUT)
    with pytest.raises(errors.SchemaMismatch):
        producer.produce(topic, {"km": 1, "distance": 2})
    with pytest.raises(errors.SchemaMismatch):
        producer.produce_batch(topic, pa.table({"km": [1], "distance": [2]}))
    assert values(env, topic) == [{"distance": 1}] * 6


def test_rows_of_one_table_can_use_different_names_of_a_field(env: Env) -> None:
    topic = env.topic(schema=pa.schema({"km": pa.int64(), "start": pa.struct({"city": pa.string()})}))
    env.admin.alter_topic_schema(topic, rename={"km": "distance", "start.city": "town"})
    rows = [{"km": 1, "start": {"city": "Oslo"}}, {"distance": 2, "start": {"town": "Rome"}}, {"km": 3, "distance": 3}]
    producer = env.producer()
    for data in (rows, pa.Table.from_struct_array(pa.array(rows)), pa.RecordBatch.from_struct_array(pa.array(rows))):
        producer.produce_batch(topic, data).result(TIMEOUT)
    expected = [(1, {"town": "Oslo"}), (2, {"town": "Rome"}), (3, None)]
    assert [(row["distance"], row["start"]) for row in values(env, topic)] == expected * 3


def test_former_names_apply_to_pairs_and_to_the_argument_key_column(env: Env) -> None:
    topic = env.topic(schema=pa.schema({"id": pa.int8(), "start": PLACE}), key_column="id")
    env.admin.alter_topic_schema(topic, rename={"id": "ride", "start.city": "town"}, drop=["start.zip"])
    row, producer = {"id": 1, "start": list(OSLO.items())}, env.producer()
    producer.produce(topic, row)
    producer.produce_batch(topic, [row], key_column="id").result(TIMEOUT)
    assert values(env, topic) == [{"ride": 1, "start": {"town": "Oslo"}}] * 2


def test_table_with_only_dropped_columns_keeps_its_rows(env: Env) -> None:
    topic = env.topic(schema=pa.schema({"a": pa.int64(), "b": pa.int64()}))
    env.admin.alter_topic_schema(topic, drop=["a"])
    env.write_table(topic, pa.table({"a": [1, 2]}))
    env.write_table(topic, [{"a": 3}])
    assert values(env, topic) == [{"b": None}] * 3


def test_name_that_is_used_again_does_not_bring_old_values_back(env: Env) -> None:
    topic = env.topic(schema=RIDES)
    env.default_producer.produce(topic, RIDE).result(TIMEOUT)
    env.admin.alter_topic_schema(topic, drop=["note", "start.city"])
    env.admin.alter_topic_schema(topic, add={"note": pa.string(), "start.city": pa.string()})
    env.producer().produce(topic, RIDE).result(TIMEOUT)
    assert [(row["note"], row["start"]["city"]) for row in values(env, topic)] == [(None, None), ("n", "Oslo")]


def test_fields_can_exchange_their_names(env: Env) -> None:
    topic = env.topic(schema=pa.schema({"s": pa.struct({"a": pa.int8(), "b": pa.int8()})}))
    env.default_producer.produce(topic, {"s": {"a": 1, "b": 2}}).result(TIMEOUT)
    names = {"s.a": "b", "s.b": "a"}
    env.admin.alter_topic_schema(topic, rename=names, schema=env.admin.describe_topic(topic).schema)
    assert values(env, topic) == [{"s": {"a": 2, "b": 1}}]


def test_running_producer_writes_with_the_new_meaning_of_a_name(env: Env) -> None:
    topic, producer = env.topic(schema={"lat": float, "lon": float}), env.producer()
    oslo = {"lat": 59.9, "lon": 10.7}
    producer.produce(topic, oslo).result(TIMEOUT)
    for write in (lambda: producer.produce(topic, oslo), lambda: producer.produce_batch(topic, [oslo])):
        env.admin.alter_topic_schema(topic, rename={"lat": "lon", "lon": "lat"})
        write().result(TIMEOUT)
        assert values(env, topic)[-1] == oslo


def test_running_consumer_sees_the_change_between_two_batches(env: Env, mapped_reads: bool) -> None:
    topic = env.topic(2, schema=pa.schema({"km": pa.int8(), "note": pa.string()}))
    tables, messages, selecting = (env.consumer(topic, mapped_reads=mapped_reads) for _ in range(3))
    env.default_producer.produce(topic, {"km": 1}).result(TIMEOUT)
    assert tables.consume_arrow(timeout=TIMEOUT).column_names[4:] == ["km", "note"]
    assert take(messages, 1)[0].value == {"km": 1, "note": None}
    assert selecting.consume_arrow(timeout=TIMEOUT, columns=["km"]).to_pylist() == [{"km": 1}]

    env.admin.alter_topic_schema(topic, rename={"km": "distance"}, add={"tip": pa.int8()}, drop=["note"])
    env.default_producer.produce(topic, {"km": 2}).result(TIMEOUT)
    assert tables.consume_arrow(timeout=TIMEOUT).column_names[4:] == ["distance", "tip"]
    assert take(messages, 1)[0].value == {"distance": 2, "tip": None}
    with pytest.raises(errors.SchemaMismatch):
        selecting.consume_arrow(timeout=TIMEOUT, columns=["note"])
    assert selecting.consume_arrow(timeout=TIMEOUT, columns=["km", "tip"]).to_pylist() == [{"km": 2, "tip": None}]


def test_metadata_column_keeps_its_name_when_a_column_with_that_name_is_dropped(env: Env) -> None:
    topic = env.topic(schema=pa.schema({"a": pa.int8(), "offset": pa.int8(), "key": pa.string()}))
    env.admin.alter_topic_schema(topic, drop=["offset", "key"])
    env.write_table(topic, pa.table({"a": [1], "offset": [5], "key": ["dropped"]}))
    table = env.consumer(topic).consume_arrow(timeout=TIMEOUT, columns=["_offset", "_key"])
    assert table.to_pylist() == [{"_offset": 0, "_key": None}]


def test_change_reports_that_a_column_takes_the_name_of_a_metadata_column(env: Env) -> None:
    topic = env.topic(schema=pa.schema({"a": pa.int8()}))
    _, consequence = env.admin.alter_topic_schema(topic, add={"key": pa.string()}, dry_run=True).changes
    assert "_key" in consequence


@pytest.mark.slow
def test_key_column_and_partition_by_follow_their_fields(env: Env) -> None:
    schema = pa.schema({"id": pa.int16(), "city": pa.string()})
    by_key = env.topic(5, schema=schema, key_column="id")
    by_city = env.topic(5, schema=schema, config={"partition.by": "city"})
    rows = [{"id": number, "city": f"city {number}"} for number in range(-5, 5)]
    for topic in (by_key, by_city):
        before = [env.default_producer.produce(topic, row).result(TIMEOUT).partition for row in rows]
        env.admin.alter_topic_schema(topic, rename={"id": "city", "city": "id"}, widen={"id": pa.int64()})
        producer = env.producer()
        swapped = [{"city": row["id"], "id": row["city"]} for row in rows]
        assert [producer.produce(topic, row).result(TIMEOUT).partition for row in swapped] == before
    assert env.admin.describe_topic(by_key).key_column == "city"
    assert env.admin.describe_topic(by_city).configs["partition.by"] == "id"
    for topic, column in ((by_key, "city"), (by_city, "id")):
        with pytest.raises(errors.IncompatibleSchema) as caught:
            env.admin.alter_topic_schema(topic, drop=[column])
        assert caught.value.field == column


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"add": {"km": pa.int8()}}, "km"),
        ({"add": {"tip": pa.field("", pa.int8(), nullable=False)}}, "tip"),
        ({"add": {"note.x": pa.int8()}}, "note"),
        ({"add": {"end.city": pa.string()}}, "end"),
        ({"add": {"x": pa.dense_union([pa.field("a", pa.int8())])}}, "x"),
        ({"add": {"stops.image": pa.fixed_shape_tensor(pa.uint8(), [1024, 1024, 3])}}, "stops.image"),
        ({"rename": {"start.city": "zip"}}, "start.zip"),
        ({"rename": {"kms": "distance"}}, "kms"),
        ({"rename": {"note": "text"}, "drop": ["note"]}, "note"),
        ({"drop": ["start.city", "start.zip"]}, "start.city"),
        ({"widen": {"id": pa.int16()}}, "id"),
        ({"widen": {"id": pa.uint64()}}, "id"),
        ({"widen": {"id": pa.float64()}}, "id"),
        ({"widen": {"stops.zip": pa.string()}}, "stops.zip"),
        ({"widen": {"places": pa.map_(pa.large_string(), PLACE)}}, "places"),
        ({"add": {"tip": pa.int8()}, "widen": {"note": pa.json_()}}, "note"),
        ({"schema": RIDES.remove(2)}, "note"),
        ({"schema": RIDES.set(1, RIDES.field("km").with_name("distance"))}, "km"),
        ({"schema": RIDES.set(2, RIDES.field("note").with_nullable(False))}, "note"),
        ({"schema": RIDES.append(pa.field("tip", pa.int8(), nullable=False))}, "tip"),
    ],
)
def test_incompatible_change_is_rejected_with_its_field(env: Env, change: dict[str, Any], field: str) -> None:
    topic = env.topic(schema=RIDES)
    with pytest.raises(errors.IncompatibleSchema) as caught:
        env.admin.alter_topic_schema(topic, **change)
    assert caught.value.field == field and field in str(caught.value)
    assert env.admin.describe_topic(topic).schema_version == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "value"),
    [
        (pa.uint32(), pa.int64(), 2**32 - 1),
        (pa.uint8(), pa.uint64(), 255),
        (pa.float32(), pa.float64(), 0.5),
        (pa.decimal128(3, 2), pa.decimal256(50, 2), Decimal("-9.99")),
        (pa.list_(pa.int8(), 2), pa.list_(pa.int16(), 2), [1, -2]),
    ],
)
def test_widened_value_is_unchanged(env: Env, old: pa.DataType, new: pa.DataType, value: Any) -> None:
    topic = env.topic(schema=pa.schema({"x": old}))
    env.write_table(topic, [{"x": None}, {"x": value}])
    assert env.admin.alter_topic_schema(topic, widen={"x": new}).schema.types == [new]
    assert values(env, topic) == [{"x": None}, {"x": value}]


def test_whole_schema_is_matched_by_name(env: Env) -> None:
    topic = env.topic(schema=RIDES)
    env.default_producer.produce(topic, RIDE).result(TIMEOUT)
    place = pa.struct({"zip": pa.int64(), "street": pa.string(), "city": pa.string()})
    wanted = pa.schema(
        [("tensor", pa.fixed_shape_tensor(pa.int8(), [2])), ("distance", pa.float64()), RIDES[0], ("start", place)]
    )
    arguments = {"schema": wanted, "rename": {"km": "distance"}, "drop": ["note", "stops", "places"]}
    assert env.admin.alter_topic_schema(topic, dry_run=True, **arguments).schema == wanted
    assert env.admin.describe_topic(topic).schema_version == 1
    assert env.admin.alter_topic_schema(topic, **arguments).schema == env.admin.describe_topic(topic).schema == wanted
    assert values(env, topic) == [{"tensor": None, "distance": 1.5, "id": 1, "start": OSLO | {"street": None}}]
    again = env.admin.alter_topic_schema(topic, schema=wanted)
    assert (again.version, again.changes) == (2, [])


def test_history_has_every_version(env: Env) -> None:
    topic = env.topic(schema=RIDES, key_column="id")
    results = [env.admin.alter_topic_schema(topic, **change) for change in (CHANGES, {"rename": {"id": "ride"}})]
    first, *later = env.admin.describe_schema_history(topic)
    assert (first.version, first.schema, first.changes, first.timestamp) == (1, RIDES, [], None)
    assert later == results and [len(one.changes) for one in later] == [13, 1]
    assert [one.key_column for one in later] == ["id", "ride"]


def test_untyped_topic_has_no_schema_to_change(env: Env) -> None:
    topic = env.topic()
    with pytest.raises(errors.IncompatibleSchema):
        env.admin.alter_topic_schema(topic, add={"a": pa.int8()})
    assert env.admin.describe_schema_history(topic) == [] and env.admin.describe_topic(topic).schema_version is None


def test_service_can_still_create_its_topic_with_an_earlier_schema(env: Env) -> None:
    options = {"schema": RIDES, "key_column": "id", "config": {"partition.by": "note"}}
    topic = env.topic(**options)
    env.admin.alter_topic_schema(topic, rename={"id": "ride", "note": "text"})
    env.admin.create_topic(topic, partitions=1, exist_ok=True, **options)
    with pytest.raises(errors.TopicAlreadyExists):
        env.admin.create_topic(topic, partitions=1, exist_ok=True, schema=RIDES.remove(2), key_column="id")


def test_concurrent_changes_all_apply(env: Env) -> None:
    topic = env.topic(schema=pa.schema({"a": pa.int8()}))

    def add(name: str) -> int:
        with AdminClient(bootstrap_servers=env.servers) as admin:
            return admin.alter_topic_schema(topic, add={name: pa.int8()}).version

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(add, "bcde")) == [2, 3, 4, 5]
    assert sorted(env.admin.describe_topic(topic).schema.names) == list("abcde")


@pytest.mark.slow
def test_number_of_fields_is_bounded(env: Env) -> None:
    topic = env.topic(schema=pa.schema({"a": pa.int8()}))
    with pytest.raises(errors.IncompatibleSchema):
        env.admin.alter_topic_schema(topic, add={f"c{number}": pa.int8() for number in range(1000)})
    wide = pa.struct({f"f{number}": pa.int8() for number in range(5000)})
    env.admin.alter_topic_schema(topic, add={"first": wide})
    with pytest.raises(errors.IncompatibleSchema):
        env.admin.alter_topic_schema(topic, drop=["first"], add={"second": wide})


@pytest.mark.slow
def test_wide_new_column_does_not_multiply_the_memory_for_narrow_records(env: Env) -> None:
    topic, table = (
        env.topic(schema=pa.schema({"a": pa.int8()})),
        pa.table({"a": pa.repeat(pa.scalar(1, "int8"), 50_000)}),
    )
    env.write_table(topic, table)
    producer = env.producer(linger_ms=60_000, batch_size=1 << 20)
    future = producer.produce_batch(topic, table)
    env.admin.alter_topic_schema(topic, add={"embedding": pa.list_(pa.float32(), 100_000)})
    future.result(TIMEOUT)  # The table precedes the change, and the leader cannot afford to convert it.
    assert env.partition(topic).size < 1_000_000
    read = env.consumer(topic).consume_arrow(timeout=TIMEOUT)
    assert read["embedding"].null_count == len(read) >= 50_000 and read.get_total_buffer_size() < 100 << 20


@pytest.mark.slow
def test_schema_survives_a_failover_a_reassignment_and_a_restart(replicated: Env) -> None:
    env, cluster = replicated, replicated.cluster
    topic = env.topic(schema=RIDES, replication_factor=2)
    env.default_producer.produce(topic, RIDE).result(TIMEOUT)
    leader, (follower,) = env.leader(topic), env.followers(topic)
    cluster.stop_replica(leader)
    env.admin.alter_topic_schema(topic, **CHANGES)
    env.producer(acks=1).produce(topic, RIDE, b"key").result(TIMEOUT)
    cluster.start_replica(leader)
    (third,) = {0, 1, 2} - {leader, follower}
    env.admin.reassign_partitions({(topic, 0): [leader, third]})
    env.wait_for_isr(topic, [leader, third])
    for broker in (leader, third):
        env.restart_replica(broker)
        env.move_leader(topic, broker)
        assert values(env, topic) == [CHANGED_RIDE] * 2
    assert not env.partition(topic).suspect
