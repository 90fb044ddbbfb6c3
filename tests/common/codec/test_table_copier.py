"""The copier distributes the rows of tables to partitions and joins them, with the extension and without it."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

from rayqueue.errors import InvalidRecord, RecordTooLarge
from tests.common.codec.twins import check_table_copier, compiled, stored_rows
from tests.support.column_samples import SUPPORTED, UNUSUAL, nested
from tests.support.corrupt_arrays import CONTAINERS, TYPES_WITH_OFFSETS, with_offsets
from tests.support.generated_values import generate_table
from tests.support.seeds import seeded_random

needs_extension = pytest.mark.skipif(compiled is None, reason="The extension is not built.")


def test_every_stored_type_is_copied(codec):
    samples = (SUPPORTED | UNUSUAL).items()
    table = pa.table({f"{name} {place}": one for name, sample in samples for place, one in nested(sample).items()})
    check_table_copier(codec, stored_rows(table)[1], seeded_random(0))


def test_arrow_arrays_and_buffers_of_values_become_one_message(codec):
    texts, lists = pa.array(["skipped", "a", None, "ü"])[1:], pa.array([[1], None, [2, 3]])
    expected = pa.record_batch({"text": texts, "number": [0, 1, 2], "list": lists, "time": [7, 7, 7]})
    copier = codec.table_copier(expected.schema)
    message = copier.snapshot_values([texts, np.arange(3), lists], 3, 2**20, 7)
    assert pa.ipc.read_record_batch(message, expected.schema) == expected
    with pytest.raises(InvalidRecord):
        copier.snapshot_values([texts, np.arange(3), lists[1:]], 3, 2**20, 7)


def test_buffers_of_values_become_columns(codec):
    columns = {
        "flag": pa.array([True, False, True]),
        "number": pa.array([1, 2, 3], pa.int16()),
        "pair": pa.array([[1, 2], [3, 4], [5, 6]], pa.list_(pa.float32(), 2)),
        "time": pa.array([7, 7, 7]),
    }
    expected = pa.record_batch(columns)
    copier = codec.table_copier(expected.schema)
    buffers = [b"\xfd", np.arange(1, 4, dtype=np.int16), np.arange(1, 7, dtype=np.float32)]
    message = copier.snapshot_values(buffers, 3, 2**20, 7)
    assert pa.ipc.read_record_batch(message, expected.schema) == expected
    assert copier.snapshot_values(buffers, 3, message.size - 1, 7) is None
    for short in range(3):
        with pytest.raises(InvalidRecord):
            copier.snapshot_values([one[:-1] if at == short else one for at, one in enumerate(buffers)], 3, 2**20, 7)


def test_random_tables_keep_their_values(codec, soak):
    for seed in range(6 * soak):
        random = seeded_random(seed)
        check_table_copier(codec, stored_rows(generate_table(random, 6, 30 if seed else 300))[1], random)


def test_children_with_their_own_offsets_are_copied(codec):
    items = pa.array([None if number % 7 == 0 else number % 3 == 0 for number in range(100)])
    columns = {
        "struct": pa.StructArray.from_arrays([items[3:28]], ["a"])[5:],
        "pairs": pa.FixedSizeListArray.from_arrays(items[5:49], 2)[2:],
        "list": pa.ListArray.from_arrays(np.arange(4, 70, 3, np.int32), items[9:])[1:],
    }
    check_table_copier(codec, pa.record_batch(columns), seeded_random(0))


def test_distributed_rows_lack_the_values_that_their_nulls_hide(codec):
    columns = []
    for kind in (pa.string(), pa.large_binary(), pa.binary(8)):
        _, *buffers = pa.array([b"visible!", b"redacted", b"visible!"], kind).buffers()
        columns.append(pa.Array.from_buffers(kind, 3, [pa.py_buffer(bytes([0b101])), *buffers]))
    table = pa.record_batch(columns, names=["a", "b", "c"])
    copy = codec.table_copier(table.schema).distribute(table, [(0, [1, 2])])[0]
    assert pa.ipc.read_record_batch(copy, table.schema).equals(table[1:]) and b"redacted" not in copy.to_pybytes()


@needs_extension
@pytest.mark.parametrize("offset", [-1, 5, 2**31 - 1])
def test_offset_outside_its_column_is_rejected(offset):
    offsets = pa.py_buffer(np.array([0, offset, 4], np.int32))
    table = pa.record_batch({"a": pa.Array.from_buffers(pa.binary(), 2, [None, offsets, pa.py_buffer(b"abcd")])})
    for row in (0, 1, 2):
        with pytest.raises(InvalidRecord):
            compiled.table_copier(table.schema).distribute(table, [(0, [row])])


@needs_extension
@pytest.mark.parametrize("kind", TYPES_WITH_OFFSETS, ids=str)
def test_slice_of_a_corrupt_table_is_rejected_at_every_depth(kind):
    """The last offset of the first slice is beyond the buffer. The second slice has the offset in its middle."""
    for container in CONTAINERS:
        table = pa.record_batch({"a": container(with_offsets(kind, [0, 1, 5, 3, 4]))})
        for rows in table[:2], table:
            with pytest.raises(InvalidRecord):
                compiled.table_copier(table.schema).write([rows])
            copier = compiled.table_copier(table.schema.append(pa.field("time", pa.int64())))
            assert copier.snapshot_unchecked(rows, 2**20, 0) is None


@needs_extension
@pytest.mark.parametrize("kind", [pa.int64(), pa.bool_(), pa.binary()], ids=str)
def test_buffer_that_is_shorter_than_its_column_is_rejected(kind):
    memory = pa.allocate_buffer(1024, resizable=True)
    np.frombuffer(memory, np.uint8)[:] = 0
    buffers = [None, memory, pa.py_buffer(b"")][: kind.num_buffers]
    table = pa.record_batch({"a": pa.Array.from_buffers(kind, 100, buffers)})
    memory.resize(8)
    with pytest.raises(InvalidRecord):
        compiled.table_copier(table.schema).write([table])


@needs_extension
def test_values_without_bytes_cannot_overflow_their_count():
    nulls = pa.Array.from_buffers(pa.null(), 2**47, [None])
    table = pa.record_batch({"a": pa.FixedSizeListArray.from_arrays(nulls, 2**30)})
    with pytest.raises(RecordTooLarge):
        compiled.table_copier(table.schema).write([table] * 3)


def test_unused_inner_list_is_written_with_a_valid_offset(codec):
    table = pa.record_batch({"a": pa.ListArray.from_arrays([1, 1], with_offsets(pa.list_(pa.int8()), [2, 2]))})
    copy = pa.ipc.read_record_batch(codec.table_copier(table.schema).write([table]), table.schema)
    assert copy.equals(table) and copy["a"].values.offsets[0].as_py() == 0


@needs_extension
def test_offsets_that_would_overflow_are_rejected():
    table = pa.record_batch({"a": [bytes(1 << 20)]})
    with pytest.raises(RecordTooLarge):
        compiled.table_copier(table.schema).write([table] * 2048)


@needs_extension
def test_table_with_another_schema_is_rejected():
    with pytest.raises(ValueError, match="schema"):
        compiled.table_copier(pa.schema({"a": pa.int64()})).write([pa.record_batch({"a": [True]})])
