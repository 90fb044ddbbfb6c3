"""The choice of the columns of a new topic."""

from __future__ import annotations

from collections.abc import Iterator

import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.client.conversion.schema_inference import infer_schema, observed_type
from rayqueue.common.format.json.json_columns import InvalidJson, parse_object
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.common.format.schema.schemas import INFERRED
from rayqueue.pipelines.sources.formats.columns import open_type, without_null_fields
from rayqueue.pipelines.sources.formats.options import DIRECTORY_OPTIONS, ReaderOptions
from rayqueue.pipelines.sources.formats.streams import UnreadableFile
from rayqueue.pipelines.sources.formats.text_values import find_odd_text, infer_type

# A longer text is a string, so the samples keep only this many characters of it.
_MAX_TEXT_LENGTH = 2000


class SchemaInference:
    """Collects the samples of several files, so that each column gets one type that fits all of them.

    Args:
        add_columns: Whether the source can add a field later. A field without a value is then left out, and otherwise
            it becomes a string.

    Attributes:
        notes: After `choose_schema`, a sentence for each column whose type the user may not expect.
    """

    def __init__(self, add_columns: bool = False) -> None:
        self.notes: list[str] = []
        self._add_columns = add_columns
        self._names: dict[str, None] = {}
        self._fields: dict[str, pa.Field] = {}
        self._texts: dict[str, tuple[list[pa.Array], ReaderOptions]] = {}
        self._objects: list[bytes] = []
        self._directories: list[tuple[str, str | None]] = []
        self._path_column: str | None = None

    def add_field(self, field: pa.Field) -> None:
        """Adds a column whose type the file declares."""
        self._names[field.name] = None
        self._fields[field.name] = _merge(self._fields.get(field.name), field)

    def add_texts(self, name: str, texts: pa.Array, options: ReaderOptions) -> None:
        """Adds values of a column whose type must be inferred from text."""
        self._names[name] = None
        arrays, _ = self._texts.setdefault(name, ([], options))
        arrays.append(pc.utf8_slice_codeunits(texts, 0, _MAX_TEXT_LENGTH))

    def add_json(self, text: bytes) -> None:
        """Adds a row of JSON. Raises `InvalidJson` unless it is an object."""
        self._names.update(dict.fromkeys(parse_object(text)))
        self._objects.append(text)

    def add_directory(self, name: str, value: str | None) -> None:
        """Adds the value of a directory. Its column follows those of all files."""
        self._directories.append((name, value))

    def add_path(self, name: str) -> None:
        """Adds the column for the paths of the files, which is the last one."""
        self._path_column = name

    @property
    def names(self) -> frozenset[str]:
        """The names of the files' own columns so far."""
        return frozenset(self._names)

    def choose_schema(self) -> pa.Schema:
        """Returns nullable columns in the order of their first appearance. A declared type precedes an inferred one.

        Raises:
            UnreadableFile: The rows of JSON have more fields than a topic can have.
        """
        for name, value in self._directories:
            self.add_texts(name, pa.array([value], pa.string()), DIRECTORY_OPTIONS)
        if self._path_column is not None:
            self.add_field(pa.field(self._path_column, pa.string()))
        fields = dict(self._fields)
        for field in self._json_fields():
            fields[field.name] = _merge(fields.get(field.name), field)
        for name, (arrays, options) in self._texts.items():
            texts = pa.concat_arrays(arrays)
            fields[name] = _merge(fields.get(name), pa.field(name, infer_type(texts, options)))
            if fields[name].type == pa.string() and (odd_text := find_odd_text(texts, options)) is not None:
                self.notes.append(f"{name} is string, because it has the value {odd_text!r:.60}.")
        with_values = [name for name in self._names if not pa.types.is_null(fields[name].type)]
        columns = []
        for name in with_values if self._add_columns and with_values else self._names:
            field = fields[name].with_type(open_type(fields[name].type)).with_nullable(True)
            columns.append(ColumnType(field).to_field() if field.metadata else field)
        return pa.schema(columns, INFERRED)

    def _json_fields(self) -> Iterator[pa.Field]:
        observed = observed_type(self._objects)
        if not observed.num_fields:
            return
        try:
            proposal = infer_schema(self._objects)
        except InvalidJson as error:
            raise UnreadableFile(f"{error} Read the files as text, or create the topic with a schema.") from error
        # A field without values gets its type later.
        self.notes += [note for note in proposal.notes if not note.endswith(("always null.", "always empty."))]
        for field, observed_field in zip(proposal.schema, observed, strict=True):
            if self._add_columns:
                field = field.with_type(without_null_fields(field.type, observed_field.type))
            yield observed_field if pa.types.is_null(observed_field.type) else field


def _merge(first: pa.Field | None, second: pa.Field) -> pa.Field:
    """Returns a field that fits the values of both fields. If there is none, it returns the first field."""
    if first is None:
        return second
    try:
        return pa.unify_schemas([pa.schema([first]), pa.schema([second])], promote_options="permissive").field(0)
    except pa.ArrowTypeError, pa.ArrowInvalid:
        return first
