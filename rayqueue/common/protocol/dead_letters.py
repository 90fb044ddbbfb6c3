"""The format of a dead letter (KIP-1191), for the leaders, the queue's client and the stages.

A dead letter has the key, the value and the headers of its record. Further headers name the source and the last error.

An error travels as a *report*, which is one text that fits into an acknowledgement and into the stored state. It
contains the message, and for an exception also a separator and the last frames of the traceback. `build_dead_letter`
puts the two parts into separate headers. A stored letter can have the whole report in the header of the
message, so `read_error` splits that header too.
"""

from __future__ import annotations

import traceback
from collections.abc import Iterable
from typing import NamedTuple

from rayqueue.common.protocol import share
from rayqueue.common.protocol.share import MAX_ERROR_CHARACTERS
from rayqueue.common.text.excerpts import excerpt

Headers = list[tuple[str, bytes | None]]

# It ends with ASCII's unit separator, which `error_text` escapes.
TRACEBACK_SEPARATOR = "\n\x1f"
# The reason why a letter lacks a record that a newer one with the same key has replaced.
SUPERSEDED = "Compaction has removed the record."


class RecordContent(NamedTuple):
    """A record as a Kafka consumer receives it. The value of a typed record is JSON."""

    key: bytes | None
    value: bytes | None
    headers: Headers


class Failure(NamedTuple):
    """Describes which record a group has given up, and why.

    Attributes:
        topic: The topic of the record, or the file of a row.
        partition: The partition of the record, or None for a file.
        offset: The offset of the record or the number of the row, or None if the writer does not know it.
        report: The result of `error_report`.
        timestamp_ms: The timestamp of the record, or None to omit it.
    """

    group: str
    topic: str
    partition: int | None
    offset: int | None
    delivery_count: int
    report: str
    timestamp_ms: int | None = None


def build_dead_letter(failure: Failure, content: RecordContent | str) -> RecordContent:
    """Returns the dead letter of a record.

    Args:
        failure: The source and the error.
        content: The record, or the reason why the dead letter lacks its content. The record's producer could have
            forged the headers of a dead letter, so those are removed.
    """
    message, trace = _split(failure.report)
    fields = {
        share.DEAD_LETTER_TOPIC: failure.topic,
        share.DEAD_LETTER_PARTITION: failure.partition,
        share.DEAD_LETTER_OFFSET: failure.offset,
        share.DEAD_LETTER_TIMESTAMP: failure.timestamp_ms,
        share.DEAD_LETTER_GROUP: failure.group,
        share.DEAD_LETTER_DELIVERY_COUNT: failure.delivery_count,
        share.DEAD_LETTER_MESSAGE: message,
        share.DEAD_LETTER_TRACEBACK: trace,
    }
    if isinstance(content, str):
        fields[share.DEAD_LETTER_RECORD_OMITTED] = content
        content = RecordContent(None, None, [])
    headers = original_headers(content.headers)
    for name, value in fields.items():
        if value is not None:
            headers.append((name, str(value).encode()))
    return content._replace(headers=headers)


def original_headers(headers: Iterable[tuple[str, bytes | None]]) -> Headers:
    """Returns the headers of a record without those that describe a dead letter."""
    return [(name, value) for name, value in headers if not name.startswith(share.DEAD_LETTER_PREFIX)]


def read_error(headers: Iterable[tuple[str, bytes | None]]) -> tuple[str | None, str | None]:
    """Returns the last error of a dead letter and the end of its traceback. Each is None if the headers lack it."""
    values = dict(headers)
    report = values.get(share.DEAD_LETTER_MESSAGE)
    stored_trace = values.get(share.DEAD_LETTER_TRACEBACK)
    if report is None:
        return None, None
    message, trace = _split(report.decode(errors="replace"))
    return message, trace if stored_trace is None else stored_trace.decode(errors="replace")


def error_text(error: str | BaseException | None) -> str:
    """Returns the type and the message of an error, in at most `MAX_ERROR_CHARACTERS`."""
    try:
        text = f"{type(error).__name__}: {error}" if isinstance(error, BaseException) else str(error or "")
    except Exception:  # The class has a faulty `__str__`, which must not keep the record from being released.
        text = type(error).__name__
    return _escaped(excerpt(text, MAX_ERROR_CHARACTERS))[:MAX_ERROR_CHARACTERS]


def error_report(error: str | BaseException | None) -> str:
    """Returns the message of an error and the end of its traceback, in at most `MAX_ERROR_CHARACTERS`.

    The frames can displace half of a long message.
    """
    message = error_text(error)
    if not isinstance(error, BaseException) or error.__traceback__ is None:
        return message
    available = MAX_ERROR_CHARACTERS - len(TRACEBACK_SEPARATOR)
    cause = _describe_cause(error, available // 5)
    frames = cause + _last_frames(error, available - len(cause) - min(len(message), available // 2))
    return message[: available - len(frames)] + TRACEBACK_SEPARATOR + frames


def _describe_cause(error: BaseException, limit: int) -> str:
    """Returns a line of at most `limit` characters about the exception that has caused an error, or ""."""
    cause = error.__cause__ if error.__suppress_context__ else error.__context__
    return "" if cause is None else f"Caused by {error_text(cause)}"[: limit - 1] + "\n"


def _last_frames(error: BaseException, limit: int) -> str:
    """Returns as many whole frames as fit into a number of characters, or the start of the last one."""
    text = ""
    for frame, line_number in reversed(list(traceback.walk_tb(error.__traceback__))):
        code = frame.f_code
        entry = f'  File "{code.co_filename}", line {line_number}, in {code.co_name}\n'
        if source := traceback.FrameSummary(code.co_filename, line_number, code.co_name).line:
            entry += f"    {source}\n"
        entry = _escaped(entry)
        if len(entry) + len(text) > limit:
            return text or entry[: limit - 1] + "\n"
        text = entry + text
    return text


def _escaped(text: str) -> str:
    return text.encode(errors="backslashreplace").decode().replace("\x1f", "\\x1f")


def _split(report: str) -> tuple[str, str | None]:
    """Returns the message and the traceback of a report. As in Python, the traceback ends with the message."""
    message, _, frames = report.partition(TRACEBACK_SEPARATOR)
    return message, frames + message if frames else None
