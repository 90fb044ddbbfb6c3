"""Terminal output. Results go to standard output. Messages and progress go to standard error.

Any text can quote another client, so these functions escape its control characters.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import IO, Any

import click

from rayqueue.common.text.columns import aligned
from rayqueue.common.text.control_characters import escape_controls, printable
from rayqueue.common.util.clock import utc_text
from rayqueue.common.util.commands import for_cluster, words_and_commands

_CLUSTER_KEY = "rayqueue.cluster"
_RESULT_COLORS = {"ok": "green", "warn": "yellow", "fail": "red"}

_reserved: IO[str] | None = None


def stdout() -> IO[str]:
    """Return the text stream for results."""
    return _reserved if _reserved is not None else sys.stdout


def binary_stdout() -> IO[bytes]:
    """Return the byte stream for results."""
    return stdout().buffer  # type: ignore[attr-defined,no-any-return]


def open_closed_streams() -> None:
    """Attach the null device to every standard stream that the parent process closed (`>&-`).

    Otherwise the next file that this process or a child opens would get the descriptor of the standard stream.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            stream = open(os.devnull, mode)  # noqa: SIM115
            os.set_inheritable(stream.fileno(), True)
            setattr(sys, name, stream)


def reserve_stdout() -> None:
    """Keep standard output for results, and redirect what other code prints there to standard error.

    Call this before using Ray, which prints to standard output from C++ and from background threads. The call does
    nothing if standard output has been replaced, for example by a test.
    """
    global _reserved
    if _reserved is not None or _descriptor(sys.stdout) != 1:
        return
    sys.stdout.flush()
    duplicate = os.dup(1)
    os.dup2(2, 1)
    _reserved = os.fdopen(duplicate, "w", encoding=sys.stdout.encoding, errors=sys.stdout.errors)
    sys.stdout = sys.stderr


def discard_stdout() -> None:
    """Redirect results to the null device, so that the flush at exit does not fail after a broken pipe."""
    descriptor = _descriptor(stdout())
    if descriptor is not None:
        with open(os.devnull, "wb") as null:
            os.dup2(null.fileno(), descriptor)


def _descriptor(stream: IO[str]) -> int | None:
    try:
        return stream.fileno()
    except OSError, ValueError, AttributeError:
        return None


def write(text: str) -> None:
    """Print a line of the result."""
    click.echo(escape_controls(text), file=stdout())


def write_check(result: str, text: str) -> None:
    """Print a line that begins with the colored result of a check, which is "ok", "warn" or "fail"."""
    click.echo(f"{click.style(result.ljust(4), fg=_RESULT_COLORS[result])}  {escape_controls(text)}", file=stdout())


def write_document(text: str) -> None:
    """Print a stored text, such as a schema. A pipe or a file gets it exactly."""
    stdout().write(f"{escape_controls(text) if stdout().isatty() else text}\n")


def write_json(value: Any) -> None:
    """Print the result as indented JSON."""
    write(json.dumps(value, indent=2, default=str))


def write_result(as_json: bool, value: Any, text: str) -> None:
    """Print `value` if the command has the option --json, and `text` otherwise."""
    if as_json:
        write_json(value)
    else:
        write(text)


def select_cluster(name: str, address: str = "") -> None:
    """Record how the running command finds its cluster. `for_cluster` describes the arguments."""
    click.get_current_context().meta[_CLUSTER_KEY] = name, address


def for_this_cluster(text: str) -> str:
    """Add the cluster of the running command to the commands that a text advises."""
    context = click.get_current_context(silent=True)
    if context is None or _CLUSTER_KEY not in context.meta:
        return text
    return for_cluster(text, *context.meta[_CLUSTER_KEY])


def info(text: str) -> None:
    """Print a message on standard error."""
    click.echo(escape_controls(for_this_cluster(text)), err=True)


@contextmanager
def on_interrupt(note: str) -> Iterator[None]:
    """Print a note if Ctrl-C interrupts the block."""
    try:
        yield
    except KeyboardInterrupt:
        info(note)
        raise


def error(text: str) -> None:
    """Print an error as a single line on standard error."""
    click.secho("Error: " + printable(" ".join(words_and_commands(text))), fg="red", err=True)


def table(columns: Sequence[str], rows: Iterable[Sequence[Any]], right: Container[str] = ()) -> None:
    """Print aligned columns, with one line per row so that the output works with `grep` and `awk`.

    Args:
        columns: The column headings.
        rows: The cells. `None` is printed as "-".
        right: The headings of the columns to align right.
    """
    for line in aligned(columns, rows, right):
        write(line)


def seconds_text(seconds: float | None) -> str | None:
    """Format a duration, as in "1,200.5s"."""
    return None if seconds is None else f"{seconds:,.1f}s"


def time_text(timestamp_ms: int | None) -> str | None:
    """Format a time for a table. Return None for 0 and None, which stand for an unknown time."""
    return utc_text(timestamp_ms) if timestamp_ms else None


def count_text(count: int | None, noun: str) -> str:
    """Format a count with its noun, as in "1 record" or "2,000 batches"."""
    if count is None:
        return f"unknown number of {noun}s"
    plural = "es" if noun.endswith("ch") else "s"
    return f"{count:,} {noun}{'' if count == 1 else plural}"
