"""What a batch is handed out as: an Arrow table, a pandas DataFrame, or a dict of NumPy arrays or torch tensors."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.client.tables import to_dataframe
from rayqueue.errors import ConfigError, SchemaMismatch

BatchFormat = Literal["arrow", "pandas", "numpy", "torch"]


def converter(format: BatchFormat) -> Callable[[pa.Table], Any]:
    """What makes batches of this format.

    Raises:
        ConfigError: there is no such format, or it needs torch, which is not installed.
    """
    if format == "torch":
        try:
            import torch
        except ImportError as error:
            raise ConfigError("format='torch' requires PyTorch. Run `pip install torch`.") from error
        return lambda table: {name: _tensor(torch, table[name], name) for name in table.column_names}
    formats: dict[str, Callable[[pa.Table], Any]] = {"arrow": _same, "pandas": to_dataframe, "numpy": _arrays}
    if format not in formats:
        raise ConfigError(f"format must be 'arrow', 'pandas', 'numpy' or 'torch', not {format!r}.")
    return formats[format]


def _same(table: pa.Table) -> pa.Table:
    return table


def _arrays(table: pa.Table) -> dict[str, npt.NDArray[Any]]:
    return {name: array_of(table[name], name) for name in table.column_names}


def array_of(column: pa.ChunkedArray, name: str) -> npt.NDArray[Any]:
    """A column as an array whose dtype depends on the column's type only, not on the rows that are in it.

    Numbers, truth values and times have their own dtypes, fixed-size lists are another dimension, all else is objects.
    Nulls among floats are NaN, among times NaT.

    Args:
        column: shape (rows,). name: for messages.

    Returns:
        Shape (rows,), or (rows, list size, ...). Read-only where it lies in Arrow's memory.

    Raises:
        SchemaMismatch: there is a null for which the dtype has no value.
    """
    types, kind = pa.types, column.type
    if types.is_fixed_size_list(kind):
        if column.null_count:
            raise _null(column, name)
        values = array_of(pa.chunked_array([chunk.flatten() for chunk in column.chunks], kind.value_type), name)
        return values.reshape(len(column), kind.list_size, *values.shape[1:])
    if column.null_count and (types.is_integer(kind) or types.is_boolean(kind)):
        raise _null(column, name)
    return np.asarray(column.to_numpy())


def _tensor(torch: Any, column: pa.ChunkedArray, name: str) -> Any:
    array = array_of(column, name)
    if array.dtype.kind in "mM":
        if column.null_count:
            raise _null(column, name)
        array = array.view(np.int64)
    if array.dtype.kind not in "biuf":
        raise SchemaMismatch(
            f"Column {name!r} has type {column.type}, which cannot be converted to a tensor. Exclude it with "
            "columns=, or convert it with collate=."
        )
    # A copy: what Arrow shares lies in read-only files, and to write to a tensor on them would end the process.
    return torch.from_numpy(array.copy())


def _null(column: pa.ChunkedArray, name: str) -> SchemaMismatch:
    return SchemaMismatch(
        f"Column {name!r} has {column.null_count} nulls, which an array of {column.type} cannot represent. Use "
        "format='arrow' and fill them with collate=."
    )
