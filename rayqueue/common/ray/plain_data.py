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

from rayqueue.errors import RayQueueError, from_code


def to_plain(value: Any) -> Any:
    """Returns a value that consists of built-in types."""
    return msgspec.to_builtins(value, builtin_types=[bytes], enc_hook=_convert_other)


def from_plain[T](data: Any, annotation: type[T]) -> T:
    """Reverses `to_plain` for a value of this type."""
    return msgspec.convert(data, annotation, builtin_types=[bytes], dec_hook=lambda _, error: from_code(*error))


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
