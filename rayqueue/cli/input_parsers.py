"""Converts the chunks of an input to the records of an untyped topic, or to the rows of a typed one."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import pyarrow as pa

from rayqueue.cli import copied_partitions
from rayqueue.cli.inputs import Chunk, LineChunk, TableChunk, with_option_syntax
from rayqueue.cli.json_input import (
    can_hide_record,
    check_json_value,
    check_limits,
    is_printed_record,
    is_record,
    parse_record,
)
from rayqueue.client.conversion.record_layout import KEY, USER_COLUMNS
from rayqueue.client.conversion.tables import DEFAULT_TABLE_SCHEMA, LEADING_COLUMNS
from rayqueue.client.record_text.input_records import Headers, InputRecord, RecordConverter
from rayqueue.client.record_text.printed_records import table_records
from rayqueue.client.record_text.saved_records import SavedRecords
from rayqueue.common.format.json.json_columns import InvalidJson
from rayqueue.common.format.schema.log_schema import LogSchema, MetadataColumns
from rayqueue.common.format.schema.schemas import HEADERS_TYPE
from rayqueue.common.util.commands import advised
from rayqueue.errors import InvalidRecord, RecordTooLarge, SchemaMismatch, SerializationError
from rayqueue.pipelines.sources.formats import UnfitRows, UnknownFields, UnreadableFile
from rayqueue.pipelines.sources.formats.json_limits import MAX_JSON_DEPTH, JsonTooComplex, check_json_limits
from rayqueue.pipelines.sources.formats.json_rows import declared_times, explain_invalid_json, respell_object
from rayqueue.pipelines.sources.formats.names import known_names, match_names

if TYPE_CHECKING:
    from rayqueue.client.producer.topic import ProducerTopic

_ROW_ERRORS = (
    UnfitRows,
    UnknownFields,
    UnreadableFile,
    InvalidRecord,
    RecordTooLarge,
    SchemaMismatch,
    SerializationError,
)
_DELIMITED_LINE = re.compile(rb"\s*+(?![{\[#/`])[^\t,;|]*+([\t,;|])")


class RecordOptions(NamedTuple):
    """The options of `topic produce` that apply to each record.

    Attributes:
        keeps_partitions: Whether a record of the format `json` stays in its partition, or None if the user has not
            chosen. It then stays there if `copied_partitions` accepts that.
    """

    key: bytes | None = None
    separator: bytes | None = None
    headers: Headers | None = None
    partition: int | None = None
    keeps_partitions: bool | None = None

    def checks_partitions(self, chunk: Chunk, topic: ProducerTopic) -> bool:
        """Return whether `copied_partitions` must accept the partitions of a chunk's records."""
        has_chosen = self.partition is not None or self.keeps_partitions is not None
        return chunk.format == "json" and not has_chosen and copied_partitions.needs_check(topic)


class InvalidRow(Exception):
    """A row does not fit one version of the schema."""

    def __init__(self, number: int, reason: str) -> None:
        super().__init__(reason)
        self.number = number


class StoredRows(NamedTuple):
    """Converted rows with the number of each. The partitioner routes them if `partition` is None."""

    partition: int | None
    numbers: Sequence[int]
    rows: pa.RecordBatch


def parse_records(chunk: Chunk, schema: LogSchema, options: RecordOptions) -> Iterator[tuple[int, InputRecord]]:
    """Yield the number and the record of each row. Empty lines are skipped if the values are JSON.

    Raises:
        SerializationError: A line lacks the key separator, or is not a valid record.
        SchemaMismatch: The chunk has columns, but is not the export of an untyped topic.
    """
    return _parse_lines(chunk, schema, options) if isinstance(chunk, LineChunk) else _untyped_export(chunk, options)


def _parse_lines(chunk: LineChunk, schema: LogSchema, options: RecordOptions) -> Iterator[tuple[int, InputRecord]]:
    key, separator, headers, partition, keeps_partitions = options
    place = chunk.places.at
    is_typed = schema.typed
    has_records = chunk.format == "json"
    has_json = is_typed or chunk.format in ("json", "jsonl")
    columns = schema.conversion(known_names)
    for number, line in enumerate(chunk.lines, chunk.first):
        is_whole_record = has_records
        if has_json:
            if not line.strip():
                continue
            if len(line) > MAX_JSON_DEPTH:
                check_limits(line, place(number))
            if is_typed:
                may_be_record = not separator and b'"value"' in line
                is_whole_record = has_records or (may_be_record and is_record(line, columns))
            elif not has_records:
                check_json_value(line, place(number))
                is_whole_record = is_printed_record(line)
        if is_whole_record:
            record = parse_record(line, place(number), is_typed)
            _apply_options(record, options, keeps_partition=has_records and keeps_partitions is not False)
        elif separator and separator in line:
            own_key, value = line.split(separator, 1)
            record = InputRecord(value, own_key, headers, partition)
        elif separator and key is None:
            raise SerializationError(
                f"{place(number)} does not contain the key separator {os.fsdecode(separator)!r}. "
                "Pass --key to set a key for such lines."
            )
        else:
            record = InputRecord(line, key, headers, partition)
        yield number, record


def _untyped_export(chunk: TableChunk, options: RecordOptions) -> Iterator[tuple[int, InputRecord]]:
    if exported_columns(chunk) != []:
        raise needs_typed_topic(chunk.places.path or "standard input", chunk.format)
    for number, printed in enumerate(table_records(chunk.raw), chunk.first):
        record = InputRecord(printed.value, printed.key, printed.headers, timestamp=printed.timestamp)
        _apply_options(record, options, keeps_partition=False)
        yield number, record


def _apply_options(record: InputRecord, options: RecordOptions, keeps_partition: bool) -> None:
    record.key = options.key if record.key is None else record.key
    record.headers = [*(record.headers or ()), *(options.headers or ())] or None
    if options.partition is not None or not keeps_partition:
        record.partition = options.partition


def needs_typed_topic(name: str, input_format: str) -> SchemaMismatch:
    """Return the error for a file with columns and an untyped topic."""
    alternative = "" if input_format == "parquet" else " To send each line as a value, pass --input-format lines."
    return SchemaMismatch(
        f"The rows of {name} have columns, so they need a typed topic. Create one with 'rayqueue topic create NAME "
        f"--infer-schema FILE'.{alternative}"
    )


def exported_columns(chunk: TableChunk) -> list[str] | None:
    """Return the topic's columns in a Parquet file of whole records, which are none if it was untyped, or else None."""
    names: list[str] = chunk.raw.schema.names
    if chunk.format != "parquet":
        return None
    if names == DEFAULT_TABLE_SCHEMA.names:
        return []
    plain = MetadataColumns.for_columns(())
    metadata = tuple(name.lstrip("_") for name in (*names[:LEADING_COLUMNS], *names[KEY:]))
    is_export = metadata == plain[:LEADING_COLUMNS] + plain[KEY:] and names[USER_COLUMNS]
    return names[USER_COLUMNS] if is_export else None


def invalid_json_reason(line: bytes, error: InvalidJson) -> str:
    """Return the message of an error, with the option for a line that seems to be CSV."""
    if (match := _DELIMITED_LINE.match(line)) is None:
        return with_option_syntax(explain_invalid_json(error))
    name = "tsv" if match[1] == b"\t" else "csv"
    return f"{error} If the input is {name.upper()}, pass --input-format {name}."


def convert_rows[T](raw: pa.Table, numbers: Sequence[int], convert: Callable[[pa.Table], T]) -> T:
    """Return the result of `convert` for raw rows, or raise `InvalidRow` for the first one that it rejects."""
    try:
        return convert(raw)
    except _ROW_ERRORS as error:
        reason = with_option_syntax(error)
    rows = range(len(raw))
    while len(rows) > 1:
        half = rows[: len(rows) // 2]
        try:
            convert(raw.slice(half.start, len(half)))
            rows = rows[len(half) :]
        except _ROW_ERRORS:
            rows = half
    try:
        convert(raw.slice(rows.start, 1))
    except _ROW_ERRORS as error:
        reason = with_option_syntax(error)
    raise InvalidRow(numbers[rows.start], reason)


class ChunkConverter:
    """Converts chunks to the stored rows of a typed topic.

    Args:
        options: The options for each record.
        is_lenient: Whether the topic can store a rescued record.
        saved: Converts the records of `log dump`.
    """

    def __init__(self, options: RecordOptions, is_lenient: bool, saved: SavedRecords) -> None:
        self._options = options
        self._is_lenient = is_lenient
        self._saved = saved
        # Whether earlier lines have needed other spellings. The next ones then probably need them too.
        self._has_other_spellings = False

    def convert(
        self, chunk: Chunk, selected: Collection[int] | None, target: ProducerTopic, schema: LogSchema
    ) -> list[StoredRows]:
        """Convert all rows of a chunk, or those with the selected numbers.

        Raises:
            InvalidRow: A row does not fit this version of the schema.
            SerializationError: A line is not a valid record.
            SchemaMismatch: A saved record cannot be converted, or an option does not apply to the rows.
        """
        if isinstance(chunk, TableChunk):
            return [self._convert_table(chunk, selected, target, schema)]
        if selected is None and (block := self._block_of_values(chunk, schema)) is not None:
            lines = range(chunk.first, chunk.first + len(chunk.lines))
            return [StoredRows(self._options.partition, lines, target.convert_parsed(block, schema))]
        records = self.parse(chunk, selected, schema)
        if not records:
            return []
        numbers = list(records)
        try:
            table = self._to_table(list(records.values()), schema, chunk.time_formats)
        except InvalidJson as error:
            number = numbers[error.index]
            raise InvalidRow(number, invalid_json_reason(records[number].value or b"", error)) from None
        stored = target.convert_parsed(table, schema)  # Arrow cannot take the rows of every declared type.
        if chunk.format != "json":  # Only that format keeps the partitions of the records.
            return [StoredRows(self._options.partition, numbers, stored)]
        if self._options.checks_partitions(chunk, target):
            copied_partitions.check_rows(target, records, stored, chunk.places.at)
        positions: defaultdict[int | None, list[int]] = defaultdict(list)
        for index, record in enumerate(records.values()):
            positions[record.partition].append(index)
        return [
            StoredRows(partition, [numbers[one] for one in rows], stored.take(rows))
            for partition, rows in positions.items()
        ]

    def parse(self, chunk: LineChunk, selected: Collection[int] | None, schema: LogSchema) -> dict[int, InputRecord]:
        """Return the records of the selected lines, by the number of the line."""
        records = {}
        for number, record in _parse_lines(chunk, schema, self._options):
            if selected is not None and number not in selected:
                continue
            if record.origin is not None:
                self._saved.convert(record, schema, chunk.places.at(number))
            records[number] = record if self._is_lenient or record.rescued_error is None else record.original()
        return records

    def starts_with_saved_record(self, chunk: Chunk, schema: LogSchema) -> bool:
        """Return whether the first record of a chunk is valid and has a schema version."""
        with suppress(SerializationError):
            for _, record in _parse_lines(chunk, schema, self._options) if isinstance(chunk, LineChunk) else ():
                return record.origin is not None
        return False

    def _block_of_values(self, chunk: LineChunk, schema: LogSchema) -> pa.Table | None:
        """Convert a chunk in one call if each line is only a valid value in its usual spelling. Else return None."""
        options = self._options
        adds_to_values = options.key is not None or options.separator or options.headers
        if adds_to_values or chunk.format == "json" or can_hide_record(schema.conversion(known_names)):
            return None
        if self._has_other_spellings:
            return None
        try:
            check_json_limits(chunk.lines)
        except JsonTooComplex:  # `parse` reports the line.
            return None
        return schema.conversion(RecordConverter).values_to_table(chunk.lines)

    def _to_table(self, records: list[InputRecord], schema: LogSchema, time_formats: Sequence[str]) -> pa.Table:
        """Convert records whose values can have the other spellings that a source accepts."""
        converter = schema.conversion(RecordConverter)
        if not self._has_other_spellings:
            with suppress(InvalidJson):
                return converter.to_table(records)
        match = partial(_match_columns, schema)
        times = schema.conversion(declared_times)
        self._has_other_spellings = False
        for record in records:
            value = record.value and respell_object(record.value, match, times, time_formats)
            if value != record.value:
                record.value = value
                self._has_other_spellings = True
        return converter.to_table(records)

    def _convert_table(
        self, chunk: TableChunk, selected: Collection[int] | None, target: ProducerTopic, schema: LogSchema
    ) -> StoredRows:
        options = self._options
        names = schema.names
        # A source creates a topic that has all columns of an export as its own.
        is_export = bool(exported_columns(chunk)) and chunk.raw.schema.names[-1] not in schema.declared
        if is_export and (options.key is not None or options.headers):
            raise SchemaMismatch("The records of an export have their own keys and headers. Remove --key and --header.")
        if options.key is not None and schema.key_column:
            raise SchemaMismatch(f"The key of each row is its column {schema.key_column!r}. Remove --key.")

        def convert(raw: pa.Table) -> pa.RecordBatch:
            if is_export:
                own = raw.schema.names[USER_COLUMNS]
                return target.convert_parsed(raw.rename_columns([*names[:LEADING_COLUMNS], *own, *names[KEY:]]), schema)
            try:
                table = chunk.reader.parse(raw, schema)
            except UnknownFields as error:
                command = advised("topic alter-schema", target.name, add="FIELD:TYPE")
                raise UnfitRows(f"{error} Select the other columns with --columns, or run {command}.") from None
            if options.key is not None:
                table = table.append_column(names.key, pa.repeat(options.key, len(raw)))
            if options.headers:
                table = table.append_column(
                    names.headers, pa.repeat(pa.scalar(options.headers, HEADERS_TYPE), len(raw))
                )
            return target.convert_parsed(table, schema)

        numbers = range(chunk.first, chunk.first + len(chunk.raw)) if selected is None else sorted(selected)
        raw = chunk.raw if selected is None else chunk.raw.take([number - chunk.first for number in numbers])
        return StoredRows(options.partition, numbers, convert_rows(raw, numbers, convert))


def _match_columns(schema: LogSchema, names: tuple[str, ...]) -> tuple[str, ...]:
    """Apply `match_names`. Only its exact name selects the timestamp of the record."""
    return match_names(names, schema.conversion(known_names) | {schema.names.timestamp}.intersection(names))
