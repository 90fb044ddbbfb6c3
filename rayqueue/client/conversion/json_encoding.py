"""The encoding of Python values as JSON, for the serializer `"json"` and for the items of a queue.

NumPy values and tensors become numbers, strings and lists. Bytes, NaN and infinity are rejected, because a reader
could not distinguish them from a string or from null.
"""

from __future__ import annotations

import math
from decimal import Decimal
from enum import Enum
from typing import Any

import msgspec
import numpy as np

from rayqueue.client.conversion.foreign_tensors import as_numpy
from rayqueue.common.util.class_fields import is_pydantic
from rayqueue.common.util.instance_values import unpack_instance

# A reader's Python can limit the integers that it parses, but not to fewer than 640 digits.
_MAX_INTEGER_BITS = 2048
_BINARY_TYPES = (bytes, bytearray, memoryview)
# Every value of these types is valid.
_PLAIN_TYPES = frozenset([str, bool, type(None)])


def encode_json(value: Any, converts_objects: bool) -> bytes:
    """Returns the JSON text of a value.

    Args:
        value: The value.
        converts_objects: Whether to accept Pydantic models and the other types that msgspec supports, such as
            dataclasses, datetimes and integer keys. A reader receives them as dicts, lists or strings.

    Raises:
        ValueError: JSON cannot represent the value.
        TypeError: `converts_objects` is set, and msgspec does not support a type.
        RecursionError: The value contains itself.
    """
    return msgspec.json.encode(_json_value(value, converts_objects))


def _json_value(value: Any, converts_objects: bool) -> Any:
    """Returns a value in the built-in types that JSON has. msgspec would convert many other types to text."""
    kind = type(value)
    if kind is dict:
        members = {}
        for key, member in value.items():
            name = key if type(key) is str else _json_key(key, converts_objects)
            members[name] = member if type(member) in _PLAIN_TYPES else _json_value(member, converts_objects)
        return members
    if kind is int:
        if value.bit_length() > _MAX_INTEGER_BITS and not converts_objects:
            raise _not_json(f"an integer with more than {_MAX_INTEGER_BITS} bits")
        return value
    if kind is float:
        if not math.isfinite(value):
            raise _not_json(f"the number {value}")
        return value
    if kind is list:
        return [_json_value(member, converts_objects) for member in value]
    if kind in _PLAIN_TYPES:
        return value
    return _other_json_value(value, converts_objects)


def _other_json_value(value: Any, converts_objects: bool) -> Any:
    """Converts a value whose exact type is none of those that JSON has."""
    value = as_numpy(value)
    if isinstance(value, (np.ndarray, np.generic)):
        return _numpy_json_value(value, converts_objects)
    if not isinstance(value, Enum):
        if isinstance(value, float):
            return _json_value(float(value), converts_objects)
        if isinstance(value, dict):
            return _json_value(dict(value.items()), converts_objects)
        if isinstance(value, (list, tuple)):
            return _json_value(list(value), converts_objects)
    if isinstance(value, _BINARY_TYPES) or not converts_objects:
        raise _not_json(f"a value of type {type(value).__name__}")
    if isinstance(value, msgspec.Raw):
        return value
    if isinstance(value, Decimal):
        _check_finite(value)
        return str(value)
    converted = msgspec.to_builtins(value, builtin_types=(*_BINARY_TYPES, Decimal), enc_hook=_convert_member)
    return _json_value(converted, converts_objects)


def _convert_member(value: Any) -> Any:
    """Converts a value inside an object, such as a field of a dataclass, for which msgspec has no conversion."""
    value = as_numpy(value)
    if isinstance(value, (np.ndarray, np.generic)):
        return _numpy_json_value(value, converts_objects=True)
    if isinstance(value, msgspec.Raw):
        return msgspec.json.decode(value)
    if is_pydantic(type(value)) and (fields := unpack_instance(value)) is not value:
        return fields
    raise _not_json(f"a value of type {type(value).__name__}")


def _json_key(key: Any, converts_objects: bool) -> Any:
    if type(key) is np.str_:
        return str(key)
    if isinstance(key, _BINARY_TYPES) or not converts_objects:
        raise _not_json(f"a key of type {type(key).__name__}")
    if isinstance(key, (float, Decimal)):
        _check_finite(key)
    return _numpy_json_value(key, converts_objects) if isinstance(key, np.generic) else key


def _check_finite(number: float | Decimal) -> None:
    """Rejects NaN and infinity where msgspec would write them as strings."""
    if not Decimal(number).is_finite():
        raise _not_json(f"the number {number}")


def _numpy_json_value(value: Any, converts_objects: bool) -> Any:
    kind = value.dtype.kind
    if isinstance(value, np.ma.MaskedArray):
        raise _not_json("a masked array")
    if kind not in "biufUTO" or value.dtype.type is np.longdouble:
        raise _not_json(f"a NumPy value of type {value.dtype}")
    if kind == "f" and not np.isfinite(value).all():
        raise _not_json("NaN or infinity")
    if kind in "TO":  # These arrays can contain any object.
        return _json_value(value.tolist(), converts_objects)
    return value.tolist()


def _not_json(description: str) -> ValueError:
    return ValueError(
        f"JSON cannot represent {description}. Convert it to None, a str, a finite number, a list, or a dict with str "
        "keys."
    )
