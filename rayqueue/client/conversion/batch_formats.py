"""The argument `batch_format`, which has the values of Ray Data's `map_batches` and `iter_batches`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Literal

import pyarrow as pa

from rayqueue._internal.dependencies import PANDAS
from rayqueue.client.conversion.arrays import column_to_numpy, convert_columns
from rayqueue.client.conversion.tables import to_dataframe
from rayqueue.errors import ConfigError

BatchFormat = Literal["pyarrow", "pandas", "numpy", "default"] | None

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
        raise ConfigError(f"batch_format must be one of {', '.join(map(repr, formats))}, not {batch_format!r}.")
    if batch_format == "pandas":
        PANDAS.require()  # A later error would come after the reader has moved past the first records.
    return str(batch_format)


def optional_converter(batch_format: Any) -> Callable[[pa.Table], Any] | None:
    """Returns the function that converts a table to a batch format, or `None` if the table needs no conversion."""
    name = parse_batch_format(batch_format)
    return None if name == "pyarrow" else BATCH_CONVERTERS[name]
