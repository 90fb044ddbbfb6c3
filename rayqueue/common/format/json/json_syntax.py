"""Advice for text that is not JSON, but has a form that people often take for it."""

from __future__ import annotations

import re

_FORMS = (
    (
        re.compile(rb"[-+]?(?:NaN|Infinity)\b"),
        'JSON has no NaN or Infinity, although Python writes them. Write null, or the strings "NaN", "Infinity" and '
        '"-Infinity"',
    ),
    (re.compile(rb"```|~~~"), "It has a Markdown fence. Remove the fence"),
    (re.compile(rb"//|/\*|#"), "JSON has no comments. Remove the comment"),
    (re.compile(rb"'|(?:None|True|False)\b"), "It seems to be the text of a Python value. Write it with json.dumps"),
)
_POSITION = re.compile(r"\(byte (\d+)\)$")


def advice_at(text: bytes, position: int) -> str:
    """Returns sentences without the last period about the invalid text at a position, or ""."""
    return next((advice for form, advice in _FORMS if form.match(text, position)), "")


def explain_syntax_error(text: bytes, error: Exception) -> str:
    """Returns the message of msgspec's error for a text, with advice if there is any. It has no final period.

    For example, `{"km": NaN}` gives "JSON is malformed: invalid character (byte 7). JSON has no NaN or ...".
    """
    match = _POSITION.search(str(error))
    # After trailing characters, msgspec reports the position behind the first of them.
    advice = match and (advice_at(text, int(match[1])) or advice_at(text, max(int(match[1]) - 1, 0)))
    return f"{error}. {advice}" if advice else str(error)
