"""The interface of the readers, the columns that come from a file's path, and the readers of text and whole files."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator, Sequence
from urllib.parse import unquote_to_bytes

import pyarrow as pa

from rayqueue.format.schema.log_schema import LogSchema
from rayqueue.format.schema.schemas import binary_array
from rayqueue.ingest.formats.columns import SchemaInference, UnknownFields, current_name, find_new_fields
from rayqueue.ingest.formats.options import ReaderOptions
from rayqueue.ingest.formats.records import LineSplitter, split_records
from rayqueue.ingest.formats.streams import InputFile, UnreadableFile, row_too_large, to_utf8
from rayqueue.ingest.formats.text_values import UnfitRows, infer_type, parse_texts

PATH_COLUMN = "path"
PATH_CONFLICT = f"The file has its own column {PATH_COLUMN!r}. Rename that column, or do not include paths."
_GZIP_MARK = b"\x1f\x8b\x08"
_HIVE_NULL = "__HIVE_DEFAULT_PARTITION__"
# The options for CSV do not apply to the names of directories.
_DIRECTORY_OPTIONS = ReaderOptions(null_values=())
_RECORDS = pa.schema([("record", pa.binary())])


class FileReader(ABC):
    """Reads one file in two steps. `chunks` finds the raw rows, and `parse` converts some of them for a topic.

    Raw rows do not depend on the topic's schema, so their positions and their checksum survive a change of it.
    """

    def __init__(
        self,
        file: InputFile,
        path: str,
        options: ReaderOptions,
        path_column_value: str | None,
        columns: Sequence[str] | None,
    ) -> None:
        self._file = file
        self._options = options
        self._path_column_value = path_column_value
        self._columns = columns
        self._directories = {name: value for name, value in _hive_directories(path).items() if self._is_selected(name)}
        self._check_names(list(self._directories))

    @abstractmethod
    def chunks(self) -> Iterator[pa.Table]:
        """Yields the raw rows in order. A chunk has at most about 4 MB or one row, and it can be empty.

        Raises:
            UnreadableFile: The file is damaged after the rows that were yielded.
        """

    def use_former_division(self) -> bool:
        """Lets the next call of `chunks` divide the rows as for an entry without `has_new_division`.

        Returns whether they can differ.
        """
        return False

    def parse(self, raw: pa.Table, schema: LogSchema) -> pa.Table:
        """Returns one row for each of any rows of a chunk, for `TableConverter`.

        Raises:
            UnknownFields: The topic lacks a column or a nested field for which the rows have a value.
            UnfitRows: At least one of the rows does not fit.
        """
        table = self._parse_rows(raw, schema)
        if self._directories:
            table = self._with_directories(table, schema)
        if self._path_column_value is not None:
            table = table.append_column(PATH_COLUMN, pa.repeat(_path_text(self._path_column_value), len(table)))
        if new_fields := find_new_fields(table.schema, schema):
            raise UnknownFields(new_fields)
        known = {*schema.declared, *schema.root.former_names}
        unused = [name for name in table.schema.names if name not in known]
        return table.drop_columns(unused) if unused else table

    def describe_row(self, raw: pa.Table) -> bytes:
        """Returns the value of the dead letter for one raw row."""
        return raw.column(0)[0].as_py()

    @abstractmethod
    def sample_rows(self, raw: pa.Table, inference: SchemaInference) -> None:
        """Adds the valid rows of a chunk to the samples for a new topic."""

    def sample_path(self, inference: SchemaInference) -> None:
        """Adds the columns that come from the file's path to the samples for a new topic."""
        for name, value in self._directories.items():
            inference.add_texts(name, pa.array([value], pa.string()), _DIRECTORY_OPTIONS)
        if self._path_column_value is not None:
            inference.add_field(pa.field(PATH_COLUMN, pa.string()))

    @abstractmethod
    def _parse_rows(self, raw: pa.Table, schema: LogSchema) -> pa.Table:
        """Returns the file's own columns. Those that the topic lacks have an inferred type."""

    def _is_selected(self, name: str) -> bool:
        return self._columns is None or name in self._columns

    def _selected(self, table: pa.Table) -> pa.Table:
        """Returns the columns of a file that the user wants, or raises `UnreadableFile` if there are none."""
        if self._columns is None:
            return table
        names = [name for name in table.schema.names if self._is_selected(name)]
        if not names:
            raise UnreadableFile(
                f"The file has none of the selected columns, but {', '.join(table.schema.names):.300}. Correct the "
                "source's columns, or exclude the file with a pattern."
            )
        return table.select(names)

    def _with_directories(self, table: pa.Table, schema: LogSchema) -> pa.Table:
        """Adds the column of each directory, unless the file has that column."""
        own_names = {current_name(name, schema) for name in table.schema.names}
        for name in self._directories:
            if current_name(name, schema) not in own_names:
                table = table.append_column(name, pa.repeat(self._directory_value(name, schema), len(table)))
        return table

    def _directory_value(self, name: str, schema: LogSchema) -> pa.Scalar:
        texts = pa.array([self._directories[name]], pa.string())
        # A source that has started in month=12 must continue in month=01.
        is_padded = len(text := self._directories[name] or "") == 2 and text.isdigit()
        return parse_column(name, texts, schema, _DIRECTORY_OPTIONS, as_declared=is_padded)[0]

    def _check_names(self, names: Sequence[str]) -> None:
        """Raises `UnreadableFile` if one column of the file would hide another."""
        if len(set(names)) < len(names):
            name = Counter(names).most_common(1)[0][0]
            raise UnreadableFile(f"The file has several columns named {name!r:.200}. Rename them.")
        if self._path_column_value is not None and PATH_COLUMN in names and self._is_selected(PATH_COLUMN):
            raise UnreadableFile(PATH_CONFLICT)

    def _text_blocks(self) -> Iterator[bytes]:
        compression = self._options.compression
        self._file.seek(0)
        # Services such as Firehose compress their files without adding a suffix.
        if compression is None and self._file.read(len(_GZIP_MARK)) == _GZIP_MARK:
            compression = "gzip"
        return to_utf8(self._file.blocks(compression), self._options.encoding)


class TextReader(FileReader):
    """Reads each line, even an empty one, as a row with the column `text`."""

    def chunks(self) -> Iterator[pa.Table]:
        return map(record_table, split_records(self._text_blocks(), LineSplitter()))

    def sample_rows(self, raw: pa.Table, inference: SchemaInference) -> None:
        if self._is_selected("text"):
            inference.add_field(pa.field("text", pa.string()))

    def _parse_rows(self, raw: pa.Table, schema: LogSchema) -> pa.Table:
        table = self._selected(pa.Table.from_arrays([records_of(raw).view(pa.string())], ["text"]))
        check_values(table)
        return table


class BinaryReader(FileReader):
    """Reads the whole file as one row with the column `bytes`."""

    def chunks(self) -> Iterator[pa.Table]:
        content = self._file.read_all(self._options.compression)
        if content is None:
            raise row_too_large("The format 'binary' reads a whole file as one row, so exclude or divide the file.")
        yield record_table(binary_array([content]))

    def sample_rows(self, raw: pa.Table, inference: SchemaInference) -> None:
        if self._is_selected("bytes"):
            inference.add_field(pa.field("bytes", pa.binary()))

    def _parse_rows(self, raw: pa.Table, schema: LogSchema) -> pa.Table:
        return self._selected(raw.rename_columns(["bytes"]))


def record_table(records: pa.Array) -> pa.Table:
    """Returns the raw rows for a binary array."""
    return pa.Table.from_arrays([records], schema=_RECORDS)


def records_of(raw: pa.Table) -> pa.Array:
    """Returns the binary array of the raw rows of any format but Parquet."""
    return single_array(raw.column(0))


def single_array(column: pa.ChunkedArray) -> pa.Array:
    """Returns a column as one array. Unlike `combine_chunks`, it does not copy a single chunk."""
    return column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()


def parse_column(
    name: str, texts: pa.Array, schema: LogSchema, options: ReaderOptions, as_declared: bool = False
) -> pa.Array:
    """Converts texts for the topic's column. If the topic lacks that column, they become nulls of an inferred type."""
    declared_name = current_name(name, schema)
    if declared_name is None:
        return texts
    if declared_name not in schema.declared:
        return pa.nulls(len(texts), infer_type(texts, options))
    is_inferred = declared_name in schema.conversion(_inferred_columns) and not as_declared
    return parse_texts(texts, schema.declared[declared_name], options, is_inferred)


def _inferred_columns(schema: LogSchema) -> set[str]:
    return {field.name for field in schema.root.children if field.is_inferred}


def check_values(table: pa.Table) -> None:
    """Raises `UnfitRows` if a value is invalid for its own type, such as a string that is not UTF-8."""
    for name, column in zip(table.schema.names, table.columns, strict=True):
        try:
            column.validate(full=True)
        except pa.ArrowInvalid as error:
            if len(column) == 1 and column.type in (pa.string(), pa.large_string()):
                value = column.cast(pa.large_binary())[0].as_py()
                raise UnfitRows(
                    f"Column {name!r} has the value {value[:100]!r}, which is not valid text. Set the reader option "
                    "encoding, or write a Parquet file again with a binary column."
                ) from error
            raise UnfitRows(f"Column {name!r} has an invalid value ({error}).") from error


def _path_text(path: str) -> pa.Scalar:
    """Returns a path as a string. The bytes of a file name that is not UTF-8 appear as escape sequences."""
    return pa.scalar(path.encode(errors="backslashreplace"), pa.string())


def _hive_directories(path: str) -> dict[str, str | None]:
    """Returns the values of the directories with names such as `year=2026`."""
    values: dict[str, str | None] = {}
    for directory in path.split("/")[:-1]:
        encoded_name, separator, encoded_value = directory.partition("=")
        if not (encoded_name and separator):
            continue
        try:
            name = unquote_to_bytes(encoded_name).decode()
            text = unquote_to_bytes(encoded_value).decode()
        except UnicodeError:
            raise UnreadableFile(f"The name of the directory {directory!r} is not UTF-8. Rename it.") from None
        value = None if text == _HIVE_NULL else text
        if values.setdefault(name, value) != value:
            raise UnreadableFile(f"The file's directories have two values for the column {name!r}. Rename one of them.")
    return values
