"""Instances of dataclasses as rows and as values of structs."""

from __future__ import annotations

import dataclasses
from typing import Any


def unpack_dataclass(value: Any) -> Any:
    """Returns a dict with the fields of a dataclass's instance, and any other value as it is.

    Unlike `dataclasses.asdict`, it leaves the values of the fields alone. Only the type of its column determines
    whether a nested instance is a struct or an object to pickle.
    """
    if not hasattr(type(value), "__dataclass_fields__"):
        return value
    return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
