"""The checksum of raw rows. The ledger stores it, so its value for given rows must never change.

Each column and each nested field has three CRC32C values, which continue from one chunk to the next:

* `nulls` covers the position of each null among all values of the field, as a little-endian int64.
* `lengths` covers the length of each string, binary value, list or map, as a little-endian int32.
* `data` covers the bytes of each value. A boolean is one byte.

A null counts as an empty string or as zero bytes of its type's width. A null list, map or struct has neither a length
nor nested values. The checksum is the CRC32C of the name, the number of values and these three values of each field.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Any

import google_crc32c
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.common.format.schema.column_types import (
    boolean_values,
    fixed_width_values,
    flatten,
    is_text_or_bytes,
    stored_offsets,
    validity,
    value_offsets,
)
from rayqueue.common.format.schema.fixed_lists import copy_unsafe_slices

# The checksum omits the columns with this prefix, which are a second reading of other columns.
AUXILIARY_PREFIX = "\0auxiliary:"

_FIELD_SUMMARY = struct.Struct("<QIII")
_NO_NULLS = np.zeros(0, np.int64)

Integers = npt.NDArray[np.signedinteger[Any]]


@dataclass(slots=True)
class _FieldChecksum:
    count: int = 0
    nulls: int = 0
    lengths: int = 0
    data: int = 0


class RowChecksum:
    """A checksum of the values and the order of raw rows. It does not depend on their division into chunks."""

    def __init__(self) -> None:
        self._fields: dict[str, _FieldChecksum] = {}

    def update(self, raw: pa.Table) -> None:
        """Adds the next rows."""
        for position, (name, column) in enumerate(zip(raw.schema.names, raw.columns, strict=True)):
            for array in () if name.startswith(AUXILIARY_PREFIX) else column.chunks:
                self._add(f"{position}:{name}", array)

    @property
    def value(self) -> int:
        """The checksum of all rows so far, as an unsigned 32-bit integer. It is 0 without rows."""
        crc = 0
        for name, field in sorted(self._fields.items()):
            summary = _FIELD_SUMMARY.pack(field.count, field.nulls, field.lengths, field.data)
            crc = google_crc32c.extend(crc, name.encode() + summary)
        return crc

    def _add(self, name: str, array: pa.Array) -> None:
        if not len(array):
            return
        if isinstance(array, pa.ExtensionArray):
            array = array.storage
        if isinstance(array, pa.DictionaryArray):
            array = array.dictionary_decode()
        if array.type in (pa.string_view(), pa.binary_view()):
            array = array.cast(pa.large_binary())
        kind = array.type
        field = self._fields.setdefault(name, _FieldChecksum())
        nulls = _NO_NULLS
        if array.null_count:
            nulls = np.flatnonzero(~validity(array))
            field.nulls = google_crc32c.extend(field.nulls, (nulls + field.count).astype("<i8", copy=False))
        field.count += len(array)
        if pa.types.is_nested(kind):
            self._add_nested(name, field, copy_unsafe_slices(array).drop_null() if len(nulls) else array)
        elif is_text_or_bytes(kind) and not pa.types.is_fixed_size_binary(kind):
            _add_variable_width(field, array, nulls)
        elif not pa.types.is_null(kind):
            _add_fixed_width(field, array, nulls)

    def _add_nested(self, name: str, field: _FieldChecksum, present: pa.Array) -> None:
        if pa.types.is_struct(present.type):
            for position, child in enumerate(present.type):
                self._add(f"{name}/{position}:{child.name}", present.field(position))
        elif len(present):
            field.lengths = google_crc32c.extend(field.lengths, _lengths(value_offsets(present)))
            self._add(f"{name}/", flatten(present)[0])


def _add_variable_width(field: _FieldChecksum, array: pa.Array, nulls: Integers) -> None:
    offsets = stored_offsets(array)
    if len(nulls) and (offsets[nulls] != offsets[nulls + 1]).any():
        array = array.fill_null("")
        offsets = stored_offsets(array)
    field.lengths = google_crc32c.extend(field.lengths, _lengths(offsets))
    if offsets[0] < offsets[-1]:
        data = np.frombuffer(array.buffers()[2], np.uint8)
        field.data = google_crc32c.extend(field.data, data[offsets[0] : offsets[-1]])


def _add_fixed_width(field: _FieldChecksum, array: pa.Array, nulls: Integers) -> None:
    values: npt.NDArray[Any]
    if pa.types.is_boolean(array.type):
        values = boolean_values(array)
    elif array.type.byte_width:
        values = fixed_width_values(array, np.dtype(f"V{array.type.byte_width}"))
    else:
        return
    if len(nulls):
        values = values.copy()
        values.put(nulls, np.zeros(1, values.dtype))
    field.data = google_crc32c.extend(field.data, values)


def _lengths(offsets: Integers) -> Integers:
    return (offsets[1:] - offsets[:-1]).astype("<i4", copy=False)
