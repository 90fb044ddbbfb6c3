"""Records as the command line and the console print them.

`format.json.json_columns` defines the JSON form of the values, which `topic produce` reads back without loss.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
import pyarrow as pa

from rayqueue.client.conversion.decoding import column_to_storage
from rayqueue.client.conversion.record_layout import (
    HEADERS,
    KEY,
    RESCUED_ERROR,
    RESCUED_VALUE,
    TOMBSTONE,
    USER_COLUMNS,
    has_raw_values,
    key_column_of,
    split_types,
)
from rayqueue.client.record_text.input_records import key_column_values
from rayqueue.common.format.json.json_blocks import JsonBlocks
from rayqueue.common.format.json.json_columns import JsonRows, bytes_to_json, encode_json
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.common.format.schema.schemas import declared_type


class Record(NamedTuple):
    """A record to print.

    Attributes:
        key: Bytes, `None`, a decoded key, or the value of the key column. A rescued record never has the latter.
        value: Bytes, `None` for a tombstone, or the columns of a typed topic as a dict or as `msgspec.Raw`.
        value_type: The type of a value that a registry's schema has decoded.
        schema_id: The id of that schema.
        schema_version: The version with which the record is stored, or 0 if it is not to be printed.
        topic_id: The id of the topic that has this version, in hexadecimal, or "" if it is unknown.
    """

    topic: str
    partition: int
    offset: int
    timestamp: int
    key: Any
    value: Any
    headers: list[tuple[str, bytes | None]] | None
    rescued_value: bytes | None = None
    rescued_error: str | None = None
    value_type: str | None = None
    schema_id: int | None = None
    schema_version: int = 0
    topic_id: str = ""

    @property
    def whole_value(self) -> Any:
        """The value, or the original bytes if the columns have only a part of it."""
        return self.value if self.rescued_value is None else self.rescued_value


def format_json(record: Record) -> bytes:
    """Returns a record as one line of JSON."""
    return encode_json(json_fields(record)) + b"\n"


def json_fields(record: Record) -> dict[str, Any]:
    """Returns the fields of a record in their JSON form."""
    fields: dict[str, Any] = {
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        "timestamp": record.timestamp,
        "key": json_value(record.key),
        "value": json_value(record.value),
        "headers": json_headers(record.headers),
    }
    if record.rescued_error is not None:
        fields |= {"rescued_value": json_value(record.rescued_value), "rescued_error": record.rescued_error}
    if record.schema_id is not None:
        fields |= {"value_type": record.value_type, "schema_id": record.schema_id}
    if record.schema_version:
        fields |= {"topic_id": record.topic_id, "schema_version": record.schema_version}
    return fields


def table_records(
    table: pa.Table, declared: Mapping[str, ColumnType] | None = None, *, as_text: bool = False
) -> Iterator[Record]:
    """Converts a table with the columns that `record_layout` describes to records.

    Args:
        table: The records.
        declared: The declared types of the user's columns, if the table has only their storage types.
        as_text: Whether the columns of a record become `msgspec.Raw` instead of a dict, which is much faster.
    """
    table, types = split_types(table)
    positions = [table.column(index).to_pylist() for index in range(3)]
    positions.append(table.column(3).cast(pa.int64()).to_pylist())
    if key_column_of(table.schema) is None:
        return map(Record, *positions, *(table[name].to_pylist() for name in ("key", "value", "headers")))

    kinds = declared or _declared_types(table)
    values = _typed_values(table, kinds, _to_raw if as_text else _to_dicts)
    others = [*(table.columns[position] for position in (HEADERS, RESCUED_VALUE, RESCUED_ERROR)), *types]
    return map(Record, *positions, typed_keys(table, kinds), values, *map(_to_list, others))


def whole_values(table: pa.Table) -> list[bytes | None]:
    """Returns only the `Record.whole_value` of each record of a table. The columns of a record become JSON."""
    table, _ = split_types(table)
    if key_column_of(table.schema) is None:
        return _to_list(table["value"])
    values = _typed_values(table, _declared_types(table), _to_texts)
    rescued_values = _to_list(table.columns[RESCUED_VALUE])
    return [value if rescued is None else rescued for value, rescued in zip(values, rescued_values, strict=True)]


def _declared_types(table: pa.Table) -> dict[str, ColumnType]:
    return {field.name: declared_type(field) for field in list(table.schema)[USER_COLUMNS]}


def _typed_values(
    table: pa.Table, kinds: Mapping[str, ColumnType], convert: Callable[[pa.Table, Sequence[ColumnType]], list[Any]]
) -> list[Any]:
    """Returns `Record.value` for each record of a typed topic. `convert` receives the user's columns as stored."""
    if has_raw_values(table.schema):
        rows = table["value"].to_pylist()
    else:
        stored = pa.table({name: column_to_storage(table[name], kind) for name, kind in kinds.items()})
        rows = convert(stored, list(kinds.values()))
    tombstones = _to_list(table.columns[TOMBSTONE])
    return [None if is_tombstone else row for row, is_tombstone in zip(rows, tombstones, strict=True)]


def _to_dicts(stored: pa.Table, kinds: Sequence[ColumnType]) -> list[dict[str, Any]]:
    json_rows = JsonRows(kinds)
    return [row for batch in stored.to_batches() for row in json_rows.write(batch.columns)]


def _to_texts(stored: pa.Table, kinds: Sequence[ColumnType]) -> list[bytes]:
    blocks = JsonBlocks(kinds)
    texts: list[bytes] = []
    for batch in stored.to_batches():
        texts += blocks.write(batch) or map(encode_json, _to_dicts(pa.Table.from_batches([batch]), kinds))
    return texts


def _to_raw(stored: pa.Table, kinds: Sequence[ColumnType]) -> list[msgspec.Raw]:
    return list(map(msgspec.Raw, _to_texts(stored, kinds)))


def typed_keys(table: pa.Table, declared: Mapping[str, ColumnType]) -> list[Any]:
    """Returns `Record.key` for each record of a typed topic."""
    keys = printed_keys(table.field(table.num_columns + KEY), table.columns[KEY])
    key_column = key_column_of(table.schema)
    if not key_column:
        return keys
    kind = declared[key_column]
    own = key_column_values(column_to_storage(table[key_column], kind), kind)
    errors = _to_list(table.columns[RESCUED_ERROR])
    return [value if error is None else key for value, key, error in zip(own, keys, errors, strict=True)]


def printed_keys(field: pa.Field, column: pa.ChunkedArray) -> list[Any]:
    """Returns the bytes of the keys, or the JSON form of decoded keys."""
    if field.type == pa.binary():
        return _to_list(column)
    kind = declared_type(field)
    json_rows = JsonRows([kind])
    return [row[field.name] for chunk in column_to_storage(column, kind).chunks for row in json_rows.write([chunk])]


def _to_list(column: pa.ChunkedArray) -> list[Any]:
    return [None] * len(column) if column.null_count == len(column) else column.to_pylist()


def json_headers(headers: list[tuple[str, bytes | None]] | None) -> list[list[Any]]:
    """Returns the JSON form of a record's headers."""
    return [[name, json_value(value)] for name, value in headers or ()]


def json_value(value: Any) -> Any:
    """Returns the JSON form of a key or a value of a `Record`."""
    return bytes_to_json(value) if isinstance(value, bytes) else value
