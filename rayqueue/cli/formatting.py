"""Formatting of records as text or JSON for `topic consume` and `log dump`.

`format.json_columns` defines the JSON form of the values, which `json_input` reads back without loss.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import click
import pyarrow as pa

from rayqueue.cli.options import unescape
from rayqueue.client.values.decoding import column_to_storage
from rayqueue.client.values.tables import LEADING_COLUMNS
from rayqueue.format.column_types import UUID
from rayqueue.format.json_columns import JsonRows, bytes_to_json, encode_json
from rayqueue.format.schemas import declared_type


class Record(NamedTuple):
    """A record to print. Its value is bytes, `None`, or a dict of the columns of a typed topic."""

    topic: str
    partition: int
    offset: int
    timestamp: int
    key: Any
    value: Any
    headers: list[tuple[str, bytes | None]] | None


Formatter = Callable[[Record], bytes]

_FIELDS: dict[str, Formatter] = {
    "%": lambda record: b"%",
    "t": lambda record: record.topic.encode(),
    "p": lambda record: b"%d" % record.partition,
    "o": lambda record: b"%d" % record.offset,
    "T": lambda record: b"%d" % record.timestamp,
    "k": lambda record: _to_bytes(record.key),
    "v": lambda record: _to_bytes(record.value),
    "h": lambda record: b",".join(name.encode() + b"=" + _to_bytes(value) for name, value in record.headers or ()),
    "K": lambda record: b"%d" % (-1 if record.key is None else len(_to_bytes(record.key))),
    "V": lambda record: b"%d" % (-1 if record.value is None else len(_to_bytes(record.value))),
}
_FIELDS |= {"s": _FIELDS["v"], "S": _FIELDS["V"]}  # The names in kcat.


def compile_format(template: str) -> Formatter:
    r"""Return a function that formats a record according to a template such as `%k %v\n`.

    Raises:
        click.BadParameter: The template contains an unknown field or escape.
    """
    parts = [_compile_part(part) for part in re.findall(r"%.?|[^%]+", template, re.DOTALL)]
    return lambda record: b"".join([part(record) for part in parts])


def _compile_part(part: str) -> Formatter:
    if not part.startswith("%"):
        literal = unescape(part)
        return lambda record: literal
    if part[1:] not in _FIELDS:
        raise click.BadParameter(f"Unknown field {part!r}. The fields are %t, %p, %o, %T, %k, %v, %h, %K, %V and %%.")
    return _FIELDS[part[1:]]


def format_json(record: Record) -> bytes:
    """Format a record as one line of JSON."""
    fields = {
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        "timestamp": record.timestamp,
        "key": _json_value(record.key),
        "value": _json_value(record.value),
        "headers": [[name, _json_value(value)] for name, value in record.headers or ()],
    }
    return encode_json(fields) + b"\n"


def table_records(table: pa.Table, key_column: Callable[[str], str | None]) -> Iterator[Record]:
    """Convert a table from `Consumer.consume_arrow` to records.

    Args:
        table: The records, with all columns. It can combine several topics that have the same columns.
        key_column: Returns the key column of a typed topic, "" if it has none, or `None` for an untyped topic.
    """
    topics, partitions, offsets = (table.column(index).to_pylist() for index in range(3))
    timestamps = table.column(3).cast(pa.int64()).to_pylist()
    key_columns = {topic: key_column(topic) for topic in set(topics)}
    nulls = [None] * table.num_rows
    if None in key_columns.values():
        keys, values, headers = (table[name].to_pylist() for name in ("key", "value", "headers"))
    else:
        kinds = {field.name: declared_type(field) for field in list(table.schema)[LEADING_COLUMNS:]}
        stored = {name: column_to_storage(table[name], kind) for name, kind in kinds.items()}
        json_rows = JsonRows(list(kinds.values()))
        values = [row for batch in pa.table(stored).to_batches() for row in json_rows.write(batch.columns)]
        key_values = {"": nulls}
        for name in filter(None, key_columns.values()):
            is_uuid = kinds[name].extension == UUID
            key_values[name] = [row[name] for row in values] if is_uuid else stored[name].to_pylist()
        keys, headers = [key_values[key_columns[topic] or ""][index] for index, topic in enumerate(topics)], nulls
    return map(Record, topics, partitions, offsets, timestamps, keys, values, headers)


def _to_bytes(value: Any) -> bytes:
    """Return bytes and strings unchanged, `None` as nothing, and all other values as JSON."""
    if value is None:
        return b""
    if isinstance(value, bytes):
        return value
    return value.encode() if isinstance(value, str) else encode_json(value)


def _json_value(value: Any) -> Any:
    return bytes_to_json(value) if isinstance(value, bytes) else value
