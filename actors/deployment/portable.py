"""Passes values through Ray between processes that may run neighbouring releases.

A client finds its cluster through Ray, `rayqueue upgrade` inspects actors of the previous release, and Ray restarts an
actor with arguments that the previous release has pickled. Plain pickling fails in all these cases as soon as a class
gains a field. `Portable` therefore pickles the fields by name. The receiver gives a missing field its default, and it
omits the fields and the classes that it does not know.

That suits descriptions and options. A request whose fields must not be omitted belongs in an RPC.

The pickles of other releases name this module, so it must not move.
"""

from __future__ import annotations

import dataclasses
import importlib
import io
import pickle
from typing import Any

import msgspec

from rayqueue.common.config.settings import Config


class Portable:
    """Wraps a value for Ray. The receiver gets the value itself."""

    def __init__(self, value: Any) -> None:
        buffer = io.BytesIO()
        _Pickler(buffer).dump(value)
        self._pickled = buffer.getvalue()

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (self._pickled,)


class _Pickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if isinstance(value, msgspec.Struct):
            fields = msgspec.structs.asdict(value)
        elif dataclasses.is_dataclass(kind):
            fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(kind)}
        else:
            return NotImplemented
        return rebuild, (kind.__module__, kind.__qualname__, fields)


def rebuild(module: str, name: str, fields: dict[str, Any]) -> Any:
    """Returns an instance of a struct or a dataclass, or None if this release does not have the class.

    The pickles of other releases name this function, so its name and its arguments never change.
    """
    try:
        kind = getattr(importlib.import_module(module), name)
    except ModuleNotFoundError, AttributeError:
        return None
    if issubclass(kind, msgspec.Struct):
        return kind(**{name: value for name, value in fields.items() if name in kind.__struct_fields__})
    known = {field.name: fields[field.name] for field in dataclasses.fields(kind) if field.name in fields}
    if issubclass(kind, Config):  # The constructor of `LiveConfig` takes no single settings.
        config = object.__new__(kind)
        for field in dataclasses.fields(kind):
            if field.default_factory is not dataclasses.MISSING:
                known.setdefault(field.name, field.default_factory())
        vars(config).update(kind.defaults() | known)
        return config
    return kind(**known)
