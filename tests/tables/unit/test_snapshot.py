"""A snapshot equals a dict after any changes, however its records are divided into runs and blocks."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

from rayqueue.client.consumer.deserializers import Deserializers
from rayqueue.client.conversion.tables import TopicLayout
from rayqueue.common.format.codec import plain
from rayqueue.common.format.schema.schema_changes import SchemaDefinition
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.pipelines.datasets.keyed_rows import KeyedRows, StoredColumns
from rayqueue.tables import runs, snapshot
from rayqueue.tables.snapshot import Snapshot, ViewColumns
from tests.support.seeds import seeded_random

LAYOUT = TopicLayout(TopicInfo("t", b"id", SchemaDefinition(), {}, []))
KEPT = StoredColumns(LAYOUT, ["value", "key"])


def records(changes, first_offset=0):
    keys = pa.array([key for key, _ in changes], pa.binary())
    values = pa.array([value for _, value in changes], pa.binary())
    return KeyedRows(
        keys.cast(pa.large_binary()),
        np.zeros(len(keys), np.int32),
        np.arange(first_offset, first_offset + len(keys)),
        np.array([value is None for _, value in changes], bool),
        pa.Table.from_arrays([values, keys], schema=KEPT.schema),
    )


def empty_snapshot():
    return Snapshot.of(ViewColumns(KEPT, None, Deserializers(None, None)), records([]))


@pytest.mark.parametrize("hash_mask", [0, 0xF, 0xFFFFFFFF], ids=hex)
def test_snapshot_equals_a_dict(monkeypatch, hash_mask, soak):
    if hash_mask != 0xFFFFFFFF:
        murmur2 = plain.murmur2
        monkeypatch.setattr(plain, "murmur2", lambda key: murmur2(key) & hash_mask)
        monkeypatch.setattr(runs, "murmur2_column", plain.murmur2_column)
        monkeypatch.setattr(runs, "KeyIndex", plain.KeyIndex)
    monkeypatch.setattr(snapshot, "_MIN_RUN_ROWS", 2)
    monkeypatch.setattr(runs, "_BLOCK_BYTES", 64)
    random = seeded_random(hash_mask)
    keys = [b"", *(b"%d" % number for number in range(80))]
    table, expected = empty_snapshot(), {}
    for step in range(60 * soak):
        chosen = random.choices(keys, k=random.choice([1, 1, 3, 8, 150]))
        changes = [(key, random.choice([None, b"", b"%d" % step])) for key in chosen]
        earlier, earlier_expected = table, expected
        table = table.with_changes(records(changes))
        expected = {key: value for key, value in (expected | dict(changes)).items() if value is not None}

        assert len(table) == len(expected)
        assert [table.get(key) for key in keys] == [expected.get(key) for key in keys]
        assert {row["key"]: row["value"] for row in table.to_arrow().to_pylist()} == expected
        wanted = random.choices([*keys, None], k=random.randrange(40))
        assert table.take(wanted)["value"].to_pylist() == [expected.get(key) for key in wanted]
        assert sorted(earlier) == sorted(earlier_expected)


def test_memory_follows_the_number_of_live_keys():
    random = seeded_random(0)
    keys = [b"%08d" % number for number in range(5000)]
    table = empty_snapshot().with_changes(records([(key, key) for key in keys]))
    size = table.nbytes
    for _ in range(50):
        table = table.with_changes(records([(key, key) for key in random.sample(keys, 200)]))
        assert table.nbytes < 1.4 * size
    for start in range(0, 4000, 200):
        table = table.with_changes(records([(key, None) for key in keys[start : start + 200]]))
    assert table.nbytes < 0.4 * size
