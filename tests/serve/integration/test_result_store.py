"""Lookups in a status topic that is much longer than the cache."""

from __future__ import annotations

import random

import pytest

from rayqueue.serve import result_store
from rayqueue.serve.result_store import ResultStore, TaskStatus
from tests.support.env import unique_name

pytestmark = pytest.mark.slow


@pytest.fixture
def open_store(env, monkeypatch):
    monkeypatch.setattr(result_store, "BLOCK_RECORDS", 4)
    monkeypatch.setattr(result_store, "MAX_CACHED_BLOCKS", 3)
    name = unique_name("tasks")
    return lambda: ResultStore(name, None, env.admin, {"bootstrap_servers": env.cluster.bootstrap_servers})


def test_lookup_returns_the_first_final_status_or_the_latest_one(open_store):
    writer, reader, choose = open_store(), open_store(), random.Random(1)
    expected = {}
    for step in range(60):
        if step % 3 == 0:
            expected[writer.create()[0]] = TaskStatus.PENDING, None
        else:
            task_id, result = choose.choice(list(expected)), str(step).encode()
            status = choose.choice([TaskStatus.STARTED, TaskStatus.RETRY, TaskStatus.SUCCESS, TaskStatus.REVOKED])
            writer.write(task_id, status, result)
            if not expected[task_id][0].is_final:
                expected[task_id] = status, result
        task_id = choose.choice(list(expected))
        assert reader.state(task_id).status == expected[task_id][0]
    for store in (reader, writer):
        found = {task_id: store.state_with_result(task_id) for task_id in expected}
        assert {task_id: (state.status, result) for task_id, (state, result) in found.items()} == expected


def test_working_through_a_backlog_reads_each_record_a_bounded_number_of_times(open_store, monkeypatch):
    store, offsets, convert = open_store(), [], result_store._cached_record
    monkeypatch.setattr(result_store, "_cached_record", lambda one: offsets.append(one.offset) or convert(one))
    for task_id in [store.create()[0] for _ in range(40)]:
        assert store.state(task_id).status is TaskStatus.PENDING
        store.write(task_id, TaskStatus.SUCCESS)
    assert max(map(offsets.count, offsets)) == 2


def test_reopening_ends_only_the_failure_that_it_names(open_store):
    store = open_store()
    task_id, _ = store.create()
    store.write(task_id, TaskStatus.FAILURE, b"first")
    first = store.state(task_id)
    store.write(task_id, TaskStatus.SUCCESS, b"too late")
    store.reopen(task_id, first)
    assert store.state_with_result(task_id) == ((TaskStatus.PENDING, first.created_at, -1), None)
    store.write(task_id, TaskStatus.FAILURE, b"second")
    store.reopen(task_id, first)
    assert store.state_with_result(task_id)[1] == b"second"
