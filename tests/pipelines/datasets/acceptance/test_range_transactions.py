"""What the readers of ranges see of transactions. These tests need no Ray cluster."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import rayqueue
from rayqueue import errors
from rayqueue.testing import wait_until
from tests.pipelines.datasets.acceptance.support import fill_with_gaps, workers
from tests.server.transactions.acceptance.support import transactional
from tests.support.env import TIMEOUT, Env, logged_warnings


def numbers(table: Any) -> list[int]:
    return [int(value) for value in table["value"].to_pylist()]


def test_range_ends_before_an_open_transaction(env: Env) -> None:
    topic, producer = env.topic(), transactional(env)

    def offsets(*positions: Any, **options: Any) -> int:
        return rayqueue.topic_range(topic, *positions, bootstrap_servers=env.servers, **options).offsets

    env.fill(topic, 2)
    with producer.transaction():
        producer.produce(topic, b"open").result(TIMEOUT)
        env.fill(topic, 3)
        assert (offsets(), offsets(0, 5), offsets(4)) == (2, 2, 0)
        assert offsets(isolation_level="read_uncommitted") == 6
        with pytest.raises(errors.OffsetOutOfRange):
            offsets(7)
        with pytest.raises(errors.ConfigError):
            offsets(isolation_level="serializable")
    assert offsets() == 7


def test_reader_waits_for_the_open_transactions_in_its_range(env: Env, monkeypatch, caplog) -> None:
    monkeypatch.setattr("rayqueue.pipelines.datasets.topic_range._STABLE_WARNING_INTERVAL_S", 0)
    topic, producer = env.topic(), transactional(env)
    with ThreadPoolExecutor(1) as pool, producer.transaction():
        producer.produce(topic, b"0").result(TIMEOUT)
        whole = rayqueue.topic_range(topic, isolation_level="read_uncommitted", bootstrap_servers=env.servers)
        reading = pool.submit(lambda: list(rayqueue.train_iterator(whole, bootstrap_servers=env.servers)))
        wait_until(lambda: logged_warnings(caplog))
        assert not reading.done()
    assert [batch.num_rows for batch in reading.result()] == [1]


@pytest.mark.slow
@pytest.mark.parametrize("shuffle", [False, True])
def test_training_batches_are_full_and_resumable(env: Env, shuffle: bool, monkeypatch) -> None:
    monkeypatch.setattr("rayqueue.server.replication.apis.MAX_INTERVALS", 1)
    topic = env.topic(2)
    total = fill_with_gaps(env, topic, 2)
    whole = rayqueue.topic_range(topic, bootstrap_servers=env.servers)
    seen, state = [], None
    for count, steps in ((3, 4), (2, 4)):
        states = set()
        for worker in workers(env, whole, count, 5, shuffle=shuffle):
            with worker:
                if state is not None:
                    worker.load_state_dict(json.loads(state))
                batches = [numbers(batch) for _, batch in zip(range(steps), worker, strict=False)]
                assert [len(batch) for batch in batches] == [5] * steps
                seen += [number for batch in batches for number in batch]
                states.add(json.dumps(worker.state_dict()))
        (state,) = states
    assert len(worker) == total // (2 * 5)  # The length is that of a whole epoch, also at its end.
    assert sorted(seen) == list(range(total))


@pytest.mark.slow
def test_training_state_does_not_grow_with_the_transactions(env: Env) -> None:
    topic = env.topic()
    fill_with_gaps(env, topic)
    for isolation_level, batches in (("read_committed", 5), ("read_uncommitted", 15)):
        (worker,) = workers(env, topic, 1, 10, isolation_level=isolation_level)
        assert len(worker) == batches
        assert len(worker.state_dict()["left"]["intervals"]["0"]) == 1
