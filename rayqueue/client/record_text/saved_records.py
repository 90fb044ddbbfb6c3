"""The conversion of records that `log dump --json` has printed with the schema version of their segment.

The names in such a value have the meaning that they had in that version. The value is converted by field id, as a
consumer converts a stored record. If `buyer` and `seller` have exchanged their names since, and `price` was dropped::

    {"buyer": "Ann", "seller": "Bob", "price": 1250}  ->  {"seller": "Ann", "buyer": "Bob"}
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import numpy as np
import pyarrow as pa
from msgspec import Raw

from rayqueue.client.record_text.input_records import InputRecord
from rayqueue.common.format.json.json_columns import encode_json
from rayqueue.common.format.schema.fields import SchemaField
from rayqueue.common.format.schema.log_schema import LogSchema, SchemaHistory
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.util.commands import advised
from rayqueue.errors import SchemaMismatch, UnknownTopicOrPartition

_NULL = Raw(b"null")
_decode_object = msgspec.json.Decoder(dict[str, Raw]).decode
_decode_array = msgspec.json.Decoder(list[Raw]).decode
_decode_map = msgspec.json.Decoder(dict[str, Raw] | list[tuple[Raw, Raw]]).decode
_decode_float = msgspec.json.Decoder(float | str).decode  # NaN and the infinities are strings.


class SavedRecords:
    """Converts saved records to the current schema of the topic from which they were saved.

    Args:
        target: The topic to which the records are written.
        find_topic: Returns the metadata of another topic by its name.
    """

    def __init__(self, target: TopicInfo, find_topic: Callable[[str], TopicInfo]) -> None:
        self._target = target
        self._find_topic = find_topic
        self._sources = {target.name: (target.topic_id.hex(), SchemaHistory(target.schema))}

    def convert(self, record: InputRecord, schema: LogSchema, place: str) -> None:
        """Converts the value of a record that has an origin.

        Args:
            record: The record, which is modified.
            schema: The version of the target with which the value will be parsed.
            place: The place of the record in the input for error messages, such as "Line 7".

        Raises:
            SchemaMismatch: The cluster does not have the record's version, the value does not fit that version, or
                the target cannot store a rescued record.
        """
        assert record.origin is not None
        topic, topic_id, version = record.origin
        history = self._history(topic, topic_id)
        current = schema if history is None or topic == self._target.name else history.current
        if history is None or not 0 < version <= min(history.latest, current.version):
            raise SchemaMismatch(
                f"{place} has columns of unknown meaning, because the cluster has no topic "
                f"{topic!r:.300} with the id {topic_id!r:.40} and the schema version {version}. Dump the log from a "
                "directory with its original name, and use the cluster that has the topic. To give each name its "
                "present meaning instead, remove the field schema_version."
            )
        is_strict = self._target.configs.get("schema.validation") != "lenient"
        if record.rescued_error is not None and is_strict:  # The names in its original bytes have no version.
            command = advised("topic alter-config", self._target.name, "schema.validation=lenient")
            raise SchemaMismatch(
                f"{place} is a rescued record, which only a lenient topic can store. Remove it, or run {command}."
            )
        if record.value is None or version == current.version:
            return
        try:
            record.value = encode_json(_convert(Raw(record.value), history.version(version).root, current.root))
        except (ValueError, RecursionError) as error:
            raise SchemaMismatch(f"{place} does not fit its schema version {version}: {error}.") from None

    def _history(self, topic: str, topic_id: str) -> SchemaHistory | None:
        """Returns the versions of a topic, or None if it does not exist or has another id."""
        if topic and topic not in self._sources:
            try:
                info = self._find_topic(topic)
            except UnknownTopicOrPartition:
                return None
            self._sources[topic] = info.topic_id.hex(), SchemaHistory(info.schema)
        actual_id, history = self._sources.get(topic, ("", None))
        return history if topic_id in ("", actual_id) else None


def _convert(value: Raw, old: SchemaField, new: SchemaField) -> object:
    """Converts the JSON of a field to a later version of that field. Values that need no change keep their text."""
    if value == _NULL:
        return None
    if old.is_struct:
        given = _decode_object(value)
        if unknown := given.keys() - {child.name for child in old.children}:
            raise ValueError(f"that version has no field {old.child_path(min(unknown))!r:.200}")
        remaining = {child.id: child for child in new.children}
        return {
            remaining[child.id].name: _convert(given[child.name], child, remaining[child.id])
            for child in old.children
            if child.id in remaining and child.name in given
        }
    if old.is_list:
        return [_convert(item, old.children[0], new.children[0]) for item in _decode_array(value)]
    if old.is_map:
        entries = _decode_map(value)
        if isinstance(entries, dict):
            return {key: _convert(item, old.children[1], new.children[1]) for key, item in entries.items()}
        return [(key, _convert(item, old.children[1], new.children[1])) for key, item in entries]
    is_widened_float = pa.types.is_floating(old.type) and old.type != new.type
    if is_widened_float and isinstance(number := _decode_float(value), float):
        # The float32 0.1 is printed as 0.1, but it is read from a float64 column as 0.10000000149011612.
        with np.errstate(over="ignore"):
            stored = np.dtype(f"f{old.type.byte_width}").type(number)
        if np.isinf(stored):
            raise ValueError(f"{number} is out of range for field {old.path!r:.200}")
        return float(stored)
    return value
