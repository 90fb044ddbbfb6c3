"""Browsing, filtering, tailing, exporting and producing records through the console's API."""

from __future__ import annotations

import csv
import io
import json
import random
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import rayqueue
from rayqueue.console.messages import TAIL_RECORDS
from rayqueue.console.reader_threads import MAX_READERS, RESERVED_READERS
from rayqueue.testing import InProcessCluster, wait_until
from tests.console.support import Api, page

ORDERS = pa.table(
    {
        "id": pa.array([1, 2, 2**63 - 1, 4], pa.int64()),
        "customer": ["Ada", "Émile", None, "Bob"],
        "total": [9.5, 20.0, float("nan"), None],
        "at": pa.array([datetime(2026, 1, day, 5, tzinfo=UTC) for day in (1, 2, 3, 4)], pa.timestamp("s", "UTC")),
        "tags": [["gift"], None, [], ["rush", "Gift card"]],
        "address": [{"city": "Oslo"}, {"city": "Paris"}, None, {"city": None}],
    }
)
# The key, the value and the headers of each record.
RAW = [
    (b"user-1", b'{"n": 9007199254740993}', [("trace", b"abc")]),
    (b"user-2", b"Plain <script>", None),
    (None, b"\xff\x00needle", [("trace", None), ("other", b"abc")]),
    (b"user-10", None, None),
    (b"long", "é".encode() * 1000 + b"needle", None),
]
NUMBERS = 300


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    config = {"auto.create.topics.enable": True, "retention.ms": -1}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config, console=True) as cluster:
        with rayqueue.AdminClient(cluster.bootstrap_servers) as admin:
            admin.create_topic("orders", schema=ORDERS.schema, key_column="id")
            admin.create_topic("numbers", partitions=4)
        with rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer:
            producer.produce_batch("orders", ORDERS)
            for key, value, headers in RAW:
                producer.produce("raw", value, key, headers=headers)
            rng = random.Random(0)
            for number in range(NUMBERS):  # Partition 3 stays empty.
                partition = rng.choices([0, 1, 2], [10, 3, 1])[0]
                producer.produce("numbers", b"%d" % number, partition=partition, timestamp=1000 + number)
        yield cluster


@pytest.fixture
def api(cluster: InProcessCluster) -> Api:
    return Api(cluster.console_url)


@pytest.fixture
def admin(cluster: InProcessCluster) -> Iterator[rayqueue.AdminClient]:
    with rayqueue.AdminClient(cluster.bootstrap_servers) as admin:
        yield admin


def numbers(api: Api, **query: Any) -> list[int]:
    """Returns the values on all pages."""
    found, cursor = [], ""
    while cursor is not None:
        records, cursor = page(api, "numbers", cursor=cursor, **query)
        found += [int(record["value"]["text"]) for record in records]
    return found


def failure(api: Api, path: str, **query: Any) -> str:
    ((name, body),) = api.events(path, **query)
    assert name == "failure"
    return body["error"]["type"]


@pytest.mark.slow
@pytest.mark.parametrize("order", ["oldest", "newest"])
def test_pages_merge_the_partitions_by_time_without_gaps_or_repeats(api: Api, order: str) -> None:
    expected = sorted(range(NUMBERS), reverse=order == "newest")
    assert numbers(api, order=order, limit=70) == expected
    sevens = [{"field": "value", "value": "7"}]
    assert numbers(api, order=order, limit=13, filter=sevens) == [n for n in expected if "7" in str(n)]


@pytest.mark.slow
def test_range_by_time_offset_and_partition(api: Api) -> None:
    assert numbers(api, order="oldest", start_ms=1100, end_ms=1110) == list(range(100, 110))
    assert numbers(api, start_ms=5000) == numbers(api, partition=3) == numbers(api, start_offset=10**6) == []
    records, _ = page(api, "numbers", partition=1, start_offset=5, end_offset=8)
    assert [(record["partition"], record["offset"]) for record in records] == [(1, 7), (1, 6), (1, 5)]


@pytest.mark.parametrize(
    ("topic", "condition", "offsets"),
    [
        ("raw", {"field": "text", "value": "NEEDLE"}, [2, 4]),
        ("raw", {"field": "text", "value": "abc"}, [0, 2]),
        ("raw", {"field": "key", "op": "=", "value": "user-1"}, [0]),
        ("raw", {"field": "key", "op": "regex", "value": r"^user-\d$"}, [0, 1]),
        ("raw", {"field": "value", "op": "null"}, [3]),
        ("raw", {"field": "header", "name": "trace", "op": "=", "value": "abc"}, [0]),
        ("raw", {"field": "header", "name": "other", "op": "null"}, [0, 1, 3, 4]),
        ("orders", {"field": "text", "value": "éMILE"}, [1]),
        ("orders", {"field": "text", "value": "gift"}, [0, 3]),
        ("orders", {"field": "text", "value": "2026-01-03T05:00:00Z"}, [2]),
        ("orders", {"field": "text", "value": "9.5"}, [0]),
        ("orders", {"field": "key", "op": "=", "value": str(2**63 - 1)}, [2]),
        ("orders", {"field": "column", "name": "total", "op": ">", "value": "9.5"}, [1]),
        ("orders", {"field": "column", "name": "at", "op": ">=", "value": "2026-01-03T00:00:00Z"}, [2, 3]),
        ("orders", {"field": "column", "name": "customer", "op": "!=", "value": "Ada"}, [1, 3]),
        ("orders", {"field": "column", "name": "address.city", "op": "null"}, [2, 3]),
    ],
)
def test_filter(api: Api, topic: str, condition: dict[str, str], offsets: list[int]) -> None:
    records, _ = page(api, topic, order="oldest", filter=[condition])
    assert [record["offset"] for record in records] == offsets


@pytest.mark.parametrize(
    "query",
    [
        {"filter": [{"field": "column", "name": "nothing"}]},
        {"filter": [{"field": "column", "name": "id", "op": "=", "value": "x"}]},
        {"filter": [{"field": "column", "name": "tags", "op": "<", "value": "[]"}]},
        {"filter": [{"field": "text", "op": "regex", "value": "("}]},
        {"filter": "{"},
        {"cursor": "x"},
        {"limit": 0},
    ],
)
def test_invalid_request_fails(api: Api, query: dict[str, Any]) -> None:
    assert failure(api, "/api/topics/orders/messages", **query) == "ConfigError"


@pytest.mark.slow
def test_reading_does_not_create_a_topic(api: Api, admin: rayqueue.AdminClient) -> None:
    assert failure(api, "/api/topics/missing/messages") == "UnknownTopicOrPartition"
    assert failure(api, "/api/topics/missing/tail") == "UnknownTopicOrPartition"
    assert failure(api, "/api/topics/raw/messages", partition=1) == "UnknownTopicOrPartition"
    assert api.get("/api/topics/missing/export").error == (404, "UnknownTopicOrPartition")
    assert api.post("/api/topics/missing/messages", {}).error == (404, "UnknownTopicOrPartition")
    assert "missing" not in admin.list_topics()


@pytest.mark.slow
def test_untyped_records_are_text_json_or_binary_and_truncated(api: Api) -> None:
    records, _ = page(api, "raw", order="oldest")
    formats = [record["value"] and record["value"]["format"] for record in records]
    assert formats == ["json", "text", "binary", None, "text"]
    assert bytes.fromhex(records[2]["value"]["text"]) == RAW[2][1]
    assert [record["truncated"] for record in records] == [False, False, False, False, True]
    assert api.get("/api/topics/raw/messages/0/4").json()["value"]["text"].encode() == RAW[4][1]
    assert json.loads(api.get("/api/topics/raw/messages/0/0").json()["value"]["pretty"]) == {"n": 2**53 + 1}
    assert api.get("/api/topics/raw/messages/0/5").error == (404, "OffsetOutOfRange")


def test_large_integers_are_strings(api: Api) -> None:
    records, _ = page(api, "orders", order="oldest")
    assert [record["row"]["id"] for record in records] == [1, 2, str(2**63 - 1), 4]


def test_exports_contain_the_filtered_range(api: Api) -> None:
    query = {"start_offset": 1, "filter": [{"field": "column", "name": "customer", "op": "not_null"}]}

    def export(kind: str) -> bytes:
        return api.get("/api/topics/orders/export", format=kind, **query).body

    assert pq.read_table(io.BytesIO(export("parquet"))).select(ORDERS.column_names).to_pylist() == (
        ORDERS.take([1, 3]).to_pylist()
    )
    assert [(line["offset"], line["key"]) for line in map(json.loads, export("jsonl").splitlines())] == [(1, 2), (3, 4)]
    rows = list(csv.DictReader(io.StringIO(export("csv").decode())))
    assert [(row["customer"], row["total"], row["tags"]) for row in rows] == [
        ("Émile", "20.0", ""),
        ("Bob", "", '["rush","Gift card"]'),
    ]


@pytest.mark.slow
def test_export_of_untyped_and_empty_ranges(api: Api) -> None:
    lines = api.get("/api/topics/raw/export", format="jsonl").body.splitlines()
    assert json.loads(lines[2])["value"] == {"base64": "/wBuZWVkbGU="}
    assert len(api.get("/api/topics/raw/export", format="csv").body.splitlines()) == 1 + len(RAW)
    assert pq.read_table(io.BytesIO(api.get("/api/topics/numbers/export", partition=3).body)).num_rows == 0


@pytest.mark.slow
def test_produce_and_tail(api: Api, admin: rayqueue.AdminClient, cluster: InProcessCluster) -> None:
    admin.create_topic("live", partitions=2)
    api.post("/api/topics/live/messages", {"value": "old match"})
    with closing(api.events("/api/topics/live/tail", filter=[{"field": "value", "value": "match"}])) as events:
        assert next(events)[0] == "start"
        api.post("/api/topics/live/messages", {"value": "other"})
        message = {"key": "k", "value": "new match", "headers": [{"name": "h", "value": "v"}], "partition": 1}
        position = api.post("/api/topics/live/messages", message).json()
        (record,) = next(data for name, data in events if name == "records")
        assert position.items() <= record.items() and position["partition"] == 1
        assert (record["key"]["text"], record["headers"][0]["value"]["text"]) == ("k", "v")

        with rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer:
            producer.produce_batch("live", pa.table({"value": [b"match"] * 1000}), partition=0)
        assert len(next(data for name, data in events if name == "records")) == TAIL_RECORDS
        assert next(events)[1]["skipped"] > 0


def test_produce_typed_record(api: Api, admin: rayqueue.AdminClient) -> None:
    admin.create_topic("typed", schema=ORDERS.schema, key_column="id")
    position = api.post("/api/topics/typed/messages", {"value": '{"id": 9007199254740993, "tags": ["a"]}'}).json()
    record = api.get("/api/topics/typed/messages/0/0").json()
    assert position.items() <= record.items()
    assert (record["row"]["id"], record["row"]["tags"]) == ("9007199254740993", ["a"])
    response = api.post("/api/topics/typed/messages", {"value": '{"id": 1, "address": {"city": 5}}'})
    assert response.error == (400, "SchemaMismatch") and b"address.city" in response.body


@pytest.mark.slow
def test_readers_are_limited_and_end_when_their_clients_disconnect(api: Api) -> None:
    def is_served() -> bool:
        return api.get("/api/topics/raw/messages/0/0").status == 200

    tails = []

    def open_tail() -> bool:
        tails.append(api.events("/api/topics/raw/tail"))
        return next(tails[-1])[0] == "start"

    for _ in range(MAX_READERS - RESERVED_READERS):
        wait_until(open_tail)  # The readers of earlier tests may still be closing.
    assert not open_tail()
    assert is_served()
    for tail in tails:
        tail.close()
    wait_until(open_tail)
    tails[-1].close()


@pytest.mark.slow
def test_extension_types_are_never_resolved(api: Api, admin: rayqueue.AdminClient, monkeypatch: Any) -> None:
    from tests.support.pickles import PickledParameters

    admin.create_topic("extension", schema=pa.schema({"x": PickledParameters()}))
    calls = []
    monkeypatch.setattr(PickledParameters, "__arrow_ext_deserialize__", lambda *arguments: calls.append(arguments))
    assert api.post("/api/topics/extension/messages", {"value": '{"x": 3}'}).status == 200
    assert page(api, "extension")[0][0]["row"] == {"x": 3}
    assert api.get("/api/topics/extension/export").status == 200
    assert api.post("/api/topics/extension/messages/0/0/resend", {"topic": "extension"}).status == 200
    assert not calls


@pytest.mark.slow
def test_every_column_type_can_be_shown_searched_exported_and_queried(tmp_path: Path) -> None:
    from tests.support.column_samples import SUPPORTED

    table = pa.table({f"c{number}": column for number, column in enumerate(SUPPORTED.values())})
    with InProcessCluster(tmp_path, console=True) as cluster:
        with rayqueue.AdminClient(cluster.bootstrap_servers) as admin:
            admin.create_topic("all", schema=table.schema)
            admin.create_topic("copy", schema=table.schema)
        with rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer:
            producer.produce_batch("all", table)
        api = Api(cluster.console_url)
        assert len(page(api, "all", filter=[{"field": "text", "op": "regex", "value": ""}])[0]) > 0
        for name in table.column_names:
            page(api, "all", filter=[{"field": "column", "name": name, "op": "null"}])
        record = api.get("/api/topics/all/messages/0/0").json()
        assert api.post("/api/topics/all/messages", {"value": record["pretty"]}).json()["offset"] == table.num_rows
        assert api.get(f"/api/topics/all/messages/0/{table.num_rows}").json()["row"] == record["row"]
        assert api.post("/api/topics/all/messages/0/0/resend", {"topic": "copy"}).status == 200
        assert api.get("/api/topics/copy/messages/0/0").json()["row"] == record["row"]
        for kind in ("csv", "jsonl"):
            assert api.get("/api/topics/all/export", format=kind).status == 200
        response = api.post("/api/topics/all/query", {"sql": "SELECT * FROM records"})
        assert len(response.json().get("rows", ())) == table.num_rows + 1, response.body


@pytest.mark.slow
def test_records_before_1970_can_be_selected_by_time(cluster: InProcessCluster, api: Api) -> None:
    with rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer:
        for timestamp in (-(10**12), -2, -1, 0):
            producer.produce("history", b"x", timestamp=timestamp)
    for bounds, expected in [({"end_ms": -1}, [-(10**12), -2]), ({"start_ms": -1}, [-1, 0])]:
        records, _ = page(api, "history", order="oldest", **bounds)
        assert [record["timestamp"] for record in records] == expected
