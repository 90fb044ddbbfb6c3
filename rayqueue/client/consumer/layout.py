"""How a topic's log looks as a table: which columns there are and where they come from."""

from __future__ import annotations

import difflib
from collections.abc import Sequence

import pyarrow as pa

from rayqueue.errors import SchemaMismatch
from rayqueue.protocol.controller import TopicInfo
from rayqueue.protocol.schemas import DEFAULT_SCHEMA, TIMESTAMP_TYPE, deserialize_schema

PLACE = pa.schema(
    [
        pa.field("topic", pa.string(), nullable=False),
        pa.field("partition", pa.int32(), nullable=False),
        pa.field("offset", pa.int64(), nullable=False),
        pa.field("timestamp", TIMESTAMP_TYPE, nullable=False),
    ]
)
# Only where it is asked for by name: TIMESTAMP_CREATE_TIME or TIMESTAMP_LOG_APPEND_TIME.
TIMESTAMP_TYPE_FIELD = pa.field("timestamp_type", pa.int32(), nullable=False)
_DEFAULT_ORDER = ("key", "headers", "value")
COMPUTED = frozenset({"topic", "partition", "offset", "timestamp_type"})


class TopicLayout:
    """A topic's columns.

    Attributes:
        topic: its name. typed: whether it has columns of its own. key_column: the one that is the key, or "".
        plain: whether its batches have the default schema.
        log_schema: of the batches in the log.
        table_schema: topic, partition, offset, timestamp, then key, headers, value or the typed columns.
        value_columns: the columns of a typed topic's value.
        kind: tables of topics of one kind can be joined.
    """

    def __init__(self, info: TopicInfo) -> None:
        self.topic = info.name
        self.typed = info.typed
        self.key_column = info.key_column
        self.log_schema = deserialize_schema(info.schema) if info.schema else DEFAULT_SCHEMA
        self.plain = not self.typed and self.log_schema.equals(DEFAULT_SCHEMA)
        if self.typed:
            self.value_columns = [name for name in self.log_schema.names if name != "timestamp"]
        else:
            self.value_columns = list(_DEFAULT_ORDER)
        self.table_schema = pa.schema([*PLACE, *(self.log_schema.field(name) for name in self.value_columns)])
        self.kind = info.schema if self.typed else b""
        self._projections: dict[tuple[str, ...] | None, Projection] = {}

    def project(self, columns: Sequence[str] | None) -> Projection:
        """The wanted columns, in the order given; None for all.

        Raises:
            SchemaMismatch: the topic has no such column.
        """
        key = None if columns is None else tuple(columns)
        found = self._projections.get(key)
        if found is None:
            found = self._projections[key] = Projection(self, key)
        return found


class Projection:
    """Some columns of a topic.

    Attributes:
        schema: of the resulting table. stored: the columns read from the log, in any order; None: all it has.
    """

    def __init__(self, layout: TopicLayout, columns: tuple[str, ...] | None) -> None:
        fields = {field.name: field for field in (*layout.table_schema, TIMESTAMP_TYPE_FIELD)}
        if columns is None:
            columns = tuple(layout.table_schema.names)
        missing = [name for name in columns if name not in fields]
        if missing:
            near = difflib.get_close_matches(missing[0], fields, n=1)
            hint = f"did you mean {near[0]!r}? Its" if near else "its"
            raise SchemaMismatch(
                f"topic {layout.topic!r} has no column {', '.join(map(repr, missing))}; "
                f"{hint} columns are {', '.join(layout.table_schema.names)}"
            )
        self.schema = pa.schema([fields[name] for name in columns])
        stored = tuple(name for name in columns if name not in COMPUTED)
        self.stored = None if len(stored) == len(layout.log_schema) else stored


DEFAULT_TABLE_SCHEMA = pa.schema([*PLACE, *(DEFAULT_SCHEMA.field(name) for name in _DEFAULT_ORDER)])
