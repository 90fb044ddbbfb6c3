"""The formats in which a queue stores its items. A record never names its format.

A format rejects an item that would not arrive as an equal value. JSON has lists instead of tuples and NumPy arrays.
"""

from __future__ import annotations

import io
import math
import pickle
from collections.abc import Callable
from enum import Enum
from typing import Any, NamedTuple

import msgspec
import numpy as np

from rayqueue.client.queue.optional_ray import Pickler, is_object_ref, unpickle
from rayqueue.errors import ConfigError, SerializationError

# A reader's Python can limit the integers that it parses, but not to fewer than 640 digits.
_MAX_INTEGER_BITS = 2048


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
        return msgspec.json.encode(_json_value(item))
    except SerializationError:
        raise
    except (ValueError, RecursionError) as error:  # The item can contain invalid Unicode, or contain itself.
        raise SerializationError(f"Failed to convert an item of type {type(item).__name__} to JSON: {error}") from error


def _json_value(value: Any) -> Any:
    """Returns a value in the built-in types that JSON has. msgspec would convert many other types to text."""
    if value is None or type(value) in (str, bool):
        return value
    if type(value) is int:
        if value.bit_length() > _MAX_INTEGER_BITS:
            raise _not_json(f"an integer with more than {_MAX_INTEGER_BITS} bits")
        return value
    if isinstance(value, Enum):
        raise _not_json(f"the enum {type(value).__name__}")
    if isinstance(value, (np.ndarray, np.generic)):
        return _numpy_json_value(value)
    if isinstance(value, float):
        if not math.isfinite(value):
            raise _not_json(f"the number {value}")
        return float(value)
    if isinstance(value, dict):
        return {_json_key(key): _json_value(member) for key, member in value.items()}
    if isinstance(value, (list, tuple)):
        return [_json_value(member) for member in value]
    raise _not_json(f"a value of type {type(value).__name__}")


def _json_key(key: Any) -> str:
    if type(key) not in (str, np.str_):
        raise _not_json(f"a key of type {type(key).__name__}")
    return str(key)


def _numpy_json_value(value: Any) -> Any:
    kind = value.dtype.kind
    if isinstance(value, np.ma.MaskedArray):
        raise _not_json("a masked array")
    if kind not in "biufUTO" or value.dtype.type is np.longdouble:
        raise _not_json(f"a NumPy value of type {value.dtype}")
    if kind == "f" and not np.isfinite(value).all():
        raise _not_json("NaN or infinity")
    return _json_value(value.tolist()) if kind in "TO" else value.tolist()  # These arrays can contain any object.


def _not_json(description: str) -> SerializationError:
    return SerializationError(
        f"JSON cannot represent {description}. Convert it to a str, a finite number, a list, or a dict with str keys, "
        "or use the format 'pickle'."
    )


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
