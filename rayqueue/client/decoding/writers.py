"""The interface between the decoder and the formats."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Iterator

import pyarrow as pa

from rayqueue.client.decoding.columns import MAX_FIELDS, Column
from rayqueue.common.format.schema.column_types import MAX_DEPTH
from rayqueue.errors import InvalidSchema

# The memory that the columns of one record, or of the records that are decoded together, may take.
MAX_DECODED_BYTES = 256 << 20
MAX_STEP_ROWS = 8192
# The total length of a schema's names, symbols and defaults. Those of a named type count once for each use of the type.
MAX_SCHEMA_CHARACTERS = 4_000_000
TOO_MANY_ITEMS = "The value has too many items for its size, or would take too much memory"


class Writer:
    """The type with which a producer has written values.

    Attributes:
        row: Its columns.
        name: The full name of its Avro record or Protobuf message, the title of its JSON Schema, or "".
        former_names: The full names that it declares as its aliases.
        name_bytes: The size of the longest result of `type_names`.
        item_width: The most bytes that one item of a list or a map, or one recursive field, takes in memory.
        extra_items: The most items that a value can have in addition to one for each of its bytes.
        max_step_rows: The most values that are decoded together.
    """

    def __init__(self, row: Column, name: str = "") -> None:
        self.row = row
        self.name = name
        self.former_names: Collection[str] = ()
        self.name_bytes = len(name.encode())
        self.item_width = row.item_width
        self.extra_items = 0
        self.max_step_rows = MAX_STEP_ROWS
        if any(column.is_json for column in row.walk()):  # The JSON of a recursive field repeats the names.
            self.item_width += row.width + sum(len(column.name) for column in row.walk())

    def type_names(self, payloads: list[bytes]) -> list[str] | None:
        """Returns the name of each value's type if the schema is a choice between types, and otherwise None."""
        return None

    def succeeds(self, previous: Writer) -> bool:
        """Returns whether this is a new version of the previous writer in its subject, although its name differs."""
        return False


class BinaryWriter(Writer, ABC):
    """A writer whose values can be decoded only with its own schema."""

    @abstractmethod
    def read(self, payloads: list[bytes], max_items: int) -> pa.Array:
        """Returns the values with the storage type of `row`.

        Args:
            payloads: The values without their frames.
            max_items: The most items that the lists and maps of one value may have.

        Raises:
            ValueError: A value is invalid or has too many items.
        """


class WriterSchema(ABC):
    """A compiled schema of the registry."""

    @abstractmethod
    def split(self, rows: list[int], payloads: list[bytes]) -> Iterator[tuple[Writer | str, list[int], list[bytes]]]:
        """Groups the bytes after the schema id by their writer, or by the reason why they have none."""

    @abstractmethod
    def writers(self, names: Collection[str]) -> list[Writer]:
        """Returns the writers that contribute columns to a topic whose records have used writers with these names."""


class SingleWriterSchema(WriterSchema):
    """A schema that defines one type."""

    def __init__(self, writer: Writer) -> None:
        self._writer = writer

    def split(self, rows: list[int], payloads: list[bytes]) -> Iterator[tuple[Writer | str, list[int], list[bytes]]]:
        yield self._writer, rows, payloads

    def writers(self, names: Collection[str]) -> list[Writer]:
        return [self._writer]


class FieldCounter:
    """Limits the expansion of a schema's named types."""

    def __init__(self) -> None:
        self._count = 0
        self._characters = 0

    def add(self, depth: int) -> None:
        """Counts one field, or raises `InvalidSchema`. A column has the depth 0."""
        self._count += 1
        if self._count > MAX_FIELDS or depth > MAX_DEPTH:
            raise InvalidSchema(f"It has more than {MAX_FIELDS} fields, or more than {MAX_DEPTH} levels of them.")

    def add_texts(self, texts: Iterable[object]) -> None:
        """Counts the characters of names, symbols or defaults, or raises `InvalidSchema`."""
        self.add_size(sum(len(str(text)) + 1 for text in texts))

    def add_size(self, size: int) -> None:
        """Counts characters, or the bytes of a type with a fixed size, or raises `InvalidSchema`."""
        self._characters += size
        if self._characters > MAX_SCHEMA_CHARACTERS:
            raise InvalidSchema(f"Its names, symbols, defaults and fixed types exceed {MAX_SCHEMA_CHARACTERS} bytes.")


def is_panic(error: BaseException) -> bool:
    """Returns whether Rust code has panicked. Each library has its own class for that, which is not an `Exception`."""
    return type(error).__name__ == "PanicException"
