"""The records of a typed topic as Kafka clients see them.

* The value is a JSON object with the topic's columns, in the form that `json_columns` defines.
* The key is the key column, as the bytes that rayqueue's producer hashes. Both kinds of producer therefore choose the
  same partition. A string is UTF-8, and an integer is 8 big-endian bytes, as with Kafka's `LongSerializer`.
* A tombstone is a row in which only the key column is not null. Compaction uses the same definition.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.errors import InvalidRecord, RecordTooLarge
from rayqueue.format.column_types import fixed_width_values, validity
from rayqueue.format.json_columns import MAX_CONVERSION_BYTES, InvalidJson, JsonRows, encode_json
from rayqueue.format.schemas import binary_array, data_fields, declared_type

# The memory that the null and missing fields of one batch may take.
MAX_NULL_BYTES = 64 << 20
# The limit for the JSON of one record. The parser holds the GIL for a whole value, and so stops the event loop.
MAX_VALUE_BYTES = 4 << 20
# The text of a value is typically this many times larger than its Arrow form.
_VALUE_EXPANSION = 2
_INTEGER_KEY_BYTES = 8


class InvalidJsonRecord(InvalidRecord):
    """A record does not match the schema of a typed topic.

    Attributes:
        index: The position of the first invalid record in its batch.
    """

    def __init__(self, message: str, index: int = 0) -> None:
        super().__init__(message)
        self.index = index


class JsonCodec:
    """Converts between Kafka's keys and values and the columns of one typed topic. It is thread-safe.

    Args:
        log_schema: The topic's log schema.
        key_column: The name of the key column, or "" if the topic has none.
    """

    def __init__(self, log_schema: pa.Schema, key_column: str) -> None:
        fields = data_fields(log_schema)
        self._rows = JsonRows([declared_type(field) for field in fields])
        self._key_name = key_column
        self._key_index = log_schema.get_field_index(key_column) if key_column else None
        self._key_type = log_schema.field(key_column).type if key_column else pa.null()
        self._has_tombstones = bool(key_column) and len(fields) > 1

    def to_columns(
        self, keys: list[bytes | None], values: list[bytes | None], require_keys: bool = False
    ) -> list[pa.Array]:
        """Returns the columns of the log schema without the record timestamp.

        The key of a record fills the key column if the value lacks it. If both are present, they must be equal.

        Args:
            keys: The key of each record.
            values: The JSON text of each record, or None for a tombstone.
            require_keys: Whether to reject a record without a key, even if its value has the key column. A compacted
                topic needs this, because the producer has chosen the partition of such a record at random.

        Raises:
            InvalidJsonRecord: A record does not match the schema.
            RecordTooLarge: A value exceeds `MAX_VALUE_BYTES`, or the null and missing fields exceed `MAX_NULL_BYTES`.
        """
        if (longest := max(map(len, filter(None, values)), default=0)) > MAX_VALUE_BYTES:
            raise RecordTooLarge(
                f"A record has {longest} bytes of JSON, but the limit is {MAX_VALUE_BYTES}. Use rayqueue's producer."
            )

        def add_key(index: int, row: Any) -> Any:
            key = keys[index]
            if values[index] is None and (key is None or not self._has_tombstones):
                raise InvalidJson("A null value is a tombstone, which needs a key, a key column and another column")
            if key is None:
                if require_keys:
                    raise InvalidJson("The record has no key, but the topic is compacted")
            elif type(row) is dict:
                value = self._parse_key(key)
                if row.get(self._key_name) is None:
                    row[self._key_name] = value
            return row

        has_keys = keys.count(None) < len(keys)
        hook = add_key if has_keys or require_keys or None in values else None
        try:
            columns = self._rows.read([b"{}" if value is None else value for value in values], hook, MAX_NULL_BYTES)
        except InvalidJson as error:
            if has_keys:  # An earlier record may have the wrong key.
                self.to_columns(keys[: error.index], values[: error.index])
            raise InvalidJsonRecord(str(error), error.index) from None
        if has_keys and self._key_index is not None:
            self._check_keys(keys, _key_bytes(columns[self._key_index]))
        return columns

    def estimate_size(self, batch: pa.RecordBatch) -> int:
        """Returns the approximate size of the result of `to_records`, in bytes."""
        return _VALUE_EXPANSION * batch.nbytes + self._rows.names_size(batch.columns[:-1])

    def convertible_rows(self, batch: pa.RecordBatch) -> int:
        """Returns the number of leading rows that one call of `to_records` can convert. It can be 0."""
        ends = self._rows.conversion_sizes(batch.columns[:-1]).cumsum()
        return int(np.searchsorted(ends, MAX_CONVERSION_BYTES, "right"))

    def to_records(self, batch: pa.RecordBatch) -> tuple[pa.Array, pa.Array]:
        """Returns the keys and the JSON values of a batch with the log schema, as binary arrays.

        Raises:
            RecordTooLarge: The conversion would take more than `MAX_CONVERSION_BYTES`.
        """
        columns = batch.columns[:-1]
        if self.convertible_rows(batch) < batch.num_rows:
            raise RecordTooLarge("The records are too large to convert to JSON. Read them with rayqueue's consumer.")
        rows = self._rows.write(columns)
        values: list[bytes | None] = list(map(encode_json, rows))
        if self._key_index is None:
            return pa.nulls(len(rows), pa.binary()), binary_array(values)
        keys = _key_bytes(columns.pop(self._key_index))
        if self._has_tombstones and all(column.null_count for column in columns):
            for index, row in enumerate(rows):
                if row.pop(self._key_name) is not None and all(value is None for value in row.values()):
                    values[index] = None
        return keys, binary_array(values)

    def _parse_key(self, key: bytes) -> bytes | str | int:
        """Returns the value of the key column for a record key."""
        kind = self._key_type
        if self._key_index is None:
            raise InvalidJson("The record has a key, but the topic has no key column to store it")
        if pa.types.is_string(kind) or pa.types.is_large_string(kind):
            try:
                return key.decode()
            except UnicodeDecodeError:
                raise InvalidJson("the record key is not valid UTF-8", self._key_name) from None
        if not pa.types.is_integer(kind):
            return key
        if len(key) != _INTEGER_KEY_BYTES:
            raise InvalidJson(
                f"the key of an integer column must be {_INTEGER_KEY_BYTES} big-endian bytes, as Kafka's "
                f"LongSerializer writes them, but the record key is {key[:40]!r}",
                self._key_name,
            )
        return int.from_bytes(key, "big", signed=kind != pa.uint64())

    def _check_keys(self, keys: list[bytes | None], stored: pa.Array) -> None:
        if binary_array(keys).equals(stored):
            return
        for index, (key, expected) in enumerate(zip(keys, stored.to_pylist(), strict=True)):
            if key is not None and key != expected:
                raise InvalidJsonRecord(
                    f"Field {self._key_name!r}: the record key is {key[:40]!r}, but this field is the topic's key "
                    f"column and requires the key {expected[:40]!r}.",
                    index,
                )


def _key_bytes(column: pa.Array) -> pa.Array:
    """Returns the record keys for a key column, as a binary array."""
    if pa.types.is_integer(column.type):
        numbers = column.cast(pa.int64(), safe=False)
        swapped = pa.py_buffer(fixed_width_values(numbers, np.dtype(np.int64)).astype(">i8"))
        bitmap = pa.py_buffer(np.packbits(validity(column), bitorder="little")) if column.null_count else None
        column = pa.Array.from_buffers(pa.binary(_INTEGER_KEY_BYTES), len(column), [bitmap, swapped])
    return column.cast(pa.binary())
