"""Conversion of Arrow tables to the batch formats, whose names are those of Ray Data's `map_batches`.

No conversion changes a value, so a batch can be written back to a topic with the same schema. The only exception is
that NumPy and pandas have one NaN for both a null and a NaN in a float column. A column has its usual dtype if that
can represent all of its values, and otherwise holds Python objects. Only the values of the batch decide that. Its
arrays can contain further values, which belong to the rows outside a slice or are hidden by a null.
"""

# Decision: Each NumPy array in a batch is writable, and has its own memory.
# Reason: Arrow's memory can be a read-only mapping of a segment, or a response with other records. `torch.from_numpy`
#   ignores the flag of a read-only array, so an operation in place would crash the process or change those records.
# Cost: A large batch of numbers takes one copy. The format `"pyarrow"` takes none.

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, partial
from itertools import accumulate, chain, pairwise
from typing import Any, Literal

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.client.conversion.decoding import column_to_storage, stack_tensors, to_declared, to_objects
from rayqueue.client.conversion.tables import CONVERSION_ERRORS
from rayqueue.client.conversion.tensors import exact_integer_limit
from rayqueue.common.format.schema.column_types import (
    ColumnType,
    flatten,
    is_list,
    is_text_or_bytes,
    list_lengths,
    validity,
    value_offsets,
)
from rayqueue.common.util.dependencies import PANDAS
from rayqueue.errors import ConfigError, SchemaMismatch, SerializationError

BatchFormat = Literal["pyarrow", "pandas", "numpy", "default"] | None
ReaderBatchFormat = BatchFormat | Literal["torch"]

# NumPy


def convert_columns(convert: Callable[[pa.ChunkedArray, ColumnType], Any], table: pa.Table) -> dict[str, Any]:
    """Returns the result of `convert` for each column, by its name."""
    return {field.name: convert(table[field.name], ColumnType(field)) for field in table.schema}


def column_to_numpy(column: pa.ChunkedArray, kind: ColumnType) -> npt.NDArray[Any]:
    """Converts a column to a NumPy array.

    Numbers, booleans and times keep their types, and other values become objects. A null becomes NaN among floats, NaT
    among times, and None among objects. As in Ray Data, integers with a null become float64, unless that would round
    one of them. Such integers become objects, and so do booleans and fixed-size rows with a null.

    Returns:
        An array of shape `(rows,)`, with one more dimension for each level of fixed-size lists and each dimension of a
        fixed-shape tensor. It is writable, and so are the arrays in it.

    Raises:
        SerializationError: A Python object cannot be unpickled.
    """
    return _with_own_memory(view_as_numpy(column, kind))


def _with_own_memory(values: npt.NDArray[Any]) -> npt.NDArray[Any]:
    return values if values.flags.owndata else values.copy()


def view_as_numpy(column: pa.ChunkedArray, kind: ColumnType) -> npt.NDArray[Any]:
    """Works like `column_to_numpy` for a caller that copies the result, which can share the column's memory."""
    storage = kind.storage
    column = column_to_storage(column, kind)
    if kind.tensor is not None and kind.tensor.shape is not None and not column.null_count:
        return stack_tensors(column.chunk(0) if column.num_chunks == 1 else column.combine_chunks(), kind.tensor)
    if pa.types.is_fixed_size_list(storage) and not column.null_count:
        items = pa.chunked_array([chunk.flatten() for chunk in column.chunks], storage.value_type)
        if not items.null_count:
            values = view_as_numpy(items, ColumnType(kind.children[0].field.with_name(kind.field.name)))
            return values.reshape(len(column), storage.list_size, *values.shape[1:])
    if any(node.tensor or node.is_pickled for node in kind.walk()):
        return _to_objects(column, kind)
    if _has_exact_dtype(column):
        return _lists_to_arrays(column) if is_list(storage) else np.asarray(column.to_numpy())
    return _to_objects(column, ColumnType(kind.storage_field))


def _has_exact_dtype(column: pa.ChunkedArray) -> bool:
    """Returns whether Arrow's own conversion to NumPy keeps all values of a column that has its storage type."""
    types = pa.types
    kind = column.type
    if types.is_nested(kind):
        return all(map(_has_only_plain_lists, column.chunks))
    if types.is_integer(kind) and 0 < column.null_count < len(column):
        limit = exact_integer_limit(np.dtype(np.float64))
        return all(abs(bound.as_py()) < limit for bound in pc.min_max(column).values())
    return not (types.is_time(kind) or types.is_interval(kind) or types.is_decimal(kind))


def _has_only_plain_lists(array: pa.Array) -> bool:
    """Returns whether an array consists of lists, at any depth, of strings or of numbers without nulls."""
    types = pa.types
    kind = array.type
    if is_list(kind):
        (items,) = flatten(array)
        keeps_nulls = not items.null_count or is_text_or_bytes(kind.value_type)
        return keeps_nulls and _has_only_plain_lists(items)
    if types.is_integer(kind) or types.is_floating(kind) or types.is_boolean(kind):
        return True
    return kind in (pa.string(), pa.large_string(), pa.binary(), pa.large_binary())


def _lists_to_arrays(column: pa.ChunkedArray) -> npt.NDArray[np.object_]:
    """Returns an array or None for each row of a column whose chunks have only plain lists."""
    return np.fromiter(chain.from_iterable(map(_list_rows, column.chunks)), object, len(column))


def _list_rows(array: pa.Array) -> list[npt.NDArray[Any] | None]:
    (items,) = flatten(array)  # This omits the items that a null hides.
    if is_list(items.type):
        values = np.fromiter(_list_rows(items), object, len(items))
    else:
        values = _with_own_memory(items.to_numpy(zero_copy_only=False))
    lengths = np.diff(value_offsets(array))
    is_valid = validity(array) if array.null_count else None
    ends = accumulate((lengths if is_valid is None else lengths * is_valid).tolist(), initial=0)
    rows: list[Any] = [values[start:end] for start, end in pairwise(ends)]
    return rows if is_valid is None else [row if valid else None for row, valid in zip(rows, is_valid, strict=True)]


def _to_objects(column: pa.ChunkedArray, kind: ColumnType) -> npt.NDArray[np.object_]:
    try:
        return to_objects(column, kind)
    except CONVERSION_ERRORS as error:
        raise SerializationError(
            f"Cannot convert column {kind.field.name!r} to Python values ({error}). Read it with "
            "batch_format='pyarrow', or exclude it with columns=."
        ) from error


# pandas


def to_dataframe(table: pa.Table) -> Any:
    """Converts a table to a `pandas.DataFrame`.

    Arrow's own conversion turns integers with nulls into floats, which rounds those above 2**53. Inside nested values,
    it also drops time zones and turns nulls into NaN. Integer and boolean columns with nulls therefore get pandas'
    nullable dtypes, and the affected nested columns hold Python objects. So do extension types without a pandas dtype.
    A column of tensors holds one NumPy array for each row.

    Raises:
        SerializationError: A Python object cannot be unpickled.
    """
    with PANDAS.importing():
        import pandas as pd  # The import takes a second, and many consumers do not need it.

    replacements = {}
    for index, field in enumerate(table.schema):
        kind = ColumnType(field)
        column = table.column(index)
        if pa.types.is_dictionary(field.type) and any(map(_has_unused_categories, column.chunks)):
            column = to_declared(column_to_storage(column, kind), kind)
        if holds_objects(kind) or _has_nan_category(column, kind):
            replacements[index] = pd.Series(column_to_objects(column, kind), dtype=object)
        elif column.null_count and pa.types.is_primitive(field.type) and field.type in _nullable_dtypes():
            replacements[index] = column.to_pandas(types_mapper=_nullable_dtypes().get)
        elif pa.types.is_dictionary(field.type):
            # The chunks together can have more categories than the declared indices can address.
            wide = pa.dictionary(pa.int32(), field.type.value_type, field.type.ordered)
            table = table.set_column(index, field.name, column.cast(wide))
        if index in replacements:
            table = table.set_column(index, field.name, pa.nulls(len(column)))
    try:
        frame = table.to_pandas()
    except CONVERSION_ERRORS:  # pandas cannot represent a value, such as a date after the year 9999.
        frame = pd.concat(map(_to_series, table.schema, table.columns), axis=1)
    for index, series in replacements.items():
        frame.isetitem(index, series)
    return frame


def _has_unused_categories(array: pa.DictionaryArray) -> bool:
    return len(array.indices.unique().drop_null()) < len(array.dictionary)


def _to_series(field: pa.Field, column: pa.ChunkedArray) -> Any:
    import pandas as pd

    try:
        return column.to_pandas().rename(field.name)
    except CONVERSION_ERRORS:
        return pd.Series(_to_objects(column, ColumnType(field)), dtype=object, name=field.name)


def holds_objects(kind: ColumnType) -> bool:
    """Returns whether a column of a DataFrame has the dtype `object` for any values, because no other one fits."""
    if kind.has_extension:
        return not _has_pandas_dtype(kind)
    return bool(pa.types.is_nested(kind.field.type) or pa.types.is_interval(kind.field.type))


def column_to_objects(column: pa.ChunkedArray, kind: ColumnType) -> npt.NDArray[np.object_]:
    """Returns the values for a DataFrame's column of objects. A plain list becomes a NumPy array, as in Arrow."""
    has_plain_lists = is_list(column.type) and not kind.has_extension and all(map(_has_only_plain_lists, column.chunks))
    return _lists_to_arrays(column) if has_plain_lists else _to_objects(column, kind)


def _has_nan_category(column: pa.ChunkedArray, kind: ColumnType) -> bool:
    """Returns whether a dictionary has a NaN, which pandas does not accept as a category."""
    has_floats = pa.types.is_dictionary(column.type) and pa.types.is_floating(kind.storage) and not kind.has_extension
    return has_floats and any(pc.any(pc.is_nan(chunk.dictionary)).as_py() for chunk in column.chunks)


def _has_pandas_dtype(kind: ColumnType) -> bool:
    """Returns whether a column has an extension type that converts itself to pandas, as periods and intervals do."""
    if kind.tensor is not None or kind.is_pickled or not isinstance(kind.field.type, pa.ExtensionType):
        return False
    try:
        return hasattr(kind.field.type.to_pandas_dtype(), "__from_arrow__")
    except NotImplementedError:
        return False


@cache
def _nullable_dtypes() -> dict[pa.DataType, Any]:
    import pandas as pd

    return {
        pa.bool_(): pd.BooleanDtype(),
        pa.int8(): pd.Int8Dtype(),
        pa.int16(): pd.Int16Dtype(),
        pa.int32(): pd.Int32Dtype(),
        pa.int64(): pd.Int64Dtype(),
        pa.uint8(): pd.UInt8Dtype(),
        pa.uint16(): pd.UInt16Dtype(),
        pa.uint32(): pd.UInt32Dtype(),
        pa.uint64(): pd.UInt64Dtype(),
    }


# PyTorch

_NO_TENSOR = "Exclude the column with columns=, or use batch_format='pyarrow' and convert it yourself."


def column_to_numbers(column: pa.ChunkedArray, kind: ColumnType, nan_is_null: bool) -> list[Any] | npt.NDArray[Any]:
    """Returns one array for a column whose rows have one shape, and otherwise a list with the result for each row.

    For example, the rows [1, 2] and [3] of a list column become [array([1, 2]), array([3])].
    """
    name = kind.field.name
    if column.null_count and not nan_is_null and not is_text_or_bytes(kind.storage):
        raise SchemaMismatch(
            f"Column {name!r} has {column.null_count} nulls, which a tensor of {kind} cannot represent. {_NO_TENSOR}",
            field=name,
        )
    if kind.tensor is None and is_list(kind.storage):
        chunks = column_to_storage(column, kind).chunks
        values = pa.chunked_array([chunk.flatten() for chunk in chunks], kind.storage.value_type)
        items = column_to_numbers(values, ColumnType(kind.children[0].field.with_name(name)), nan_is_null=False)
        if pa.types.is_fixed_size_list(kind.storage) and not isinstance(items, list):
            return items.reshape(len(column), kind.storage.list_size, *items.shape[1:])
        ends = accumulate(length for chunk in chunks for length in list_lengths(chunk).tolist())
        return [items[start:end] for start, end in pairwise([0, *ends])]
    array = view_as_numpy(column, kind)
    if kind.tensor is not None and kind.tensor.shape is None and kind.tensor.dtype.kind in "biuf":
        return list(array)
    if array.dtype.kind in "mM":
        array = array.view(np.int64)
    if array.dtype.kind not in "biuf":
        raise SchemaMismatch(
            f"Column {name!r} has values of the type {kind}, which cannot be converted to a tensor. {_NO_TENSOR}",
            field=name,
        )
    return array


# The argument `batch_format`

BATCH_CONVERTERS: dict[str, Callable[[pa.Table], Any]] = {
    "pyarrow": lambda table: table,
    "pandas": to_dataframe,
    "numpy": partial(convert_columns, column_to_numpy),
}


def parse_batch_format(batch_format: Any, further_formats: Sequence[str] = ()) -> str:
    """Returns a key of `BATCH_CONVERTERS` or one of the caller's further formats, or raises `ConfigError`.

    As in Ray Data, `"default"` means NumPy, and `None` means no conversion.
    """
    formats = [*BATCH_CONVERTERS, *further_formats]
    if batch_format is None:
        return "pyarrow"
    if batch_format == "default":
        return "numpy"
    if batch_format not in formats:
        advice = f" For batches of that many rows, pass batch_size={batch_format}." if type(batch_format) is int else ""
        raise ConfigError(f"batch_format must be one of {', '.join(map(repr, formats))}, not {batch_format!r}.{advice}")
    if batch_format == "pandas":
        PANDAS.require()  # A later error would come after the reader has moved past the first records.
    return str(batch_format)
