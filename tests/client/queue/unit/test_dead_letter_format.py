"""The report of an error, and the headers that a dead letter gets from it."""

from __future__ import annotations

import pytest

from rayqueue.common.protocol.dead_letters import (
    TRACEBACK_SEPARATOR,
    Failure,
    RecordContent,
    build_dead_letter,
    error_report,
    read_error,
)
from rayqueue.common.protocol.share import DEAD_LETTER_MESSAGE, MAX_ERROR_CHARACTERS


def raised(message: str, filename: str = __file__) -> BaseException:
    with pytest.raises(ValueError, match=r".*") as caught:
        exec(compile("raise ValueError(message)", filename, "exec"), {"message": message})
    return caught.value


def headers_of(report: str):
    return build_dead_letter(Failure("g", "t", 0, 0, 1, report), RecordContent(None, b"", [])).headers


@pytest.mark.parametrize("filename", ["task.py", "x" * 2000])
@pytest.mark.parametrize("message", ["short", "long" * 1000])
def test_report_fits_into_an_acknowledgement_and_keeps_both_parts(message, filename):
    report = error_report(raised(message, filename))
    error, traceback = read_error(headers_of(report))
    assert len(report) <= MAX_ERROR_CHARACTERS
    assert f"ValueError: {message}".startswith(error) and len(error) >= min(len(message), 499)
    assert f'File "{filename[:100]}' in traceback


def test_report_in_the_header_of_an_older_leader_is_split():
    report = error_report(raised("bad"))
    assert read_error([(DEAD_LETTER_MESSAGE, report.encode())]) == read_error(headers_of(report))
    assert read_error(headers_of(report))[0] == "ValueError: bad"


@pytest.mark.parametrize("error", [f"a{TRACEBACK_SEPARATOR}b", ValueError("never raised")])
def test_error_without_frames_has_no_traceback(error):
    assert read_error(headers_of(error_report(error)))[1] is None


def test_traceback_names_the_cause_of_an_error():
    error = raised("bad")
    error.__cause__ = ConnectionRefusedError("x" * 5000)
    report = error_report(error)
    assert "Caused by ConnectionRefusedError" in report and len(report) <= MAX_ERROR_CHARACTERS
