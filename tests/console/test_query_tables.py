"""A query of a compacted topic sees the table that the topic represents."""

from __future__ import annotations

import json
from contextlib import closing
from functools import partial

import numpy as np
import pyarrow as pa
import pytest

from rayqueue.common.util.clock import wall_ms
from rayqueue.console.query_source import QueryRequest, RecordSource
from rayqueue.console.reader import RecordSelection
from rayqueue.errors import AmbiguousKey, MissingKey, RangeChanged
from rayqueue.testing import InProcessCluster
from tests.console.support import Api, page, run_query
from tests.support.env import TIMEOUT, Env
from tests.support.seeds import seeded_random
from tests.tables.support import (
    COMPACT,
    EAGER_CLEANER,
    FREQUENT_CHECKS,
    RandomHistory,
    accounts_topic,
    balances_of,
    write_balances,
    write_until_removed,
)

UNCLEANED = COMPACT | {"min.compaction.lag.ms": 3_600_000}
BALANCES = 'SELECT "user", balance FROM records ORDER BY ALL'


@pytest.fixture(scope="module")
def env(tmp_path_factory):
    with (
        InProcessCluster(tmp_path_factory.mktemp("cluster"), config=FREQUENT_CHECKS, console=True) as cluster,
        closing(Env(cluster)) as env,
    ):
        yield env


@pytest.fixture
def query(env):
    return partial(run_query, env.servers)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))])
def test_query_agrees_with_a_dict(env, query, seed, soak):
    history = RandomHistory(env, seeded_random(seed))
    sql = "SELECT id, COLUMNS('^c[0-9]+$') FROM records WHERE id IN (SELECT id FROM records)"
    for _ in history.steps((10 if seed else 3) * soak):
        result = query(history.topic, sql)
        names = [column["name"] for column in result["columns"]]
        history.check_rows([dict(zip(names, row, strict=True)) for row in result["rows"]])


@pytest.mark.slow
def test_table_is_the_default_only_for_a_whole_query(env, query):
    topic, now_ms = accounts_topic(env, 1, UNCLEANED), wall_ms()
    write_balances(env, topic, {"ada": 1, "bob": 2, "eve": 3}, timestamp=now_ms - 1)
    write_balances(env, topic, {"ada": 10, "bob": None}, timestamp=now_ms)
    for whole in ({}, {"partition": 0}):
        result = query(topic, BALANCES, **whole)
        assert (result["rows"], result["latest_per_key"]) == ([("ada", 10), ("eve", 3)], True)
    for changes in (
        {"latest_per_key": False},
        {"start_offset": 0},
        {"end_offset": 9},
        {"start_ms": 0},
        {"end_ms": now_ms + 1},
    ):
        result = query(topic, BALANCES, **changes)
        assert (len(result["rows"]), result["latest_per_key"]) == (5, False)

    for earlier in ({"end_ms": now_ms}, {"end_offset": 3}):
        assert query(topic, BALANCES, latest_per_key=True, **earlier)["rows"] == [("ada", 1), ("bob", 2), ("eve", 3)]
    assert query(topic, BALANCES, latest_per_key=True, start_ms=now_ms)["rows"] == [("ada", 10)]
    small = json.dumps([{"field": "column", "name": "balance", "op": "<", "value": "5"}])
    assert query(topic, BALANCES, filter=small)["rows"] == [("eve", 3)]

    api = Api(env.cluster.console_url)
    assert (
        len(page(api, topic)[0]) == len(api.get(f"/api/topics/{topic}/export", format="jsonl").body.splitlines()) == 5
    )


def test_superseded_values_do_not_affect_the_decoded_columns(env, query):
    topic = env.topic(config=UNCLEANED)
    assert query(topic, "SELECT count(*) FROM records", value_format="json")["rows"] == [(0,)]
    old = [("a", b"\xff"), ("b", b'{"n": "text", "gone": 1}'), ("c", b"[1]")]
    for key, value in [*old, ("a", b'{"n": 1}'), ("b", b'{"n": 2}'), ("c", None), ("d", b"bad")]:
        env.default_producer.produce(topic, value, key=key)
    env.default_producer.flush(TIMEOUT)
    result = query(topic, "SELECT key, n, rescued_value FROM records", value_format="json")
    assert result["rows"] == [("a", 1, None), ("b", 2, None), ("d", None, "bad")]
    assert "gone" not in [one["name"] for one in query(topic, "FROM records", value_format="json")["columns"]]
    assert query(topic, "SELECT key, value FROM records")["rows"] == [
        ("a", '{"n": 1}'),
        ("b", '{"n": 2}'),
        ("d", "bad"),
    ]


def test_every_scan_returns_the_same_table_or_raises(env):
    topic = accounts_topic(env, 1, EAGER_CLEANER | UNCLEANED)
    write_balances(env, topic, {"ada": 1, "bob": 2})
    source = RecordSource(QueryRequest({"bootstrap.servers": env.servers}, topic, RecordSelection(), "", TIMEOUT))
    assert balances_of(pa.table(source)) == {"ada": 1, "bob": 2}
    write_balances(env, topic, {"bob": 20, "eve": 3})
    assert balances_of(pa.table(source)) == {"ada": 1, "bob": 2}

    env.admin.alter_topic_config(topic, {"min.compaction.lag.ms": 0})
    write_until_removed(env, topic, lambda message: message.offset == 1)
    with pytest.raises((pa.ArrowException, OSError)):
        pa.table(source)
    assert isinstance(source.error, RangeChanged)


@pytest.mark.slow
def test_errors_advise_the_fields_of_the_page(env, query):
    keyless, divided, cleaned = env.topic(), accounts_topic(env), accounts_topic(env, 1, EAGER_CLEANER)
    env.default_producer.produce(keyless, b"value").result(TIMEOUT)
    for partition in range(2):
        write_balances(env, divided, {"ada": partition}, partition=partition)
    for balance in range(2):
        write_balances(env, cleaned, {"ada": balance})
    write_until_removed(env, cleaned, lambda message: message.offset == 0)

    api, statement = Api(env.cluster.console_url), {"sql": "SELECT count(*) FROM records"}
    for topic, selection, error in [
        (keyless, {}, MissingKey),
        (divided, {}, AmbiguousKey),
        (cleaned, {"end_offset": 1}, RangeChanged),
    ]:
        post = partial(api.request, "POST", f"/api/topics/{topic}/query", statement, **selection)
        response = post(latest_per_key="true")
        assert response.error == (400, error.__name__)
        assert "All records" in response.json()["error"]["message"]
        assert post(latest_per_key="false").status == 200
    assert query(divided, BALANCES, partition=1)["rows"] == [("ada", 1)]


@pytest.mark.slow
def test_table_of_a_million_keys_fits_the_limits_of_the_process(env):
    keys = 1_000_000
    topic = accounts_topic(env, 4, UNCLEANED)
    users = pa.array([f"user-{number:031}" for number in range(keys)])
    for balance in (1, 2, 3):
        env.write_table(topic, pa.table({"user": users, "balance": np.full(keys, balance)}))
    sql = 'SELECT count(*), sum(a.balance) FROM records a JOIN records b USING ("user")'
    response = Api(env.cluster.console_url).post(f"/api/topics/{topic}/query", {"sql": sql})
    assert response.json().get("rows") == [[keys, 3 * keys]], response.body
