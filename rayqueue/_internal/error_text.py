"""Shortens error messages."""

from __future__ import annotations


def first_line(error: BaseException) -> str:
    """Returns the first line of an error message. Ray's messages often include a traceback."""
    return str(error).partition("\n")[0]
