"""The format and the compression of an export. They follow from its file's name by the rules of a source."""

from __future__ import annotations

import lzma
from pathlib import Path
from typing import NamedTuple

import click
import pyarrow as pa

# The formats for which each file has one schema.
TABLE_FORMATS = ("parquet", "csv", "tsv")
# The suffixes of common formats that a source does not read.
_FOREIGN_SUFFIXES = ("7z", "arrow", "avro", "br", "feather", "ods", "orc", "snappy", "tar", "tgz", "xls", "xlsx", "zip")


class ExportFormat(NamedTuple):
    """A value of `--output-format`, and the codec of the whole file."""

    name: str
    compression: str | None = None


def choose_format(requested: str | None, path: Path | None, has_template: bool) -> ExportFormat:
    """Return the format for a file, or for standard output if `path` is None.

    Raises:
        click.UsageError: The options contradict each other or the name, or the command cannot write that format.
    """
    if has_template and requested not in (None, "text"):
        raise click.UsageError(f"--format applies only to text output, but the output format is {requested}.")
    requested = "text" if has_template else requested
    if path is None:
        return ExportFormat(requested or "text")
    from rayqueue.pipelines.sources.formats.options import format_of, split_suffixes  # The readers take time to import.

    suffix, compression = split_suffixes(path.name)
    file_format = format_of(path.name)
    # Only a template can write the bytes of a record, such as an image, without a line break.
    if (file_format == "binary" or suffix in _FOREIGN_SUFFIXES) and not has_template:
        raise click.UsageError(
            f"Cannot write {path}, because the command has no format for .{suffix} files. Use a name that ends in "
            ".parquet, .jsonl, .csv, .tsv or .txt."
        )
    named = {"parquet": "parquet", "csv": suffix, "json": "json", "jsonl": "json"}.get(file_format or "")
    chosen = requested or named or "text"
    if named not in (None, chosen) or (chosen == "parquet" and file_format == "text"):
        raise click.UsageError(
            f"The name {path} stands for {named or 'text'}, but the options ask for {chosen}. Choose another name, or "
            "redirect standard output to the file instead of passing --output-file."
        )
    if chosen == "parquet" and compression is not None:
        raise click.UsageError(f"Parquet compresses its own pages. Remove {path.suffix} from the name {path}.")
    return ExportFormat(chosen, compression)


def compress(data: bytes, compression: str | None) -> bytes:
    """Return the data as one complete stream of a codec. A compressed file can consist of any number of streams."""
    if compression is None:
        return data
    if compression == "xz":
        return lzma.compress(data)
    buffer = pa.BufferOutputStream()
    with pa.CompressedOutputStream(buffer, compression) as stream:
        stream.write(data)
    return buffer.getvalue().to_pybytes()  # type: ignore[no-any-return]


def numbered(path: Path, number: int, compression: str | None) -> Path:
    """Return the name of a further file of an export, such as `rides.2.csv.gz` for `rides.csv.gz`."""
    if compression is not None:
        return path.with_stem(numbered(Path(path.stem), number, None).name)
    return path.with_stem(f"{path.stem}.{number}")
