"""Decodes the keys or the values of one topic, which this module calls *payloads*.

One call decodes a *step*, which is as many leading rows as take bounded time and memory. A library reports only that a
batch has failed, so a binary search finds the undecodable records.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from rayqueue.client.decoding import SchemasNeeded
from rayqueue.client.decoding.catalog import SchemaCatalog
from rayqueue.client.decoding.columns import MAX_FIELDS, NO_COLUMNS, VALUE, Column, Kind, conform
from rayqueue.client.decoding.event_types import (
    UNNAMED,
    EventTypes,
    Version,
    embed,
    has_alternatives,
    select_alternatives,
)
from rayqueue.client.decoding.json_values import JsonReader, as_object, grow_columns
from rayqueue.client.decoding.own_values import is_json_object
from rayqueue.client.decoding.writers import MAX_DECODED_BYTES, BinaryWriter, Writer, WriterSchema
from rayqueue.common.format.schema.column_types import Int64Array, value_offsets
from rayqueue.common.format.schema.schemas import binary_array, check_columns, nulls
from rayqueue.errors import SchemaMismatch

log = logging.getLogger("rayqueue.consumer")

# A step ends after this many failed attempts, unless it has no rows yet.
MAX_STEP_FAILURES = 128
# Converting or merging a field takes a fixed time, however few rows there are. This limit applies separately to the
# writers of a step, to its failed attempts, and to the versions of a subject.
MAX_STEP_FIELDS = 50_000
# Confluent's frame is a zero byte and the schema id as a 32-bit big-endian integer.
_FRAME_BYTES = 5
_NOT_FRAMED = "The value does not start with a zero byte and a schema id, which a registry's serializer writes"
# The errors with which the libraries and the conversions reject a value.
_VALUE_ERRORS = (ValueError, OverflowError, RecursionError, pa.ArrowIndexError, pa.ArrowCapacityError)
_NO_ID = -1
# Plain JSON declares no columns. A key need not be an object, so it is read as the one field of an object.
_PLAIN_JSON = {
    "value": Version(_NO_ID, Writer(NO_COLUMNS)),
    "key": Version(_NO_ID, Writer(Column(Kind.STRUCT, is_wrapper=True))),
}

# Some rows of a step in ascending order, with the position of their common value or of each row's value.
_Source = tuple[list[int], int | list[int] | Int64Array]


def topic_schema(row: Column) -> pa.Schema:
    """Returns the schema of a typed topic with some columns, or raises `SchemaMismatch` if no topic can have them."""
    # A typed topic needs at least one column.
    return check_columns(pa.schema(row.type if row.children else [(VALUE, pa.null())]))


class _Group(NamedTuple):
    """The positions and the payloads of the rows in a step that have the same writer."""

    version: Version
    rows: list[int]
    payloads: list[bytes]

    def part(self, start: int, stop: int | None) -> _Group:
        return _Group(self.version, self.rows[start:stop], self.payloads[start:stop])

    def before(self, row: int) -> _Group:
        return self.part(0, bisect_left(self.rows, row))

    def without_json_objects(self) -> _Group:
        others = [position for position, payload in enumerate(self.payloads) if not is_json_object(payload)]
        return _Group(self.version, [self.rows[at] for at in others], [self.payloads[at] for at in others])


class Step:
    """The results of one step.

    Attributes:
        count: The number of rows. It can only decrease. The other attributes can describe further rows.
        sizes: The size of each payload in bytes.
        groups: The rows that have a writer.
        parts: The positions of decoded rows, with their values as a struct array.
        reasons: The reason for each row that is undecodable.
    """

    def __init__(self, sizes: Int64Array) -> None:
        self.count = len(sizes)
        self.sizes = sizes
        self.failures = 0
        self.groups: list[_Group] = []
        self.parts: list[tuple[list[int], pa.Array]] = []
        self.reasons: dict[int, str] = {}

    def decoded(self, row: Column) -> pa.Array:
        """Returns the values as a struct array. It is null in the rows that no part has."""
        if len(self.parts) == 1 and self.parts[0][0] == list(range(self.count)):
            return self.parts[0][1]
        if not self.parts:
            return nulls(self.count, row.storage)
        sources = []
        start = 0
        for rows, _ in self.parts:
            sources.append((rows, np.arange(start, start + len(rows))))
            start += len(rows)
        return self._take(pa.concat_arrays([values for _, values in self.parts]), sources)

    def schema_ids(self) -> pa.Array:
        """Returns the id of each row's schema, or null if it has none that the reader can decode."""
        groups = [group for group in self.groups if group.version.schema_id != _NO_ID]
        ids = pa.array([group.version.schema_id for group in groups], pa.int64())
        return self._take(ids, [(group.rows, position) for position, group in enumerate(groups)])

    def type_names(self) -> pa.Array:
        """Returns the name of each row's type, or null if it has none."""
        positions: dict[str, int] = {}
        sources: list[_Source] = []
        for version, rows, payloads in self.groups:
            names = version.writer.type_names(payloads)
            if names is not None:
                sources.append((rows, [positions.setdefault(name, len(positions)) for name in names]))
            elif version.writer.name:
                sources.append((rows, positions.setdefault(version.writer.name, len(positions))))
        return self._take(pa.array([name or None for name in positions], pa.string()), sources)

    def json_texts(self) -> pa.Array:
        """Returns the text of each row that is a JSON object, even if it does not fit the columns. Others are null."""
        texts: list[bytes | None] = [None] * len(self.sizes)
        for version, rows, payloads in self.groups:
            if not isinstance(version.writer, BinaryWriter):
                for row, text in zip(rows, payloads, strict=True):
                    if row not in self.reasons or is_json_object(text):
                        texts[row] = text
        return binary_array(texts[: self.count])

    def _take(self, values: pa.Array, sources: Sequence[_Source]) -> pa.Array:
        """Returns one of the values for each row. A row that no source has is null."""
        indices = np.full(len(self.sizes), -1)
        for rows, positions in sources:
            is_contiguous = rows[-1] - rows[0] + 1 == len(rows)  # NumPy converts a long list slowly.
            indices[slice(rows[0], rows[-1] + 1) if is_contiguous else rows] = positions
        indices = indices[: self.count]
        return values.take(pa.array(indices, mask=indices < 0))


class PayloadDecoder:
    """Decodes the keys or the values of one topic.

    Args:
        catalog: The schemas.
        topic: The name of the topic.
        part: "key" or "value".
        payload_format: The setting `key.format` or `value.format`.
        fixed: The user's columns, the event types of a sample, or None if the columns grow.

    Attributes:
        row: The current columns. It is the same object until they change.
        chosen_row: The user's columns, or None.
        event_types: The event types, unless the user has chosen the columns.
    """

    def __init__(
        self, catalog: SchemaCatalog, topic: str, part: str, payload_format: str, fixed: Column | EventTypes | None
    ) -> None:
        self.part = part
        self.grows = fixed is None
        self.chosen_row = fixed if isinstance(fixed, Column) else None
        self.event_types = fixed if isinstance(fixed, EventTypes) else EventTypes()
        self.row = self.chosen_row or self.event_types.row
        self._catalog = catalog
        self._topic = topic
        self._is_framed = payload_format == "registry"
        self._subject = f"{topic}-{part}"
        self._needs_versions = self._is_framed and self.grows
        self._used_versions: set[Version] = set()
        self._has_added_schemas = False
        self._has_alternatives = has_alternatives(self.row)
        self._fixed_columns: dict[Version, Column] = {}
        self._json_readers: dict[object, JsonReader] = {}

    # The columns

    def _grow(self, event_types: EventTypes) -> None:
        """Adopts larger columns if that is possible. Otherwise the records that need them are undecodable."""
        row = event_types.row
        try:
            widths = [max(columns.width, columns.item_width) for columns in (row, *event_types.columns.values())]
            if row.field_count > MAX_FIELDS or max(widths) > MAX_DECODED_BYTES:
                raise SchemaMismatch(f"They would have more than {MAX_FIELDS} fields, or take too much memory.")
            topic_schema(row)
        except SchemaMismatch as error:
            log.warning("Failed to add columns for the %ss of topic %s. %s", self.part, self._topic, error)
            return
        self.event_types = event_types
        if row != self.row:
            self.row = row

    def add_schemas(self) -> None:
        """Adds the columns of the topic's subject, and of the writers that records have used.

        Raises:
            SchemasNeeded: The subject has not been looked up.
        """
        if not self._needs_versions:
            return
        ids = self._catalog.subjects.get(self._subject)
        if ids is None:
            raise SchemasNeeded(self._subject)
        self._has_added_schemas = True
        subject = self._latest_versions(ids)
        # A registry gives each new schema a higher id.
        others = sorted(self._used_versions.difference(subject), key=lambda used: (used.schema_id, used.writer.name))
        self._grow(self.event_types.with_versions(others, subject, set(ids)))

    def _latest_versions(self, ids: list[int]) -> list[Version]:
        """Returns the writers of as many of the latest versions as `MAX_STEP_FIELDS` allows, oldest first."""
        names = sorted({version.writer.name for version in self._used_versions})
        versions: list[Version] = []
        for schema_id in reversed(ids):
            if sum(version.writer.row.field_count for version in versions) >= MAX_STEP_FIELDS:
                break
            if isinstance(schema := self._catalog.get(self._subject, schema_id), WriterSchema):
                versions = [*(Version(schema_id, writer) for writer in schema.writers(names)), *versions]
        return versions

    def _own_columns(self, version: Version) -> Column:
        """Returns the columns to which the values of a writer are resolved, before `embed` places them in `row`."""
        if version in self._fixed_columns:
            return self._fixed_columns[version]
        own = self.event_types.columns.get(self.event_types.name_of(version), version.writer.row)
        if self.grows or (self.chosen_row is None and isinstance(version.writer, BinaryWriter)):
            return own
        # A JSON object can have an undeclared field that the sample has shown only in another event type.
        self._fixed_columns[version] = select_alternatives(self.row, own) if self._has_alternatives else self.row
        return self._fixed_columns[version]

    def binary_columns(self, step: Step) -> dict[tuple[int | None, str], Column]:
        """Returns the entries of `OwnValues.columns` for the writers of a step."""
        versions = [group.version for group in step.groups if isinstance(group.version.writer, BinaryWriter)]
        return {(version.schema_id, version.writer.name): self._own_columns(version) for version in versions}

    # Decoding

    def decode(self, column: pa.Array, skips_json: bool = False) -> Step:
        """Decodes at least the first of some payloads. The parts of the result have the type of the current `row`.

        With `skips_json`, a JSON object is in no part and adds no columns, so it cannot conflict with another one.

        Raises:
            SchemasNeeded: The first payload needs a lookup.
        """
        step = Step(np.diff(value_offsets(column)))
        groups = step.groups = self._group(column.to_pylist(), step)
        versions = {group.version for group in groups}
        # A reader that starts at a tombstone needs the subject's columns too.
        is_new = not versions <= self._used_versions or not self._has_added_schemas
        if self._needs_versions and is_new:
            if self._subject not in self._catalog.subjects:
                raise SchemasNeeded(self._subject)
            self._used_versions |= versions
            self.add_schemas()
        self._limit_memory(step)
        # JSON comes first, because it can add columns.
        json_groups = [group for group in groups if not isinstance(group.version.writer, BinaryWriter)]
        if skips_json:
            json_groups = [others for group in json_groups if (others := group.without_json_objects()).rows]
        self._read_json(json_groups, step)
        for group in groups:
            if isinstance(group.version.writer, BinaryWriter):
                self._read_in_parts(group, self._read_binary, step)
        return step

    def _group(self, values: list[bytes | None], step: Step) -> list[_Group]:
        """Finds the writer of each value. It ends the step before a schema that needs a lookup or exceeds a limit."""
        frames: dict[bytes, list[int]] = {}
        frame_bytes = _FRAME_BYTES if self._is_framed else 0
        for row, value in enumerate(values):
            if value is not None:
                frames.setdefault(value[:frame_bytes], []).append(row)
        groups = []
        missing = []
        fields_left = MAX_STEP_FIELDS
        for frame, rows in frames.items():
            payloads = [values[row][frame_bytes:] for row in rows]  # type: ignore[index]
            if not self._is_framed:
                version = _PLAIN_JSON[self.part]
                return [_Group(version, rows, list(map(as_object, payloads)) if self.part == "key" else payloads)]
            schema_id = int.from_bytes(frame[1:])
            has_frame = len(frame) == _FRAME_BYTES and not frame[0]
            schema = self._catalog.get(self._subject, schema_id) if has_frame else _NOT_FRAMED
            if schema is None:
                missing.append(schema_id)
                step.count = min(step.count, rows[0])
                continue
            if isinstance(schema, str):
                step.reasons |= dict.fromkeys(rows, schema)
                continue
            if rows[0] >= step.count:
                continue
            for writer, own_rows, own_payloads in schema.split(rows, payloads):
                if fields_left <= 0:
                    step.count = min(step.count, own_rows[0])
                    break
                if isinstance(writer, str):
                    fields_left -= MAX_FIELDS  # The schema may have tried to compile a message.
                    step.reasons |= dict.fromkeys(own_rows, writer)
                else:
                    fields_left -= writer.row.field_count
                    step.count = min(step.count, writer.max_step_rows)
                    groups.append(_Group(Version(schema_id, writer), own_rows, own_payloads))
        if not step.count:
            raise SchemasNeeded(self._subject, missing, needs_versions=self._needs_versions)
        return groups

    def _limit_memory(self, step: Step) -> None:
        """Ends the step where its columns could exceed the limit. Each byte of a value can be one item of a list."""
        writers = [group.version.writer for group in step.groups]
        rows = [self.row, *(self._own_columns(group.version) for group in step.groups)]
        item_width = max([*(row.item_width for row in rows), *(writer.item_width for writer in writers)])
        width = max(row.width for row in (*rows, *(writer.row for writer in writers)))
        items = step.sizes + max((writer.extra_items for writer in writers), default=0)
        sizes = items * item_width + width + max((writer.name_bytes for writer in writers), default=0)
        step.count = min(step.count, max(1, int(np.searchsorted(sizes.cumsum(), MAX_DECODED_BYTES))))

    def _read_binary(self, group: _Group, step: Step) -> None:
        writer = group.version.writer
        own = self._own_columns(group.version)
        assert isinstance(writer, BinaryWriter)
        if writer.row.width > MAX_DECODED_BYTES:
            raise ValueError("A record of the value's schema takes too much memory")
        max_items = int(MAX_DECODED_BYTES / max(1, writer.item_width, own.item_width, self.row.item_width))
        values = conform(writer.read(group.payloads, max_items), writer.row, own, self.chosen_row is not None)
        step.parts.append((group.rows, embed(values, own, self.row)))

    def _read_json(self, groups: list[_Group], step: Step) -> None:
        """Reads the JSON of each event type. All of them add their columns before any value is embedded in those."""
        groups = self._join_json(groups)
        attempts = [self._try_json(group, step) for group in groups]
        misfits = [position for position, values in enumerate(attempts) if values is None]
        if misfits and self.grows:
            self._grow_for_json([groups[position].before(step.count) for position in misfits])
            self._limit_memory(step)
            for position in misfits:
                attempts[position] = self._try_json(groups[position], step)
        for whole_group, values in zip(groups, attempts, strict=True):
            group = whole_group.before(step.count)
            if not group.rows:
                continue
            try:
                if values is not None:
                    embedded = embed(values.slice(0, len(group.rows)), self._own_columns(group.version), self.row)
                    step.parts.append((group.rows, embedded))
                    continue
            except ValueError:
                step.failures += 1  # The search below finds the rows and their reasons.
            self._read_in_parts(group, self._read_json_leniently, step)

    def _join_json(self, groups: list[_Group]) -> list[_Group]:
        """Joins the groups that have the same columns, because JSON does not depend on its version."""
        by_columns: dict[object, list[_Group]] = {}
        for group in groups:
            by_columns.setdefault(self._json_key(group.version), []).append(group)
        joined = []
        for versions in by_columns.values():
            if len(versions) == 1:
                joined.append(versions[0])
                continue
            pairs = sorted(pair for group in versions for pair in zip(group.rows, group.payloads, strict=True))
            joined.append(_Group(versions[0].version, [row for row, _ in pairs], [text for _, text in pairs]))
        return joined

    def _json_key(self, version: Version) -> object:
        """Returns a value that is equal for the writers that have the same `_own_columns`, even as those grow."""
        if not self.grows:
            return version if self._has_alternatives else UNNAMED
        name = self.event_types.name_of(version)
        return name if name in self.event_types.columns or not self._is_framed else version

    def _json_reader(self, version: Version) -> JsonReader:
        key = self._json_key(version)
        own = self._own_columns(version)
        if key not in self._json_readers or self._json_readers[key].row is not own:
            self._json_readers[key] = JsonReader(own, is_chosen=self.chosen_row is not None)
        return self._json_readers[key]

    def _try_json(self, group: _Group, step: Step) -> pa.Array | None:
        """Returns the values in their own columns, or None if a value does not fit."""
        payloads = group.before(step.count).payloads
        return self._json_reader(group.version).read(payloads) if payloads else None

    def _grow_for_json(self, groups: list[_Group]) -> None:
        """Adds the fields of some values. It combines the event types only once, because that takes long for many."""
        grown = {}
        for version, _, payloads in groups:
            name = self.event_types.name_of(version)
            if payloads and (name in self.event_types.columns or not self._is_framed):
                grown[name] = grow_columns(self._own_columns(version), payloads)
        if grown:
            self._grow(self.event_types.with_columns(grown))

    def _read_json_leniently(self, group: _Group, step: Step) -> None:
        reader = self._json_reader(group.version)
        values, reasons = reader.read_leniently(group.payloads)
        step.parts.append((group.rows, embed(values, reader.row, self.row)))
        step.reasons |= {group.rows[index]: reason for index, reason in reasons.items()}

    def _read_in_parts(self, group: _Group, read: Callable[[_Group, Step], None], step: Step) -> None:
        """Calls `read` for a group, and for the halves of each part for which it fails."""
        fields = group.version.writer.row.field_count + self.row.field_count
        max_failures = min(MAX_STEP_FAILURES, MAX_STEP_FIELDS / fields)
        pending = [group.before(step.count)]
        while pending and (part := pending.pop()).rows:
            if step.failures >= max_failures and part.rows[0]:
                step.count = part.rows[0]
                return
            try:
                read(part, step)
            except _VALUE_ERRORS as error:
                step.failures += 1
                if half := len(part.rows) // 2:
                    pending += [part.part(half, None), part.part(0, half)]
                else:
                    is_too_deep = isinstance(error, RecursionError)
                    step.reasons[part.rows[0]] = "The value is nested too deeply" if is_too_deep else str(error)
