"""The writers for the output of `topic consume`."""

from __future__ import annotations

import itertools
import os
from contextlib import ExitStack
from pathlib import Path
from typing import IO

import click
import pyarrow as pa

from rayqueue.cli import output
from rayqueue.cli.export_formats import ExportFormat, compress, numbered
from rayqueue.cli.formatting import Formatter, format_table
from rayqueue.client.record_text.csv_records import csv_header, table_csv_lines
from rayqueue.client.record_text.exported_records import ParquetExport
from rayqueue.client.record_text.printed_records import Record
from rayqueue.common.util.file_modes import FILE_MODE, open_private
from rayqueue.common.util.files import sync_descriptor, sync_path
from rayqueue.common.util.interrupts import deferred_interrupts
from rayqueue.errors import RayQueueError, SchemaMismatch


def is_stream(path: Path) -> bool:
    """Return whether the path is a device or a named pipe, which has no contents to overwrite."""
    return path.exists() and not path.is_file()


class LineWriter:
    """Writes formatted records to a file or to standard output."""

    def __init__(self, path: Path | None, mode: str, compression: str | None, formatter: Formatter, sync: bool) -> None:
        """Open the output.

        Args:
            path: The file, or `None` for standard output.
            mode: The mode in which to open the file.
            compression: The codec of the file. Each write adds a complete stream, so the file is always readable.
            formatter: Formats one record.
            sync: Whether to fsync a regular file after each write, because its records are committed afterwards.
        """
        self._sync = sync and path is not None and not is_stream(path)
        self._formatter = formatter
        self._compression = compression
        if path is not None and mode == "ab":
            self._check_last_line(path)
        self._file = None if path is None else open(path, mode, buffering=0, opener=open_private)  # noqa: SIM115
        if compression is not None:
            self._write(b"")  # An empty file would not be valid for the codec.

    def _check_last_line(self, path: Path) -> None:
        from rayqueue.pipelines.sources.formats.streams import InputFile, UnreadableFile

        if not path.is_file() or not (size := path.stat().st_size):
            return
        with path.open("rb") as file:
            if self._compression is None:
                last = os.pread(file.fileno(), 1, size - 1)
            else:
                last = b"\n"
                try:
                    for block in InputFile(file, size).blocks(self._compression):
                        last = block[-1:] or last
                except UnreadableFile:
                    raise click.UsageError(
                        f"{path} is truncated or is not valid {self._compression}. Write a new file instead."
                    ) from None
        writes_lines = self._formatter(Record("", 0, 0, 0, None, None, None)).endswith(b"\n")
        if writes_lines and last != b"\n":
            raise click.UsageError(f"The last line of {path} is incomplete. Remove it before you append.")

    def write(self, table: pa.Table) -> None:
        """Write the records of a table and flush them."""
        self._write(format_table(table, self._formatter))

    def _write(self, lines: bytes) -> None:
        data = compress(lines, self._compression)
        if self._file is None:
            output.binary_stdout().write(data)
            output.binary_stdout().flush()
            return
        descriptor = self._file.fileno()
        size = os.fstat(descriptor).st_size
        done = 0
        try:
            while done < len(data):
                done += os.write(descriptor, memoryview(data)[done:])
        except OSError:
            # These records are not committed, so the next run writes them again. Remove the part that was written,
            # unless the output is a pipe or another process has appended to it.
            if done and os.fstat(descriptor).st_size == size + done:
                os.ftruncate(descriptor, size)
            raise
        if self._sync:
            sync_descriptor(descriptor)

    def close(self, interrupted: bool = False) -> None:
        """Close the file. An interrupted export needs no special handling, because every line is complete."""
        if self._file is not None:
            self._file.close()

    def abort(self) -> None:
        """Close the file after a failure. The records that were written remain."""
        self.close()


class TableWriter:
    """Writes records as Parquet, CSV or TSV, with one file for each schema that a topic has during the export."""

    def __init__(self, path: Path | None, export: ExportFormat, overwrite: bool, empty_schema: pa.Schema) -> None:
        """Prepare the output.

        Args:
            path: The first file, or `None` for standard output.
            export: The format of the files.
            overwrite: Whether to replace the first file if it exists. Further files get names that are not in use.
            empty_schema: The schema of the file if there are no records.
        """
        self._path = path
        self._export = export
        self._overwrite = overwrite
        self._empty_schema = empty_schema
        self._files: list[TableFile] = []
        self._topics: set[str] = set()

    @property
    def paths(self) -> list[Path | None]:
        """The files that have been written."""
        return [file.path for file in self._files]

    def write(self, table: pa.Table) -> None:
        """Write the records of a table."""
        topics = set(table.column(0).unique().to_pylist())
        file = next((file for file in self._files if file.schema.equals(table.schema)), None)
        if file is None:
            if self._files and not topics & self._topics:
                raise SchemaMismatch("The topics have different columns. Write a separate file for each topic.")
            file = self._open(table.schema)
        self._topics |= topics
        file.write(table)

    def _open(self, schema: pa.Schema) -> TableFile:
        path = self._path
        if self._files:
            if path is None or is_stream(path):
                raise SchemaMismatch(
                    "The topic's schema has changed, and a stream cannot change its columns. The output is "
                    "complete up to the change. Pass --output-file to continue in a further file after a change."
                )
            names = (numbered(path, number, self._export.compression) for number in itertools.count(2))
            path = next(name for name in names if not name.exists() and name not in self.paths)
            output.info(f"The topic's schema has changed. The export continues in {path}.")
        with deferred_interrupts():  # `close` must know every file that was created.
            self._files.append(TableFile(path, self._export, self._overwrite and not self._files, schema))
        return self._files[-1]

    def close(self, interrupted: bool = False) -> None:
        """Complete the files and move them to their final names."""
        if not self._files:
            self._open(self._empty_schema)
        for file in self._files:
            file.close(interrupted)

    def abort(self) -> None:
        """Delete the incomplete files."""
        with ExitStack() as stack:
            for file in self._files:
                stack.callback(file.abort)


class TableFile:
    """One file or stream. A file is written under a temporary name and renamed when it is complete."""

    def __init__(self, path: Path | None, export: ExportFormat, overwrite: bool, schema: pa.Schema) -> None:
        self.path = path
        self.schema = schema
        self._overwrite = overwrite
        self._closed = False
        self._temporary: Path | None = None
        if path is not None and not is_stream(path):
            self._temporary = path.with_name(f"{path.name}.{os.getpid()}.partial")
            self._temporary.touch(FILE_MODE, exist_ok=False)
        target: IO[bytes] | Path = self._temporary or path or output.binary_stdout()
        self._writer = ParquetExport(target, schema) if export.name == "parquet" else CsvExport(target, schema, export)

    def write(self, table: pa.Table) -> None:
        """Write the records of a table."""
        self._writer.write(table)

    def close(self, interrupted: bool) -> None:
        """Complete the file and move it to its final name. An interrupted export does not replace earlier data."""
        if self._closed:
            return
        self._writer.close()
        if self.path is not None and self._temporary is not None:
            if self.path.exists() and not self._overwrite:
                raise RayQueueError(f"Another process has created {self.path}. The file was not overwritten.")
            sync_path(self._temporary)
            if interrupted and self.path.exists() and self.path.stat().st_size:
                output.info(f"{self.path} was not replaced. The records read so far are in {self._temporary}.")
            else:
                self._temporary.replace(self.path)
            sync_path(self.path.parent)
        self._closed = True

    def abort(self) -> None:
        """Delete the incomplete file."""
        try:
            self._writer.close()
        finally:
            if self._temporary is not None:
                self._temporary.unlink(missing_ok=True)


class CsvExport:
    """Writes tables of whole records to one CSV or TSV file, with the interface of `ParquetExport`."""

    def __init__(self, target: IO[bytes] | Path, schema: pa.Schema, export: ExportFormat) -> None:
        self._delimiter = "\t" if export.name == "tsv" else ","
        self._compression = export.compression
        self._cleanup = ExitStack()
        self._file = self._cleanup.enter_context(target.open("wb")) if isinstance(target, Path) else target
        self._write(csv_header(schema, self._delimiter))

    def write(self, table: pa.Table) -> None:
        """Write the records of a table and flush them."""
        self._write(table_csv_lines(table, self._delimiter))

    def close(self) -> None:
        """Close the file, unless it is standard output."""
        self._cleanup.close()

    def _write(self, lines: bytes) -> None:
        self._file.write(compress(lines, self._compression))
        self._file.flush()
