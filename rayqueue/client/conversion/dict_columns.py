"""Recognizes the columns of a dict, which can come from different libraries. It imports none of those libraries.

`as_columns` reduces them to three forms, each with the rules of its library's table: NumPy arrays, Arrow's chunked
arrays, and the columns of pandas. The forms differ in what NaN and a time without a zone mean.
"""

from __future__ import annotations

import array
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.exports import export_column
from rayqueue.client.conversion.foreign_tensors import as_numpy, is_tensor
from rayqueue.client.conversion.rejections import UnfitValue
from rayqueue.common.util.error_text import first_line
from rayqueue.errors import SchemaMismatch

_SEQUENCES = (list, tuple, range, array.array)


def as_columns(data: Any) -> Any:
    """Converts each column of a dict to one of the three forms. Other data, and a value that is no column, stay.

    Raises:
        SchemaMismatch: The library of a column cannot export its values.
    """
    if not isinstance(data, Mapping):
        return data
    return {name: one if type(one) is np.ndarray else _as_column(name, one) for name, one in data.items()}


def _as_column(name: str, column: Any) -> Any:
    if isinstance(column, _SEQUENCES):
        return np.fromiter(column, object, len(column))
    if isinstance(column, pa.Array):
        return pa.chunked_array([column])
    if isinstance(column, pa.ChunkedArray) or is_pandas_column(column) or _is_table(column):
        return column
    try:
        # Polars also has `__array__`, which turns integers into floats if one of them is null.
        if hasattr(column, "__arrow_c_stream__") or hasattr(column, "__arrow_c_array__"):
            return export_column(name, column)
        if is_tensor(column):
            return as_numpy(column)
        if hasattr(column, "__array__") and not isinstance(column, np.generic):
            # Unlike other subclasses, a masked array must stay one. A `numpy.matrix` could not be flattened.
            values = np.asanyarray(column)
            return values if isinstance(values, np.ma.MaskedArray) else np.asarray(values)
    except SchemaMismatch:
        raise
    except UnfitValue as error:
        raise _unreadable(name, str(error), error.remedy) from error
    except Exception as error:  # Each library has its own errors.
        raise _unreadable(name, first_line(error).rstrip("."), "Convert it to a list or a NumPy array.") from error
    return column


def _unreadable(name: str, reason: str, remedy: str) -> SchemaMismatch:
    return SchemaMismatch(f"Cannot write column {name!r} ({reason}). {remedy}", has_wrong_columns=True, field=name)


def _is_table(value: Any) -> bool:
    """Returns whether a value has several columns. They could be the fields of a struct or the items of a list."""
    return hasattr(type(value), "columns") or isinstance(value, pa.RecordBatchReader)


def is_pandas_column(value: Any) -> bool:
    """Returns whether a value is a Series, an Index or an extension array, such as a Categorical."""
    return _is_pandas_column_type(type(value))  # type: ignore[arg-type]


@lru_cache(maxsize=256)
def _is_pandas_column_type(kind: type) -> bool:
    bases = {base.__name__ for base in kind.__mro__ if base.__module__.partition(".")[0] == "pandas"}
    return not bases.isdisjoint(("Series", "Index", "ExtensionArray"))


def pandas_values(column: Any) -> Any:
    """Returns the NumPy array or the extension array in which a DataFrame would keep a column of pandas."""
    if hasattr(type(column), "to_flat_index"):  # A `MultiIndex` becomes tuples.
        column = column.to_flat_index()
    values = column.array if hasattr(type(column), "array") else column
    return np.asarray(values) if type(values).__name__ == "NumpyExtensionArray" else values


def named_index_levels(columns: Mapping[Any, Any]) -> dict[str, Any]:
    """Returns the named levels of the index that the Series in a dict share.

    Raises:
        SchemaMismatch: The indexes differ, so a match by label and a match by position would give different rows.
    """
    indexes = {name: one.index for name, one in columns.items() if is_pandas_column(one) and hasattr(one, "iloc")}
    levels: dict[str, Any] = {}
    for name, index in indexes.items():
        first_name, first = next(iter(indexes.items()))
        if len(index) == len(first) and not index.equals(first):  # The conversion reports different lengths.
            raise SchemaMismatch(
                f"The Series {first_name!r} and {name!r} of the dict have different indexes. To match their rows by "
                "position, pass series.array for each. To match them by label, put them into a DataFrame.",
                has_wrong_columns=True,
                field=str(name),
            )
        for level, level_name in enumerate(index.names):
            if level_name is not None:
                levels.setdefault(str(level_name), index.get_level_values(level))
    return levels


def not_a_column(name: Any, value: Any) -> SchemaMismatch:
    """Returns the error for a value of a dict that `as_columns` has not recognized."""
    advice = "Pass one value for each row, or use produce() for a single record. A stage returns one as [record]."
    if _is_table(value):
        advice = "Pass each of its columns under its name, or pass a two-dimensional NumPy array for a column of lists."
    return SchemaMismatch(
        f"Column {name!r} of the dict must be a list or an array, not {type(value).__name__}. {advice}",
        has_wrong_columns=True,
        field=str(name),
    )
