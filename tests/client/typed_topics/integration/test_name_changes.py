"""A write gets the new meaning of its names after a schema change, whether or not the leader's notice has arrived."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pandas as pd
import pyarrow as pa
import pytest

from rayqueue import Producer, errors
from rayqueue.client.producer import core
from rayqueue.client.producer.idempotence import ProducerBatch, SequenceState
from rayqueue.client.producer.sender import Sender
from rayqueue.pipelines.datasets.writer import RowWriter, task_producer_id
from rayqueue.pipelines.sources.files import stores
from rayqueue.pipelines.stages.worker import threads
from rayqueue.testing import wait_until
from tests.pipelines.datasets.integration.support import target_of
from tests.pipelines.sources.integration.support import file_source
from tests.pipelines.stages.integration.support import new_spec, running, wait_for_progress
from tests.support.env import TIMEOUT, Env

NOON = datetime(2026, 1, 31, 12, 0, 0, 123456, UTC)
PLACE = {"lat": float, "lon": float}
SWAP = {"rename": {"lat": "lon", "lon": "lat"}}
OSLO = {"lat": 59.9, "lon": 10.7}


def connected_producer(env: Env, topic: str, **settings: Any) -> Producer:
    """Returns a producer that has written one row of nulls."""
    producer = env.producer(**settings)
    producer.produce_batch(topic, [{"id": None}]).result(TIMEOUT)
    return producer


def alter(env: Env, topic: str, *changes: dict[str, Any]) -> None:
    for change in changes:
        env.admin.alter_topic_schema(topic, **change)


def values(env: Env, topic: str, *names: str) -> list[dict[str, Any]]:
    """Returns some columns of the rows that have an id."""
    rows = [message.value for message in env.read(topic) if message.value["id"] is not None]
    return [{name: row[name] for name in names} for row in rows]


# The notice


@pytest.mark.parametrize("acks", [0, "all"])
def test_idle_producer_learns_of_a_change_without_a_write(env: Env, acks: Any) -> None:
    topic = env.topic(schema={"id": int, "total": pa.float32()})
    producer = connected_producer(env, topic, acks=acks, enable_idempotence=bool(acks))
    alter(env, topic, {"widen": {"total": pa.float64()}})
    wait_until(lambda: producer._core.topics[topic].schema.version == 2, TIMEOUT, "the notice")

    producer.produce(topic, {"id": 1, "total": 1234567.89}).result(TIMEOUT)

    assert wait_until(lambda: values(env, topic, "total"), TIMEOUT) == [{"total": 1234567.89}]


@pytest.mark.parametrize("as_table", [False, True])
def test_producer_without_a_connection_fetches_the_schema_first(
    env: Env, monkeypatch: pytest.MonkeyPatch, as_table: bool
) -> None:
    monkeypatch.setattr(core, "SCHEMA_REFRESH_S", TIMEOUT)
    topic = env.topic(schema={"id": int, "total": pa.float32()})
    producer = connected_producer(env, topic)
    state = producer._core.topics[topic]
    producer._driver.scheduler.call_soon(state.notifier.close)
    wait_until(lambda: state.notifier is None, TIMEOUT, "the end of the connection")
    state.schema_checked_at -= core.SCHEMA_REFRESH_INTERVAL_S
    alter(env, topic, {"widen": {"total": pa.float64()}})

    row = {"id": 1, "total": 1234567.89}
    (producer.produce_batch(topic, [row]) if as_table else producer.produce(topic, row)).result(TIMEOUT)

    assert values(env, topic, "id", "total") == [row]


def test_connected_producer_never_asks_for_the_schema(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    topic = env.topic(schema={"id": int})
    producer = connected_producer(env, topic)
    producer._core.topics[topic].schema_checked_at = -math.inf
    monkeypatch.setattr(Sender, "refresh_topic", refresh := Mock())

    producer.produce(topic, {"id": 1}).result(TIMEOUT)
    producer.produce_batch(topic, [{"id": 2}]).result(TIMEOUT)

    assert not refresh.called


def test_row_that_was_validated_before_the_notice_shares_no_batch_with_later_rows(env: Env) -> None:
    topic = env.topic(schema={"id": int, **PLACE})

    def serialize(key: str) -> bytes:
        """Runs after the validation of a row, and before its append."""
        if key == "before":
            alter(env, topic, SWAP)
            wait_until(lambda: producer._core.topics[topic].schema.version == 2, TIMEOUT, "the notice")
            producer.produce(topic, {"id": 2, **OSLO})
        return b""

    producer = connected_producer(env, topic, linger_ms=20_000, key_serializer=serialize)
    producer.produce(topic, {"id": 1, **OSLO})
    producer.produce(topic, {"id": 3, **OSLO}, "before")
    producer.produce(topic, {"id": 4, **OSLO})

    assert producer.flush(TIMEOUT) == 0
    assert values(env, topic, "id", *OSLO) == [{"id": number, **OSLO} for number in (1, 2, 3, 4)]


@pytest.mark.usefixtures("no_notices")
def test_data_that_can_be_read_only_once_is_never_written_empty(env: Env) -> None:
    topic = env.topic(schema={"id": int, "a": pa.list_(pa.int8())})
    producer = connected_producer(env, topic)
    alter(env, topic, {"widen": {"a": pa.list_(pa.int64())}})
    with pytest.raises(errors.SchemaMismatch):
        producer.produce(topic, {"a": iter([1000])})


# The second conversion

PLACES = pa.list_(pa.struct({"lat": pa.float64(), "lon": pa.float64()}))
IMAGE = pa.fixed_shape_tensor(pa.uint8(), [2])
# Each case has the columns, the changes, and the row that is written afterwards.
CONVERTED = {
    "swap": (PLACE, [SWAP], OSLO),
    "drop and add": ({"note": str}, [{"drop": ["note"]}, {"add": {"note": str}}], {"note": "rain"}),
    "former name": ({"fare": int}, [{"rename": {"fare": "old"}}, {"add": {"fare": int}}], {"fare": 5, "old": None}),
    "widened": ({**PLACE, "count": pa.int8()}, [{**SWAP, "widen": {"count": pa.int64()}}], {**OSLO, "count": 5}),
    "nested swap": ({"at": PLACES}, [{"rename": {"at.lat": "lon", "at.lon": "lat"}}], {"at": [OSLO, None]}),
    "unused metadata name": (PLACE, [{"add": {"timestamp": datetime}}], {**OSLO, "timestamp": None}),
    "unused inexact field": (
        {**PLACE, "total": pa.float32()},
        [{"drop": ["total"]}, {"add": {"total": float}}],
        {**OSLO, "total": None},
    ),
    "declared types": (
        {**PLACE, "city": pa.dictionary(pa.int8(), pa.string()), "json": pa.json_(), "image": IMAGE},
        [SWAP],
        {**OSLO, "city": "Oslo", "json": '{"a":1}', "image": None},
    ),
}


@pytest.mark.usefixtures("no_notices")
@pytest.mark.parametrize("name", CONVERTED)
def test_rejected_batch_is_converted_by_name(env: Env, name: str) -> None:
    columns, changes, row = CONVERTED[name]
    topic = env.topic(schema={"id": int, **columns})
    for_rows, for_tables = connected_producer(env, topic), connected_producer(env, topic, compression_type="zstd")
    alter(env, topic, *changes)

    given = {"id": 1, **{name: value for name, value in row.items() if value is not None}}
    for future in [for_rows.produce(topic, given, b"key", headers={"h": "1"}, timestamp=NOON) for _ in range(3)]:
        future.result(TIMEOUT)
    for_tables.produce_batch(topic, [given] * 1000).result(TIMEOUT)

    assert values(env, topic, *row) == [row] * 1003
    record = env.read(topic)[2]
    assert (record.key, record.headers, record.timestamp) == (b"key", [("h", b"1")], int(NOON.timestamp() * 1000))
    assert for_tables.metrics()["record-retry-total"] >= 1000  # A retry can precede the new metadata.


def test_batch_of_a_new_version_waits_for_the_earlier_ones_without_sequence_numbers() -> None:
    def batch_of(version: int) -> Callable[[], ProducerBatch]:
        return lambda: ProducerBatch([], 1, b"", 0, 0, 0, schema_version=version)

    state = SequenceState(idempotent=False, window=5)
    state.acknowledge(state.next_batch(batch_of(1)))
    for _ in range(2):
        state.next_batch(batch_of(1)).request = object()

    for earlier in state.batches[:2]:
        assert state.next_batch(batch_of(2)) is None
        state.acknowledge(earlier)
    assert state.next_batch(batch_of(2)).schema_version == 2


def test_parts_of_an_outdated_batch_cannot_follow_a_later_batch() -> None:
    outdated, later, *parts = (ProducerBatch([], 1, b"", 0, 0, 0) for _ in range(4))
    state = SequenceState(idempotent=False, window=5)
    state.next_batch(lambda: outdated).request = object()
    state.next_batch(lambda: later).request = object()
    outdated.has_wrong_version = True

    state.split(outdated, parts)

    assert state.overtaken_by(later) == parts


@pytest.mark.usefixtures("no_notices")
def test_transaction_continues_with_its_converted_batches(env: Env) -> None:
    topic = env.topic(2, schema={"id": int, **PLACE}, key_column="id")
    producer = env.producer(transactional_id=topic)
    with producer.transaction():
        producer.produce(topic, {"id": 0, **OSLO}).result(TIMEOUT)
        alter(env, topic, SWAP)
        for number in range(1, 20):
            producer.produce_batch(topic, [{"id": number, **OSLO}])

    rows = sorted(values(env, topic, "id", *OSLO), key=lambda row: row["id"])
    assert rows == [{"id": 0, "lat": 10.7, "lon": 59.9}, *({"id": number, **OSLO} for number in range(1, 20))]


@pytest.mark.usefixtures("no_notices")
def test_change_that_keeps_the_meaning_of_each_name_rejects_nothing(env: Env) -> None:
    topic = env.topic(schema={"id": int, "a": pa.int8(), "b": int, "c": int})
    producer = connected_producer(env, topic)
    alter(env, topic, {"add": {"new": int}, "rename": {"b": "d"}, "drop": ["c"], "widen": {"a": pa.int64()}})

    producer.produce_batch(topic, [{"id": 1, "a": 2, "b": 3, "c": 4, "timestamp": NOON}]).result(TIMEOUT)

    assert values(env, topic, "a", "d") == [{"a": 2, "d": 3}]
    assert producer.metrics()["record-retry-total"] == 0


STRUCT = pa.struct({"a": pa.int64(), "b": pa.int64()})
# Each case has the columns, the changes that the producer knows, the change that it does not know, the data, and the
# name in the error.
FAILED: dict[str, tuple[Any, ...]] = {
    "discarded": ({"note": str}, [{"drop": ["note"]}], {"add": {"note": str}}, {"note": "rain"}, "note"),
    "translated": ({"fare": int}, [{"rename": {"fare": "old"}}], {"add": {"fare": int}}, {"fare": 5}, "fare"),
    "translated to": ({"a": int}, [{"rename": {"a": "b"}}], {"rename": {"b": "c"}, "add": {"b": int}}, {"a": 5}, "b"),
    "nested": ({"s": STRUCT}, [{"drop": ["s.a"]}], {"add": {"s.a": int}}, {"s": {"a": 1}}, "a"),
    "enclosing": (
        {"s": STRUCT, "t": STRUCT},
        [{"drop": ["s.a"]}],
        {"rename": {"s": "t", "t": "s"}},
        {"s": {"a": 1}},
        "s",
    ),
    "rounded": ({"x": pa.float32()}, [], {"rename": {"x": "old"}, "add": {"x": float}}, {"x": 0.1}, "x"),
    "integer as float": ({"x": float}, [], {"rename": {"x": "old"}, "add": {"x": pa.json_()}}, {"x": 2**60}, "x"),
    "date as text": ({"x": str}, [], {"rename": {"x": "old"}, "add": {"x": bytes}}, {"x": NOON.date()}, "x"),
    "unfit": ({"x": str}, [], {"rename": {"x": "old"}, "add": {"x": int}}, {"x": "five"}, "x"),
}
TABLE_FORMS: list[Callable[[list[dict[str, Any]]], Any]] = [list, pa.Table.from_pylist, pd.DataFrame]


@pytest.mark.usefixtures("no_notices")
@pytest.mark.parametrize("name", FAILED)
def test_batch_fails_if_it_no_longer_has_the_written_value(env: Env, name: str) -> None:
    columns, known, unknown, row, field = FAILED[name]
    topic = env.topic(schema={"id": int, **columns})
    alter(env, topic, *known)
    producers = [connected_producer(env, topic, retry_backoff_ms=5) for _ in range(len(TABLE_FORMS) + 1)]
    alter(env, topic, unknown)

    rows = [{"id": 1, **row}]
    futures = [producers[-1].produce(topic, *rows)]
    futures += [one.produce_batch(topic, form(rows)) for one, form in zip(producers, TABLE_FORMS, strict=False)]

    for error in (future.exception(TIMEOUT) for future in futures):
        assert isinstance(error, errors.SchemaMismatch) and error.field == field
    producers[0].produce(topic, {"id": 2}).result(TIMEOUT)
    assert values(env, topic, "id") == [{"id": 2}]


@pytest.mark.usefixtures("no_notices")
@pytest.mark.parametrize("acks", [1, "all"])
def test_record_that_cannot_be_converted_again_fails_alone(env: Env, acks: Any) -> None:
    topic = env.topic(schema={"id": int, "x": float})
    producer = env.producer(acks=acks, linger_ms=20_000)
    futures = [producer.produce(topic, {"id": n, "x": 0.5 if n in (2, 3, 7) else None}) for n in range(10)]
    alter(env, topic, {"rename": {"x": "old"}, "add": {"x": str}})
    with pytest.raises(errors.SchemaMismatch):
        producer.flush(TIMEOUT)

    assert [n for n, future in enumerate(futures) if future.exception(TIMEOUT)] == [2, 3, 7]
    assert [row["id"] for row in values(env, topic, "id")] == [0, 1, 4, 5, 6, 8, 9]


@pytest.mark.usefixtures("no_notices")
@pytest.mark.parametrize(("name", "value"), [("timestamp", NOON), ("offset", 7), ("key", "C major")])
def test_new_column_is_not_taken_for_metadata(env: Env, name: str, value: Any) -> None:
    topic = env.topic(schema={"id": int})
    producer = connected_producer(env, topic, retry_backoff_ms=5)
    alter(env, topic, {"add": {name: type(value)}})
    frame = pd.DataFrame({"id": [1], name: [value]})

    # Only a complete position counts as metadata.
    error = producer.produce_batch(topic, frame.assign(partition=0) if name == "offset" else frame).exception(TIMEOUT)
    producer.produce_batch(topic, frame).result(TIMEOUT)

    assert isinstance(error, errors.SchemaMismatch) and error.field == name
    assert values(env, topic, name) == [{name: value}]


@pytest.mark.usefixtures("no_notices")
@pytest.mark.parametrize("options", [{"key_column": "a"}, {"config": {"partition.by": "a"}}])
def test_batch_fails_if_its_rows_would_have_other_partitions(env: Env, options: dict[str, Any]) -> None:
    topic, producer = env.topic(4, schema={"id": int, "a": int, "b": int}, **options), env.producer()
    producer.produce(topic, {"a": 0}).result(TIMEOUT)
    alter(env, topic, {"rename": {"a": "b", "b": "a"}})

    assert isinstance(producer.produce(topic, {"id": 1, "a": 1, "b": 2}).exception(TIMEOUT), errors.SchemaMismatch)


@pytest.mark.usefixtures("no_notices")
def test_conversion_bounds_the_memory_for_new_nulls(env: Env) -> None:
    topic = env.topic(schema={"id": int, **PLACE})
    producer = connected_producer(env, topic)
    alter(env, topic, {**SWAP, "add": {"image": pa.list_(pa.uint8(), 900_000)}})

    future = producer.produce_batch(topic, pa.table({"id": range(10_000)}))

    assert isinstance(future.exception(TIMEOUT), errors.RecordTooLarge)


# The writers that repeat their work


@pytest.mark.usefixtures("no_notices")
def test_stage_repeats_the_call_whose_results_have_lost_a_column(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "MAX_WAIT_S", 0.02)
    target = env.topic(schema={"id": int, "note": str})
    alter(env, target, {"drop": ["note"]})
    spec = new_spec(env, lambda batch: {"id": batch["n"].to_pylist(), "note": ["rain"]}, count=1, target=target)
    with running(spec) as run:
        wait_for_progress(env, spec, run, 1)
        alter(env, target, {"add": {"note": str}})
        env.write_table(spec.source, pa.table({"n": [1]}))
        wait_for_progress(env, spec, run, 2)

    assert values(env, target, "id", "note") == [{"id": 0, "note": None}, {"id": 1, "note": "rain"}]


@pytest.mark.slow
@pytest.mark.usefixtures("no_notices")
def test_source_reads_the_rows_again_that_have_lost_a_column(
    env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(threads, "MAX_WAIT_S", 0.02)
    monkeypatch.setattr(stores, "SETTLE_S", 0.0)
    target = env.topic(schema={"id": int, "note": str})
    alter(env, target, {"drop": ["note"]})
    (tmp_path / "a.jsonl").write_text('{"id": 0, "note": "rain"}\n')
    source = file_source(env, tmp_path, target)
    with source.running():
        source.catch_up()
        alter(env, target, {"add": {"note": str}})
        (tmp_path / "b.jsonl").write_text('{"id": 1, "note": "rain"}\n')
        source.catch_up()

    assert values(env, target, "id", "note") == [{"id": 0, "note": None}, {"id": 1, "note": "rain"}]


def write_through_a_change(env: Env, topic: str, row: dict[str, Any], change: dict[str, Any]) -> int:
    """Runs a task of `write_topic` with two rows. The change returns between the append of the first and the second."""
    changes = [change]

    def tables() -> Iterator[pa.Table]:
        yield pa.Table.from_pylist([{"id": 0, **row}])
        wait_until(lambda: env.read(topic), TIMEOUT, "the first row")
        while changes:
            alter(env, topic, changes.pop())
        yield pa.Table.from_pylist([{"id": 1, **row}])

    with RowWriter(target_of(env, topic)) as writer:
        return writer.write(task_producer_id(1, 0), tables)


@pytest.mark.usefixtures("no_notices")
def test_task_of_write_topic_converts_its_remaining_rows_again(env: Env) -> None:
    topic = env.topic(schema={"id": int, "note": str})
    alter(env, topic, {"drop": ["note"]})

    assert write_through_a_change(env, topic, {"note": "rain"}, {"add": {"note": str}}) == 2
    assert values(env, topic, "id", "note") == [{"id": 0, "note": None}, {"id": 1, "note": "rain"}]


@pytest.mark.usefixtures("no_notices")
def test_task_of_write_topic_fails_if_its_rows_get_other_keys(env: Env) -> None:
    topic = env.topic(4, schema={"id": int, "a": int, "b": int}, key_column="a")

    with pytest.raises(errors.SchemaMismatch):
        write_through_a_change(env, topic, {"a": 1, "b": 2}, {"rename": {"a": "b", "b": "a"}})
    assert values(env, topic, "id") == [{"id": 0}]
