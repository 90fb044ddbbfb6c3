"""The input of `topic produce` and of `--infer-schema`, in numbered chunks of a bounded size.

The readers of a source divide every format but `raw`. A chunk ends whenever the input has no more data ready.
"""

from __future__ import annotations

import io
import os
import re
import select
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass
from typing import IO, Any, BinaryIO, NamedTuple, cast

import click
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.common.config.settings import size_text
from rayqueue.common.config.topic import MAX_RECORD_BYTES
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.util.files import storage_errors
from rayqueue.errors import RecordTooLarge, SerializationError
from rayqueue.pipelines.sources.formats import FileReader, UnreadableFile, check_options, open_reader
from rayqueue.pipelines.sources.formats.json_rows import JsonReader
from rayqueue.pipelines.sources.formats.options import format_of, split_suffixes
from rayqueue.pipelines.sources.formats.reader import records_of

READ_BYTES = 1 << 20
# The time between two checks of the unacknowledged records while the command waits for input.
CHECK_INTERVAL_S = 0.05

# The format of a source that reads each value of `--input-format`.
_READER_FORMATS = {"lines": "text", "jsonl": "json", "json": "json", "csv": "csv", "tsv": "csv", "parquet": "parquet"}
_LINE_OVERHEAD_BYTES = sys.getsizeof(b"")
# The first bytes of the files that are not text, with the name of their form and the remedy.
_BINARY_FORMS = (
    (rb"PAR1\x15", "Parquet", "Pass --input-format parquet"),
    (rb"\x28\xb5\x2f\xfd", "compressed with zstd", "Pass --reader-option compression=zstd"),
    (rb"\x04\x22\x4d\x18", "compressed with lz4", "Pass --reader-option compression=lz4"),
    (rb"\xfd7zXZ\x00", "compressed with xz", "Pass --reader-option compression=xz"),
    (rb"BZh[1-9]1AY&SY", "compressed with bz2", "Pass --reader-option compression=bz2"),
    (rb"PK\x03\x04|\xd0\xcf\x11\xe0", "a ZIP archive or a spreadsheet", "Unpack it, or save it as CSV"),
    (rb"ARROW1\x00\x00|Obj\x01", "an Arrow or Avro file", "Convert it to Parquet"),
)
_RAW_ADVICE = "To produce the bytes of each line unchanged, pass --input-format raw."


class Places(NamedTuple):
    """Names the rows of an input in messages, as in "Line 7" or "Row 7 of rides.csv".

    Attributes:
        unit: "Line", "Object" for the objects of a JSON document, or "Row" for the rows after a header.
        path: The file, or None for standard input.
    """

    unit: str = "Line"
    path: str | None = None

    def at(self, number: int, is_capitalized: bool = True) -> str:
        """Return the name of one row."""
        unit = self.unit if is_capitalized else self.unit.lower()
        return f"{unit} {number}" if self.path is None else f"{unit} {number} of {self.path}"


class LineChunk(NamedTuple):
    """Consecutive lines without their line breaks. `first` is the number of the first one.

    `time_formats` has the formats of the reader option `timestamp_parsers`.
    """

    first: int
    lines: list[bytes]
    format: str = "lines"
    places: Places = Places()
    time_formats: tuple[str, ...] = ()

    @property
    def size(self) -> int:
        """The memory of the chunk in bytes."""
        return sum(map(len, self.lines)) + _LINE_OVERHEAD_BYTES * len(self.lines)


class TableChunk(NamedTuple):
    """Consecutive raw rows of a file with columns. `first` is the number of the first one."""

    first: int
    raw: pa.Table
    reader: FileReader
    format: str
    places: Places

    @property
    def size(self) -> int:
        """The memory of the chunk in bytes."""
        return int(self.raw.nbytes)


Chunk = LineChunk | TableChunk


@dataclass(frozen=True)
class Input:
    """A file or standard input.

    Attributes:
        path: The file, or None for standard input.
        format: A value of `--input-format`.
        options: The reader options.
        columns: The columns to read from a file with columns, or None for all.
        expects_lines: Whether the user or the suffix has named JSON Lines, in which an array on a line is one value.
    """

    path: str | None
    format: str
    options: Mapping[str, Any]
    columns: Sequence[str] | None = None
    expects_lines: bool = False

    @classmethod
    def choose(
        cls, argument: str, format: str | None, options: Mapping[str, Any], columns: Sequence[str] | None = None
    ) -> Input:
        """Return the input for a path or "-". Without a format, the suffix decides, and the default is "lines".

        Raises:
            click.UsageError: The suffix stands for a file that has no rows.
        """
        if argument == "-":
            return cls(None, format or "lines", options, columns, format == "jsonl")
        suffix, compression = split_suffixes(argument)
        file_format = format_of(argument) or "text"
        if format is None and file_format == "binary":
            raise click.UsageError(
                f"{argument} has no rows. To store whole files as records, use 'rayqueue ingest files'."
            )
        expects_lines = (format or file_format) == "jsonl"
        format = format or {"text": "lines", "csv": suffix, "json": "jsonl"}.get(file_format, file_format)
        if compression is not None and format != "raw":
            options = {"compression": compression, **options}
        return cls(argument, format, options, columns, expects_lines)

    @property
    def name(self) -> str:
        """The name of the input in messages."""
        return self.path or "standard input"

    @property
    def has_columns(self) -> bool:
        """Whether the chunks are tables."""
        return self.format in ("csv", "tsv", "parquet")

    def check(self) -> None:
        """Raise `ConfigError` or `click.UsageError` for an option that does not apply to the format."""
        if self.columns is not None and not self.has_columns:
            raise click.UsageError(f"--columns applies only to CSV, TSV and Parquet, but {self.name} is {self.format}.")
        if self.format != "raw":
            check_options(_READER_FORMATS[self.format], self.options)
        elif self.options:
            raise click.UsageError("--reader-option cannot be used with --input-format raw.")

    def open(self) -> AbstractContextManager[IO[bytes]]:
        """Return the stream for `chunks`."""
        return nullcontext(sys.stdin.buffer) if self.path is None else open(self.path, "rb")

    def chunks(
        self, stream: IO[bytes], schema: LogSchema | None, check: Callable[[], bool] = lambda: False
    ) -> Iterator[Chunk]:
        """Yield the rows. No chunk is empty.

        Args:
            stream: The result of `open`.
            schema: The topic whose columns a CSV file should have, or None for a new topic.
            check: Is called while the input has no data, until it returns False.

        Raises:
            SerializationError: The rest of the input cannot be read.
        """
        is_plain_text = self.format not in ("raw", "parquet") and self.options.get("compression") in (None, "none")
        watched = _WatchedInput(stream, check, self._check_start if is_plain_text else None)
        if self.format == "raw":
            yield from self._raw_chunks(watched)
            return
        number = 1
        places = Places("Row" if self.has_columns else "Line", self.path)
        try:
            with ExitStack() as cleanup:
                if self.format == "parquet":
                    reader = self._open_reader(*_as_file(stream, cleanup))
                else:
                    # The layout of a new topic's file must not depend on the pauses of a pipe.
                    watched.fills_blocks = self.has_columns and schema is None
                    reader = self._open_reader(watched, None)
                if self.has_columns:
                    reader.choose_layout(schema)
                    for raw in filter(len, reader.complete_chunks(schema)):
                        yield TableChunk(number, raw, reader, self.format, places)
                        number += len(raw)
                    return
                time_formats: tuple[str, ...] = ()
                if isinstance(reader, JsonReader):
                    time_formats = reader.time_formats
                    has_lines, arrays = reader.divide()
                    if not has_lines:
                        places, arrays = Places("Object", self.path), map(_on_one_line, arrays)
                else:
                    arrays = map(records_of, reader.chunks())
                for lines in filter(len, arrays):
                    yield LineChunk(number, lines.to_pylist(), self.format, places, time_formats)
                    number += len(lines)
        except UnreadableFile as error:
            place = f"from {places.at(number, is_capitalized=False)} on" if number > 1 else self.name
            advice = f" {_RAW_ADVICE}" if self.format == "lines" else ""
            raise SerializationError(f"Cannot read {place}. {with_option_syntax(error)}{advice}") from None

    def _open_reader(self, file: Any, size: int | None) -> FileReader:
        # Only the suffix of this path matters. The directories of the real path are not columns.
        return open_reader(
            cast(BinaryIO, file),
            size,
            f"input.{self.format}",
            format="jsonl" if self.expects_lines else _READER_FORMATS[self.format],
            options=self.options,
            path_column_value=None,
            columns=self.columns,
        )

    def _check_start(self, block: bytes) -> None:
        for start, form, remedy in _BINARY_FORMS:
            if re.match(start, block):
                raise UnreadableFile(f"It is {form}. {remedy}.")

    def _raw_chunks(self, stream: _WatchedInput) -> Iterator[LineChunk]:
        """Divide bytes at each LF. A line can be as long as the largest record."""
        places = Places("Line", self.path)
        number = 1
        buffer = bytearray()
        while block := stream.read(READ_BYTES):
            complete, line_break, rest = block.rpartition(b"\n")
            if line_break:
                lines = (bytes(buffer) + complete).split(b"\n")
                buffer.clear()
                yield LineChunk(number, lines, self.format, places)
                number += len(lines)
            buffer += rest
            if len(buffer) > MAX_RECORD_BYTES:
                raise RecordTooLarge(f"{places.at(number)} is longer than the limit of {size_text(MAX_RECORD_BYTES)}.")
        if buffer:
            yield LineChunk(number, [bytes(buffer)], self.format, places)


def with_option_syntax(error: Exception | str) -> str:
    """Return the message of a reader's error. If it advises a reader option, the result shows how to pass one."""
    if "reader option" not in str(error):
        return str(error)
    return f"{error} (Use --reader-option NAME=VALUE, and write a list as JSON.)"


def _on_one_line(objects: pa.Array) -> pa.Array:
    """JSON treats a tab like a line break. It is white space between tokens, and is invalid in a string."""
    return pc.replace_substring(pc.replace_substring(objects, "\r\n", "\t"), "\n", "\t")


def _as_file(stream: IO[bytes], cleanup: ExitStack) -> tuple[IO[bytes], int]:
    """Return a seekable file with the rest of a stream, and its size. The footer of Parquet is read first."""
    if not stream.seekable() or stream.tell():
        with storage_errors("Failed to keep the input in a temporary file"):
            spool = cleanup.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
            while block := stream.read(READ_BYTES):
                spool.write(block)
            spool.flush()
        stream = spool
    return stream, stream.seek(0, os.SEEK_END)


class _WatchedInput:
    """An input that checks the deliveries while it waits. With `tail -f`, the next line can take hours to arrive.

    Args:
        stream: The real input.
        check: Handles the outcomes that have arrived, and returns whether further ones are missing.
        check_start: Raises an error if the first block shows an unexpected form.

    Attributes:
        fills_blocks: Whether `read` waits for the requested size. Otherwise it returns the data that is ready.
    """

    def __init__(
        self, stream: IO[bytes], check: Callable[[], bool], check_start: Callable[[bytes], None] | None
    ) -> None:
        self.fills_blocks = False
        self._stream = stream
        self._check = check
        self._check_start = check_start

    def read(self, size: int) -> bytes:
        """Return the next bytes of the input, or raise the error of a check."""
        while self._check() and not self._wait_for_input():
            pass
        block: bytes = self._stream.read(size) if self.fills_blocks else self._stream.read1(size)  # type: ignore[attr-defined]
        if self._check_start is not None:
            self._check_start(block)
            self._check_start = None
        return block

    def _wait_for_input(self) -> bool:
        """Wait briefly, and return whether a read would return at once."""
        try:
            readable, _, _ = select.select([self._stream], [], [], CHECK_INTERVAL_S)
        except io.UnsupportedOperation:  # The stream is in memory.
            return True
        return bool(readable)
