"""Builds the texts of errors. They are short, have no passwords, and can be escaped for a terminal."""

from __future__ import annotations

import difflib
import traceback
from collections.abc import Iterable, Iterator

from rayqueue.common.text.excerpts import TRACEBACK_END_CHARACTERS, excerpt
from rayqueue.common.util.clock import utc_text, wall_ms

# `difflib` indexes every character of a name. The name of a topic has at most 249.
_MAX_COMPARED_CHARACTERS = 256


def first_line(error: BaseException) -> str:
    """Returns the first line of an error message. Ray's messages often include a traceback."""
    return excerpt(str(error).partition("\n")[0])


def last_line(error: BaseException) -> str:
    """Returns the last line of an error message. In Ray's messages, it names the cause after the traceback."""
    return excerpt(str(error).strip().rpartition("\n")[2])


def causes(error: BaseException) -> Iterator[BaseException]:
    """Yields an error and then its causes, including those that Ray has carried over from a task."""
    cause: object = error
    while isinstance(cause, BaseException):
        yield cause
        cause = vars(cause).get("cause") or cause.__cause__


def _describe(error: BaseException) -> traceback.TracebackException:
    try:
        return traceback.TracebackException.from_exception(error, compact=True, lookup_lines=False)
    except Exception:
        # Python reads optional attributes of the error and its causes, and a user's class can raise there.
        texts = [argument for argument in error.args if isinstance(argument, str)]
        return traceback.TracebackException(type(error), Exception(*texts), error.__traceback__)


def summary(error: BaseException) -> str:
    """Returns the type of an error and the start of its message, in one line that fits into a status."""
    text = next(_describe(error).format_exception_only()).removeprefix("rayqueue.errors.")
    # The error can come from the user's code, so its message may not be valid Unicode.
    return excerpt(text.partition("\n")[0])[:500].encode(errors="replace").decode().rstrip(".")


def with_traceback(error: BaseException) -> str:
    """Returns an error that has just been caught as Python prints it, after a line with the time.

    The text is valid Unicode even if the error's message is not.
    """
    text = excerpt("".join(_describe(error).format()), TRACEBACK_END_CHARACTERS)
    text = text.rstrip().encode(errors="backslashreplace").decode()
    # A state machine creates errors without raising them, and its output must not depend on the clock.
    return text if error.__traceback__ is None else f"Raised at {utc_text(wall_ms())}\n{text}"


def closest_name(name: str, names: Iterable[str], cutoff: float = 0.6) -> str | None:
    """Returns the name that an error can suggest for an unknown one, or None if no similarity reaches `cutoff`."""
    return next(iter(difflib.get_close_matches(name[:_MAX_COMPARED_CHARACTERS], names, n=1, cutoff=cutoff)), None)
