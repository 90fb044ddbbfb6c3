"""Converts the values that cross Ray to built-in types, and back by the annotations of the function that has them.

A client finds its cluster through Ray, `rayqueue upgrade` calls actors of the previous release, and Ray restarts an
actor with arguments that the previous release has stored. A pickle would name each class by its path, so that no class
could ever move. In plain data, a class is only its fields::

    to_plain(ExternalOptions("0.0.0.0", "a.example")) == {"listen_host": "0.0.0.0", "advertised_host": "a.example", ...}

The receiver gives a missing field its default, and ignores a field that it does not know. That suits descriptions and
options. A request whose fields must not be ignored belongs in an RPC.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Sequence
from typing import Any, get_type_hints

import msgspec
import msgspec.inspect as info

from rayqueue.errors import RayQueueError, from_code

_type_info: Callable[[Any], info.Type] = functools.cache(info.type_info)


def to_plain(value: Any) -> Any:
    """Returns a value that consists of built-in types."""
    return msgspec.to_builtins(value, builtin_types=[bytes], enc_hook=_convert_other)


def from_plain[T](data: Any, annotation: type[T]) -> T:
    """Reverses `to_plain` for a value of this type."""
    known = _without_unknown_fields(data, _type_info(annotation))
    return msgspec.convert(known, annotation, builtin_types=[bytes], dec_hook=lambda _, error: from_code(*error))


def _without_unknown_fields(data: Any, kind: info.Type) -> Any:
    """Removes the fields that a later release has appended to an RPC's message, which is an array that forbids them."""
    if not data or not isinstance(data, (list, tuple, dict)):
        return data
    match kind, data:
        case info.Metadata(), _:
            return _without_unknown_fields(data, kind.type)
        case info.UnionType(), _:  # msgspec allows only unions in which the data matches one member.
            return functools.reduce(_without_unknown_fields, kind.types, data)
        case info.StructType(array_like=True), list() | tuple() if kind.tag in (None, data[0]):
            tag = data[:0] if kind.tag is None else data[:1]
            return [*tag, *map(_without_unknown_fields, data[len(tag) :], (field.type for field in kind.fields))]
        case info.StructType() | info.DataclassType(), dict():
            types = {field.encode_name: field.type for field in kind.fields}
            return {name: _without_unknown_fields(one, types.get(name, info.AnyType())) for name, one in data.items()}
        case info.DictType(), dict():
            return {key: _without_unknown_fields(one, kind.value_type) for key, one in data.items()}
        case info.CollectionType(), list() | tuple():
            return [_without_unknown_fields(one, kind.item_type) for one in data]
        case info.TupleType(), list() | tuple() if len(data) == len(kind.item_types):
            return list(map(_without_unknown_fields, data, kind.item_types))
    return data


def _convert_other(value: object) -> object:
    if isinstance(value, RayQueueError):
        return value.code, str(value)
    for kind in (str, int, float):  # A user's argument can have a subclass, such as `numpy.float64`.
        if isinstance(value, kind):
            return kind(value)
    raise TypeError(f"A value of type {type(value).__name__} cannot cross Ray.")


def arguments_from_plain(function: Callable[..., Any], arguments: Sequence[Any]) -> list[Any]:
    """Reverses `to_plain` for all arguments of a function or a method, except `self`."""
    return list(from_plain(arguments, _types(function)[0]))


def result_from_plain(function: Callable[..., Any], result: Any) -> Any:
    """Reverses `to_plain` for the result of a function or a method."""
    return from_plain(result, _types(function)[1])


@functools.cache
def _types(function: Callable[..., Any]) -> tuple[Any, Any]:
    """Returns the type of the tuple of a function's arguments, and the type of its result."""
    hints = get_type_hints(function)
    arguments = [hints[name] for name in inspect.signature(function).parameters if name != "self"]
    return tuple[*arguments], hints["return"]  # type: ignore[valid-type]
