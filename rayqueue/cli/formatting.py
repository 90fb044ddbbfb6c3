"""The lines that `topic consume`, `topic get` and `log dump` print. They are exact, except on a terminal."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import click
import pyarrow as pa

from rayqueue.cli.options import unescape
from rayqueue.client.record_text.printed_records import Record, format_json, json_fields, table_records, whole_values
from rayqueue.common.format.json.json_columns import encode_json
from rayqueue.common.text.control_characters import escape_controls, escape_controls_in_json

Formatter = Callable[[Record], bytes]


def _fields(convert: Callable[[Any], bytes]) -> dict[str, Formatter]:
    """Return the fields of a template by their letters. `convert` formats a key or a value."""
    fields: dict[str, Formatter] = {
        "%": lambda record: b"%",
        "t": lambda record: convert(record.topic),
        "p": lambda record: b"%d" % record.partition,
        "o": lambda record: b"%d" % record.offset,
        "T": lambda record: b"%d" % record.timestamp,
        "k": lambda record: convert(record.key),
        "v": lambda record: convert(record.whole_value),
        "h": lambda record: b",".join(convert(name) + b"=" + convert(value) for name, value in record.headers or ()),
        "K": lambda record: b"%d" % (-1 if record.key is None else len(_to_bytes(record.key))),
        "V": lambda record: b"%d" % (-1 if record.value is None else len(_to_bytes(record.whole_value))),
    }
    return fields | {"s": fields["v"], "S": fields["V"]}  # The names in kcat.


class Template:
    r"""A template such as `%k %v\n`.

    Raises:
        click.BadParameter: The template contains an unknown field or escape.
    """

    def __init__(self, text: str) -> None:
        self._exact = _compile(text, _fields(_to_bytes))
        self._escaped = _compile(text, _fields(_to_terminal))

    def formatter(self, is_terminal: bool) -> Formatter:
        """Return a function that formats a record. On a terminal, only the template's own text can control it."""
        return self._escaped if is_terminal else self._exact


def json_formatter(is_terminal: bool) -> Formatter:
    """Return a function that formats a record as one line of JSON. The line has the same value on a terminal."""
    return (lambda record: _to_terminal(json_fields(record)) + b"\n") if is_terminal else format_json


def choose_formatter(template: Template | None, as_json: bool, is_terminal: bool) -> Formatter:
    """Return the formatter for the options `--format` and `--json`. The default prints the value on its own line."""
    if as_json:
        return json_formatter(is_terminal)
    if template is None and not is_terminal:
        return _value_line
    return (template or Template(r"%v\n")).formatter(is_terminal)


def format_table(table: pa.Table, formatter: Formatter) -> bytes:
    """Return the output for all records of a table."""
    if formatter is _value_line:  # Creating the records would take longer than writing their values.
        return b"\n".join([*(value or b"" for value in whole_values(table)), b""])
    return b"".join(map(formatter, table_records(table, as_text=True)))


def _value_line(record: Record) -> bytes:
    return _to_bytes(record.whole_value) + b"\n"


def _compile(template: str, fields: dict[str, Formatter]) -> Formatter:
    parts = [_compile_part(part, fields) for part in re.findall(r"%.?|[^%]+", template, re.DOTALL)]
    return lambda record: b"".join([part(record) for part in parts])


def _compile_part(part: str, fields: dict[str, Formatter]) -> Formatter:
    if not part.startswith("%"):
        literal = unescape(part)
        return lambda record: literal
    if part[1:] not in fields:
        raise click.BadParameter(f"Unknown field {part!r}. The fields are %t, %p, %o, %T, %k, %v, %h, %K, %V and %%.")
    return fields[part[1:]]


def _to_bytes(value: Any) -> bytes:
    """Return bytes and strings unchanged, `None` as nothing, and all other values as JSON."""
    if value is None:
        return b""
    if isinstance(value, bytes):
        return value
    return value.encode() if isinstance(value, str) else encode_json(value)


def _to_terminal(value: Any) -> bytes:
    """Return the result of `_to_bytes`, with escapes for control characters and for bytes that are not UTF-8."""
    escape = escape_controls if isinstance(value, (bytes, str)) else escape_controls_in_json
    return escape(_to_bytes(value).decode(errors="backslashreplace")).encode()
