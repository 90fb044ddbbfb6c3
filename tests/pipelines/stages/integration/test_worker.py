"""A stage's worker, on threads of this process."""

from __future__ import annotations

import asyncio
import itertools
import json
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing
from dataclasses import replace
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import pytest
import requests

from rayqueue import errors
from rayqueue.common.protocol.stage_progress import StageProgress
from rayqueue.pipelines.datasets.connection import connect
from rayqueue.pipelines.stages.control.cluster_client import StageClient
from rayqueue.pipelines.stages.inputs.topic_columns import find_decoded_schema
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.worker.output import OutputProducer
from rayqueue.pipelines.stages.worker.state_machine import REBALANCE_CHECK_INTERVAL_S
from rayqueue.pipelines.stages.worker.threads import StageWorker
from rayqueue.testing import wait_until
from tests.client.decoding.support import frame as framed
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("batch_format", "function", "expected"),
    [
        ("pyarrow", lambda batch: batch.filter(pc.field("n") < 3), [0, 1, 2]),
        ("pyarrow", lambda batch: None, []),
        ("pyarrow", lambda batch: pa.Table.from_pylist([]), []),
        ("pandas", lambda frame: frame.assign(n=-frame["n"]), [-number for number in range(20)]),
        ("numpy", lambda arrays: arrays, list(range(20))),
        ("numpy", lambda arrays: ({"n": [n, n]} for n in arrays["n"].tolist()), sorted(2 * list(range(20)))),
    ],
)
def test_function_can_change_the_number_of_rows(
    env: Env, batch_format: str, function: Any, expected: list[int]
) -> None:
    spec = new_spec(env, function, batch_format=batch_format)
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 20) == expected
    assert progress(env, spec) == [StageProgress(spec.targets[0], "", 20, len(expected))]


@pytest.mark.slow
def test_transient_failure_is_retried(env: Env) -> None:
    failures = iter([True, True])
    spec = new_spec(env, lambda batch: 1 / 0 if next(failures, False) else batch, columns=("n",), max_retries=2)
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 20) == list(range(20))


def test_failed_records_become_dead_letters(env: Env) -> None:
    def function(batch: pa.Table) -> Any:
        return [{"n": "invalid" if n == 17 else n} for n in fail_on(3, 4)(batch)["n"].to_pylist()]

    spec = new_spec(env, function, dead_letter_topic=env.topic())
    with running(spec, deaths=lambda record_ids: 4 * (10 in record_ids)) as run:
        assert wait_for_records(env, spec, run, 20) == [n for n in range(20) if n not in (3, 4, 10, 17)]
    letters = env.read(spec.dead_letter_topic)
    assert [letter.value for letter in letters] == [b'{"n":%d}' % number for number in (3, 4, 10, 17)]
    headers = dict(letters[1].headers)
    assert (headers["__dlq.errors.offset"], headers["__dlq.errors.message"]) == (b"4", b"ValueError: Cannot process 4")


@pytest.mark.slow
def test_failure_mentions_a_schema_change_that_the_deployment_has_missed(env: Env) -> None:
    def function(batch: pa.Table) -> Any:
        return [{"n": row["tip"] if row["n"] == 20 else row["n"]} for row in batch.to_pylist()]

    spec = new_spec(env, function)
    with running(spec) as run:
        wait_for_records(env, spec, run, 20)
        env.admin.alter_topic_schema(spec.source, add={"tip": pa.int64()})
        env.default_producer.produce_batch(spec.source, [{"n": 20, "tip": 7}, {"n": 21}]).result(TIMEOUT)
        assert "schema" in str(run.exception(TIMEOUT)).splitlines()[0]
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 22)[20:] == [7, 21]


def test_stage_stops_before_a_failed_record_and_resumes_there(env: Env) -> None:
    spec = new_spec(env, fail_on(13))
    with running(spec) as run, pytest.raises(errors.StageFailed):
        run.result(TIMEOUT)
    (stored,) = progress(env, spec)
    assert (stored.records_in, stored.records_out) == (13, 13)
    assert "ValueError: Cannot process 13" in stored.error
    with running(StageSpec(**{**vars(spec), "fn": fail_on()})) as run:
        assert wait_for_records(env, spec, run, 20) == list(range(20))
    assert progress(env, spec) == [StageProgress(spec.targets[0], "", 20, 20)]


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["constructor", "target"])
def test_stage_that_cannot_continue_fails_without_using_up_a_record(env: Env, cause: str) -> None:
    class Broken:
        def __init__(self) -> None:
            raise FileNotFoundError

    spec = new_spec(env, fail_on())
    changes = {"fn": Broken} if cause == "constructor" else {"targets": ("missing",)}
    with running(StageSpec(**{**vars(spec), **changes})) as run, pytest.raises(errors.StageFailed):
        run.result(TIMEOUT)
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 20) == list(range(20))
    assert [stored.error for stored in progress(env, spec)] == [""]


def test_rebalances_and_a_fenced_worker_repeat_no_result(env: Env) -> None:
    seen: set[int] = set()

    def function(batch: pa.Table) -> pa.Table:
        seen.update(batch["n"].to_pylist())
        return batch

    spec = new_spec(env, function, count=0, partitions=2, commit_interval=60.0)

    def produce(start: int) -> None:
        for partition in range(2):
            env.write_table(spec.source, pa.table({"n": [start + partition]}), partition=partition)
        wait_until(lambda: len(seen) >= start + 2, TIMEOUT, "the calls")

    with running(spec, 0) as first:
        produce(0)
        with running(spec, 1):
            wait_for_records(env, spec, first, 2)
            produce(2)
        produce(4)  # `first` owns both partitions again, so the next member makes it commit and revoke one.
        with running(spec, 0) as successor:  # It fences `first`, which then fails to commit.
            wait_until(lambda: first.done() or successor.done(), TIMEOUT, "the fencing")
            assert isinstance(first.exception(), errors.ProducerFenced)
    with running(StageSpec(**{**vars(spec), "commit_interval": 0.0})) as run:
        assert sorted(wait_for_records(env, spec, run, 6)) == list(range(6))


@pytest.mark.slow
def test_stage_skips_deleted_records_only_on_request(env: Env) -> None:
    spec = new_spec(env, fail_on(), count=2)
    with running(spec) as run:
        wait_for_records(env, spec, run, 2)
    env.write_table(spec.source, pa.table({"n": [2, 3, 4]}), partition=0)
    env.admin.delete_records({(spec.source, 0): 4})
    with running(spec) as run:
        assert isinstance(run.exception(TIMEOUT), errors.StageFailed)
    with running(StageSpec(**{**vars(spec), "on_missing": "earliest"})) as run:
        assert wait_for_records(env, spec, run, 3) == [0, 1, 4]


# The three kinds of failure


def test_outage_of_a_service_is_reported_and_gives_up_no_record(env: Env) -> None:
    is_up = threading.Event()

    def function(batch: pa.Table) -> pa.Table:
        try:
            if not is_up.is_set():
                raise ConnectionRefusedError
        except OSError:
            raise RuntimeError("The library hides the cause.") from None
        return batch

    spec = new_spec(env, function, dead_letter_topic=env.topic(), retry_delay=0.001, max_retries=1)
    worker = StageWorker(spec, 0, Links())
    with running_worker(worker) as run:
        assert "RuntimeError" in wait_until(lambda: worker.report().problem, TIMEOUT, "the report")
        is_up.set()
        assert wait_for_records(env, spec, run, 20) == list(range(20))
        wait_until(lambda: not worker.report().problem, TIMEOUT, "the next report")
        assert "RuntimeError" in worker.report().error
    assert env.read(spec.dead_letter_topic) == []


@pytest.mark.slow
def test_connection_error_of_one_record_makes_it_a_dead_letter(env: Env) -> None:
    def function(batch: pa.Table) -> pa.Table:
        if 11 in batch["n"].to_pylist():
            raise ConnectionRefusedError
        return batch

    spec = new_spec(env, function, dead_letter_topic=env.topic(), retry_timeout=0.2)
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 20) == [number for number in range(20) if number != 11]


@pytest.mark.slow
def test_constructor_is_retried_during_an_outage(env: Env) -> None:
    attempts = itertools.count()

    class Model:
        def __init__(self) -> None:
            if next(attempts) < 2:
                raise ConnectionError
            self.thread = threading.current_thread()

        def __call__(self, batch: pa.Table) -> pa.Table:
            assert threading.current_thread() is self.thread
            return batch

    spec = new_spec(env, Model)
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 20) == list(range(20))


@pytest.mark.slow
@pytest.mark.parametrize(
    "function",
    [lambda _: 5, lambda _: np.arange(3), lambda batch: {"m": [1]}, lambda batch: batch.append_column("m", batch["n"])],
)
def test_result_with_the_wrong_form_stops_the_stage_without_a_dead_letter(env: Env, function: Any) -> None:
    spec = with_entry(new_spec(env, function, dead_letter_topic=env.topic()))
    with running(spec) as run:
        assert isinstance(run.exception(TIMEOUT), errors.StageFailed)
    stage = env.admin.describe_stage(spec.group_id)
    assert (stage.records_in, stage.dead_letters, stage.lag) == (0, 0, 20)


@pytest.mark.slow
@pytest.mark.parametrize(("in_other_workers", "letters"), [(0, 3), (2, 1), (3, 0)])
def test_stage_stops_after_consecutive_fatal_records(env: Env, in_other_workers: int, letters: int) -> None:
    spec = new_spec(env, fail_on(), batch_size=1, dead_letter_topic=env.topic(), max_consecutive_failures=3)
    worker = StageWorker(spec, 0, Links(lambda record_ids: 4 * (record_ids[0] >= 9), streak=in_other_workers + 1))
    worker.configure(announces_batches=True, peers=())
    with running_worker(worker) as run:
        assert isinstance(run.exception(TIMEOUT), errors.StageFailed)
    assert len(env.read(spec.dead_letter_topic)) == letters
    assert [stored.records_in for stored in progress(env, spec)] == [9 + letters]


@pytest.mark.slow
def test_success_ends_a_run_of_failures(env: Env) -> None:
    spec = new_spec(env, fail_on(1, 2, 4, 5), dead_letter_topic=env.topic(), max_consecutive_failures=3)
    with running(spec) as run:
        assert len(wait_for_records(env, spec, run, 20)) == 16


# Slow calls


def test_results_are_committed_while_the_next_call_hangs(env: Env) -> None:
    may_return = threading.Event()

    def function(batch: pa.Table) -> pa.Table:
        if 8 in batch["n"].to_pylist():
            may_return.wait(TIMEOUT)
        return batch

    spec = new_spec(env, function, batch_timeout=0.001)
    worker = StageWorker(spec, 0, Links())
    with running_worker(worker) as run:
        assert wait_for_records(env, spec, run, 8) == list(range(8))
        assert list(wait_until(lambda: worker.report().overdue_records, TIMEOUT, "the report")) == list(range(8, 16))
        assert env.admin.list_transactions() == []
        may_return.set()
        assert wait_for_records(env, spec, run, 20) == list(range(20))


def test_aborted_transaction_repeats_no_call(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    calls, aborts, write = [], iter([True]), OutputProducer.write

    def write_and_abort(producer: OutputProducer, output: Any, *arguments: Any) -> None:
        write(producer, output, *arguments)
        if output.results and next(aborts, False):
            producer.flush()
            env.admin.abort_transaction(spec.transactional_id(0))

    monkeypatch.setattr(OutputProducer, "write", write_and_abort)
    spec = new_spec(env, lambda batch: calls.append(batch.num_rows) or batch)
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 20) == list(range(20))
    assert sum(calls) == 20 < len(env.read(spec.targets[0], isolation_level="read_uncommitted"))


@pytest.mark.slow
def test_function_can_reuse_the_memory_of_its_result(env: Env) -> None:
    buffer = np.zeros(4, np.int64)

    def function(batch: pa.Table) -> pa.Table:
        buffer[:] = batch["n"].to_numpy()
        return pa.table({"n": buffer})

    spec = new_spec(env, function, batch_size=4)
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 20) == list(range(20))


# Functions with `async def`


def test_async_calls_overlap_up_to_the_limit_and_keep_the_order(env: Env) -> None:
    running_calls, counts = set(), []

    class Client:
        def __init__(self) -> None:
            self.loop = asyncio.get_running_loop()
            self.last_has_ended = asyncio.Event()

        async def __call__(self, batch: pa.Table) -> pa.Table:
            number = batch["n"][0].as_py()
            running_calls.add(number)
            counts.append(len(running_calls))
            if number < 3:  # These calls end last.
                await self.last_has_ended.wait()
            elif number == 19:
                self.last_has_ended.set()
            running_calls.remove(number)
            return fail_on(7)(batch)

    spec = new_spec(env, Client, batch_size=1, max_batches_in_flight=4, dead_letter_topic=env.topic())
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 20) == [number for number in range(20) if number != 7]
    assert max(counts) == 4


async def copy_async(batch: pa.Table) -> pa.Table:
    return batch


async def copy_rows_async(batch: pa.Table) -> AsyncIterator[pa.Table]:
    for row in range(batch.num_rows):
        yield batch.slice(row, 1)


@pytest.mark.slow
@pytest.mark.parametrize("function", [copy_rows_async, lambda batch: copy_async(batch)])
def test_other_asynchronous_forms_are_awaited(env: Env, function: Any) -> None:
    spec = new_spec(env, function)
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 20) == list(range(20))


# The input


def test_schema_change_does_not_reach_the_function_even_in_a_new_worker(env: Env) -> None:
    spec = new_spec(env, fail_on(), count=2)
    with connect(spec.connection) as (client, _):
        spec = replace(spec, source_id=client.topic(spec.source).topic_id, schema_version=1)
    env.admin.alter_topic_schema(spec.source, add={"added": pa.string()}, rename={"n": "m"})
    env.write_table(spec.source, pa.table({"m": [2], "added": ["x"]}))
    with running(with_entry(spec)) as run:
        assert wait_for_records(env, spec, run, 3) == [0, 1, 2]
    with closing(StageClient(spec.connection)) as client:
        client.describe(spec.group_id)
        assert client.unread_columns(spec) == ["added"]
        for change in ({"columns": ("n",)}, {"schema_version": 2}, {"source_id": bytes(16)}):
            assert client.unread_columns(replace(spec, **change)) == []


@pytest.mark.slow
def test_new_json_field_reaches_the_function_only_if_the_target_has_it(env: Env) -> None:
    source, target = env.topic(), env.topic(schema=pa.schema({"n": pa.int64(), "rare": pa.string()}))
    env.default_producer.produce(source, b'{"n": 0}', headers={"trace": b"a"}).result(TIMEOUT)
    options = {"consumer_settings": {"value_format": "json"}, "keep_key_and_headers": True}
    spec = new_spec(env, fail_on(), count=0, source=source, target=target, **options)
    with connect(spec.connection) as (client, connection):
        spec = replace(spec, decoded_schema=find_decoded_schema(spec, client, connection))
    env.default_producer.produce(source, b'{"n": 1, "rare": "x", "added": 2}', key=b"k").result(TIMEOUT)
    with running_worker(worker := StageWorker(spec, 0, Links())) as run:
        wait_for_progress(env, spec, run, 2)
        assert worker.report().omitted_fields == ("added",)
    assert [(result.key, result.value, result.headers or None) for result in env.read(target)] == [
        (None, {"n": 0, "rare": None}, [("trace", b"a")]),
        (b"k", {"n": 1, "rare": "x"}, None),
    ]


@pytest.mark.slow
def test_new_field_reaches_the_function_if_the_target_has_gained_it_since_the_deployment(env: Env) -> None:
    source = env.topic()
    env.default_producer.produce(source, b'{"n": 0}').result(TIMEOUT)
    spec = new_spec(env, fail_on(), count=0, source=source, consumer_settings={"value_format": "json"})
    with connect(spec.connection) as (client, connection):
        spec = replace(spec, decoded_schema=find_decoded_schema(spec, client, connection))
    with running(spec) as run:
        wait_for_progress(env, spec, run, 1)
        env.admin.alter_topic_schema(spec.targets[0], add={"added": pa.int64()})
        env.default_producer.produce(source, b'{"n": 1, "added": 2}').result(TIMEOUT)
        wait_for_progress(env, spec, run, 2)
    assert [result.value for result in env.read(spec.targets[0])] == [{"n": 0, "added": None}, {"n": 1, "added": 2}]


@pytest.mark.slow
@pytest.mark.parametrize("as_result", [pa.table, dict, pd.DataFrame, lambda columns: pa.table(columns).to_pylist()])
def test_new_column_of_the_target_is_not_taken_for_metadata(env: Env, as_result: Callable[..., Any]) -> None:
    target = env.topic(schema=NUMBERS)

    def function(batch: pa.Table) -> Iterator[Any]:
        yield {"n": [0]}
        # The change gives the names of metadata columns another meaning, so the stage repeats this call.
        if "key" not in env.admin.describe_topic(target).schema.names:
            env.admin.alter_topic_schema(target, add={"key": pa.string(), "offset": pa.int64()})
        yield as_result({"n": [1], "key": ["k"], "offset": [7]})

    spec = new_spec(env, function, count=1, target=target)
    with running(spec) as run:
        wait_for_progress(env, spec, run, 1)
    assert [(result.key, result.value) for result in env.read(target)] == [
        (None, {"n": 0, "key": None, "offset": None}),
        (None, {"n": 1, "key": "k", "offset": 7}),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("columns", [None, ("key", "n", "value_type")])
def test_function_receives_decoded_keys_and_results_inherit_their_bytes(env: Env, columns: Any) -> None:
    source = env.topic()
    env.default_producer.produce(source, b'{"n": 1}', key=b'{"id": 5}').result(TIMEOUT)
    settings = {"value_format": "json", "key_format": "json"}
    options = {"consumer_settings": settings, "keep_key_and_headers": True, "columns": columns}

    def function(batch: pa.Table) -> Any:
        assert batch.column_names == list(columns or ("topic", "partition", "offset", "timestamp", "key", "n"))
        return {"n": [row["key"]["id"] + row["n"] for row in batch.to_pylist()]}

    spec = new_spec(env, function, count=0, source=source, **options)
    with connect(spec.connection) as (client, connection):
        spec = replace(spec, decoded_schema=find_decoded_schema(spec, client, connection))
    with running(spec) as run:
        wait_for_progress(env, spec, run, 1)
    assert [(result.key, result.value) for result in env.read(spec.targets[0])] == [(b'{"id": 5}', {"n": 6})]


@pytest.mark.slow
def test_worker_that_has_seen_one_event_type_passes_the_alternatives_of_the_deployment(env: Env) -> None:
    source = env.topic()
    env.default_producer.produce(source, b'{"id": 7}').result(TIMEOUT)
    deployed = pa.schema({"id": pa.struct({"as_int": pa.int64(), "as_string": pa.string()})})

    def function(batch: pa.Table) -> Any:
        return {"n": [value["as_int"] for value in batch["id"].to_pylist()]}

    options = {"consumer_settings": {"value_format": "json"}, "decoded_schema": deployed.serialize().to_pybytes()}
    spec = new_spec(env, function, count=0, source=source, **options)
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 1) == [7]


@pytest.mark.slow
@pytest.mark.parametrize("columns", [None, ("n",)])
def test_new_event_type_that_changes_a_column_stops_the_stage_without_dead_letters(env: Env, columns: Any) -> None:
    source = env.topic()

    def send(title: str, value: dict[str, Any]) -> None:
        body = {"schema": json.dumps({"title": title}), "schemaType": "JSON"}
        url = f"{env.cluster.schema_registry_url}/subjects/{source}-{title}/versions"
        schema_id = requests.post(url, json=body, timeout=TIMEOUT).json()["id"]
        env.default_producer.produce(source, framed(schema_id, json.dumps(value).encode())).result(TIMEOUT)

    send("Placed", {"n": 0, "id": "007"})
    options = {"consumer_settings": {"value_format": "registry"}, "dead_letter_topic": env.topic(), "columns": columns}
    spec = new_spec(env, lambda batch: batch.select(["n"]), count=0, source=source, **options)
    with connect(spec.connection) as (client, connection):
        spec = replace(spec, decoded_schema=find_decoded_schema(spec, client, connection))
    send("Paid", {"n": 1, "id": 7})
    if columns is None:
        with running(spec) as run:
            assert isinstance(run.exception(TIMEOUT), errors.StageFailed)
        value_schema = pa.schema({"n": pa.int64(), "id": pa.struct({"as_int": pa.int64(), "as_string": pa.string()})})
        settings = {"value_format": "registry", "value_schema": value_schema}
        spec = replace(spec, consumer_settings={**spec.consumer_settings, **settings}, decoded_schema=None)
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 2) == [0, 1]
    assert env.read(spec.dead_letter_topic) == []


@pytest.mark.slow
@pytest.mark.parametrize("is_typed", [True, False])
def test_results_inherit_keys_and_headers(env: Env, is_typed: bool) -> None:
    source = env.topic(schema=pa.schema({"user": pa.string(), "n": pa.int64()}), key_column="user")
    for number in range(3):
        env.default_producer.produce(source, {"user": f"u{number}", "n": number}, headers={"trace": b"%d" % number})
    env.default_producer.flush()

    def function(frame: Any) -> Iterator[Any]:
        for number in frame["n"]:
            yield {"n": [number]} if is_typed else [{"value": b"result"}]

    target = env.topic(schema=NUMBERS) if is_typed else env.topic()
    options = {"batch_format": "pandas", "columns": ("n",), "keep_key_and_headers": True}
    spec = new_spec(env, function, count=0, source=source, target=target, **options)
    with running(spec) as run:
        wait_for_progress(env, spec, run, 3)
    expected = [(b"u%d" % number, [("trace", b"%d" % number)]) for number in range(3)]
    assert [(result.key, result.headers) for result in env.read(target)] == expected


@pytest.mark.slow
def test_value_that_its_type_does_not_allow_fails_only_its_record(env: Env) -> None:
    def function(batch: pa.Table) -> pa.Table:
        microseconds = [86_400_000_000 if number == 1 else 0 for number in batch["n"].to_pylist()]
        return pa.table({"n": batch["n"], "at": pa.array(microseconds).cast(pa.time64("us"))})

    target = env.topic(schema=pa.schema({"n": pa.int64(), "at": pa.time64("us")}))
    spec = new_spec(env, function, count=3, target=target, dead_letter_topic=env.topic())
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 3) == [0, 2]
    assert len(env.read(spec.dead_letter_topic)) == 1


@pytest.mark.slow
def test_results_cannot_inherit_keys_if_rows_are_missing(env: Env) -> None:
    spec = new_spec(env, lambda batch: batch.slice(1), keep_key_and_headers=True, dead_letter_topic=env.topic())
    with running(spec) as run:
        assert isinstance(run.exception(TIMEOUT), errors.StageFailed)
    assert env.read(spec.targets[0]) == env.read(spec.dead_letter_topic) == []


# Resending


@pytest.mark.slow
def test_resent_letters_are_processed_once_and_equal_their_records(env: Env) -> None:
    recent_ms = int(time.time() * 1000) - 60_000
    tensor = pa.fixed_shape_tensor(pa.float32(), [2])
    schema = pa.schema({"user": pa.string(), "n": pa.int64(), "vector": tensor, "at": pa.timestamp("ns", "UTC")})
    source, batches = env.topic(2, schema=schema, key_column="user"), []
    for number in range(6):
        row = {"user": f"u{number}", "n": number, "vector": np.array([number / 3, np.inf], np.float32), "at": number}
        env.default_producer.produce(
            source, row, partition=number % 2, headers={"h": b"x"}, timestamp=recent_ms + number
        )
    env.default_producer.flush()

    def failing_on(*numbers: int) -> Callable[[pa.Table], pa.Table]:
        return lambda batch: batches.append(batch) or fail_on(*numbers)(batch).select(["n"])

    options = {"source": source, "dead_letter_topic": env.topic(2), "max_retries": 0, "batch_size": 2}
    spec = with_entry(new_spec(env, failing_on(1, 2, 3, 5), count=0, **options))
    env.default_producer.produce(spec.dead_letter_topic, b"another group's").result(TIMEOUT)
    with running(spec) as run:
        assert sorted(wait_for_records(env, spec, run, 6)) == [0, 4]
    original = {row["n"]: row for batch in batches for row in batch.to_pylist()}
    assert sorted(letter.key for letter in env.admin.list_dead_letters(spec.group_id)) == [b"u1", b"u2", b"u3", b"u5"]

    env.admin.delete_records({(source, 0): 3, (source, 1): 3})
    assert [env.admin.resend_dead_letters(spec.group_id, limit).resent for limit in (1, None, None)] == [1, 3, 0]
    schemas = {batch.schema for batch in batches}
    batches.clear()
    with running(replace(spec, fn=failing_on(3))) as run:
        assert sorted(wait_for_records(env, spec, run, 10)) == [0, 1, 2, 4, 5]
    assert {batch.schema for batch in batches} == schemas
    assert all(row == original[row["n"]] for batch in batches for row in batch.to_pylist())
    (letter,) = env.admin.list_dead_letters(spec.group_id)
    assert (json.loads(letter.value)["n"], letter.source_offset, letter.headers) == (3, 1, [("h", b"x")])

    env.admin.resend_dead_letters(spec.group_id)
    with running(replace(spec, fn=failing_on())) as run:
        assert sorted(wait_for_records(env, spec, run, 11)) == list(range(6))
        wait_until(lambda: not env.admin.describe_stage(spec.group_id).is_resending, TIMEOUT, "the end of the request")
    assert [env.partition(source, number).end_offset for number in range(2)] == [3, 3]


@pytest.mark.slow
def test_resent_letter_is_decoded_and_an_undecodable_one_stays_a_letter(env: Env) -> None:
    source = env.topic()
    for value in (b'{"n": 0}', b"not JSON", b'{"n": 2}'):
        env.default_producer.produce(source, value).result(TIMEOUT)
    options = {"source": source, "dead_letter_topic": env.topic(), "consumer_settings": {"value_format": "json"}}
    spec = with_entry(new_spec(env, fail_on(2), count=0, **options))
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 3) == [0]
    assert env.admin.resend_dead_letters(spec.group_id).resent == 2
    with running(replace(spec, fn=fail_on())) as run:
        assert wait_for_records(env, spec, run, 5) == [0, 2]
    assert [letter.value for letter in env.admin.list_dead_letters(spec.group_id)] == [b"not JSON"]


@pytest.mark.slow
def test_undecodable_record_becomes_a_letter_while_the_worker_wants_no_records(env: Env) -> None:
    source = env.topic()
    env.write_table(source, pa.table({"value": [b'{"n": 0}'] * 40 + [b"not JSON", b'{"n": 1}']}))

    def function(batch: pa.Table) -> pa.Table:
        if batch["offset"][0].as_py() == 0:
            time.sleep(2 * REBALANCE_CHECK_INTERVAL_S)
        return batch

    settings = {"value_format": "json", "value_schema": NUMBERS}
    spec = new_spec(env, function, count=0, source=source, dead_letter_topic=env.topic(), consumer_settings=settings)
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 42) == [0] * 40 + [1]


@pytest.mark.slow
def test_resent_letters_keep_to_batch_by_partition(env: Env) -> None:
    options = {"dead_letter_topic": env.topic(), "batch_by_partition": True, "max_retries": 0}
    spec = with_entry(new_spec(env, fail_on(0, 1, 2, 3), count=4, partitions=2, **options))
    with running(spec) as run:
        wait_for_progress(env, spec, run, 4)
    env.admin.resend_dead_letters(spec.group_id)
    with running(replace(spec, fn=lambda batch: batch.select(["n"]))) as run:
        wait_for_progress(env, spec, run, 8)
    assert {message.value["n"]: message.partition for message in env.read(spec.targets[0])} == {0: 0, 1: 1, 2: 0, 3: 1}


@pytest.mark.slow
def test_letters_are_not_resent_to_a_compacted_target(env: Env) -> None:
    target = env.topic(schema=NUMBERS, key_column="n", config={"cleanup.policy": "compact"})
    spec = with_entry(new_spec(env, fail_on(), count=0, target=target, dead_letter_topic=env.topic()))
    with pytest.raises(errors.ConfigError):
        env.admin.resend_dead_letters(spec.group_id)


@pytest.mark.slow
@pytest.mark.parametrize("has_other_topic", [True, False])
def test_resent_letters_survive_another_dead_letter_topic_and_a_reset(env: Env, has_other_topic: bool) -> None:
    spec = with_entry(new_spec(env, fail_on(1), count=3, dead_letter_topic=env.topic()))
    with running(spec) as run:
        wait_for_progress(env, spec, run, 3)
    assert env.admin.resend_dead_letters(spec.group_id).resent == 1
    fixed = replace(spec, fn=fail_on(), dead_letter_topic=env.topic() if has_other_topic else None)
    with running(fixed) as run:
        assert wait_for_records(env, spec, run, 4) == [0, 2, 1]
    assert not env.admin.describe_stage(spec.group_id).is_resending
    env.admin.reset_group_offsets(spec.group_id, "latest")
    assert progress(env, spec)[0].resend_position is not None


@pytest.mark.slow
def test_call_that_has_returned_does_not_age_while_a_commit_waits(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    is_committing, may_commit, write = threading.Event(), threading.Event(), OutputProducer.write

    def write_slowly(producer: OutputProducer, output: Any, *arguments: Any) -> None:
        if output.results:
            is_committing.set()
            may_commit.wait(TIMEOUT)
        write(producer, output, *arguments)

    def function(batch: pa.Table) -> pa.Table:
        if 8 in batch["n"].to_pylist():
            is_committing.wait(TIMEOUT)
        return batch

    monkeypatch.setattr(OutputProducer, "write", write_slowly)
    spec = new_spec(env, function, commit_interval=0.5)
    worker = StageWorker(spec, 0, Links())
    with running_worker(worker) as run:
        assert is_committing.wait(TIMEOUT)
        wait_until(lambda: worker.report().call_s == 0, TIMEOUT / 2, "the end of the call")
        may_commit.set()
        assert wait_for_records(env, spec, run, 20) == list(range(20))
