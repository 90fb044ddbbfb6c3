"""The formats in which a queue stores its items. A record never names its format.

A format rejects an item that would not arrive as an equal value. JSON has lists instead of tuples and NumPy arrays.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from rayqueue.client.conversion.json_encoding import encode_json
from rayqueue.client.queue.item_size import check_item_size
from rayqueue.client.queue.optional_ray import ReferencedObjects
from rayqueue.client.queue.pickling import pickle_item, unpickle
from rayqueue.common.text.excerpts import quoted
from rayqueue.errors import ConfigError, SerializationError


class ItemFormat(NamedTuple):
    """`serialize` raises `SerializationError` or `RecordTooLarge`. For corrupt data, `decode` can raise anything."""

    serialize: Callable[[Any, ReferencedObjects], bytes | None]
    decode: Callable[[Any], Any]

    def encode(self, item: Any) -> bytes | None:
        """Serializes an item, and blocks until the objects of its references are available."""
        objects = ReferencedObjects()
        while True:
            data = self.serialize(item, objects)
            if not objects.missing:
                return data
            objects.run(None)


def _to_bytes(item: Any, _: ReferencedObjects) -> bytes | None:
    if item is not None and not isinstance(item, (bytes, bytearray, memoryview)):
        raise SerializationError(
            f"The format 'bytes' cannot store an item of type {type(item).__name__}. Convert the item to bytes, or use "
            "the format 'json' or 'pickle'."
        )
    if item is None:
        return None
    check_item_size(memoryview(item).nbytes)
    return bytes(item)


def _to_json(item: Any, _: ReferencedObjects) -> bytes | None:
    if item is None:
        return None
    try:
        return encode_json(item, converts_objects=False)
    except (ValueError, RecursionError) as error:  # The item can contain invalid Unicode, or contain itself.
        raise SerializationError(
            f"Failed to convert an item of type {type(item).__name__} to JSON: {str(error).rstrip('.')}. The format "
            "'pickle' can store other values."
        ) from error


def _from_json(data: bytes | None) -> Any:
    return None if data is None else msgspec.json.decode(data)


def item_format(name: str) -> ItemFormat:
    """Returns the format with a name, or raises `ConfigError`."""
    if name == "pickle":
        return ItemFormat(pickle_item, unpickle)
    if name == "json":
        return ItemFormat(_to_json, _from_json)
    if name == "bytes":
        return ItemFormat(_to_bytes, lambda data: data)
    raise ConfigError(f"format must be 'pickle', 'json' or 'bytes', not {quoted(name)}.")
