"""A record that breaks a rule of its topic fails alone, whether the producer or only the leader knows the rule."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any

import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env

HOUR_MS = 3_600_000
COMPACT = {"cleanup.policy": "compact"}
LINGER = {"linger_ms": 20_000}
SCHEMA = {"n": int, "text": str}
# Each rule has its settings, the arguments of `produce` that break it at a time, and its error.
RULES: dict[str, tuple[dict[str, Any], Callable[[int], dict[str, Any]], type[Exception]]] = {
    "future": (
        {"message.timestamp.after.max.ms": HOUR_MS // 4},
        lambda now_ms: {"timestamp": now_ms + HOUR_MS // 2},
        errors.InvalidTimestamp,
    ),
    "past": (
        {"message.timestamp.before.max.ms": HOUR_MS},
        lambda now_ms: {"timestamp": now_ms - 2 * HOUR_MS},
        errors.InvalidTimestamp,
    ),
    "key": (COMPACT, lambda _: {"key": None}, errors.InvalidRecord),
    "size": ({"max.message.bytes": 2000}, lambda _: {"key": bytes(5000)}, errors.RecordTooLarge),
}


def wall_ms() -> int:
    return int(time.time() * 1000)


def produce(producer: Any, topic: str, number: int, **arguments: Any) -> Any:
    return producer.produce(topic, {"n": number}, **{"key": b"%d" % number, "timestamp": wall_ms(), **arguments})


def stored(env: Env, topic: str) -> list[int]:
    return [message.value["n"] for message in env.read(topic)]


@pytest.mark.parametrize("rule", RULES)
def test_produce_rejects_a_record_that_would_vanish_with_acks_0(env: Env, rule: str) -> None:
    config, breaking, error = RULES[rule]
    topic, producer = env.topic(schema=SCHEMA, config=config), env.producer(acks=0, **LINGER)
    for number in range(2):  # The second round finds an open batch.
        with pytest.raises(error):
            produce(producer, topic, -1, **breaking(wall_ms()))
        produce(producer, topic, number)
    with pytest.raises(error):
        produce_list(producer, topic, [{}, breaking(wall_ms())])
    producer.flush(TIMEOUT)

    assert wait_until(lambda: stored(env, topic), TIMEOUT) == [0, 1]


def produce_list(producer: Any, topic: str, rows: list[dict[str, Any]]) -> Any:
    return producer.produce_batch(topic, [{"n": -1, "key": b"k", **row} for row in rows])


@pytest.mark.parametrize("row", [{}, {"n": None}, {"n": math.nan}, None])
def test_produce_rejects_a_null_in_the_key_column_of_a_compacted_topic(env: Env, row: Any) -> None:
    topic, producer = env.topic(schema=SCHEMA, key_column="n", config=COMPACT), env.producer(**LINGER)
    for number in range(2):
        with pytest.raises(errors.InvalidRecord):
            producer.produce(topic, row)
        producer.produce(topic, {"n": number})
    producer.flush(TIMEOUT)

    assert stored(env, topic) == [0, 1]


@pytest.mark.parametrize("rule", ["future", "key"])
def test_relaxed_rule_applies_at_once(env: Env, rule: str) -> None:
    config, breaking, _ = RULES[rule]
    topic, for_rows, for_lists = env.topic(schema=SCHEMA, config=config), env.producer(), env.producer()
    for producer in (for_rows, for_lists):
        produce(producer, topic, 0).result(TIMEOUT)
    env.admin.alter_topic_config(topic, dict.fromkeys(config))

    produce(for_rows, topic, 1, **breaking(wall_ms())).result(TIMEOUT)
    produce_list(for_lists, topic, [breaking(wall_ms())]).result(TIMEOUT)


@pytest.mark.parametrize("acks", [1, "all"])
@pytest.mark.parametrize("rule", RULES)
def test_leader_fails_only_the_records_that_break_a_new_rule(env: Env, rule: str, acks: Any) -> None:
    config, breaking, error = RULES[rule]
    topic, producer = env.topic(schema=SCHEMA), env.producer(acks=acks, **LINGER)
    produce(producer, topic, 0)
    futures = {n: produce(producer, topic, n, **(breaking(wall_ms()) if n in (3, 4, 9) else {})) for n in range(1, 12)}
    env.admin.alter_topic_config(topic, config)
    with pytest.raises(error):
        producer.flush(TIMEOUT)

    failures = {number: type(future.exception(0)) for number, future in futures.items() if future.exception(0)}
    assert failures == dict.fromkeys([3, 4, 9], error)
    assert stored(env, topic) == [0, 1, 2, 5, 6, 7, 8, 10, 11]
    assert [futures[number].result(0).offset for number in (5, 11)] == [3, 8]


@pytest.mark.usefixtures("wrong_producer_clock")
def test_table_fails_as_a_whole_between_other_calls_if_the_clocks_differ(env: Env) -> None:
    topic, producer = env.topic(schema=SCHEMA), env.producer(**LINGER)
    now_ms, late_ms = wall_ms(), wall_ms() + 2 * HOUR_MS
    futures = [
        produce(producer, topic, 0),
        produce(producer, topic, -1, timestamp=late_ms),
        producer.produce_batch(topic, pa.table({"n": [1, 2], "timestamp": [now_ms, now_ms]})),
        producer.produce_batch(topic, pa.table({"n": [-1, -1], "timestamp": [now_ms, late_ms]})),
        produce(producer, topic, 3),
    ]
    with pytest.raises(errors.InvalidTimestamp):
        producer.flush(TIMEOUT)

    assert [number for number, future in enumerate(futures) if future.exception(0)] == [1, 3]
    assert stored(env, topic) == [0, 1, 2, 3]


@pytest.mark.parametrize("rule", ["future", "key"])
def test_bad_record_prevents_the_commit_of_its_transaction(env: Env, rule: str) -> None:
    config, breaking, error = RULES[rule]
    topic = env.topic(schema=SCHEMA, config=config)
    producer = env.producer(transactional_id=topic)
    with pytest.raises(errors.TransactionAbortable) as raised, producer.transaction():
        produce(producer, topic, 0)
        produce(producer, topic, 1, **breaking(wall_ms()))

    assert isinstance(raised.value.__cause__, error)
    assert stored(env, topic) == []
