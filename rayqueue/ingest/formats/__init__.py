"""The file formats of sources. This package turns one open file into rows, and knows nothing of stores or producers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, BinaryIO

import pyarrow as pa

from rayqueue.ingest.formats.checksum import RowChecksum
from rayqueue.ingest.formats.columns import NewField, SchemaInference, UnknownFields, find_new_fields
from rayqueue.ingest.formats.delimited import CsvReader
from rayqueue.ingest.formats.json_rows import JsonLinesReader, JsonReader, parse_objects, sample_objects
from rayqueue.ingest.formats.options import FORMATS, check_options, options_for_file
from rayqueue.ingest.formats.parquet import ParquetReader
from rayqueue.ingest.formats.reader import PATH_COLUMN, BinaryReader, FileReader, TextReader
from rayqueue.ingest.formats.streams import MAX_ROW_BYTES, InputFile, UnreadableFile
from rayqueue.ingest.formats.text_values import AmbiguousRows, UnfitRows

__all__ = [
    "FORMATS",
    "MAX_ROW_BYTES",
    "PATH_COLUMN",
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
    "propose_schema",
    "sample_objects",
]

_READERS: dict[str, type[FileReader]] = {
    "parquet": ParquetReader,
    "csv": CsvReader,
    "json": JsonReader,
    "jsonl": JsonLinesReader,
    "text": TextReader,
    "binary": BinaryReader,
}


def open_reader(
    file: BinaryIO,
    size: int,
    path: str,
    *,
    format: str | None,
    options: Mapping[str, Any],
    path_column_value: str | None,
    columns: Sequence[str] | None = None,
) -> FileReader:
    """Returns the reader for a file. The reader neither changes the file's exceptions nor closes the file.

    Args:
        file: A seekable file.
        size: The size of the file in bytes.
        path: The path below the source's root, with "/" as the separator.
        format: One of `FORMATS` except "paths", or None to use the suffix of the path.
        options: Options that `check_options` has accepted.
        path_column_value: The value of the column `path`, or None to omit that column.
        columns: The columns of the file and of its directories to read, or None for all.

    Raises:
        UnreadableFile: The suffix is unknown.
    """
    file_format, file_options = options_for_file(path, format, options)
    return _READERS[file_format](InputFile(file, size), path, file_options, path_column_value, columns)


def propose_schema(samples: Sequence[tuple[FileReader, pa.Table]], add_columns: bool = False) -> pa.Schema:
    """Returns the schema of a new topic for some raw rows of each file. It ignores rows that no schema accepts.

    Raises:
        UnreadableFile: The rows have no column.
    """
    inference = SchemaInference(add_columns)
    for reader, raw in samples:
        with suppress(UnreadableFile):  # The file has none of the selected columns.
            reader.sample_rows(raw, inference)
    if not inference.has_columns:
        raise UnreadableFile(
            "The first files have no valid row from which to infer a schema. Check the format and its options, or "
            "create the topic with a schema."
        )
    for reader, _ in samples:
        reader.sample_path(inference)
    return inference.choose_schema()
