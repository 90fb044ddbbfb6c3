"""Escapes the characters that can control a terminal.

These are the C0 and C1 controls except the tab and the line feed, DEL, Unicode's line and paragraph separators, and the
bidirectional embeddings, overrides and isolates. A surrogate counts too, because Python can write it as a raw byte.
"""

from __future__ import annotations

import re

_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def escape_controls(text: str) -> str:
    r"""Replaces each control character with its escape in Python, such as `\x1b`. Lines and tabs are kept."""
    return _CONTROL.sub(lambda match: ascii(match[0])[1:-1], text)


def escape_controls_in_json(text: str) -> str:
    r"""Returns JSON with the same value and no control characters. JSON itself requires escapes only below U+0020."""
    # In valid JSON, a carriage return can only be white space between tokens.
    return _CONTROL.sub(lambda match: f"\\u{ord(match[0]):04x}", text.replace("\r", " "))


def printable(text: str, limit: int | None = None) -> str:
    """Escapes the line breaks and the control characters in a text from another client, and shortens it to a limit."""
    if limit is not None:
        text = text[: limit + 1]
    if not text.isprintable():
        text = "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)
    return text if limit is None or len(text) <= limit else text[: limit - 3] + "..."
