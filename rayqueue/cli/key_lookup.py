"""Finds the latest record of a key that a user has typed."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import Any

import click
import msgspec
import pyarrow as pa

from rayqueue.client.consumer.options import ConsumerOptions
from rayqueue.client.conversion.record_layout import RecordLayoutWithTypes
from rayqueue.client.conversion.tables import TopicLayout
from rayqueue.client.record_text.printed_records import printed_keys
from rayqueue.common.format.json.json_columns import encode_json
from rayqueue.common.format.schema.column_types import UUID
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.util.commands import advised
from rayqueue.common.util.progress import delayed_progress_bar
from rayqueue.errors import AmbiguousKey, RangeChanged
from rayqueue.pipelines.datasets.connection import connect
from rayqueue.pipelines.datasets.latest import LatestQuery, LatestReader, find_latest
from rayqueue.pipelines.datasets.reader import RangeReader
from rayqueue.pipelines.datasets.topic_range import Slice, TopicRange, resolve_range
from rayqueue.tables.keys import canonical_key, keys_of

_WHOLE_RECORDS = ConsumerOptions(create_layout=RecordLayoutWithTypes, reads_leaders=True)


def look_up(
    settings: Mapping[str, Any], decoding: Mapping[str, Any], topic: str, text: str, is_hex: bool
) -> pa.Table | None:
    """Return a table with the whole latest record of a key, or None if the key is missing or deleted.

    Args:
        settings: The connection settings.
        decoding: The settings that decode an untyped topic. The values of other records are never decoded.
        topic: The name of the topic.
        text: The key.
        is_hex: Whether the text has the hexadecimal digits of the record key.

    Raises:
        click.BadParameter: The text is not a key of the topic's type.
        AmbiguousKey: The key is in two partitions.
        RangeChanged: The cleaner has removed the record during the lookup.
    """
    with connect(settings) as (client, connection):
        info, offsets = resolve_range(client, connection, topic, on_missing="earliest")
    if is_hex:
        keys = {_parse_hex(text)}
    elif decoding["key.format"] and not info.typed:
        keys = _find_encoded_keys({**connection, **decoding}, offsets, text)
    else:
        keys = {_parse_key(TopicLayout(info), text)}
    if (position := _find_position(connection, info, offsets, keys, text)) is None:
        return None
    with closing(RangeReader({**connection, **decoding}, "earliest", options=_WHOLE_RECORDS)) as reader:
        tables = list(reader.read(offsets.part([position])))
    if not tables:
        raise RangeChanged(f"Compaction or retention has just removed the record of {text!r}. Run the command again.")
    return tables[0]


def _find_position(
    connection: Mapping[str, Any], info: TopicInfo, offsets: TopicRange, keys: set[bytes], text: str
) -> Slice | None:
    """Return the position of the only value that some record keys have."""
    with closing(LatestReader(connection)) as reader:
        try:
            found = [one for key in keys for one in find_latest(reader, LatestQuery(info, offsets, key=key)).slices()]
        except AmbiguousKey as error:
            raise _ambiguous(info.name, text, error.partitions) from error
    if len(found) > 1:
        raise _ambiguous(info.name, text, tuple(sorted(one.partition for one in found)))
    return found[0] if found else None


def _ambiguous(topic: str, text: str, partitions: tuple[int, ...]) -> AmbiguousKey:
    first, second = partitions[:2]
    command = advised("topic consume", topic, partition=[first, second], exit_at_end=True, json=True)
    return AmbiguousKey(
        f"The key {text!r} of topic {topic!r} is in partitions {first} and {second}, so neither of its records is the "
        f"latest. This happens after partitions were added, or with two partitioners. Run {command} to see the records."
    )


def _parse_hex(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError:
        raise click.BadParameter(f"Expected pairs of hexadecimal digits, got {text!r}.", param_hint="KEY") from None


def _parse_key(layout: TopicLayout, text: str) -> bytes:
    """Return the record key for the text of a key, or of a value of the key column."""
    column = layout.schema.declared.get(layout.key_column)
    if column is None or not (column.extension == UUID or pa.types.is_integer(column.storage)):
        return os.fsencode(text)
    try:
        key = keys_of(layout, None).encode(text if column.extension == UUID else int(text))
    except ValueError:
        key = None
    if key is None:
        message = f"The key column {layout.key_column!r} has the type {column}, which has no value {text!r}."
        raise click.BadParameter(message, param_hint="KEY")
    return key


def _find_encoded_keys(settings: Mapping[str, Any], offsets: TopicRange, text: str) -> set[bytes]:
    """Return the bytes of a decoded key in the last record of each partition that has it.

    The bytes cannot be computed, because they depend on the id of the writer's schema, or on the spaces in its JSON.
    """
    matches = _decoded_key_test(text)
    found: dict[int, bytes] = {}
    only_keys = {**settings, "value.format": None, "on.bad.value": "rescue"}
    with (
        closing(RangeReader(only_keys, "earliest")) as reader,
        delayed_progress_bar(f"Decoding the keys of {offsets.topic}", offsets.offsets) as advance,
    ):
        for table in reader.read(offsets, ["partition", "key", "raw_key", "tombstone"]):
            for row, key in enumerate(printed_keys(table.field("key"), table["key"])):
                if key is not None and matches(key):
                    found[table["partition"][row].as_py()] = table["raw_key"][row].as_py()
            advance(table.num_rows)
    return set(found.values())


def _decoded_key_test(text: str) -> Callable[[Any], bool]:
    """Return a test for the JSON form of a decoded key. `{"b": 2, "a": 1}` matches `{"a":1,"b":2,"c":null}`."""
    try:
        wanted = canonical_key(msgspec.json.decode(os.fsencode(text)))
    except msgspec.DecodeError, UnicodeDecodeError:
        wanted = text

    def matches(key: Any) -> bool:
        if isinstance(key, bytes):
            return key == os.fsencode(text)
        if isinstance(key, str):
            return key in (text, wanted)
        return bool(canonical_key(msgspec.json.decode(encode_json(key))) == wanted)

    return matches
