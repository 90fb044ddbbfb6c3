"""Batches that span partitions, sinks, several targets, peers and large dead letters, in a stage's worker."""

from __future__ import annotations

import logging
import os
import sqlite3
import threading
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from urllib.error import HTTPError

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pydantic
import pytest

from rayqueue import errors
from rayqueue.common.format.codec import NAME as CODEC_NAME
from rayqueue.common.format.schema.schemas import TIMESTAMP_TYPE
from rayqueue.common.protocol.dead_letters import RecordContent
from rayqueue.pipelines.sources.target import Target
from rayqueue.pipelines.stages.calls import MAX_JOINED_BYTES, UNKNOWN_PARTITION, Result, group_results
from rayqueue.pipelines.stages.checkpoint import Checkpoint
from rayqueue.pipelines.stages.waiting import ClusterWait
from rayqueue.pipelines.stages.worker.output import OutputProducer
from rayqueue.pipelines.stages.worker.threads import StageWorker
from rayqueue.testing import wait_until
from tests.pipelines.stages.integration.support import (
    NUMBERS,
    Links,
    fail_on,
    new_spec,
    progress,
    running,
    running_worker,
    wait_for_progress,
    wait_for_records,
    with_entry,
)
from tests.support.env import TIMEOUT, Env

SCORES = pa.schema({"user": pa.string(), "score": pa.int64()})


def numbers_by_partition(env: Env, topic: str) -> dict[int, list[int]]:
    found = defaultdict(list)
    for message in env.read(topic):
        found[message.partition].append(message.value["n"])
    return found


# Batches


@pytest.mark.parametrize("batch_by_partition", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_batch_spans_partitions_unless_that_is_turned_off(env: Env, batch_by_partition: bool) -> None:
    partitions = []

    def function(batch: pa.Table) -> pa.Table:
        partitions.append(set(batch["partition"].to_pylist()))
        return batch

    # The batch is full with all records, so the long wait ends only when it spans the partitions.
    wait_s = 0.0 if batch_by_partition else 10 * TIMEOUT
    options = {"batch_size": 12, "batch_wait_timeout": wait_s, "batch_by_partition": batch_by_partition}
    spec = new_spec(env, function, count=12, partitions=4, **options)
    with running(spec) as run:
        wait_for_progress(env, spec, run, 12)
    assert sorted(map(len, partitions)) == ([1, 1, 1, 1] if batch_by_partition else [4])
    assert numbers_by_partition(env, spec.targets[0]) == {
        number: [number, number + 4, number + 8] for number in range(4)
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "function"),
    [
        ({}, lambda batch: batch.select(["partition", "n"])),
        ({}, lambda batch: batch.select(["partition", "n"]).to_pylist()),
        ({"batch_format": "pandas"}, lambda frame: frame[["n", "partition"]]),
        ({"batch_format": "numpy"}, lambda arrays: {"n": list(arrays["n"]), "partition": list(arrays["partition"])}),
        ({"keep_key_and_headers": True}, lambda batch: batch.select(["n"])),
        ({"batch_by_partition": True}, lambda batch: batch.select(["n"])),
    ],
)
def test_results_without_keys_follow_their_source_partition(
    env: Env, options: dict[str, Any], function: Any, caplog: pytest.LogCaptureFixture
) -> None:
    spec = new_spec(env, function, count=30, partitions=3, **options)
    with running(spec) as run:
        wait_for_progress(env, spec, run, 30)
    assert numbers_by_partition(env, spec.targets[0]) == {number: list(range(number, 30, 3)) for number in range(3)}
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


def test_results_can_be_instances_that_name_their_partition(env: Env) -> None:
    class Number(pydantic.BaseModel):
        n: int
        partition: int

    spec = new_spec(env, lambda batch: [Number(**row) for row in batch.to_pylist()], count=6, partitions=2)
    with running(spec) as run:
        wait_for_progress(env, spec, run, 6)
    assert numbers_by_partition(env, spec.targets[0]) == {0: [0, 2, 4], 1: [1, 3, 5]}


def test_results_of_unknown_origin_fill_the_partitions_in_turn(env: Env) -> None:
    spec = new_spec(env, lambda batch: batch.select(["n"]), 12, batch_size=2, target=env.topic(3, schema=NUMBERS))
    with running(spec) as run:
        wait_for_progress(env, spec, run, 12)
    assert sorted(numbers_by_partition(env, spec.targets[0]).values()) == [[0, 1, 6, 7], [2, 3, 8, 9], [4, 5, 10, 11]]


@pytest.mark.slow
def test_partition_that_waits_for_a_service_delays_no_other(env: Env) -> None:
    is_up = threading.Event()

    def function(batch: pa.Table) -> pa.Table:
        if 3 in batch["n"].to_pylist() and not is_up.is_set():
            raise ConnectionRefusedError
        return batch

    spec = new_spec(env, function, count=30, partitions=3, dead_letter_topic=env.topic())
    worker = StageWorker(spec, 0, Links())
    with running_worker(worker) as run:
        assert sorted(wait_for_records(env, spec, run, 21)) == [n for n in range(30) if n == 0 or n % 3]
        wait_until(lambda: f"offset 1 of {spec.source}-0" in worker.report().problem, TIMEOUT, "the report")
        is_up.set()
        wait_for_progress(env, spec, run, 30)
    assert numbers_by_partition(env, spec.targets[0])[0] == list(range(0, 30, 3))


@pytest.mark.slow
def test_batch_that_cannot_be_converted_uses_up_no_record(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    def convert(_: pa.Table) -> None:
        raise errors.SerializationError("The module of a pickled object is missing.")

    monkeypatch.setattr("rayqueue.pipelines.stages.worker.runner.BATCH_CONVERTERS", {"pyarrow": convert})
    spec = new_spec(env, fail_on(), dead_letter_topic=env.topic())
    with running(spec) as run:
        assert isinstance(run.exception(TIMEOUT), errors.StageFailed)
    assert env.read(spec.dead_letter_topic) == []


@pytest.mark.slow
@pytest.mark.parametrize("status", [429, 503])
def test_worker_still_reports_a_rate_limit_after_a_success(env: Env, status: int) -> None:
    function = Mock(side_effect=[HTTPError("", status, "", {}, None), None])
    spec = new_spec(env, function, count=1)
    worker = StageWorker(spec, 0, Links())
    with running_worker(worker) as run:
        wait_for_progress(env, spec, run, 1)
        assert worker.report().is_rate_limited == (status == 429)


# Rows that the target rejects

REJECTED_ROWS = [
    ({"cleanup.policy": "compact"}, {"key": None}),
    ({"max.message.bytes": 2000}, {"key": bytes(3000)}),
    ({"message.timestamp.before.max.ms": 3_600_000}, {"timestamp": 1_600_000_000_000}),
]


def with_bad_row(batch: pa.Table, fields: dict[str, Any]) -> list[dict[str, Any]]:
    return [{"n": n, "key": b"k", **(fields if n == 2 else {})} for n in batch["n"].to_pylist()]


@pytest.mark.slow
@pytest.mark.parametrize(("config", "fields"), REJECTED_ROWS)
def test_result_that_a_changed_target_rejects_fails_only_its_record(env: Env, config: Any, fields: Any) -> None:
    spec = new_spec(env, with_bad_row, count=1, fn_args=(fields,), dead_letter_topic=env.topic())
    with running(spec) as run:
        wait_for_progress(env, spec, run, 1)
        env.admin.alter_topic_config(spec.targets[0], config)
        env.write_table(spec.source, pa.table({"n": [1, 2, 3]}))
        assert wait_for_records(env, spec, run, 4) == [0, 1, 3]
    assert [letter.value for letter in env.read(spec.dead_letter_topic)] == [b'{"n":2}']


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "column", "good", "bad"),
    [
        ({"cleanup.policy": "compact"}, "key", b"k", None),
        ({"message.timestamp.after.max.ms": 3_600_000}, "timestamp", 0, 4_000_000_000_000),
    ],
)
def test_table_that_needs_no_conversion_fails_only_its_rejected_record(
    env: Env, config: Any, column: str, good: Any, bad: Any
) -> None:
    def function(batch: pa.Table) -> pa.Table:
        values = [bad if n == 9 else good for n in batch["n"].to_pylist()]
        return pa.table({"n": batch["n"], column: pa.array(values, pa.binary() if column == "key" else TIMESTAMP_TYPE)})

    target = env.topic(schema=NUMBERS, config=config)
    spec = new_spec(env, function, target=target, batch_size=1, dead_letter_topic=env.topic())
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 20) == [*range(9), *range(10, 20)]
    assert [letter.value for letter in env.read(spec.dead_letter_topic)] == [b'{"n":9}']


def test_result_does_not_fail_for_a_setting_that_was_removed(env: Env) -> None:
    spec = new_spec(env, len, count=0, target=env.topic(schema=NUMBERS, config={"cleanup.policy": "compact"}))
    with OutputProducer(spec, spec.connection) as producer:
        target = producer.find_target(spec.targets[0])
        env.admin.alter_topic_config(target.name, {"cleanup.policy": "delete"})
        assert producer.convert_result(target, [{"n": 1}], None).num_rows == 1


def test_letter_is_checked_against_the_current_limit(env: Env) -> None:
    letters = env.topic(config={"max.message.bytes": 10_000})
    spec = new_spec(env, len, count=0, dead_letter_topic=letters)
    letter = RecordContent(key=None, value=bytes(20_000), headers=[])
    with OutputProducer(spec, spec.connection) as producer:
        with pytest.raises(errors.RecordTooLarge):
            producer.check_letter(letter)
        env.admin.alter_topic_config(letters, {"max.message.bytes": 30_000})
        producer.check_letter(letter)


@pytest.mark.parametrize(("config", "fields"), REJECTED_ROWS)
def test_source_finds_the_same_rows(env: Env, config: Any, fields: Any) -> None:
    spec = new_spec(env, len, count=0, target=env.topic(schema=NUMBERS, config=config))
    with OutputProducer(spec, spec.connection) as producer:
        target = Target(spec, producer, ClusterWait("source", threading.Event()))
        parts = target.convert(pa.table({"n": range(4)}), lambda raw, _: with_bad_row(raw, fields), "file")
        assert [part.raw["n"].to_pylist() for part in parts if part.error] == [[2]]


def test_results_of_one_transaction_share_their_batches(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayqueue.pipelines.stages.worker.output.MAX_LINGER_MS", 600_000)
    spec = new_spec(env, len, count=0, partitions=2)
    config = {**spec.connection, "transactional_id": spec.transactional_id(0), "delivery_timeout_ms": 3_600_000}
    with OutputProducer(spec, config) as producer:
        producer.init_transactions()
        target = producer.find_target(spec.targets[0])
        rows = producer.convert_result(target, [{"n": 0}, {"n": 1}], None)
        for _ in range(2):  # Only the second transaction finds an open connection.
            batches_before = producer.core.sender.sent_batches
            producer.write(Checkpoint([Result(target.name, rows, np.arange(2))] * 20))
            wait_until(lambda: len(producer) == 0, TIMEOUT, "the results to be stored before the commit")
            producer.commit_transaction()
        assert producer.core.sender.sent_batches - batches_before == 2


def write_results(env: Env, topics: list[str], results: list[tuple[str, Any, list[int]]]) -> None:
    """Commits one checkpoint. Each result is a topic, its rows and their input partitions."""
    spec = new_spec(env, len, count=0, targets=tuple(topics))
    with OutputProducer(spec, {**spec.connection, "transactional_id": spec.transactional_id(0)}) as producer:
        producer.init_transactions()
        checkpoint = Checkpoint()
        for topic, rows, partitions in results:
            converted = producer.convert_result(producer.find_target(topic), rows, None)
            checkpoint.results.append(Result(topic, converted, np.array(partitions)))
        producer.write(checkpoint)
        producer.commit_transaction()


def test_joined_results_keep_their_topics_their_partitions_and_their_order(env: Env) -> None:
    first, second = (env.topic(2, schema=NUMBERS) for _ in range(2))
    with_headers = [{"n": 4, "headers": [("a", b"b")]}]  # It has another column than the results around it.
    results = [
        (first, [{"n": 0}, {"n": 1}], [0, 1]),
        (second, [{"n": 2}], [1]),
        (first, [{"n": 3}], [1]),
        (first, with_headers, [0]),
        (second, [{"n": 5}], [1]),
        (first, [{"n": 6}], [0]),
    ]
    write_results(env, [first, second], results)
    assert numbers_by_partition(env, first) == {0: [0, 4, 6], 1: [1, 3]}
    assert numbers_by_partition(env, second) == {1: [2, 5]}


def test_results_without_an_input_partition_are_spread_over_the_target(env: Env) -> None:
    topic = env.topic(3, schema=NUMBERS)
    write_results(env, [topic], [(topic, [{"n": n}, {"n": n}], [UNKNOWN_PARTITION] * 2) for n in range(3)])
    assert sorted(numbers_by_partition(env, topic).values()) == [[0, 0], [1, 1], [2, 2]]


def test_results_of_two_schema_versions_are_not_joined() -> None:
    rows = pa.record_batch({"n": [1]})
    results = [Result("topic", rows.replace_schema_metadata({"version": number}), np.zeros(1)) for number in "112"]
    assert [len(group) for group in group_results(results)] == [2, 1]


def test_joined_results_have_a_limited_size() -> None:
    result = Result("topic", pa.record_batch({"n": np.zeros(MAX_JOINED_BYTES // 16)}), np.zeros(1))
    assert [len(group) for group in group_results([result] * 5)] == [2, 2, 1]


# Costs


def calls_by_thread(env: Env, columns: int, batches: int) -> Counter[str]:
    """Runs an identity stage, and counts the functions that its threads call after the first batch has arrived."""
    batch_size = 32
    table = pa.table({f"c{number}": range(batches * batch_size) for number in range(columns)})
    source, target = (env.topic(schema=table.schema) for _ in range(2))
    env.write_table(source, table)
    calls: Counter[str] = Counter()
    seen = []
    has_seen_all = threading.Event()

    def function(batch: pa.Table) -> pa.Table:
        seen.append(batch.num_rows)
        if sum(seen) == table.num_rows:
            has_seen_all.set()
        return batch

    def count(frame: Any, event: str, argument: Any) -> None:
        if len(seen) > 1 and event in ("call", "c_call"):
            calls[threading.current_thread().name.removeprefix("rayqueue-stage-")] += 1

    spec = new_spec(env, function, count=0, source=source, target=target, batch_size=batch_size, commit_interval=600)
    threading.setprofile(count)
    try:
        with running(spec):
            assert has_seen_all.wait(TIMEOUT)
    finally:
        threading.setprofile(None)
    assert progress(env, spec)[0].records_out == table.num_rows
    return calls


def test_calls_share_their_reads_and_appends_and_take_no_step_for_each_column(env: Env) -> None:
    batches = 64
    calls = calls_by_thread(env, columns=60, batches=batches)
    assert 0 < calls["function"] < (200 if CODEC_NAME == "compiled" else 300) * batches
    assert 0 < calls["loop_0"] < 200 * batches
    assert 0 < calls["output_0"] < 40 * batches
    assert 0 < calls["input_0"] < 25 * batches


# Several targets


def test_results_go_to_several_targets(env: Env) -> None:
    small, large, unused = (env.topic(schema=NUMBERS) for _ in range(3))

    def route(batch: pa.Table) -> dict[str, Any]:
        return {small: batch.filter(pc.field("n") < 5), large: batch.filter(pc.field("n") >= 5), unused: None}

    spec = new_spec(env, route, targets=(small, large, unused), returns_by_topic=True)
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 20) == list(range(5))
    assert [message.value["n"] for message in env.read(large)] == list(range(5, 20))
    assert [figures.records_out for figures in progress(env, spec)] == [20]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["undeclared target", "no dict", "result of a sink"])
def test_result_without_a_target_fails_the_deployment_and_uses_up_no_record(env: Env, fault: str) -> None:
    declared, other = env.topic(schema=NUMBERS), env.topic(schema=NUMBERS)

    def function(batch: pa.Table) -> Any:
        return {declared: batch, other: batch} if fault == "undeclared target" else batch

    targets = () if fault == "result of a sink" else (declared,)
    spec = new_spec(env, function, targets=targets, returns_by_topic=bool(targets), dead_letter_topic=env.topic())
    with running(with_entry(spec)) as run:
        assert isinstance(run.exception(TIMEOUT), errors.StageFailed)
    stage = env.admin.describe_stage(spec.group_id)
    assert (stage.records_in, stage.lag) == (0, 20)
    assert env.read(declared) == env.read(other) == env.read(spec.dead_letter_topic) == []


# Sinks


class Upsert:
    """Keeps an SQLite table equal to a compacted topic."""

    def __init__(self, path: Path) -> None:
        self.database = sqlite3.connect(path, timeout=0)

    def __call__(self, batch: pa.Table) -> None:
        with self.database:
            for row in batch.to_pylist():
                if row["tombstone"]:
                    self.database.execute("DELETE FROM scores WHERE user = :user", row)
                else:
                    self.database.execute("INSERT OR REPLACE INTO scores VALUES (:user, :score)", row)


def test_sink_upserts_and_deletes_through_an_outage_of_its_database(env: Env, tmp_path: Path) -> None:
    source = env.topic(2, schema=SCORES, key_column="user", config={"cleanup.policy": "compact"})
    expected = {}
    for number in range(60):
        user = f"u{number % 7}"
        if number % 5 == 4:
            env.default_producer.produce(source, None, key=user)
            expected.pop(user, None)
        else:
            env.default_producer.produce(source, {"user": user, "score": number})
            expected[user] = number
    env.default_producer.flush()
    options = {"columns": ("user", "score", "tombstone"), "fn_constructor_args": (tmp_path / "db",)}
    spec = new_spec(env, Upsert, count=0, source=source, targets=(), dead_letter_topic=env.topic(), **options)
    worker = StageWorker(spec, 0, Links())
    with closing(sqlite3.connect(tmp_path / "db")) as database:
        database.execute("CREATE TABLE scores (user TEXT PRIMARY KEY, score INTEGER)")
        database.execute("BEGIN EXCLUSIVE")
        with running_worker(worker) as run:
            assert "OperationalError" in wait_until(lambda: worker.report().problem, TIMEOUT, "the report")
            assert sum(figures.records_in for figures in progress(env, spec)) == 0
            database.rollback()
            wait_for_progress(env, spec, run, 60)
        assert dict(database.execute("SELECT * FROM scores")) == expected
    assert env.read(spec.dead_letter_topic) == []


@pytest.mark.slow
def test_class_is_constructed_again_if_its_database_connection_stays_closed(
    env: Env, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayqueue.pipelines.stages.worker.runner.MIN_RECONNECT_DELAY_S", 0.01)
    connections = iter(["breaks", "is refused", "works"])
    stored = []

    class Sink:
        def __init__(self) -> None:
            self.connection = next(connections)
            if self.connection == "is refused":
                raise RuntimeError("The server is starting.")

        def __call__(self, batch: pa.Table) -> None:
            if self.connection == "breaks" and stored:
                raise sqlite3.InterfaceError("The connection is closed.")
            stored.extend(batch["n"].to_pylist())

    spec = new_spec(env, Sink, targets=(), dead_letter_topic=env.topic())
    with running(spec) as run:
        wait_for_progress(env, spec, run, 20)
    assert (sorted(stored), env.read(spec.dead_letter_topic)) == (list(range(20)), [])


@pytest.mark.slow
def test_sink_receives_no_record_before_the_earlier_ones_of_its_key(env: Env) -> None:
    source = env.topic(schema=SCORES, key_column="user")
    env.write_table(source, pa.table({"user": list("abababab"), "score": range(8)}))
    is_up = threading.Event()
    stored = []

    def function(batch: pa.Table) -> None:
        if 2 in batch["score"].to_pylist() and not is_up.is_set():
            raise ConnectionRefusedError
        stored.extend(batch["score"].to_pylist())

    spec = new_spec(env, function, count=0, source=source, targets=())
    with running(spec) as run:
        wait_until(lambda: 7 in stored, TIMEOUT, "the records of the other key")
        is_up.set()
        wait_for_progress(env, spec, run, 8)
    assert stored == [0, 1, 3, 5, 7, 2, 4, 6]


# Peers


def test_idle_worker_runs_calls_of_the_owner_and_the_results_keep_their_order(env: Env) -> None:
    both_are_calling = threading.Barrier(2)

    def function(batch: pa.Table) -> pa.Table:
        if batch["n"][0].as_py() < 4:
            both_are_calling.wait(TIMEOUT)
        return batch

    spec = new_spec(env, function, count=0, batch_size=2, ordered_calls=False)
    links = Links()
    links.peers.update({str(slot): StageWorker(spec, slot, links) for slot in range(2)})
    for name, worker in links.peers.items():
        worker.configure(announces_batches=False, peers=[peer for peer in links.peers if peer != name])
    with running_worker(links.peers["0"]) as run:
        wait_until(lambda: links.peers["0"].report().partitions, TIMEOUT, "the assignment")
        with running_worker(links.peers["1"]):
            env.write_table(spec.source, pa.table({"n": range(20)}))
            assert wait_for_records(env, spec, run, 20) == list(range(20))
            reports = [worker.report() for worker in links.peers.values()]
    assert sum(report.called_records for report in reports) == 20
    assert all(report.calls for report in reports)


@pytest.mark.slow
def test_worker_disturbs_no_other_until_it_is_activated(env: Env) -> None:
    spec = new_spec(env, fail_on(), count=2)
    with running(spec) as run:
        wait_for_progress(env, spec, run, 2)
        standby = StageWorker(spec, 0, Links())
        thread = threading.Thread(target=standby.run)
        thread.start()
        try:
            wait_until(lambda: standby.report().is_constructed, TIMEOUT, "the constructor")
            env.write_table(spec.source, pa.table({"n": [2]}))
            assert wait_for_records(env, spec, run, 3) == [0, 1, 2]
            assert len(env.admin.describe_group(spec.group_id).members) == 1
        finally:
            standby.stop()
            thread.join()


@pytest.mark.slow
def test_worker_that_cannot_use_transactions_fails_before_it_is_activated(env: Env) -> None:
    standby = StageWorker(new_spec(env, fail_on(), producer_settings={"transaction_timeout_ms": 10**9}), 0, Links())
    with ThreadPoolExecutor(1) as pool:
        try:
            assert isinstance(pool.submit(standby.run).exception(TIMEOUT), errors.StageFailed)
        finally:
            standby.stop()
    assert not standby.report().is_constructed


# Large dead letters


@pytest.mark.slow
def test_stage_stops_at_a_record_whose_letter_is_too_large(env: Env) -> None:
    source = env.topic(schema=pa.schema({"n": pa.int64(), "data": pa.binary()}))
    env.write_table(source, pa.table({"n": range(3), "data": [b"", os.urandom(100_000), b""]}))
    letters = env.topic(config={"max.message.bytes": 110_000})
    spec = with_entry(new_spec(env, fail_on(1), count=0, source=source, columns=("n",), dead_letter_topic=letters))
    with running(spec) as run:
        assert isinstance(run.exception(TIMEOUT), errors.StageFailed)
    assert (env.read(letters), [message.value["n"] for message in env.read(spec.targets[0])]) == ([], [0])

    env.admin.alter_topic_config(letters, {"max.message.bytes": 200_000})
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 3) == [0, 2]
    assert env.admin.resend_dead_letters(spec.group_id).resent == 1
    with running(replace(spec, fn=fail_on())) as run:
        assert wait_for_records(env, spec, run, 4) == [0, 2, 1]
