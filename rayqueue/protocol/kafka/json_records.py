"""The records of a typed topic as Kafka clients see them.

* The value is a JSON object with the topic's current columns, in the form that `json_columns` defines. A producer can
  also use the names that `former_names` translates.
* The key, the headers and a null value are stored as in an untyped topic.
* In a topic with a key column, the key is that column, as the bytes that rayqueue's producer hashes. Both kinds of
  producer therefore choose the same partition. See `log_schema.key_bytes`.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.config.topic import TopicConfig
from rayqueue.errors import InvalidRecord, RecordTooLarge
from rayqueue.format.batch_header import OPTIONAL_COLUMNS
from rayqueue.format.column_types import ColumnType, boolean_array
from rayqueue.format.former_names import ConflictingNames
from rayqueue.format.json_columns import MAX_CONVERSION_BYTES, InvalidJson, JsonRows, encode_json
from rayqueue.format.log_schema import LogSchema, key_bytes, parse_key
from rayqueue.format.projection import projection
from rayqueue.format.schemas import binary_array, timestamp_array
from rayqueue.protocol.kafka.records import KafkaRecords, key_and_header_columns

# The memory that the null and missing fields of one batch may take.
MAX_NULL_BYTES = 64 << 20
# The limit for the JSON of one record. The parser holds the GIL for a whole value, and so stops the event loop.
MAX_VALUE_BYTES = 4 << 20
# The text of a value is typically this many times larger than its Arrow form.
_VALUE_EXPANSION = 2
_TOO_LARGE = "A record is too large to convert to JSON. Read it with rayqueue's consumer."


class InvalidJsonRecord(InvalidRecord):
    """A record does not match the schema of a typed topic.

    Attributes:
        index: The position of the first invalid record in its batch.
    """

    def __init__(self, message: str, index: int = 0) -> None:
        super().__init__(message)
        self.index = index


@lru_cache(maxsize=256)
def json_codec(schema: LogSchema) -> JsonCodec:
    """Returns the codec for a schema version. Creating one can be slow, so this must not run on the event loop."""
    return JsonCodec(schema)


class JsonCodec:
    """Converts between Kafka's records and the columns of one version of a typed topic. It is thread-safe."""

    def __init__(self, schema: LogSchema) -> None:
        self._schema = schema
        columns = list(schema.declared.values())
        self._rows = JsonRows(columns)
        self._partial_rows = JsonRows([ColumnType(column.field.with_nullable(True)) for column in columns])
        self._required = [column.field.name for column in columns if not column.field.nullable]
        self._all_columns = tuple(schema.stored(OPTIONAL_COLUMNS).names)

    # Producing

    def to_batch(self, records: KafkaRecords, config: TopicConfig) -> pa.RecordBatch:
        """Returns the records as a batch that the log can store.

        In a topic with a key column, the key of a record must equal that column. If the value lacks the column, the key
        fills it. An integer column is an exception, because any eight bytes would be read as some number. Only the key
        of a tombstone fills it.

        A compacted topic rejects a record without a key even if its value has the key column, because the producer has
        chosen the partition of such a record at random.

        Raises:
            InvalidJsonRecord: A record does not match the schema.
            RecordTooLarge: A value exceeds `MAX_VALUE_BYTES`, or the null and missing fields exceed `MAX_NULL_BYTES`.
        """
        schema, keys, values = self._schema, records.keys, records.values
        if (longest := max(map(len, filter(None, values)), default=0)) > MAX_VALUE_BYTES:
            raise RecordTooLarge(
                f"A record has {longest} bytes of JSON, but the limit is {MAX_VALUE_BYTES}. Use rayqueue's producer."
            )
        if config.compacted and None in keys:
            raise InvalidJsonRecord("The record has no key, but the topic is compacted.", keys.index(None))
        columns = self._read_columns(keys, values)
        raw_keys, headers = key_and_header_columns(records)
        tombstones = boolean_array(np.array([value is None for value in values])) if None in values else None
        return schema.build_batch(
            columns,
            timestamp_array(records.timestamps),
            keys=None if schema.key_column else raw_keys,
            headers=headers,
            tombstones=tombstones,
        )

    def _read_columns(self, keys: list[bytes | None], values: list[bytes | None]) -> list[pa.Array]:
        schema = self._schema
        has_keys = bool(schema.key_column) and keys.count(None) < len(keys)
        has_tombstones = None in values

        def prepare(index: int, row: Any) -> Any:
            if type(row) is not dict:
                return row
            if schema.former_names is not None:
                try:
                    row = schema.former_names.translate_value(row)
                except ConflictingNames as error:
                    raise InvalidJson(str(error), error.path) from None
            if has_keys and (key := keys[index]) is not None:
                self._fill_key_column(row, key, is_tombstone=values[index] is None)
            if has_tombstones and values[index] is not None:
                for name in self._required:
                    if row.get(name) is None:
                        raise InvalidJson("the value is null or missing, but the field is not nullable", name)
            return row

        rows = self._partial_rows if has_tombstones else self._rows
        hook = prepare if has_keys or has_tombstones or schema.former_names is not None else None
        try:
            columns = rows.read([b"{}" if value is None else value for value in values], hook, MAX_NULL_BYTES)
        except InvalidJson as error:
            if has_keys:  # An earlier record may have the wrong key.
                self._read_columns(keys[: error.index], values[: error.index])
            raise InvalidJsonRecord(str(error), error.index) from None
        if has_keys:
            self._check_keys(keys, key_bytes(columns[list(schema.declared).index(schema.key_column)]))
        return columns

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
            raise InvalidJson(str(error), name) from None

    def _check_keys(self, keys: list[bytes | None], stored: pa.Array) -> None:
        if binary_array(keys).equals(stored):
            return
        for index, (key, expected) in enumerate(zip(keys, stored.to_pylist(), strict=True)):
            if key is not None and key != expected:
                raise InvalidJsonRecord(
                    f"Field {self._schema.key_column!r}: the record key is {key[:40]!r}, but this field is the topic's "
                    f"key column and requires the key {expected[:40]!r}.",
                    index,
                )

    # Fetching

    def to_records(
        self, stored: pa.RecordBatch, version: LogSchema, max_bytes: int
    ) -> tuple[pa.Array, pa.Array, pa.Array]:
        """Returns the keys, the values and the headers of the first rows of a batch. There is at least one row.

        Args:
            stored: The rows as they are stored, without offsets.
            version: Their schema version. The values have the columns of this codec's version.
            max_bytes: The approximate size at which to stop.

        Raises:
            RecordTooLarge: The conversion of the first row would take more than `MAX_CONVERSION_BYTES`.
        """
        schema, names = self._schema, self._schema.names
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
        return batch.column(names.key), binary_array(values), batch.column(names.headers)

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
