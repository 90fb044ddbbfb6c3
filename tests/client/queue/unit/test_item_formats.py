"""An item arrives as an equal value, or its format rejects it."""

from __future__ import annotations

import dataclasses
import datetime
import enum
import uuid
from collections import Counter
from decimal import Decimal

import numpy as np
import pytest

from rayqueue.client.queue.item_formats import item_format
from rayqueue.errors import SerializationError

JSON = item_format("json")
CYCLE: list[object] = []
CYCLE.append(CYCLE)

ACCEPTED = [
    ({"a": [None, True, 1, 1.0, "text"]}, {"a": [None, True, 1, 1.0, "text"]}),
    ((1, (2,)), [1, [2]]),
    (Counter("aa"), {"a": 2}),
    (-(2**100), -(2**100)),
    ([np.float64(0.5), np.float32(0.25), np.uint64(2**64 - 1), np.bool_(True)], [0.5, 0.25, 2**64 - 1, True]),
    ({np.str_("key"): np.str_("text")}, {"key": "text"}),
    (np.arange(4, dtype=np.float16).reshape(2, 2).T, [[0.0, 2.0], [1.0, 3.0]]),
    (np.array(3), 3),
    (np.array([np.int8(1), "a", None], dtype=object), [1, "a", None]),
]
REJECTED = [
    *(b"bytes", bytearray(1), {1}, frozenset(), uuid.UUID(int=1), Decimal(1), 1j, "\ud800", CYCLE),
    *(datetime.datetime(2026, 1, 1), datetime.date(2026, 1, 1), datetime.timedelta(1)),
    *(enum.IntEnum("Size", "S").S, enum.StrEnum("Color", "RED").RED, dataclasses.make_dataclass("Point", [])()),
    *({1: 2}, {None: 2}, {enum.StrEnum("Color", "RED").RED: 2}, -(10**4299), float("nan"), np.float32("inf")),
    *(np.array([1, np.nan]), np.array([b"a"]), np.array([b"a"], dtype=object), np.ma.array([1], mask=[True])),
    *(np.datetime64(1, "ns"), np.timedelta64(1, "ns"), np.zeros(1, [("a", int)]), np.longdouble(1)),
]


@pytest.mark.parametrize(("item", "expected"), ACCEPTED)
def test_json_item_arrives_as_an_equal_value(item, expected):
    assert repr(JSON.decode(JSON.encode(item))) == repr(expected)


@pytest.mark.parametrize("index", range(len(REJECTED)))
def test_json_rejects_a_value_that_it_would_change(index):
    for item in (REJECTED[index], {"nested": [REJECTED[index]]}):
        with pytest.raises(SerializationError):
            JSON.encode(item)


def test_bytes_format_rejects_text():
    with pytest.raises(SerializationError):
        item_format("bytes").encode("text")
