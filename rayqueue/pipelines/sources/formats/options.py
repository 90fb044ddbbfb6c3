"""The options of the readers, and the choice of a file's format and compression from its name."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Annotated, Any, Literal

import msgspec

from rayqueue.errors import ConfigError
from rayqueue.pipelines.sources.formats.streams import UnreadableFile

FORMATS = ("parquet", "csv", "json", "jsonl", "text", "binary", "paths")

_SUFFIXES = {
    "parquet": "parquet pq",
    "csv": "csv tsv",
    "json": "json",
    "jsonl": "jsonl ndjson",
    "text": "txt log",
    "binary": "avif bmp gif heic jpeg jpg png tif tiff webp aac flac m4a mp3 ogg opus wav avi mkv mov mp4 webm pdf",
}
_FORMAT_OF_SUFFIX = {suffix: name for name, suffixes in _SUFFIXES.items() for suffix in suffixes.split()}
_COMPRESSION_OF_SUFFIX = {"gz": "gzip", "gzip": "gzip", "bz2": "bz2", "zst": "zstd", "lz4": "lz4", "xz": "xz"}
# The options that are not only for CSV, with their formats.
_FORMATS_OF_OPTION = {
    "compression": FORMATS,
    "encoding": ("csv", "json", "jsonl", "text"),
    "field": ("json", "jsonl"),
    "timestamp_parsers": ("csv", "json", "jsonl"),
    "include_missing_columns": ("parquet", "csv", "json", "jsonl"),
}
_ISO_8601 = "ISO8601"
_TRUE_VALUES = ("1", "True", "TRUE", "true")
_FALSE_VALUES = ("0", "False", "FALSE", "false")

# One ASCII character other than a line break.
_Character = Annotated[str, msgspec.Meta(pattern=r"\A[\x01-\x09\x0b\x0c\x0e-\x7f]\Z")]


class ReaderOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The options of a reader, with the names that `pyarrow.csv` uses.

    Attributes:
        compression: The codec of the whole file. None means that the suffix decides, or the mark of gzip in a text.
        field: The field of a top-level JSON object that has the array of rows.
        include_missing_columns: Whether a selected column that a file lacks is null. Otherwise the file fails.
        delimiter: The character between two fields. None means that `find_layout` chooses it, as it does for
            `skip_rows` and `decimal_point`.
        newlines_in_values: Whether a quoted field can contain line breaks. None means that it can, unless the quotes
            seem to be a part of the values.
        null_values: The unquoted texts that are null in every column. None means the usual texts, such as "NA", in
            the columns that do not store text. An unquoted empty field is always null.
        timestamp_parsers: Formats of `datetime.strptime`. ISO 8601 is always accepted.
    """

    compression: Literal["none", "gzip", "bz2", "zstd", "lz4", "xz"] | None = None
    encoding: str = "utf-8"
    field: str | None = None
    include_missing_columns: bool = False
    delimiter: _Character | None = None
    quote_char: _Character | bool | None = '"'
    double_quote: bool = True
    escape_char: _Character | bool | None = False
    newlines_in_values: bool | None = None
    column_names: tuple[str, ...] | None = None
    skip_rows: Annotated[int, msgspec.Meta(ge=0)] | None = None
    null_values: tuple[str, ...] | None = None
    true_values: tuple[str, ...] = _TRUE_VALUES
    false_values: tuple[str, ...] = _FALSE_VALUES
    decimal_point: _Character | None = None
    thousands_separator: _Character | None = None
    timestamp_parsers: tuple[str, ...] = ()

    @property
    def has_own_booleans(self) -> bool:
        """Whether the user has listed the texts of booleans."""
        return (self.true_values, self.false_values) != (_TRUE_VALUES, _FALSE_VALUES)

    @property
    def time_formats(self) -> list[str]:
        """The `timestamp_parsers` without the abbreviations of the C library, which Python lacks."""
        formats = []
        for text in self.timestamp_parsers:
            if text != _ISO_8601:
                formats.append(text.replace("%F", "%Y-%m-%d").replace("%T", "%H:%M:%S"))
        return formats


# The options for CSV do not apply to the names of directories.
DIRECTORY_OPTIONS = ReaderOptions(null_values=())


def check_options(format: str | None, options: Mapping[str, Any]) -> None:
    """Raises `ConfigError` for an invalid format or reader option."""
    if format is not None and format not in FORMATS:
        raise ConfigError(f"The format must be one of {', '.join(FORMATS)}, not {format!r}.")
    known = ReaderOptions.__struct_fields__
    for name in options:
        if name not in known:
            raise ConfigError(f"There is no reader option {name!r}. The options are {', '.join(known)}.")
        if format is not None and format not in _FORMATS_OF_OPTION.get(name, ("csv",)):
            raise ConfigError(f"The reader option {name!r} does not apply to the format {format!r}. Remove it.")
        try:
            _check_values(msgspec.convert({name: options[name]}, ReaderOptions))
        except (ValueError, LookupError, re.error) as error:
            raise ConfigError(f"The reader option {name!r} cannot be {options[name]!r}: {error}.") from None

    parsed = msgspec.convert(dict(options), ReaderOptions)
    special = [one for one in (parsed.delimiter or ",", parsed.quote_char, parsed.escape_char) if one]
    if len(set(special)) < len(special):
        raise ConfigError("The reader options delimiter, quote_char and escape_char must differ from each other.")
    if parsed.thousands_separator is not None and parsed.thousands_separator == parsed.decimal_point:
        raise ConfigError("The reader options thousands_separator and decimal_point must differ.")
    if set(parsed.true_values) & set(parsed.false_values):
        raise ConfigError("The reader options true_values and false_values must not have a value in common.")


def _check_values(options: ReaderOptions) -> None:
    """Raises `ValueError`, `LookupError` or `re.error` for an invalid value of the right type."""
    "a".encode(options.encoding)
    if options.quote_char is True or options.escape_char is True:
        raise ValueError("expected one character, or False")
    if any(mark and (mark.isalnum() or mark in "+-") for mark in (options.decimal_point, options.thousands_separator)):
        raise ValueError("expected a character that a number does not otherwise contain")
    names = options.column_names
    if names is not None and (not names or len(set(names)) < len(names)):
        raise ValueError("expected at least one name, and no name twice")
    example = datetime(2001, 2, 3, tzinfo=UTC)
    for time_format in options.time_formats:
        if datetime.strptime(example.strftime(time_format), time_format).year != example.year:
            raise ValueError(f"the format {time_format!r} has no year")


def split_suffixes(path: str) -> tuple[str, str | None]:
    """Returns the suffix that names a file's format, or "", and the compression that a further suffix implies."""
    suffixes = path.rpartition("/")[2].lower().split(".")[1:]
    compression = _COMPRESSION_OF_SUFFIX.get(suffixes[-1]) if suffixes else None
    if compression is not None:
        suffixes.pop()
    return suffixes[-1] if suffixes else "", compression


def format_of(path: str) -> str | None:
    """Returns the format that the suffix of a file implies, or None."""
    return _FORMAT_OF_SUFFIX.get(split_suffixes(path)[0])


def options_for_file(path: str, format: str | None, options: Mapping[str, Any]) -> tuple[str, ReaderOptions]:
    """Returns the format and the options for one file, with the defaults that its suffixes imply.

    Raises:
        UnreadableFile: `format` is None, and the suffix is unknown.
    """
    suffix, compression = split_suffixes(path)
    values = dict(options)
    if values.get("thousands_separator") == "." and values.get("decimal_point") is None:
        values["decimal_point"] = ","
    if format != "binary" and values.get("compression") is None:
        values["compression"] = compression
    format = format or _FORMAT_OF_SUFFIX.get(suffix)
    if format is None:
        raise UnreadableFile(
            "The file's name has no suffix of a known format. Set the source's format, or exclude the file with a "
            "pattern."
        )
    return format, msgspec.convert(values, ReaderOptions)
