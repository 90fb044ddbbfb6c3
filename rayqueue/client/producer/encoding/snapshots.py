"""Copies of the values of a row: it is encoded after `produce` has returned, when the caller may have changed them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MappingView
from copy import deepcopy
from datetime import date, time, timedelta
from numbers import Number
from typing import Any

import numpy as np
import pyarrow as pa

PLAIN = frozenset({int, float, str, bytes, bool, type(None)})  # the commonest types that need no copy
_IMMUTABLE = (date, time, timedelta, str, bytes, pa.Scalar, pa.Array, pa.ChunkedArray, Number)


def snapshot(value: Any) -> Any:
    """The value as it is now, sharing nothing that can be changed. Arrow's own values are not copied.

    Raises:
        TypeError: it cannot be copied. RecursionError: it contains itself.
    """
    if type(value) in PLAIN or isinstance(value, _IMMUTABLE):
        return value
    if isinstance(value, bytearray):  # not as `bytes`: a buffer may also stand for a list of numbers
        return bytearray(value)
    if isinstance(value, memoryview):
        return bytearray(value) if value.format == "B" else np.array(value, order="C").data
    if isinstance(value, (list, tuple)):
        items = value if PLAIN.issuperset(map(type, value)) else map(snapshot, value)
        return list(items) if isinstance(value, list) else tuple(items)
    if isinstance(value, Mapping):
        return {key: snapshot(item) for key, item in value.items()}
    of_objects = getattr(value, "dtype", None) == np.object_  # a copy of such a Series would share its items
    if of_objects or isinstance(value, (Iterator, MappingView)):
        return [snapshot(item) for item in value]
    return value.copy() if isinstance(value, np.ndarray) else deepcopy(value)
