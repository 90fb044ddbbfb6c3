"""Arrow schemas as topics use them, and helpers that build columns. `log_schema` describes the stored columns.

A typed topic's columns can have any names. If one of them has the name of a metadata column, such as `timestamp` or
`offset`, the metadata column is renamed instead. See `metadata_column`.

The schema of a segment has only storage types. If a column was declared with another type, the metadata of its field
contains the declared field as a serialized, opaque schema. See `column_types`.
"""

from __future__ import annotations

import base64
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import pyarrow as pa

from rayqueue.common.config.topic import MAX_RECORD_BYTES
from rayqueue.common.format.ipc import check_schema_message
from rayqueue.common.format.schema.column_types import ColumnType, read_opaque_schema, to_bitmap
from rayqueue.common.format.schema.row_sizes import null_size
from rayqueue.errors import RayQueueError, RecordTooLarge, SchemaMismatch

TIMESTAMP_TYPE = pa.timestamp("ms", tz="UTC")
HEADERS_TYPE = pa.map_(pa.string(), pa.binary())
DEFAULT_SCHEMA = pa.schema(
    [
        pa.field("key", pa.binary()),
        pa.field("value", pa.binary()),
        pa.field("headers", HEADERS_TYPE),
        pa.field("timestamp", TIMESTAMP_TYPE, nullable=False),
    ]
)
# The years 1684 and 2255, which fit Python's datetime and Arrow's nanosecond timestamps.
MIN_TIMESTAMP_MS = -9_000_000_000_000
MAX_TIMESTAMP_MS = 9_000_000_000_000
MAX_COLUMNS = 1000
# The metadata of new columns or of a new field whose types a source has inferred.
INFERRED = {b"rayqueue:inferred": b"true"}
_DECLARED_KEY = b"rayqueue:declared"
_JOINED_VALUES = 512


def log_field(column: ColumnType) -> pa.Field:
    """Returns the field with which a segment stores a column."""
    if column.is_plain:
        return column.storage_field
    declared = serialize_schema(pa.schema([column.to_field().with_name("")]))
    return column.storage_field.with_metadata({_DECLARED_KEY: base64.b64encode(declared)})


def declared_type(stored: pa.Field) -> ColumnType:
    """Returns the declared type of a field that `log_field` has returned. Its extension types are opaque.

    Raises:
        SchemaMismatch: The field's metadata is corrupt.
    """
    encoded = (stored.metadata or {}).get(_DECLARED_KEY)
    if encoded is None:
        return ColumnType(stored)
    try:
        column = ColumnType(deserialize_schema(base64.b64decode(encoded)).field(0).with_name(stored.name))
    except (ValueError, IndexError) as error:
        raise SchemaMismatch(f"The declared type of column {stored.name!r} is corrupt: {error}") from error
    if column.storage != stored.type:
        raise SchemaMismatch(f"The declared type of column {stored.name!r} does not match its storage type.")
    return column


def leaf_types(kind: pa.DataType) -> list[pa.DataType]:
    """Returns the types at the leaves of nested lists, maps and structs. Any other type is its own leaf."""
    return [leaf for i in range(kind.num_fields) for leaf in leaf_types(kind.field(i).type)] or [kind]


def metadata_column(name: str, columns: Collection[str]) -> str:
    """Returns the name of a metadata column, with as many leading underscores as it needs to differ from `columns`."""
    while name in columns:
        name = f"_{name}"
    return name


def sparse_schema(schema: pa.Schema) -> pa.Schema:
    """Returns the schema of a batch after compaction, which appends the offset of each row."""
    return schema.append(pa.field(metadata_column("offset", schema.names), pa.int64(), nullable=False))


def is_sparse_schema(schema: pa.Schema) -> bool:
    """Returns whether a segment's schema ends with offsets. No other system column has their type."""
    return bool(schema.field(len(schema) - 1).type == pa.int64())


def opaque_columns(schema: pa.Schema) -> pa.Schema:
    """Returns a user's schema with opaque extension types, and without any other metadata.

    Raises:
        SchemaMismatch: The number of columns is invalid, a name is repeated, or a type cannot be stored.
    """
    names = schema.names
    if not names or len(names) > MAX_COLUMNS:
        raise SchemaMismatch(f"A typed topic must have 1 to {MAX_COLUMNS} columns, not {len(names)}.")
    repeated = sorted(name for name, count in Counter(names).items() if count > 1)
    if repeated:
        raise SchemaMismatch(f"These column names occur twice: {', '.join(repeated)}. Rename the columns.")
    return pa.schema([_column_type(field).to_field() for field in schema])


def _column_type(field: pa.Field) -> ColumnType:
    """Returns the type of a user's column, or raises a `SchemaMismatch` with the name of the column."""
    try:
        column = ColumnType(field)
        column.check_dictionaries()
    except SchemaMismatch as error:
        raise SchemaMismatch(f"A topic cannot store column {field.name!r}. {error}", field=field.name) from error
    return column


def check_columns(schema: pa.Schema) -> pa.Schema:
    """Returns `opaque_columns` for the schema of a client, which may be hostile.

    The schema is stored permanently, and every replica of the topic opens it. So this function first performs the
    operations that a replica needs, on a batch without rows.

    Raises:
        SchemaMismatch: A log cannot use the schema.
    """
    with rejecting_invalid_schemas():
        columns = deserialize_schema(serialize_schema(opaque_columns(schema)))
        stored = deserialize_schema(serialize_schema(pa.schema([log_field(ColumnType(field)) for field in columns])))
        for column in pa.ipc.read_record_batch(empty_batch(stored).serialize(), stored).columns:
            column.validate(full=True)
        for field in stored:
            declared_type(field)
    return columns


def find_storage_problem(column: ColumnType) -> str | None:
    """Returns a clause with the reason why values of a type could not be written and read back, or None if they can."""
    for nested in column.walk():
        names = Counter(child.field.name for child in nested.children)
        if repeated := [name for name, count in names.items() if count > 1]:
            return f"a struct has several fields named {repeated[0]!r}. Rename them"
        if (size := null_size(nested.storage)) > MAX_RECORD_BYTES:
            return (
                f"even a null takes {size:.3g} bytes, but no record can have more than {MAX_RECORD_BYTES >> 20} MiB. "
                "Use a type of variable size"
            )
    return None


@contextmanager
def rejecting_invalid_schemas() -> Iterator[None]:
    """Turns Arrow's errors in a block that works on a client's schema into `SchemaMismatch`."""
    try:
        yield
    except RayQueueError:
        raise
    except Exception as error:  # pyarrow raises many unrelated exception types for schemas that it cannot handle.
        raise SchemaMismatch(f"The schema is invalid or not supported: {error!r}") from error


def parse_columns(data: bytes, is_restored: bool = False) -> pa.Schema:
    """Returns `check_columns` for the serialized schema of a new topic.

    Args:
        data: The schema as an IPC message.
        is_restored: Whether the topic has existed before. Its columns may then have a `find_storage_problem`.

    Raises:
        SchemaMismatch: The bytes are not a schema, or a log cannot use the schema.
    """
    check_schema_message(data)
    schema = deserialize_schema(data)
    with rejecting_invalid_schemas():
        for field in () if is_restored else schema:
            if problem := find_storage_problem(_column_type(field)):
                raise SchemaMismatch(f"A topic cannot store column {field.name!r}: {problem}.", field=field.name)
    return check_columns(schema)


def serialize_schema(schema: pa.Schema, is_inferred: bool = False) -> bytes:
    """Returns the schema as an IPC message, without any metadata other than `INFERRED`."""
    return bytes((schema.with_metadata(INFERRED) if is_inferred else schema.remove_metadata()).serialize())


def has_inferred_types(declaration: object) -> bool:
    """Returns whether an object is a schema or a field with the metadata `INFERRED`."""
    return isinstance(declaration, (pa.Schema, pa.Field)) and declaration.metadata == INFERRED


def deserialize_schema(data: bytes) -> pa.Schema:
    """Returns the schema in an IPC message. Its extension types are opaque.

    Raises:
        SchemaMismatch: The bytes are not a schema message.
    """
    try:
        return read_opaque_schema(data)
    except (pa.ArrowException, OSError) as error:
        raise SchemaMismatch(f"The data is not a serialized Arrow schema: {error}") from error


def timestamp_array(times_ms: Sequence[int] | np.ndarray) -> pa.Array:
    """Returns times in milliseconds since the epoch as an array of `TIMESTAMP_TYPE`. An int64 array is not copied."""
    values = np.ascontiguousarray(times_ms, np.int64)
    return pa.Array.from_buffers(TIMESTAMP_TYPE, len(values), [None, pa.py_buffer(values)])


def binary_array(values: Sequence[bytes | None]) -> pa.Array:
    """Returns the values as an Arrow binary array.

    `pa.array` is avoided because its first call imports pandas, which takes half a second and 25 MB.

    Raises:
        RecordTooLarge: The values have 2 GiB or more in total.
    """
    count = len(values)
    bitmap = None
    null_count = 0
    try:
        lengths = np.fromiter(map(len, values), np.int64, count)  # type: ignore[arg-type]
    except TypeError:
        valid = np.fromiter((value is not None for value in values), np.bool_, count)
        bitmap = to_bitmap(valid)
        null_count = count - int(np.count_nonzero(valid))
        values = [value or b"" for value in values]
        lengths = np.fromiter(map(len, values), np.int64, count)  # type: ignore[arg-type]
    size = int(lengths.sum())
    if size >= 1 << 31:
        raise RecordTooLarge(f"{size} bytes do not fit into one batch. Lower buffer.memory or send less at once.")
    offsets = np.zeros(count + 1, dtype=np.int32)
    np.cumsum(lengths, out=offsets[1:])
    # One large `join` would get new pages from the kernel for each call, while Arrow's allocator reuses its memory.
    data = pa.allocate_buffer(size)
    view = memoryview(data).cast("B") if size else memoryview(bytearray())
    position = 0
    for start in range(0, count, _JOINED_VALUES):
        joined = b"".join(values[start : start + _JOINED_VALUES])  # type: ignore[arg-type]
        view[position : position + len(joined)] = joined
        position += len(joined)
    return pa.Array.from_buffers(pa.binary(), count, [bitmap, pa.py_buffer(offsets), data], null_count)


def empty_batch(schema: pa.Schema) -> pa.RecordBatch:
    """Returns a record batch without rows."""
    return pa.RecordBatch.from_arrays([pa.nulls(0, kind) for kind in schema.types], schema=schema)


def nulls(rows: int, kind: pa.DataType) -> pa.Array:
    """Returns a column of nulls that is small when it is serialized.

    `pa.nulls` uses one large zeroed buffer for all buffers of a map, including the empty ones. Arrow would serialize
    those in full with every slice of the column.
    """
    if not pa.types.is_map(kind):
        return pa.nulls(rows, kind)
    bitmap = pa.py_buffer(bytes(-(-rows // 8)))
    offsets = pa.py_buffer(bytes(4 * (rows + 1)))
    entries = pa.nulls(0, pa.struct([kind.key_field, kind.item_field]))
    return pa.Array.from_buffers(kind, rows, [bitmap, offsets], rows, children=[entries])
