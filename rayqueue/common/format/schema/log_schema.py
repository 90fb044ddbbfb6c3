"""The versions of a topic's schema, and the columns with which batches are stored.

Every record has a key, a value or a tombstone, headers and a timestamp. An untyped topic stores exactly these four
columns. A typed topic stores the value as the user's columns, followed by *system columns*::

    <the user's columns>  timestamp  [key]  [headers]  [tombstone]  [rescued_value  rescued_error]

A column of nulls still takes four bytes for each row. The columns in brackets are therefore *optional*. The attributes
of a batch show which of them it has, and together with the schema version they form its `BatchLayout`.

* `key` is the record's key. In a topic with a key column, it is null unless the key of a rescued record differs from
  that column. `record_keys` combines the two.
* `tombstone` is true for a record without a value. All of the user's columns except the key column are then null.
* `rescued_error` is the reason why a value does not fit the schema, and `rescued_value` has its original bytes. The
  user's columns hold the fields that do fit.

Tombstones and rescued records can have nulls in required columns. A required field inside a column can be null only
if a value that contains it is null.
"""

# Decision: No column name is reserved. If a typed topic has a column named like a metadata column, the metadata column
#   gets leading underscores, in the log and in every table.
# Reason: Real tables have columns named `timestamp`, `key` and `offset`, of any type. They are stored and returned
#   unchanged, and no writer or reader needs an option for it.
# Cost: Code that handles any topic must look up the names of the metadata columns, or use their positions.
# Rejected: Mapping such columns to the record's fields, which would change their types and values.
#
# Decision: The key, the headers, the tombstone flag and the rescued value of a typed topic are optional columns, which
#   the attributes of a batch announce. The leader adds the columns of the active segment to a batch that lacks them.
# Reason: A binary or map column of nulls takes four bytes for each row. With all columns present, a row of two numbers
#   and a timestamp would grow from 24 to about 41 bytes.
# Cost: A partition starts a segment whenever a further column comes into use. While producers with and without keys
#   share a segment, the leader copies the batches of the latter.
# Rejected: Run-end encoded columns, which have the same size when they are unused. They would add several hundred bytes
#   of metadata to every small batch, and not every Arrow library reads them.

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Hashable, Sequence
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.common.format.batch_header import (
    HAS_HEADERS,
    HAS_KEYS,
    HAS_RESCUED,
    HAS_TOMBSTONES,
    LAYOUT_ATTRIBUTES,
    OPTIONAL_COLUMNS,
    SPARSE_BATCH,
    BatchLayout,
)
from rayqueue.common.format.ipc import check_schema_message
from rayqueue.common.format.schema.column_types import (
    ColumnType,
    boolean_values,
    find_required_null,
    fixed_width_values,
    to_bitmap,
    validity,
)
from rayqueue.common.format.schema.fields import FieldTree, SchemaField, incompatible
from rayqueue.common.format.schema.former_names import FormerNames
from rayqueue.common.format.schema.row_sizes import null_size
from rayqueue.common.format.schema.schema_changes import (
    MAX_FIELD_IDS,
    MAX_SCHEMA_BYTES,
    UNTYPED,
    AddField,
    FieldChange,
    SchemaCheck,
    SchemaDefinition,
    WidenField,
)
from rayqueue.common.format.schema.schemas import (
    DEFAULT_SCHEMA,
    HEADERS_TYPE,
    TIMESTAMP_TYPE,
    check_columns,
    deserialize_schema,
    find_storage_problem,
    log_field,
    metadata_column,
    rejecting_invalid_schemas,
    serialize_schema,
    sparse_schema,
)
from rayqueue.errors import IncompatibleSchema, SchemaMismatch, UnknownSchemaVersion

INTEGER_KEY_BYTES = 8
_MAX_CACHED_VERSIONS = 32
_MAX_CACHED_CONVERSIONS = 32
# The schema of a typed batch in memory has its version under this key. Segments have it in their batch headers instead.
_VERSION_KEY = b"rayqueue:schema_version"

Flags = npt.NDArray[np.bool_]


# The default columns of an untyped topic are those of `ray.data.read_kafka`.
KAFKA_COLUMNS = ("offset", "key", "value", "topic", "partition", "timestamp", "timestamp_type", "headers")


class MetadataColumns(NamedTuple):
    """The names of the columns that a reader can select in addition to the user's columns.

    A name has leading underscores if the topic has or once had a column with that name.
    """

    topic: str
    partition: str
    offset: str
    timestamp: str
    timestamp_type: str
    key: str
    headers: str
    tombstone: str
    rescued_value: str
    rescued_error: str

    @classmethod
    def for_columns(cls, columns: Collection[str]) -> MetadataColumns:
        """Returns the names in a typed topic with the given columns. Without columns, they are the plain names."""
        return cls(*(metadata_column(name, columns) for name in cls._fields))

    @property
    def computed(self) -> tuple[str, ...]:
        """The columns that are not stored in the log."""
        return self.topic, self.partition, self.offset, self.timestamp_type

    def position_fields(self) -> list[pa.Field]:
        """Returns the fields from `topic` to `timestamp_type`, which every topic has."""
        types = (pa.string(), pa.int32(), pa.int64(), TIMESTAMP_TYPE, pa.int32())
        return [pa.field(name, kind, nullable=False) for name, kind in zip(self, types, strict=False)]

    def optional_fields(self) -> list[tuple[int, pa.Field]]:
        """Returns the optional system columns in their stored order, each with its bit in the batch's attributes."""
        return [
            (HAS_KEYS, pa.field(self.key, pa.binary())),
            (HAS_HEADERS, pa.field(self.headers, HEADERS_TYPE)),
            (HAS_TOMBSTONES, pa.field(self.tombstone, pa.bool_(), nullable=False)),
            (HAS_RESCUED, pa.field(self.rescued_value, pa.binary())),
            (HAS_RESCUED, pa.field(self.rescued_error, pa.string())),
        ]


class LogSchema:
    """One version of a topic's schema. It is thread-safe.

    Args:
        definition: The topic's definition, whose current version this object describes.
        root: The fields of that version, if the caller has them.

    Attributes:
        typed: Whether the topic has a user-defined schema.
        version: The schema version.
        key_column: The name of the key column, or "" if the topic has none.
        root: The user's columns with their field ids. For an untyped topic, they are `key`, `value` and `headers`.
        declared: The declared type of each of these columns, in their order. Extension types are opaque.
        names: The names of the metadata columns.
    """

    def __init__(self, definition: SchemaDefinition, root: SchemaField | None = None) -> None:
        self.typed = definition.typed
        self.version = definition.version
        self.key_column = definition.key_column
        self.root: SchemaField = root or field_tree(definition).root
        self.declared = {child.name: ColumnType(child.to_field()) for child in self.root.children}
        self.names = MetadataColumns.for_columns({*self.declared, *self.root.former_names} if self.typed else ())
        # Each kind has its own cache, so that a reader with many column masks cannot evict the writers' converters.
        self._conversions: defaultdict[Hashable, dict[Hashable, Any]] = defaultdict(dict)
        self._stored: dict[int, pa.Schema] = {}
        self._counts: dict[int, tuple[int, int]] = {}

    def conversion[T](self, create: Callable[..., T], *arguments: Hashable) -> T:
        """Returns `create(self, *arguments)`, and caches it. A global cache would keep evicted versions alive."""
        cache = self._conversions[create]
        try:
            conversion: T = cache[arguments]
        except KeyError:
            if len(cache) >= _MAX_CACHED_CONVERSIONS:
                cache.clear()
            conversion = cache[arguments] = create(self, *arguments)
        return conversion

    def cached_conversion[T](self, create: Callable[..., T], *arguments: Hashable) -> T | None:
        """Returns the result of `conversion` if it is cached, and otherwise None."""
        return self._conversions[create].get(arguments)

    @cached_property
    def former_names(self) -> FormerNames | None:
        """The names that fields had in earlier versions, or None if no field was renamed or dropped."""
        return FormerNames.of(self.root)

    @cached_property
    def extension_columns(self) -> list[ColumnType]:
        """The columns that contain an extension type at any depth."""
        return [column for column in self.declared.values() if column.has_extension]

    def stored(self, attributes: int = 0) -> pa.Schema:
        """Returns the Arrow schema of a batch with the given attributes."""
        attributes &= LAYOUT_ATTRIBUTES
        schema = self._stored.get(attributes)
        if schema is None:
            schema = self._stored[attributes] = self._build_stored(attributes)
        return schema

    def _build_stored(self, attributes: int) -> pa.Schema:
        if attributes & SPARSE_BATCH:
            return sparse_schema(self.stored(attributes & ~SPARSE_BATCH))
        if not self.typed:
            return DEFAULT_SCHEMA
        fields = [log_field(column) for column in self.declared.values()]
        if attributes & (HAS_TOMBSTONES | HAS_RESCUED):
            fields = [field.with_nullable(True) for field in fields]
        fields.append(pa.field(self.names.timestamp, TIMESTAMP_TYPE, nullable=False))
        fields += [field for bit, field in self.names.optional_fields() if attributes & bit]
        return pa.schema(fields, {_VERSION_KEY: b"%d" % self.version})

    def count_nodes_and_buffers(self, attributes: int) -> tuple[int, int]:
        """Returns the number of field nodes and of buffers in an IPC message with the given optional columns.

        The numbers are fixed, because a log schema has no dictionaries and no view types.
        """
        if attributes not in self._counts:
            self._counts[attributes] = count_nodes_and_buffers(self.stored(attributes).types)
        return self._counts[attributes]

    def attributes_of(self, batch: pa.RecordBatch) -> int:
        """Returns the bits of the optional columns that a batch of this version has. It must not be sparse."""
        if batch.num_columns == len(self.declared) + 1:
            return 0
        present = batch.schema.names[len(self.declared) :]
        return sum({bit for bit, field in self.names.optional_fields() if field.name in present})

    def build_batch(
        self,
        columns: Sequence[pa.Array],
        timestamps: pa.Array,
        *,
        keys: pa.Array | None = None,
        headers: pa.Array | None = None,
        tombstones: pa.Array | None = None,
        rescued: tuple[pa.Array, pa.Array] | None = None,
    ) -> pa.RecordBatch:
        """Returns a batch of a typed topic. It has only those optional columns that at least one row uses.

        Args:
            columns: The user's columns, with their storage types.
            timestamps: The timestamp of each record, with `TIMESTAMP_TYPE`.
            keys: The `key` column, with the type `binary`.
            headers: The `headers` column, with `HEADERS_TYPE`.
            tombstones: The `tombstone` column, which must not have nulls.
            rescued: The columns `rescued_value` and `rescued_error`.
        """
        optional, attributes = used_columns(keys, headers, tombstones, rescued)
        return pa.RecordBatch.from_arrays([*columns, timestamps, *optional], schema=self.stored(attributes))

    # The content of stored batches. These methods accept a batch that has only the columns which they name.

    @property
    def key_columns(self) -> list[str]:
        """The columns that `record_keys` reads if a batch has them."""
        return [self.names.key, self.key_column] if self.key_column else [self.names.key]

    def record_keys(self, batch: pa.RecordBatch) -> pa.Array:
        """Returns the key of each record as a binary array. `key_bytes` describes the bytes of a key column."""
        raw = _column(batch, self.names.key)
        if not self.key_column:
            return pa.nulls(batch.num_rows, pa.binary()) if raw is None else raw
        from_column = key_bytes(batch.column(self.key_column))
        if raw is None or not _has_values(raw):
            return from_column
        import pyarrow.compute  # The import is deferred, because it costs memory and few topics need it.

        return pyarrow.compute.coalesce(raw, from_column)

    @property
    def tombstone_column(self) -> str:
        """The column that `tombstones` reads if a batch has it."""
        return self.names.tombstone if self.typed else "value"

    def tombstones(self, batch: pa.RecordBatch) -> Flags:
        """Returns for each record whether it is a tombstone."""
        column = _column(batch, self.tombstone_column)
        if column is None:
            return np.zeros(batch.num_rows, np.bool_)
        return boolean_values(column) if self.typed else ~validity(column)

    def limited_columns(self, batch: pa.RecordBatch) -> list[pa.RecordBatch]:
        """Divides a batch into groups of columns, in each of which a row must fit into `max.message.bytes`.

        A rescued record has its value twice, which must not halve the limit.
        """
        if not self.attributes_of(batch) & HAS_RESCUED:
            return [batch]
        rescued = [self.names.rescued_value, self.names.rescued_error]
        return [batch.drop_columns(rescued), *(batch.select([name]) for name in rescued)]

    def check_rows(self, batch: pa.RecordBatch) -> None:
        """Checks the rules for nulls, tombstones and rescued records in a valid batch with all of its columns.

        Raises:
            SchemaMismatch: A row breaks a rule.
        """
        for name in self._with_required_fields:
            if (path := find_required_null(batch.column(name))) is not None:
                raise _null_error(".".join([name, *path]))
        if batch.num_columns == len(self.declared) + 1:
            for name in (*self._required, self.names.timestamp):
                if batch.column(name).null_count:
                    raise _null_error(name)
            return
        for name in (self.names.timestamp, self.names.tombstone):
            if (column := _column(batch, name)) is not None and column.null_count:
                raise _null_error(name)
        is_tombstone = self.tombstones(batch)
        is_rescued = _present(batch, self.names.rescued_error)
        for name in self._required:
            column = batch.column(name)
            if column.null_count and not (validity(column) | is_tombstone | is_rescued).all():
                raise _null_error(name)
        if is_tombstone.any():
            for name in self.declared:
                if name != self.key_column and (validity(batch.column(name)) & is_tombstone).any():
                    raise SchemaMismatch(f"A tombstone has a value in column {name!r}. Set that value to null.")
        if (_present(batch, self.names.rescued_value) != (is_rescued & ~is_tombstone)).any():
            raise SchemaMismatch(
                f"A rescued record must have both {self.names.rescued_value!r} and {self.names.rescued_error!r}."
            )
        if self.key_column and (_present(batch, self.names.key) & ~is_rescued).any():
            raise SchemaMismatch(f"A record has a key that differs from the key column {self.key_column!r}.")

    @cached_property
    def _required(self) -> list[str]:
        return [name for name, column in self.declared.items() if not column.field.nullable]

    @cached_property
    def _with_required_fields(self) -> list[str]:
        """The columns that contain a required field at any depth."""
        return [
            name
            for name, column in self.declared.items()
            if any(not nested.field.nullable for child in column.children for nested in child.walk())
        ]


def used_columns(
    keys: pa.Array | None, headers: pa.Array | None, tombstones: pa.Array | None, rescued: Sequence[pa.Array] | None
) -> tuple[list[pa.Array], int]:
    """Returns the optional columns of `LogSchema.build_batch` that at least one row uses, and their bits."""
    arrays = []
    attributes = 0
    if keys is not None and _has_values(keys):
        arrays.append(keys)
        attributes |= HAS_KEYS
    if headers is not None and _has_values(headers) and len(headers.values):
        arrays.append(headers)
        attributes |= HAS_HEADERS
    if tombstones is not None and boolean_values(tombstones).any():
        arrays.append(tombstones)
        attributes |= HAS_TOMBSTONES
    if rescued is not None and any(map(_has_values, rescued)):
        arrays += rescued
        attributes |= HAS_RESCUED
    return arrays, attributes


class ReassignedName(NamedTuple):
    """A name in a struct or in the root, with the field that it meant and the one that it means now.

    Either field may have been dropped. `old` is None if the name was that of a metadata column.
    """

    name: str
    old: SchemaField | None
    new: SchemaField


def reassigned_names(old: LogSchema, new: LogSchema) -> list[ReassignedName]:
    """Returns the names of a version that have another meaning in a later one. Call it through `old.conversion`.

    A name changes its meaning if two fields exchange their names, or if a field takes a former name or the name of a
    metadata column. It keeps its meaning if its field is only renamed, widened or dropped.
    """
    new_structs = {field.id: field for field in new.root.walk() if field.is_struct}
    reassigned = []
    for struct in old.root.walk():
        if struct.id not in new_structs:
            continue
        meanings: dict[str, SchemaField | None] = dict.fromkeys(old.names if struct is old.root else ())
        new_meanings = new_structs[struct.id].fields_by_name
        for name, field in (meanings | struct.fields_by_name).items():
            new_field = new_meanings.get(name)
            if new_field is not None and (field is None or field.id != new_field.id):
                reassigned.append(ReassignedName(name, field, new_field))
    return reassigned


class SchemaHistory:
    """All versions of a topic's schema. It is thread-safe.

    Attributes:
        definition: The topic's definition.
        latest: The number of the current version.
    """

    def __init__(self, definition: SchemaDefinition = UNTYPED) -> None:
        self.definition = definition
        self.latest = definition.version
        self._versions: dict[int, LogSchema] = {}
        # The old version that was built last, with its tree. A thread removes the entry while it changes the tree.
        self._replayed: deque[tuple[int, FieldTree]] = deque(maxlen=1)

    def update(self, definition: SchemaDefinition) -> None:
        """Adopts a definition of the same topic if it has more versions."""
        if definition.version > self.latest:
            self.definition = definition
            self.latest = definition.version

    @property
    def current(self) -> LogSchema:
        """The current version."""
        return self.version(self.latest)

    def version(self, version: int) -> LogSchema:
        """Returns one version.

        Raises:
            UnknownSchemaVersion: The version is newer than this history.
            SchemaMismatch: The topic can never have this version.
        """
        schema = self._versions.get(version)
        if schema is not None:
            return schema
        definition = self.definition
        if definition.typed != (version > 0):
            raise SchemaMismatch(
                f"The topic is {'typed' if definition.typed else 'untyped'} and has no schema version {version}."
            )
        if version > definition.version:
            raise UnknownSchemaVersion(
                f"Schema version {version} is unknown. The latest known version is {definition.version}."
            )
        schema = self._build(definition, version) if version else UNTYPED_SCHEMA
        versions = self._versions
        if len(versions) >= _MAX_CACHED_VERSIONS:  # The current version stays, because an event loop would rebuild it.
            versions = {number: kept for number, kept in versions.items() if number == self.latest}
        self._versions = {**versions, version: schema}
        return schema

    def _build(self, definition: SchemaDefinition, version: int) -> LogSchema:
        """Builds a version. Logs are read in ascending order, so it continues with the tree of the previous call."""
        if version == definition.version:
            return LogSchema(definition)
        wanted = definition.at_version(version)
        try:
            reached, tree = self._replayed.pop()
        except IndexError:
            reached, tree = version, field_tree(wanted)
        if reached > version:
            reached, tree = version, field_tree(wanted)
        tree.apply(change for update in wanted.updates[reached - 1 :] for change in update.changes)
        schema = LogSchema(wanted, tree.root.snapshot())
        self._replayed.append((version, tree))
        return schema

    def is_outdated(self, version: int, check: SchemaCheck) -> bool:
        """Returns whether a batch of a version fails a check. It raises the errors of `version`."""
        if check is SchemaCheck.NONE or version >= self.latest:
            return False
        return bool(self.version(version).conversion(reassigned_names, self.current))

    def version_of(self, batch: pa.RecordBatch) -> LogSchema:
        """Returns the version of a batch whose schema comes from `LogSchema.stored`."""
        return self.version(int(batch.schema.metadata[_VERSION_KEY])) if self.latest else UNTYPED_SCHEMA

    def stored(self, layout: BatchLayout) -> pa.Schema:
        """Returns the Arrow schema of the batches with a layout. It raises the errors of `version`."""
        return self.version(layout.schema_version).stored(layout.attributes)


def field_tree(definition: SchemaDefinition) -> FieldTree:
    """Returns a new tree with the fields of the current version."""
    if not definition.typed:
        return FieldTree(DEFAULT_SCHEMA.remove(DEFAULT_SCHEMA.get_field_index("timestamp")))
    tree = FieldTree(deserialize_schema(definition.first_columns))
    tree.apply(change for update in definition.updates for change in update.changes)
    return tree


def evolve(
    definition: SchemaDefinition, changes: Sequence[FieldChange], max_record_bytes: float = math.inf
) -> dict[str, str]:
    """Checks the changes of a client, which may be hostile, against the current version of a typed topic.

    Args:
        definition: The topic's definition.
        changes: The changes that lead to the next version.
        max_record_bytes: The topic's `max.message.bytes`.

    Returns:
        The new name of each column that remains, by its current name.

    Raises:
        IncompatibleSchema: A change breaks a rule, or a log cannot store the resulting schema.
    """
    tree = field_tree(definition)
    columns = {column.name: column for column in tree.root.children}
    id_count = len(tree.fields)
    # A stored schema can have such columns. They must not prevent other changes.
    tolerated = {column for column in columns.values() if find_storage_problem(ColumnType(column.to_field()))}
    try:
        with rejecting_invalid_schemas():
            for change in changes:
                if isinstance(change, (AddField, WidenField)):
                    check_schema_message(change.field)
            tree.apply(changes)
            if len(tree.fields) > max(MAX_FIELD_IDS, id_count):
                raise IncompatibleSchema(
                    f"The topic would have {len(tree.fields)} fields, including nested and dropped ones, but the limit "
                    f"is {MAX_FIELD_IDS}. Put further fields into a JSON column, or create a new topic."
                )
            new_columns = tree.columns()
            size = len(serialize_schema(new_columns))
            if size > MAX_SCHEMA_BYTES:
                raise IncompatibleSchema(
                    f"The schema would have {size} bytes, but the limit is {MAX_SCHEMA_BYTES}. Use fewer fields or "
                    "shorter names."
                )
            added = [field for field in tree.fields[id_count:] if field.parent and field.parent.id < id_count]
            for field in (*added, *tree.root.children):
                if field not in tolerated and (problem := find_storage_problem(ColumnType(field.to_field()))):
                    raise incompatible(field.path, problem)
            check_columns(new_columns)
            for field in added:
                _check_null_size(field, max_record_bytes)
    except IncompatibleSchema:
        raise
    except SchemaMismatch as error:
        raise IncompatibleSchema(str(error)) from error
    return {name: column.name for name, column in columns.items() if not column.dropped}


def _check_null_size(field: SchemaField, max_record_bytes: float) -> None:
    """Rejects a new field with which no record could be written. Readers must also create its nulls for old records."""
    size = null_size(ColumnType(field.to_field()).storage)
    if size > max_record_bytes:
        raise incompatible(
            field.path,
            f"its type has a fixed size, so even a null takes {size:.0f} bytes, which exceeds the topic's "
            f"max.message.bytes ({max_record_bytes}). Raise that setting first, or use a type of variable size",
        )


def count_nodes_and_buffers(types: Sequence[pa.DataType]) -> tuple[int, int]:
    """Returns the number of field nodes and of buffers that columns with these storage types have in a message."""
    nodes = 0
    buffers = 0
    remaining = list(types)
    while remaining:
        kind = remaining.pop()
        nodes += 1
        buffers += 0 if pa.types.is_null(kind) else kind.num_buffers
        remaining += [kind.field(index).type for index in range(kind.num_fields)]
    return nodes, buffers


def timestamp_position(column_count: int, attributes: int) -> int:
    """Returns the position of the record timestamp in a batch. Tools that have only a segment's schema need this."""
    after = (attributes & (OPTIONAL_COLUMNS | SPARSE_BATCH)).bit_count() + bool(attributes & HAS_RESCUED)
    return column_count - after - 1


def key_bytes(column: pa.Array) -> pa.Array:
    """Returns the record keys for a key column, as a binary array.

    A string is UTF-8. An integer of any width is 8 big-endian bytes, as Kafka's `LongSerializer` writes it.
    """
    if pa.types.is_integer(column.type):
        letter = "i" if pa.types.is_signed_integer(column.type) else "u"
        numbers = fixed_width_values(column, np.dtype(f"{letter}{column.type.byte_width}"))
        swapped = pa.py_buffer(numbers.astype(f">{letter}{INTEGER_KEY_BYTES}"))
        bitmap = to_bitmap(validity(column)) if column.null_count else None
        column = pa.Array.from_buffers(pa.binary(INTEGER_KEY_BYTES), len(column), [bitmap, swapped])
    return column.view(pa.binary()) if column.type in (pa.binary(), pa.string()) else column.cast(pa.binary())


def parse_key(key: bytes, kind: pa.DataType) -> bytes | str | int:
    """Returns the value of a key column with the given storage type for a record key. It reverses `key_bytes`.

    Raises:
        ValueError: No value has these bytes.
    """
    if pa.types.is_string(kind) or pa.types.is_large_string(kind):
        try:
            return key.decode()
        except UnicodeDecodeError:
            raise ValueError("the record key is not valid UTF-8") from None
    if not pa.types.is_integer(kind):
        return key
    if len(key) != INTEGER_KEY_BYTES:
        raise ValueError(
            f"the key of an integer column must be {INTEGER_KEY_BYTES} big-endian bytes, as Kafka's LongSerializer "
            f"writes them, but the record key is {key[:40]!r}"
        )
    return int.from_bytes(key, "big", signed=kind != pa.uint64())


def _column(batch: pa.RecordBatch, name: str) -> pa.Array | None:
    index = batch.schema.get_field_index(name)
    return None if index < 0 else batch.column(index)


def _present(batch: pa.RecordBatch, name: str) -> Flags:
    """Returns for each row whether an optional column has a value."""
    column = _column(batch, name)
    return np.zeros(batch.num_rows, np.bool_) if column is None else validity(column)


def _has_values(column: pa.Array) -> bool:
    return bool(column.null_count < len(column))


def _null_error(path: str) -> SchemaMismatch:
    return SchemaMismatch(f"The field {path!r} has a null where its type requires a value.", field=path)


UNTYPED_SCHEMA = LogSchema(UNTYPED)
