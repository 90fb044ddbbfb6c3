"""Shortens the text of errors and logs."""

from __future__ import annotations

import re
import reprlib
import sys
from itertools import takewhile

from rayqueue.common.text.passwords import without_passwords

MAX_WHOLE_CHARACTERS = 20_000
# A traceback keeps more than a message, because its last frames precede the message.
TRACEBACK_END_CHARACTERS = 8_000

# The text beyond a cut that shows whether the cut divides a password.
_CONTEXT_CHARACTERS = 8_000
# A text stays whole, because only `excerpt` can shorten it without exposing a part of a password.
_PRINTER = reprlib.Repr(maxlist=20, maxtuple=20, maxdict=20, maxstring=sys.maxsize, maxother=sys.maxsize)
_PARTIAL_WORD = re.compile(r"""^[^\s&;'"]+""")


def excerpt(text: str, end_characters: int = 1_000) -> str:
    """Hides the passwords in a text, and omits its middle if it has more than `MAX_WHOLE_CHARACTERS`.

    The time does not depend on the length of the omitted part, so call this function before any other work on a text.
    The end never starts inside a very long word, which could be a password whose name was omitted::

        acks must be 0, 1 or -1, not 'xxxxxxxx [shortened from 10000032 characters] '.

    Args:
        text: The text.
        end_characters: The number of characters that each end of a long text keeps at most.
    """
    if len(text) <= MAX_WHOLE_CHARACTERS:
        return without_passwords(text)
    # If a cut divides a password, the results with and without the context differ from there on.
    lengths = (end_characters, end_characters + _CONTEXT_CHARACTERS)
    start = _common_start(*(without_passwords(text[:length]) for length in lengths))
    ends = (text[-lengths[0] :], _PARTIAL_WORD.sub("", text[-lengths[1] :]))
    end = _common_start(*(without_passwords(one)[::-1] for one in ends))[::-1]
    return f"{start} [shortened from {len(text)} characters] {end}"


def _common_start(first: str, second: str) -> str:
    return "".join(one for one, _ in takewhile(lambda pair: pair[0] == pair[1], zip(first, second, strict=False)))


def quoted(value: object) -> str:
    """Returns the `repr` of a caller's value for an error message, without its deep levels and its many items."""
    return _PRINTER.repr(value)
