"""The interface of the readers, the columns that come from a file's path, and the readers of text and whole files."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from urllib.parse import unquote_to_bytes

import pyarrow as pa

from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schemas import binary_array
from rayqueue.common.protocol.ledger import CsvLayout
from rayqueue.pipelines.sources.formats.columns import UnknownFields, find_new_fields
from rayqueue.pipelines.sources.formats.inference import SchemaInference
from rayqueue.pipelines.sources.formats.names import current_name, known_names, match_names
from rayqueue.pipelines.sources.formats.options import DIRECTORY_OPTIONS, ReaderOptions
from rayqueue.pipelines.sources.formats.records import LineSplitter, split_records
from rayqueue.pipelines.sources.formats.streams import AmbiguousFile, InputFile, UnreadableFile, row_too_large
from rayqueue.pipelines.sources.formats.text_values import UnfitRows, infer_type, parse_texts

PATH_COLUMN = "path"
PATH_CONFLICT = f"The file has its own column {PATH_COLUMN!r}. Rename that column, or do not include paths."
_HIVE_NULL = "__HIVE_DEFAULT_PARTITION__"
_RECORDS = pa.schema([("record", pa.binary())])


class FileReader(ABC):
    """Reads one file in two steps. `chunks` finds the raw rows, and `parse` converts some of them for a topic.

    Raw rows depend on `layout`, but not on the topic's schema. Their positions and their checksum therefore survive a
    change of the schema.

    Attributes:
        layout: How a CSV file is read, or None. Unless it has been set, `chunks` chooses it as for a new topic.
    """

    layout: CsvLayout | None = None
    # Whether each row has its own set of columns.
    _has_varying_columns = False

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
        self._path = path
        self._columns = None if columns is None else frozenset(columns)
        directories = _hive_directories(path)
        self._directories = {name: directories[own] for own, name in self._select_names(tuple(directories)).items()}
        self._check_names(list(self._directories))

    @abstractmethod
    def chunks(self) -> Iterator[pa.Table]:
        """Yields the raw rows in order. A chunk has at most about 4 MB or one row, and it can be empty.

        Raises:
            UnreadableFile: The file is damaged after the rows that were yielded.
        """

    def complete_chunks(self, schema: LogSchema | None) -> Iterator[pa.Table]:
        """Works like `chunks`, but raises `AmbiguousFile` before the first row if the file lacks a selected column."""
        chunks = self.chunks()
        if self._columns is None or self._options.include_missing_columns:
            yield from chunks
            return
        found = dict.fromkeys([*self._directories, *[PATH_COLUMN] * (self._path_column_value is not None)])
        missing: list[str] = []
        for raw in chunks:
            if raw.num_rows:
                is_first = not missing
                for names in self._names_in(raw):
                    found |= dict.fromkeys(match_names(names, self._columns))
                    if not (missing := _missing_columns(self._columns, found, schema)):
                        yield from chain([raw], chunks) if is_first else self.chunks()
                        return
                if not self._has_varying_columns:
                    break
            yield raw.slice(0, 0)
        if missing:
            raise AmbiguousFile(
                f"The file lacks the selected columns {_list_names(missing)}. It has {_list_names(found)}. Correct the "
                "source's columns, or set the reader option include_missing_columns to True to store nulls."
            )

    def choose_layout(self, schema: LogSchema | None) -> None:
        """Sets `layout` from the start of the file, for a topic or for a new one. Raises `AmbiguousFile`."""
        self.layout = None

    def resume(self, layout: CsvLayout | None) -> None:
        """Sets `layout` for a file whose entry has rows and this layout."""
        self.layout = None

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
        known = schema.conversion(known_names)
        unused = [name for name in table.schema.names if name not in known]
        return table.drop_columns(unused) if unused else table

    def describe_row(self, raw: pa.Table) -> bytes:
        """Returns the value of the dead letter for one raw row."""
        return raw.column(0)[0].as_py()

    def sample(self, raw: pa.Table, inference: SchemaInference) -> None:
        """Adds the valid rows of a chunk and the file's path to the samples for a new topic.

        Raises:
            UnreadableFile: Most rows are invalid, or they have no column.
        """
        self.sample_rows(raw, inference)
        if not inference.names:
            raise UnreadableFile("Its rows have no columns for a new topic. Create the topic with a schema.")
        for name, value in self._directories.items():
            inference.add_directory(name, value)
        if self._path_column_value is not None:
            inference.add_path(PATH_COLUMN)

    @abstractmethod
    def sample_rows(self, raw: pa.Table, inference: SchemaInference) -> None:
        """Does the part of `sample` for the file's own columns."""

    @abstractmethod
    def _parse_rows(self, raw: pa.Table, schema: LogSchema) -> pa.Table:
        """Returns the file's own columns. Those that the topic lacks have an inferred type."""

    def _names_in(self, raw: pa.Table) -> Iterator[tuple[str, ...]]:
        """Yields the names of the columns of a chunk, or those of each row if they vary. It yields at least once."""
        yield tuple(self._columns or ())  # The format has fixed columns, of which `_selected` needs one.

    def _is_selected(self, name: str) -> bool:
        return bool(self._select_names((name,)))

    def _select_names(self, names: tuple[str, ...]) -> dict[str, str]:
        """Returns the user's spelling of each name that the user wants."""
        if self._columns is None:
            return dict(zip(names, names, strict=True))
        matches = zip(names, match_names(names, self._columns), strict=True)
        return {own: name for own, name in matches if name in self._columns}

    def _match_names(self, names: Iterable[str], known: frozenset[str]) -> tuple[str, ...]:
        """Applies `match_names`. A column of the file does not take the place of the path or of a directory."""
        names = tuple(names)
        if known.issuperset(names):
            return names
        reserved = {*self._directories, *[PATH_COLUMN] * (self._path_column_value is not None)}
        return match_names(names, known - reserved.difference(names))

    def _selected(self, table: pa.Table, known: frozenset[str] = frozenset()) -> pa.Table:
        """Returns the columns that the user wants, with their `known` names. Raises `UnreadableFile` without any."""
        names = table.schema.names
        self._check_names(names)
        if self._columns is not None:
            selected = self._select_names(tuple(names))
            if not selected:
                raise UnreadableFile(
                    f"The file has none of the selected columns, but {_list_names(names)}. Correct the source's "
                    "columns, or exclude the file with a pattern."
                )
            table, names = table.select(list(selected)), list(selected.values())
        names = list(self._match_names(names, known))
        return table if names == table.schema.names else table.rename_columns(names)

    def _with_directories(self, table: pa.Table, schema: LogSchema) -> pa.Table:
        """Adds the column of each directory, unless the file has that column."""
        own_names = {current_name(name, schema) for name in table.schema.names}
        for name, text in self._directory_texts(schema).items():
            if current_name(name, schema) not in own_names:
                table = table.append_column(name, pa.repeat(directory_value(name, text, schema), len(table)))
        return table

    def _directory_texts(self, schema: LogSchema) -> dict[str, str | None]:
        """Returns the value of each directory by the name of its column."""
        names = match_names(tuple(self._directories), schema.conversion(known_names))
        return dict(zip(names, self._directories.values(), strict=True))

    def _check_names(self, names: Sequence[str]) -> None:
        """Raises `UnreadableFile` if one column of the file would hide another."""
        if len(set(names)) < len(names):
            name = Counter(names).most_common(1)[0][0]
            raise UnreadableFile(f"The file has several columns named {name!r:.200}. Rename them.")
        if self._path_column_value is not None and PATH_COLUMN in names and self._is_selected(PATH_COLUMN):
            raise UnreadableFile(PATH_CONFLICT)

    def _text_blocks(self) -> Iterator[bytes]:
        return self._file.text_blocks(self._options.compression, self._options.encoding, self._can_start)

    def _can_start(self, head: bytes) -> bool:
        """Returns whether the text that has arrived through a pipe shows how to divide it."""
        return True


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


def _missing_columns(selected: frozenset[str], found: Iterable[str], schema: LogSchema | None) -> list[str]:
    """Returns the selected names that a file lacks. One name of a renamed column stands for all of its names."""
    missing = selected.difference(found)
    if missing and schema is not None:
        present = {None, *(current_name(name, schema) for name in selected - missing)}
        return sorted(name for name in missing if current_name(name, schema) not in present)
    return sorted(missing)


def _list_names(names: Iterable[str]) -> str:
    return f"{', '.join(map(repr, names)):.300}" or "none"


def directory_value(name: str, text: str | None, schema: LogSchema) -> pa.Scalar:
    """Converts the value of a directory for the topic's column."""
    # A source that has started in month=12 must continue in month=01.
    is_padded = text is not None and len(text) == 2 and text.isdigit()
    return parse_column(name, pa.array([text], pa.string()), schema, DIRECTORY_OPTIONS, as_declared=is_padded)[0]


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
                    f"Column {name!r} has the value {value[:100]!r}, which is not valid text. Save the file as UTF-8, "
                    "or set the reader option encoding if all of your files have another one."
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
