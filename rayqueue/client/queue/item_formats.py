"""The formats in which a queue stores its items. A record never names its format.

A format rejects an item that would not arrive as an equal value. JSON has lists instead of tuples and NumPy arrays.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from rayqueue.client.conversion.json_encoding import encode_json
from rayqueue.client.queue.optional_ray import Pickler, is_object_ref, unpickle
from rayqueue.errors import ConfigError, SerializationError


class ItemFormat(NamedTuple):
    """`encode` raises `SerializationError`. `decode` can raise any exception, because unpickling runs code."""

    encode: Callable[[Any], bytes | None]
    decode: Callable[[Any], Any]


class _Pickler(Pickler):  # type: ignore[misc]
    """Pickles what Ray can pickle, except object references."""

    def reducer_override(self, item: Any) -> Any:
        if is_object_ref(item):
            raise SerializationError(
                "The item contains an ObjectRef, which can become invalid while the queue keeps the item. Put the "
                "result of ray.get() into the item instead."
            )
        if Pickler is pickle.Pickler:  # Only cloudpickle has this method. `NotImplemented` selects the usual pickling.
            return NotImplemented
        return super().reducer_override(item)


def _pickle(item: Any) -> bytes:
    output = io.BytesIO()
    try:
        _Pickler(output, protocol=pickle.HIGHEST_PROTOCOL).dump(item)
    except SerializationError:
        raise
    except Exception as error:
        raise SerializationError(f"Failed to pickle an item of type {type(item).__name__}: {error}") from error
    return output.getvalue()


def _to_bytes(item: Any) -> bytes | None:
    if item is not None and not isinstance(item, (bytes, bytearray, memoryview)):
        raise SerializationError(
            f"The format 'bytes' cannot store an item of type {type(item).__name__}. Convert the item to bytes, or use "
            "the format 'json' or 'pickle'."
        )
    return None if item is None else bytes(item)


def _to_json(item: Any) -> bytes | None:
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
        return ItemFormat(_pickle, unpickle)
    if name == "json":
        return ItemFormat(_to_json, _from_json)
    if name == "bytes":
        return ItemFormat(_to_bytes, lambda data: data)
    raise ConfigError(f"format must be 'pickle', 'json' or 'bytes', not {name!r}.")
