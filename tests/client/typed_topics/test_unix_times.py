"""Every way to write an integer to a column of times applies the same rule for Unix times."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from rayqueue.common.format.json.json_columns import InvalidJson, JsonRows
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.errors import SchemaMismatch
from tests.support.env import TIMEOUT, Env
from tests.support.seeds import seeded_random


@pytest.mark.parametrize(("unit", "per_second"), [("s", 1), ("ms", 10**3), ("us", 10**6), ("ns", 10**9)])
def test_rows_tables_and_json_reject_the_same_integers(env: Env, unit: str, per_second: int) -> None:
    random, kind = seeded_random(per_second), pa.timestamp(unit)
    topic, rows = env.topic(schema={"at": kind}), JsonRows([ColumnType(pa.field("at", kind))])
    first, end = 10**9, 31 * 86_400_000
    for factor in (1, 10**3, 10**6, 10**9):
        for seconds in (-first, 0, first - 1, first, random.randrange(first, end), end - 1, end):
            number = seconds * factor
            writes: list[Callable[[], Any]] = [
                lambda number=number: env.default_producer.produce(topic, {"at": number}),
                lambda number=number: env.default_producer.produce_batch(topic, {"at": np.array([0, number])}),
                lambda number=number: rows.read([json.dumps({"at": number}).encode()]),
            ]
            for write in writes:
                if first <= seconds < end and factor < per_second:
                    with pytest.raises((SchemaMismatch, InvalidJson)):
                        write()
                else:
                    write()
    assert env.default_producer.flush(TIMEOUT) == 0
