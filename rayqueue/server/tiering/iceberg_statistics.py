"""Derives the statistics of an Iceberg table's data file from its Parquet footer. It does not need pyiceberg.

An engine skips a file whose bounds exclude a filter. A missing bound only costs time, whereas a wrong one loses rows.

Source: the Apache Iceberg table specification ("Manifests", and "Binary single-value serialization").
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Container
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa

from rayqueue.common.format.tiered.parquet_columns import field_id_of, system_field_id
from rayqueue.common.format.tiered.parquet_files import FileFooter
from rayqueue.server.tiering.iceberg_changes import TableFile

# The characters of a string, or the bytes of a binary value, that a bound keeps. It is Iceberg's default.
BOUND_LENGTH = 16

# A bound has the type of its file. Engines convert it if the column has been widened since.
_NUMBER_FORMATS = {"BOOLEAN": "<?", "INT32": "<i", "INT64": "<q", "FLOAT": "<f", "DOUBLE": "<d"}
_SURROGATES = range(0xD800, 0xE000)


@dataclass
class FileStatistics:
    """The statistics of one file, by field id. The attributes have the names of the fields in Iceberg's manifests."""

    value_counts: dict[int, int] = field(default_factory=dict)
    null_value_counts: dict[int, int] = field(default_factory=dict)
    nan_value_counts: dict[int, int] = field(default_factory=dict)
    lower_bounds: dict[int, bytes] = field(default_factory=dict)
    upper_bounds: dict[int, bytes] = field(default_factory=dict)


def file_statistics(file: TableFile, footer: FileFooter | None, field_ids: Container[int]) -> FileStatistics:
    """Returns the statistics of a file. The bounds of its partition and its offsets are always those of `file`.

    Args:
        file: A file with records.
        footer: Its footer, or None if it is damaged.
        field_ids: The fields that the table has. A dropped field can have a type that Iceberg lacks.
    """
    statistics = FileStatistics()
    if footer is not None:
        row_groups = [footer.metadata.row_group(number) for number in range(footer.metadata.num_row_groups)]
        for position, column in footer.single_value_columns():
            if field_id_of(column) in field_ids:
                chunks = [row_group.column(position).statistics for row_group in row_groups]
                _add_column(statistics, column, chunks, file.records, footer.nan_counts.get(field_id_of(column)))
    for name, number_format, lower, upper in (
        ("partition", "<i", file.partition, file.partition),
        ("offset", "<q", file.start_offset, file.end_offset - 1),
    ):
        statistics.lower_bounds[system_field_id(name)] = struct.pack(number_format, lower)
        statistics.upper_bounds[system_field_id(name)] = struct.pack(number_format, upper)
    return statistics


def _add_column(
    statistics: FileStatistics, column: pa.Field, chunks: list[Any], records: int, nan_count: int | None
) -> None:
    """Adds the statistics of a column. `chunks` contains Parquet's statistics for each row group."""
    if not all(chunk is not None and chunk.has_null_count for chunk in chunks):
        return
    field_id = field_id_of(column)
    statistics.value_counts[field_id] = records
    statistics.null_value_counts[field_id] = sum(chunk.null_count for chunk in chunks)
    if nan_count is not None:
        statistics.nan_value_counts[field_id] = nan_count
    chunks = [chunk for chunk in chunks if chunk.num_values]
    if not chunks or not all(chunk.has_min_max for chunk in chunks):  # Parquet omits a very long bound.
        return
    lower, upper = _bounds(column.type, chunks)
    if lower is not None:
        statistics.lower_bounds[field_id] = lower
    # Parquet's bounds ignore NaN, but in Spark and DuckDB it is larger than every number.
    if upper is not None and (nan_count == 0 or not pa.types.is_floating(column.type)):
        statistics.upper_bounds[field_id] = upper


def _bounds(kind: pa.DataType, chunks: list[Any]) -> tuple[bytes | None, bytes | None]:
    """Returns the lower and the upper bound of the row groups' values."""
    values = [value for chunk in chunks for value in (chunk.min_raw, chunk.max_raw)]
    if pa.types.is_decimal(kind):
        unscaled = [int.from_bytes(value, signed=True) for value in values]
        return _decimal_bytes(min(unscaled)), _decimal_bytes(max(unscaled))
    lower, upper = min(values), max(values)
    if number_format := _NUMBER_FORMATS.get(chunks[0].physical_type):
        return struct.pack(number_format, lower), struct.pack(number_format, upper)
    if pa.types.is_string(kind) or pa.types.is_large_string(kind):
        return _string_bounds(lower, upper)
    return (lower, upper) if max(len(lower), len(upper)) <= BOUND_LENGTH else (None, None)


def _decimal_bytes(unscaled: int) -> bytes:
    """Returns the shortest two's complement of a number."""
    return unscaled.to_bytes(max(unscaled, ~unscaled).bit_length() // 8 + 1, signed=True)


def _string_bounds(smallest: bytes, largest: bytes) -> tuple[bytes | None, bytes | None]:
    try:
        lower, upper = smallest.decode(), largest.decode()
    except UnicodeDecodeError:  # An engine would fail to decode the bound, and with it every query.
        return None, None
    return lower[:BOUND_LENGTH].encode(), largest if len(upper) <= BOUND_LENGTH else _successor(upper[:BOUND_LENGTH])


def _successor(prefix: str) -> bytes | None:
    """Returns a string that is larger than all strings with a prefix, or None if there is none."""
    prefix = prefix.rstrip(chr(sys.maxunicode))
    if not prefix:
        return None
    following = ord(prefix[-1]) + 1
    return (prefix[:-1] + chr(_SURROGATES.stop if following in _SURROGATES else following)).encode()
