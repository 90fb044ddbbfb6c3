"""Keeps the text that a log record quotes from controlling a terminal, and from passing as another record."""

from __future__ import annotations

import logging
import re

from rayqueue.common.text.control_characters import escape_controls
from rayqueue.common.text.excerpts import TRACEBACK_END_CHARACTERS, excerpt

_UNINDENTED_LINE = re.compile(r"\n(?! )")
# These loggers write to the handlers of the user's program. A logger's filter does not apply to its children.
_PROGRAM_LOGGERS = (
    *("client", "cluster", "consumer", "data", "producer", "queue", "serve", "stage", "stream", "tables"),
    *("client.admin.topics", "common.format.tiered.retries", "common.format.tiered.store"),
    *("common.network.connection", "common.ray.lookup", "common.util.file_modes"),
)


def _as_one_entry(text: str) -> str:
    """Escapes the control characters, and indents every line but the first."""
    return _UNINDENTED_LINE.sub("\n ", escape_controls(text))


class LogFormatter(logging.Formatter):
    """Formats the records of rayqueue's own handlers. It also hides passwords, even in another library's traceback."""

    def format(self, record: logging.LogRecord) -> str:
        return _as_one_entry(excerpt(super().format(record), TRACEBACK_END_CHARACTERS))


def _escape_record(record: logging.LogRecord) -> bool:
    try:
        message = record.getMessage()
    except Exception:  # The handler gets the same error and reports it. From a filter, it would reach the caller.
        return True
    if (escaped := _as_one_entry(message)) != message:
        record.msg, record.args = escaped, ()
    if record.exc_info:
        # A formatter uses this text instead of formatting the exception again.
        record.exc_text = _as_one_entry(logging.Formatter().formatException(record.exc_info))
    return True


def escape_program_logs() -> None:
    """Applies the escapes to the records that the clients log, whichever handlers the program has."""
    for name in _PROGRAM_LOGGERS:
        logging.getLogger(f"rayqueue.{name}").addFilter(_escape_record)
