"""The records of a typed topic as Kafka clients see them.

* The value is a JSON object with the topic's current columns, in the form that `json_columns` defines. A producer can
  also use the names that `former_names` translates.
* The key, the headers and a null value are stored as in an untyped topic.
* In a topic with a key column, the key is that column, as the bytes that rayqueue's producer hashes. Both kinds of
  producer therefore choose the same partition. See `log_schema.key_bytes`.
* With `schema.validation=lenient`, a record that does not fit is *rescued*. The fields that fit become columns, and the
  value's bytes and the reason are stored with them. A consumer receives those bytes, which are never parsed again.

This module defines the conversion. The extension in `format.codec` has the same result for the records that it accepts.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.batch_header import OPTIONAL_COLUMNS
from rayqueue.common.format.json.json_columns import (
    MAX_CONVERSION_BYTES,
    NULL_IN_REQUIRED_FIELD,
    InvalidJson,
    JsonRows,
    RowHook,
    encode_json,
    is_unchecked,
)
from rayqueue.common.format.log.projection import projection
from rayqueue.common.format.schema.column_types import ColumnType, boolean_array
from rayqueue.common.format.schema.former_names import ConflictingNames
from rayqueue.common.format.schema.log_schema import LogSchema, key_bytes, parse_key
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA, binary_array
from rayqueue.errors import InvalidRecord, RecordTooLarge

# The memory that the null and missing fields of one batch may take.
MAX_NULL_BYTES = 64 << 20
# The limit for the JSON of one record. The parser holds the GIL for a whole value, and so stops the event loop.
MAX_VALUE_BYTES = 4 << 20
# The text of a value is typically this many times larger than its Arrow form.
_VALUE_EXPANSION = 2
MISSING_KEY = "The record has no key, but the topic is compacted."
_OTHER_KEY = "the record key differs from this field, which is the topic's key column"
_TOO_LARGE = "A record is too large to convert to JSON. Read it with rayqueue's consumer."


class InvalidJsonRecord(InvalidRecord):
    """A record does not match the schema of a typed topic.

    Attributes:
        index: The position of the first invalid record in its batch.
    """

    def __init__(self, message: str, index: int = 0) -> None:
        super().__init__(message)
        self.index = index


class JsonCodec:
    """Converts between Kafka's records and the columns of one version of a typed topic. It is thread-safe.

    Creating a codec can be slow, so that must not happen on the event loop.
    """

    def __init__(self, schema: LogSchema) -> None:
        self._schema = schema
        columns = list(schema.declared.values())
        self._rows = JsonRows(columns)
        self._partial_rows = JsonRows([ColumnType(column.field.with_nullable(True)) for column in columns])
        self._required = [column.field.name for column in columns if not column.field.nullable]
        self._all_columns = tuple(schema.stored(OPTIONAL_COLUMNS).names)

    # Producing

    def to_batch(self, records: pa.RecordBatch, config: TopicConfig, limits_values: bool = True) -> pa.RecordBatch:
        """Converts records with the default schema to a batch that the topic's log can store.

        In a topic with a key column, the key of a record must equal that column. If the value lacks the column, the key
        fills it. An integer column is an exception, because any eight bytes would be read as some number. Only the key
        of a tombstone fills it.

        A compacted topic rejects a record without a key even if its value has the key column, because the producer has
        chosen the partition of such a record at random.

        `MAX_VALUE_BYTES` protects a server's event loop. A client can omit that check with `limits_values`.

        Raises:
            InvalidJsonRecord: A record lacks its key, or does not match the schema of a strict topic.
            RecordTooLarge: A value exceeds `MAX_VALUE_BYTES`, or the null and missing fields exceed `MAX_NULL_BYTES`.
        """
        schema = self._schema
        raw_keys, raw_values, headers, timestamps = records.columns
        keys, values = raw_keys.to_pylist(), raw_values.to_pylist()
        longest = max(map(len, filter(None, values)), default=0)
        if limits_values and longest > MAX_VALUE_BYTES:
            raise RecordTooLarge(
                f"A record has {longest} bytes of JSON, but the limit is {MAX_VALUE_BYTES}. Use rayqueue's producer."
            )
        if config.compacted and None in keys:
            raise InvalidJsonRecord(MISSING_KEY, keys.index(None))
        is_lenient = config.schema_validation == "lenient"
        reasons: dict[int, str] = {}
        other_keys: dict[int, bytes | None] = {}
        try:
            columns = self._read_strictly(keys, values, find_first=not is_lenient)
        except InvalidJsonRecord:
            if not is_lenient:
                raise
            columns, reasons, other_keys = self._read_leniently(keys, values)

        if schema.key_column:
            raw_keys = (
                binary_array([keys[row] if row in other_keys else None for row in range(len(keys))])
                if other_keys
                else None
            )
        return schema.build_batch(
            columns,
            timestamps,
            keys=raw_keys,
            headers=headers,
            tombstones=boolean_array(np.array([value is None for value in values])) if None in values else None,
            rescued=_rescued_columns(values, reasons) if reasons else None,
        )

    def find_misfits(self, records: pa.RecordBatch) -> dict[int, str]:
        """Returns the reason for each record that does not match the schema. It costs as much as a lenient conversion.

        If the batch has very many invalid values, the result can lack some of their records.

        Raises:
            RecordTooLarge: The null, missing and invalid fields exceed `MAX_NULL_BYTES`.
        """
        _, reasons, _ = self._read_leniently(records.column(0).to_pylist(), records.column(1).to_pylist())
        return {row: reason for row, reason in reasons.items() if not is_unchecked(reason)}

    def _read_leniently(
        self, keys: list[bytes | None], values: list[bytes | None]
    ) -> tuple[list[pa.Array], dict[int, str], dict[int, bytes | None]]:
        """Returns the columns, the reason for each row that does not fit, and the result of `_keys_that_differ`."""
        hook = self._row_hook(keys, values, checks_required=True)
        columns, reasons = self._partial_rows.read_leniently(_texts(values), hook, MAX_NULL_BYTES)
        other_keys = self._keys_that_differ(keys, columns)
        reasons = dict.fromkeys(other_keys, f"Field {self._schema.key_column!r}: {_OTHER_KEY}.") | reasons
        return columns, reasons, other_keys

    def _read_strictly(self, keys: list[bytes | None], values: list[bytes | None], find_first: bool) -> list[pa.Array]:
        has_tombstones = None in values
        rows = self._partial_rows if has_tombstones else self._rows
        hook = self._row_hook(keys, values, has_tombstones)
        try:
            columns = rows.read(_texts(values), hook, MAX_NULL_BYTES, find_first)
        except InvalidJson as error:
            if find_first and self._schema.key_column and error.index:  # An earlier record may have the wrong key.
                self._read_strictly(keys[: error.index], values[: error.index], find_first)
            raise InvalidJsonRecord(str(error), error.index) from None
        if other_keys := self._keys_that_differ(keys, columns):
            row, expected = min(other_keys.items())
            raise InvalidJsonRecord(
                f"Field {self._schema.key_column!r}: {_OTHER_KEY}. The key is {keys[row]!r:.60}, but the field "
                f"requires {expected!r:.60}.",
                row,
            )
        return columns

    def _row_hook(self, keys: list[bytes | None], values: list[bytes | None], checks_required: bool) -> RowHook | None:
        """Returns the function that translates former names and fills the key column, or None if it has no work.

        Args:
            keys: The key of each record.
            values: The value of each record.
            checks_required: Whether the function also rejects nulls in required columns, except in tombstones.
        """
        former_names = self._schema.former_names
        has_keys = bool(self._schema.key_column) and keys.count(None) < len(keys)
        required = self._required if checks_required else []

        def prepare(index: int, row: Any) -> Any:
            if type(row) is not dict:
                return row
            if former_names is not None:
                try:
                    translated = former_names.translate_value(row)
                except ConflictingNames as error:
                    raise InvalidJson(str(error), error.path) from None
                row.clear()
                row.update(translated)
            if has_keys and (key := keys[index]) is not None:
                self._fill_key_column(row, key, is_tombstone=values[index] is None)
            for name in required if values[index] is not None else ():
                if row.get(name) is None:
                    raise InvalidJson(NULL_IN_REQUIRED_FIELD, name)
            return row

        return prepare if has_keys or required or former_names is not None else None

    def _fill_key_column(self, row: dict[str, Any], key: bytes, is_tombstone: bool) -> None:
        name = self._schema.key_column
        if row.get(name) is not None:
            return
        kind = self._schema.declared[name].storage
        if pa.types.is_integer(kind) and not is_tombstone:
            raise InvalidJson("the value must contain the key column, because a key is not read as a number", name)
        try:
            row[name] = parse_key(key, kind)
        except ValueError as error:
            raise InvalidJson(str(error), name, summary="the record key does not fit the key column") from None

    def _keys_that_differ(self, keys: list[bytes | None], columns: list[pa.Array]) -> dict[int, bytes | None]:
        """Returns the rows whose key differs from the key column, each with the key that the column requires."""
        schema = self._schema
        if not schema.key_column or keys.count(None) == len(keys):
            return {}
        stored = key_bytes(columns[list(schema.declared).index(schema.key_column)])
        if binary_array(keys).equals(stored):
            return {}
        pairs = enumerate(zip(keys, stored.to_pylist(), strict=True))
        return {row: expected for row, (key, expected) in pairs if key is not None and key != expected}

    # Fetching

    def to_records(self, stored: pa.RecordBatch, version: LogSchema, max_bytes: int) -> pa.RecordBatch:
        """Converts the first rows of a batch to records with the default schema. It converts at least one row.

        Args:
            stored: The rows as they are stored, without offsets.
            version: Their schema version. The values have the columns of this codec's version.
            max_bytes: The approximate size at which to stop.

        Raises:
            RecordTooLarge: The conversion of the first row would take more than `MAX_CONVERSION_BYTES`.
        """
        if not stored.num_rows:
            return pa.RecordBatch.from_arrays(
                [pa.nulls(0, kind) for kind in DEFAULT_SCHEMA.types], schema=DEFAULT_SCHEMA
            )
        schema = self._schema
        names = self._schema.names
        selected = projection(version, version.attributes_of(stored), schema, self._all_columns)
        size = _VALUE_EXPANSION * stored.nbytes + selected.added_bytes(stored)
        stored = stored.slice(0, max(1, stored.num_rows * max_bytes // max(1, size)))
        while selected.added_bytes(stored) > MAX_NULL_BYTES:
            if stored.num_rows == 1:
                raise RecordTooLarge(_TOO_LARGE)
            stored = stored.slice(0, stored.num_rows // 2)
        batch = selected.apply(stored)
        batch = batch.slice(0, self._convertible_rows(batch, max_bytes))

        values: list[bytes | None] = list(map(encode_json, self._rows.write(batch.columns[: len(schema.declared)])))
        for index in np.flatnonzero(schema.tombstones(batch)).tolist():
            values[index] = None
        if (rescued := batch.column(names.rescued_value)).null_count < len(rescued):
            values = [value if raw is None else raw for value, raw in zip(values, rescued.to_pylist(), strict=True)]
        columns = [
            batch.column(names.key),
            binary_array(values),
            *batch.select([names.headers, names.timestamp]).columns,
        ]
        return pa.RecordBatch.from_arrays(columns, schema=DEFAULT_SCHEMA)

    def _convertible_rows(self, batch: pa.RecordBatch, max_bytes: int) -> int:
        """Returns the number of leading rows whose JSON is about `max_bytes`, and which one call can convert."""
        columns = batch.columns[: len(self._schema.declared)]
        size = _VALUE_EXPANSION * sum(column.nbytes for column in columns) + self._rows.names_size(columns)
        rows = max(1, batch.num_rows * max_bytes // max(1, size))
        ends = self._rows.conversion_sizes([column.slice(0, rows) for column in columns]).cumsum()
        convertible = int(np.searchsorted(ends, MAX_CONVERSION_BYTES, "right"))
        if not convertible:
            raise RecordTooLarge(_TOO_LARGE)
        return convertible


def _texts(values: list[bytes | None]) -> list[bytes]:
    """Returns the JSON of each record. A tombstone has no fields."""
    return [b"{}" if value is None else value for value in values]


def _rescued_columns(values: list[bytes | None], reasons: dict[int, str]) -> tuple[pa.Array, pa.Array]:
    rescued = [value if row in reasons else None for row, value in enumerate(values)]
    errors = [reasons[row].encode() if row in reasons else None for row in range(len(values))]
    return binary_array(rescued), binary_array(errors).view(pa.string())
