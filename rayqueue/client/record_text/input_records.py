"""The conversion of records whose values are JSON text to a table for `Producer.produce_batch`.

The command line and the console use it for typed topics. `format.json.json_columns` defines the form of the values.
"""

from __future__ import annotations

import math
import re
import uuid
from collections.abc import Sequence
from decimal import Decimal
from types import NoneType
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.decoding import to_declared
from rayqueue.common.format.json.json_blocks import JsonBlocks
from rayqueue.common.format.json.json_columns import NULL_IN_REQUIRED_FIELD, InvalidJson, JsonRows
from rayqueue.common.format.schema.column_types import UUID, ColumnType, boolean_array
from rayqueue.common.format.schema.former_names import ConflictingNames
from rayqueue.common.format.schema.log_schema import LogSchema, key_bytes
from rayqueue.common.format.schema.schemas import (
    HEADERS_TYPE,
    MAX_TIMESTAMP_MS,
    MIN_TIMESTAMP_MS,
    TIMESTAMP_TYPE,
    binary_array,
)

Headers = list[tuple[str, bytes | None]]

_BELOW_MILLISECONDS = re.compile(r"(?<=[.,]\d{3})\d+")


class Origin(NamedTuple):
    """The topic and the schema version with which a printed record was stored. An unknown name or id is ""."""

    topic: str
    topic_id: str
    schema_version: int


class InputRecord(msgspec.Struct, gc=False):
    """A record to produce.

    Attributes:
        value: The value, or None for a tombstone. For a typed topic, it is a JSON object with the columns.
        key: The key. For a key column with integers or UUIDs, it is the text of the column's value.
        timestamp: The timestamp in the JSON form of a timestamp column, or None for the current time.
        rescued_value: The original bytes of a rescued record. `value` then has the fields that fit the schema.
        rescued_error: The reason why the record was rescued.
        origin: Determines the meaning of the names in `value`, or is None if they have their present meaning.
    """

    value: bytes | None
    key: bytes | None = None
    headers: Headers | None = None
    partition: int | None = None
    timestamp: Any = None
    rescued_value: bytes | None = None
    rescued_error: str | None = None
    origin: Origin | None = None

    def original(self) -> InputRecord:
        """Returns the record as its producer sent it, before it may have been rescued."""
        if self.rescued_error is None:
            return self
        return InputRecord(self.rescued_value, self.key, self.headers, self.partition, self.timestamp)


class RecordConverter:
    """Converts records to the columns of one version of a typed topic. It accepts the former names of fields."""

    def __init__(self, schema: LogSchema) -> None:
        self.schema = schema
        # Tombstones and rescued records lack required columns, so `_prepare` checks those for each record.
        self._columns = [ColumnType(column.field.with_nullable(True)) for column in schema.declared.values()]
        self._columns.append(ColumnType(pa.field(schema.names.timestamp, TIMESTAMP_TYPE)))
        self._required = [name for name, column in schema.declared.items() if not column.field.nullable]
        self._rows = JsonRows(self._columns)
        self._blocks = JsonBlocks([*schema.declared.values(), self._columns[-1]])
        self._timestamp_blocks = JsonBlocks([ColumnType(pa.field("at", TIMESTAMP_TYPE))])

    def to_table(self, records: Sequence[InputRecord], max_null_bytes: float = math.inf) -> pa.Table:
        """Returns the topic's columns, and the timestamps and the system columns if at least one record needs them.

        A value can set the record's timestamp with the metadata column `timestamp`. The key fills the key column if the
        value lacks it.

        Raises:
            InvalidJson: A record does not match the schema. The error has its position.
            RecordTooLarge: The null and missing fields take more than `max_null_bytes`.
        """
        texts = [b"{}" if record.value is None else record.value for record in records]
        stored = self._read_block(records, texts, max_null_bytes)
        if stored is None:
            stored = self._rows.read(texts, lambda index, row: self._prepare(records[index], row), max_null_bytes)
        table = self._declared_table(stored)

        schema = self.schema
        names = self.schema.names
        keys = [record.key for record in records]
        if schema.key_column and keys.count(None) < len(keys):
            keys = self._keys_that_differ(records, self._key_values(stored))
        if keys.count(None) < len(keys):
            table = table.append_column(names.key, binary_array(keys))
        if any(record.headers for record in records):
            table = table.append_column(names.headers, pa.array([one.headers or None for one in records], HEADERS_TYPE))
        if any(tombstones := [record.value is None for record in records]):
            table = table.append_column(names.tombstone, boolean_array(np.array(tombstones)))
        if any(record.rescued_error is not None for record in records):
            table = table.append_column(names.rescued_value, binary_array([one.rescued_value for one in records]))
            table = table.append_column(names.rescued_error, pa.array([one.rescued_error for one in records]))
        return table

    def values_to_table(self, values: Sequence[bytes]) -> pa.Table | None:
        """Returns the result of `to_table` for records that have only a value, or None if the extension declines."""
        stored = self._blocks.read(values, math.inf)
        return None if stored is None else self._declared_table(stored)

    def _declared_table(self, stored: list[pa.Array]) -> pa.Table:
        arrays = [to_declared(pa.chunked_array([one]), kind) for one, kind in zip(stored, self._columns, strict=True)]
        table = pa.table(arrays, schema=pa.schema([column.field for column in self._columns]))
        has_timestamps = stored[-1].null_count < len(table)
        # Filling a column of nulls with the current time would import pandas.
        return table if has_timestamps else table.drop_columns([self.schema.names.timestamp])

    def _read_block(
        self, records: Sequence[InputRecord], texts: list[bytes], max_null_bytes: float
    ) -> list[pa.Array] | None:
        """Returns the stored columns as the extension parses them, or None if a record needs `_prepare`."""
        timestamps = [record.timestamp for record in records]
        timestamp_classes = set(map(type, timestamps))
        if timestamp_classes not in ({NoneType}, {int}):
            return None
        stored = self._blocks.read(texts, max_null_bytes)
        if stored is None:
            return None
        has_missing_keys = self.schema.key_column and self._key_values(stored).null_count
        if has_missing_keys and any(record.key is not None for record in records):
            return None
        if timestamp_classes == {NoneType}:
            return stored
        own_times = self._timestamp_blocks.read([b'{"at":%d}' % timestamp for timestamp in timestamps], math.inf)
        return own_times and [*stored[:-1], *own_times]

    def _key_values(self, stored: list[pa.Array]) -> pa.Array:
        return stored[list(self.schema.declared).index(self.schema.key_column)]

    def _prepare(self, record: InputRecord, row: Any) -> Any:
        if type(row) is not dict:
            return row
        schema = self.schema
        if schema.former_names is not None:
            try:
                row = schema.former_names.translate_value(row)
            except ConflictingNames as error:
                raise InvalidJson(str(error), error.path) from None
        if record.timestamp is not None:
            row[schema.names.timestamp] = record.timestamp
        if schema.names.timestamp in row:
            row[schema.names.timestamp] = _in_milliseconds(row[schema.names.timestamp])
        if record.rescued_error is not None:
            return row
        if record.key is not None and schema.key_column and row.get(schema.key_column) is None:
            row[schema.key_column] = self._key_value(record.key)
        for name in self._required if record.value is not None else ():
            if row.get(name) is None:
                raise InvalidJson(NULL_IN_REQUIRED_FIELD, name)
        return row

    def _key_value(self, key: bytes) -> bytes | str:
        """Returns the JSON form of the key column for a key."""
        column = self.schema.declared[self.schema.key_column]
        kind = column.storage
        if not (column.extension == UUID or pa.types.is_integer(kind) or kind in (pa.string(), pa.large_string())):
            return key
        try:
            return key.decode()
        except UnicodeDecodeError:
            raise InvalidJson("the key is not valid UTF-8", self.schema.key_column) from None

    def _keys_that_differ(self, records: Sequence[InputRecord], stored: pa.Array) -> list[bytes | None]:
        """Returns the keys of the rescued records, and checks that each other key matches the key column."""
        values = key_column_values(stored, self.schema.declared[self.schema.key_column])
        for index, (record, value, raw) in enumerate(zip(records, values, key_bytes(stored).to_pylist(), strict=True)):
            text = value if isinstance(value, bytes) else str(value).encode()
            if record.rescued_error is None and record.key is not None and record.key not in (text, raw):
                error = InvalidJson(
                    f"this key column is {value!r:.60}, but the key is {record.key!r:.60}", self.schema.key_column
                )
                error.index = index
                raise error
        return [None if record.rescued_error is None else record.key for record in records]


def key_column_values(stored: pa.Array | pa.ChunkedArray, column: ColumnType) -> list[Any]:
    """Returns the values of a key column as tools show them: as bytes, strings or integers. A UUID is a string."""
    values: list[Any] = stored.to_pylist()
    return [value and str(uuid.UUID(bytes=value)) for value in values] if column.extension == UUID else values


def _in_milliseconds(value: Any) -> Any:
    """Truncates the timestamp of a record to milliseconds, as `Producer.produce` does."""
    if isinstance(value, str):
        return _BELOW_MILLISECONDS.sub("", value)
    return math.floor(value) if isinstance(value, Decimal) and MIN_TIMESTAMP_MS <= value <= MAX_TIMESTAMP_MS else value
