"""Finds the delimiter, the header and the decimal point of a CSV file in its first rows.

A topic that exists decides: the header is the row, with any of the usual delimiters, that has most of its columns.
Otherwise the header is the first full row with the width of the rows below it. The lines above it are a title::

    Rides in January
    id; km; day                 ->  CsvLayout(delimiter=";", skip_rows=1, has_padding=True)
    1; 1.5; 2026-03-25

A file is ambiguous if its title could be a row, or if its header could be one. A reader option always decides.
"""

# Decision: `csv.reader` divides the first rows with each delimiter, and this module compares the results.
# Reason: `csv.Sniffer` finds no delimiter in a short file with a title, and prefers the comma in `1,5;2,5`. Its
#   `has_header` rejects the header of a file that has only text. DuckDB's sniffer is not a dependency of a worker.

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
from itertools import islice
from typing import NamedTuple

from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.protocol.ledger import CsvLayout
from rayqueue.pipelines.sources.formats.names import fold
from rayqueue.pipelines.sources.formats.options import ReaderOptions
from rayqueue.pipelines.sources.formats.spellings import looks_typed
from rayqueue.pipelines.sources.formats.streams import AmbiguousFile
from rayqueue.pipelines.sources.formats.text_values import has_fractions, is_number

# The layout comes from this many rows that are not empty, within this many bytes.
SAMPLE_ROWS = 100
SAMPLE_BYTES = 512 << 10
MAX_TITLE_ROWS = 30
_DELIMITERS = ",;\t|"
# Excel takes the delimiter from such a first line.
_DELIMITER_LINE = re.compile(rb'"?sep=([\t!-~])"?[\r\n]')
_FIRST_LINE = re.compile(rb"[^\r\n]*+[\r\n]")
_IDENTIFIER = re.compile(r"\S+@\S+\.\w+|\w+://\S+|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
# A mark before exactly three digits can also separate thousands, unless another mark or a zero precedes it.
_FRACTION = r"[-+]?(?:\d+{0}(?:\d\d?|\d{{4,}})|(?:0|\d{{4,}}|\d+(?:[{1}\s']\d{{3}})+){0}\d+)"
_DECIMAL_COMMA = re.compile(_FRACTION.format(",", "."))
_DECIMAL_POINT = re.compile(_FRACTION.format(r"\.", ","))
_THOUSANDS_POINT = re.compile(r"[-+]?[1-9]\d{0,2}\.\d{3}")
_COMMA_IN_NUMBER = re.compile(rb",(?<=\d,)\d")
# A number with a decimal comma or with a point for thousands, by the delimiters that need another search for it.
_OTHER_MARKS = {",": re.compile(rb'"[-+]?[\d. ]+,\d+"'), ";": re.compile(rb"[,.](?<=\d.)(?:(?<=,)\d|\d{3}\b)")}
_DECIMAL_SAMPLE_BYTES = 16 << 10


class NumberColumns(NamedTuple):
    """The `fold` of the names of a topic's columns of numbers."""

    all: frozenset[str]
    with_fractions: frozenset[str]


class ExpectedColumns(NamedTuple):
    """The columns that a file should have.

    Attributes:
        names: The `fold` of each name. It is empty if the topic is new, and no columns are selected.
        numbers: The columns of numbers, or None if the topic is new.
        has_padded_names: Whether the name of a column starts with a space.
    """

    names: frozenset[str] = frozenset()
    numbers: NumberColumns | None = None
    has_padded_names: bool = False


def expected_columns(schema: LogSchema) -> ExpectedColumns:
    """Returns the columns of a topic. Call it through `LogSchema.conversion`."""
    fields = schema.root.fields_by_name
    numbers = NumberColumns(
        frozenset(fold(name) for name, field in fields.items() if is_number(field.type)),
        frozenset(fold(name) for name, field in fields.items() if has_fractions(field.type)),
    )
    return only_columns(ExpectedColumns(numbers=numbers), frozenset(fields))


@lru_cache(maxsize=16)
def only_columns(expected: ExpectedColumns, names: frozenset[str]) -> ExpectedColumns:
    """Returns what a file should have if the user has selected some names."""
    has_padded_names = any(name.startswith(" ") for name in names)
    return ExpectedColumns(frozenset(map(fold, names)) - {""}, expected.numbers, has_padded_names)


class _Row(NamedTuple):
    """The cells of a row, without the spaces around them. `line` is the number of lines before it."""

    line: int
    cells: list[str]

    @property
    def filled(self) -> list[str]:
        return [cell for cell in self.cells if cell]


class _Sample:
    """The first rows of a file with one delimiter, without the empty ones."""

    def __init__(self, text: bytes, skipped_lines: int, delimiter: str, options: ReaderOptions) -> None:
        self.delimiter = delimiter
        self._text = text
        self._skipped_lines = skipped_lines
        self._options = options

    @cached_property
    def first(self) -> _Row | None:
        return next(self._read_rows(), None)

    @cached_property
    def rows(self) -> list[_Row]:
        return list(islice(self._read_rows(), SAMPLE_ROWS))

    def line(self, row: _Row) -> str:
        """Returns the first line of a row."""
        return next(islice(self._lines(), row.line, None)).rstrip("\r\n")

    def describe(self, row: _Row) -> str:
        return f"line {row.line + 1} ({self.line(row)[:60]!r})"

    def _lines(self) -> Iterator[str]:
        return io.TextIOWrapper(io.BytesIO(self._text), "utf-8", errors="replace", newline="")

    def _read_rows(self) -> Iterator[_Row]:
        options = self._options
        reader = csv.reader(
            islice(self._lines(), self._skipped_lines, None),
            delimiter=self.delimiter,
            quotechar=str(options.quote_char or "") or None,
            quoting=csv.QUOTE_MINIMAL if options.quote_char else csv.QUOTE_NONE,
            doublequote=options.double_quote,
            escapechar=str(options.escape_char or "") or None,
            skipinitialspace=" " not in (self.delimiter, options.quote_char, options.escape_char),
        )
        line = self._skipped_lines
        with suppress(csv.Error):  # The sample ends at a field that is too long for the module.
            for cells in reader:
                # A line of bare semicolons is also empty for the comma, where it would be a title.
                if "".join(cells).strip(f" {_DELIMITERS}"):
                    yield _Row(line, [cell.strip() for cell in cells])
                line = self._skipped_lines + reader.line_num


class _Table(NamedTuple):
    """A sample in which the row at `position` is the header."""

    sample: _Sample
    position: int

    @property
    def title(self) -> list[_Row]:
        return self.sample.rows[: self.position]

    @property
    def header(self) -> _Row:
        return self.sample.rows[self.position]

    @property
    def body(self) -> list[_Row]:
        return self.sample.rows[self.position + 1 :]

    @property
    def fitting_rows(self) -> list[_Row]:
        return [row for row in self.body if len(row.cells) == len(self.header.cells)]

    def columns(self) -> Iterator[tuple[str, list[str]]]:
        """Yields the name of each column with its values."""
        rows = [row.cells for row in self.fitting_rows if row.cells != self.header.cells]
        for index, name in enumerate(self.header.cells):
            yield name, [cells[index] for cells in rows if cells[index]]

    def has_typed_column(self) -> bool:
        """Returns whether most values of a column are numbers or times."""
        return any(2 * sum(map(looks_typed, values)) > len(values) for _, values in self.columns())

    def value_in_header(self) -> str | None:
        """Returns a name in the header that looks like a value."""
        repeated = set()
        # In a table of text, a value is known only by its repetition. A single one can be a coincidence.
        if len(self.header.cells) > 1 and not self.has_typed_column():
            repeated = {name for name, values in self.columns() if values.count(name) >= min(2, len(self.body) or 2)}
        for name in self.header.filled:
            if looks_typed(name) or _IDENTIFIER.fullmatch(name) or name in repeated:
                return name
        return None

    def has_certain_header(self) -> bool:
        """Returns whether the header has only text, although a column has numbers or times."""
        return self.has_typed_column() and self.value_in_header() is None

    def could_be_one_column(self, usual: _Sample) -> bool:
        """Returns whether the title could be the header of one column whose values contain this delimiter."""
        has_bare_title = len(self.title) == 1 == len(self.title[0].cells) and self.title[0].line + 1 == self.header.line
        return has_bare_title and all(len(row.cells) == 1 for row in usual.rows)


def find_layout(head: bytes, options: ReaderOptions, usual_delimiter: str, expected: ExpectedColumns) -> CsvLayout:
    """Returns the layout of a file that starts with the UTF-8 text `head`. Raises `AmbiguousFile`."""
    # The files of a source mostly have the same first line, and a small one takes little longer to read than to sample.
    line = _FIRST_LINE.match(head, 0, _DECIMAL_SAMPLE_BYTES)
    layout = line and _layout_of_header(line[0], options, usual_delimiter, expected)
    if layout is not None and not _needs_decimal_point(head, layout.delimiter, options):
        return layout
    return _layout_of_sample(head, options, usual_delimiter, expected)


@lru_cache(maxsize=16)
def _layout_of_header(
    line: bytes, options: ReaderOptions, usual_delimiter: str, expected: ExpectedColumns
) -> CsvLayout | None:
    """Returns the layout of a file if its first line is the expected header, unless its numbers change that."""
    header = _Sample(line, 0, options.delimiter or usual_delimiter, options).first
    has_other_header = options.skip_rows or options.column_names
    if has_other_header or header is None or not _is_expected_header(header, expected.names):
        return None
    return _layout_of_sample(line, options, usual_delimiter, expected)


def _layout_of_sample(
    head: bytes, options: ReaderOptions, usual_delimiter: str, expected: ExpectedColumns
) -> CsvLayout:
    delimiters = options.delimiter or usual_delimiter + _DELIMITERS
    skip_rows = options.skip_rows or 0
    if options.skip_rows is None and (hint := _DELIMITER_LINE.match(head)):
        delimiters = options.delimiter or hint[1].decode()
        skip_rows = 1
    text = head[:SAMPLE_BYTES]
    usable = [one for one in dict.fromkeys(delimiters) if one not in (options.quote_char, options.escape_char)]
    samples = [_Sample(text, skip_rows, one, options) for one in usable or usual_delimiter]
    sample = samples[0]
    if (header := sample.first) is None:
        return CsvLayout(sample.delimiter, skip_rows, decimal_point=options.decimal_point or ".")

    names = options.column_names
    has_padding = False
    if names is not None:
        sample = next((one for one in samples if _usual_width(one.rows) == len(names) > 1), sample)
    else:
        if not _is_expected_header(header, expected.names):
            table = _find_table(samples, expected.names, options.skip_rows is not None)
            sample, header = table.sample, table.header
        names = tuple(header.cells)
        skip_rows = header.line
        has_padding = not expected.has_padded_names and _has_padding(sample.line(header), sample.delimiter)

    decimal_point = options.decimal_point or "."
    if _needs_decimal_point(text, sample.delimiter, options):
        decimal_point = _find_decimal_point(sample, names, expected.numbers, sample is not samples[0])
    return CsvLayout(sample.delimiter, skip_rows, has_padding, decimal_point)


def _is_expected_header(row: _Row, names: frozenset[str]) -> bool:
    """Returns whether no other row can be a better header."""
    cells = set(map(fold, row.cells))
    return bool(names) and (names <= cells or (len(cells) > 1 and cells <= names))


def _find_table(samples: list[_Sample], names: frozenset[str], has_given_header: bool) -> _Table:
    """Returns the best choice of a delimiter and a header, or raises `AmbiguousFile` if it is in doubt."""
    max_title_rows = 0 if has_given_header else MAX_TITLE_ROWS
    table = _find_by_names(samples, names, max_title_rows)
    has_known_name = table is not None
    table = table or _find_by_shape(samples, max_title_rows)
    if has_given_header:
        return table
    header = table.sample.describe(table.header)
    confirmation = f"If it is the header, set the reader option skip_rows to {table.header.line}."
    if "\N{REPLACEMENT CHARACTER}" in header:
        confirmation += " If the file is not UTF-8, set the option encoding."
    no_header = f"{confirmation} If the file has no header, name its columns with the option column_names."
    if not _has_most_names(table.header, names):
        if (value := table.value_in_header()) is not None:
            raise AmbiguousFile(
                f"The file seems to lack a header, because {header} has the value {value!r:.60}. {no_header}"
            )
        if names and not has_known_name and table.body and not table.has_certain_header():
            raise AmbiguousFile(f"The file seems to lack a header, because {header} has no known column. {no_header}")
    if table.title and not has_known_name and (not table.has_certain_header() or table.could_be_one_column(samples[0])):
        doubtful: _Row | None = table.title[0]
    else:
        doubtful = next((row for row in table.title if _could_be_data(row, len(table.header.cells))), None)
    if doubtful is not None:
        line = table.header.line
        raise AmbiguousFile(
            f"The header may be {header}, but {table.sample.describe(doubtful)} may not be a title. If line {line + 1} "
            f"is the header, set the reader option skip_rows to {line}. If the file has one column, set it to 0. "
            f"Otherwise name all {len(table.header.cells)} fields of the rows with the option column_names, and set "
            "skip_rows to the number of lines above the first row."
        )
    return table


def _find_by_names(samples: list[_Sample], names: frozenset[str], max_title_rows: int) -> _Table | None:
    """Returns the first header with the most names, or None. One name in a later row can be a value."""
    best = None
    most = 0
    for sample in samples if names else ():
        for position, row in enumerate(sample.rows[: max_title_rows + 1]):
            count = len(names.intersection(map(fold, row.filled)))
            if count > most and (position == 0 or _has_most_names(row, names)):
                best, most = _Table(sample, position), count
    return best


def _has_most_names(row: _Row, names: frozenset[str]) -> bool:
    return 2 * len(names.intersection(map(fold, row.filled))) > min(len(row.filled), len(names))


def _find_by_shape(samples: list[_Sample], max_title_rows: int) -> _Table:
    """Returns a header with the width of most rows below it. Without one, the first row is the header."""
    tables = [table for sample in samples if (table := _find_full_row(sample, max_title_rows)) is not None]
    if tables:
        return max(tables, key=_rank)
    table = _Table(samples[0], 0)
    (name, *others) = table.header.cells
    for sample in samples[1:] if not others else ():
        if sample.delimiter in name and not table.sample.line(table.header).startswith('"'):
            raise AmbiguousFile(
                f"The header, {table.sample.describe(table.header)}, has the character {sample.delimiter!r}, but most "
                "rows do not have the same number of them. Set the reader option delimiter."
            )
    return table


def _find_full_row(sample: _Sample, max_title_rows: int) -> _Table | None:
    """Returns the first row that has the usual width and names most columns, if it can be the header."""
    width = _usual_width([row for row in sample.rows if len(row.cells) > 1])
    used_columns = {index for row in sample.rows for index, cell in enumerate(row.cells[:width]) if cell}
    for position, row in enumerate(sample.rows[: max_title_rows + 1]):
        # pandas leaves the first column without a name.
        names = len(row.filled) + (position == 0 and not row.cells[0])
        if len(row.cells) == width and (2 * names > len(used_columns) or not max_title_rows):
            table = _Table(sample, position)
            fitting = len(table.fitting_rows)
            # A single column of text can have a delimiter in a few values, or in all of them as punctuation.
            is_text = position > fitting or (
                len(sample.rows[0].cells) == 1 and f"{sample.delimiter} " in sample.line(row)
            )
            is_plausible = position == 0 or not is_text or table.has_certain_header()
            return table if is_plausible and 2 * fitting >= len(table.body) else None
    return None


def _rank(table: _Table) -> tuple[bool, int]:
    """Prefers a table that covers the whole sample, and then the one whose cells are more often numbers or times."""
    fitting = table.fitting_rows
    is_complete = table.position == 0 and len(fitting) == len(table.body)
    return is_complete, sum(looks_typed(cell) for row in fitting[:10] for cell in row.cells)


def _usual_width(rows: list[_Row]) -> int:
    counts = Counter(len(row.cells) for row in rows)
    return max(counts, key=lambda width: (counts[width], width), default=0)


def _could_be_data(row: _Row, width: int) -> bool:
    """Returns whether a row above the header is no title. A spreadsheet adds empty cells to a title."""
    return 2 * len(row.filled) > width or (len(row.cells) > 1 and looks_typed(row.filled[0]))


def _has_padding(header: str, delimiter: str) -> bool:
    header = header.rstrip(delimiter)
    return delimiter != " " and 0 < header.count(delimiter) == header.count(f"{delimiter} ")


def _needs_decimal_point(text: bytes, delimiter: str, options: ReaderOptions) -> bool:
    """Returns whether `_find_decimal_point` can find anything. This spares most files the division into cells."""
    if options.decimal_point is not None or options.thousands_separator is not None:
        return False
    form = _OTHER_MARKS.get(delimiter, _COMMA_IN_NUMBER)
    return form.search(text, 0, _DECIMAL_SAMPLE_BYTES) is not None


def _find_decimal_point(
    sample: _Sample, names: Sequence[str], numbers: NumberColumns | None, has_other_delimiter: bool
) -> str:
    """Returns the mark that the numbers in a sample show, or raises `AmbiguousFile`."""

    def find(form: re.Pattern[str], columns: frozenset[str] | None) -> _Row | None:
        positions = [index for index, name in enumerate(names) if columns is None or fold(name) in columns]
        for row in sample.rows:
            if any(form.fullmatch(row.cells[index]) for index in positions if index < len(row.cells)):
                return row
        return None

    if find(_DECIMAL_POINT, numbers and numbers.all):
        return "."
    with_comma = find(_DECIMAL_COMMA, numbers and numbers.with_fractions)
    if with_comma and numbers is not None:
        return ","
    # Spreadsheets save semicolons in the countries where 1.500 is fifteen hundred.
    doubtful = find(_THOUSANDS_POINT, numbers and numbers.all) if with_comma or sample.delimiter == ";" else None
    # In a new topic, a column of text would be of no use, and one of numbers would change a list such as "1,5".
    if row := doubtful or (with_comma if has_other_delimiter else None):
        raise AmbiguousFile(
            f"The numbers in {sample.describe(row)} can be read in two ways. If the file writes 1.234,5, set the "
            "reader options decimal_point to ',' and thousands_separator to '.', or to ' ' for 1 234,5. Otherwise set "
            "decimal_point to '.'."
        )
    return "."
