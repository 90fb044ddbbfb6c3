"""Instances of dataclasses, Pydantic models and msgspec structs as rows and as values of structs."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from typing import Any

import msgspec
from msgspec import UNSET
from msgspec.structs import asdict

from rayqueue.common.util.class_fields import class_fields, is_pydantic, is_root_model, read_hint
from rayqueue.common.util.pydantic_values import Step, stored_form


def unpack_instance(value: Any) -> Any:
    """Returns a dict with the fields of an instance of an event's class, and any other value as it is.

    The keys are the names of the attributes, and never their aliases. Unlike `dataclasses.asdict`, it leaves nested
    instances alone. Only the type of its column determines whether one is a struct or an object to pickle. An instance
    that is also a mapping stands for its items, which can differ from its fields.
    """
    # The first check is only for speed, because `produce` calls this function for each row.
    if type(value) is dict or (unpack := _unpacker(type(value))) is None:  # type: ignore[arg-type]
        return value
    return unpack(value)


@lru_cache(maxsize=1024)
def _unpacker(cls: type) -> Callable[[Any], dict[str, Any]] | None:
    if issubclass(cls, Mapping) or is_root_model(cls):
        return None
    if is_pydantic(cls):
        fields = [field for field in class_fields(cls) if not field.is_excluded]
        steps = {field.name: step for field in fields if (step := stored_form(field.annotation).step)}
        return partial(_unpack_model, [field.name for field in fields], steps)
    if issubclass(cls, msgspec.Struct):
        return _unpack_struct
    if dataclasses.is_dataclass(cls):
        return partial(_attributes, [field.name for field in dataclasses.fields(cls)])
    return None


def _attributes(names: list[str], value: Any) -> dict[str, Any]:
    return {name: getattr(value, name) for name in names}


def _unpack_model(names: list[str], steps: dict[str, Step], model: Any) -> dict[str, Any]:
    """`model_dump` would mask the secrets, add the computed fields, and omit the fields of a nested subclass."""
    # An instance from `model_construct` can lack a field.
    row = {name: getattr(model, name, None) for name in names}
    for name, step in steps.items():
        if row[name] is not None:
            row[name] = step(row[name])
    extra = getattr(model, "__pydantic_extra__", None)
    return extra | row if extra else row


def _unpack_struct(struct: msgspec.Struct) -> dict[str, Any]:
    row = asdict(struct)
    for value in row.values():
        if value is UNSET:
            omitted = _unset_if_null(type(struct))  # type: ignore[arg-type]
            return {name: value for name, value in row.items() if value is not UNSET or name not in omitted}
    return row


@lru_cache(maxsize=1024)
def _unset_if_null(cls: type) -> frozenset[str]:
    """Returns the fields in which a reader gets `UNSET` for a null. In any other field, a column rejects `UNSET`."""
    absent = [field for field in class_fields(cls) if field.may_be_absent]
    return frozenset(field.name for field in absent if not read_hint(field.annotation).allows_none)
