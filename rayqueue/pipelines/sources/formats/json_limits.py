"""The limits for a row of JSON. They are checked before the row is parsed, which takes up to 100 bytes for a value."""

from __future__ import annotations

import re
from collections.abc import Iterable

import numpy as np

MAX_JSON_DEPTH = 500
# The limit for the commas and the opening brackets outside of strings, which is about the number of values.
MAX_JSON_VALUES = 2_000_000

_STRING = re.compile(rb'"(?>[^"\\]++|\\.)*+"?', re.DOTALL)
_ALL_BUT_BRACKETS = bytes(set(range(256)) - set(b"[]{}"))
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")


class JsonTooComplex(ValueError):
    """A JSON text exceeds a limit."""


def check_json_limits(texts: Iterable[bytes]) -> None:
    """Raises `JsonTooComplex` if a text has too many values, or is nested too deeply."""
    for text in [text for text in texts if len(text) > 2 * MAX_JSON_DEPTH]:
        if len(text) > MAX_JSON_VALUES or text.count(b"[") + text.count(b"{") > MAX_JSON_DEPTH:
            _check_structure(text)


def _check_structure(text: bytes) -> None:
    # Each name and each string belongs to a value. The count bounds the memory for a text of very short strings.
    structure, strings = _STRING.subn(b"", text, count=2 * MAX_JSON_VALUES)
    if strings == 2 * MAX_JSON_VALUES or sum(map(structure.count, (b",", b"[", b"{"))) > MAX_JSON_VALUES:
        raise JsonTooComplex(
            f"The JSON has more than {MAX_JSON_VALUES:,} values, which is the limit for a row. If the rows are an "
            "array within an object, name it with the reader option field."
        )
    steps = np.frombuffer(structure.translate(_STEPS, _ALL_BUT_BRACKETS), np.int8)
    if steps[: 2 * MAX_JSON_VALUES].cumsum(dtype=np.int32).max(initial=0) > MAX_JSON_DEPTH:
        raise JsonTooComplex(f"The JSON is nested more than {MAX_JSON_DEPTH} levels deep, which is the limit.")
