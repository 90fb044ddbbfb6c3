"""The conversion of whole blocks of JSON objects by the extension, for the tools that read and print rows."""

from __future__ import annotations

import sys
from collections.abc import Sequence

import pyarrow as pa
from msgspec.structs import replace

from rayqueue.common.format import codec, ipc
from rayqueue.common.format.codec.layouts import describe_row
from rayqueue.common.format.json.json_columns import JsonRows
from rayqueue.common.format.schema.column_types import ColumnType, with_zero_based_lists

# The extension declines a longer object.
_MAX_OBJECT_BYTES = 1 << 30


class JsonBlocks:
    """Converts between JSON objects and columns of storage types, if the extension can. It is thread-safe.

    A method returns None without the extension, and for a rare type, a rare spelling or an invalid value. The caller
    then uses `JsonRows`, which defines each result and each error.
    """

    def __init__(self, columns: Sequence[ColumnType]) -> None:
        self._schema = pa.schema([column.storage_field for column in columns])
        self._converter = None
        if columns and (row := JsonRows(columns).describe()) is not None:
            layout = replace(describe_row(row.children), max_value_bytes=_MAX_OBJECT_BYTES)
            self._converter = codec.json_converter(layout)

    def read(self, texts: Sequence[bytes], max_null_bytes: float) -> list[pa.Array] | None:
        """Returns the result of `JsonRows.read`, or None."""
        if self._converter is None:
            return None
        message = self._converter.from_texts(texts, int(min(max_null_bytes, sys.maxsize)))
        return None if message is None else pa.ipc.read_record_batch(message, self._schema).columns

    def write(self, rows: pa.RecordBatch) -> list[bytes] | None:
        """Returns the result of `encode_json` for each object of `JsonRows.write`, or None."""
        if self._converter is None:
            return None
        message = ipc.split_message(with_zero_based_lists(rows).serialize())
        before_header, after_header = ipc.metadata_template(message)
        return self._converter.to_texts(b"".join((before_header, ipc.EMPTY_HEADER, after_header, message.body)))
