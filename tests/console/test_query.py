"""SQL queries, their limits, and attempts to escape from DuckDB."""

from __future__ import annotations

import importlib.metadata
import json
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import psutil
import pyarrow as pa
import pytest

import rayqueue
from rayqueue.console import query, query_worker
from rayqueue.console.reader import RecordSelection
from rayqueue.errors import ConfigError
from rayqueue.testing import InProcessCluster, wait_until
from tests.console.support import Api, Response

SALES = pa.table({"shop": ["a", "b"] * 1000, "amount": range(2000)})
ENDLESS = "SELECT count(*) FROM range(1000000000000) a, range(1000000) b WHERE a.range + b.range < 0"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    config = {"console.read.only": True, "token": "secret"}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config, console=True) as cluster:
        with rayqueue.AdminClient(cluster.bootstrap_servers, token="secret") as admin:
            admin.create_topic("sales", partitions=2, schema=SALES.schema)
            admin.create_topic("raw")
        with rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers, token="secret") as producer:
            producer.produce_batch("sales", SALES)
            producer.produce("raw", b'{"n": 5}', b"\xff", headers=[("h", b"v")])
        yield cluster


def post(cluster: InProcessCluster, sql: str, **selection: Any) -> Response:
    return Api(cluster.console_url, "secret").request("POST", "/api/topics/sales/query", {"sql": sql}, **selection)


def run(cluster: InProcessCluster, sql: str, topic: str = "sales") -> dict[str, Any]:
    """Runs a query in this process, which is faster and lacks the protection of the process limits."""
    settings = {"bootstrap.servers": cluster.bootstrap_servers, "token": "secret"}
    return query_worker.run(query_worker.QueryRequest(settings, topic, RecordSelection(), sql, 30))


def workers() -> list[psutil.Process]:
    return [child for child in psutil.Process().children() if query_worker.__name__ in command_line(child)]


def command_line(process: psutil.Process) -> list[str]:
    try:
        return process.cmdline()
    except psutil.NoSuchProcess:
        return []


@pytest.mark.slow
def test_query_over_a_filtered_range(cluster: InProcessCluster) -> None:
    small = [{"field": "column", "name": "amount", "op": "<", "value": "4"}]
    result = post(cluster, "SELECT shop, sum(amount) AS total FROM sales GROUP BY 1 ORDER BY 1", filter=small).json()
    assert [column["name"] for column in result["columns"]] == ["shop", "total"]
    assert (result["rows"], result["truncated"], result["scanned"]) == ([["a", 2], ["b", 4]], False, 2000)


def test_read_only_console_allows_queries_but_no_writes(cluster: InProcessCluster) -> None:
    api = Api(cluster.console_url, "secret")
    assert api.post("/api/topics/raw/messages", {}).error == (403, "Forbidden")
    for path in ("schema", "schema/preview"):
        assert api.post(f"/api/topics/sales/{path}", {}).error == (403, "Forbidden")
    assert api.get("/api/topics/sales/schema").status == api.get("/api/topics/sales/rescued").status == 200
    assert api.post("/api/topics/raw/query", {}).error == (400, "ConfigError")


@pytest.mark.slow
def test_records_can_be_scanned_twice(cluster: InProcessCluster) -> None:
    sql = "SELECT count(*) FROM records a JOIN records b ON a.amount = b.amount + 1 WHERE a.shop = 'a'"
    assert run(cluster, sql)["rows"] == [(999,)]


def test_rows_are_limited(cluster: InProcessCluster) -> None:
    result = run(cluster, "SELECT * FROM records")
    assert (len(result["rows"]), result["truncated"]) == (query_worker.MAX_ROWS, True)


@pytest.mark.slow
def test_untyped_topic_has_text_and_bytes(cluster: InProcessCluster) -> None:
    sql = "SELECT key, hex(key_bytes), value ->> 'n', headers, 9007199254740993 FROM records"
    assert run(cluster, sql, "raw")["rows"] == [(None, "FF", "5", [{"name": "h", "value": "v"}], "9007199254740993")]


@pytest.mark.slow
@pytest.mark.parametrize(
    "sql",
    [
        "SELECT * FROM read_text('{secret}')",
        "SELECT * FROM '{secret}'",
        "SELECT * FROM glob('{directory}/*')",
        "SELECT * FROM query('SELECT * FROM read_blob(''{secret}'')')",
        "SELECT * FROM read_csv('{url}/api/session')",
        "COPY (SELECT 1) TO '{directory}/new.csv'",
        "ATTACH '{directory}/new.db'",
        "IMPORT DATABASE '{directory}'",
        "INSTALL httpfs",
        "SET enable_external_access = true",
        "SELECT * FROM query('SET enable_external_access = true')",
        "SELECT 1; SELECT 2",
        "SELECT * FROM source",  # A local variable of the function that runs the query.
        "SELECT getenv('HOME')",
        "",
    ],
)
def test_escape_is_rejected(cluster: InProcessCluster, tmp_path: Path, sql: str) -> None:
    secret = tmp_path / "secret.csv"
    secret.write_text("a\n1\n")
    with pytest.raises(ConfigError):
        run(cluster, sql.format(secret=secret, directory=tmp_path, url=cluster.console_url))
    assert list(tmp_path.iterdir()) == [secret]


@pytest.mark.slow
@pytest.mark.parametrize("version", [None, "1.5.2"])
def test_missing_or_old_duckdb_is_refused(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, version: str | None
) -> None:
    if version is None:
        monkeypatch.setitem(sys.modules, "duckdb", None)
    else:
        monkeypatch.setattr(importlib.metadata, "version", lambda name: version)
    assert Api(cluster.console_url, "secret").get("/api/query").json()["available"] is False
    assert post(cluster, "SELECT 1").status == 501


@pytest.mark.slow
def test_time_is_limited(cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(query, "TIMEOUT_S", 2.0)
    assert post(cluster, ENDLESS).error == (400, "ConfigError")
    assert not workers()


@pytest.mark.slow
@pytest.mark.parametrize("sql", ["SELECT length(repeat('x', 4000000000))", "SELECT list(range) FROM range(1000000000)"])
def test_memory_is_limited(cluster: InProcessCluster, sql: str) -> None:
    assert post(cluster, sql).error == (400, "ConfigError")


@pytest.mark.slow
def test_concurrent_queries_are_limited_and_end_when_their_clients_disconnect(cluster: InProcessCluster) -> None:
    headers = {"Authorization": "Bearer secret", "Content-Type": "application/json"}
    with ExitStack() as connections:
        for _ in range(query.MAX_CONCURRENT_QUERIES):
            connection = connections.enter_context(closing(HTTPConnection(cluster.console_url.partition("//")[2])))
            connection.request("POST", "/api/topics/sales/query", json.dumps({"sql": ENDLESS}), headers)
        wait_until(lambda: len(workers()) == query.MAX_CONCURRENT_QUERIES)
        assert post(cluster, "SELECT 1").status == 429
    wait_until(lambda: not workers())
    wait_until(lambda: post(cluster, "SELECT 1").status == 200)
