"""The text templates of `topic consume` and `log dump`."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import click

from rayqueue.cli.options import unescape
from rayqueue.format.json.json_columns import encode_json
from rayqueue.record_text.printed_records import Record

Formatter = Callable[[Record], bytes]

_FIELDS: dict[str, Formatter] = {
    "%": lambda record: b"%",
    "t": lambda record: record.topic.encode(),
    "p": lambda record: b"%d" % record.partition,
    "o": lambda record: b"%d" % record.offset,
    "T": lambda record: b"%d" % record.timestamp,
    "k": lambda record: _to_bytes(record.key),
    "v": lambda record: _to_bytes(record.whole_value),
    "h": lambda record: b",".join(name.encode() + b"=" + _to_bytes(value) for name, value in record.headers or ()),
    "K": lambda record: b"%d" % (-1 if record.key is None else len(_to_bytes(record.key))),
    "V": lambda record: b"%d" % (-1 if record.value is None else len(_to_bytes(record.whole_value))),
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


def _to_bytes(value: Any) -> bytes:
    """Return bytes and strings unchanged, `None` as nothing, and all other values as JSON."""
    if value is None:
        return b""
    if isinstance(value, bytes):
        return value
    return value.encode() if isinstance(value, str) else encode_json(value)
