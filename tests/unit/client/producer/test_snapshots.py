"""What was produced is sent as it was then, whatever the caller does with its objects afterwards."""

from __future__ import annotations

from collections import deque
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from rayqueue.protocol.schemas import DEFAULT_SCHEMA, typed_log_schema
from tests.unit.client.producer.fake_cluster import FakeCluster, producing
from tests.unit.client.producer.test_producer_api import _batches
from tests.unit.client.producer.test_producer_batches import make_topic

LONG_MS = 20_000  # nothing is encoded before the flush


def test_a_row_and_all_in_it_may_be_used_again(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    ints = pa.list_(pa.int64())
    kinds = {"n": pa.int64(), "raw": pa.binary(), "view": pa.binary(), "struct": pa.struct({"a": ints})}
    kinds |= {"map": pa.map_(pa.string(), ints), "ragged": pa.list_(ints)}
    lists = {"list": [0], "array": np.zeros(1, np.int64), "series": pd.Series([0]), "deque": deque([0])}
    schema = typed_log_schema(pa.schema(kinds | dict.fromkeys([*lists, "iterator"], ints)))
    cluster.add_topic("nested", schema=schema)
    raw, inner, ragged = bytearray(1), [0], np.empty(1, object)
    ragged[0] = inner
    row = {"raw": raw, "view": memoryview(raw), "struct": {"a": inner}, "map": [("a", inner)], "ragged": ragged} | lists
    with producing(monkeypatch, cluster, linger_ms=LONG_MS) as producer:
        for n in range(3):
            row.update(n=n, iterator=iter([n]))
            for one in (raw, inner, *lists.values()):
                one[0] = n
            producer.produce("nested", row)
        producer.flush()
    for n, sent in zip(range(3), _batches(cluster, schema), strict=True):
        assert sent["n"] == n and sent["raw"] == sent["view"] == bytes([n])
        assert (sent["struct"], sent["map"], sent["ragged"]) == ({"a": [n]}, [("a", [n])], [[n]])
        assert [name for name in [*lists, "iterator"] if sent[name] != [n]] == []


def test_so_may_a_key_a_value_and_headers(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    raw = bytearray(b"a")
    headers: Any = [["h", raw]]
    with producing(monkeypatch, cluster, linger_ms=LONG_MS) as producer:
        producer.produce("t", raw, memoryview(raw), headers=headers)
        raw[0] = 0
        headers.clear()
        producer.flush()
    [sent] = _batches(cluster, DEFAULT_SCHEMA)
    assert (sent["key"], sent["value"], sent["headers"]) == (b"a", b"a", [("h", b"a")])


@pytest.mark.parametrize("dtype", ["int64", "Int64", "int64[pyarrow]", "category", "object"])
def test_so_may_a_dataframe(dtype: str) -> None:
    frame = pd.DataFrame({"n": [1, 9]}, dtype=dtype)
    batch = make_topic(schema=pa.schema({"n": pa.int64()})).fit(frame)
    frame.loc[0, "n"] = 9
    assert batch["n"].to_pylist() == [1, 9]


def test_arrow_is_not_copied() -> None:
    given = pa.record_batch({"n": [1, 2]})
    batch = make_topic(schema=given.schema).fit(given)
    assert batch["n"].buffers()[1].address == given["n"].buffers()[1].address
