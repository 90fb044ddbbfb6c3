"""`Run`, an immutable set of records with an index of their keys. A view's table is a short list of runs."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator
from itertools import accumulate
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.decoding import DictConverter
from rayqueue.client.producer.partitioner import Int64Array
from rayqueue.common.format.codec import KeyIndex, murmur2_column
from rayqueue.common.format.log.batches import serialize_batch
from rayqueue.common.format.schema.column_types import stored_offsets, to_bitmap, validity
from rayqueue.pipelines.datasets.keyed_rows import KeyedRows

NOT_FOUND = -1
# The rows are stored in blocks, because one array holds at most 2 GiB of text. A block needs twice its size while it is
# built, and `take` has a fixed cost for each block.
_BLOCK_BYTES = 256 << 20


class Run:
    """Records with distinct keys. Some can be tombstones, which hide the records of older runs.

    Args:
        rows: The records. The run copies their columns, so it keeps no fetched batch and no mapped file.
        converter: Converts those columns to dicts.

    Attributes:
        rows: The copy.
        blocks: The batches of `rows.data`.
        starts: The first row of each block.
        find: Returns the row of a key, or `NOT_FOUND`.
        is_tombstone: The flags of `rows` as a memory view, whose items are faster than NumPy's scalars.
    """

    def __init__(self, rows: KeyedRows, converter: DictConverter) -> None:
        schema = rows.data.schema
        messages = [serialize_batch(batch, "none") for batch in _join_batches(rows.data)]
        self.blocks = [pa.ipc.read_record_batch(message, schema) for message in messages]
        self.starts = list(accumulate(map(len, self.blocks), initial=0))[:-1]
        self.rows = rows.with_data(pa.Table.from_batches(self.blocks, schema))
        self._getters: list[Callable[[int], dict[str, Any]]] = list(map(converter.row_getter, self.blocks, messages))

        keys = _buffers(rows.keys)
        hashes = np.frombuffer(murmur2_column(*keys), "<u4")
        self._entries = hashes.astype(np.uint64) << 32 | np.arange(len(rows), dtype=np.uint64)
        self._entries.sort()
        self._index = KeyIndex(self._entries, *keys)
        self.find = self._index.find
        self.is_tombstone = rows.is_tombstone.data

    def __len__(self) -> int:
        return len(self.rows)

    @property
    def nbytes(self) -> int:
        """The memory of the records and the index, in bytes."""
        rows = self.rows
        arrays = (rows.keys, rows.partitions, rows.offsets, rows.is_tombstone, self._entries)
        return sum(array.nbytes for array in (*arrays, *self.blocks))

    def find_all(self, keys: pa.Array) -> Int64Array:
        """Returns the row of each key in an array of the type `large_binary`, or `NOT_FOUND`."""
        rows = np.frombuffer(self._index.find_all(*_buffers(keys)), "<i8")
        return np.where(validity(keys), rows, NOT_FOUND) if keys.null_count else rows

    def row(self, number: int) -> dict[str, Any]:
        """Returns the columns of a row as a new dict. It raises the errors of `DictConverter.convert`."""
        block = bisect_right(self.starts, number) - 1
        return self._getters[block](number - self.starts[block])


def _buffers(keys: pa.Array) -> tuple[Any, Any]:
    return keys.buffers()[2] or b"", stored_offsets(keys)


def row_numbers(rows: Int64Array) -> pa.Array:
    """Returns the argument for Arrow's `take`, in which `NOT_FOUND` is null. `pa.array` would import pandas."""
    is_found = rows != NOT_FOUND
    bitmap = None if is_found.all() else to_bitmap(is_found)
    return pa.Array.from_buffers(pa.int64(), len(rows), [bitmap, pa.py_buffer(rows)])


def _join_batches(table: pa.Table) -> Iterator[pa.RecordBatch]:
    """Yields the rows of a table in few large batches."""
    waiting: list[pa.RecordBatch] = []
    size = 0
    for batch in filter(len, table.to_batches()):
        batch_size = batch.nbytes
        if waiting and size + batch_size > _BLOCK_BYTES:
            yield pa.concat_batches(waiting)
            waiting, size = [], 0
        waiting.append(batch)
        size += batch_size
    if waiting:
        yield pa.concat_batches(waiting)
