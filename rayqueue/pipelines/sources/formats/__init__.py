"""The file formats of sources. This package turns one open file into rows, and knows nothing of stores or producers."""

from __future__ import annotations

import pkgutil
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, BinaryIO, cast

from rayqueue.pipelines.sources.formats.checksum import RowChecksum
from rayqueue.pipelines.sources.formats.columns import NewField, UnknownFields, find_new_fields
from rayqueue.pipelines.sources.formats.inference import SchemaInference
from rayqueue.pipelines.sources.formats.json_rows import parse_objects, valid_objects
from rayqueue.pipelines.sources.formats.options import FORMATS, check_options, options_for_file
from rayqueue.pipelines.sources.formats.reader import PATH_COLUMN, FileReader
from rayqueue.pipelines.sources.formats.streams import (
    MAX_ROW_BYTES,
    AmbiguousFile,
    InputFile,
    InputStream,
    UnreadableFile,
)
from rayqueue.pipelines.sources.formats.text_values import AmbiguousRows, UnfitRows

__all__ = [
    "FORMATS",
    "MAX_ROW_BYTES",
    "PATH_COLUMN",
    "AmbiguousFile",
    "AmbiguousRows",
    "FileReader",
    "NewField",
    "RowChecksum",
    "SchemaInference",
    "UnfitRows",
    "UnknownFields",
    "UnreadableFile",
    "check_options",
    "find_new_fields",
    "open_reader",
    "parse_objects",
    "valid_objects",
]

# The modules of CSV and Parquet take time to import, and a command that reads lines does not need them.
_READERS = {
    "parquet": "parquet:ParquetReader",
    "csv": "delimited:CsvReader",
    "json": "json_rows:JsonReader",
    "jsonl": "json_rows:JsonLinesReader",
    "text": "reader:TextReader",
    "binary": "reader:BinaryReader",
}


@cache
def _reader_class(file_format: str) -> type[FileReader]:
    return cast("type[FileReader]", pkgutil.resolve_name(f"{__name__}.{_READERS[file_format]}"))


def open_reader(
    file: BinaryIO,
    size: int | None,
    path: str,
    *,
    format: str | None,
    options: Mapping[str, Any],
    path_column_value: str | None,
    columns: Sequence[str] | None = None,
) -> FileReader:
    """Returns the reader for a file. The reader neither changes the file's exceptions nor closes the file.

    Args:
        file: A seekable file, or a pipe as `InputStream` describes it.
        size: The size of the file in bytes, or None for a pipe.
        path: The path below the source's root, with "/" as the separator.
        format: One of `FORMATS` except "paths", or None to use the suffix of the path.
        options: Options that `check_options` has accepted.
        path_column_value: The value of the column `path`, or None to omit that column.
        columns: The columns of the file and of its directories to read, or None for all.

    Raises:
        UnreadableFile: The suffix is unknown.
    """
    file_format, file_options = options_for_file(path, format, options)
    return _reader_class(file_format)(
        InputStream(file) if size is None else InputFile(file, size), path, file_options, path_column_value, columns
    )
