"""The formats in which a queue stores its items. The reader chooses the format, and a record never names its own."""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec
import ray
from ray import cloudpickle

from rayqueue.client.conversion.serialization import make_serializer, to_bytes
from rayqueue.errors import ConfigError, SerializationError


class ItemFormat(NamedTuple):
    """`encode` raises `SerializationError`. `decode` can raise any exception, because unpickling runs code."""

    encode: Callable[[Any], bytes | None]
    decode: Callable[[Any], Any]


class _Pickler(cloudpickle.CloudPickler):  # type: ignore[misc,name-defined,unused-ignore]
    """Pickles what Ray can pickle, except object references."""

    def reducer_override(self, item: Any) -> Any:
        if isinstance(item, ray.ObjectRef):
            raise SerializationError(
                "The item contains an ObjectRef, which can become invalid while the queue keeps the item. Put the "
                "result of ray.get() into the item instead."
            )
        return super().reducer_override(item)  # type: ignore[no-untyped-call]


def _pickle(item: Any) -> bytes:
    output = io.BytesIO()
    try:
        _Pickler(output, protocol=pickle.HIGHEST_PROTOCOL).dump(item)  # type: ignore[no-untyped-call]
    except SerializationError:
        raise
    except Exception as error:
        raise SerializationError(f"Failed to pickle an item of type {type(item).__name__}: {error}") from error
    return output.getvalue()


def _from_json(data: bytes | None) -> Any:
    return None if data is None else msgspec.json.decode(data)


def item_format(name: str) -> ItemFormat:
    """Returns the format with a name, or raises `ConfigError`."""
    if name == "pickle":
        return ItemFormat(_pickle, pickle.loads)
    if name == "json":
        serializer = make_serializer("json", "value")
        assert serializer is not None
        return ItemFormat(serializer, _from_json)
    if name == "bytes":
        return ItemFormat(lambda item: to_bytes(item, "value"), lambda data: data)
    raise ConfigError(f"format must be 'pickle', 'json' or 'bytes', not {name!r}.")
