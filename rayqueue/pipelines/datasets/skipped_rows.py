"""Compares the rows of a write task with those that its other runs have written, and that it therefore skips.

A leader recognizes a repeated row only by its sequence number. A task whose output differs between its runs would
lose some rows and repeat others.
"""

# Decision: A run that shares its producer id with another one reads that id's records back and compares them.
# Reason: A write without a retry pays nothing, and the log is the only record of what a dead task has sent.
# Cost: A retry needs permission to read the topic. It cannot compare the records that retention or compaction has
#   removed, so it only requires that the remaining ones are among its rows, in their order.
# Rejected: Digests in an actor, which every task would have to compute and send before each of its batches.

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import islice, pairwise
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.client.conversion.decoding import column_to_storage
from rayqueue.common.format.log.batches import int64_values
from rayqueue.common.format.schema.column_types import (
    ColumnType,
    Int64Array,
    boolean_values,
    flatten,
    is_text_or_bytes,
    list_lengths,
    validity,
)
from rayqueue.common.format.schema.fields import SchemaField
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA, nulls

# Marks a row without a timestamp. The producer assigns it a different one in each run.
_ANY_TIME = np.iinfo(np.int64).min

type _Bytes = npt.NDArray[np.uint8]


class RowDigests:
    """The digest and the timestamp of each row, by partition. Digests can be compared only within one process.

    Args:
        schema: The version of the topic's schema that the rows have.
        job_schema: The version at the start of the job. A column that has changed since then is ignored, because the
            same value may have been stored in another way.

    Attributes:
        columns: The columns to read for `add_stored`.
    """

    def __init__(self, schema: LogSchema, job_schema: LogSchema) -> None:
        self._names = names = schema.names
        if schema.typed:
            known = list(map(_definition, job_schema.root.children))
            unchanged = [field.name for field in schema.root.children if _definition(field) in known]
            self._types = {name: schema.declared[name].storage for name in unchanged}
            self._types |= {field.name: field.type for _, field in names.optional_fields()}
            if schema.key_column:
                del self._types[names.key]  # A reader derives it from the key column.
        else:
            self._types = {name: DEFAULT_SCHEMA.field(name).type for name in ("key", "value", "headers")}
        self.columns = [names.partition, names.timestamp, *self._types]
        self._parts: defaultdict[int, list[Int64Array]] = defaultdict(list)

    def add_stored(self, table: pa.Table) -> None:
        """Adds records of one partition that a reader has returned."""
        columns = [column_to_storage(table[field.name], ColumnType(field)) for field in table.schema]
        for batch in pa.table(columns, names=table.column_names).to_batches():
            if batch.num_rows:
                self._parts[batch[self._names.partition][0].as_py()].append(self._digests(batch))

    def add_converted(self, batch: pa.RecordBatch, destination: int | Int64Array, assigned_times: range) -> None:
        """Adds rows in their stored form. The timestamps in `assigned_times` are not their own, and match any other."""
        digests = self._digests(batch)
        times = digests[:, 1]
        times[(times >= assigned_times.start) & (times < assigned_times.stop)] = _ANY_TIME
        partitions = np.broadcast_to(destination, len(digests))
        for partition in np.unique(partitions).tolist():
            self._parts[partition].append(digests[partitions == partition])

    def _digests(self, batch: pa.RecordBatch) -> Int64Array:
        """Returns the digest and the timestamp of each row, in an array of the shape `(rows, 2)`."""
        names = self._names
        parts = []
        for name, kind in self._types.items():
            column = batch[name] if name in batch.schema.names else nulls(batch.num_rows, kind)
            # The log omits these two columns from a batch that does not use them, so a null equals an empty value.
            ignores_validity = name in (names.tombstone, names.headers)
            parts.append(_canonical_bytes(column)[:, 1:] if ignores_validity else _canonical_bytes(column))
        return np.column_stack([_hashes(map(bytes, np.hstack(parts))), int64_values(batch[names.timestamp])])

    def covers(self, counts: Mapping[int, int]) -> bool:
        """Returns whether each partition has at least a number of rows."""
        return all(self._count(partition) >= count for partition, count in counts.items())

    def find_difference(self, stored: RowDigests, counts: Mapping[int, int]) -> int | None:
        """Returns a partition whose stored records are not the first of these rows, or None.

        `counts` has the number of records that were written to each partition, of which some may have been removed.
        """
        for partition, count in counts.items():
            remaining = islice(self._rows(partition), count)
            are_stored_rows_found = all(
                any(own_digest == digest and own_time in (time, _ANY_TIME) for own_digest, own_time in remaining)
                for digest, time in stored._rows(partition)
            )
            if self._count(partition) < count or not are_stored_rows_found:
                return partition
        return None

    def _count(self, partition: int) -> int:
        return sum(map(len, self._parts[partition]))

    def _rows(self, partition: int) -> Iterable[list[int]]:
        return (row for part in self._parts[partition] for row in part.tolist())


def _definition(field: SchemaField) -> tuple[Any, ...]:
    return field.id, field.name, field.type, [_definition(child) for child in field.children]


def _hashes(contents: Iterable[bytes | str | None]) -> Int64Array:
    return np.fromiter(map(hash, contents), np.int64)


def _canonical_bytes(array: pa.Array) -> _Bytes:
    """Returns a row of bytes for each value of a storage type, which does not depend on the array's memory layout.

    The first byte is 0 for a null. The others are zeros for a null, for false and for an empty list. Arrow's own
    comparison cannot serve, because NaN differs from itself there.
    """
    types = pa.types
    kind = array.type
    is_valid = validity(array)
    content: npt.NDArray[Any]
    if types.is_null(kind) or not len(array):
        content = np.zeros((len(array), 0), np.uint8)
    elif types.is_boolean(kind):
        content = boolean_values(array)
    elif is_text_or_bytes(kind):
        content = _hashes(array.to_pylist())
    elif types.is_struct(kind):
        content = np.column_stack([is_valid, *map(_canonical_bytes, flatten(array))])
    elif kind.num_fields:
        items = _canonical_bytes(flatten(array)[0])
        ends = np.cumsum(list_lengths(array)).tolist()
        content = np.zeros(len(array), np.int64)
        content[is_valid] = _hashes(items[start:end].tobytes() for start, end in pairwise([0, *ends]))
    else:
        width = kind.bit_width // 8
        content = np.frombuffer(array.buffers()[1], np.uint8, len(array) * width, array.offset * width)
    rows = content.view(np.uint8).reshape(len(array), content.nbytes // max(1, len(array)))
    return np.column_stack([is_valid, rows * is_valid[:, None]])
