"""Instances of dataclasses as rows and as values of structs."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any


def unpack_dataclass(value: Any) -> Any:
    """Returns a dict with the fields of a dataclass's instance, and any other value as it is.

    Unlike `dataclasses.asdict`, it leaves the values of the fields alone. Only the type of its column determines
    whether a nested instance is a struct or an object to pickle. A dataclass that is also a mapping stands for its
    items, which can differ from its fields.
    """
    # The first check is only for speed, because `produce` calls this function for each row.
    if type(value) is dict or not hasattr(type(value), "__dataclass_fields__") or isinstance(value, Mapping):
        return value
    return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
